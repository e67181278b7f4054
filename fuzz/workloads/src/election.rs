//! Simulation of elections: two leaders at a time, and a single one after the faults.

use quorate::space::Heap;
use quorate::textbook::election::{Algorithm, Elect, Election};
use quorate::{ClusterConfig, Instant, NodeId};
use quorate_sim::{
    At, BrokenInvariant, Check, Coverage, NodeView, SimRng, TraceItem, Workload, WorkloadContext, ensure,
};
use std::collections::BTreeMap;
use std::time::Duration;

/// A node that elects leaders with the algorithm `A`.
pub type Machine<A> = Election<A, Heap<9, 1>>;

/// The invariant that elections without a quorum violate.
pub const ONE_LEADER: &str = "at most one node leads";

quorate_sim::paths! {
    /// Rare paths that many seeds must reach together.
    pub enum Path {
        /// A node followed another leader than before.
        Changed = "election: leader changed",
        /// After the faults, the nodes had different leaders.
        Disagreed = "election: different leaders after the faults",
    }
}

/// Applications that request elections, and remember the leader of each node.
#[derive(Debug)]
pub struct Observers {
    timeout: Duration,
    allows_two: bool,
    /// The nodes that are expected to stay up.
    nodes: Vec<NodeId>,
    leaders: BTreeMap<NodeId, NodeId>,
    coverage: Coverage,
}

impl Observers {
    /// The workload of a seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self {
            timeout: Duration::from_millis(150 + SimRng::seeded(seed ^ 0xE1EC).below(200)),
            allows_two: false,
            nodes: Vec::new(),
            leaders: BTreeMap::new(),
            coverage: Coverage::of(Path::NAMES),
        }
    }

    /// The workload of a seed that continues with two leaders, to show what follows.
    #[must_use]
    pub fn allowing_two_leaders(seed: u64) -> Self {
        Self { allows_two: true, ..Self::new(seed) }
    }

    fn request_election<A: Algorithm>(&self, context: &mut WorkloadContext<Machine<A>>) {
        let node = self.nodes[context.rng.below(self.nodes.len() as u64) as usize];
        context.submit(node, 0, Elect);
    }
}

impl<A: Algorithm> Workload<Machine<A>> for Observers {
    fn settings(&self, node: NodeId, nodes: &[NodeId]) -> ClusterConfig<Heap<9, 1>> {
        ClusterConfig::new(node, nodes, self.timeout)
    }

    fn on_start(&mut self, nodes: &[NodeId]) {
        self.nodes = nodes.to_vec();
    }

    fn on_clients_start(&mut self, context: &mut WorkloadContext<Machine<A>>) {
        context.set_timer(Duration::ZERO, 0);
    }

    fn on_timer(&mut self, _: Instant, _: u64, context: &mut WorkloadContext<Machine<A>>) -> Check {
        self.request_election(context);
        let next = Duration::from_millis(context.rng.below(2_000));
        context.set_timer(next, 0);
        Ok(())
    }

    fn on_event(&mut self, at: At, leader: NodeId, _: &mut WorkloadContext<Machine<A>>) -> Check {
        if self.leaders.insert(at.node, leader).is_some() {
            self.coverage.hit(Path::Changed as usize);
        }
        let leading = self.leaders.iter().filter(|(node, leader)| node == leader);
        let leading: Vec<String> = leading.map(|(node, _)| node.to_string()).collect();
        ensure(self.allows_two || leading.len() < 2, ONE_LEADER, || leading.join(" and "))
    }

    fn on_crash(&mut self, at: At, _: &mut WorkloadContext<Machine<A>>) -> Check {
        self.leaders.remove(&at.node);
        Ok(())
    }

    fn preferred_victim(&self) -> Option<NodeId> {
        self.leaders.values().max().copied()
    }

    fn on_heal(&mut self, _: Instant, healthy: &[NodeId], _: &mut WorkloadContext<Machine<A>>) {
        self.nodes = healthy.to_vec();
    }

    fn check_liveness(
        &mut self,
        _: Instant,
        machines: &[(NodeId, &Machine<A>)],
        context: &mut WorkloadContext<Machine<A>>,
    ) -> Result<Option<String>, BrokenInvariant> {
        let greatest = self.nodes.iter().max().copied();
        let leaders: Vec<_> = machines.iter().map(|(_, machine)| machine.leader()).collect();
        if leaders.len() == self.nodes.len() && leaders.iter().all(|&leader| leader == greatest) {
            return Ok(None);
        }
        self.coverage.hit(Path::Disagreed as usize);
        // One request is enough, wherever it is made.
        let least = *self.nodes.iter().min().expect("some nodes are healthy");
        context.submit(least, 0, Elect);
        Ok(Some(format!("the leaders are {leaders:?}")))
    }

    fn coverage(&self) -> Coverage {
        self.coverage.clone()
    }

    fn describe(&self, item: TraceItem<'_, '_, Machine<A>>) -> String {
        if let TraceItem::Event(leader) = item { format!("{leader} leads") } else { format!("{item:?}") }
    }

    fn view(&self, node: NodeId, machine: &Machine<A>) -> NodeView {
        let label = match machine.leader() {
            Some(leader) if leader == node => "Leader".into(),
            Some(leader) => format!("Follower of {leader}"),
            None => "Candidate".into(),
        };
        NodeView::labelled(label).parts("", machine)
    }

    fn requests(&self) -> &'static [&'static str] {
        &["elect"]
    }

    fn ask(&mut self, node: NodeId, _: &str, context: &mut WorkloadContext<Machine<A>>) {
        context.submit(node, 0, Elect);
    }
}
