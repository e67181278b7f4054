//! Pub/sub: the clients that subscribe to channels.
//!
//! A message is an entry in the log of the first group. Each node delivers it to its own clients when it
//! applies the entry, so clients can publish and subscribe at any node, and all messages have one order. As
//! in Redis, clients miss the messages that are sent while they are not connected.
//!
//! A subscription begins when the node reads it, but the node may still have to apply messages whose
//! publishers have had their replies. Their [times](Start) tell them from new ones until it has caught up.

mod subscriber;

pub(crate) use subscriber::{Quota, Subscriber};

use crate::glob::{MAX_PATTERN_BYTES, Pattern};
use crate::resp::Value;
use crate::sync::Mutex;
use quorate::transaction::Request;
use quorate_kv::keyspace::limits::KEY_BYTES;
use quorate_kv::keyspace::{self, Blob, Message, Operation, Transaction, WriteOperation};
use quorate_kv::service::{Command, Service};
use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use subscriber::Receiver;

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

/// The subscriptions of all clients of a node.
#[derive(Debug, Default)]
pub(crate) struct Channels(Mutex<ByKind<BTreeMap<Blob, Subscriptions>>>);

/// The subscriptions to one channel or pattern.
#[derive(Debug)]
struct Subscriptions {
    pattern: Option<Arc<Pattern>>,
    receivers: Vec<Receiver>,
}

/// The time of day of a `SUBSCRIBE`, in microseconds, while older messages may still arrive. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Start(Arc<AtomicU64>);

impl Start {
    pub(crate) fn at(unix: Duration) -> Self {
        Self(Arc::new(AtomicU64::new(unix.as_micros() as u64)))
    }

    /// All further messages are new, whatever the clocks of their nodes read.
    pub(crate) fn pass(&self) {
        self.0.store(0, Ordering::Relaxed);
    }

    fn admits(&self, message: &Message) -> bool {
        // Rule pubsub.earlier: A client gets no message that was published before it subscribed.
        let is_new = message.unix_micros >= self.0.load(Ordering::Relaxed);
        if is_new {
            self.pass();
        }
        is_new
    }
}

/// Gives the messages of a request the time of day at which it goes to the machine.
pub(super) fn stamp(request: &mut Request<Service>, unix: Duration) {
    let stamp = |write: &mut WriteOperation| {
        if let WriteOperation::Publish(message) = write {
            message.unix_micros = unix.as_micros() as u64;
        }
    };
    let stamp_all = |transaction: &mut Transaction| {
        for operation in &mut transaction.operations {
            if let Operation::Write(write) = operation {
                stamp(write);
            }
        }
    };
    match request {
        Request::Command {
            command: Command::Keyspace(command, _) | Command::Pipelined(_, command, _),
            ..
        } => match command {
            keyspace::Command::Write(write) => stamp(write),
            keyspace::Command::Transaction(transaction) => stamp_all(transaction),
        },
        Request::Transact { write_sets } => {
            write_sets.iter_mut().for_each(|(_, part)| stamp_all(&mut part.transaction))
        }
        Request::Command { .. } | Request::Query { .. } | Request::DecideHeuristically { .. } => {}
    }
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
        let [channels, patterns] = &mut *self.0.lock();
        let matching = patterns.iter_mut().filter(|(_, all)| {
            all.pattern.as_ref().is_some_and(|pattern| is_selected(pattern, &message.channel))
        });
        let named = channels.get_mut(&message.channel).map(|all| (None, all));
        for (pattern, all) in named.into_iter().chain(matching.map(|(pattern, all)| (Some(pattern), all))) {
            let kind = Value::text(if pattern.is_some() { "pmessage" } else { "message" });
            let names = pattern.into_iter().chain([&message.channel, &message.payload]);
            let value = LazyCell::new(|| {
                Arc::new(Value::Push([kind].into_iter().chain(names.cloned().map(Value::Bulk)).collect()))
            });
            all.receivers.retain(|receiver| !receiver.start.admits(message) || receiver.receive(&value));
        }
    }

    /// The number of clients of this node that get a message. Scripts ask on other threads, so the
    /// comparisons hold no lock that the thread of the node needs.
    pub(crate) fn count_receivers(&self, message: &Message) -> usize {
        let copy = |all: &Subscriptions| Some((all.pattern.clone()?, all.receivers.len()));
        let patterns: Vec<_> =
            self.0.lock()[ChannelKind::Pattern as usize].values().filter_map(copy).collect();
        let matching = patterns.iter().filter(|(pattern, _)| is_selected(pattern, &message.channel));
        self.count(&message.channel) + matching.map(|(_, count)| count).sum::<usize>()
    }

    pub(crate) fn query(&self, query: ChannelQuery) -> Value {
        match query {
            ChannelQuery::Names(pattern) => {
                let mut names: Vec<_> =
                    self.0.lock()[ChannelKind::Channel as usize].keys().cloned().collect();
                if let Some(pattern) = pattern.as_deref().map(Pattern::new) {
                    names.retain(|name| is_selected(&pattern, name));
                }
                Value::Array(names.into_iter().map(Value::Bulk).collect())
            }
            ChannelQuery::Counts(names) => {
                let pair = |name: &Blob| [Value::Bulk(name.clone()), Value::integer(self.count(name) as u64)];
                Value::Array(names.iter().flat_map(pair).collect())
            }
            ChannelQuery::PatternCount => {
                Value::integer(self.0.lock()[ChannelKind::Pattern as usize].len() as u64)
            }
        }
    }

    fn count(&self, channel: &Blob) -> usize {
        self.0.lock()[ChannelKind::Channel as usize].get(channel).map_or(0, |all| all.receivers.len())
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
fn is_selected(pattern: &Pattern, channel: &[u8]) -> bool {
    if channel.is_empty() { pattern.bytes.is_empty() } else { pattern.is_match(channel) }
}
