//! Elections (Raft 5.2, 5.4.1), pre-vote (thesis 9.6), and the terms of messages (Raft 5.1).

use super::commit::NEVER;
use super::message::{Campaign, Message};
use super::output::MessagePlan;
use super::progress::Progress;
use super::role::{Candidate, Follower, Leader, Role, RoleState, Transfer};
use super::{Raft, Round, width};
use crate::quorum::NodeSet;
use crate::space::List;
use crate::{Command, Instant, Position, Space, Term};

/// The randomized election timeout (Raft 5.2). A new random value for each wait makes split votes rare.
#[derive(Debug)]
pub(super) struct ElectionTimer {
    pub(super) started_at: Instant,
    /// The timeout runs from this time if it is later. Unlike `started_at`, it is no sign of a leader.
    pub(super) postponed_at: Instant,
    pub(super) timeout_micros: u64,
}

/// A reply that a peer waits for. A newer one replaces it, which is the same as a lost message.
#[derive(Clone, Copy, Debug)]
pub(super) enum PendingReply {
    RequestVoteReply { term: Term, granted: bool, pre_vote: bool },
    HigherTerm,
}

impl<C: Command, S: Space> Raft<C, S> {
    /// Compares the message's term with the node's own (Raft 5.1). Adopts a later term, and answers outdated
    /// requests with the current one. Returns whether the message needs no further processing.
    pub(super) fn reject_by_term(&mut self, from: usize, message: &Message<'_, C>) -> bool {
        let term = message.term();
        match message {
            // The term of a pre-vote has not started.
            Message::RequestVote { campaign: Campaign::PreVote, .. }
            | Message::RequestVoteReply { pre_vote: true, granted: true, .. } => false,
            Message::AppendEntries { .. }
            | Message::AppendEntriesReply { .. }
            | Message::AppendEntriesConflict { .. }
                if term == self.term =>
            {
                false
            }
            // Rule raft.vote.sticky: A node that hears from a leader ignores requests for votes (thesis
            // 4.2.3).
            Message::RequestVote { campaign, .. }
                if self.has_live_leader()
                    // Rule raft.transfer.vote: A node votes for the target of a transfer even if it hears
                    // from the leader (thesis 4.2.3).
                    && *campaign != Campaign::Transfer =>
            {
                true
            }
            _ if term > self.term => {
                // Rule raft.term.later: A node that sees a later term becomes a follower in it (Raft 5.1).
                self.become_follower(term, None);
                false
            }
            Message::RequestVote { .. }
            | Message::AppendEntries { .. }
            | Message::Heartbeat { .. }
            | Message::InstallSnapshot { .. }
            | Message::ReadIndex { .. } => {
                let is_stale = term < self.term;
                if is_stale {
                    self.queue_reply(from, PendingReply::HigherTerm);
                }
                is_stale
            }
            Message::RequestVoteReply { .. }
            | Message::AppendEntriesReply { .. }
            | Message::AppendEntriesConflict { .. }
            | Message::HeartbeatReply { .. }
            | Message::HigherTerm { .. }
            | Message::InstallSnapshotReply { .. }
            | Message::ReadIndexReply { .. }
            | Message::RequestSnapshot { .. }
            | Message::TimeoutNow { .. } => term < self.term,
        }
    }

    #[cold]
    pub(super) fn on_request_vote(
        &mut self,
        from: usize,
        term: Term,
        last_log: Position,
        campaign: Campaign,
    ) {
        let pre_vote = campaign == Campaign::PreVote;
        // Rule raft.vote.up-to-date: A node votes only for a log that is at least as up to date as its own
        // (Raft 5.4.1).
        let up_to_date = last_log >= self.log.last();
        let granted = if pre_vote {
            up_to_date && term > self.term && !self.has_live_leader()
        } else {
            // Rule raft.vote.once: A node votes for one candidate per term (Raft 5.2).
            let may_vote = self.vote.is_none() || self.vote == self.peer_id(from);
            up_to_date && may_vote && !matches!(self.state, RoleState::Leader(_))
        };
        if granted && !pre_vote {
            if self.vote.is_none() {
                self.vote = self.peer_id(from);
                // Rule raft.vote.recorded: A vote is persisted, so a restart cannot undo it.
                self.stage_hard_state();
            }
            self.become_follower(self.term, None);
            self.reset_election_timer();
        }
        if granted && pre_vote {
            self.yield_to(from, last_log);
        }
        if S::MEMBERSHIP_CHANGES && !up_to_date && !self.has_live_leader() {
            // Rule raft.members.blocks: Candidates ask only nodes that vote in their configuration. One with
            // a newer log may be the only node that can win, even if it does not vote in its own.
            self.blocks_candidate = true;
        }
        if S::MEMBERSHIP_CHANGES && matches!(self.state, RoleState::Leader(_)) {
            // The candidate may have missed its own removal. The leader sends it the log until it knows.
            self.replicas.insert(from);
        }
        let term = if granted { term } else { self.term };
        self.queue_reply(from, PendingReply::RequestVoteReply { term, granted, pre_vote });
    }

    /// Postpones the election of this node for a pre-candidate. Of two pre-candidates with equal logs, the
    /// one with the lower ID goes on. Random timeouts alone would often split the vote if they last only a
    /// few round trips.
    fn yield_to(&mut self, from: usize, last_log: Position) {
        let yields = match self.role() {
            Role::Follower => true,
            Role::PreCandidate => last_log > self.log.last() || self.peer_id(from) < Some(self.config.id),
            Role::Candidate | Role::Leader => false,
        };
        // A node yields once, since the other one may never receive the answers.
        if yields && !core::mem::replace(&mut self.has_yielded, true) {
            if self.role() == Role::PreCandidate {
                self.become_follower(self.term, None);
            }
            self.election_timer.postponed_at = self.now;
        }
    }

    #[cold]
    pub(super) fn on_request_vote_reply(&mut self, from: usize, term: Term, granted: bool, pre_vote: bool) {
        if !granted {
            return self.on_transfer_refused(from);
        }
        let RoleState::Candidate(candidate) = &mut self.state else { return };
        let is_pre_vote = candidate.campaign == Campaign::PreVote;
        // Rule raft.timeout.late-vote: A vote that arrives after the end of its election measures the round
        // trip.
        if S::ADAPTIVE_TIMING && is_pre_vote && !pre_vote && term == self.term {
            self.timing.on_vote(self.now);
            return self.adapt_election_timer();
        }
        let election_term = if is_pre_vote { self.term.next() } else { self.term };
        if pre_vote != is_pre_vote || term != election_term {
            return;
        }
        candidate.votes.insert(from);
        candidate.vote_requests_due.remove(from);
        self.tally_votes();
    }

    /// Starts an election, unless this node may not lead. Another node has to lead then.
    pub(super) fn start_election(&mut self, campaign: Campaign) {
        // Rule raft.width.term: The last term has no successor.
        let has_next_term = self.term < self.term.next() && width::fits::<S>(self.term.next().get());
        let can_stand = has_next_term && !self.has_diverged && self.has_space_to_lead() && self.may_lead();
        // Rule raft.lease.stand: A node does not stand during its promise, unless its leader asks it to.
        let is_free = campaign == Campaign::Transfer || !self.has_promised();
        self.blocks_candidate = false;
        if can_stand && is_free && self.stalls.abstentions == 0 {
            return self.become_candidate(campaign);
        }
        self.stalls.abstentions = self.stalls.abstentions.saturating_sub(1);
        // Rule raft.vote.silent: A node whose leader is silent votes for others, even if it cannot stand
        // itself.
        if self.leader().is_some() || matches!(self.state, RoleState::Candidate(_)) {
            self.become_follower(self.term, None);
        }
        self.reset_election_timer();
    }

    /// Starts an election, or a pre-vote in the current term.
    fn become_candidate(&mut self, campaign: Campaign) {
        if campaign != Campaign::PreVote {
            self.term = self.term.next();
            self.vote = self.peer_id(self.me);
            self.stage_hard_state();
        }
        self.status_due = true;
        self.clear_replies();
        self.reset_election_timer();
        self.heartbeat_at = self.now.after_micros(self.config.heartbeat_interval_micros());
        let gate = self.ledger.gate(());
        self.state = RoleState::Candidate(Candidate {
            campaign,
            votes: NodeSet::EMPTY,
            vote_requests_due: self.other_voters(),
            gate,
        });
        self.peers_due = self.other_voters();
        self.reads.abort_batch();
        self.count_own_vote();
    }

    /// Counts the node's own vote, once it is durable.
    pub(super) fn count_own_vote(&mut self) {
        let RoleState::Candidate(candidate) = &mut self.state else { return };
        // Rule raft.vote.own: A candidate counts its own vote only after it is durable.
        if self.ledger.open(&candidate.gate).is_some() && !candidate.votes.contains(self.me) {
            candidate.votes.insert(self.me);
            // The requests for votes leave only now.
            self.election_timer.started_at = self.now;
            if candidate.campaign != Campaign::PreVote {
                self.timing.votes_requested_at = self.now;
            }
            // A candidate expects the voters to sync as slowly as it just has.
            self.adapt_election_timer();
            self.tally_votes();
        }
    }

    fn tally_votes(&mut self) {
        let RoleState::Candidate(candidate) = &self.state else { return };
        if !self.quorum.is_met(candidate.votes) {
            return;
        }
        match candidate.campaign {
            Campaign::PreVote => self.become_candidate(Campaign::Election),
            Campaign::Election | Campaign::Transfer => self.become_leader(),
        }
    }

    fn become_leader(&mut self) {
        let first_entry = self.make_space_to_lead();
        self.timing.on_vote(self.now);
        self.stalls.on_disk_recovered();
        self.update_timeout();
        let last = self.log.last().index;
        let mut progress = S::PeerList::<Progress>::default();
        for _ in 0..self.members.len() {
            let fits = progress.push(Progress::new(last)).is_ok();
            assert!(fits, "the list has space for all peers");
        }
        self.reads.abort_batch();
        self.state = RoleState::Leader(Leader {
            progress,
            first_index: last.next(),
            round: Round(1),
            round_due: self.reads.has_unconfirmed(),
            chunk_reads_due: NodeSet::EMPTY,
            recently_active: NodeSet::EMPTY,
            previously_active: NodeSet::EMPTY,
            silent: NodeSet::EMPTY,
            quorum_check_at: self.now.after_micros(self.timing.timeout_micros),
            commit_notice_at: NEVER,
            transfer: Transfer::Inactive,
            transfer_expires_at: self.now,
            refusals: NodeSet::EMPTY,
            lease: Default::default(),
        });
        self.status_due = true;
        self.heartbeat_at = self.now.after_micros(self.config.heartbeat_interval_micros());
        self.clear_replies();
        // Raft 8: the entries of earlier leaders are known to be committed once an entry of this term is.
        self.append_entry(first_entry);
    }

    /// Becomes a follower of `leader`, or of a leader that is still unknown.
    #[cold]
    pub(super) fn become_follower(&mut self, term: Term, leader: Option<usize>) {
        assert!(term >= self.term, "the term never decreases");
        // Rule raft.vote.kept: A vote is forgotten only when the term advances.
        if term > self.term {
            self.term = term;
            self.vote = None;
            self.stage_hard_state();
        }
        self.status_due = true;
        self.clear_replies();
        self.peers_due = NodeSet::EMPTY;
        self.peers_gated = NodeSet::EMPTY;
        // Raft 5.2: only a granted vote or a message from a leader restarts the timeout. If a later term
        // alone did, a candidate that cannot win would keep delaying those who can.
        if leader.is_some() || matches!(self.state, RoleState::Leader(_)) {
            self.reset_election_timer();
            (self.blocks_candidate, self.has_yielded, self.stalls.abstentions) = (false, false, 0);
        }
        self.state = RoleState::Follower(Follower::new(leader));
        self.reads.abort_batch();
    }

    /// Returns true if this node leads, or has heard from a leader within the shortest election timeout of
    /// any node: one without syncs.
    fn has_live_leader(&self) -> bool {
        // Rule raft.lease.vote: A node does not vote during its promise, whatever has happened to its role or
        // term.
        if self.has_promised() {
            return true;
        }
        if !self.config.check_quorum {
            return false;
        }
        match &self.state {
            RoleState::Follower(follower) => {
                let micros = self.timeout_micros_for(self.timing.round_trip_micros, 0);
                follower.leader.is_some() && self.now < self.election_timer.started_at.after_micros(micros)
            }
            RoleState::Candidate(_) => false,
            RoleState::Leader(_) => true,
        }
    }

    pub(super) fn reset_election_timer(&mut self) {
        self.update_timeout();
        let timeout_micros = self.random_timeout_micros();
        self.election_timer = ElectionTimer { started_at: self.now, postponed_at: self.now, timeout_micros };
    }

    /// Applies a new election timeout to the timer that runs.
    pub(super) fn adapt_election_timer(&mut self) {
        if !S::ADAPTIVE_TIMING {
            return;
        }
        let before_micros = self.timing.timeout_micros;
        self.update_timeout();
        if self.timing.timeout_micros != before_micros {
            self.election_timer.timeout_micros = self.random_timeout_micros();
        }
    }

    fn random_timeout_micros(&mut self) -> u64 {
        let micros = self.timing.timeout_micros.saturating_add(self.rng.below(self.timing.timeout_micros));
        // A node without the state lets those that have it stand first.
        if self.lacks_state() { micros.saturating_add(self.timing.timeout_micros) } else { micros }
    }

    pub(super) fn on_wake(&mut self) {
        let is_heartbeat_due = self.now >= self.heartbeat_at;
        if is_heartbeat_due {
            self.heartbeat_at = self.now.after_micros(self.config.heartbeat_interval_micros());
            self.retry_snapshot_load();
        }
        let is_election_due = self.now >= self.election_deadline();
        match &mut self.state {
            RoleState::Leader(_) => {
                if is_heartbeat_due {
                    self.on_heartbeat_due();
                    self.save_commit_if_idle();
                }
                self.announce_commit_if_due();
                self.note_silent_peers();
                self.expire_transfer();
                self.step_down_if_stalled();
                self.complete_change();
            }
            RoleState::Follower(_) | RoleState::Candidate(_) if is_election_due => self.on_election_timeout(),
            RoleState::Candidate(candidate) if is_heartbeat_due => {
                candidate.vote_requests_due = self.quorum.all_voters();
                candidate.votes.iter().for_each(|voter| candidate.vote_requests_due.remove(voter));
                candidate.vote_requests_due.remove(self.me);
                self.peers_due = self.peers_due.union(candidate.vote_requests_due);
            }
            RoleState::Follower(Follower { leader: Some(leader), .. }) if is_heartbeat_due => {
                self.reads.retry();
                self.peers_due.insert(*leader);
            }
            RoleState::Follower(_) | RoleState::Candidate(_) => {}
        }
    }

    fn on_election_timeout(&mut self) {
        // An election does not time out while the vote of this node is being written.
        if self.leader().is_none() && !self.ledger.is_durable(self.hard_state_epoch) {
            return self.reset_election_timer();
        }
        // Rule raft.timeout.back-off: An election that fails doubles the timeout. A pre-vote does not, so a
        // node that was cut off keeps its timeout.
        if self.role() == Role::Candidate {
            self.timing.back_off();
        }
        self.start_election(if self.config.pre_vote { Campaign::PreVote } else { Campaign::Election });
    }

    /// Once in each election timeout, a leader notes the peers that have not replied in it.
    fn note_silent_peers(&mut self) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        if self.now < leader.quorum_check_at {
            return;
        }
        let mut active = leader.recently_active;
        active.insert(self.me);
        leader.previously_active = core::mem::take(&mut leader.recently_active);
        for (_, progress) in
            leader.progress.iter_mut().enumerate().filter(|(peer, _)| !active.contains(*peer))
        {
            progress.on_silence();
        }
        if S::IS_ON_HEAP {
            leader.progress.iter_mut().for_each(|progress| progress.catch_up.on_timeout());
        }
        leader.quorum_check_at = self.now.after_micros(self.timing.timeout_micros);
        leader.refusals = NodeSet::EMPTY;
        leader.silent = self.quorum.all_voters().difference(active);
        self.release_former_members();
    }

    fn election_deadline(&self) -> Instant {
        let ElectionTimer { started_at, postponed_at, timeout_micros } = self.election_timer;
        started_at.max(postponed_at).after_micros(timeout_micros)
    }

    pub(crate) fn next_deadline(&self) -> Instant {
        match &self.state {
            RoleState::Leader(leader) => {
                let send_at = self.heartbeat_at.min(leader.commit_notice_at);
                if self.config.check_quorum { send_at.min(leader.quorum_check_at) } else { send_at }
            }
            RoleState::Candidate(_) => self.heartbeat_at.min(self.election_deadline()),
            RoleState::Follower(follower) => {
                let needs_retry = self.pending_load.is_some()
                    || (follower.leader.is_some() && self.reads.has_unconfirmed());
                if needs_retry {
                    self.heartbeat_at.min(self.election_deadline())
                } else {
                    self.election_deadline()
                }
            }
        }
    }

    /// The vote request for a peer, if it has not been sent.
    #[cold]
    pub(super) fn plan_request_vote(&mut self, to: usize) -> Option<MessagePlan> {
        let RoleState::Candidate(candidate) = &mut self.state else { return None };
        // Rule raft.candidate.durable: A candidate requests votes only after its new term is durable.
        if self.ledger.open(&candidate.gate).is_none() {
            self.peers_gated.insert(to);
            return None;
        }
        if !candidate.vote_requests_due.contains(to) {
            return None;
        }
        candidate.vote_requests_due.remove(to);
        let campaign = candidate.campaign;
        let term = if campaign == Campaign::PreVote { self.term.next() } else { self.term };
        Some(MessagePlan::RequestVote { term, last_log: self.log.last(), campaign })
    }

    /// The pending reply to a peer, once all that it depends on is durable.
    pub(super) fn plan_reply(&mut self, to: usize) -> Option<MessagePlan> {
        let pending = self.pending_replies.get_mut(to)?;
        let Some(&reply) = self.ledger.open(pending.as_ref()?) else {
            self.peers_gated.insert(to);
            return None;
        };
        *pending = None;
        Some(match reply {
            PendingReply::RequestVoteReply { term, granted, pre_vote } => {
                // The vote has waited for a sync, and leaves only now. The candidate gets a whole timeout to
                // win with it.
                if granted && !pre_vote {
                    self.election_timer.postponed_at = self.now;
                }
                MessagePlan::RequestVoteReply { term, granted, pre_vote }
            }
            PendingReply::HigherTerm => MessagePlan::HigherTerm,
        })
    }

    pub(super) fn queue_reply(&mut self, to: usize, reply: PendingReply) {
        let gated = self.ledger.gate(reply);
        if let Some(pending) = self.pending_replies.get_mut(to) {
            *pending = Some(gated);
        }
        self.peers_due.insert(to);
    }

    fn clear_replies(&mut self) {
        self.pending_replies.iter_mut().for_each(|reply| *reply = None);
    }
}
