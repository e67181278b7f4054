//! One cluster, never two.

use super::hosts::{Disk, Hosts, address, id, joining, listed};
use quorate::ClusterId;
use quorate::cluster::{Config, Loss, Operation, Problem, Rejection, Role, Start};

const THREE: [u64; 3] = [1, 2, 3];

#[test]
fn cluster_bootstraps_once_all_listed_nodes_have_met() {
    let mut hosts = Hosts::default();
    [1, 2].into_iter().for_each(|host| hosts.launch(host, listed(host, &THREE)));
    hosts.run_seconds(10);
    assert_eq!(hosts.problems(1), [Problem::AwaitsNodes(vec![id(3)])]);
    hosts.launch(3, listed(3, &THREE));
    hosts.settle(3, &THREE);
    assert_eq!(THREE.map(|host| hosts.id(host)), THREE.map(Some));
    assert_eq!(hosts.add(2, 7), Some(7));
    assert_eq!(hosts.problems(1), []);
}

#[test]
fn two_listed_nodes_do_not_bootstrap() {
    let mut hosts = Hosts::default();
    for host in [1, 2] {
        hosts.launch(host, listed(host, &THREE));
        hosts.step();
        hosts.launch(host, listed(host, &[1, 2]));
    }
    hosts.run_seconds(10);
    assert_eq!((hosts.id(1), hosts.problems(1)), (None, &[Problem::NoCluster][..]));
}

#[test]
fn nodes_with_different_lists_do_not_bootstrap() {
    let mut hosts = Hosts::default();
    [1, 2].into_iter().for_each(|host| hosts.launch(host, listed(host, &THREE)));
    hosts.launch(3, listed(3, &[1, 2, 3, 4]));
    hosts.run_seconds(10);
    assert!(hosts.problems(1).contains(&Problem::ListsDiffer { address: address(3) }));
    assert_eq!(hosts.id(1), None);
}

#[test]
fn nodes_with_damaged_logs_do_not_bootstrap() {
    let mut hosts = Hosts::three();
    for host in THREE {
        hosts.swap_disk(host, Disk { is_damaged: true, ..Disk::default() });
    }
    hosts.run_seconds(10);
    assert_eq!((hosts.id(1), hosts.problems(1)), (None, &[Problem::AwaitsId(Loss::Damaged)][..]));
}

#[test]
fn power_cut_before_the_invitations_delays_the_cluster() {
    let mut hosts = Hosts::default();
    THREE.into_iter().for_each(|host| hosts.launch(host, listed(host, &THREE)));
    hosts.until(|hosts| hosts.id(1).is_some());
    hosts.in_flight.clear();
    THREE.into_iter().for_each(|host| hosts.relaunch(host));
    hosts.settle(2, &THREE);
}

#[test]
fn first_node_waits_after_a_power_cut_without_its_volume() {
    let mut hosts = Hosts::default();
    hosts.init(1, 7);
    [2, 3].into_iter().for_each(|host| hosts.launch(host, joining(host, 1, Role::Voter, None)));
    hosts.settle(1, &THREE);
    assert_eq!(hosts.add(1, 5), Some(5));
    THREE.into_iter().for_each(|host| _ = hosts.kill(host));
    hosts.set_disk(1, Disk::default());
    hosts.launch(1, listed(1, &[1]));
    hosts.run_seconds(60);
    assert_eq!((hosts.add(1, 1), hosts.problems(1)), (None, &[Problem::NoCluster][..]));
    [2, 3].into_iter().for_each(|host| hosts.relaunch(host));
    hosts.settle(2, &[2, 3, 4]);
    assert_eq!(hosts.add(1, 1), Some(6));
}

#[test]
fn directory_from_before_the_invitation_gets_a_new_id() {
    let mut hosts = Hosts::default();
    THREE.into_iter().for_each(|host| hosts.launch(host, listed(host, &THREE)));
    hosts.step();
    let empty = hosts.disk(3);
    hosts.settle(3, &THREE);
    hosts.run_seconds(1);
    hosts.swap_disk(3, empty);
    hosts.until(|hosts| hosts.id(3).is_some());
    assert_eq!(hosts.id(3), Some(4));
}

#[test]
fn two_clusters_report_each_other_and_keep_their_data() {
    let mut hosts = Hosts::three();
    assert_eq!(hosts.add(2, 5), Some(5));
    hosts.init(3, 7);
    assert_eq!(hosts.add(3, 100), Some(100));
    hosts.run_seconds(5);
    let other = Problem::OtherCluster { address: address(3), cluster: ClusterId::new(7) };
    assert_eq!(hosts.problems(2), [other]);
    assert!(matches!(hosts.problems(3), [Problem::OtherCluster { .. }, Problem::OtherCluster { .. }]));
    assert_eq!((hosts.add(2, 1), hosts.add(3, 1)), (Some(6), Some(101)));
    // The way out.
    hosts.swap_disk(3, Disk::default());
    hosts.settle(2, &[1, 2, 4]);
    assert_eq!(hosts.problems(2), []);
}

#[test]
fn node_does_not_join_another_cluster_than_the_one_named() {
    let mut hosts = Hosts::three();
    let start = Start::Join { cluster: Some(ClusterId::new(7)), role: Role::Voter, replaces: None };
    hosts.launch(4, Config { start, ..joining(4, 1, Role::Voter, None) });
    hosts.run_seconds(5);
    assert!(matches!(hosts.problems(4), [Problem::OtherCluster { .. }, Problem::Unanswered]));
    assert_eq!(hosts.node(1).status().nodes.len(), 3);
}

#[test]
fn empty_node_joins_the_cluster_that_it_lists_and_not_one_that_had_its_address() {
    let mut hosts = Hosts::three();
    // The other cluster even knows the list.
    hosts.launch(3, joining(3, 4, Role::Voter, None));
    hosts.run_seconds(2);
    hosts.kill(3);
    hosts.set_disk(3, Disk::default());
    hosts.init(4, 7);
    hosts.launch(5, joining(5, 4, Role::Voter, None));
    hosts.settle(4, &[1, 2]);
    // Without a majority, the listed cluster answers, but the other one invites first.
    hosts.kill(5);
    hosts.launch(3, joining(3, 4, Role::Voter, None));
    hosts.run_seconds(5);
    assert!(matches!(hosts.problems(3), [Problem::OtherCluster { .. }, Problem::OtherCluster { .. }, _]));
    hosts.relaunch(5);
    hosts.settle(4, &[1, 2, 3]);
    assert_eq!(hosts.node(3).status().member, Some((ClusterId::new(7), id(3))));
}

#[test]
fn empty_node_waits_for_its_silent_list_although_another_cluster_had_its_address() {
    let mut hosts = Hosts::three();
    hosts.kill(3);
    hosts.set_disk(3, Disk::default());
    hosts.init(4, 7);
    hosts.run_seconds(1);
    hosts.kill(4);
    hosts.launch(3, joining(3, 4, Role::Voter, None));
    hosts.run_seconds(10);
    assert_eq!((hosts.id(3), hosts.node(1).status().nodes.len()), (None, 3));
    assert!(matches!(hosts.problems(3), [Problem::Unlisted { .. }, Problem::Unanswered]));
    assert_eq!(hosts.problems(1), [], "its member is down, and has lost nothing");
    hosts.relaunch(4);
    hosts.settle(4, &[1, 2]);
    assert_eq!(hosts.node(3).status().member, Some((ClusterId::new(7), id(2))));
}

#[test]
fn empty_node_without_seeds_is_known_by_its_lookups() {
    let looking_up = |place: &str| Config {
        seeds: Vec::new(),
        lookups: vec![place.into()],
        ..joining(4, 1, Role::Voter, None)
    };
    let mut hosts = Hosts::three();
    hosts.launch(4, Config { seeds: vec![address(1)], ..looking_up("ours") });
    hosts.settle(1, &[1, 2, 3, 4]);
    hosts.kill(4);
    hosts.set_disk(4, Disk::default());
    hosts.launch(4, looking_up("theirs"));
    hosts.run_seconds(5);
    assert_eq!(hosts.id(4), None);
    hosts.launch(4, looking_up("ours"));
    hosts.settle(1, &[1, 2, 3, 5]);
}

#[test]
fn node_that_nobody_can_reach_gets_no_row() {
    let mut hosts = Hosts::three();
    hosts.cuts = THREE.map(|host| (host, 4)).into();
    hosts.launch(4, Config { seeds: THREE.map(address).into(), ..joining(4, 1, Role::Voter, None) });
    hosts.run_seconds(5);
    assert_eq!(hosts.problems(4), [Problem::Unanswered]);
    assert_eq!(hosts.node(1).status().nodes.len(), 3);
}

#[test]
fn greeting_that_names_another_address_is_ignored() {
    let mut hosts = Hosts::three();
    hosts.launch(4, joining(4, 1, Role::Voter, None));
    for _ in 0..500 {
        hosts.in_flight.iter_mut().filter(|packet| packet.from == 4).for_each(|packet| packet.from = 5);
        hosts.step();
    }
    assert_eq!(hosts.problems(4), [Problem::Unanswered]);
}

#[test]
fn first_voter_that_lost_its_disk_before_its_invitation_gets_a_new_id() {
    let mut hosts = Hosts::default();
    THREE.into_iter().for_each(|host| hosts.launch(host, listed(host, &THREE)));
    hosts.until(|hosts| hosts.id(1).is_some());
    hosts.swap_disk(3, Disk::default());
    hosts.settle(1, &[1, 2, 4]);
    assert_eq!([2, 3].map(|host| hosts.id(host)), [Some(2), Some(4)]);
}

#[test]
fn node_without_entries_leaves_a_cluster_that_never_had_a_majority() {
    let (mut hosts, mut failed) = (Hosts::three(), Hosts::default());
    // Other random numbers.
    failed.run_seconds(1);
    THREE.into_iter().for_each(|host| failed.launch(host, listed(host, &THREE)));
    failed.until(|hosts| hosts.id(2).is_some());
    hosts.swap_disk(2, failed.kill(2));
    hosts.settle(1, &[1, 3, 4]);
}

#[test]
fn node_with_entries_stays_in_its_cluster() {
    let mut hosts = Hosts::three();
    hosts.init(3, 7);
    hosts.run_seconds(5);
    assert_eq!([1, 2].map(|host| hosts.id(host)), [Some(1), Some(2)]);
}

#[test]
fn cluster_serves_within_a_second_of_its_start() {
    let mut hosts = Hosts::default();
    THREE.into_iter().for_each(|host| hosts.launch(host, listed(host, &THREE)));
    hosts.run_seconds(1);
    assert!(THREE.into_iter().all(|host| hosts.leader(host).is_some()));
}

#[test]
fn nodes_that_are_empty_one_after_the_other_do_not_bootstrap() {
    let mut hosts = Hosts::three();
    THREE.into_iter().for_each(|host| _ = hosts.kill(host));
    [1, 3].into_iter().for_each(|host| _ = hosts.swap_disk(host, Disk::default()));
    hosts.run_seconds(1);
    // The operator stops it to mount its volume.
    hosts.kill(3);
    hosts.swap_disk(2, Disk::default());
    hosts.run_seconds(5);
    assert_eq!((hosts.id(1), hosts.problems(1)), (None, &[Problem::AwaitsNodes(vec![id(3)])][..]));
}

#[test]
fn node_that_has_met_its_cluster_bootstraps_no_other() {
    for first in THREE {
        let mut hosts = Hosts::three();
        hosts.kill(first % 3 + 1);
        hosts.swap_disk(first, Disk::default());
        hosts.run_seconds(1);
        THREE
            .into_iter()
            .filter(|host| *host != first)
            .for_each(|host| _ = hosts.swap_disk(host, Disk::default()));
        hosts.run_seconds(5);
        assert_eq!((hosts.id(1), hosts.problems(first)), (None, &[Problem::AwaitsId(Loss::Empty)][..]));
        // The way out, if the data are gone for good.
        hosts.relaunch(first);
        hosts.settle(1, &THREE);
    }
}

#[test]
fn listed_nodes_do_not_bootstrap_once_a_later_member_has_reached_one() {
    let mut hosts = Hosts::three();
    hosts.launch(4, joining(4, 1, Role::Voter, None));
    hosts.settle(4, &[1, 2, 3, 4]);
    THREE.into_iter().for_each(|host| _ = hosts.kill(host));
    hosts.swap_disk(3, Disk::default());
    hosts.run_seconds(1);
    hosts.kill(4);
    [1, 2].into_iter().for_each(|host| _ = hosts.swap_disk(host, Disk::default()));
    hosts.run_seconds(10);
    assert_eq!(THREE.map(|host| hosts.id(host)), [None; 3]);
}

#[test]
fn copies_that_have_met_each_other_stop_no_original() {
    let mut hosts = Hosts::three();
    hosts.run_seconds(1);
    hosts.cuts = THREE.into_iter().flat_map(|original| [(4, original), (5, original)]).collect();
    for host in [4, 5] {
        hosts.set_disk(host, hosts.disk(host - 3));
        hosts.launch(host, joining(host, 4, Role::Voter, None));
    }
    assert_eq!(hosts.add(4, 100), Some(100));
    hosts.cuts.clear();
    hosts.run_seconds(5);
    assert_eq!(THREE.map(|host| hosts.app(host).stops.len()), [0; 3]);
    assert_eq!(hosts.add(3, 1), Some(1));
    assert!(hosts.problems(1).contains(&Problem::OtherHistory { address: address(5) }));
    assert!(hosts.problems(5).contains(&Problem::OtherHistory { address: address(1) }));
}

#[test]
fn copies_of_one_empty_directory_get_different_ids() {
    let mut hosts = Hosts::default();
    // The image of the machines was made after a first start.
    hosts.launch(1, listed(1, &THREE));
    hosts.step();
    let image = hosts.kill(1);
    for host in THREE {
        hosts.set_disk(host, image.clone());
        hosts.launch(host, listed(host, &THREE));
    }
    hosts.until(|hosts| THREE.into_iter().all(|host| hosts.id(host).is_some()));
    assert_eq!(THREE.map(|host| hosts.id(host)), THREE.map(Some));
}

/// The list of hosts 2 and 3, with another host as node 1.
fn led_by(first: u64, host: u64) -> Config {
    let nodes = [(1, first), (2, 2), (3, 3)].map(|(node, host)| (id(node), address(host))).into();
    Config::new(address(host), Start::Listed { id: id(if host == first { 1 } else { host }), nodes })
}

#[test]
fn lists_with_the_same_ids_and_other_addresses_do_not_bootstrap() {
    let mut hosts = Hosts::default();
    [(1, 1), (1, 2), (4, 3), (4, 4)]
        .into_iter()
        .for_each(|(first, host)| hosts.launch(host, led_by(first, host)));
    hosts.run_seconds(10);
    assert_eq!([1, 2, 3, 4].map(|host| hosts.id(host)), [None; 4]);
    assert!(hosts.problems(1).contains(&Problem::ListsDiffer { address: address(3) }));
}

#[test]
fn invitation_is_void_once_the_list_has_changed() {
    let mut hosts = Hosts::default();
    THREE.into_iter().for_each(|host| hosts.launch(host, led_by(1, host)));
    hosts.until(|hosts| hosts.id(1).is_some());
    hosts.kill(1);
    [2, 3, 4].into_iter().for_each(|host| hosts.launch(host, led_by(4, host)));
    hosts.cuts = vec![(1, 3), (1, 4), (4, 1)];
    hosts.until(|hosts| hosts.id(4).is_some());
    hosts.cuts.extend([(4, 2), (3, 2)]);
    hosts.launch(2, led_by(1, 2));
    hosts.relaunch(1);
    assert_eq!([4, 1].map(|host| hosts.add(host, 1)), [Some(1), None]);
}

#[test]
fn bootstrap_starts_over_if_the_other_disks_are_lost_before_its_first_entry() {
    let mut hosts = Hosts::default();
    THREE.into_iter().for_each(|host| hosts.launch(host, listed(host, &THREE)));
    hosts.until(|hosts| hosts.id(1).is_some());
    [2, 3].into_iter().for_each(|host| _ = hosts.swap_disk(host, Disk::default()));
    hosts.settle(2, &THREE);
}

#[test]
fn bootstrap_starts_over_if_its_first_node_loses_its_log_before_it_has_invited_anybody() {
    let mut hosts = Hosts::default();
    THREE.into_iter().for_each(|host| hosts.launch(host, listed(host, &THREE)));
    hosts.until(|hosts| hosts.id(1).is_some());
    let disk = hosts.kill(1);
    hosts.swap_disk(1, Disk { is_damaged: true, ..disk });
    hosts.settle(2, &THREE);
}

#[test]
fn damaged_log_is_kept_beside_emptied_disks() {
    let mut hosts = Hosts::three();
    let disk = hosts.kill(1);
    [2, 3].into_iter().for_each(|host| _ = hosts.swap_disk(host, Disk::default()));
    hosts.swap_disk(1, Disk { is_damaged: true, ..disk });
    hosts.run_seconds(10);
    assert_eq!(hosts.problems(1), [Problem::AwaitsId(Loss::Damaged)]);
}

#[test]
fn init_changes_nothing_where_a_cluster_exists() {
    let mut hosts = Hosts::three();
    assert_eq!(hosts.operate(1, Operation::Init), Err(Rejection::Initialized));

    hosts.kill(2);
    hosts.swap_disk(3, Disk::default());
    assert_eq!(hosts.operate(3, Operation::Init), Err(Rejection::ClusterExists(address(1))));

    hosts.kill(1);
    hosts.swap_disk(3, Disk { is_damaged: true, ..Disk::default() });
    assert_eq!(hosts.operate(3, Operation::Init), Err(Rejection::Initialized));
}
