//! Commitment: an entry is committed once it is durable on a majority (Raft 5.3, 5.4.2).
//!
//! Each append and heartbeat carries the commit index. A *commit notice* is an empty append that is sent only
//! for that purpose. With [`CommitPropagation::OnDemand`], a follower that waits for an entry gets a notice
//! at once. Other followers get one only if no append follows within a millisecond, or within a few
//! milliseconds while commands follow each other closely.

use super::role::RoleState;
use super::{CommitPropagation, Raft, SnapshotState};
use crate::machine::quorum::NodeSet;
use crate::{Command, Index, Instant, Space};

/// How long a leader waits for an append that can carry a new commit index, before it sends a commit notice.
/// A nearby client usually sends its next command within this time.
const NOTICE_DELAY_MICROS: u64 = 1_000;

/// The delay while commands follow each other closely. Their appends carry the commit index, so the timer
/// would otherwise wake the leader in vain after almost every command.
const BUSY_NOTICE_DELAY_MICROS: u64 = 5_000;

/// The deadline of a timer that is not running.
pub(super) const NEVER: Instant = Instant::from_micros(u64::MAX);

impl<C: Command, S: Space, A: SnapshotState> Raft<C, S, A> {
    /// Advances the commit index after a node has stored the log up to `matched`.
    pub(super) fn advance_commit(&mut self, matched: Index) {
        let RoleState::Leader(leader) = &self.state else { return };
        if matched <= self.commit_index {
            return;
        }

        // The leader sends entries while it is still writing them. If it counted such an entry and crashed,
        // a committed entry could be left on a minority.
        // Rule raft.commit.own-disk: The leader counts its own log only as far as it is durable
        // (thesis 10.2.1).
        let durable = self.log.durable();
        let match_index_of = |peer: usize| {
            if peer == self.me {
                Some(durable)
            } else {
                leader.progress.get(peer).map(|progress| progress.matched)
            }
        };

        // Find the highest index that a quorum has stored. That index is usually either the old commit index
        // or `matched`, and neither case needs a search.
        let first_uncommitted = self.commit_index.next();
        if !self.quorum.is_agreed(first_uncommitted, match_index_of) {
            return;
        }
        let agreed = if matched == first_uncommitted || self.quorum.is_agreed(matched, match_index_of) {
            Some(matched)
        } else {
            self.quorum.highest_agreed(match_index_of)
        };
        let Some(agreed) = agreed else { return };

        // An entry of an earlier term is not safe even on a majority. A node whose log ends in a later term
        // can still be elected, and overwrite the entry (Raft, figure 8). Such an entry commits indirectly,
        // together with the first entry of this term.
        // Rule raft.commit.own-term: Only entries of the current term are committed by counting replicas
        // (Raft 5.4.2).
        let is_of_this_term = self.log.term_at(agreed) == Some(self.term);
        if !is_of_this_term {
            return;
        }

        let is_first_commit_of_term = self.commit_index < leader.first_index;
        self.commit_index = self.committed_by(agreed);

        if is_first_commit_of_term {
            self.confirm_reads();
        }
        match self.config.commit_propagation {
            CommitPropagation::Immediate => self.announce_commit_to_all(),
            CommitPropagation::OnDemand if S::COMMIT_NOTICES => self.schedule_commit_notices(),
            CommitPropagation::OnDemand | CommitPropagation::Piggybacked => {}
        }
        self.complete_change();
    }

    /// Schedules the messages that announce a new commit index. A follower that waits for the commit is
    /// notified at once, and the other followers after a short delay.
    fn schedule_commit_notices(&mut self) {
        let followers = self.other_peers();
        let RoleState::Leader(leader) = &mut self.state else { return };

        let delay_micros = if leader.is_busy { BUSY_NOTICE_DELAY_MICROS } else { NOTICE_DELAY_MICROS };
        // Later commits do not postpone the notice of an earlier one.
        leader.commit_notice_at = leader.commit_notice_at.min(self.now.after_micros(delay_micros));

        for (peer, progress) in leader.progress.iter().enumerate() {
            if progress.awaits_commit() && followers.contains(peer) {
                self.peers_due.insert(peer);
            }
        }
    }

    /// Sends the delayed commit notices once their delay has passed.
    pub(super) fn announce_commit_if_due(&mut self) {
        if S::COMMIT_NOTICES
            && let RoleState::Leader(leader) = &mut self.state
            && self.now >= leader.commit_notice_at
        {
            leader.commit_notice_at = NEVER;
            leader.is_busy = self.commit_index < self.log.last().index;
            self.announce_commit_to_all();
        }
    }

    /// On a leader, sends the current commit index to the followers that lack it.
    pub(crate) fn announce_commit_to_all(&mut self) {
        self.announce_commit(self.other_peers(), self.commit_index);
    }

    /// On a leader, notifies another `peer` without delay whenever an entry commits that is now in the log,
    /// or is one of the next `future_entries`.
    pub(crate) fn announce_commit_to(&mut self, peer: usize, future_entries: u64) {
        let mut peers = NodeSet::EMPTY;
        peers.insert(peer);
        let index = self.log.last().index.forward(future_entries);
        self.announce_commit(peers.intersection(self.replicas), index);
    }

    /// On a leader, notifies `peers` without delay whenever an entry up to `index` commits.
    pub(super) fn announce_commit(&mut self, peers: NodeSet, index: Index) {
        if !S::COMMIT_NOTICES {
            return;
        }
        let RoleState::Leader(leader) = &mut self.state else { return };

        for (peer, progress) in leader.progress.iter_mut().enumerate() {
            if peers.contains(peer) {
                progress.awaited = progress.awaited.max(index);
            }
        }
        self.peers_due = self.peers_due.union(peers);
    }
}
