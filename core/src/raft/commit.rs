//! Commitment: an entry is committed once it is durable on a majority (Raft 5.3, 5.4.2).

use super::role::RoleState;
use super::{CommitPropagation, Raft};
use crate::{Command, Index, Space};

impl<C: Command, S: Space> Raft<C, S> {
    /// Advances the commit index after a node has stored the log up to `matched`.
    pub(super) fn advance_commit(&mut self, matched: Index) {
        let RoleState::Leader(leader) = &self.state else { return };
        if matched <= self.commit_index {
            return;
        }
        // Rule raft.commit.own-disk: The leader counts its own log only as far as it is durable (thesis 10.2.1).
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
        // Rule raft.commit.own-term: Only entries of the current term are committed by counting replicas (Raft 5.4.2).
        let Some(agreed) = agreed.filter(|&agreed| self.log.term_at(agreed) == Some(self.term)) else {
            return;
        };
        self.commit_index = self.committed_by(agreed);
        if self.config.commit_propagation == CommitPropagation::Immediate {
            self.peers_due = self.other_peers();
        }
        self.complete_change();
    }
}
