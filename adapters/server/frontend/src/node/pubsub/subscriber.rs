//! The subscriptions of one client, and their limits.

use super::inbox::{Delivery, Inbox, Surplus};
use super::{ByKind, ChannelKind, Channels, Start, Subscriptions, check_name};
use crate::glob::{MAX_PATTERN_BYTES, Pattern};
use crate::node::{Meter, SHARES};
use crate::resp::Value;
use crate::sync::{Mutex, Permit, Semaphore};
use quorate_kv::keyspace::Blob;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Waker;
use std::time::Duration;

/// Maximum number of subscriptions of a client.
const MAX_SUBSCRIPTIONS: usize = 4096;
/// Maximum size of the different patterns on a node. Each message is compared with all of them.
const PATTERNS_BYTES: usize = 16 * 1024;
/// Minimum size that each pattern is charged against a tenant's share of `PATTERNS_BYTES`.
const MIN_PATTERN_BYTES: usize = 32;
/// Maximum number of subscriptions of a tenant at a node, and of messages that its clients have not read.
const TENANT_SUBSCRIPTIONS: usize = 8192;
const TENANT_MESSAGES: usize = 1 << 17;
/// Estimated time to put a message into an inbox.
const DELIVERY: Duration = Duration::from_nanos(200);

/// The limits that all subscribers of a tenant have in common.
#[derive(Debug)]
pub(crate) struct Quota {
    meter: Meter,
    subscriptions: Semaphore,
    /// One permit for each unread message. The permits also limit how many messages one step of the node
    /// delivers to the tenant.
    messages: Semaphore,
    surplus: Arc<Surplus>,
}

impl Quota {
    pub(crate) fn new(meter: Meter) -> Self {
        Self {
            meter,
            subscriptions: Semaphore::new(TENANT_SUBSCRIPTIONS),
            messages: Semaphore::new(TENANT_MESSAGES),
            surplus: Surplus::of_tenant().into(),
        }
    }

    fn permit(&self) -> Result<Permit, String> {
        self.subscriptions.try_acquire(1).ok_or_else(|| {
            format!("OOM a tenant has at most {TENANT_SUBSCRIPTIONS} subscriptions at a node: end some")
        })
    }
}

/// One subscription of a client.
#[derive(Debug)]
pub(super) struct Receiver {
    inbox: Arc<Mutex<Inbox>>,
    pub(super) start: Start,
    quota: Option<Arc<Quota>>,
    _permit: Option<Permit>,
}

impl Receiver {
    /// Puts a message into the inbox. Returns false if the inbox has overflowed.
    pub(super) fn receive(&self, message: &Arc<Delivery>, surplus: &Arc<Surplus>) -> bool {
        let mut permit = None;
        if let Some(quota) = &self.quota {
            quota.meter.charge(DELIVERY);
            permit = quota.messages.try_acquire(1);
        }
        let exceeds_quota = self.quota.is_some() && permit.is_none();

        let inbox = &mut *self.inbox.lock();
        if exceeds_quota || inbox.has_overflowed {
            inbox.overflow();
            return false;
        }
        inbox.push(message, permit, surplus, self.share());
        true
    }

    /// The tenant's share of the surplus.
    fn share(&self) -> Option<&Arc<Surplus>> {
        self.quota.as_ref().map(|quota| &quota.surplus)
    }

    fn belongs_to(&self, quota: &Arc<Quota>) -> bool {
        self.quota.as_ref().is_some_and(|own| Arc::ptr_eq(own, quota))
    }
}

/// Lets the fullest inboxes overflow, until the messages fit into each tenant's share and into the `surplus`.
pub(super) fn make_space<'r>(receivers: impl Iterator<Item = &'r Receiver>, surplus: &Surplus) {
    let mut overfull = Vec::from_iter(receivers.filter(|receiver| receiver.inbox.lock().excess_bytes() > 0));
    overfull.sort_by_cached_key(|receiver| Reverse(receiver.inbox.lock().excess_bytes()));

    // The shares come first, so that no other client pays for a tenant's excess.
    for receiver in &overfull {
        if receiver.share().is_some_and(|share| share.is_exceeded()) {
            receiver.inbox.lock().overflow();
        }
    }
    for receiver in overfull.iter().take_while(|_| surplus.is_exceeded()) {
        receiver.inbox.lock().overflow();
    }
}

/// The subscriptions of a client. They end when this is dropped.
#[derive(Debug)]
pub(crate) struct Subscriber {
    channels: Arc<Channels>,
    inbox: Arc<Mutex<Inbox>>,
    names: ByKind<BTreeSet<Blob>>,
}

impl Subscriber {
    pub(crate) fn new(channels: Arc<Channels>) -> Self {
        Self { channels, inbox: Arc::default(), names: ByKind::default() }
    }

    /// The number of subscribed channels, and of subscribed patterns.
    pub(crate) fn counts(&self) -> ByKind<usize> {
        self.names.each_ref().map(BTreeSet::len)
    }

    pub(crate) fn is_subscribed(&self) -> bool {
        self.counts() != [0, 0]
    }

    /// Subscribes, and returns a confirmation for each name. Once a name exceeds a limit, that name and all
    /// later ones get the error instead.
    pub(crate) fn subscribe(
        &mut self,
        kind: ChannelKind,
        names: Vec<Blob>,
        start: &Start,
        quota: Option<&Arc<Quota>>,
    ) -> Vec<Value> {
        let command_name = ["subscribe", "psubscribe"][kind as usize];
        let mut replies = Vec::with_capacity(names.len());
        let mut result = Ok(());
        for name in names {
            if result.is_ok() {
                result = self.add(kind, &name, start, quota);
            }
            replies.push(match &result {
                Ok(()) => self.confirmation(command_name, Value::Bulk(name)),
                Err(error) => Value::error(error.clone()),
            });
        }
        replies
    }

    /// Subscribes to one channel or pattern, unless the client is already subscribed to it. Fails if a limit
    /// of the client, the tenant or the node would be exceeded.
    fn add(
        &mut self,
        kind: ChannelKind,
        name: &Blob,
        start: &Start,
        quota: Option<&Arc<Quota>>,
    ) -> Result<(), String> {
        if self.names[kind as usize].contains(name) {
            return Ok(());
        }
        if self.counts().iter().sum::<usize>() == MAX_SUBSCRIPTIONS {
            return Err(format!("ERR more than {MAX_SUBSCRIPTIONS} subscriptions: use another connection"));
        }
        check_name(kind, name)?;

        let _permit = quota.map(|quota| quota.permit()).transpose()?;
        let pattern = (kind == ChannelKind::Pattern).then(|| Arc::new(Pattern::new(name)));
        let node_subscriptions = &mut self.channels.subscriptions.lock()[kind as usize];
        if let Some(pattern) = &pattern {
            let added_bytes = if node_subscriptions.contains_key(name) { 0 } else { name.len() };
            let total_bytes = self.channels.pattern_bytes.load(Ordering::Relaxed) + added_bytes;
            check_capacity(node_subscriptions, total_bytes, pattern, quota)?;
            self.channels.pattern_bytes.store(total_bytes, Ordering::Relaxed);
        }

        let receiver =
            Receiver { inbox: Arc::clone(&self.inbox), start: start.clone(), quota: quota.cloned(), _permit };
        let subscriptions = node_subscriptions
            .entry(name.clone())
            .or_insert(Subscriptions { pattern, receivers: Vec::new() });
        subscriptions.receivers.push(receiver);
        self.names[kind as usize].insert(name.clone());
        Ok(())
    }

    /// Ends the subscriptions to these names, or all subscriptions of this kind if `names` is empty. Returns
    /// the unread messages, followed by a confirmation for each name.
    pub(crate) fn unsubscribe(&mut self, kind: ChannelKind, mut names: Vec<Blob>) -> Vec<Value> {
        let command_name = ["unsubscribe", "punsubscribe"][kind as usize];
        if names.is_empty() {
            names = self.names[kind as usize].iter().cloned().collect();
        }

        let mut confirmations = Vec::new();
        if names.is_empty() {
            // A client without subscriptions still receives one confirmation, with a null name.
            confirmations.push(self.confirmation(command_name, Value::Null));
        }
        for name in names {
            let was_subscribed = self.names[kind as usize].remove(&name);
            if was_subscribed {
                self.remove(kind, &name);
            }
            confirmations.push(self.confirmation(command_name, Value::Bulk(name)));
        }

        std::iter::from_fn(|| self.take_message()).chain(confirmations).collect()
    }

    /// Removes this client from the node's receivers of a channel or pattern.
    fn remove(&self, kind: ChannelKind, name: &Blob) {
        let node_subscriptions = &mut self.channels.subscriptions.lock()[kind as usize];
        if let Some(Subscriptions { receivers, .. }) = node_subscriptions.get_mut(name) {
            receivers.retain(|receiver| !Arc::ptr_eq(&receiver.inbox, &self.inbox));
            if receivers.is_empty() {
                node_subscriptions.remove(name);
                if kind == ChannelKind::Pattern {
                    self.channels.pattern_bytes.fetch_sub(name.len(), Ordering::Relaxed);
                }
            }
        }
    }

    /// The confirmation of a change, with the number of subscriptions after it.
    fn confirmation(&self, command_name: &str, name: Value) -> Value {
        Value::Push(vec![
            Value::text(command_name),
            name,
            Value::integer(self.counts().iter().sum::<usize>() as u64),
        ])
    }

    pub(crate) fn has_messages(&self) -> bool {
        self.is_subscribed() && !self.inbox.lock().is_empty()
    }

    pub(crate) fn take_message(&self) -> Option<Value> {
        self.inbox.lock().pop()
    }

    /// Returns true if the client has missed messages because it reads too slowly, or if it `has_stalled`
    /// with an overfull inbox. Also registers `task` to be woken by the next message.
    pub(crate) fn has_overflowed(&self, has_stalled: bool, task: &Waker) -> bool {
        let inbox = &mut *self.inbox.lock();
        inbox.waker = Some(task.clone());
        inbox.has_overflowed || (has_stalled && inbox.excess_bytes() > 0)
    }

    /// The channels and patterns of the client.
    pub(crate) fn subscriptions(&self) -> impl Iterator<Item = (ChannelKind, &Blob)> {
        let kinds = [ChannelKind::Channel, ChannelKind::Pattern];
        kinds.into_iter().flat_map(|kind| self.names[kind as usize].iter().map(move |name| (kind, name)))
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        for (kind, name) in self.subscriptions() {
            self.remove(kind, name);
        }
    }
}

/// Fails if a new pattern would exceed the limit for the patterns of the node, or for those of the tenant.
/// `total_bytes` is the size of the node's patterns with the new one.
fn check_capacity(
    node_patterns: &BTreeMap<Blob, Subscriptions>,
    total_bytes: usize,
    new_pattern: &Pattern,
    quota: Option<&Arc<Quota>>,
) -> Result<(), String> {
    if total_bytes > PATTERNS_BYTES {
        return Err(format!(
            "ERR the patterns of all clients of this node exceed {PATTERNS_BYTES} bytes: \
             subscribe to channels"
        ));
    }

    let Some(quota) = quota else { return Ok(()) };
    let other_patterns = node_patterns.iter().filter(|(name, _)| ***name != *new_pattern.bytes);
    let tenant_entries =
        other_patterns.filter(|(_, entry)| entry.receivers.iter().any(|receiver| receiver.belongs_to(quota)));
    let tenant_patterns =
        tenant_entries.filter_map(|(_, entry)| entry.pattern.as_deref()).chain([new_pattern]);
    // A pattern that searches the whole channel name is slower to match, and is charged the maximum size.
    let charged_bytes = |pattern: &Pattern| {
        pattern.bytes.len().max(if pattern.searches() { MAX_PATTERN_BYTES } else { MIN_PATTERN_BYTES })
    };
    let share = PATTERNS_BYTES / SHARES;
    if tenant_patterns.map(charged_bytes).sum::<usize>() > share {
        return Err(format!(
            "OOM the patterns of a tenant have at most {share} bytes at a node, where each counts \
             {MIN_PATTERN_BYTES} at least, and {MAX_PATTERN_BYTES} with a * before its end: \
             subscribe to channels"
        ));
    }
    Ok(())
}
