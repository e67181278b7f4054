//! Divergence: a leader's log contradicts an entry that this node knows to be committed.
//!
//! Every leader has all entries that were committed before its term (Raft 5.4), unless nodes have lost data.
//! A node that finds a contradiction keeps its log and stops participating, so that an operator can choose
//! one of the two histories.
//!
//! To detect this after a restart too, a node stores its commit index: in each record with entries, and once
//! more when the log becomes idle. `docs/protocols/reference/raft.md` lists what a node can and cannot
//! detect.

use super::role::Standing;
use super::{Raft, SnapshotState};
use crate::{Command, Index, Instant, Position, Space};

/// The commit index in the records of this node. The node uses it to detect divergence after a restart.
/// Disaster recovery uses it to tell which entries are certainly committed.
#[derive(Debug, Default)]
pub(super) struct StoredCommit {
    /// The highest commit index in the records that were replayed.
    pub(super) restored: Index,
    /// The commit index in the last record.
    pub(super) saved: Index,
    /// When the last `Append` record was written.
    pub(super) saved_at: Instant,
}

impl<C: Command, S: Space, A: SnapshotState> Raft<C, S, A> {
    /// Returns true if a leader has contradicted an entry that this node knows to be committed. That happens
    /// only if nodes have lost data.
    ///
    /// A node that has diverged keeps its log, ignores all messages, and knows no leader, so it confirms no
    /// read and no command. An [`Event::Status`](super::Event::Status) follows the change. After a restart,
    /// the node compares the histories anew.
    pub const fn has_diverged(&self) -> bool {
        matches!(self.standing, Standing::Diverged)
    }

    /// The last index that this node knows to be committed, in this run or an earlier one.
    #[cfg_attr(target_pointer_width = "32", inline(never))]
    pub(super) fn known_commit(&self) -> Index {
        // Rule raft.diverged.restored: A node remembers across restarts how far its log is committed.
        let highest_commit = self.commit_index.max(self.stored_commit.restored);
        highest_commit.min(self.log.last().index)
    }

    /// The last entry that this node knows to be committed, in this run or an earlier one.
    pub(crate) fn last_known_committed(&self) -> Position {
        let index = self.known_commit();
        self.log.term_at(index).map_or(self.compacted(), |term| Position { term, index })
    }

    /// Returns true if the log has this entry. By the Log Matching Property, this log then equals any other
    /// log with that entry, up to the entry (Raft 5.3).
    pub(crate) fn has_entry(&self, entry: Position) -> bool {
        self.log.contains(entry)
    }

    /// Returns true if no log can contain both `entry` and the entries that this node knows to be committed.
    #[cfg_attr(target_pointer_width = "32", inline(never))]
    pub(super) fn contradicts_commit(&self, entry: Position) -> bool {
        let commit_index = self.known_commit();
        if entry.index > commit_index {
            // Terms never decrease along a log, so an entry after the commit index cannot have an earlier
            // term.
            return self.log.term_at(commit_index).is_some_and(|term| entry.term < term);
        }

        match self.log.term_at(entry.index) {
            Some(term) => term != entry.term,
            // The entry at this index is compacted, and its term was at most that of the base.
            None => entry.term > self.log.base().term,
        }
    }

    /// Stops following the leader, whose log contradicts a committed entry.
    #[cold]
    pub(super) fn diverge(&mut self) {
        self.standing = Standing::Diverged;
        self.counters.invalid_messages += 1;
        self.become_follower(self.term, None);
        self.stage_commit();
    }

    /// Saves the commit index if no record has carried it for a heartbeat interval. Runs with each heartbeat.
    pub(super) fn save_commit_if_idle(&mut self) {
        if !S::COMMIT_NOTICES {
            return;
        }

        let idle_at = self.stored_commit.saved_at.after_micros(self.config.heartbeat_interval_micros());
        // Rule raft.diverged.idle: An idle node saves the commit index of its last entries.
        if self.config.saves_idle_commit && self.now >= idle_at && self.commit_index == self.log.last().index
        {
            self.stage_commit();
        }
    }

    /// Schedules a record with the commit index, unless a saved record or the base of the log already covers
    /// that index.
    fn stage_commit(&mut self) {
        if self.known_commit() > self.stored_commit.saved.max(self.log.base().index) {
            self.unsaved.commit = true;
            self.ledger.stage();
        }
    }
}
