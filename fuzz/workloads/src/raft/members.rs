//! Simulates a cluster whose members change: nodes join, are promoted and removed, while clients increment a
//! counter.
//!
//! The operator is impatient: it changes several voters at once, amends and reverses changes that are not
//! committed, asks deposed leaders, and tries to use IDs again. The cluster has more nodes over time than a
//! machine has places for peers.

mod checker;
mod counter;
mod removals;

pub use counter::{CounterApplication, CounterCommand};

use super::explored::{explored_config, is_obsolete};
use crate::checks::raft::{Configuration, History, Observation};
use crate::checks::replicated::{Base, Checked, Liveness, ReplicatedClients, random_settings, repeat_timer};
use checker::CounterChecker;
use quorate::raft::{
    ChangeRefusal, CommitPropagation, Config, Member, MemberRole, MembershipChange, Role, WantedMember,
    WantedRole,
};
use quorate::replicated::{Event, Message, Outcome, Reason, Request, Settings};
use quorate::space::Heap;
use quorate::{Instant, NodeId, Replicated, Rng};
use quorate_sim::explore::{ExploredWorkload, RequestKind};
use quorate_sim::{At, Check, Leases, NodeView, SimRng, SubmitResult, WorkloadContext, ensure};
use removals::Removals;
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
type Context = WorkloadContext<Machine>;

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
        /// A leader abandoned the catch-up of a follower.
        CatchUpAbandoned = "members: catch-up abandoned",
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
        /// A node found its removal in its own log.
        SawRemoval = "members: removal found in the log",
        /// A node learned of its removal from a member.
        HeardRemoval = "members: removal learned from a member",
        /// A node started from a snapshot.
        Loaded = "members: snapshot loaded",
        /// The leader changed.
        LeaderChanged = "members: leader changed",
    }
}

/// Clients that count, and an operator who changes the members at random.
#[derive(Clone, Debug)]
pub struct Operators {
    base: Base,
    leases: Leases,
    is_explored: bool,
    /// A search uses pre-vote and check-quorum.
    has_pre_vote: bool,
    first_voters: Vec<NodeId>,
    /// The greatest ID that a leader has added.
    greatest: NodeId,
    counter: CounterChecker,
    removals: Removals,
    /// The changes without an outcome, by their tags. All other requests are those of the counter.
    changes: BTreeMap<u64, MembershipChange>,
    leader: Option<NodeId>,
    /// The members as the latest leader knows them.
    members: Vec<Member>,
}

impl Operators {
    /// The workload of a seed.
    #[must_use]
    pub fn new(seed: u64, leases: Leases) -> Checked<Self> {
        Checked(Self {
            base: Base::new(seed, Path::NAMES),
            leases,
            is_explored: false,
            has_pre_vote: false,
            first_voters: Vec::new(),
            greatest: NodeId::default(),
            counter: CounterChecker::default(),
            removals: Removals::default(),
            changes: BTreeMap::new(),
            leader: None,
            members: Vec::new(),
        })
    }

    fn hit(&mut self, path: Path) {
        self.base.coverage.hit(path as usize);
    }

    fn count(&mut self, node: NodeId, adds: bool, context: &mut Context) {
        let tag = self.base.next_tag();
        self.counter.on_request(tag, adds);
        let request = if adds { Request::Command(CounterCommand::Add) } else { Request::Query(()) };
        context.submit(node, tag, request);
    }

    fn change(&mut self, leader: NodeId, change: MembershipChange, context: &mut Context) {
        let tag = self.base.next_tag();
        self.changes.insert(tag, change);
        context.submit(leader, tag, Request::ChangeMembership(change));
    }

    /// The nodes that start the cluster.
    fn choose_first_voters<'n>(&self, nodes: &'n [NodeId]) -> &'n [NodeId] {
        if self.is_explored {
            return &nodes[..nodes.len().div_ceil(2)];
        }
        let count = [1, 2, 3, 3, 3, 4, 4, 5, PEERS][Rng::new(self.base.seed ^ 0xF125).below(9) as usize];
        &nodes[..count.min(nodes.len())]
    }

    /// Takes a random step of the operator.
    fn operate(&mut self, context: &mut Context) {
        let rng = &mut context.rng;
        let any = rng.choose(&self.base.nodes);
        let leader = self.leader.filter(|_| rng.below(8) > 0).unwrap_or(any);
        let next = NodeId::new(self.greatest.get() + 1);
        let change = match rng.below(16) {
            0..4 if self.base.nodes.contains(&next) => MembershipChange::AddLearner(next),
            4 => MembershipChange::AddLearner(self.greatest),
            5 => MembershipChange::RemoveLearner(any),
            6 | 7 => MembershipChange::AddVoter(any),
            8 => MembershipChange::RemoveVoter(any),
            9 => return context.call(leader, move |machine, now| _ = machine.transfer_leadership(now, any)),
            10 => MembershipChange::DemoteVoter(any),
            _ => {
                let mut wanted = self.random_roles(rng);
                if any.get() == next.get() + 1 {
                    wanted.extend([any, next].map(|id| WantedMember { id, role: WantedRole::Voter }));
                }
                return context.call(leader, move |machine, now| change_towards(machine, now, &wanted));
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

/// Takes a step, and checks that it does not use up the ID of another wanted node.
fn change_towards(machine: &mut Machine, now: Instant, wanted: &[WantedMember]) {
    let members = |machine: &Machine| {
        let members = machine.members().iter().filter(|member| member.role != MemberRole::Stranger);
        Vec::from_iter(members.map(|member| member.id))
    };
    let greatest_before = members(machine).into_iter().max();

    let _ = machine.change_towards(now, wanted);

    let members = members(machine);
    let new = wanted.iter().filter(|new| new.role != WantedRole::Removed && Some(new.id) > greatest_before);
    for WantedMember { id, .. } in new {
        assert!(members.contains(id) || Some(id) > members.iter().max(), "{id} can no longer be added");
    }
}

impl ReplicatedClients<Machine> for Operators {
    fn base(&self) -> &Base {
        &self.base
    }

    fn base_mut(&mut self) -> &mut Base {
        &mut self.base
    }

    fn settings(&self, node: NodeId, nodes: &[NodeId]) -> Settings<Space> {
        let first = self.choose_first_voters(nodes);
        let mut config = if first.contains(&node) { Config::new(node, first) } else { Config::joining(node) };
        if self.is_explored {
            let config = explored_config(config, self.has_pre_vote);
            let mut settings = Settings::with_raft(config);
            settings.request_timeout = YEAR;
            return settings;
        }
        let mut rng = Rng::new(self.base.seed ^ 0x3E3B);
        // With few entries in flight, a follower learns of a commit before it has the entries that the commit
        // caused.
        config.inflight_bytes = [1, 1, 100, config.inflight_bytes][rng.below(4) as usize];
        config.append_bytes = [80, config.append_bytes][rng.below(2) as usize];
        if rng.below(4) == 0 {
            config.commit_propagation = CommitPropagation::Piggybacked;
        }
        config.lease_drift_percent = self.leases.of(node.get());
        random_settings(config, &mut rng)
    }

    fn on_start(&mut self, nodes: &[NodeId]) {
        self.first_voters = self.choose_first_voters(nodes).to_vec();
        self.base.history = History::of(nodes).with_first_voters(&self.first_voters);
    }

    fn on_clients_start(&mut self, context: &mut Context) {
        context.set_timer(Duration::from_millis(100), CLIENT_TIMER);
        context.set_timer(Duration::from_millis(300), MEMBERS_TIMER);
        let configs: Vec<_> =
            self.base.nodes.iter().map(|&node| self.settings(node, &self.base.nodes).raft).collect();
        // A request may time out before the next one of its session can be applied.
        self.base.timing.start(&configs, &self.first_voters, Duration::from_secs(2));
    }

    fn on_timer(&mut self, now: Instant, timer: u64, context: &mut Context) -> Check {
        if self.base.is_healed {
            return Ok(());
        }
        if timer == CLIENT_TIMER {
            repeat_timer(CLIENT_TIMER, 40_000, context);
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
        self.base.timing.on_transfer_requested(now);
        context.set_timer(next, MEMBERS_TIMER);
        self.operate(context);
        Ok(())
    }

    fn on_submitted(&mut self, _: At, tag: u64, answer: SubmitResult<Machine>, _: &mut Context) -> Check {
        if !matches!(answer, SubmitResult::Accepted(_)) && self.changes.remove(&tag).is_none() {
            self.counter.on_lost(tag);
        }
        if let SubmitResult::Refused(refusal) = answer
            && let Reason::Membership(quorate::raft::Reason::Membership(refusal)) = refusal.reason
        {
            match refusal {
                ChangeRefusal::QuorumUnreachable => self.hit(Path::Unreachable),
                ChangeRefusal::IdUsed { .. } => self.hit(Path::IdUsed),
                ChangeRefusal::TooManyMembers => self.hit(Path::Full),
                _ => {}
            }
        }
        Ok(())
    }

    fn on_event(&mut self, at: At, event: Event<CounterApplication>, _: &mut Context) -> Check {
        if let Event::Removed = event {
            let pending = self.base.tags.keys().filter(|(node, _)| *node == at.node).count();
            return ensure(pending == 0, "a removed node ends its requests", || {
                format!("{} reports its removal, and has {pending} requests", at.node)
            });
        }
        let Event::RequestCompleted { ticket, outcome } = event else { return Ok(()) };
        let id = self.base.on_ended(at, ticket)?;
        match (self.changes.remove(&id), outcome) {
            (None, Outcome::Applied { reply: total, .. } | Outcome::Queried(total)) => {
                self.counter.on_reply(id, total)?;
            }
            (None, _) => self.counter.on_lost(id),
            (Some(change), Outcome::MembersChanged) => self.hit(match change {
                MembershipChange::AddLearner(_) => Path::Joined,
                MembershipChange::AddVoter(_) => Path::Promoted,
                MembershipChange::RemoveVoter(_) | MembershipChange::RemoveLearner(_) => Path::Removed,
                MembershipChange::DemoteVoter(_) => Path::Demoted,
            }),
            (Some(_), _) => self.hit(Path::Undone),
        }
        Ok(())
    }

    fn after_step(&mut self, at: At, machine: &Machine) -> Check {
        let status = machine.status();
        let is_newly_removed =
            self.removals.after_step(at, &status, self.base.history.committed_members())?;
        if is_newly_removed {
            let is_in_log = !Configuration::of_members(&machine.applied_members()).has_member(at.node);
            self.hit(if is_in_log { Path::SawRemoval } else { Path::HeardRemoval });
        }

        let Base { history, timing, nodes, .. } = &mut self.base;
        history.catch_ups.after_step(at, machine)?;
        history.check_members(at, &status, machine.members(), machine.outdated_followers().next())?;
        if status.role == Role::Leader && history.leader() == Some(at.node) {
            let members = Configuration::of_members(machine.members());
            let is_stable =
                !members.is_joint() && members == Configuration::of_members(&machine.applied_members());
            let voters = nodes.iter().copied().filter(|node| members.has_voter(*node));
            if is_stable {
                timing.on_voters(at.now, status.term, voters.collect());
            } else if members.is_joint() {
                timing.on_joint_voters(voters);
            } else {
                timing.on_voters_changing();
            }
        }
        // A follower may hold a change that its leader has reversed in a later entry.
        if Configuration::of_members(machine.members()).is_joint() {
            timing.on_voters_changing();
            if status.leader.is_none() {
                crate::Corner::JointWithoutLeader.reach();
            }
        }
        timing.on_writes(at.now, machine.application().total);
        timing.after_step(at, Observation::of(machine))?;
        if status.role != Role::Leader {
            return Ok(());
        }
        self.leader = Some(at.node);
        if self.members != machine.members() {
            self.on_new_members(machine.members());
        }
        Ok(())
    }

    fn check_liveness(&mut self, _: Instant, machines: &[(NodeId, &Machine)], _: &mut Context) -> Liveness {
        let ids: Vec<_> = machines.iter().map(|(id, _)| *id).collect();
        if !self.base.history.can_elect(&ids) {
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
        let pending = self.base.tags.len();
        let is_behind =
            leader.status().commit < leader.status().last || leader.applied() < leader.status().commit;
        if is_joint || behind + pending > 0 || is_behind {
            return Ok(Some(format!(
                "joint: {is_joint}, {behind} members behind, {pending} pending requests"
            )));
        }
        if let Some(node) = removals::uninformed(machines, leader) {
            return Ok(Some(format!("{node} can reach a member, and has not learned of its removal")));
        }
        ensure(total >= self.counter.min_total(), "an acknowledged increment is never lost", || {
            format!("the counter is at {total}, the clients know of {}", self.counter.min_total())
        })?;
        Ok(None)
    }

    fn view(&self, node: NodeId, machine: &Machine) -> NodeView {
        self.base
            .history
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
        let pending = self.base.tags.iter().map(|(ticket, tag)| (ticket, self.changes.get(tag).ok_or(tag)));
        (&self.base.history, &self.counter, &self.removals, Vec::from_iter(pending)).hash(hasher);
    }
}

impl ExploredWorkload<Machine> for Checked<Operators> {
    const IGNORED_FIELDS: &'static [&'static str] = &[
        "incarnation",
        "foreign",
        "counters",
        "backlog",
        "stalls",
        "timeout_micros",
        "next_peer",
        "rng",
        "round_trip_micros",
        "stored_commit",
    ];

    fn explored() -> Self {
        Self(Operators { is_explored: true, ..Operators::new(0, Leases::default()).0 })
    }

    fn with_pre_vote(self) -> Self {
        Self(Operators { has_pre_vote: true, ..self.0 })
    }

    fn submit(&mut self, kind: RequestKind, _: u64, node: NodeId, context: &mut Context) -> bool {
        let first = &self.0.first_voters;
        let new = self.0.base.nodes.get(first.len()).copied();
        let other = first.iter().copied().find(|voter| *voter != node);
        let change = match kind {
            RequestKind::Write | RequestKind::Read => {
                self.0.count(node, kind == RequestKind::Write, context);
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
                let next = NodeId::new(node.get() % self.0.base.nodes.len() as u64 + 1);
                context.call(node, move |machine, now| _ = machine.transfer_leadership(now, next));
                return true;
            }
            RequestKind::Snapshot | RequestKind::Other(_) => None,
            RequestKind::Join => new.map(MembershipChange::AddLearner),
            RequestKind::Promote => new.map(MembershipChange::AddVoter),
            RequestKind::Remove => other.map(MembershipChange::RemoveVoter),
        };
        change.map(|change| self.0.change(node, change, context)).is_some()
    }

    fn is_obsolete(machine: &Machine, message: &Message<'_, CounterCommand>) -> bool {
        match message {
            Message::Raft(message) => is_obsolete(&machine.status(), message),
            Message::Forward { .. } | Message::Flush { .. } | Message::FlushReply { .. } => false,
        }
    }
}
