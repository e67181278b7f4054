//! Books trips over three services that crash at any moment. Each trip is booked as a whole or undone.
//!
//! ```text
//! cargo run -p quorate --example trip
//! ```
//!
//! The saga table is a single one here. `Replicated` keeps identical ones on several nodes, and
//! `adapters/server/examples/trip.py` books trips on such a cluster.

use core::time::Duration;
use quorate::lock_service::{Name, Ttl};
use quorate::saga::{Answer, Command, Operation, Reply, SagaStatus, SagaTable, Step, Task, Work};
use quorate::space::Fixed;
use quorate::{Application, CommandIndex, EntryMeta, Rng, Timestamp};
use std::collections::BTreeSet;

const TRIPS: usize = 20;
const SERVICES: [&str; 3] = ["flights", "hotels", "cars"];

type Table = SagaTable<Fixed, Name, { 3 * TRIPS }, 3>;

/// A service. Only its task is lost in a crash.
struct Service {
    queue: Name,
    capacity: usize,
    task: Option<Task>,
    bookings: BTreeSet<Name>,
    /// Trips whose action, and whose compensation, this service does not execute any more.
    actions: BTreeSet<Name>,
    compensations: BTreeSet<Name>,
}

impl Service {
    fn new(name: &str) -> Self {
        let (capacity, empty) = (if name == "cars" { TRIPS * 2 / 3 } else { TRIPS }, BTreeSet::new);
        Self {
            queue: text(name),
            capacity,
            task: None,
            bookings: empty(),
            actions: empty(),
            compensations: empty(),
        }
    }

    /// Books or cancels, in one transaction. Repeated and late operations have no effect.
    fn perform(&mut self, Task { saga: trip, operation, .. }: &Task) -> Answer {
        if *operation == Operation::Action
            && !self.actions.contains(trip)
            && self.bookings.len() == self.capacity
        {
            return Answer::Failed(text("sold out"));
        }
        let is_new_action = self.actions.insert(trip.clone());
        match operation {
            Operation::Action if is_new_action => _ = self.bookings.insert(trip.clone()),
            Operation::Action => {}
            Operation::Compensation => {
                if self.compensations.insert(trip.clone()) {
                    self.bookings.remove(trip);
                }
            }
        }
        Answer::Done(text("ok"))
    }
}

fn text(text: &str) -> Name {
    Name::new(text).expect("short enough")
}

fn main() {
    let (mut table, mut rng, mut entry, mut crashes) = (Box::new(Table::default()), Rng::new(7), 0, 0);
    let mut apply = |command| {
        entry += 1;
        let time = Timestamp::default().after(Duration::from_millis(10 * entry));
        table.tick(EntryMeta::new(CommandIndex::new(entry), time));
        table.apply(EntryMeta::new(CommandIndex::new(entry), time), &command)
    };
    for number in 0..TRIPS {
        let steps = SERVICES.map(|queue| Step { queue: text(queue), payload: text("for two") });
        let (saga, steps, keep) =
            (text(&format!("trip {number}")), steps.into_iter().collect(), Duration::MAX);
        assert_eq!(apply(Command::Start { saga, steps, pivot: None, timeout: None, keep }), Reply::Started);
    }

    let mut services = SERVICES.map(Service::new);
    for _ in 0..3_000 {
        let service = &mut services[rng.below(3) as usize];
        let Some(task) = service.task.take() else {
            let (worker, ttl) =
                (service.queue.clone(), Ttl::new(Duration::from_millis(500)).expect("within the limits"));
            if let Reply::Claimed(task) =
                apply(Command::Claim { worker, ttl, work: Work::Queue(service.queue.clone()) })
            {
                service.task = Some(task);
            }
            continue;
        };
        // It crashes before the transaction, after it, or not at all.
        let crash = rng.below(6);
        if crash > 0 {
            let answer = service.perform(&task);
            if crash > 1 {
                apply(Command::Answer { saga: task.saga, token: task.token, answer });
            }
        }
        crashes += u32::from(crash < 2);
    }

    let [flights, hotels, cars] = services.map(|service| service.bookings);
    let done: BTreeSet<_> =
        table.sagas().filter(|saga| saga.status == SagaStatus::Done).map(|saga| saga.saga).collect();
    let undone = table.sagas().filter(|saga| saga.status == SagaStatus::Undone).count();
    println!("{} trips booked, {undone} undone, {crashes} crashes", done.len());
    assert_eq!(done.len() + undone, TRIPS, "each trip has ended");
    assert!(flights == done && hotels == done && cars == done, "a trip has all its bookings or none");
}
