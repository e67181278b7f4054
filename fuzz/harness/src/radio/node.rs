//! Fuzzes a node on a radio link. Its peers send valid and invalid frames.

use super::{QueueRadio, put_forged};
use crate::Tape;
use crate::frame::LockNode;
use crate::harness::FuzzMachine;
use crate::store::NodeStore;
use quorate::Unrestored;
use quorate::codec::Sink;
use quorate::{
    ClusterId, DurableMachine, GroupId, Instant, NodeId, Position, RestoreError, Snapshot, SnapshotId,
};
use quorate_radio::{Link, LinkConfig, MessageKind, NodeError, Phy, Snapshots, StartError};
use std::convert::Infallible;

const MAX_STEPS: usize = 200;

/// Flash storage in memory.
#[derive(Default)]
struct InMemoryFlash {
    store: NodeStore,
    epoch: u32,
}

impl quorate_radio::Store for InMemoryFlash {
    type Error = Infallible;

    fn incarnation(&self) -> u32 {
        self.epoch
    }

    fn replay(
        &mut self,
        _: &mut [u8],
        show: &mut dyn FnMut(&[u8]) -> Result<(), RestoreError>,
    ) -> Result<(), StartError<Infallible>> {
        self.store.records.iter().try_for_each(|record| show(record)).map_err(StartError::InvalidRecords)
    }

    fn snapshots(&self) -> Snapshots {
        // The newest three snapshots. The node drops an abandoned transfer.
        self.store.snapshots.iter().rev().take(3).map(|(of, bytes)| (*of, bytes.len() as u64)).collect()
    }

    fn save<M: DurableMachine>(&mut self, record: &M::Record<'_>) -> Result<(), Infallible> {
        self.store.save_record::<M>(record);
        Ok(())
    }

    fn needs_checkpoint(&self) -> bool {
        self.store.records.len() > 40
    }

    fn write_snapshot(&mut self, at: Position, image: &dyn Snapshot) -> Result<SnapshotId, Infallible> {
        let mut bytes = Vec::new();
        image.write(&mut bytes).expect("a vector is never full");
        Ok(self.store.write_snapshot(GroupId::default(), at, bytes))
    }

    fn read_snapshot(&mut self, of: SnapshotId, offset: u64, into: &mut [u8]) -> Result<bool, Infallible> {
        let from = usize::try_from(offset).unwrap_or(usize::MAX);
        let part = self.store.snapshot_bytes(of).and_then(|all| all.get(from..from.checked_add(into.len())?));
        if let Some(part) = part {
            into.copy_from_slice(part);
        }
        Ok(part.is_some())
    }
}

type TestLink = Link<4, 1024, 400>;

fn config(id: u64) -> LinkConfig {
    LinkConfig::new(ClusterId::new(7), NodeId::new(id), 1, Phy::IEEE_802_15_4)
}

pub fn run(mut tape: Tape<'_>) {
    let mut now = 0;
    let (mut link, mut scratch) = (TestLink::new(config(1), 1).expect("sound settings"), [0; 4096]);
    let mut memory = Unrestored::<LockNode>::new(&LockNode::settings(), Instant::default());
    let mut node =
        quorate_radio::Node::new(&mut link, QueueRadio::default(), InMemoryFlash::default(), &mut scratch);
    node.start(&mut memory, 1).expect("sound settings");
    let mut peers = [2, 3].map(|id| TestLink::new(config(id), id).expect("sound settings"));
    for _ in 0..MAX_STEPS {
        if tape.is_empty() {
            return;
        }
        let what = tape.byte();
        match what % 8 {
            0..=3 => {
                let mut message = Vec::new();
                node.machine().expect("it runs").put_peer_message(&mut tape, &mut message);
                let peer = &mut peers[usize::from(what >> 7)];
                let mut air = QueueRadio::default();
                peer.enqueue(Instant::from_micros(now), NodeId::new(1), MessageKind::Peer, |room| {
                    room.put(&message)
                });
                for _ in 0..8 {
                    now = peer.deadline().map_or(now, Instant::as_micros).max(now);
                    peer.transmit(Instant::from_micros(now), &mut air).expect("this radio does not fail");
                }
                node.radio().received.extend(air.sent);
            }
            4 => {
                let mut frame = Vec::new();
                put_forged(&mut tape, &mut frame);
                node.radio().received.push_back(frame);
            }
            5 => {
                let request = LockNode::generate_request(&mut tape);
                let _ = node.request(Instant::from_micros(now), request).expect("it runs");
            }
            6 => now += 10_000 * u64::from(tape.byte()),
            _ => {
                // No peer receives the frames, so the node can repeat them.
                node.radio().sent.clear();
            }
        }
        match node.poll(Instant::from_micros(now), |_| {}) {
            Ok(next) => {
                if what & 64 != 0 {
                    now = next.map_or(now, Instant::as_micros).max(now);
                }
            }
            // A snapshot of a faulty peer can be unreadable, or too large for a microcontroller.
            Err(NodeError::InvalidSnapshot(_) | NodeError::ScratchTooSmall { .. }) => return,
            Err(NodeError::Store(never)) => match never {},
            Err(stopped @ (NodeError::Radio(()) | NodeError::NotRunning)) => panic!("{stopped:?}"),
        }
        node.machine().expect("it runs").assert_invariants();
    }
}
