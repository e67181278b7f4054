//! The limits of a lock table.

use crate::LimitsHash;
use serde::{Deserialize, Serialize};

/// The limits of a lock table. A limit below the present use refuses only new rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Capacity {
    /// Open sessions.
    pub sessions: usize,
    /// Held locks. A shared lock counts once for each session that holds it or waits to share it.
    pub locks: usize,
    /// Requests that wait.
    pub waiters: usize,
}

impl Capacity {
    /// The limits of a new cluster of replicas or of servers.
    pub const DEFAULT: Self = Self { sessions: 100_000, locks: 100_000, waiters: 100_000 };

    #[inline]
    pub(super) const fn hash(self) -> LimitsHash {
        LimitsHash::NONE.with(self.sessions as u64).with(self.locks as u64).with(self.waiters as u64)
    }

    pub(super) const fn holds(self, other: Self) -> bool {
        self.sessions >= other.sessions && self.locks >= other.locks && self.waiters >= other.waiters
    }
}
