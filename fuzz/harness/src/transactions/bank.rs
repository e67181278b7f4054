//! A bank whose balances never become negative. It panics if the lock manager grants conflicting locks.

use quorate::codec::{BufferFull, Malformed, Sink, decode_exact, encode};
use quorate::lock_manager::Mode;
use quorate::transaction::Transactional;
use quorate::{Application, EntryMeta, Timestamp, TxId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Changes the balance of an account.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BalanceChange {
    pub account: u8,
    pub amount: i8,
}

/// Operations of a transaction in one group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BankOperation {
    Pay(BalanceChange),
    ReadBalances(Vec<u8>),
}

/// The balance is too low.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InsufficientFunds;

/// Accounts and prepared operations.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Bank {
    accounts: BTreeMap<u8, i64>,
    prepared: BTreeMap<TxId, BankOperation>,
}

impl Bank {
    fn balance(&self, account: u8) -> i64 {
        self.accounts.get(&account).copied().unwrap_or(100)
    }

    fn apply_change(&mut self, BalanceChange { account, amount }: &BalanceChange) -> i64 {
        let balance = self.balance(*account).saturating_add((*amount).into());
        self.accounts.insert(*account, balance);
        balance
    }

    /// Panics if the key conflicts with a prepared transaction.
    fn assert_unlocked(&self, key: &[u8], mode: Mode) {
        for (tx, work) in &self.prepared {
            Self::keys(work, &mut |held, by| {
                assert!(held != key || !by.conflicts(mode), "{key:?} is locked for {tx}");
            });
        }
    }
}

impl Application for Bank {
    type Command = BalanceChange;
    type Reply = i64;
    type Query = u8;
    type QueryReply = i64;
    type Notification = ();

    fn apply(&mut self, _: EntryMeta, pay: &BalanceChange) -> i64 {
        self.assert_unlocked(&[pay.account], Mode::Exclusive);
        self.apply_change(pay)
    }

    fn query(&self, _: Timestamp, account: &u8) -> i64 {
        self.assert_unlocked(&[*account], Mode::Shared);
        self.balance(*account)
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
    type WriteSet = BankOperation;
    type PreparedResult = Vec<i64>;
    type AbortReason = InsufficientFunds;

    fn keys(work: &BankOperation, visit: &mut dyn FnMut(&[u8], Mode)) {
        match work {
            BankOperation::Pay(pay) => visit(&[pay.account], Mode::Exclusive),
            BankOperation::ReadBalances(accounts) => {
                accounts.iter().for_each(|&account| visit(&[account], Mode::Shared))
            }
        }
    }

    fn is_read_only(work: &BankOperation) -> bool {
        matches!(work, BankOperation::ReadBalances(_))
    }

    fn command_keys(pay: &BalanceChange, visit: &mut dyn FnMut(&[u8], Mode)) {
        visit(&[pay.account], Mode::Exclusive);
    }

    fn query_keys(&account: &u8, visit: &mut dyn FnMut(&[u8], Mode)) {
        visit(&[account], Mode::Shared);
    }

    fn prepare(
        &mut self,
        _: EntryMeta,
        tx: TxId,
        work: &BankOperation,
    ) -> Result<Vec<i64>, InsufficientFunds> {
        assert!(!self.prepared.contains_key(&tx), "a transaction is prepared once");
        Self::keys(work, &mut |key, mode| self.assert_unlocked(key, mode));
        let result = match work {
            BankOperation::Pay(pay) => {
                let balance = self.balance(pay.account).saturating_add(pay.amount.into());
                if balance < 0 {
                    return Err(InsufficientFunds);
                }
                vec![balance]
            }
            BankOperation::ReadBalances(accounts) => {
                accounts.iter().map(|&account| self.balance(account)).collect()
            }
        };
        self.prepared.insert(tx, work.clone());
        Ok(result)
    }

    fn apply_decision(&mut self, _: EntryMeta, tx: TxId, work: &BankOperation, commit: bool) {
        assert_eq!(self.prepared.remove(&tx).as_ref(), Some(work), "only prepared transactions are finished");
        if let (BankOperation::Pay(pay), true) = (work, commit) {
            self.apply_change(pay);
        }
    }

    fn prepared_count(&self) -> usize {
        self.prepared.len()
    }

    fn is_prepared(&self, tx: TxId, work: &BankOperation) -> bool {
        self.prepared.get(&tx) == Some(work)
    }
}
