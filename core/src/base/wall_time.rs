//! The time of day.

use core::time::Duration;
use serde::{Deserialize, Serialize};

/// The time of day, in microseconds since 1970, as a clock has shown it. Unlike a
/// [`Timestamp`](crate::Timestamp), the time of day continues during an outage. It may jump in either
/// direction when a clock is set or the leader changes.
///
/// With the trait `WallTimeExt` of `quorate-tokio` or `quorate-threads`, `WallTime::from_system_time`
/// converts a time of the standard library.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct WallTime(#[serde(deserialize_with = "crate::time::WallMicros::deserialize")] u64);

impl WallTime {
    /// The beginning of 1970. An entry has this time if its leader knew no time of day.
    pub const UNIX_EPOCH: Self = Self(0);

    /// The time `span` after the beginning of 1970, in UTC.
    pub const fn from_unix(span: Duration) -> Self {
        Self(crate::time::duration_to_micros(span))
    }

    /// The time since the beginning of 1970. Add it to `UNIX_EPOCH` for a `SystemTime`.
    pub const fn as_unix(self) -> Duration {
        Duration::from_micros(self.0)
    }

    /// The time `span` later.
    #[must_use]
    pub const fn after(self, span: Duration) -> Self {
        Self(self.0.saturating_add(crate::time::duration_to_micros(span)))
    }

    /// Duration since `earlier`; zero if `earlier` is not in the past.
    pub const fn since(self, earlier: Self) -> Duration {
        Duration::from_micros(self.0.saturating_sub(earlier.0))
    }
}
