//! Nodes lose their data, and return.

use super::hosts::{Disk, Hosts, NO_LEADER, address, id, joining, listed};
use crate::driver::Envelope;
use quorate::cluster::{
    Config, DiskSpace, Fact, Identity, IdentityFile, Loss, Operation, Problem, Rejection, Request, Role, Stop,
};
use quorate::raft::Stall;

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn emptied_node_votes_again_as_often_as_needed() {
    let mut hosts = Hosts::three();
    for new in 4..=44 {
        hosts.swap_disk(3, Disk::default());
        hosts.settle(1, &[1, 2, new]);
        assert_eq!(hosts.add(3, 1), Some(new - 3));
    }
}

#[test]
fn emptied_node_makes_no_majority_with_one_that_is_behind() {
    let mut hosts = Hosts::three();
    hosts.kill(2);
    assert_eq!(hosts.add(1, 100), Some(100));
    hosts.kill(1);
    hosts.swap_disk(3, Disk::default());
    hosts.relaunch(2);
    assert_eq!(hosts.add(2, 0), None);
    assert_eq!(hosts.problems(3), [Problem::AwaitsId(Loss::Empty)]);
    hosts.relaunch(1);
    hosts.settle(1, &[1, 2, 4]);
    assert_eq!(hosts.add(3, 0), Some(100));
}

#[test]
fn loss_is_reported_while_a_group_does_not_admit_the_successor() {
    let mut hosts = Hosts::three();
    hosts.swap_disk(3, Disk::default());
    for _ in 0..500 {
        hosts.in_flight.retain(|packet| !packet.is_of_machine());
        hosts.step();
    }
    assert_eq!(hosts.id(3), Some(4));
    assert_eq!(hosts.problems(1), [Problem::LostData(id(3)), NO_LEADER]);
    hosts.settle(1, &[1, 2, 4]);
    hosts.until(|hosts| hosts.problems(1).is_empty());
}

#[test]
fn request_of_a_dead_process_does_not_displace_its_successor() {
    // The successor gets no data, so it is still joining when the leader changes.
    let run_half_a_second = |hosts: &mut Hosts| {
        for _ in 0..50 {
            hosts.in_flight.retain(|packet| packet.to != 3 || !packet.is_of_machine());
            hosts.step();
        }
    };
    let mut hosts = Hosts::three();
    hosts.kill(3);
    hosts.run_seconds(3);
    hosts.submit(2, Request::HandOver).expect("it runs");
    // A node that has resigned refuses to lead for a while.
    hosts.run_seconds(10);
    // Only node 2 hears the first process, and only node 1, the leader, hears the second one.
    for (deaf, contact) in [(1, 2), (2, 1)] {
        hosts.cuts = [(3, deaf), (deaf, 3)].into();
        hosts.swap_disk(3, Disk::default());
        hosts.launch(3, listed(3, &[contact, 3]));
        run_half_a_second(&mut hosts);
    }
    assert_eq!(hosts.id(3), Some(4));
    hosts.submit(1, Request::HandOver).expect("it runs");
    run_half_a_second(&mut hosts);
    assert_eq!(hosts.leader(1), Some(2));
    hosts.heal();
    hosts.settle(1, &[1, 2, 4]);
}

#[test]
fn restarted_nodes_report_no_loss_that_has_healed() {
    let mut hosts = Hosts::three();
    hosts.swap_disk(3, Disk::default());
    hosts.settle(1, &[1, 2, 4]);
    hosts.run_seconds(3);
    (1..=3).for_each(|host| _ = hosts.kill(host));
    (1..=3).for_each(|host| hosts.relaunch(host));
    for _ in 0..500 {
        // The table has the successor long before the group applies its log.
        hosts.in_flight.retain(|packet| !packet.is_of_machine());
        hosts.step();
        assert!(!hosts.problems(1).contains(&Problem::LostData(id(3))));
    }
    let kept = hosts.node(1).status().nodes.iter().filter(|node| node.is_replica);
    let kept: Vec<_> = kept.map(|node| node.row.id).collect();
    assert!(kept.contains(&id(2)) && !kept.contains(&id(3)), "{kept:?}");
}

/// Seed 10389 of `cluster`: the others may have lost the row of the successor.
#[test]
fn loss_is_reported_by_a_node_whose_table_lacks_the_successor() {
    let mut hosts = Hosts::three();
    [4, 5].into_iter().for_each(|host| hosts.launch(host, joining(host, 1, Role::Voter, None)));
    hosts.settle(1, &[1, 2, 3, 4, 5]);
    hosts.swap_disk(3, Disk::default());
    for _ in 0..500 {
        hosts.in_flight.retain(|packet| packet.to != 1 || !packet.is_of_table() && !packet.is_of_machine());
        hosts.step();
    }
    assert_eq!((hosts.id(3), hosts.problems(1)), (Some(6), &[Problem::LostData(id(3)), NO_LEADER][..]));
}

#[test]
fn loss_of_a_removed_node_is_reported_while_a_group_counts_on_it() {
    let run_without_the_machine = |hosts: &mut Hosts| {
        for _ in 0..500 {
            hosts.in_flight.retain(|packet| !packet.is_of_machine());
            hosts.step();
        }
    };
    let mut hosts = Hosts::three();
    hosts.submit(1, Request::Operation(Operation::Remove(id(3)))).expect("it runs");
    run_without_the_machine(&mut hosts);
    hosts.set_disk(3, Disk::default());
    hosts.launch(3, joining(3, 1, Role::Voter, None));
    run_without_the_machine(&mut hosts);
    assert_eq!((hosts.id(3), hosts.problems(1)), (Some(4), &[Problem::LostData(id(3)), NO_LEADER][..]));
}

#[test]
fn old_copy_does_not_vote_after_a_peer_has_noticed_it() {
    let mut hosts = Hosts::three();
    let copy = hosts.kill(3);
    hosts.kill(2);
    hosts.relaunch(3);
    assert_eq!(hosts.add(1, 100), Some(100));
    hosts.swap_disk(3, copy);
    hosts.until(|hosts| hosts.problems(3).contains(&Problem::AwaitsId(Loss::Outdated { known_to: id(1) })));
    // Node 2 has not met the later incarnation.
    hosts.kill(1);
    [2, 3].into_iter().for_each(|host| hosts.relaunch(host));
    assert_eq!(hosts.add(2, 0), None);
    hosts.relaunch(1);
    hosts.settle(1, &[1, 2, 4]);
    assert_eq!(hosts.add(3, 0), Some(100));
}

#[test]
fn accused_node_keeps_its_data_while_a_group_needs_its_vote() {
    let mut hosts = Hosts::three();
    let copy = hosts.kill(3);
    hosts.relaunch(3);
    for host in [4, 5] {
        hosts.launch(host, joining(host, 1, Role::Learner, None));
        hosts.run_seconds(2);
    }
    // The table's group gets two more voters, and the machine's group does not.
    for host in [4, 5] {
        hosts.submit(1, Request::Operation(Operation::SetRole(id(host), Role::Voter))).expect("it runs");
    }
    hosts.kill(2);
    for _ in 0..400 {
        hosts.in_flight.retain(|packet| !packet.is_of_machine());
        hosts.step();
    }
    hosts.swap_disk(3, copy);
    hosts.run_seconds(5);
    assert_eq!(hosts.id(3), Some(3));
    hosts.relaunch(2);
    hosts.settle(1, &[1, 2, 4, 5, 6]);
}

#[test]
fn leader_does_not_reject_an_id_that_its_table_has_not_reached() {
    let mut hosts = Hosts::three();
    let Some(IdentityFile::Member(third)) = hosts.app(3).identity.clone() else { panic!("a member") };
    let mut identity = Identity { id: id(4), founders: [].into(), ..third };
    identity.contacts.push(address(3));
    hosts.set_disk(
        4,
        Disk { identity: Some(IdentityFile::Member(identity)), is_damaged: true, ..Disk::default() },
    );
    hosts.launch(4, Config::new(address(4)));
    hosts.run_seconds(5);
    assert_eq!(hosts.app(4).stops, []);
}

#[test]
fn leader_notices_a_copy_of_a_running_node() {
    let mut hosts = Hosts::three();
    let leader = hosts.leader(1).expect("the cluster has settled");
    let follower = leader % 3 + 1;
    let copy = hosts.disk(follower);
    assert_eq!(hosts.add(follower, 100), Some(100));
    hosts.run_seconds(1);
    hosts.swap_disk(follower, copy);
    hosts.until(|hosts| hosts.id(follower) == Some(4));
}

#[test]
fn node_that_knows_of_overwritten_entries_is_reported_by_all() {
    let mut hosts = Hosts::three();
    hosts.run_seconds(1);
    let copy = hosts.disk(2);
    hosts.kill(3);
    assert_eq!(hosts.add(1, 100), Some(100));
    hosts.run_seconds(1);
    hosts.kill(1);
    hosts.swap_disk(2, copy);
    hosts.relaunch(3);
    assert_eq!(hosts.add(3, 1), Some(1), "nobody who runs can know");
    hosts.relaunch(1);
    hosts.until(|hosts| (1..=3).all(|host| hosts.problems(host).contains(&Problem::Diverged(id(1)))));
}

#[test]
fn volumes_that_are_mounted_late_cost_no_member() {
    let mut hosts = Hosts::three();
    let volumes = [2, 3].map(|host| (host, hosts.swap_disk(host, Disk::default())));
    hosts.run_seconds(5);
    volumes.into_iter().for_each(|(host, volume)| _ = hosts.swap_disk(host, volume));
    hosts.run_seconds(5);
    hosts.settle(1, &[1, 2, 3]);
}

#[test]
fn volume_that_returns_during_the_healing_keeps_its_id() {
    let mut hosts = Hosts::three();
    let volume = hosts.swap_disk(3, Disk::default());
    hosts.until(|hosts| hosts.id(3) == Some(4));
    hosts.swap_disk(3, volume);
    hosts.run_seconds(3);
    hosts.settle(1, &[1, 2, 3]);
}

#[test]
fn volume_that_returns_after_the_healing_gets_a_new_id() {
    let mut hosts = Hosts::three();
    let volume = hosts.swap_disk(3, Disk::default());
    hosts.settle(1, &[1, 2, 4]);
    hosts.swap_disk(3, volume);
    hosts.settle(1, &[1, 2, 5]);
}

#[test]
fn lost_file_of_identity_is_written_again() {
    let mut hosts = Hosts::three();
    for host in 1..=3 {
        let disk = hosts.kill(host);
        hosts.swap_disk(host, Disk { identity: None, ..disk });
    }
    assert_eq!(hosts.add(1, 1), Some(1));
    assert!(hosts.id(2) == Some(2) && hosts.app(2).identity.is_some());
}

#[test]
fn node_that_has_joined_or_healed_keeps_its_id_without_the_file() {
    let mut hosts = Hosts::three();
    hosts.launch(4, joining(4, 1, Role::Voter, None));
    hosts.settle(1, &[1, 2, 3, 4]);
    hosts.swap_disk(3, Disk::default());
    hosts.settle(1, &[1, 2, 4, 5]);
    for host in [3, 4] {
        let disk = hosts.kill(host);
        hosts.swap_disk(host, Disk { identity: None, ..disk });
    }
    assert_eq!((hosts.add(3, 1), hosts.id(3), hosts.id(4)), (Some(1), Some(5), Some(4)));
}

#[test]
fn node_whose_snapshot_is_missing_gets_a_new_id() {
    let mut hosts = Hosts::three();
    hosts.swap_disk(3, Disk::default());
    hosts.settle(3, &[1, 2, 4]);
    let disk = hosts.kill(3);
    assert!(!disk.store.snapshots.is_empty());
    hosts.swap_disk(
        3,
        Disk { store: crate::driver::disk::Disk { snapshots: Vec::new(), ..disk.store }, ..disk },
    );
    hosts.settle(1, &[1, 2, 5]);
}

#[test]
fn emptied_node_heals_while_its_only_seed_cannot_write() {
    let mut hosts = Hosts::three();
    hosts.launch(4, joining(4, 1, Role::Spare, None));
    hosts.until(|hosts| hosts.id(4).is_some());
    hosts.run_seconds(2);
    let full = DiskSpace { has_rejected_write: true, ..DiskSpace::default() };
    hosts.submit(1, Request::Fact(Fact::DiskSpace(full))).expect("a fact");
    hosts.host(1).is_disk_stalled = true;
    hosts.swap_disk(4, Disk::default());
    hosts.until(|hosts| hosts.id(4) == Some(5));
    assert_eq!(hosts.add(4, 1), Some(1));
}

#[test]
fn late_greetings_of_an_earlier_incarnation_hide_no_old_copy() {
    let (mut hosts, mut late) = (Hosts::three(), Vec::new());
    hosts.relaunch(3);
    for _ in 0..100 {
        hosts.step();
        late.extend(hosts.in_flight.iter().filter(|packet| packet.from == 3).cloned());
    }
    let copy = hosts.kill(3);
    hosts.relaunch(3);
    hosts.run_seconds(1);
    hosts.kill(3);
    hosts.in_flight = late;
    hosts.run_seconds(1);
    hosts.swap_disk(3, copy);
    hosts.until(|hosts| hosts.id(3) == Some(4));
}

#[test]
fn damaged_log_stays_until_a_majority_grants_a_new_id() {
    let mut hosts = Hosts::three();
    hosts.kill(2);
    let disk = hosts.kill(3);
    hosts.set_disk(3, Disk { is_damaged: true, ..disk });
    hosts.launch(3, Config::new(address(3)));
    hosts.run_seconds(10);
    assert!(hosts.id(3).is_none() && !hosts.disk(3).store.log.is_empty());
    hosts.relaunch(2);
    hosts.settle(1, &[1, 2, 4]);
}

#[test]
fn only_node_with_a_damaged_log_stops() {
    let mut hosts = Hosts::default();
    hosts.init(1, 7);
    hosts.submit(1, Request::Fact(Fact::Damage)).expect("a fact");
    hosts.until(|hosts| hosts.has_stopped(1, &Stop::Rejected(Rejection::Alone)));
}

#[test]
fn old_copy_from_the_time_without_peers_heals() {
    let mut hosts = Hosts::default();
    hosts.init(1, 7);
    hosts.settle(1, &[1]);
    let copy = hosts.disk(1);
    hosts.relaunch(1);
    for host in [2, 3] {
        hosts.launch(host, joining(host, 1, Role::Voter, None));
        hosts.settle(1, &Vec::from_iter(1..=host));
    }
    hosts.swap_disk(1, copy);
    hosts.settle(2, &[2, 3, 4]);
}

#[test]
fn peer_is_admitted_only_after_its_incarnation_is_durable() {
    let mut hosts = Hosts::three();
    hosts.host(1).is_disk_stalled = true;
    hosts.relaunch(2);
    hosts.run_seconds(2);
    assert_eq!(hosts.node(1).status().admitted, [id(3)]);
    hosts.host(1).is_disk_stalled = false;
    hosts.until(|hosts| hosts.node(1).status().admitted.len() == 2);
}

#[test]
fn node_is_silent_until_its_incarnation_is_durable() {
    let mut hosts = Hosts::three();
    hosts.host(2).is_disk_stalled = true;
    hosts.relaunch(2);
    for _ in 0..100 {
        hosts.step();
        assert!(hosts.in_flight.iter().all(|packet| packet.from != 2));
    }
}

#[test]
fn message_of_an_earlier_incarnation_is_dropped() {
    let mut hosts = Hosts::three();
    let leader = hosts.leader(1).expect("the cluster has settled");
    let follower = leader % 3 + 1;
    let is_late = |packet: &Envelope| packet.to == follower && packet.is_of_machine();
    hosts.until(|hosts| hosts.in_flight.iter().any(is_late));
    let late: Vec<_> = hosts.in_flight.clone().into_iter().filter(is_late).collect();
    hosts.relaunch(follower);
    for _ in 0..100 {
        hosts.in_flight.retain(|packet| !packet.is_of_machine());
        hosts.in_flight.extend(late.clone());
        hosts.step();
        assert_eq!(hosts.leader(follower), None);
    }
}

#[test]
fn data_are_refused_once_the_voters_with_space_are_no_majority() {
    let mut hosts = Hosts::three();
    let leader = hosts.leader(1).expect("the cluster has settled");
    let (other, third) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let full = DiskSpace { total_bytes: 1 << 30, has_rejected_write: true, ..DiskSpace::default() };
    hosts.submit(leader, Request::Fact(Fact::DiskSpace(full))).expect("a fact");
    hosts.run_seconds(2);
    assert!(hosts.leader(other) != Some(leader) && !hosts.node(other).status().refuses_data);
    hosts.kill(third);
    hosts.until(|hosts| hosts.node(other).status().refuses_data);
    let freed = DiskSpace { free_bytes: 1 << 29, has_rejected_write: false, ..full };
    hosts.submit(leader, Request::Fact(Fact::DiskSpace(freed))).expect("a fact");
    hosts.until(|hosts| !hosts.node(other).status().refuses_data);
}

#[test]
fn late_greeting_of_the_predecessor_does_not_withdraw_its_successor() {
    let (mut hosts, mut late) = (Hosts::three(), Vec::new());
    for _ in 0..30 {
        hosts.step();
        late.extend(hosts.in_flight.iter().filter(|packet| packet.from == 3).cloned());
    }
    hosts.swap_disk(3, Disk::default());
    hosts.until(|hosts| hosts.id(3) == Some(4));
    hosts.in_flight.extend(late);
    hosts.settle(1, &[1, 2, 4]);
}

#[test]
fn node_whose_disk_hangs_says_so() {
    let mut hosts = Hosts::three();
    hosts.host(1).is_disk_stalled = true;
    assert_eq!(hosts.add(2, 1), Some(1));
    hosts.run_seconds(5);
    assert_eq!(hosts.problems(1), [Problem::Stalled { stall: Stall::Disk }]);
    assert_eq!(hosts.problems(2), [Problem::HungDisk(id(1))]);
}

#[test]
fn pair_that_loses_a_disk_names_recover_and_resumes_if_the_disk_returns() {
    let mut hosts = Hosts::default();
    hosts.init(1, 7);
    hosts.launch(2, joining(2, 1, Role::Voter, None));
    hosts.settle(2, &[1, 2]);

    let volume = hosts.swap_disk(2, Disk::default());
    hosts.run_seconds(30);
    assert_eq!(hosts.id(2), None);
    assert!(hosts.problems(1).iter().any(|problem| problem.to_string().contains("`quorate recover`")));

    hosts.swap_disk(2, volume);
    assert_eq!(hosts.add(1, 1), Some(1));
}
