//! In the [`Compact`](crate::space::Compact) profile: since when a leader may have been replaced, and what
//! becomes of the commands that it could not commit.
//!
//! The periodic heartbeats serve as the rounds of a read index (thesis 6.4). Once a quorum has answered a
//! round, no later leader can have existed at the start of that round. So the leader needs no messages and no
//! memory for a read. No clock is compared with another.

use super::message::Round;
use super::role::RoleState;
use super::{Content, Member, Raft, SnapshotState};
use crate::machine::quorum::NodeSet;
use crate::{Command, Instant, Space};

/// The rounds with which a leader confirms its leadership.
#[derive(Debug)]
pub(super) struct Confirmation {
    round: Round,
    started_at: Instant,
    /// The start of the previous round, which a quorum has answered.
    previous: Option<Instant>,
}

impl Confirmation {
    /// The first round of a leader, which starts with its election.
    pub(super) const fn new(round: Round, now: Instant) -> Self {
        Self { round, started_at: now, previous: None }
    }
}

impl<C: Command, S: Space, A: SnapshotState> Raft<C, S, A> {
    /// On a leader, the latest time at which no later leader can have been elected.
    pub(crate) fn confirmed_at(&self) -> Option<Instant> {
        let RoleState::Leader(leader) = &self.state else { return None };
        let Confirmation { round, started_at, previous } = leader.confirmation;

        let mut answered = self.quorum.all_voters();
        for (peer, progress) in leader.progress.iter().enumerate() {
            // Rule raft.confirm.quorum: A round confirms a leader only once a quorum has answered it.
            if peer != self.me && progress.acknowledged_round < round {
                answered.remove(peer);
            }
        }
        if self.quorum.is_met(answered) { Some(started_at) } else { previous }
    }

    /// The members, each with whether it has answered this leader within one or two election timeouts.
    pub(crate) fn responsive_members(&self) -> impl Iterator<Item = (&Member, bool)> {
        let mut responsive = match &self.state {
            RoleState::Leader(leader) => leader.active_peers(),
            RoleState::Follower(_) | RoleState::Candidate(_) => NodeSet::EMPTY,
        };
        responsive.insert(self.me);

        let members = self.members.iter().enumerate().filter(|(_, member)| member.role.is_member());
        members.map(move |(peer, member)| (member, responsive.contains(peer)))
    }

    /// Starts a round with the next heartbeats, unless the latest round still waits for its quorum.
    pub(super) fn renew_confirmation(&mut self) {
        let previous = self.confirmed_at();
        let RoleState::Leader(leader) = &mut self.state else { return };
        if previous != Some(leader.confirmation.started_at) {
            return;
        }

        // Rule raft.confirm.round: Only replies to messages that were sent after the start of a round count.
        leader.round = Round(leader.round.0 + 1);
        leader.confirmation = Confirmation { round: leader.round, started_at: self.now, previous };
    }

    pub(crate) fn step_down(&mut self) {
        if matches!(self.state, RoleState::Leader(_)) {
            self.become_follower(self.term, None);
        }
    }

    /// At the end of a leadership, removes the uncommitted commands from the end of the log.
    ///
    /// Those commands would otherwise take effect whenever this node is elected again, perhaps a week later.
    /// Removing them is safe: only this leader could have counted its copies towards a quorum, and it never
    /// leads this term again. A follower with another copy may still commit the command as a later leader.
    pub(super) fn withdraw_commands(&mut self) {
        // The first entry of this term is no command, so the entries of earlier leaders stay.
        // Rule raft.withdraw.committed: A leader withdraws no command that it has committed.
        let kept = self.commit_index;
        while self.log.last().index > kept && self.ends_with_command() {
            self.log.truncate(self.log.last().index.prev().unwrap_or_default());
            self.ledger.stage();
            // Rule raft.withdraw.stored: Withdrawn commands do not return after a restart.
            self.unsaved.withdrawn_after = Some(self.log.saved());
        }
    }

    fn ends_with_command(&self) -> bool {
        let last = self.log.entry(self.log.last().index);
        last.is_some_and(|entry| matches!(entry.content, Content::Command(_)))
    }
}
