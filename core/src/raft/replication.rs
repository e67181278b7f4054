//! Log replication (Raft 5.3): followers append entries, and the leader processes their replies.

use super::config::RESERVE_DIVISOR;
use super::message::{Content, Entry, Round};
use super::output::MessagePlan;
use super::progress::ProgressState;
use super::retention::CatchUp;
use super::role::{Follower, RoleState, Transfer};
use super::{CommitPropagation, Raft, Reason, log};
use crate::command::{checked_copy, checked_size_bytes};
use crate::space::HeapOnly;
use crate::{Batch, Command, Index, Position, Space};

/// Why a follower appends no further entries of a message.
enum Stop {
    /// No correct leader sends this entry.
    Invalid,
    /// The entry contradicts a committed one.
    Diverged,
    /// The leader sends it again later.
    LogFull,
}

impl<C: Command, S: Space> Raft<C, S> {
    /// Appends a command to the leader's log. `poll` then returns the record and the messages for it.
    #[cfg_attr(target_pointer_width = "64", inline(always))]
    pub(super) fn append_command(&mut self, mut command: C) -> Result<Position, (C, Reason)> {
        let (size_bytes, limit_bytes) = (checked_size_bytes(&command), self.config.append_bytes);
        // Rule raft.command.size: A command that does not fit into a message is refused.
        if size_bytes > limit_bytes {
            return Err((command, Reason::TooLarge { limit_bytes }));
        }
        if !self.accepts_command(size_bytes) {
            return Err((command, self.refusal()));
        }
        let copy = if S::ENCODING_CHECKS { checked_copy(&command) } else { Ok(None) };
        // Rule raft.command.decodes: The log holds a command as other nodes decode it, or not at all.
        match copy {
            Ok(Some(copy)) => command = copy,
            Ok(None) => {}
            Err(error) => return Err((command, Reason::Encoding(error))),
        }
        Ok(self.append_entry(Content::Command(command)))
    }

    /// Appends an entry to the leader's log, which has space for it.
    #[cfg_attr(target_pointer_width = "64", inline(always))]
    pub(super) fn append_entry(&mut self, content: Content<C>) -> Position {
        let changes_members = S::MEMBERSHIP_CHANGES && content.changes_members();
        let at = self.log.push(Entry { term: self.term, content }, self.ledger.stage());
        assert!(at.is_some(), "the caller checked that the log has space");
        if changes_members {
            self.on_change_appended();
        }
        self.peers_due = self.other_peers();
        at.unwrap_or_default()
    }

    /// The leader has appended a membership change.
    #[cold]
    fn on_change_appended(&mut self) {
        let fits = self.refresh_members().is_ok();
        assert!(fits, "the leader checked that the members fit");
        // Rule raft.lease.members: The promises of a former quorum give no lease.
        self.revoke_lease();
        // Rule raft.read.members: A read that waits for a former voter is confirmed when the others are a
        // quorum.
        self.confirm_reads();
        // Rule raft.notice.members: All followers learn at once that a membership change is committed.
        self.announce_commit(self.other_peers(), self.log.last().index);
    }

    /// Returns true if a follower has space for another entry. It leaves half as much free space as a leader
    /// does. A node that compacts later than the leader may be the next one, and needs space for its first
    /// entry.
    pub(super) fn has_space_for_entry(&self, entry: &Entry<C>) -> bool {
        // Rule raft.width.entry: No entry has an index beyond the width.
        if !self.has_indexes(1) {
            return false;
        }
        if S::IS_ON_HEAP {
            self.fits_after(self.log.len(), self.log.size_bytes(), entry)
        } else {
            // The same in less code.
            self.has_space_after(self.log.last().index, entry)
        }
    }

    /// The same if the log ended at `index`.
    #[inline(never)]
    fn has_space_after(&self, index: Index, entry: &Entry<C>) -> bool {
        let len = index.get() - self.log.base().index.get();
        self.fits_after(len as usize, self.log.size_bytes_to(index), entry)
    }

    #[cfg_attr(target_pointer_width = "64", inline(always))]
    fn fits_after(&self, len: usize, size_bytes: u64, entry: &Entry<C>) -> bool {
        let (used_bytes, bytes) = (size_bytes + log::entry_size_bytes(entry), self.config.window_bytes);
        match entry.content {
            Content::Placeholder => len < S::WINDOW,
            // Rule raft.placeholder.room: Only a placeholder takes the last place in the log.
            Content::Noop | Content::LeaveJoint => {
                len + 1 < S::WINDOW && used_bytes + log::FRAMING_BYTES <= bytes
            }
            Content::Command(_) | Content::Membership(_) => {
                let reserved = S::WINDOW.div_ceil(2 * RESERVE_DIVISOR);
                len == 0
                    || (len + reserved < S::WINDOW
                        && used_bytes <= bytes - bytes / (2 * RESERVE_DIVISOR as u64))
            }
        }
    }

    /// Returns true if the log has space for a proposed command of this size.
    pub(crate) fn accepts_command(&self, command_bytes: usize) -> bool {
        // Rule raft.transfer.propose: A leader accepts no commands while it transfers its leadership.
        if self.is_transferring() {
            return false;
        }
        // Rule raft.width.command: Commands end before the indexes do.
        if self.is_exhausted() {
            return false;
        }
        let (entries, bytes) = self.config.proposal_limits();
        let fits = self.log.len() < entries && self.log.size_bytes() + command_bytes as u64 <= bytes;
        fits || self.log.len() == 0
    }

    /// The reason why this leader does not [accept a command](Self::accepts_command).
    pub(super) fn refusal(&self) -> Reason {
        if self.is_exhausted() {
            Reason::Exhausted
        } else if self.is_transferring() {
            Reason::LeadershipTransfer
        } else {
            Reason::LogFull
        }
    }

    /// Processes the sender and round of a leader's message. Returns whether this node accepts the sender as
    /// leader of the current term.
    pub(super) fn accept_leader(&mut self, from: usize, round: Round) -> bool {
        match &self.state {
            RoleState::Follower(Follower { leader: Some(leader), .. }) if *leader == from => {}
            RoleState::Follower(Follower { leader: Some(_), .. }) | RoleState::Leader(_) => {
                self.counters.invalid_messages += 1;
                // Rule raft.term.one-leader: A term has one leader, so appends from another are ignored
                // (Raft 5.2).
                return false;
            }
            RoleState::Follower(_) | RoleState::Candidate(_) => self.become_follower(self.term, Some(from)),
        }
        self.election_timer.started_at = self.now;
        if let RoleState::Follower(follower) = &mut self.state {
            follower.round = follower.round.max(round);
        }
        if self.reads.has_unconfirmed() {
            self.peers_due.insert(from);
        }
        true
    }

    pub(super) fn on_append_entries(
        &mut self,
        from: usize,
        prev_log: Position,
        entries: Batch<'_, Entry<C>>,
        leader_commit: Index,
        round: Round,
        reply_now: bool,
    ) {
        let base = self.log.base();
        // Rule raft.append.previous: A follower appends entries only if its log holds the entry before them
        // (Raft 5.3). Entries in a snapshot are committed, so they match.
        let agrees = prev_log.index < base.index || self.log.contains(prev_log);
        // Rule raft.diverged.previous: A node notices a leader whose log contradicts a committed entry.
        if (!agrees || prev_log.index < base.index) && self.contradicts_commit(prev_log) {
            return self.diverge();
        }
        if !agrees {
            self.note_leader_commit(leader_commit);
            return self.reject_append(from, prev_log, round);
        }
        let last_before = self.log.last();
        let matched =
            if entries.is_empty() { Ok(prev_log.index) } else { self.append_entries(prev_log, entries) };
        let verified = match matched {
            Ok(verified) => verified,
            Err(Stop::Diverged) => return self.diverge(),
            Err(Stop::Invalid | Stop::LogFull) => return self.counters.invalid_messages += 1,
        };
        let verified = verified.max(base.index);
        // Rule raft.commit.verified: A follower commits only entries that agree with the leader's log (Raft
        // figure 2).
        self.commit_index = self.commit_index.max(leader_commit.min(verified));
        let nothing_new = self.log.last() == last_before;
        if let RoleState::Follower(follower) = &mut self.state {
            // Rule raft.append.verified: A follower acknowledges only entries that agree with the leader's
            // log.
            follower.matched = follower.matched.max(verified);
            follower.reply_due |= reply_now || (nothing_new && !entries.is_empty());
            if follower.reply_due {
                if S::IS_ON_HEAP {
                    follower.append_round = round;
                }
                self.peers_due.insert(from);
            }
        }
    }

    /// Appends the entries after `prev_log`, up to the capacity of the log. Returns the last index that
    /// matches, or the reason why no correct leader sends these entries.
    fn append_entries(&mut self, prev_log: Position, entries: Batch<'_, Entry<C>>) -> Result<Index, Stop> {
        let mut last_matched = prev_log;
        let taken = entries.try_for_each_owned(|entry| {
            let position = Position { term: entry.term, index: last_matched.index.next() };
            if entry.term < last_matched.term || entry.term > self.term {
                return Err(Stop::Invalid);
            }
            if position.index <= self.log.last().index
                // Rule raft.append.snapshot: The last entry of a snapshot is compared as well.
                && position.index >= self.log.base().index
                // Rule raft.append.conflict: Only a conflicting entry truncates the log; a late append does
                // not (Raft 5.3).
                && !self.log.contains(position)
            {
                // Rule raft.commit.kept: A committed entry is never removed.
                if position.index <= self.known_commit() {
                    return Err(Stop::Diverged);
                }
                // Rule raft.append.replaced: Entries are removed only by the record of the entry that
                // replaces them.
                if !self.has_space_after(last_matched.index, &entry) {
                    return Err(Stop::LogFull);
                }
                // Rule raft.append.truncate: A conflicting entry is removed with all entries after it
                // (Raft 5.3).
                self.log.truncate(last_matched.index);
                if S::MEMBERSHIP_CHANGES && self.last_change > last_matched.index {
                    // Rule raft.members.truncated: A membership change that is removed from the log is
                    // undone.
                    self.refresh_members().map_err(|_| Stop::Invalid)?;
                }
            }
            if position.index > self.log.last().index {
                if !self.has_space_for_entry(&entry) {
                    return Err(Stop::LogFull);
                }
                let changes_members = S::MEMBERSHIP_CHANGES && entry.content.changes_members();
                let epoch = self.ledger.stage();
                let pushed = self.log.push(entry, epoch);
                assert!(pushed.is_some(), "the log has space, as checked above");
                // Rule raft.members.appended: A node uses a membership change as soon as it appends the entry
                // (Raft 6).
                if changes_members && self.refresh_members().is_err() {
                    self.log.truncate(last_matched.index);
                    return Err(Stop::Invalid);
                }
            }
            last_matched = position;
            Ok(())
        });
        match taken {
            Err(stop @ (Stop::Invalid | Stop::Diverged)) => Err(stop),
            Ok(()) | Err(Stop::LogFull) => Ok(last_matched.index),
        }
    }

    /// Rejects an append that does not match. The hint lets the leader skip a whole term per round trip, as
    /// described at the end of Raft 5.3, instead of a single entry.
    #[cold]
    pub(super) fn reject_append(&mut self, from: usize, prev_log: Position, round: Round) {
        // A node that lacks the state gets entries beside the chunks, and has to report their loss.
        let incoming =
            self.incoming.as_ref().filter(|it| !self.lacks_state() || it.id.last_included == prev_log);
        // Rule raft.snapshot.syncing: A follower does not ask for a chunk again while it writes that chunk.
        if incoming.is_some_and(|incoming| !incoming.is_durable(&self.ledger)) {
            return;
        }
        let up_to =
            if prev_log.index > self.log.last().index { self.log.last().index } else { prev_log.index };
        let hint = self.log.find_conflict_by_term(up_to, prev_log.term).unwrap_or_else(|| self.log.base());
        if let RoleState::Follower(follower) = &mut self.state {
            follower.conflict = Some((prev_log.index, hint, round));
            self.peers_due.insert(from);
        }
    }

    pub(super) fn on_append_entries_reply(&mut self, from: usize, matched: Index, round: Round) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        // Rule raft.acknowledge.range: An acknowledgement beyond the end of the leader's log is ignored.
        if matched > self.log.last().index {
            self.counters.invalid_messages += 1;
            return;
        }
        leader.recently_active.insert(from);
        let Some(progress) = leader.progress.get_mut(from) else { return };
        let was_replicating = matches!(progress.state, ProgressState::Replicate);
        let advanced = progress.on_matched(matched, leader.round);
        if S::IS_ON_HEAP && progress.catch_up != CatchUp::NONE && advanced {
            let missing_bytes = self.log.bytes_between(matched, self.log.last().index);
            progress.catch_up.on_acknowledged(missing_bytes > self.config.inflight_bytes);
        }
        if !was_replicating
            || progress.next <= self.log.last().index
            || S::LEADERSHIP_TRANSFER && leader.transfer != Transfer::Inactive
        {
            self.peers_due.insert(from);
        }
        self.on_round_reply(from, round);
        if advanced {
            self.advance_commit(matched);
        }
    }

    #[cold]
    pub(super) fn on_append_entries_conflict(
        &mut self,
        from: usize,
        prev_index: Index,
        hint: Position,
        round: Round,
    ) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        leader.recently_active.insert(from);
        let Some(progress) = leader.progress.get_mut(from) else { return };
        // Rule raft.append.once: One loss makes the leader send once more, however many appends are rejected
        // for it.
        let is_current = round >= progress.probe_round;
        if prev_index <= progress.matched && progress.matched > Index::default() {
            self.counters.match_regressions += 1;
            // Rule raft.acknowledge.lost: A follower has lost data if it rejects an entry in a round that
            // started after its acknowledgement. An earlier rejection may have been delayed, even by a
            // restart.
            progress.has_lost_entries |= round > progress.matched_round;
            leader.round_due |= !progress.has_lost_entries;
        } else if is_current && matches!(progress.state, ProgressState::Snapshot { .. }) {
            // This append followed the latest chunk, which the follower has not acknowledged.
            leader.chunk_reads_due.insert(from);
        } else if is_current && progress.is_in_flight(prev_index) {
            let before = prev_index.prev().unwrap_or_default();
            let last_common = self.log.find_conflict_by_term(hint.index.min(before), hint.term);
            // If the leader has compacted the last common entry, `next` falls before its log, and a snapshot
            // follows.
            progress.next =
                last_common.map_or(self.log.start(), |at| at.index.next()).max(progress.matched.next());
            progress.state = ProgressState::Probe { sent: false };
            leader.start_probe_round(from);
            self.peers_due.insert(from);
        }
        self.on_round_reply(from, round);
    }

    /// The next message for a follower, if one is due.
    pub(super) fn plan_append_entries(&mut self, to: usize) -> Option<MessagePlan> {
        if let Some(reply) = self.plan_read_index_reply(to) {
            return Some(reply);
        }
        if let Some(chunk) = self.plan_install_snapshot(to) {
            return Some(chunk);
        }
        let (base, last, commit) = (self.log.base().index, self.log.last().index, self.commit_index);
        let RoleState::Leader(leader) = &self.state else { return None };
        let progress = leader.progress.get(to)?;
        if progress.heartbeat_due {
            return self.plan_heartbeat(to);
        }
        let needs_snapshot = self.needs_snapshot(to, progress);
        // Rule raft.members.joined: A new node starts from a snapshot in which it is a member. In an earlier
        // configuration it may have no place for its leader.
        let can_start = needs_snapshot && !self.has_joined_in_log(self.members.get(to)?);
        // Rule raft.snapshot.withheld: A snapshot without the state is never sent.
        let can_start = can_start && !self.is_snapshot_withheld();
        // A log on the disk is kept only for a follower that answers. A transfer to a silent one could lose
        // its entries, so it does not start.
        let can_start = can_start && (!self.is_log_on_disk() || leader.active_peers().contains(to));
        let RoleState::Leader(leader) = &mut self.state else { return None };
        let progress = leader.progress.get_mut(to)?;
        // Rule raft.transfer.caught-up: The leader hands over only to a follower that holds its whole log.
        if progress.matched == last
            && S::LEADERSHIP_TRANSFER
            && leader.transfer == (Transfer::CatchingUp { to })
        {
            leader.transfer = Transfer::Requested { to };
            // Rule raft.lease.transfer: `TimeoutNow` voids the lease until a later entry is committed.
            if let Some(lease) = leader.lease.get_mut() {
                lease.on_timeout_now(last);
            }
            // The election has a timeout of its own, however long the follower took to catch up.
            self.restart_transfer_timer(to);
            return Some(MessagePlan::TimeoutNow { last });
        }
        if let Some(snapshot) = self.snapshot
            && can_start
            && !matches!(progress.state, ProgressState::Snapshot { .. })
        {
            // The next entry was compacted.
            progress.state = ProgressState::Snapshot { snapshot, received_bytes: 0 };
            if S::ADAPTIVE_TIMING {
                progress.backlog.on_sent(snapshot.size_bytes.min(S::CHUNK as u64));
            }
            leader.chunk_reads_due.insert(to);
        }
        let after = match progress.state {
            ProgressState::Snapshot { snapshot, .. } if S::IS_ON_HEAP => snapshot.last_included.index,
            ProgressState::Snapshot { .. } => base,
            ProgressState::Probe { .. } | ProgressState::Replicate => {
                progress.next.prev().unwrap_or_default()
            }
        };
        let may_send_entries = after < last
            && !needs_snapshot
            && match progress.state {
                ProgressState::Snapshot { .. } | ProgressState::Probe { sent: true } => false,
                ProgressState::Probe { sent: false } => true,
                ProgressState::Replicate => {
                    // Rule raft.append.in-flight: The entries in flight to a follower are limited in bytes.
                    self.log.bytes_between(progress.matched, after) < self.config.inflight_bytes
                }
            };
        let last_sent =
            if may_send_entries { self.log.message_end(to, after, &self.config, self.now) } else { after };
        let commit_notice_due = S::COMMIT_NOTICES
            && matches!(progress.state, ProgressState::Replicate)
            && self.config.commit_propagation != CommitPropagation::Piggybacked
            && progress.awaits_commit()
            && progress.sent_commit < commit;
        let probe_due = matches!(progress.state, ProgressState::Probe { sent: false });
        // Rule raft.probe.entries: A probe waits for its entries from the disk. A full log would accept an
        // empty one.
        if S::IS_ON_HEAP && probe_due && may_send_entries && last_sent == after {
            return None;
        }
        if last_sent == after && !progress.append_due && !commit_notice_due && !probe_due {
            return None;
        }
        if probe_due {
            progress.state = ProgressState::Probe { sent: true };
        }
        let reply_now = progress.append_due || probe_due && last_sent == after;
        progress.append_due = false;
        if S::ADAPTIVE_TIMING {
            progress.backlog.on_sent(self.log.bytes_between(after, last_sent));
        }
        progress.sent_commit = commit;
        if !matches!(progress.state, ProgressState::Snapshot { .. }) {
            progress.next = last_sent.next();
        }
        if last_sent == last {
            self.peers_due.remove(to);
        }
        let prev_log = Position { term: self.log.term_at(after)?, index: after };
        Some(MessagePlan::AppendEntries { prev_log, to: last_sent, round: leader.round, reply_now })
    }

    /// The next message for the leader, if one is due.
    pub(super) fn plan_follower_reply(&mut self, to: usize) -> Option<MessagePlan> {
        let RoleState::Follower(follower) = &mut self.state else { return None };
        // Rule raft.reply.term: A follower replies only after the term in the reply is durable.
        if !self.ledger.is_durable(self.hard_state_epoch) {
            self.peers_gated.insert(to);
            return None;
        }
        let round = follower.round;
        if let Some(sent_at) = follower.heartbeat_sent_at {
            if S::IS_ON_HEAP && core::mem::take(&mut follower.snapshot_request_due) {
                return Some(MessagePlan::RequestSnapshot);
            }
            follower.heartbeat_sent_at = None;
            // Rule raft.lease.promise: A promise starts with its reply, which may name a later round than the
            // heartbeat.
            self.promise();
            let sync_micros = self.sync_micros();
            return Some(MessagePlan::HeartbeatReply { round, sent_at, sync_micros });
        }
        if let Some((prev_index, hint, round)) = follower.conflict.take() {
            follower.reply_due = false;
            return Some(MessagePlan::AppendEntriesConflict { prev_index, hint, round });
        }
        // Rule raft.acknowledge.durable: A follower acknowledges only entries that are durable on this node.
        let matched = follower.matched.min(self.log.durable());
        if follower.reply_due || follower.wake_due || matched > follower.acknowledged {
            (follower.reply_due, follower.wake_due) = (false, false);
            follower.acknowledged = matched;
            if !follower.snapshot_reply_due && !self.reads.has_unconfirmed() {
                self.peers_due.remove(to);
            }
            return Some(MessagePlan::AppendEntriesReply { matched, round });
        }
        if follower.snapshot_reply_due {
            follower.snapshot_reply_due = false;
            if self.incoming.is_some() {
                return Some(MessagePlan::InstallSnapshotReply { round });
            }
        }
        self.reads.plan_read_index()
    }
}
