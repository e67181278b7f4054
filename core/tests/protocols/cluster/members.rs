//! An operator changes the members and the version.

use super::hosts::{Disk, Hosts, address, id, joining, listed};
use crate::sum::SumCommand;
use quorate::cluster::{Command, Fact, Identity, IdentityFile, Outcome, Problem, Proposal, Table};
use quorate::cluster::{Config, Leadership, NodeState, Operation, Reason, Rejection, Request, Role, Stop};
use quorate::raft::{Member, MemberRole};
use quorate::{Application, ClusterId, CommandIndex, EntryMeta, Index, Timestamp, replicated};
use std::time::Duration;

fn release(mut config: Config, version: u8) -> Config {
    config.node.version = version;
    config
}

#[test]
fn replaced_node_stays_until_its_successor_has_the_data() {
    let mut hosts = Hosts::three();
    hosts.launch(4, joining(4, 1, Role::Voter, Some(3)));
    hosts.until(|hosts| hosts.id(4).is_some());
    hosts.kill(4);
    hosts.run_seconds(5);
    assert_eq!(hosts.node(1).status().nodes[2].state, NodeState::Active);
    hosts.relaunch(4);
    hosts.settle(1, &[1, 2, 4]);
    hosts.until(|hosts| hosts.has_stopped(3, &Stop::Rejected(Rejection::Removed)));
}

#[test]
fn replaced_node_does_not_return_for_a_withdrawn_successor_at_its_address() {
    let mut hosts = Hosts::three();
    let volume = hosts.swap_disk(3, Disk::default());
    hosts.until(|hosts| hosts.id(3) == Some(4));
    hosts.swap_disk(3, volume);
    hosts.settle(1, &[1, 2, 3]);

    hosts.launch(4, joining(4, 1, Role::Voter, Some(3)));
    hosts.until(|hosts| hosts.has_stopped(3, &Stop::Rejected(Rejection::Removed)));
    hosts.settle(1, &[1, 2, 5]);
}

#[test]
fn node_that_is_replaced_while_an_empty_one_joins_at_its_address_stays_out() {
    for seconds_until_return in [0, 30] {
        let mut hosts = Hosts::three();
        let volume = hosts.swap_disk(3, Disk::default());
        hosts.until(|hosts| hosts.id(3) == Some(4));
        hosts.kill(3);
        hosts.launch(4, joining(4, 1, Role::Voter, Some(3)));
        hosts.until(|hosts| hosts.serves(4));
        hosts.run_seconds(seconds_until_return);

        hosts.set_disk(3, volume);
        hosts.relaunch(3);
        hosts.until(|hosts| hosts.has_stopped(3, &Stop::Rejected(Rejection::Removed)));
        hosts.run_seconds(25);
        hosts.settle(1, &[1, 2, 5]);
    }
}

#[test]
fn node_that_vanishes_while_it_joins_is_withdrawn_and_may_return() {
    let mut hosts = Hosts::three();
    hosts.launch(4, joining(4, 1, Role::Voter, None));
    hosts.until(|hosts| hosts.id(4).is_some());
    hosts.kill(4);
    hosts.run_seconds(20);
    hosts.settle(1, &[1, 2, 3]);
    hosts.relaunch(4);
    hosts.settle(1, &[1, 2, 3, 5]);
}

#[test]
fn removed_node_returns_only_with_an_empty_directory() {
    let mut hosts = Hosts::three();
    hosts.operate(3, Operation::Remove(id(3))).expect("it is a member");
    hosts.until(|hosts| hosts.has_stopped(3, &Stop::Rejected(Rejection::Removed)));
    hosts.relaunch(3);
    hosts.run_seconds(5);
    assert!(hosts.host(3).machine.is_none());
    hosts.swap_disk(3, Disk::default());
    hosts.settle(1, &[1, 2, 4]);
}

#[test]
fn successor_that_is_removed_while_it_joins_stays_out() {
    let mut hosts = Hosts::three();
    hosts.swap_disk(3, Disk::default());
    hosts.until(|hosts| hosts.id(3) == Some(4));
    hosts.kill(3);
    hosts.operate(1, Operation::Remove(id(4))).expect("it is a member");
    hosts.relaunch(3);
    hosts.until(|hosts| hosts.has_stopped(3, &Stop::Rejected(Rejection::Removed)));
}

#[test]
fn cluster_shrinks_to_one_voter_and_no_further() {
    let mut hosts = Hosts::three();
    hosts.operate(1, Operation::Remove(id(2))).expect("it is a member");
    hosts.operate(1, Operation::SetRole(id(3), Role::Learner)).expect("it is a member");
    hosts.settle(1, &[1]);
    assert_eq!(hosts.operate(1, Operation::Remove(id(1))), Err(Rejection::LastVoter));
    assert_eq!(hosts.operate(1, Operation::Remove(id(2))), Err(Rejection::NotMember(id(2))));
    hosts.kill(3);
    assert_eq!(hosts.add(1, 1), Some(1));
}

#[test]
fn full_cluster_accepts_a_node_only_as_a_replacement() {
    let mut hosts = Hosts::founders(&[1, 2, 3], |config| Config { max_members: 3, ..config });
    hosts.launch(4, joining(4, 1, Role::Voter, None));
    hosts.until(|hosts| hosts.has_stopped(4, &Stop::Rejected(Rejection::TooManyMembers(3))));
    hosts.launch(4, joining(4, 1, Role::Voter, Some(2)));
    hosts.settle(1, &[1, 3, 4]);
}

#[test]
fn spare_replaces_a_silent_voter_which_returns_as_a_spare() {
    let replace_after = Duration::from_secs(30);
    let mut hosts = Hosts::founders(&[1, 2, 3], |config| Config { replace_after, ..config });
    hosts.launch(4, joining(4, 1, Role::Spare, None));
    hosts.run_seconds(5);
    hosts.kill(3);
    hosts.run_seconds(28);
    hosts.settle(1, &[1, 2, 3]);
    hosts.settle(1, &[1, 2, 4]);
    hosts.relaunch(3);
    hosts.until(|hosts| hosts.id(3) == Some(5));
    hosts.run_seconds(3);
    let last = hosts.node(1).status().nodes.last().expect("a row");
    assert_eq!((last.row.role, last.state), (Role::Spare, NodeState::Active));
}

#[test]
fn time_in_which_the_leader_is_frozen_is_no_silence_of_a_voter() {
    let replace_after = Duration::from_secs(30);
    let mut hosts = Hosts::founders(&[1, 2, 3], |config| Config { replace_after, ..config });
    hosts.launch(4, joining(4, 1, Role::Spare, None));
    hosts.run_seconds(5);
    hosts.kill(3);
    hosts.run_seconds(5);
    hosts.now = hosts.now.after(2 * replace_after);
    hosts.run_seconds(5);
    hosts.settle(1, &[1, 2, 3]);
}

#[test]
fn promoted_spare_stays_a_voter_when_it_repeats_its_first_command() {
    let mut hosts = Hosts::three();
    hosts.launch(4, joining(4, 1, Role::Spare, None));
    hosts.run_seconds(3);
    hosts.operate(1, Operation::Replace { spare: id(4), replaced: id(3) }).expect("it has the data");
    hosts.settle(1, &[1, 2, 4]);
    hosts.swap_disk(4, Disk::default());
    hosts.settle(1, &[1, 2, 5]);
}

#[test]
fn avoided_node_leads_only_if_no_other_can() {
    let mut hosts = Hosts::three();
    hosts.operate(1, Operation::SetLeadership(id(3), Leadership::Preferred)).expect("it is a member");
    hosts.operate(1, Operation::SetLeadership(id(1), Leadership::Avoided)).expect("it is a member");
    hosts.until(|hosts| hosts.leader(1) == Some(3));
    hosts.run_seconds(1);
    hosts.submit(3, Request::Transfer(id(1))).expect("it runs");
    hosts.until(|hosts| hosts.leader(2) == Some(1));
    hosts.kill(3);
    hosts.until(|hosts| hosts.leader(1) == Some(2));
}

#[test]
fn leader_hands_over_within_a_few_round_trips() {
    let mut hosts = Hosts::three();
    hosts.run_seconds(1);
    let leader = hosts.leader(1).expect("the cluster has settled");
    hosts.submit(leader, Request::HandOver).expect("it runs");
    hosts.await_outcome(leader);
    hosts.kill(leader);
    (0..10).for_each(|_| hosts.step());
    assert!(hosts.leader(leader % 3 + 1).is_some_and(|next| next != leader));
}

#[test]
fn hand_over_ends_if_the_node_loses_its_data_and_cannot_store_that() {
    let mut hosts = Hosts::three();
    hosts.run_seconds(1);
    let leader = hosts.leader(1).expect("the cluster has settled");
    hosts.host(leader).is_disk_stalled = true;
    hosts.submit(leader, Request::HandOver).expect("it runs");
    hosts.submit(leader, Request::Fact(Fact::Damage)).expect("facts are never refused");
    hosts.await_outcome(leader);
}

#[test]
fn version_rises_only_when_all_nodes_can_run_it() {
    let mut hosts = Hosts::three();
    let upgrade = |hosts: &mut Hosts, host, version| {
        hosts.launch(host, release(listed(host, &[1, 2, 3]), version));
        hosts.run_seconds(3);
    };
    let alarm = || Request::Machine(replicated::Request::Command(SumCommand::Alarm(Duration::ZERO)));
    (1..=3).for_each(|host| upgrade(&mut hosts, host, 2));
    assert_eq!(hosts.submit(1, alarm()), Err(Reason::Version(2)));
    hosts.kill(3);
    hosts.run_seconds(3);
    let is_down = Rejection::NotUpgraded { outdated: Vec::new(), silent: vec![id(3)] };
    assert_eq!(hosts.operate(1, Operation::Upgrade(2)), Err(is_down), "it may go back");
    upgrade(&mut hosts, 3, 1);
    assert_eq!(hosts.add(3, 1), Some(1));
    upgrade(&mut hosts, 3, 2);
    let copy = hosts.disk(2);
    assert_eq!(hosts.operate(1, Operation::Upgrade(2)), Ok(()));
    hosts.run_seconds(1);
    assert_eq!(hosts.submit(1, alarm()), Ok(()));

    // A node knows the version from its own data, from its peers, or from the table.
    hosts.cuts = vec![(1, 3), (2, 3)];
    upgrade(&mut hosts, 3, 1);
    hosts.cuts.clear();
    assert!(hosts.has_stopped(3, &Stop::Rejected(Rejection::TooOld(2))));
    upgrade(&mut hosts, 3, 2);
    hosts.set_disk(2, copy);
    upgrade(&mut hosts, 2, 1);
    hosts.launch(4, joining(4, 1, Role::Voter, None));
    hosts.run_seconds(3);
    assert!([2, 4].into_iter().all(|host| hosts.has_stopped(host, &Stop::Rejected(Rejection::TooOld(2)))));
    assert_eq!(hosts.node(1).status().nodes.len(), 3);
}

#[test]
fn version_that_one_peer_claims_stops_nobody() {
    let mut hosts = Hosts::three();
    let (cluster, _) = hosts.node(1).status().member.expect("the cluster has settled");
    let forged =
        Identity::first(cluster, id(9), &[1, 2, 3, 9].map(|host| (id(host), address(host))).into(), 200);
    hosts.app(9).identity = Some(IdentityFile::Member(forged));
    hosts.launch(9, release(joining(9, 1, Role::Voter, None), 200));
    hosts.run_seconds(5);
    assert_eq!([1, 2, 3].map(|host| hosts.node(host).status().version), [1; 3]);
    assert_eq!(hosts.problems(1), [Problem::TooOld { address: address(9), version: 200 }]);
    assert_eq!(hosts.add(1, 1), Some(1));
}

#[test]
fn nodes_that_join_together_get_different_ids() {
    let mut hosts = Hosts::three();
    (4..=7).for_each(|host| hosts.launch(host, joining(host, 1, Role::Voter, None)));
    hosts.until(|hosts| (4..=7).all(|host| hosts.id(host).is_some()));
    let mut ids = [4, 5, 6, 7].map(|host| hosts.id(host));
    ids.sort_unstable();
    assert_eq!(ids, [4, 5, 6, 7].map(Some));
    hosts.settle(7, &[1, 2, 3, 4, 5, 6, 7]);
}

#[test]
fn invitation_does_not_reach_the_next_process_at_the_address() {
    let mut hosts = Hosts::three();
    hosts.launch(4, joining(4, 1, Role::Voter, None));
    hosts.until(|hosts| hosts.id(4) == Some(4));
    hosts.in_flight.clear();
    hosts.swap_disk(4, Disk::default());
    hosts.until(|hosts| hosts.id(4).is_some());
    assert_eq!(hosts.id(4), Some(5));
}

#[test]
fn invitation_does_not_reach_the_next_process_of_a_listed_node() {
    let mut hosts = Hosts::three();
    hosts.swap_disk(3, Disk::default());
    hosts.until(|hosts| hosts.id(3) == Some(4));
    hosts.in_flight.clear();
    // The members know its list, so its request still counts when another process calls.
    hosts.swap_disk(3, Disk::default());
    hosts.until(|hosts| hosts.id(3).is_some());
    assert_eq!(hosts.id(3), Some(5));
}

#[test]
fn node_votes_in_no_group_until_it_has_the_data_of_all() {
    let mut hosts = Hosts::three();
    hosts.launch(4, joining(4, 1, Role::Voter, None));
    for _ in 0..500 {
        hosts.in_flight.retain(|packet| packet.to != 4 || !packet.is_of_table());
        hosts.step();
    }
    let members = hosts.node(4).machine().expect("it has an ID").members();
    assert!(members.contains(&Member { id: id(4), role: MemberRole::Learner }));
}

#[test]
fn removed_node_stays_while_a_group_counts_on_it() {
    let run_without_the_machine_at = |hosts: &mut Hosts, lagging: &[u64]| {
        for _ in 0..500 {
            hosts.in_flight.retain(|packet| !packet.is_of_machine() || !lagging.contains(&packet.to));
            hosts.step();
        }
    };
    // One replica does not learn that node 4 has joined. In one of these runs, it is on the table's leader.
    for lagging in 1..=3 {
        let mut hosts = Hosts::three();
        hosts.launch(4, joining(4, 1, Role::Voter, None));
        run_without_the_machine_at(&mut hosts, &[lagging]);
        hosts.submit(1, Request::Operation(Operation::Remove(id(4)))).expect("it runs");
        run_without_the_machine_at(&mut hosts, &[1, 2, 3, 4]);
        assert_eq!(hosts.node(lagging).status().nodes[3].state, NodeState::Leaving);
        assert_eq!(hosts.app(4).stops, []);
        hosts.until(|hosts| hosts.has_stopped(4, &Stop::Rejected(Rejection::Removed)));
    }
}

#[test]
fn node_that_goes_back_during_an_upgrade_stops() {
    let mut hosts = Hosts::three();
    (1..=3).for_each(|host| hosts.launch(host, release(listed(host, &[1, 2, 3]), 2)));
    hosts.run_seconds(3);
    hosts.submit(1, Request::Operation(Operation::Upgrade(2))).expect("it runs");
    hosts.until(|hosts| hosts.node(1).status().version == 2);
    hosts.kill(3);
    hosts.launch(3, listed(3, &[1, 2, 3]));
    hosts.run_seconds(3);
    assert_eq!(hosts.app(3).stops, [Stop::Rejected(Rejection::TooOld(2))]);
}

#[test]
fn node_that_goes_back_with_an_upgrade_in_its_log_stops_without_a_peer() {
    let mut hosts = Hosts::default();
    let config = Config::new(address(1));
    hosts.init(1, 7);
    hosts.launch(1, release(config.clone(), 2));
    hosts.run_seconds(3);
    // The entry is written, but only the next process commits it.
    hosts.host(1).is_disk_stalled = true;
    hosts.submit(1, Request::Operation(Operation::Upgrade(2))).expect("it can run the version");
    hosts.run_seconds(1);
    hosts.launch(1, config);
    hosts.host(1).is_disk_stalled = false;
    hosts.until(|hosts| hosts.has_stopped(1, &Stop::Rejected(Rejection::TooOld(2))));
}

#[test]
fn new_leader_does_not_undo_a_promotion_that_its_table_lacks() {
    let mut hosts = Hosts::default();
    hosts.init(1, 7);
    for (host, role) in [(2, Role::Voter), (3, Role::Voter), (4, Role::Learner)] {
        hosts.launch(host, joining(host, 1, role, None));
        hosts.run_seconds(3);
    }
    let step_without_the_table_at_2 = |hosts: &mut Hosts| {
        hosts.in_flight.retain(|packet| packet.to != 2 || !packet.is_of_table());
        hosts.step();
    };
    hosts.submit(1, Request::Operation(Operation::SetRole(id(4), Role::Voter))).expect("it runs");
    (0..30).for_each(|_| step_without_the_table_at_2(&mut hosts));
    // Node 2 takes over before it misses the table's leader.
    hosts.submit(1, Request::Transfer(id(2))).expect("it runs");
    for step in 0..100 {
        let members = hosts.node(2).machine().expect("it has an ID").members();
        assert!(members.contains(&Member { id: id(4), role: MemberRole::Voter }), "step {step}: {members:?}");
        step_without_the_table_at_2(&mut hosts);
    }
    assert_eq!(hosts.leader(2), Some(2));
}

#[test]
fn correction_has_no_effect_after_another_entry_than_it_assumes() {
    let founders = Identity::first(ClusterId::new(7), id(1), &[(id(1), "a".into())].into(), 1).founders;
    let mut table = Table::default();
    let found = Proposal { command: Command::Found(founders, 1), after: Some(Index::new(1)) };
    let prefer = Proposal { command: Command::SetLeadership(id(1), Leadership::Preferred), after: None };
    for (index, proposal) in (2..).zip([&found, &prefer, &found]) {
        let entry = EntryMeta::new(CommandIndex::new(index), Timestamp::default());
        assert_eq!(table.apply(entry, proposal), Ok(()));
    }
    assert_eq!(table.rows()[0].leadership, Leadership::Preferred);
}

#[test]
fn row_stays_until_its_node_has_left_and_32_others_have_followed() {
    let mut hosts = Hosts::three();
    hosts.launch(4, joining(4, 1, Role::Voter, None));
    for new in 4..=38 {
        hosts.settle(2, &[1, 2, 3, new]);
        hosts.swap_disk(4, Disk::default());
    }
    hosts.settle(2, &[1, 2, 3, 39]);
    // Without node 39, the removal of node 1 needs its vote.
    hosts.kill(4);
    hosts.operate(2, Operation::Remove(id(1))).expect("it is a member");
    hosts.settle(2, &[2, 3, 39]);
    hosts.run_seconds(1);
    let rows = &hosts.node(2).status().nodes;
    assert_eq!((rows.len(), rows[0].row.id, rows[0].state), (35, id(1), NodeState::Removed));
    assert_eq!(hosts.add(2, 1), Some(1));
}

#[test]
fn spare_does_not_replace_a_voter_that_only_the_leader_cannot_hear() {
    for unheard in 1..=3 {
        let replace_after = Duration::from_secs(2);
        let mut hosts = Hosts::founders(&[1, 2, 3], |config| Config { replace_after, ..config });
        hosts.launch(4, joining(4, 1, Role::Spare, None));
        hosts.run_seconds(5);
        hosts.cuts = vec![(unheard, unheard % 3 + 1), (unheard % 3 + 1, unheard)];
        hosts.run_seconds(10);
        hosts.cuts.clear();
        hosts.settle(1, &[1, 2, 3]);
    }
}

#[test]
fn node_that_may_rejoin_stops_at_its_removal_and_returns_at_its_next_start() {
    let mut hosts = Hosts::founders(&[1, 2, 3], |config| Config { rejoins: true, ..config });
    for (removed, voters) in [(3, &[1, 2][..]), (2, &[1])] {
        hosts.operate(1, Operation::Remove(id(removed))).expect("it is a member");
        hosts.until(|hosts| hosts.has_stopped(removed, &Stop::Rejected(Rejection::Removed)));
        hosts.settle(1, voters);
    }
    assert_eq!(hosts.add(1, 5), Some(5));
    [2, 3].into_iter().for_each(|host| hosts.relaunch(host));
    hosts.settle(1, &[1, 4, 5]);
    assert_eq!(hosts.add(3, 1), Some(6));
}

#[test]
fn restarted_node_without_peers_shows_the_members_that_it_knew() {
    let mut hosts = Hosts::three();
    hosts.launch(4, joining(4, 1, Role::Voter, Some(3)));
    hosts.settle(1, &[1, 2, 4]);
    hosts.run_seconds(1);
    for host in [1, 2, 4] {
        hosts.kill(host);
    }

    for host in [1, 4] {
        hosts.relaunch(host);
        hosts.run_seconds(1);
        let states: Vec<_> = hosts.node(host).status().nodes.iter().map(|node| node.state).collect();
        assert_eq!(states, [NodeState::Active, NodeState::Active, NodeState::Removed, NodeState::Active]);
        assert!(!hosts.node(host).status().can_serve());
        hosts.kill(host);
    }
}

#[test]
fn restarted_node_shows_no_voter_as_active_that_only_the_table_has_promoted() {
    let mut hosts = Hosts::three();
    hosts.launch(4, joining(4, 1, Role::Voter, None));
    let newcomer = |hosts: &Hosts| hosts.node(1).status().nodes.get(3).cloned();
    hosts.until(|hosts| newcomer(hosts).is_some_and(|node| node.row.joining.is_none()));
    for _ in 0..100 {
        hosts.in_flight.retain(|packet| !packet.is_of_machine());
        hosts.step();
    }
    for host in 1..=4 {
        hosts.kill(host);
    }

    hosts.relaunch(1);
    hosts.run_seconds(1);
    assert_eq!(newcomer(&hosts).map(|node| node.state), Some(NodeState::Joining));
}

#[test]
fn change_that_costs_the_majority_is_refused() {
    let mut hosts = Hosts::three();
    hosts.kill(3);
    hosts.run_seconds(5);

    for change in [Operation::Remove(id(2)), Operation::SetRole(id(1), Role::Learner)] {
        assert_eq!(hosts.operate(1, change), Err(Rejection::CostsMajority(id(3))));
    }
    hosts.operate(1, Operation::Remove(id(3))).expect("the others are a majority");
    hosts.settle(1, &[1, 2]);
}

#[test]
fn concurrent_removals_do_not_cost_the_majority_together() {
    let mut hosts = Hosts::three();
    hosts.launch(4, joining(4, 1, Role::Voter, None));
    hosts.settle(1, &[1, 2, 3, 4]);
    hosts.kill(4);
    hosts.run_seconds(5);

    for removed in [2, 3] {
        hosts.submit(1, Request::Operation(Operation::Remove(id(removed)))).expect("alone it is harmless");
    }
    hosts.run_seconds(5);
    assert_eq!(hosts.node(1).status().nodes.iter().filter(|node| node.row.removal.is_some()).count(), 1);
}

#[test]
fn follower_relays_a_request_for_the_leadership() {
    let mut hosts = Hosts::three();
    let follower = hosts.leader(1).expect("one is elected") % 3 + 1;
    hosts.submit(follower, Request::Transfer(id(follower))).expect("it runs");
    hosts.until(|hosts| hosts.leader(1) == Some(follower));
}

#[test]
fn member_may_be_switched_off_once_its_change_has_returned() {
    let changes = [Operation::Remove, |id| Operation::SetRole(id, Role::Learner)];
    for change in changes {
        for (asked, changed) in [(1, 1), (1, 2), (2, 1), (2, 2)] {
            let mut hosts = Hosts::founders(&[1, 2], |config| config);
            assert_eq!(hosts.operate(asked, change(id(changed))), Ok(()));
            hosts.kill(changed);
            assert_eq!(hosts.add(3 - changed, 1), Some(1), "node {asked} has changed node {changed}");
        }
    }
}

#[test]
fn removal_just_after_a_crash_is_refused() {
    let mut hosts = Hosts::three();
    hosts.run_seconds(1);
    hosts.kill(3);
    assert_eq!(hosts.operate(1, Operation::Remove(id(2))), Err(Rejection::CostsMajority(id(3))));
    assert_eq!(hosts.add(1, 1), Some(1));
}

#[test]
fn removal_that_a_group_cannot_follow_times_out_and_can_be_repeated() {
    let mut hosts = Hosts::three();
    hosts.submit(1, Request::Operation(Operation::Remove(id(3)))).expect("it runs");
    for _ in 0..3100 {
        hosts.in_flight.retain(|packet| !packet.is_of_machine());
        hosts.step();
    }

    assert!(matches!(hosts.await_outcome(1), Outcome::Cluster(Err(Rejection::Incomplete))));
    assert_eq!(hosts.operate(1, Operation::Remove(id(3))), Ok(()));
}
