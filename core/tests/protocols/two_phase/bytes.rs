//! Encoding of each message and record, as in `docs/internals/reference/wire-format.md` and
//! `docs/internals/reference/record-formats.md`, and the decoding of damaged bytes.
//!
//! A change here is a change of the format, and needs a new `codec::VERSION`.

use super::cluster::{TestNode, node};
use crate::driver::disk::encoded;
use quorate::codec::{Malformed, decode_exact};
use quorate::two_phase::{ByRole, Config, Message, Participants, PrepareId, Record, Vote};
use quorate::{Batch, DurableMachine, Input, Instant, Machine, NodeId, StoredState, TxId, TxTimestamp};

const TX: TxId = TxId { coordinator: NodeId::new(2), number: 300 };

pub fn prepare_id(number: u8) -> PrepareId {
    decode_exact(&[number]).expect("a small number is one byte")
}

fn new_node() -> TestNode {
    let ids = [1, 2, 3].map(node);
    TestNode::new(Config::new(ids[0], &ids), 7, Instant::default()).expect("the settings are good")
}

/// All truncations of the bytes, and all single-bit errors.
fn damaged(golden: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    let cuts = (0..golden.len()).map(|len| golden[..len].to_vec());
    let flips = (0..golden.len() * 8).map(|bit| {
        let mut bytes = golden.to_vec();
        bytes[bit / 8] ^= 1 << (bit % 8);
        bytes
    });
    cuts.chain(flips)
}

/// Checks both directions of the encoding. Damaged bytes must not cause a panic.
fn assert_message_bytes(message: &Message<'_, u32>, golden: &[u8]) {
    let (mut bytes, mut again) = (Vec::new(), Vec::new());
    TestNode::encode_message(message, &mut bytes).expect("a vector grows");
    assert_eq!(bytes, golden);
    TestNode::encode_message(&TestNode::decode_message(golden).expect("a message"), &mut again)
        .expect("it fits");
    assert_eq!(again, golden);
    assert_eq!(TestNode::decode_message(&[golden, &[0]].concat()).err(), Some(Malformed::Trailing));
    assert!((0..golden.len()).all(|len| TestNode::decode_message(&golden[..len]).is_err()));
    for bytes in damaged(golden) {
        if let Ok(message) = TestNode::decode_message(&bytes) {
            let mut machine = new_node();
            machine.handle(Instant::default(), Input::Message { from: node(2), message });
            while machine.poll().is_some() {}
        }
    }
}

fn restore(records: &[&[u8]]) -> Result<TestNode, quorate::RestoreError> {
    let settings = Config::new(node(1), &[1, 2, 3].map(node));
    let stored = StoredState { records: records.iter().copied(), snapshots: &[] };
    <TestNode as DurableMachine>::restore(&settings, 7, Instant::default(), stored)
}

/// Checks both directions of the encoding. Damaged bytes are rejected or harmless.
fn assert_record_bytes<'a>(record: ByRole<Record<'a, u32>, Record<'a, u32>>, golden: &[u8]) {
    assert_eq!(
        encoded(|sink| TestNode::encode_record(&(quorate::StoreOwner::new(node(1), &[]), record), sink)),
        golden
    );
    assert_restores(golden);
}

/// Node 1 has reserved numbers below 400, and is prepared in a transaction of node 2.
const BEFORE: [&[u8]; 2] =
    [&[2, 1, 0, 0, 0, 0x90, 3], &[2, 1, 0, 1, 3, 2, 0xAC, 2, 5, 1, 9, 2, 1, 0, 3, 0, 1, 0xC8, 1]];

fn assert_restores(golden: &[u8]) {
    let [numbered, promised] = BEFORE;
    assert!(restore(&[numbered, promised, golden]).is_ok());
    for bytes in damaged(golden) {
        let Ok(mut machine) = restore(&[numbered, promised, &bytes]) else { continue };
        machine.handle(Instant::from_micros(10_000_000), Input::Wake);
        while machine.poll().is_some() {}
    }
    assert!(restore(&[numbered, promised, &[golden, &[0]].concat()]).is_err());
}

#[test]
fn coordinator_message_bytes_are_stable() {
    let (participants, write_set) = ([1, 3].map(node), [200]);
    assert_message_bytes(
        &Message::Prepare {
            tx: TX,
            ended_below: 299,
            is_one_phase: false,
            timestamp: TxTimestamp::new(9),
            participants: Participants::of(&participants),
            write_set: Batch::from_slice(&write_set),
        },
        &[0, 2, 0xAC, 2, 0xAB, 2, 0, 9, 2, 1, 0, 3, 0, 1, 0xC8, 1],
    );
    assert_message_bytes(
        &Message::Decision { tx: TX, commit: true, prepare_id: prepare_id(5) },
        &[2, 2, 0xAC, 2, 1, 5],
    );
    assert_message_bytes(
        &Message::Decision { tx: TX, commit: false, prepare_id: prepare_id(0) },
        &[2, 2, 0xAC, 2, 0, 0],
    );
}

#[test]
fn participant_message_bytes_are_stable() {
    let latest_timestamp = TxTimestamp::new(9);
    assert_message_bytes(
        &Message::Vote { tx: TX, vote: Vote::Abort, latest_timestamp },
        &[1, 2, 0xAC, 2, 0, 0, 9],
    );
    assert_message_bytes(
        &Message::Vote { tx: TX, vote: Vote::ReadOnly, latest_timestamp },
        &[1, 2, 0xAC, 2, 1, 0, 9],
    );
    assert_message_bytes(
        &Message::Vote { tx: TX, vote: Vote::Prepared(prepare_id(5)), latest_timestamp },
        &[1, 2, 0xAC, 2, 2, 5, 9],
    );
    assert_message_bytes(&Message::Ack { tx: TX, commit: true }, &[3, 2, 0xAC, 2, 1]);
    assert_message_bytes(
        &Message::DecisionRequest { tx: TX, prepare_id: prepare_id(5) },
        &[4, 2, 0xAC, 2, 5],
    );
    assert_message_bytes(&Message::Wound { tx: TX }, &[5, 2, 0xAC, 2]);
}

#[test]
fn coordinator_record_bytes_are_stable() {
    let (tx, participants) = (TxId { coordinator: node(1), number: 300 }, [2, 3].map(node));
    assert_record_bytes(
        ByRole::Coordinator(Record::NumbersReserved { below: 300 }),
        &[2, 1, 0, 0, 0, 0xAC, 2],
    );
    assert_record_bytes(
        ByRole::Coordinator(Record::Committed { tx, participants: Participants::of(&participants) }),
        &[2, 1, 0, 0, 1, 1, 0xAC, 2, 2, 2, 0, 3, 0],
    );
    assert_record_bytes(ByRole::Coordinator(Record::End { tx }), &[2, 1, 0, 0, 2, 1, 0xAC, 2]);
}

#[test]
fn participant_record_bytes_are_stable() {
    let (participants, write_set) = ([1, 3].map(node), [200]);
    let promised = |prepare_id| {
        ByRole::Participant(Record::Prepared {
            tx: TX,
            prepare_id,
            is_first: true,
            timestamp: TxTimestamp::new(9),
            participants: Participants::of(&participants),
            write_set: Batch::from_slice(&write_set),
        })
    };
    assert_record_bytes(
        promised(prepare_id(5)),
        &[2, 1, 0, 1, 3, 2, 0xAC, 2, 5, 1, 9, 2, 1, 0, 3, 0, 1, 0xC8, 1],
    );
    assert_record_bytes(
        promised(prepare_id(0)),
        &[2, 1, 0, 1, 3, 2, 0xAC, 2, 0, 1, 9, 2, 1, 0, 3, 0, 1, 0xC8, 1],
    );
    assert_record_bytes(ByRole::Participant(Record::End { tx: TX }), &[2, 1, 0, 1, 2, 2, 0xAC, 2]);
    assert_record_bytes(ByRole::Participant(Record::VotedAbort { tx: TX }), &[2, 1, 0, 1, 4, 2, 0xAC, 2]);
    assert_record_bytes(
        ByRole::Participant(Record::OnePhaseCommitted { tx: TX }),
        &[2, 1, 0, 1, 5, 2, 0xAC, 2],
    );
    assert_record_bytes(
        ByRole::Participant(Record::HeuristicDecision { tx: TX, commit: true }),
        &[2, 1, 0, 1, 6, 2, 0xAC, 2, 1],
    );
    assert_record_bytes(
        ByRole::Participant(Record::AppliedThrough { coordinator: node(2), number: 300 }),
        &[2, 1, 0, 1, 7, 2, 0xAC, 2],
    );
}

#[test]
fn checkpoint_replaces_all_earlier_records() {
    let coordinator = [2, 1, 0, 0, 8, 0, 0xAD, 2, 1, 1, 0xAC, 2, 1, 2, 5];
    assert_restores(&coordinator);
    let restored = restore(&[&[2, 1, 0, 0, 1, 1, 7, 1, 2, 5], &coordinator]).expect("sound");
    let all: Vec<_> = restored.coordinator().transactions().map(|(tx, _)| tx.number).collect();
    assert_eq!(all, [300]);
    let participant = [2, 1, 0, 1, 8, 7, 2, 9, 4, 2, 0xAC, 2, 5, 2, 0xAD, 2];
    assert_restores(&participant);
    assert_eq!(restore(&[&participant]).expect("sound").participant().transactions().count(), 2);
    // A checkpoint within a checkpoint, and a later version.
    assert!(restore(&[&[2, 1, 0, 1, 8, 8]]).is_err());
    assert!(restore(&[&[3, 1, 0, 1, 2, 2, 7]]).is_err());
}
