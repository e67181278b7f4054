//! The generated messages of peers reach all parts of each machine.

use crate::frame::{LockNode, PlainRaft};
use crate::harness::{FuzzMachine, RaftDriver};
use crate::peer::{CHUNK_BYTES, put_raft};
use crate::tape::Tape;
use quorate::{Index, Rng};
use std::collections::BTreeSet;

/// The decoder says which tags exist, so this fails for a new message until the peers send it.
fn assert_each_tag_is_sent<M: FuzzMachine>() {
    let decodes = |bytes: &Vec<u8>| M::decode_message(bytes).is_ok();
    let exists = |tag: &u8| (0..64).any(|zeros| decodes(&[vec![*tag], vec![0; zeros]].concat()));
    let (machine, mut rng) = (RaftDriver::<M>::new().machine, Rng::new(1));
    let messages = (0..2_000).map(|_| {
        let (input, mut bytes) = ([(); 64].map(|()| rng.next() as u8), Vec::new());
        machine.put_peer_message(&mut Tape::new(&input), &mut bytes);
        bytes
    });
    let sent = BTreeSet::from_iter(messages.filter(decodes).map(|bytes| bytes[0]));
    assert_eq!(sent, (0..=u8::MAX).filter(exists).collect());
}

#[test]
fn peers_send_each_kind_of_message() {
    assert_each_tag_is_sent::<PlainRaft>();
    assert_each_tag_is_sent::<LockNode>();
}

fn assert_snapshot_is_installed<M: FuzzMachine>() {
    let mut driver = RaftDriver::<M>::new();
    let (install_snapshot, term_1, next_index) = (10, 24, 3);
    for chunk in 0..driver.machine.state().len().div_ceil(CHUNK_BYTES) {
        let input = [install_snapshot, term_1, 0, term_1, next_index, 0, 8 * chunk as u8];
        let mut bytes = Vec::new();
        put_raft(&driver.machine, &mut Tape::new(&input), &mut bytes);
        driver.deliver(2, &bytes);
        driver.poll();
        driver.sync();
    }
    driver.run_without_faults(3).expect("the snapshot is valid");
    assert_eq!(driver.machine.status().applied, Index::new(1));
}

#[test]
fn chunks_of_a_peer_complete_a_snapshot() {
    assert_snapshot_is_installed::<PlainRaft>();
    assert_snapshot_is_installed::<LockNode>();
}
