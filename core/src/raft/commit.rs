//! Commitment: an entry is committed once it is durable on a majority (Raft 5.3, 5.4.2).
//!
//! Each append and heartbeat carries the commit index. A *commit notice* is an empty append that has no other
//! purpose. With [`CommitPropagation::OnDemand`], the leader sends one only to a follower that waits for the
//! entry, or that has had no append for a moment.

use super::role::RoleState;
use super::{CommitPropagation, Raft};
use crate::quorum::NodeSet;
use crate::{Command, Index, Instant, NodeId, Space};

/// The longest time for which a commit index waits for an append. A client nearby sends its next command
/// sooner.
const NOTICE_DELAY_MICROS: u64 = 1_000;

/// The time of a commit notice that is not scheduled.
pub(super) const NEVER: Instant = Instant::from_micros(u64::MAX);

impl<C: Command, S: Space> Raft<C, S> {
    /// Advances the commit index after a node has stored the log up to `matched`.
    pub(super) fn advance_commit(&mut self, matched: Index) {
        let RoleState::Leader(leader) = &self.state else { return };
        if matched <= self.commit_index {
            return;
        }
        // Rule raft.commit.own-disk: The leader counts its own log only as far as it is durable
        // (thesis 10.2.1).
        let durable = self.log.durable();
        let matched_index = |peer_index: usize| {
            if peer_index == self.me {
                Some(durable)
            } else {
                leader.progress.get(peer_index).map(|progress| progress.matched)
            }
        };
        // A quorum that includes `matched` usually agrees on exactly that index, or not beyond the old commit
        // index. Both cases need no search.
        let next = self.commit_index.next();
        if !self.quorum.is_agreed(next, matched_index) {
            return;
        }
        let agreed = if matched == next || self.quorum.is_agreed(matched, matched_index) {
            Some(matched)
        } else {
            self.quorum.highest_agreed(matched_index)
        };
        // Rule raft.commit.own-term: Only entries of the current term are committed by counting replicas
        // (Raft 5.4.2).
        let Some(agreed) = agreed.filter(|&agreed| self.log.term_at(agreed) == Some(self.term)) else {
            return;
        };
        let is_first = self.commit_index < leader.first_index;
        self.commit_index = self.committed_by(agreed);
        if is_first {
            self.confirm_reads();
        }
        match self.config.commit_propagation {
            CommitPropagation::Immediate => self.announce_commit_to_all(),
            CommitPropagation::OnDemand if S::COMMIT_NOTICES => self.schedule_commit_notices(),
            CommitPropagation::OnDemand | CommitPropagation::Piggybacked => {}
        }
        self.complete_change();
    }

    /// Makes a notice due for the followers that wait, and starts the delay for the others.
    fn schedule_commit_notices(&mut self) {
        let others = self.other_peers();
        let RoleState::Leader(leader) = &mut self.state else { return };
        // Rule raft.notice.delay: Later commits do not postpone the notice of an earlier one.
        leader.commit_notice_at = leader.commit_notice_at.min(self.now.after_micros(NOTICE_DELAY_MICROS));
        for (at, progress) in leader.progress.iter().enumerate() {
            if progress.awaits_commit() && others.contains(at) {
                self.peers_due.insert(at);
            }
        }
    }

    /// Ends the delay of the commit notices, if it has passed.
    pub(super) fn announce_commit_if_due(&mut self) {
        if S::COMMIT_NOTICES
            && let RoleState::Leader(leader) = &mut self.state
            && self.now >= leader.commit_notice_at
        {
            leader.commit_notice_at = NEVER;
            self.announce_commit_to_all();
        }
    }

    /// On a leader, sends the current commit index to the followers that lack it.
    pub(crate) fn announce_commit_to_all(&mut self) {
        self.announce_commit(self.other_peers(), self.commit_index);
    }

    /// On a leader, notes that a follower waits for the entries that are in the log now.
    pub(crate) fn announce_commit_to(&mut self, follower: NodeId) {
        let mut peers = NodeSet::EMPTY;
        if let Some(at) = self.peer_index(follower) {
            peers.insert(at);
        }
        self.announce_commit(peers.intersection(self.other_peers()), self.log.last().index);
    }

    /// On a leader, sends these followers each commit up to `index` without a delay.
    pub(super) fn announce_commit(&mut self, peers: NodeSet, index: Index) {
        if !S::COMMIT_NOTICES {
            return;
        }
        let RoleState::Leader(leader) = &mut self.state else { return };
        for (at, progress) in leader.progress.iter_mut().enumerate() {
            if peers.contains(at) {
                progress.awaited = progress.awaited.max(index);
            }
        }
        self.peers_due = self.peers_due.union(peers);
    }
}
