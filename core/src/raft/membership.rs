//! Membership changes (Raft 6, thesis 4).
//!
//! The configuration says which nodes vote. A change is an entry of the log, and each node uses it as soon as
//! it appends that entry, committed or not. A node therefore derives the current members by applying all
//! changes in its log to the members at the start of the log, as [`Raft::members_at`] does. There is no other
//! source.
//!
//! ```text
//!             AddLearner            AddVoter             LeaveJoint
//!  not a ------------------> Learner --------> Incoming ------------> Voter
//!  member <-----------------    ^                  |                   |  ^
//!    ^        RemoveLearner     +------------------+      RemoveVoter  |  | AddVoter
//!    |                              RemoveVoter                        v  |
//!    +-------------------------------------------------------------- Outgoing
//!                               LeaveJoint
//! ```
//!
//! `DemoteVoter` is like `RemoveVoter`, but the node is *demoting* instead of outgoing, and `LeaveJoint`
//! makes it a learner.
//!
//! While any node is incoming, outgoing or demoting, the configuration is *joint*: all decisions need a
//! majority of the old voters and one of the new ones. The leader appends `LeaveJoint` once the change is
//! committed.
//!
//! Unlike in the paper, further entries may amend a joint configuration, since its old voters stay the same.
//! One node can thus replace another in a single step, and fault tolerance never drops meanwhile. A leader
//! appends no change, not even `LeaveJoint`, before it has committed an entry of its own term.
//! `docs/protocols/reference/raft.md` shows why these rules are safe.
//!
//! A new node starts from a snapshot in which it is a member. It never uses a configuration that is older
//! than its own membership, and no ID is used twice.

use super::member::{LoggedChange, TooManyMembers, greatest_id, quorum_of, select};
use super::progress::{Progress, ProgressState};
use super::role::{Follower, Leader, RoleState};
use super::snapshot::PendingLoad;
use super::{ChangeRefusal, Content, Member, MemberRole, MembershipChange, Raft, Reason, SnapshotState};
use crate::codec::Malformed;
use crate::machine::group::role_in;
use crate::space::List;
use crate::{Command, Index, Instant, NodeId, Position, RestoreError, Space};

impl<C: Command, S: Space, A: SnapshotState> Raft<C, S, A> {
    /// The nodes that this node knows, in a fixed order. Those that are not members have the role `Former` or
    /// `Stranger`.
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// The followers that have acknowledged entries to this leader, and then lost them. Such followers must
    /// not vote. Empty on any other node.
    pub fn outdated_followers(&self) -> impl Iterator<Item = NodeId> {
        let progress = match &self.state {
            RoleState::Leader(leader) => Some(leader.progress.iter()),
            RoleState::Follower(_) | RoleState::Candidate(_) => None,
        };

        let peers = self.members.iter().zip(progress.into_iter().flatten());
        peers.filter(|(_, progress)| progress.has_lost_entries).map(|(member, _)| member.id)
    }

    /// The members after the entry at `index`, to be stored in a snapshot that ends there.
    ///
    /// The list is empty while this node does not know the members: it has not loaded its snapshot yet, or it
    /// is joining and has not received one.
    pub fn members_at(&self, index: Index) -> S::PeerList<Member> {
        if !S::MEMBERSHIP_CHANGES {
            return S::PeerList::from_items(self.members.iter().copied());
        }

        let members = self.replay_changes(index);
        assert!(members.is_ok(), "a change is in the log only if the members fit");
        members.unwrap_or_default()
    }

    /// Applies the changes in the log up to `index` to the members at its start.
    fn replay_changes(&self, index: Index) -> Result<S::PeerList<Member>, TooManyMembers> {
        let mut members = S::PeerList::from_items(self.base_members.iter().copied());
        if members.is_empty() {
            return Ok(members);
        }

        if let Some(older) = self.log.older.get() {
            // Rule raft.members.evicted: Changes that were evicted from memory count as well.
            for (_, change) in
                older.changes(self.compacted().index).filter(|(change_index, _)| *change_index <= index)
            {
                change.apply_to(&mut members)?;
            }
        }

        let base = self.log.base().index;
        let last_change = index.min(self.last_change);
        let entries = (1..=last_change.since(base)).filter_map(|offset| self.log.entry(base.forward(offset)));
        for entry in entries.filter(|entry| entry.content.changes_members()) {
            entry.content.apply_to(&mut members)?;
        }
        Ok(members)
    }

    /// Sets the members at the start of the log to those of a loaded snapshot, and derives the current
    /// members from them.
    pub(super) fn on_members_loaded(&mut self, members: &[Member]) -> Result<(), RestoreError> {
        if !S::MEMBERSHIP_CHANGES {
            let lists_all = self.members.iter().all(|member| members.contains(member));
            // Rule raft.members.fixed: A node with fixed members refuses a snapshot with other members.
            let are_unchanged = members.is_empty() || lists_all && members.len() == self.members.len();
            let error = RestoreError::InvalidSettings("the snapshot has other members than `voters`");
            return if are_unchanged { Ok(()) } else { Err(error) };
        }
        // Falling back to the initial voters would be unsafe, because they may have left long ago.
        // Rule raft.members.missing: A snapshot without members is refused.
        if members.is_empty() {
            return Err(Malformed::Content.into());
        }
        if members.len() > S::PEERS {
            return Err(TooManyMembers.into());
        }

        self.base_members = S::PeerList::from_items(members.iter().copied());
        if let Err(error) = self.refresh_members() {
            self.base_members.clear();
            return Err(error.into());
        }
        Ok(())
    }

    /// The greatest ID of any member so far.
    pub(super) fn greatest_id(&self) -> NodeId {
        // `self.members` forgets a former member when another node needs its slot.
        // Rule raft.members.greatest: The log determines which IDs are used, not the list of peers.
        greatest_id(&self.members_at(self.last_change))
    }

    /// The peer index of another node that this one knows.
    pub(crate) fn other_peer(&self, node: NodeId) -> Option<usize> {
        self.peer_index(node).filter(|&peer| peer != self.me)
    }

    /// Appends a membership change, if this node is the leader. The change is active at once, and complete
    /// when its entry is committed and the configuration is no longer joint.
    ///
    /// # Errors
    /// The reason for the refusal. The members are unchanged.
    #[cold]
    pub fn change_membership(&mut self, now: Instant, change: MembershipChange) -> Result<Position, Reason> {
        if !S::MEMBERSHIP_CHANGES {
            return Err(Reason::Membership(ChangeRefusal::Fixed));
        }
        self.advance_clock(now);

        let checked = self.check_change(change);
        if let Err(Reason::Membership(ChangeRefusal::LearnerBehind { .. })) = checked {
            self.pace_for_promotion(change.node());
        }
        checked?;
        let command_bytes = 0;
        if !self.accepts_command(command_bytes) {
            return Err(self.refusal());
        }
        let id_fits = super::width::fits::<S>(change.node().get());
        let (Some(logged), true) = (LoggedChange::new(change), id_fits) else {
            return Err(Reason::Membership(ChangeRefusal::IdTooLarge));
        };

        let position = self.append_entry(Content::Membership(logged));
        self.assert_invariants();
        Ok(position)
    }

    pub(super) fn role_of(&self, id: NodeId) -> MemberRole {
        role_in(&self.members, id)
    }

    /// Returns true if this node is a leader that may append an entry which changes the members.
    pub(super) fn may_append_change(&self) -> bool {
        // An earlier leader may have left an uncommitted change on a few nodes. If this leader made a
        // different change to the same configuration, the two results could have disjoint quorums. Once an
        // entry of this term is committed, no node with that other change can be elected (Ongaro 2015).
        // Rule raft.members.own-term: A leader changes the members only after it commits an entry of its own
        // term.
        self.leader_first_index().is_some_and(|first| self.commit_index >= first)
    }

    /// Checks that this node may append `change` now.
    fn check_change(&self, change: MembershipChange) -> Result<(), Reason> {
        let RoleState::Leader(leader) = &self.state else {
            return Err(self.not_leader());
        };

        let changes_voters = matches!(
            change,
            MembershipChange::AddVoter(_)
                | MembershipChange::RemoveVoter(_)
                | MembershipChange::DemoteVoter(_)
        );
        // The quorums of consecutive configurations overlap. The quorums of configurations that are two
        // changes apart may be disjoint, and could elect two leaders. Amending a joint configuration keeps
        // its old voters, so the quorums still overlap.
        // Rule raft.members.one: A change waits until the previous one is committed, unless the old voters
        // stay the same (Raft 6).
        let may_follow_last_change =
            if self.quorum.is_joint() { changes_voters } else { self.commit_index >= self.last_change };
        if !self.may_append_change() || !may_follow_last_change {
            return refuse(ChangeRefusal::InProgress);
        }

        let id = change.node();
        let peer = self.peer_index(id);
        let role = self.role_of(id);
        if role.after(change) == role {
            return refuse(ChangeRefusal::WrongRole(role));
        }

        match change {
            // Learners count in no quorum, so these two changes need no further check.
            MembershipChange::AddLearner(_) => return self.check_new_learner(id),
            MembershipChange::RemoveLearner(_) => return Ok(()),
            MembershipChange::RemoveVoter(_) | MembershipChange::DemoteVoter(_) if peer == Some(self.me) => {
                return refuse(ChangeRefusal::IsLeader);
            }
            MembershipChange::RemoveVoter(_) | MembershipChange::DemoteVoter(_) => {}
            MembershipChange::AddVoter(_) => {
                let Some(peer) = peer else { return refuse(ChangeRefusal::WrongRole(role)) };
                let Some(progress) = leader.progress.get(peer) else {
                    return refuse(ChangeRefusal::WrongRole(role));
                };
                if !self.is_ready_to_vote(peer, progress) {
                    let missing_entries = self.log.last().index.since(progress.matched);
                    return refuse(ChangeRefusal::LearnerBehind { missing_entries });
                }
            }
        }

        // The new configuration is active at once. Without a quorum in it, the leader could commit nothing,
        // not even the change itself.
        // Rule raft.members.reachable: A leader refuses a change that would leave the cluster without a
        // quorum.
        let has_quorum = self.has_quorum_after(leader, change);
        if has_quorum { Ok(()) } else { refuse(ChangeRefusal::QuorumUnreachable) }
    }

    /// Checks that `id` was never used, and that the cluster has capacity for another member.
    fn check_new_learner(&self, id: NodeId) -> Result<(), Reason> {
        let greatest = self.greatest_id();
        // A new node under an old ID would have forgotten the votes and acknowledgements of that ID.
        // Rule raft.members.id: The ID of a former member is not used again.
        if id <= greatest {
            return refuse(ChangeRefusal::IdUsed { greatest });
        }

        let member_count = select(&self.members, MemberRole::is_member).len();
        // A leader may have joined in entries that a lagging follower lacks. That follower needs a free peer
        // slot for the unknown leader, even if its configuration still consists of the initial voters.
        // Rule raft.members.place: Each node keeps a peer slot free for a leader that it does not know yet.
        if member_count + 1 >= S::PEERS || self.config.voters.len() >= S::PEERS {
            return refuse(ChangeRefusal::TooManyMembers);
        }
        Ok(())
    }

    /// Returns true if a learner has caught up far enough to be promoted.
    fn is_ready_to_vote(&self, peer: usize, progress: &Progress) -> bool {
        // A voter that is far behind stalls every commit that needs it, until it has caught up.
        // Rule raft.members.caught-up: A learner becomes a voter once its log is almost complete
        // (thesis 4.2.1).
        let is_behind = !matches!(progress.state, ProgressState::Replicate)
            || self.log.bytes_between(progress.matched, self.log.last().index) > self.config.inflight_bytes
            // The next leader may have no snapshot to send, and could not write one without the vote of the
            // promoted node.
            // Rule raft.members.promoted: A learner becomes a voter only after it has received its snapshot.
            || self.needs_snapshot(peer, progress);
        !is_behind
    }

    /// Returns true if the peers that answer this leader would form a quorum after `change`.
    fn has_quorum_after(&self, leader: &Leader<S>, change: MembershipChange) -> bool {
        let mut new_members = S::PeerList::from_items(self.members.iter().copied());
        for member in new_members.iter_mut().filter(|member| member.id == change.node()) {
            member.role = member.role.after(change);
        }

        let mut responsive = leader.active_peers();
        responsive.insert(self.me);
        quorum_of(&new_members).is_met(responsive)
    }

    /// Derives the peers and the quorum from the members at the end of the log. Called when the log gains or
    /// loses a change.
    #[cold]
    pub(super) fn refresh_members(&mut self) -> Result<(), TooManyMembers> {
        self.last_change = self.find_last_change();
        let logged_members = self.replay_changes(self.log.last().index)?;
        if logged_members.is_empty() {
            return Ok(());
        }

        // Update the roles of the existing peers first. `add_peer` reuses the slot of a non-member, and must
        // not evict a member because of an outdated role.
        for peer in self.members.iter_mut() {
            peer.role = role_in(&logged_members, peer.id);
        }
        for &member in logged_members.iter() {
            let peer = match self.peer_index(member.id) {
                None => self.add_peer(member.id),
                existing => existing,
            };
            match peer.and_then(|peer| self.members.get_mut(peer)) {
                Some(slot) => slot.role = member.role,
                None if member.role.is_member() => return Err(TooManyMembers),
                None => {}
            }
        }

        self.quorum = quorum_of(&self.members);
        let replicas = select(&self.members, MemberRole::is_member);
        let is_leader = matches!(self.state, RoleState::Leader(_));
        // A leader still sends the log to a node that it removes, so that the node learns of its removal.
        self.replicas = if is_leader { self.replicas.union(replicas) } else { replicas };
        self.status_due = true;
        Ok(())
    }

    /// Index of the last membership change in the log, or of the snapshot if the log has none.
    fn find_last_change(&self) -> Index {
        let base = self.log.base().index;
        let last = self.log.last().index;
        let is_change =
            |index: &Index| self.log.entry(*index).is_some_and(|entry| entry.content.changes_members());
        let last_evicted_change = || {
            let (index, _) = self.log.older.get()?.changes(self.compacted().index).last()?;
            Some(index)
        };

        let mut newest_first = (0..last.since(base)).rev().map(|offset| base.forward(offset).next());
        newest_first.find(is_change).or_else(last_evicted_change).unwrap_or(self.compacted().index)
    }

    /// Adds a node to the peers, and returns its peer index.
    ///
    /// If the list is full, the node takes the slot of a peer that is not a member. Returns `None` if all
    /// peers are members.
    #[cold]
    pub(super) fn add_peer(&mut self, id: NodeId) -> Option<usize> {
        let stranger = Member { id, role: MemberRole::Stranger };
        let is_appended = self.members.push(stranger).is_ok();
        if is_appended {
            let mut fits = self.pending_replies.push(None).is_ok();
            if let RoleState::Leader(leader) = &mut self.state {
                fits &= leader.progress.push(Progress::new(self.log.last().index)).is_ok();
            }
            assert!(fits, "all lists of peers have the same capacity");
            return Some(self.members.len() - 1);
        }

        let is_reusable = |(peer, member): (usize, &Member)| !member.role.is_member() && peer != self.me;
        let peer = self.members.iter().enumerate().position(is_reusable)?;
        self.forget_peer(peer);
        if let Some(slot) = self.members.get_mut(peer) {
            *slot = stranger;
        }

        assert!(self.peer_id(self.me) == Some(self.config.id), "a node keeps its place among the peers");
        Some(peer)
    }

    /// Clears all state of a peer, so that the next node in its slot inherits no vote or progress.
    fn forget_peer(&mut self, peer: usize) {
        self.peers_due.remove(peer);
        self.peers_gated.remove(peer);
        self.replicas.remove(peer);
        if let Some(reply) = self.pending_replies.get_mut(peer) {
            *reply = None;
        }
        self.outgoing.take_if(|outgoing| outgoing.to == peer);

        match &mut self.state {
            RoleState::Follower(Follower { leader, .. }) => {
                if *leader == Some(peer) {
                    *leader = None;
                }
            }
            RoleState::Candidate(candidate) => {
                candidate.votes.remove(peer);
                candidate.vote_requests_due.remove(peer);
            }
            RoleState::Leader(leader) => {
                leader.recently_active.remove(peer);
                leader.previously_active.remove(peer);
                leader.silent.remove(peer);
                leader.refusals.remove(peer);
                leader.chunk_reads_due.remove(peer);
                if let Some(progress) = leader.progress.get_mut(peer) {
                    *progress = Progress::new(self.log.last().index);
                }
            }
        }
    }

    /// Returns true if the configuration lets this node campaign.
    pub(super) fn may_lead(&self) -> bool {
        // Rule raft.members.loaded: A node does not campaign before it has loaded its snapshot, which names
        // the voters.
        let knows_voters =
            self.pending_load.is_none_or(|load| S::IS_ON_HEAP && matches!(load, PendingLoad::Requested));

        knows_voters
            // A removed voter may have to commit its own removal (thesis 4.2.2).
            // Rule raft.members.learner: A node that does not vote campaigns only if a candidate needs its
            // vote and lacks its entries.
            && (!S::MEMBERSHIP_CHANGES || self.quorum.has_voter(self.me) || self.blocks_candidate)
    }

    /// Completes the last change once it is committed. The leader leaves the joint configuration, or steps
    /// down if it is no longer a voter.
    pub(super) fn complete_change(&mut self) {
        if !S::MEMBERSHIP_CHANGES || (!self.quorum.is_joint() && self.quorum.has_voter(self.me)) {
            return;
        }

        // Until the joint configuration is committed, the old voters can still elect a leader on their own.
        // If the new voters could decide on their own at the same time, there might be two leaders.
        // Rule raft.members.committed: A joint configuration is left only after it is committed (Raft 6).
        let is_committed = self.commit_index >= self.last_change;
        let may_complete = is_committed
            // An earlier leader may have amended the joint configuration, in entries that this leader lacks.
            // Rule raft.members.leave-term: Leaving a joint configuration is a change like any other.
            && self.may_append_change();
        if !may_complete {
            return;
        }

        if !self.quorum.is_joint() {
            // Rule raft.members.removed: A leader that was removed steps down (thesis 4.2.2).
            self.become_follower(self.term, None);
        } else if self.has_space_for_noop() {
            // Rule raft.members.leave: A joint configuration is left once it is committed.
            self.append_entry(Content::LeaveJoint);
        }
    }

    /// Stops sending the log to former members that know of their removal, cannot catch up, or do not answer.
    /// Without heartbeats, such a node [asks](Self::check_membership) whether it was removed.
    pub(super) fn release_former_members(&mut self) {
        if !S::MEMBERSHIP_CHANGES || self.commit_index < self.last_change {
            return;
        }
        let RoleState::Leader(leader) = &self.state else { return };

        let members = select(&self.members, MemberRole::is_member);
        for peer in self.replicas.difference(members).iter() {
            let progress = leader.progress.get(peer);
            let knows_of_removal = progress
                .is_none_or(|progress| progress.matched.min(progress.sent_commit) >= self.last_change);
            // Only a member makes the application write a snapshot that can be sent.
            let is_stuck = self.is_snapshot_withheld()
                && progress.is_some_and(|progress| self.needs_snapshot(peer, progress));
            if knows_of_removal || is_stuck || !leader.previously_active.contains(peer) {
                self.replicas.remove(peer);
            }
        }
    }

    /// Returns true if a follower waits for a new snapshot. The application should then write one, and
    /// compact the log.
    ///
    /// This happens if the follower joined after the last snapshot, or if that snapshot is
    /// [withheld](Self::withhold_snapshot).
    pub fn awaits_snapshot(&self) -> bool {
        if self.is_snapshot_withheld() && self.is_snapshot_needed() {
            return true;
        }
        let RoleState::Leader(leader) = &self.state else { return false };

        let waits_for_snapshot = |(peer, (member, progress)): (usize, (&Member, &Progress))| {
            peer != self.me
                && self.needs_snapshot(peer, progress)
                && self.has_joined_in_log(member)
                && role_in(&self.members_at(self.last_applied), member.id).is_member()
        };
        S::MEMBERSHIP_CHANGES
            && self.last_change > self.compacted().index
            && self.members.iter().zip(leader.progress.iter()).enumerate().any(waits_for_snapshot)
    }

    /// Returns true if a peer is a member that was added after the last snapshot.
    pub(super) fn has_joined_in_log(&self, peer: &Member) -> bool {
        S::MEMBERSHIP_CHANGES && peer.role.is_member() && !role_in(&self.base_members, peer.id).is_member()
    }

    /// Returns true if a peer has to start from a snapshot. Either the peer's next entry was compacted, or
    /// the peer has an empty log and does not know the initial voters.
    pub(super) fn needs_snapshot(&self, peer: usize, progress: &Progress) -> bool {
        let is_initial_voter = || self.peer_id(peer).is_some_and(|id| self.config.voters.contains(&id));
        progress.next <= self.log.start()
            // The log holds only changes, which mean nothing without the members that they apply to.
            // Rule raft.members.snapshot: A new node starts from a snapshot, which contains the members.
            || (S::MEMBERSHIP_CHANGES && progress.next == Index::new(1) && !is_initial_voter())
    }

    /// Returns true while the last membership change is uncommitted, or the configuration is joint.
    pub(super) fn is_changing_members(&self) -> bool {
        S::MEMBERSHIP_CHANGES && (self.commit_index < self.last_change || self.quorum.is_joint())
    }
}

const fn refuse(refusal: ChangeRefusal) -> Result<(), Reason> {
    Err(Reason::Membership(refusal))
}
