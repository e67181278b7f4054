//! Two-phase commit between accounts. Each node has one account, which begins with 100.
//! `docs/core/transfer.md` explains it.
//!
//! | request | reply |
//! |--|--|
//! | `pay NODE AMOUNT` | `paid`; a request that is repeated to the same node pays once |
//! | `balance` | this node's balance, unless a payment has locked it |

use crate::network::Call;
use crate::node::Service;
use crate::{Result, parse_id};
use quorate::driver::Driver;
use quorate::two_phase::coordinator::{self, Outcome};
use quorate::two_phase::participant::OwnedEvent;
use quorate::two_phase::{AppliedTransactions, ByRole, Config, Transaction, TwoPhase};
use quorate::{Command, Instant, NodeId, TxId, codec, space::Heap};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

const ACCOUNT_FILE: &str = "account";

/// Up to 8 nodes, each with 16 transactions at a time.
type Space = Heap<8, 16>;
type Machine = TwoPhase<Posting, Space>;
type Event = ByRole<coordinator::Event, OwnedEvent<Posting>>;

/// The part of a transfer for one node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Posting {
    Debit { amount: u64, client: u16, number: u64 },
    Credit { amount: u64 },
}

impl Command for Posting {}

/// Stands for the application's database. Two-phase commit stores only votes and decisions.
#[derive(Default, Serialize, Deserialize)]
struct Account {
    balance: u64,
    applied: AppliedTransactions<Space>,
    /// The number of each client's latest payment.
    latest: BTreeMap<u16, u64>,
    /// The undecided transactions that lock the account. Only a restart can leave more than one.
    #[serde(skip)]
    locked_by: BTreeSet<TxId>,
}

impl Account {
    fn participate(&mut self, event: OwnedEvent<Posting>) {
        match self.applied.admit(event) {
            Some(OwnedEvent::Prepare { tx, write_set, .. }) => {
                let can_commit = self.locked_by.is_empty() && self.allows(&write_set);
                self.locked_by.extend(can_commit.then_some(tx));
                self.applied.vote(tx, can_commit);
            }
            Some(OwnedEvent::ReacquireLocks { tx, .. }) => _ = self.locked_by.insert(tx),
            Some(OwnedEvent::Decision { tx, commit: true, write_set }) => {
                self.apply(&write_set);
                self.locked_by.remove(&tx);
            }
            Some(OwnedEvent::Decision { tx, commit: false, .. }) => _ = self.locked_by.remove(&tx),
            Some(OwnedEvent::Recovered | OwnedEvent::HeuristicMixed { .. }) | None => {}
        }
    }

    fn allows(&self, posting: &Posting) -> bool {
        match posting {
            Posting::Debit { amount, client, number } => {
                *amount <= self.balance && Some(number) > self.latest.get(client)
            }
            Posting::Credit { .. } => true,
        }
    }

    fn apply(&mut self, posting: &Posting) {
        match *posting {
            Posting::Debit { amount, client, number } => {
                self.balance -= amount;
                self.latest.insert(client, number);
            }
            Posting::Credit { amount } => self.balance += amount,
        }
    }

    fn save(&self, directory: &Path) -> Result {
        let mut bytes = Vec::new();
        codec::encode(self, &mut bytes)?;
        Ok(quorate_disk::replace_file(directory, ACCOUNT_FILE, &bytes)?)
    }
}

pub struct Bank {
    id: NodeId,
    directory: PathBuf,
    account: Account,
    /// The clients whose transfers this node coordinates.
    calls: BTreeMap<TxId, Call>,
}

impl Service for Bank {
    type Machine = Machine;

    fn on_event(&mut self, _: &mut Driver<Machine>, _: Instant, event: Event) -> Result {
        match event {
            ByRole::Participant(event) => self.account.participate(event),
            ByRole::Coordinator(coordinator::Event::Ended { tx, outcome, .. }) => self.reply(tx, outcome),
            ByRole::Coordinator(coordinator::Event::HeuristicMixed { .. }) => {}
        }
        Ok(())
    }

    fn on_turn(&mut self, driver: &mut Driver<Machine>, now: Instant) -> Result {
        if let Some(revision) = self.account.applied.unsaved() {
            self.account.save(&self.directory)?;
            self.account.applied.on_saved(revision);
        }
        self.account.applied.poll(now, driver);
        Ok(())
    }

    fn on_call(&mut self, driver: &mut Driver<Machine>, now: Instant, call: &Call) -> Result {
        match call.words()[..] {
            ["pay", _, _] if self.account.latest.get(&call.client) == Some(&call.number) => {
                call.answer("paid")
            }
            ["pay", payee, amount] => {
                let amount = amount.parse()?;
                let debit = Posting::Debit { amount, client: call.client, number: call.number };
                let parts = [(self.id, debit), (parse_id(payee)?, Posting::Credit { amount })];
                let tx = driver.machine_mut(now).begin(now, Transaction::of(parts)?)?;
                self.calls.insert(tx, call.clone());
            }
            ["balance"] if self.account.locked_by.is_empty() => call.answer(self.account.balance),
            ["balance"] => call.refuse("a payment is undecided: retry"),
            _ => call.refuse("send `pay NODE AMOUNT` or `balance`"),
        }
        Ok(())
    }
}

impl Bank {
    pub fn create(directory: &Path) -> Result {
        Account { balance: 100, ..Account::default() }.save(directory)
    }

    pub fn open(directory: &Path, id: NodeId) -> Result<Self> {
        let file = directory.join(ACCOUNT_FILE);
        let bytes =
            std::fs::read(&file).map_err(|error| format!("cannot read {}: {error}", file.display()))?;
        let account = codec::decode_exact(&bytes)?;
        Ok(Self { id, directory: directory.into(), account, calls: BTreeMap::new() })
    }

    fn reply(&mut self, tx: TxId, outcome: Outcome) {
        match self.calls.remove(&tx) {
            Some(call) if outcome == Outcome::Committed => call.answer("paid"),
            Some(call) => call.refuse(format_args!("{outcome:?}: retry with the same number")),
            None => {}
        }
    }
}

pub fn settings(id: NodeId, nodes: &[NodeId]) -> Config<Space> {
    Config::new(id, nodes)
}
