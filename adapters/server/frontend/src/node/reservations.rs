//! Fairness on busy keys.
//!
//! A script reads its keys, and retries if another client changes them before it commits. On a busy key a
//! script could starve: plain writes need only one attempt, and scripts on the leader are faster than
//! those on other nodes.
//!
//! A script therefore gets priority after a conflict. Its failed commit is a log entry, so every node learns
//! which keys had changed, and reserves those keys. A node starts no other write to a reserved key until a
//! script has committed on that key, or the reservation has expired. Reservations affect only liveness, not
//! safety.

use super::waits::{Topic, WaitEvent};
use super::{Node, REQUEST_TIMEOUT, Unavailable};
use crate::sync::{Mutex, Permit, Semaphore};
use quorate::Instant;
use quorate::replicated::Request;
use quorate_kv::keyspace::{Blob, Command, Query, Transaction};
use quorate_kv::service;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::ops::Range;
use std::time::Duration;

/// Maximum duration of a reservation: the time that a script has to commit after a conflict.
const MAX_TIME: Duration = Duration::from_millis(500);
/// Maximum number of reserved keys.
const MAX_RESERVED: usize = 1024;
const QUEUES: usize = 64;

/// The keys that are reserved for scripts of any node.
pub(super) type Reservations = Mutex<BTreeMap<Blob, Range<Instant>>>;

/// Queues that make scripts with the same first key run one at a time, so that they do not conflict. Keys are
/// hashed to queues, so unrelated scripts can delay each other. Each tenant therefore has a separate set of
/// queues.
pub(super) struct ScriptQueues(Vec<Semaphore>);

impl ScriptQueues {
    pub(super) fn new() -> Self {
        Self((0..QUEUES).map(|_| Semaphore::new(1)).collect())
    }
}

impl Node {
    /// Reserves the keys on which a script had a conflict, so that other writes wait while the script
    /// retries.
    pub(super) fn reserve(&self, keys: &[Blob]) {
        let now = self.timers.now();
        let mut reserved = self.reservations.lock();
        reserved.retain(|_, period| period.end > now);

        let free_slots = MAX_RESERVED - reserved.len();
        reserved.extend(keys.iter().take(free_slots).map(|key| (key.clone(), now..now.after(MAX_TIME))));
    }

    /// Shortens the reservations of the keys on which a script has committed. The reservations do not end at
    /// once, because other scripts may be retrying on the same keys and will now conflict again. Each key
    /// stays reserved for as long as it has been so far, which estimates the duration of one more retry.
    pub(super) fn shorten_reservations(&self, keys: &[Blob]) {
        let now = self.timers.now();
        let mut reserved = self.reservations.lock();
        for key in keys {
            if let Some(period) = reserved.get_mut(key) {
                let elapsed = now.since(period.start);
                period.end = period.end.min(now.after(elapsed));
            }
        }

        self.waits.notify_all(&Topic::Reservations, WaitEvent::Changed);
    }

    /// Waits until the keys that a request writes are no longer reserved, but at most for [`MAX_TIME`].
    /// `keys` visits those keys.
    pub(crate) async fn await_reservations<'k>(&self, keys: impl Fn(&mut dyn FnMut(&'k Blob))) {
        let give_up_at = self.timers.after(MAX_TIME);
        // Returns the time at which the last reservation of a written key ends, or `None` if the request need
        // not wait.
        let reserved_until = || {
            let reserved = self.reservations.lock();
            let mut end = None;
            if !reserved.is_empty() {
                keys(&mut |key| {
                    if let Some(period) = reserved.get(key) {
                        end = end.max(Some(period.end));
                    }
                });
            }
            let end = end?.min(give_up_at);
            let must_wait = end > self.timers.now() && self.id().is_ok();
            must_wait.then_some(end)
        };

        while let Some(end) = reserved_until() {
            self.timers.timeout_at(end, self.waits.subscribe(Topic::Reservations).notified()).await;
        }
    }
}

/// The attempts to commit one script.
#[derive(Debug)]
pub(crate) struct Attempts<'n> {
    node: &'n Node,
    /// Time limit of the request.
    pub(crate) ends_at: Instant,
    /// The keys of the last attempt, if that attempt had a conflict. The keys that caused the conflict are
    /// reserved.
    conflicted: Vec<Blob>,
}

impl<'n> Attempts<'n> {
    pub(crate) fn new(node: &'n Node) -> Self {
        Self { node, ends_at: node.timers.after(REQUEST_TIMEOUT), conflicted: Vec::new() }
    }

    /// Waits until no other script with the same first key is running on this node. The permit
    /// excludes such scripts until it is dropped.
    pub(crate) async fn queue(&self, key: &Blob) -> Result<Permit, Unavailable> {
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(key) as usize;
        let queue = &self.node.script_queues.0[hash % QUEUES];
        self.node.timers.timeout_at(self.ends_at, queue.acquire(1)).await.ok_or(Unavailable::Busy)
    }

    /// Waits until the next attempt at a change of these keys may begin. Fails after [`REQUEST_TIMEOUT`].
    pub(crate) async fn next(&self, keys: &[Blob]) -> Result<(), Unavailable> {
        // After a conflict, the keys are reserved for this change, so it does not wait.
        if self.conflicted.is_empty() {
            self.node
                .await_reservations(|visit| {
                    for key in keys {
                        visit(key);
                    }
                })
                .await;
        }

        if self.node.timers.now() < self.ends_at { Ok(()) } else { Err(Unavailable::Conflict) }
    }

    /// Records that other clients have changed some of these keys, so the next attempt has priority.
    pub(crate) fn on_conflict<'k>(&mut self, keys: impl IntoIterator<Item = &'k Blob>) {
        self.conflicted = keys.into_iter().cloned().collect();
    }

    /// Records that the change has committed, so that dropping these attempts need not release any
    /// reservations.
    pub(crate) fn on_committed(&mut self) {
        self.conflicted.clear();
    }
}

impl Drop for Attempts<'_> {
    /// Ends the reservations if the attempts end without a commit, for example because the client has
    /// disconnected.
    fn drop(&mut self) {
        let node = self.node;
        let is_reserved = |key: &Blob| node.reservations.lock().contains_key(key);
        let keys: Vec<_> = self.conflicted.drain(..).filter(is_reserved).collect();
        if keys.is_empty() {
            return;
        }

        // A commit on the keys ends their reservations on all nodes, even if it writes nothing.
        let operations = vec![Query::Exists { keys }.into()];
        let commit = Command::Optimistic(Transaction { watched: Vec::new(), operations });
        let command = service::Command::Keyspace(commit, node.account);
        node.submit_and_forget(Request::Command(command));
    }
}
