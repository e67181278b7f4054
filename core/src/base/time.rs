//! Local time, as the driver reports it, and the microseconds in which all clocks count.

use core::fmt;
use core::time::Duration;
use serde::de::{self, Deserializer, Unexpected, Visitor};

/// A local time in microseconds since an arbitrary epoch, from a monotonic clock.
///
/// Machines tolerate calls that are early or late. If the clock goes back, they keep the latest time they
/// have seen.
///
/// ```
/// use core::time::Duration;
/// use quorate::Instant;
///
/// let now = Instant::from_micros(5);
/// assert_eq!(now.after(Duration::from_micros(3)).as_micros(), 8);
/// assert_eq!(now.since(Instant::from_micros(9)), Duration::ZERO);
/// ```
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Instant(u64);

/// The flag `-` adds a prefix, by which the model checker tells this type from a user's type of this name.
impl fmt::Debug for Instant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple(if f.sign_minus() { "quorate_Instant" } else { "Instant" }).field(&self.0).finish()
    }
}

impl Instant {
    /// The time `micros` microseconds after the epoch.
    pub const fn from_micros(micros: u64) -> Self {
        Self(micros)
    }

    /// Microseconds since the epoch.
    pub const fn as_micros(self) -> u64 {
        self.0
    }

    /// The time `duration` later.
    #[must_use]
    pub const fn after(self, duration: Duration) -> Self {
        self.after_micros(duration_to_micros(duration))
    }

    /// Duration since `earlier`; zero if `earlier` is not in the past.
    #[cfg_attr(target_pointer_width = "32", inline(never))]
    pub const fn since(self, earlier: Self) -> Duration {
        Duration::from_micros(self.0.saturating_sub(earlier.0))
    }

    #[cfg_attr(target_pointer_width = "32", inline(never))]
    pub(crate) const fn after_micros(self, micros: u64) -> Self {
        Self(self.0.saturating_add(micros))
    }
}

/// Converts to whole microseconds, saturating at `u64::MAX`.
#[cfg_attr(target_pointer_width = "32", inline(never))]
pub(crate) const fn duration_to_micros(duration: Duration) -> u64 {
    duration.as_secs().saturating_mul(1_000_000).saturating_add(duration.subsec_micros() as u64)
}

/// Reads the microseconds of a cluster time or of a time of day. Both are a plain `u64` in each format, so a
/// schema tells them apart by this visitor.
pub(crate) struct Micros<const IS_WALL_TIME: bool>;

pub(crate) type ClusterMicros = Micros<false>;
pub(crate) type WallMicros = Micros<true>;

impl<const IS_WALL_TIME: bool> Micros<IS_WALL_TIME> {
    #[inline]
    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
        from.deserialize_u64(Self)
    }
}

impl<const IS_WALL_TIME: bool> Visitor<'_> for Micros<IS_WALL_TIME> {
    type Value = u64;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("u64")
    }

    #[inline]
    fn visit_u64<E>(self, micros: u64) -> Result<u64, E> {
        Ok(micros)
    }

    /// Formats such as TOML have only signed integers.
    fn visit_i64<E: de::Error>(self, micros: i64) -> Result<u64, E> {
        micros.try_into().map_err(|_| E::invalid_value(Unexpected::Signed(micros), &self))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_support::quickcheck;

    fn converts_losslessly(micros: u64) -> bool {
        duration_to_micros(Duration::from_micros(micros)) == micros
    }

    quickcheck! {
        fn micros_and_durations_convert_losslessly(micros: u64) -> bool {
            converts_losslessly(micros)
                && converts_losslessly(micros / 1_000_000 * 1_000_000)
                && converts_losslessly(!micros)
        }
    }

    #[test]
    fn extreme_durations_convert_exactly() {
        let million = 1_000_000;
        for number in [0, 1, million - 1, million, million + 1, u64::MAX / million * million - 1, u64::MAX] {
            assert!(converts_losslessly(number), "{number}");
        }
        assert_eq!(duration_to_micros(Duration::MAX), u64::MAX);
    }
}
