//! Pub/sub: the clients that subscribe to channels.
//!
//! A message is an entry in the log of the first group. Each node delivers it to its own clients when it
//! applies the entry, so clients can publish and subscribe at any node, and all messages have one order. As
//! in Redis, clients miss the messages that are sent while they are not connected.

use crate::glob::{MAX_PATTERN_BYTES, is_match};
use crate::resp::Value;
use crate::sync::Mutex;
use quorate_kv::keyspace::limits::KEY_BYTES;
use quorate_kv::keyspace::{Blob, Message};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::task::Waker;

/// Maximum size of the messages that a client has not read. Beyond it, the client is disconnected.
const INBOX_BYTES: usize = 8 << 20;
/// Maximum number of subscriptions of a client.
const MAX_SUBSCRIPTIONS: usize = 4096;
/// Maximum size of the different patterns on a node. Each message is compared with all of them, which takes
/// time in proportion to their size and that of the channel's name.
const PATTERNS_BYTES: usize = 16 * 1024;

/// What a client subscribes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChannelKind {
    /// `SUBSCRIBE`.
    Channel,
    /// `PSUBSCRIBE`: all channels whose names match.
    Pattern,
}

/// A value for each [`ChannelKind`].
type ByKind<T> = [T; 2];
type Inboxes = ByKind<BTreeMap<Blob, Vec<Arc<Inbox>>>>;

/// The subscriptions of all clients of a node.
#[derive(Debug, Default)]
pub(crate) struct Channels {
    inboxes: Mutex<Inboxes>,
}

/// A question about the clients of a node: `PUBSUB`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ChannelQuery {
    /// Which channels have subscribers? The names can be limited by a pattern.
    Names(Option<Blob>),
    /// How many subscribers does each of these channels have?
    Counts(Vec<Blob>),
    /// How many different patterns are there?
    PatternCount,
}

impl Channels {
    /// Delivers a message to the clients of this node.
    pub(super) fn deliver(&self, message: &Message) {
        for (pattern, subscribers) in receivers(&self.inboxes.lock(), message) {
            let kind = if pattern.is_some() { "pmessage" } else { "message" };
            let names = pattern.into_iter().chain([&message.channel, &message.payload]);
            let parts: Vec<_> =
                std::iter::once(Value::text(kind)).chain(names.cloned().map(Value::Bulk)).collect();
            subscribers.iter().for_each(|inbox| inbox.push(Value::Push(parts.clone())));
        }
    }

    /// The number of clients of this node that get a message.
    pub(crate) fn count_receivers(&self, message: &Message) -> usize {
        receivers(&self.inboxes.lock(), message).map(|(_, subscribers)| subscribers.len()).sum()
    }

    pub(crate) fn query(&self, query: ChannelQuery) -> Value {
        match query {
            ChannelQuery::Names(pattern) => {
                // Comparing them takes longer than copying, and messages are not delivered while the lock is
                // held.
                let mut names: Vec<_> =
                    self.inboxes.lock()[ChannelKind::Channel as usize].keys().cloned().collect();
                names.retain(|name| pattern.as_ref().is_none_or(|pattern| is_selected(pattern, name)));
                Value::Array(names.into_iter().map(Value::Bulk).collect())
            }
            ChannelQuery::Counts(names) => {
                let inboxes = self.inboxes.lock();
                let count =
                    |name: &Blob| inboxes[ChannelKind::Channel as usize].get(name).map_or(0, Vec::len) as u64;
                let pairs = names
                    .into_iter()
                    .flat_map(|name| [Value::Bulk(name.clone()), Value::integer(count(&name))]);
                Value::Array(pairs.collect())
            }
            ChannelQuery::PatternCount => {
                Value::integer(self.inboxes.lock()[ChannelKind::Pattern as usize].len() as u64)
            }
        }
    }

    fn remove(&self, topic: ChannelKind, name: &Blob, inbox: &Arc<Inbox>) {
        let all = &mut self.inboxes.lock()[topic as usize];
        if let Some(subscribers) = all.get_mut(name) {
            subscribers.retain(|other| !Arc::ptr_eq(other, inbox));
            if subscribers.is_empty() {
                all.remove(name);
            }
        }
    }
}

/// Checks the length of a name, which is compared with all patterns, or of a pattern, which is compared with
/// many names.
pub(crate) fn check_name(topic: ChannelKind, name: &[u8]) -> Result<(), String> {
    let max_bytes = if topic == ChannelKind::Pattern { MAX_PATTERN_BYTES } else { KEY_BYTES };
    if name.len() > max_bytes {
        return Err(format!("ERR the name is longer than {max_bytes} bytes"));
    }
    Ok(())
}

/// Compares the name of a channel with a pattern. In Redis, `*` matches the empty key, but not the empty
/// channel.
fn is_selected(pattern: &[u8], channel: &[u8]) -> bool {
    if channel.is_empty() { pattern.is_empty() } else { is_match(pattern, channel) }
}

/// The subscribers that get a message, by its channel and by each pattern that matches.
fn receivers<'i>(
    inboxes: &'i Inboxes,
    message: &'i Message,
) -> impl Iterator<Item = (Option<&'i Blob>, &'i Vec<Arc<Inbox>>)> {
    let channel = &message.channel;
    let named = inboxes[ChannelKind::Channel as usize].get(channel).map(|subscribers| (None, subscribers));
    let patterns = inboxes[ChannelKind::Pattern as usize].iter();
    let matching = patterns.filter(move |(pattern, _)| is_selected(pattern, channel));
    named.into_iter().chain(matching.map(|(pattern, subscribers)| (Some(pattern), subscribers)))
}

/// Messages for a client.
#[derive(Debug, Default)]
struct Inbox(Mutex<Messages>);

#[derive(Debug, Default)]
struct Messages {
    queue: Vec<Value>,
    bytes: usize,
    /// Messages were lost.
    has_overflowed: bool,
    /// The task of the connection.
    waker: Option<Waker>,
}

impl Inbox {
    fn push(&self, message: Value) {
        let messages = &mut *self.0.lock();
        messages.bytes += message.weight();
        messages.has_overflowed |= messages.bytes > INBOX_BYTES;
        if messages.has_overflowed {
            messages.queue = Vec::new();
        } else {
            messages.queue.push(message);
        }
        messages.waker.take().into_iter().for_each(Waker::wake);
    }
}

/// The subscriptions of a client. They end when this is dropped.
#[derive(Debug)]
pub(crate) struct Subscriber {
    channels: Arc<Channels>,
    inbox: Arc<Inbox>,
    topics: ByKind<BTreeSet<Blob>>,
}

impl Subscriber {
    pub(crate) fn new(channels: Arc<Channels>) -> Self {
        Self { channels, inbox: Arc::default(), topics: ByKind::default() }
    }

    pub(crate) const fn channels(&self) -> &Arc<Channels> {
        &self.channels
    }

    pub(crate) fn is_subscribed(&self) -> bool {
        self.topics.iter().any(|names| !names.is_empty())
    }

    /// Returns a confirmation for each name.
    pub(crate) fn subscribe(&mut self, topic: ChannelKind, names: Vec<Blob>) -> Vec<Value> {
        let kind = ["subscribe", "psubscribe"][topic as usize];
        let subscribe = |name: Blob| match self.add(topic, &name) {
            Ok(()) => self.confirmation(kind, Value::Bulk(name)),
            Err(reason) => Value::error(reason),
        };
        names.into_iter().map(subscribe).collect()
    }

    fn add(&mut self, topic: ChannelKind, name: &Blob) -> Result<(), String> {
        if self.topics[topic as usize].contains(name) {
            return Ok(());
        }
        if self.topics.iter().map(BTreeSet::len).sum::<usize>() == MAX_SUBSCRIPTIONS {
            return Err(format!("ERR more than {MAX_SUBSCRIPTIONS} subscriptions: use another connection"));
        }
        check_name(topic, name)?;
        let all = &mut self.channels.inboxes.lock()[topic as usize];
        let size = |names: &BTreeMap<Blob, _>| names.keys().map(|name| name.len()).sum::<usize>();
        if topic == ChannelKind::Pattern && !all.contains_key(name) && size(all) + name.len() > PATTERNS_BYTES
        {
            return Err(format!(
                "ERR the patterns of all clients of this node exceed {PATTERNS_BYTES} bytes: subscribe to channels"
            ));
        }
        all.entry(name.clone()).or_default().push(Arc::clone(&self.inbox));
        self.topics[topic as usize].insert(name.clone());
        Ok(())
    }

    /// Ends the subscriptions to these names, or all of this kind if there are none. Returns the messages
    /// that came before, and a confirmation for each name.
    pub(crate) fn unsubscribe(&mut self, topic: ChannelKind, mut names: Vec<Blob>) -> Vec<Value> {
        let kind = ["unsubscribe", "punsubscribe"][topic as usize];
        if names.is_empty() {
            names = self.topics[topic as usize].iter().cloned().collect();
        }
        let mut confirmations = Vec::new();
        if names.is_empty() {
            confirmations.push(self.confirmation(kind, Value::Null));
        }
        for name in names {
            if self.topics[topic as usize].remove(&name) {
                self.channels.remove(topic, &name, &self.inbox);
            }
            confirmations.push(self.confirmation(kind, Value::Bulk(name)));
        }
        let mut messages = self.take_messages();
        messages.append(&mut confirmations);
        messages
    }

    /// Contains the number of subscriptions that are left.
    fn confirmation(&self, kind: &str, name: Value) -> Value {
        let count: usize = self.topics.iter().map(BTreeSet::len).sum();
        Value::Push(vec![Value::text(kind), name, Value::integer(count as u64)])
    }

    /// Returns the messages that have arrived.
    pub(crate) fn take_messages(&self) -> Vec<Value> {
        let messages = &mut *self.inbox.0.lock();
        messages.bytes = 0;
        std::mem::take(&mut messages.queue)
    }

    /// Returns true if the client reads too slowly, and has missed messages. The next message wakes the task.
    pub(crate) fn has_overflowed(&self, task: &Waker) -> bool {
        let messages = &mut *self.inbox.0.lock();
        messages.waker = Some(task.clone());
        messages.has_overflowed
    }

    /// The channels and patterns of the client.
    pub(crate) fn subscriptions(&self) -> impl Iterator<Item = (ChannelKind, &Blob)> {
        let kinds = [ChannelKind::Channel, ChannelKind::Pattern];
        kinds.into_iter().flat_map(|kind| self.topics[kind as usize].iter().map(move |name| (kind, name)))
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        self.subscriptions().for_each(|(kind, name)| self.channels.remove(kind, name, &self.inbox));
    }
}
