//! The loop, for any machine.

use crate::Result;
use crate::network::{Call, Incoming, Network};
use quorate::driver::{Driver, Store};
use quorate::{DurableMachine, Instant, Machine};
use quorate_disk::DiskStore;
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;
use tokio::task::JoinSet;

/// The application around a machine.
pub trait Service {
    type Machine: DurableMachine;

    /// Begins to serve a client's request. An error becomes the reply.
    fn on_call(&mut self, driver: &mut Driver<Self::Machine>, now: Instant, call: &Call) -> Result;

    fn on_event(&mut self, event: <Self::Machine as Machine>::Event<'_>);

    /// Makes the requests that follow from the latest events. An error stops the node.
    fn after_events(&mut self, _driver: &mut Driver<Self::Machine>, _now: Instant) -> Result {
        Ok(())
    }
}

/// Runs a node until its store fails.
pub async fn run<M: DurableMachine>(
    mut service: impl Service<Machine = M>,
    settings: M::Settings,
    mut store: DiskStore,
    mut network: Network,
) -> Result {
    let started = std::time::Instant::now();
    let now = || Instant::default().after(started.elapsed());
    let mut driver = Driver::start(&settings, store.load()?, RandomState::new().hash_one(0), now())?;
    let mut idle_store = Some(store);
    let mut jobs = JoinSet::new();

    loop {
        let job = driver.poll(now(), |to, bytes| network.send(to, bytes), |event| service.on_event(event))?;
        if let Some(job) = job {
            let mut store = idle_store.take().expect("one job runs at a time");
            jobs.spawn_blocking(move || (job.run(&mut store), store));
        }
        service.after_events(&mut driver, now())?;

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
            () = sleep_until(driver.deadline(), now()) => {}
        }
    }
}

async fn sleep_until(deadline: Option<Instant>, now: Instant) {
    match deadline.map(|deadline| deadline.since(now)) {
        // A timer of tokio would take up to a millisecond.
        Some(Duration::ZERO) => {}
        Some(wait) => tokio::time::sleep(wait).await,
        None => std::future::pending().await,
    }
}
