//! Checks cluster time: it is never faster than real time, and as fast as the clock of a leader.
//! `docs/decisions/0001-cluster-time.md` states both.

use crate::world::driver::node_index;
use crate::world::workload::{At, Check, ensure};
use quorate::raft::{Role, Status};
use quorate::{Instant, Term, Timestamp};

/// The rate of the fastest clock, in thousandths. Clocks drift by up to 0.2 %.
const FASTEST_PERMILLE: i64 = 1_003;
/// Allowance for the rounding of clocks.
const ROUNDING_MICROS: i64 = 10;

/// The simulated times between which a leader stamped an entry.
#[derive(Clone, Copy, Debug)]
pub(super) struct StampInterval {
    earliest: Instant,
    latest: Instant,
}

/// A leader at the end of its last step.
#[derive(Clone, Copy, Debug)]
struct Leader {
    term: Term,
    at: At,
    /// A cluster time and a reading of the leader's clock, once it has applied an entry of its term.
    anchor: Option<(Timestamp, Instant)>,
}

#[derive(Debug, Default)]
pub(super) struct ClusterTime {
    leaders: Vec<Option<Leader>>,
    /// The least lead of cluster time over the fastest clock, of all applied entries.
    least_lead_micros: Option<i64>,
}

impl ClusterTime {
    pub(super) fn of(nodes: usize) -> Self {
        Self { leaders: vec![None; nodes], least_lead_micros: None }
    }

    /// A node has no more outputs. `time` is its cluster time, if it has applied an entry of its current term.
    pub(super) fn after_step(&mut self, at: At, status: &Status, time: Option<Timestamp>) {
        let leader = &mut self.leaders[node_index(at.node)];
        let anchor = leader.filter(|leader| leader.term == status.term).and_then(|leader| leader.anchor);
        let anchor = anchor.or(time.zip(at.clock));
        *leader = (status.role == Role::Leader).then_some(Leader { term: status.term, at, anchor });
    }

    /// A node is the first to write an entry of `term`.
    pub(super) fn on_stamped(
        &self,
        at: At,
        term: Term,
        stamp: Timestamp,
    ) -> Result<StampInterval, crate::BrokenInvariant> {
        let leader = self.leaders[node_index(at.node)].filter(|leader| leader.term == term);
        if let Some(Leader { anchor: Some((time, since)), at: At { clock: Some(clock), .. }, .. }) = leader
            && at.clock.is_some()
        {
            let expected = time.after(clock.since(since));
            ensure(stamp >= expected, "cluster time is as fast as the clock of its leader", || {
                format!("{} stamps {stamp:?}, its clock has reached {expected:?}", at.node)
            })?;
        }
        Ok(StampInterval {
            earliest: leader.map_or(Instant::default(), |leader| leader.at.now),
            latest: at.now,
        })
    }

    /// The next stamped entry of the log is applied at `time`.
    pub(super) fn on_applied(&mut self, time: Timestamp, stamped: StampInterval) -> Check {
        let lead = |now: Instant| time.as_micros() as i64 - now.as_micros() as i64 * FASTEST_PERMILLE / 1_000;
        let least = self.least_lead_micros.get_or_insert(lead(stamped.earliest));
        let gained = lead(stamped.latest) - *least;
        *least = lead(stamped.earliest).min(*least);
        ensure(gained <= ROUNDING_MICROS, "cluster time is not faster than real time", || {
            format!("it has gained {gained} us at {time:?}")
        })
    }

    pub(super) fn on_crash(&mut self, at: At) {
        self.leaders[node_index(at.node)] = None;
    }
}
