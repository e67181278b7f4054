//! Simulation of mutual exclusion: one resource, which each node wants again and again.

use crate::checks::settings::{SettingsOf, wrong_lists};
use crate::checks::timeouts::check_deadline;
use quorate::space::Heap;
use quorate::textbook::ricart_agrawala::{
    Acquired, Message, Reason, Refusal, Request, RicartAgrawala, SilentPeer, Ticket,
};
use quorate::{ClusterConfig, Instant, NodeId};
use quorate_sim::{
    At, BrokenInvariant, Check, Coverage, NodeView, SimRng, SubmitResult, Workload, WorkloadContext, ensure,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// The simulated machine.
pub type Machine = RicartAgrawala<Heap<9, 1>>;

quorate_sim::paths! {
    /// Rare paths that many seeds must reach together.
    pub enum Path {
        /// A node crashed while it held the resource.
        CrashHolding = "mutex: crash of the holder",
        /// The others continued without a crashed node.
        Gone = "mutex: reported as gone",
        /// A node or its peer had restarted before the report about that peer arrived.
        Outdated = "mutex: late report refused",
    }
}

/// The applications of the nodes.
#[derive(Debug)]
pub struct Clients {
    timeout: Duration,
    /// The nodes that are expected to stay up.
    nodes: Vec<NodeId>,
    holder: Option<NodeId>,
    /// The Lamport time of each node that waits, and the peers of whose current start it knew then.
    waiting: BTreeMap<NodeId, (u64, Vec<NodeId>)>,
    /// Nodes, each with a peer of whose current start it knows.
    acquainted: BTreeSet<(NodeId, NodeId)>,
    /// Incarnations that are not durable yet, and the latest durable one, by node.
    unsynced: BTreeMap<NodeId, VecDeque<u64>>,
    incarnations: BTreeMap<NodeId, u64>,
    /// Nodes whose current start is durable.
    started: BTreeSet<NodeId>,
    /// Nodes that have crashed and not restarted.
    down: BTreeSet<NodeId>,
    /// Peers that were down while a node waited for them, by both. The node will learn of it.
    reports: BTreeMap<(NodeId, NodeId), SilentPeer>,
    /// Nodes that have held the resource since the faults stopped.
    served: BTreeSet<NodeId>,
    coverage: Coverage,
}

impl Clients {
    /// Tag of the requests that release the resource. Others have the tag 0.
    pub const RELEASE: u64 = 1;

    /// The node that holds the resource.
    #[must_use]
    pub const fn holder(&self) -> Option<NodeId> {
        self.holder
    }

    /// The workload of a seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self {
            timeout: Duration::from_millis(10 + SimRng::seeded(seed ^ 0x3EC5).below(200)),
            nodes: Vec::new(),
            holder: None,
            waiting: BTreeMap::new(),
            acquainted: BTreeSet::new(),
            unsynced: BTreeMap::new(),
            incarnations: BTreeMap::new(),
            started: BTreeSet::new(),
            down: BTreeSet::new(),
            reports: BTreeMap::new(),
            served: BTreeSet::new(),
            coverage: Coverage::of(Path::NAMES),
        }
    }
}

impl Workload<Machine> for Clients {
    fn settings(&self, node: NodeId, nodes: &[NodeId]) -> ClusterConfig<Heap<9, 1>> {
        ClusterConfig::new(node, nodes, self.timeout)
    }

    fn on_start(&mut self, nodes: &[NodeId]) {
        self.nodes = nodes.to_vec();
    }

    fn on_clients_start(&mut self, context: &mut WorkloadContext<Machine>) {
        self.nodes.iter().for_each(|node| context.set_timer(Duration::ZERO, node.get()));
    }

    /// A node mostly releases the resource if it holds it, and requests it otherwise.
    fn on_timer(&mut self, _: Instant, timer: u64, context: &mut WorkloadContext<Machine>) -> Check {
        if context.rng.below(8) == 0
            && let Some(((node, _), silent)) = self.reports.pop_first()
        {
            context.submit(node, 0, Request::Gone(silent));
        }
        let node = NodeId::new(timer);
        match (self.holder == Some(node)) == (context.rng.below(8) > 0) {
            true => context.submit(node, Self::RELEASE, Request::Release),
            false => context.submit(node, 0, Request::Acquire),
        }
        let next = Duration::from_micros(context.rng.below(20_000));
        context.set_timer(next, timer);
        Ok(())
    }

    fn on_submitted(
        &mut self,
        at: At,
        tag: u64,
        answer: SubmitResult<Machine>,
        _: &mut WorkloadContext<Machine>,
    ) -> Check {
        match answer {
            SubmitResult::Accepted(Ticket::Done) if tag == Self::RELEASE => {
                let holder = self.holder.take();
                return ensure(holder == Some(at.node), "only the holder releases", || at.node.to_string());
            }
            SubmitResult::Accepted(Ticket::Acquire(time)) => {
                let peers =
                    self.acquainted.iter().filter(|(node, _)| *node == at.node).map(|(_, peer)| *peer);
                let is_idle = self.waiting.insert(at.node, (time, peers.collect())).is_none()
                    && self.holder != Some(at.node);
                return ensure(is_idle, "a node has one request at a time", || at.node.to_string());
            }
            SubmitResult::Accepted(Ticket::Done) => self.coverage.hit(Path::Gone as usize),
            SubmitResult::Refused(Refusal { reason: Reason::Outdated, .. }) => {
                self.coverage.hit(Path::Outdated as usize);
            }
            SubmitResult::Refused(Refusal { request: Request::Release, .. }) => {
                return ensure(self.holder != Some(at.node), "the holder can release", || {
                    at.node.to_string()
                });
            }
            SubmitResult::Refused(_) | SubmitResult::Unreachable => {}
        }
        Ok(())
    }

    fn on_sent(&mut self, at: At, _: NodeId, message: &Message) -> Check {
        let durable = self.incarnations.get(&at.node).copied();
        ensure(durable == Some(message.incarnation), "a start is durable before the first message", || {
            format!("{} sends {message:?}, its disk has {durable:?}", at.node)
        })
    }

    fn on_delivered(&mut self, at: At, from: NodeId, message: &Message) -> Check {
        if self.started.contains(&from) && self.incarnations.get(&from) == Some(&message.incarnation) {
            self.acquainted.insert((at.node, from));
        }
        Ok(())
    }

    fn on_record(&mut self, at: At, (_, incarnation): &(quorate::StoreOwner, u64)) -> Check {
        self.unsynced.entry(at.node).or_default().push_back(*incarnation);
        Ok(())
    }

    fn on_durable(&mut self, at: At, count: usize) -> Check {
        for incarnation in self.unsynced.entry(at.node).or_default().drain(..count) {
            self.started.insert(at.node);
            let last = self.incarnations.insert(at.node, incarnation);
            ensure(last < Some(incarnation), "each start has a greater incarnation", || {
                format!("{} at {incarnation}", at.node)
            })?;
        }
        Ok(())
    }

    fn on_event(&mut self, at: At, Acquired(ticket): Acquired, _: &mut WorkloadContext<Machine>) -> Check {
        let Some((time, peers)) =
            self.waiting.remove(&at.node).filter(|(time, _)| ticket == Ticket::Acquire(*time))
        else {
            return Err(BrokenInvariant::new(
                "each grant answers a request",
                format!("{ticket:?} of {}", at.node),
            ));
        };
        let is_earlier = |peer: &&NodeId| {
            self.waiting.get(peer).is_some_and(|(since, _)| (*since, **peer) < (time, at.node))
        };
        let overtaken = peers.iter().find(is_earlier);
        ensure(overtaken.is_none(), "the resource is granted in the order of the requests", || {
            format!("{} overtakes {overtaken:?}", at.node)
        })?;
        self.served.insert(at.node);
        let earlier = self.holder.replace(at.node);
        ensure(earlier.is_none(), "at most one node holds the resource", || {
            format!("{} got it from {earlier:?}", at.node)
        })
    }

    fn on_crash(&mut self, at: At, _: &mut WorkloadContext<Machine>) -> Check {
        self.unsynced.remove(&at.node);
        self.started.remove(&at.node);
        self.waiting.remove(&at.node);
        self.waiting.values_mut().for_each(|(_, peers)| peers.retain(|peer| *peer != at.node));
        self.acquainted.retain(|(node, peer)| ![node, peer].contains(&&at.node));
        if self.holder.take_if(|holder| *holder == at.node).is_some() {
            self.coverage.hit(Path::CrashHolding as usize);
        }
        self.down.insert(at.node);
        Ok(())
    }

    fn on_restored(&mut self, at: At, _: &Machine) -> Check {
        self.down.remove(&at.node);
        Ok(())
    }

    fn after_step(&mut self, at: At, machine: &Machine) -> Check {
        if self.waiting.contains_key(&at.node) {
            check_deadline(at, quorate::Machine::deadline(machine), self.timeout, "next request")?;
        }
        if !self.down.is_empty() {
            let silent = machine.silent_peers().filter(|silent| self.down.contains(&silent.node));
            silent.for_each(|silent| _ = self.reports.entry((at.node, silent.node)).or_insert(silent));
        }
        Ok(())
    }

    fn preferred_victim(&self) -> Option<NodeId> {
        self.holder
    }

    fn on_heal(&mut self, _: Instant, healthy: &[NodeId], _: &mut WorkloadContext<Machine>) {
        self.nodes = healthy.to_vec();
        self.served.clear();
    }

    fn check_liveness(
        &mut self,
        _: Instant,
        _: &[(NodeId, &Machine)],
        _: &mut WorkloadContext<Machine>,
    ) -> Result<Option<String>, BrokenInvariant> {
        let waiting: Vec<_> = self.nodes.iter().filter(|node| !self.served.contains(node)).collect();
        Ok((!waiting.is_empty()).then(|| format!("still waiting: {waiting:?}")))
    }

    fn coverage(&self) -> Coverage {
        self.coverage.clone()
    }

    fn view(&self, node: NodeId, machine: &Machine) -> NodeView {
        let label = if self.holder == Some(node) {
            "holds the resource"
        } else if self.waiting.contains_key(&node) {
            "waits"
        } else {
            ""
        };
        NodeView::labelled(label).parts("", machine)
    }

    fn requests(&self) -> &'static [&'static str] {
        &["acquire", "release"]
    }

    fn ask(&mut self, node: NodeId, request: &str, context: &mut WorkloadContext<Machine>) {
        if request == "release" {
            context.submit(node, Self::RELEASE, Request::Release);
        } else {
            context.submit(node, 0, Request::Acquire);
        }
    }

    fn wrong_settings(&self, own: &SettingsOf<Machine>, _: bool) -> Vec<SettingsOf<Machine>> {
        wrong_lists(own.id, &own.nodes)
            .iter()
            .map(|(id, nodes)| ClusterConfig::new(*id, nodes, own.timeout))
            .collect()
    }
}
