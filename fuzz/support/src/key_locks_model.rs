//! The lock manager of a node, beside a model that applies each of its rules to a plain list.
//!
//! Timeouts hide most defects of a lock manager from the transactions. So each call panics if the two differ.

use crate::disk::encoded;
use quorate::two_phase::key_locks::{CapacityExceeded, LockManager, Mode, RequestStatus};
use quorate::{Space, TxId, TxTimestamp};

/// All keys are below this number.
pub const KEY_RANGE: usize = 6;

/// A transaction in the model.
#[derive(Debug)]
pub struct Transaction {
    /// The lower one is older.
    pub priority: (TxTimestamp, TxId),
    modes: [Option<Mode>; KEY_RANGE],
    holds: bool,
    /// The manager has yet to report its grant, or its wound.
    is_newly_granted: bool,
    is_wounded: bool,
}

impl Transaction {
    pub fn waits_for(&self, other: &Self) -> bool {
        let mut modes = self.modes.iter().zip(other.modes);
        let conflicts = modes
            .any(|(ours, theirs)| ours.min(&theirs).is_some() && *ours.max(&theirs) == Some(Mode::Exclusive));
        !self.holds && conflicts && (other.holds || other.priority < self.priority)
    }
}

#[derive(Debug)]
pub struct CheckedLocks<S: Space, const MAX_KEYS: usize, const MAX_TRANSACTIONS: usize> {
    pub manager: LockManager<u8, S, MAX_KEYS, MAX_TRANSACTIONS>,
    /// Oldest first.
    pub model: Vec<Transaction>,
}

impl<S: Space, const MAX_KEYS: usize, const MAX_TRANSACTIONS: usize> Default
    for CheckedLocks<S, MAX_KEYS, MAX_TRANSACTIONS>
{
    fn default() -> Self {
        Self { manager: LockManager::default(), model: Vec::new() }
    }
}

impl<S: Space, const MAX_KEYS: usize, const MAX_TRANSACTIONS: usize>
    CheckedLocks<S, MAX_KEYS, MAX_TRANSACTIONS>
{
    pub fn status(&self, tx: TxId) -> Option<RequestStatus> {
        self.manager.status(tx)
    }

    /// Returns true if no further key fits.
    pub fn is_full(&self) -> bool {
        self.key_count() == MAX_KEYS
    }

    pub fn acquire(
        &mut self,
        tx: TxId,
        timestamp: TxTimestamp,
        keys: &[(u8, Mode)],
    ) -> Result<RequestStatus, CapacityExceeded> {
        let status = self.manager.acquire(tx, timestamp, keys.iter().copied());
        let expected = self.acquire_in_model((timestamp, tx), keys);
        assert_eq!(
            status.map(Some),
            expected.map(|()| self.status(tx)),
            "the lock manager agrees with its model: {self:?}"
        );
        self.compare();
        status
    }

    pub fn release(&mut self, tx: TxId) {
        self.manager.release(tx);
        self.model.retain(|transaction| transaction.priority.1 != tx);
        for at in 0..self.model.len() {
            if !self.model[at].holds && !self.model.iter().any(|other| self.model[at].waits_for(other)) {
                (self.model[at].holds, self.model[at].is_newly_granted) = (true, true);
            }
        }
        // Now and then the manager continues from its snapshot.
        if tx.number.is_multiple_of(8) {
            let bytes = encoded(|sink| self.manager.write_snapshot(sink));
            self.manager = LockManager::restore(&mut &bytes[..]).expect("a snapshot can be restored");
        }
        self.compare();
    }

    pub fn next_granted(&mut self) -> Option<TxId> {
        let mut transactions = self.model.iter_mut();
        let expected = transactions
            .find_map(|next| std::mem::take(&mut next.is_newly_granted).then_some(next.priority.1));
        assert_eq!(self.manager.next_granted(), expected, "the oldest grant is reported first: {self:?}");
        expected
    }

    pub fn next_wounded(&mut self) -> Option<TxId> {
        let reported = self.manager.next_wounded();
        let is_reported = |transaction: &&mut Transaction| Some(transaction.priority.1) == reported;
        let is_expected = match self.model.iter_mut().find(is_reported) {
            Some(transaction) => std::mem::take(&mut transaction.is_wounded),
            None => reported.is_none() && self.model.iter().all(|transaction| !transaction.is_wounded),
        };
        assert!(is_expected, "each wound is reported once: {reported:?} in {self:?}");
        reported
    }

    fn key_count(&self) -> usize {
        self.model.iter().flat_map(|transaction| transaction.modes).flatten().count()
    }

    fn acquire_in_model(
        &mut self,
        priority: (TxTimestamp, TxId),
        keys: &[(u8, Mode)],
    ) -> Result<(), CapacityExceeded> {
        if self.model.iter().any(|transaction| transaction.priority.1 == priority.1) {
            return Ok(());
        }
        let mut modes = [None; KEY_RANGE];
        keys.iter()
            .for_each(|&(key, mode)| modes[usize::from(key)] = modes[usize::from(key)].max(Some(mode)));
        if self.model.len() == MAX_TRANSACTIONS {
            return Err(CapacityExceeded::Transactions);
        }
        if self.key_count() + modes.iter().flatten().count() > MAX_KEYS {
            return Err(CapacityExceeded::Keys);
        }
        let mut new =
            Transaction { priority, modes, holds: false, is_newly_granted: false, is_wounded: false };
        for other in &mut self.model {
            other.is_wounded |= other.priority > priority && new.waits_for(other);
        }
        new.holds = !self.model.iter().any(|other| new.waits_for(other));
        self.model.insert(self.model.partition_point(|other| other.priority < priority), new);
        Ok(())
    }

    pub fn compare(&self) {
        assert_eq!(self.manager.check_invariants(), Ok(()));

        let Self { manager, model } = self;
        let status = |holds| if holds { RequestStatus::Granted } else { RequestStatus::Waiting };
        let has_same_status =
            model.iter().all(|one| manager.status(one.priority.1) == Some(status(one.holds)));
        // One key for each call is enough.
        self.compare_conflicts(model.len() % KEY_RANGE);
        let has_news = model.iter().any(|one| one.is_newly_granted || one.is_wounded);
        let is_same = has_same_status && manager.has_notifications() == has_news;
        assert!(
            is_same && manager.transactions().count() == model.len(),
            "the lock manager agrees with its model: {self:?}"
        );
    }

    pub fn compare_conflicts(&self, key: usize) {
        for mode in [Mode::Shared, Mode::Exclusive] {
            let conflicts =
                |one: &&Transaction| one.modes[key].is_some_and(|held| held.max(mode) == Mode::Exclusive);
            let mut conflicting = self.model.iter().filter(conflicts);
            let is_same = self.manager.would_wait(&(key as u8), mode) == conflicting.clone().next().is_some()
                && self.manager.conflicts(&(key as u8), mode) == conflicting.any(|one| one.holds);
            assert!(is_same, "the lock manager agrees with its model: {self:?}");
        }
    }
}
