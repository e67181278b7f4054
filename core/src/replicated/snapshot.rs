//! Snapshots of the replicated state: their encoding, and when a node writes one.

use super::Replicated;
use super::operation::format_version;
use super::output::ReplicatedPlan;
use super::session::Sessions;
use super::upgrade::write_application;
use crate::application::{Application, Timestamp};
use crate::bounded::{Bounded, NUMBER_BYTES};
use crate::codec::{BufferFull, Sink, encode};
use crate::raft::Member;
use crate::{Index, Snapshot, Space};

/// A few large entries reach the threshold in bytes. They cause at most this many snapshots while a log on
/// the disk grows by its limit.
const SNAPSHOTS_PER_LIMIT: u64 = 32;

/// A state of which the first part is encoded already.
#[cfg(feature = "alloc")]
pub(crate) struct PartlyEncoded {
    pub(crate) encoded: alloc::vec::Vec<u8>,
    pub(crate) rest: crate::FrozenSnapshot,
}

#[cfg(feature = "alloc")]
impl Snapshot for PartlyEncoded {
    fn write(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        sink.put(&self.encoded)?;
        self.rest.write(sink)
    }
}

/// The replicated state after the last applied entry, borrowed for encoding.
pub struct StateSnapshot<'a, A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize> {
    pub(super) members: S::PeerList<Member>,
    application: &'a A,
    sessions: &'a Sessions<A::Reply, S, SESSIONS, REPLIES>,
    time: Timestamp,
    needs_state: bool,
    version: u8,
}

impl<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize> Snapshot
    for StateSnapshot<'_, A, S, SESSIONS, REPLIES>
{
    fn needs_state(&self) -> bool {
        self.needs_state
    }

    #[cfg(feature = "alloc")]
    fn freeze(&self) -> Option<crate::FrozenSnapshot> {
        // A frozen state has the layout of this release.
        let rest = self.application.freeze().filter(|_| self.version == A::VERSION)?;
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
        encode(&(self.members.len() as u64), sink)?;
        self.members.iter().try_for_each(|member| encode(member, sink))?;
        self.sessions.write_snapshot(sink)
    }
}

impl<A: Bounded, S: Space, const SESSIONS: usize, const REPLIES: usize> Replicated<A, S, SESSIONS, REPLIES> {
    /// Length of the longest snapshot in bytes: versions, time, members, sessions with their replies, and
    /// state.
    pub const SNAPSHOT_BYTES: usize = (2 + 3 * NUMBER_BYTES)
        + S::PEERS * (NUMBER_BYTES + 1)
        + SESSIONS * (4 * NUMBER_BYTES + 3 + REPLIES * (1 + A::REPLY_BYTES + 2 * NUMBER_BYTES))
        + A::STATE_BYTES;
}

impl<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize>
    Replicated<A, S, SESSIONS, REPLIES>
{
    /// The replicated state after the last applied entry.
    pub fn snapshot(&self) -> StateSnapshot<'_, A, S, SESSIONS, REPLIES> {
        let members = self.raft.members_at(self.applied.index);
        let (time, needs_state) = (self.clock.applied(), !(self.is_writing_snapshot && self.omits_state));
        StateSnapshot {
            members,
            application: &self.application,
            sessions: &self.sessions,
            time,
            needs_state,
            version: self.version(),
        }
    }

    pub(super) fn plan_write_snapshot(&mut self) -> Option<ReplicatedPlan<A>> {
        if self.is_writing_snapshot || !self.is_snapshot_due() {
            return None;
        }
        // A partial checkpoint deletes no later snapshot, and may wait for the space that a requested one
        // frees.
        if self.raft.is_checkpointing() && !(self.raft.has_spans() && self.is_snapshot_requested) {
            return None;
        }
        // Rule replicated.snapshot.decodes: A snapshot that cannot be read back does not replace the log.
        if let Err(refused) = self.check_snapshot() {
            return Some(ReplicatedPlan::SnapshotRefused(refused));
        }
        self.is_writing_snapshot = true;
        self.omits_state = self.is_state_durable() && !self.raft.is_snapshot_needed();
        Some(ReplicatedPlan::WriteSnapshot)
    }

    /// Writes a snapshot, or moves entries out of memory, or back.
    pub(super) fn plan_log_on_disk(&mut self) -> Option<ReplicatedPlan<A>> {
        if let Some(plan) = self.plan_write_snapshot() {
            return Some(plan);
        }
        let (len, size_bytes) = self.raft.window_usage();
        let (entries, bytes) = (self.limits.snapshot_entries, self.limits.snapshot_bytes);
        if len >= entries || size_bytes >= bytes {
            let is_full = self.is_log_nearly_full();
            // A snapshot that is being written or put off soon frees the window, without a second checkpoint.
            let may_wait = len < entries + entries / 2 && size_bytes < bytes + bytes / 2 && !is_full;
            let waits = may_wait && (self.is_writing_snapshot || self.raft.is_log_needed(self.applied.index));
            if !waits && self.raft.evict_if_due(self.applied.index, is_full) {
                return self.plan_raft();
            }
        }
        let read = self.raft.plan_read_entries(self.applied.index).map(ReplicatedPlan::ReadEntries);
        read.or_else(|| self.raft.take_abandoned_fill().map(ReplicatedPlan::FillAbandoned))
    }

    /// Returns true if the log is long enough to be replaced by a snapshot.
    pub(super) fn is_snapshot_due(&self) -> bool {
        let is_on_disk = self.raft.is_log_on_disk();
        let (len, size_bytes) = if is_on_disk {
            self.raft.log_usage_to(self.last_entry().index)
        } else {
            self.raft.window_usage()
        };
        let (entries, bytes) = (self.limits.snapshot_entries, self.limits.snapshot_bytes);
        let is_awaited = self.is_snapshot_requested || self.raft.awaits_snapshot();
        // Rule replicated.doubted.log: A state that may be wrong replaces the log only for lack of space.
        if self.is_state_doubted() && !self.is_snapshot_requested && !self.needs_space() {
            return false;
        }
        if len < entries && size_bytes < bytes && !is_awaited || self.is_snapshot_postponed(is_awaited) {
            return false;
        }
        let (base, last_size) = self
            .raft
            .snapshot()
            .map_or((Index::default(), 0), |last| (last.last_included.index, last.size_bytes));
        // Each snapshot writes the whole state again, so a log that is smaller may grow by half.
        let is_cheaper =
            size_bytes < last_size && len < entries + entries / 2 && size_bytes < bytes + bytes / 2;
        // Rule replicated.snapshot.needed: A leader keeps its log for a follower that catches up, while there
        // is space.
        let mut keeps_log = is_cheaper || self.raft.is_log_needed(self.applied.index);
        let (freed_entries, freed_bytes) = self.raft.log_usage_to(self.applied.index);
        if is_on_disk {
            keeps_log &= len < S::WINDOW && size_bytes < self.raft.config().window_bytes;
            // Thesis 5.1.2: a large state is written when that frees as much of the log.
            keeps_log |= freed_bytes < last_size && bytes < last_size || self.raft.is_filling(true);
            keeps_log |= len < entries
                && freed_bytes < self.raft.disk_usage().map_or(0, |usage| usage.1 / SNAPSHOTS_PER_LIMIT);
            // Rule replicated.snapshot.limit: A log that has reached its limit on the disk is compacted.
            keeps_log &= !self.raft.exceeds_disk_limit(0);
        }
        // A snapshot must free at least half of the threshold. Otherwise each applied entry could cause
        // another snapshot while many commands are in flight.
        let frees_too_little = freed_entries < entries.div_ceil(2) && freed_bytes < bytes.div_ceil(2);
        // Rule replicated.state.again: A withheld snapshot is written again at the same index, because no
        // later entry may commit without the follower that needs it.
        let is_repeated = self.raft.is_snapshot_withheld() && self.raft.is_snapshot_needed();
        // A node with a nearly full log rejects entries, and the leader may need it for a quorum.
        (self.applied.index > base || is_repeated && self.applied.index == base && base > Index::default())
            // Rule replicated.state.lost: A node without the state writes no snapshot.
            && !self.raft.lacks_state()
            && (is_awaited || !(keeps_log || frees_too_little) || self.needs_space())
    }

    /// Returns true if only a snapshot lets the log grow. Entries that can leave memory need none for that.
    fn needs_space(&self) -> bool {
        self.is_log_nearly_full() && (!self.raft.is_log_on_disk() || self.raft.exceeds_disk_limit(1))
    }

    /// Returns true if the log has no space for the largest command.
    pub fn is_log_nearly_full(&self) -> bool {
        !self.raft.accepts_command(self.raft.config().append_bytes)
    }
}
