//! The writers of each account in order, read from the states of the nodes.

use super::accounts::{Account, INITIAL_BALANCE};
use quorate::GroupId;
use quorate_sim::{Check, ensure};
use std::collections::BTreeMap;

/// The writers of each account, from version 0 on.
#[derive(Debug, Default)]
pub(super) struct WriteHistory {
    writers: BTreeMap<(GroupId, u8), Vec<u64>>,
    balances: BTreeMap<(GroupId, u8), i64>,
    /// The version that an operation created.
    versions: BTreeMap<(u64, GroupId, u8), u64>,
}

impl WriteHistory {
    /// Reads an account in the state of a node. `amount` returns the change that an operation makes, and
    /// whether it can occur once only.
    pub(super) fn observe(
        &mut self,
        (group, number): (GroupId, u8),
        account: &Account,
        amount: impl Fn(u64) -> Option<(i64, bool)>,
    ) -> Check {
        let writers = self.writers.entry((group, number)).or_default();
        let known = writers.len() as u64;
        let words = |what: &str| format!("account {number} of {group} at {}: {what}", account.version);
        if account.version <= known {
            let last = account.version.checked_sub(1).and_then(|at| writers.get(at as usize));
            return ensure(
                last == account.recent_writers.last(),
                "all replicas of an account have the same writers",
                || words(&format!("{last:?} and {:?}", account.recent_writers.last())),
            );
        }
        let missing = (account.version - known) as usize;
        ensure(missing <= account.recent_writers.len(), "the simulator sees every write", || {
            words("too many at once")
        })?;
        let fresh = &account.recent_writers[account.recent_writers.len() - missing..];
        let before =
            account.recent_writers.len().checked_sub(missing + 1).map(|at| account.recent_writers[at]);
        ensure(
            before.is_none() || before.as_ref() == writers.last(),
            "an account's writers never change",
            || words(&format!("{before:?}, and before {:?}", writers.last())),
        )?;
        let balance = self.balances.entry((group, number)).or_insert(INITIAL_BALANCE);
        for tag in fresh {
            let amount = amount(*tag);
            ensure(amount.is_some(), "only requested operations take effect, and no aborted one", || {
                words(&format!("by #{tag}"))
            })?;
            let (amount, once) = amount.unwrap_or_default();
            *balance += amount;
            writers.push(*tag);
            let twice = self.versions.insert((*tag, group, number), writers.len() as u64);
            ensure(twice.is_none() || !once, "a transaction is applied once", || {
                words(&format!("by #{tag}"))
            })?;
        }
        ensure(*balance == account.balance, "a balance is the sum of what was added", || {
            words(&format!("{} instead of {balance}", account.balance))
        })
    }

    /// The version of an account that an operation created, if it wrote the account.
    pub(super) fn version(&self, tag: u64, group: GroupId, account: u8) -> Option<u64> {
        self.versions.get(&(tag, group, account)).copied()
    }

    /// All written accounts, with their writers in order.
    pub(super) fn iter(&self) -> impl Iterator<Item = ((GroupId, u8), &[u64])> {
        self.writers.iter().map(|(of, writers)| (*of, writers.as_slice()))
    }

    /// The balance of an account.
    pub(super) fn balance(&self, group: GroupId, account: u8) -> i64 {
        self.balances.get(&(group, account)).copied().unwrap_or(INITIAL_BALANCE)
    }
}
