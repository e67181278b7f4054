//! The formats of messages and records.

use super::support::*;
use crate::driver::disk::encoded;
use quorate::codec::Malformed;
use quorate::multi_raft::{Message, QuiescentGroup, WithGroup};
use quorate::{Batch, DurableMachine, Index, Machine, Position, Term, raft, replicated};

fn encode(message: &<Node as Machine>::Message<'_>) -> Vec<u8> {
    encoded(|sink| Node::encode_message(message, sink))
}

#[test]
fn message_bytes_are_stable() {
    let stale = raft::Message::HigherTerm { term: Term::new(300) };
    let inner = Message::Group { group: group(300), message: replicated::Message::Raft(stale) };
    assert_eq!(encode(&inner), [0, 0xAC, 2, 0, 5, 0xAC, 2]);
    assert_eq!(encode(&Message::Heartbeat { incarnation: 300, quiescent_count: 2 }), [1, 0xAC, 2, 2]);
    let last = Position { term: Term::new(2), index: Index::new(5) };
    let quiescent = [QuiescentGroup { group: group(300), term: Term::new(3), last }];
    let quiesce = Message::Quiesce { incarnation: 1, groups: Batch::from_slice(&quiescent) };
    assert_eq!(encode(&quiesce), [2, 1, 1, 0xAC, 2, 3, 2, 5, 0]);
    for message in [inner, Message::Heartbeat { incarnation: 300, quiescent_count: 2 }, quiesce] {
        let bytes = encode(&message);
        let back = Node::decode_message(&bytes).expect("it is what was put");
        assert_eq!(encode(&back), bytes);
    }
}

#[test]
fn record_bytes_are_stable() {
    let inner = raft::Record::HardState { term: Term::new(2), vote: Some(node(1)) };
    assert_eq!(
        encoded(|sink| Node::encode_record(&WithGroup { group: group(300), inner }, sink)),
        [1, 0xAC, 2, 3, 0, 2, 1, 1]
    );
}

#[test]
fn invalid_message_is_malformed() {
    for bytes in [&[][..], &[0], &[0, 1], &[1, 1], &[2, 1, 1, 1], &[3]] {
        assert_eq!(Node::decode_message(bytes).err(), Some(Malformed::Content), "{bytes:?}");
    }
    assert_eq!(Node::decode_message(&[1, 1, 1, 1]).err(), Some(Malformed::Trailing));
    assert_eq!(Node::decode_message(&[2, 1, 0, 0]).err(), Some(Malformed::Trailing));
}
