//! Heartbeats: they keep followers from starting elections, confirm reads, and measure the round trip.
//!
//! Unlike in the paper, a heartbeat is a message of its own. It is
//! [urgent](crate::DurableMachine::is_urgent), so it may overtake entries. A heartbeat therefore names only
//! an entry that the follower has acknowledged, and says nothing about entries in flight. To find out whether
//! those were lost, the leader sends an empty append, which does not overtake them.

use super::message::Round;
use super::output::MessagePlan;
use super::progress::ProgressState;
use super::role::RoleState;
use super::{Raft, SnapshotState, timing};
use crate::machine::quorum::NodeSet;
use crate::space::HeapOnly;
use crate::{Command, Index, Position, Space};

impl<C: Command, S: Space, A: SnapshotState> Raft<C, S, A> {
    /// Runs on a leader once per heartbeat interval. Schedules a heartbeat for each follower, and an append
    /// for each responsive follower that is behind.
    pub(super) fn on_heartbeat_due(&mut self) {
        self.estimate_round_trip();
        self.renew_lease();
        if S::CONFIRMATIONS {
            self.renew_confirmation();
        }

        let RoleState::Leader(leader) = &mut self.state else { return };
        // Reads do not stay with a quorum that is no longer the fastest.
        leader.read_quorum = NodeSet::EMPTY;

        let responsive_peers = leader.active_peers();
        let last_index = self.log.last().index;
        for (peer, progress) in leader.progress.iter_mut().enumerate() {
            progress.heartbeat_due = true;
            let is_caught_up =
                progress.matched == last_index && matches!(progress.state, ProgressState::Replicate);
            // An empty append follows the messages that a follower has not acknowledged. The follower rejects
            // it if they were lost.
            progress.append_due |= !is_caught_up && responsive_peers.contains(peer);
            if S::RETRANSMISSIONS && progress.append_due {
                progress.assume_loss(self.log.base().index, leader.first_index);
            }
        }
        if S::RETRANSMISSIONS {
            self.retry_chunk_reads();
        }
        self.peers_due = self.other_peers();

        self.renew_pacing();
        self.count_waits();
        if S::IS_ON_HEAP {
            self.check_catch_ups();
            self.check_refills();
        }
    }

    /// The heartbeat that is due for a follower.
    #[cold]
    pub(super) fn plan_heartbeat(&mut self, to: usize) -> Option<MessagePlan> {
        let RoleState::Leader(leader) = &mut self.state else { return None };
        let progress = leader.progress.get_mut(to)?;
        progress.heartbeat_due = false;

        // The follower would reject a heartbeat that names an entry which is still in flight.
        // Rule raft.heartbeat.matched: A heartbeat does not refer to entries that it may overtake.
        let index = progress.matched;
        // A radio sends identical heartbeats as one frame, so heartbeats to lagging followers name no entry.
        // Those followers learn the commit index from their appends.
        let index =
            if S::RETRANSMISSIONS && index < self.log.last().index { Index::default() } else { index };
        let matched = self.log.term_at(index).map_or(Position::ORIGIN, |term| Position { term, index });
        progress.sent_commit = progress.sent_commit.max(self.commit_index.min(matched.index));

        let round = leader.round;
        let follower_round_trip_micros = progress.round_trip_micros;
        // A follower that is too far away for the shortest timeout gets its own round trip.
        let is_far = self.timeout_micros_for(follower_round_trip_micros, 0) > self.timeout_micros_for(0, 0);
        // All followers that are not far are sent the quorum's round trip, so that their heartbeats stay
        // identical.
        let round_trip_micros =
            self.timing.round_trip_micros.max(if is_far { follower_round_trip_micros } else { 0 });

        Some(MessagePlan::Heartbeat { matched, round, round_trip_micros })
    }

    /// Handles a heartbeat: restarts the election timer, advances the commit index, and schedules the reply.
    /// `matched` is the last entry that the leader knows this follower to have.
    #[cold]
    pub(super) fn on_heartbeat(
        &mut self,
        from: usize,
        matched: Position,
        leader_commit: Index,
        round: Round,
        sent_at: u32,
        round_trip_micros: u32,
    ) {
        if !self.accept_leader(from, round) {
            return;
        }

        self.timing.round_trip_micros = round_trip_micros;
        self.reset_election_timer();

        self.note_leader_commit(leader_commit);
        if self.log.contains(matched) {
            // A heartbeat commits only entries that agree with the leader's log.
            self.commit_index = self.commit_index.max(leader_commit.min(matched.index));
            self.save_commit_if_idle();
        } else if self.contradicts_commit(matched) {
            self.diverge();
            return;
        } else if matched.index >= self.log.base().index {
            self.reject_append(from, matched, round);
        }

        let lacks_state = self.lacks_state();
        let RoleState::Follower(follower) = &mut self.state else { return };
        follower.snapshot_request_due |= lacks_state;
        follower.heartbeat_sent_at = Some(sent_at);

        // Record since when the commit index has been stuck behind the leader's, for `stall`. The time
        // restarts whenever the commit index has advanced.
        let is_lagging = leader_commit > self.commit_index;
        let ongoing_lag = follower.lag.filter(|(commit, _)| *commit == self.commit_index);
        follower.lag = is_lagging.then(|| ongoing_lag.unwrap_or((self.commit_index, self.now)));

        self.peers_due.insert(from);
    }

    pub(super) fn note_leader_commit(&mut self, leader_commit: Index) {
        if let Some(noted) = self.leader_commit.get_mut() {
            *noted = leader_commit;
        }
    }

    /// The highest commit index that this node has heard of, even if its log ends before that index.
    #[cfg(feature = "alloc")]
    pub(crate) fn announced_commit(&self) -> Index {
        self.leader_commit.get().map_or(self.commit_index, |noted| self.commit_index.max(*noted))
    }

    /// Records that a follower is responsive, with its round trip and sync time, and confirms the reads that
    /// waited for its reply.
    #[cold]
    pub(super) fn on_heartbeat_reply(&mut self, from: usize, round: Round, sent_at: u32, sync_micros: u32) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        leader.recently_active.insert(from);
        let Some(progress) = leader.progress.get_mut(from) else { return };

        if S::ADAPTIVE_TIMING {
            // The round trip is at least 1, because 0 stands for no measurement.
            progress.round_trip_micros = timing::stamp(self.now).wrapping_sub(sent_at).max(1);
            progress.sync_micros = sync_micros;
        }
        if S::IS_ON_HEAP {
            progress.expire_refill(self.now);
        }

        self.on_round_reply(from, round);
    }
}
