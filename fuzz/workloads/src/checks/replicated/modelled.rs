//! Clients of one group whose states and outcomes are compared with a model of the application.

use super::{
    Base, Liveness, Model, Reference, ReplicatedClients, random_elections, random_limits, random_settings,
    repeat_timer, start_timers,
};
use crate::checks::raft::Observation;
use quorate::raft::{Config, Record};
use quorate::replicated::{Event, Message, Outcome, Request, Settings, StampedOperation, Ticket};
use quorate::space::Heap;
use quorate::{Application, Instant, NodeId, Replicated, Rng};
use quorate_sim::internals::Turn;
use quorate_sim::{At, Check, NodeView, SubmitResult, WorkloadContext};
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
    Application<Command: Clone + PartialEq, Reply: PartialEq, Query: Clone>
    + Application<QueryReply: Clone + PartialEq>
    + Debug
{
}

impl<A> Comparable for A where
    A: Application<Command: Clone + PartialEq, Reply: PartialEq, Query: Clone, QueryReply: Clone + PartialEq>
        + Debug
{
}

/// What clients do with the nodes of an application.
pub(crate) trait ModelledClients<const REPLIES: usize> {
    type Application: Comparable;
    type Model: Model<Self::Application> + 'static;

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

    /// Shows an event to the clients in the process of a node.
    fn on_node_event(
        &mut self,
        _: At,
        _: &Event<Self::Application>,
        _: &mut Context<Self::Application, REPLIES>,
    ) {
    }

    /// Lets those clients make their requests.
    fn on_node_turn(&mut self, _: At, _: &mut Turn<'_, Node<Self::Application, REPLIES>>) -> Check {
        Ok(())
    }

    /// Those clients crash with their node.
    fn on_node_crash(&mut self, _: NodeId) {}

    fn on_faults_stopped(&mut self, _: &mut Context<Self::Application, REPLIES>) {}

    /// As `Workload::check_liveness`.
    fn unfinished(&mut self, machines: &[(NodeId, &Node<Self::Application, REPLIES>)]) -> Liveness;

    /// As `Workload::history`.
    fn lines(&self) -> Option<&[String]> {
        None
    }

    /// As `Workload::actors`.
    fn labels(&self) -> Vec<(String, String)> {
        Vec::new()
    }
}

/// The nodes, as the checks and the clients know them.
#[derive(Debug)]
pub(crate) struct Replicas<A: Application, M, const REPLIES: usize> {
    pub(crate) base: Base,
    pub(crate) reference: Reference<A, M, 10, REPLIES>,
}

impl<A: Comparable, M: Model<A>, const REPLIES: usize> Replicas<A, M, REPLIES> {
    pub(crate) fn new(seed: u64, model: M, paths: &'static [&'static str]) -> Self {
        Self { base: Base::new(seed, paths), reference: Reference::new(model) }
    }

    /// Transfers the leadership to a random node, more often than a lease lasts, until the faults stop.
    fn transfer(&mut self, now: Instant, context: &mut Context<A, REPLIES>) {
        if self.base.is_healed {
            return;
        }
        let (to, pause_micros) = (context.rng.choose(&self.base.healthy), context.rng.below(1_500_000));
        if let Some(leader) = self.base.history.leader() {
            self.base.timing.on_transfer_requested(now);
            context.call(leader, move |machine, now| _ = machine.transfer_leadership(now, to));
        }
        context.set_timer(Duration::from_micros(pause_micros), TRANSFER_TIMER);
    }

    /// Sends a request to a random node.
    pub(crate) fn send(&mut self, tag: u64, request: Request<A>, context: &mut Context<A, REPLIES>) {
        let node = context.rng.choose(&self.base.healthy);
        self.reference.on_request(node, tag, &request);
        context.submit(node, tag, request);
    }

    /// A client in the process of a node has made a request, which the node has accepted if it has a ticket.
    pub(crate) fn on_submitted_in_turn(&mut self, at: At, request: &Request<A>, ticket: Option<Ticket>) {
        let tag = self.base.next_tag();
        self.base.tags.extend(ticket.map(|ticket| ((at.node, ticket), tag)));
        self.reference.on_request(at.node, tag, request);
        self.reference.on_submitted(at, tag, ticket);
    }
}

impl<A, C, const REPLIES: usize> ReplicatedClients<Node<A, REPLIES>> for C
where
    A: Comparable + 'static,
    C: ModelledClients<REPLIES, Application = A>,
{
    const LIVENESS_TIMEOUT: Duration = <C as ModelledClients<REPLIES>>::LIVENESS_TIMEOUT;

    fn base(&self) -> &Base {
        &self.replicas().base
    }

    fn base_mut(&mut self) -> &mut Base {
        &mut self.replicas_mut().base
    }

    fn settings(&self, node: NodeId, nodes: &[NodeId]) -> Settings<NodeSpace> {
        let mut rng = Rng::new(self.base().seed ^ 0x5E77);
        let config = random_elections(Config::new(node, nodes), &mut rng);
        random_settings(random_limits(config, &mut rng), &mut rng)
    }

    fn on_start(&mut self, nodes: &[NodeId]) {
        let settings = self.settings(nodes[0], nodes);
        self.replicas_mut().reference.on_start(nodes.len(), &settings);
    }

    fn on_clients_start(&mut self, context: &mut Context<A, REPLIES>) {
        start_timers((0..self.client_count() as u64).chain([ERRATIC_TIMER]), context);
        if context.rng.below(3) == 0 {
            context.set_timer(Duration::from_millis(100), TRANSFER_TIMER);
        }
        let nodes = self.base().nodes.clone();
        let configs: Vec<_> = nodes.iter().map(|&node| self.settings(node, &nodes).raft).collect();
        self.base_mut().timing.start(&configs, &nodes, C::LONGEST_PAUSE);
    }

    fn on_timer(&mut self, now: Instant, timer: u64, context: &mut Context<A, REPLIES>) -> Check {
        if timer == TRANSFER_TIMER {
            self.replicas_mut().transfer(now, context);
        } else if timer != ERRATIC_TIMER {
            repeat_timer(timer, 60_000, context);
            self.step(timer as usize, now.as_micros(), context);
        } else if self.has_erratic_client() && !self.base().is_healed {
            let next = Duration::from_micros(context.rng.below(30_000));
            context.set_timer(next, timer);
            self.step_erratic_client(context);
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
        self.replicas_mut().reference.on_submitted(at, tag, answer.ticket());
        Ok(())
    }

    fn on_turn(&mut self, at: At, turn: &mut Turn<'_, Node<A, REPLIES>>) -> Check {
        self.on_node_turn(at, turn)
    }

    fn on_delivered(&mut self, at: At, message: &Message<'_, A::Command>) {
        self.replicas_mut().reference.on_delivered(at, message);
    }

    fn on_record(&mut self, at: At, record: &Record<'_, StampedOperation<A::Command>>) -> Check {
        self.replicas_mut().reference.on_record(at, record)
    }

    fn on_event(&mut self, at: At, event: Event<A>, context: &mut Context<A, REPLIES>) -> Check {
        self.replicas_mut().reference.on_event(at, &event)?;
        self.on_node_event(at, &event, context);
        match event {
            Event::RequestCompleted { ticket, outcome } => {
                let tag = self.base_mut().on_ended(at, ticket)?;
                self.on_outcome(at, tag, outcome, context)
            }
            Event::Notification(notification) => self.on_notification(at, &notification),
            _ => Ok(()),
        }
    }

    fn on_crash(&mut self, at: At, _: &[u64]) {
        self.replicas_mut().reference.on_crash(at);
        self.on_node_crash(at.node);
    }

    fn after_step(&mut self, at: At, machine: &Node<A, REPLIES>) -> Check {
        let Replicas { base, reference } = self.replicas_mut();
        let Base { history, timing, .. } = base;
        timing.on_writes(at.now, machine.applied().get());
        timing.after_step(at, Observation::of(machine))?;
        reference.after_step(at, machine, history)
    }

    fn on_heal(&mut self, context: &mut Context<A, REPLIES>) {
        self.on_faults_stopped(context);
    }

    fn check_liveness(
        &mut self,
        _: Instant,
        machines: &[(NodeId, &Node<A, REPLIES>)],
        _: &mut Context<A, REPLIES>,
    ) -> Liveness {
        self.unfinished(machines)
    }

    fn history(&self) -> Option<&[String]> {
        self.lines()
    }

    fn view(&self, node: NodeId, machine: &Node<A, REPLIES>) -> NodeView {
        self.base().history.view(node, &machine.status()).parts("state", machine.application())
    }

    fn actors(&self) -> Vec<(String, String)> {
        self.labels()
    }
}
