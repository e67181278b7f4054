//! Leadership transfer (thesis 3.10): a leader hands its leadership to a chosen follower.
//!
//! The leader stops accepting commands and brings the follower up to date. Then it sends `TimeoutNow`, and
//! the follower starts an election without waiting for its election timeout. Its requests for votes are
//! marked, so nodes that still hear from the leader vote as well, and so does the leader.
//!
//! The cluster is without a leader for one round trip and one sync. If nobody is elected within an election
//! timeout, the leader accepts commands again. It appends an empty entry first: a `TimeoutNow` that is still
//! on its way names an earlier end of the log, so the follower ignores it.
//!
//! A node that [resigns](Raft::resign) refuses to take over: it answers `TimeoutNow` with a refused vote, and
//! the leader resumes at once. So nodes that stop together do not return their leaderships to each other.
//! Such a node still stands for election when there is no leader.
//!
//! A leader that sends `TimeoutNow` gives up its lease until it has committed that empty entry.

use super::election::PendingReply;
use super::member::select;
use super::message::{Campaign, Content};
use super::progress::ProgressState;
use super::role::{RoleState, Transfer};
use super::timing::is_much_slower;
use super::{MemberRole, Raft};
use crate::quorum::NodeSet;
use crate::{Command, Index, Instant, NodeId, Position, Space};

/// Election timeouts in which a node refuses to take over after it has resigned.
const RESIGNATION_TIMEOUTS: u64 = 10;

impl<C: Command, S: Space> Raft<C, S> {
    /// Starts to transfer leadership to `to`, and returns whether it did.
    ///
    /// Only a leader starts a transfer, one at a time, and only to another voter that accepts its entries.
    /// Until the transfer ends, [`propose`](Self::propose) refuses commands with
    /// [`LeadershipTransfer`](super::Reason::LeadershipTransfer). The target has an election timeout to catch
    /// up, and another one to be elected. A transfer to a node with a much slower disk does not start, or
    /// fails at once, unless this node [resigns](Self::resign). None starts without
    /// [`Space::LEADERSHIP_TRANSFER`].
    pub fn transfer_leadership(&mut self, now: Instant, to: NodeId) -> bool {
        self.advance_clock(now);
        let (Some(to), true) = (self.peer_index(to), self.has_space_for_noop()) else { return false };
        // Rule raft.transfer.members: Leadership is not transferred during a membership change.
        let is_voter = self.quorum.has_voter(to) && !self.is_changing_members();
        let RoleState::Leader(leader) = &mut self.state else { return false };
        let Some(target) = leader.progress.get(to) else { return false };
        let may_stay = self.now >= self.resigned_until;
        // Rule raft.disk.target: A leader that may stay does not hand over to a node whose disk hangs or
        // crawls.
        let is_slow = may_stay && is_much_slower(target.sync_micros, self.timing.sync_micros(self.now));
        let is_ready = matches!(target.state, ProgressState::Replicate)
            && (!is_slow || target.matched == self.log.last().index);
        let can_start = S::LEADERSHIP_TRANSFER
            && to != self.me
            && is_ready
            && is_voter
            && leader.transfer == Transfer::Inactive;
        if can_start && is_slow {
            // The disk may have recovered since its last write. The empty entry measures it for the next
            // attempt.
            leader.refusals.insert(to);
            self.append_entry(Content::Noop);
        } else if can_start {
            leader.transfer = Transfer::CatchingUp { to };
            self.restart_transfer_timer(to);
            self.peers_due.insert(to);
            // Rule raft.notice.transfer: A leader that hands over does not leave its commits to the next one.
            self.announce_commit(self.other_peers(), self.log.last().index);
        }
        self.assert_invariants();
        can_start
    }

    /// Transfers the leadership to another voter, if this node is the leader, and refuses to take over from
    /// other leaders for ten election timeouts.
    ///
    /// Call it before the node stops, and repeat it while this node [has a successor](Self::has_successor): a
    /// voter may refuse as well.
    pub fn resign(&mut self, now: Instant) {
        self.advance_clock(now);
        let micros = self.timing.timeout_micros.saturating_mul(RESIGNATION_TIMEOUTS);
        self.resigned_until = self.now.after_micros(micros);
        self.transfer_to_any(now, self.other_voters());
    }

    /// Returns true if this node is the leader, and another voter has not refused to take over within the
    /// last election timeout.
    pub fn has_successor(&self) -> bool {
        S::LEADERSHIP_TRANSFER && !self.successors().is_empty()
    }

    pub(super) fn successors(&self) -> NodeSet {
        let RoleState::Leader(leader) = &self.state else { return NodeSet::EMPTY };
        let mut voters = select(&self.members, |role| role == MemberRole::Voter);
        let stateless =
            leader.progress.iter().enumerate().filter(|(_, progress)| progress.lacks_state::<S>());
        stateless.for_each(|(at, _)| voters.remove(at));
        voters.intersection(self.other_voters()).difference(leader.refusals)
    }

    /// Transfers the leadership to the one of these voters that answers and has the most complete log.
    pub(super) fn transfer_to_any(&mut self, now: Instant, among: NodeSet) {
        let RoleState::Leader(leader) = &self.state else { return };
        let among = among.difference(leader.silent_voters());
        let among = among.intersection(self.successors());
        let (mut target, mut matched) = (None, Index::default());
        for (at, peer) in leader.progress.iter().enumerate() {
            if among.contains(at) && matches!(peer.state, ProgressState::Replicate) && peer.matched >= matched
            {
                (target, matched) = (Some(at), peer.matched);
            }
        }
        if let Some(target) = target.and_then(|at| self.peer_id(at)) {
            self.transfer_leadership(now, target);
        }
    }

    /// Gives the target of a transfer one election timeout for its next step.
    pub(super) fn restart_transfer_timer(&mut self, to: usize) {
        // Rule raft.transfer.far: The target of a transfer may be farther away than the quorum.
        let micros = self.timing.timeout_micros.max(self.timeout_micros_with(to));
        if let RoleState::Leader(leader) = &mut self.state {
            leader.transfer_expires_at = self.now.after_micros(micros);
        }
    }

    /// Returns true if this node is the leader, and refuses commands because another one is about to lead.
    pub fn is_transferring(&self) -> bool {
        S::LEADERSHIP_TRANSFER
            && matches!(&self.state, RoleState::Leader(leader) if leader.transfer != Transfer::Inactive)
    }

    /// Resumes if the target of a transfer has not taken over in time.
    pub(super) fn expire_transfer(&mut self) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        // Rule raft.transfer.timeout: A leader resumes if a transfer takes longer than an election timeout.
        if S::LEADERSHIP_TRANSFER
            && leader.transfer != Transfer::Inactive
            && self.now >= leader.transfer_expires_at
        {
            leader.transfer = Transfer::Inactive;
            // Rule raft.transfer.void: A late `TimeoutNow` has no effect, because the log has grown since.
            self.append_entry(Content::Noop);
        }
    }

    /// The leader asks this follower to take over.
    pub(super) fn on_timeout_now(&mut self, from: usize, last: Index) {
        let follows = matches!(&self.state, RoleState::Follower(follower) if follower.leader == Some(from));
        // Rule raft.transfer.last: A follower takes over only if its log ends where the leader's does.
        let is_current = self.log.last() == Position { term: self.term, index: last };
        if !follows || !is_current {
            return;
        }
        // Rule raft.transfer.resigned: A node that resigns does not take over from another one.
        if self.now < self.resigned_until || self.lacks_state() {
            let refusal = PendingReply::RequestVoteReply { term: self.term, granted: false, pre_vote: false };
            return self.queue_reply(from, refusal);
        }
        self.start_election(Campaign::Transfer);
    }

    /// A node refuses its vote. If it is the target of a transfer, this leader resumes.
    pub(super) fn on_transfer_refused(&mut self, from: usize) {
        if S::LEADERSHIP_TRANSFER
            && let RoleState::Leader(leader) = &mut self.state
            && leader.transfer == (Transfer::Requested { to: from })
        {
            leader.transfer = Transfer::Inactive;
            leader.refusals.insert(from);
            self.append_entry(Content::Noop);
        }
    }
}
