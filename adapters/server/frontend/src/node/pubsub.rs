//! Pub/sub: the clients that subscribe to channels.
//!
//! A message is an entry in the log. Each node delivers it to its own clients when it
//! applies the entry, so clients can publish and subscribe at any node, and all messages have one order. As
//! in Redis, clients miss the messages that are sent while they are not connected.
//!
//! A subscription starts when the node reads the request. A lagging node may afterwards apply old messages,
//! whose publishers have already received their replies. Until the node has caught up, it filters out those
//! old messages by their [timestamps](Start).

mod inbox;
mod subscriber;

pub(crate) use subscriber::{Quota, Subscriber};

use crate::glob::{MAX_PATTERN_BYTES, Pattern};
use crate::resp::Value;
use crate::sync::Mutex;
use inbox::{Delivery, Surplus};
use quorate::replicated::Request;
use quorate_kv::keyspace::limits::KEY_BYTES;
use quorate_kv::keyspace::{self, Blob, Message, Operation, WriteOperation};
use quorate_kv::service::{Command, Service};
use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use subscriber::{Receiver, make_space};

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
pub(crate) struct Channels {
    subscriptions: Mutex<ByKind<BTreeMap<Blob, Subscriptions>>>,
    /// The size of the different patterns. It changes only under the lock of `subscriptions`.
    pattern_bytes: AtomicUsize,
    surplus: Arc<Surplus>,
}

/// The subscriptions to one channel or pattern.
#[derive(Debug)]
struct Subscriptions {
    pattern: Option<Arc<Pattern>>,
    receivers: Vec<Receiver>,
}

impl Subscriptions {
    /// Puts a message into the inbox of each receiver, and removes the receivers whose inboxes have
    /// overflowed. Returns true if the message lacks space.
    fn deliver(&mut self, pattern: Option<&Blob>, message: &Message, surplus: &Arc<Surplus>) -> bool {
        let kind = Value::text(if pattern.is_some() { "pmessage" } else { "message" });
        let names = pattern.into_iter().chain([&message.channel, &message.payload]);
        // The message is built at most once, and all receivers share it.
        let value = LazyCell::new(|| {
            Delivery::new(Value::Push([kind].into_iter().chain(names.cloned().map(Value::Bulk)).collect()))
        });

        self.receivers.retain(|receiver| {
            let is_new = receiver.start.admits(message);
            if is_new { receiver.receive(&value, surplus) } else { true }
        });
        LazyCell::get(&value).is_some_and(|value| value.lacks_space())
    }
}

/// A filter for messages that were published before a subscription. It holds the Unix time of the `SUBSCRIBE`
/// in microseconds, or zero once no older message can arrive. Clones share the value.
#[derive(Clone, Debug)]
pub(crate) struct Start(Arc<AtomicU64>);

impl Start {
    pub(crate) fn at(unix: Duration) -> Self {
        Self(Arc::new(AtomicU64::new(unix.as_micros() as u64)))
    }

    /// Turns the filter off, so that all further messages are delivered. If the filter stayed on, it would
    /// keep dropping new messages from a publisher whose clock is behind.
    pub(crate) fn admit_all(&self) {
        self.0.store(0, Ordering::Relaxed);
    }

    /// Returns true if a message is newer than the subscription. The first such message ends the filtering.
    fn admits(&self, message: &Message) -> bool {
        // A client gets no message that was published before it subscribed.
        let is_new = message.unix_micros >= self.0.load(Ordering::Relaxed);
        if is_new {
            self.admit_all();
        }
        is_new
    }
}

/// Stamps the messages in a request with the time of day of its submission.
pub(super) fn stamp(request: &mut Request<Service>, unix: Duration) {
    let Request::Command(Command::Keyspace(command, _)) = request else { return };
    let stamp_write = |write: &mut WriteOperation| {
        if let WriteOperation::Publish(message) = write {
            message.unix_micros = unix.as_micros() as u64;
        }
    };

    match command {
        keyspace::Command::Write(write) => stamp_write(write),
        keyspace::Command::Transaction(transaction) | keyspace::Command::Optimistic(transaction) => {
            for operation in &mut transaction.operations {
                if let Operation::Write(write) = operation {
                    stamp_write(write);
                }
            }
        }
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
    pub(super) fn deliver(&self, message: &Message) {
        let [channels, patterns] = &mut *self.subscriptions.lock();
        let mut lacks_space = false;
        if let Some(subscriptions) = channels.get_mut(&message.channel) {
            lacks_space |= subscriptions.deliver(None, message, &self.surplus);
        }

        for (name, subscriptions) in &mut *patterns {
            if subscriptions.pattern.as_ref().is_some_and(|pattern| is_selected(pattern, &message.channel)) {
                lacks_space |= subscriptions.deliver(Some(name), message, &self.surplus);
            }
        }

        if lacks_space {
            let all = channels.values().chain(patterns.values());
            make_space(all.flat_map(|subscriptions| &subscriptions.receivers), &self.surplus);
        }
    }

    /// The number of clients of this node that would receive a message. Scripts call this function on other
    /// threads. It copies the patterns and matches them outside the lock, so that it does not block the
    /// node's thread.
    pub(crate) fn count_receivers(&self, message: &Message) -> usize {
        let pattern_with_count = |subscriptions: &Subscriptions| {
            Some((subscriptions.pattern.clone()?, subscriptions.receivers.len()))
        };
        let patterns: Vec<_> = self.subscriptions.lock()[ChannelKind::Pattern as usize]
            .values()
            .filter_map(pattern_with_count)
            .collect();

        let matching = patterns.iter().filter(|(pattern, _)| is_selected(pattern, &message.channel));
        self.count(&message.channel) + matching.map(|(_, count)| count).sum::<usize>()
    }

    pub(crate) fn query(&self, query: ChannelQuery) -> Value {
        match query {
            ChannelQuery::Names(pattern) => {
                let mut names: Vec<_> =
                    self.subscriptions.lock()[ChannelKind::Channel as usize].keys().cloned().collect();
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
                Value::integer(self.subscriptions.lock()[ChannelKind::Pattern as usize].len() as u64)
            }
        }
    }

    fn count(&self, channel: &Blob) -> usize {
        self.subscriptions.lock()[ChannelKind::Channel as usize]
            .get(channel)
            .map_or(0, |subscriptions| subscriptions.receivers.len())
    }
}

/// Checks the length of a channel name or a pattern. The limits bound the work of matching: each name is
/// compared with all patterns.
pub(crate) fn check_name(kind: ChannelKind, name: &[u8]) -> Result<(), String> {
    let max_bytes = if kind == ChannelKind::Pattern { MAX_PATTERN_BYTES } else { KEY_BYTES };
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
