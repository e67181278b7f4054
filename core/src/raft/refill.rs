//! Refills: a node that has lost the state of its application, and not its log, gets a copy from its leader.
//!
//! The node stays a full member, and applies nothing. It answers each heartbeat with a `RequestSnapshot` too,
//! so each leader learns of the loss, and forgets it when the requests end. The leader sends the chunks
//! beside the entries, since a quorum may need this follower. The follower keeps the entries after the
//! snapshot.
//!
//! A state that differs from that of a majority counts as lost.
//!
//! A leader without the state has no copy to give, so it hands over. All this exists only on the heap.

use super::Raft;
use super::message::Round;
use super::progress::{Progress, ProgressState};
use super::role::{Leader, RoleState};
use super::snapshot::PendingLoad;
use crate::{Command, Instant, Position, SnapshotId, Space};

/// A follower's request for a snapshot, as its leader sees it.
#[derive(Debug, Default)]
pub(super) struct Refill {
    /// The snapshot that the leader sends, and the number of bytes that are durable on the follower.
    pub(super) transfer: Option<(SnapshotId, u64)>,
    /// The round in which the latest chunk was sent.
    chunk_round: Round,
    /// The request ends at this time, unless the follower repeats it.
    expires_at: Instant,
}

impl Progress {
    /// Returns true if the follower has lost its state. A chip has no code for that.
    pub(super) const fn lacks_state<S: Space>(&self) -> bool {
        S::IS_ON_HEAP && self.refill.is_some()
    }

    /// The snapshot that the follower receives for either reason, and the number of its durable bytes.
    pub(super) const fn transfer<S: Space>(&self) -> Option<(SnapshotId, u64)> {
        match (self.state, &self.refill) {
            (ProgressState::Snapshot { snapshot, received_bytes }, _) => Some((snapshot, received_bytes)),
            (_, Some(refill)) if S::IS_ON_HEAP => refill.transfer,
            (ProgressState::Probe { .. } | ProgressState::Replicate, _) => None,
        }
    }

    /// Returns true if the follower may be in the midst of a transfer. That of a silent one may have expired.
    pub(super) const fn awaits_chunks<S: Space>(&self) -> bool {
        !matches!(self.state, ProgressState::Replicate) || self.lacks_state::<S>()
    }

    /// Forgets a request for a snapshot that the follower has not repeated.
    pub(super) fn expire_refill(&mut self, now: Instant) {
        self.refill.take_if(|refill| refill.expires_at <= now);
    }

    /// Ends a transfer. The next one begins with the latest snapshot.
    pub(super) fn end_transfer(&mut self) {
        if matches!(self.state, ProgressState::Snapshot { .. }) {
            self.state = ProgressState::Probe { sent: false };
        }
        self.refill.iter_mut().for_each(|refill| refill.transfer = None);
    }

    /// The [transfer](Self::transfer), to advance it.
    pub(super) fn transfer_mut<S: Space>(&mut self) -> Option<(&mut SnapshotId, &mut u64)> {
        match (&mut self.state, &mut self.refill) {
            (ProgressState::Snapshot { snapshot, received_bytes }, _) => Some((snapshot, received_bytes)),
            (_, Some(Refill { transfer: Some((id, bytes)), .. })) if S::IS_ON_HEAP => Some((id, bytes)),
            (ProgressState::Probe { .. } | ProgressState::Replicate, _) => None,
        }
    }
}

impl<S: Space> Leader<S> {
    /// Starts the round of a chunk. During a refill, the rejections of earlier appends stay valid.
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

impl<C: Command, S: Space> Raft<C, S> {
    /// Delivers no entries after `applied` until a snapshot from a leader has replaced the state.
    #[cfg(feature = "alloc")]
    pub(crate) fn lose_state(&mut self, applied: crate::Index) {
        self.last_applied = applied.max(self.compacted().index);
        match &mut self.pending_load {
            // The node still needs the members in its own snapshot.
            Some(PendingLoad::Stored { lacks_state, .. }) => *lacks_state = true,
            Some(PendingLoad::Requested) | None => self.pending_load = Some(PendingLoad::Requested),
        }
        self.assert_invariants();
    }

    /// Ends the wait for a copy: the application continues with the state that it has.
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
            progress.end_transfer();
        }
    }

    /// Returns true if the application has lost its state, and no copy has arrived yet.
    pub(crate) const fn lacks_state(&self) -> bool {
        use PendingLoad::{Requested, Stored};
        S::IS_ON_HEAP && matches!(self.pending_load, Some(Requested | Stored { lacks_state: true, .. }))
    }

    /// Returns true if this node needs a snapshot of its leader, even if its log has those entries.
    pub(super) fn is_refilled_by(&self, snapshot: SnapshotId) -> bool {
        self.lacks_state()
            // Rule raft.refill.applied: A copy of the state undoes no entry that the node has applied.
            && snapshot.last_included.index >= self.last_applied
            && !self.contradicts_commit(snapshot.last_included)
    }

    /// The round for the next `RequestSnapshot`. The node does not ask for a chunk again while it writes
    /// that.
    pub(super) fn snapshot_request_round(&self) -> Round {
        let is_writing = self.incoming.as_ref().is_some_and(|incoming| !incoming.is_durable(&self.ledger));
        match &self.state {
            RoleState::Follower(follower) if !is_writing => follower.append_round,
            RoleState::Follower(_) | RoleState::Candidate(_) | RoleState::Leader(_) => Round::default(),
        }
    }

    #[cold]
    pub(super) fn on_request_snapshot(&mut self, from: usize, applied: Position, round: Round) {
        let is_in_snapshot = self.members.get(from).is_some_and(|peer| !self.has_joined_in_log(peer));
        let RoleState::Leader(leader) = &mut self.state else { return };
        let Some(progress) = leader.progress.get_mut(from) else { return };
        // Rule raft.refill.commit: An applied entry is committed. The leader may have no other way to learn
        // that, if the logs of its followers are full.
        if self.log.contains(applied) {
            self.commit_index = self.commit_index.max(applied.index);
        }
        let refill = progress.refill.get_or_insert_default();
        refill.expires_at = self.now.after_micros(self.timing.timeout_micros);
        let is_usable = |snapshot: &SnapshotId| snapshot.last_included.index >= applied.index;
        refill.transfer.take_if(|(snapshot, _)| !is_usable(snapshot));
        let latest = self.snapshot.filter(is_usable).filter(|_| !self.withholds_snapshot);
        let Some(snapshot) = refill.transfer.map(|(snapshot, _)| snapshot).or(latest) else {
            // The follower waits for this leader, so a log that runs full meanwhile is no stall.
            progress.backlog.heartbeats = 0;
            self.withholds_snapshot = true;
            return;
        };
        if !is_in_snapshot || matches!(progress.state, ProgressState::Snapshot { .. }) {
            return;
        }
        // Rule raft.refill.repeat: A chunk was lost if the follower has received an append that followed it.
        if refill.transfer.is_none() || round >= refill.chunk_round {
            refill.transfer.get_or_insert((snapshot, 0));
            progress.backlog.on_sent(snapshot.size_bytes.min(S::CHUNK as u64));
            leader.chunk_reads_due.insert(from);
        }
        progress.append_due = true;
        self.peers_due.insert(from);
    }

    /// On a leader's heartbeat: forgets the requests that have ended, and hands over if it lacks the state.
    pub(super) fn check_refills(&mut self) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        // Rule raft.refill.silent: During a fill, only an answer without the request ends that.
        for progress in leader.progress.iter_mut().filter(|progress| !progress.catch_up.is_active()) {
            progress.expire_refill(self.now);
        }
        if !self.lacks_state() {
            return;
        }
        // Rule raft.refill.resign: A leader without the state hands over.
        self.resign(self.now);
        let RoleState::Leader(leader) = &self.state else { return };
        let last = self.log.last().index;
        let has_all = |at: usize| leader.progress.get(at).is_some_and(|peer| peer.matched == last);
        let is_caught_up = self.successors().iter().any(has_all);
        // Rule raft.refill.full: Its log never gets the space that a transfer needs, so it steps down
        // instead.
        if is_caught_up && !self.has_space_for_noop() {
            self.become_follower(self.term, None);
        }
    }
}
