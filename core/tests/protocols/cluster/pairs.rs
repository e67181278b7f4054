//! Two voters that may replace each other.

use super::hosts::{Disk, Hosts, listed};
use quorate::cluster::Config;

/// These hosts have a sum of 1.
fn cluster(all: &[u64]) -> Hosts {
    let mut hosts = Hosts::default();
    all.iter().for_each(|&host| hosts.launch(host, Config { allows_pair: true, ..listed(host, all) }));
    hosts.settle(1, all);
    assert_eq!(hosts.add(1, 1), Some(1));
    hosts
}

#[test]
fn each_of_two_voters_replaces_the_other() {
    let mut hosts = cluster(&[1, 2]);
    hosts.swap_disk(1, Disk::default());
    hosts.settle(2, &[2, 3]);
    hosts.swap_disk(2, Disk::default());
    hosts.settle(1, &[3, 4]);
    assert_eq!(hosts.add(2, 1), Some(2));
}

#[test]
fn silent_partner_is_not_lost() {
    let mut hosts = cluster(&[1, 2]);
    hosts.kill(2);
    hosts.run_seconds(60);
    assert_eq!(hosts.leader(1), None);
}

#[test]
fn one_of_three_voters_does_not_decide_alone() {
    let mut hosts = cluster(&[1, 2, 3]);
    (2..=3).for_each(|host| _ = hosts.swap_disk(host, Disk::default()));
    hosts.run_seconds(30);
    assert_eq!((hosts.leader(1), hosts.id(2)), (None, None));
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn replacement_survives_a_second_loss_or_the_return_of_the_volume() {
    for steps in (0..96).step_by(3) {
        let mut hosts = cluster(&[1, 2]);
        let volume = hosts.swap_disk(2, Disk::default());
        (0..steps).for_each(|_| hosts.step());
        hosts.swap_disk(2, if steps % 2 == 0 { Disk::default() } else { volume });
        hosts.run_seconds(10);
        assert_eq!(hosts.add(2, 1), Some(2), "after {steps} steps: {:?}", hosts.problems(1));
    }
}

#[test]
fn old_copy_from_before_a_replacement_does_not_decide_alone() {
    let mut hosts = cluster(&[1, 2]);
    let copy = hosts.disk(1);
    hosts.swap_disk(2, Disk::default());
    hosts.settle(1, &[1, 3]);
    assert_eq!(hosts.add(1, 1), Some(2));
    for _ in 0..16 {
        hosts.kill(2);
        let own = hosts.disk(2);
        hosts.swap_disk(1, copy.clone());
        hosts.relaunch(2);
        hosts.run_seconds(10);
        assert_eq!(hosts.add(1, 1), Some(3));
        hosts.kill(2);
        hosts.set_disk(2, own);
    }
}
