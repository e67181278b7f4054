//! The time of day of a list of commands: it begins on any date, and jumps in both directions.

use quorate::{Rng, WallTime};
use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::time::Duration;

const DAY_MICROS: u64 = 86_400_000_000;
/// From 1970 to 2097, the calendar repeats every four years. The first cycle is left out, because a correct
/// state may look back from the date of a clock that is set.
const CYCLES: Range<u64> = 1..32;
const CYCLE_DAYS: u64 = 1_461;
/// Days of a cycle: 1 January, 31 December, and in its leap year 28 and 29 February and the 366th day.
const SPECIAL_DAYS: [u64; 5] = [0, 364, 788, 789, 1_095];

/// After a longer jump, a correct timer could need more ticks to catch up than the check allows.
const JUMPS_MILLIS: [i32; 8] = [2, 1_000, 1_000, 60_000, 3_600_000, 3_600_000, 86_400_000, 86_400_000];

/// The time of day of an entry, in relation to that of the previous one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Clock {
    /// It advances as the cluster time does.
    Runs,
    /// It also jumps forwards, or backwards if this is negative.
    Jumps { millis: i32 },
    /// It is this one.
    Shows(WallTime),
}

impl Clock {
    /// Any date. The ends of days and years, and leap days, are frequent.
    pub(super) fn on_any_date(rng: &mut Rng) -> Self {
        let cycle = CYCLES.start + rng.below(CYCLES.end - CYCLES.start);
        let day = match rng.below(2) {
            0 => SPECIAL_DAYS[rng.below(SPECIAL_DAYS.len() as u64) as usize],
            _ => rng.below(CYCLE_DAYS),
        };
        let micros = match rng.below(4) {
            0 => 0,
            1 => DAY_MICROS - 2_000,
            _ => rng.below(DAY_MICROS),
        };

        let since_1970 = Duration::from_micros((cycle * CYCLE_DAYS + day) * DAY_MICROS + micros);
        Self::Shows(WallTime::from_unix(since_1970))
    }

    /// One of 16 jumps, half of which go backwards.
    pub(super) fn jump(choice: u8) -> Self {
        let millis = JUMPS_MILLIS[usize::from(choice / 2) % JUMPS_MILLIS.len()];
        Self::Jumps { millis: if choice.is_multiple_of(2) { -millis } else { millis } }
    }

    /// The time of day, which would be `running` if nothing had happened to the clock.
    pub(super) fn read(self, running: WallTime) -> WallTime {
        match self {
            Self::Runs => running,
            Self::Jumps { millis } => {
                let span = Duration::from_millis(millis.unsigned_abs().into());
                if millis < 0 {
                    WallTime::from_unix(running.as_unix().saturating_sub(span))
                } else {
                    running.after(span)
                }
            }
            Self::Shows(time) => time,
        }
    }
}

/// The time as people write it, in UTC.
pub(super) fn date_of(time: WallTime) -> String {
    humantime::format_rfc3339_millis(std::time::UNIX_EPOCH + time.as_unix()).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_dates_have_the_edges_of_the_calendar() {
        let mut rng = Rng::new(0);
        let dates = [(); 200].map(|()| date_of(Clock::on_any_date(&mut rng).read(WallTime::UNIX_EPOCH)));

        for edge in ["-01-01T00:00:00", "-02-28T23:59:59", "-02-29T", "-12-31T23:59:59", "197", "209"] {
            assert!(dates.iter().any(|date| date.contains(edge)), "no date has {edge}");
        }
        assert!(dates.iter().all(|date| ("1974".."2098").contains(&date.as_str())));
    }
}
