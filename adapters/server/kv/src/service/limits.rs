//! The limits that are settings of a cluster.
//!
//! A limit decides results, so it changes only by an entry. Until the first such entry, a cluster has the
//! limits of the first release, and writes the snapshots of that release.

use super::{SAGA_OUTCOME_BYTES, SagaCommand, Service};
use crate::Account;
use quorate::EntryMeta;
use quorate::lock_service::Capacity;
use serde::{Deserialize, Serialize};

/// New values for some limits. `None` keeps a limit as it is, so that concurrent changes of different limits
/// all take effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewLimits {
    /// The limits of the lock table that this entry starts from, if it is the first of its kind. The entry
    /// carries them, so that a release with other defaults replays it alike.
    pub defaults: Capacity,
    /// Open sessions.
    pub sessions: Option<u32>,
    /// Held locks.
    pub locks: Option<u32>,
    /// Requests that wait for a lock.
    pub waiters: Option<u32>,
    /// Size of all keys and values.
    pub key_bytes: Option<u64>,
    /// The limit for the outcomes of ended sagas, if this entry is the first of its kind. Ended sagas stay
    /// whole before that entry.
    pub default_outcome_bytes: u64,
}

impl NewLimits {
    /// Gives a cluster the default limits. Changes nothing once an entry has set any limit.
    pub const DEFAULTS: Self = Self {
        defaults: Capacity::DEFAULT,
        sessions: None,
        locks: None,
        waiters: None,
        key_bytes: None,
        default_outcome_bytes: SAGA_OUTCOME_BYTES,
    };
    /// Maximum size of the encoding: five numbers of 64 bits, three of 32 bits, and four tags.
    pub(super) const BYTES: usize = 5 * 10 + 3 * 5 + 4;
}

impl<const BYTES: u64, const SESSIONS: usize, const LOCKS: usize, const WAITERS: usize>
    Service<BYTES, SESSIONS, LOCKS, WAITERS>
{
    pub(super) fn set_limits(&mut self, now: EntryMeta, new: &NewLimits) {
        let old = if self.locks.is_adjusted() { self.locks.capacity() } else { new.defaults };
        let or_old = |new: Option<u32>, old| new.map_or(old, |new| new as usize);
        self.locks.set_capacity(Capacity {
            sessions: or_old(new.sessions, old.sessions),
            locks: or_old(new.locks, old.locks),
            waiters: or_old(new.waiters, old.waiters),
        });

        if let Some(key_bytes) = new.key_bytes {
            self.keyspace.set_limit(key_bytes);
        }

        let keep = SagaCommand::KeepOutcomes { max_bytes: new.default_outcome_bytes, overrides: false };
        self.apply_saga(now, &keep, Account::ADMIN);
    }
}
