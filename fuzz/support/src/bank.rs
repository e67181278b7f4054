//! Test application: accounts whose balances never become negative. It panics if the lock manager grants
//! conflicting locks.

use quorate::codec::{BufferFull, Malformed, Sink, decode_exact, encode};
use quorate::lock_manager::Mode;
use quorate::transaction::Transactional;
use quorate::{Application, EntryMeta, Timestamp, TxId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pay {
    pub account: u8,
    pub amount: i64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BankWriteSet {
    Pay(Pay),
    ReadBalances(Vec<u8>),
    /// Changes an account that nobody else uses, so it needs no lock.
    PayWithoutLock(Pay),
    /// Has no encoding.
    #[serde(skip)]
    Local,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overdrawn;

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Bank {
    pub accounts: BTreeMap<u8, i64>,
    prepared: BTreeMap<TxId, BankWriteSet>,
}

/// In place of an account, queries the number of accounts, for which no key is locked.
pub const COUNT: u8 = u8::MAX;

impl Bank {
    fn balance(&self, account: u8) -> i64 {
        self.accounts.get(&account).copied().unwrap_or(100)
    }

    fn apply_change(&mut self, Pay { account, amount }: &Pay) -> i64 {
        let balance = self.balance(*account).saturating_add(*amount);
        self.accounts.insert(*account, balance);
        balance
    }

    /// Panics if the key conflicts with a prepared transaction.
    fn assert_unlocked(&self, key: &[u8], mode: Mode) {
        for (tx, write_set) in &self.prepared {
            Self::keys(write_set, &mut |held, by| {
                assert!(held != key || !by.conflicts(mode), "{key:?} is locked for {tx}");
            });
        }
    }
}

impl Application for Bank {
    type Command = Pay;
    type Reply = i64;
    type Query = u8;
    type QueryReply = i64;
    type Notification = ();

    fn apply(&mut self, _: EntryMeta, pay: &Pay) -> i64 {
        self.assert_unlocked(&[pay.account], Mode::Exclusive);
        self.apply_change(pay)
    }

    fn query(&self, _: Timestamp, account: &u8) -> i64 {
        Self::query_keys(account, &mut |key, mode| self.assert_unlocked(key, mode));
        if *account == COUNT { self.accounts.len() as i64 } else { self.balance(*account) }
    }

    fn write_snapshot(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        encode(self, sink)
    }

    fn load_snapshot(&mut self, bytes: &[u8]) -> Result<(), Malformed> {
        *self = decode_exact(bytes)?;
        Ok(())
    }
}

impl Transactional for Bank {
    type WriteSet = BankWriteSet;
    type PreparedResult = Vec<i64>;
    type AbortReason = Overdrawn;

    fn keys(write_set: &BankWriteSet, visit: &mut dyn FnMut(&[u8], Mode)) {
        match write_set {
            BankWriteSet::Pay(pay) => visit(&[pay.account], Mode::Exclusive),
            BankWriteSet::ReadBalances(accounts) => {
                accounts.iter().for_each(|&account| visit(&[account], Mode::Shared))
            }
            BankWriteSet::PayWithoutLock(_) | BankWriteSet::Local => {}
        }
    }

    fn is_read_only(write_set: &BankWriteSet) -> bool {
        matches!(write_set, BankWriteSet::ReadBalances(_))
    }

    fn command_keys(pay: &Pay, visit: &mut dyn FnMut(&[u8], Mode)) {
        visit(&[pay.account], Mode::Exclusive);
    }

    fn query_keys(&account: &u8, visit: &mut dyn FnMut(&[u8], Mode)) {
        if account != COUNT {
            visit(&[account], Mode::Shared);
        }
    }

    fn prepare(&mut self, _: EntryMeta, tx: TxId, write_set: &BankWriteSet) -> Result<Vec<i64>, Overdrawn> {
        assert!(!self.prepared.contains_key(&tx), "a part is prepared once");
        Self::keys(write_set, &mut |key, mode| self.assert_unlocked(key, mode));
        let result = match write_set {
            BankWriteSet::Local => unreachable!("it never enters a log"),
            BankWriteSet::Pay(pay) | BankWriteSet::PayWithoutLock(pay) => {
                let balance = self.balance(pay.account).saturating_add(pay.amount);
                if balance < 0 {
                    return Err(Overdrawn);
                }
                vec![balance]
            }
            BankWriteSet::ReadBalances(accounts) => {
                accounts.iter().map(|&account| self.balance(account)).collect()
            }
        };
        self.prepared.insert(tx, write_set.clone());
        Ok(result)
    }

    fn apply_decision(&mut self, _: EntryMeta, tx: TxId, write_set: &BankWriteSet, commit: bool) {
        let prepared = self.prepared.remove(&tx);
        assert_eq!(prepared.as_ref(), Some(write_set), "only prepared transactions get a decision");
        if let (BankWriteSet::Pay(pay) | BankWriteSet::PayWithoutLock(pay), true) = (write_set, commit) {
            self.apply_change(pay);
        }
    }

    fn prepared_count(&self) -> usize {
        self.prepared.len()
    }

    fn is_prepared(&self, tx: TxId, write_set: &BankWriteSet) -> bool {
        self.prepared.get(&tx) == Some(write_set)
    }
}
