//! Linearizable reads on any node, by read index (Raft 8, thesis 6.4).
//!
//! The leader notes its commit index as the *read index*, and starts a round of heartbeats. A quorum of
//! replies proves that no later leader existed when the read was requested. The read index therefore covers
//! all writes that had completed by then. A follower requests the read index from its leader. A leader with a
//! lease needs no round.
//!
//! Reads are numbered, and are confirmed in order. While one batch is in flight, new reads join the next
//! batch, so any number of reads needs constant memory.
//!
//! The first round in each heartbeat interval goes to all peers. The voters that confirm it become the *read
//! quorum*, and later rounds ask only them. If they do not answer within a few round trips, the leader asks
//! all peers again. So frequent reads need few messages, and rare reads need no timer. Safety does not depend
//! on which peers are asked, because only their replies count.

use super::commit::NEVER;
use super::message::Round;
use super::output::{MessagePlan, ReadTicket};
use super::progress::FollowerRead;
use super::role::{Follower, Leader, RoleState};
use super::{Raft, SnapshotState};
use crate::machine::quorum::NodeSet;
use crate::{Command, Index, Instant, Space};
use core::marker::PhantomData;

/// A leader waits for its read quorum for this many round trips, and at least for this time. A shorter timer
/// would often wake a busy leader in vain.
const QUORUM_WAIT_ROUND_TRIPS: u64 = 3;
const MIN_QUORUM_WAIT_MICROS: u64 = 4_000;

/// The reads that were requested on this node.
#[derive(Debug)]
pub(super) struct Reads<S> {
    last_requested: u64,
    in_flight: Option<ReadBatch>,
    confirmed: ConfirmedReads,
    last_reported: u64,
    space: PhantomData<S>,
}

/// The reads up to `through` may be answered once the state includes the entry at `index`.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReadIndex {
    pub(super) through: ReadTicket,
    index: Index,
}

/// Reads that have their read index, and wait for the state to reach it.
#[derive(Debug, Default)]
pub(crate) struct ConfirmedReads {
    /// The read index for which the oldest reads wait.
    awaited: ReadIndex,
    /// The index of a later read covers all writes that an earlier one has to see.
    latest: ReadIndex,
}

impl ConfirmedReads {
    pub(crate) const fn push(&mut self, latest: ReadIndex) {
        self.latest = latest;
    }

    /// Returns the read index of the `oldest` unanswered read, if a state at `applied` may answer that read.
    pub(crate) fn poll(&mut self, oldest: ReadTicket, applied: Index) -> Option<ReadIndex> {
        if oldest > self.latest.through {
            return None;
        }

        // Under a steady load of reads and writes, the latest read index may always be ahead of the state. A
        // read that waited for that index would starve.
        // Rule read.steady: Later reads do not raise the index for which a read waits.
        if oldest > self.awaited.through {
            self.awaited = self.latest;
        }
        // Rule read.applied: A read is answered only after the state reaches its read index.
        if self.awaited.index > applied {
            return None;
        }
        Some(self.awaited)
    }
}

/// A batch of reads in flight: all unconfirmed ones up to `through`.
#[derive(Debug)]
struct ReadBatch {
    through: u64,
    /// On a leader: the read index, and the heartbeat round that confirms it.
    leader_round: Option<(Index, Round)>,
    /// On a follower: whether to send a request to the leader.
    request_due: bool,
}

impl<S: Space> Reads<S> {
    /// Numbers the reads from a start that depends on the incarnation. A delayed reply from before a restart
    /// then cannot confirm a new read.
    pub(super) fn new(incarnation: u64) -> Self {
        // Halving the start leaves 2⁶³ numbers before an overflow.
        let last_requested = if S::READS { incarnation >> 1 } else { 0 };
        let latest = ReadIndex { through: ReadTicket(last_requested), index: Index::new(0) };
        Self {
            last_requested,
            in_flight: None,
            confirmed: ConfirmedReads { awaited: ReadIndex::default(), latest },
            last_reported: last_requested,
            space: PhantomData,
        }
    }

    /// Returns true if any read waits for its read index.
    pub(super) const fn has_unconfirmed(&self) -> bool {
        S::READS && self.last_requested > self.confirmed.latest.through.0
    }

    /// Cancels the batch in flight after a change of role. Its reads join the next batch.
    pub(super) fn abort_batch(&mut self) {
        self.in_flight = None;
    }

    pub(super) fn retry(&mut self) {
        if S::READS
            && let Some(batch) = &mut self.in_flight
        {
            batch.request_due = true;
        }
    }

    /// On a follower, returns the `ReadIndex` request for the batch in flight, if that request is due. If no
    /// batch is in flight, the unconfirmed reads first become one.
    pub(super) fn plan_read_index(&mut self) -> Option<MessagePlan> {
        if !S::READS {
            return None;
        }

        if self.in_flight.is_none() && self.has_unconfirmed() {
            self.in_flight =
                Some(ReadBatch { through: self.last_requested, leader_round: None, request_due: true });
        }

        let batch = self.in_flight.as_mut().filter(|batch| batch.request_due)?;
        batch.request_due = false;
        Some(MessagePlan::ReadIndex { id: batch.through })
    }

    /// Marks all reads up to `through` as confirmed with the read index `index`, and ends the batch in
    /// flight.
    fn confirm(&mut self, through: u64, index: Index) {
        self.in_flight = None;
        self.confirmed.push(ReadIndex { through: ReadTicket(through), index });
    }

    /// Returns the next reads that a state at `applied` may answer.
    pub(super) fn take_readable(&mut self, applied: Index) -> Option<ReadIndex> {
        if !S::READS {
            return None;
        }

        let readable = self.confirmed.poll(ReadTicket(self.last_reported + 1), applied)?;
        self.last_reported = readable.through.0;
        Some(readable)
    }
}

impl<S: Space> Leader<S> {
    /// Stops the timer of the latest round. If that round went to all peers, the voters that have answered it
    /// become the read quorum.
    fn on_round_confirmed(&mut self, me: usize, voters: NodeSet) {
        let has_asked_all = self.ask_all_at == NEVER;
        self.ask_all_at = NEVER;
        if !has_asked_all {
            return;
        }

        self.read_quorum = voters;
        for (peer, progress) in self.progress.iter().enumerate() {
            if peer != me && progress.acknowledged_round < self.round {
                self.read_quorum.remove(peer);
            }
        }
    }
}

impl<C: Command, S: Space, A: SnapshotState> Raft<C, S, A> {
    /// Requests a read index. [`Event::Readable`](super::Event::Readable) reports this read and all earlier
    /// ones. There is no such event while the cluster has no leader, and none without [`Space::READS`].
    pub fn request_read_index(&mut self, now: Instant) -> ReadTicket {
        self.advance_clock(now);
        let is_first_unconfirmed_read = !self.reads.has_unconfirmed();
        self.reads.last_requested += 1;

        let has_lease = self.has_lease();
        match &mut self.state {
            RoleState::Leader(leader) if has_lease => {
                self.reads.confirm(self.reads.last_requested, leader.read_index(self.commit_index));
            }
            RoleState::Leader(leader) => leader.round_due |= self.reads.in_flight.is_none(),
            RoleState::Follower(Follower { leader: Some(leader), .. }) => self.peers_due.insert(*leader),
            RoleState::Follower(_) | RoleState::Candidate(_) => {}
        }

        // Start the timer that repeats the request.
        if is_first_unconfirmed_read && !matches!(self.state, RoleState::Leader(_)) {
            self.heartbeat_at = self.now.after_micros(self.config.heartbeat_interval_micros());
        }
        ReadTicket(self.reads.last_requested)
    }

    /// On a leader, handles a follower's request for a read index. With a lease, the reply is due at once.
    /// Without a lease, the reply waits for a round of heartbeats.
    pub(super) fn on_read_index(&mut self, from: usize, id: u64) {
        let has_lease = self.has_lease();
        let RoleState::Leader(leader) = &mut self.state else { return };
        let index = leader.read_index(self.commit_index);
        let Some(progress) = leader.progress.get_mut(from) else { return };
        // The follower has repeated a request that still waits for its heartbeat round.
        if progress.pending_read.is_some_and(|read| read.id == id && !read.confirmed) {
            return;
        }

        progress.pending_read = Some(FollowerRead { id, index, round: None, confirmed: has_lease });
        if has_lease {
            self.peers_due.insert(from);
        } else {
            leader.round_due = true;
        }
        // A follower that reads learns at once that its read index is committed.
        progress.awaited = progress.awaited.max(index);
    }

    /// On a follower, confirms the batch of reads in flight with the read index that the leader has sent.
    pub(super) fn on_read_index_reply(&mut self, from: usize, id: u64, index: Index) {
        let is_from_leader =
            matches!(&self.state, RoleState::Follower(follower) if follower.leader == Some(from));
        let is_for_batch = self.reads.in_flight.as_ref().is_some_and(|batch| batch.through == id);
        if !is_from_leader || !is_for_batch {
            return;
        }

        self.reads.confirm(id, index);
        if self.reads.has_unconfirmed() {
            self.peers_due.insert(from);
        }
    }

    /// Starts a heartbeat round if reads wait for one. All reads since the last `poll` share it.
    pub(super) fn start_heartbeat_round(&mut self) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        if !leader.round_due {
            return;
        }

        leader.round_due = false;
        // Replies to an earlier round may have been sent before another leader was elected and committed a
        // write.
        // Rule raft.read.round: A read waits for a round of heartbeats that starts after it (Raft 8).
        leader.round = Round(leader.round.0 + 1);
        let round = leader.round;

        if self.reads.in_flight.is_none() && self.reads.has_unconfirmed() {
            let index = leader.read_index(self.commit_index);
            self.reads.in_flight = Some(ReadBatch {
                through: self.reads.last_requested,
                leader_round: Some((index, round)),
                request_due: false,
            });
        }

        self.schedule_round_heartbeats();
        self.confirm_reads();
    }

    /// Schedules the heartbeats of a new round, and adds the waiting reads of followers to that round.
    fn schedule_round_heartbeats(&mut self) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        let asks_all = !S::READS || !self.quorum.is_met(leader.read_quorum);

        let mut round_trip_micros = 0;
        for (peer, progress) in leader.progress.iter_mut().enumerate() {
            if asks_all || leader.read_quorum.contains(peer) {
                progress.heartbeat_due = true;
                round_trip_micros = round_trip_micros.max(progress.round_trip_micros);
            }
            if S::READS
                && let Some(FollowerRead { round: round @ None, .. }) = &mut progress.pending_read
            {
                *round = Some(leader.round);
                // A follower that reads needs the commit index, which the heartbeat carries.
                progress.heartbeat_due = true;
            }
        }

        let wait_micros = MIN_QUORUM_WAIT_MICROS.max(QUORUM_WAIT_ROUND_TRIPS * u64::from(round_trip_micros));
        leader.ask_all_at =
            if asks_all { NEVER } else { leader.ask_all_at.min(self.now.after_micros(wait_micros)) };
        self.peers_due = self.other_peers();
    }

    /// Asks all peers if the read quorum has not answered in time. The replies to that new round confirm the
    /// reads of earlier rounds too.
    pub(super) fn ask_all_if_due(&mut self) {
        if S::READS
            && let RoleState::Leader(leader) = &mut self.state
            && self.now >= leader.ask_all_at
        {
            // A read waits only a few round trips for a follower that has failed.
            leader.ask_all();
        }
    }

    /// On a leader, records that a follower has answered a heartbeat round, and confirms the reads that now
    /// have a quorum.
    pub(super) fn on_round_reply(&mut self, from: usize, round: Round) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        let Some(progress) = leader.progress.get_mut(from) else { return };
        if round > progress.acknowledged_round && round <= leader.round {
            progress.acknowledged_round = round;
            self.confirm_reads();
        }
    }

    /// Confirms the reads whose heartbeat round a quorum has answered.
    pub(super) fn confirm_reads(&mut self) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        let has_follower_reads =
            leader.progress.iter().any(|progress| progress.pending_read.is_some_and(|read| !read.confirmed));
        if !S::READS || (!has_follower_reads && self.reads.in_flight.is_none()) {
            return;
        }
        // Until the leader's first entry is committed, that entry is the read index. If this leader failed,
        // the next leader's log might never reach that index, and the read would wait forever.
        // Rule raft.read.committed: Only a committed entry is confirmed as a read index.
        if self.commit_index < leader.first_index {
            return;
        }

        // A leader that was paused or partitioned may have been replaced without knowing it.
        // Rule raft.read.quorum: A read waits until a quorum confirms the leader (Raft 8).
        let confirmed_round = self.quorum.highest_agreed(|peer| {
            if peer == self.me {
                Some(leader.round)
            } else {
                leader.progress.get(peer).map(|progress| progress.acknowledged_round)
            }
        });
        let Some(confirmed_round) = confirmed_round else { return };

        if confirmed_round == leader.round {
            leader.on_round_confirmed(self.me, self.quorum.all_voters());
        }

        // The reads of followers.
        for (peer, progress) in leader.progress.iter_mut().enumerate() {
            if let Some(read) = &mut progress.pending_read
                && read.round.is_some_and(|round| round <= confirmed_round)
            {
                read.confirmed = true;
                self.peers_due.insert(peer);
            }
        }

        // The leader's own reads.
        if let Some(ReadBatch { through, leader_round: Some((index, round)), .. }) = self.reads.in_flight
            && round <= confirmed_round
        {
            self.reads.confirm(through, index);
            leader.round_due |= self.reads.has_unconfirmed();
        }
    }

    /// The reply to a follower's request for a read index, once a quorum or the lease has confirmed the read.
    pub(super) fn plan_read_index_reply(&mut self, to: usize) -> Option<MessagePlan> {
        if !S::READS {
            return None;
        }

        let RoleState::Leader(leader) = &mut self.state else { return None };
        let progress = leader.progress.get_mut(to)?;
        let FollowerRead { id, index, .. } = progress.pending_read.take_if(|read| read.confirmed)?;
        Some(MessagePlan::ReadIndexReply { id, index })
    }
}
