//! Fuzzes whole nodes and their clients with altered connections and files, whose checksums are valid. A
//! peer or a file may stop a node, and a client may not. Nothing panics.

mod connections;
mod files;
mod shards;

use crate::tape::Tape;
use quorate::{EntryMeta, Event, State, Timestamp};
use quorate_node::replica::{Client, Error, Query, Replica, StateError};
use quorate_node::services::Fleet;
use quorate_node::start::Builder;
use quorate_sim::nodes::{self, Nodes, Program, SECOND, Setup, Simulated, Site, address_of};
use quorate_sim::{Check, Faults, Simulation, ensure};
use serde::{Deserialize, Serialize};
use std::ops::Deref;
use std::rc::Rc;
use std::time::Duration;

/// Simulated time in which a scenario completes if no bytes are altered.
const TIMEOUT_MICROS: u64 = 3 * SECOND;

type SumNode = Replica<Sum, Simulated>;

/// The origin of the altered bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    Client,
    Peer,
    Fleet,
    Backup,
    Identity,
    RedbSnapshot,
    ShardsBackup,
}

const SOURCES: [Source; 7] = [
    Source::Client,
    Source::Peer,
    Source::Fleet,
    Source::Backup,
    Source::Identity,
    Source::RedbSnapshot,
    Source::ShardsBackup,
];

struct Run<N> {
    nodes: Nodes<N>,
    source: Source,
    input: Vec<u8>,
}

/// The first byte selects the origin of the altered bytes, and the others select the changes.
pub fn run(bytes: &[u8]) {
    let mut tape = Tape::new(bytes);
    let source = tape.choose(&SOURCES);
    let outcome = match source {
        Source::Fleet => nodes::run(Run::<Fleet<Simulated>>::new(source, tape.rest())),
        Source::ShardsBackup => nodes::run(Run::<shards::AssignmentNode>::new(source, tape.rest())),
        Source::Client | Source::Peer | Source::Backup | Source::Identity | Source::RedbSnapshot => {
            nodes::run(Run::<SumNode>::new(source, tape.rest()))
        }
    };
    assert_eq!(outcome.violation, None, "{source:?}");
}

impl<N: Clone> Run<N> {
    fn new(source: Source, input: &[u8]) -> Self {
        let hosts = if matches!(source, Source::Peer | Source::Fleet) { 3 } else { 1 };
        let faults = Faults { duration: Duration::from_millis(1), ..Faults::none() };
        let setup = Setup { max_record_bytes: 48 << 10, ..Setup::default() };
        let nodes = Nodes::new(Simulation::new(0, hosts, faults), setup);

        // This call also prevents look-ups of the addresses in altered files.
        let is_of_network = matches!(source, Source::Client | Source::Peer | Source::Fleet);
        nodes.alter_writes(connections::alter_by(if is_of_network { input.to_vec() } else { Vec::new() }));
        Self { nodes, source, input: input.to_vec() }
    }

    /// A node catches the panics of its jobs, and names them as the reason for which it stops.
    fn check_reason(&self, reason: &Error) -> Check {
        let reason = reason.to_string();
        let is_excused = self.source != Source::Client && !reason.contains("panic");
        ensure(is_excused, "a node stops only for invalid data of a peer or a file", || reason)
    }
}

impl Run<SumNode> {
    fn builder(&self, at: usize) -> Builder<SumNode> {
        let directory = self.host(at).directory.clone();
        SumNode::at(address_of(at).to_string(), directory).serve_clients().serve_query::<Total>()
    }

    /// Makes each kind of call. The calls have to succeed if the input alters nothing.
    async fn use_client(&self) -> Check {
        let calls = async {
            let client = self.connect(0, Client::<Sum, Simulated>::of(addresses(self))).await?;
            let index = client.index().await?;
            client.command(1).await?;
            client.query(Total).await?;
            client.watch::<u8>("sum", index).next().await?;
            let guard = client.lock("a").await?;
            client.command_under(&guard, 2).await
        };

        let result = self.tasks.within(TIMEOUT_MICROS, calls).await;
        let is_served = matches!(result, Some(Ok(_)));
        ensure(is_served || !self.input.is_empty(), "a client is served", || format!("{result:?}"))
    }
}

impl Program for Run<SumNode> {
    type Node = SumNode;

    async fn build(&self, at: usize) -> Result<SumNode, Error> {
        let builder = self.builder(at).storage(self.open_storage(at)?);
        let builder =
            if self.source == Source::Peer { builder.cluster(addresses(self)) } else { builder.alone() };
        if self.is_first_start(at) { builder.init()? } else { builder }.start().await
    }

    async fn shutdown(node: &SumNode) -> Result<(), Error> {
        node.shutdown().await
    }

    async fn check_stop(&self, _: usize, node: SumNode, _: bool) -> Check {
        self.check_reason(&node.closed().await)?;

        // Frequent restarts from the same data would only take time.
        self.tasks.sleep(SECOND).await;
        Ok(())
    }

    fn excuses_failed_start(&self, _: usize) -> bool {
        self.now() > 0
    }

    async fn run_scenarios(self: &Rc<Self>) -> Check {
        let tape = Tape::new(&self.input);
        match self.source {
            Source::Client => {
                self.use_client().await?;
                let reply = self.node(0).expect("it runs").command(1).await;
                ensure(reply.is_ok(), "the node serves", || format!("{reply:?}"))
            }
            Source::Peer => self.use_client().await,
            Source::Backup => {
                self.use_client().await?;
                files::restore_backup(self, tape).await;

                // A restored cluster withholds its locks for a while, so the last calls never complete.
                self.tasks.within(SECOND, self.use_client()).await;
                let is_restored = self.node(0).is_some_and(|node| node.status().leader.is_some());
                ensure(is_restored || !self.input.is_empty(), "a backup is restored", String::new)
            }
            Source::Identity => {
                self.use_client().await?;
                files::restart_with_identity(self, tape)?;
                self.use_client().await
            }
            Source::RedbSnapshot => {
                files::restore_redb(&self.host(0).directory.join("redb"), tape);
                Ok(())
            }
            Source::Fleet | Source::ShardsBackup => unreachable!("these run other nodes"),
        }
    }
}

impl Program for Run<Fleet<Simulated>> {
    type Node = Fleet<Simulated>;

    async fn build(&self, at: usize) -> Result<Self::Node, Error> {
        let builder = Self::Node::at(address_of(at).to_string(), "").cluster([address_of(0).to_string()]);
        builder.storage(self.open_fixed_storage(at)?).start().await
    }

    async fn shutdown(node: &Self::Node) -> Result<(), Error> {
        node.shutdown().await
    }

    async fn check_stop(&self, at: usize, _: Self::Node, _: bool) -> Check {
        ensure(false, "no peer stops a member of a fleet", || format!("host {at}"))
    }

    async fn run_scenarios(self: &Rc<Self>) -> Check {
        self.tasks.sleep(TIMEOUT_MICROS).await;
        Ok(())
    }
}

impl<N> Deref for Run<N> {
    type Target = Nodes<N>;

    fn deref(&self) -> &Nodes<N> {
        &self.nodes
    }
}

fn addresses(site: &Site) -> Vec<String> {
    site.all().map(|at| address_of(at).to_string()).collect()
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Sum {
    total: u8,
    #[serde(skip)]
    events: Vec<Event>,
}

impl State for Sum {
    type Command = u8;
    type Reply = u8;

    fn apply(&mut self, _: EntryMeta, number: &u8) -> u8 {
        self.total = self.total.wrapping_add(*number);
        self.events.push(Event::new("sum", &self.total));
        self.total
    }

    fn take_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }
}

#[derive(Serialize, Deserialize)]
struct Total;

impl Query<Sum> for Total {
    type Reply = u8;

    fn run(self, sum: &Sum, _: Timestamp) -> Result<u8, StateError> {
        Ok(sum.total)
    }
}

#[cfg(test)]
mod tests {
    /// A scenario that fails by itself would hide the decoders behind that failure.
    #[test]
    fn unaltered_scenarios_succeed() {
        for source in 0..super::SOURCES.len() {
            super::run(&[source as u8]);
        }
    }
}
