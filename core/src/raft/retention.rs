//! A log on the disk: when entries leave memory, how they return, and how long they stay on the disk.
//!
//! ```text
//!  start          snapshot                 base                last
//!    |-- trailing ---|------- evicted -------|------ window ------|
//!    |<------------- spans, pages ---------->|<----- memory ----->|
//! ```
//!
//! A *partial checkpoint* evicts committed entries from memory. It contains their spans and the window, and
//! leaves the evicted entries in their original records. It therefore copies little, and a restart replays
//! only the window.
//!
//! A follower's *catch-up* starts with the first chunk of a snapshot. It ends when the follower has caught up
//! with the log, or stops making progress. Meanwhile the leader retains that snapshot and all entries that
//! the follower lacks, up to a limit.
//!
//! `docs/internals/decisions.md` has the reasons. Only [`Replicated`](crate::Replicated) on the heap has such
//! a log.

use super::durable_machine::decode_record;
use super::older::MAX_SPANS;
use super::progress::{Progress, ProgressState};
use super::role::RoleState;
use super::{Raft, SnapshotState};
use crate::codec::Malformed;
use crate::space::List;
use crate::{Command, Index, Instant, NodeId, Position, Space};
use core::fmt;

/// A leader gives up a catch-up after this many election timeouts without progress.
const CATCH_UP_TIMEOUTS: u8 = 200;
/// The log retains at most this many spans, unless it needs more for a follower's catch-up or for the entries
/// after its snapshot.
const TRAILING_SPANS: usize = 1 << 11;
/// The *margin* is the limit of the log divided by this number. Trailing entries take at most one margin. The
/// log may also exceed its limit by one margin while a snapshot is being written.
const MARGIN_DIVISOR: u64 = 8;

/// The state of a log on the disk, besides its entries.
#[derive(Debug)]
pub(super) struct Retention<S: Space> {
    /// The disk is almost full, so the log retains no optional entries.
    lacks_space: bool,
    evicted_at: Instant,
    /// Abandoned catch-ups that are not reported yet.
    abandoned: S::PeerList<AbandonedCatchUp>,
}

impl<S: Space> Retention<S> {
    pub(super) fn new(now: Instant) -> Self {
        Self { lacks_space: false, evicted_at: now, abandoned: Default::default() }
    }
}

/// A leader has abandoned a follower's catch-up, and removed entries that the follower needed after its
/// snapshot. The follower gets a new snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AbandonedCatchUp {
    /// The follower whose transfer begins again.
    pub node: NodeId,
    /// The size of the entries that the follower lacked.
    pub missing_bytes: u64,
    /// The maximum size of the entries that the leader retains for a follower.
    pub limit_bytes: u64,
}

impl fmt::Display for AbandonedCatchUp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { node, missing_bytes, limit_bytes } = *self;
        write!(
            f,
            "node {} needs a new copy of the state: it lacks {missing_bytes} bytes of the log, ",
            node.get()
        )?;

        if missing_bytes > limit_bytes {
            write!(
                f,
                "and this node keeps {limit_bytes}. Raise the size of the log on disk, or write less for a \
                 while"
            )
        } else {
            f.write_str(
                "and the disk of this node is almost full. Free some space, or write less for a while",
            )
        }
    }
}

/// The state of a follower's catch-up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CatchUp {
    Inactive,
    /// The leader gives up after this many further election timeouts without progress.
    Active {
        timeouts_left: u8,
    },
    /// A new catch-up starts only when the follower makes progress, not when the leader sends another chunk.
    GivenUp,
}

impl CatchUp {
    pub(super) const RENEWED: Self = Self::Active { timeouts_left: CATCH_UP_TIMEOUTS };

    pub(super) const fn is_active(self) -> bool {
        matches!(self, Self::Active { .. })
    }

    /// A catch-up without progress ends, even if the follower answers heartbeats.
    pub(super) const fn on_timeout(&mut self) {
        match self {
            Self::Active { timeouts_left: ..=1 } => *self = Self::GivenUp,
            Self::Active { timeouts_left } => *timeouts_left -= 1,
            Self::Inactive | Self::GivenUp => {}
        }
    }

    /// Updates the catch-up after the follower has acknowledged new entries. An active catch-up gets all its
    /// timeouts back if the follower `is_far` behind. A catch-up that was given up is cleared.
    ///
    /// For a follower that is close, the timeouts keep running out, which gives it time to restore its state.
    /// The catch-up thus ends even under a load that always keeps entries in flight.
    pub(super) const fn on_acknowledged(&mut self, is_far: bool) {
        match self {
            Self::Active { .. } if is_far => *self = Self::RENEWED,
            Self::Active { .. } => {}
            Self::Inactive | Self::GivenUp => *self = Self::Inactive,
        }
    }
}

impl Progress {
    /// The follower needs all entries after this index: the end of its snapshot, or else its match index.
    pub(super) const fn needs_log_after(&self) -> Index {
        match self.state {
            ProgressState::Snapshot { snapshot, .. } => snapshot.last_included.index,
            ProgressState::Probe { .. } | ProgressState::Replicate => self.matched,
        }
    }
}

impl<C: Command, S: Space, A: SnapshotState> Raft<C, S, A> {
    pub(crate) fn is_log_on_disk(&self) -> bool {
        self.log.older.get().is_some()
    }

    /// Returns true if the latest checkpoint is a partial one.
    pub(crate) fn has_spans(&self) -> bool {
        !self.log.spans().is_empty()
    }

    /// The size of all entries in the log, including trailing ones, and the limit on the entries that are
    /// retained for a follower.
    pub(crate) fn disk_usage(&self) -> Option<(u64, u64)> {
        let limit_bytes = self.log.older.get()?.limit_bytes;
        Some((self.log.bytes_between(self.log.start(), self.log.last().index), limit_bytes))
    }

    /// The last entry that the snapshot covers.
    #[inline(always)]
    pub(super) fn compacted(&self) -> Position {
        if !self.is_log_on_disk() {
            return self.log.base();
        }
        self.snapshot.map_or(Position::ORIGIN, |snapshot| snapshot.last_included)
    }

    /// Returns true if the evicted entries after the snapshot exceed the log's size limit by more than
    /// `margins` eighths of that limit. Also returns true if there are too many spans: half of `MAX_SPANS` if
    /// `margins` is 0, and `MAX_SPANS` if it is 1.
    pub(crate) fn exceeds_disk_limit(&self, margins: u8) -> bool {
        self.log.older.get().is_some_and(|older| {
            let margin_bytes = older.limit_bytes / MARGIN_DIVISOR * u64::from(margins);
            let (_, evicted_bytes) = self.log_usage_to(self.log.base().index);
            evicted_bytes > older.limit_bytes.saturating_add(margin_bytes)
                || older.spans.len() >= MAX_SPANS / 2 * (1 + usize::from(margins))
        })
    }

    /// The index up to which a checkpoint evicts entries from memory.
    ///
    /// The result is usually `applied`. Committed entries that are not applied yet are also evicted if the
    /// window is full, or if they exceed the size of a record. Reading them back later costs less than
    /// copying them into the checkpoint.
    fn eviction_end(&self, applied: Index, is_window_full: bool) -> Index {
        let unapplied_bytes = self.log.bytes_between(applied.max(self.log.base().index), self.evictable());
        // Rule raft.evict.behind: The checkpoints of a node that catches up do not copy its window.
        let is_behind = unapplied_bytes > self.config.record_bytes as u64;
        // Rule raft.evict.space: Entries that are not applied do not take the last space on the disk.
        // Evicting unapplied entries would let the node accept more entries, and no snapshot can free entries
        // that are not applied.
        let lacks_space = self.retention.get().is_some_and(|retention| retention.lacks_space);

        let margins = 1;
        let evicts_unapplied =
            (is_window_full || is_behind) && !lacks_space && !self.exceeds_disk_limit(margins);
        if evicts_unapplied { self.evictable() } else { applied }
    }

    fn evictable(&self) -> Index {
        // Evicted entries cannot be truncated, and are read back from their records.
        // Rule raft.evict.committed: Only entries that are committed and durable leave memory.
        self.commit_index.min(self.log.durable())
    }

    /// Evicts committed entries from memory, if the freed memory justifies the checkpoint that an eviction
    /// needs. Returns whether entries were evicted.
    pub(crate) fn evict_if_due(&mut self, applied: Index, is_window_full: bool) -> bool {
        let Some(retention) = self.retention.get() else { return false };
        let evict_to = self.eviction_end(applied, is_window_full);
        let base = self.log.base().index;
        let last = self.log.last().index;

        // The checkpoint copies the entries that stay in memory, so an eviction should free at least as many
        // bytes. But a full window may prevent the remaining entries from being committed. A full window is
        // therefore evicted once per election timeout, however little that frees.
        let frees_enough = self.log.bytes_between(base, evict_to) >= self.log.bytes_between(evict_to, last);
        let is_stuck = is_window_full
            && evict_to >= self.evictable()
            && self.now >= retention.evicted_at.after_micros(self.timing.timeout_micros);
        let is_worthwhile = frees_enough || is_stuck;
        let margins = 1;
        if evict_to <= base || !is_worthwhile || self.is_checkpointing() || self.exceeds_disk_limit(margins) {
            return false;
        }

        self.evict(evict_to);
        if let Some(retention) = self.retention.get_mut() {
            retention.evicted_at = self.now;
        }
        let trailing_bytes = u64::MAX;
        self.release_entries(trailing_bytes);
        self.on_window_freed();
        true
    }

    fn evict(&mut self, to: Index) {
        let end = self.log.summarize_in_spans(to);
        self.log.compact(end, self.trailing_limits());
    }

    /// Compacts the log for a new snapshot that ends at `to`. Up to `trailing_bytes` of the entries before
    /// `to` stay on the disk.
    pub(super) fn compact_on_disk(&mut self, to: Position, applied: Index, trailing_bytes: u64) {
        // If the spans cannot cover all entries up to the snapshot, a gap would separate the older entries
        // from the window. The older entries are then dropped.
        let spans_end = self.log.summarize_in_spans(to.index);
        if spans_end.index < to.index {
            self.log.forget_older();
        }
        self.log.compact(to.max(self.log.base()), self.trailing_limits());

        // If the entries after the snapshot fit into one message, they are copied into the checkpoint instead
        // of being evicted. An idle group can then free its earlier records without another snapshot.
        let is_long = self.log.size_bytes() > self.config.append_bytes as u64;
        let is_window_full = false;
        let evict_to = if is_long { self.eviction_end(applied, is_window_full) } else { to.index };
        self.evict(evict_to);

        // Rule raft.compact.incoming: A follower's own snapshot does not end the transfer of a later one.
        self.incoming.take_if(|incoming| incoming.id.last_included.index <= to.index);
        self.release_entries(trailing_bytes);
    }

    #[cfg(feature = "alloc")]
    pub(crate) fn set_lacks_space(&mut self, lacks_space: bool) {
        if let Some(retention) = self.retention.get_mut() {
            retention.lacks_space = lacks_space;
        }
    }

    /// Releases the entries on the disk that the snapshot already covers. If the disk lacks space, also
    /// releases the entries that are retained for followers.
    ///
    /// Returns true if a full checkpoint is now possible and cheap: it would fit into an ordinary record, and
    /// let the store free all earlier records. For a log in memory, the result is always true.
    pub(crate) fn release_disk(&mut self, now: Instant) -> bool {
        self.advance_clock(now);
        if !self.is_log_on_disk() {
            return true;
        }

        let spans_before = self.log.spans().len();
        let trailing_bytes = 0;
        self.release_entries(trailing_bytes);
        if self.log.spans().len() < spans_before {
            self.stage_checkpoint();
        }

        let mut transfers = self.followers().filter_map(|follower| follower.snapshot);
        // No full checkpoint replaces entries or a snapshot that a follower needs.
        let has_nothing_to_retain =
            self.log.spans().len() <= 1 && transfers.all(|(snapshot, _)| Some(snapshot) == self.snapshot);
        has_nothing_to_retain && self.log.size_bytes() <= self.config.record_bytes as u64
    }

    /// Drops the entries on the disk that the snapshot covers. Retains the last `trailing_bytes` of them, up
    /// to an eighth of the log's limit, and all entries that a catching-up follower needs.
    fn release_entries(&mut self, trailing_bytes: u64) {
        let Some((_, limit_bytes)) = self.disk_usage() else { return };
        let needed_after = self.retain_for_catch_ups(limit_bytes);
        let compacted = self.compacted().index;
        let retained_bytes = trailing_bytes.min(limit_bytes / MARGIN_DIVISOR);
        let lacks_space = self.retention.get().is_some_and(|retention| retention.lacks_space);

        let Some(older) = self.log.older.get_mut() else { return };
        let retained_start_bytes = older.end_bytes(compacted).unwrap_or(0).saturating_sub(retained_bytes);
        older.release(
            needed_after,
            |span| span.end_bytes >= retained_start_bytes && !lacks_space,
            TRAILING_SPANS,
        );
        older.drop_pages();
    }

    /// Returns the index after which the log must retain its entries, for this node and for followers that
    /// are catching up. Abandons a catch-up that needs more than `limit_bytes` of entries, or any catch-up if
    /// the disk is almost full.
    fn retain_for_catch_ups(&mut self, limit_bytes: u64) -> Index {
        let compacted = self.compacted().index;
        let last_index = self.log.last().index;
        let RoleState::Leader(leader) = &mut self.state else { return compacted };
        let Some(retention) = self.retention.get_mut() else { return compacted };

        let mut needed_after = compacted;
        for (peer, (progress, member)) in leader.progress.iter_mut().zip(self.members.iter()).enumerate() {
            let follower_needs_after = progress.needs_log_after();
            let missing_bytes = self.log.bytes_between(follower_needs_after, last_index);
            let is_catching_up = progress.catch_up.is_active()
                && follower_needs_after >= self.log.start()
                && member.role.is_member();
            // One slow follower must not fill the leader's disk.
            let is_within_limit = missing_bytes <= limit_bytes && !retention.lacks_space;
            // Without retention, a transfer that takes longer than the interval between snapshots would never
            // end.
            if is_catching_up && is_within_limit {
                needed_after = needed_after.min(follower_needs_after);
                continue;
            }

            if is_catching_up && follower_needs_after < compacted {
                // The list has space for one report per peer. Further ones are dropped.
                let report = AbandonedCatchUp { node: member.id, missing_bytes, limit_bytes };
                let _ = retention.abandoned.push(report);
                progress.catch_up = CatchUp::GivenUp;
            }
            // No transfer continues with a snapshot that the store deletes.
            if progress.snapshot_transfer::<S>().is_some_and(|(snapshot, _)| Some(snapshot) != self.snapshot)
            {
                progress.pace.on_overtaken();
                progress.end_snapshot_transfer();
                self.peers_due.insert(peer);
            }
        }
        needed_after
    }

    /// The last included index of the oldest snapshot that this node needs: its current snapshot, or one that
    /// it still sends to a follower.
    pub(super) fn oldest_snapshot(&self) -> Index {
        let transfers = self.followers().filter_map(|follower| follower.snapshot);
        transfers
            .fold(self.compacted().index, |oldest, (snapshot, _)| oldest.min(snapshot.last_included.index))
    }

    /// Ends the catch-ups that are complete. Runs with each heartbeat of a leader.
    pub(super) fn check_catch_ups(&mut self) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        for progress in leader.progress.iter_mut() {
            if !progress.awaits_chunks::<S>() && progress.matched >= self.commit_index {
                progress.catch_up = CatchUp::Inactive;
            }
        }
    }

    /// Returns true if a follower of this node is catching up. With `only_with_snapshot`, a follower that
    /// only lacks the entries after its snapshot does not count.
    pub(crate) fn is_follower_catching_up(&self, only_with_snapshot: bool) -> bool {
        let RoleState::Leader(leader) = &self.state else { return false };
        let mut catching_up = leader.progress.iter().filter(|progress| progress.catch_up.is_active());
        catching_up.any(|progress| !only_with_snapshot || progress.awaits_chunks::<S>())
    }

    pub(crate) fn take_abandoned_catch_up(&mut self) -> Option<AbandonedCatchUp> {
        self.retention.get_mut()?.abandoned.remove(0)
    }

    /// The next entry to read from the disk, for a follower or for the application. The application has
    /// applied the entries up to `applied`.
    pub(crate) fn plan_read_entries(&mut self, applied: Index) -> Option<Index> {
        // Rule raft.older.loaded: An application gets no entry before it has loaded the snapshot.
        let application_needs_entries = applied < self.last_applied && self.pending_load.is_none();
        if application_needs_entries && self.log.is_evicted(applied.next()) {
            // This call requests the page if that is not in memory. Its result is not needed.
            self.log.message_end(self.me, applied, &self.config, self.now);
        }

        self.log.older.get_mut()?.take_request()
    }

    /// Requests the entries after `applied`, and drops all earlier requests and pages.
    pub(crate) fn request_entries_after(&mut self, applied: Index) {
        if let Some(older) = self.log.older.get_mut() {
            older.drop_pages();
        }
        self.log.message_end(self.me, applied, &self.config, self.now);
    }

    /// Adds the entries in a record that the driver has read to the pages that wait for them.
    pub(crate) fn handle_stored_record(&mut self, now: Instant, bytes: &[u8]) -> Result<(), Malformed> {
        self.advance_clock(now);
        let followers = self.other_peers();
        let Some(older) = self.log.older.get_mut() else { return Ok(()) };
        let record = decode_record::<C, S>(bytes)?;
        let Some((mut index, entries)) = record.entries() else { return Ok(()) };

        entries.for_each(|entry| {
            index = index.next();
            older.on_read(index, entry, self.config.inflight_bytes);
        });

        if matches!(self.state, RoleState::Leader(_)) {
            self.peers_due = self.peers_due.union(followers);
        }
        Ok(())
    }

    /// Frees the trailing entries and the spare capacity of the log in memory.
    #[cfg(feature = "alloc")]
    pub(crate) fn shrink_log(&mut self) {
        self.log.shrink_to_fit();
    }
}
