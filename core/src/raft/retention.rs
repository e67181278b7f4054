//! A log on the disk: when entries leave memory, how they return, and how long they stay on the disk.
//!
//! ```text
//!  start          snapshot                 base                last
//!    |-- trailing ---|------- evicted -------|------ window ------|
//!    |<------------- spans, pages ---------->|<----- memory ----->|
//! ```
//!
//! A *partial checkpoint* evicts committed entries: it has their spans and the window, and leaves the entries
//! themselves in their records. So it copies little, and a restart replays only the window.
//!
//! A leader *fills* a follower from the first chunk of a snapshot until the follower has caught up, or makes
//! no progress. Meanwhile it keeps that snapshot and all entries that the follower lacks, up to the limit.
//! `docs/internals/decisions/0013-log-on-disk.md` has the reasons. Only [`Replicated`](crate::Replicated) on
//! the heap has such a log.

use super::durable_machine::decode_record;
use super::older::{MAX_SPANS, OlderEntries};
use super::progress::{Progress, ProgressState};
use super::role::RoleState;
use super::{Raft, Record};
use crate::codec::Malformed;
use crate::space::List;
use crate::{Command, Index, Instant, NodeId, Position, Space};
use core::fmt;

/// Election timeouts for which a leader fills a follower that makes no progress.
const CATCH_UP_TIMEOUTS: u8 = 200;
/// Spans that a log has at most, if it keeps trailing ones for no certain follower.
const TRAILING_SPANS: usize = 1 << 11;
/// Trailing entries take this part of the limit at most. The log may exceed the limit by as much, while a
/// snapshot is written.
const MARGIN_DIVISOR: u64 = 8;

/// The state of a log on the disk, besides its entries.
#[derive(Debug)]
pub(super) struct Retention<S: Space> {
    /// The disk is almost full, so the log keeps nothing that it can do without.
    lacks_space: bool,
    evicted_at: Instant,
    /// Fills that are not reported yet.
    abandoned: S::PeerList<AbandonedFill>,
}

impl<S: Space> Retention<S> {
    pub(super) fn new(now: Instant) -> Self {
        Self { lacks_space: false, evicted_at: now, abandoned: Default::default() }
    }
}

/// A leader has removed entries that a follower still needed after a snapshot. The follower gets a new one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AbandonedFill {
    /// The follower whose transfer begins again.
    pub node: NodeId,
    /// The size of the entries that it lacked.
    pub missing_bytes: u64,
    /// The size that the leader keeps for a follower.
    pub limit_bytes: u64,
}

impl fmt::Display for AbandonedFill {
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

/// The fill of a follower, and the election timeouts that it has left. An enum would cost a chip some code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CatchUp(u8);

impl CatchUp {
    pub(super) const NONE: Self = Self(0);
    /// Only progress begins another fill.
    const GIVEN_UP: Self = Self(1);
    pub(super) const RENEWED: Self = Self(Self::GIVEN_UP.0 + CATCH_UP_TIMEOUTS);

    pub(super) const fn is_active(self) -> bool {
        self.0 > Self::GIVEN_UP.0
    }

    pub(super) fn give_up(&mut self) {
        self.0 = self.0.min(Self::GIVEN_UP.0);
    }

    pub(super) fn on_timeout(&mut self) {
        // Rule raft.fill.timeout: A fill ends without progress, also if the follower answers.
        self.0 -= u8::from(self.is_active());
    }

    /// The follower has stored entries. That counts as progress while it `is_far` behind. So a follower that
    /// is close has the time to restore its state, and its fill ends although entries are always in flight.
    pub(super) const fn on_acknowledged(&mut self, is_far: bool) {
        if !self.is_active() {
            *self = Self::NONE;
        } else if is_far {
            *self = Self::RENEWED;
        }
    }
}

impl Progress {
    /// The entry after which the follower needs the log.
    const fn needs_log_after(&self) -> Index {
        match self.state {
            ProgressState::Snapshot { snapshot, .. } => snapshot.last_included.index,
            ProgressState::Probe { .. } | ProgressState::Replicate => self.matched,
        }
    }
}

impl<C: Command, S: Space> Raft<C, S> {
    pub(crate) fn is_log_on_disk(&self) -> bool {
        self.log.older.get().is_some()
    }

    /// Returns true if the latest checkpoint is a partial one.
    pub(crate) fn has_spans(&self) -> bool {
        !self.log.spans().is_empty()
    }

    /// The size of the entries in the log, trailing ones included, and the size that it keeps for a follower.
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

    /// Returns true if the entries after the snapshot exceed the limit by this many margins.
    pub(crate) fn exceeds_disk_limit(&self, margins: u8) -> bool {
        self.log.older.get().is_some_and(|older| {
            let margin_bytes = older.limit_bytes / MARGIN_DIVISOR * u64::from(margins);
            self.log_usage_to(self.log.base().index).1 > older.limit_bytes.saturating_add(margin_bytes)
                || older.spans.len() >= MAX_SPANS / 2 * (1 + usize::from(margins))
        })
    }

    /// The entry up to which a checkpoint evicts. Committed entries that are not `applied` go too if the
    /// window `is_full`, or if they are many: reading them back costs less than copying them.
    fn eviction_end(&self, applied: Index, is_full: bool) -> Index {
        let waiting_bytes = self.log.bytes_between(applied.max(self.log.base().index), self.evictable());
        // Rule raft.evict.behind: The checkpoints of a node that catches up do not copy its window.
        let is_behind = waiting_bytes > self.config.record_bytes as u64;
        // Rule raft.evict.space: Entries that no snapshot could free do not take the last space on the disk.
        let lacks_space = self.retention.get().is_some_and(|retention| retention.lacks_space);
        if (is_full || is_behind) && !lacks_space && !self.exceeds_disk_limit(1) {
            self.evictable()
        } else {
            applied
        }
    }

    fn evictable(&self) -> Index {
        // Rule raft.evict.committed: Only entries that are committed and durable leave memory.
        self.commit_index.min(self.log.durable())
    }

    /// Evicts entries if that is worth a checkpoint. Returns whether one is due.
    pub(crate) fn evict_if_due(&mut self, applied: Index, is_full: bool) -> bool {
        let Some(retention) = self.retention.get() else { return false };
        let to = self.eviction_end(applied, is_full);
        let (base, last) = (self.log.base().index, self.log.last().index);
        // The checkpoint copies the rest. But a full window may hold up the commit of that rest.
        let is_worthwhile = self.log.bytes_between(base, to) >= self.log.bytes_between(to, last)
            || is_full
                && to >= self.evictable()
                && self.now >= retention.evicted_at.after_micros(self.timing.timeout_micros);
        if to <= base || !is_worthwhile || self.is_checkpointing() || self.exceeds_disk_limit(1) {
            return false;
        }
        self.evict(to);
        self.retention.get_mut().into_iter().for_each(|retention| retention.evicted_at = self.now);
        self.release_entries(u64::MAX);
        self.on_window_freed();
        true
    }

    fn evict(&mut self, to: Index) {
        let end = self.log.describe(to);
        self.log.compact(end, self.trailing_limits());
    }

    /// Follows a new snapshot, which ends at `to`. The log keeps up to `trailing_bytes` before it.
    pub(super) fn compact_on_disk(&mut self, to: Position, applied: Index, trailing_bytes: u64) {
        if self.log.describe(to.index).index < to.index {
            self.log.forget_older();
        }
        self.log.compact(to.max(self.log.base()), self.trailing_limits());
        // A short rest stays in the checkpoint, so that an idle group can free its records without a
        // snapshot.
        let is_long = self.log.size_bytes() > self.config.append_bytes as u64;
        self.evict(if is_long { self.eviction_end(applied, false) } else { to.index });
        // Rule raft.compact.incoming: A follower's own snapshot does not end the transfer of a later one.
        self.incoming.take_if(|incoming| incoming.id.last_included.index <= to.index);
        self.release_entries(trailing_bytes);
    }

    #[cfg(feature = "alloc")]
    pub(crate) fn set_lacks_space(&mut self, lacks_space: bool) {
        self.retention.get_mut().into_iter().for_each(|retention| retention.lacks_space = lacks_space);
    }

    /// Gives up the trailing entries, and if the disk lacks space also those for followers. Returns true if
    /// the store can free all earlier records after a checkpoint that copies no more than a record takes.
    pub(crate) fn release_disk(&mut self, now: Instant) -> bool {
        self.advance_clock(now);
        if !self.is_log_on_disk() {
            return true;
        }
        let spans = self.log.spans().len();
        self.release_entries(0);
        if self.log.spans().len() < spans {
            self.stage_checkpoint();
        }
        let mut sent = self.followers().filter_map(|follower| follower.snapshot);
        // Rule raft.fill.checkpoint: No whole checkpoint replaces entries or a snapshot that a follower
        // needs.
        let is_unneeded = self.log.spans().len() <= 1 && sent.all(|(sent, _)| Some(sent) == self.snapshot);
        is_unneeded && self.log.size_bytes() <= self.config.record_bytes as u64
    }

    /// Forgets the entries before the snapshot, except `trailing_bytes` and those of followers that it fills.
    fn release_entries(&mut self, trailing_bytes: u64) {
        let Some((_, limit_bytes)) = self.disk_usage() else { return };
        let (needed, compacted) = (self.hold_entries(limit_bytes), self.compacted().index);
        let trailing_bytes = trailing_bytes.min(limit_bytes / MARGIN_DIVISOR);
        let lacks_space = self.retention.get().is_some_and(|retention| retention.lacks_space);
        let Some(older) = self.log.older.get_mut() else { return };
        let from_bytes = older.end_bytes(compacted).unwrap_or(0).saturating_sub(trailing_bytes);
        older.release(needed, |span| span.end_bytes >= from_bytes && !lacks_space, TRAILING_SPANS);
        older.drop_pages();
    }

    /// Returns the entry after which the log is needed. Gives up the followers that need too much of it.
    fn hold_entries(&mut self, limit_bytes: u64) -> Index {
        let (compacted, last) = (self.compacted().index, self.log.last().index);
        let (RoleState::Leader(leader), Some(retention)) = (&mut self.state, self.retention.get_mut()) else {
            return compacted;
        };
        let mut needed = compacted;
        for (at, (progress, member)) in leader.progress.iter_mut().zip(self.members.iter()).enumerate() {
            let after = progress.needs_log_after();
            let missing_bytes = self.log.bytes_between(after, last);
            let is_filled =
                progress.catch_up.is_active() && after >= self.log.start() && member.role.is_member();
            // Rule raft.fill.limit: A leader keeps no more than the limit for a follower, and nothing on a
            // full disk.
            let is_within_limit = missing_bytes <= limit_bytes && !retention.lacks_space;
            // Rule raft.fill.kept: A leader keeps the snapshot and the entries of a follower that it fills.
            if is_filled && is_within_limit {
                needed = needed.min(after);
                continue;
            }
            if is_filled && after < compacted {
                // A full list has a report of each peer already.
                let _ =
                    retention.abandoned.push(AbandonedFill { node: member.id, missing_bytes, limit_bytes });
                progress.catch_up.give_up();
            }
            // Rule raft.fill.ended: No transfer goes on with a snapshot that the store deletes.
            if progress.transfer::<S>().is_some_and(|(snapshot, _)| Some(snapshot) != self.snapshot) {
                progress.end_transfer();
                self.peers_due.insert(at);
            }
        }
        needed
    }

    /// The end of the oldest snapshot that this node needs.
    pub(super) fn oldest_snapshot(&self) -> Index {
        let sent = self.followers().filter_map(|follower| follower.snapshot);
        // Rule raft.fill.snapshot: A checkpoint retains the snapshots that are being sent.
        sent.fold(self.compacted().index, |oldest, (snapshot, _)| oldest.min(snapshot.last_included.index))
    }

    /// On a leader's heartbeat: ends the fills of the followers that have caught up.
    pub(super) fn check_catch_ups(&mut self) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        for progress in leader.progress.iter_mut() {
            if !progress.awaits_chunks::<S>() && progress.matched >= self.commit_index {
                progress.catch_up = CatchUp::NONE;
            }
        }
    }

    /// Returns true if this node fills a follower, with a snapshot or also with the entries after it.
    pub(crate) fn is_filling(&self, only_with_snapshot: bool) -> bool {
        let RoleState::Leader(leader) = &self.state else { return false };
        let mut filled = leader.progress.iter().filter(|progress| progress.catch_up.is_active());
        filled.any(|progress| !only_with_snapshot || progress.awaits_chunks::<S>())
    }

    pub(crate) fn take_abandoned_fill(&mut self) -> Option<AbandonedFill> {
        self.retention.get_mut()?.abandoned.remove(0)
    }

    /// The next entry to request from the driver, for a follower or for an application that has `applied`
    /// fewer than it may.
    pub(crate) fn plan_read_entries(&mut self, applied: Index) -> Option<Index> {
        // Rule raft.older.loaded: An application gets no entry before it has loaded the snapshot.
        let is_waiting = applied < self.last_applied && self.pending_load.is_none();
        if is_waiting && self.log.is_evicted(applied.next()) {
            self.log.message_end(self.me, applied, &self.config, self.now);
        }
        self.log.older.get_mut()?.take_request()
    }

    /// Requests the entries after `applied`, whatever was requested before.
    pub(crate) fn await_entries(&mut self, applied: Index) {
        self.log.older.get_mut().into_iter().for_each(OlderEntries::drop_pages);
        self.log.message_end(self.me, applied, &self.config, self.now);
    }

    /// Takes the requested entries from a record.
    pub(crate) fn handle_stored_record(&mut self, now: Instant, record: &[u8]) -> Result<(), Malformed> {
        self.advance_clock(now);
        let others = self.other_peers();
        let Some(older) = self.log.older.get_mut() else { return Ok(()) };
        let Some((mut index, entries)) =
            decode_record::<C, S>(record).map(|record| Record::entries(&record))?
        else {
            return Ok(());
        };
        entries.for_each(|entry| {
            index = index.next();
            older.on_read(index, entry, self.config.inflight_bytes);
        });
        if matches!(self.state, RoleState::Leader(_)) {
            self.peers_due = self.peers_due.union(others);
        }
        Ok(())
    }
}
