//! The encoding of messages and records.

use super::hosts::{Hosts, Node, address, id, joining, listed};
use crate::driver::Envelope;
use quorate::cluster::{
    Config, Identity, IdentityFile, Level, Message, NODE_GROUP, Rejection, Role, Stop, StoredRecord,
};
use quorate::codec::Malformed;
use quorate::{ClusterId, DurableMachine, NodeId, RestoreError};

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The first greeting of a joiner and the first record of a founder, in a release of this level.
fn greeting_and_node_record(level: Level) -> [String; 2] {
    let at_level = |mut config: Config| {
        config.level = level;
        config
    };
    let mut hosts = Hosts::default();
    let identity = Identity::first(ClusterId::new(7), id(1), &[(id(1), address(1))].into(), 1);
    hosts.app(1).identity = Some(IdentityFile::Member(identity));
    hosts.launch(1, at_level(listed(1, &[])));
    hosts.launch(2, at_level(joining(2, 1, Role::Spare, None)));
    hosts.step();

    let record = hosts.host(1).disk.records().into_iter().find(|record| record.group == NODE_GROUP).cloned();
    [hex(&hosts.in_flight[0].bytes), hex(&record.expect("the first record").bytes)]
}

#[test]
fn greeting_and_node_record_have_these_bytes_at_level_1() {
    assert_eq!(
        greeting_and_node_record(Level::TICK_INDEXES),
        [
            "000a686f7374323a373531310001e5c6f3e6a8dee9e0df01\
             818080808080808001000199a6e7c3c580bfb2bd0100000000010000",
            "c6020701010201010a686f7374313a37353131000101dfc48aa212000199a6e7c30500000000"
        ]
    );
}

#[test]
fn greeting_and_node_record_have_these_bytes_at_level_0() {
    assert_eq!(
        greeting_and_node_record(Level::FIRST),
        [
            "000a686f7374323a373531310001e5c6f3e6a8dee9e0df01\
             01000199a6e7c3c580bfb2bd0100000000010000",
            "c6010701010201010a686f7374313a37353131000101dfc48aa212000199a6e7c30500000000"
        ]
    );
}

#[test]
fn messages_of_a_session_have_these_bytes() {
    // A `FlushReply` of the machine and one of the table, and a digest.
    let of_replicas = [(1, &[3, 5, 6][..]), (2, &[3, 5, 6]), (3, &[5, 6, 1, 7, 1, 8])];
    // A request for a report, a report with a log and a disk, and a transfer.
    let report = [1, 9, 1, 2, 1, 3, 5, 4, 1, 0, 1, 100, 50, 0, 0, 0, 0];
    let for_operators = [(4, &[0, 9][..]), (4, &report), (4, &[2, 3])];
    for (tag, content) in of_replicas.into_iter().chain(for_operators) {
        let bytes = [&[tag, 1, 2, 3, 4, 5, 6, 7, 8], content].concat();
        let (message, mut encoded) = (Node::decode_message(&bytes).expect("a message"), Vec::new());
        let decoded = match message {
            Message::Greeting(_) => None,
            Message::Machine { session, .. } => Some((1, session)),
            Message::Table { session, .. } => Some((2, session)),
            Message::Digest { session, .. } => Some((3, session)),
            Message::Admin { session, .. } => Some((4, session)),
        };
        Node::encode_message(&message, &mut encoded).expect("a vector grows");
        assert_eq!((decoded, &encoded), (Some((tag, 0x0807_0605_0403_0201)), &bytes));
    }
}

#[test]
fn record_of_a_machine_without_a_cluster_is_refused() {
    assert!(matches!(StoredRecord::decode(&[1, 0, 1, 0]), Err(Malformed::Version(_))));
}

#[test]
fn node_record_of_an_earlier_format_is_refused_and_is_no_damage() {
    let error = StoredRecord::decode(&[0xC4, 1, 7, 1, 1, 1]).expect_err("its identity counts groups");
    assert!(!RestoreError::from(error).is_damaged());
}

#[test]
fn only_the_follower_stops_if_it_and_its_leader_cannot_decode_each_other() {
    let mut hosts = Hosts::three();
    let leader = hosts.leader(1).expect("one is elected");
    let follower = leader % 3 + 1;
    for (from, to) in [(follower, leader), (leader, follower)] {
        let is_between = |packet: &Envelope| (packet.from, packet.to) == (from, to) && packet.is_of_machine();
        hosts.until(|hosts| hosts.in_flight.iter().any(is_between));
        // The byte after the tag and the session is the kind of the message.
        hosts
            .in_flight
            .iter_mut()
            .filter(|packet| is_between(packet))
            .for_each(|packet| packet.bytes[9] = 0x7f);
        hosts.step();
    }
    assert_eq!(hosts.app(leader).stops, []);
    assert!(hosts.has_stopped(follower, &Stop::Rejected(Rejection::Undecodable(NodeId::new(leader)))));
}

#[test]
fn altered_messages_cause_no_panic() {
    let mut hosts = Hosts::three();
    hosts.launch(4, joining(4, 1, Role::Voter, None));
    let mut rng = quorate::Rng::new(1);
    for _ in 0..1000 {
        for packet in hosts.in_flight.iter_mut().filter(|packet| packet.bytes[0] == 0) {
            let at = rng.below(4 * packet.bytes.len() as u64) as usize;
            packet.bytes.get_mut(at).into_iter().for_each(|byte| *byte ^= 1 << rng.below(8));
        }
        hosts.in_flight.retain(|packet| Node::decode_message(&packet.bytes).is_ok());
        hosts.step();
    }
}
