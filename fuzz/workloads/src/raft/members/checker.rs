//! Checks that a counter is linearizable: each increment counts once, and a reply is never lower than one
//! that another client received before the request. For a counter that only grows, these two conditions are
//! enough.

use quorate_sim::{Check, ensure};
use std::collections::{BTreeMap, BTreeSet};

/// The requests to one counter, and their replies.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct CounterChecker {
    /// The number of requested increments.
    additions: u64,
    /// The replies to increments. No two are equal.
    replied: BTreeSet<u64>,
    /// The highest reply.
    highest_reported: u64,
    /// Pending requests by ID: true for an increment, and the highest reply at the time of the request.
    pending: BTreeMap<u64, (bool, u64)>,
}

impl CounterChecker {
    pub(super) fn on_request(&mut self, id: u64, adds: bool) {
        self.additions += u64::from(adds);
        self.pending.insert(id, (adds, self.highest_reported));
    }

    /// The request gets no reply.
    pub(super) fn on_lost(&mut self, id: u64) {
        self.pending.remove(&id);
    }

    /// A client receives a total.
    pub(super) fn on_reply(&mut self, id: u64, total: u64) -> Check {
        let Some((adds, known)) = self.pending.remove(&id) else { return Ok(()) };
        ensure(total <= self.additions, "an increment needs a request", || {
            format!("the counter is at {total} after {} requests for an increment", self.additions)
        })?;
        ensure(total >= known + u64::from(adds), "a reply is not older than an earlier one", || {
            format!("the counter replies {total} to #{id}, after an earlier reply of {known}")
        })?;
        ensure(!adds || self.replied.insert(total), "an increment counts once", || {
            format!("the counter replies {total} to two increments")
        })?;
        self.highest_reported = self.highest_reported.max(total);
        Ok(())
    }

    /// The lowest correct value of the counter.
    pub(super) fn min_total(&self) -> u64 {
        self.highest_reported.max(self.replied.len() as u64)
    }
}
