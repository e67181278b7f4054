//! The replicated application of each group: accounts that never have a negative balance, and their latest
//! writers.
//!
//! The bank panics on a request that the locks should have prevented.

use quorate::codec::{self, BufferFull, Malformed, Sink};
use quorate::lock_manager::Mode;
use quorate::transaction::Transactional;
use quorate::{Application, EntryMeta, FrozenSnapshot, Index, Snapshot, Timestamp, TxId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Initial balance of each account.
pub(super) const INITIAL_BALANCE: i64 = 20;
/// Maximum number of writers that an account keeps. The simulator reads them before there can be more.
const MAX_RECENT_WRITERS: usize = 64;

/// The operations of a transaction or a command in one group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BankWriteSet {
    /// A unique number. It identifies the writers of each account.
    pub tag: u64,
    /// Changes of balances. Each account occurs once.
    pub deltas: Vec<(u8, i64)>,
    /// Accounts to read, after the changes.
    pub reads: Vec<u8>,
}

/// The balance of an account would become negative.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overdrawn;

/// The state of an account that a client read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccountRead {
    /// Number of the account.
    pub account: u8,
    /// Number of writes to the account.
    pub version: u64,
    /// The balance.
    pub balance: i64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Account {
    pub(super) balance: i64,
    pub(super) version: u64,
    /// Tags of the latest writers, in order.
    pub(super) recent_writers: Vec<u64>,
    /// The log entry that validated the last write. Each number is used once.
    last_write_entry: Index,
}

impl Default for Account {
    fn default() -> Self {
        Self {
            balance: INITIAL_BALANCE,
            version: 0,
            recent_writers: Vec::new(),
            last_write_entry: Index::default(),
        }
    }
}

impl Account {
    fn write(&mut self, tag: u64, amount: i64, token: Index) {
        assert!(
            token > self.last_write_entry,
            "an entry writes a key once: {token} after {}",
            self.last_write_entry
        );
        self.last_write_entry = token;
        self.balance += amount;
        self.version += 1;
        assert!(self.balance >= 0, "no account is overdrawn");
        if self.recent_writers.len() == MAX_RECENT_WRITERS {
            self.recent_writers.remove(0);
        }
        self.recent_writers.push(tag);
    }
}

/// The prepared operations of a transaction.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct PreparedWriteSet {
    write_set: BankWriteSet,
    entry: Index,
    reads: Vec<AccountRead>,
}

/// The accounts of one group.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Bank {
    pub(super) accounts: BTreeMap<u8, Account>,
    prepared_write_sets: BTreeMap<TxId, PreparedWriteSet>,
}

impl Bank {
    /// The tag of a prepared transaction.
    pub(super) fn prepared_tag(&self, tx: TxId) -> Option<u64> {
        self.prepared_write_sets.get(&tx).map(|held| held.write_set.tag)
    }

    /// Returns true if no transaction is prepared.
    pub(super) fn is_idle(&self) -> bool {
        self.prepared_write_sets.is_empty()
    }

    fn read(&self, account: u8, writes: i64) -> AccountRead {
        let (balance, version) = self
            .accounts
            .get(&account)
            .map_or((INITIAL_BALANCE, 0), |account| (account.balance, account.version));
        AccountRead { account, version: version + u64::from(writes != 0), balance: balance + writes }
    }

    /// Returns the accounts after the operations, or an error if the balance is too low.
    fn evaluate(&self, work: &BankWriteSet) -> Result<Vec<AccountRead>, Overdrawn> {
        let moves = work.deltas.iter().map(|&(account, amount)| self.read(account, amount));
        let delta =
            |account| work.deltas.iter().find(|(other, _)| *other == account).map_or(0, |(_, delta)| *delta);
        let reads = work.reads.iter().map(|&account| self.read(account, delta(account)));
        let all: Vec<_> = moves.chain(reads).collect();
        if all.iter().all(|seen| seen.balance >= 0) { Ok(all) } else { Err(Overdrawn) }
    }

    fn apply_deltas(&mut self, work: &BankWriteSet, token: Index) {
        for &(account, amount) in &work.deltas {
            self.accounts.entry(account).or_default().write(work.tag, amount, token);
        }
    }

    /// Panics if another transaction holds an account that this one needs.
    fn assert_isolated(&self, work: &BankWriteSet) {
        let writes = |work: &BankWriteSet, account| work.deltas.iter().any(|(other, _)| *other == account);
        let touches = |work: &BankWriteSet, account| writes(work, account) || work.reads.contains(&account);
        for (tx, held) in &self.prepared_write_sets {
            let clash = work.deltas.iter().any(|(account, _)| touches(&held.write_set, *account))
                || work.reads.iter().any(|account| writes(&held.write_set, *account));
            assert!(!clash, "{work:?} meets what {tx} holds: {held:?}");
        }
    }
}

impl Application for Bank {
    type Command = BankWriteSet;
    type Reply = Result<Vec<AccountRead>, Overdrawn>;
    type Query = Vec<u8>;
    type QueryReply = Vec<AccountRead>;
    type Notification = ();

    fn apply(&mut self, now: EntryMeta, work: &BankWriteSet) -> Result<Vec<AccountRead>, Overdrawn> {
        self.assert_isolated(work);
        let seen = self.evaluate(work)?;
        self.apply_deltas(work, now.index);
        Ok(seen)
    }

    fn query(&self, _: Timestamp, accounts: &Vec<u8>) -> Vec<AccountRead> {
        self.assert_isolated(&BankWriteSet { reads: accounts.clone(), ..BankWriteSet::default() });
        accounts.iter().map(|&account| self.read(account, 0)).collect()
    }

    fn write_snapshot(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        codec::encode(self, sink)
    }

    fn freeze(&self, _: u8) -> Option<FrozenSnapshot> {
        Some(Box::new(self.clone()))
    }

    fn load_snapshot(&mut self, bytes: &[u8]) -> Result<(), Malformed> {
        *self = codec::decode_exact(bytes)?;
        Ok(())
    }
}

impl Snapshot for Bank {
    fn write(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        self.write_snapshot(sink)
    }
}

impl Transactional for Bank {
    type WriteSet = BankWriteSet;
    type PreparedResult = Vec<AccountRead>;
    type AbortReason = Overdrawn;

    fn keys(work: &BankWriteSet, visit: &mut dyn FnMut(&[u8], Mode)) {
        // An account that is read and written is reported twice, in either order.
        let (before, after) =
            work.reads.split_at(if work.tag.is_multiple_of(2) { 0 } else { work.reads.len() });
        before.iter().for_each(|account| visit(&[*account], Mode::Shared));
        work.deltas.iter().for_each(|(account, _)| visit(&[*account], Mode::Exclusive));
        after.iter().for_each(|account| visit(&[*account], Mode::Shared));
    }

    fn is_read_only(work: &BankWriteSet) -> bool {
        work.deltas.is_empty()
    }

    fn command_keys(work: &BankWriteSet, visit: &mut dyn FnMut(&[u8], Mode)) {
        Self::keys(work, visit);
    }

    fn query_keys(accounts: &Vec<u8>, visit: &mut dyn FnMut(&[u8], Mode)) {
        accounts.iter().for_each(|account| visit(&[*account], Mode::Shared));
    }

    fn prepare(
        &mut self,
        now: EntryMeta,
        tx: TxId,
        work: &BankWriteSet,
    ) -> Result<Vec<AccountRead>, Overdrawn> {
        self.assert_isolated(work);
        let seen = self.evaluate(work)?;
        let held = PreparedWriteSet { write_set: work.clone(), entry: now.index, reads: seen.clone() };
        assert!(self.prepared_write_sets.insert(tx, held).is_none(), "a part is prepared once: {tx}");
        Ok(seen)
    }

    fn apply_decision(&mut self, _: EntryMeta, tx: TxId, work: &BankWriteSet, commit: bool) {
        let held = self.prepared_write_sets.remove(&tx).expect("what is finished was prepared");
        assert!(held.write_set == *work, "it is the work that was prepared");
        assert!(
            self.evaluate(work) == Ok(held.reads),
            "a transaction that holds no lock changed an account: {work:?}"
        );
        if commit {
            self.apply_deltas(work, held.entry);
        }
    }

    fn prepared_count(&self) -> usize {
        self.prepared_write_sets.len()
    }

    fn is_prepared(&self, tx: TxId, work: &BankWriteSet) -> bool {
        self.prepared_write_sets.get(&tx).is_some_and(|held| held.write_set == *work)
    }
}
