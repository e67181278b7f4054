//! Replicated applications: a deterministic state machine on every node, kept identical by Raft.
//!
//! **Guarantees.** All nodes apply the same commands at the same cluster times in the same order. An accepted
//! command takes effect at most once, even if it is retried or the leader changes. The commands of a node
//! take effect in order. Queries are linearizable. Every accepted request has one outcome: its reply, or a
//! [`Failure`] that says what is known.
//!
//! **Assumes.** The application is deterministic, and the assumptions of [`raft`] hold.
//!
//! ```text
//!  request ---> pending ---> leader's log ---> committed ---> applied on each node ---> outcome
//!                  ^              |
//!                  +- sent again -+  after a loss or a change of leader
//! ```
//!
//! **How it works.** Every node accepts requests. A command belongs to the session of its node (Raft 8,
//! thesis 6.3). The node forwards the command to the leader, and repeats this until it has applied the
//! command itself. Sessions cache the replies to their commands, as part of the replicated state and its
//! snapshots. So a repeated command returns its old reply and has no second effect. A query waits for a read
//! index (thesis 6.4), then until this node has applied that entry. Time enters the state only through the
//! log.

// A command passes through `queueing`, `pending`, `forward` (on a follower), `propose` (on the leader) and
// `apply`, which consults `session`. The function `plan_output` in `output` drives these steps.

mod apply;
mod awaited;
mod call;
mod clock;
mod deferral;
mod detached;
mod durable_machine;
mod forward;
#[cfg(feature = "alloc")]
mod group;
mod limits;
mod operation;
pub(crate) mod output;
mod overdue;
mod peer_clock;
mod pending;
mod propose;
mod queueing;
mod removal;
mod request;
mod session;
mod snapshot;
mod snapshot_check;
mod tick;
mod upgrade;

#[doc(hidden)]
pub use call::{Call, CallStatus};
#[doc(hidden)]
pub use detached::{DetachedState, Replayed, WallClock, WrongClock};
pub use durable_machine::Settings;
#[doc(hidden)]
pub use operation::{LogOperation, StampedOperation};
pub use output::{Event, Message};
#[doc(hidden)]
pub use overdue::OverdueTimers;
#[doc(hidden)]
pub use peer_clock::ClockReading;
pub use request::{Failure, Outcome, Reason, Refusal, Request, Ticket};
#[doc(hidden)]
pub use session::{Sequence, SessionId};
#[doc(hidden)]
pub use snapshot::StateSnapshot;
pub use snapshot_check::RefusedSnapshot;
pub use upgrade::UpgradeError;

use crate::application::{Application, Timestamp};
use crate::machine::group::Trust;
use crate::raft::{self, Member, Raft, Status};
use crate::space::{HeapOnly, Profile, Window};
use crate::{
    DurableMachine, Index, Input, Instant, Machine, NodeId, Output, Position, Rng, Space, SplitPoll, Term,
    WallTime,
};
use awaited::NoticeRequests;
use clock::ClusterClock;
use core::time::Duration;
use durable_machine::Limits;
use forward::Delivery;
use peer_clock::PeerClock;
use pending::{PendingChange, PendingCommands, PendingQuery};
use session::Sessions;
use tick::HostTimer;
use upgrade::RequiredVersion;

/// The session of the commands that were requested on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OwnSession {
    /// No session was needed yet, or the last one expired.
    Absent,
    /// A session with this client ID is being opened.
    Opening(u64),
    Open(SessionId),
}

/// The leader to which a node sends its commands.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Route {
    leader: Option<NodeId>,
    term: Term,
}

/// How many entries the application may apply: see [`HostedMachine::pace`](crate::HostedMachine::pace).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pace {
    /// All committed entries.
    Free,
    /// One more entry.
    One,
    /// No entry, until the driver allows the next one.
    Paused,
}

/// One node of a replicated application, with up to `SESSIONS` sessions. Each session caches up to `REPLIES`
/// replies, which also limits its commands in flight. Both are fixed for the life of a cluster.
///
/// ```
/// use quorate::codec::{self, BufferFull, Malformed, Sink};
/// use quorate::replicated::{Event, Outcome, Request, Settings};
/// use quorate::{Application, DurableMachine, EntryMeta, Input, Instant, Machine, NodeId, Output};
/// use quorate::{Replicated, StoredState, Timestamp, WallTime, fixed_space};
///
/// type Space = fixed_space! { nodes: 1, log_entries: 16 };
///
/// /// The sum of all numbers so far.
/// #[derive(Debug, Default)]
/// struct Sum(u64);
///
/// impl Application for Sum {
///     type Command = u64;
///     type Reply = u64;
///     type Query = ();
///     type QueryReply = u64;
///     type Notification = ();
///
///     fn apply(&mut self, _now: EntryMeta, number: &u64) -> u64 {
///         self.0 += number;
///         self.0
///     }
///     fn query(&self, _now: Timestamp, _query: &()) -> u64 {
///         self.0
///     }
///     fn write_snapshot(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
///         codec::encode(&self.0, sink)
///     }
///     fn load_snapshot(&mut self, bytes: &[u8]) -> Result<(), Malformed> {
///         self.0 = codec::decode_exact(bytes)?;
///         Ok(())
///     }
/// }
///
/// // A cluster of one node, for one command. `quorate::driver` also handles storage and snapshots.
/// let id = NodeId::new(1);
/// let mut now = Instant::default();
/// let nothing = StoredState { records: core::iter::empty(), snapshots: &[] };
/// let settings = Settings::new(id, &[id]);
/// let mut node = Replicated::<Sum, Space, 4, 8>::restore(&settings, 7, now, nothing)?;
/// node.set_wall_time(WallTime::from_unix(std::time::UNIX_EPOCH.elapsed()?));
/// let ticket = node.request(now, Request::Command(42)).expect("the node has no other requests");
///
/// let reply = loop {
///     match node.poll() {
///         Some(Output::Save(write)) => {
///             let receipt = write.commit(|_record| Ok::<_, ()>(())).expect("this disk never fails");
///             node.handle(now, Input::Saved(receipt));
///         }
///         Some(Output::Event(Event::RequestCompleted { ticket: ended, outcome })) if ended == ticket => {
///             break outcome;
///         }
///         Some(Output::Event(_) | Output::Send { .. }) => {}
///         Some(Output::Snapshot(_)) => unreachable!("one command needs no snapshot"),
///         None => {
///             now = node.deadline().expect("a node has an election timeout");
///             node.handle(now, Input::Wake);
///         }
///     }
/// };
/// assert!(matches!(reply, Outcome::Applied { reply: 42, .. }));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
// Small fields come first: a chip reaches only the first kilobytes of a struct with a single instruction.
#[repr(C)]
pub struct Replicated<A: Application, S: Space, const SESSIONS: usize = 16, const REPLIES: usize = 64> {
    rng: Rng,
    now: Instant,

    // Position of the replicated state.
    clock: ClusterClock,
    peer_clock: <S::Profile as Profile>::CompactOnly<PeerClock>,
    applied: Position,
    /// Entries up to this index may be applied.
    commit_index: Index,
    /// The state was loaded from a snapshot, and the application was not informed yet.
    is_snapshot_loaded: bool,
    version: u8,
    /// The next entry activates a version that this release does not know.
    is_outdated: bool,
    /// The next entry sets other limits than this build has.
    has_other_limits: bool,

    // Inputs of the host.
    required_version: RequiredVersion,
    /// The time of day for new entries. `None` while the application needs one, and the host has given none.
    wall_time: Option<<S::Profile as Profile>::LoggedWallTime>,
    host_timer: S::HeapOnly<HostTimer>,

    // Requests of this node.
    last_ticket: u64,
    own_session: OwnSession,
    /// This node has the replies to its commands up to this number.
    own_acknowledged: Sequence,
    /// The application may lag behind the entries that Raft has delivered, so its queries wait longer.
    confirmed: raft::ConfirmedReads,
    pending_change: Option<PendingChange>,

    // Tasks in progress.
    /// The leader to which pending commands were sent.
    leader_route: Route,
    /// A command reached the log before its predecessor in the session, and must be sent again.
    is_out_of_order: bool,
    has_reported_removal: bool,
    delivery: Delivery,
    notice_requests: S::HeapOnly<NoticeRequests>,
    /// The follower that waits for the reply to a `Flush`, and the ID of that `Flush`.
    pending_flush: Option<(NodeId, u64)>,
    /// The latest time that this node has assigned as leader.
    last_stamp: Timestamp,
    /// The time of day of the last tick that this node has appended.
    last_tick_wall_time: <S::Profile as Profile>::LoggedWallTime,
    /// The last entry that this node appended is not a tick. Such an entry may have set a deadline that has
    /// already passed, and that needs another tick.
    ends_with_command: bool,
    /// The timers of the application, as of the last entry after which this leader had nothing to apply.
    overdue: S::HeapOnly<OverdueTimers>,
    /// The driver is writing a snapshot: it has reported neither success nor failure.
    is_writing_snapshot: bool,
    batched: snapshot::BatchedCommands,
    /// A snapshot is due although the log is short, because storage is almost full.
    is_snapshot_requested: bool,
    /// See [`Settings::is_state_durable`].
    is_state_durable: bool,
    /// The snapshot that is being written lacks the state.
    omits_state: bool,
    pace: Pace,
    trust: S::HeapOnly<Trust>,
    /// The index and the result of the last check of a snapshot, if that check failed.
    refused_snapshot: Option<(Index, RefusedSnapshot)>,
    limits: Limits,
    /// The events of the last applied entry that were not reported yet.
    #[cfg(feature = "alloc")]
    emitted: alloc::collections::VecDeque<crate::Event>,

    // Large fields.
    raft: Raft<StampedOperation<A::Command, S::Profile>, S>,
    pending_commands: PendingCommands<A, S>,
    deferred: S::HeapOnly<deferral::Deferred<A::Command, S>>,
    pending_queries: S::Requests<PendingQuery<A>>,
    /// Part of the replicated state, like the application.
    sessions: Sessions<A::Reply, S, SESSIONS, REPLIES>,
    application: A,
}

impl<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize>
    Replicated<A, S, SESSIONS, REPLIES>
{
    /// The application, in the state after the last applied entry.
    pub const fn application(&self) -> &A {
        &self.application
    }

    /// The role of this node and the progress of its log.
    pub fn status(&self) -> Status {
        Status { applied: self.applied.index, ..self.raft.status() }
    }

    /// The current election timeout: see [`Raft::election_timeout`].
    pub const fn election_timeout(&self) -> Duration {
        self.raft.election_timeout()
    }

    /// The reason why this node cannot commit commands, as far as it knows: see [`Raft::stall`].
    pub fn stall(&self) -> Option<raft::Stall> {
        self.raft.stall()
    }

    /// The last entry of the log of this node, whether it is committed or not.
    pub const fn last_entry(&self) -> Position {
        self.raft.last_entry()
    }

    /// The last entry that this node knows to be committed. After a restart, the node knows only the commit
    /// index in its records, which may lack the last commits before the stop.
    pub fn last_known_committed(&self) -> Position {
        self.raft.last_known_committed()
    }

    /// The size of the entries in a log on the disk, and [the limit](Settings::log_bytes) for a follower.
    pub fn disk_usage(&self) -> Option<(u64, u64)> {
        self.raft.disk_usage()
    }

    /// Counters of ignored input since the start of this node.
    pub const fn counters(&self) -> raft::Counters {
        self.raft.counters()
    }

    /// The members of the cluster, as this node knows them. Nodes that are not members have the role `Former`
    /// or `Stranger`.
    pub fn members(&self) -> &[Member] {
        self.raft.members()
    }

    /// The members after the last applied entry. A later change may still be lost with its leader.
    pub fn applied_members(&self) -> S::PeerList<Member> {
        self.raft.members_at(self.applied.index)
    }

    /// The followers that have lost acknowledged entries: see [`Raft::outdated_followers`].
    pub fn outdated_followers(&self) -> impl Iterator<Item = NodeId> {
        self.raft.outdated_followers()
    }

    /// Returns true if a leader has contradicted a committed entry of this node: see [`Raft::has_diverged`].
    pub const fn has_diverged(&self) -> bool {
        self.raft.has_diverged()
    }

    /// Returns true if the log has run out of numbers: see [`Raft::is_exhausted`].
    pub const fn is_exhausted(&self) -> bool {
        self.raft.is_exhausted()
    }

    /// The followers of this node, if it is the leader.
    pub fn followers(&self) -> impl Iterator<Item = raft::FollowerStatus> {
        self.raft.followers()
    }

    /// The members, each with whether it has answered this leader within the last one or two election
    /// timeouts. This node itself always counts as having answered.
    pub fn responsive_members(&self) -> impl Iterator<Item = (&Member, bool)> {
        self.raft.responsive_members()
    }

    /// Returns true if this node is the leader, and another node may take over: see [`Raft::has_successor`].
    pub fn has_successor(&self) -> bool {
        self.raft.has_successor()
    }

    /// Starts to transfer leadership to `to`, and returns whether it did: see [`Raft::transfer_leadership`].
    pub fn transfer_leadership(&mut self, now: Instant, to: NodeId) -> bool {
        self.advance_clock(now);
        self.raft.transfer_leadership(now, to)
    }

    /// Returns true if this node is transferring its leadership: see [`Raft::is_transferring`].
    pub fn is_transferring(&self) -> bool {
        self.raft.is_transferring()
    }

    /// Takes the next steps towards these members: see [`Raft::change_towards`].
    ///
    /// # Errors
    /// Waiting will not lead to these members.
    pub fn change_towards(
        &mut self,
        now: Instant,
        wanted: &[raft::WantedMember],
    ) -> Result<raft::ChangeProgress, raft::ChangeRefusal> {
        self.advance_clock(now);
        self.raft.change_towards(now, wanted)
    }

    /// An estimate of the current cluster time.
    pub fn time(&self) -> Timestamp {
        self.clock.estimate(self.now)
    }

    /// Sets the time of day for the entries that this node appends as leader, until the next call. The
    /// application gets it as [`EntryMeta::wall_time`](crate::EntryMeta::wall_time). Does not compile in the
    /// compact profile, whose entries have none.
    ///
    /// Until the first call, the node refuses commands with [`Reason::NoWallTime`], unless its application
    /// [ignores the time of day](Application::USES_WALL_TIME). A host without a clock passes
    /// [`WallTime::UNIX_EPOCH`] once. A `driver::Driver` has a `set_wall_time` of its own, which keeps the
    /// time running.
    pub fn set_wall_time(&mut self, time: WallTime) {
        const { assert!(!S::Profile::IS_COMPACT, "the profile `Compact` logs no time of day") };
        DurableMachine::set_wall_time(self, time);
    }

    /// See [`Settings::is_state_durable`]. Always false without the heap, so that firmware omits the code.
    const fn is_state_durable(&self) -> bool {
        S::IS_ON_HEAP && self.is_state_durable
    }

    /// Returns true if the state may differ from that of the other replicas. Always false without the heap.
    #[doc(hidden)]
    pub fn is_state_doubted(&self) -> bool {
        self.trust.get().is_some_and(|trust| *trust != Trust::Full)
    }

    #[inline(always)]
    fn is_leader(&self) -> bool {
        self.raft.leader_first_index().is_some()
    }

    #[cfg_attr(target_pointer_width = "32", inline(never))]
    fn advance_clock(&mut self, now: Instant) {
        self.now = self.now.max(now);
    }

    /// The number of commands in the node's own session that have no reply yet.
    fn own_in_flight(&self) -> usize {
        self.pending_commands.in_flight() - usize::from(matches!(self.own_session, OwnSession::Opening(_)))
    }

    /// Asserts the invariants that hold between any two calls, whatever peers send and disks contain. Takes
    /// constant time.
    fn assert_invariants(&self) {
        assert!(self.applied.index <= self.commit_index, "only committed entries are applied");
        assert!(self.commit_index <= self.raft.last_applied(), "Raft delivers an entry before it is applied");
        if !S::FORWARDING {
            return;
        }

        assert!(self.own_in_flight() <= REPLIES, "the session caches a reply for each of its commands");
        let is_absent = matches!(self.own_session, OwnSession::Absent);
        assert!(!is_absent || self.own_in_flight() == 0, "own commands have a session");

        let max_pending_bytes = self.raft.config().window_bytes + ENVELOPE_BYTES as u64;
        assert!(
            self.pending_commands.size_bytes() <= max_pending_bytes,
            "pending commands are limited in bytes"
        );
        self.pending_commands.assert_invariants();
    }
}

/// Returns true for the messages that a leader sends or receives even while it has no new entries.
const fn shows_live_leader<C>(message: &raft::Message<'_, C>) -> bool {
    matches!(
        message,
        raft::Message::Heartbeat { .. }
            | raft::Message::HeartbeatReply { .. }
            | raft::Message::TimeoutNow { .. }
    )
}

/// Maximum size of an entry without its command.
const ENVELOPE_BYTES: usize = 64;

impl<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize> Machine
    for Replicated<A, S, SESSIONS, REPLIES>
{
    type Request = Request<A>;
    type Ticket = Ticket;
    type Refusal = Refusal<A>;
    type Message<'a> = Message<'a, A::Command, S::Profile>;
    type Record<'a> = raft::Record<'a, StampedOperation<A::Command, S::Profile>>;
    type Event<'a> = Event<A>;

    fn request(&mut self, now: Instant, mut request: Request<A>) -> Result<Ticket, Refusal<A>> {
        self.advance_clock(now);
        if let Err(reason) = self.admit(&mut request) {
            return Err(Refusal { request, reason });
        }

        let ticket = match request {
            Request::Command(command) => self.enqueue(command),
            Request::Query(query) => self.enqueue_query(now, query),
            Request::ChangeMembership(change) => match self.raft.change_membership(now, change) {
                Ok(entry) => {
                    let ticket = self.next_ticket();
                    self.pending_change = Some(PendingChange { ticket, requested_at: self.now, entry });
                    ticket
                }
                Err(reason) => return Err(Refusal { request, reason: Reason::Membership(reason) }),
            },
        };

        self.assert_invariants();
        Ok(ticket)
    }

    fn handle(&mut self, now: Instant, input: Input<Message<'_, A::Command, S::Profile>>) {
        self.advance_clock(now);

        match input {
            Input::Message { from, message: Message::Raft(message) } => {
                // Rule clock.heard: Cluster time counts up to the last message of a leader, even if that
                // message is a `TimeoutNow`.
                if shows_live_leader(&message) {
                    self.clock.on_leader_heard(self.now);
                }
                self.raft.handle(now, Input::Message { from, message });
            }
            Input::Message { from, message: Message::Forward { version, operations } } if S::FORWARDING => {
                self.on_forward(from, version, operations)
            }
            Input::Message { from, message: Message::Flush { id } } if S::FORWARDING => {
                self.on_flush(from, id)
            }
            Input::Message { from, message: Message::FlushReply { id, last } } if S::FORWARDING => {
                self.on_flush_reply(from, id, last)
            }
            Input::Message { .. } => {}
            Input::Saved(receipt) => self.raft.handle(now, Input::Saved(receipt)),
            Input::Wake => {
                // A leader whose log is full saves no records until its snapshot is written. So it writes a
                // small record, to notice if its disk hangs.
                let is_blocked_leader = S::ADAPTIVE_TIMING
                    && self.is_writing_snapshot
                    && self.is_leader()
                    && self.is_log_nearly_full();
                if is_blocked_leader {
                    self.raft.probe_disk();
                }
                self.raft.handle(now, Input::Wake);
            }
        }

        self.assert_invariants();
    }

    #[cfg_attr(target_pointer_width = "32", inline(never))]
    fn poll(&mut self) -> Option<Output<Self::Message<'_>, Self::Record<'_>, Self::Event<'_>>> {
        let plan = self.plan_output()?;
        Some(self.build_output(plan))
    }

    fn deadline(&self) -> Option<Instant> {
        let mut earliest = self.raft.next_deadline();
        if Self::DEFERS
            && let Some(deferral_end) = self.deferral_deadline()
        {
            earliest = earliest.min(deferral_end);
        }

        let next_tick_at = self.next_tick().map(|time| self.clock.instant_at(time));
        let command_timeout = self
            .pending_commands
            .oldest_awaited()
            .map(|(_, requested_at)| requested_at.after(self.limits.request_timeout));
        let oldest_query = if S::READS { self.pending_queries.get(0) } else { None };
        let query_timeout = oldest_query.map(|query| query.requested_at.after(self.limits.request_timeout));
        let pending_change = if S::MEMBERSHIP_CHANGES { self.pending_change } else { None };
        let change_timeout =
            pending_change.map(|change| change.requested_at.after(self.limits.request_timeout));

        let deadlines =
            [next_tick_at, command_timeout, query_timeout, change_timeout, self.delivery_deadline()];
        for deadline in &deadlines {
            earliest = deadline.map_or(earliest, |deadline| deadline.min(earliest));
        }
        Some(earliest)
    }
}
