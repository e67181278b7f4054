//! Membership changes (Raft 6, thesis 4).
//!
//! The configuration says which nodes vote. A change is an entry of the log, and each node uses it as soon as
//! it appends that entry, committed or not. So the members of a node are always those at the start of its
//! log, and every change in the log applied to them: [`Raft::members_at`] is the only place where they come
//! from.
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
//! committed. A joint configuration can be amended, as its old voters stay the same. So a node is replaced in
//! one step, without a moment in which fewer nodes may fail. A leader appends no change, not even
//! `LeaveJoint`, before it has committed an entry of its own term. `docs/protocols/reference/raft.md` shows
//! why these rules are safe.
//!
//! A new node starts from a snapshot in which it is a member. It never uses a configuration that is older
//! than its own membership, and no ID is used twice.

use super::member::{LoggedChange, TooManyMembers, greatest_id, quorum_of, role_in, select};
use super::progress::{Progress, ProgressState};
use super::role::{Follower, RoleState};
use super::snapshot::PendingLoad;
use super::{
    ChangeRefusal, Content, Member, MemberRole, MembershipChange, Raft, Reason, WantedMember, WantedRole,
};
use crate::space::List;
use crate::{Command, Index, Instant, NodeId, Position, RestoreError, Space};

/// Raft alone cannot find its members in the bytes of an application.
pub(super) const MEMBERS_MISSING: RestoreError = RestoreError::InvalidSettings(
    "a snapshot lacks its members: use `Replicated`, store `Raft::members_at` in it and pass them to \
     `Raft::handle_snapshot_loaded`, or fix the members with `false` as the last parameter of `Heap`",
);

impl<C: Command, S: Space> Raft<C, S> {
    /// The nodes that this node knows, in a fixed order. Those that are not members have the role `Former` or
    /// `Stranger`.
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// Followers that have lost entries which they had acknowledged to this leader. They must not vote.
    pub fn outdated_followers(&self) -> impl Iterator<Item = NodeId> {
        let progress = match &self.state {
            RoleState::Leader(leader) => Some(leader.progress.iter()),
            _ => None,
        };
        let outdated = self.members.iter().zip(progress.into_iter().flatten());
        outdated.filter(|(_, progress)| progress.has_lost_entries).map(|(member, _)| member.id)
    }

    /// The members after the entry at `index`, for a snapshot that ends there. Empty while this node does not
    /// know them: it has not loaded its snapshot, or it joins and has not received one.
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
        let (base, last_change) = (self.log.base().index, index.min(self.last_change));
        if let Some(older) = self.log.older.get() {
            // Rule raft.members.evicted: The changes that have left memory count as well.
            for (_, change) in older.changes(self.compacted().index).filter(|(at, _)| *at <= index) {
                change.apply_to(&mut members)?;
            }
        }
        let changes = (1..=last_change.since(base)).filter_map(|count| self.log.entry(base.forward(count)));
        for entry in changes.filter(|entry| entry.content.changes_members()) {
            entry.content.apply_to(&mut members)?;
        }
        Ok(members)
    }

    /// Takes the members at the start of the log from its snapshot.
    pub(super) fn on_members_loaded(&mut self, members: &[Member]) -> Result<(), RestoreError> {
        if !S::MEMBERSHIP_CHANGES {
            // Rule raft.members.fixed: A node with fixed members refuses the snapshot of other members.
            let are_first = members.is_empty() || members == &*self.members;
            let error = RestoreError::InvalidSettings("the snapshot has other members than `voters`");
            return if are_first { Ok(()) } else { Err(error) };
        }
        // Rule raft.members.missing: A snapshot without members is refused, since the first voters may have
        // left.
        if members.is_empty() {
            return Err(MEMBERS_MISSING);
        }
        if members.len() > S::PEERS {
            return Err(TooManyMembers.into());
        }
        self.base_members = S::PeerList::from_items(members.iter().copied());
        self.refresh_members().inspect_err(|_| self.base_members.clear())?;
        Ok(())
    }

    /// The greatest ID of any member so far. The list of peers may have given its place to another node.
    fn greatest_id(&self) -> NodeId {
        // Rule raft.members.greatest: The log tells which IDs are used, not the list of peers.
        greatest_id(&self.members_at(self.last_change))
    }

    /// Returns true if this node exchanges messages with another one.
    pub(crate) fn is_peer(&self, node: NodeId) -> bool {
        self.peer_index(node).is_some()
    }

    /// Appends a membership change, if this node is the leader. The change is in force at once, and complete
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
        self.check_change(change)?;
        if !self.accepts_command(0) {
            return Err(self.refusal());
        }
        let Some(logged) = LoggedChange::new(change).filter(|_| super::width::fits::<S>(change.node().get()))
        else {
            return Err(Reason::Membership(ChangeRefusal::IdTooLarge));
        };
        let at = self.append_entry(Content::Membership(logged));
        self.assert_invariants();
        Ok(at)
    }

    /// Takes the next steps towards the wanted members, if this node is the leader: adds new voters as
    /// learners, makes them voters once they have the log, and only then removes or demotes others that
    /// answer. So a node is replaced without a moment in which fewer nodes may fail. Nodes that `wanted` does
    /// not list keep their role.
    ///
    /// Returns whether steps are left. Call this again after a while.
    pub fn change_towards(&mut self, now: Instant, wanted: &[WantedMember]) -> bool {
        if !S::MEMBERSHIP_CHANGES || !matches!(self.state, RoleState::Leader(_)) {
            return false;
        }
        self.advance_clock(now);
        let stops_voting =
            |id| wanted.iter().any(|wanted| wanted.id == id && wanted.role != WantedRole::Voter);
        let (mut steps_left, mut is_adding) = (self.is_changing_members(), false);
        for wanted in wanted.iter().filter(|wanted| wanted.role != WantedRole::Removed) {
            let is_voter = wanted.role == WantedRole::Voter;
            let change = match self.role_of(wanted.id) {
                MemberRole::Stranger if wanted.id > self.greatest_id() => {
                    MembershipChange::AddLearner(wanted.id)
                }
                MemberRole::Learner | MemberRole::Outgoing | MemberRole::Demoting if is_voter => {
                    MembershipChange::AddVoter(wanted.id)
                }
                MemberRole::Learner
                | MemberRole::Outgoing
                | MemberRole::Demoting
                | MemberRole::Voter
                | MemberRole::Incoming
                | MemberRole::Former
                | MemberRole::Stranger => continue,
            };
            let votes = self.change_membership(now, change).is_ok()
                && matches!(change, MembershipChange::AddVoter(_));
            (steps_left, is_adding) = (true, is_adding || is_voter && !votes);
        }
        for wanted in wanted.iter().filter(|wanted| wanted.role != WantedRole::Voter) {
            let is_removed = wanted.role == WantedRole::Removed;
            let change = match self.role_of(wanted.id) {
                MemberRole::Voter | MemberRole::Incoming | MemberRole::Demoting if is_removed => {
                    MembershipChange::RemoveVoter(wanted.id)
                }
                MemberRole::Learner if is_removed => MembershipChange::RemoveLearner(wanted.id),
                MemberRole::Voter | MemberRole::Incoming | MemberRole::Outgoing if !is_removed => {
                    MembershipChange::DemoteVoter(wanted.id)
                }
                MemberRole::Voter
                | MemberRole::Incoming
                | MemberRole::Outgoing
                | MemberRole::Demoting
                | MemberRole::Learner
                | MemberRole::Former
                | MemberRole::Stranger => continue,
            };
            steps_left = true;
            // A live voter stays until its replacement votes. A dead one leaves at once, since it adds no
            // fault tolerance.
            if is_adding && self.is_replicating_to(wanted.id) {
                continue;
            }
            if self.change_membership(now, change) == Err(Reason::Membership(ChangeRefusal::IsLeader)) {
                self.resigned_until = self.resigned_until.max(now.after_micros(self.timing.timeout_micros));
                // A leader that stops voting as well would return the leadership.
                let mut staying = self.other_voters();
                let leaving = self.members.iter().enumerate().filter(|(_, member)| stops_voting(member.id));
                leaving.for_each(|(at, _)| staying.remove(at));
                self.transfer_to_any(now, staying);
            }
        }
        steps_left && matches!(self.state, RoleState::Leader(_))
    }

    /// Lets this node decide alone if there are two voters, and the other one is among the `lost`. That holds
    /// until the next call or the next change of the members.
    #[cfg(feature = "alloc")]
    pub(crate) fn set_lost_voters(&mut self, lost: &[NodeId]) {
        let mut others = crate::quorum::NodeSet::EMPTY;
        lost.iter().filter_map(|id| self.peer_index(*id)).for_each(|at| others.insert(at));
        others.remove(self.me);
        self.quorum = quorum_of(&self.members).without_partner(self.me, others);
        if !others.is_empty() {
            self.advance_commit(self.log.durable());
            self.confirm_reads();
        }
    }

    /// Returns true if this node is the leader, and a follower has answered within the last election timeout.
    fn is_replicating_to(&self, id: NodeId) -> bool {
        let RoleState::Leader(leader) = &self.state else { return false };
        let progress = self.peer_index(id).and_then(|at| leader.progress.get(at));
        id == self.config.id
            || progress.is_some_and(|progress| matches!(progress.state, ProgressState::Replicate))
    }

    fn role_of(&self, id: NodeId) -> MemberRole {
        role_in(&self.members, id)
    }

    /// Returns true if this node is a leader that may append an entry which changes the members.
    fn may_append_change(&self) -> bool {
        // Rule raft.members.own-term: A leader changes the members only after it commits an entry of its own
        // term: two leaders could otherwise change the same configuration in different ways (Ongaro 2015).
        self.leader_first_index().is_some_and(|first| self.commit_index >= first)
    }

    fn check_change(&self, change: MembershipChange) -> Result<(), Reason> {
        let RoleState::Leader(leader) = &self.state else {
            return Err(Reason::NotLeader(self.leader().and_then(|at| self.peer_id(at))));
        };
        let refuse = |refusal| Err(Reason::Membership(refusal));
        let changes_voters = matches!(
            change,
            MembershipChange::AddVoter(_)
                | MembershipChange::RemoveVoter(_)
                | MembershipChange::DemoteVoter(_)
        );
        // Rule raft.members.one: A change waits until the previous one is committed, unless the old voters
        // stay the same (Raft 6).
        let may_follow =
            if self.quorum.is_joint() { changes_voters } else { self.commit_index >= self.last_change };
        if !self.may_append_change() || !may_follow {
            return refuse(ChangeRefusal::InProgress);
        }
        let (id, at) = (change.node(), self.peer_index(change.node()));
        let role = self.role_of(id);
        if role.after(change) == role {
            return refuse(ChangeRefusal::WrongRole(role));
        }
        match change {
            MembershipChange::AddLearner(_) => {
                let greatest = self.greatest_id();
                // Rule raft.members.id: The ID of a former member is not used again.
                if id <= greatest {
                    return refuse(ChangeRefusal::IdUsed { greatest });
                }
                // Rule raft.members.place: Each node needs a place for a leader that has joined in entries
                // which it lacks. Its log may still end with the first voters.
                if select(&self.members, MemberRole::is_member).len() + 1 >= S::PEERS
                    || self.config.voters.len() >= S::PEERS
                {
                    return refuse(ChangeRefusal::TooManyMembers);
                }
                return Ok(());
            }
            MembershipChange::RemoveLearner(_) => return Ok(()),
            MembershipChange::RemoveVoter(_) | MembershipChange::DemoteVoter(_) if at == Some(self.me) => {
                return refuse(ChangeRefusal::IsLeader);
            }
            MembershipChange::RemoveVoter(_) | MembershipChange::DemoteVoter(_) => {}
            MembershipChange::AddVoter(_) => {
                let Some((at, progress)) = at.and_then(|at| Some((at, leader.progress.get(at)?))) else {
                    return refuse(ChangeRefusal::WrongRole(role));
                };
                let (matched, last) = (progress.matched, self.log.last().index);
                // Rule raft.members.caught-up: A learner becomes a voter once its log is almost complete
                // (thesis 4.2.1).
                if !matches!(progress.state, ProgressState::Replicate)
                    || self.log.bytes_between(matched, last) > self.config.inflight_bytes
                    // Rule raft.members.promoted: A learner becomes a voter only after it has its snapshot.
                    // The next leader may have none, and could not write one without the vote of this node.
                    || self.needs_snapshot(at, progress)
                {
                    return refuse(ChangeRefusal::LearnerBehind { missing_entries: last.since(matched) });
                }
            }
        }
        let mut members = S::PeerList::from_items(self.members.iter().copied());
        let named = members.iter_mut().filter(|member| member.id == id);
        named.for_each(|member| member.role = member.role.after(change));
        let mut active = leader.active_peers();
        active.insert(self.me);
        if cfg!(feature = "alloc") {
            // The lost one of two voters leaves before its successor votes. With three, no survivor could
            // decide alone.
            let lost = quorum_of(&self.members).all_voters().difference(self.quorum.all_voters());
            let adds = matches!(change, MembershipChange::AddVoter(_));
            active = if adds { active.difference(lost) } else { active.union(lost) };
        }
        // Rule raft.members.reachable: A leader refuses a change that would leave the cluster without a
        // quorum.
        if quorum_of(&members).is_met(active) { Ok(()) } else { refuse(ChangeRefusal::QuorumUnreachable) }
    }

    /// Derives the peers and the quorum from the members at the end of the log. Called when the log gains or
    /// loses a change.
    #[cold]
    pub(super) fn refresh_members(&mut self) -> Result<(), TooManyMembers> {
        let (base, last) = (self.log.base().index, self.log.last().index);
        let is_change =
            |index: &Index| self.log.entry(*index).is_some_and(|entry| entry.content.changes_members());
        let mut entries = (0..last.since(base)).rev().map(|count| base.forward(count).next());
        let evicted = || Some(self.log.older.get()?.changes(self.compacted().index).last()?.0);
        self.last_change = entries.find(is_change).or_else(evicted).unwrap_or(self.compacted().index);
        let members = self.replay_changes(last)?;
        if members.is_empty() {
            return Ok(());
        }
        // Known peers come first, so that a new one takes the place of none that is still a member.
        for peer in self.members.iter_mut() {
            peer.role = role_in(&members, peer.id);
        }
        for &member in members.iter() {
            let at = self.peer_index(member.id).or_else(|| self.add_peer(member.id));
            match at.and_then(|at| self.members.get_mut(at)) {
                Some(peer) => peer.role = member.role,
                None if member.role.is_member() => return Err(TooManyMembers),
                None => {}
            }
        }
        self.quorum = quorum_of(&self.members);
        let replicas = select(&self.members, MemberRole::is_member);
        let is_leader = matches!(self.state, RoleState::Leader(_));
        // A leader still sends the log to a node that it removes, so that the node learns of it.
        self.replicas = if is_leader { self.replicas.union(replicas) } else { replicas };
        self.status_due = true;
        Ok(())
    }

    /// Adds a node to the peers, and returns its index. It takes the place of one that is not a member, if
    /// there is no space left. `None` if all peers are members.
    #[cold]
    pub(super) fn add_peer(&mut self, id: NodeId) -> Option<usize> {
        let stranger = Member { id, role: MemberRole::Stranger };
        if self.members.push(stranger).is_ok() {
            let mut fits = self.pending_replies.push(None).is_ok();
            if let RoleState::Leader(leader) = &mut self.state {
                fits &= leader.progress.push(Progress::new(self.log.last().index)).is_ok();
            }
            assert!(fits, "all lists of peers have the same capacity");
            return Some(self.members.len() - 1);
        }
        let is_free = |(at, peer): (usize, &Member)| !peer.role.is_member() && at != self.me;
        let at = self.members.iter().enumerate().position(is_free)?;
        self.forget_peer(at);
        if let Some(place) = self.members.get_mut(at) {
            *place = stranger;
        }
        assert!(self.peer_id(self.me) == Some(self.config.id), "a node keeps its place among the peers");
        Some(at)
    }

    /// Clears all that belongs to a peer, before another one takes its place.
    fn forget_peer(&mut self, at: usize) {
        [&mut self.peers_due, &mut self.peers_gated, &mut self.replicas]
            .into_iter()
            .for_each(|peers| peers.remove(at));
        if let Some(reply) = self.pending_replies.get_mut(at) {
            *reply = None;
        }
        self.outgoing.take_if(|outgoing| outgoing.to == at);
        match &mut self.state {
            RoleState::Follower(Follower { leader, .. }) => _ = leader.take_if(|leader| *leader == at),
            RoleState::Candidate(candidate) => {
                candidate.votes.remove(at);
                candidate.vote_requests_due.remove(at);
            }
            RoleState::Leader(leader) => {
                leader.recently_active.remove(at);
                leader.previously_active.remove(at);
                leader.silent.remove(at);
                leader.refusals.remove(at);
                leader.chunk_reads_due.remove(at);
                if let Some(progress) = leader.progress.get_mut(at) {
                    *progress = Progress::new(self.log.last().index);
                }
            }
        }
    }

    /// Returns true if this node stands for election when its timeout expires.
    pub(super) fn may_lead(&self) -> bool {
        // Rule raft.members.loaded: A node that has not loaded its snapshot does not know the voters.
        self.pending_load.is_none_or(|load| S::IS_ON_HEAP && matches!(load, PendingLoad::Requested))
            // Rule raft.members.learner: A node that does not vote stands for election only if a candidate
            // needs its vote and lacks its entries. A removed voter may have to commit its own removal
            // (thesis 4.2.2).
            && (!S::MEMBERSHIP_CHANGES || self.quorum.has_voter(self.me) || self.blocks_candidate)
    }

    /// Once the last change is committed, a leader leaves a joint configuration, or steps down if it does not
    /// vote.
    pub(super) fn complete_change(&mut self) {
        if !S::MEMBERSHIP_CHANGES || !self.quorum.is_joint() && self.quorum.has_voter(self.me) {
            return;
        }
        // Rule raft.members.committed: A joint configuration is left only after it is committed (Raft 6).
        let is_committed = self.commit_index >= self.last_change;
        // Rule raft.members.leave-term: Leaving a joint configuration is a change like any other. An earlier
        // leader may have amended it.
        if !is_committed || !self.may_append_change() {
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

    /// Stops sending the log to former members that know of their removal, or do not answer.
    pub(super) fn release_former_members(&mut self) {
        if !S::MEMBERSHIP_CHANGES || self.commit_index < self.last_change {
            return;
        }
        let RoleState::Leader(leader) = &self.state else { return };
        let members = select(&self.members, MemberRole::is_member);
        for at in self.replicas.difference(members).iter() {
            let knows = |peer: &Progress| peer.matched.min(peer.sent_commit) >= self.last_change;
            let knows = leader.progress.get(at).is_none_or(knows);
            if knows || !leader.previously_active.contains(at) {
                self.replicas.remove(at);
            }
        }
    }

    /// Returns true if this leader still sends the log to a former member.
    #[cfg(feature = "alloc")]
    pub(super) fn has_former_replicas(&self) -> bool {
        S::MEMBERSHIP_CHANGES
            && !self.replicas.difference(select(&self.members, MemberRole::is_member)).is_empty()
    }

    /// Returns true if a follower waits for a new snapshot: it is no member in the last one, or that one is
    /// [withheld](Self::withhold_snapshot). Write one, and compact the log.
    pub fn awaits_snapshot(&self) -> bool {
        if self.is_snapshot_withheld() && self.is_snapshot_needed() {
            return true;
        }
        let RoleState::Leader(leader) = &self.state else { return false };
        let is_waiting = |(at, (peer, progress)): (usize, (&Member, &Progress))| {
            at != self.me
                && self.needs_snapshot(at, progress)
                && self.has_joined_in_log(peer)
                && role_in(&self.members_at(self.last_applied), peer.id).is_member()
        };
        S::MEMBERSHIP_CHANGES
            && self.last_change > self.compacted().index
            && self.members.iter().zip(leader.progress.iter()).enumerate().any(is_waiting)
    }

    /// Returns true if a peer is a member that was added after the last snapshot.
    pub(super) fn has_joined_in_log(&self, peer: &Member) -> bool {
        S::MEMBERSHIP_CHANGES && peer.role.is_member() && !role_in(&self.base_members, peer.id).is_member()
    }

    /// Returns true if a peer has to start from a snapshot: its next entry was compacted, or it joined later
    /// and does not know the first members.
    pub(super) fn needs_snapshot(&self, at: usize, peer: &Progress) -> bool {
        let is_initial = || self.peer_id(at).is_some_and(|id| self.config.voters.contains(&id));
        // Rule raft.members.snapshot: A new node starts from a snapshot, which contains the members.
        peer.next <= self.log.start() || S::MEMBERSHIP_CHANGES && peer.next == Index::new(1) && !is_initial()
    }

    /// Returns whether a change of the members is not complete.
    pub(super) fn is_changing_members(&self) -> bool {
        S::MEMBERSHIP_CHANGES && (self.commit_index < self.last_change || self.quorum.is_joint())
    }
}
