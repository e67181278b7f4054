//! The shutdown of the last host of a cluster.

use super::{address, open_storage, succeeds};
use quorate_node::replica::{Error, Locks};
use quorate_node::shards::Shards;
use quorate_sim::nodes::{self, Harness, Nodes, Program, SECOND, Setup, Simulated};
use quorate_sim::{Check, Faults, Simulation, ensure};
use std::cell::Cell;
use std::ops::Deref;
use std::rc::Rc;
use std::time::Duration;

type ShardsNode = Shards<Locks, Simulated>;

struct LastHost {
    nodes: Nodes<ShardsNode>,
    took: Rc<Cell<Duration>>,
}

/// The simulated time that a host needs to shut down, if it has no majority to release its lock.
///
/// # Panics
/// The host does not get the lock, or its shutdown does not end.
#[must_use]
pub fn shutdown_without_majority() -> Duration {
    let nodes = Nodes::new(Simulation::new(1, 3, Faults::none()), Setup::default());
    let took = Rc::default();

    let outcome = nodes::run(LastHost { nodes, took: Rc::clone(&took) });
    assert_eq!(outcome.violation, None);
    took.get()
}

impl Program for LastHost {
    type Node = ShardsNode;

    async fn build(&self, at: usize) -> Result<ShardsNode, Error> {
        let directory = self.host(at).directory.clone();
        let builder = ShardsNode::at(address(at), directory).cluster(self.all().map(address)).count(1);
        let builder =
            builder.storages(move |directory| open_storage(&nodes::current::<Self>(), at, directory));
        if self.is_first_start(at) { builder.init()? } else { builder }.start().await
    }

    async fn shutdown(host: &ShardsNode) -> Result<(), Error> {
        host.shutdown().await
    }

    async fn check_stop(&self, at: usize, _: ShardsNode, _: bool) -> Check {
        ensure(self.host(at).process.is_shutting_down, "a host stops only for a reason", || address(at))
    }

    async fn run_scenarios(self: &Rc<Self>) -> Check {
        self.tasks.sleep(10 * SECOND).await;
        let host = self.node(0).expect("it runs");
        let guard = succeeds("a lock is granted", host.shard("key").lock("key").await)?;

        self.crash(1, false, Some(u64::MAX));
        self.crash(2, false, Some(u64::MAX));
        drop(guard);

        let began = self.now();
        self.shut_down(0).await?;
        self.took.set(Duration::from_micros(self.now() - began));
        Ok(())
    }
}

impl Deref for LastHost {
    type Target = Nodes<ShardsNode>;

    fn deref(&self) -> &Self::Target {
        &self.nodes
    }
}
