//! The leader's view of a follower.

use super::message::Round;
use super::pacing::Pace;
use super::refill::Refill;
use super::retention::CatchUp;
use super::role::RoleState;
use super::stall::Backlog;
use super::{Raft, SnapshotState};
use crate::{Command, Index, NodeId, SnapshotId, Space};
use core::time::Duration;

/// A follower, as its leader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct FollowerStatus {
    /// ID of the follower.
    pub id: NodeId,
    /// The follower's log is durable and matches the leader's up to this index.
    pub matched: Index,
    /// The snapshot that the follower is receiving, and the number of bytes that it has made durable.
    pub snapshot: Option<(SnapshotId, u64)>,
    /// The latest heartbeat round that the follower has answered. Reads start such rounds.
    pub round: Round,
    /// The round trip of the latest answered heartbeat.
    pub round_trip: Option<Duration>,
    /// The log keeps overtaking the snapshot transfer to this follower, even at the minimum rate of commands.
    /// Enlarge the log or the chunks, repair the follower's link or disk, or remove the follower.
    pub is_too_slow: bool,
}

/// The progress of a follower's log.
#[derive(Debug)]
pub(super) struct Progress {
    /// The paper's `matchIndex`: the follower's log is durable and matches the leader's up to here. It never
    /// decreases within a term.
    pub(super) matched: Index,
    /// The leader's heartbeat round when `matched` last advanced.
    pub(super) matched_round: Round,
    /// The paper's `nextIndex`: the next entry to send.
    pub(super) next: Index,
    pub(super) state: ProgressState,
    /// The latest heartbeat round that the follower answered.
    pub(super) acknowledged_round: Round,
    /// The round in which the latest probe or snapshot chunk was sent.
    pub(super) probe_round: Round,
    /// The round trip of the latest answered heartbeat, or 0 if there is none.
    pub(super) round_trip_micros: u32,
    /// The duration of a sync, as the follower last reported it.
    pub(super) sync_micros: u32,
    pub(super) backlog: Backlog,
    pub(super) sent_commit: Index,
    /// The follower waits for the entries up to this index to commit, so the leader announces their commit
    /// without delay.
    pub(super) awaited: Index,
    pub(super) heartbeat_due: bool,
    /// An append is due, even without entries. It requests a reply.
    pub(super) append_due: bool,
    /// The follower has lost entries that it had acknowledged.
    pub(super) has_lost_entries: bool,
    pub(super) catch_up: CatchUp,
    pub(super) pace: Pace,
    pub(super) pending_read: Option<FollowerRead>,
    /// Set while the follower asks for a copy of the application's state.
    pub(super) refill: Option<Refill>,
}

/// The way in which the leader sends entries to a follower.
#[derive(Clone, Copy, Debug)]
pub(super) enum ProgressState {
    /// The leader searches for the last matching entry, with one message at a time.
    Probe {
        /// A message is in flight.
        sent: bool,
    },
    /// The leader sends entries without waiting for replies.
    Replicate,
    /// The next entry was compacted. The leader sends its snapshot, one chunk at a time.
    Snapshot {
        snapshot: SnapshotId,
        /// Number of bytes that are durable on the follower.
        received_bytes: u64,
    },
}

/// A follower's request for a read index.
#[derive(Clone, Copy, Debug)]
pub(super) struct FollowerRead {
    pub(super) id: u64,
    pub(super) index: Index,
    /// The heartbeat round that confirms the read. `None` until that round starts.
    pub(super) round: Option<Round>,
    /// A quorum or the lease has confirmed the read, so the reply can be sent.
    pub(super) confirmed: bool,
}

impl Progress {
    pub(super) fn new(last: Index) -> Self {
        Self {
            matched: Index::default(),
            matched_round: Round::default(),
            next: last.next(),
            state: ProgressState::Probe { sent: false },
            acknowledged_round: Round::default(),
            probe_round: Round::default(),
            round_trip_micros: 0,
            sync_micros: 0,
            backlog: Backlog::default(),
            sent_commit: Index::default(),
            // The first entry of a leader commits the entries of earlier terms. Their clients have already
            // waited for an election, so the commit notice is not delayed.
            awaited: last.next(),
            heartbeat_due: true,
            append_due: true,
            has_lost_entries: false,
            catch_up: CatchUp::Inactive,
            pace: Pace::default(),
            pending_read: None,
            refill: None,
        }
    }

    /// Processes an acknowledgement of all entries up to `matched`. `round` is the leader's current round.
    /// Returns whether the match index advanced.
    #[cfg_attr(target_pointer_width = "64", inline(always))]
    pub(super) fn on_matched(&mut self, matched: Index, round: Round) -> bool {
        match self.state {
            // The follower's log matches, but it did not accept the entries: its window is full or its disk
            // is slow. More entries would be rejected too, so the leader keeps probing.
            ProgressState::Probe { .. } if matched <= self.matched && matched.next() < self.next => {}
            ProgressState::Probe { .. } => self.state = ProgressState::Replicate,
            ProgressState::Snapshot { snapshot, .. } if matched >= snapshot.last_included.index => {
                self.state = ProgressState::Replicate
            }
            // The follower has installed an earlier snapshot. That of a single chunk has no other reply.
            ProgressState::Snapshot { .. } if matched > self.matched => self.pace.on_progress(),
            ProgressState::Replicate | ProgressState::Snapshot { .. } => {}
        }

        let advanced = matched > self.matched;
        if advanced {
            self.matched_round = round;
            // A follower that acknowledges new entries counts as working, however far it is behind.
            self.on_stored();
            self.pace.on_entries_stored();
            // The follower has acknowledged everything that was sent, so no large message is in flight.
            if matched.next() >= self.next {
                self.backlog.largest_bytes = 0;
            }
        }

        // Rule raft.acknowledge.matched: A late acknowledgement does not move the matched index back.
        self.matched = self.matched.max(matched);
        // Rule raft.acknowledge.next: A late acknowledgement does not make the leader send entries again.
        self.next = self.next.max(self.matched.next());
        advanced
    }

    /// Restarts the wait for a follower that has stored entries or a chunk.
    pub(super) const fn on_stored(&mut self) {
        self.backlog.heartbeats = 0;
        self.backlog.sync_micros = self.sync_micros;
    }

    /// Schedules all unacknowledged entries again (go-back-N), unless the first of them is compacted. `base`
    /// is the last compacted index, and `first` is the index of the leader's first entry.
    ///
    /// The leader does not first ask whether the entries were lost. The question and its reply would be two
    /// more messages that a lossy channel can drop.
    pub(super) fn assume_loss(&mut self, base: Index, first: Index) {
        match &mut self.state {
            // The current chunk is sent again anyway.
            ProgressState::Snapshot { .. } => self.append_due = false,
            // A new leader serves nobody until its first entry is committed.
            ProgressState::Probe { sent } if self.matched == Index::default() && self.next > first => {
                *sent = false;
                self.next = first;
            }
            // The last matching entry is compacted, or has not been found yet.
            _ if self.matched < base || self.matched == Index::default() => {}
            ProgressState::Probe { sent } => {
                *sent = false;
                self.next = self.matched.next();
            }
            ProgressState::Replicate => self.next = self.matched.next(),
        }
    }

    /// Pauses replication to a follower that has not replied for an election timeout. The follower receives
    /// only heartbeats until it answers one.
    pub(super) fn on_silence(&mut self) {
        self.pace.on_silence();
        self.backlog.heartbeats = 0;
        if matches!(self.state, ProgressState::Replicate) {
            self.state = ProgressState::Probe { sent: true };
            self.next = self.matched.next();
        }
    }

    /// Returns true if the follower waits for a higher commit index than it has been sent.
    pub(super) fn awaits_commit(&self) -> bool {
        self.sent_commit < self.awaited
    }

    /// Returns true if an append that follows the entry `prev` may still be in flight. Otherwise a rejection
    /// of that append is stale.
    pub(super) fn is_in_flight(&self, prev: Index) -> bool {
        self.matched < prev && prev < self.next
    }
}

impl<C: Command, S: Space, A: SnapshotState> Raft<C, S, A> {
    /// The followers of this node, if it is the leader.
    pub fn followers(&self) -> impl Iterator<Item = FollowerStatus> {
        let progress = match &self.state {
            RoleState::Leader(leader) => Some(leader.progress.iter()),
            RoleState::Follower(_) | RoleState::Candidate(_) => None,
        };

        let peers = self.members.iter().zip(progress.into_iter().flatten());
        let followers = peers.filter(|(member, _)| member.id != self.config.id && member.role.is_member());
        followers.map(|(member, progress)| FollowerStatus {
            id: member.id,
            matched: progress.matched,
            snapshot: progress.snapshot_transfer::<S>(),
            round: progress.acknowledged_round,
            round_trip: (progress.round_trip_micros > 0)
                .then(|| Duration::from_micros(progress.round_trip_micros.into())),
            is_too_slow: progress.pace.is_too_slow(),
        })
    }
}
