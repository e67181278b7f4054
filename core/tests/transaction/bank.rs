//! Test application: accounts whose balances never become negative.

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
    prepared: Vec<TxId>,
}

/// In place of an account, queries the number of accounts, for which no key is locked.
pub const COUNT: u8 = u8::MAX;

impl Bank {
    fn balance(&self, account: u8) -> i64 {
        self.accounts.get(&account).copied().unwrap_or(100)
    }
}

impl Application for Bank {
    type Command = Pay;
    type Reply = i64;
    type Query = u8;
    type QueryReply = i64;
    type Notification = ();

    fn apply(&mut self, _: EntryMeta, Pay { account, amount }: &Pay) -> i64 {
        let balance = self.balance(*account) + amount;
        self.accounts.insert(*account, balance);
        balance
    }

    fn query(&self, _: Timestamp, account: &u8) -> i64 {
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
        let result = match write_set {
            BankWriteSet::Local => unreachable!("it never enters a log"),
            BankWriteSet::Pay(pay) | BankWriteSet::PayWithoutLock(pay) => {
                let balance = self.balance(pay.account) + pay.amount;
                if balance < 0 {
                    return Err(Overdrawn);
                }
                vec![balance]
            }
            BankWriteSet::ReadBalances(accounts) => {
                accounts.iter().map(|&account| self.balance(account)).collect()
            }
        };
        assert!(!self.prepared.contains(&tx), "a part is prepared once");
        self.prepared.push(tx);
        Ok(result)
    }

    fn apply_decision(&mut self, now: EntryMeta, tx: TxId, write_set: &BankWriteSet, commit: bool) {
        assert!(self.prepared.contains(&tx), "only prepared transactions get a decision");
        self.prepared.retain(|held| *held != tx);
        if let (BankWriteSet::Pay(pay) | BankWriteSet::PayWithoutLock(pay), true) = (write_set, commit) {
            self.apply(now, pay);
        }
    }

    fn prepared_count(&self) -> usize {
        self.prepared.len()
    }

    fn is_prepared(&self, tx: TxId, _: &BankWriteSet) -> bool {
        self.prepared.contains(&tx)
    }
}
