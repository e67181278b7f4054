//! Time and random seeds for machines.

use std::hash::{BuildHasher, Hasher, RandomState};
use std::time::Duration;

use crate::sync::Instant;

/// Monotonic clock that counts the microseconds since the node started.
#[derive(Clone, Copy, Debug)]
pub struct Clock(Instant);

impl Clock {
    /// Starts a clock at zero.
    #[must_use]
    pub fn start() -> Self {
        Self(Instant::now())
    }

    /// Current time of the machine.
    #[must_use]
    pub fn now(self) -> quorate::Instant {
        quorate::Instant::from_micros(u64::try_from(self.0.elapsed().as_micros()).unwrap_or(u64::MAX))
    }

    /// Converts a time of the machine to one of the operating system. Returns `None` if it is out of range.
    #[must_use]
    pub fn timer(self, at: quorate::Instant) -> Option<Instant> {
        self.0.checked_add(Duration::from_micros(at.as_micros()))
    }
}

/// Random seed, different for each node and each run.
///
/// The standard library takes the keys of its hashers from the random source of the operating system.
#[must_use]
pub fn random_seed() -> u64 {
    RandomState::new().build_hasher().finish()
}
