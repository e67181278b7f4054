//! Voters, clients and registers under faults.

use quorate_radio_sim_cli::faults;

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn invariants_hold_under_faults() {
    for seed in [0, 3, 6, 9, 12, 15] {
        assert_eq!(faults::run::<4>(0.2, seed).violation, None, "seed {seed}");
    }
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn run_repeats() {
    let run = || format!("{:?}", faults::run::<4>(0.3, 1));
    assert_eq!(run(), run());
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn invariants_of_a_register_hold_under_faults() {
    for seed in [0, 5, 10, 15] {
        assert_eq!(faults::register::run::<3>(0.2, seed).violation, None, "seed {seed}");
    }

    // In seed 64, a waiter loses the race for the lock while it erases its flash.
    for seed in [5, 64] {
        assert_eq!(faults::register::run::<7>(0.2, seed).violation, None, "seed {seed}");
    }
}
