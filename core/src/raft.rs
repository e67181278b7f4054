//! Raft: consensus on a log of commands.
//!
//! The papers are D. Ongaro, J. Ousterhout, *In Search of an Understandable Consensus Algorithm*, USENIX ATC
//! 2014 ("Raft"), and D. Ongaro, *Consensus: Bridging Theory and Practice*, Stanford 2014 ("thesis").
//! Comments name their sections.
//!
//! **Guarantees.** All nodes apply the same commands in the same order. A node applies a command only after
//! it is durable on a majority and on the node itself, so no crash revokes it. Reads are linearizable: a read
//! sees every command that any node had applied when the read was requested.
//!
//! **Assumes.** Nodes fail by crashing, and restart with their durable records. Messages may be lost,
//! duplicated, reordered or delayed. Timeouts affect progress, never safety, unless reads use
//! [leases](Config::lease_drift_percent). A node that lost its disk returns under a new ID. Byzantine faults
//! are not tolerated.
//!
//! ```text
//!             election            majority of            majority
//!             timeout             pre-votes              of votes
//!  Follower ----------> PreCandidate ------> Candidate --------------> Leader
//!     ^                      |                   |                       |
//!     +----------------------+-------------------+-----------------------+
//!         message from the leader of the term,       a later term, or the
//!         or with a later term                       leader cannot commit
//! ```
//!
//! **How it works.** Requests and inputs only change the state. [`poll`](Machine::poll) derives the next
//! output from that state: first records to save, then messages, then events. Outputs are never queued, so
//! they are never outdated, and a slow driver costs no memory. Every majority decision goes through
//! [`Quorum`].
//!
//! The source follows the papers:
//!
//! | module | subject | section |
//! |--|--|--|
//! | `election` | terms, votes and pre-votes | Raft 5.1, 5.2, 5.4.1; thesis 9.6 |
//! | `replication`, `heartbeat` | log replication | Raft 5.3 |
//! | `commit` | the commit index | Raft 5.3, 5.4.2 |
//! | `membership` | membership changes | Raft 6; thesis 4 |
//! | `compaction`, `state`, `snapshot` | log compaction and snapshot transfer | Raft 7 |
//! | `read`, `lease` | linearizable reads | Raft 8; thesis 6.4 |
//! | `transfer` | leadership transfer | thesis 3.10 |
//! | `stall` | a leader that cannot commit | thesis 6.2 |
//!
//! These modules go beyond the papers:
//!
//! | module | subject |
//! |--|--|
//! | `restore` | restart from stored records |
//! | `timing` | timeouts that adapt to the network and the disk |
//! | `placeholder` | elections with a full log |
//! | `retention`, `older` | a log that is larger than memory |
//! | `refill` | a node that has lost the state of its application |
//! | `removal` | a node that has left the cluster |
//! | `divergence` | a leader that contradicts a committed entry |
//! | `width` | IDs, terms and indexes with fewer than 64 bits |

mod commit;
mod compaction;
mod config;
mod confirmation;
mod divergence;
mod durable_machine;
mod election;
mod heartbeat;
mod lease;
mod log;
mod member;
mod membership;
mod message;
mod older;
pub(crate) mod output;
mod pacing;
mod placeholder;
mod progress;
mod read;
mod record;
mod refill;
mod removal;
mod replication;
mod request;
mod restore;
mod retention;
mod role;
mod snapshot;
mod stall;
mod state;
mod steering;
mod timing;
mod transfer;
mod width;

pub use crate::machine::group::{Member, MemberRole, Stall, WantedMember, WantedRole};
pub use config::{CommitPropagation, Config};
pub use lease::MAX_CLOCK_ERROR;
pub(crate) use member::TooManyMembers;
pub use member::{ChangeRefusal, LoggedChange, MembershipChange};
#[doc(hidden)]
pub use message::Campaign;
pub use message::{Content, Entry, Message, Round};
#[doc(hidden)]
pub use older::Span;
pub use output::{Event, ReadTicket};
pub use progress::FollowerStatus;
pub(crate) use read::ConfirmedReads;
pub use record::Record;
pub use request::{Reason, Refusal, Request, Ticket};
pub use retention::AbandonedCatchUp;
pub use role::{Role, Status};
pub use state::{NoState, SnapshotState};
pub(crate) use state::{decode_members, encode_members};
pub use steering::ChangeProgress;

use crate::machine::durable::{Epoch, Gated, Ledger};
use crate::machine::quorum::{NodeSet, Quorum};
use crate::{
    Command, Index, Input, Instant, Machine, NodeId, Output, Position, Rng, SnapshotId, Space, SplitPoll,
    Term,
};
use compaction::Recipients;
use divergence::StoredCommit;
use election::{ElectionTimer, PendingReply};
use log::Log;
use read::Reads;
use role::{Candidate, Follower, RoleState, Standing};
use snapshot::{IncomingSnapshot, OutgoingChunk, PendingLoad};
use stall::Stalls;
use state::{LoadedState, UnwrittenSnapshot};
use timing::Timing;

/// One node of a Raft cluster, with commands of type `C`.
///
/// The application keeps its own state, of type `A`, and [applies](Event::apply_to) the events to it. The log
/// has a limit, so the application passes a copy of that state to [`Request::Compact`] whenever
/// [`is_compaction_due`](Self::is_compaction_due). `core/examples/raft.rs` does that on three nodes.
///
/// ```
/// use quorate::raft::{Config, Request, Role};
/// use quorate::{Input, Instant, Machine, NodeId, Output, Raft, fixed_space};
///
/// type Space = fixed_space! { nodes: 1, log_entries: 16 };
///
/// // A single node elects itself once its vote is durable.
/// let id = NodeId::new(1);
/// let mut raft = Raft::<u32, Space, Vec<u32>>::new(Config::new(id, &[id]), 7, Instant::default())?;
/// let now = raft.deadline().unwrap();
/// raft.handle(now, Input::Wake);
/// let mut committed = Vec::new();
/// raft.request(now, Request::Propose(42)).unwrap_err(); // refused: not the leader yet
/// while let Some(output) = raft.poll() {
///     match output {
///         Output::Save(write) => {
///             let receipt = write.commit(|_record| Ok::<_, ()>(())).unwrap();
///             raft.handle(now, Input::Saved(receipt));
///         }
///         Output::Send { .. } => unreachable!("there are no peers"),
///         Output::Snapshot(_) => unreachable!("this log is never compacted"),
///         Output::Event(event) => event.apply_to(&mut committed, |all, _, command| all.push(*command)),
///     }
///     if raft.status().role == Role::Leader && raft.status().last.get() == 1 {
///         raft.request(now, Request::Propose(42)).unwrap();
///     }
/// }
/// assert_eq!(committed, [42]);
/// # Ok::<(), quorate::RestoreError>(())
/// ```
#[derive(Debug)]
// Small fields come first: a chip reaches only the first kilobytes of a struct with a single instruction.
#[repr(C)]
pub struct Raft<C: Command, S: Space, A = NoState> {
    config: Config<S>,
    /// The peer index of this node: its position in `members`.
    me: usize,
    quorum: Quorum,
    /// Peers to which a leader sends the log.
    replicas: NodeSet,
    /// Index of the last membership change in the log, or the start of the log if there is none.
    last_change: Index,
    rng: Rng,
    now: Instant,

    // Persistent state (Raft, figure 2), and how much of it is durable.
    ledger: Ledger,
    term: Term,
    vote: Option<NodeId>,
    /// The current term and vote are durable once this epoch is.
    hard_state_epoch: Epoch,
    /// The epoch of the latest checkpoint. Once that checkpoint is durable, the store deletes obsolete
    /// snapshots.
    checkpoint_epoch: Epoch,
    unsaved: UnsavedRecords,
    snapshot: Option<SnapshotId>,
    stored_commit: StoredCommit,

    // Volatile state.
    commit_index: Index,
    last_applied: Index,
    state: RoleState<S>,
    election_timer: ElectionTimer,
    timing: Timing,
    stalls: Stalls,
    /// This node has postponed its own election for a pre-candidate since it last had a leader.
    has_yielded: bool,
    /// This node has refused a candidate whose log is outdated. A new leader or an election timeout clears
    /// the flag.
    blocks_candidate: bool,
    standing: Standing,
    recipients: Recipients,
    /// This node refuses leadership transfers until this time.
    resigned_until: Instant,
    /// This node has promised not to vote or campaign until this time. The lease of a leader may depend on
    /// the promise.
    promised_until: S::HeapOnly<Instant>,
    /// The commit index in the latest heartbeat or rejected append. It may lie beyond the end of the log.
    leader_commit: S::HeapOnly<Index>,
    /// The time at which a leader sends its next heartbeats, or a follower or candidate repeats its requests.
    heartbeat_at: Instant,
    reads: Reads<S>,
    pending_load: Option<PendingLoad>,
    retention: older::IfOnDisk<retention::Retention<S>, S>,

    // Pending outputs: `poll` derives messages from the state, and these fields limit its search.
    pending_replies: S::PeerList<Option<Gated<PendingReply>>>,
    /// Peers that may need a message.
    peers_due: NodeSet,
    /// Peers whose next message waits for a durable write.
    peers_gated: NodeSet,
    /// Where the round-robin search for the next recipient starts.
    next_peer: usize,
    /// The role, the term or the leader has changed since the last [`Event::Status`].
    status_due: bool,
    counters: Counters,

    // Large fields.
    /// The nodes that this node knows. A *peer index*, as in a [`NodeSet`], is a position in this list.
    members: S::PeerList<Member>,
    /// The members at the start of the log. The list is empty until the snapshot is loaded, and always empty
    /// without [`Space::MEMBERSHIP_CHANGES`].
    base_members: S::PeerList<Member>,
    incoming: Option<IncomingSnapshot<S>>,
    outgoing: Option<OutgoingChunk<S>>,
    log: Log<C, S>,
    unwritten_snapshot: Option<UnwrittenSnapshot<S, A>>,
    loaded_state: Option<LoadedState<A>>,
}

/// Records to save besides new entries.
#[derive(Debug, Default)]
struct UnsavedRecords {
    hard_state: bool,
    checkpoint: bool,
    commit: bool,
    /// The stored log has to be cut after this entry, by a record without entries.
    withdrawn_after: Option<Index>,
}

/// Counters of ignored input.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Counters {
    /// Messages from nodes outside the cluster.
    pub unknown_senders: u64,
    /// Messages that no correct peer sends.
    pub invalid_messages: u64,
    /// Rejections of entries that the same peer had acknowledged as durable. Delayed messages can cause a
    /// few. Many mean that the peer has lost its disk: replace it with a new node.
    pub match_regressions: u64,
    /// Received snapshots whose bytes did not match their digest. Each was requested again. Many mean that
    /// the storage of the leader or of this node alters bytes.
    pub damaged_snapshots: u64,
    /// Receipts that belong to another machine, or to an earlier incarnation of this one.
    pub foreign_receipts: u64,
}

impl<C: Command, S: Space, A: SnapshotState> Raft<C, S, A> {
    /// The role of this node and the progress of its log.
    #[cfg_attr(target_pointer_width = "32", inline(always))]
    pub fn status(&self) -> Status {
        Status {
            id: self.config.id,
            role: self.role(),
            term: self.term,
            leader: self.leader().and_then(|peer_index| self.peer_id(peer_index)),
            commit: self.commit_index,
            applied: self.last_applied,
            last: self.log.last().index,
            is_removed: self.is_removed(),
        }
    }

    /// Counters of ignored input since the start of this node.
    pub const fn counters(&self) -> Counters {
        Counters { foreign_receipts: self.ledger.foreign(), ..self.counters }
    }

    /// Number of entries in the window of the log, and their total size in bytes.
    pub fn window_usage(&self) -> (usize, u64) {
        (self.log.len(), self.log.size_bytes())
    }

    /// Number of entries after the snapshot and up to `index`, and their total size in bytes.
    pub(crate) fn log_usage_to(&self, index: Index) -> (usize, u64) {
        let snapshot_index = self.compacted().index;
        (index.since(snapshot_index) as usize, self.log.bytes_between(snapshot_index, index))
    }

    /// The number that identifies this run of the machine.
    pub(crate) const fn incarnation(&self) -> u64 {
        self.ledger.incarnation()
    }

    /// The settings of this node. `voters` lists the initial voters, and [`members`](Self::members) the
    /// current ones.
    pub const fn config(&self) -> &Config<S> {
        &self.config
    }

    /// The snapshot that precedes the log.
    pub const fn snapshot(&self) -> Option<SnapshotId> {
        self.snapshot
    }

    /// The last entry that was delivered as committed.
    pub fn applied(&self) -> Position {
        let term = self.log.term_at(self.last_applied);
        assert!(term.is_some(), "the last applied entry is in the log or precedes it");
        Position { term: term.unwrap_or_default(), index: self.last_applied }
    }

    /// The commands in the window that are not applied yet, newest first.
    pub(crate) fn unapplied(&self) -> impl Iterator<Item = &C> {
        core::iter::successors(Some(self.log.last().index), |index| index.prev())
            .take_while(|index| *index > self.last_applied)
            .map_while(|index| self.log.entry(index))
            .filter_map(|entry| match &entry.content {
                Content::Command(command) => Some(command),
                Content::Noop | Content::Placeholder | Content::Membership(_) | Content::LeaveJoint => None,
            })
    }

    /// Appends a command to the log, if this node is the leader.
    ///
    /// # Errors
    /// The command and the reason for the refusal.
    pub fn propose(&mut self, now: Instant, command: C) -> Result<Position, (C, Reason)> {
        self.advance_clock(now);
        if !matches!(self.state, RoleState::Leader(_)) {
            let is_waiting = self.awaits_stored_snapshot() && !self.knows_removal();
            return Err((command, if is_waiting { Reason::SnapshotPending } else { self.not_leader() }));
        }

        self.append_command(command)
    }

    /// The reason why this node refuses a request that needs a leader.
    fn not_leader(&self) -> Reason {
        if self.knows_removal() {
            return Reason::Removed;
        }
        Reason::NotLeader(self.leader().and_then(|peer| self.peer_id(peer)))
    }

    /// Index of the last entry that [`Event::Committed`] or a snapshot delivered.
    pub(crate) const fn last_applied(&self) -> Index {
        self.last_applied
    }

    /// The entry at `index`, if it is in memory.
    pub(crate) fn entry(&self, index: Index) -> Option<&Entry<C>> {
        self.log.entry(index).or_else(|| self.log.older_entry(index))
    }

    pub(crate) const fn last_entry(&self) -> Position {
        self.log.last()
    }

    pub(crate) fn contains(&self, entry: Position) -> bool {
        self.log.contains(entry)
    }

    /// On a leader, the index of the first entry of its term. All entries that earlier leaders committed
    /// precede this index.
    pub(crate) const fn leader_first_index(&self) -> Option<Index> {
        match &self.state {
            RoleState::Leader(leader) => Some(leader.first_index),
            RoleState::Follower(_) | RoleState::Candidate(_) => None,
        }
    }

    fn role(&self) -> Role {
        match &self.state {
            RoleState::Follower(_) => Role::Follower,
            RoleState::Candidate(Candidate { campaign: Campaign::PreVote, .. }) => Role::PreCandidate,
            RoleState::Candidate(_) => Role::Candidate,
            RoleState::Leader(_) => Role::Leader,
        }
    }

    fn leader(&self) -> Option<usize> {
        match &self.state {
            RoleState::Follower(follower) => follower.leader,
            RoleState::Candidate(_) => None,
            RoleState::Leader(_) => Some(self.me),
        }
    }

    fn peer_id(&self, peer_index: usize) -> Option<NodeId> {
        self.members.get(peer_index).map(|peer| peer.id)
    }

    fn peer_index(&self, node: NodeId) -> Option<usize> {
        self.members.iter().position(|peer| peer.id == node)
    }

    /// The peer index of the sender of a message.
    ///
    /// If members can change, an unknown sender becomes a peer. It may be a leader that joined the cluster in
    /// entries which this node has not received yet.
    fn sender_index(&mut self, node: NodeId) -> Option<usize> {
        match self.peer_index(node) {
            None if S::MEMBERSHIP_CHANGES => self.add_peer(node),
            known => known,
        }
    }

    /// The other nodes to which a leader sends the log.
    fn other_peers(&self) -> NodeSet {
        let mut others = self.replicas;
        others.remove(self.me);
        others
    }

    /// The other nodes whose votes count.
    fn other_voters(&self) -> NodeSet {
        let mut others = self.quorum.all_voters();
        others.remove(self.me);
        others
    }

    /// Advances `self.now`, which never goes back even if the driver's clock does.
    #[cfg_attr(target_pointer_width = "32", inline(never))]
    fn advance_clock(&mut self, now: Instant) {
        self.now = self.now.max(now);
    }

    /// Schedules a record with the new term and vote.
    fn stage_hard_state(&mut self) {
        self.unsaved.hard_state = true;
        self.hard_state_epoch = self.ledger.stage();
    }

    /// Dispatches a message from the peer with the index `from`, unless its term is stale or this node has
    /// diverged or is removed.
    fn on_message(&mut self, from: usize, message: Message<'_, C>) {
        // Rule raft.diverged.apart: A node that has diverged accepts no entries from the other history, and
        // grants it no vote. Neither does a removed node.
        if self.standing != Standing::Active {
            return;
        }
        if self.reject_by_term(from, &message) {
            return;
        }

        match message {
            Message::RequestVote { term, last_log, campaign } => {
                self.on_request_vote(from, term, last_log, campaign)
            }
            Message::RequestVoteReply { term, granted, pre_vote } => {
                self.on_request_vote_reply(from, term, granted, pre_vote)
            }
            Message::AppendEntries { prev_log, entries, leader_commit, round, reply_now, .. } => {
                if self.accept_leader(from, round) {
                    self.on_append_entries(from, prev_log, entries, leader_commit, round, reply_now);
                }
            }
            Message::AppendEntriesReply { matched, round, .. } => {
                self.on_append_entries_reply(from, matched, round)
            }
            Message::AppendEntriesConflict { prev_index, hint, round, .. } => {
                self.on_append_entries_conflict(from, prev_index, hint, round)
            }
            Message::Heartbeat { matched, leader_commit, round, sent_at, round_trip_micros, .. } => {
                self.on_heartbeat(from, matched, leader_commit, round, sent_at, round_trip_micros)
            }
            Message::HeartbeatReply { round, sent_at, sync_micros, promise_micros, .. } => {
                self.on_promise(from, round, promise_micros);
                self.on_heartbeat_reply(from, round, sent_at, sync_micros)
            }
            Message::HigherTerm { .. } | Message::CheckMembership => {}
            Message::Removed { node, committed } => self.on_removed(node, committed),
            Message::InstallSnapshot { round, snapshot, offset, bytes, .. } => {
                if self.accept_leader(from, round) {
                    self.on_install_snapshot(snapshot, offset, bytes);
                    self.peers_due.insert(from);
                }
            }
            Message::InstallSnapshotReply { round, snapshot, offset, .. } => {
                self.on_install_snapshot_reply(from, snapshot, offset, round)
            }
            Message::ReadIndex { id, .. } if S::READS => self.on_read_index(from, id),
            Message::ReadIndexReply { id, index, .. } if S::READS => {
                self.on_read_index_reply(from, id, index)
            }
            Message::TimeoutNow { last, .. } if S::LEADERSHIP_TRANSFER => self.on_timeout_now(from, last),
            Message::RequestSnapshot { applied, round, .. } if S::IS_ON_HEAP => {
                self.on_request_snapshot(from, applied, round)
            }
            // Messages of disabled features are ignored.
            Message::ReadIndex { .. }
            | Message::ReadIndexReply { .. }
            | Message::TimeoutNow { .. }
            | Message::RequestSnapshot { .. } => {}
        }
    }

    /// Runs when a write has become durable. Releases the messages that waited for it, and lets a follower
    /// acknowledge entries, a candidate count its own vote, or a leader commit.
    fn on_saved(&mut self) {
        if S::ADAPTIVE_TIMING {
            self.timing.on_receipt(&self.ledger, self.now);
        }

        self.peers_due = self.peers_due.union(self.peers_gated);
        self.peers_gated = NodeSet::EMPTY;
        let has_new_durable_entries = self.log.advance_durable(&self.ledger);
        self.on_chunk_durable();

        match &self.state {
            RoleState::Follower(Follower { leader: Some(leader), .. }) => self.peers_due.insert(*leader),
            RoleState::Follower(_) => self.status_due |= self.is_removed(),
            RoleState::Candidate(_) => self.count_own_vote(),
            RoleState::Leader(_) if has_new_durable_entries => self.advance_commit(self.log.durable()),
            RoleState::Leader(_) => {}
        }
    }

    #[cfg_attr(target_pointer_width = "64", inline(always))]
    fn assert_invariants(&self) {
        let base = self.log.base().index;
        let last = self.log.last().index;

        assert!(
            base <= self.last_applied
                || self.pending_load.is_some()
                || self.compacted().index <= self.last_applied,
            "a snapshot covers only applied entries"
        );
        assert!(self.last_applied <= self.commit_index, "only committed entries are applied");
        assert!(self.commit_index <= last, "the commit index is within the log");
        assert!(self.last_applied <= self.log.durable(), "only durable entries are applied");
        assert!(self.log.durable() <= self.log.saved(), "only saved entries are durable");
        assert!(self.log.saved() <= last, "the saved index is within the log");
        assert!(self.log.last().term <= self.term, "no entry has a later term than the node");
    }
}

impl<C: Command, S: Space, A: SnapshotState> Machine for Raft<C, S, A> {
    type Request = Request<C, A>;
    type Ticket = Ticket;
    type Refusal = Refusal<C, A>;
    type Message<'a> = Message<'a, C>;
    type Record<'a> = Record<'a, C>;
    type Event<'a> = Event<'a, C, A>;

    fn request(&mut self, now: Instant, request: Request<C, A>) -> Result<Ticket, Refusal<C, A>> {
        let ticket = match request {
            Request::Propose(command) => {
                let position = self
                    .propose(now, command)
                    .map_err(|(command, reason)| Refusal { request: Request::Propose(command), reason })?;
                Ticket::Proposed(position)
            }
            Request::Read | Request::Compact { .. } if self.knows_removal() => {
                return Err(Refusal { request, reason: Reason::Removed });
            }
            Request::Read if !S::READS => return Err(Refusal { request, reason: Reason::Unsupported }),
            Request::Read => Ticket::Read(self.request_read_index(now)),
            Request::Compact { last_included, state } => {
                if let Err(reason) = self.admit_state(last_included, &state) {
                    return Err(Refusal { request: Request::Compact { last_included, state }, reason });
                }
                self.begin_snapshot(last_included, state);
                Ticket::Compacting
            }
            Request::ChangeMembership(change) => {
                let position =
                    self.change_membership(now, change).map_err(|reason| Refusal { request, reason })?;
                Ticket::Proposed(position)
            }
        };

        self.assert_invariants();
        Ok(ticket)
    }

    fn handle(&mut self, now: Instant, input: Input<Message<'_, C>>) {
        self.advance_clock(now);

        match input {
            // Rule raft.width.message: A node drops a message with an ID, term or index that exceeds its
            // width.
            Input::Message { from, ref message } if !width::message_fits::<C, S>(from, message) => {
                self.counters.invalid_messages += 1
            }
            Input::Message { from, message } => match self.sender_index(from) {
                Some(peer_index) if peer_index != self.me => self.on_message(peer_index, message),
                Some(_) | None => self.counters.unknown_senders += 1,
            },
            Input::Saved(receipt) => {
                if self.ledger.accept(receipt) {
                    self.on_saved();
                }
            }
            Input::Wake => self.on_wake(),
        }

        self.assert_invariants();
    }

    fn poll(&mut self) -> Option<Output<Message<'_, C>, Record<'_, C>, Event<'_, C, A>>> {
        let plan = self.plan_output()?;
        Some(self.build_output(plan))
    }

    fn deadline(&self) -> Option<Instant> {
        Some(self.next_deadline())
    }
}
