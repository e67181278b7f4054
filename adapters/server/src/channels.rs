//! Clients that subscribe to channels.
//!
//! A message is an entry in the log of the first group. Each node delivers it to its own clients when it applies the entry, so
//! clients can publish and subscribe at any node, and all messages have one order. As in Redis, clients miss
//! the messages that are sent while they are not connected.

use crate::command::{AnswerFormat, ParsedCommand};
use crate::contention::Reservations;
use crate::key_events;
use crate::resp::Value;
use crate::scan::{MAX_PATTERN_BYTES, is_match};
use crate::subscriptions::Subscriptions;
use quorate_kv::keyspace::limits::KEY_BYTES;
use quorate_kv::keyspace::{Blob, Message, Notification, WriteOperation};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::Notify;

/// Maximum size of the messages that a client has not read. Beyond it, the client is disconnected.
const INBOX_BYTES: usize = 8 << 20;
/// Maximum number of subscriptions of a client.
const MAX_SUBSCRIPTIONS: usize = 4096;
/// Maximum size of the different patterns on a node. Each message is compared with all of them, which takes time in
/// proportion to their size and that of the channel's name.
const PATTERNS_BYTES: usize = 16 * 1024;

/// What a client subscribes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Topic {
    /// `SUBSCRIBE`.
    Channel,
    /// `PSUBSCRIBE`: all channels whose names match.
    Pattern,
    /// `SSUBSCRIBE`: a channel of `SPUBLISH`.
    ShardChannel,
}

/// A value for each [`Topic`].
type ByTopic<T> = [T; 3];
type Inboxes = ByTopic<BTreeMap<Blob, Vec<Arc<Inbox>>>>;

/// The subscriptions of all clients of a node.
#[derive(Debug, Default)]
pub struct Channels {
    inboxes: Mutex<Inboxes>,
    awaited_keys: Subscriptions<(Blob, Reader)>,
    reservations: Reservations,
}

/// How a client gets the elements of a key for which it waits.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reader {
    /// Each element of a list goes to one client.
    Taker,
    /// Each member of a sorted set goes to one client.
    MemberTaker,
    /// Each entry goes to one client of this consumer group.
    Group(Blob),
    /// Each entry goes to all clients.
    Observer,
}

/// A question about the clients of a node: `PUBSUB`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ChannelQuery {
    /// Which channels have subscribers? The names can be limited by a pattern.
    Names(Topic, Option<Blob>),
    /// How many subscribers does each of these channels have?
    Counts(Topic, Vec<Blob>),
    /// How many different patterns are there?
    PatternCount,
}

impl Channels {
    /// Handles a notification of the keyspace.
    pub(crate) fn notify(&self, notification: &Notification) {
        match notification {
            Notification::Published(message) => self.deliver(message),
            Notification::Overtaken(keys) => self.reservations.begin(keys),
            Notification::Committed(keys) => self.reservations.end(keys),
            Notification::Event(event) => {
                key_events::messages(event).into_iter().flatten().for_each(|message| self.deliver(&message));
            }
            Notification::ElementsAdded { key } => {
                let readers = (key.clone(), Reader::Taker)..=(key.clone(), Reader::Observer);
                self.awaited_keys.visit(readers, |(_, reader), waiters| match reader {
                    Reader::Taker | Reader::MemberTaker | Reader::Group(_) => waiters.notify_one(),
                    Reader::Observer => waiters.notify_all(),
                });
            }
        }
    }

    /// The clients that wait for elements, by key.
    pub(crate) const fn awaited_keys(&self) -> &Subscriptions<(Blob, Reader)> {
        &self.awaited_keys
    }

    /// The keys that are reserved for scripts.
    pub(crate) const fn reservations(&self) -> &Reservations {
        &self.reservations
    }

    /// Delivers a message to the clients of this node.
    fn deliver(&self, message: &Message) {
        for (pattern, subscribers) in receivers(&self.inboxes(), message) {
            let kind = match pattern {
                Some(_) => "pmessage",
                None if message.is_sharded => "smessage",
                None => "message",
            };
            let names = pattern.into_iter().chain([&message.channel, &message.payload]);
            let parts: Vec<_> =
                std::iter::once(Value::text(kind)).chain(names.cloned().map(Value::Bulk)).collect();
            subscribers.iter().for_each(|inbox| inbox.push(Value::Push(parts.clone())));
        }
    }

    /// `PUBLISH` replies with the number of clients of this node that get the message.
    pub(crate) fn count_receivers(&self, command: &mut ParsedCommand) {
        if let ParsedCommand::Write(WriteOperation::Publish(message), format) = command {
            let count = receivers(&self.inboxes(), message).map(|(_, subscribers)| subscribers.len()).sum();
            *format = AnswerFormat::Receivers(count);
        }
    }

    pub(crate) fn query(&self, query: ChannelQuery) -> Value {
        match query {
            ChannelQuery::Names(topic, pattern) => {
                // Comparing them takes longer than copying, and messages are not delivered while the lock is held.
                let mut names: Vec<_> = self.inboxes()[topic as usize].keys().cloned().collect();
                names.retain(|name| pattern.as_ref().is_none_or(|pattern| is_selected(pattern, name)));
                Value::Array(names.into_iter().map(Value::Bulk).collect())
            }
            ChannelQuery::Counts(topic, names) => {
                let inboxes = self.inboxes();
                let count = |name: &Blob| inboxes[topic as usize].get(name).map_or(0, Vec::len) as u64;
                let pairs = names
                    .into_iter()
                    .flat_map(|name| [Value::Bulk(name.clone()), Value::integer(count(&name))]);
                Value::Array(pairs.collect())
            }
            ChannelQuery::PatternCount => {
                Value::integer(self.inboxes()[Topic::Pattern as usize].len() as u64)
            }
        }
    }

    fn remove(&self, topic: Topic, name: &Blob, inbox: &Arc<Inbox>) {
        let all = &mut self.inboxes()[topic as usize];
        if let Some(subscribers) = all.get_mut(name) {
            subscribers.retain(|other| !Arc::ptr_eq(other, inbox));
            if subscribers.is_empty() {
                all.remove(name);
            }
        }
    }

    fn inboxes(&self) -> MutexGuard<'_, Inboxes> {
        self.inboxes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Checks the length of a name, which is compared with all patterns, or of a pattern, which is compared with many names.
pub(crate) fn check_name(topic: Topic, name: &[u8]) -> Result<(), String> {
    let max_bytes = if topic == Topic::Pattern { MAX_PATTERN_BYTES } else { KEY_BYTES };
    if name.len() > max_bytes {
        return Err(format!("ERR the name is longer than {max_bytes} bytes"));
    }
    Ok(())
}

/// Compares the name of a channel with a pattern. In Redis, `*` matches the empty key, but not the empty channel.
fn is_selected(pattern: &[u8], channel: &[u8]) -> bool {
    if channel.is_empty() { pattern.is_empty() } else { is_match(pattern, channel) }
}

/// The subscribers that get a message, by its channel and by each pattern that matches.
fn receivers<'i>(
    inboxes: &'i Inboxes,
    message: &'i Message,
) -> impl Iterator<Item = (Option<&'i Blob>, &'i Vec<Arc<Inbox>>)> {
    let Message { channel, is_sharded, .. } = message;
    let topic = if *is_sharded { Topic::ShardChannel } else { Topic::Channel };
    let named = inboxes[topic as usize].get(channel).map(|subscribers| (None, subscribers));
    let patterns = inboxes[Topic::Pattern as usize].iter();
    let matching = patterns.filter(move |(pattern, _)| !is_sharded && is_selected(pattern, channel));
    named.into_iter().chain(matching.map(|(pattern, subscribers)| (Some(pattern), subscribers)))
}

/// Messages for a client.
#[derive(Debug, Default)]
struct Inbox {
    messages: Mutex<Messages>,
    changed: Notify,
}

#[derive(Debug, Default)]
struct Messages {
    queue: Vec<Value>,
    bytes: usize,
    /// Messages were lost.
    has_overflowed: bool,
}

impl Inbox {
    fn push(&self, message: Value) {
        let messages = &mut *self.messages();
        messages.bytes += message.weight();
        messages.has_overflowed |= messages.bytes > INBOX_BYTES;
        if messages.has_overflowed {
            messages.queue = Vec::new();
        } else {
            messages.queue.push(message);
        }
        self.changed.notify_one();
    }

    fn messages(&self) -> MutexGuard<'_, Messages> {
        self.messages.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The subscriptions of a client. They end when this is dropped.
#[derive(Debug)]
pub(crate) struct Subscriber {
    channels: Arc<Channels>,
    inbox: Arc<Inbox>,
    topics: ByTopic<BTreeSet<Blob>>,
}

impl Subscriber {
    pub(crate) fn new(channels: Arc<Channels>) -> Self {
        Self { channels, inbox: Arc::default(), topics: ByTopic::default() }
    }

    pub(crate) const fn channels(&self) -> &Arc<Channels> {
        &self.channels
    }

    pub(crate) fn is_subscribed(&self) -> bool {
        self.topics.iter().any(|names| !names.is_empty())
    }

    /// Returns a confirmation for each name.
    pub(crate) fn subscribe(&mut self, topic: Topic, names: Vec<Blob>) -> Vec<Value> {
        let kind = ["subscribe", "psubscribe", "ssubscribe"][topic as usize];
        let subscribe = |name: Blob| match self.add(topic, &name) {
            Ok(()) => self.confirmation(kind, topic, Value::Bulk(name)),
            Err(reason) => Value::error(reason),
        };
        names.into_iter().map(subscribe).collect()
    }

    fn add(&mut self, topic: Topic, name: &Blob) -> Result<(), String> {
        if self.topics[topic as usize].contains(name) {
            return Ok(());
        }
        if self.topics.iter().map(BTreeSet::len).sum::<usize>() == MAX_SUBSCRIPTIONS {
            return Err(format!("ERR more than {MAX_SUBSCRIPTIONS} subscriptions: use another connection"));
        }
        check_name(topic, name)?;
        let all = &mut self.channels.inboxes()[topic as usize];
        let size = |names: &BTreeMap<Blob, _>| names.keys().map(|name| name.len()).sum::<usize>();
        if topic == Topic::Pattern && !all.contains_key(name) && size(all) + name.len() > PATTERNS_BYTES {
            return Err(format!(
                "ERR the patterns of all clients of this node exceed {PATTERNS_BYTES} bytes: subscribe to channels"
            ));
        }
        all.entry(name.clone()).or_default().push(Arc::clone(&self.inbox));
        self.topics[topic as usize].insert(name.clone());
        Ok(())
    }

    /// Ends the subscriptions to these names, or all of this kind if there are none. Returns the messages that came before,
    /// and a confirmation for each name.
    pub(crate) fn unsubscribe(&mut self, topic: Topic, mut names: Vec<Blob>) -> Vec<Value> {
        let kind = ["unsubscribe", "punsubscribe", "sunsubscribe"][topic as usize];
        if names.is_empty() {
            names = self.topics[topic as usize].iter().cloned().collect();
        }
        let mut confirmations = Vec::new();
        if names.is_empty() {
            confirmations.push(self.confirmation(kind, topic, Value::Null));
        }
        for name in names {
            if self.topics[topic as usize].remove(&name) {
                self.channels.remove(topic, &name, &self.inbox);
            }
            confirmations.push(self.confirmation(kind, topic, Value::Bulk(name)));
        }
        // After an overflow, the client is disconnected anyway.
        let mut messages = self.take_messages().unwrap_or_default();
        messages.append(&mut confirmations);
        messages
    }

    /// Contains the number of subscriptions that are left. Shard channels are counted by themselves.
    fn confirmation(&self, kind: &str, topic: Topic, name: Value) -> Value {
        let [channels, patterns, shard_channels] = self.topics.each_ref().map(BTreeSet::len);
        let count = if topic == Topic::ShardChannel { shard_channels } else { channels + patterns };
        Value::Push(vec![Value::text(kind), name, Value::integer(count as u64)])
    }

    /// Returns the messages that have arrived.
    ///
    /// # Errors
    /// The client reads too slowly, and has missed messages.
    pub(crate) fn take_messages(&self) -> io::Result<Vec<Value>> {
        let messages = &mut *self.inbox.messages();
        if messages.has_overflowed {
            return Err(overflow_error());
        }
        messages.bytes = 0;
        Ok(std::mem::take(&mut messages.queue))
    }

    /// Waits until [`take_messages`](Self::take_messages) returns messages or an error.
    pub(crate) async fn arrival(&self) {
        self.wait_until(|messages| messages.has_overflowed || !messages.queue.is_empty()).await;
    }

    /// Waits until the client has to be disconnected because it reads too slowly.
    pub(crate) async fn overflow(&self) -> io::Error {
        self.wait_until(|messages| messages.has_overflowed).await;
        overflow_error()
    }

    async fn wait_until(&self, is_met: impl Fn(&Messages) -> bool) {
        while !is_met(&self.inbox.messages()) {
            self.inbox.changed.notified().await;
        }
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        for topic in [Topic::Channel, Topic::Pattern, Topic::ShardChannel] {
            for name in &self.topics[topic as usize] {
                self.channels.remove(topic, name, &self.inbox);
            }
        }
    }
}

fn overflow_error() -> io::Error {
    io::Error::other(format!("the client has not read {INBOX_BYTES} bytes of messages"))
}
