//! A lock service on three nodes without an allocator, while each node in turn is down.
//!
//! `Node::step` is the loop that takes the place of `driver::Driver`. Arrays stand for the flash and the
//! radio. The program needs `quorate` and `heapless`, and `std` only to print.
//!
//! ```text
//! cargo run -p quorate --example no_alloc
//! ```

use core::time::Duration;
use heapless::{Deque, Vec};
use quorate::lock_service::{Lock, LockChange, LockTable, Name, Ttl, lease_holder::Reason};
use quorate::replicated::{Event, Settings};
use quorate::{
    DurableMachine, Input, Instant, Machine, NodeId, Output, RecordKind, Replicated, SnapshotId,
    SnapshotRequest, SnapshotResult, StoredState, codec, fixed_space, raft,
};

const IDS: [NodeId; 3] = [NodeId::new(1), NodeId::new(2), NodeId::new(3)];

type Space = fixed_space! { nodes: 3, log_entries: 32, chunk_bytes: 64, requests: 4 };
/// Up to 16 sessions, locks and waiters.
type Table = LockTable<Space, 16, 16, 16>;
type Locks = Replicated<Table, Space, 4, 4>;
/// The sender, the receiver and the bytes of each message in flight.
type Radio = Deque<(NodeId, NodeId, Vec<u8, 256>), 16>;

/// All that survives a reset. On real flash, `quorate_radio::Flash` makes such writes atomic.
#[derive(Clone, Default)]
struct Flash {
    /// The records since the last checkpoint, each after its length.
    log: Vec<u8, 8_192>,
    /// The snapshot before the log, a new one of this node, and one from the leader.
    snapshots: Vec<(SnapshotId, Vec<u8, 1_024>), 3>,
}

impl Flash {
    fn save(&mut self, record: &<Locks as Machine>::Record<'_>) -> Result<(), codec::BufferFull> {
        match Locks::record_kind(record) {
            RecordKind::Log | RecordKind::Entries { .. } => {}
            RecordKind::Checkpoint { snapshot } => {
                self.log.clear();
                self.snapshots.retain(|(id, _)| Some(*id) == snapshot);
            }
            RecordKind::SnapshotChunk { snapshot, offset, bytes } => {
                // An earlier transfer that is incomplete has been abandoned.
                self.snapshots.retain(|(id, stored)| *id == snapshot || stored.len() as u64 == id.size_bytes);
                return self.write_snapshot(snapshot, offset as usize, bytes);
            }
            RecordKind::PartialCheckpoint(_) => unreachable!("a fixed space keeps its log in memory"),
        }

        let mut bytes = Vec::<u8, 2_304>::new();
        Locks::encode_record(record, &mut bytes)?;
        codec::encode(bytes.as_slice(), &mut self.log)
    }

    fn write_snapshot(
        &mut self,
        id: SnapshotId,
        offset: usize,
        bytes: &[u8],
    ) -> Result<(), codec::BufferFull> {
        let position = self.snapshots.iter().position(|(stored, _)| *stored == id);
        let mut stored = position.map_or(Vec::new(), |position| self.snapshots.remove(position).1);
        stored.truncate(offset);
        codec::Sink::put(&mut stored, bytes)?;
        self.snapshots.push((id, stored)).map_err(|_| codec::BufferFull)
    }

    fn snapshot(&self, id: SnapshotId) -> &[u8] {
        let (_, bytes) = self.snapshots.iter().find(|(stored, _)| *stored == id).expect("it was written");
        bytes
    }
}

struct Node {
    id: NodeId,
    machine: Locks,
    flash: Flash,
}

impl Node {
    fn start(id: NodeId, flash: Flash, now: Instant) -> Self {
        // These limits keep messages and records within their buffers.
        let config = raft::Config { append_bytes: 192, window_bytes: 2_048, ..raft::Config::new(id, &IDS) };
        // A chip takes this from its random number generator.
        let seed = now.as_micros() + id.get();

        let mut unread = flash.log.as_slice();
        let records = core::iter::from_fn(|| codec::decode::<&[u8]>(&mut unread).ok());
        let sizes: Vec<_, 3> = flash.snapshots.iter().map(|(id, bytes)| (*id, bytes.len() as u64)).collect();
        let stored = StoredState { records, snapshots: &sizes };
        let machine = Locks::restore(&Settings::with_raft(config), seed, now, stored).expect("it is intact");
        Self { id, machine, flash }
    }

    /// Runs the timers, and carries out all outputs. Call this after each input, and at the `deadline`.
    fn step(&mut self, now: Instant, radio: &mut Radio, mut on_event: impl FnMut(Event<Table>)) {
        if self.flash.log.len() > self.flash.log.capacity() / 2 {
            self.machine.checkpoint(now);
        }
        self.machine.handle(now, Input::Wake);

        while let Some(output) = self.machine.poll() {
            match output {
                Output::Save(write) => {
                    // A node must not continue after a failed write.
                    let receipt = write.commit(|record| self.flash.save(&record)).expect("the record fits");
                    self.machine.handle(now, Input::Saved(receipt));
                }
                Output::Send { to, message } => {
                    let mut bytes = Vec::new();
                    Locks::encode_message(&message, &mut bytes).expect("the message fits");
                    // The machine repeats a message that a full queue has dropped.
                    let _ = radio.push_back((self.id, to, bytes));
                }
                Output::Snapshot(request) => self.serve(now, request),
                Output::Event(event) => on_event(event),
            }
        }
        self.machine.check().expect("all nodes have the same limits");
    }

    fn serve(&mut self, now: Instant, request: SnapshotRequest) {
        let result = match request {
            SnapshotRequest::Write { group, last_included } => {
                let state = self.machine.snapshot_to_write(group, last_included).expect("it is unchanged");
                let mut bytes = Vec::<u8, 1_024>::new();
                state.write(&mut bytes).expect("the state fits");

                let snapshot = SnapshotId::of(last_included, &bytes);
                self.flash.write_snapshot(snapshot, 0, &bytes).expect("the snapshot fits");
                SnapshotResult::Written(snapshot)
            }
            SnapshotRequest::Read { to, snapshot, offset, len } => {
                let bytes = &self.flash.snapshot(snapshot)[offset as usize..][..len];
                SnapshotResult::Read { to, snapshot, offset, bytes }
            }
            SnapshotRequest::Load { snapshot } => {
                let bytes = self.flash.snapshot(snapshot);
                assert!(snapshot.matches(bytes), "the flash has kept the snapshot");
                SnapshotResult::Loaded { snapshot, bytes }
            }
            SnapshotRequest::ReadEntries { .. } => unreachable!("a fixed space keeps its log in memory"),
        };
        self.machine.handle_snapshot_result(now, result).expect("the snapshot was requested");
    }
}

/// Runs all nodes until the lock, which is on the first one, has changed.
fn next_change(nodes: &mut [Node], radio: &mut Radio, now: &mut Instant, lock: &mut Lock) -> LockChange {
    loop {
        *now = now.after(Duration::from_millis(5));
        while let Some((from, to, bytes)) = radio.pop_front() {
            let Some(node) = nodes.iter_mut().find(|node| node.id == to) else { continue };
            let Ok(message) = Locks::decode_message(&bytes) else { continue };
            node.machine.handle(*now, Input::Message { from, message });
        }

        let [own, others @ ..] = nodes else { panic!("a node runs") };
        for node in others {
            node.step(*now, radio, |_| {});
        }
        own.step(*now, radio, |event| lock.on_event(*now, &event));
        if let Some(change) = lock.poll(*now, &mut own.machine) {
            return change;
        }
    }
}

fn main() {
    println!("a machine takes {} bytes and allocates none", size_of::<Locks>());
    let mut now = Instant::default();
    let mut radio = Radio::new();
    let mut nodes = IDS.map(|id| Node::start(id, Flash::default(), now));
    let ttl = Ttl::new(Duration::from_secs(60)).expect("it is within the limits");
    let mut last_token = 0;

    for _ in IDS {
        let [down, running @ ..] = &mut nodes;

        for _ in 0..100 {
            let mut lock = Lock::new(now, Name::new("pump").expect("it is short"), ttl);
            let change = next_change(running, &mut radio, &mut now, &mut lock);
            let LockChange::Acquired(token) = change else { panic!("{change:?}") };
            assert!(token.get() > last_token, "fencing tokens rise");
            last_token = token.get();

            lock.release(now);
            let change = next_change(running, &mut radio, &mut now, &mut lock);
            assert_eq!(change, LockChange::Ended(Reason::Released));
        }
        println!("node {} is down: the lock is granted with token {last_token}", down.id.get());

        *down = Node::start(down.id, down.flash.clone(), now);
        nodes.rotate_left(1);
    }
}
