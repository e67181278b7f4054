//! One application, in memory and in redb: a balance to which commands add whole euros.
//!
//! Version 1 counts the balance in euros, and version 2 in cents. Both use the same types, so a client of
//! release 1 would misread each value of version 2 without noticing.

use quorate::{EntryMeta, State, Timestamp};
use quorate_threads::redb::{Redb, RedbState, Result, Table, Transaction};
use quorate_threads::{Error, Query, StateMachine, Watched};
use serde::{Deserialize, Serialize};

/// Each command emits the new balance under this key.
pub const KEY: &str = "account/balance";
const CENTS_PER_EURO: u64 = 100;

pub type Event = Result<Watched<u64>, Error>;

/// Either state of release 2.
pub trait Account: StateMachine<Command = u64, Reply = u64> {}

impl<S: StateMachine<Command = u64, Reply = u64>> Account for S {}

#[derive(Clone, Serialize, Deserialize)]
pub struct Balance;

fn amount(entry: EntryMeta, euros: u64) -> u64 {
    if entry.version == 1 { euros } else { euros * CENTS_PER_EURO }
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct InMemory {
    balance: u64,
    #[serde(skip)]
    events: Vec<quorate::Event>,
}

impl State for InMemory {
    const VERSION: u8 = 2;
    type Command = u64;
    type Reply = u64;

    fn apply(&mut self, entry: EntryMeta, euros: &u64) -> u64 {
        self.balance += amount(entry, *euros);
        self.events.push(quorate::Event::new(KEY, &self.balance));
        self.balance
    }

    fn migrate(&mut self, _: EntryMeta) {
        self.balance *= CENTS_PER_EURO;
    }

    fn take_events(&mut self) -> Vec<quorate::Event> {
        std::mem::take(&mut self.events)
    }
}

impl Query<InMemory> for Balance {
    type Reply = u64;

    fn run(self, state: &InMemory, _: Timestamp) -> Result<u64> {
        Ok(state.balance)
    }
}

const BALANCES: Table<u32, u64> = Table::new("balances");
const ACCOUNT: u32 = 1;

pub struct Tables;
pub type InRedb = Redb<Tables>;

impl RedbState for Tables {
    const VERSION: u8 = 2;
    type Command = u64;
    type Reply = u64;

    fn apply(write: &Transaction, entry: EntryMeta, euros: &u64) -> Result<u64> {
        let balance = write.get(BALANCES, &ACCOUNT)?.unwrap_or(0) + amount(entry, *euros);
        write.insert(BALANCES, &ACCOUNT, &balance)?;
        write.emit(KEY, &balance);
        Ok(balance)
    }

    fn migrate(write: &Transaction, _: EntryMeta) -> Result<()> {
        let euros = write.get(BALANCES, &ACCOUNT)?.unwrap_or(0);
        write.insert(BALANCES, &ACCOUNT, &(euros * CENTS_PER_EURO))
    }
}

impl Query<InRedb> for Balance {
    type Reply = u64;

    fn run(self, state: &InRedb, _: Timestamp) -> Result<u64> {
        Ok(state.view().get(BALANCES, &ACCOUNT)?.unwrap_or(0))
    }
}

/// The application as a client of release 1 knows it. Nodes run that release with `max_version`.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct FirstRelease(u64);

impl State for FirstRelease {
    type Command = u64;
    type Reply = u64;

    fn apply(&mut self, _: EntryMeta, euros: &u64) -> u64 {
        self.0 += euros;
        self.0
    }
}

impl Query<FirstRelease> for Balance {
    type Reply = u64;

    fn run(self, state: &FirstRelease, _: Timestamp) -> Result<u64> {
        Ok(state.0)
    }
}
