//! Many clients, and an attacker among them.

use crate::SECOND;
use quorate_radio_sim_cli::crowd;

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn invariants_hold_in_a_crowd_under_attack() {
    for (loss, seed) in [(0.0, 0), (0.0, 1), (0.2, 134), (0.2, 227)] {
        assert_eq!(crowd::run(loss, seed), Ok(()), "seed {seed}");
    }
}

#[test]
fn fifty_busy_clients_do_not_delay_an_election() {
    let took = crowd::fail_over(50, 0.0, 0).expect("a leader");
    assert!(took < 2 * SECOND, "{took:?}");
}
