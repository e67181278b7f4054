//! Refills: a node that has lost the state of its application, but not its log, gets a snapshot from its
//! leader.
//!
//! The node stays a full member, and applies nothing meanwhile. It sends a `RequestSnapshot` with each reply
//! to a heartbeat. Every new leader thus learns of the loss, and a leader forgets the loss when the requests
//! stop.
//!
//! A quorum may need this follower, so the leader keeps sending entries alongside the chunks. The follower
//! keeps its entries after the snapshot.
//!
//! A state that differs from that of a majority counts as lost. A leader that has lost its own state has no
//! snapshot to send, so it transfers its leadership. Refills exist only on the heap.

use super::compaction::Recipients;
use super::message::Round;
use super::progress::{Progress, ProgressState};
use super::role::{Leader, RoleState};
use super::snapshot::PendingLoad;
use super::{Raft, SnapshotState};
use crate::{Command, Instant, Position, SnapshotId, Space};

/// A follower's request for a snapshot, as its leader sees it.
#[derive(Debug, Default)]
pub(super) struct Refill {
    /// The snapshot that the leader sends, and the number of bytes that are durable on the follower.
    pub(super) transfer: Option<(SnapshotId, u64)>,
    /// The round in which the latest chunk was sent.
    chunk_round: Round,
    /// The request expires at this time, unless the follower repeats it.
    expires_at: Instant,
}

impl Progress {
    /// Returns true if the follower has lost the state of its application. Without the heap this is always
    /// false, so that firmware omits the code for refills.
    pub(super) const fn lacks_state<S: Space>(&self) -> bool {
        S::IS_ON_HEAP && self.refill.is_some()
    }

    /// The snapshot that the follower is receiving, and the number of its durable bytes. The follower needs
    /// the snapshot either because the leader has compacted its log, or because the follower has lost its
    /// state.
    pub(super) const fn snapshot_transfer<S: Space>(&self) -> Option<(SnapshotId, u64)> {
        match (self.state, &self.refill) {
            (ProgressState::Snapshot { snapshot, received_bytes }, _) => Some((snapshot, received_bytes)),
            (_, Some(refill)) if S::IS_ON_HEAP => refill.transfer,
            (ProgressState::Probe { .. } | ProgressState::Replicate, _) => None,
        }
    }

    /// Returns true if the follower may be in the middle of a snapshot transfer. A follower that is being
    /// probed also counts, because its request for a snapshot may have expired while it was silent.
    pub(super) const fn awaits_chunks<S: Space>(&self) -> bool {
        !matches!(self.state, ProgressState::Replicate) || self.lacks_state::<S>()
    }

    /// Forgets a request for a snapshot that the follower has not repeated.
    pub(super) fn expire_refill(&mut self, now: Instant) {
        self.refill.take_if(|refill| refill.expires_at <= now);
    }

    /// Ends the snapshot transfer to this follower. A later transfer begins with the latest snapshot.
    pub(super) fn end_snapshot_transfer(&mut self) {
        if matches!(self.state, ProgressState::Snapshot { .. }) {
            self.state = ProgressState::Probe { sent: false };
        }
        if let Some(refill) = &mut self.refill {
            refill.transfer = None;
        }
    }

    /// Mutable access to the snapshot that the follower is receiving, and to the number of its durable bytes.
    pub(super) fn snapshot_transfer_mut<S: Space>(&mut self) -> Option<(&mut SnapshotId, &mut u64)> {
        match (&mut self.state, &mut self.refill) {
            (ProgressState::Snapshot { snapshot, received_bytes }, _) => Some((snapshot, received_bytes)),
            (_, Some(Refill { transfer: Some((id, bytes)), .. })) if S::IS_ON_HEAP => Some((id, bytes)),
            (ProgressState::Probe { .. } | ProgressState::Replicate, _) => None,
        }
    }
}

impl<S: Space> Leader<S> {
    /// Starts a new round for a snapshot chunk, so that the leader can later detect the loss of that chunk.
    ///
    /// Usually the new round also makes the follower's earlier rejections stale. But a follower that has only
    /// lost its state receives entries alongside the chunks, so its rejections stay valid.
    pub(super) fn start_chunk_round(&mut self, to: usize) {
        match self.progress.get_mut(to) {
            Some(Progress { refill: Some(refill), state, .. })
                if S::IS_ON_HEAP && !matches!(state, ProgressState::Snapshot { .. }) =>
            {
                self.round = Round(self.round.0 + 1);
                refill.chunk_round = self.round;
            }
            Some(_) | None => self.start_probe_round(to),
        }
    }
}

impl<C: Command, S: Space, A: SnapshotState> Raft<C, S, A> {
    /// Delivers no entries after `applied` until a snapshot from a leader has replaced the state.
    #[cfg(feature = "alloc")]
    pub(crate) fn lose_state(&mut self, applied: crate::Index) {
        self.last_applied = applied.max(self.compacted().index);
        match &mut self.pending_load {
            // The node still loads its stored snapshot first, because that snapshot names the members.
            Some(PendingLoad::Stored { lacks_state, .. }) => *lacks_state = true,
            Some(PendingLoad::Requested) | None => self.pending_load = Some(PendingLoad::Requested),
        }
        self.assert_invariants();
    }

    /// Stops waiting for a snapshot from a leader, so that the application continues with its current state.
    #[cfg(feature = "alloc")]
    pub(crate) fn keep_state(&mut self) {
        match &mut self.pending_load {
            Some(PendingLoad::Stored { lacks_state, .. }) => *lacks_state = false,
            Some(PendingLoad::Requested) | None => self.pending_load = None,
        }
    }

    /// Ends all transfers to followers, and withholds the current snapshot from them.
    #[cfg(feature = "alloc")]
    pub(crate) fn withdraw_snapshots(&mut self) {
        self.withhold_snapshot();
        let RoleState::Leader(leader) = &mut self.state else { return };
        for progress in leader.progress.iter_mut() {
            progress.end_snapshot_transfer();
        }
    }

    /// Sends the current snapshot to any follower that needs one, because no later snapshot will follow.
    #[cfg(feature = "alloc")]
    pub(crate) const fn offer_snapshot_to_all(&mut self) {
        self.recipients = Recipients::All;
    }

    /// Returns true if the application has lost its state, and no snapshot has replaced it yet.
    pub(crate) const fn lacks_state(&self) -> bool {
        use PendingLoad::{Requested, Stored};
        S::IS_ON_HEAP && matches!(self.pending_load, Some(Requested | Stored { lacks_state: true, .. }))
    }

    /// Returns true if this node has lost the state of its application, and `snapshot` can restore that
    /// state. The node then needs the snapshot even if its log has all entries that the snapshot covers.
    pub(super) fn is_refilled_by(&self, snapshot: SnapshotId) -> bool {
        self.lacks_state()
            // A refill undoes no entry that the node has applied.
            && snapshot.last_included.index >= self.last_applied
            && !self.contradicts_commit(snapshot.last_included)
    }

    /// The round for the next `RequestSnapshot`. It is 0 while a chunk is being written, so that the leader
    /// does not repeat that chunk.
    pub(super) fn snapshot_request_round(&self) -> Round {
        let is_writing = self.incoming.as_ref().is_some_and(|incoming| !incoming.is_durable(&self.ledger));
        match &self.state {
            RoleState::Follower(follower) if !is_writing => follower.append_round,
            RoleState::Follower(_) | RoleState::Candidate(_) | RoleState::Leader(_) => Round::default(),
        }
    }

    /// On a leader, handles the request of a follower that has lost the state of its application. Starts or
    /// continues the transfer of a snapshot that includes the entry `applied`.
    #[cold]
    pub(super) fn on_request_snapshot(&mut self, from: usize, applied: Position, round: Round) {
        let is_member_in_snapshot =
            self.members.get(from).is_some_and(|member| !self.has_joined_in_log(member));
        let RoleState::Leader(leader) = &mut self.state else { return };
        let Some(progress) = leader.progress.get_mut(from) else { return };

        // An entry that a follower has applied is committed.
        // If the logs of all followers are full, the leader has no other way to learn of that commit.
        if self.log.contains(applied) {
            self.commit_index = self.commit_index.max(applied.index);
        }

        let refill = progress.refill.get_or_insert_default();
        refill.expires_at = self.now.after_micros(self.timing.timeout_micros);

        // Continue the current transfer, or else start one with the latest snapshot.
        let is_usable = |snapshot: &SnapshotId| snapshot.last_included.index >= applied.index;
        refill.transfer.take_if(|(snapshot, _)| !is_usable(snapshot));
        let latest_snapshot =
            if self.recipients == Recipients::Nobody { None } else { self.snapshot.filter(is_usable) };
        let Some(snapshot) = refill.transfer.map(|(snapshot, _)| snapshot).or(latest_snapshot) else {
            // No usable snapshot exists. Withholding the current one makes `awaits_snapshot` ask the
            // application for a new one. The follower is waiting for this leader, so the follower does not
            // count as stalled if its log fills up meanwhile.
            progress.backlog.heartbeats = 0;
            self.recipients = Recipients::Nobody;
            return;
        };
        if !is_member_in_snapshot || matches!(progress.state, ProgressState::Snapshot { .. }) {
            return;
        }

        // A chunk was lost if the follower has received an append that followed it.
        let is_chunk_lost = round >= refill.chunk_round;
        if refill.transfer.is_none() || is_chunk_lost {
            refill.transfer.get_or_insert((snapshot, 0));
            progress.backlog.on_sent(snapshot.size_bytes.min(S::CHUNK as u64));
            leader.chunk_reads_due.insert(from);
            leader.may_pace.as_mut().fill(true);
        }
        progress.append_due = true;
        self.peers_due.insert(from);
    }

    /// Runs with each heartbeat of a leader. Drops the snapshot requests that followers have not repeated,
    /// and transfers the leadership if the leader has lost the state of its own application.
    pub(super) fn check_refills(&mut self) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        for progress in leader.progress.iter_mut() {
            // During a catch-up, silence does not end a refill. Only a heartbeat reply without a request
            // does.
            let may_expire = !progress.catch_up.is_active();
            if may_expire {
                progress.expire_refill(self.now);
            }
        }

        if self.lacks_state() {
            self.hand_over_without_state();
        }
    }

    /// Gives up the leadership, because this leader has lost the state of its application. The leader tries a
    /// transfer, and steps down if its log is too full for one and a successor has the whole log.
    fn hand_over_without_state(&mut self) {
        self.resign(self.now);

        let RoleState::Leader(leader) = &self.state else { return };
        let last = self.log.last().index;
        let has_whole_log =
            |peer: usize| leader.progress.get(peer).is_some_and(|progress| progress.matched == last);
        let has_ready_successor = self.successors().iter().any(has_whole_log);
        // A leadership transfer needs space for an empty entry. A leader that applies nothing cannot compact
        // its log, and would never get that space.
        if has_ready_successor && !self.has_space_for_noop() {
            self.become_follower(self.term, None);
        }
    }
}
