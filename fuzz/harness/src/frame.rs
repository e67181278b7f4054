//! Fuzzes running machines with arbitrary frames, and with valid frames that contain arbitrary messages.

use crate::harness::{Bytes, FuzzMachine, RaftDriver};
use crate::tape::Tape;
use quorate::codec::{self, FrameHeader};
use quorate::space::Heap;
use quorate::{ClusterId, NodeId, Raft, Replicated, lock_service};

/// Three nodes with small limits.
pub(crate) type Space = Heap<3, 16, 48>;
type LockTable = lock_service::LockTable<Space, 4, 3, 4>;
/// Raft alone. Its snapshots contain no members, so these are fixed.
pub type PlainRaft = Raft<Bytes, Heap<3, 16, 48, 16, false>, Bytes>;
/// The lock service.
pub type LockNode = Replicated<LockTable, Space, 4, 4>;

const HEADER: FrameHeader =
    FrameHeader { cluster: ClusterId::new(7), from: NodeId::new(2), to: NodeId::new(1) };

/// The first byte selects the machine and the kind of input: a frame, a message, or events of a node.
pub fn run(bytes: &[u8]) {
    let mut tape = Tape::new(bytes);
    let what = tape.byte();
    match what % 3 {
        0 => run_machine::<PlainRaft>(what / 3, tape),
        _ => run_machine::<LockNode>(what / 3, tape),
    }
}

pub(crate) fn run_machine<M: FuzzMachine>(what: u8, mut tape: Tape<'_>) {
    match what % 4 {
        0 => deliver_frame::<M>(tape.rest()),
        1 => {
            let body = tape.rest();
            let mut frame = Vec::new();
            codec::encode_frame(&mut frame, HEADER, |frame| codec::Sink::put(frame, body))
                .expect("a vector is never full");
            assert_eq!(codec::decode_frame(&frame, HEADER.cluster, HEADER.to), Ok((HEADER.from, body)));
            deliver_frame::<M>(&frame);
        }
        _ => _ = RaftDriver::<M>::new().run(&mut tape),
    }
}

/// Passes a frame to a new node.
fn deliver_frame<M: FuzzMachine>(frame: &[u8]) {
    let Ok((from, body)) = codec::decode_frame(frame, HEADER.cluster, HEADER.to) else { return };
    if M::decode_message(body).is_ok() {
        let mut live = RaftDriver::<M>::new();
        live.deliver(from.get(), body);
        live.poll();
    }
}
