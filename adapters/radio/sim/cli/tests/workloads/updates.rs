//! Updates of boards, and boards that catch up.

use quorate_radio_sim_cli::updates;
use std::time::Duration;

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn boards_are_updated_and_go_back_under_faults() {
    for seed in [0, 1, 6, 10, 12] {
        assert_eq!(updates::run::<3>(0.2, seed), Ok(()));
    }
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn board_catches_up_beside_busy_clients() {
    for (bytes, loss) in [(1_500, 0.2), (4_000, 0.2), (4_000, 0.0)] {
        let (took, entries) = updates::catch_up::<3>(bytes, loss, 1).expect("it catches up");
        assert!(took < Duration::from_secs(30) && entries > took.as_secs(), "{entries} entries in {took:?}");
    }
}
