//! The level of the library: when it rises, and what an earlier release meets.

use super::hosts::{Disk, Hosts, Node, id, joining, listed};
use quorate::cluster::{
    Config, Level, Message, NodeRecord, Operation, Record, Rejection, Request, Role, Stop, StoredRecord,
};
use quorate::codec::Malformed;
use quorate::{ClusterId, DurableMachine, cluster};

const ALL: [u64; 3] = [1, 2, 3];

fn old(mut config: Config) -> Config {
    config.level = Level::FIRST;
    config
}

/// A cluster that the first release has bootstrapped, and whose `upgraded` hosts run this release.
fn rolled(upgraded: &[u64]) -> Hosts {
    let mut hosts = Hosts::founders(&ALL, old);
    for &host in upgraded {
        hosts.launch(host, listed(host, &ALL));
        hosts.run_seconds(3);
    }
    hosts
}

fn levels(hosts: &Hosts) -> [Level; 3] {
    ALL.map(|host| hosts.node(host).status().level)
}

#[test]
fn new_cluster_has_the_level_of_its_founder() {
    let mut hosts = Hosts::default();
    hosts.init(1, 7);
    for host in [2, 3] {
        hosts.launch(host, joining(host, 1, Role::Voter, None));
    }
    hosts.settle(1, &ALL);
    assert_eq!(levels(&hosts), [Level::LATEST; 3]);
}

#[test]
fn level_stays_until_an_operator_finishes_the_upgrade() {
    let mut hosts = rolled(&ALL);
    hosts.swap_disk(3, Disk::default());
    hosts.settle(1, &[1, 2, 4]);
    assert_eq!(levels(&hosts), [Level::FIRST; 3]);

    hosts.launch(3, old(listed(3, &ALL)));
    hosts.run_seconds(3);
    assert_eq!(hosts.add(3, 1), Some(1), "a node can go back");

    hosts.launch(3, listed(3, &ALL));
    assert_eq!(hosts.operate(1, Operation::Upgrade(1)), Ok(()));
    assert_eq!(levels(&hosts), [Level::LATEST; 3]);
    assert_eq!(hosts.node(1).status().version, 1);
}

#[test]
fn upgrade_names_each_member_that_is_too_old_or_down() {
    let mut hosts = rolled(&[1]);
    let refusal = Rejection::NotUpgraded { outdated: vec![id(2), id(3)], silent: Vec::new() };
    for asked in [1, 2] {
        assert_eq!(hosts.operate(asked, Operation::Upgrade(1)), Err(refusal.clone()));
    }

    hosts.kill(3);
    let refusal = hosts.operate(1, Operation::Upgrade(1)).expect_err("two members are not ready");
    assert!(refusal.to_string().starts_with("node 2 runs an earlier release, node 3 is down,"), "{refusal}");
    assert_eq!(hosts.node(1).status().level, Level::FIRST);
}

#[test]
fn member_that_has_just_stopped_prevents_an_upgrade() {
    let mut hosts = rolled(&ALL);
    hosts.kill(3);
    let refusal = Rejection::NotUpgraded { outdated: Vec::new(), silent: vec![id(3)] };
    assert_eq!(hosts.operate(1, Operation::Upgrade(1)), Err(refusal));
}

#[test]
fn finished_upgrade_can_be_repeated_while_a_member_is_down() {
    let mut hosts = Hosts::three();
    hosts.kill(3);
    hosts.run_seconds(3);
    assert_eq!(hosts.operate(1, Operation::Upgrade(1)), Ok(()));
}

#[test]
fn member_that_goes_back_before_the_commit_keeps_the_level_down() {
    let mut hosts = rolled(&ALL);
    let run_without_the_table = |hosts: &mut Hosts| {
        for _ in 0..10 {
            hosts.in_flight.retain(|packet| !packet.is_of_table());
            hosts.step();
        }
    };
    hosts.submit(1, Request::Operation(Operation::Upgrade(1))).expect("it runs");
    run_without_the_table(&mut hosts);
    hosts.launch(3, old(listed(3, &ALL)));
    run_without_the_table(&mut hosts);

    hosts.run_seconds(5);
    assert_eq!(levels(&hosts), [Level::FIRST; 3]);
    assert_eq!(hosts.add(3, 1), Some(1));
}

#[test]
fn peer_gets_only_greetings_until_it_has_recorded_the_level() {
    let mut hosts = rolled(&ALL);
    let leader = hosts.leader(1).expect("the cluster has settled");
    let slow = leader % 3 + 1;
    hosts.host(slow).is_disk_stalled = true;
    hosts.submit(leader, Request::Operation(Operation::Upgrade(1))).expect("it runs");
    hosts.until(|hosts| hosts.node(leader).status().level == Level::LATEST);
    hosts.in_flight.clear();

    let mut greetings = 0;
    for _ in 0..100 {
        hosts.step();
        for packet in hosts.in_flight.iter().filter(|packet| packet.from == leader && packet.to == slow) {
            assert!(matches!(Node::decode_message(&packet.bytes), Ok(Message::Greeting(_))));
            greetings += 1;
        }
    }
    assert!(greetings > 0);
    assert!(hosts.host(leader).outcomes.is_empty(), "the upgrade waits for each running member");

    hosts.host(slow).is_disk_stalled = false;
    assert!(matches!(hosts.await_outcome(leader), cluster::Outcome::Cluster(Ok(()))));
    assert_eq!(hosts.add(slow, 1), Some(1));
}

#[test]
fn earlier_release_neither_starts_nor_joins_after_the_upgrade() {
    let mut hosts = rolled(&ALL);
    let before = hosts.disk(2);
    assert_eq!(hosts.operate(1, Operation::Upgrade(1)), Ok(()));

    hosts.launch(3, old(listed(3, &ALL)));
    hosts.until(|hosts| hosts.has_stopped(3, &Stop::Rejected(Rejection::TooOld(1))));
    hosts.launch(3, listed(3, &ALL));

    // Neither an empty directory nor one that lacks the level lets that release in.
    hosts.set_disk(2, before);
    hosts.launch(2, old(listed(2, &ALL)));
    hosts.launch(4, old(joining(4, 1, Role::Voter, None)));
    let is_refused = |hosts: &Hosts, host| {
        matches!(hosts.hosts[&host].app.stops[..], [Stop::Rejected(Rejection::Undecodable(_))])
    };
    hosts.until(|hosts| is_refused(hosts, 2) && is_refused(hosts, 4));
    assert_eq!(hosts.node(1).status().nodes.len(), 3);
    assert_eq!(hosts.add(1, 1), Some(1));
}

#[test]
fn record_of_a_node_has_its_level_in_its_format_version() {
    let identity = cluster::Identity::first(ClusterId::new(7), id(1), &[(id(1), "a".into())].into(), 1);
    let encoded = |level| {
        let mut bytes = Vec::new();
        let record = NodeRecord::new(identity.clone(), level);
        Node::encode_record(&Record::Node(&record), &mut bytes).expect("a vector grows");
        assert!(matches!(StoredRecord::decode(&bytes), Ok(StoredRecord::Node(read)) if *read == record));
        bytes
    };
    assert_eq!(encoded(Level::FIRST)[..2], [0xC6, 1]);
    assert_eq!(encoded(Level::TICK_INDEXES)[..2], [0xC6, 2]);

    let mut later = encoded(Level::LATEST);
    later[1] += 1;
    assert_eq!(StoredRecord::decode(&later).err(), Some(Malformed::Version(later[1])));
}
