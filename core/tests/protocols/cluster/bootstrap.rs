//! One cluster, never two.

use super::hosts::{Disk, Hosts, address, id, joining, listed};
use quorate::ClusterId;
use quorate::cluster::{
    Config, Loss, NodeState, Operation, Outcome, Problem, Rejection, Request, Role, Stage,
};

const THREE: [u64; 3] = [1, 2, 3];

#[test]
fn emptied_nodes_wait_until_an_operator_initializes_one() {
    let mut hosts = Hosts::three();
    for host in THREE {
        hosts.swap_disk(host, Disk::default());
    }
    hosts.run_seconds(60);
    assert!(THREE.iter().all(|host| hosts.problems(*host) == [Problem::NoCluster]));

    hosts.submit(2, Request::Operation(Operation::Init)).expect("the node is empty");
    hosts.until(|hosts| THREE.iter().all(|host| hosts.serves(*host)));
    assert_eq!(hosts.add(3, 7), Some(7));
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
    hosts.until(|hosts| matches!(hosts.problems(1), [Problem::Unlisted { .. }]));
    hosts.launch(1, listed(1, &THREE));
    hosts.settle(2, &[2, 3, 4]);
    assert_eq!(hosts.add(1, 1), Some(6));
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
    hosts.launch(3, listed(3, &THREE));
    hosts.swap_disk(3, Disk::default());
    hosts.settle(2, &[1, 2, 4]);
    assert_eq!(hosts.problems(2), []);
}

#[test]
fn node_does_not_join_another_cluster_than_the_one_named() {
    let mut hosts = Hosts::three();
    hosts.launch(4, Config { cluster: Some(ClusterId::new(7)), ..joining(4, 1, Role::Voter, None) });
    hosts.run_seconds(5);
    assert!(matches!(hosts.problems(4), [Problem::OtherCluster { .. }, Problem::Unanswered]));
    assert_eq!(hosts.node(1).status().nodes.len(), 3);
}

#[test]
fn empty_node_joins_the_cluster_that_it_lists_and_not_one_that_had_its_address() {
    let mut hosts = Hosts::three();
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
    assert!(matches!(hosts.problems(3), [Problem::Unlisted { .. }]));
    assert_eq!(hosts.problems(1), [], "its member is down, and has lost nothing");
    hosts.relaunch(4);
    hosts.settle(4, &[1, 2]);
    assert_eq!(hosts.node(3).status().member, Some((ClusterId::new(7), id(2))));
}

#[test]
fn node_that_nobody_can_reach_gets_no_row() {
    let mut hosts = Hosts::three();
    hosts.cuts = THREE.map(|host| (host, 4)).into();
    hosts.launch(4, Config { list: THREE.map(address).into(), ..joining(4, 1, Role::Voter, None) });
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
fn node_with_entries_stays_in_its_cluster() {
    let mut hosts = Hosts::three();
    hosts.init(3, 7);
    hosts.run_seconds(5);
    assert_eq!([1, 2].map(|host| hosts.id(host)), [Some(1), Some(2)]);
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

#[test]
fn init_fails_while_most_of_the_list_is_silent() {
    let mut hosts = Hosts::three();
    assert_eq!(hosts.add(1, 5), Some(5));
    hosts.cuts = [(1, 3), (2, 3), (3, 1), (3, 2)].into();
    hosts.swap_disk(3, Disk::default());

    hosts.submit(3, Request::Operation(Operation::Init)).expect("the node is empty");
    hosts.run_seconds(5);
    let refusal = Rejection::SilentList([1, 2].map(address).into());
    assert!(matches!(hosts.await_outcome(3), Outcome::Cluster(Err(rejection)) if rejection == refusal));

    hosts.cuts.clear();
    hosts.settle(1, &[1, 2, 4]);
    assert_eq!(hosts.add(3, 1), Some(6));
}

#[test]
fn init_waits_for_a_majority_that_starts_later() {
    let mut hosts = Hosts::default();
    hosts.launch(1, listed(1, &THREE));
    hosts.submit(1, Request::Operation(Operation::Init)).expect("the node is empty");
    hosts.run_seconds(5);
    assert_eq!(hosts.id(1), None);

    hosts.launch(2, listed(2, &THREE));
    hosts.until(|hosts| hosts.serves(1) && hosts.serves(2));
}

#[test]
fn init_hears_a_member_that_answers_after_an_empty_majority() {
    let mut hosts = Hosts::three();
    [1, 2].into_iter().for_each(|host| _ = hosts.kill(host));
    hosts.swap_disk(3, Disk::default());
    hosts.run_seconds(5);
    hosts.submit(3, Request::Operation(Operation::Init)).expect("the node is empty");

    hosts.set_disk(2, Disk::default());
    hosts.relaunch(2);
    hosts.run_seconds(1);
    hosts.relaunch(1);

    assert!(matches!(hosts.await_outcome(3), Outcome::Cluster(Err(Rejection::ClusterExists(_)))));
}

#[test]
fn node_with_a_damaged_log_does_not_count_as_empty() {
    let mut hosts = Hosts::three();
    hosts.kill(1);
    let disk = hosts.kill(2);
    hosts.swap_disk(2, Disk { is_damaged: true, ..disk });
    hosts.swap_disk(3, Disk::default());

    assert_eq!(hosts.operate(3, Operation::Init), Err(Rejection::ClusterExists(address(2))));
}

#[test]
fn former_single_nodes_do_not_serve_side_by_side() {
    let mut hosts = Hosts::default();
    for host in THREE {
        hosts.init(host, 6 + host);
        assert_eq!(hosts.add(host, host), Some(host));
    }

    THREE.into_iter().for_each(|host| hosts.launch(host, listed(host, &THREE)));
    hosts.run_seconds(10);
    let rivals = [2, 3].map(address).into();
    let advice = Problem::SeveralClusters { best: address(1), rivals, is_doubtful: true };
    assert!(THREE.into_iter().all(|host| hosts.problems(host).contains(&advice) && !hosts.serves(host)));

    // Any of them may be the one that counts, and the others keep their data.
    hosts.kill(1);
    hosts.swap_disk(2, Disk::default());
    hosts.until(|hosts| hosts.serves(2) && hosts.serves(3));
    assert_eq!(hosts.add(2, 10), Some(13));
    hosts.relaunch(1);
    hosts.run_seconds(10);
    assert!(!hosts.serves(1));
    hosts.launch(1, listed(1, &[1]));
    assert_eq!(hosts.add(1, 10), Some(11));
}

#[test]
fn single_node_grows_to_three() {
    let mut hosts = Hosts::default();
    hosts.init(1, 7);
    assert_eq!(hosts.add(1, 5), Some(5));

    hosts.launch(1, listed(1, &THREE));
    hosts.run_seconds(5);
    assert_eq!(hosts.problems(1), [Problem::AwaitsList([2, 3].map(address).into())]);

    [2, 3].into_iter().for_each(|host| hosts.launch(host, listed(host, &THREE)));
    hosts.until(|hosts| THREE.into_iter().all(|host| hosts.serves(host)));
    assert_eq!(hosts.add(3, 1), Some(6));
}

#[test]
fn shrunk_cluster_restarts_with_its_old_list() {
    let mut hosts = Hosts::default();
    hosts.init(1, 7);
    [2, 3].into_iter().for_each(|host| hosts.launch(host, joining(host, 1, Role::Voter, None)));
    hosts.settle(1, &THREE);
    for removed in [2, 3] {
        assert_eq!(hosts.operate(1, Operation::Remove(id(removed))), Ok(()));
    }
    [2, 3].into_iter().for_each(|host| _ = hosts.kill(host));
    hosts.run_seconds(30);

    hosts.launch(1, listed(1, &THREE));
    assert_eq!(hosts.add(1, 1), Some(1));
}

#[test]
fn new_cluster_serves_once_a_majority_of_its_list_votes() {
    let mut hosts = Hosts::default();
    hosts.bootstrap(1, 7, Stage::Initialized, &[1, 2, 3, 4, 5]);
    // Neither a shorter list, nor a learner, nor an unlisted voter ends the wait.
    hosts.launch(2, listed(2, &[1, 2]));
    hosts.launch(3, joining(3, 1, Role::Learner, None));
    hosts.launch(6, joining(6, 1, Role::Voter, None));
    hosts.run_seconds(10);
    assert_eq!(hosts.problems(1), [Problem::AwaitsList([3, 4, 5].map(address).into())]);
    assert!([1, 2, 3, 6].into_iter().all(|host| !hosts.serves(host) && hosts.add(host, 1).is_none()));

    hosts.launch(4, joining(4, 1, Role::Voter, None));
    hosts.until(|hosts| hosts.serves(6));
    assert_eq!(hosts.add(6, 1), Some(1));
}

#[test]
fn shorter_list_ends_the_wait_and_no_longer_one_resumes_it() {
    for shorter in [&[1][..], &[1, 2, 3]] {
        let mut hosts = Hosts::default();
        let five = [1, 2, 3, 4, 5];
        hosts.bootstrap(1, 7, Stage::Restored, &five);
        hosts.launch(2, listed(2, &five));
        hosts.run_seconds(5);

        hosts.launch(1, listed(1, shorter));
        hosts.until(|hosts| hosts.serves(1) && hosts.serves(2));
        hosts.launch(1, listed(1, &five));
        hosts.relaunch(2);
        assert_eq!(hosts.add(1, 1), Some(1));
    }
}

#[test]
fn several_restored_founders_wait_and_agree_on_the_directories_to_empty() {
    // Copies of one restored directory have the same cluster ID.
    for second in [8, 7] {
        let mut hosts = Hosts::default();
        hosts.bootstrap(1, 7, Stage::Restored, &THREE);
        hosts.bootstrap(2, second, Stage::Restored, &THREE);
        hosts.launch(3, listed(3, &THREE));
        hosts.run_seconds(10);
        let advice =
            Problem::SeveralClusters { best: address(1), rivals: vec![address(2)], is_doubtful: true };
        assert!(THREE.into_iter().all(|host| hosts.problems(host).contains(&advice) && !hosts.serves(host)));

        hosts.swap_disk(2, Disk::default());
        hosts.until(|hosts| THREE.into_iter().all(|host| hosts.serves(host)));
    }
}

#[test]
fn initialized_node_yields_to_a_cluster_with_data() {
    let mut hosts = Hosts::three();
    assert_eq!(hosts.add(1, 5), Some(5));
    hosts.bootstrap(1, 7, Stage::Initialized, &THREE);
    hosts.settle(2, &[2, 3, 4]);
    assert_eq!(hosts.add(1, 1), Some(6));
}

#[test]
fn founder_does_not_yield_before_it_has_loaded_its_voters() {
    let five = [1, 2, 3, 4, 5];
    let mut hosts = Hosts::default();
    hosts.bootstrap(1, 7, Stage::Initialized, &five);
    [2, 3].into_iter().for_each(|host| hosts.launch(host, listed(host, &five)));
    hosts.until(|hosts| hosts.node(1).status().nodes.get(1).is_some_and(|it| it.state == NodeState::Active));
    hosts.kill(3);

    hosts.host(1).ignores_snapshots = true;
    hosts.relaunch(1);
    hosts.bootstrap(3, 8, Stage::Restored, &five);
    hosts.run_seconds(3);

    assert_eq!(hosts.node(1).status().member, Some((ClusterId::new(7), id(1))));
}

#[test]
fn restored_node_keeps_its_data_and_takes_no_empty_node_from_a_serving_cluster() {
    let five = [1, 2, 3, 4, 5];
    let mut hosts = Hosts::founders(&five, |config| config);
    hosts.bootstrap(1, 7, Stage::Restored, &five);
    hosts.swap_disk(2, Disk::default());
    hosts.settle(3, &[1, 3, 4, 5, 6]);
    hosts.run_seconds(10);

    assert_eq!(hosts.node(1).status().member, Some((ClusterId::new(7), id(1))));
    let advice = Problem::SeveralClusters { best: address(2), rivals: vec![address(1)], is_doubtful: true };
    assert!(hosts.problems(1).contains(&advice));
}
