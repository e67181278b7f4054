//! Limits on times, airtime and the wear of flash.

use crate::SECOND;
use quorate_embassy::{Config, DutyCycle};
use quorate_radio_sim::Conditions;
use quorate_radio_sim_cli::figures;
use std::time::Duration;

const HOUR: Duration = Duration::from_secs(3600);

/// The shortest frames: without a key, and with a cluster ID of one byte.
fn remove_key(config: &mut Config) {
    config.cluster = quorate::ClusterId::new(7);
    config.key = None;
}

fn let_sleep(config: &mut Config) {
    config.sleep_interval = Some(Duration::from_millis(400));
}

#[test]
fn command_with_seven_voters_takes_less_than_ten_milliseconds_of_airtime() {
    let airtime =
        figures::measure::<7>(Conditions::default(), 1, remove_key).expect("a leader").command_airtime;
    assert!(airtime < Duration::from_millis(10), "{airtime:?}");
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn idle_follower_listens_for_less_than_two_percent_of_the_time() {
    for loss in [0.0, 0.2] {
        let receiver = |seed| {
            let conditions = Conditions { loss, ..Conditions::default() };
            let figures = figures::measure::<3>(conditions, seed, let_sleep).expect("a leader");
            assert!(figures.failover < 10 * SECOND, "{figures:?}");
            figures.receiver
        };
        // A single run can be lucky.
        let mean = (1..=20).map(receiver).sum::<Duration>() / 20;
        assert!(mean < SECOND / 50, "{mean:?} at a loss of {loss}");
    }
}

#[test]
fn founder_that_meets_the_others_only_while_one_sleeps_takes_part() {
    let conditions = Conditions { loss: 0.2, ..Conditions::default() };
    let adjust = |config: &mut Config| {
        remove_key(config);
        let_sleep(config);
    };
    let figures = figures::measure::<3>(conditions, 129, adjust).expect("a leader");
    assert!(figures.failover < 10 * SECOND, "{figures:?}");
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn flash_lasts_ten_years_with_a_timer_or_a_lock() {
    assert!(figures::years(64 * 1024, figures::wear_with_timer(240)) > 10.0);
    assert!(figures::years(256 * 1024, figures::wear_with_lock(90, 60, true)) > 10.0);
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn follower_that_lags_leaves_airtime_for_commands_at_sf12() {
    let limit = |config: &mut Config| config.duty_cycle = DutyCycle { permille: 10, period: HOUR };
    let command = figures::measure::<3>(Conditions::lora(12), 0, limit).expect("a reply").command;
    assert!(command < HOUR, "{command:?}");
}
