//! Clusters on a simulated LoRa channel.

use crate::count;
use quorate_embassy::{DutyCycle, Key, Phy};
use quorate_radio_sim::{Cluster, Conditions, Ledger};
use std::time::Duration;

const HOUR: Duration = Duration::from_secs(3600);

fn booted(spreading_factor: u8, permille: u16) -> Cluster<Ledger, 3> {
    let mut cluster = Cluster::new(Conditions::lora(spreading_factor), 1, |config| {
        config.key = Some(Key::new([1; 32]));
        config.duty_cycle = DutyCycle { permille, period: HOUR };
    });
    cluster.boot_all();
    cluster
}

#[test]
fn phy_follows_the_conditions() {
    assert_eq!(Conditions::default().phy(), Phy::IEEE_802_15_4);

    for (spreading_factor, micros) in [(7, 118_016), (10, 698_368), (12, 2_793_472)] {
        let conditions = Conditions::lora(spreading_factor);
        let phy = conditions.phy();
        assert_eq!(conditions.airtime(64).as_micros(), micros);
        assert!((0..=127).all(|bytes| phy.airtime(bytes) >= conditions.airtime(bytes)));
    }
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn cluster_with_a_timer_fails_over_within_the_duty_cycle() {
    for spreading_factor in [7, 10, 12] {
        let mut cluster = booted(spreading_factor, 10);
        let (leader, _) = cluster.wait_for_leader().expect("a leader");
        let started = cluster.call(leader, async |handle| handle.command((1, u16::MAX)).await);
        assert_eq!(started.map(|(reply, _)| reply), Some(Ok(1)), "SF{spreading_factor}");

        for _ in 0..12 {
            let before = cluster.status(leader).expect("it runs");
            cluster.world.run_for(HOUR);
            let after = cluster.status(leader).expect("it runs");
            assert!(after.link.airtime_micros - before.link.airtime_micros <= 36_000_000);
            assert_eq!(after.raft.term, before.raft.term, "SF{spreading_factor}");

            // The entries for the timer leave airtime for commands.
            let entries = after.raft.last.get() - before.raft.last.get();
            let heartbeats = HOUR.as_secs() / cluster.timeouts().heartbeat().as_secs();
            assert!(entries <= 1 + heartbeats / 7, "{entries} entries in an hour at SF{spreading_factor}");
        }
        assert_eq!(count(&mut cluster, leader), Ok(2), "SF{spreading_factor}");

        cluster.power_off(leader);
        let (leader, _) = cluster.wait_for_leader().expect("a new leader");
        assert_eq!(count(&mut cluster, leader), Ok(3), "SF{spreading_factor}");
    }
}

#[test]
fn frame_longer_than_the_duty_cycle_is_refused_with_advice() {
    let mut cluster = booted(12, 1);
    cluster.world.run_for(HOUR);
    let error = cluster.boards[0].error.get().expect("it stops");
    assert!(error.to_string().contains("raise the data rate"), "{error}");
}
