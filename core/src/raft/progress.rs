//! The leader's view of a follower.

use super::Raft;
use super::message::Round;
use super::refill::Refill;
use super::retention::CatchUp;
use super::role::RoleState;
use super::stall::Backlog;
use crate::{Command, Index, NodeId, SnapshotId, Space};
use core::time::Duration;

/// A follower, as its leader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FollowerStatus {
    /// ID of the follower.
    pub id: NodeId,
    /// Its log is durable and matches the leader's up to here.
    pub matched: Index,
    /// The snapshot that it receives, and the number of bytes that are durable there.
    pub snapshot: Option<(SnapshotId, u64)>,
    /// The latest heartbeat round that it answered. Reads start such rounds.
    pub round: Round,
    /// The time that it took to answer the latest heartbeat.
    pub round_trip: Option<Duration>,
}

/// The progress of a follower's log.
#[derive(Debug)]
pub(super) struct Progress {
    /// The follower's log is durable and matches the leader's up to here. Never decreases within a term.
    pub(super) matched: Index,
    /// The leader's heartbeat round when `matched` last advanced.
    pub(super) matched_round: Round,
    /// Index of the next entry to send.
    pub(super) next: Index,
    pub(super) state: ProgressState,
    /// The latest heartbeat round that the follower answered.
    pub(super) acknowledged_round: Round,
    /// The round in which the latest probe or snapshot chunk was sent.
    pub(super) probe_round: Round,
    /// The time that the latest heartbeat took; 0 if it is unknown.
    pub(super) round_trip_micros: u32,
    /// The duration of a sync, as the follower last reported it.
    pub(super) sync_micros: u32,
    pub(super) backlog: Backlog,
    /// The latest commit index that was sent.
    pub(super) sent_commit: Index,
    /// The follower waits for the entries up to here, so their commit does not wait for the next append.
    pub(super) awaited: Index,
    pub(super) heartbeat_due: bool,
    /// An append is due, even without entries. It requests a reply.
    pub(super) append_due: bool,
    /// The follower has lost entries that it had acknowledged.
    pub(super) has_lost_entries: bool,
    pub(super) catch_up: CatchUp,
    /// The read index that the follower requested.
    pub(super) pending_read: Option<FollowerRead>,
    /// The follower has lost the state of its application.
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
    /// The heartbeat round that confirms it, once that has started.
    pub(super) round: Option<Round>,
    /// A quorum has confirmed it, so the reply can be sent.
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
            // The first entry of a leader commits those of its predecessors, which have waited for an
            // election.
            awaited: last.next(),
            heartbeat_due: true,
            append_due: true,
            has_lost_entries: false,
            catch_up: CatchUp::NONE,
            pending_read: None,
            refill: None,
        }
    }

    /// Processes an acknowledgement of all entries up to `matched`, which arrives in this round of the
    /// leader. Returns whether `matched` advanced.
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
            ProgressState::Replicate | ProgressState::Snapshot { .. } => {}
        }
        let advanced = matched > self.matched;
        if advanced {
            self.matched_round = round;
            // Rule raft.stall.progress: A follower that acknowledges entries counts, however far it is
            // behind.
            self.backlog.heartbeats = 0;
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

    /// Sends all unacknowledged entries again (go-back-N), if the log after `base` has them. To ask first
    /// takes two more messages, which a lossy channel loses as often.
    pub(super) fn assume_loss(&mut self, base: Index) {
        match &mut self.state {
            // The current chunk is sent again anyway.
            ProgressState::Snapshot { .. } => self.append_due = false,
            _ if self.matched < base || self.matched == Index::default() => {}
            ProgressState::Probe { sent } => (*sent, self.next) = (false, self.matched.next()),
            ProgressState::Replicate => self.next = self.matched.next(),
        }
    }

    /// The follower has not replied for an election timeout. Until it answers a heartbeat, it receives
    /// nothing else.
    pub(super) fn on_silence(&mut self) {
        self.backlog.heartbeats = 0;
        if matches!(self.state, ProgressState::Replicate) {
            self.state = ProgressState::Probe { sent: true };
            self.next = self.matched.next();
        }
    }

    /// Returns true if the follower waits for an entry whose commit it has not been sent.
    pub(super) fn awaits_commit(&self) -> bool {
        self.sent_commit < self.awaited
    }

    /// Returns true if an append after `prev` may still be in flight. If not, its rejection is a delayed
    /// message.
    pub(super) fn is_in_flight(&self, prev: Index) -> bool {
        self.matched < prev && prev < self.next
    }
}

impl<C: Command, S: Space> Raft<C, S> {
    /// The followers of this node, if it is the leader.
    pub fn followers(&self) -> impl Iterator<Item = FollowerStatus> {
        let progress = match &self.state {
            RoleState::Leader(leader) => Some(leader.progress.iter()),
            RoleState::Follower(_) | RoleState::Candidate(_) => None,
        };
        let peers = self.members.iter().zip(progress.into_iter().flatten());
        let others = peers.filter(|(member, _)| member.id != self.config.id && member.role.is_member());
        others.map(|(member, progress)| FollowerStatus {
            id: member.id,
            matched: progress.matched,
            snapshot: progress.transfer::<S>(),
            round: progress.acknowledged_round,
            round_trip: (progress.round_trip_micros > 0)
                .then(|| Duration::from_micros(progress.round_trip_micros.into())),
        })
    }
}
