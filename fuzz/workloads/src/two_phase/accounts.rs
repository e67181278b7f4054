//! The application of a node: accounts, which survive a crash, and locks, which do not.

use quorate::space::Heap;
use quorate::two_phase::key_locks::{Mode, RequestStatus};
use quorate::two_phase::participant::Request;
use quorate::{Command, TxId, TxTimestamp};
use quorate_support::key_locks_model::CheckedLocks;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Number of accounts per node that clients use. The liveness phase uses one more.
pub(super) const CLIENT_ACCOUNTS: usize = 4;
pub(super) const ACCOUNTS: usize = CLIENT_ACCOUNTS + 1;
/// The account for the liveness phase.
pub(super) const PROBE_ACCOUNT: u8 = CLIENT_ACCOUNTS as u8;
/// Initial balance of each account.
pub(super) const INITIAL_BALANCE: i64 = 100;
/// Maximum number of transactions in which a node participates.
pub(super) const MAX_TRANSACTIONS: usize = 12;
/// Limit for the keys of all transactions, which runs reach.
const MAX_KEYS: usize = 20;

/// A read or a change of an account.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct AccountStep {
    pub(super) account: u8,
    /// Change of the balance. Zero for a read.
    pub(super) delta: i64,
}

/// The operations of a transaction at one node.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct AccountSteps(pub(super) Vec<AccountStep>);

impl Command for AccountSteps {}

impl AccountSteps {
    pub(super) fn writes(&self) -> bool {
        self.0.iter().any(|step| step.delta != 0)
    }
}

/// The balance that a transaction read, and the number of writes before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct AccountRead {
    pub(super) account: u8,
    pub(super) balance: i64,
    pub(super) version: usize,
}

/// The accounts of a node.
#[derive(Debug)]
pub(super) struct NodeAccounts {
    pub(super) balances: [i64; ACCOUNTS],
    /// The writers of each account, in order.
    pub(super) writers: [Vec<TxId>; ACCOUNTS],
    applied: BTreeSet<TxId>,
    /// Transactions whose completion the machine has received since its start.
    finished: BTreeSet<TxId>,
    pub(super) locks: CheckedLocks<Heap<9, 16>, MAX_KEYS, MAX_TRANSACTIONS>,
    /// Transactions that hold locks or wait for them.
    lock_requests: BTreeMap<TxId, AccountSteps>,
    /// Number of restarts. Deferred tasks with an earlier number are ignored.
    pub(super) incarnation: u64,
}

impl Default for NodeAccounts {
    fn default() -> Self {
        Self {
            balances: [INITIAL_BALANCE; ACCOUNTS],
            writers: Default::default(),
            applied: BTreeSet::new(),
            finished: BTreeSet::new(),
            locks: CheckedLocks::default(),
            lock_requests: BTreeMap::new(),
            incarnation: 0,
        }
    }
}

impl NodeAccounts {
    /// Discards all volatile state.
    pub(super) fn crash(&mut self) {
        self.locks = CheckedLocks::default();
        self.lock_requests.clear();
        self.finished.clear();
        self.incarnation += 1;
    }

    pub(super) fn has_applied(&self, tx: TxId) -> bool {
        self.applied.contains(&tx)
    }

    /// The applied transactions that the node has not forgotten.
    pub(super) fn applied(&self) -> impl Iterator<Item = TxId> {
        self.applied.iter().copied()
    }

    /// The machine has received the completion of a transaction.
    pub(super) fn on_finished(&mut self, tx: TxId) {
        self.finished.insert(tx);
    }

    /// Forgets applied transactions, except those that the machine still holds or has not completed since
    /// its start.
    pub(super) fn forget(&mut self, is_held: impl Fn(TxId) -> bool) {
        let Self { applied, finished, .. } = self;
        applied.retain(|tx| is_held(*tx) || !finished.contains(tx));
        finished.retain(|tx| applied.contains(tx));
    }

    pub(super) fn applied_count(&self) -> usize {
        self.applied.len()
    }

    /// Transactions that hold locks or wait for them.
    pub(super) fn transactions(&self) -> impl Iterator<Item = TxId> {
        self.lock_requests.keys().copied()
    }

    /// Returns true if a transaction waits for locks.
    pub(super) fn is_waiting(&self, tx: TxId) -> bool {
        self.locks.status(tx) == Some(RequestStatus::Waiting)
    }

    pub(super) fn has_locks(&self, tx: TxId) -> bool {
        self.locks.status(tx) == Some(RequestStatus::Granted)
    }

    /// Requests the locks of a transaction. Returns whether it holds them, or `None` if the lock table is
    /// full.
    pub(super) fn acquire_locks(&mut self, tx: TxId, age: TxTimestamp, work: &AccountSteps) -> Option<bool> {
        // A transaction reads each account that it writes, before or after the write.
        let reads = work.0.iter().map(|step| (step.account, Mode::Shared));
        let writes = work.0.iter().filter(|step| step.delta != 0).map(|step| (step.account, Mode::Exclusive));
        let mut keys: Vec<_> = reads.chain(writes).collect();
        if tx.number.is_multiple_of(2) {
            keys.reverse();
        }
        let acquired = self.locks.acquire(tx, age, &keys).ok()?;
        self.lock_requests.insert(tx, work.clone());
        Some(acquired == RequestStatus::Granted)
    }

    /// Releases the locks of a transaction.
    pub(super) fn release(&mut self, tx: TxId) {
        if self.lock_requests.remove(&tx).is_some() {
            self.locks.release(tx);
        }
    }

    /// The next transaction that waited and now holds its locks.
    pub(super) fn next_granted(&mut self) -> Option<TxId> {
        self.locks.next_granted()
    }

    /// The next transaction that must abort because an older one needs its locks.
    pub(super) fn next_wounded(&mut self) -> Option<TxId> {
        self.locks.next_wounded()
    }

    /// The vote of a transaction that holds its locks, and the accounts that it read. `None` if it no
    /// longer exists.
    pub(super) fn vote(&self, tx: TxId) -> Option<(Request, Vec<AccountRead>)> {
        let work = self.lock_requests.get(&tx)?;
        let seen = work.0.iter().map(|&AccountStep { account, .. }| {
            let at = usize::from(account);
            AccountRead { account, balance: self.balances[at], version: self.writers[at].len() }
        });
        let covers = |step: &AccountStep| self.balances[usize::from(step.account)] + step.delta >= 0;
        let request = match work.writes() {
            _ if !work.0.iter().all(covers) => Request::VoteAbort(tx),
            true => Request::VotePrepared(tx),
            false => Request::VoteReadOnly(tx),
        };
        Some((request, seen.collect()))
    }

    /// Applies a transaction durably, once. Returns `false` if it was applied before.
    pub(super) fn apply(&mut self, tx: TxId, work: &AccountSteps) -> bool {
        if !self.applied.insert(tx) {
            return false;
        }
        for step in work.0.iter().filter(|step| step.delta != 0) {
            self.balances[usize::from(step.account)] += step.delta;
            self.writers[usize::from(step.account)].push(tx);
        }
        true
    }
}
