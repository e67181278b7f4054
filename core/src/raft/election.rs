//! Elections (Raft 5.2, 5.4.1), pre-vote (thesis 9.6), and the terms of messages (Raft 5.1).

use super::commit::NEVER;
use super::confirmation::Confirmation;
use super::message::{Campaign, Message};
use super::output::MessagePlan;
use super::progress::Progress;
use super::role::{Candidate, Follower, Leader, Role, RoleState, Standing, Transfer};
use super::{Raft, Round, SnapshotState, width};
use crate::machine::quorum::NodeSet;
use crate::space::List;
use crate::{Command, Instant, Position, Space, Term};

/// The randomized election timeout (Raft 5.2). A new random value for each wait makes split votes rare.
#[derive(Debug)]
pub(super) struct ElectionTimer {
    pub(super) started_at: Instant,
    /// The timeout runs from the later of `postponed_at` and `started_at`. Postponing delays this node's own
    /// election, but does not count as contact with a leader.
    pub(super) postponed_at: Instant,
    pub(super) timeout_micros: u64,
}

/// A reply that has not been sent yet. A newer reply to the same peer replaces the older one. To the peer,
/// that looks like a lost message.
#[derive(Clone, Copy, Debug)]
pub(super) enum PendingReply {
    RequestVoteReply {
        term: Term,
        granted: bool,
        pre_vote: bool,
    },
    HigherTerm,
    Removed,
    /// The only question among these. It needs no state of its own, because each election timeout repeats it.
    CheckMembership,
}

impl<C: Command, S: Space, A: SnapshotState> Raft<C, S, A> {
    /// Compares the term of a message with the current term (Raft 5.1). Adopts a later term, and answers a
    /// stale request with the current term. Returns true if the caller must drop the message.
    pub(super) fn reject_by_term(&mut self, from: usize, message: &Message<'_, C>) -> bool {
        let term = message.term();
        match message {
            // A pre-vote names a term that has not started. Adopting that term would cause the very
            // disruption that pre-votes exist to prevent.
            Message::RequestVote { campaign: Campaign::PreVote, .. }
            | Message::RequestVoteReply { pre_vote: true, granted: true, .. } => false,
            // Replication in the current term is the common case, so it is matched early.
            Message::AppendEntries { .. }
            | Message::AppendEntriesReply { .. }
            | Message::AppendEntriesConflict { .. }
                if term == self.term =>
            {
                false
            }
            // The term of a former member must not depose a leader.
            // Rule raft.removed.answer: Any member tells a former one that it was removed.
            Message::RequestVote { .. } | Message::CheckMembership if self.answer_if_removed(from) => true,
            // These hold in any term.
            Message::CheckMembership | Message::Removed { .. } => false,
            // Leader stickiness. A node that was removed, or that cannot reach the leader, keeps starting
            // elections. If the other nodes adopted its terms, that node would depose a healthy leader again
            // and again.
            // Rule raft.vote.sticky: A node with a live leader ignores vote requests (thesis 4.2.3).
            Message::RequestVote { campaign, .. }
                if self.has_live_leader()
                    // Rule raft.transfer.vote: A node votes for the target of a leadership transfer even if
                    // the leader is alive (thesis 4.2.3).
                    && *campaign != Campaign::Transfer =>
            {
                true
            }
            _ if term > self.term => {
                // Rule raft.term.later: A node that sees a later term becomes a follower in it (Raft 5.1).
                self.become_follower(term, None);
                false
            }
            // The reply to a stale request makes a deposed leader or candidate step down.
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
            Message::AppendEntriesReply { .. }
            | Message::AppendEntriesConflict { .. }
            | Message::InstallSnapshotReply { .. }
            | Message::HigherTerm { .. } => {
                let is_stale = term < self.term;
                if S::ADAPTIVE_TIMING && (is_stale || matches!(message, Message::HigherTerm { .. })) {
                    self.stalls.has_late_reply = true;
                }
                is_stale
            }
            Message::RequestVoteReply { .. }
            | Message::HeartbeatReply { .. }
            | Message::ReadIndexReply { .. }
            | Message::RequestSnapshot { .. }
            | Message::TimeoutNow { .. } => term < self.term,
        }
    }

    /// Decides on a vote or a pre-vote (Raft, figure 2). The reply waits until the vote is durable.
    #[cold]
    pub(super) fn on_request_vote(
        &mut self,
        from: usize,
        term: Term,
        last_log: Position,
        campaign: Campaign,
    ) {
        let pre_vote = campaign == Campaign::PreVote;
        let up_to_date = self.is_up_to_date(last_log);
        let granted = if pre_vote {
            up_to_date && term > self.term && !self.has_live_leader()
        } else {
            // A second vote could elect two leaders in one term. The same candidate may ask again, because
            // the first reply may have been lost.
            // Rule raft.vote.once: A node votes for one candidate per term (Raft 5.2).
            let may_vote = self.vote.is_none() || self.vote == self.peer_id(from);
            up_to_date && may_vote && !matches!(self.state, RoleState::Leader(_))
        };

        if granted && !pre_vote {
            if self.vote.is_none() {
                self.vote = self.peer_id(from);
                // Rule raft.vote.recorded: A vote is persisted, so the node cannot vote again after a
                // restart.
                self.stage_hard_state();
            }
            self.become_follower(self.term, None);
            self.reset_election_timer();
            if let RoleState::Follower(follower) = &mut self.state {
                follower.candidate_log = last_log;
            }
        }
        if granted && pre_vote {
            self.yield_to(from, last_log);
        }

        if S::MEMBERSHIP_CHANGES && !up_to_date && !self.has_live_leader() {
            // Rule raft.members.blocks: A node that refuses an outdated candidate may campaign itself.
            // The candidate counts this node as a voter, and may be unable to win without its vote. But by
            // its own, longer log this node may not be a voter, and so would never campaign. The cluster
            // could then stay without a leader.
            self.blocks_candidate = true;
        }
        if S::MEMBERSHIP_CHANGES && matches!(self.state, RoleState::Leader(_)) {
            // The candidate may have missed its own removal. The leader replicates the log to that node until
            // the node has the entry. A node of the first release learns it in no other way.
            self.replicas.insert(from);
        }

        let is_answered = self.answer_if_removed(from);
        if is_answered {
            return;
        }

        let reply_term = if granted { term } else { self.term };
        self.queue_reply(from, PendingReply::RequestVoteReply { term: reply_term, granted, pre_vote });
    }

    /// The election restriction. A leader that lacked a committed entry would overwrite it. But every quorum
    /// includes a node with that entry, and that node refuses its vote. Positions compare by term first.
    fn is_up_to_date(&self, candidate_log: Position) -> bool {
        // Rule raft.vote.up-to-date: A node votes only for a log that is at least as up to date as its own
        // (Raft 5.4.1).
        candidate_log >= self.log.last()
    }

    /// Postpones this node's own election in favour of a pre-candidate. Of two pre-candidates with equal
    /// logs, the one with the lower ID continues. Random timeouts alone often split the vote if they last
    /// only a few round trips.
    fn yield_to(&mut self, from: usize, last_log: Position) {
        let should_yield = match self.role() {
            Role::Follower => true,
            Role::PreCandidate => last_log > self.log.last() || self.peer_id(from) < Some(self.config.id),
            Role::Candidate | Role::Leader => false,
        };
        // A node yields only once. A pre-candidate that can send but not receive would otherwise postpone
        // every election forever.
        if !should_yield || self.has_yielded {
            return;
        }

        self.has_yielded = true;
        if self.role() == Role::PreCandidate {
            self.become_follower(self.term, None);
        }
        self.election_timer.postponed_at = self.now;
    }

    /// Counts a vote or pre-vote that was granted for the current campaign, and advances the campaign if a
    /// quorum is reached.
    #[cold]
    pub(super) fn on_request_vote_reply(&mut self, from: usize, term: Term, granted: bool, pre_vote: bool) {
        if !granted {
            // A candidate ignores refused votes. A leader receives a refused vote if the target of its
            // leadership transfer declines.
            self.on_transfer_refused(from);
            return;
        }
        let RoleState::Candidate(candidate) = &mut self.state else { return };
        let is_pre_candidate = candidate.campaign == Campaign::PreVote;

        // A pre-candidate receives a real vote of the current term only if its last election timed out too
        // early. The late vote measures the round trip, so that the next election gets a longer timeout.
        if S::ADAPTIVE_TIMING && is_pre_candidate && !pre_vote && term == self.term {
            self.timing.on_vote(self.now);
            self.adapt_election_timer();
            return;
        }

        let election_term = if is_pre_candidate { self.term.next() } else { self.term };
        let is_for_this_campaign = pre_vote == is_pre_candidate && term == election_term;
        if !is_for_this_campaign {
            return;
        }

        candidate.votes.insert(from);
        candidate.vote_requests_due.remove(from);
        self.tally_votes();
    }

    /// Starts an election. A node that must not campaign now waits for another election timeout instead.
    pub(super) fn start_election(&mut self, campaign: Campaign) {
        // Rule raft.width.term: A node does not campaign if the next term exceeds its width.
        let has_next_term = self.term < self.term.next() && width::fits::<S>(self.term.next().get());
        let is_active = self.standing == Standing::Active;
        let is_eligible = has_next_term && is_active && self.has_space_to_lead() && self.may_lead();
        // A new leader could commit writes while the old one still serves reads under its lease.
        // Rule raft.lease.stand: A node does not campaign during its promise, unless its leader asks it to.
        let is_free_of_promise = campaign == Campaign::Transfer || !self.has_promised();

        self.blocks_candidate = false;
        if is_eligible && is_free_of_promise {
            self.become_candidate(campaign);
            return;
        }

        // The node forgets its leader. Otherwise the restarted timer would make that leader look alive, and
        // the node would ignore vote requests.
        // Rule raft.vote.silent: A node whose leader is silent votes for others, even if it cannot campaign
        // itself.
        if self.leader().is_some() || matches!(self.state, RoleState::Candidate(_)) {
            self.become_follower(self.term, None);
        }
        self.reset_election_timer();
    }

    /// Starts an election in the next term. A pre-vote changes neither the term nor the vote.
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

    /// Counts the candidate's own vote, once that vote is durable.
    pub(super) fn count_own_vote(&mut self) {
        let RoleState::Candidate(candidate) = &mut self.state else { return };
        // Rule raft.vote.own: A candidate counts its own vote only after it is durable.
        // Otherwise a node could win with a vote that a crash erases, and vote again in the same term.
        let is_durable = self.ledger.open(&candidate.gate).is_some();
        if !is_durable || candidate.votes.contains(self.me) {
            return;
        }

        candidate.votes.insert(self.me);

        // The vote requests could not be sent before the own vote was durable, so the election timer restarts
        // now.
        self.election_timer.started_at = self.now;
        if candidate.campaign != Campaign::PreVote {
            self.timing.votes_requested_at = self.now;
        }
        // The voters will probably need as long for their syncs as this node just did.
        self.adapt_election_timer();

        self.tally_votes();
    }

    /// If a quorum has granted its votes, a pre-candidate starts the real election, and a candidate becomes
    /// leader.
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

    /// Takes over as leader after a won election: resets the progress of all peers, and appends the first
    /// entry of the term.
    fn become_leader(&mut self) {
        let first_entry = self.make_space_to_lead();
        self.timing.on_vote(self.now);
        self.stalls.on_disk_recovered();
        self.update_timeout();

        let last_index = self.log.last().index;
        let mut progress = S::PeerList::<Progress>::default();
        for _ in 0..self.members.len() {
            let fits = progress.push(Progress::new(last_index)).is_ok();
            assert!(fits, "the list has space for all peers");
        }

        self.reads.abort_batch();
        self.state = RoleState::Leader(Leader {
            progress,
            first_index: last_index.next(),
            round: Round(1),
            confirmation: Confirmation::new(Round(1), self.now),
            round_due: self.reads.has_unconfirmed(),
            read_quorum: NodeSet::EMPTY,
            ask_all_at: NEVER,
            chunk_reads_due: NodeSet::EMPTY,
            recently_active: NodeSet::EMPTY,
            previously_active: NodeSet::EMPTY,
            silent: NodeSet::EMPTY,
            quorum_check_at: self.now.after_micros(self.timing.timeout_micros),
            commit_notice_at: NEVER,
            is_busy: false,
            transfer: Transfer::Inactive,
            transfer_expires_at: self.now,
            refusals: NodeSet::EMPTY,
            pacing: Default::default(),
            may_pace: Default::default(),
            lease: Default::default(),
        });
        self.status_due = true;
        self.heartbeat_at = self.now.after_micros(self.config.heartbeat_interval_micros());
        self.clear_replies();

        // Entries of earlier terms commit only together with an entry of this term (Raft 5.4.2, 8). The
        // leader appends one at once, instead of waiting for a command.
        self.append_entry(first_entry);
    }

    #[cold]
    pub(super) fn become_follower(&mut self, term: Term, leader: Option<usize>) {
        assert!(term >= self.term, "the term never decreases");
        if S::WITHDRAWALS && matches!(self.state, RoleState::Leader(_)) {
            self.withdraw_commands();
        }

        // A node can also become a follower without a change of term. If it cleared its vote then, it could
        // vote twice in one term.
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

        // Raft 5.2: a later term alone does not restart the election timer. Otherwise a candidate that cannot
        // win would keep delaying the nodes that can. A former leader has no running timer, and needs one.
        if leader.is_some() || matches!(self.state, RoleState::Leader(_)) {
            self.reset_election_timer();
            self.blocks_candidate = false;
            self.has_yielded = false;
        }

        self.state = RoleState::Follower(Follower::new(leader));
        self.reads.abort_batch();
    }

    /// Returns true if this node is the leader, or has heard from one recently (thesis 4.2.3).
    ///
    /// "Recently" is the election timeout without its allowance for syncs. That is the shortest timeout that
    /// any node uses, so a slow disk on this node does not delay the election of another.
    fn has_live_leader(&self) -> bool {
        // Rule raft.lease.vote: A node does not vote during its promise, even if its role or term has changed
        // since.
        if self.has_promised() {
            return true;
        }
        if !self.config.check_quorum {
            return false;
        }

        match &self.state {
            RoleState::Follower(follower) => {
                let timeout_micros = self.timeout_micros_for(self.timing.round_trip_micros, 0);
                follower.leader.is_some()
                    && self.now < self.election_timer.started_at.after_micros(timeout_micros)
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

    /// Recomputes the election timeout, and applies it to the running timer without restarting that timer.
    pub(super) fn adapt_election_timer(&mut self) {
        if !S::ADAPTIVE_TIMING {
            return;
        }

        let previous_timeout_micros = self.timing.timeout_micros;
        self.update_timeout();
        if self.timing.timeout_micros != previous_timeout_micros {
            self.election_timer.timeout_micros = self.random_timeout_micros();
        }
    }

    /// A random time between one and two election timeouts.
    fn random_timeout_micros(&mut self) -> u64 {
        let micros = self.timing.timeout_micros.saturating_add(self.rng.below(self.timing.timeout_micros));
        // A node that has lost the state of its application waits longer, so that another node campaigns
        // first.
        if self.lacks_state() { micros.saturating_add(self.timing.timeout_micros) } else { micros }
    }

    /// Runs the timers that have expired.
    #[cfg_attr(target_pointer_width = "32", inline(never))]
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
                self.ask_all_if_due();
                self.note_silent_peers();
                self.expire_transfer();
                self.step_down_if_stalled();
                self.complete_change();
            }
            RoleState::Follower(_) | RoleState::Candidate(_) if is_election_due => self.on_election_timeout(),
            RoleState::Candidate(candidate) if is_heartbeat_due => {
                // Requests and replies may be lost, so the candidate asks the remaining voters again.
                candidate.vote_requests_due = self.quorum.all_voters().difference(candidate.votes);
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

    /// Starts a pre-vote or an election, because the election timer of a follower or candidate has expired.
    fn on_election_timeout(&mut self) {
        // The timer restarts while this node's term and vote are being written. With a slow disk, the node
        // would otherwise abandon each election before it has sent a single request or vote.
        if self.leader().is_none() && !self.ledger.is_durable(self.hard_state_epoch) {
            self.reset_election_timer();
            return;
        }

        // Only a failed election doubles the timeout. A failed pre-vote does not, so a partition does not
        // lengthen the timeout of an isolated node.
        if self.role() == Role::Candidate {
            self.timing.back_off();
        }

        let campaign = if self.config.pre_vote { Campaign::PreVote } else { Campaign::Election };
        self.start_election(campaign);
        // Rule raft.removed.ask: A node without a leader asks whether it is still a member.
        self.check_membership();
    }

    /// The leader's quorum check: once per election timeout, it notes which peers have not replied.
    fn note_silent_peers(&mut self) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        if self.now < leader.quorum_check_at {
            return;
        }

        let mut responsive_peers = leader.recently_active;
        responsive_peers.insert(self.me);
        leader.previously_active = core::mem::take(&mut leader.recently_active);

        for (peer, progress) in leader.progress.iter_mut().enumerate() {
            if !responsive_peers.contains(peer) {
                progress.on_silence();
            }
            if S::IS_ON_HEAP {
                progress.catch_up.on_timeout();
            }
        }

        leader.quorum_check_at = self.now.after_micros(self.timing.timeout_micros);
        leader.refusals = NodeSet::EMPTY;
        leader.silent = self.quorum.all_voters().difference(responsive_peers);
        self.release_former_members();
    }

    fn election_deadline(&self) -> Instant {
        let ElectionTimer { started_at, postponed_at, timeout_micros } = self.election_timer;
        started_at.max(postponed_at).after_micros(timeout_micros)
    }

    /// The earliest time at which one of the timers of the current role expires.
    pub(crate) fn next_deadline(&self) -> Instant {
        match &self.state {
            RoleState::Leader(leader) => {
                let send_at = self.heartbeat_at.min(leader.commit_notice_at);
                let send_at = if S::READS { send_at.min(leader.ask_all_at) } else { send_at };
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

    /// Returns the candidate's vote request for the peer `to`, if one is due and the candidate's term is
    /// durable.
    #[cold]
    pub(super) fn plan_request_vote(&mut self, to: usize) -> Option<MessagePlan> {
        let RoleState::Candidate(candidate) = &mut self.state else { return None };
        // Rule raft.candidate.durable: A candidate requests votes only after its new term is durable.
        // After a crash, the node could otherwise campaign in the same term again with another log, and count
        // replies to its earlier requests.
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

    /// The pending reply to a peer, once every write that preceded the reply is durable.
    pub(super) fn plan_reply(&mut self, to: usize) -> Option<MessagePlan> {
        let pending = self.pending_replies.get_mut(to)?;
        let Some(&reply) = self.ledger.open(pending.as_ref()?) else {
            self.peers_gated.insert(to);
            return None;
        };

        *pending = None;
        Some(match reply {
            PendingReply::RequestVoteReply { term, granted: true, pre_vote: false } => self.plan_vote(term),
            PendingReply::RequestVoteReply { term, granted, pre_vote } => {
                MessagePlan::RequestVoteReply { term, granted, pre_vote }
            }
            PendingReply::HigherTerm => MessagePlan::HigherTerm,
            PendingReply::Removed => self.plan_removed(to)?,
            PendingReply::CheckMembership => MessagePlan::CheckMembership,
        })
    }

    /// The reply to the candidate for which this node has voted, now that the vote is durable.
    fn plan_vote(&mut self, term: Term) -> MessagePlan {
        // The log can grow while the vote is being written, as it does when a snapshot becomes complete.
        // Rule raft.vote.sent: A vote is judged by the log that the node has when it sends the vote.
        let granted =
            matches!(&self.state, RoleState::Follower(own) if self.is_up_to_date(own.candidate_log));

        // The vote was delayed by a sync. This node postpones its own election, so that the candidate has a
        // whole timeout to win.
        if granted {
            self.election_timer.postponed_at = self.now;
        }
        MessagePlan::RequestVoteReply { term, granted, pre_vote: false }
    }

    /// Schedules a reply, which waits until all changes so far are durable.
    pub(super) fn queue_reply(&mut self, to: usize, reply: PendingReply) {
        let gated = self.ledger.gate(reply);
        if let Some(pending) = self.pending_replies.get_mut(to) {
            *pending = Some(gated);
        }
        self.peers_due.insert(to);
    }

    fn clear_replies(&mut self) {
        for reply in self.pending_replies.iter_mut() {
            *reply = None;
        }
    }
}
