//! Driver interface of replicated applications.

use super::clock::ClusterClock;
use super::forward::Delivery;
use super::operation::format_version;
use super::output::{Event, Message};
use super::session::Sessions;
use super::{Outcome, OwnSession, Pace, PendingCommands, Replicated, StampedOperation, Ticket};
use crate::application::{Application, Timestamp};
use crate::codec::{
    BufferFull, Malformed, Sink, decode, decode_batch, decode_numbers, encode, encode_batch, encode_numbers,
};
use crate::raft::{Config, Raft, Record, Stall, decode_members};
use crate::rng::mix;
use crate::space::Profile;
use crate::{
    DurableMachine, GroupId, HostedMachine, Index, Instant, Lane, LimitsHash, NodeId, Position, RecordKind,
    Records, RestoreError, Rng, Snapshot, SnapshotId, SnapshotResult, Space, StoredState, WallTime,
};
use core::fmt::Display;
use core::time::Duration;

/// The configuration of a node, constant while it runs.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Settings<S: Space> {
    /// Configuration of Raft.
    pub raft: Config<S>,
    /// Maximum duration of a request. After that, its outcome is
    /// [`Failure::TimedOut`](super::Failure::TimedOut).
    pub request_timeout: Duration,
    /// Time after which a follower asks the leader whether its forwarded commands were lost, and the interval
    /// at which it repeats the question. Set it to a round trip on a network that loses many messages. By
    /// default, the follower first asks after the election timeout, and repeats that at the heartbeat
    /// interval.
    pub forward_timeout: Option<Duration>,
    /// The interval between log entries while the application has a near deadline. For a distant deadline,
    /// the interval grows to a 64th of the distance, up to two minutes. If all nodes restart, cluster time
    /// continues from the last entry, so deadlines are late by up to one interval.
    ///
    /// A deadline that is still due after its tick gets one more tick in each interval. On the heap, its
    /// first 1,000 ticks follow each other at once.
    pub tick_interval: Duration,
    /// Number of log entries that triggers a snapshot; by default half of the window. There are two
    /// exceptions. A log that is smaller than the last snapshot may grow by another half, so that a large
    /// state is written less often. And a leader keeps its log for a follower that catches up, until the log
    /// is nearly full.
    pub snapshot_entries: usize,
    /// Total size of log entries that triggers a snapshot; by default half of `window_bytes`. The exceptions
    /// of `snapshot_entries` apply to this limit too.
    pub snapshot_bytes: u64,
    /// The total size of the entries that a leader keeps on the disk for a follower, from the first chunk of
    /// a snapshot until that follower has caught up. On any node, the entries may exceed this by a quarter,
    /// plus two windows. The overhead of the store, such as padding, does not count.
    ///
    /// If `log_bytes` is not 0, memory holds only the tail of the log. Entries are evicted at
    /// `snapshot_entries` or `snapshot_bytes`, and the driver has to [read
    /// them](crate::SnapshotRequest::ReadEntries) on request. A few large entries cause a snapshot only when
    /// they reach a 32nd of `log_bytes`. The snapshot of a large state waits until the log is as large as
    /// that state.
    ///
    /// The default is 0: the whole log is in memory. `Fixed` refuses any other value.
    pub log_bytes: u64,
    /// The application stores its state itself. A snapshot then [needs the
    /// state](crate::Snapshot::needs_state) only if a follower waits for it. The default is false.
    /// `Fixed` refuses true.
    pub is_state_durable: bool,
}

impl<S: Space> Settings<S> {
    /// Creates the default settings.
    pub fn new(id: NodeId, voters: &[NodeId]) -> Self {
        Self::with_raft(Config::new(id, voters))
    }

    /// Creates default settings for a given configuration of Raft.
    pub fn with_raft(raft: Config<S>) -> Self {
        Self {
            request_timeout: Duration::from_secs(5),
            forward_timeout: None,
            tick_interval: Duration::from_secs(1),
            snapshot_entries: S::WINDOW / 2,
            snapshot_bytes: raft.window_bytes / 2,
            log_bytes: 0,
            is_state_durable: false,
            raft,
        }
    }

    fn limits(&self) -> Limits {
        let &Self {
            request_timeout, forward_timeout, tick_interval, snapshot_entries, snapshot_bytes, ..
        } = self;
        let needs_heap = self.log_bytes > 0 || self.is_state_durable;
        Limits {
            request_timeout,
            forward_timeout,
            tick_interval,
            snapshot_entries,
            snapshot_bytes,
            needs_heap,
        }
    }
}

/// The settings of this layer, without those of Raft.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    pub(super) request_timeout: Duration,
    pub(super) forward_timeout: Option<Duration>,
    pub(super) tick_interval: Duration,
    pub(super) snapshot_entries: usize,
    pub(super) snapshot_bytes: u64,
    /// True if the settings ask for a log or a state on disk.
    needs_heap: bool,
}

impl Limits {
    fn check<S: Space>(&self, raft: &Config<S>) -> Result<(), RestoreError> {
        if self.needs_heap && !S::IS_ON_HEAP {
            return Err(RestoreError::InvalidSettings("a log or state on disk needs the space `Heap`"));
        }
        if S::FORWARDING && S::REQUESTS < 2 {
            return Err(RestoreError::InvalidSettings("`Space::REQUESTS` is less than 2"));
        }
        if S::FORWARDING
            && self.forward_timeout.is_some_and(|timeout| crate::time::duration_to_micros(timeout) == 0)
        {
            return Err(RestoreError::InvalidSettings("`forward_timeout` is 0"));
        }

        // A snapshot must become due before the log refuses proposals. Otherwise the log would stay full for
        // ever.
        let (max_entries, max_bytes) = raft.proposal_limits();
        let largest_entry_bytes = raft.append_bytes as u64;
        let fits = (1..=max_entries).contains(&self.snapshot_entries)
            && self.snapshot_bytes.saturating_add(largest_entry_bytes) <= max_bytes;
        if !fits {
            return Err(RestoreError::InvalidSettings(
                "`snapshot_entries` or `snapshot_bytes` exceeds the limit at which proposals are refused",
            ));
        }
        Ok(())
    }
}

/// The Raft node under a replicated application.
type Log<A, S> = Raft<StampedOperation<<A as Application>::Command, <S as Space>::Profile>, S>;

#[deny(clippy::missing_trait_methods)]
impl<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize> DurableMachine
    for Replicated<A, S, SESSIONS, REPLIES>
{
    type Settings = Settings<S>;

    #[cfg_attr(target_pointer_width = "32", inline(never))] // Builds the value in place.
    fn unrestored(settings: &Settings<S>, now: Instant) -> Self {
        Self {
            raft: Raft::unrestored(settings.raft.clone(), settings.log_bytes, now),
            rng: Rng::new(0),
            now,
            application: A::default(),
            sessions: Sessions::default(),
            clock: ClusterClock::starting_at(Timestamp::default(), now),
            peer_clock: Default::default(),
            applied: Position::ORIGIN,
            commit_index: Position::ORIGIN.index,
            is_snapshot_loaded: false,
            version: 1,
            is_outdated: false,
            has_other_limits: false,
            required_version: Default::default(),
            wall_time: (S::Profile::IS_COMPACT || !A::USES_WALL_TIME).then(Default::default),
            host_timer: Default::default(),
            notice_requests: Default::default(),
            last_ticket: 0,
            pending_commands: PendingCommands::default(),
            own_session: OwnSession::Absent,
            own_acknowledged: Default::default(),
            pending_queries: Default::default(),
            confirmed: Default::default(),
            pending_change: None,
            leader_route: Default::default(),
            is_out_of_order: false,
            has_reported_removal: false,
            delivery: Delivery::Progressing { since: now },
            pending_flush: None,
            deferred: Default::default(),
            last_stamp: Timestamp::default(),
            last_tick_wall_time: Default::default(),
            ends_with_command: false,
            overdue: Default::default(),
            is_writing_snapshot: false,
            batched: Default::default(),
            is_snapshot_requested: false,
            is_state_durable: settings.is_state_durable,
            omits_state: false,
            pace: Pace::Free,
            trust: Default::default(),
            refused_snapshot: None,
            limits: settings.limits(),
            #[cfg(feature = "alloc")]
            emitted: Default::default(),
        }
    }

    fn restore_in_place(
        &mut self,
        seed: u64,
        stored: StoredState<'_, impl Records>,
    ) -> Result<(), RestoreError> {
        self.limits.check(self.raft.config())?;

        self.raft.restore_in_place(seed, stored)?;
        if S::IS_ON_HEAP && self.log_begins_with_other_limits() {
            return Err(RestoreError::OtherLimits);
        }

        self.rng = Rng::new(mix(self.raft.incarnation()));
        self.commit_index = self.raft.last_applied();

        // Rule replicated.upgrade.idle-cluster: A cluster that has had a leader is not new, even if it is
        // unused.
        let has_empty_log = self.raft.last_entry() == Position::ORIGIN;
        self.required_version.is_founding = has_empty_log && !self.raft.config().joins;

        // A follower that received a snapshot without the state would have nothing to restore.
        // Rule replicated.state.restart: After a restart, a node does not know whether its snapshot has the
        // state.
        if self.is_state_durable() {
            self.raft.withhold_snapshot();
        }

        self.assert_invariants();
        Ok(())
    }

    fn set_wall_time(&mut self, time: WallTime) {
        self.wall_time = Some(S::Profile::to_logged(time));
    }

    fn check(&self) -> Result<(), RestoreError> {
        if self.wall_time.is_none() {
            return Err(RestoreError::NoWallTime);
        }
        if self.has_other_limits { Err(RestoreError::OtherLimits) } else { Ok(()) }
    }

    fn checkpoint(&mut self, now: Instant) {
        self.advance_clock(now);

        let is_checkpoint_cheap = self.raft.release_disk(now);
        if !is_checkpoint_cheap {
            // A checkpoint would copy too much, so a snapshot frees the log instead. No snapshot is requested
            // while the state may be wrong. If a follower is catching up, the log is freed afterwards.
            let only_with_snapshot = false;
            if self.can_compact()
                && !self.raft.is_follower_catching_up(only_with_snapshot)
                && !self.is_state_doubted()
            {
                self.is_snapshot_requested = true;
            }
            return;
        }

        // A checkpoint would delete the unfinished snapshot. Completing the snapshot writes a checkpoint as
        // well.
        if self.is_writing_snapshot {
            return;
        }

        // Rule replicated.checkpoint.transfer: A checkpoint does not end a transfer that advances.
        // Otherwise the checkpoint would delete the snapshot that is being received, and a slow transfer
        // might never finish.
        let is_transfer_advancing = self.raft.take_transfer_progress();
        if !is_transfer_advancing {
            self.raft.checkpoint(now);
        }
    }

    fn free_storage(&mut self, now: Instant) {
        self.advance_clock(now);

        if self.can_compact() {
            self.raft.release_disk(now);
            self.is_snapshot_requested = true;
        } else {
            // Free space matters more than an incoming snapshot. `checkpoint` does nothing while a transfer
            // advances, so the progress of the transfer is discarded first.
            self.raft.take_transfer_progress();
            self.checkpoint(now);
        }
    }

    #[cfg(feature = "alloc")]
    fn stored_types(version: u8) -> crate::codec::StoredTypes {
        use crate::codec::{Schema, StoredTypes};

        let state = (version <= A::VERSION).then(|| A::schema(version)).flatten();
        let command = Schema::of::<A::Command>("Command");
        // A snapshot has the cached replies of the sessions.
        let reply = Schema::of::<A::Reply>("Reply");

        let mut states = (version..=A::VERSION).filter_map(A::schema);
        let check_state = |()| states.try_for_each(|state| state.check_markers(A::VERSION));
        let checked = command.check_unmarked().and(reply.check_unmarked()).and_then(check_state);
        StoredTypes {
            release: A::VERSION,
            schemas: alloc::vec![command, state.unwrap_or_else(|| Schema::unknown("State")), reply],
            accepted_changes: A::ACCEPTED_CHANGES,
            wrong_marker: checked.err(),
        }
    }

    fn active_version(&self) -> u8 {
        self.version()
    }

    fn encode_message(message: &Self::Message<'_>, sink: &mut impl Sink) -> Result<(), BufferFull> {
        match message {
            Message::Raft(message) => {
                encode(&0_u8, sink)?;
                Log::<A, S>::encode_message(message, sink)
            }
            _ if !S::FORWARDING => Err(BufferFull),
            Message::Forward { version, operations } => {
                sink.put(&[1, *version])?;
                encode_batch(operations, sink)
            }
            Message::Flush { id } => encode_numbers(&[2, *id], sink),
            Message::FlushReply { id, last } => encode_numbers(&[3, *id, last.get()], sink),
        }
    }

    fn decode_message(mut bytes: &[u8]) -> Result<Self::Message<'_>, Malformed> {
        let input = &mut bytes;
        let message = match decode::<u8>(input)? {
            0 => {
                return Log::<A, S>::decode_message(bytes).map(Message::Raft);
            }
            _ if !S::FORWARDING => return Err(Malformed::Content),
            1 => Message::Forward { version: decode(input)?, operations: decode_batch(input)? },
            2 => Message::Flush { id: decode(input)? },
            3 => {
                let [id, last] = decode_numbers(input)?;
                Message::FlushReply { id, last: Index::new(last) }
            }
            _ => return Err(Malformed::Content),
        };

        if bytes.is_empty() { Ok(message) } else { Err(Malformed::Trailing) }
    }

    fn is_urgent(message: &Self::Message<'_>) -> bool {
        match message {
            Message::Raft(message) => Log::<A, S>::is_urgent(message),
            Message::Forward { .. } | Message::Flush { .. } => false,
            Message::FlushReply { .. } => true,
        }
    }

    fn encode_record(
        record: &Record<'_, StampedOperation<A::Command, S::Profile>>,
        sink: &mut impl Sink,
    ) -> Result<(), BufferFull> {
        Log::<A, S>::encode_record(record, sink)
    }

    fn record_kind<'r>(record: &'r Record<'_, StampedOperation<A::Command, S::Profile>>) -> RecordKind<'r> {
        Log::<A, S>::record_kind(record)
    }

    fn snapshot_to_write(&self, _: GroupId, last_included: Position) -> Option<&dyn Snapshot> {
        // Rule replicated.snapshot.position: A later state is not written under the position of an earlier
        // one.
        if last_included.index == self.applied.index { Some(self) } else { None }
    }

    fn handle_snapshot_result(
        &mut self,
        now: Instant,
        result: SnapshotResult<'_>,
    ) -> Result<(), RestoreError> {
        self.advance_clock(now);

        match result {
            SnapshotResult::Written(snapshot) => {
                // Rule replicated.snapshot.requested: Only a requested snapshot replaces the log.
                if !self.is_writing_snapshot {
                    return Err(RestoreError::SnapshotUnrequested);
                }
                self.on_snapshot_written(now, snapshot);
            }
            SnapshotResult::Abandoned(_) => self.is_writing_snapshot = false,
            SnapshotResult::Read { to, snapshot, offset, bytes } => {
                self.raft.handle_snapshot_chunk(now, to, snapshot, offset, bytes);
            }
            SnapshotResult::Loaded { snapshot, bytes } => self.load_snapshot(now, snapshot, bytes)?,
            // This arm returns before the invariants are checked. A `DetachedState` also reads entries, and
            // violates the invariants by applying more entries than Raft has delivered.
            SnapshotResult::Entries { record, .. } => {
                return Ok(self.raft.handle_stored_record(now, record)?);
            }
        }

        self.assert_invariants();
        Ok(())
    }

    fn restore(
        settings: &Self::Settings,
        seed: u64,
        now: Instant,
        stored: StoredState<'_, impl Records>,
    ) -> Result<Self, RestoreError> {
        let mut machine = Self::unrestored(settings, now);
        machine.restore_in_place(seed, stored)?;
        Ok(machine)
    }

    fn record_group(record: &Self::Record<'_>) -> GroupId {
        Log::<A, S>::record_group(record)
    }

    fn checkpoint_group(&mut self, now: Instant, _: GroupId) {
        self.checkpoint(now);
    }
}

#[deny(clippy::missing_trait_methods)]
impl<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize> HostedMachine
    for Replicated<A, S, SESSIONS, REPLIES>
{
    type Outcome = Outcome<A>;

    fn request_lane(message: &Self::Message<'_>) -> Option<Lane> {
        match message {
            Message::Raft(message) => Log::<A, S>::request_lane(message),
            Message::Forward { .. } | Message::Flush { .. } => None,
            Message::FlushReply { .. } => Some(Lane::Data),
        }
    }

    fn outcome(event: Self::Event<'_>) -> Result<(Ticket, Outcome<A>), Self::Event<'_>> {
        match event {
            Event::RequestCompleted { ticket, outcome } => Ok((ticket, outcome)),
            other @ (Event::Notification(_)
            | Event::SnapshotLoaded { .. }
            | Event::SnapshotRefused(_)
            | Event::Status(_)
            | Event::Removed
            | Event::CatchUpAbandoned(_)) => Err(other),
            #[cfg(feature = "alloc")]
            other @ Event::Emitted { .. } => Err(other),
        }
    }

    fn explain_refusal(refusal: &Self::Refusal) -> Option<&dyn Display> {
        Some(&refusal.reason)
    }

    fn problem<'e>(event: &'e Self::Event<'_>) -> Option<&'e dyn Display> {
        if let Event::CatchUpAbandoned(abandoned) = event
            && S::IS_ON_HEAP
        {
            return Some(abandoned);
        }
        if let Event::SnapshotRefused(refused) = event {
            return Some(refused);
        }
        if let Event::Removed = event {
            return Some(&Stall::Removed);
        }
        None
    }

    fn pace(&mut self) -> bool {
        self.pace = Pace::One;

        S::IS_ON_HEAP
            && self.applied.index < self.commit_index
            && self.raft.entry(self.applied.index.next()).is_some()
    }

    #[cfg(feature = "alloc")]
    fn as_group(&mut self) -> Option<&mut dyn crate::machine::group::Group> {
        // A group's host forwards commands, sets the time of day and moves leaders. The compact profile has
        // none of these features.
        if S::FORWARDING { Some(self) } else { None }
    }

    fn for_each_named_node(message: &Self::Message<'_>, visit: impl FnMut(NodeId)) {
        if let Message::Raft(message) = message {
            Log::<A, S>::for_each_named_node(message, visit);
        }
    }

    /// Each request ends with an event.
    fn immediate_outcome(_: &Ticket) -> Option<Outcome<A>> {
        None
    }

    fn distrust_store(&mut self) {
        self.raft.distrust_store();
    }
}

impl<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize>
    Replicated<A, S, SESSIONS, REPLIES>
{
    /// Returns true if entries were applied since the last snapshot.
    fn can_compact(&self) -> bool {
        self.applied.index > self.raft.snapshot().map_or(Index::default(), |last| last.last_included.index)
    }

    /// Replaces the log by a snapshot that has become durable.
    #[inline(always)]
    fn on_snapshot_written(&mut self, now: Instant, snapshot: SnapshotId) {
        // The log retains compacted entries for slow followers, as long as sending them is cheaper than
        // sending the state. If the application stores its own state, the snapshot may omit that state, so
        // its size sets no limit.
        let state_bytes = if self.is_state_durable() { u64::MAX } else { snapshot.size_bytes };
        let trailing_bytes = if self.is_snapshot_requested { 0 } else { state_bytes };
        self.is_writing_snapshot = false;
        self.is_snapshot_requested = false;
        if S::IS_ON_HEAP {
            self.batched.on_snapshot_written();
        }

        // Raft refuses a snapshot that a later one has overtaken.
        let is_compacted = self.raft.compact(now, snapshot, self.applied.index, trailing_bytes).is_ok();

        // Rule replicated.state.omitted: A snapshot that was written without the state is withheld.
        if self.is_state_durable() && self.omits_state && is_compacted {
            self.raft.withhold_snapshot();
        }
        if self.is_state_doubted() {
            self.raft.withhold_snapshot();
        }
    }

    /// Restores the version, members, sessions, application and clock from the bytes of `snapshot`. Does
    /// nothing unless Raft waits for that snapshot.
    fn load_snapshot(
        &mut self,
        now: Instant,
        snapshot: SnapshotId,
        mut bytes: &[u8],
    ) -> Result<(), RestoreError> {
        if !self.raft.awaits_snapshot_load(snapshot) {
            return Ok(());
        }

        let (format, time): (u8, Timestamp) = decode(&mut bytes)?;
        if format != format_version::<S::Profile>() {
            return Err(Malformed::Version(format).into());
        }
        self.version = match decode(&mut bytes)? {
            version if (1..=A::VERSION).contains(&version) => version,
            version => return Err(Malformed::Version(version).into()),
        };
        if decode::<LimitsHash>(&mut bytes)? != Self::limits_in(self.version) {
            return Err(RestoreError::OtherLimits);
        }

        let members = decode_members::<S>(&mut bytes)?;
        self.sessions.load_snapshot(&mut bytes)?;
        self.application.load_snapshot(bytes)?;

        self.clock = ClusterClock::starting_at(time, now);
        self.raft.finish_snapshot_load(now, &members)?;
        self.on_snapshot_loaded(snapshot.last_included);
        Ok(())
    }
}
