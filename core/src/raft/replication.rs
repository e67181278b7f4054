//! Log replication (Raft 5.3): followers append entries, and the leader processes their replies.

use super::config::RESERVE_DIVISOR;
use super::message::{Content, Entry, Round};
use super::output::MessagePlan;
use super::progress::ProgressState;
use super::retention::CatchUp;
use super::role::{Conflict, Follower, RoleState, Transfer};
use super::{CommitPropagation, Raft, Reason, SnapshotState, log};
use crate::command::{checked_copy, checked_size_bytes};
use crate::{Batch, Command, Index, Position, Space};

/// Why a follower appends no further entries of a message.
enum Stop {
    /// No correct leader sends this entry.
    Invalid,
    /// The entry contradicts a committed one.
    Diverged,
    /// The log has no space for the entry. The leader sends it again later.
    LogFull,
}

impl<C: Command, S: Space, A: SnapshotState> Raft<C, S, A> {
    /// Appends a command to the leader's log. `poll` then returns the record and the messages that carry it.
    #[cfg_attr(target_pointer_width = "64", inline(always))]
    pub(super) fn append_command(&mut self, mut command: C) -> Result<Position, (C, Reason)> {
        let size_bytes = checked_size_bytes(&command);
        let limit_bytes = self.config.append_bytes;
        // An entry that no message can carry would block all entries after it.
        // Rule raft.command.size: A command that does not fit into a message is refused.
        if size_bytes > limit_bytes {
            return Err((command, Reason::TooLarge { limit_bytes }));
        }
        if !self.accepts_command(size_bytes) {
            return Err((command, self.refusal()));
        }
        if self.is_pacing(0) {
            return Err((command, Reason::FollowerCatchingUp));
        }

        // Followers apply what they decode. If encoding alters the command, a leader that applied the
        // original would diverge from its followers.
        let decoded = if S::ENCODING_CHECKS { checked_copy(&command) } else { Ok(None) };
        // Rule raft.command.decodes: The log holds a command as other nodes decode it, or not at all.
        match decoded {
            Ok(Some(decoded)) => command = decoded,
            Ok(None) => {}
            Err(error) => return Err((command, Reason::Encoding(error))),
        }

        Ok(self.append_entry(Content::Command(command)))
    }

    /// Appends an entry to the leader's log. The caller has checked that the log has space.
    #[cfg_attr(target_pointer_width = "64", inline(always))]
    pub(super) fn append_entry(&mut self, content: Content<C>) -> Position {
        let changes_members = S::MEMBERSHIP_CHANGES && content.changes_members();
        let position = self.log.push(Entry { term: self.term, content }, self.ledger.stage());
        assert!(position.is_some(), "the caller checked that the log has space");

        if changes_members {
            self.on_change_appended();
        }
        self.peers_due = self.other_peers();
        position.unwrap_or_default()
    }

    /// Switches the leader to the configuration that it has just appended.
    #[cold]
    fn on_change_appended(&mut self) {
        let fits = self.refresh_members().is_ok();
        assert!(fits, "the leader checked that the members fit");

        // Rule raft.lease.members: Promises from a quorum of the old configuration give no lease in the new
        // one.
        self.revoke_lease();
        // Rule raft.read.members: A read stops waiting for a former voter if the other replies form a quorum
        // now.
        self.confirm_reads();
        // All followers learn at once that a membership change is committed.
        self.announce_commit(self.other_peers(), self.log.last().index);
    }

    /// Returns true if the log has space for another entry.
    ///
    /// A follower keeps half as much space in reserve as a leader does for proposals. A follower needs a
    /// reserve because it may compact later than the leader, win the next election, and have to append its
    /// first entry.
    pub(super) fn has_space_for_entry(&self, entry: &Entry<C>) -> bool {
        // Rule raft.width.entry: No entry has an index beyond the width.
        if !self.has_indexes(1) {
            return false;
        }

        self.fits_after(self.log.len(), self.log.size_bytes(), entry)
    }

    /// Returns true if the log would have space for `entry` after a truncation to `index`.
    #[inline(never)]
    fn has_space_after(&self, index: Index, entry: &Entry<C>) -> bool {
        let len = index.get() - self.log.base().index.get();
        self.fits_after(len as usize, self.log.size_bytes_to(index), entry)
    }

    /// Returns true if a log of `len` entries with a total size of `size_bytes` has space for `entry`.
    /// Commands and membership changes must leave a reserve, which the entries of new leaders may use.
    #[cfg_attr(target_pointer_width = "64", inline(always))]
    fn fits_after(&self, len: usize, size_bytes: u64, entry: &Entry<C>) -> bool {
        let used_bytes = size_bytes + log::entry_size_bytes(entry);
        let limit_bytes = self.config.window_bytes;

        match entry.content {
            Content::Placeholder => len < S::WINDOW,
            // Rule raft.placeholder.space: Only a placeholder may use the last slot of the log.
            Content::Noop | Content::LeaveJoint => {
                len + 1 < S::WINDOW && used_bytes + log::FRAMING_BYTES <= limit_bytes
            }
            Content::Command(_) | Content::Membership(_) => {
                let reserved_entries = S::WINDOW.div_ceil(2 * RESERVE_DIVISOR);
                let reserved_bytes = limit_bytes / (2 * RESERVE_DIVISOR as u64);
                len == 0 || (len + reserved_entries < S::WINDOW && used_bytes <= limit_bytes - reserved_bytes)
            }
        }
    }

    /// Returns true if this leader can append a command of this size now.
    pub(crate) fn accepts_command(&self, command_bytes: usize) -> bool {
        // The target of a transfer might never catch up with a log that keeps growing (thesis 3.10).
        // Rule raft.transfer.propose: A leader accepts no commands while it transfers its leadership.
        if self.is_transferring() {
            return false;
        }
        // Rule raft.width.command: A leader refuses commands before it runs out of indexes.
        if self.is_exhausted() {
            return false;
        }

        let (max_entries, max_bytes) = self.config.proposal_limits();
        let fits = self.log.len() < max_entries && self.log.size_bytes() + command_bytes as u64 <= max_bytes;
        fits || self.log.len() == 0
    }

    /// The reason why this leader does not [accept a command](Self::accepts_command).
    pub(super) fn refusal(&self) -> Reason {
        if self.is_exhausted() {
            Reason::Exhausted
        } else if self.is_transferring() {
            Reason::LeadershipTransfer
        } else if self.is_writing_snapshot() || self.awaits_stored_snapshot() {
            Reason::SnapshotPending
        } else {
            Reason::LogFull
        }
    }

    /// Follows the sender of an append, heartbeat or snapshot chunk of the current term, and restarts the
    /// election timer. Returns false if this node leads, or knows another leader of the term.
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

    /// The receiver's side of `AppendEntries` (Raft, figure 2). The acknowledgement follows when the entries
    /// are durable.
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
        // The consistency check. By induction, two logs that share an entry share all entries before it.
        // Compacted entries cannot be compared, but they are committed, so every leader has them.
        // Rule raft.append.previous: A follower appends entries only if its log holds the entry before them
        // (Raft 5.3).
        let is_consistent = prev_log.index < base.index || self.log.contains(prev_log);
        // Rule raft.diverged.previous: A node notices a leader whose log contradicts a committed entry.
        if (!is_consistent || prev_log.index < base.index) && self.contradicts_commit(prev_log) {
            self.diverge();
            return;
        }
        if !is_consistent {
            self.note_leader_commit(leader_commit);
            self.reject_append(from, prev_log, round);
            return;
        }

        let last_before = self.log.last();
        let appended =
            if entries.is_empty() { Ok(prev_log.index) } else { self.append_entries(prev_log, entries) };
        let verified_index = match appended {
            Ok(last_matched) => last_matched.max(base.index),
            Err(Stop::Diverged) => {
                self.diverge();
                return;
            }
            Err(Stop::Invalid | Stop::LogFull) => {
                self.counters.invalid_messages += 1;
                return;
            }
        };

        // This message says nothing about the entries after `verified_index`. They may be left over from a
        // deposed leader, so the follower must neither commit nor acknowledge them.
        // Rule raft.commit.verified: A follower commits only entries that agree with the leader's log (Raft
        // figure 2).
        self.commit_index = self.commit_index.max(leader_commit.min(verified_index));

        let is_log_unchanged = self.log.last() == last_before;
        let RoleState::Follower(follower) = &mut self.state else { return };
        // Rule raft.append.verified: A follower acknowledges only entries that agree with the leader's log.
        follower.matched = follower.matched.max(verified_index);
        // If the entries have not changed the log, the follower replies at once. No write follows, so no
        // receipt would trigger the acknowledgement.
        follower.reply_due |= reply_now || (is_log_unchanged && !entries.is_empty());
        if follower.reply_due {
            if S::IS_ON_HEAP {
                follower.append_round = round;
            }
            self.peers_due.insert(from);
        }
    }

    /// Appends the entries after `prev_log`, as far as the log has space. Returns the last index that matches
    /// the leader's log. Fails if an entry is invalid, or contradicts a committed one; a full log is no
    /// error.
    fn append_entries(&mut self, prev_log: Position, entries: Batch<'_, Entry<C>>) -> Result<Index, Stop> {
        let mut last_matched = prev_log;
        let result = entries.try_for_each_owned(|entry| {
            let position = Position { term: entry.term, index: last_matched.index.next() };
            if entry.term < last_matched.term || entry.term > self.term {
                return Err(Stop::Invalid);
            }

            // A delayed append repeats entries that the log already has. Truncating the log there would
            // discard later entries, which the follower may have acknowledged.
            let conflicts = position.index <= self.log.last().index
                // Rule raft.append.snapshot: The last entry of a snapshot is compared as well.
                && position.index >= self.log.base().index
                // Rule raft.append.conflict: Only a conflicting entry truncates the log (Raft 5.3).
                && !self.log.contains(position);
            if conflicts {
                self.truncate_conflict(last_matched.index, &entry)?;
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
                if changes_members {
                    let Ok(()) = self.refresh_members() else {
                        self.log.truncate(last_matched.index);
                        return Err(Stop::Invalid);
                    };
                }
            }

            last_matched = position;
            Ok(())
        });

        match result {
            Err(stop @ (Stop::Invalid | Stop::Diverged)) => Err(stop),
            Ok(()) | Err(Stop::LogFull) => Ok(last_matched.index),
        }
    }

    /// Removes the entries after `last_matched`, because the first of them conflicts with the leader's
    /// `replacement`.
    fn truncate_conflict(&mut self, last_matched: Index, replacement: &Entry<C>) -> Result<(), Stop> {
        // Rule raft.commit.kept: A committed entry is never removed.
        if last_matched.next() <= self.known_commit() {
            return Err(Stop::Diverged);
        }
        // A truncation has no record of its own. Without the record of the replacement, the removed entries
        // would stay on the disk, and return after a restart.
        // Rule raft.append.replaced: Entries are removed only if the log has space for their replacement.
        if !self.has_space_after(last_matched, replacement) {
            return Err(Stop::LogFull);
        }

        // Rule raft.append.truncate: A conflicting entry is removed with all entries after it (Raft 5.3).
        self.log.truncate(last_matched);
        if S::MEMBERSHIP_CHANGES && self.last_change > last_matched {
            // Rule raft.members.truncated: A membership change that is removed from the log is undone.
            self.refresh_members().map_err(|_| Stop::Invalid)?;
        }
        Ok(())
    }

    /// Rejects an append that fails the consistency check. The hint lets the leader skip a whole term per
    /// round trip instead of a single entry, as described at the end of Raft 5.3.
    #[cold]
    pub(super) fn reject_append(&mut self, from: usize, prev_log: Position, round: Round) {
        // During a snapshot transfer, a rejection makes the leader repeat its chunk, so the follower sends
        // none while it writes that chunk. But a follower that has lost its state receives entries alongside
        // the chunks, and still has to report the loss of those entries.
        let awaited_snapshot = self
            .incoming
            .as_ref()
            .filter(|incoming| !self.lacks_state() || incoming.id.last_included == prev_log);
        // Rule raft.snapshot.syncing: A follower does not ask for a chunk again while it writes that chunk.
        if awaited_snapshot.is_some_and(|incoming| !incoming.is_durable(&self.ledger)) {
            return;
        }

        let last_index = self.log.last().index;
        let search_end = if prev_log.index > last_index { last_index } else { prev_log.index };
        let hint =
            self.log.find_conflict_by_term(search_end, prev_log.term).unwrap_or_else(|| self.log.base());
        if let RoleState::Follower(follower) = &mut self.state {
            follower.conflict = Some(Conflict { prev_index: prev_log.index, hint, round });
            self.peers_due.insert(from);
        }
    }

    /// On a leader, handles a follower's acknowledgement that its log is durable and matches up to `matched`.
    /// Advances the follower's progress and the commit index.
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
        let has_advanced = progress.on_matched(matched, leader.round);
        if S::IS_ON_HEAP && progress.catch_up != CatchUp::Inactive && has_advanced {
            let missing_bytes = self.log.bytes_between(matched, self.log.last().index);
            progress.catch_up.on_acknowledged(missing_bytes > self.config.inflight_bytes);
        }

        let may_have_more_to_send = !was_replicating
            || progress.next <= self.log.last().index
            || (S::LEADERSHIP_TRANSFER && leader.transfer != Transfer::Inactive);
        if may_have_more_to_send {
            self.peers_due.insert(from);
        }

        self.on_round_reply(from, round);
        if has_advanced {
            self.advance_commit(matched);
        }
    }

    /// On a leader, handles a follower's rejection of the append that followed `prev_index`. Depending on the
    /// follower's progress, the leader checks for lost data, repeats a snapshot chunk, or probes from an
    /// earlier entry.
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

        // After one lost append, the follower rejects every append that is still in flight. The first
        // rejection starts a new round, so the leader can recognise the others as stale.
        let is_current = round >= progress.probe_round;
        let rejects_acknowledged_entry =
            prev_index <= progress.matched && progress.matched > Index::default();

        if rejects_acknowledged_entry {
            self.counters.match_regressions += 1;
            // The rejection may simply be older than the acknowledgement, even by a restart of the follower.
            // So the leader starts a new round of heartbeats, and checks whether the follower rejects the
            // entry again.
            // Rule raft.acknowledge.lost: A follower has lost data if it rejects an entry in a round that
            // started after its acknowledgement.
            progress.has_lost_entries |= round > progress.matched_round;
            if !progress.has_lost_entries {
                leader.ask_all();
            }
        } else if is_current && matches!(progress.state, ProgressState::Snapshot { .. }) {
            // The rejected append followed the latest chunk. The follower has not acknowledged that chunk, so
            // the leader sends it again.
            leader.chunk_reads_due.insert(from);
        } else if is_current && progress.is_in_flight(prev_index) {
            let before_rejected = prev_index.prev().unwrap_or_default();
            let last_common = self.log.find_conflict_by_term(hint.index.min(before_rejected), hint.term);
            // If the leader has compacted the last common entry, `next` falls before its log, and a snapshot
            // follows.
            let next = last_common.map_or(self.log.start(), |common| common.index.next());
            progress.next = next.max(progress.matched.next());
            progress.state = ProgressState::Probe { sent: false };
            leader.start_probe_round(from);
            self.peers_due.insert(from);
        }

        self.on_round_reply(from, round);
    }

    /// The leader's next message for a follower, if one is due.
    pub(super) fn plan_append_entries(&mut self, to: usize) -> Option<MessagePlan> {
        // Read index replies, snapshot chunks and heartbeats go before entries.
        if let Some(reply) = self.plan_read_index_reply(to) {
            return Some(reply);
        }
        if let Some(chunk) = self.plan_install_snapshot(to) {
            return Some(chunk);
        }
        let base = self.log.base().index;
        let last_index = self.log.last().index;
        let commit = self.commit_index;
        let RoleState::Leader(leader) = &self.state else { return None };
        let progress = leader.progress.get(to)?;
        if progress.heartbeat_due {
            return self.plan_heartbeat(to);
        }

        let needs_snapshot = self.needs_snapshot(to, progress);
        let can_send_snapshot = needs_snapshot
            // In an earlier configuration, a new node may have no free peer slot for its leader.
            // Rule raft.members.joined: A new node starts from a snapshot in which it is a member, if one can
            // be written.
            && (!self.has_joined_in_log(self.members.get(to)?) || self.is_snapshot_offered_to_all())
            // Rule raft.snapshot.withheld: A snapshot without the state is never sent.
            && !self.is_snapshot_withheld()
            // A log on the disk retains entries only for followers that reply. So no transfer to a silent
            // follower starts: the entries after the snapshot could be deleted before it needs them.
            && (!self.is_log_on_disk() || leader.active_peers().contains(to));
        let RoleState::Leader(leader) = &mut self.state else { return None };
        let progress = leader.progress.get_mut(to)?;

        // A target that lacks entries could lose the election after it has deposed this leader.
        // Rule raft.transfer.caught-up: The leader hands over only to a follower that holds its whole log.
        let has_whole_log = progress.matched == last_index;
        if S::LEADERSHIP_TRANSFER && has_whole_log && leader.transfer == (Transfer::CatchingUp { to }) {
            return self.plan_timeout_now(to);
        }

        // Start a snapshot transfer if the next entry was compacted.
        if let Some(snapshot) = self.snapshot
            && can_send_snapshot
            && !matches!(progress.state, ProgressState::Snapshot { .. })
        {
            progress.state = ProgressState::Snapshot { snapshot, received_bytes: 0 };
            if S::ADAPTIVE_TIMING {
                progress.backlog.on_sent(snapshot.size_bytes.min(S::CHUNK as u64));
            }
            leader.chunk_reads_due.insert(to);
            leader.may_pace.as_mut().fill(true);
        }

        // Choose the entries: those after `prev_index`, up to `last_sent`.
        let prev_index = match progress.state {
            ProgressState::Snapshot { snapshot, .. } if S::IS_ON_HEAP => snapshot.last_included.index,
            ProgressState::Snapshot { .. } => base,
            ProgressState::Probe { .. } | ProgressState::Replicate => {
                progress.next.prev().unwrap_or_default()
            }
        };
        let may_send_entries = prev_index < last_index
            && !needs_snapshot
            && match progress.state {
                ProgressState::Snapshot { .. } | ProgressState::Probe { sent: true } => false,
                ProgressState::Probe { sent: false } => true,
                ProgressState::Replicate => {
                    // Rule raft.append.in-flight: The entries in flight to a follower are limited in bytes.
                    self.log.bytes_between(progress.matched, prev_index) < self.config.inflight_bytes
                }
            };
        let last_sent = if may_send_entries {
            self.log.message_end(to, prev_index, &self.config, self.now)
        } else {
            prev_index
        };
        let is_empty = last_sent == prev_index;

        // An append without entries is sent only to announce a commit, to probe, or to request a reply.
        let commit_notice_due = S::COMMIT_NOTICES
            && matches!(progress.state, ProgressState::Replicate)
            && self.config.commit_propagation != CommitPropagation::Piggybacked
            && progress.awaits_commit()
            && progress.sent_commit < commit;
        let probe_due = matches!(progress.state, ProgressState::Probe { sent: false });
        // A follower with a full log would accept an empty probe, and so appear ready for more entries.
        // Rule raft.probe.entries: A probe waits until its entries have been read from the disk.
        if S::IS_ON_HEAP && probe_due && may_send_entries && is_empty {
            return None;
        }
        if is_empty && !progress.append_due && !commit_notice_due && !probe_due {
            return None;
        }

        // Record the append as sent.
        if probe_due {
            progress.state = ProgressState::Probe { sent: true };
        }
        let reply_now = progress.append_due || (probe_due && is_empty);
        progress.append_due = false;
        if S::ADAPTIVE_TIMING {
            progress.backlog.on_sent(self.log.bytes_between(prev_index, last_sent));
        }
        progress.sent_commit = commit;
        if !matches!(progress.state, ProgressState::Snapshot { .. }) {
            progress.next = last_sent.next();
        }
        if last_sent == last_index {
            self.peers_due.remove(to);
        }

        let prev_log = Position { term: self.log.term_at(prev_index)?, index: prev_index };
        Some(MessagePlan::AppendEntries { prev_log, to: last_sent, round: leader.round, reply_now })
    }

    /// The follower's next message for its leader, if one is due.
    pub(super) fn plan_follower_reply(&mut self, to: usize) -> Option<MessagePlan> {
        let RoleState::Follower(follower) = &mut self.state else { return None };
        // The leader counts this reply as support in its term. If a crash erased the term, the follower could
        // support an earlier leader afterwards.
        // Rule raft.reply.term: A follower replies only after the term in the reply is durable.
        if !self.ledger.is_durable(self.hard_state_epoch) {
            self.peers_gated.insert(to);
            return None;
        }
        let round = follower.round;

        if let Some(sent_at) = follower.heartbeat_sent_at {
            if S::IS_ON_HEAP && follower.snapshot_request_due {
                follower.snapshot_request_due = false;
                return Some(MessagePlan::RequestSnapshot);
            }

            follower.heartbeat_sent_at = None;
            // The reply may name a later round than the heartbeat did. A promise that had started with the
            // heartbeat could expire before the lease of that round.
            // Rule raft.lease.promise: A promise starts when its reply is sent.
            self.start_promise();
            let sync_micros = self.sync_micros();
            return Some(MessagePlan::HeartbeatReply { round, sent_at, sync_micros });
        }

        if let Some(Conflict { prev_index, hint, round }) = follower.conflict.take() {
            follower.reply_due = false;
            return Some(MessagePlan::AppendEntriesConflict { prev_index, hint, round });
        }

        // The leader relies on this reply to commit entries. If a crash then erased those entries on this
        // node, a majority without them could elect the next leader.
        // Rule raft.acknowledge.durable: A follower acknowledges only entries that are durable on this node.
        let matched = follower.matched.min(self.log.durable());
        if follower.reply_due || matched > follower.acknowledged {
            follower.reply_due = false;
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
