//! The interface for drivers that do not depend on a protocol: encoding, storage of records, and snapshots.
//!
//! A machine has no I/O, so the driver stores its records and its snapshots. Records are appended to a log,
//! and a restart replays them. Snapshots are stored beside the log; the machine itself keeps only their
//! [`SnapshotId`].
//!
//! A machine requests work on a snapshot with an event, which [`DurableMachine::snapshot_request`] converts
//! to a [`SnapshotRequest`]. The driver returns the result to [`DurableMachine::handle_snapshot_result`].
//! Requests to read or load a snapshot are repeated until they are answered, so a driver may drop them while
//! it is busy. A request to write one is made once and must be answered: with [`SnapshotResult::Written`] or
//! [`SnapshotResult::Abandoned`].
//!
//! A machine whose [log is on the disk](crate::replicated::Settings::log_bytes) requests its older entries in
//! the same way. A store that never runs such a machine treats [`RecordKind::Entries`] as any other record.

use crate::codec::{self, BufferFull, Malformed, Sink};
use crate::{GroupId, Index, Instant, Machine, NodeId, Position, Term};
use core::fmt;
use serde::{Deserialize, Serialize};

/// Identifies a snapshot: the state of a group after the entry at `last_included`, in one encoding.
///
/// Two nodes may encode the same state to different bytes, as they do with a hash map. The digest keeps a follower
/// from joining parts of both. A store keeps the whole ID with a snapshot.
///
/// ```
/// use quorate::{Position, SnapshotId};
///
/// let snapshot = SnapshotId::of(Position::ORIGIN, b"ab");
/// assert!(snapshot.matches(b"ab") && !snapshot.matches(b"ba"));
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SnapshotId {
    /// The group whose state it holds. Not encoded: records and messages belong to one group, which the layer
    /// above them names.
    #[serde(skip)]
    pub group: GroupId,
    /// The last entry that the snapshot covers.
    pub last_included: Position,
    /// Size of the stored bytes.
    pub size_bytes: u64,
    /// CRC-64/ECMA-182 of the stored bytes, or 0 if they are unknown.
    pub digest: u64,
}

impl SnapshotId {
    /// The snapshot that is stored as these bytes, of a machine with a single group.
    pub fn of(last_included: Position, bytes: &[u8]) -> Self {
        Self::new(last_included, 0).followed_by(bytes)
    }

    /// A snapshot without a digest. Prefer [`of`](Self::of): a follower cannot check this one, and receives it
    /// from its first byte again after a restart or a change of leader.
    pub const fn new(last_included: Position, size_bytes: u64) -> Self {
        Self { group: GroupId::new(0), last_included, size_bytes, digest: 0 }
    }

    /// The snapshot that has `bytes` after those of this one. A store that writes in parts starts with an empty
    /// snapshot, and calls this for each part.
    #[must_use]
    pub fn followed_by(self, bytes: &[u8]) -> Self {
        let (size_bytes, digest) =
            (self.size_bytes + bytes.len() as u64, codec::continue_digest(self.digest, bytes));
        Self { size_bytes, digest, ..self }
    }

    /// Returns true if these are the stored bytes of this snapshot, as far as its ID can tell. A driver checks
    /// this before it returns [`SnapshotResult::Loaded`].
    pub fn matches(&self, bytes: &[u8]) -> bool {
        bytes.len() as u64 == self.size_bytes
            && (!self.has_digest() || codec::continue_digest(0, bytes) == self.digest)
    }

    pub(crate) const fn has_digest(&self) -> bool {
        self.digest != 0
    }

    /// The same snapshot, labelled with `group`.
    #[must_use]
    pub const fn in_group(self, group: GroupId) -> Self {
        Self { group, ..self }
    }
}

impl fmt::Debug for SnapshotId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("SnapshotId");
        if self.group != GroupId::default() {
            debug.field("group", &self.group);
        }
        debug.field("last_included", &self.last_included).field("size_bytes", &self.size_bytes);
        debug.field("digest", &format_args!("{:016x}", self.digest)).finish()
    }
}

/// The place where a record is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordKind<'a> {
    /// Append the record to the log.
    Log,
    /// Append the record to the log. It replaces the entries of its group from `first` on, so an entry is in
    /// the last record that begins with it or before it. The entries of a checkpoint follow its snapshot.
    Entries {
        /// Index of its first entry, or of the next one if it has none.
        first: Index,
    },
    /// Append the record to the log. Once it is durable, a restart replays no earlier record of this group,
    /// and the store may delete all but what is retained.
    PartialCheckpoint(Retained),
    /// Append the record to the log. Once it is durable, the store may delete all earlier records of this
    /// group, and all its snapshots except `snapshot`.
    Checkpoint {
        /// The snapshot that precedes the entries in this record.
        snapshot: Option<SnapshotId>,
    },
    /// Write the bytes to a snapshot beside the log. They become durable with the next sync, like other
    /// records.
    SnapshotChunk {
        /// The snapshot that is being received.
        snapshot: SnapshotId,
        /// Position of the first byte. At most the number of bytes that were written before. A chunk at 0 starts
        /// an incomplete snapshot again: the store drops the bytes that it has of it.
        offset: u64,
        /// The contents of this chunk.
        bytes: &'a [u8],
    },
}

/// What a [partial checkpoint](RecordKind::PartialCheckpoint) leaves in the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Retained {
    /// The first entry that stays in an earlier record.
    pub entries_from: Index,
    /// The entry after the last of those. The entries of the checkpoint begin here.
    pub entries_until: Index,
    /// Snapshots stay if they include this entry, also those that are being written or received.
    pub snapshots_from: Index,
}

#[cfg(feature = "alloc")]
impl RecordKind<'_> {
    /// The same place, with its snapshot labelled with `group`.
    pub(crate) fn in_group(self, group: GroupId) -> Self {
        match self {
            Self::Log | Self::Entries { .. } | Self::PartialCheckpoint(_) => self,
            // Rule groups.checkpoint: A checkpoint names the snapshot of its own group.
            Self::Checkpoint { snapshot } => {
                Self::Checkpoint { snapshot: snapshot.map(|of| of.in_group(group)) }
            }
            Self::SnapshotChunk { snapshot, offset, bytes } => {
                Self::SnapshotChunk { snapshot: snapshot.in_group(group), offset, bytes }
            }
        }
    }
}

/// Records in order, passed one at a time, so a store needs memory for a single one.
///
/// Every iterator of byte slices implements this trait.
pub trait Records {
    /// Calls `visit` with each record until it returns an error.
    ///
    /// # Errors
    /// The error that `visit` returned.
    fn try_for_each_record(
        self,
        visit: impl FnMut(&[u8]) -> Result<(), RestoreError>,
    ) -> Result<(), RestoreError>;
}

impl<'r, I: Iterator<Item = &'r [u8]>> Records for I {
    fn try_for_each_record(
        mut self,
        show: impl FnMut(&[u8]) -> Result<(), RestoreError>,
    ) -> Result<(), RestoreError> {
        self.try_for_each(show)
    }
}

/// The contents of a store, from which a machine is restored.
#[derive(Clone, Copy, Debug)]
pub struct StoredState<'s, R> {
    /// The log in order, from the last durable checkpoint on, partial or not. A store with many groups starts
    /// at the checkpoint of each group, and keeps the common order.
    pub records: R,
    /// The snapshots, each with the number of its bytes that are stored.
    pub snapshots: &'s [(SnapshotId, u64)],
}

/// State that can be encoded as a snapshot.
pub trait Snapshot {
    /// Encodes the state.
    ///
    /// # Errors
    /// The sink is full.
    fn write(&self, sink: &mut dyn Sink) -> Result<(), BufferFull>;

    /// Returns false if the snapshot may leave out a state that the application stores itself. No follower
    /// gets it.
    fn needs_state(&self) -> bool {
        true
    }

    /// A copy that another thread can encode while the machine goes on. `None` if a copy would take as long as
    /// encoding the state.
    #[cfg(feature = "alloc")]
    fn freeze(&self) -> Option<FrozenSnapshot> {
        None
    }
}

/// A copy of a state, for another thread.
#[cfg(feature = "alloc")]
pub type FrozenSnapshot = alloc::boxed::Box<dyn Snapshot + Send>;

/// Work on a snapshot that the machine requests from its driver.
#[derive(Clone, Copy)]
pub enum SnapshotRequest<'e> {
    /// Write this snapshot, make it durable, and return [`SnapshotResult::Written`]. If the driver does not
    /// complete the write, it returns [`SnapshotResult::Abandoned`]. The machine has no timeout for this:
    /// until one of the two results arrives it keeps its log and requests no other snapshot of this group.
    Write {
        /// The group whose state it holds.
        group: GroupId,
        /// The last entry that the snapshot covers.
        last_included: Position,
        /// The state to write. Borrowed: encode it before the next call.
        snapshot: &'e dyn Snapshot,
    },
    /// Read `len` bytes of a snapshot, and return [`SnapshotResult::Read`].
    Read {
        /// The peer that receives the bytes, or this node: after a restart, it checks the part of a snapshot that
        /// it had received.
        to: NodeId,
        /// The snapshot to read.
        snapshot: SnapshotId,
        /// Position of the first byte.
        offset: u64,
        /// Number of bytes.
        len: usize,
    },
    /// Read a whole snapshot and return [`SnapshotResult::Loaded`]. The application restores its state from
    /// it.
    Load {
        /// The snapshot to read.
        snapshot: SnapshotId,
    },
    /// Read the record with an [entry](RecordKind::Entries), and return [`SnapshotResult::Entries`]. The
    /// driver should return the following records of the group as well, up to about 4 MiB.
    ReadEntries {
        /// The group whose log has the entry.
        group: GroupId,
        /// Index of the entry, which is durable.
        first: Index,
    },
}

#[cfg(feature = "alloc")]
impl SnapshotRequest<'_> {
    /// The same request for `group`.
    pub(crate) const fn in_group(self, group: GroupId) -> Self {
        match self {
            // Rule groups.snapshot.write: A request to write a snapshot names its group.
            Self::Write { last_included, snapshot, .. } => Self::Write { group, last_included, snapshot },
            Self::Read { to, snapshot, offset, len } => {
                Self::Read { to, snapshot: snapshot.in_group(group), offset, len }
            }
            Self::Load { snapshot } => Self::Load { snapshot: snapshot.in_group(group) },
            Self::ReadEntries { first, .. } => Self::ReadEntries { group, first },
        }
    }
}

impl fmt::Debug for SnapshotRequest<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Write { group, last_included, .. } => write!(f, "Write({group}, {last_included})"),
            Self::Read { to, snapshot, offset, len } => {
                write!(f, "Read({to}, {snapshot:?}, {offset}, {len})")
            }
            Self::Load { snapshot } => write!(f, "Load({snapshot:?})"),
            Self::ReadEntries { group, first } => write!(f, "ReadEntries({group}, {first})"),
        }
    }
}

/// The result of a [`SnapshotRequest`].
#[derive(Clone, Copy, Debug)]
pub enum SnapshotResult<'d> {
    /// The snapshot is durable.
    Written(SnapshotId),
    /// The requested snapshot of this group was not written: the store was busy, or the write failed. The
    /// machine repeats its request at once if its log is still long, so a busy driver delays this result.
    Abandoned(GroupId),
    /// Bytes of a snapshot for a peer.
    Read {
        /// The peer that receives the bytes.
        to: NodeId,
        /// The snapshot that was read.
        snapshot: SnapshotId,
        /// Position of the first byte.
        offset: u64,
        /// The bytes, as many as were requested.
        bytes: &'d [u8],
    },
    /// A whole snapshot was read.
    Loaded {
        /// The snapshot that was read.
        snapshot: SnapshotId,
        /// Its complete contents, as the machine encoded them. A driver may store them in another form.
        bytes: &'d [u8],
    },
    /// A record with entries was read. The machine skips those that it does not wait for, or that a later
    /// record has replaced.
    Entries {
        /// The group of the record.
        group: GroupId,
        /// The record, as the machine encoded it.
        record: &'d [u8],
    },
}

#[cfg(feature = "alloc")]
impl SnapshotResult<'_> {
    /// The group of the result, and the result as the machine of that group expects it.
    pub(crate) const fn split_group(self) -> (GroupId, Self) {
        let only = GroupId::new(0);
        match self {
            Self::Written(snapshot) => (snapshot.group, Self::Written(snapshot.in_group(only))),
            Self::Abandoned(group) => (group, Self::Abandoned(only)),
            Self::Read { to, snapshot, offset, bytes } => {
                (snapshot.group, Self::Read { to, snapshot: snapshot.in_group(only), offset, bytes })
            }
            Self::Loaded { snapshot, bytes } => {
                (snapshot.group, Self::Loaded { snapshot: snapshot.in_group(only), bytes })
            }
            Self::Entries { group, record } => (group, Self::Entries { group: only, record }),
        }
    }
}

/// The rules of a machine for new peers, and for peers that have lost their data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Membership {
    /// The peers rely on what a node has stored, such as its votes. A new store takes part after its cluster has
    /// accepted it, and a node that has lost data does not take part under its ID.
    Voters,
    /// The listed nodes take part at once, with whatever data they have. The machine copes with their loss.
    Listed,
    /// The same for any node. The listed ones are only the first contacts, and the driver connects on demand.
    Open,
}

/// A machine that a driver can run without knowing its protocol.
///
/// The functions with a default are for machines that write checkpoints or snapshots, or that host many groups.
/// A protocol without them implements none of them.
pub trait DurableMachine: Machine<Ticket: Copy + Eq + core::hash::Hash> + fmt::Debug + Sized {
    /// The configuration of a node, constant while it runs: its ID, its peers, limits and timeouts.
    type Settings: Clone;
    /// The outcome of an accepted request; [`Infallible`](core::convert::Infallible) if requests have none.
    type Outcome: fmt::Debug + 'static;

    /// The rules that a node applies to its peers. The default is safe for any machine.
    const MEMBERSHIP: Membership = Membership::Voters;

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

    /// Returns true if this message should not wait behind others, as a heartbeat behind large entries. It is small.
    ///
    /// A driver may let urgent messages overtake the others, for example on a connection of their own. It should keep
    /// the order within each of the two classes.
    fn is_urgent(_message: &Self::Message<'_>) -> bool {
        false
    }

    /// Visits the nodes to which the recipient of a message may want to send. With [`Membership::Open`], a driver
    /// passes their addresses along.
    fn for_each_named_node(_message: &Self::Message<'_>, _visit: impl FnMut(NodeId)) {}

    /// Encodes a record for the log. Snapshot chunks are stored as they are, so they have no encoding here.
    ///
    /// # Errors
    /// The sink is full.
    fn encode_record(record: &Self::Record<'_>, sink: &mut impl Sink) -> Result<(), BufferFull>;

    /// Extracts the outcome of a request from an event. Each accepted request has one outcome.
    ///
    /// # Errors
    /// The event itself, if it is not an outcome.
    fn outcome(event: Self::Event<'_>) -> Result<(Self::Ticket, Self::Outcome), Self::Event<'_>>;

    /// The outcome of a request that was complete when [`request`](Machine::request) returned. No event
    /// reports such an outcome, and its ticket may equal that of another request.
    fn immediate_outcome(_ticket: &Self::Ticket) -> Option<Self::Outcome> {
        None
    }

    /// Why a request was refused, for the error message of a driver.
    fn explain_refusal(_refusal: &Self::Refusal) -> Option<&dyn fmt::Display> {
        None
    }

    /// The problem that an event reports, if a person has to solve it. A driver with a log writes it there.
    fn problem<'e>(_event: &'e Self::Event<'_>) -> Option<&'e dyn fmt::Display> {
        None
    }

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

    /// Reports that the store may be an old copy. A node calls this after the restore of a machine that has no
    /// [voters](Membership::Voters), since it does not detect such copies for that.
    fn distrust_store(&mut self) {}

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
    /// receives a snapshot that has advanced since the last one. If its log is on the disk, it writes a snapshot
    /// instead of copying a long log, unless it fills a follower.
    fn checkpoint(&mut self, _now: Instant) {}

    /// [`checkpoint`](Self::checkpoint) for one group of a machine with many. Unknown groups are ignored.
    fn checkpoint_group(&mut self, now: Instant, _group: GroupId) {
        self.checkpoint(now);
    }

    /// Frees storage that is almost full: replaces the log by a snapshot, or by a checkpoint if nothing was applied
    /// since the last snapshot. Entries for a follower that is being filled stay, unless `Groups::set_lacks_space`
    /// was called.
    fn free_storage(&mut self, now: Instant) {
        self.checkpoint(now);
    }

    /// Lets the application apply one more entry. Returns true if one is waiting.
    ///
    /// A machine applies all committed entries in `poll`, however long they take. From the first call on, it
    /// applies one for each call. So a driver that calls this whenever `poll` has returned `None` can send
    /// heartbeats in between.
    fn pace(&mut self) -> bool {
        false
    }

    /// The replication groups of the machine, for a host that changes their members or moves their leaders.
    #[cfg(feature = "alloc")]
    fn as_groups(&mut self) -> Option<&mut dyn crate::groups::Groups> {
        None
    }

    /// The work on a snapshot that this event requests, if any.
    fn snapshot_request<'e>(_event: &'e Self::Event<'_>) -> Option<SnapshotRequest<'e>> {
        None
    }

    /// Processes the result of a [`SnapshotRequest`]. Outdated results are ignored.
    ///
    /// # Errors
    /// The snapshot cannot be decoded: stop the node.
    fn handle_snapshot_result(
        &mut self,
        _now: Instant,
        _result: SnapshotResult<'_>,
    ) -> Result<(), RestoreError> {
        Ok(())
    }
}

/// A machine in its final memory location that still lacks its stored state. Firmware restores a large
/// machine in place, since there is no memory to move it.
///
/// ```
/// use quorate::{Unrestored, Instant, Machine, NodeId, Raft, StoredState, raft::Config, space::Fixed};
///
/// let id = NodeId::new(1);
/// let mut place = Unrestored::<Raft<u32, Fixed<3, 64>>>::new(&Config::new(id, &[id]), Instant::default());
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
    #[cfg_attr(target_pointer_width = "32", inline(never))] // So that it is built in its place.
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
        // Rule machine.restore.once: A machine is restored once.
        assert!(core::mem::take(&mut self.is_unrestored), "a machine is restored once");
        self.machine.restore_in_place(seed, stored)?;
        Ok(&mut self.machine)
    }
}

/// The reason why a node cannot be restored. Except after invalid settings or a window that is too small,
/// replace it with a new node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RestoreError {
    /// A record or a snapshot cannot be decoded, although its checksum matches.
    Malformed(Malformed),
    /// Entries are missing between two records.
    LogGap {
        /// The last entry before the gap.
        last_before: Index,
        /// The first entry after the gap.
        first_after: Index,
    },
    /// A record has an earlier term than its predecessor.
    TermDecreased {
        /// The term of the predecessor.
        from: Term,
        /// The earlier term that follows it.
        to: Term,
    },
    /// The log starts after a snapshot that is missing or incomplete.
    SnapshotMissing(SnapshotId),
    /// The stored log has more entries than the window holds.
    LogTooLong {
        /// Capacity of the window.
        window_entries: usize,
    },
    /// A setting is invalid. The text names it.
    InvalidSettings(&'static str),
}

impl RestoreError {
    /// Returns true if records or snapshots are damaged or missing, so that the node needs the data of its peers.
    pub const fn is_damaged(&self) -> bool {
        match self {
            Self::Malformed(Malformed::Version(_)) | Self::LogTooLong { .. } | Self::InvalidSettings(_) => {
                false
            }
            Self::Malformed(_)
            | Self::LogGap { .. }
            | Self::TermDecreased { .. }
            | Self::SnapshotMissing(_) => true,
        }
    }
}

impl From<Malformed> for RestoreError {
    fn from(malformed: Malformed) -> Self {
        Self::Malformed(malformed)
    }
}

impl fmt::Display for RestoreError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Malformed(malformed) => write!(f, "a stored record cannot be decoded ({malformed})")?,
            Self::LogGap { last_before, first_after } => {
                write!(f, "log entries are missing between {last_before} and {first_after}")?
            }
            Self::TermDecreased { from, to } => {
                write!(f, "a record of term {to} follows one of term {from}")?
            }
            Self::SnapshotMissing(id) => {
                write!(f, "the snapshot at {} is missing or incomplete", id.last_included)?
            }
            Self::LogTooLong { window_entries } => {
                return write!(
                    f,
                    "the stored log has more than {window_entries} entries: enlarge the window"
                );
            }
            Self::InvalidSettings(why) => return write!(f, "invalid settings: {why}"),
        }
        f.write_str(": replace this node with a new one, which needs another ID and an empty store")
    }
}

impl core::error::Error for RestoreError {}
