//! Stalls: why a node cannot commit, and the rule by which a leader then steps down.
//!
//! A leader needs its own disk, and a quorum of voters that store its entries. It steps down when it has
//! waited too long for either. The cause does not matter: a partition, a link that loses large frames and a
//! disk that hangs all look the same. What it waits for only sets the time limit:
//!
//! - any reply of a follower: one election timeout (thesis 6.2);
//! - the next acknowledgement of a follower that lacks entries: eight, plus the time that slow disks and a
//!   narrow link may take;
//! - its own disk, if that is much slower than the disks of a quorum: two.
//!
//! The waits are counted in heartbeats, so a pause of the node or a quiescent time does not add to them.
//! Safety does not depend on any of this.

use super::role::{Follower, RoleState};
use super::timing::is_much_slower;
use super::{Content, Raft};
use crate::groups::Stall;
use crate::quorum::NodeSet;
use crate::{Command, Index, Space, time};

/// Shortest election timeouts for which a leader waits for an acknowledgement, besides the follower's own
/// timeout.
const ACKNOWLEDGEMENT_TIMEOUTS: u64 = 7;

/// The time that a byte may take on a narrow link: that of 500 kbit/s.
const MICROS_PER_BYTE: u64 = 16;

/// Election timeouts for which a leader waits for a disk that is much slower than those of a quorum.
const DISK_TIMEOUTS: u64 = 2;

/// Election timeouts that a leader lets pass after a stall, before it stands again.
const ABSTENTIONS: u8 = 3;

/// The number of times that the wait for an acknowledgement and the abstentions double.
const MAX_DOUBLINGS: u8 = 6;

/// Shortest election timeouts in which a node whose entries did not get through refuses to take over.
const REFUSAL_TIMEOUTS: u64 = 100;

/// The entries that a follower has yet to acknowledge.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Backlog {
    /// Heartbeats since its last progress.
    pub(super) heartbeats: u32,
    /// The size of the largest message since it last had all entries.
    pub(super) largest_bytes: u32,
}

impl Backlog {
    pub(super) fn on_sent(&mut self, bytes: u64) {
        self.largest_bytes = self.largest_bytes.max(u32::try_from(bytes).unwrap_or(u32::MAX));
    }
}

/// What a node remembers of the stalls that it had as leader.
#[derive(Debug, Default)]
pub(super) struct Stalls {
    /// The time for which it has waited for its disk, since that became much slower than those of a quorum.
    disk_lag_micros: u64,
    /// It was waiting for such a disk at the last heartbeat.
    pub(super) waits_for_disk: bool,
    /// It has tried to transfer its leadership because of that.
    has_tried_transfer: bool,
    /// Its commit index at the last stall, and the number of stalls at that index.
    commit: Index,
    count: u8,
    /// Election timeouts that it lets pass before it stands again.
    pub(super) abstentions: u8,
}

impl Stalls {
    pub(super) const fn on_disk_recovered(&mut self) {
        (self.disk_lag_micros, self.has_tried_transfer) = (0, false);
    }

    /// The number of stalls since the commit index last advanced.
    const fn count_at(&self, commit: Index) -> u8 {
        if self.commit.get() == commit.get() { self.count } else { 0 }
    }
}

impl<C: Command, S: Space> Raft<C, S> {
    /// The reason why this node cannot commit commands, as far as it knows.
    ///
    /// A write, an acknowledgement or an entry counts as overdue after seven times
    /// [`election_timeout`](super::Config::election_timeout). A follower does not know whether its leader can
    /// commit, but a leader that cannot soon steps down.
    pub fn stall(&self) -> Option<Stall> {
        let limit_micros = self.shortest_timeouts_micros(ACKNOWLEDGEMENT_TIMEOUTS);
        if u64::from(self.timing.pending_micros(self.now)) >= limit_micros {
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

    /// Counts a heartbeat interval in the waits of a leader.
    pub(super) fn count_waits(&mut self) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        let last = self.log.last().index;
        for progress in leader.progress.iter_mut() {
            let waited = progress.backlog.heartbeats.saturating_add(1);
            progress.backlog.heartbeats = if progress.matched < last { waited } else { 0 };
        }
        if S::ADAPTIVE_TIMING {
            self.count_disk_wait();
        }
    }

    fn count_disk_wait(&mut self) {
        let RoleState::Leader(leader) = &self.state else { return };
        let (is_slow, last) = (self.quorum.is_met(self.faster_disks()), self.log.last().index);
        let misses_voter = !self.other_voters().difference(leader.active_peers()).is_empty();
        self.stalls.waits_for_disk = is_slow && self.timing.is_writing();
        if !is_slow {
            self.stalls.on_disk_recovered();
        } else if self.stalls.waits_for_disk {
            // Rule raft.stall.compare: The followers get an entry to write, since their disks may be as slow
            // by now.
            if self.stalls.disk_lag_micros == 0 && self.log.durable() == last && self.has_space_for_noop() {
                self.append_entry(Content::Noop);
            }
            self.stalls.disk_lag_micros += self.config.heartbeat_interval_micros();
        }
        // Rule raft.stall.probe: An idle leader that misses a voter tests its disk, which the next quorum
        // needs.
        if misses_voter && self.config.saves_idle_commit && self.timing.is_disk_idle(self.now) {
            self.probe_disk();
        }
    }

    /// Writes a small record unless a write is pending, so that a disk which hangs is noticed without new
    /// entries.
    pub(crate) fn probe_disk(&mut self) {
        if self.ledger.is_durable(self.ledger.epoch()) {
            self.stage_hard_state();
        }
    }

    /// A leader that cannot commit steps down, so that clients do not wait for it and others can elect a
    /// leader.
    pub(super) fn step_down_if_stalled(&mut self) {
        let RoleState::Leader(leader) = &self.state else { return };
        let timeout_micros = self.timeout_micros_for(self.timing.round_trip_micros, 0);
        // Rule raft.disk.leader: A leader cannot go on with a disk that hangs or crawls.
        let has_disk =
            !S::ADAPTIVE_TIMING || self.stalls.disk_lag_micros < timeout_micros.saturating_mul(DISK_TIMEOUTS);
        // Rule raft.leader.quorum: A leader cannot go on without a quorum that stores its entries
        // (thesis 6.2).
        let has_quorum = !self.config.check_quorum || self.has_working_quorum(&|at| self.max_wait_micros(at));
        if has_disk && has_quorum {
            return;
        }
        let is_heard = self.quorum.is_met(self.quorum.all_voters().difference(leader.silent_voters()));
        // A transfer spares the followers their election timeout.
        if S::LEADERSHIP_TRANSFER
            && has_quorum
            && !core::mem::replace(&mut self.stalls.has_tried_transfer, true)
        {
            self.transfer_to_any(self.now, self.faster_disks());
        }
        if has_quorum && self.is_transferring() {
            return;
        }
        self.become_follower(self.term, None);
        if is_heard {
            self.stand_back(has_quorum);
        }
    }

    /// Lets the others lead after a stall. This node has the longest log, and would often win again.
    fn stand_back(&mut self, had_quorum: bool) {
        let count = self.stalls.count_at(self.commit_index);
        // Rule raft.stall.abstain: A leader that has stalled does not stand in the next elections.
        self.stalls.abstentions = ABSTENTIONS << count;
        (self.stalls.commit, self.stalls.count) = (self.commit_index, MAX_DOUBLINGS.min(count + 1));
        // Rule raft.stall.refuse: A node whose entries did not get through refuses to take over. Unlike a
        // slow disk, the next leader cannot see that fault.
        if S::LEADERSHIP_TRANSFER && !had_quorum {
            self.resigned_until = self.now.after_micros(self.shortest_timeouts_micros(REFUSAL_TIMEOUTS));
        }
    }

    /// Returns true if a quorum answers this leader, and has let it wait for less than `max_wait_micros`.
    fn has_working_quorum(&self, max_wait_micros: &dyn Fn(usize) -> u64) -> bool {
        let RoleState::Leader(leader) = &self.state else { return false };
        let mut working = self.quorum.all_voters().difference(leader.silent_voters());
        for (at, progress) in leader.progress.iter().enumerate().filter(|(at, _)| *at != self.me) {
            let heartbeats = u64::from(progress.backlog.heartbeats);
            // Rule raft.stall.acknowledged: A follower that answers heartbeats and stores no entry does not
            // count.
            if heartbeats.saturating_mul(self.config.heartbeat_interval_micros()) >= max_wait_micros(at) {
                working.remove(at);
            }
        }
        self.quorum.is_met(working)
    }

    /// The time for which this leader waits for the next acknowledgement of a follower.
    fn max_wait_micros(&self, at: usize) -> u64 {
        let RoleState::Leader(leader) = &self.state else { return 0 };
        // Rule raft.stall.narrow: A leader waits longer for a large message.
        let bytes = leader.progress.get(at).map_or(0, |progress| progress.backlog.largest_bytes);
        // Rule raft.stall.slow: A leader waits for disks that are as slow as its own, however long that
        // takes.
        let own_micros = self.sync_micros();
        let micros = (self.shortest_timeouts_micros(ACKNOWLEDGEMENT_TIMEOUTS))
            .saturating_add(self.timeout_micros_with(at))
            .saturating_add(u64::from(bytes) * MICROS_PER_BYTE + 2 * u64::from(own_micros));
        // Rule raft.stall.back-off: A leader waits twice as long if nobody has committed since its last
        // stall.
        let doublings = self.stalls.count_at(self.commit_index);
        micros.saturating_mul(1 << doublings)
    }

    /// The other voters whose disks are much faster than that of this leader. Silent ones may be.
    fn faster_disks(&self) -> NodeSet {
        let RoleState::Leader(leader) = &self.state else { return NodeSet::EMPTY };
        let (own_micros, mut faster) = (self.sync_micros(), self.other_voters());
        for (at, progress) in leader.progress.iter().enumerate() {
            // Rule raft.stall.silent: A leader's hanging disk may be the reason why it does not hear a voter.
            let sync_micros = if leader.silent_voters().contains(at) { 0 } else { progress.sync_micros };
            // Rule raft.disk.equal: A leader does not hand over to disks that are as slow as its own.
            if !is_much_slower(own_micros, sync_micros) {
                faster.remove(at);
            }
        }
        faster
    }

    fn shortest_timeouts_micros(&self, count: u64) -> u64 {
        time::duration_to_micros(self.config.election_timeout).saturating_mul(count)
    }
}
