//! The loop, for any of the engines.

use crate::Result;
use crate::network::{Call, Incoming, Network};
use quorate::driver::{Driver, Store};
use quorate::{DurableMachine, Instant, OwnedEvents, WallTime};
use quorate_disk::DiskStore;
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, UNIX_EPOCH};
use tokio::task::JoinSet;

/// The application around a machine. An error of `on_call` becomes the reply, and any other stops the node.
pub trait Service {
    type Machine: DurableMachine + OwnedEvents;

    /// Begins to serve a client's request.
    fn on_call(&mut self, driver: &mut Driver<Self::Machine>, now: Instant, call: &Call) -> Result;

    /// Acts on an event of the machine.
    fn on_event(
        &mut self,
        driver: &mut Driver<Self::Machine>,
        now: Instant,
        event: <Self::Machine as OwnedEvents>::OwnedEvent,
    ) -> Result;

    /// Runs in each turn of the loop, after the events.
    fn on_turn(&mut self, _driver: &mut Driver<Self::Machine>, _now: Instant) -> Result {
        Ok(())
    }

    /// The time at which the service needs a turn.
    fn deadline(&self) -> Option<Instant> {
        None
    }
}

/// Runs a node until its store fails.
pub async fn run<M: DurableMachine + OwnedEvents>(
    mut service: impl Service<Machine = M>,
    settings: M::Settings,
    mut store: DiskStore,
    mut network: Network,
) -> Result {
    // Unlike the clock of `std`, this one runs while the host is suspended. A lease needs that.
    let started = boot_time::Instant::now();
    let now = || Instant::default().after(started.elapsed());
    let mut driver = Driver::start(&settings, store.load()?, RandomState::new().hash_one(0), now())?;
    let mut idle_store = Some(store);
    let mut jobs = JoinSet::new();

    loop {
        driver.set_wall_time(now(), WallTime::from_unix(UNIX_EPOCH.elapsed()?));
        while let Some(event) = driver.next_event(now(), |to, bytes| network.send(to, bytes))? {
            service.on_event(&mut driver, now(), event)?;
        }
        if let Some(job) = driver.next_job() {
            let mut store = idle_store.take().expect("one job runs at a time");
            jobs.spawn_blocking(move || (job.run(&mut store), store));
        }
        service.on_turn(&mut driver, now())?;

        let deadline = driver.deadline().into_iter().chain(service.deadline()).min();
        tokio::select! {
            Some(finished) = jobs.join_next() => {
                let (result, store) = finished?;
                idle_store = Some(store);
                driver.finish(now(), result)?;
            }
            incoming = network.receive() => match incoming? {
                Incoming::Message(from, bytes) => if let Err(error) = driver.receive(now(), from, &bytes) {
                    network.count_malformed(error);
                },
                Incoming::Call(call) => if let Err(error) = service.on_call(&mut driver, now(), &call) {
                    call.refuse(error);
                },
            },
            () = sleep_until(deadline, now()) => {}
        }
    }
}

async fn sleep_until(deadline: Option<Instant>, now: Instant) {
    match deadline.map(|deadline| deadline.since(now)) {
        // A timer of tokio would take up to a millisecond. The yield lets tokio look at the socket.
        Some(Duration::ZERO) => tokio::task::yield_now().await,
        Some(wait) => tokio::time::sleep(wait).await,
        None => std::future::pending().await,
    }
}
