//! Copies of data directories run, and meet their originals.

use super::hosts::{Disk, Hosts, address, id, joining, listed};
use quorate::cluster::{Config, Leadership, Loss, Operation, Problem, Role};
use std::time::Duration;

const THREE: [u64; 3] = [1, 2, 3];

/// Runs copies of the `copied` hosts out of reach of the originals, three addresses further. Returns the last
/// one.
fn drill(hosts: &mut Hosts, copied: &[u64], act: impl FnOnce(&mut Hosts)) -> Disk {
    hosts.run_seconds(1);
    hosts.cuts =
        THREE.into_iter().flat_map(|one| (4..=6).flat_map(move |it| [(one, it), (it, one)])).collect();
    for host in copied {
        hosts.set_disk(host + 3, hosts.disk(*host));
        hosts.launch(host + 3, joining(host + 3, copied[0] + 3, Role::Voter, None));
    }
    hosts.run_seconds(3);
    act(hosts);
    hosts.cuts.clear();
    copied.iter().map(|host| hosts.kill(host + 3)).last().expect("a copy")
}

#[test]
fn copy_that_comes_back_stops_no_original_in_any_order_of_starts() {
    for order in [[1, 2, 3], [3, 1, 2], [2, 3, 1]] {
        let mut hosts = Hosts::three();
        let copy = drill(&mut hosts, &THREE, |hosts| assert_eq!(hosts.add(4, 100), Some(100)));
        THREE.into_iter().for_each(|host| _ = hosts.kill(host));
        hosts.set_disk(3, copy);
        for host in order {
            hosts.relaunch(host);
            hosts.run_seconds(5);
        }
        assert_eq!(hosts.add(1, 1), Some(1));
        assert_eq!(hosts.problems(2), [Problem::OtherHistory { address: address(3) }]);
        // The way out.
        hosts.swap_disk(3, Disk::default());
        hosts.settle(1, &[1, 2, 4]);
    }
}

#[test]
fn node_refuses_a_copy_that_has_met_a_copy_of_its_peer() {
    let mut hosts = Hosts::three();
    let copy = drill(&mut hosts, &[1, 3], |hosts| assert_eq!(hosts.add(4, 100), Some(100)));
    hosts.swap_disk(3, copy);
    hosts.run_seconds(5);
    assert_eq!((hosts.add(2, 1), &hosts.node(2).status().admitted[..]), (Some(1), &[id(1)][..]));
}

#[test]
fn removal_in_a_drill_does_not_reach_the_original() {
    let mut hosts = Hosts::three();
    drill(&mut hosts, &THREE, |hosts| {
        hosts.operate(5, Operation::Remove(id(1))).expect("it is a member");
        hosts.settle(5, &[2, 3]);
    });
    [2, 3].into_iter().for_each(|host| _ = hosts.kill(host));
    [5, 6].into_iter().for_each(|host| hosts.launch(host, joining(host, 1, Role::Voter, None)));
    hosts.run_seconds(10);
    hosts.relaunch(2);
    assert_eq!((hosts.add(1, 1), hosts.id(1)), (Some(1), Some(1)));
}

/// The copies have run at the addresses of the originals, so these cannot tell them from their own future.
fn originals_and_a_later_copy() -> (Hosts, Disk) {
    let mut hosts = Hosts::three();
    hosts.run_seconds(1);
    let originals = THREE.map(|host| hosts.kill(host));
    THREE.into_iter().for_each(|host| hosts.relaunch(host));
    hosts.run_seconds(2);
    let later = THREE.map(|host| hosts.kill(host));
    THREE.into_iter().zip(originals).for_each(|(host, disk)| hosts.set_disk(host, disk));
    (hosts, later[2].clone())
}

/// Nodes 1 and 2 serve, and have added 1. Node 3 wrongly accuses node 1, and cannot reach node 2.
fn majority_with_an_accused_node() -> Hosts {
    let (mut hosts, later) = originals_and_a_later_copy();
    [1, 2].into_iter().for_each(|host| hosts.relaunch(host));
    assert_eq!(hosts.add(1, 1), Some(1));
    hosts.cuts = vec![(2, 3), (3, 2)];
    hosts.swap_disk(3, later);
    hosts.run_seconds(5);
    hosts
}

#[test]
fn serving_majority_continues_when_one_peer_accuses_one_of_its_nodes() {
    let mut hosts = majority_with_an_accused_node();
    assert_eq!(hosts.add(1, 1), Some(2));
    assert_eq!(hosts.problems(1), [Problem::OtherHistory { address: address(3) }]);
}

#[test]
fn accused_node_that_continues_outlasts_an_election_of_the_machine() {
    let mut hosts = majority_with_an_accused_node();
    for _ in 0..200 {
        hosts.in_flight.retain(|packet| !packet.is_of_machine());
        hosts.step();
    }
    assert_eq!(hosts.leader(1), None);

    hosts.run_seconds(5);
    assert_eq!(hosts.add(1, 1), Some(2));
}

#[test]
fn serving_majority_keeps_its_ids_although_a_copy_has_removed_them() {
    let mut hosts = Hosts::three();
    hosts.run_seconds(1);
    let originals = [1, 2].map(|host| hosts.kill(host));
    for host in [1, 2] {
        hosts.relaunch(host);
    }
    for (removed, left) in [(1, &[2, 3][..]), (2, &[3])] {
        hosts.run_seconds(3);
        hosts.operate(3, Operation::Remove(id(removed))).expect("it is a member");
        hosts.settle(3, left);
    }
    hosts.run_seconds(3);
    hosts.kill(3);

    for (host, disk) in [1, 2].into_iter().zip(originals) {
        hosts.swap_disk(host, disk);
    }
    assert_eq!(hosts.add(1, 1), Some(1));

    hosts.cuts = links(2, 3).into();
    hosts.relaunch(3);
    hosts.run_seconds(5);
    assert_eq!(hosts.id(1), Some(1));
    assert_eq!(hosts.add(1, 1), Some(2));
}

#[test]
fn suspended_nodes_that_are_a_majority_continue() {
    let (mut hosts, later) = originals_and_a_later_copy();
    hosts.swap_disk(3, later);
    for host in [1, 2] {
        hosts.relaunch(host);
        hosts.until(|hosts| {
            hosts.problems(host).contains(&Problem::AwaitsId(Loss::Outdated { known_to: id(3) }))
        });
        hosts.run_seconds(1);
        hosts.kill(host);
    }
    hosts.kill(3);
    [1, 2].into_iter().for_each(|host| hosts.relaunch(host));
    hosts.run_seconds(3);
    assert_eq!((hosts.add(1, 1), hosts.problems(1)), (Some(1), &[][..]));
}

#[test]
fn suspension_ends_when_the_accuser_is_replaced_by_its_original() {
    let (mut hosts, later) = originals_and_a_later_copy();
    let original = hosts.swap_disk(3, later);
    hosts.launch(1, listed(1, &THREE));
    hosts.run_seconds(3);
    assert_eq!(hosts.add(1, 1), None);
    hosts.swap_disk(3, original);
    hosts.run_seconds(1);
    assert_eq!((hosts.add(1, 1), hosts.id(1)), (Some(1), Some(1)));
}

#[test]
fn old_copy_of_the_only_voter_stops_serving_when_it_meets_a_later_one() {
    let mut hosts = Hosts::default();
    hosts.init(1, 7);
    hosts.settle(1, &[1]);
    let copy = hosts.disk(1);
    hosts.relaunch(1);
    hosts.launch(2, joining(2, 1, Role::Voter, None));
    hosts.settle(1, &[1, 2]);
    hosts.swap_disk(1, copy);
    hosts.run_seconds(2);
    hosts.kill(2);
    hosts.run_seconds(5);
    assert_eq!(hosts.add(1, 1), None);
}

#[test]
fn suspension_ends_if_a_majority_has_waited_long_for_the_accuser() {
    let (mut hosts, later) = originals_and_a_later_copy();
    hosts.swap_disk(3, later);
    hosts.relaunch(1);
    hosts.run_seconds(2);
    hosts.kill(3);
    hosts.relaunch(2);
    hosts.run_seconds(20);
    assert_eq!(hosts.add(2, 0), None);
    hosts.run_seconds(7);
    assert_eq!((hosts.add(1, 1), hosts.id(1)), (Some(1), Some(1)));
}

#[test]
fn emptied_node_follows_its_list_and_not_the_copies_that_call_it() {
    let mut hosts = Hosts::three();
    drill(&mut hosts, &THREE, |_| {});
    (4..=6).for_each(|host| hosts.launch(host, joining(host, 3, Role::Voter, None)));
    hosts.kill(2);
    hosts.swap_disk(3, Disk::default());
    hosts.run_seconds(10);
    hosts.relaunch(2);
    hosts.settle(1, &[1, 2, 4]);
}

#[test]
fn duplicate_that_stops_just_after_its_original_does_not_take_its_place() {
    let mut hosts = Hosts::three();
    hosts.run_seconds(1);
    hosts.set_disk(4, hosts.disk(3));
    hosts.launch(4, joining(4, 1, Role::Voter, None));
    hosts.run_seconds(1);
    hosts.kill(3);
    hosts.run_seconds(1);
    hosts.kill(4);
    hosts.run_seconds(3);
    hosts.relaunch(3);
    assert_eq!(hosts.add(3, 1), Some(1));
}

#[test]
fn duplicate_that_has_stopped_is_not_recorded_when_its_original_restarts() {
    let mut hosts = Hosts::three();
    hosts.run_seconds(1);
    hosts.set_disk(4, hosts.disk(3));
    hosts.launch(4, joining(4, 1, Role::Voter, None));
    hosts.run_seconds(3);
    hosts.kill(4);
    hosts.kill(3);
    hosts.run_seconds(2);
    // Its first greetings are lost, so the next ones count before it vouches for anybody.
    hosts.cuts = [(3, 1), (3, 2)].into();
    hosts.relaunch(3);
    (0..40).for_each(|_| hosts.step());
    hosts.cuts.clear();
    assert_eq!(hosts.add(3, 1), Some(1));
}

/// The links between two hosts, in both directions.
fn links(one: u64, other: u64) -> [(u64, u64); 2] {
    [(one, other), (other, one)]
}

#[test]
fn node_that_restarts_and_hears_a_copy_first_waits_for_the_original() {
    let mut hosts = Hosts::three();
    hosts.run_seconds(1);
    hosts.set_disk(6, hosts.disk(3));
    hosts.launch(6, joining(6, 2, Role::Voter, None));
    hosts.run_seconds(1);
    hosts.relaunch(2);
    hosts.cuts = [links(2, 1), links(2, 3)].concat();
    hosts.run_seconds(1);
    hosts.cuts.clear();
    hosts.run_seconds(10);
    assert_eq!((hosts.add(1, 1), hosts.add(2, 10)), (Some(1), Some(11)));
}

#[test]
fn old_copy_forms_no_majority_with_a_lagging_node_while_its_accuser_runs() {
    for restarts in [false, true] {
        let mut hosts = Hosts::three();
        hosts.run_seconds(1);
        let leader = hosts.leader(1).expect("the cluster has settled");
        let (old, lagging) = (leader % 3 + 1, (leader + 1) % 3 + 1);
        let copy = hosts.disk(old);
        hosts.cuts = links(leader, lagging).into();
        if restarts {
            hosts.relaunch(old);
        }
        assert_eq!(hosts.add(leader, 100), Some(100));
        hosts.swap_disk(old, copy);
        hosts.run_seconds(40);
        hosts.cuts.clear();
        hosts.run_seconds(10);
        assert_eq!(hosts.add(lagging, 1), Some(101));
    }
}

/// Returns the hosts, the follower that the machine's leader needs for a majority, and the one that it cannot
/// reach. The table keeps its leader, so each `leader` gives that node another of the three parts.
fn leader_with_one_follower(leader: u64) -> (Hosts, u64, u64) {
    let mut hosts = Hosts::three();
    let prefer = Operation::SetLeadership(id(leader), Leadership::Preferred);
    hosts.operate(leader, prefer).expect("it is a member");
    hosts.until(|hosts| hosts.leader(leader) == Some(leader));

    let needed = leader % 3 + 1;
    let lagging = needed % 3 + 1;
    hosts.cuts = links(leader, lagging).into();
    hosts.run_seconds(5);
    (hosts, needed, lagging)
}

#[test]
fn old_copy_overwrites_nothing_whichever_node_leads_the_table() {
    for leader in THREE {
        let (mut hosts, old, lagging) = leader_with_one_follower(leader);
        let copy = hosts.disk(old);
        assert_eq!(hosts.add(leader, 100), Some(100));
        hosts.swap_disk(old, copy);
        hosts.run_seconds(10);

        hosts.cuts.clear();
        hosts.run_seconds(10);
        assert_eq!(hosts.add(lagging, 1), Some(101), "the leader was {leader}");
    }
}

const LONG_TIMEOUT: Duration = Duration::from_secs(3);

/// Suspends an old copy that keeps the table's leader for long, and stops its accuser for a while.
fn assert_that_old_copy_waits(machine_election_timeout: Option<Duration>) {
    for leader in THREE {
        let (mut hosts, old, lagging) = leader_with_one_follower(leader);
        let copy = hosts.disk(old);
        assert_eq!(hosts.add(leader, 100), Some(100));
        hosts.kill(old);
        hosts.set_disk(old, copy);
        hosts.app(old).machine_election_timeout = machine_election_timeout;
        hosts.launch(old, Config { election_timeout: LONG_TIMEOUT, ..listed(old, &THREE) });
        let suspended = Problem::AwaitsId(Loss::Outdated { known_to: id(leader) });
        hosts.until(|hosts| hosts.problems(old).contains(&suspended));

        hosts.kill(leader);
        hosts.run_seconds(15);
        hosts.relaunch(leader);
        hosts.cuts.clear();
        hosts.run_seconds(10);
        assert_eq!(hosts.add(lagging, 1), Some(101), "the leader was {leader}");
    }
}

#[test]
fn old_copy_waits_for_a_silent_accuser_that_it_still_takes_for_its_leader() {
    assert_that_old_copy_waits(Some(LONG_TIMEOUT));
}

#[test]
fn old_copy_waits_although_only_the_machine_has_no_leader() {
    assert_that_old_copy_waits(None);
}

#[test]
fn suspension_ends_the_sessions_of_a_node_at_once() {
    let mut hosts = Hosts::three();
    hosts.run_seconds(1);
    let leader = hosts.leader(1).expect("the cluster has settled");
    let (old, third) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let copy = hosts.disk(old);
    assert_eq!(hosts.add(leader, 100), Some(100));
    hosts.cuts = links(leader, old).into();
    hosts.swap_disk(old, copy);
    hosts.until(|hosts| hosts.node(old).status().admitted.contains(&id(third)));
    // The third node does not learn of the suspension.
    hosts.cuts = vec![(old, third)];
    hosts.until(|hosts| {
        hosts.problems(old).contains(&Problem::AwaitsId(Loss::Outdated { known_to: id(leader) }))
    });
    hosts.step();
    assert_eq!(hosts.node(old).status().admitted, []);
}

#[test]
fn node_that_its_leader_accuses_does_not_continue_for_a_moment() {
    for leader in THREE {
        let (mut hosts, old, _) = leader_with_one_follower(leader);
        let copy = hosts.disk(old);
        assert_eq!(hosts.add(leader, 100), Some(100));
        hosts.swap_disk(old, copy);
        hosts.until(|hosts| {
            assert!(!hosts.problems(old).contains(&Problem::OtherHistory { address: address(leader) }));
            hosts.problems(old).contains(&Problem::AwaitsId(Loss::Outdated { known_to: id(leader) }))
        });
    }
}
