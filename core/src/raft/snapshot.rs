//! Snapshot transfer (Raft 7). The driver stores the snapshots. The machine holds only one incoming and one
//! outgoing chunk.
//!
//! The leader reads a chunk through its driver, and sends it. The next chunk follows when the follower
//! reports that this one is durable. Every report states how many bytes the follower has, so a transfer
//! resumes after lost messages, a restart or a change of leader. The leader repeats a chunk when the follower
//! rejects an empty append that was sent after that chunk.
//!
//! Two nodes may serialize the same state differently, so a transfer resumes only if the digests are equal.
//! The follower computes the digest of the bytes that it receives, and saves the last chunk only if the
//! result matches. Every complete snapshot in a store has thus been checked. After a restart, the follower
//! first reads the stored part back, to recompute the digest so far.

use super::compaction::Recipients;
use super::message::{Message, Round};
use super::output::MessagePlan;
use super::progress::{Progress, ProgressState};
use super::retention::CatchUp;
use super::role::RoleState;
use super::{Member, Raft, SnapshotState};
use crate::machine::durable::{Epoch, Ledger};
use crate::space::List;
use crate::{Command, Instant, NodeId, Position, RestoreError, SnapshotId, SnapshotRequest, Space, Term};

/// A snapshot that is being received.
#[derive(Debug)]
pub(super) struct IncomingSnapshot<S: Space> {
    pub(super) id: SnapshotId,
    /// The latest chunk, which starts at `offset`. After a restart it is empty, and `offset` is the number of
    /// stored bytes.
    pub(super) chunk: S::Chunk,
    pub(super) offset: u64,
    /// `poll` has returned the record of the chunk.
    pub(super) is_chunk_saved: bool,
    /// The chunk is durable once this epoch is.
    epoch: Epoch,
    /// Size and digest of the bytes that were hashed so far. After a restart, the hashed bytes lag behind the
    /// received bytes until the stored part has been read back.
    checked: SnapshotId,
    /// The driver has to read back stored bytes that are not hashed yet.
    is_read_due: bool,
    /// The term of the leader that sent the first chunk. Unknown after a restart.
    sender_term: Option<Term>,
    /// A chunk has arrived since the last call of `take_transfer_progress`.
    has_advanced: bool,
}

impl<S: Space> IncomingSnapshot<S> {
    /// Starts or resumes receiving the snapshot `id`, of which `durable_bytes` are already stored.
    #[cfg_attr(target_pointer_width = "32", inline(never))]
    pub(super) fn new(id: SnapshotId, durable_bytes: u64, ledger: &Ledger) -> Self {
        Self {
            id,
            chunk: S::Chunk::default(),
            offset: durable_bytes,
            is_chunk_saved: true,
            epoch: ledger.epoch(),
            checked: SnapshotId::new(id.last_included, 0),
            is_read_due: false,
            sender_term: None,
            has_advanced: false,
        }
    }

    /// Returns true if chunks of `snapshot` from the leader of `term` can be appended to the bytes received
    /// so far.
    fn is_continued_by(&self, snapshot: SnapshotId, term: Term) -> bool {
        let is_complete = self.received_bytes() == snapshot.size_bytes;
        self.id == snapshot
            // Two leaders may serialize the same state differently, and a mix of their chunks would be
            // corrupt.
            // Rule raft.snapshot.sender: Without a digest, only the chunks of one leader are known to fit
            // together.
            && (snapshot.has_digest() || is_complete || self.sender_term == Some(term))
    }

    /// The offset and the length of the next stored bytes that are not hashed yet.
    fn unchecked_chunk(&self) -> Option<(u64, usize)> {
        let offset = self.checked.size_bytes;
        let unchecked_bytes = self.received_bytes() - offset;
        (unchecked_bytes > 0).then_some((offset, unchecked_bytes.min(S::CHUNK as u64) as usize))
    }

    fn received_bytes(&self) -> u64 {
        self.offset + self.chunk.len() as u64
    }

    /// The snapshot, and the number of its bytes that are durable.
    pub(super) fn durable_bytes(&self, ledger: &Ledger) -> (SnapshotId, u64) {
        (self.id, if self.is_durable(ledger) { self.received_bytes() } else { self.offset })
    }

    pub(super) fn is_durable(&self, ledger: &Ledger) -> bool {
        // Rule raft.snapshot.durable: A chunk of a snapshot is acknowledged only after it is durable.
        self.is_chunk_saved && ledger.is_durable(self.epoch)
    }
}

/// A snapshot chunk for a follower.
#[derive(Debug)]
pub(super) struct OutgoingChunk<S: Space> {
    pub(super) to: usize,
    pub(super) snapshot: SnapshotId,
    pub(super) offset: u64,
    pub(super) bytes: S::Chunk,
    is_sent: bool,
}

/// A snapshot that the application must load before it receives more entries.
#[derive(Clone, Copy, Debug)]
pub(super) enum PendingLoad {
    /// The snapshot is in this node's store. If `lacks_state` is set, loading that snapshot does not restore
    /// the application's state, and a leader has to send another one.
    Stored { snapshot: SnapshotId, is_due: bool, lacks_state: bool },
    /// The application has lost its state, and a leader has to send the snapshot.
    Requested,
}

impl<C: Command, S: Space, A: SnapshotState> Raft<C, S, A> {
    /// Returns true if a snapshot is being received, and has advanced since the last call.
    pub(crate) fn take_transfer_progress(&mut self) -> bool {
        match &mut self.incoming {
            Some(incoming) if S::IS_ON_HEAP => core::mem::take(&mut incoming.has_advanced),
            Some(_) | None => false,
        }
    }

    /// The receiver's side of `InstallSnapshot` (Raft, figure 13). The reply to an accepted chunk follows
    /// when the chunk is durable.
    #[cold]
    pub(super) fn on_install_snapshot(&mut self, snapshot: SnapshotId, offset: u64, bytes: &[u8]) {
        // Rule raft.diverged.snapshot: A node notices a snapshot that contradicts a committed entry.
        if self.contradicts_commit(snapshot.last_included) {
            self.diverge();
            return;
        }
        let is_refill = self.is_refilled_by(snapshot);
        // The leader offers the very snapshot that this node has stored. The node installs its stored copy,
        // because receiving the chunks would overwrite that copy.
        if is_refill && self.snapshot == Some(snapshot) {
            self.install_snapshot(snapshot);
            return;
        }
        let RoleState::Follower(follower) = &mut self.state else { return };

        // Installing a delayed snapshot would roll back a follower that is already ahead of it.
        // Rule raft.snapshot.stale: A follower ignores a snapshot whose entries it already has.
        if !is_refill
            && (snapshot.last_included.index <= self.commit_index
                || self.log.contains(snapshot.last_included))
        {
            // A snapshot covers only committed entries.
            self.commit_index = self.commit_index.max(snapshot.last_included.index);
            follower.matched = follower.matched.max(self.commit_index);
            follower.reply_due = true;
            return;
        }

        // Validate the chunk.
        follower.snapshot_reply_due = true;
        let chunk_end = offset.checked_add(bytes.len() as u64);
        let is_well_formed = (!bytes.is_empty() || snapshot.matches(&[]))
            && bytes.len() <= S::CHUNK
            && chunk_end.is_some_and(|end| end <= snapshot.size_bytes);
        if !is_well_formed || snapshot.last_included.term > self.term {
            self.counters.invalid_messages += 1;
            return;
        }
        if !self.ledger.is_durable(self.checkpoint_epoch) {
            // The pending checkpoint would delete this chunk together with obsolete snapshots. The leader
            // will send the chunk again.
            follower.snapshot_reply_due = false;
            return;
        }

        // Continue the current transfer, or replace it with a new one. A leader's snapshots only advance, so
        // a chunk of an earlier snapshot is a delayed message.
        // Rule raft.snapshot.newer: A delayed chunk does not abort the transfer of a later snapshot.
        let is_newer = |last: Position| last.term == self.term && last.index > snapshot.last_included.index;
        self.incoming.take_if(|incoming| {
            !incoming.is_continued_by(snapshot, self.term) && !is_newer(incoming.id.last_included)
        });
        let incoming = self.incoming.get_or_insert_with(|| IncomingSnapshot::new(snapshot, 0, &self.ledger));
        if incoming.id == snapshot && incoming.unchecked_chunk().is_some() {
            // The node has restarted, and replies once it has read back the stored bytes. Until then, the
            // leader repeats its chunk.
            incoming.is_read_due = true;
            follower.snapshot_reply_due = false;
            return;
        }

        let is_next_chunk = incoming.id == snapshot
            // Rule raft.snapshot.order: The chunks of a snapshot are accepted in order.
            && incoming.received_bytes() == offset;
        if !is_next_chunk || !incoming.is_chunk_saved {
            // Report the durable bytes, so that the leader continues from there. If a chunk is still being
            // written, its receipt triggers the report. Two reports would request the next chunk twice.
            follower.snapshot_reply_due = incoming.is_durable(&self.ledger);
            return;
        }

        let checked = incoming.checked.followed_by(bytes);
        let is_last_chunk = checked.size_bytes == snapshot.size_bytes;
        // Rule raft.snapshot.digest: A snapshot that does not match its digest is never completed. Its
        // transfer starts again.
        if is_last_chunk && snapshot.has_digest() && checked.digest != snapshot.digest {
            self.counters.damaged_snapshots += 1;
            *incoming = IncomingSnapshot::new(snapshot, 0, &self.ledger);
            return;
        }

        // Accept the chunk, and schedule its record.
        incoming.offset = offset;
        incoming.checked = checked;
        incoming.sender_term = Some(self.term);
        incoming.chunk = S::Chunk::from_items(bytes.iter().copied());
        incoming.is_chunk_saved = false;
        incoming.has_advanced = S::IS_ON_HEAP;
        incoming.epoch = self.ledger.stage();
        follower.snapshot_reply_due = false;
    }

    /// Runs after each receipt. Reports the progress of the incoming snapshot, or installs it if it is
    /// complete.
    pub(super) fn on_chunk_durable(&mut self) {
        if self.incoming.as_ref().is_some_and(|incoming| self.is_obsolete(incoming.id)) {
            self.incoming = None;
        }
        let Some(incoming) = self.incoming.as_ref().filter(|incoming| incoming.is_durable(&self.ledger))
        else {
            return;
        };

        let snapshot = incoming.id;
        if incoming.received_bytes() == snapshot.size_bytes {
            self.install_snapshot(snapshot);
        } else if let RoleState::Follower(follower) = &mut self.state {
            follower.snapshot_reply_due = true;
        }
    }

    /// Returns true if the commit index has reached the end of a snapshot, and no refill needs that snapshot.
    fn is_obsolete(&self, snapshot: SnapshotId) -> bool {
        snapshot.last_included.index <= self.commit_index && !self.is_refilled_by(snapshot)
    }

    /// Replaces the state with a complete and durable snapshot (Raft, figure 13).
    #[cold]
    pub(super) fn install_snapshot(&mut self, snapshot: SnapshotId) {
        self.incoming = None;
        if self.is_obsolete(snapshot) {
            return;
        }

        // If the log has the snapshot's last entry, the entries after it stay. Otherwise the whole log is
        // discarded.
        if !self.log.contains(snapshot.last_included) {
            self.log.reset(snapshot.last_included);
        // Rule raft.snapshot.evicted: The entries on the disk stay if they follow the snapshot.
        } else if !self.is_log_on_disk() || snapshot.last_included.index >= self.log.base().index {
            self.log.compact(snapshot.last_included, (0, 0));
            self.log.forget_older();
        }
        self.snapshot = Some(snapshot);
        self.recipients = Recipients::Members;

        // A refill does not move the commit index back to the end of its snapshot.
        if !self.lacks_state() || snapshot.last_included.index > self.commit_index {
            self.commit_index = snapshot.last_included.index;
        }
        self.last_applied = snapshot.last_included.index;
        self.request_snapshot_load(snapshot);
        self.stage_checkpoint();

        // The snapshot may name other voters, which the node learns only when the application has loaded it.
        // Rule raft.members.installed: A node that installs a snapshot withdraws from an election.
        if matches!(self.state, RoleState::Candidate(_)) {
            self.become_follower(self.term, None);
        }
        if let RoleState::Follower(follower) = &mut self.state {
            follower.matched = follower.matched.max(snapshot.last_included.index);
            follower.reply_due = true;
        }
    }

    /// Asks the application to load `snapshot`, and starts the timer that repeats the request.
    pub(super) fn request_snapshot_load(&mut self, snapshot: SnapshotId) {
        self.pending_load = Some(PendingLoad::Stored { snapshot, is_due: true, lacks_state: false });
        // The changes in the log now apply to the members in the new snapshot. Applied to the old base, they
        // would yield a configuration that never existed.
        // Rule raft.members.base: A node forgets the members at the start of its log until it has loaded the
        // snapshot.
        self.base_members.clear();
        self.heartbeat_at = self.now.after_micros(self.config.heartbeat_interval_micros());
    }

    pub(crate) fn awaits_snapshot_load(&self, snapshot: SnapshotId) -> bool {
        matches!(self.pending_load, Some(PendingLoad::Stored { snapshot: stored, .. }) if stored == snapshot)
    }

    /// Returns true if this node waits for its driver to load a snapshot, or to begin reading one.
    pub(crate) fn awaits_stored_snapshot(&self) -> bool {
        matches!(self.pending_load, Some(PendingLoad::Stored { .. })) || self.awaits_first_chunk()
    }

    fn awaits_first_chunk(&self) -> bool {
        let RoleState::Leader(leader) = &self.state else { return false };
        let last_read = self.outgoing.as_ref().map(|outgoing| outgoing.snapshot.last_included.index);

        leader.progress.iter().enumerate().any(|(peer, progress)| {
            let ProgressState::Snapshot { snapshot, .. } = &progress.state else { return false };
            leader.active_peers().contains(peer) && last_read < Some(snapshot.last_included.index)
        })
    }

    /// Continues after the [awaited](Self::awaits_snapshot_load) snapshot, which contains `members`.
    ///
    /// # Errors
    /// `members` is empty, or does not fit the [`Space`]. The node still waits for the snapshot.
    pub(crate) fn finish_snapshot_load(
        &mut self,
        now: Instant,
        members: &[Member],
    ) -> Result<(), RestoreError> {
        self.advance_clock(now);

        self.on_members_loaded(members)?;
        self.pending_load = self.lacks_state().then_some(PendingLoad::Requested);
        self.status_due = true;
        Ok(())
    }

    /// On a leader, handles a follower's report that `offset` bytes of `snapshot` are durable, and schedules
    /// the next chunk.
    #[cold]
    pub(super) fn on_install_snapshot_reply(
        &mut self,
        from: usize,
        snapshot: SnapshotId,
        offset: u64,
        round: Round,
    ) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        leader.recently_active.insert(from);
        let Some(progress) = leader.progress.get_mut(from) else { return };

        // Any report that differs from the recorded transfer renews the follower's catch-up, even a report
        // for an earlier snapshot. Otherwise a slow follower could miss one snapshot after another.
        if let Some(transfer @ (_, received_bytes)) = progress.snapshot_transfer::<S>() {
            if offset != received_bytes {
                progress.pace.on_progress();
            }
            if self.retention.get().is_some() && transfer != (snapshot, offset) {
                progress.catch_up = CatchUp::RENEWED;
            }
        }

        if let Some((current_snapshot, received_bytes)) = progress.snapshot_transfer_mut::<S>()
            && *current_snapshot == snapshot
            && offset < snapshot.size_bytes
            // The reply to a duplicate chunk must not request the next chunk a second time.
            && offset != *received_bytes
        {
            *received_bytes = offset;
            // A follower that stores chunks is not stalled, although it acknowledges no entries.
            progress.on_stored();
            leader.chunk_reads_due.insert(from);
        }

        self.on_round_reply(from, round);
    }

    /// Accepts the chunk that [`SnapshotRequest::Read`] requested. Outdated chunks
    /// are ignored.
    pub(crate) fn handle_snapshot_chunk(
        &mut self,
        now: Instant,
        to: NodeId,
        snapshot: SnapshotId,
        offset: u64,
        bytes: &[u8],
    ) {
        self.advance_clock(now);
        if to == self.config.id {
            self.on_stored_chunk(snapshot, offset, bytes);
            return;
        }

        let Some(peer) = self.peer_index(to) else { return };
        let RoleState::Leader(leader) = &mut self.state else { return };
        let Some(progress) = leader.progress.get(peer) else { return };
        let is_wanted = progress.snapshot_transfer::<S>() == Some((snapshot, offset));

        // All followers share one outgoing chunk. If it is in use, this chunk is read again later.
        let is_slot_free = self.outgoing.as_ref().is_none_or(|outgoing| {
            outgoing.is_sent
                || outgoing.to == peer
                // Rule raft.snapshot.former: A chunk for a former member does not block those for others.
                || !self.peers_due.contains(outgoing.to)
        });
        if !is_wanted || (bytes.is_empty() && snapshot.size_bytes > 0) || bytes.len() > S::CHUNK {
            return;
        }
        if !is_slot_free {
            leader.chunk_reads_due.insert(peer);
            return;
        }

        let bytes = S::Chunk::from_items(bytes.iter().copied());
        self.outgoing = Some(OutgoingChunk { to: peer, snapshot, offset, bytes, is_sent: false });
        self.peers_due.insert(peer);
    }

    /// Adds a chunk that was read back from this node's store to the digest of a partly received snapshot.
    /// Once all bytes from before the restart are hashed, the follower asks its leader to resume the
    /// transfer.
    fn on_stored_chunk(&mut self, snapshot: SnapshotId, offset: u64, bytes: &[u8]) {
        let Some(incoming) = &mut self.incoming else { return };
        if incoming.id != snapshot || incoming.unchecked_chunk() != Some((offset, bytes.len())) {
            return;
        }

        incoming.checked = incoming.checked.followed_by(bytes);
        incoming.is_read_due = incoming.unchecked_chunk().is_some();

        if let RoleState::Follower(follower) = &mut self.state
            && let Some(leader) = follower.leader
            && !incoming.is_read_due
        {
            follower.snapshot_reply_due = true;
            self.peers_due.insert(leader);
        }
    }

    /// The message with the outgoing chunk, if that chunk is for this follower and its transfer still runs.
    pub(super) fn plan_install_snapshot(&mut self, to: usize) -> Option<MessagePlan> {
        let outgoing = self.outgoing.as_mut().filter(|outgoing| outgoing.to == to && !outgoing.is_sent)?;
        let RoleState::Leader(leader) = &mut self.state else { return None };

        leader.start_chunk_round(to);
        let progress = leader.progress.get_mut(to)?;
        outgoing.is_sent = true;

        let is_current =
            progress.snapshot_transfer::<S>().is_some_and(|(snapshot, _)| snapshot == outgoing.snapshot);
        // With a log on the disk, the first chunk starts a catch-up, during which the leader retains entries.
        if self.retention.get().is_some() && is_current && progress.catch_up == CatchUp::Inactive {
            progress.catch_up = CatchUp::RENEWED;
        }
        is_current.then_some(MessagePlan::InstallSnapshot { round: leader.round })
    }

    /// The message with the outgoing chunk.
    pub(super) fn build_install_snapshot(&self, round: Round) -> Message<'_, C> {
        match &self.outgoing {
            Some(OutgoingChunk { snapshot, offset, bytes, .. }) => Message::InstallSnapshot {
                term: self.term,
                round,
                snapshot: *snapshot,
                offset: *offset,
                bytes,
            },
            None => Message::HigherTerm { term: self.term },
        }
    }

    pub(super) fn build_install_snapshot_reply(&self, round: Round) -> Message<'_, C> {
        match self.incoming.as_ref().map(|incoming| incoming.durable_bytes(&self.ledger)) {
            Some((snapshot, offset)) => {
                Message::InstallSnapshotReply { term: self.term, round, snapshot, offset }
            }
            None => Message::HigherTerm { term: self.term },
        }
    }

    /// The next chunk to request from the driver.
    #[inline]
    pub(super) fn plan_read_snapshot(&mut self) -> Option<SnapshotRequest> {
        // A follower reads back what it had received before a restart.
        if let Some(incoming) = &mut self.incoming
            && incoming.is_read_due
        {
            incoming.is_read_due = false;
            if let Some((offset, len)) = incoming.unchecked_chunk() {
                let snapshot = incoming.id;
                return Some(SnapshotRequest::Read { to: self.config.id, snapshot, offset, len });
            }
        }

        // A leader reads the next chunk for a follower.
        let RoleState::Leader(leader) = &mut self.state else { return None };
        while let Some(peer) = leader.chunk_reads_due.next_wrapping(self.next_peer) {
            leader.chunk_reads_due.remove(peer);
            if let Some((snapshot, offset)) =
                leader.progress.get(peer).and_then(Progress::snapshot_transfer::<S>)
                && let Some(member) = self.members.get(peer)
            {
                let len = (snapshot.size_bytes - offset).min(S::CHUNK as u64) as usize;
                return Some(SnapshotRequest::Read { to: member.id, snapshot, offset, len });
            }
        }
        None
    }

    /// Requests the current chunk of each transfer again, except for silent followers.
    pub(super) fn retry_chunk_reads(&mut self) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        let active = leader.active_peers();
        for (peer_index, progress) in leader.progress.iter().enumerate() {
            if matches!(progress.state, ProgressState::Snapshot { .. }) && active.contains(peer_index) {
                leader.chunk_reads_due.insert(peer_index);
            }
        }
    }

    pub(super) fn retry_snapshot_load(&mut self) {
        if let Some(PendingLoad::Stored { is_due, .. }) = &mut self.pending_load {
            *is_due = true;
        }
    }

    #[cold]
    pub(super) fn plan_load_snapshot(&mut self) -> Option<SnapshotRequest> {
        match self.pending_load.as_mut()? {
            PendingLoad::Stored { snapshot, is_due, .. } => {
                let was_due = core::mem::take(is_due);
                was_due.then_some(SnapshotRequest::Load { snapshot: *snapshot })
            }
            // The node waits for a snapshot from a leader. If it has restarted during the transfer, it first
            // reads back the part that it had received.
            PendingLoad::Requested if S::IS_ON_HEAP => self.plan_read_snapshot(),
            PendingLoad::Requested => None,
        }
    }
}
