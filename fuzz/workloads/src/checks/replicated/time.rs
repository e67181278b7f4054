//! Checks cluster time: it is never faster than real time, it is as fast as the clock of a leader, and a new
//! leader keeps the time of its predecessor. `docs/internals/decisions.md` states all three.

use quorate::raft::{Role, Status};
use quorate::{Index, Instant, Term, Timestamp};
use quorate_sim::{At, Check, ensure, node_index};

/// The rate of the fastest clock, in thousandths. Clocks drift by up to 0.2 %.
const FASTEST_PERMILLE: u64 = 1_003;
/// Allowance for the rounding of clocks.
const ROUNDING_MICROS: u64 = 10;

/// The reading of the fastest clock at a simulated time.
pub(crate) const fn fastest_micros(now: Instant) -> u64 {
    now.as_micros() * FASTEST_PERMILLE / 1_000
}

/// The timestamp of an entry, and how it came about.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stamp {
    pub(crate) time: Timestamp,
    pub(crate) term: Term,
    /// The simulated times between which the leader read its clock.
    pub(crate) earliest: Instant,
    pub(crate) latest: Instant,
    /// The last entry that the leader had applied after that step, if it is of an earlier term.
    pub(crate) waits_at: Option<Index>,
}

impl Stamp {
    /// The greatest reading that the fastest clock may have had.
    pub(crate) const fn latest_micros(&self) -> u64 {
        fastest_micros(self.latest) + ROUNDING_MICROS
    }
}

/// A leader at the end of its last step.
#[derive(Clone, Copy, Debug)]
struct Leader {
    term: Term,
    at: At,
    /// A cluster time and a reading of the leader's clock, once it has applied an entry of its term.
    anchor: Option<(Timestamp, Instant)>,
}

/// What a node knows of the time that passes under other leaders.
#[derive(Clone, Copy, Debug, Default)]
struct Follower {
    /// The end of its last step.
    stepped_at: Instant,
    /// The last timestamp that it applied, and its clock then.
    anchor: Option<(Timestamp, Instant)>,
    /// Its clock at the last message of a leader.
    heard_at: Instant,
    /// The least timestamp that it may assign if it wins this term.
    owed: Option<(Term, Timestamp)>,
}

#[derive(Debug, Default)]
pub(super) struct ClusterTime {
    followers: Vec<Follower>,
    leaders: Vec<Option<Leader>>,
    /// The least lead of cluster time over the fastest clock, of all applied entries.
    least_lead_micros: Option<i64>,
}

impl ClusterTime {
    pub(super) fn of(nodes: usize) -> Self {
        Self {
            followers: vec![Follower::default(); nodes],
            leaders: vec![None; nodes],
            least_lead_micros: None,
        }
    }

    /// A node has no more outputs. `time` is its cluster time, if it has applied an entry of its current
    /// term.
    pub(super) fn after_step(&mut self, at: At, status: &Status, time: Option<Timestamp>) {
        let follower = &mut self.followers[node_index(at.node)];
        follower.stepped_at = at.now;
        follower.anchor.take_if(|_| status.role == Role::Leader);
        let leader = &mut self.leaders[node_index(at.node)];
        let anchor = leader.filter(|leader| leader.term == status.term).and_then(|leader| leader.anchor);
        let anchor = anchor.or(time.zip(at.clock));
        *leader = (status.role == Role::Leader).then_some(Leader { term: status.term, at, anchor });
    }

    pub(super) fn on_leader_heard(&mut self, at: At) {
        self.followers[node_index(at.node)].heard_at = at.clock.unwrap_or_default();
    }

    /// A node has applied an entry with this time, or has loaded a snapshot.
    pub(super) fn on_timestamp_applied(&mut self, at: At, time: Option<Timestamp>) {
        self.followers[node_index(at.node)].anchor = time.zip(at.clock);
    }

    /// A candidate has applied all timestamps in its log, and its application waits for a time.
    pub(super) fn on_current_candidate(&mut self, at: At, term: Term) {
        let follower = &mut self.followers[node_index(at.node)];
        follower.owed =
            follower.anchor.map(|(time, since)| (term, time.after(follower.heard_at.since(since))));
    }

    /// A node is the first to write an entry of `term`.
    pub(super) fn on_stamped(
        &self,
        at: At,
        term: Term,
        stamp: Timestamp,
    ) -> Result<Stamp, quorate_sim::BrokenInvariant> {
        let leader = self.leaders[node_index(at.node)].filter(|leader| leader.term == term);
        if let Some(Leader { anchor: Some((time, since)), at: At { clock: Some(clock), .. }, .. }) = leader
            && at.clock.is_some()
        {
            let expected = time.after(clock.since(since));
            ensure(stamp >= expected, "cluster time is as fast as the clock of its leader", || {
                format!("{} stamps {stamp:?}, its clock has reached {expected:?}", at.node)
            })?;
        }
        let Follower { stepped_at, owed, .. } = self.followers[node_index(at.node)];
        ensure(
            owed.is_none_or(|owed| (term, stamp) >= owed),
            "a new leader keeps the time of its predecessor",
            || format!("{} stamps {stamp:?} instead of {owed:?}", at.node),
        )?;
        Ok(Stamp { time: stamp, term, earliest: stepped_at, latest: at.now, waits_at: None })
    }

    /// The next stamped entry of the log is applied at `time`.
    pub(super) fn on_applied(&mut self, time: Timestamp, stamped: Stamp) -> Check {
        let lead = |now: Instant| time.as_micros() as i64 - fastest_micros(now) as i64;
        let least = self.least_lead_micros.get_or_insert(lead(stamped.earliest));
        let gained = lead(stamped.latest) - *least;
        *least = lead(stamped.earliest).min(*least);
        ensure(gained <= ROUNDING_MICROS as i64, "cluster time is not faster than real time", || {
            format!("it has gained {gained} us at {time:?}")
        })
    }

    pub(super) fn on_crash(&mut self, at: At) {
        self.leaders[node_index(at.node)] = None;
        self.followers[node_index(at.node)] = Follower { stepped_at: at.now, ..Follower::default() };
    }
}
