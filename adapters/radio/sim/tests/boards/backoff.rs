//! The pause of a board that keeps failing.

use quorate_embassy::{HEALTHY_RUN, back_off};
use quorate_radio_sim::{Conditions, World};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

fn pause_seconds(failures: u32) -> u64 {
    let mut world = World::new(Conditions::default(), 1);
    let mut watchdog = world.watchdog(0, Duration::from_secs(2));
    let seconds = Rc::new(Cell::new(None));
    let result = seconds.clone();
    world.spawn(0, async move {
        let start = embassy_time::Instant::now();
        back_off(failures, &mut watchdog).await;
        result.set(Some(start.elapsed().as_secs()));
    });

    while seconds.get().is_none() {
        world.run_for(Duration::from_millis(500));
        assert!(!world.is_watchdog_due(0));
    }
    seconds.get().expect("the pause has ended")
}

#[test]
fn pause_doubles_from_the_second_failure() {
    assert_eq!([0, 1, 2, 3, 12, u32::MAX].map(pause_seconds), [0, 0, 2, 4, 2_048, 2_048]);
}

#[test]
fn healthy_runs_between_failures_do_not_wear_faster() {
    let mut cycle_seconds = HEALTHY_RUN.as_secs();
    for failures in 1..=13 {
        cycle_seconds += pause_seconds(failures);
        let boots = u64::from(failures) + 1;
        assert!(cycle_seconds / boots >= 2_048, "{failures} failures");
    }
}
