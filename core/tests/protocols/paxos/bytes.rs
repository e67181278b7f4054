//! The bytes of messages and records are stable, and malformed ones are rejected.

use super::log::config;
use crate::driver::disk::{Disk, encoded};
use crate::driver::{Driver, Envelope};
use quorate::codec::Malformed;
use quorate::paxos::Update;
use quorate::paxos::register::{AcceptorRequest, Answer, Config, Message, Registers, Request};
use quorate::space::{Fixed, Heap};
use quorate::textbook::multi_paxos::MultiPaxos;
use quorate::{DurableMachine, HostedMachine, Instant, NodeId, Rng};
use std::time::Duration;

type Node = Registers<Update<u32>, Fixed<3, 12, 1, 4>, 2>;

/// The version, and node 1 as the only node of its list.
const RECORD_START: [u8; 7] = [2, 1, 175, 202, 155, 209, 13];

#[test]
fn messages_and_records_have_golden_bytes() {
    let mut cluster = Driver::<Node>::of(1, Config::new);
    cluster.request(1, Request::Change { register: 1, change: Update::Set(300) });
    let (records, node) = (cluster.host(1).disk.record_bytes(), cluster.node(1));
    // Version, register, promised, accepted, value, number of changes, change. Ballots are round * 65,536 +
    // node.
    let (first, second) = ([0x81, 0x80, 4], [0x81, 0x80, 8]);
    let prepared = [&RECORD_START[..], &[1], &first, &[0, 0, 0]].concat();
    let accepted = [&RECORD_START[..], &[1], &second, &first, &[0xAC, 2, 1], &first].concat();
    assert_eq!(records, [prepared, accepted]);

    let contents = node.acceptor(1).expect("a register").value().clone();
    let ballot = node.acceptor(1).expect("a register").accepted();
    let request = |request| Message::Request { id: 5, register: 1, request };
    let answer = |answer| Message::Answer { id: 5, answer };
    let contents_bytes = [&[0xAC, 2, 1][..], &first].concat();
    for (message, fields) in [
        (request(AcceptorRequest::Read), vec![&[0, 5, 1, 0][..]]),
        (request(AcceptorRequest::Prepare(ballot)), vec![&[1, 5, 1], &first]),
        (
            request(AcceptorRequest::Accept(ballot, contents.clone())),
            vec![&[2, 5, 1], &first, &contents_bytes],
        ),
        (answer(Answer::Contents(ballot, contents)), vec![&[3, 5, 0], &first, &contents_bytes]),
        (answer(Answer::Accepted), vec![&[4, 5, 0, 0]]),
    ] {
        let bytes = encoded(|sink| Node::encode_message(&message, sink));
        assert_eq!(bytes, fields.concat(), "{message:?}");
        let decoded = Node::decode_message(&bytes).expect("a message that was encoded");
        assert_eq!(format!("{decoded:?}"), format!("{message:?}"));
        for len in 0..bytes.len() {
            assert!(Node::decode_message(&bytes[..len]).is_err(), "{message:?} cut at {len}");
        }
        assert!(matches!(Node::decode_message(&[&bytes[..], &[0]].concat()), Err(Malformed::Trailing)));
    }
    assert!(matches!(Node::decode_message(&[6, 5, 0, 0]), Err(Malformed::Content)));
}

/// Changes bytes of messages on their way, so that nodes get what no correct node sends.
fn run_with_forged_messages<M: HostedMachine + 'static>(
    settings: fn(NodeId, &[NodeId]) -> M::Settings,
    request: fn(u32) -> M::Request,
) {
    for seed in 0..200 {
        let (mut rng, mut cluster) = (Rng::new(seed), Driver::<M>::of(3, settings));
        for step in 0..300 {
            let node = 1 + rng.below(3);
            match rng.below(10) {
                0 => cluster.tick(Duration::from_millis(rng.below(300))),
                1 => _ = cluster.try_request(node, request(step)),
                _ => _ = cluster.deliver_first(),
            }
            if let Some(Envelope { bytes, .. }) = cluster.in_flight.first_mut().filter(|_| rng.below(3) == 0)
            {
                let at = rng.below(bytes.len() as u64) as usize;
                bytes[at] = rng.next() as u8;
                if M::decode_message(bytes).is_err() {
                    cluster.in_flight.remove(0);
                }
            }
        }
    }
}

#[test]
fn forged_messages_cause_no_panic() {
    let change = |value| Request::Change { register: (value % 2) as u16, change: Update::Set(value) };
    run_with_forged_messages::<Node>(Config::new, change);
    run_with_forged_messages::<MultiPaxos<u32, Heap<3, 64>>>(config, |command| command);
}

#[test]
fn record_that_chooses_a_missing_entry_is_refused() {
    let id = NodeId::new(1);
    let restore = |chosen| {
        // Promised, chosen, the index before the entries, number of entries.
        let disk = Disk::with_records([[&RECORD_START[..], &[0, chosen, 0, 0]].concat()]);
        disk.restore::<MultiPaxos<u32, Heap<3, 64>>>(&config(id, &[id]), 1, Instant::default()).err()
    };

    assert_eq!(restore(0), None);
    assert_eq!(restore(1), Some(Malformed::Content.into()));
}
