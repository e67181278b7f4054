//! Simulates a cluster whose members change: nodes join, are promoted and removed, while clients increment a counter.
//!
//! The operator is impatient: it changes several voters at once, amends and reverses changes that are not committed, asks
//! deposed leaders, and tries to use IDs again. The cluster has more nodes over time than a machine has places for peers.

use super::explored::{explored_config, is_obsolete};
use crate::checks::raft::{Configuration, History, Observation, TimingChecker};
use crate::checks::replicated::random_settings;
use crate::multi_raft::checker::CounterChecker;
use crate::multi_raft::{CounterApplication, CounterCommand};
use quorate::multi_raft::GroupMachine as _;
use quorate::raft::{
    ChangeRefusal, CommitPropagation, Config, Member, MemberRole, MembershipChange, Record, Role,
    WantedMember, WantedRole,
};
use quorate::replicated::{Event, Message, Outcome, Reason, Request, Settings, StampedOperation, Ticket};
use quorate::space::Heap;
use quorate::{GroupId, Instant, NodeId, Replicated, Rng};
use quorate_sim::explore::{ExploredWorkload, RequestKind};
use quorate_sim::{
    At, BrokenInvariant, Check, Coverage, Health, Leases, NodeView, SimRng, SubmitResult, Workload,
    WorkloadContext, ensure,
};
use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};
use std::time::Duration;

/// Fewer places for peers than a run has nodes.
const PEERS: usize = 6;
/// Nodes of a run besides those that `--nodes` counts. They wait until they are added.
pub(crate) const SPARE_NODES: usize = 4;

type Space = Heap<PEERS, 64, 64>;
/// A replicated counter.
pub type Machine = Replicated<CounterApplication, Space, 16, 8>;

/// Longer than a search.
const YEAR: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// Timer for the requests of clients.
const CLIENT_TIMER: u64 = 0;
/// Timer for membership changes.
const MEMBERS_TIMER: u64 = 1;

quorate_sim::paths! {
    /// Rare paths that many seeds must reach together.
    pub enum Path {
        /// A node requested entries that are only on its disk.
        EntriesRead = "members: entries read from the disk",
        /// A leader gave up the fill of a follower.
        FillAbandoned = "members: fill abandoned",
        /// A node joined as a learner.
        Joined = "members: learner added",
        /// A learner became a voter.
        Promoted = "members: voter added",
        /// A voter was removed.
        Removed = "members: voter removed",
        /// A voter became a learner.
        Demoted = "members: voter demoted",
        /// A leader that was removed or elected by the old voters had to leave.
        Replaced = "members: all first voters removed",
        /// A joint configuration adds or removes several voters.
        SeveralVoters = "members: several voters change at once",
        /// A joint configuration was amended back to its old voters.
        Reversed = "members: joint configuration reversed",
        /// A leader refused the ID of a former member.
        IdUsed = "members: ID refused as used",
        /// A leader refused a node because it has no place for another peer.
        Full = "members: too many members",
        /// A change was replaced by the entry of another leader.
        Undone = "members: change undone",
        /// A change was refused because it would have cost the quorum.
        Unreachable = "members: change refused without a quorum",
        /// A node started from a snapshot.
        Loaded = "members: snapshot loaded",
        /// The leader changed.
        LeaderChanged = "members: leader changed",
    }
}

/// A pending request: an increment, a read, or a change.
#[derive(Clone, Copy, Debug, Hash)]
enum Pending {
    Count(u64),
    Change(MembershipChange),
}

/// Clients that count, and an operator who changes the members at random.
#[derive(Clone, Debug)]
pub struct Operators {
    /// `None` in a search.
    seed: Option<u64>,
    leases: Leases,
    /// A search uses pre-vote and check-quorum.
    has_pre_vote: bool,
    nodes: Vec<NodeId>,
    first_voters: Vec<NodeId>,
    /// The greatest ID that a leader has added.
    greatest: NodeId,
    history: History,
    timing: TimingChecker,
    counter: CounterChecker,
    pending: BTreeMap<(NodeId, Ticket), Pending>,
    /// Requests that were submitted and not accepted yet, by tag.
    submitted: BTreeMap<u64, Pending>,
    last_tag: u64,
    leader: Option<NodeId>,
    /// The members as the latest leader knows them.
    members: Vec<Member>,
    is_healed: bool,
    coverage: Coverage,
}

impl Operators {
    /// The workload of a seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self {
            seed: Some(seed),
            leases: Leases::default(),
            has_pre_vote: false,
            nodes: Vec::new(),
            first_voters: Vec::new(),
            greatest: NodeId::default(),
            history: History::default(),
            timing: TimingChecker::default(),
            counter: CounterChecker::default(),
            pending: BTreeMap::new(),
            submitted: BTreeMap::new(),
            last_tag: 0,
            leader: None,
            members: Vec::new(),
            is_healed: false,
            coverage: Coverage::of(Path::NAMES),
        }
    }

    pub(crate) fn with_leases(self, leases: Leases) -> Self {
        Self { leases, ..self }
    }

    fn hit(&mut self, path: Path) {
        self.coverage.hit(path as usize);
    }

    fn request(
        &mut self,
        node: NodeId,
        pending: Pending,
        request: Request<CounterApplication>,
        context: &mut WorkloadContext<Machine>,
    ) {
        self.last_tag += 1;
        self.submitted.insert(self.last_tag, pending);
        context.submit(node, self.last_tag, request);
    }

    fn count(&mut self, node: NodeId, adds: bool, context: &mut WorkloadContext<Machine>) {
        self.counter.on_request(self.last_tag + 1, adds);
        let request = if adds { Request::Command(CounterCommand::Add) } else { Request::Query(()) };
        self.request(node, Pending::Count(self.last_tag + 1), request, context);
    }

    fn change(&mut self, leader: NodeId, change: MembershipChange, context: &mut WorkloadContext<Machine>) {
        self.request(leader, Pending::Change(change), Request::ChangeMembership(change), context);
    }

    /// The nodes that start the cluster.
    fn choose_first_voters<'n>(&self, nodes: &'n [NodeId]) -> &'n [NodeId] {
        let Some(seed) = self.seed else { return &nodes[..nodes.len().div_ceil(2)] };
        let count = [1, 2, 3, 3, 3, 4, 4, 5, PEERS][Rng::new(seed ^ 0xF125).below(9) as usize];
        &nodes[..count.min(nodes.len())]
    }

    /// Takes a random step of the operator.
    fn operate(&mut self, context: &mut WorkloadContext<Machine>) {
        let rng = &mut context.rng;
        let any = self.nodes[rng.below(self.nodes.len() as u64) as usize];
        let leader = self.leader.filter(|_| rng.below(8) > 0).unwrap_or(any);
        let next = NodeId::new(self.greatest.get() + 1);
        let change = match rng.below(16) {
            0..4 if self.nodes.contains(&next) => MembershipChange::AddLearner(next),
            4 => MembershipChange::AddLearner(self.greatest),
            5 => MembershipChange::RemoveLearner(any),
            6 | 7 => MembershipChange::AddVoter(any),
            8 => MembershipChange::RemoveVoter(any),
            9 => return context.call(leader, move |machine, now| _ = machine.transfer_leadership(now, any)),
            10 => MembershipChange::DemoteVoter(any),
            _ => {
                let wanted = self.random_roles(rng);
                return context.call(leader, move |machine, now| _ = machine.change_towards(now, &wanted));
            }
        };
        self.change(leader, change, context);
    }

    /// New roles for some members. They also reverse what a joint configuration has begun.
    fn random_roles(&self, rng: &mut SimRng) -> Vec<WantedMember> {
        let voters = self.members.iter().filter(|member| member.role == MemberRole::Voter).count();
        let wanted = self.members.iter().filter_map(|&Member { id, role }| {
            let retired = if rng.below(3) == 0 { WantedRole::Learner } else { WantedRole::Removed };
            let (role, one_in) = match role {
                MemberRole::Outgoing | MemberRole::Demoting if rng.below(4) == 0 => (retired, 1),
                MemberRole::Learner | MemberRole::Outgoing | MemberRole::Demoting => (WantedRole::Voter, 2),
                MemberRole::Incoming => (retired, 2),
                MemberRole::Voter => (retired, if voters > 3 { 5 } else { 30 }),
                MemberRole::Former | MemberRole::Stranger => return None,
            };
            (rng.below(one_in) == 0).then_some(WantedMember { id, role })
        });
        wanted.collect()
    }

    /// Counts the rare paths on which a leader has come to these members.
    fn on_new_members(&mut self, members: &[Member]) {
        let is_changing = |member: &&Member| {
            matches!(member.role, MemberRole::Incoming | MemberRole::Outgoing | MemberRole::Demoting)
        };
        if members.iter().filter(is_changing).count() > 1 {
            self.hit(Path::SeveralVoters);
        }
        let stays = |old: &Member| {
            old.role == MemberRole::Outgoing && members.contains(&Member { role: MemberRole::Voter, ..*old })
        };
        if self.members.iter().any(stays) {
            self.hit(Path::Reversed);
        }
        let configuration = Configuration::of_members(members);
        if !self.first_voters.iter().any(|first| configuration.has_voter(*first)) {
            self.hit(Path::Replaced);
        }
        let ids = members.iter().filter(|member| member.role.is_member()).map(|member| member.id);
        self.greatest = ids.fold(self.greatest, NodeId::max);
        self.members = members.to_vec();
    }
}

impl Workload<Machine> for Operators {
    fn settings(&self, node: NodeId, nodes: &[NodeId]) -> Settings<Space> {
        let first = self.choose_first_voters(nodes);
        let mut config = if first.contains(&node) { Config::new(node, first) } else { Config::joining(node) };
        let Some(seed) = self.seed else {
            let config = explored_config(config, self.has_pre_vote);
            return Settings { request_timeout: YEAR, ..Settings::with_raft(config) };
        };
        let mut rng = Rng::new(seed ^ 0x3E3B);
        // With few entries in flight, a follower learns of a commit before it has the entries that the commit caused.
        config.inflight_bytes = [1, 1, 100, config.inflight_bytes][rng.below(4) as usize];
        config.append_bytes = [80, config.append_bytes][rng.below(2) as usize];
        if rng.below(4) == 0 {
            config.commit_propagation = CommitPropagation::Piggybacked;
        }
        config.lease_drift_percent = self.leases.of(node.get());
        random_settings(config, &mut rng)
    }

    fn on_start(&mut self, nodes: &[NodeId]) {
        self.nodes = nodes.to_vec();
        self.first_voters = self.choose_first_voters(nodes).to_vec();
        self.history = History::of(nodes).with_first_voters(&self.first_voters);
    }

    fn on_clients_start(&mut self, context: &mut WorkloadContext<Machine>) {
        context.set_timer(Duration::from_millis(100), CLIENT_TIMER);
        context.set_timer(Duration::from_millis(300), MEMBERS_TIMER);
        let configs: Vec<_> = self.nodes.iter().map(|&node| self.settings(node, &self.nodes).raft).collect();
        // A request may time out before the next one of its session can be applied.
        self.timing.start(&configs, &self.first_voters, Duration::from_secs(2));
    }

    fn on_health(&mut self, health: &Health) {
        self.timing.on_health(health);
    }

    fn on_timer(&mut self, now: Instant, timer: u64, context: &mut WorkloadContext<Machine>) -> Check {
        if self.is_healed {
            return Ok(());
        }
        if timer == CLIENT_TIMER {
            let next = Duration::from_micros(1_000 + context.rng.below(40_000));
            context.set_timer(next, CLIENT_TIMER);
            let node = NodeId::new(1 + context.rng.below(self.greatest.get().max(1)));
            let adds = context.rng.below(3) > 0;
            self.count(node, adds, context);
            return Ok(());
        }
        // Half of the steps follow before the last one can be committed.
        let longest_micros = if context.rng.below(2) == 0 { 2_000 } else { 150_000 };
        // A long run also has long times with the same members.
        let rests = now.since(Instant::default()) > Duration::from_secs(8) && context.rng.below(50) == 0;
        let next =
            Duration::from_micros(1 + context.rng.below(if rests { 20_000_000 } else { longest_micros }));
        self.timing.on_transfer_requested(now);
        context.set_timer(next, MEMBERS_TIMER);
        self.operate(context);
        Ok(())
    }

    fn on_submitted(
        &mut self,
        at: At,
        tag: u64,
        answer: SubmitResult<Machine>,
        _: &mut WorkloadContext<Machine>,
    ) -> Check {
        let Some(pending) = self.submitted.remove(&tag) else { return Ok(()) };
        match (answer, pending) {
            (SubmitResult::Accepted(ticket), pending) => _ = self.pending.insert((at.node, ticket), pending),
            (SubmitResult::Refused(refusal), Pending::Change(_)) => {
                if let Reason::Membership(quorate::raft::Reason::Membership(refusal)) = refusal.reason {
                    match refusal {
                        ChangeRefusal::QuorumUnreachable => self.hit(Path::Unreachable),
                        ChangeRefusal::IdUsed { .. } => self.hit(Path::IdUsed),
                        ChangeRefusal::TooManyMembers => self.hit(Path::Full),
                        _ => {}
                    }
                }
            }
            (SubmitResult::Refused(_) | SubmitResult::Unreachable, Pending::Count(id)) => {
                self.counter.on_lost(id);
            }
            (SubmitResult::Unreachable, Pending::Change(_)) => {}
        }
        Ok(())
    }

    fn on_sent(&mut self, at: At, to: NodeId, message: &Message<'_, CounterCommand>) -> Check {
        let Message::Raft(message) = message else { return Ok(()) };
        let leaders = self.history.leader_count();
        self.history.on_sent(at, to, message)?;
        if self.history.leader_count() > leaders.max(1) {
            self.hit(Path::LeaderChanged);
        }
        Ok(())
    }

    fn on_record(&mut self, at: At, record: &Record<'_, StampedOperation<CounterCommand>>) -> Check {
        self.history.on_record(at, record)
    }

    fn on_durable(&mut self, at: At, count: usize) -> Check {
        self.history.on_durable(at, count)
    }

    fn on_event(
        &mut self,
        at: At,
        event: Event<'_, CounterApplication, Space, 16, 8>,
        _: &mut WorkloadContext<Machine>,
    ) -> Check {
        let (ticket, outcome) = match event {
            Event::RequestCompleted { ticket, outcome } => (ticket, outcome),
            Event::SnapshotRefused(refused) => {
                return Err(BrokenInvariant::new("a valid state is not refused", refused));
            }
            Event::SnapshotLoaded { .. } => {
                self.hit(Path::Loaded);
                return Ok(());
            }
            Event::Notification(_)
            | Event::Status(_)
            | Event::WriteSnapshot { .. }
            | Event::LoadSnapshot { .. }
            | Event::ReadSnapshot { .. } => return Ok(()),
            Event::ReadEntries { .. } => {
                self.hit(Path::EntriesRead);
                return Ok(());
            }
            Event::FillAbandoned(fill) => {
                self.hit(Path::FillAbandoned);
                self.history.fills.on_abandoned(at, fill);
                return Ok(());
            }
        };
        match (self.pending.remove(&(at.node, ticket)), outcome) {
            (Some(Pending::Count(id)), Outcome::Applied { reply: total, .. } | Outcome::Queried(total)) => {
                self.counter.on_reply(GroupId::default(), id, total)?;
            }
            (Some(Pending::Count(id)), _) => self.counter.on_lost(id),
            (Some(Pending::Change(change)), Outcome::MembersChanged) => self.hit(match change {
                MembershipChange::AddLearner(_) => Path::Joined,
                MembershipChange::AddVoter(_) => Path::Promoted,
                MembershipChange::RemoveVoter(_) | MembershipChange::RemoveLearner(_) => Path::Removed,
                MembershipChange::DemoteVoter(_) => Path::Demoted,
            }),
            (Some(Pending::Change(_)), _) => self.hit(Path::Undone),
            (None, _) => return Err(BrokenInvariant::new("a request has one outcome", at.node)),
        }
        Ok(())
    }

    fn on_crash(&mut self, at: At, _: &mut WorkloadContext<Machine>) -> Check {
        self.history.on_crash(at);
        self.timing.on_crash(at);
        self.pending.retain(|(node, _), _| *node != at.node);
        Ok(())
    }

    fn on_restored(&mut self, at: At, machine: &Machine) -> Check {
        self.history.on_restored(at, &machine.status())
    }

    fn after_step(&mut self, at: At, machine: &Machine) -> Check {
        let status = machine.status();
        History::check_one_history(at, machine.has_diverged())?;
        self.history.after_step(at, &status)?;
        self.history.fills.after_step(at, machine)?;
        self.history.check_members(at, &status, machine.members(), machine.outdated_followers().next())?;
        if status.role == Role::Leader && self.history.leader() == Some(at.node) {
            let members = Configuration::of_members(machine.members());
            let is_stable =
                !members.is_joint() && members == Configuration::of_members(&machine.applied_members());
            let voters = self.nodes.iter().copied().filter(|node| members.has_voter(*node));
            match is_stable {
                true => self.timing.on_voters(at.now, status.term, voters.collect()),
                false => self.timing.on_voters_changing(),
            }
        }
        // A follower may hold a change that its leader has reversed in a later entry.
        if Configuration::of_members(machine.members()).is_joint() {
            self.timing.on_voters_changing();
        }
        self.timing.on_writes(at.now, machine.application().total);
        self.timing.after_step(at, Observation::of(machine))?;
        if status.role != Role::Leader {
            return Ok(());
        }
        self.leader = Some(at.node);
        if self.members != machine.members() {
            self.on_new_members(machine.members());
        }
        Ok(())
    }

    fn preferred_victim(&self) -> Option<NodeId> {
        self.history.leader()
    }

    fn take_critical_node(&mut self) -> Option<NodeId> {
        self.history.take_critical_node()
    }

    fn on_heal(&mut self, _: Instant, _: &[NodeId], _: &mut WorkloadContext<Machine>) {
        self.is_healed = true;
        self.timing.on_clients_stopped();
    }

    fn check_liveness(
        &mut self,
        _: Instant,
        machines: &[(NodeId, &Machine)],
        _: &mut WorkloadContext<Machine>,
    ) -> Result<Option<String>, BrokenInvariant> {
        let ids: Vec<_> = machines.iter().map(|(id, _)| *id).collect();
        if !self.history.can_elect(&ids) {
            return Ok(None);
        }
        let leaders: Vec<_> =
            machines.iter().filter(|(_, machine)| machine.status().role == Role::Leader).collect();
        let [(_, leader)] = leaders[..] else { return Ok(Some(format!("{} leaders", leaders.len()))) };
        let members = Configuration::of_members(leader.members());
        let is_joint = members.is_joint();
        let up = machines.iter().filter(|(id, _)| members.has_member(*id));
        let total = leader.application().total;
        let behind = up.clone().filter(|(_, machine)| {
            Configuration::of_members(machine.members()) != members || machine.application().total != total
        });
        let behind = behind.count();
        let pending = self.pending.len();
        let is_behind =
            leader.status().commit < leader.status().last || leader.applied() < leader.status().commit;
        if is_joint || behind + pending > 0 || is_behind {
            return Ok(Some(format!(
                "joint: {is_joint}, {behind} members behind, {pending} pending requests"
            )));
        }
        ensure(total >= self.counter.min_total(), "an acknowledged increment is never lost", || {
            format!("the counter is at {total}, the clients know of {}", self.counter.min_total())
        })?;
        Ok(None)
    }

    fn coverage(&self) -> Coverage {
        self.coverage.clone()
    }

    fn view(&self, node: NodeId, machine: &Machine) -> NodeView {
        self.history
            .view(node, &machine.status())
            .field(
                "members",
                &Vec::from_iter(machine.members().iter().map(|member| (member.id, member.role))),
            )
            .parts("state", machine.application())
    }
}

/// Covers all that the invariants depend on.
impl Hash for Operators {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        (&self.history, &self.counter, &self.pending).hash(hasher);
    }
}

impl ExploredWorkload<Machine> for Operators {
    const IGNORED_FIELDS: &'static [&'static str] =
        &["timeout_micros", "next_peer", "rng", "round_trip_micros", "stored_commit"];

    fn explored() -> Self {
        Self { seed: None, ..Self::new(0) }
    }

    fn with_pre_vote(self) -> Self {
        Self { has_pre_vote: true, ..self }
    }

    fn submit(
        &mut self,
        kind: RequestKind,
        _: u64,
        node: NodeId,
        context: &mut WorkloadContext<Machine>,
    ) -> bool {
        let first = &self.first_voters;
        let new = self.nodes.get(first.len()).copied();
        let other = first.iter().copied().find(|voter| *voter != node);
        let change = match kind {
            RequestKind::Write | RequestKind::Read => {
                self.count(node, kind == RequestKind::Write, context);
                return true;
            }
            RequestKind::Replace => {
                let (Some(new), Some(other)) = (new, other) else { return false };
                let wanted = [(new, WantedRole::Voter), (other, WantedRole::Removed)]
                    .map(|(id, role)| WantedMember { id, role });
                context.call(node, move |machine, now| _ = machine.change_towards(now, &wanted));
                return true;
            }
            RequestKind::Transfer => {
                let next = NodeId::new(node.get() % self.nodes.len() as u64 + 1);
                context.call(node, move |machine, now| _ = machine.transfer_leadership(now, next));
                return true;
            }
            RequestKind::Snapshot | RequestKind::LoseDisk => None,
            RequestKind::Join => new.map(MembershipChange::AddLearner),
            RequestKind::Promote => new.map(MembershipChange::AddVoter),
            RequestKind::Remove => other.map(MembershipChange::RemoveVoter),
        };
        change.map(|change| self.change(node, change, context)).is_some()
    }

    fn is_obsolete(machine: &Machine, message: &Message<'_, CounterCommand>) -> bool {
        match message {
            Message::Raft(message) => is_obsolete(&machine.status(), message),
            Message::Forward(_) | Message::Flush { .. } | Message::FlushReply { .. } => false,
        }
    }
}
