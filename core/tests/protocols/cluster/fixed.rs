//! Members that never change.

use super::hosts::{Disk, Hosts, NO_LEADER, address, id};
use quorate::ClusterId;
use quorate::cluster::{DiskSpace, Fact, Loss, Operation, Problem, Reason, Request, Stop};

fn three() -> Hosts {
    let mut hosts = Hosts::default();
    (1..=3).for_each(|host| hosts.launch_fixed(host, 7));
    assert_eq!(hosts.add(1, 1), Some(1));
    hosts
}

#[test]
fn new_nodes_wait_for_all_their_peers_once() {
    let mut hosts = Hosts::default();
    (1..=2).for_each(|host| hosts.launch_fixed(host, 7));
    assert_eq!(hosts.add(1, 1), None);
    assert_eq!(hosts.problems(1), [Problem::AwaitsNodes(vec![id(3)]), NO_LEADER]);
    hosts.launch_fixed(3, 7);
    assert_eq!(hosts.add(3, 1), Some(1));
    hosts.kill(3);
    (1..=2).for_each(|host| hosts.relaunch(host));
    assert_eq!(hosts.add(1, 1), Some(2));
}

#[test]
fn nodes_that_admit_each_other_send_no_greetings() {
    let mut hosts = three();
    hosts.run_seconds(1);
    for _ in 0..100 {
        hosts.step();
        assert!(hosts.in_flight.iter().all(|packet| packet.is_of_machine()));
    }
}

#[test]
fn emptied_majority_stops_for_good() {
    let mut hosts = three();
    hosts.kill(1);
    (2..=3).for_each(|host| _ = hosts.swap_disk(host, Disk::default()));
    assert_eq!(hosts.add(2, 1), None);
    hosts.relaunch(1);
    hosts.run_seconds(1);
    hosts.kill(1);
    hosts.relaunch(2);
    hosts.run_seconds(1);
    let lost = Stop::Lost(Loss::Outdated { known_to: id(1) });
    assert_eq!(hosts.app(2).stops, [lost.clone(), lost]);
}

#[test]
fn old_copy_stops_and_the_original_returns() {
    let mut hosts = three();
    let copy = hosts.kill(3);
    hosts.relaunch(3);
    hosts.run_seconds(1);
    let original = hosts.swap_disk(3, copy);
    hosts.run_seconds(1);
    assert!(matches!(hosts.app(3).stops[..], [Stop::Lost(Loss::Outdated { .. })]));
    hosts.swap_disk(3, original);
    hosts.kill(1);
    assert_eq!(hosts.add(3, 1), Some(2));
}

#[test]
fn node_of_another_cluster_is_reported() {
    let mut hosts = three();
    hosts.set_disk(3, Disk::default());
    hosts.launch_fixed(3, 8);
    hosts.run_seconds(5);
    assert_eq!(
        hosts.problems(1),
        [Problem::OtherCluster { address: address(3), cluster: ClusterId::new(8) }]
    );
    assert_eq!(hosts.add(3, 1), None);
}

#[test]
fn changes_of_the_members_are_refused() {
    assert_eq!(three().submit(1, Request::Operation(Operation::Remove(id(3)))), Err(Reason::Fixed));
}

#[test]
fn data_are_refused_only_if_the_nodes_with_space_are_no_majority() {
    let mut hosts = three();
    let mut fill = |host| {
        hosts.submit(host, Request::Fact(Fact::DiskSpace(DiskSpace::default()))).expect("a fact");
        hosts.run_seconds(5);
        [1, 2, 3].map(|host| hosts.node(host).status().refuses_data)
    };
    assert_eq!(fill(1), [false; 3]);
    assert_eq!(fill(2), [true; 3]);
}

#[test]
fn node_that_knows_of_overwritten_entries_is_reported_by_all() {
    let mut hosts = three();
    hosts.run_seconds(1);
    let copy = hosts.disk(2);
    hosts.kill(3);
    assert_eq!(hosts.add(1, 100), Some(101));
    hosts.run_seconds(1);
    hosts.kill(1);
    hosts.swap_disk(2, copy);
    hosts.relaunch(3);
    assert_eq!(hosts.add(3, 1), Some(2), "nobody who runs can know");
    hosts.relaunch(1);
    hosts.run_seconds(5);
    assert_eq!(hosts.problems(1), [Problem::Diverged(id(1)), NO_LEADER]);
    (2..=3).for_each(|host| assert_eq!(hosts.problems(host), [Problem::Diverged(id(1))]));
}
