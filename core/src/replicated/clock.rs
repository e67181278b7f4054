//! Cluster time: the timestamps that leaders assign to entries.
//!
//! A node estimates cluster time as the time of an applied entry plus the local time since then. A leader
//! uses this estimate for new entries, but only after it has applied an entry of its own term. By then it has
//! applied all entries that were ever committed, so its estimate is not ahead of any of them. Before that, it
//! repeats the last applied time.
//!
//! A leader does not restart its estimate with each entry that it applies. Otherwise cluster time would lose
//! the duration of every commit.
//!
//! Time also passes without entries: a new leader that has applied all timestamps in its log continues from
//! its estimate at the last sign of a leader. `docs/internals/decisions.md` has the proof.

use crate::{Index, Instant, Term, Timestamp};

/// A cluster time, and the local time at which it was current. Estimates count from here.
#[derive(Clone, Copy, Debug, Default)]
struct Anchor {
    time: Timestamp,
    at: Instant,
}

/// A node's knowledge of cluster time.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ClusterClock {
    /// The time of the last applied entry.
    applied: Timestamp,
    anchor: Anchor,
    /// The current term, if this node leads and has applied its first entry. Applied entries then do not move
    /// the anchor back.
    leading_term: Option<Term>,
    /// The local time at which this node last saw that a leader was alive. On a leader, that is the last
    /// heartbeat reply.
    heard_at: Instant,
}

impl ClusterClock {
    /// The time of the last applied entry.
    pub(super) const fn applied(&self) -> Timestamp {
        self.applied
    }

    /// The clock of a state from a snapshot.
    pub(super) const fn starting_at(time: Timestamp, now: Instant) -> Self {
        Self { applied: time, anchor: Anchor { time, at: now }, leading_term: None, heard_at: now }
    }

    pub(super) fn estimate(&self, now: Instant) -> Timestamp {
        let Anchor { time, at } = self.anchor;
        self.applied.max(time.after(now.since(at)))
    }

    /// The local time at which cluster time will reach `time`, estimated.
    pub(super) fn instant_at(&self, time: Timestamp) -> Instant {
        self.anchor.at.after(time.since(self.anchor.time))
    }

    /// The timestamp for a new entry.
    pub(super) fn stamp(&self, now: Instant) -> Timestamp {
        if self.leading_term.is_some() { self.estimate(now) } else { self.applied }
    }

    /// Returns true if cluster time advances: this node leads and has applied an entry of its term.
    pub(super) const fn is_running(&self) -> bool {
        self.leading_term.is_some()
    }

    /// Records that the cluster had a leader at this local time.
    pub(super) const fn on_leader_heard(&mut self, now: Instant) {
        self.heard_at = now;
    }

    /// The local time at which a leader was last known to be alive.
    pub(super) const fn heard_at(&self) -> Instant {
        self.heard_at
    }

    /// Processes the timestamp of an applied entry. Returns the time at which the entry is applied.
    pub(super) fn on_applied(&mut self, term: Term, stamp: Option<Timestamp>, now: Instant) -> Timestamp {
        let previous = self.applied;
        // Rule clock.monotonic: Replicated time never goes back.
        self.applied = self.applied.max(stamp.unwrap_or_default());
        assert!(self.applied >= previous, "replicated time never goes back");

        if self.leading_term.is_some_and(|leading_term| leading_term != term) {
            self.leading_term = None;
        }

        // Rule clock.leader: The entries of a leader do not slow its own clock.
        let is_follower = self.leading_term.is_none();
        // An entry can be ahead of this leader's estimate, because the leader's first tick adds the time that
        // passed under the previous leader.
        let is_ahead = self.applied > self.anchor.time.after(now.since(self.anchor.at));
        // Rule clock.unstamped: An entry without a timestamp does not discard the time since the last one.
        if stamp.is_some() && (is_follower || is_ahead) {
            self.anchor = Anchor { time: self.applied, at: now };
        }

        self.applied
    }

    /// Starts cluster time once this node leads and has applied its first entry, and stops it otherwise.
    /// `first_index` is the index of that entry, or `None` if this node does not lead.
    pub(super) fn on_role(
        &mut self,
        term: Term,
        first_index: Option<Index>,
        applied_index: Index,
        now: Instant,
    ) {
        // Rule clock.new-leader: A new leader advances the clock only after it applies its first entry.
        let is_established_leader = first_index.is_some_and(|first| first <= applied_index);
        // Rule clock.start: The clock of a new leader starts at the time of the last applied entry.
        if is_established_leader && self.leading_term != Some(term) {
            self.anchor = Anchor { time: self.applied, at: now };
        }
        self.leading_term = is_established_leader.then_some(term);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use core::time::Duration;

    const fn at(micros: u64) -> Instant {
        Instant::from_micros(micros)
    }

    #[test]
    fn clock_stands_still_until_the_leader_applies_its_first_entry() {
        let mut clock = ClusterClock::default();
        clock.on_applied(Term::new(1), Some(Timestamp::from_micros(100)), at(0));
        clock.on_role(Term::new(2), Some(Index::new(9)), Index::new(8), at(0));
        assert_eq!(clock.stamp(at(50)).as_micros(), 100);

        clock.on_applied(Term::new(2), None, at(60));
        clock.on_role(Term::new(2), Some(Index::new(9)), Index::new(9), at(60));
        assert_eq!(clock.stamp(at(70)).as_micros(), 110);
    }

    #[test]
    fn leader_entries_do_not_slow_the_cluster_clock() {
        let mut clock = ClusterClock::default();
        clock.on_applied(Term::new(1), None, at(0));
        clock.on_role(Term::new(1), Some(Index::new(1)), Index::new(1), at(0));

        for step in 1..=10 {
            let stamp = clock.stamp(at(step * 100));
            clock.on_applied(Term::new(1), Some(stamp), at(step * 100 + 90));
        }

        assert_eq!(clock.estimate(at(2000)).as_micros(), 2000);
        assert_eq!(clock.instant_at(Timestamp::from_micros(3000)), at(0).after(Duration::from_micros(3000)));
    }

    #[test]
    fn cluster_time_never_decreases() {
        let mut clock = ClusterClock::default();
        clock.on_applied(Term::new(1), Some(Timestamp::from_micros(100)), at(0));
        assert_eq!(clock.on_applied(Term::new(2), Some(Timestamp::from_micros(40)), at(1)).as_micros(), 100);
    }
}
