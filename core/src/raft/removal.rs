//! Removal: the last state of a node that has left its cluster.
//!
//! A node is removed once a committed configuration lacks it, although that configuration has used its ID. No
//! ID is used twice, so this is final. No later leader needs the node's vote, because each has that
//! configuration in its log.
//!
//! A node that runs during its removal finds it in its own log. Any other node hears from no leader. At each
//! election timeout it therefore asks the members that it knows, and each answers from its own log:
//!
//! ```text
//!  former member                                member
//!     | -- RequestVote or CheckMembership ------> |
//!     | <------- Removed, last committed entry -- |
//! ```
//!
//! The node stores its removal with its term and vote, and only then reports it.

use super::election::PendingReply;
use super::member::greatest_id;
use super::output::MessagePlan;
use super::role::Standing;
use super::{Raft, SnapshotState};
use crate::machine::group::role_in;
use crate::{Command, NodeId, Position, Space, StoreOwner};

impl<C: Command, S: Space, A: SnapshotState> Raft<C, S, A> {
    /// Returns true if this node was removed from its cluster, and has stored that fact.
    ///
    /// A removed node refuses all requests, ignores all messages, and sends none, also after a restart. It
    /// still delivers the entries that it knows to be committed, but may never learn the fate of its other
    /// proposals and reads. An [`Event::Status`](super::Event::Status) follows the change.
    pub fn is_removed(&self) -> bool {
        // Rule raft.removed.durable: A node reports its removal only after that is durable.
        self.knows_removal() && self.ledger.is_durable(self.hard_state_epoch)
    }

    /// Returns true if this node was removed, even if it has not stored that yet.
    pub(crate) const fn knows_removal(&self) -> bool {
        S::MEMBERSHIP_CHANGES && matches!(self.standing, Standing::Removed)
    }

    /// The owner that the records of this node name.
    pub(super) fn owner(&self) -> StoreOwner {
        self.config.owner().with_removal(self.knows_removal())
    }

    /// Looks for the removal of this node in its own log. Runs when the members or the commit index may have
    /// changed.
    #[inline]
    pub(super) fn check_own_removal(&mut self) {
        if self.detects_removal() && !self.quorum.has_voter(self.me) && self.has_left(self.me) {
            self.become_removed();
        }
    }

    /// Asks the members whether this node is still one of them. Runs after each election timeout. A vote
    /// request asks the same question, so a voter leaves the other voters out.
    pub(super) fn check_membership(&mut self) {
        if !self.detects_removal() || self.standing != Standing::Active {
            return;
        }

        let campaigns = self.quorum.has_voter(self.me) && self.has_space_to_lead();
        // A node without its first snapshot knows only the leaders that have contacted it.
        let knows_members = !self.base_members.is_empty();
        for peer in 0..self.members.len() {
            let may_be_member = !knows_members || self.replicas.contains(peer);
            let gets_vote_request = campaigns && self.quorum.has_voter(peer);
            if peer != self.me && may_be_member && !gets_vote_request {
                self.queue_reply(peer, PendingReply::CheckMembership);
            }
        }
    }

    /// Tells a peer that it was removed, if the log shows that. Returns true if it does.
    #[cold]
    pub(super) fn answer_if_removed(&mut self, peer: usize) -> bool {
        let is_removed = self.detects_removal() && !self.is_omitted_founder(peer) && self.has_left(peer);
        if is_removed {
            self.queue_reply(peer, PendingReply::Removed);
        }
        is_removed
    }

    /// The message for a peer that [has left](Self::has_left).
    pub(super) fn plan_removed(&self, to: usize) -> Option<MessagePlan> {
        Some(MessagePlan::Removed { node: self.peer_id(to)?, committed: self.last_known_committed() })
    }

    /// Handles a peer's report that the configuration at the entry `committed` lacks `node`.
    #[cold]
    pub(super) fn on_removed(&mut self, node: NodeId, committed: Position) {
        // A new node may have the address of the node that it replaces.
        // Rule raft.removed.addressee: A node ignores the removal of another node.
        let is_addressee = node == self.config.id;
        // Rule raft.removed.later: A peer's configuration counts only if it is later than the node's own.
        let is_later = committed > self.last_known_membership();
        // Rule raft.removed.history: A configuration from another history removes nobody.
        let is_same_history = !self.contradicts_commit(committed);

        if self.detects_removal() && is_addressee && is_later && is_same_history {
            self.become_removed();
        }
    }

    /// The latest entry that is committed, or that changes the members and keeps this node among them.
    fn last_known_membership(&self) -> Position {
        let committed = self.last_known_committed();
        match self.log.term_at(self.last_change) {
            Some(term) if self.role_of(self.config.id).is_member() => {
                committed.max(Position { term, index: self.last_change })
            }
            Some(_) | None => committed,
        }
    }

    /// Returns true if a peer is none of the first voters in this node's settings, and cannot have joined
    /// later. No change has removed such a peer: one of the two nodes has a wrong list.
    fn is_omitted_founder(&self, peer: usize) -> bool {
        let Some(id) = self.peer_id(peer) else { return false };
        let founders = &self.config.voters;
        // Rule raft.removed.stranger: A node with a wrong list of first voters removes nobody.
        let is_listed = founders.contains(&id);
        !is_listed && founders.iter().any(|founder| *founder > id)
    }

    /// Returns true if the log shows that a peer, or this node itself, has left the cluster for good.
    fn has_left(&self, peer: usize) -> bool {
        let Some(member) = self.members.get(peer) else { return false };
        // Rule raft.removed.again: A node that a later entry of the log adds again is not removed.
        if member.role.is_member() {
            return false;
        }

        // The next leader may replace an uncommitted change, and then need the node's vote.
        // Rule raft.removed.committed: An uncommitted configuration removes nobody.
        let members = self.members_at(self.known_commit());
        // IDs rise, so a node with a greater ID than all members so far may still join.
        // Rule raft.removed.joining: A configuration from before a node has joined does not remove it.
        let is_id_used = member.id <= greatest_id(&members);
        !members.is_empty() && is_id_used && !role_in(&members, member.id).is_member()
    }

    #[cold]
    fn become_removed(&mut self) {
        if self.standing != Standing::Active {
            return;
        }

        self.standing = Standing::Removed;
        self.become_follower(self.term, None);
        // Rule raft.removed.stored: A node stores its removal.
        self.stage_hard_state();
    }

    const fn detects_removal(&self) -> bool {
        S::MEMBERSHIP_CHANGES && self.config.detects_removal
    }
}
