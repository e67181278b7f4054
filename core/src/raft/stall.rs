//! Stalls: why a node cannot commit, and when a leader steps down for that reason.
//!
//! A leader needs its own disk, and a quorum of voters that store its entries. It steps down when it has
//! waited too long for either. The cause does not matter: a partition, a link that drops large frames and a
//! hung disk all look the same. Only the time limit depends on what the leader is waiting for:
//!
//! - any reply from a follower: one election timeout (thesis 6.2);
//! - the next acknowledgement from a follower that lacks entries: eight election timeouts, plus an allowance
//!   for slow disks and a narrow link;
//! - the leader's own disk, if it is much slower than the disks of a quorum: two election timeouts.
//!
//! A leader that is elected again doubles its wait for acknowledgements if its entries arrive late. If they
//! never arrive, waiting longer would only keep the followers from electing another leader. Without
//! [`Space::ADAPTIVE_TIMING`] the wait always doubles, because a radio sends no entry of a former leader.
//!
//! The waits are counted in heartbeats, so time in which the node is paused does not count.
//! Safety does not depend on any of this.

use super::progress::Progress;
use super::role::{Follower, RoleState};
use super::timing::is_much_slower;
use super::{Content, Raft, SnapshotState};
use crate::machine::group::Stall;
use crate::machine::quorum::NodeSet;
use crate::{Command, Index, Space, time};

/// A leader waits this many minimum election timeouts for an acknowledgement, plus the follower's own
/// timeout.
const ACKNOWLEDGEMENT_TIMEOUTS: u64 = 7;

/// The time allowed for each byte on a narrow link. It corresponds to 500 kbit/s.
const MICROS_PER_BYTE: u64 = 16;

/// A leader waits this many election timeouts for its disk, if the disks of a quorum are much faster.
const DISK_TIMEOUTS: u64 = 2;

/// After a stall, a former leader postpones its next election by at least this many minimum election
/// timeouts.
const ABSTENTION_TIMEOUTS: u64 = 5;

/// Each repeated stall doubles the wait for an acknowledgement, at most this many times.
const MAX_DOUBLINGS: u8 = 6;

/// A node whose entries did not reach a quorum refuses leadership transfers for this many minimum election
/// timeouts.
const REFUSAL_TIMEOUTS: u64 = 100;

/// The entries that a follower has yet to acknowledge.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Backlog {
    /// Heartbeats since the follower last made progress.
    pub(super) heartbeats: u32,
    /// The size of the largest message since the follower last had all entries.
    pub(super) largest_bytes: u32,
    /// The duration of the follower's syncs, when it last made progress.
    pub(super) sync_micros: u32,
}

impl Backlog {
    pub(super) fn on_sent(&mut self, bytes: u64) {
        self.largest_bytes = self.largest_bytes.max(u32::try_from(bytes).unwrap_or(u32::MAX));
    }
}

/// What a node remembers of the stalls that it had as leader.
#[derive(Debug, Default)]
pub(super) struct Stalls {
    /// How long the leader has waited for its disk since that disk became much slower than those of a quorum.
    disk_lag_micros: u64,
    /// The leader has tried to transfer its leadership because of its disk.
    has_tried_transfer: bool,
    /// The commit index at the last stall, and the number of stalls at that index.
    commit: Index,
    count: u8,
    /// The voters that were silent at each of these stalls.
    absent: NodeSet,
    /// Since the last stall, entries have been answered after the end of their term.
    pub(super) has_late_reply: bool,
}

impl Stalls {
    pub(super) const fn on_disk_recovered(&mut self) {
        self.disk_lag_micros = 0;
        self.has_tried_transfer = false;
    }

    /// The number of stalls since the commit index last advanced.
    const fn count_at(&self, commit: Index) -> u8 {
        if self.commit.get() == commit.get() { self.count } else { 0 }
    }
}

impl<C: Command, S: Space, A: SnapshotState> Raft<C, S, A> {
    /// The reason why this node cannot commit commands, as far as it knows.
    ///
    /// A write, an acknowledgement or an entry counts as overdue after seven times
    /// [`election_timeout`](super::Config::election_timeout). A follower does not know whether its leader can
    /// commit. However, a leader that cannot commit steps down after a short time.
    pub fn stall(&self) -> Option<Stall> {
        let limit_micros = self.shortest_timeouts_micros(ACKNOWLEDGEMENT_TIMEOUTS);
        if self.is_removed() {
            Some(Stall::Removed)
        } else if u64::from(self.timing.pending_micros(self.now)) >= limit_micros {
            Some(Stall::Disk)
        } else if self.leader().is_none() {
            Some(Stall::NoLeader)
        } else if self.leader_first_index().is_some() && !self.has_working_quorum(&|_| limit_micros) {
            Some(Stall::NoQuorum)
        } else if let RoleState::Follower(Follower { lag: Some((commit, since)), .. }) = self.state {
            let is_overdue = commit == self.commit_index && self.now >= since.after_micros(limit_micros);
            is_overdue.then_some(Stall::NoEntries)
        } else {
            None
        }
    }

    /// Counts one more heartbeat for each follower that lacks entries, and resets the count of the other
    /// followers. Also counts the leader's wait for its own disk.
    pub(super) fn count_waits(&mut self) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        let last_index = self.log.last().index;
        for progress in leader.progress.iter_mut() {
            let heartbeats = progress.backlog.heartbeats.saturating_add(1);
            progress.backlog.heartbeats = if progress.matched < last_index { heartbeats } else { 0 };
        }

        if S::ADAPTIVE_TIMING {
            self.count_disk_wait();
        }
    }

    /// Adds one heartbeat interval to the time for which this leader has waited for its disk, if that disk is
    /// much slower than those of a quorum. Also starts writes that measure the disks.
    fn count_disk_wait(&mut self) {
        let RoleState::Leader(leader) = &self.state else { return };
        let is_disk_slow = self.quorum.is_met(self.faster_disks());
        let last_index = self.log.last().index;
        let has_silent_voter = !self.other_voters().difference(leader.active_peers()).is_empty();

        if !is_disk_slow {
            self.stalls.on_disk_recovered();
        } else if self.timing.is_writing() {
            // The followers' measurements may be old, and their disks may be just as slow by now. An empty
            // entry measures them again.
            if self.stalls.disk_lag_micros == 0
                && self.log.durable() == last_index
                && self.has_space_for_noop()
            {
                self.append_entry(Content::Noop);
            }
            self.stalls.disk_lag_micros += self.config.heartbeat_interval_micros();
        }

        // With a voter missing, the next commit may need the leader's own disk.
        if has_silent_voter && self.config.saves_idle_commit && self.timing.is_disk_idle(self.now) {
            self.probe_disk();
        }
    }

    /// Writes a small record unless a write is pending. This reveals a hung disk even if there are no new
    /// entries.
    pub(crate) fn probe_disk(&mut self) {
        if self.ledger.is_durable(self.ledger.epoch()) {
            self.stage_hard_state();
        }
    }

    /// Steps down if this leader cannot commit. Its heartbeats would otherwise keep the followers from
    /// electing another leader, and clients would keep waiting for it.
    pub(super) fn step_down_if_stalled(&mut self) {
        let RoleState::Leader(leader) = &self.state else { return };
        let timeout_micros = self.timeout_micros_for(self.timing.round_trip_micros, 0);
        let is_disk_working =
            !S::ADAPTIVE_TIMING || self.stalls.disk_lag_micros < timeout_micros.saturating_mul(DISK_TIMEOUTS);
        // Rule raft.leader.quorum: A leader does not continue without a quorum that stores its entries
        // (thesis 6.2).
        let has_working_quorum =
            !self.config.check_quorum || self.has_working_quorum(&|peer| self.max_wait_micros(peer));
        if is_disk_working && has_working_quorum {
            return;
        }
        let silent_voters = leader.silent_voters();
        let is_quorum_reachable = self.quorum.is_met(self.quorum.all_voters().difference(silent_voters));

        // If only the disk has failed, a transfer spares the followers their election timeout.
        if S::LEADERSHIP_TRANSFER && has_working_quorum && !self.stalls.has_tried_transfer {
            self.stalls.has_tried_transfer = true;
            self.transfer_to_any(self.now, self.faster_disks());
        }
        if has_working_quorum && self.is_transferring() {
            return;
        }

        let voters_timeout_micros = self.longest_voter_timeout_micros();
        self.become_follower(self.term, None);
        if !is_quorum_reachable {
            return;
        }

        self.count_stall(silent_voters);
        self.abstain(voters_timeout_micros);
        // The next leader might transfer the leadership back. It can detect a slow disk from the heartbeat
        // replies, but not a link that drops entries. So this node refuses to take over for a while.
        if S::LEADERSHIP_TRANSFER && !has_working_quorum {
            self.resigned_until = self.now.after_micros(self.shortest_timeouts_micros(REFUSAL_TIMEOUTS));
        }
    }

    fn count_stall(&mut self, silent: NodeSet) {
        let stalls = &mut self.stalls;
        let earlier_stalls = stalls.count_at(self.commit_index);
        if S::ADAPTIVE_TIMING {
            stalls.absent = if earlier_stalls == 0 { silent } else { stalls.absent.intersection(silent) };
            stalls.has_late_reply = false;
        }
        stalls.count = MAX_DOUBLINGS.min(earlier_stalls + 1);
        stalls.commit = self.commit_index;
    }

    /// Lets the other voters campaign first. A leader that has stalled has the longest log, and would
    /// otherwise often win again. The others start after one and a half of their timeouts on average.
    ///
    /// The delay does not grow with repeated stalls: if only this node can win, the group has no leader for
    /// that time, even after the fault has ended.
    fn abstain(&mut self, voters_timeout_micros: u64) {
        let margin_micros = self.shortest_timeouts_micros(ABSTENTION_TIMEOUTS);
        self.election_timer.postponed_at =
            self.now.after_micros(margin_micros).after_micros(voters_timeout_micros / 2);
        self.election_timer.timeout_micros = voters_timeout_micros;
    }

    /// On a leader, the longest election timeout among the voters that answer.
    fn longest_voter_timeout_micros(&self) -> u64 {
        let own_micros = self.timing.timeout_micros;
        let RoleState::Leader(leader) = &self.state else { return own_micros };
        if !S::ADAPTIVE_TIMING {
            return own_micros;
        }

        let answering = self.other_voters().difference(leader.silent_voters());
        let followers = answering.iter().filter_map(|peer| leader.progress.get(peer));
        followers.map(|progress| self.follower_timeout_micros(progress)).fold(own_micros, u64::max)
    }

    /// The election timeout of a follower, as far as its leader knows.
    ///
    /// Only a completed sync counts. With the age of a pending one, a hung disk would extend its own
    /// deadline, and then delay the election that ends the outage.
    fn follower_timeout_micros(&self, progress: &Progress) -> u64 {
        self.timeout_micros_for(progress.round_trip_micros, progress.backlog.sync_micros)
    }

    /// Returns true if a quorum answers this leader, and acknowledges entries in time. `max_wait_micros`
    /// returns the time limit for a peer.
    fn has_working_quorum(&self, max_wait_micros: &dyn Fn(usize) -> u64) -> bool {
        let RoleState::Leader(leader) = &self.state else { return false };

        let mut working = self.quorum.all_voters().difference(leader.silent_voters());
        for (peer, progress) in leader.progress.iter().enumerate().filter(|(peer, _)| *peer != self.me) {
            let heartbeats = u64::from(progress.backlog.heartbeats);
            let waited_micros = heartbeats.saturating_mul(self.config.heartbeat_interval_micros());
            // A follower that answers heartbeats but stores no entries does not count.
            if waited_micros >= max_wait_micros(peer) {
                working.remove(peer);
            }
        }
        self.quorum.is_met(working)
    }

    /// The time for which this leader waits for the next acknowledgement of a follower.
    fn max_wait_micros(&self, peer: usize) -> u64 {
        let micros = if S::ADAPTIVE_TIMING {
            self.shortest_timeouts_micros(ACKNOWLEDGEMENT_TIMEOUTS)
                .saturating_add(self.allowance_micros(peer))
        } else {
            self.shortest_timeouts_micros(ACKNOWLEDGEMENT_TIMEOUTS + 1)
        };
        if S::ADAPTIVE_TIMING && (!self.stalls.has_late_reply || self.has_absent_voter_returned()) {
            return micros;
        }

        // The wait doubles with each stall since the last commit. Otherwise no leader would ever commit on a
        // network for which the limit is too short.
        micros.saturating_mul(1 << self.stalls.count_at(self.commit_index))
    }

    /// A voter that missed the earlier stalls may now complete a majority without this leader.
    fn has_absent_voter_returned(&self) -> bool {
        let RoleState::Leader(leader) = &self.state else { return false };
        !self.stalls.absent.intersection(leader.active_peers()).is_empty()
    }

    /// The part of the wait for a follower that depends on its link and on the disks.
    fn allowance_micros(&self, peer: usize) -> u64 {
        let RoleState::Leader(leader) = &self.state else { return 0 };
        let Some(progress) = leader.progress.get(peer) else { return 0 };

        let transmission_micros = u64::from(progress.backlog.largest_bytes) * MICROS_PER_BYTE;
        // The leader waits for disks that are as slow as its own, however long that takes.
        let syncs_micros = 2 * u64::from(self.sync_micros());
        self.follower_timeout_micros(progress).saturating_add(transmission_micros + syncs_micros)
    }

    /// The other voters whose disks are much faster than this leader's.
    fn faster_disks(&self) -> NodeSet {
        let RoleState::Leader(leader) = &self.state else { return NodeSet::EMPTY };
        let own_sync_micros = self.sync_micros();

        let mut faster_voters = self.other_voters();
        for (peer, progress) in leader.progress.iter().enumerate() {
            // A silent voter counts as having a fast disk, since it may seem silent only because the leader's
            // own disk hangs.
            let is_silent = leader.silent_voters().contains(peer);
            let sync_micros = if is_silent { 0 } else { progress.sync_micros };
            // A leader does not hand over to disks that are as slow as its own.
            if !is_much_slower(own_sync_micros, sync_micros) {
                faster_voters.remove(peer);
            }
        }
        faster_voters
    }

    fn shortest_timeouts_micros(&self, count: u64) -> u64 {
        time::duration_to_micros(self.config.election_timeout).saturating_mul(count)
    }
}
