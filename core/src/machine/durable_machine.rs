//! The interface for drivers that do not depend on a protocol: encoding, storage of records, and snapshots.

use crate::codec::{BufferFull, Malformed, Sink};
use crate::{
    GroupId, Instant, Machine, Position, RecordKind, Records, RestoreError, Snapshot, SnapshotResult,
    StoredState, WallTime,
};
use core::fmt;

/// A machine that a driver can run without knowing its protocol.
///
/// `driver::Driver` (feature `alloc`) calls these methods for you. Call them yourself if you have no
/// allocator, as the example `no_alloc` does:
///
/// | when | methods |
/// |--|--|
/// | at the start | [`restore`](Self::restore), or [`Unrestored`] on a small stack |
/// | at the start, and in each turn | [`set_wall_time`](Self::set_wall_time) |
/// | a message arrives | [`decode_message`](Self::decode_message) |
/// | `Output::Send` | [`encode_message`](Self::encode_message) |
/// | `Output::Save` | [`record_kind`](Self::record_kind), `record_group`, `encode_record` |
/// | `Output::Snapshot` | [`snapshot_to_write`](Self::snapshot_to_write), `handle_snapshot_result` |
/// | `poll` has returned `None` | [`check`](Self::check) |
/// | the stored log is long | [`checkpoint`](Self::checkpoint) |
///
/// A machine has no I/O, so the driver stores its records and its snapshots. Records are appended to a log,
/// and a restart replays them. Snapshots are stored beside the log; the machine itself keeps only their
/// [`SnapshotId`](crate::SnapshotId).
///
/// A machine requests work on a snapshot with [`Output::Snapshot`](crate::Output::Snapshot). The driver
/// returns the result to [`DurableMachine::handle_snapshot_result`].
/// Requests to read or load a snapshot are repeated until they are answered, so a driver may drop them while
/// it is busy. A request to write one is made once and must be answered: with [`SnapshotResult::Written`] or
/// [`SnapshotResult::Abandoned`].
///
/// A machine whose [log is on the disk](crate::replicated::Settings::log_bytes) requests its older entries in
/// the same way. A store that never runs such a machine treats [`RecordKind::Entries`] as any other record.
///
/// The provided methods are for machines that write checkpoints or snapshots, or that have several logs.
/// Other machines keep the defaults.
pub trait DurableMachine: Machine<Ticket: Copy + Eq + core::hash::Hash> + fmt::Debug + Sized {
    /// The configuration of a node, constant while it runs: its ID, its peers, limits and timeouts.
    type Settings: Clone;

    /// Creates a machine that still lacks its stored state. Call [`restore`](Self::restore) or use
    /// [`Unrestored`] instead: both restore it exactly once.
    fn unrestored(settings: &Self::Settings, now: Instant) -> Self;

    /// Restores the machine from its store; an empty store gives a new node. `seed` must differ between
    /// restarts.
    ///
    /// # Errors
    /// The settings are invalid, or the records contradict them or each other. The node must not run: replace
    /// it with a new one, which receives its state from its peers.
    fn restore_in_place(
        &mut self,
        seed: u64,
        stored: StoredState<'_, impl Records>,
    ) -> Result<(), RestoreError>;

    /// Encodes a message.
    ///
    /// # Errors
    /// The sink is full.
    fn encode_message(message: &Self::Message<'_>, sink: &mut impl Sink) -> Result<(), BufferFull>;

    /// Decodes a message from all of `bytes`. A returned message is valid as a whole, its entries included.
    ///
    /// # Errors
    /// The bytes do not encode a message.
    fn decode_message(bytes: &[u8]) -> Result<Self::Message<'_>, Malformed>;

    /// Returns true if this message should not queue behind others. For example, a heartbeat should not wait
    /// for large entries. Urgent messages are small.
    ///
    /// A driver may let urgent messages overtake the others, for example on a connection of their own. It
    /// should keep the order within each of the two classes, except for
    /// [replies](crate::HostedMachine::request_lane).
    fn is_urgent(_message: &Self::Message<'_>) -> bool {
        false
    }

    /// Encodes a record for the log. Snapshot chunks are stored as they are, so they have no encoding here.
    ///
    /// # Errors
    /// The sink is full.
    fn encode_record(record: &Self::Record<'_>, sink: &mut impl Sink) -> Result<(), BufferFull>;

    /// Creates a machine from its store; an empty store gives a new node. `seed` must differ between
    /// restarts.
    ///
    /// # Errors
    /// As [`restore_in_place`](Self::restore_in_place).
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

    /// Sets the time of day until the next call, for a machine that dates its entries. A host without a clock
    /// passes [`WallTime::UNIX_EPOCH`] once.
    fn set_wall_time(&mut self, _time: WallTime) {}

    /// Checks that the machine can go on.
    ///
    /// # Errors
    /// The log from a peer or from the store contradicts this node's settings, or the machine lacks the [time
    /// of day](Self::set_wall_time). The machine applies nothing more, so stop the node, and report the
    /// error.
    fn check(&self) -> Result<(), RestoreError> {
        Ok(())
    }

    /// The user's types in the store, while a version of the application is active.
    #[cfg(feature = "alloc")]
    #[doc(hidden)]
    fn stored_types(_version: u8) -> crate::codec::StoredTypes {
        crate::codec::StoredTypes::default()
    }

    /// The active version of the application.
    #[doc(hidden)]
    fn active_version(&self) -> u8 {
        1
    }

    /// Returns the place where a record is stored.
    fn record_kind<'r>(_record: &'r Self::Record<'_>) -> RecordKind<'r> {
        RecordKind::Log
    }

    /// The group that a record belongs to.
    fn record_group(_record: &Self::Record<'_>) -> GroupId {
        GroupId::default()
    }

    /// Replaces the log with a single [`RecordKind::Checkpoint`], which the machine returns next. Stores call
    /// this when their log has grown too long and the machine has not compacted it yet.
    ///
    /// A checkpoint deletes other snapshots, so this call has no effect while one is being written. The
    /// machine writes a checkpoint itself when that snapshot is complete. If the driver abandons the
    /// snapshot, it has to call this method again. A `Replicated` on the heap also ignores the call while it
    /// receives a snapshot, if a chunk has arrived since the previous call. A `Replicated` with a long log on
    /// the disk writes a snapshot instead of copying that log, unless a follower is catching up.
    fn checkpoint(&mut self, _now: Instant) {}

    /// [`checkpoint`](Self::checkpoint) for one group of a machine with several. Unknown groups are ignored.
    fn checkpoint_group(&mut self, now: Instant, _group: GroupId) {
        self.checkpoint(now);
    }

    /// Frees storage that is almost full: replaces the log by a snapshot, or by a checkpoint if nothing was
    /// applied since the last snapshot. Entries for a follower that is catching up stay, unless
    /// `Group::set_lacks_space` was called.
    fn free_storage(&mut self, now: Instant) {
        self.checkpoint(now);
    }

    /// The contents of the snapshot that a [`Write`](crate::SnapshotRequest::Write) has requested.
    ///
    /// Returns `None` if the state has changed since that request. The driver then answers with
    /// [`SnapshotResult::Abandoned`].
    fn snapshot_to_write(&self, _group: GroupId, _last_included: Position) -> Option<&dyn Snapshot> {
        None
    }

    /// Processes the result of a [`SnapshotRequest`](crate::SnapshotRequest). Outdated results are ignored.
    ///
    /// # Errors
    /// The snapshot cannot be decoded, or this machine has not requested it: stop the node.
    fn handle_snapshot_result(
        &mut self,
        _now: Instant,
        _result: SnapshotResult<'_>,
    ) -> Result<(), RestoreError> {
        Err(RestoreError::SnapshotUnrequested)
    }
}

/// A machine in its final memory location that still lacks its stored state. Firmware restores a large
/// machine in place, since there is no memory to move it.
///
/// ```
/// use quorate::{Unrestored, Instant, Machine, NodeId, Raft, StoredState, raft::Config, fixed_space};
///
/// type Space = fixed_space! { nodes: 3, log_entries: 64 };
///
/// let id = NodeId::new(1);
/// let mut place = Unrestored::<Raft<u32, Space>>::new(&Config::new(id, &[id]), Instant::default());
/// let node = place.restore(7, StoredState { records: core::iter::empty(), snapshots: &[] })?;
/// assert!(node.deadline().is_some());
/// # Ok::<(), quorate::RestoreError>(())
/// ```
#[derive(Debug)]
pub struct Unrestored<M> {
    machine: M,
    is_unrestored: bool,
}

impl<M: DurableMachine> Unrestored<M> {
    /// Creates the machine without its stored state.
    #[cfg_attr(target_pointer_width = "32", inline(never))] // Builds the value in place.
    pub fn new(settings: &M::Settings, now: Instant) -> Self {
        Self { machine: M::unrestored(settings, now), is_unrestored: true }
    }

    /// Restores the machine with [`DurableMachine::restore_in_place`], and returns it.
    ///
    /// # Errors
    /// As [`DurableMachine::restore_in_place`].
    ///
    /// # Panics
    /// On the second call.
    pub fn restore(
        &mut self,
        seed: u64,
        stored: StoredState<'_, impl Records>,
    ) -> Result<&mut M, RestoreError> {
        let was_unrestored = core::mem::take(&mut self.is_unrestored);
        // Rule machine.restore.once: A machine is restored once.
        assert!(was_unrestored, "a machine is restored once");

        self.machine.restore_in_place(seed, stored)?;
        Ok(&mut self.machine)
    }
}
