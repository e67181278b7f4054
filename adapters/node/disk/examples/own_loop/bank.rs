//! Two-phase commit between accounts. Each node has one account, which begins with 100.
//!
//! | request | reply |
//! |--|--|
//! | `pay NODE AMOUNT` | `paid`; a request that is repeated to the same node pays once |
//! | `balance` | this node's balance, unless a payment has locked it |

use crate::network::Call;
use crate::node::Service;
use crate::{Result, parse_id};
use quorate::driver::Driver;
use quorate::two_phase::{ByRole, Config, Transaction, TwoPhase, coordinator, participant};
use quorate::{Command, Instant, NodeId, TxId, codec, space::Heap};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

const ACCOUNT_FILE: &str = "account";

type Space = Heap<8, 16>;
type Machine = TwoPhase<Posting, Space>;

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
    /// Recent transactions that the balance includes. A decision may be repeated after a crash.
    applied: BTreeSet<TxId>,
    /// The number of each client's latest payment.
    latest: BTreeMap<u16, u64>,
}

impl Account {
    fn allows(&self, posting: &Posting) -> bool {
        match posting {
            Posting::Debit { amount, client, number } => {
                *amount <= self.balance && Some(number) > self.latest.get(client)
            }
            Posting::Credit { .. } => true,
        }
    }

    fn apply(&mut self, tx: TxId, posting: &Posting) {
        let is_new = self.applied.insert(tx);
        match *posting {
            _ if !is_new => {}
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
    /// The file lacks a commit that the account has.
    is_unsaved: bool,
    /// The undecided transactions that lock the account. Only a restart can leave more than one.
    locked_by: BTreeSet<TxId>,
    /// Votes and acknowledgements for the machine.
    answers: Vec<participant::Request>,
    /// The account may forget only a transaction that it has acknowledged since the start of this process.
    acknowledged: BTreeSet<TxId>,
    calls: BTreeMap<TxId, Call>,
}

pub fn settings(id: NodeId, nodes: &[NodeId]) -> Config<Space> {
    Config::new(id, nodes)
}

impl Bank {
    pub fn create(directory: &Path) -> Result {
        Account { balance: 100, ..Account::default() }.save(directory)
    }

    pub fn open(directory: &Path, id: NodeId) -> Result<Self> {
        let file = directory.join(ACCOUNT_FILE);
        let bytes =
            std::fs::read(&file).map_err(|error| format!("cannot read {}: {error}", file.display()))?;
        Ok(Self {
            id,
            directory: directory.into(),
            account: codec::decode_exact(&bytes)?,
            is_unsaved: false,
            locked_by: BTreeSet::new(),
            answers: Vec::new(),
            acknowledged: BTreeSet::new(),
            calls: BTreeMap::new(),
        })
    }

    fn participate(&mut self, event: participant::EventWith<Posting>) {
        use participant::{EventWith as Event, Request};

        let Self { account, is_unsaved, locked_by, answers, .. } = self;
        match event {
            Event::Prepare { tx, .. } if account.applied.contains(&tx) => {
                answers.push(Request::Acknowledge(tx))
            }
            Event::Prepare { tx, write_set, .. } if locked_by.is_empty() && account.allows(&write_set) => {
                locked_by.insert(tx);
                answers.push(Request::VotePrepared(tx));
            }
            Event::Prepare { tx, .. } => answers.push(Request::VoteAbort(tx)),
            Event::Decision { tx, commit, write_set } => {
                locked_by.remove(&tx);
                if commit {
                    account.apply(tx, &write_set);
                    *is_unsaved = true;
                    answers.push(Request::Acknowledge(tx));
                }
            }
            Event::ReacquireLocks { tx, .. } if account.applied.contains(&tx) => {}
            Event::ReacquireLocks { tx, .. } => _ = locked_by.insert(tx),
            Event::Recovered => answers.extend(account.applied.iter().copied().map(Request::Acknowledge)),
            Event::HeuristicMixed { .. } => unreachable!("no operator decides here"),
        }
    }
}

impl Service for Bank {
    type Machine = Machine;

    fn on_call(&mut self, driver: &mut Driver<Machine>, now: Instant, call: &Call) -> Result {
        match call.words()[..] {
            ["pay", _, _] if self.account.latest.get(&call.client) == Some(&call.number) => {
                call.answer("paid")
            }
            ["pay", payee, amount] => {
                let amount = amount.parse()?;
                let debit = Posting::Debit { amount, client: call.client, number: call.number };
                let parts = [(self.id, debit), (parse_id(payee)?, Posting::Credit { amount })];
                let transaction = Transaction::of(parts).map_err(|_| "name another node")?;

                match driver.request(now, ByRole::Coordinator(coordinator::Request::Begin(transaction))) {
                    Ok(ByRole::Coordinator(coordinator::Ticket::Begun(tx))) => {
                        _ = self.calls.insert(tx, call.clone())
                    }
                    Err(ByRole::Coordinator(refusal)) => call.refuse(refusal.reason),
                    other => unreachable!("{other:?} does not answer `Begin`"),
                }
            }
            ["balance"] if self.locked_by.is_empty() => call.answer(self.account.balance),
            ["balance"] => call.refuse("a payment is undecided: retry"),
            _ => call.refuse("send `pay NODE AMOUNT` or `balance`"),
        }
        Ok(())
    }

    fn on_event(
        &mut self,
        _: &mut Driver<Machine>,
        _: Instant,
        event: ByRole<coordinator::Event, participant::EventWith<Posting>>,
    ) -> Result {
        match event {
            ByRole::Participant(event) => self.participate(event),
            ByRole::Coordinator(coordinator::Event::Ended { tx, outcome, .. }) => {
                match self.calls.remove(&tx) {
                    Some(call) if outcome == coordinator::Outcome::Committed => call.answer("paid"),
                    Some(call) => call.refuse(format_args!("{outcome:?}: retry with the same number")),
                    None => {}
                }
            }
            ByRole::Coordinator(coordinator::Event::HeuristicMixed { .. }) => {}
        }
        Ok(())
    }

    fn on_turn(&mut self, driver: &mut Driver<Machine>, now: Instant) -> Result {
        // A commit is durable before it is acknowledged. This write blocks the loop: give a real database a
        // task of its own, and make the requests when that task reports.
        if self.is_unsaved {
            let participant = driver.machine().participant();
            let has_ended = |tx: &TxId| participant.transactions().all(|active| active != *tx);
            for tx in self.acknowledged.extract_if(.., has_ended) {
                self.account.applied.remove(&tx);
            }
            self.account.save(&self.directory)?;
            self.is_unsaved = false;
        }

        for answer in std::mem::take(&mut self.answers) {
            let result = driver.request(now, ByRole::Participant(answer));
            // A vote is refused if its transaction has aborted meanwhile.
            let participant::Request::Acknowledge(tx) = answer else { continue };

            match result {
                Ok(_) => _ = self.acknowledged.insert(tx),
                Err(_) if self.acknowledged.contains(&tx) => {}
                Err(_) => self.answers.push(answer),
            }
        }
        Ok(())
    }
}
