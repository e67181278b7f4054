//! Lock manager: strict two-phase locking for transactions, with wound-wait.
//!
//! A transaction requests all keys that it needs from a manager at once, and releases all of them at once
//! when it ends. Each partition of the data has a manager of its own, and a transaction may use several.
//!
//! # Guarantees
//!
//! - *Isolation*: an exclusive lock has one holder. A shared lock may have several.
//! - *All or nothing*: a transaction holds all the locks that it has requested from a manager, or none of
//!   them.
//! - *Order*: older transactions go first. A waiting transaction is overtaken only by older ones, and by
//!   those that do not conflict with it.
//! - *No deadlock* (Rosenkrantz, Stearns, Lewis 1978): a younger transaction that holds a lock which an older
//!   one needs is wounded. [`next_wounded`](LockManager::next_wounded) returns the wounded transaction, whose
//!   coordinator aborts it unless it is already decided. All other waiting is for older transactions. So
//!   every cycle of waiting transactions has a wounded member, also across managers, and no manager needs to
//!   see the cycle.
//! - *No starvation*: a transaction keeps its [`TxTimestamp`] when it is retried. The oldest transaction is
//!   never wounded or overtaken. It waits only for current lock holders, and each holder eventually ends.
//!   Timestamps are Lamport clocks, so only finitely many later transactions can be older than a given one.
//! - *Determinism*: the same calls give the same results, so a lock manager can be part of a replicated
//!   state.
//!
//! # Assumptions and limits
//!
//! The caller aborts wounded transactions. The manager only reports a wounded transaction, once for each
//! older transaction that starts to wait for its locks. There are no timeouts and no range locks.
//!
//! ```text
//!                acquire, free                release
//!      (unknown) -------------> holds locks -----------> (unknown)
//!          |                       ^                         ^
//!          | acquire, locked       | next_granted            |
//!          `-------------------> waits -----------------------'
//!                                           release
//! ```
//!
//! # Cost
//!
//! Let a manager have `n` requested keys of `t` transactions.
//!
//! - `acquire` of `k` keys sorts them, makes `k` binary searches in `n`, and compares each key with its
//!   queue. It moves up to `n` requests `log k` times.
//! - `release` passes once over `n`.
//! - While transactions wait, each call passes once more over `n`, with a search in `t` for each request
//!   whose key is contended.
//!
//! ```
//! use quorate::two_phase::key_locks::{RequestStatus, LockManager, Mode};
//! use quorate::space::Fixed;
//! use quorate::{TxTimestamp, NodeId, TxId};
//!
//! let [old, young] = [1, 2].map(|number| TxId { coordinator: NodeId::new(1), number });
//! let mut locks: LockManager<&str, Fixed, 16, 4> = LockManager::default();
//! let both = [("from", Mode::Exclusive), ("to", Mode::Exclusive)];
//! assert_eq!(locks.acquire(young, TxTimestamp::new(9), both), Ok(RequestStatus::Granted));
//!
//! // An older transaction that reads one of the accounts has to wait, and wounds the younger one.
//! assert_eq!(locks.acquire(old, TxTimestamp::new(3), [("to", Mode::Shared)]), Ok(RequestStatus::Waiting));
//! assert_eq!(locks.next_wounded(), Some(young));
//!
//! locks.release(young);
//! assert_eq!((locks.next_granted(), locks.next_granted()), (Some(old), None));
//! assert!(locks.conflicts("to", Mode::Exclusive) && !locks.conflicts("to", Mode::Shared));
//! ```

mod queue;
mod snapshot;

use crate::space::{List, retain};
use crate::{Space, TxId, TxTimestamp};
use core::borrow::Borrow;
use core::fmt::Debug;
use queue::{LockRequest, Priority};
use serde::{Deserialize, Serialize};

/// Lock mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Mode {
    /// For reads: other transactions may also hold a shared lock.
    Shared,
    /// For writes: no other transaction may hold a lock.
    Exclusive,
}

impl Mode {
    /// Returns whether two transactions cannot hold these modes on the same key.
    pub const fn conflicts(self, other: Self) -> bool {
        !matches!((self, other), (Self::Shared, Self::Shared))
    }
}

/// Status of a transaction's request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestStatus {
    /// The transaction holds all its locks.
    Granted,
    /// The transaction holds none of its locks. [`LockManager::next_granted`] reports when it gets them.
    Waiting,
}

/// The request exceeds a limit and has no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CapacityExceeded {
    /// Too many keys are requested.
    Keys,
    /// Too many transactions hold locks or wait.
    Transactions,
}

/// Transaction that holds locks or waits.
#[derive(Clone, Copy, Debug)]
struct TransactionLocks {
    tx: TxId,
    timestamp: TxTimestamp,
    state: RequestState,
    /// True if an older transaction has started to wait for this transaction's locks since `next_wounded`
    /// last reported it.
    is_wounded: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum RequestState {
    /// Another transaction blocks the request.
    Waiting,
    /// The transaction got its locks after waiting, and `next_granted` has not reported that yet.
    NewlyGranted,
    /// The transaction holds all its locks.
    Holding,
    /// Used only during `grant_waiting`: the transaction waits, and no request that blocks it has been found
    /// so far.
    Grantable,
}

impl RequestState {
    const fn holds(self) -> bool {
        match self {
            Self::NewlyGranted | Self::Holding => true,
            Self::Waiting | Self::Grantable => false,
        }
    }
}

/// Locks of up to `TXS` transactions, with up to `KEYS` requested keys. A key counts once for each
/// transaction that requests it.
#[derive(Debug)]
pub struct LockManager<K: Debug, S: Space, const KEYS: usize, const TXS: usize> {
    /// Sorted by key, then by priority, oldest first.
    requests: S::Items<LockRequest<K>, KEYS>,
    /// Sorted by ID.
    transactions: S::Items<TransactionLocks, TXS>,
    /// True if a grant or a wound may be unreported.
    may_have_notifications: bool,
}

impl<K: Debug, S: Space, const KEYS: usize, const TXS: usize> Default for LockManager<K, S, KEYS, TXS> {
    fn default() -> Self {
        Self {
            requests: S::Items::default(),
            transactions: S::Items::default(),
            may_have_notifications: false,
        }
    }
}

impl<K: Debug + Ord, S: Space, const KEYS: usize, const TXS: usize> LockManager<K, S, KEYS, TXS> {
    /// Requests all keys that the transaction needs here. A key that occurs twice counts once, in the
    /// stricter mode. A repeated request returns the current status and ignores `keys`.
    ///
    /// # Errors
    /// The request exceeds a limit, and has no effect.
    pub fn acquire(
        &mut self,
        tx: TxId,
        timestamp: TxTimestamp,
        keys: impl IntoIterator<Item = (K, Mode)>,
    ) -> Result<RequestStatus, CapacityExceeded> {
        let position = match self.find(tx) {
            Ok(transaction) => return Ok(transaction.status()),
            Err(position) => position,
        };

        let transaction = TransactionLocks { tx, timestamp, state: RequestState::Waiting, is_wounded: false };
        self.transactions.insert(position, transaction).map_err(|_| CapacityExceeded::Transactions)?;

        let priority = Priority { timestamp, tx };
        let first_new = self.requests.len();
        for (key, mode) in keys {
            let appended = self.append_request(first_new, LockRequest { key, priority, mode });
            if let Err(error) = appended {
                // Rule locks.full: A request that exceeds the limits leaves nothing behind.
                retain(&mut self.requests, |request| request.priority != priority);
                let _ = self.transactions.remove(position);
                return Err(error);
            }
        }

        let is_blocked = self.enqueue(first_new);
        let status = if is_blocked {
            // Without wounding, two transactions that take their locks in different orders could wait for
            // each other for ever.
            // Rule locks.wound: An older transaction wounds younger ones that hold its keys (wound-wait).
            self.wound_younger(priority);
            RequestStatus::Waiting
        } else {
            update(&mut self.transactions, tx, |transaction| transaction.state = RequestState::Holding);
            RequestStatus::Granted
        };

        Ok(status)
    }

    /// Releases all locks of a transaction, or cancels its request.
    pub fn release(&mut self, tx: TxId) {
        let Ok(position) = self.transactions.binary_search_by_key(&tx, |transaction| transaction.tx) else {
            return;
        };

        let _ = self.transactions.remove(position);
        retain(&mut self.requests, |request| request.priority.tx != tx);
        if self.transactions.iter().any(|transaction| transaction.state == RequestState::Waiting) {
            // Rule locks.release: A released lock goes to the next request.
            self.grant_waiting();
        }
    }

    /// Returns the oldest transaction that got its locks after waiting. Each grant is reported once.
    pub fn next_granted(&mut self) -> Option<TxId> {
        if !self.may_have_notifications {
            return None;
        }

        let granted = self
            .transactions
            .iter_mut()
            .filter(|transaction| transaction.state == RequestState::NewlyGranted);
        // Rule locks.oldest: The oldest transaction gets its locks first.
        let next = granted.min_by_key(|transaction| transaction.priority())?;
        next.state = RequestState::Holding;
        Some(next.tx)
    }

    /// Returns a transaction that holds a lock which an older one waits for. The coordinator of the returned
    /// transaction must abort it, unless it is decided.
    ///
    /// A transaction is reported once for each older one that starts to wait. Several wounds between two
    /// calls are reported as one.
    pub fn next_wounded(&mut self) -> Option<TxId> {
        while self.may_have_notifications {
            let Some(wounded) = self.transactions.iter_mut().find(|transaction| transaction.is_wounded)
            else {
                // No wound is left to report. The flag stays set only if a grant is still unreported.
                self.may_have_notifications = self
                    .transactions
                    .iter()
                    .any(|transaction| transaction.state == RequestState::NewlyGranted);
                return None;
            };

            wounded.is_wounded = false;
            let priority = wounded.priority();
            // Rule locks.wound.needed: A wound is reported only while an older transaction still waits.
            if self.blocks_older(priority) {
                return Some(priority.tx);
            }
        }
        None
    }

    /// Returns whether a transaction holds the key in a mode that conflicts with `mode`. This check is for
    /// operations that complete at once and take no lock. Such operations delay nobody, so they may ignore
    /// the wait queue.
    pub fn conflicts<Q: Ord + ?Sized>(&self, key: &Q, mode: Mode) -> bool
    where
        K: Borrow<Q>,
    {
        let (_, queue) = queue::queue_of(&self.requests, key);
        queue
            .iter()
            .any(|request| request.mode.conflicts(mode) && holds(&self.transactions, request.priority.tx))
    }

    /// Returns whether a transaction holds or requests the key in a mode that conflicts with `mode`. If so, a
    /// new request with the youngest timestamp would have to wait.
    pub fn would_wait<Q: Ord + ?Sized>(&self, key: &Q, mode: Mode) -> bool
    where
        K: Borrow<Q>,
    {
        let (_, queue) = queue::queue_of(&self.requests, key);
        queue.iter().any(|request| request.mode.conflicts(mode))
    }

    /// Returns whether a grant or a wound is unreported.
    pub fn has_notifications(&self) -> bool {
        // `may_have_notifications` only serves to skip the search. Snapshots omit the flag, so a restored
        // replica may have another value than its peers. If the flag alone decided the result, the replicas
        // could diverge.
        self.may_have_notifications
            && self
                .transactions
                .iter()
                .any(|transaction| transaction.is_wounded || transaction.state == RequestState::NewlyGranted)
    }

    /// Status of a transaction; `None` if it has neither locks nor a request.
    pub fn status(&self, tx: TxId) -> Option<RequestStatus> {
        self.find(tx).ok().map(|transaction| transaction.status())
    }

    /// All transactions that hold locks or wait, sorted by ID.
    pub fn transactions(&self) -> impl Iterator<Item = (TxId, TxTimestamp, RequestStatus)> {
        self.transactions
            .iter()
            .map(|transaction| (transaction.tx, transaction.timestamp, transaction.status()))
    }

    /// Appends a request. The requests from `first_new` on belong to the same transaction, and are unsorted.
    fn append_request(&mut self, first_new: usize, request: LockRequest<K>) -> Result<(), CapacityExceeded> {
        let Err(request) = self.requests.push(request) else { return Ok(()) };

        // The list is full, but some of the new requests may be duplicates.
        // Rule locks.same-key: A key that is requested twice uses one entry.
        queue::sort_and_dedup(&mut self.requests, first_new);
        let new_requests = self.requests.get_mut(first_new..).unwrap_or_default();
        let search_result = new_requests.binary_search_by(|new_request| new_request.key.cmp(&request.key));
        if let Some(duplicate) = search_result.ok().and_then(|position| new_requests.get_mut(position)) {
            duplicate.mode = duplicate.mode.max(request.mode);
            return Ok(());
        }

        self.requests.push(request).map_err(|_| CapacityExceeded::Keys)
    }

    /// Moves the requests from `first_new` on, which belong to one transaction, into their queues. Returns
    /// whether another transaction blocks any of those requests.
    fn enqueue(&mut self, first_new: usize) -> bool {
        queue::sort_and_dedup(&mut self.requests, first_new);

        let (existing_requests, new_requests) = self.requests.split_at_checked(first_new).unwrap_or_default();
        let is_blocked = new_requests.iter().any(|request| {
            let (_, queue) = queue::queue_of(existing_requests, &request.key);
            queue::is_blocked(queue, request, |tx| holds(&self.transactions, tx))
        });

        queue::merge_sorted(&mut self.requests, first_new);
        is_blocked
    }

    /// Grants the requests that nothing blocks any more.
    ///
    /// All waiting transactions start as candidates, and each blocked request rules out its transaction. One
    /// pass over the queues is enough: of two conflicting candidates, the older one blocks the younger one
    /// even before it is granted.
    fn grant_waiting(&mut self) {
        let Self { requests, transactions, may_have_notifications } = self;

        for transaction in transactions.iter_mut() {
            if transaction.state == RequestState::Waiting {
                transaction.state = RequestState::Grantable;
            }
        }

        for queue in queue::contended_queues(requests) {
            for request in queue {
                let tx = request.priority.tx;
                let is_candidate = find(transactions, tx)
                    .is_ok_and(|transaction| transaction.state == RequestState::Grantable);
                if is_candidate && queue::is_blocked(queue, request, |tx| holds(transactions, tx)) {
                    update(transactions, tx, |transaction| transaction.state = RequestState::Waiting);
                }
            }
        }

        for transaction in transactions.iter_mut() {
            if transaction.state == RequestState::Grantable {
                transaction.state = RequestState::NewlyGranted;
                *may_have_notifications = true;
            }
        }
    }

    /// Wounds each younger transaction that holds a lock which conflicts with a request of the transaction
    /// with this `priority`.
    fn wound_younger(&mut self, priority: Priority) {
        let Self { requests, transactions, may_have_notifications } = self;
        for queue in queue::contended_queues(requests) {
            let Ok(position) = queue.binary_search_by_key(&priority, |request| request.priority) else {
                continue;
            };
            // Rule locks.wound.younger: Only younger transactions are wounded.
            let Some((new_request, younger_requests)) = queue.get(position..).and_then(<[_]>::split_first)
            else {
                continue;
            };
            for request in younger_requests.iter().filter(|request| request.mode.conflicts(new_request.mode))
            {
                update(transactions, request.priority.tx, |transaction| {
                    // Rule locks.wound.holder: Only a transaction that holds a lock is wounded.
                    if transaction.state.holds() {
                        transaction.is_wounded = true;
                        *may_have_notifications = true;
                    }
                });
            }
        }
    }

    /// Returns whether an older transaction waits for a lock that the transaction with this `priority` holds.
    fn blocks_older(&self, priority: Priority) -> bool {
        queue::contended_queues(&self.requests).any(|queue| {
            let position = queue.binary_search_by_key(&priority, |request| request.priority).ok();
            let Some((holder_request, older_requests)) =
                position.and_then(|position| queue.get(..=position)).and_then(<[_]>::split_last)
            else {
                return false;
            };
            older_requests.iter().any(|request| {
                request.mode.conflicts(holder_request.mode) && !holds(&self.transactions, request.priority.tx)
            })
        })
    }

    fn find(&self, tx: TxId) -> Result<&TransactionLocks, usize> {
        find(&self.transactions, tx)
    }

    /// Checks all invariants. The check reads all locks, so the manager itself runs it only after restoring a
    /// snapshot.
    ///
    /// # Errors
    /// The rule that is broken.
    pub fn check_invariants(&self) -> Result<(), &'static str> {
        if !self.transactions.is_sorted_by(|first, second| first.tx < second.tx) {
            return Err("transactions are sorted by ID");
        }
        if !self
            .requests
            .is_sorted_by(|left, right| (&left.key, left.priority) < (&right.key, right.priority))
        {
            return Err("requests are sorted by key and priority");
        }
        let has_transaction = |request: &LockRequest<K>| {
            self.find(request.priority.tx).is_ok_and(|transaction| transaction.priority() == request.priority)
        };
        if !self.requests.iter().all(has_transaction) {
            return Err("a request belongs to a known transaction");
        }

        for queue in queue::contended_queues(&self.requests) {
            let mut holder_count = 0;
            let mut has_exclusive = false;
            for request in queue.iter().filter(|request| holds(&self.transactions, request.priority.tx)) {
                holder_count += 1;
                has_exclusive |= request.mode == Mode::Exclusive;
            }
            if holder_count > 1 && has_exclusive {
                return Err("an exclusive lock has one holder");
            }
        }

        for transaction in self.transactions.iter() {
            match transaction.state {
                RequestState::Waiting if !self.is_blocked(transaction.priority()) => {
                    return Err("a waiting transaction is blocked");
                }
                RequestState::Waiting if transaction.is_wounded => return Err("only a holder is wounded"),
                RequestState::Grantable => return Err("every grantable transaction was granted"),
                RequestState::NewlyGranted | RequestState::Holding | RequestState::Waiting => {}
            }
        }
        Ok(())
    }

    /// Returns whether another transaction blocks any request of the transaction with this `priority`.
    fn is_blocked(&self, priority: Priority) -> bool {
        queue::contended_queues(&self.requests).any(|queue| {
            let position = queue.binary_search_by_key(&priority, |request| request.priority).ok();
            let request = position.and_then(|position| queue.get(position));
            request
                .is_some_and(|request| queue::is_blocked(queue, request, |tx| holds(&self.transactions, tx)))
        })
    }
}

impl TransactionLocks {
    const fn priority(&self) -> Priority {
        Priority { timestamp: self.timestamp, tx: self.tx }
    }

    const fn status(&self) -> RequestStatus {
        if self.state.holds() { RequestStatus::Granted } else { RequestStatus::Waiting }
    }
}

/// Finds a transaction, or the position to insert it.
fn find(transactions: &[TransactionLocks], tx: TxId) -> Result<&TransactionLocks, usize> {
    let position = transactions.binary_search_by_key(&tx, |transaction| transaction.tx)?;
    transactions.get(position).ok_or(position)
}

fn holds(transactions: &[TransactionLocks], tx: TxId) -> bool {
    find(transactions, tx).is_ok_and(|transaction| transaction.state.holds())
}

/// Applies `change` to the entry of a transaction. Panics if the transaction has no entry.
fn update(transactions: &mut [TransactionLocks], tx: TxId, change: impl FnOnce(&mut TransactionLocks)) {
    let position = transactions.binary_search_by_key(&tx, |transaction| transaction.tx);
    let transaction = position.ok().and_then(|position| transactions.get_mut(position));
    assert!(transaction.is_some(), "a request belongs to a known transaction");
    if let Some(transaction) = transaction {
        change(transaction);
    }
}
