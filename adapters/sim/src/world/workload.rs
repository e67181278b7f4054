//! The interface between the simulator and a protocol: client requests and invariants.

pub(crate) use crate::base::invariant::{BrokenInvariant, Check, ensure};
use crate::trace::NodeView;
use crate::world::coverage::Coverage;
use crate::world::disk_store::Disk;
use crate::world::health::Health;
use crate::world::rng::SimRng;
use crate::world::turn::Turn;
use quorate::{DurableMachine, Instant, Machine, NodeId, SnapshotRequest};
use std::collections::VecDeque;
use std::fmt;
use std::time::Duration;

/// Time and place of an observation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct At {
    /// The simulated time. The clocks of the nodes differ from it.
    pub now: Instant,
    /// The node whose machine is observed.
    pub node: NodeId,
    /// The reading of the node's own clock, against which its timeouts can be checked exactly. `None` if this
    /// clock has jumped back, and in a search.
    pub clock: Option<Instant>,
}

/// Prints only the node, because a violation already has the time.
impl fmt::Display for At {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.node.fmt(f)
    }
}

/// Response of a node to a request.
#[derive(Debug)]
pub enum SubmitResult<M: Machine> {
    /// The node accepted the request.
    Accepted(M::Ticket),
    /// The node refused the request.
    Refused(M::Refusal),
    /// The node was stopped, or crashed before it handled the request.
    Unreachable,
}

impl<M: Machine> SubmitResult<M> {
    /// The ticket, if the node accepted the request.
    pub fn ticket(self) -> Option<M::Ticket> {
        match self {
            Self::Accepted(ticket) => Some(ticket),
            Self::Refused(_) | Self::Unreachable => None,
        }
    }
}

/// A request to a node. The workload identifies it by its tag.
pub(crate) struct SubmittedRequest<M: Machine> {
    pub(crate) node: NodeId,
    pub(crate) tag: u64,
    pub(crate) request: M::Request,
}

/// A call of a method that a machine has besides those of [`Machine`], with the time of its node.
pub(crate) type Call<M> = std::rc::Rc<dyn Fn(&mut M, Instant)>;

/// Commands of the workload to the simulator: requests, calls, timers and the end of nodes.
pub struct WorkloadContext<M: Machine> {
    /// Source of the clients' random decisions.
    pub rng: SimRng,
    pub(crate) requests: VecDeque<SubmittedRequest<M>>,
    pub(crate) calls: VecDeque<(NodeId, Call<M>)>,
    pub(crate) turns: VecDeque<NodeId>,
    pub(crate) timers: Vec<(u64, u64)>,
    pub(crate) retired: Vec<NodeId>,
    pub(crate) restarts: Vec<(NodeId, Duration)>,
    pub(crate) copies: Vec<NodeId>,
    pub(crate) full_disks: Vec<(NodeId, Duration)>,
}

impl<M: Machine> WorkloadContext<M> {
    pub(crate) const fn new(rng: SimRng) -> Self {
        Self {
            rng,
            requests: VecDeque::new(),
            calls: VecDeque::new(),
            turns: VecDeque::new(),
            timers: Vec::new(),
            retired: Vec::new(),
            restarts: Vec::new(),
            copies: Vec::new(),
            full_disks: Vec::new(),
        }
    }

    /// Submits a request after the current step. [`Workload::on_submitted`] receives the result with `tag`.
    pub fn submit(&mut self, node: NodeId, tag: u64, request: M::Request) {
        self.requests.push_back(SubmittedRequest { node, tag, request });
    }

    /// Calls a method of a machine after the current step, as the program that owns it would. A node that is
    /// down or busy misses the call.
    pub fn call(&mut self, node: NodeId, call: impl Fn(&mut M, Instant) + 'static) {
        self.calls.push_back((node, std::rc::Rc::new(call)));
    }

    /// Calls [`Workload::on_turn`] after the current step, or when a busy node continues. A search has no
    /// turns.
    #[doc(hidden)]
    pub fn take_turn(&mut self, node: NodeId) {
        if !self.turns.contains(&node) {
            self.turns.push_back(node);
        }
    }

    /// Stops a node for good, and empties its disk. Drivers do this with a node that was removed, and with
    /// one whose disk was emptied or is outdated: its host comes back as a new node.
    pub fn retire(&mut self, node: NodeId) {
        self.retired.push(node);
    }

    /// Crashes a node if it runs, and starts it after `delay` at the latest.
    pub fn restart(&mut self, node: NodeId, delay: Duration) {
        self.restarts.push((node, delay));
    }

    /// Passes the durable part of a node's disk to [`Workload::on_disk_copied`], after the current step.
    pub fn copy_disk(&mut self, node: NodeId) {
        self.copies.push(node);
    }

    /// Fills the disk of a node for a while, also across restarts. Its new records wait for space, and its
    /// snapshots fail.
    pub fn fill_disk(&mut self, node: NodeId, duration: Duration) {
        self.full_disks.push((node, duration));
    }

    /// Calls [`Workload::on_timer`] with `timer` after `delay`.
    pub fn set_timer(&mut self, delay: Duration, timer: u64) {
        self.timers.push((delay.as_micros() as u64, timer));
    }
}

/// A value that [`Workload::describe`] turns into the text of a trace.
pub enum TraceItem<'t, 'm, M: Machine + 'm> {
    /// A client request.
    Request(&'t M::Request),
    /// A message that the machine sends.
    Message(&'t M::Message<'m>),
    /// A record that the machine saves.
    Record(&'t M::Record<'m>),
    /// A notification to the application.
    Event(&'t M::Event<'m>),
}

impl<M: Machine> fmt::Debug for TraceItem<'_, '_, M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Request(request) => request.fmt(f),
            Self::Message(message) => message.fmt(f),
            Self::Record(record) => record.fmt(f),
            Self::Event(event) => event.fmt(f),
        }
    }
}

/// Client requests and invariants of one protocol. The simulator calls the methods at each step. The first
/// error ends the run.
///
/// Only [`settings`](Self::settings) is required. Start with one invariant.
pub trait Workload<M: DurableMachine> {
    /// The settings with which `node` starts and restarts. `nodes` lists all nodes, including this one.
    fn settings(&self, node: NodeId, nodes: &[NodeId]) -> M::Settings;

    /// Called before the nodes start.
    fn on_start(&mut self, nodes: &[NodeId]) {
        let _ = nodes;
    }

    /// Called when the clients start. A [`Script`](crate::Script) does not call it, because it submits the
    /// requests itself.
    fn on_clients_start(&mut self, context: &mut WorkloadContext<M>) {
        let _ = context;
    }

    /// A timer of the workload expired.
    ///
    /// # Errors
    /// An invariant is violated.
    fn on_timer(&mut self, now: Instant, timer: u64, context: &mut WorkloadContext<M>) -> Check {
        let _ = (now, timer, context);
        Ok(())
    }

    /// A node accepted or refused a request, or is stopped.
    ///
    /// # Errors
    /// An invariant is violated.
    fn on_submitted(
        &mut self,
        at: At,
        tag: u64,
        answer: SubmitResult<M>,
        context: &mut WorkloadContext<M>,
    ) -> Check {
        let _ = (at, tag, answer, context);
        Ok(())
    }

    /// The program of a running node takes the turn that [`WorkloadContext::take_turn`] has asked for.
    ///
    /// # Errors
    /// An invariant is violated.
    #[doc(hidden)]
    fn on_turn(&mut self, at: At, turn: &mut Turn<'_, M>, context: &mut WorkloadContext<M>) -> Check {
        let _ = (at, turn, context);
        Ok(())
    }

    /// A machine sends a message.
    ///
    /// # Errors
    /// An invariant is violated.
    fn on_sent(&mut self, at: At, to: NodeId, message: &M::Message<'_>) -> Check {
        let _ = (at, to, message);
        Ok(())
    }

    /// A machine is about to receive a message.
    ///
    /// # Errors
    /// An invariant is violated.
    fn on_delivered(&mut self, at: At, from: NodeId, message: &M::Message<'_>) -> Check {
        let _ = (at, from, message);
        Ok(())
    }

    /// A machine saves a record, which is not durable yet.
    ///
    /// # Errors
    /// An invariant is violated.
    fn on_record(&mut self, at: At, record: &M::Record<'_>) -> Check {
        let _ = (at, record);
        Ok(())
    }

    /// The next `count` records of a node became durable, in the order of [`on_record`](Self::on_record).
    /// The machine receives the receipt later.
    ///
    /// # Errors
    /// An invariant is violated.
    fn on_durable(&mut self, at: At, count: usize) -> Check {
        let _ = (at, count);
        Ok(())
    }

    /// A machine notifies its application.
    ///
    /// # Errors
    /// An invariant is violated.
    fn on_event(&mut self, at: At, event: M::Event<'_>, context: &mut WorkloadContext<M>) -> Check {
        let _ = (at, event, context);
        Ok(())
    }

    /// Tells a machine whether its storage is almost full, before the simulator asks it to shorten its log.
    fn report_storage(machine: &mut M, is_almost_full: bool) {
        let _ = (machine, is_almost_full);
    }

    /// A machine asks its driver for work on a snapshot.
    ///
    /// # Errors
    /// An invariant is violated.
    fn on_snapshot_request(&mut self, at: At, request: SnapshotRequest, machine: &M) -> Check {
        let _ = (at, request, machine);
        Ok(())
    }

    /// A node crashed. It lost its unsynced records and its pending requests.
    ///
    /// # Errors
    /// An invariant is violated.
    fn on_crash(&mut self, at: At, context: &mut WorkloadContext<M>) -> Check {
        let _ = (at, context);
        Ok(())
    }

    /// A node is about to start. The workload may change its settings and replace its disk, as an operator
    /// would. The node stays down if this returns false.
    fn prepare_start(&mut self, at: At, settings: &mut M::Settings, disk: &mut Disk) -> bool {
        let _ = (at, settings, disk);
        true
    }

    /// Settings that an operator may use by mistake in place of `own`, and that a node with records has to
    /// refuse. Before some restarts, the world tries one of them.
    fn wrong_settings(&self, own: &M::Settings, has_snapshot: bool) -> Vec<M::Settings> {
        let _ = (own, has_snapshot);
        Vec::new()
    }

    /// The result of [`WorkloadContext::copy_disk`].
    fn on_disk_copied(&mut self, node: NodeId, copy: Disk) {
        let _ = (node, copy);
    }

    /// The node that gets a message which the machine of `from` sends to `address_id`. `None` drops the
    /// message. Only for machines that do not name their peers by the IDs of the world.
    fn recipient(&self, from: NodeId, address_id: NodeId) -> Option<NodeId> {
        let _ = from;
        Some(address_id)
    }

    /// The name under which machines receive the messages of a node. See [`recipient`](Self::recipient).
    fn address_id(&self, node: NodeId) -> NodeId {
        node
    }

    /// A node started, with an empty disk or from its records.
    ///
    /// # Errors
    /// An invariant is violated.
    fn on_restored(&mut self, at: At, machine: &M) -> Check {
        let _ = (at, machine);
        Ok(())
    }

    /// A machine has no more outputs. The simulator calls this very often, so only make cheap comparisons
    /// here.
    ///
    /// # Errors
    /// An invariant is violated.
    fn after_step(&mut self, at: At, machine: &M) -> Check {
        let _ = (at, machine);
        Ok(())
    }

    /// A fault has begun or ended. [`Availability`](crate::Availability) checks with this that a healthy
    /// majority serves. A [`Script`](crate::Script) reports only crashes and restarts reliably.
    fn on_health(&mut self, health: &Health) {
        let _ = health;
    }

    /// The node that faults should hit more often than others, such as the leader.
    fn preferred_victim(&self) -> Option<NodeId> {
        None
    }

    /// Returns a node that has passed a critical moment since the last call: it was elected, it began to
    /// change the members, or it decided a transaction. The simulator asks after each step, and aims some
    /// faults at such moments ([`Faults::aimed`](crate::Faults::aimed)).
    fn take_critical_node(&mut self) -> Option<NodeId> {
        None
    }

    /// The liveness phase starts. The `healthy` nodes stay up, the others stay down.
    fn on_heal(&mut self, now: Instant, healthy: &[NodeId], context: &mut WorkloadContext<M>) {
        let _ = (now, healthy, context);
    }

    /// Returns a description of what the cluster has not achieved yet, or `None` at the end of the liveness
    /// phase. Called every 100 ms.
    ///
    /// # Errors
    /// An invariant is violated.
    fn check_liveness(
        &mut self,
        now: Instant,
        machines: &[(NodeId, &M)],
        context: &mut WorkloadContext<M>,
    ) -> Result<Option<String>, BrokenInvariant> {
        let _ = (now, machines, context);
        Ok(None)
    }

    /// The simulated time after which an unfinished liveness phase is a violation. The default is 30 s.
    fn liveness_timeout(&self) -> Duration {
        Duration::from_secs(30)
    }

    /// The operations that the clients saw, one JSON object a line, for `quorate-sim --history`. `None` if
    /// the workload records none.
    fn history(&self) -> Option<&[String]> {
        None
    }

    /// Counts of the rare paths of the protocol.
    fn coverage(&self) -> Coverage {
        Coverage::of(&[])
    }

    /// Formats an item for a report. Its first word, or its innermost variant, names the arrow of a message.
    fn describe(&self, item: TraceItem<'_, '_, M>) -> String {
        format!("{item:?}")
    }

    /// The label of a node in a report, and the fields of its state.
    fn view(&self, node: NodeId, machine: &M) -> NodeView {
        let _ = node;
        NodeView::default().parts("", machine)
    }

    /// The clients and services that get a lane in a report, each with what it does now, or an empty label.
    fn actors(&self) -> Vec<(String, String)> {
        Vec::new()
    }

    /// The names of the requests that a person can [`ask`](Self::ask) for, in a script or in the playground.
    fn requests(&self) -> &'static [&'static str] {
        &[]
    }

    /// Submits the request with this name to a node.
    fn ask(&mut self, node: NodeId, request: &str, context: &mut WorkloadContext<M>) {
        let _ = (node, request, context);
    }
}
