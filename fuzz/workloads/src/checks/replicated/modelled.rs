//! The base of a workload of a replicated application: its settings, and the checks of logs, states and
//! outcomes. The application brings its model and its clients.

use super::{Model, Reference, random_elections, random_limits, random_settings};
use crate::checks::raft::{History, Observation, TimingChecker};
use quorate::multi_raft::GroupMachine as _;
use quorate::raft::{Config, Record};
use quorate::replicated::{Event, Message, Outcome, Request, Settings, StampedOperation, Ticket};
use quorate::space::Heap;
use quorate::{Application, Instant, NodeId, Replicated, Rng};
use quorate_sim::{
    At, BrokenInvariant, Check, Coverage, Health, NodeView, SubmitResult, Workload, WorkloadContext,
};
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;

pub(crate) type NodeSpace = Heap<16, 64, 64>;
pub(crate) type Node<A, const REPLIES: usize> = Replicated<A, NodeSpace, 10, REPLIES>;
type Context<A, const REPLIES: usize> = WorkloadContext<Node<A, REPLIES>>;

/// The timer of the erratic client. That of another client is its position.
const ERRATIC_TIMER: u64 = 1_000;
/// The timer of the operator who transfers the leadership.
const TRANSFER_TIMER: u64 = 1_001;

/// An application whose commands and replies the [`Reference`] can keep and compare.
pub(crate) trait Comparable:
    Application<Command: Clone + PartialEq, Reply: PartialEq, Query: Clone, QueryReply: Clone + PartialEq> + Debug
{
}

impl<A> Comparable for A where
    A: Application<Command: Clone + PartialEq, Reply: PartialEq, Query: Clone, QueryReply: Clone + PartialEq>
        + Debug
{
}

/// What clients do with the nodes of an application. [`Checked`] makes a [`Workload`] of it.
pub(crate) trait ReplicatedClients<const REPLIES: usize> {
    type Application: Comparable;
    type Model: Model<Self::Application>;

    /// The time that the nodes and the clients have to finish, once the faults have stopped.
    const LIVENESS_TIMEOUT: Duration;

    /// The longest time in which the clients of a working cluster send no command.
    const LONGEST_PAUSE: Duration = Duration::from_secs(3_600);

    fn replicas(&self) -> &Replicas<Self::Application, Self::Model, REPLIES>;

    fn replicas_mut(&mut self) -> &mut Replicas<Self::Application, Self::Model, REPLIES>;

    fn client_count(&self) -> usize;

    /// Lets a client take its next step. That happens about every 30 ms.
    fn step(&mut self, client: usize, now_micros: u64, context: &mut Context<Self::Application, REPLIES>);

    /// Whether a further client sends whatever comes to its mind, until the faults stop.
    fn has_erratic_client(&self) -> bool;

    /// Sends one request of that client.
    fn step_erratic_client(&mut self, context: &mut Context<Self::Application, REPLIES>);

    /// The request with this tag has ended, and the reference will check its outcome.
    fn on_outcome(
        &mut self,
        at: At,
        tag: u64,
        outcome: Outcome<Self::Application>,
        context: &mut Context<Self::Application, REPLIES>,
    ) -> Check;

    fn on_notification(&mut self, _: At, _: &<Self::Application as Application>::Notification) -> Check {
        Ok(())
    }

    fn on_milestone(&mut self, milestone: Milestone);

    fn on_faults_stopped(&mut self, _: &mut Context<Self::Application, REPLIES>) {}

    /// As [`Workload::check_liveness`].
    fn unfinished(
        &mut self,
        machines: &[(NodeId, &Node<Self::Application, REPLIES>)],
    ) -> Result<Option<String>, BrokenInvariant>;

    /// As [`Workload::history`].
    fn lines(&self) -> Option<&[String]> {
        None
    }

    /// As [`Workload::actors`].
    fn labels(&self) -> Vec<(String, String)> {
        Vec::new()
    }
}

/// What each workload counts among its rare paths.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Milestone {
    LeaderChanged,
    SnapshotWritten,
    SnapshotLoaded,
}

/// The nodes, as the checks and the clients know them.
#[derive(Debug)]
pub(crate) struct Replicas<A: Application, M, const REPLIES: usize> {
    seed: u64,
    /// The nodes that clients use.
    nodes: Vec<NodeId>,
    history: History,
    timing: TimingChecker,
    pub(crate) reference: Reference<A, M, 10, REPLIES>,
    /// The tag of each request that a node has accepted and not ended.
    pub(crate) tags: BTreeMap<(NodeId, Ticket), u64>,
    pub(crate) is_healed: bool,
    pub(crate) coverage: Coverage,
}

impl<A: Comparable, M: Model<A>, const REPLIES: usize> Replicas<A, M, REPLIES> {
    pub(crate) fn new(seed: u64, model: M, paths: &'static [&'static str]) -> Self {
        Self {
            seed,
            nodes: Vec::new(),
            history: History::default(),
            timing: TimingChecker::default(),
            reference: Reference::new(model),
            tags: BTreeMap::new(),
            is_healed: false,
            coverage: Coverage::of(paths),
        }
    }

    /// Transfers the leadership to a random node, more often than a lease lasts, until the faults stop.
    fn transfer(&mut self, now: Instant, context: &mut Context<A, REPLIES>) {
        if self.is_healed {
            return;
        }
        let (to, pause_micros) = (context.rng.choose(&self.nodes), context.rng.below(1_500_000));
        if let Some(leader) = self.history.leader() {
            self.timing.on_transfer_requested(now);
            context.call(leader, move |machine, now| _ = machine.transfer_leadership(now, to));
        }
        context.set_timer(Duration::from_micros(pause_micros), TRANSFER_TIMER);
    }

    /// Sends a request to a random node.
    pub(crate) fn send(&mut self, tag: u64, request: Request<A>, context: &mut Context<A, REPLIES>) {
        let node = context.rng.choose(&self.nodes);
        self.reference.on_request(node, tag, &request);
        context.submit(node, tag, request);
    }
}

/// The workload of these clients.
#[derive(Debug)]
pub struct Checked<C>(pub(crate) C);

impl<A, C, const REPLIES: usize> Workload<Node<A, REPLIES>> for Checked<C>
where
    A: Comparable,
    C: ReplicatedClients<REPLIES, Application = A>,
{
    fn settings(&self, node: NodeId, nodes: &[NodeId]) -> Settings<NodeSpace> {
        let mut rng = Rng::new(self.0.replicas().seed ^ 0x5E77);
        let config = random_elections(Config::new(node, nodes), &mut rng);
        random_settings(random_limits(config, &mut rng), &mut rng)
    }

    fn on_start(&mut self, nodes: &[NodeId]) {
        let (settings, replicas) = (self.settings(nodes[0], nodes), self.0.replicas_mut());
        (replicas.nodes, replicas.history) = (nodes.to_vec(), History::of(nodes));
        replicas.reference.on_start(nodes.len(), &settings);
    }

    fn on_clients_start(&mut self, context: &mut Context<A, REPLIES>) {
        for timer in (0..self.0.client_count() as u64).chain([ERRATIC_TIMER]) {
            context.set_timer(Duration::from_millis(100), timer);
        }
        if context.rng.below(3) == 0 {
            context.set_timer(Duration::from_millis(100), TRANSFER_TIMER);
        }
        let nodes = self.0.replicas().nodes.clone();
        let configs: Vec<_> = nodes.iter().map(|&node| self.settings(node, &nodes).raft).collect();
        self.0.replicas_mut().timing.start(&configs, &nodes, C::LONGEST_PAUSE);
    }

    fn on_health(&mut self, health: &Health) {
        self.0.replicas_mut().timing.on_health(health);
    }

    fn on_timer(&mut self, now: Instant, timer: u64, context: &mut Context<A, REPLIES>) -> Check {
        if timer == TRANSFER_TIMER {
            self.0.replicas_mut().transfer(now, context);
        } else if timer != ERRATIC_TIMER {
            let next = Duration::from_micros(1_000 + context.rng.below(60_000));
            context.set_timer(next, timer);
            self.0.step(timer as usize, now.as_micros(), context);
        } else if self.0.has_erratic_client() && !self.0.replicas().is_healed {
            let next = Duration::from_micros(context.rng.below(30_000));
            context.set_timer(next, timer);
            self.0.step_erratic_client(context);
        }
        Ok(())
    }

    /// After a refusal, the client tries another node when its timeout expires.
    fn on_submitted(
        &mut self,
        at: At,
        tag: u64,
        answer: SubmitResult<Node<A, REPLIES>>,
        _: &mut Context<A, REPLIES>,
    ) -> Check {
        let (ticket, replicas) = (answer.ticket(), self.0.replicas_mut());
        replicas.tags.extend(ticket.map(|ticket| ((at.node, ticket), tag)));
        replicas.reference.on_submitted(at, tag, ticket);
        Ok(())
    }

    fn on_sent(&mut self, at: At, to: NodeId, message: &Message<'_, A::Command>) -> Check {
        let Message::Raft(message) = message else { return Ok(()) };
        let history = &mut self.0.replicas_mut().history;
        let leaders = history.leader_count();
        history.on_sent(at, to, message)?;
        if history.leader_count() > leaders.max(1) {
            self.0.on_milestone(Milestone::LeaderChanged);
        }
        Ok(())
    }

    fn on_delivered(&mut self, at: At, _: NodeId, message: &Message<'_, A::Command>) -> Check {
        self.0.replicas_mut().reference.on_delivered(at, message);
        Ok(())
    }

    fn on_record(&mut self, at: At, record: &Record<'_, StampedOperation<A::Command>>) -> Check {
        let Replicas { history, reference, .. } = self.0.replicas_mut();
        history.on_record(at, record)?;
        reference.on_record(at, record)
    }

    fn on_durable(&mut self, at: At, count: usize) -> Check {
        self.0.replicas_mut().history.on_durable(at, count)
    }

    fn on_event(
        &mut self,
        at: At,
        event: Event<'_, A, NodeSpace, 10, REPLIES>,
        context: &mut Context<A, REPLIES>,
    ) -> Check {
        self.0.replicas_mut().reference.on_event(at, &event)?;
        match event {
            Event::RequestCompleted { ticket, outcome } => {
                if let Some(tag) = self.0.replicas_mut().tags.remove(&(at.node, ticket)) {
                    self.0.on_outcome(at, tag, outcome, context)?;
                }
            }
            Event::Notification(notification) => self.0.on_notification(at, &notification)?,
            Event::WriteSnapshot { .. } => self.0.on_milestone(Milestone::SnapshotWritten),
            Event::SnapshotLoaded { .. } => self.0.on_milestone(Milestone::SnapshotLoaded),
            Event::SnapshotRefused(refused) => {
                return Err(BrokenInvariant::new("a valid state is not refused", refused));
            }
            Event::Status(_)
            | Event::LoadSnapshot { .. }
            | Event::ReadSnapshot { .. }
            | Event::ReadEntries { .. }
            | Event::FillAbandoned(_) => {}
        }
        Ok(())
    }

    fn on_crash(&mut self, at: At, _: &mut Context<A, REPLIES>) -> Check {
        let Replicas { history, timing, reference, tags, .. } = self.0.replicas_mut();
        timing.on_crash(at);
        history.on_crash(at);
        reference.on_crash(at);
        tags.retain(|(node, _), _| *node != at.node);
        Ok(())
    }

    fn on_restored(&mut self, at: At, machine: &Node<A, REPLIES>) -> Check {
        self.0.replicas_mut().history.on_restored(at, &machine.status())
    }

    fn after_step(&mut self, at: At, machine: &Node<A, REPLIES>) -> Check {
        let Replicas { history, timing, reference, .. } = self.0.replicas_mut();
        History::check_one_history(at, machine.has_diverged())?;
        history.after_step(at, &machine.status())?;
        timing.on_writes(at.now, machine.applied().get());
        timing.after_step(at, Observation::of(machine))?;
        reference.after_step(at, machine, history)
    }

    fn preferred_victim(&self) -> Option<NodeId> {
        self.0.replicas().history.leader()
    }

    fn take_critical_node(&mut self) -> Option<NodeId> {
        self.0.replicas_mut().history.take_critical_node()
    }

    fn on_heal(&mut self, _: Instant, healthy: &[NodeId], context: &mut Context<A, REPLIES>) {
        let replicas = self.0.replicas_mut();
        (replicas.is_healed, replicas.nodes) = (true, healthy.to_vec());
        replicas.timing.on_clients_stopped();
        self.0.on_faults_stopped(context);
    }

    fn check_liveness(
        &mut self,
        _: Instant,
        machines: &[(NodeId, &Node<A, REPLIES>)],
        _: &mut Context<A, REPLIES>,
    ) -> Result<Option<String>, BrokenInvariant> {
        self.0.unfinished(machines)
    }

    fn liveness_timeout(&self) -> Duration {
        C::LIVENESS_TIMEOUT
    }

    fn history(&self) -> Option<&[String]> {
        self.0.lines()
    }

    fn coverage(&self) -> Coverage {
        self.0.replicas().coverage.clone()
    }

    fn view(&self, node: NodeId, machine: &Node<A, REPLIES>) -> NodeView {
        self.0.replicas().history.view(node, &machine.status()).parts("state", machine.application())
    }

    fn actors(&self) -> Vec<(String, String)> {
        self.0.labels()
    }
}
