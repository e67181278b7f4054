//! The rate of commits if the disks are the bottleneck.

use super::{address, open_storage, succeeds};
use quorate::{EntryMeta, State};
use quorate_node::replica::{ClientHandle, Error};
use quorate_node::shards::{Shards, ShardsClient};
use quorate_sim::nodes::{self, Nodes, Program, SECOND, Setup, Simulated};
use quorate_sim::{Check, Faults, Simulation, ensure};
use serde::{Deserialize, Serialize};
use std::cell::Cell;
use std::ops::Deref;
use std::rc::Rc;

const SHARDS: usize = 12;
const WRITERS_PER_SHARD: usize = 8;
const COMMAND_BYTES: usize = 4096;
const DISK_BYTES_PER_SECOND: u64 = 4 << 20;
const MEASURED_SECONDS: u64 = 4;

#[derive(Debug, Default, Serialize, Deserialize)]
struct Sink;

impl State for Sink {
    type Command = String;
    type Reply = ();

    fn apply(&mut self, _: EntryMeta, _: &String) {}
}

type ShardsNode = Shards<Sink, Simulated>;

struct Benchmark {
    nodes: Nodes<ShardsNode>,
    commits: Rc<Cell<u64>>,
}

/// The commands of 4 KiB that 12 shards commit in a simulated second, if each host writes 4 MiB a second.
///
/// # Panics
/// A command fails.
#[must_use]
pub fn commits_per_second(hosts: usize) -> u64 {
    let nodes = Nodes::new(Simulation::new(1, hosts, Faults::none()), Setup::default());
    let commits = Rc::default();

    let outcome = nodes::run(Benchmark { nodes, commits: Rc::clone(&commits) });
    assert_eq!(outcome.violation, None);
    commits.get() / MEASURED_SECONDS
}

impl Program for Benchmark {
    type Node = ShardsNode;

    async fn build(&self, at: usize) -> Result<ShardsNode, Error> {
        let directory = self.host(at).directory.clone();
        let builder = ShardsNode::at(address(at), directory).cluster(self.all().map(address)).count(SHARDS);
        let builder =
            builder.storages(move |directory| open_storage(&nodes::current::<Self>(), at, directory));
        if self.is_first_start(at) { builder.init()? } else { builder }.start().await
    }

    async fn shutdown(host: &ShardsNode) -> Result<(), Error> {
        host.shutdown().await
    }

    async fn check_stop(&self, at: usize, _: ShardsNode, _: bool) -> Check {
        ensure(false, "a host stops only for a reason", || address(at))
    }

    async fn run_scenarios(self: &Rc<Self>) -> Check {
        let connect = ShardsClient::<Sink, Simulated>::of([address(0)]).connect();
        let client = succeeds("a client connects", self.start_client(0, connect).await)?;
        succeeds("the shards bootstrap", self.node(0).expect("it runs").ready().await)?;

        for at in self.all() {
            self.host(at).disk_bytes_per_second = Some(DISK_BYTES_PER_SECOND);
        }
        for shard in client.shards() {
            for _ in 0..WRITERS_PER_SHARD {
                self.spawn(write(shard.clone(), Rc::clone(&self.commits)));
            }
        }

        // The leaders move to their hosts first.
        self.tasks.sleep(4 * SECOND).await;
        self.commits.set(0);
        self.tasks.sleep(MEASURED_SECONDS * SECOND).await;
        Ok(())
    }
}

async fn write(shard: ClientHandle<Sink>, commits: Rc<Cell<u64>>) -> Check {
    // Bounded by the run.
    loop {
        succeeds("a command commits", shard.command("x".repeat(COMMAND_BYTES)).await)?;
        commits.update(|count| count + 1);
    }
}

impl Deref for Benchmark {
    type Target = Nodes<ShardsNode>;

    fn deref(&self) -> &Self::Target {
        &self.nodes
    }
}
