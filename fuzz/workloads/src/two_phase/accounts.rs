//! The application of a node: accounts, which survive a crash once they are stored, and locks, which do not.

use super::workload::Space;
use quorate::space::Heap;
use quorate::two_phase::key_locks::{Mode, RequestStatus};
use quorate::two_phase::participant::Request;
use quorate::two_phase::{AppliedTransactions, Revision};
use quorate::{Command, TxId, TxTimestamp, codec};
use quorate_support::key_locks_model::CheckedLocks;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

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

/// The accounts in a store, or on their way to it.
#[derive(Clone, Debug)]
pub(super) struct StoredAccounts {
    balances: [i64; ACCOUNTS],
    writers: [Vec<TxId>; ACCOUNTS],
    /// The encoding of the applied transactions.
    applied: Vec<u8>,
}

/// A write of the accounts.
#[derive(Clone, Debug)]
pub(super) struct Save {
    accounts: StoredAccounts,
    pub(super) revision: Revision,
    /// The transactions that no earlier write includes.
    pub(super) commits: Vec<TxId>,
}

/// The accounts of a node.
#[derive(Debug)]
pub(super) struct NodeAccounts {
    pub(super) balances: [i64; ACCOUNTS],
    /// The writers of each account, in order.
    pub(super) writers: [Vec<TxId>; ACCOUNTS],
    pub(super) applied: AppliedTransactions<Space>,
    stored: StoredAccounts,
    /// The transactions that were applied since the last write began.
    unsaved_commits: Vec<TxId>,
    pub(super) save_state: SaveState,
    /// The accounts that each transaction has read, until the machine gets its vote.
    pub(super) reads: BTreeMap<TxId, Vec<AccountRead>>,
    pub(super) locks: CheckedLocks<Heap<9, 16>, MAX_KEYS, MAX_TRANSACTIONS>,
    /// Transactions that hold locks or wait for them.
    lock_requests: BTreeMap<TxId, AccountSteps>,
    /// Number of restarts. Deferred tasks with an earlier number are ignored.
    pub(super) incarnation: u64,
}

/// The progress of the write of a node's accounts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SaveState {
    Idle,
    Writing,
    /// The write is durable, and the application does not know that yet.
    Durable,
}

impl Default for NodeAccounts {
    fn default() -> Self {
        let applied = encode(&AppliedTransactions::default());
        Self::load(
            StoredAccounts { balances: [INITIAL_BALANCE; ACCOUNTS], writers: Default::default(), applied },
            0,
        )
    }
}

impl NodeAccounts {
    fn load(stored: StoredAccounts, incarnation: u64) -> Self {
        Self {
            balances: stored.balances,
            writers: stored.writers.clone(),
            applied: codec::decode_exact(&stored.applied).expect("the stored transactions decode"),
            stored,
            unsaved_commits: Vec::new(),
            save_state: SaveState::Idle,
            reads: BTreeMap::new(),
            locks: CheckedLocks::default(),
            lock_requests: BTreeMap::new(),
            incarnation,
        }
    }

    /// Discards all that is not stored.
    pub(super) fn crash(&mut self) {
        *self = Self::load(self.stored.clone(), self.incarnation + 1);
    }

    /// Begins a write, if one is due and none is running.
    pub(super) fn begin_save(&mut self) -> Option<Save> {
        let revision = self.applied.unsaved().filter(|_| self.save_state == SaveState::Idle)?;
        self.save_state = SaveState::Writing;

        let applied = encode(&self.applied);
        let accounts = StoredAccounts { balances: self.balances, writers: self.writers.clone(), applied };
        Some(Save { accounts, revision, commits: std::mem::take(&mut self.unsaved_commits) })
    }

    /// Makes a write durable.
    pub(super) fn store(&mut self, save: Save) {
        self.stored = save.accounts;
        self.save_state = SaveState::Durable;
    }

    /// The application learns that its write is durable.
    pub(super) fn on_saved(&mut self, revision: Revision) {
        self.applied.on_saved(revision);
        self.save_state = SaveState::Idle;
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
        self.reads.remove(&tx);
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

    /// Applies a transaction in memory.
    pub(super) fn apply(&mut self, tx: TxId, work: &AccountSteps) {
        for step in work.0.iter().filter(|step| step.delta != 0) {
            self.balances[usize::from(step.account)] += step.delta;
            self.writers[usize::from(step.account)].push(tx);
        }
        self.unsaved_commits.push(tx);
    }
}

fn encode(applied: &AppliedTransactions<Space>) -> Vec<u8> {
    let mut bytes = Vec::new();
    codec::encode(applied, &mut bytes).expect("a vector grows");
    bytes
}
