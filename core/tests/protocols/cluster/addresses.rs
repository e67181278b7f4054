//! Nodes change their addresses, and addresses change their nodes.

use super::hosts::{Disk, Hosts, NO_LEADER, address, id, joining, listed};
use quorate::cluster::{Config, Operation, Problem, Rejection, Role, Stop, address_id};

#[test]
fn node_at_a_new_address_keeps_its_id() {
    let mut hosts = Hosts::three();
    hosts.relocate(3, 4);
    hosts.run_seconds(5);
    hosts.kill(1);
    assert_eq!((hosts.add(4, 1), hosts.id(4)), (Some(1), Some(3)));
    assert_eq!(hosts.node(2).status().nodes[2].row.node.address, address(4));
}

#[test]
fn silent_member_is_found_at_a_listed_address() {
    let mut hosts = Hosts::three();
    hosts.run_seconds(1);
    let disk = hosts.kill(3);
    for (from, to) in [(1, 4), (2, 5)] {
        hosts.relocate(from, to);
        hosts.launch(to, Config { list: vec![address(6)], ..Config::new(address(to)) });
        hosts.run_seconds(10);
    }
    assert_eq!(hosts.add(4, 1), Some(1));

    // The member knows only the former addresses of its peers.
    hosts.set_disk(6, disk);
    hosts.launch(6, Config::new(address(6)));
    hosts.run_seconds(10);
    assert_eq!(hosts.node(4).status().nodes[2].row.node.address, address(6));
}

#[test]
fn search_for_a_silent_member_does_not_report_a_reused_address() {
    let mut hosts = Hosts::founders(&[1, 2, 3, 4], |config| config);
    hosts.operate(1, Operation::Remove(id(4))).expect("it is a member");
    hosts.run_seconds(15);
    hosts.init(4, u64::MAX);
    hosts.kill(3);
    for _ in 0..1000 {
        hosts.step();
        assert_eq!([1, 2, 4].map(|host| hosts.problems(host)).concat(), []);
    }
    assert!(hosts.app(1).dialled.contains(&address_id(&address(4))), "the member may yet move there");

    // The address of a member is another matter.
    hosts.init(3, u64::MAX);
    hosts.run_seconds(5);
    assert!(matches!(hosts.problems(1), [Problem::OtherCluster { address: at, .. }] if *at == address(3)));
    assert!(matches!(hosts.problems(3), [Problem::OtherCluster { .. }, Problem::OtherCluster { .. }]));
}

#[test]
fn nodes_exchange_their_addresses_and_keep_their_ids() {
    let mut hosts = Hosts::three();
    hosts.run_seconds(1);
    hosts.cuts = vec![(1, 2), (1, 3)];
    hosts.step();
    let second = hosts.kill(2);
    let third = hosts.swap_disk(3, second);
    hosts.swap_disk(2, third);
    // Node 1 answers the new processes before it knows their IDs.
    hosts.until(|hosts| hosts.in_flight.iter().any(|packet| packet.from == 2));
    hosts.cuts.clear();
    hosts.run_seconds(5);
    assert_eq!([1, 2, 3].map(|host| hosts.id(host)), [1, 3, 2].map(Some));
    assert_eq!(hosts.add(2, 1), Some(1));
}

#[test]
fn copy_beside_its_original_is_rejected() {
    let mut hosts = Hosts::three();
    hosts.run_seconds(1);
    hosts.set_disk(4, hosts.disk(3));
    hosts.launch(4, Config::new(address(4)));
    hosts.until(|hosts| hosts.has_stopped(4, &Stop::Rejected(Rejection::Duplicate(address(3)))));
    assert_eq!((hosts.add(3, 1), hosts.id(3)), (Some(1), Some(3)));
}

#[test]
fn new_address_for_clients_reaches_all_nodes() {
    let mut hosts = Hosts::three();
    let mut config = listed(3, &[1, 2, 3]);
    config.node.client_address = "host3:6380".into();
    hosts.launch(3, config);
    hosts.run_seconds(2);
    hosts.kill(3);
    hosts.relaunch(1);
    hosts.run_seconds(3);
    assert_eq!(hosts.node(1).status().nodes[2].row.node.client_address, "host3:6380");
}

#[test]
fn healed_node_moves_and_heals_again() {
    let mut hosts = Hosts::three();
    hosts.swap_disk(3, Disk::default());
    hosts.settle(1, &[1, 2, 4]);
    hosts.relocate(3, 5);
    hosts.run_seconds(2);
    hosts.set_disk(5, Disk::default());
    hosts.launch(5, listed(5, &[1, 2, 5]));
    hosts.settle(1, &[1, 2, 5]);
}

#[test]
fn moved_node_finds_members_that_joined_while_it_was_down() {
    let mut hosts = Hosts::three();
    hosts.kill(3);
    [4, 5].into_iter().for_each(|host| hosts.launch(host, joining(host, 1, Role::Voter, None)));
    hosts.settle(1, &[1, 2, 3, 4, 5]);
    hosts.kill(1);
    hosts.relocate(3, 6);
    hosts.run_seconds(2);
    hosts.kill(2);
    assert_eq!(hosts.add(6, 1), Some(1));
}

#[test]
fn nodes_that_have_all_moved_find_each_other_after_a_power_cut() {
    let mut hosts = Hosts::three();
    for host in 1..=3 {
        hosts.relocate(host, host + 3);
        hosts.run_seconds(2);
    }
    (4..=6).for_each(|host| hosts.relaunch(host));
    assert_eq!(hosts.add(4, 1), Some(1));
}

#[test]
fn nodes_that_move_together_find_each_other_by_their_lists() {
    let mut hosts = Hosts::three();
    hosts.swap_disk(3, Disk::default());
    hosts.settle(3, &[1, 2, 4]);
    for host in 1..=3 {
        let disk = hosts.kill(host);
        hosts.set_disk(host + 3, disk);
        hosts.launch(host + 3, listed(host + 3, &[4, 5, 6]));
    }
    assert_eq!((hosts.add(6, 1), hosts.id(6)), (Some(1), Some(4)));
}

#[test]
fn old_copy_at_the_former_address_does_not_displace_a_moved_node() {
    let mut hosts = Hosts::three();
    let copy = hosts.kill(3);
    hosts.relocate(3, 4);
    hosts.run_seconds(2);
    hosts.swap_disk(3, copy);
    hosts.run_seconds(10);
    assert!(hosts.problems(3).contains(&Problem::OtherHistory { address: address(1) }));
    assert_eq!(hosts.add(3, 1), None);
    hosts.kill(1);
    assert_eq!(hosts.add(4, 1), Some(1));
    assert_eq!(hosts.node(2).status().nodes[2].row.node.address, address(4));
}

#[test]
fn new_node_at_the_former_address_of_a_member_replaces_nobody() {
    let mut hosts = Hosts::three();
    hosts.relocate(3, 4);
    hosts.launch(3, joining(3, 1, Role::Voter, None));
    hosts.settle(1, &[1, 2, 3, 4]);
}

#[test]
fn rebuilt_machine_replaces_the_node_at_its_own_address() {
    let mut hosts = Hosts::three();
    hosts.set_disk(3, Disk::default());
    hosts.launch(3, joining(3, 1, Role::Voter, Some(3)));
    hosts.settle(1, &[1, 2, 4]);
}

#[test]
fn node_that_names_the_address_of_a_running_member_does_not_replace_it() {
    let mut hosts = Hosts::three();
    hosts.launch(4, joining(3, 1, Role::Voter, None));
    for _ in 0..500 {
        hosts.in_flight.iter_mut().filter(|packet| packet.from == 4).for_each(|packet| packet.from = 3);
        hosts.step();
    }
    assert_eq!(hosts.problems(4), [Problem::Unanswered]);
    hosts.kill(2);
    assert_eq!((hosts.add(3, 1), hosts.node(1).status().nodes.len()), (Some(1), 3));
}

#[test]
fn removed_node_is_no_longer_dialled() {
    let mut hosts = Hosts::three();
    hosts.operate(1, Operation::Remove(id(3))).expect("it is a member");
    hosts.run_seconds(15);
    assert_eq!(hosts.app(1).dialled, [address_id(&address(2))]);
}

#[test]
fn invited_node_that_hears_nobody_says_so() {
    let mut hosts = Hosts::three();
    hosts.launch(4, joining(4, 1, Role::Voter, None));
    hosts.until(|hosts| hosts.id(4).is_some());
    hosts.cuts = (1..=3).flat_map(|other| [(4, other), (other, 4)]).collect();
    hosts.run_seconds(10);
    assert_eq!(hosts.problems(4), [Problem::Unanswered, NO_LEADER]);
}
