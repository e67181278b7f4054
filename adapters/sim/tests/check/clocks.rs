//! Mistakes with the time of day, and a correct state that resembles them.

use crate::support::fuzz_at_random;
use quorate::{EntryMeta, State, WallTime};
use quorate_sim::{Failure, check, fuzz, replay};
use serde::{Deserialize, Serialize};
use std::time::Duration;

const NONE: u8 = 0;
const TRUSTS_THE_ORDER: u8 = 1;
const FORGETS_LEAP_DAYS: u8 = 2;
const COUNTS_IN_31_BITS: u8 = 3;
const EXPECTS_NO_GAP: u8 = 4;
const TRUSTS_A_BURST: u8 = 5;

const DAY_SECONDS: u64 = 86_400;

/// A meter that is read by commands, and reports each hour. A tick catches up with one missed report.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Meter<const MISTAKE: u8> {
    last: Option<(WallTime, quorate::Timestamp)>,
    next_report: Option<WallTime>,
}

impl<const MISTAKE: u8> State for Meter<MISTAKE> {
    type Command = ();
    type Reply = Option<Duration>;

    fn apply(&mut self, entry: EntryMeta, (): &()) -> Option<Duration> {
        let seconds = entry.wall_time.as_unix().as_secs();
        assert!(MISTAKE != FORGETS_LEAP_DAYS || seconds / DAY_SECONDS % 1_461 != 789);
        assert!(MISTAKE != COUNTS_IN_31_BITS || i32::try_from(seconds).is_ok());
        self.next_report.get_or_insert(entry.wall_time);

        let (last_wall_time, last_time) = self.last.replace((entry.wall_time, entry.time))?;
        assert!(MISTAKE != TRUSTS_THE_ORDER || last_wall_time <= entry.wall_time);
        let is_burst = entry.time.as_micros() == 1_000 * entry.index.get() && entry.index.get() >= 8;
        assert!(MISTAKE != TRUSTS_A_BURST || !is_burst || last_wall_time <= entry.wall_time);
        let span = entry.wall_time.since(last_wall_time);
        assert!(MISTAKE != EXPECTS_NO_GAP || span <= entry.time.since(last_time));
        Some(span)
    }

    fn wall_deadline(&self) -> Option<WallTime> {
        self.next_report
    }

    fn tick(&mut self, entry: EntryMeta) {
        if let Some(due) = self.next_report.filter(|due| *due <= entry.wall_time) {
            self.next_report = Some(due.after(Duration::from_secs(3_600)));
        }
    }
}

/// Returns the reports of `check` and of `fuzz`, after their commands have failed again.
fn reports<const MISTAKE: u8>(commands: usize) -> [String; 2] {
    let checked = check::<Meter<MISTAKE>>().clusters(0).find();
    let fuzzed = fuzz_at_random(|bytes| fuzz::<Meter<MISTAKE>>(bytes).find());

    [checked, fuzzed].map(|failure| {
        let failure: Failure = failure.expect("the mistake is found");
        println!("{failure}");
        assert_eq!(failure.commands.len(), commands);
        assert!(replay::<Meter<MISTAKE>>(&failure.input).find().is_some());
        failure.to_string()
    })
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn clock_jumps_in_both_directions() {
    for report in reports::<TRUSTS_THE_ORDER>(2) {
        assert!(report.contains("1 at ") && report.contains("back at "));
    }
    reports::<EXPECTS_NO_GAP>(2);
}

/// In a list with long gaps, leases expire before a jump could matter.
#[test]
#[ignore = "slow: .ci/deep runs it"]
fn clock_also_jumps_between_commands_without_gaps() {
    assert!(check::<Meter<TRUSTS_A_BURST>>().clusters(0).find().is_some());
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn mistake_on_a_date_shrinks_to_one_command_on_that_date() {
    assert!(reports::<FORGETS_LEAP_DAYS>(1).iter().all(|report| report.contains("-02-29T")));
    reports::<COUNTS_IN_31_BITS>(1);
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn timer_that_catches_up_after_a_jump_passes() {
    check::<Meter<NONE>>().seeds(3).clusters(0);
    assert!(fuzz_at_random(|bytes| fuzz::<Meter<NONE>>(bytes).find()).is_none());
}
