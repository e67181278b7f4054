//! Two-phase commit moves money between three banks 10,000 times, while their nodes crash.
//!
//! ```text
//! cargo run -p quorate --features alloc --example bank_transfer
//! ```

use cluster::{Cluster, IDS};
use quorate::two_phase::participant::{Event, OwnedEvent};
use quorate::two_phase::{AppliedTransactions, ByRole, Config, Transaction, TwoPhase, coordinator};
use quorate::{Command, Rng, TxId, codec, space::Heap};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

mod cluster;

/// The change of a balance, negative for a withdrawal.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Amount(i64);
impl Command for Amount {}

type Space = Heap<3, 16>;
type Transfers = TwoPhase<Amount, Space>;

/// The application on one node.
#[derive(Default, Serialize, Deserialize)]
struct Account {
    balance: i64,
    applied: AppliedTransactions<Space>,
    /// The withdrawals of undecided transfers. They take the place of locks.
    #[serde(skip)]
    reserved: BTreeMap<TxId, i64>,
}

impl Account {
    fn on_event(&mut self, event: Event<'_, Amount>) {
        match self.applied.admit(event) {
            Some(OwnedEvent::Prepare { tx, write_set: Amount(amount), .. }) => {
                let is_covered = self.balance + self.reserved.values().sum::<i64>() + amount >= 0;
                if is_covered {
                    self.reserved.insert(tx, amount.min(0));
                }
                self.applied.vote(tx, is_covered);
            }
            Some(OwnedEvent::ReacquireLocks { tx, write_set: Amount(amount), .. }) => {
                self.reserved.insert(tx, amount.min(0));
            }
            Some(OwnedEvent::Decision { tx, commit, write_set: Amount(amount) }) => {
                self.reserved.remove(&tx);
                if commit {
                    self.balance += amount;
                }
                assert!(self.balance >= 0, "no account is overdrawn");
            }
            Some(OwnedEvent::Recovered | OwnedEvent::HeuristicMixed { .. }) | None => {}
        }
    }
}

/// An account, and the bytes that stand for its database. Only those survive a crash.
struct Bank {
    account: Account,
    file: Vec<u8>,
}

impl Bank {
    fn new() -> Self {
        let mut bank = Self { account: Account { balance: 100, ..Account::default() }, file: Vec::new() };
        bank.save();
        bank
    }

    fn save(&mut self) {
        self.file.clear();
        codec::encode(&self.account, &mut self.file).expect("a vector grows");
    }

    fn reload(&mut self) {
        self.account = codec::decode_exact(&self.file).expect("it was saved");
    }
}

fn main() {
    let mut cluster = Cluster::<Transfers>::new(Config::new);
    let mut banks = IDS.map(|_| Bank::new());
    let mut rng = Rng::new(1);
    let mut committed = 0;

    for turn in 1..=15_000 {
        let from = rng.below(3) as usize;
        let amount = 1 + rng.below(10) as i64;
        let parts = [(IDS[from], Amount(-amount)), (IDS[(from + 1) % 3], Amount(amount))];
        let transfer = Transaction::of(parts).expect("the nodes differ");
        // A coordinator refuses the transfer while it has too many others.
        let _ = cluster.nodes[turn % 3].machine_mut(cluster.now).begin(cluster.now, transfer);
        committed += tick(&mut cluster, &mut banks);

        // A node crashes among unfinished transfers, which stay in doubt until it is back.
        if turn % 1_000 == 0 {
            cluster.crashed = Some(from);
            committed += (0..100).map(|_| tick(&mut cluster, &mut banks)).sum::<u32>();

            cluster.restart();
            banks[from].reload();
            committed += (0..1_000).map(|_| tick(&mut cluster, &mut banks)).sum::<u32>();

            let balances = banks.each_ref().map(|bank| bank.account.balance);
            println!("node {} is back after {committed} transfers: {balances:?}", from + 1);
            assert_eq!(balances.iter().sum::<i64>(), 300, "no money appears or vanishes");
        }
    }
    assert!(committed >= 10_000);
}

/// Gives each running node and its bank a turn. Returns the number of commits.
fn tick(cluster: &mut Cluster<Transfers>, banks: &mut [Bank; 3]) -> u32 {
    let mut committed = 0;
    cluster.tick(|index, event| match event {
        ByRole::Participant(event) => banks[index].account.on_event(event),
        ByRole::Coordinator(coordinator::Event::Ended {
            outcome: coordinator::Outcome::Committed, ..
        }) => committed += 1,
        ByRole::Coordinator(_) => {}
    });

    for index in (0..3).filter(|index| Some(*index) != cluster.crashed) {
        let bank = &mut banks[index];
        if let Some(revision) = bank.account.applied.unsaved() {
            bank.save();
            bank.account.applied.on_saved(revision);
        }
        bank.account.applied.poll(cluster.now, &mut cluster.nodes[index]);
    }
    committed
}
