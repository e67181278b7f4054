//! Clients of Raft: proposals and reads on any node, and snapshots of a small state.

use super::History;
use super::applied_history::AppliedHistory;
use super::explored::explored_config;
use super::liveness::LivenessPhase;
use super::promises::Promises;
use super::rounds::ReadRounds;
use super::timers::Timers;
use crate::checks::raft::{Observation, TimingChecker};
use crate::checks::replicated::random_elections;
use crate::checks::settings::{SettingsOf, wrong_lists};
use quorate::raft::{
    CommitPropagation, Config, Event, Message, ReadTicket, Reason, Record, Request, Role, Ticket,
};
use quorate::space::Heap;
use quorate::{DurableMachine, Index, Instant, NodeId, Position, Raft, Rng};
use quorate_sim::{
    At, BrokenInvariant, Check, Coverage, Health, Leases, NodeView, SubmitResult, Workload, WorkloadContext,
    ensure, node_index,
};
use std::collections::VecDeque;
use std::time::Duration;

/// Raft with a small window, so that runs reach its limits. Its members are fixed, as on a chip.
pub type Machine = Raft<u64, Heap<16, 64, 48, 64, false>, Vec<u8>>;

quorate_sim::paths! {
    /// Rare paths that many seeds must reach together.
    pub enum Path {
        /// The leader changed.
        LeaderChanged = "raft: leader changed",
        /// A leader without a quorum stepped down.
        SteppedDown = "raft: leader stepped down",
        /// A follower truncated its log to match the leader's.
        Truncated = "raft: log truncated",
        /// A follower rejected an append.
        Rejected = "raft: append rejected",
        /// A leader learned that its term is over.
        Stale = "raft: leader of an old term rejected",
        /// A leader committed entries of an earlier leader.
        InheritedCommit = "raft: inherited entries committed",
        /// Another entry replaced a proposal.
        ProposalLost = "raft: proposal overwritten",
        /// The window of a leader was full.
        WindowFull = "raft: window full",
        /// A follower refused a proposal.
        NotLeader = "raft: proposal refused by a follower",
        /// A follower served a read.
        FollowerRead = "raft: read served by a follower",
        /// A lease confirmed a read.
        LeaseRead = "raft: read confirmed by a lease",
        /// A round of heartbeats left out a follower, and confirmed a read.
        QuorumRead = "raft: read confirmed without asking all followers",
        /// A log was compacted.
        Compacted = "raft: log compacted",
        /// A follower installed the snapshot of a leader.
        Installed = "raft: snapshot installed",
        /// A node restored its state from a snapshot.
        RestoredSnapshot = "raft: restored from a snapshot",
        /// A follower restarted during a snapshot transfer, which then resumed.
        Resumed = "raft: snapshot resumed",
    }
}

/// Timer for client requests.
const CLIENT_TIMER: u64 = 0;
/// Timer for snapshots.
pub(super) const COMPACTION_TIMER: u64 = 1;

/// Pending requests of a node.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct PendingRequests {
    pub(super) proposals: VecDeque<(Position, u64)>,
    pub(super) reads: VecDeque<(ReadTicket, Index)>,
    pub(super) role: Option<Role>,
    /// True if the node has received a snapshot chunk since its start.
    has_chunk: bool,
    /// True if the window is so full that the node needs a snapshot, however few entries it has applied.
    pub(super) is_full: bool,
}

/// Clients that send unique proposals and reads. They also request snapshots at random, and check the
/// invariants of [`History`].
#[derive(Clone, Debug)]
pub struct Proposals {
    rng: Rng,
    interval_micros: u64,
    /// One in this many steps of the clients transfers the leadership, and one makes a node resign.
    transfer_odds: u64,
    pub(super) snapshot_every: u64,
    /// The settings are those of a search.
    pub(super) is_explored: bool,
    /// A search uses pre-vote and check-quorum.
    pub(super) has_pre_vote: bool,
    pub(super) history: History,
    pub(super) applied: AppliedHistory,
    pub(super) rounds: ReadRounds,
    pub(super) leases: Leases,
    promises: Promises,
    timers: Timers,
    pub(super) timing: TimingChecker,
    /// Number of proposals that their nodes have applied.
    pub(super) completed: u64,
    pub(super) nodes: Vec<NodeId>,
    pub(super) pending: Vec<PendingRequests>,
    last_payload: u64,
    pub(super) liveness: Option<LivenessPhase>,
    coverage: Coverage,
}

impl Proposals {
    /// The workload of a seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed ^ 0x0BAF_F1ED);
        Self {
            interval_micros: 1_000 + rng.below(40_000),
            transfer_odds: [200, 20_000][(seed % 2) as usize],
            snapshot_every: 4 + rng.below(20),
            rng,
            is_explored: false,
            has_pre_vote: false,
            history: History::default(),
            applied: AppliedHistory::default(),
            rounds: ReadRounds::default(),
            leases: Leases::default(),
            promises: Promises::default(),
            timers: Timers::default(),
            timing: TimingChecker::default(),
            completed: 0,
            nodes: Vec::new(),
            pending: Vec::new(),
            last_payload: 0,
            liveness: None,
            coverage: Coverage::of(Path::NAMES),
        }
    }

    /// A workload without clients, for scripts. The script requests snapshots itself. A message carries one
    /// entry, so that a script can hold each entry.
    #[must_use]
    pub fn scripted() -> Self {
        Self { snapshot_every: u64::MAX, ..Self::new(0) }
    }

    /// The request that compacts the log of a node up to its last applied entry.
    #[must_use]
    pub fn compaction(&self, node: NodeId) -> Request<u64, Vec<u8>> {
        self.applied.compaction(self.applied.applied(node))
    }

    /// The history of all records and messages.
    #[must_use]
    pub const fn history(&self) -> &History {
        &self.history
    }

    /// Number of pending requests of a node.
    #[must_use]
    pub fn pending(&self, node: NodeId) -> usize {
        self.count_pending(std::iter::once(node))
    }

    /// The commands that any node applied, in order.
    pub fn applied_commands(&self) -> impl Iterator<Item = u64> {
        self.applied.commands()
    }

    pub(crate) fn with_leases(self, leases: Leases) -> Self {
        Self { leases, ..self }
    }

    pub(super) fn hit(&mut self, path: Path) {
        self.coverage.hit(path as usize);
    }

    pub(super) fn propose(&mut self, node: NodeId, context: &mut WorkloadContext<Machine>) -> u64 {
        self.last_payload += 1;
        context.submit(node, self.last_payload, Request::Propose(self.last_payload));
        self.last_payload
    }

    fn any_node(&self, context: &mut WorkloadContext<Machine>) -> NodeId {
        self.nodes[context.rng.below(self.nodes.len() as u64) as usize]
    }

    /// Number of pending requests of these nodes.
    pub(super) fn count_pending(&self, nodes: impl Iterator<Item = NodeId>) -> usize {
        nodes
            .map(|node| &self.pending[node_index(node)])
            .map(|owed| owed.proposals.len() + owed.reads.len())
            .sum()
    }
}

impl Workload<Machine> for Proposals {
    fn settings(&self, node: NodeId, nodes: &[NodeId]) -> <Machine as DurableMachine>::Settings {
        // All nodes need equal settings, so each draws them from a copy of the same generator.
        let mut rng = self.rng.clone();
        let mut config = Config::new(node, nodes);
        if self.is_explored {
            // One entry a message.
            return Config { append_bytes: 8, ..explored_config(config, self.has_pre_vote) };
        }
        if self.snapshot_every == u64::MAX {
            config.append_bytes = 16;
            return config;
        }
        if rng.below(2) == 0 {
            config.append_bytes = 48 + rng.below(200) as usize;
            config.inflight_bytes = 100 + rng.below(1_000);
            config.record_bytes = config.append_bytes + rng.below(100) as usize;
            config.window_bytes = 600 + rng.below(2_000);
        }
        if rng.below(2) == 0 {
            config.commit_propagation = CommitPropagation::Piggybacked;
        }
        config.trailing_entries = [0, 0, 3, 16][rng.below(4) as usize];
        config.lease_drift_percent = self.leases.of(node.get());
        random_elections(config, &mut rng)
    }

    fn on_start(&mut self, nodes: &[NodeId]) {
        self.nodes = nodes.to_vec();
        self.history = History::of(nodes);
        // Several chunks.
        self.applied = AppliedHistory::of(nodes.len(), if self.is_explored { 64 } else { 200 });
        (self.rounds, self.timers) = (ReadRounds::of(nodes.len()), Timers::of(nodes.len()));
        self.pending.resize_with(nodes.len(), PendingRequests::default);
    }

    fn on_clients_start(&mut self, context: &mut WorkloadContext<Machine>) {
        context.set_timer(Duration::from_millis(100), CLIENT_TIMER);
        context.set_timer(Duration::from_millis(200), COMPACTION_TIMER);
        let configs: Vec<_> = self.nodes.iter().map(|&node| self.settings(node, &self.nodes)).collect();
        self.timing.start(&configs, &self.nodes, Duration::ZERO);
    }

    fn on_health(&mut self, health: &Health) {
        self.timing.on_health(health);
    }

    fn on_timer(&mut self, now: Instant, timer: u64, context: &mut WorkloadContext<Machine>) -> Check {
        if timer == COMPACTION_TIMER {
            self.compact(context);
            return Ok(());
        }
        if self.liveness.is_some() {
            return Ok(());
        }
        let next = Duration::from_micros(context.rng.below(2 * self.interval_micros));
        context.set_timer(next, CLIENT_TIMER);
        let any = self.any_node(context);
        let leader = self.history.leader().unwrap_or(any);
        let call = context.rng.below(self.transfer_odds);
        if call < 2 {
            self.timing.on_transfer_requested(now);
        }
        match call {
            0 => context.call(leader, move |raft, now| _ = raft.transfer_leadership(now, any)),
            1 => context.call(any, Machine::resign),
            _ => {}
        }
        match context.rng.below(8) {
            0..3 => context.submit(any, 0, Request::Read),
            3 => _ = self.propose(any, context),
            _ => (0..=context.rng.below(6)).for_each(|_| _ = self.propose(leader, context)),
        }
        Ok(())
    }

    fn on_submitted(
        &mut self,
        at: At,
        payload: u64,
        answer: SubmitResult<Machine>,
        _: &mut WorkloadContext<Machine>,
    ) -> Check {
        match answer {
            SubmitResult::Accepted(Ticket::Proposed(position)) => {
                self.pending[node_index(at.node)].proposals.push_back((position, payload));
            }
            SubmitResult::Accepted(Ticket::Read(ticket)) => {
                self.rounds.on_read(at, ticket);
                let committed = self.history.committed();
                self.pending[node_index(at.node)].reads.push_back((ticket, committed));
            }
            SubmitResult::Accepted(Ticket::Compacting) | SubmitResult::Unreachable => {}
            SubmitResult::Refused(refusal) => match refusal.reason {
                Reason::LogFull => self.hit(Path::WindowFull),
                Reason::NotLeader(_) => self.hit(Path::NotLeader),
                Reason::TooLarge { .. }
                | Reason::Encoding(_)
                | Reason::StateEncoding(_)
                | Reason::SnapshotPending
                | Reason::NotCompactable
                | Reason::Unsupported
                | Reason::Exhausted
                | Reason::FollowerCatchingUp
                | Reason::LeadershipTransfer
                | Reason::Membership(_) => {}
                _ => unreachable!("this check does not know that reason"),
            },
        }
        Ok(())
    }

    fn on_sent(&mut self, at: At, to: NodeId, message: &Message<'_, u64>) -> Check {
        let leaders = self.history.leader_count();
        match message {
            Message::AppendEntriesConflict { .. } => self.hit(Path::Rejected),
            Message::HigherTerm { .. } => self.hit(Path::Stale),
            Message::InstallSnapshotReply { offset, .. }
                if *offset > 0 && !self.pending[node_index(at.node)].has_chunk =>
            {
                self.hit(Path::Resumed);
            }
            _ => {}
        }
        self.rounds.on_sent(at, to, message);
        self.promises.on_sent(at, message)?;
        self.timers.on_sent(at, message)?;
        self.history.on_sent(at, to, message)?;
        if self.history.leader_count() > leaders.max(1) {
            self.hit(Path::LeaderChanged);
        }
        Ok(())
    }

    fn on_delivered(&mut self, at: At, from: NodeId, message: &Message<'_, u64>) -> Check {
        self.timers.on_delivered(at, from, message);
        self.promises.on_delivered(at, message, self.rounds.term(at.node));
        Ok(())
    }

    fn on_record(&mut self, at: At, record: &Record<'_, u64>) -> Check {
        if self.history.truncates(at.node, record) {
            self.hit(Path::Truncated);
        }
        match record {
            Record::Checkpoint { .. } | Record::PartialCheckpoint { .. } => self.hit(Path::Compacted),
            Record::SnapshotChunk { .. } => self.pending[node_index(at.node)].has_chunk = true,
            Record::HardState { .. } | Record::Append { .. } => {}
        }
        self.history.on_record(at, record)
    }

    fn on_durable(&mut self, at: At, count: usize) -> Check {
        self.history.on_durable(at, count)
    }

    fn on_event(
        &mut self,
        at: At,
        event: Event<'_, u64, Vec<u8>>,
        context: &mut WorkloadContext<Machine>,
    ) -> Check {
        match &event {
            Event::Committed { .. } => self.on_committed(at, &event, context),
            Event::Readable { through } => self.on_readable(at, *through),
            Event::Status(status) => {
                self.rounds.on_term(at.node, status.term);
                let before = self.pending[node_index(at.node)].role.replace(status.role);
                if before == Some(Role::Leader) && status.role != Role::Leader && status.leader.is_none() {
                    self.hit(Path::SteppedDown);
                }
                Ok(())
            }
            Event::SnapshotLoaded { last_included, state } => {
                self.on_snapshot_loaded(at, *last_included, state)
            }
        }
    }

    fn on_crash(&mut self, at: At, _: &mut WorkloadContext<Machine>) -> Check {
        self.history.on_crash(at)?;
        self.timing.on_crash(at);
        self.applied.crash(at.node);
        self.rounds.on_crash(at.node);
        self.pending[node_index(at.node)] = PendingRequests::default();
        Ok(())
    }

    fn on_restored(&mut self, at: At, machine: &Machine) -> Check {
        self.timers.on_restored(at, machine);
        self.history.on_restored(at, &machine.status())
    }

    fn after_step(&mut self, at: At, machine: &Machine) -> Check {
        let (entries, bytes) = machine.window_usage();
        let limit = machine.config().window_bytes;
        ensure(entries <= 64 && bytes <= limit, "a window does not exceed its limits", || {
            format!("{} holds {entries} entries of {bytes} bytes", at.node)
        })?;

        let is_full = entries > 48 || bytes > limit / 4 * 3;
        self.pending[node_index(at.node)].is_full = is_full;
        if is_full {
            self.timing.on_full_log(at.now);
        }

        let (status, known) = (machine.status(), self.history.committed());
        self.rounds.on_term(at.node, status.term);
        History::check_one_history(at, machine.has_diverged())?;
        self.history.after_step(at, &status)?;
        self.history.check_followers(status.term, machine.followers())?;
        if status.role == Role::Leader && self.history.commits_earlier_term(known, status.term) {
            self.hit(Path::InheritedCommit);
        }
        let counters = machine.counters();
        ensure(counters.invalid_messages == 0, "a correct peer sends no invalid message", || {
            format!("{} has {counters:?}", at.node)
        })?;
        let seen = Observation {
            status,
            timeout: machine.election_timeout(),
            stall: machine.stall(),
            is_transferring: machine.is_transferring(),
        };
        self.timing.on_writes(at.now, self.completed);
        self.timing.after_step(at, seen)?;
        self.timers.after_step(at, machine, self.timing.is_healthy(at, Duration::from_secs(8)))
    }

    fn preferred_victim(&self) -> Option<NodeId> {
        self.history.leader()
    }

    fn take_critical_node(&mut self) -> Option<NodeId> {
        self.history.take_critical_node()
    }

    fn on_heal(&mut self, now: Instant, _: &[NodeId], _: &mut WorkloadContext<Machine>) {
        self.timing.on_clients_stopped();
        self.liveness = Some(LivenessPhase::new(now));
    }

    fn check_liveness(
        &mut self,
        now: Instant,
        machines: &[(NodeId, &Machine)],
        context: &mut WorkloadContext<Machine>,
    ) -> Result<Option<String>, BrokenInvariant> {
        let Some(mut liveness) = self.liveness.take() else { return Ok(None) };
        let missing = liveness.check_liveness(now, machines, self, context);
        self.liveness = Some(liveness);
        missing
    }

    fn coverage(&self) -> Coverage {
        self.coverage.clone()
    }

    fn view(&self, node: NodeId, machine: &Machine) -> NodeView {
        self.history.view(node, &machine.status()).parts("raft", machine)
    }

    fn requests(&self) -> &'static [&'static str] {
        &["write", "read"]
    }

    fn ask(&mut self, node: NodeId, request: &str, context: &mut WorkloadContext<Machine>) {
        if request == "read" {
            context.submit(node, 0, Request::Read);
        } else {
            self.propose(node, context);
        }
    }

    fn wrong_settings(&self, own: &SettingsOf<Machine>, has_snapshot: bool) -> Vec<SettingsOf<Machine>> {
        // The members in a snapshot take the place of the list.
        let refused =
            wrong_lists(own.id, &own.voters).into_iter().filter(|(id, _)| *id != own.id || !has_snapshot);
        refused.map(|(id, voters)| quorate::raft::Config::new(id, &voters)).collect()
    }
}
