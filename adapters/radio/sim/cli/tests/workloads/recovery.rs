//! Limits on the time in which a busy cluster recovers.

use crate::SECOND;
use quorate_embassy::DutyCycle;
use quorate_radio_sim::Conditions;
use quorate_radio_sim_cli::recovery;
use std::time::Duration;

const HOUR: Duration = Duration::from_secs(3600);

/// The seeds that take longer than `limit`.
fn slow_seeds(seeds: u64, limit: Duration, run: impl Fn(u64) -> Option<Duration>) -> Vec<u64> {
    (0..seeds).filter(|&seed| run(seed).is_none_or(|took| took > limit)).collect()
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn most_spares_vote_within_ten_seconds_among_seven_busy_voters() {
    let lossy = Conditions { loss: 0.2, ..Conditions::default() };
    let run = |seed| recovery::replace_among_locks::<8>(lossy.clone(), DutyCycle::UNLIMITED, seed);

    let slow = slow_seeds(100, 10 * SECOND, run);
    assert!(slow.len() <= 5, "{slow:?}");
}

#[test]
fn spare_votes_on_lora_while_commands_use_up_the_duty_cycle() {
    let duty_cycle = DutyCycle { permille: 10, period: HOUR };
    let run = |seed| recovery::replace_among_commands::<4>(Conditions::lora(7), duty_cycle, seed);

    assert_eq!(slow_seeds(3, 2 * HOUR, run), [0; 0]);
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn slow_boards_serve_within_four_seconds_after_a_rolling_restart() {
    // A board that is deaf for so long misses about as many frames as one in Renode.
    let crowded = Conditions { loss: 0.2, processing: Duration::from_micros(2_500), ..Conditions::default() };

    let slow = slow_seeds(100, 4 * SECOND, |seed| recovery::restart::<7>(crowded.clone(), seed));
    assert!(slow.len() <= 1, "{slow:?}");
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn spare_votes_on_lora_among_seven_busy_voters() {
    let duty_cycle = DutyCycle { permille: 10, period: HOUR };
    let run = |seed| recovery::replace_among_commands::<8>(Conditions::lora(7), duty_cycle, seed);

    assert_eq!(slow_seeds(5, 4 * HOUR, run), [0; 0]);
}
