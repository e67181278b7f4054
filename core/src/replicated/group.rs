//! A replicated application as a [`Group`], which a cluster steers.

use super::Replicated;
use super::output::ReplicatedPlan;
use crate::machine::group::{Group, GroupStatus, Stall, Trust, WantedMember};
use crate::raft::Content;
use crate::space::{HeapOnly, Window};
use crate::{Application, Index, Instant, NodeId, Space, Timestamp, WallTime};
use alloc::vec::Vec;

impl<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize>
    Replicated<A, S, SESSIONS, REPLIES>
{
    /// Returns true if the state is lost or wrong, and no snapshot from a leader has arrived yet.
    pub const fn lacks_state(&self) -> bool {
        self.raft.lacks_state()
    }

    /// The last entry of the current snapshot, or zero.
    #[doc(hidden)]
    pub fn compacted(&self) -> Index {
        self.raft.snapshot().map_or(Index::default(), |last| last.last_included.index)
    }

    /// The commands that this node knows to be committed and has not applied, with any duplicates. `None`
    /// while some of their entries are not in memory.
    pub(crate) fn unapplied_commits(&self) -> Option<Vec<(Index, &A::Command)>> {
        let mut commands = Vec::new();
        let mut index = self.applied.index;
        while index < self.last_known_committed().index {
            index = index.next();
            if let Content::Command(stamped) = &self.raft.entry(index)?.content {
                commands.extend(stamped.operation.command().map(|command| (index, command)));
            }
        }
        Some(commands)
    }

    /// Stops applying entries until a leader has sent a snapshot.
    fn request_copy(&mut self) {
        self.commit_index = self.applied.index;
        self.raft.lose_state(self.applied.index);
    }

    /// The incarnation that the receipts of this machine name.
    pub(crate) const fn incarnation(&self) -> u64 {
        self.raft.incarnation()
    }

    /// The recipient of a planned message.
    pub(crate) fn recipient(&self, plan: &ReplicatedPlan<A>) -> Option<NodeId> {
        match plan {
            ReplicatedPlan::Raft(plan) => self.raft.recipient(plan),
            ReplicatedPlan::Forward { to, .. }
            | ReplicatedPlan::Flush { to, .. }
            | ReplicatedPlan::FlushReply { to, .. } => Some(*to),
            ReplicatedPlan::RequestCompleted { .. }
            | ReplicatedPlan::Notification(_)
            | ReplicatedPlan::SnapshotLoaded
            | ReplicatedPlan::Removed
            | ReplicatedPlan::SnapshotRefused(_)
            | ReplicatedPlan::ReadEntries(_)
            | ReplicatedPlan::CatchUpAbandoned(_)
            | ReplicatedPlan::Emitted(_)
            | ReplicatedPlan::WriteSnapshot => None,
        }
    }
}

impl<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize> Group
    for Replicated<A, S, SESSIONS, REPLIES>
{
    fn group_status(&self) -> GroupStatus {
        let status = self.status();

        // In a series of short leaderships, no leader may last long enough to report a stall. So a leader
        // counts as stalled until it commits its first entry.
        let is_unproven_leader = self.raft.leader_first_index().is_some_and(|first| status.commit < first);

        let only_with_snapshot = false;

        GroupStatus {
            term: status.term,
            leader: status.leader,
            commit: self.raft.announced_commit(),
            applied: status.applied,
            members: self.applied_members().to_vec(),
            logged_members: self.raft.members().to_vec(),
            outdated_followers: self.outdated_followers().collect(),
            has_successor: self.has_successor(),
            has_diverged: self.has_diverged(),
            lacks_state: self.raft.lacks_state(),
            trust: self.trust.get().copied().unwrap_or_default(),
            is_follower_catching_up: self.raft.is_follower_catching_up(only_with_snapshot),
            stall: self.stall().or(is_unproven_leader.then_some(Stall::NoQuorum)),
            election_timeout: self.election_timeout(),
        }
    }

    fn steer(&mut self, now: Instant, wanted: &[WantedMember]) {
        // The cluster compares the members with its table, and asks again.
        let _ = self.change_towards(now, wanted);
    }

    fn require_version(&mut self, version: u8) {
        self.required_version.is_founding = false;
        self.require_version(version);
    }

    fn set_deadline(&mut self, deadline: Option<Timestamp>) {
        if let Some(timer) = self.host_timer.get_mut() {
            timer.deadline = deadline;
        }
    }

    fn set_wall_deadline(&mut self, deadline: Option<WallTime>) {
        if let Some(timer) = self.host_timer.get_mut() {
            timer.wall_deadline = deadline;
        }
    }

    fn set_timers_paused(&mut self, is_paused: bool) {
        if let Some(timer) = self.host_timer.get_mut() {
            timer.is_paused = is_paused;
        }
    }

    fn await_commits(&mut self) {
        if let Some(requests) = self.notice_requests.get_mut() {
            requests.is_awaited = true;
        }
    }

    fn lose_state(&mut self) {
        if self.is_state_durable() {
            self.request_copy();
        }
    }

    fn set_trust(&mut self, now: Instant, trust: Trust) -> bool {
        self.advance_clock(now);
        let Some(current) = self.trust.get_mut() else { return false };
        let previous = core::mem::replace(current, trust);

        // Rule replicated.doubted.withheld: A state that may be wrong is not copied to a peer.
        if trust != Trust::Full || previous == Trust::Doubted {
            self.raft.withdraw_snapshots();
        }

        if trust == Trust::Revoked {
            self.request_copy();
        } else if previous == Trust::Revoked {
            self.raft.keep_state();
        }
        true
    }

    fn confirm_state(&mut self, index: Index) {
        // Rule replicated.doubted.confirmed: A node in doubt sends only a snapshot from before a confirmed
        // state.
        let is_confirmed = self.raft.snapshot().is_some_and(|last| last.last_included.index < index);
        // The snapshot of a state on disk may omit that state.
        if is_confirmed && self.is_state_doubted() && !self.is_state_durable() {
            self.raft.offer_snapshot_to_all();
        }
    }

    fn set_lacks_space(&mut self, lacks_space: bool) {
        self.raft.set_lacks_space(lacks_space);
    }

    fn release_memory(&mut self) {
        // An application or a follower that is behind needs the entries that were read from the disk.
        if self.applied.index == self.last_entry().index && !self.raft.is_log_needed(self.applied.index) {
            self.raft.shrink_log();
            self.pending_commands.shrink_to_fit();
            self.pending_queries.shrink_to_fit();
            self.sessions.shrink_to_fit();
        }
    }

    fn hand_over(&mut self, now: Instant, to: Option<NodeId>) {
        self.advance_clock(now);
        match to {
            Some(to) => {
                self.raft.transfer_leadership(now, to);
            }
            None => self.raft.resign(now),
        }
    }
}
