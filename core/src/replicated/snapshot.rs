//! Snapshots of the replicated state: their encoding, and when a node writes one.

use super::Replicated;
use super::operation::format_version;
use super::output::ReplicatedPlan;
use super::session::Sessions;
use super::upgrade::write_application;
use crate::application::{Application, Timestamp};
use crate::bounded::{Bounded, NUMBER_BYTES};
use crate::codec::{BufferFull, Sink, encode};
use crate::raft::{Member, encode_members};
use crate::{Index, Snapshot, Space};

/// Limits how often a few large entries cause a snapshot by reaching `snapshot_bytes`: at most this many
/// times while a log on the disk grows by `log_bytes`.
const SNAPSHOTS_PER_LIMIT: u64 = 32;

/// The size of a part of the log, or a threshold for it.
#[derive(Clone, Copy)]
struct LogSize {
    entries: usize,
    bytes: u64,
}

impl LogSize {
    #[inline(always)]
    const fn new((entries, bytes): (usize, u64)) -> Self {
        Self { entries, bytes }
    }

    /// Returns true if neither the entries nor the bytes have reached the threshold.
    #[inline(always)]
    const fn is_below(self, threshold: Self) -> bool {
        self.entries < threshold.entries && self.bytes < threshold.bytes
    }

    #[inline(always)]
    const fn half(self) -> Self {
        Self { entries: self.entries.div_ceil(2), bytes: self.bytes.div_ceil(2) }
    }

    #[inline(always)]
    const fn one_and_a_half(self) -> Self {
        Self { entries: self.entries + self.entries / 2, bytes: self.bytes + self.bytes / 2 }
    }
}

/// A snapshot whose first part is encoded already.
#[cfg(feature = "alloc")]
struct PartlyEncoded {
    encoded: alloc::vec::Vec<u8>,
    rest: crate::FrozenSnapshot,
}

#[cfg(feature = "alloc")]
#[deny(clippy::missing_trait_methods)]
impl Snapshot for PartlyEncoded {
    fn write(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        sink.put(&self.encoded)?;
        self.rest.write(sink)
    }

    fn needs_state(&self) -> bool {
        self.rest.needs_state()
    }

    /// This is a frozen copy already.
    fn freeze(&self) -> Option<crate::FrozenSnapshot> {
        None
    }
}

/// The replicated state after the last applied entry, borrowed for encoding.
pub struct StateSnapshot<'a, A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize> {
    pub(super) members: S::PeerList<Member>,
    application: &'a A,
    sessions: &'a Sessions<A::Reply, S, SESSIONS, REPLIES>,
    time: Timestamp,
    version: u8,
}

impl<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize> Snapshot
    for StateSnapshot<'_, A, S, SESSIONS, REPLIES>
{
    #[cfg(feature = "alloc")]
    fn freeze(&self) -> Option<crate::FrozenSnapshot> {
        let rest = self.application.freeze(self.version)?;
        let mut encoded = alloc::vec::Vec::new();
        self.write_header(&mut encoded).ok()?;
        Some(alloc::boxed::Box::new(PartlyEncoded { encoded, rest }))
    }

    fn write(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        self.write_header(sink)?;
        write_application(self.application, self.version, sink)
    }
}

impl<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize>
    StateSnapshot<'_, A, S, SESSIONS, REPLIES>
{
    /// Encodes everything but the application.
    fn write_header(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        encode(&(format_version::<S::Profile>(), self.time), sink)?;
        sink.put(&[self.version])?;
        encode(&Replicated::<A, S, SESSIONS, REPLIES>::limits_in(self.version), sink)?;
        encode_members(&self.members, sink)?;
        self.sessions.write_snapshot(sink)
    }
}

/// The state and its sessions, in a form that a driver can borrow.
#[deny(clippy::missing_trait_methods)]
impl<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize> Snapshot
    for Replicated<A, S, SESSIONS, REPLIES>
{
    fn needs_state(&self) -> bool {
        !(self.is_writing_snapshot && self.omits_state)
    }

    #[cfg(feature = "alloc")]
    fn freeze(&self) -> Option<crate::FrozenSnapshot> {
        self.snapshot().freeze()
    }

    fn write(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        self.snapshot().write(sink)
    }
}

impl<A: Bounded, S: Space, const SESSIONS: usize, const REPLIES: usize> Replicated<A, S, SESSIONS, REPLIES> {
    /// Length of the longest snapshot in bytes: versions, limits, time, members, sessions with their
    /// replies, and state.
    pub const SNAPSHOT_BYTES: usize = (2 + 5 + 3 * NUMBER_BYTES)
        + S::PEERS * (NUMBER_BYTES + 1)
        + SESSIONS * (4 * NUMBER_BYTES + 3 + REPLIES * (1 + A::REPLY_BYTES + 2 * NUMBER_BYTES))
        + A::STATE_BYTES;
}

impl<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize>
    Replicated<A, S, SESSIONS, REPLIES>
{
    /// The replicated state after the last applied entry.
    #[doc(hidden)]
    pub fn snapshot(&self) -> StateSnapshot<'_, A, S, SESSIONS, REPLIES> {
        StateSnapshot {
            members: self.raft.members_at(self.applied.index),
            application: &self.application,
            sessions: &self.sessions,
            time: self.clock.applied(),
            version: self.version(),
        }
    }

    /// Asks the driver to write a snapshot, if one is due.
    pub(super) fn plan_write_snapshot(&mut self) -> Option<ReplicatedPlan<A>> {
        if self.is_writing_snapshot || !self.is_snapshot_due() {
            return None;
        }

        // The snapshot waits for a checkpoint in progress, which would delete it. The exception is a snapshot
        // that was requested to free space during a partial checkpoint. A partial checkpoint does not delete
        // the snapshot, and may be waiting for that space.
        if self.raft.is_checkpointing() && !(self.raft.has_spans() && self.is_snapshot_requested) {
            return None;
        }

        // Rule replicated.snapshot.decodes: A snapshot that cannot be read back does not replace the log.
        if let Err(refused) = self.check_snapshot() {
            return Some(ReplicatedPlan::SnapshotRefused(refused));
        }

        self.is_writing_snapshot = true;
        if S::IS_ON_HEAP {
            self.batched.on_snapshot_begun();
        }
        self.omits_state = self.is_state_durable() && !self.raft.is_snapshot_needed();
        Some(ReplicatedPlan::WriteSnapshot)
    }

    /// The next work for a log on the disk: writes a snapshot, evicts entries from memory, or reads them
    /// back.
    pub(super) fn plan_log_on_disk(&mut self) -> Option<ReplicatedPlan<A>> {
        if let Some(plan) = self.plan_write_snapshot() {
            return Some(plan);
        }

        let has_evicted = self.evict_if_due();
        if has_evicted {
            return self.plan_raft();
        }

        if let Some(first) = self.raft.plan_read_entries(self.applied.index) {
            return Some(ReplicatedPlan::ReadEntries(first));
        }
        self.raft.take_abandoned_catch_up().map(ReplicatedPlan::CatchUpAbandoned)
    }

    /// Evicts entries from memory if the window has reached the threshold. Returns whether it did.
    fn evict_if_due(&mut self) -> bool {
        let window = LogSize::new(self.raft.window_usage());
        let threshold = self.snapshot_threshold();
        if window.is_below(threshold) {
            return false;
        }

        // The eviction waits if a snapshot is being written, or is postponed for a follower. That snapshot
        // will soon free the window, which saves the checkpoint of an eviction.
        let is_full = self.is_log_nearly_full();
        let can_wait = window.is_below(threshold.one_and_a_half()) && !is_full;
        if can_wait && (self.is_writing_snapshot || self.raft.is_log_needed(self.applied.index)) {
            return false;
        }

        self.raft.evict_if_due(self.applied.index, is_full)
    }

    /// Returns true if this node leads, and a follower receives its snapshot or waits for the next one.
    pub fn owes_snapshot(&self) -> bool {
        let only_with_snapshot = true;
        self.raft.is_follower_catching_up(only_with_snapshot) || self.raft.is_snapshot_needed()
    }

    /// Returns true if a snapshot should replace the log now.
    pub(super) fn is_snapshot_due(&self) -> bool {
        let log_size = self.with_batched(self.uncompacted_size());
        let is_awaited = self.is_snapshot_requested || self.raft.awaits_snapshot();

        // If the state may be wrong, the node retains the last snapshot and the log, from which a corrected
        // program can rebuild the state.
        // Rule replicated.doubted.log: A state that may be wrong replaces the log only for lack of space.
        if self.is_state_doubted() && !self.is_snapshot_requested && !self.needs_space() {
            return false;
        }
        if log_size.is_below(self.snapshot_threshold()) && !is_awaited {
            return false;
        }
        if self.is_snapshot_postponed(is_awaited) || !self.has_state_to_write() {
            return false;
        }

        // A node with a nearly full log rejects entries, and the leader may need that node for a quorum. So
        // lack of space overrides all reasons to wait.
        is_awaited || self.is_snapshot_worthwhile(log_size) || self.needs_space()
    }

    /// Returns true if this node has its state, and a new snapshot would cover more entries or replace a
    /// withheld one.
    fn has_state_to_write(&self) -> bool {
        // Rule replicated.state.lost: A node without the state writes no snapshot.
        if self.raft.lacks_state() {
            return false;
        }

        let compacted = self.raft.snapshot().map_or(Index::default(), |last| last.last_included.index);
        // Rule replicated.state.again: A withheld snapshot is written again at the same index, because no
        // later entry may commit without the follower that needs it.
        let must_write_again = self.raft.is_snapshot_withheld() && self.raft.is_snapshot_needed();

        self.applied.index > compacted
            || (must_write_again && self.applied.index == compacted && compacted > Index::default())
    }

    /// Returns true if a snapshot is worth its cost, although no follower waits for it and the log still has
    /// space. `log_size` is the size of the log after the last snapshot.
    fn is_snapshot_worthwhile(&self, log_size: LogSize) -> bool {
        let threshold = self.snapshot_threshold();
        let state_bytes = self.raft.snapshot().map_or(0, |last| last.size_bytes);
        let freed_size = self.with_batched(LogSize::new(self.raft.log_usage_to(self.applied.index)));

        // A snapshot must free at least half of the threshold. Otherwise each applied entry could cause
        // another snapshot while many commands are in flight.
        if freed_size.is_below(threshold.half()) {
            return false;
        }

        // Each snapshot writes the whole state again. So a log that is smaller than the state may exceed the
        // threshold by half.
        let is_log_cheaper = log_size.bytes < state_bytes && log_size.is_below(threshold.one_and_a_half());
        // Rule replicated.snapshot.needed: A leader keeps its log for a follower that catches up, while there
        // is space.
        let is_log_needed = self.raft.is_log_needed(self.applied.index);
        let prefers_log = is_log_cheaper || is_log_needed;
        if !self.raft.is_log_on_disk() {
            return !prefers_log;
        }

        // Rule replicated.snapshot.limit: A log that has reached its limit on the disk is compacted.
        if self.raft.exceeds_disk_limit(0) {
            return true;
        }

        let window = LogSize { entries: S::WINDOW, bytes: self.raft.config().window_bytes };
        let stays_in_memory = prefers_log && log_size.is_below(window);
        // A large state is written only if the snapshot frees at least as many bytes of the log as the state
        // has (thesis 5.1.2).
        let is_state_too_large = freed_size.bytes < state_bytes && threshold.bytes < state_bytes;
        let only_with_snapshot = true;
        let is_sending_snapshot = self.raft.is_follower_catching_up(only_with_snapshot);
        let min_freed_bytes =
            self.raft.disk_usage().map_or(0, |(_, limit_bytes)| limit_bytes / SNAPSHOTS_PER_LIMIT);
        let has_few_large_entries =
            log_size.entries < threshold.entries && freed_size.bytes < min_freed_bytes;

        !(stays_in_memory || is_state_too_large || is_sending_snapshot || has_few_large_entries)
    }

    /// The size of the log after the last snapshot.
    fn uncompacted_size(&self) -> LogSize {
        if self.raft.is_log_on_disk() {
            LogSize::new(self.raft.log_usage_to(self.last_entry().index))
        } else {
            LogSize::new(self.raft.window_usage())
        }
    }

    /// The size of a log in which each applied command counts as an entry.
    #[inline(always)]
    const fn with_batched(&self, size: LogSize) -> LogSize {
        let batched = if S::IS_ON_HEAP { self.batched.uncompacted } else { 0 };
        LogSize { entries: size.entries.saturating_add(batched), ..size }
    }

    #[inline(always)]
    const fn snapshot_threshold(&self) -> LogSize {
        LogSize { entries: self.limits.snapshot_entries, bytes: self.limits.snapshot_bytes }
    }

    /// Returns true if the log is nearly full, and only a snapshot can free space. A log on the disk can
    /// evict entries from memory instead, until it exceeds its size limit on the disk.
    fn needs_space(&self) -> bool {
        let margins = 1;
        self.is_log_nearly_full() && (!self.raft.is_log_on_disk() || self.raft.exceeds_disk_limit(margins))
    }

    /// Returns true if the log has no space for the largest command.
    pub fn is_log_nearly_full(&self) -> bool {
        !self.raft.accepts_command(self.raft.config().append_bytes)
    }
}

/// Counts the applied commands that follow the first one of their [batch](Application::batch_len).
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct BatchedCommands {
    /// The commands after the last snapshot.
    uncompacted: usize,
    /// Those of them that the unfinished snapshot covers.
    covered: usize,
}

impl BatchedCommands {
    pub(super) const fn add(&mut self, batch_len: usize) {
        self.uncompacted = self.uncompacted.saturating_add(batch_len.saturating_sub(1));
    }

    const fn on_snapshot_begun(&mut self) {
        self.covered = self.uncompacted;
    }

    pub(super) const fn on_snapshot_written(&mut self) {
        self.uncompacted -= self.covered;
        self.covered = 0;
    }
}
