//! Transfers between accounts in different shards, with a saga. It runs three hosts in one process.
//!
//! No command is atomic across shards. So a saga withdraws, then deposits, and refunds if the deposit is
//! refused. Between the steps, the money is in neither account.

use quorate_tokio::sagas::{Failure, Queue, Saga, Task};
use quorate_tokio::{EntryMeta, Error, Query, Sagas, Shards, State, StateError, Timestamp};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::Path;

const HOSTS: [&str; 3] = ["127.0.0.1:7510", "127.0.0.1:7520", "127.0.0.1:7530"];
const COORDINATORS: [&str; 3] = ["127.0.0.1:7501", "127.0.0.1:7502", "127.0.0.1:7503"];

/// An account, and the amount that is added to it.
type Booking = (String, i64);
/// The name of a saga, and the number of a step.
type StepId = (String, u32);

const BOOKINGS: Queue<Booking> = Queue::new("bookings");

#[derive(Debug, Default, Serialize, Deserialize)]
struct Accounts {
    balances: BTreeMap<String, i64>,
    /// The barrier against repeated and late attempts: whether each step that was seen is booked. A real bank
    /// deletes these rows some time after the end of their saga.
    steps: BTreeMap<StepId, bool>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Command {
    Open(Booking),
    Book(StepId, Booking),
    Undo(StepId, Booking),
}

impl State for Accounts {
    type Command = Command;
    /// False if a booking is refused.
    type Reply = bool;

    fn apply(&mut self, _: EntryMeta, command: &Command) -> bool {
        match command {
            Command::Open((account, amount)) => {
                self.balances.entry(account.clone()).or_insert(*amount);
                true
            }
            Command::Book(step, (account, amount)) => {
                if let Some(is_booked) = self.steps.get(step) {
                    return *is_booked;
                }
                let is_booked = self.add(account, *amount);
                self.steps.insert(step.clone(), is_booked);
                is_booked
            }
            Command::Undo(step, (account, amount)) => {
                let was_booked = self.steps.insert(step.clone(), false) == Some(true);
                if was_booked {
                    self.add(account, -amount);
                }
                true
            }
        }
    }
}

impl Accounts {
    /// Returns false if the account does not exist, or would be overdrawn.
    fn add(&mut self, account: &str, amount: i64) -> bool {
        let Some(balance) = self.balances.get_mut(account) else { return false };
        let Some(sum @ 0..) = balance.checked_add(amount) else { return false };
        *balance = sum;
        true
    }
}

#[derive(Clone, Serialize, Deserialize)]
struct Balances;

impl Query<Accounts> for Balances {
    type Reply = BTreeMap<String, i64>;

    fn run(self, accounts: &Accounts, _: Timestamp) -> Result<Self::Reply, StateError> {
        Ok(accounts.balances.clone())
    }
}

/// Sends the command of a step to the shard of its account.
async fn perform(
    bank: Shards<Accounts>,
    command: fn(StepId, Booking) -> Command,
    task: Task<Booking>,
) -> Result<(), Failure> {
    let shard = bank.shard(&task.payload.0);
    let is_accepted = shard.command(command((task.saga, task.step), task.payload)).await?;
    if is_accepted { Ok(()) } else { Err(Failure::Final("the booking is refused".into())) }
}

/// Starts the shards of one host, its node of the saga table, and a worker.
async fn start_host(number: usize, data: &Path) -> Result<(Shards<Accounts>, Sagas), Error> {
    let bank = Shards::<Accounts>::at(HOSTS[number], data.join(format!("bank-{number}")));
    let mut bank = bank.cluster(HOSTS).count(4).serve_query::<Balances>();
    let mut sagas =
        Sagas::at(COORDINATORS[number], data.join(format!("sagas-{number}"))).cluster(COORDINATORS);
    // Each run has new directories. A real deployment runs `quorate init` once instead.
    if number == 0 {
        bank = bank.init()?;
        sagas = sagas.init()?;
    }

    let bank = bank.start().await?;
    let sagas = sagas.start().await?;
    bank.ready().await?;
    sagas.ready().await?;

    let for_actions = bank.clone();
    let for_compensations = bank.clone();
    tokio::spawn(sagas.work(
        BOOKINGS,
        move |task| perform(for_actions.clone(), Command::Book, task),
        move |task, _| perform(for_compensations.clone(), Command::Undo, task),
    ));
    Ok((bank, sagas))
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let data = tempfile::tempdir()?;
    let hosts =
        futures_util::future::try_join_all((0..3).map(|number| start_host(number, data.path()))).await?;
    let (bank, sagas) = &hosts[0];

    for account in ["ann", "bob"] {
        bank.shard(account).command(Command::Open((account.into(), 100))).await?;
        println!("{account} is in shard {}", bank.shard_of(account));
    }

    for (to, amount) in [("bob", 30), ("nobody", 50)] {
        let name = format!("{amount} from ann to {to}");
        // A deposit may be spent at once, so it cannot be undone.
        let saga =
            Saga::default().step(BOOKINGS, ("ann".into(), -amount)).pivot(BOOKINGS, (to.into(), amount));
        sagas.start(&name, saga).await?;

        let status = sagas.ended(&name).await?.status;
        let balances = BTreeMap::from_iter(bank.query_all(Balances).await?.into_iter().flatten());
        println!("{name}: {status:?}, {balances:?}");
    }
    Ok(())
}
