//! The base of each workload of replicated applications. It checks Raft, aims faults at the leader
//! and knows the pending requests. The clients bring the rest.

use crate::checks::raft::{History, TimingChecker};
use quorate::machine::group::Group;
use quorate::replicated::{Event, Message, Settings, Ticket};
use quorate::{Application, DurableMachine, Instant, Machine, NodeId, Replicated, SnapshotRequest, Space};
use quorate_sim::internals::Turn;
use quorate_sim::{
    At, BrokenInvariant, Check, Coverage, Health, NodeView, SubmitResult, Workload,
    WorkloadContext as Context,
};
use std::collections::BTreeMap;
use std::time::Duration;

/// What a cluster has yet to do after the faults.
pub(crate) type Liveness = Result<Option<String>, BrokenInvariant>;

/// The cluster, as the checks and the clients know it.
#[derive(Clone, Debug)]
pub(crate) struct Base {
    pub(crate) seed: u64,
    pub(crate) nodes: Vec<NodeId>,
    /// All nodes, and after the faults those that have returned.
    pub(crate) healthy: Vec<NodeId>,
    pub(crate) is_healed: bool,
    pub(crate) history: History,
    /// It checks nothing unless the clients start it.
    pub(crate) timing: TimingChecker,
    /// The tag of each request that a node has accepted and not ended.
    pub(crate) tags: BTreeMap<(NodeId, Ticket), u64>,
    pub(crate) last_tag: u64,
    pub(crate) coverage: Coverage,
}

impl Base {
    pub(crate) fn new(seed: u64, paths: &'static [&'static str]) -> Self {
        Self {
            seed,
            nodes: Vec::new(),
            healthy: Vec::new(),
            is_healed: false,
            history: History::default(),
            timing: TimingChecker::default(),
            tags: BTreeMap::new(),
            last_tag: 0,
            coverage: Coverage::of(paths),
        }
    }

    pub(crate) const fn next_tag(&mut self) -> u64 {
        self.last_tag += 1;
        self.last_tag
    }

    /// Returns the tag of a request that has ended.
    pub(crate) fn on_ended(&mut self, at: At, ticket: Ticket) -> Result<u64, BrokenInvariant> {
        let tag = self.tags.remove(&(at.node, ticket));
        tag.ok_or_else(|| BrokenInvariant::new("a ticket ends once", format!("{ticket:?} of {}", at.node)))
    }

    /// The number of requests that these nodes have accepted and not ended.
    pub(crate) fn pending<M>(&self, machines: &[(NodeId, &M)]) -> usize {
        self.tags.keys().filter(|(node, _)| machines.iter().any(|(id, _)| id == node)).count()
    }

    /// Counts a path that any log can take, if the workload has it among its own, as `workload: name`.
    fn reach(&mut self, name: &str) {
        let path = self.coverage.iter().position(|(path, _)| path.split(": ").nth(1) == Some(name));
        if let Some(path) = path {
            self.coverage.hit(path);
        }
    }
}

/// Lets clients take their first steps.
pub(crate) fn start_timers<M: DurableMachine>(timers: impl Iterator<Item = u64>, context: &mut Context<M>) {
    timers.for_each(|timer| context.set_timer(Duration::from_millis(100), timer));
}

/// Lets a client take another step after a millisecond and a random pause.
pub(crate) fn repeat_timer<M: DurableMachine>(timer: u64, longest_micros: u64, context: &mut Context<M>) {
    let pause = Duration::from_micros(1_000 + context.rng.below(longest_micros));
    context.set_timer(pause, timer);
}

/// What clients add to the base. A method that [`Workload`] has too is called after the base has done its
/// part.
pub(crate) trait ReplicatedClients<M: DurableMachine> {
    const LIVENESS_TIMEOUT: Duration = Duration::from_secs(30);

    fn base(&self) -> &Base;
    fn base_mut(&mut self) -> &mut Base;
    fn settings(&self, node: NodeId, nodes: &[NodeId]) -> M::Settings;
    fn on_clients_start(&mut self, context: &mut Context<M>);
    fn on_timer(&mut self, now: Instant, timer: u64, context: &mut Context<M>) -> Check;
    fn after_step(&mut self, at: At, machine: &M) -> Check;
    fn check_liveness(&mut self, now: Instant, machines: &[(NodeId, &M)], _: &mut Context<M>) -> Liveness;
    fn view(&self, node: NodeId, machine: &M) -> NodeView;

    fn on_start(&mut self, _: &[NodeId]) {}
    fn on_restored(&mut self, _: At) {}
    fn on_delivered(&mut self, _: At, _: &M::Message<'_>) {}
    /// The requests with these tags will have no outcome.
    fn on_crash(&mut self, _: At, _lost: &[u64]) {}
    fn on_heal(&mut self, _: &mut Context<M>) {}

    fn on_submitted(&mut self, _: At, _tag: u64, _: SubmitResult<M>, _: &mut Context<M>) -> Check {
        Ok(())
    }

    fn on_turn(&mut self, _: At, _: &mut Turn<'_, M>) -> Check {
        Ok(())
    }

    fn on_sent(&mut self, _: At, _to: NodeId, _: &M::Message<'_>) -> Check {
        Ok(())
    }

    fn on_record(&mut self, _: At, _: &M::Record<'_>) -> Check {
        Ok(())
    }

    fn on_event(&mut self, _: At, _: M::Event<'_>, _: &mut Context<M>) -> Check {
        Ok(())
    }

    fn on_snapshot_request(&mut self, _: At, _: SnapshotRequest, _: &M) -> Check {
        Ok(())
    }

    fn history(&self) -> Option<&[String]> {
        None
    }

    fn actors(&self) -> Vec<(String, String)> {
        Vec::new()
    }
}

/// The workload of these clients, with the checks of Raft.
#[derive(Clone, Debug, Hash)]
pub struct Checked<C>(pub(crate) C);

impl<A: Application, S: Space, const N: usize, const R: usize, C> Workload<Replicated<A, S, N, R>>
    for Checked<C>
where
    C: ReplicatedClients<Replicated<A, S, N, R>>,
{
    fn settings(&self, node: NodeId, nodes: &[NodeId]) -> Settings<S> {
        self.0.settings(node, nodes)
    }

    fn on_start(&mut self, nodes: &[NodeId]) {
        let base = self.0.base_mut();
        (base.nodes, base.healthy) = (nodes.to_vec(), nodes.to_vec());
        base.history = History::of(nodes);
        self.0.on_start(nodes);
    }

    fn on_clients_start(&mut self, context: &mut Context<Replicated<A, S, N, R>>) {
        self.0.on_clients_start(context);
    }

    fn on_health(&mut self, health: &Health) {
        self.0.base_mut().timing.on_health(health);
    }

    fn on_timer(&mut self, now: Instant, timer: u64, context: &mut Context<Replicated<A, S, N, R>>) -> Check {
        self.0.on_timer(now, timer, context)
    }

    fn on_submitted(
        &mut self,
        at: At,
        tag: u64,
        answer: SubmitResult<Replicated<A, S, N, R>>,
        context: &mut Context<Replicated<A, S, N, R>>,
    ) -> Check {
        if let SubmitResult::Accepted(ticket) = answer {
            self.0.base_mut().tags.insert((at.node, ticket), tag);
        }
        self.0.on_submitted(at, tag, answer, context)
    }

    fn on_turn(
        &mut self,
        at: At,
        turn: &mut Turn<'_, Replicated<A, S, N, R>>,
        _: &mut Context<Replicated<A, S, N, R>>,
    ) -> Check {
        self.0.on_turn(at, turn)
    }

    fn on_sent(&mut self, at: At, to: NodeId, message: &Message<'_, A::Command, S::Profile>) -> Check {
        if let Message::Raft(message) = message {
            let base = self.0.base_mut();
            let leaders = base.history.leader_count();
            base.history.on_sent(at, to, message)?;
            if base.history.leader_count() > leaders.max(1) {
                base.reach("leader changed");
            }
        }
        self.0.on_sent(at, to, message)
    }

    fn on_delivered(&mut self, at: At, _: NodeId, message: &Message<'_, A::Command, S::Profile>) -> Check {
        self.0.on_delivered(at, message);
        Ok(())
    }

    fn on_record(&mut self, at: At, record: &<Replicated<A, S, N, R> as Machine>::Record<'_>) -> Check {
        self.0.base_mut().history.on_record(at, record)?;
        self.0.on_record(at, record)
    }

    fn on_durable(&mut self, at: At, count: usize) -> Check {
        (0..count).try_for_each(|_| self.0.base_mut().history.on_durable(at, 1))
    }

    fn on_event(&mut self, at: At, event: Event<A>, context: &mut Context<Replicated<A, S, N, R>>) -> Check {
        let base = self.0.base_mut();
        match &event {
            Event::SnapshotLoaded { .. } => base.reach("snapshot loaded"),
            Event::CatchUpAbandoned(abandoned) => {
                base.reach("catch-up abandoned");
                base.history.catch_ups.on_abandoned(at, *abandoned);
            }
            Event::SnapshotRefused(refused) => {
                return Err(BrokenInvariant::new("a valid state is not refused", refused));
            }
            Event::RequestCompleted { .. }
            | Event::Notification(_)
            | Event::Emitted { .. }
            | Event::Status(_)
            | Event::Removed => {}
            _ => unreachable!("this check does not know that event"),
        }
        self.0.on_event(at, event, context)
    }

    fn on_snapshot_request(
        &mut self,
        at: At,
        request: SnapshotRequest,
        machine: &Replicated<A, S, N, R>,
    ) -> Check {
        match request {
            SnapshotRequest::Write { .. } => self.0.base_mut().reach("snapshot written"),
            SnapshotRequest::ReadEntries { .. } => self.0.base_mut().reach("entries read from the disk"),
            SnapshotRequest::Read { .. } | SnapshotRequest::Load { .. } => {}
        }
        self.0.on_snapshot_request(at, request, machine)
    }

    fn report_storage(machine: &mut Replicated<A, S, N, R>, is_almost_full: bool) {
        machine.set_lacks_space(is_almost_full);
    }

    fn on_crash(&mut self, at: At, _: &mut Context<Replicated<A, S, N, R>>) -> Check {
        let Base { history, timing, tags, .. } = self.0.base_mut();
        history.on_crash(at)?;
        timing.on_crash(at);

        let lost = Vec::from_iter(tags.iter().filter(|((node, _), _)| *node == at.node).map(|(_, tag)| *tag));
        tags.retain(|(node, _), _| *node != at.node);
        self.0.on_crash(at, &lost);
        Ok(())
    }

    fn on_restored(&mut self, at: At, machine: &Replicated<A, S, N, R>) -> Check {
        self.0.base_mut().history.on_restored(at, &machine.status())?;
        self.0.on_restored(at);
        Ok(())
    }

    fn after_step(&mut self, at: At, machine: &Replicated<A, S, N, R>) -> Check {
        History::check_one_history(at, machine.has_diverged())?;
        self.0.base_mut().history.after_step(at, &machine.status())?;
        self.0.after_step(at, machine)
    }

    fn preferred_victim(&self) -> Option<NodeId> {
        self.0.base().history.leader()
    }

    fn take_critical_node(&mut self) -> Option<NodeId> {
        self.0.base_mut().history.take_critical_node()
    }

    fn on_heal(&mut self, _: Instant, healthy: &[NodeId], context: &mut Context<Replicated<A, S, N, R>>) {
        let base = self.0.base_mut();
        (base.is_healed, base.healthy) = (true, healthy.to_vec());
        base.timing.on_clients_stopped();
        self.0.on_heal(context);
    }

    fn check_liveness(
        &mut self,
        now: Instant,
        nodes: &[(NodeId, &Replicated<A, S, N, R>)],
        context: &mut Context<Replicated<A, S, N, R>>,
    ) -> Liveness {
        self.0.check_liveness(now, nodes, context)
    }

    fn liveness_timeout(&self) -> Duration {
        C::LIVENESS_TIMEOUT
    }

    fn history(&self) -> Option<&[String]> {
        self.0.history()
    }

    fn coverage(&self) -> Coverage {
        self.0.base().coverage.clone()
    }

    fn view(&self, node: NodeId, machine: &Replicated<A, S, N, R>) -> NodeView {
        self.0.view(node, machine)
    }

    fn actors(&self) -> Vec<(String, String)> {
        self.0.actors()
    }
}
