//! Leadership transfer (thesis 3.10): a leader hands its leadership to a chosen follower.
//!
//! The leader stops accepting commands, and brings the target up to date. Then it sends `TimeoutNow`, and the
//! target starts an election without waiting for its election timeout. The target marks its vote requests, so
//! that leader stickiness does not apply to them. The cluster is without a leader for one round trip and one
//! sync.
//!
//! If nobody is elected within an election timeout, the leader accepts commands again. It first appends an
//! empty entry. A delayed `TimeoutNow` then names an outdated end of the log, and the target ignores it. The
//! leader's lease is void from `TimeoutNow` until that empty entry is committed.
//!
//! A node that [resigns](Raft::resign) refuses to take over. It answers `TimeoutNow` with a refused vote, and
//! the leader resumes at once. Nodes that shut down together therefore do not pass the leadership back and
//! forth. A node that has resigned still campaigns when there is no leader.

use super::election::PendingReply;
use super::member::select;
use super::message::{Campaign, Content};
use super::output::MessagePlan;
use super::progress::ProgressState;
use super::role::{RoleState, Transfer};
use super::timing::is_much_slower;
use super::{MemberRole, Raft, SnapshotState};
use crate::machine::quorum::NodeSet;
use crate::space::HeapOnly;
use crate::{Command, Index, Instant, NodeId, Position, Space};

/// For this many election timeouts, a node that has resigned refuses to take over.
const RESIGNATION_TIMEOUTS: u64 = 10;

impl<C: Command, S: Space, A: SnapshotState> Raft<C, S, A> {
    /// Starts to transfer leadership to `to`, and returns whether it did.
    ///
    /// Only a leader starts a transfer, one at a time, and only to another voter that accepts its entries.
    /// Until the transfer ends, [`propose`](Self::propose) refuses commands with
    /// [`LeadershipTransfer`](super::Reason::LeadershipTransfer). The target has an election timeout to catch
    /// up, and another one to be elected. A transfer to a node with a much slower disk does not start, or
    /// fails at once, unless this node [resigns](Self::resign). No transfer starts without
    /// [`Space::LEADERSHIP_TRANSFER`].
    pub fn transfer_leadership(&mut self, now: Instant, to: NodeId) -> bool {
        self.advance_clock(now);
        let Some(peer) = self.peer_index(to) else { return false };
        // The log needs space for the empty entry that the leader appends if the transfer fails.
        if !self.has_space_for_noop() {
            return false;
        }
        let is_stable_voter = self.quorum.has_voter(peer)
            // Rule raft.transfer.members: Leadership is not transferred during a membership change.
            && !self.is_changing_members();
        let RoleState::Leader(leader) = &mut self.state else { return false };
        let Some(target) = leader.progress.get(peer) else { return false };

        let has_resigned = self.now < self.resigned_until;
        // Unless it has resigned, a leader does not hand over to a node whose disk is much slower.
        let is_target_slow =
            !has_resigned && is_much_slower(target.sync_micros, self.timing.sync_micros(self.now));
        let is_ready = matches!(target.state, ProgressState::Replicate)
            && (!is_target_slow || target.matched == self.log.last().index);
        let can_start = S::LEADERSHIP_TRANSFER
            && peer != self.me
            && is_ready
            && is_stable_voter
            && leader.transfer == Transfer::Inactive;

        if can_start && is_target_slow {
            // The transfer does not start, but the target's disk may have recovered since its last write. An
            // empty entry measures the disk again, for the next attempt.
            leader.refusals.insert(peer);
            self.append_entry(Content::Noop);
        } else if can_start {
            leader.transfer = Transfer::CatchingUp { to: peer };
            self.restart_transfer_timer(peer);
            self.peers_due.insert(peer);
            // A leader that hands over announces its commits at once, instead of leaving that to its
            // successor.
            self.announce_commit(self.other_peers(), self.log.last().index);
        }

        self.assert_invariants();
        can_start
    }

    /// Transfers the leadership to another voter, if this node is the leader, and refuses to take over from
    /// other leaders for ten election timeouts.
    ///
    /// Call this before the node stops. The chosen voter may refuse too, so repeat the call while this node
    /// [has a successor](Self::has_successor).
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

    /// The other voters that have the state of the application, and have not refused to take over.
    pub(super) fn successors(&self) -> NodeSet {
        let RoleState::Leader(leader) = &self.state else { return NodeSet::EMPTY };

        let mut voters = select(&self.members, |role| role == MemberRole::Voter);
        for (peer, progress) in leader.progress.iter().enumerate() {
            if progress.lacks_state::<S>() {
                voters.remove(peer);
            }
        }
        voters.intersection(self.other_voters()).difference(leader.refusals)
    }

    /// Transfers the leadership to the most up-to-date voter among `candidates`. Skips voters that are
    /// silent, have refused to take over, or do not accept entries.
    pub(super) fn transfer_to_any(&mut self, now: Instant, candidates: NodeSet) {
        let RoleState::Leader(leader) = &self.state else { return };
        let eligible = candidates.difference(leader.silent_voters()).intersection(self.successors());

        let mut target = None;
        let mut highest_matched = Index::default();
        for (peer, progress) in leader.progress.iter().enumerate() {
            let is_ready = eligible.contains(peer) && matches!(progress.state, ProgressState::Replicate);
            if is_ready && progress.matched >= highest_matched {
                target = Some(peer);
                highest_matched = progress.matched;
            }
        }

        if let Some(target) = target.and_then(|peer| self.peer_id(peer)) {
            self.transfer_leadership(now, target);
        }
    }

    /// Asks the target of the transfer to start its election. The target has the leader's whole log.
    pub(super) fn plan_timeout_now(&mut self, to: usize) -> Option<MessagePlan> {
        let RoleState::Leader(leader) = &mut self.state else { return None };
        let last = self.log.last().index;

        leader.transfer = Transfer::Requested { to };
        // Rule raft.lease.transfer: `TimeoutNow` voids the lease until a later entry is committed.
        if let Some(lease) = leader.lease.get_mut() {
            lease.on_timeout_now(last);
        }
        // The election gets a timeout of its own, however long the target took to catch up.
        self.restart_transfer_timer(to);

        Some(MessagePlan::TimeoutNow { last })
    }

    /// Gives the target of a transfer one election timeout for its next step.
    fn restart_transfer_timer(&mut self, to: usize) {
        // The timeout allows for a target that is farther away than the quorum.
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

    /// Aborts a transfer whose target has not taken over in time.
    pub(super) fn expire_transfer(&mut self) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        // Rule raft.transfer.timeout: A leader resumes if a transfer takes longer than an election timeout.
        if S::LEADERSHIP_TRANSFER
            && leader.transfer != Transfer::Inactive
            && self.now >= leader.transfer_expires_at
        {
            leader.transfer = Transfer::Inactive;
            // Rule raft.transfer.void: An aborted transfer extends the log, so that a delayed `TimeoutNow`
            // has no effect.
            self.append_entry(Content::Noop);
        }
    }

    /// The leader asks this follower to take over.
    pub(super) fn on_timeout_now(&mut self, from: usize, last: Index) {
        let is_from_leader =
            matches!(&self.state, RoleState::Follower(follower) if follower.leader == Some(from));
        // A delayed `TimeoutNow` from an aborted transfer would depose a leader that has resumed.
        // Rule raft.transfer.last: A follower takes over only if its log ends where the leader's does.
        let is_current = self.log.last() == Position { term: self.term, index: last };
        if !is_from_leader || !is_current {
            return;
        }

        // Rule raft.transfer.resigned: A node that has resigned does not take over from another one.
        if self.now < self.resigned_until || self.lacks_state() {
            let refusal = PendingReply::RequestVoteReply { term: self.term, granted: false, pre_vote: false };
            self.queue_reply(from, refusal);
            return;
        }

        self.start_election(Campaign::Transfer);
    }

    /// Aborts the transfer if its target has answered `TimeoutNow` with a refused vote.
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
