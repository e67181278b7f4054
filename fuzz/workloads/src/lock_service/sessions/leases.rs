//! Checks that sessions do not expire before their lease.

use quorate::lock_service::SessionId;
use quorate_sim::{Check, ensure};
use std::collections::BTreeMap;

/// The part of a lease, in thousandths, that remains valid if the clocks drift by up to 0.2 %.
const GUARANTEED_PERMILLE: u64 = 990;

/// The earliest expiry time of each session, in microseconds of simulated time.
#[derive(Debug, Default)]
pub(super) struct LeaseChecker(BTreeMap<SessionId, u64>);

impl LeaseChecker {
    /// A renewal was acknowledged. The lease starts when the client first sent it.
    pub(super) fn on_renewed(&mut self, session: SessionId, sent_micros: u64, ttl_micros: u64) {
        let until = sent_micros + ttl_micros / 1_000 * GUARANTEED_PERMILLE;
        let lease = self.0.entry(session).or_default();
        *lease = until.max(*lease);
    }

    /// The client closes the session, which ends the guarantee.
    pub(super) fn on_close(&mut self, session: SessionId) {
        self.0.remove(&session);
    }

    /// Returns true if the lease of a session is guaranteed at this time.
    pub(super) fn is_valid(&self, session: SessionId, now: u64) -> bool {
        self.0.get(&session).is_some_and(|until| now < *until)
    }

    /// A node reports that a session has expired.
    pub(super) fn on_expired(&mut self, session: SessionId, now: u64) -> Check {
        ensure(!self.is_valid(session, now), "no session expires before its lease is over", || {
            format!("{session:?} has {} us left", self.0.get(&session).map_or(0, |until| until - now))
        })?;
        self.0.remove(&session);
        Ok(())
    }
}
