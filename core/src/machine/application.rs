//! The interface for the state that [`Replicated`](crate::Replicated) replicates.

use crate::codec::{BufferFull, Malformed, Sink};
use crate::{CommandIndex, WallTime};
use core::fmt::Debug;
use core::time::Duration;
use serde::{Serialize, de::DeserializeOwned};

/// Cluster time in microseconds, as recorded in the log. It never goes back, and never runs faster than a
/// real clock. It pauses while there is no leader. After a restart of all nodes, it continues from the
/// last entry.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, serde::Deserialize,
)]
#[serde(transparent)]
pub struct Timestamp(#[serde(deserialize_with = "crate::time::ClusterMicros::deserialize")] u64);

impl Timestamp {
    /// The time `micros` microseconds after the cluster started.
    pub const fn from_micros(micros: u64) -> Self {
        Self(micros)
    }

    /// Microseconds since the cluster started.
    pub const fn as_micros(self) -> u64 {
        self.0
    }

    /// The time `span` later.
    #[must_use]
    #[cfg_attr(target_pointer_width = "32", inline(never))]
    pub const fn after(self, span: Duration) -> Self {
        Self(self.0.saturating_add(crate::time::duration_to_micros(span)))
    }

    /// Duration since `earlier`; zero if `earlier` is not in the past.
    pub const fn since(self, earlier: Self) -> Duration {
        Duration::from_micros(self.0.saturating_sub(earlier.0))
    }
}

/// The metadata of a log entry. It is identical on all nodes, and in each replay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryMeta {
    /// The index of the command or the tick. Indexes rise, with gaps. No two commands have the same index, so
    /// [`apply`](crate::State::apply) can use it as a fencing token, or as the ID of one thing.
    ///
    /// **What a tick or a migration creates needs IDs from a counter in the state**, unless it is one thing
    /// in one tick of a `Replica`:
    ///
    /// - A tick has one index for all timers that are due, and shares it with a migration.
    /// - On boards and in your own loop, the tick before a command has the index of that command. The same
    ///   holds for a `Replica` whose cluster is still at level 0.
    pub index: CommandIndex,
    /// Cluster time at which the entry is applied. Use it for leases and timeouts.
    pub time: Timestamp,
    /// The leader's time of day when it appended the entry. Use it for dates, and for work that is scheduled
    /// at a certain hour. The time is zero on a microcontroller, and in a loop that has said that it [has no
    /// clock](crate::Replicated::set_wall_time).
    pub wall_time: WallTime,
    /// The active version of the application. It rises when an upgrade is finished.
    pub version: u8,
}

impl EntryMeta {
    /// An entry of version 1, without a time of day.
    pub const fn new(index: CommandIndex, time: Timestamp) -> Self {
        Self { index, time, wall_time: WallTime::UNIX_EPOCH, version: 1 }
    }
}

impl Default for EntryMeta {
    fn default() -> Self {
        Self::new(CommandIndex::default(), Timestamp::default())
    }
}

/// A hash of the [limits](Application::limits) of an application.
///
/// ```
/// use quorate::LimitsHash;
///
/// assert_ne!(LimitsHash::NONE.with(16).with(64), LimitsHash::NONE.with(64).with(16));
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, serde::Deserialize)]
pub struct LimitsHash(u32);

impl LimitsHash {
    /// The hash of no limits.
    pub const NONE: Self = Self(0);

    /// Adds a further limit.
    #[must_use]
    #[inline]
    pub const fn with(self, limit: u64) -> Self {
        self.and(Self(limit as u32 ^ (limit >> 32) as u32))
    }

    /// Adds the limits of a further part of the state.
    #[must_use]
    #[inline]
    pub const fn and(self, other: Self) -> Self {
        Self((self.0 ^ other.0).wrapping_mul(0x9E37_79B1).rotate_left(13))
    }

    /// The hash as a number.
    pub const fn get(self) -> u32 {
        self.0
    }
}

/// A deterministic state machine. The same commands at the same times must give the same state, replies and
/// notifications on every node, platform and build. So they depend on no clock, no randomness and no
/// iteration order of a hash map. Snapshots are exempt: equal states need not have equal encodings.
///
/// Limits of the state, such as the number of keys, decide results too. Define them in the type or in the
/// code, and name them in [`limits`](Self::limits).
///
/// Most applications implement the shorter [`State`](crate::State). This trait adds queries and
/// notifications, and leaves the encoding to the application. [`Replicated`](crate::Replicated) has an
/// example.
pub trait Application: Debug + Default + 'static {
    /// Whether a node decodes its state before a snapshot of it replaces the log. If decoding fails, the node
    /// keeps its log, and reports [`SnapshotRefused`](crate::replicated::Event::SnapshotRefused).
    ///
    /// The check blocks the node while it encodes and decodes the state, and needs memory for the bytes and
    /// for a second state. Without the feature `alloc`, both are on the stack. An application with a large
    /// state should turn the check off, and test its encoding instead.
    const CHECKS_SNAPSHOTS: bool = true;

    /// Whether a node [decodes](crate::codec::round_trip) each command before it appends the command to the
    /// log. Turn the check off only if every value decodes to itself: otherwise a node may store a log that
    /// it cannot read.
    const CHECKS_COMMANDS: bool = true;

    /// Whether clients on any node wait for notifications. If so, followers learn at once that an entry with
    /// a notification is committed. If not, followers learn of the commit within milliseconds.
    const NOTIFIES_CLIENTS: bool = true;

    /// Whether the application may read [`EntryMeta::wall_time`]. If so, a node does not run until its loop
    /// has [given the time of day](crate::Replicated::set_wall_time).
    const USES_WALL_TIME: bool = true;

    /// The longest time for which a leader holds back a command that [can wait](Self::can_wait).
    const MAX_DEFERRAL: Duration = Duration::ZERO;

    /// The version of this release, as [`State::VERSION`](crate::State::VERSION).
    const VERSION: u8 = 1;

    /// Overrides false alarms about changed types, as [that of a `State`](crate::State::ACCEPTED_CHANGES).
    const ACCEPTED_CHANGES: &'static [&'static str] = &[];

    /// A command that changes the state. It is replicated through the log, so it is refused if it is too
    /// large, or does not [decode again](crate::codec::round_trip).
    type Command: Clone + Debug + Serialize + DeserializeOwned + 'static;
    /// The reply to a command. It is cached for retries, so it should be small or cheap to clone.
    type Reply: Clone + Debug + Serialize + DeserializeOwned + 'static;
    /// A read-only request.
    type Query: Debug + 'static;
    /// The reply to a query.
    type QueryReply: Debug + 'static;
    /// An event that no reply reports, for example that a waiting client was granted a lock. Every node emits
    /// it.
    type Notification: Debug + 'static;

    /// Executes a command.
    fn apply(&mut self, now: EntryMeta, command: &Self::Command) -> Self::Reply;

    /// Executes a command of a log that has only this application. Only here is [`EntryMeta::version`] known
    /// to be the application's own version, and not that of an application around it.
    #[doc(hidden)]
    fn apply_as_root(&mut self, now: EntryMeta, command: &Self::Command) -> Self::Reply {
        self.apply(now, command)
    }

    /// The first version of the application that supports this command.
    fn version_of(_command: &Self::Command) -> u8 {
        1
    }

    /// The limits that decide results while `version` is active. The log and the snapshots record them, and a
    /// node with other limits applies nothing. So only a new version can change them.
    fn limits(_version: u8) -> LimitsHash {
        LimitsHash::NONE
    }

    /// Brings the state to the next version, as [`State::migrate`](crate::State::migrate).
    fn migrate(&mut self, _now: EntryMeta) {}

    /// A hash that replicas compare, as [`State::digest`](crate::State::digest). By default there is none.
    fn digest(&self, _version: u8) -> Option<u64> {
        None
    }

    /// The events of the last entry, as [`State::take_events`](crate::State::take_events).
    #[cfg(feature = "alloc")]
    fn take_events(&mut self) -> alloc::vec::Vec<crate::Event> {
        alloc::vec::Vec::new()
    }

    /// Returns true if no client benefits from an early commit of this command, for example because the
    /// command only joins a long queue. The leader then appends the command just before the next command that
    /// cannot wait, so that both share a sync. Called only on the heap, and if
    /// [`MAX_DEFERRAL`](Self::MAX_DEFERRAL) is set.
    fn can_wait(&self, _command: &Self::Command) -> bool {
        false
    }

    /// The number of commands in `command`, if that is a batch. Each of them counts as an entry towards
    /// [`snapshot_entries`](crate::replicated::Settings::snapshot_entries), which so limits the time of a
    /// replay. Called only on the heap.
    fn batch_len(_command: &Self::Command) -> usize {
        1
    }

    /// Advances cluster time to `now.time` and executes everything that is due. Called before each command,
    /// and when [`deadline`](Self::deadline) has passed.
    fn tick(&mut self, _now: EntryMeta) {}

    /// The time at which [`tick`](Self::tick) has work to do.
    fn deadline(&self) -> Option<Timestamp> {
        None
    }

    /// The time of day at which [`tick`](Self::tick) has work to do, as
    /// [`State::wall_deadline`](crate::State::wall_deadline).
    fn wall_deadline(&self) -> Option<WallTime> {
        None
    }

    /// Returns the next notification. Called after each entry until it returns `None`, so the queue needs
    /// space for the notifications of a single entry.
    fn next_notification(&mut self) -> Option<Self::Notification> {
        None
    }

    /// Answers a query. `now` is an estimate of cluster time. Use it for display only, such as the remaining
    /// time of a lease: other nodes estimate another time.
    fn query(&self, now: Timestamp, query: &Self::Query) -> Self::QueryReply;

    /// Encodes the whole state, except pending notifications.
    ///
    /// # Errors
    /// The sink is full.
    fn write_snapshot(&self, sink: &mut dyn Sink) -> Result<(), BufferFull>;

    /// Encodes the state so that the release of `version` can read it.
    ///
    /// # Errors
    /// The sink is full.
    fn write_snapshot_for(&self, _version: u8, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        self.write_snapshot(sink)
    }

    /// Returns a copy of the state for another thread to encode. The copy must encode as
    /// [`write_snapshot_for`](Self::write_snapshot_for) does for the active `version`. Implement this method
    /// if the state is large, and can be copied in constant time by sharing its parts.
    #[cfg(feature = "alloc")]
    fn freeze(&self, _version: u8) -> Option<crate::FrozenSnapshot> {
        None
    }

    /// Returns a function that computes the present [`digest`](Self::digest) on another thread. Implement
    /// this method if the application has both a digest and a [frozen copy](Self::freeze).
    #[cfg(feature = "alloc")]
    fn freeze_digest(&self, _version: u8) -> Option<crate::FrozenDigest> {
        None
    }

    /// The layout of the state in the snapshots of `version`, if it is that of a type. A `Replica` refuses to
    /// run if it would misread the layout that its cluster has recorded.
    #[cfg(feature = "alloc")]
    fn schema(_version: u8) -> Option<crate::codec::Schema> {
        None
    }

    /// Replaces the state with one that [`write_snapshot`](Self::write_snapshot) encoded.
    ///
    /// # Errors
    /// The bytes do not encode a valid state, and the application must not be used any more. Invalid bytes
    /// must not cause a panic, an endless loop or excessive memory use.
    fn load_snapshot(&mut self, bytes: &[u8]) -> Result<(), Malformed>;

    /// Creates an application from a state that [`write_snapshot`](Self::write_snapshot) encoded.
    ///
    /// # Errors
    /// As [`load_snapshot`](Self::load_snapshot).
    fn restore(bytes: &[u8]) -> Result<Self, Malformed> {
        let mut application = Self::default();
        application.load_snapshot(bytes)?;
        Ok(application)
    }

    /// Returns true if [`restore`](Self::restore) is certain to accept the bytes, and that can be told
    /// without the memory for a second state. Otherwise the caller has to try `restore`.
    #[cfg(feature = "alloc")]
    fn passes_dry_run(_bytes: &[u8]) -> bool {
        false
    }
}
