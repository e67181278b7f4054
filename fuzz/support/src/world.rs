//! A cluster with its disks and network in bounded memory, without an allocator. It runs identically on
//! servers and on chips. A seed decides which frames are lost, duplicated or delayed, and when nodes crash. A
//! digest covers all outputs of the machines.

use core::fmt::{self, Write as _};
use quorate::codec::{BufferFull, ByteCounter, Sink};
use quorate::{
    DurableMachine, Input, Instant, Machine, NodeId, Output, RecordKind, Records, RestoreError, Rng,
    SnapshotRequest, SnapshotResult,
};
use quorate::{Position, SnapshotId, StoredState};

/// Maximum size of a message, of a node's log, and of a snapshot.
const MESSAGE_BYTES: usize = 256;
const LOG_BYTES: usize = 3072;
const SNAPSHOT_BYTES: usize = 1024;
/// Maximum number of frames in flight.
const MAX_IN_FLIGHT: usize = 16;

type Bytes<const N: usize> = heapless::Vec<u8, N>;

/// FNV-1a hash of all outputs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Digest(u64);

impl Digest {
    const fn new() -> Self {
        Self(0xcbf2_9ce4_8422_2325)
    }

    /// The hash as a number.
    pub const fn get(self) -> u64 {
        self.0
    }
}

impl Sink for Digest {
    fn put(&mut self, bytes: &[u8]) -> Result<(), BufferFull> {
        for byte in bytes {
            self.0 = (self.0 ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        }
        Ok(())
    }
}

impl fmt::Write for Digest {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.put(text.as_bytes()).map_err(|BufferFull| fmt::Error)
    }
}

/// The storage of a node. All writes are durable at once.
struct Disk {
    log: Bytes<LOG_BYTES>,
    snapshots: heapless::Vec<(SnapshotId, Bytes<SNAPSHOT_BYTES>), 2>,
    base_snapshot: Option<SnapshotId>,
}

impl Disk {
    const EMPTY: Self = Self { log: Bytes::new(), snapshots: heapless::Vec::new(), base_snapshot: None };

    fn clear(&mut self) {
        self.log.clear();
        self.snapshots.clear();
        self.base_snapshot = None;
    }

    fn append(&mut self, put: impl FnOnce(&mut Bytes<LOG_BYTES>) -> Result<(), BufferFull>) {
        let start = self.log.len();
        let stored = self.log.put(&[0; 2]).and_then(|()| put(&mut self.log));
        assert!(stored.is_ok(), "the log exceeds the disk");
        let len = (self.log.len() - start - 2) as u16;
        self.log[start..start + 2].copy_from_slice(&len.to_le_bytes());
    }

    /// Returns the buffer of a snapshot. Deletes other snapshots, except the one that precedes the log.
    fn snapshot_mut(&mut self, snapshot_id: SnapshotId) -> &mut Bytes<SNAPSHOT_BYTES> {
        let base = self.base_snapshot;
        self.snapshots.retain(|(id, _)| *id == snapshot_id || Some(*id) == base);
        if !self.snapshots.iter().any(|(id, _)| *id == snapshot_id) {
            let fits = self.snapshots.push((snapshot_id, Bytes::new())).is_ok();
            assert!(fits, "the disk holds two snapshots");
        }
        let found = self.snapshots.iter_mut().find(|(id, _)| *id == snapshot_id);
        &mut found.expect("the snapshot was just added").1
    }

    fn read(&self, snapshot_id: SnapshotId) -> Option<&[u8]> {
        self.snapshots.iter().find(|(id, _)| *id == snapshot_id).map(|(_, bytes)| &bytes[..])
    }
}

struct Replay<'d>(&'d [u8]);

impl Records for Replay<'_> {
    fn try_for_each_record(
        self,
        mut show: impl FnMut(&[u8]) -> Result<(), RestoreError>,
    ) -> Result<(), RestoreError> {
        let mut rest = self.0;
        while let Some((len, behind)) = rest.split_first_chunk::<2>() {
            let (record, behind) = behind.split_at(usize::from(u16::from_le_bytes(*len)));
            show(record)?;
            rest = behind;
        }
        Ok(())
    }
}

struct Frame {
    from: usize,
    to: usize,
    bytes: Bytes<MESSAGE_BYTES>,
}

/// Work on a snapshot that has to wait until the machine is no longer borrowed.
enum SnapshotTask {
    Written(SnapshotId),
    Read { to: NodeId, snapshot: SnapshotId, offset: u64, len: usize },
    Load(SnapshotId),
}

/// Observes each call of a machine, for measurements.
pub trait CallObserver {
    /// Executes a call.
    fn observe<R>(&mut self, call: impl FnOnce() -> R) -> R;
}

/// Observes nothing.
impl CallObserver for () {
    fn observe<R>(&mut self, call: impl FnOnce() -> R) -> R {
        call()
    }
}

/// Numbers of events in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Counts {
    pub messages: u32,
    pub records: u32,
    pub events: u32,
    pub snapshots: u32,
    pub loads: u32,
    pub crashes: u32,
}

impl Counts {
    const NONE: Self = Self { messages: 0, records: 0, events: 0, snapshots: 0, loads: 0, crashes: 0 };
}

/// The cluster, its disks and its network.
pub struct World<M: DurableMachine, const NODES: usize, W: CallObserver = ()> {
    nodes: [Option<M>; NODES],
    disks: [Disk; NODES],
    settings: fn(NodeId) -> M::Settings,
    in_flight: heapless::Deque<Frame, MAX_IN_FLIGHT>,
    now: Instant,
    rng: Rng,
    digest: Digest,
    pub counts: Counts,
    pub observer: W,
}

impl<M: DurableMachine, const NODES: usize, W: CallObserver> World<M, NODES, W>
where
    for<'a> M::Event<'a>: fmt::Debug,
{
    /// Creates a cluster without nodes. `settings` returns the settings of each node, with IDs from 1.
    pub const fn new(settings: fn(NodeId) -> M::Settings, observer: W) -> Self {
        Self {
            nodes: [const { None }; NODES],
            disks: [const { Disk::EMPTY }; NODES],
            settings,
            in_flight: heapless::Deque::new(),
            now: Instant::from_micros(0),
            rng: Rng::new(0),
            digest: Digest::new(),
            counts: Counts::NONE,
            observer,
        }
    }

    /// Starts again and executes `steps` random steps, which `seed` determines. `make_request` makes a
    /// request to the given node.
    pub fn run(
        &mut self,
        seed: u64,
        steps: u32,
        mut make_request: impl FnMut(&mut Rng, Instant, &mut M),
    ) -> Digest {
        (self.rng, self.now) = (Rng::new(seed), Instant::default());
        (self.digest, self.counts) = (Digest::new(), Counts::NONE);
        self.in_flight.clear();
        for at in 0..NODES {
            self.disks[at].clear();
            self.restart(at);
        }
        for _ in 0..steps {
            match self.rng.below(100) {
                0 => {
                    let at = self.pick();
                    self.counts.crashes += 1;
                    self.restart(at);
                }
                1..15 => self.advance(),
                15..30 => {
                    let at = self.pick();
                    if let Some(machine) = &mut self.nodes[at] {
                        let Self { rng, now, observer, .. } = self;
                        observer.observe(|| make_request(rng, *now, machine));
                    }
                    self.drain(at);
                }
                _ => self.deliver(),
            }
        }
        self.digest
    }

    /// The running nodes.
    pub fn nodes(&self) -> impl Iterator<Item = &M> {
        self.nodes.iter().flatten()
    }

    fn pick(&mut self) -> usize {
        self.rng.below(NODES as u64) as usize
    }

    /// Starts or restarts a node from its disk.
    fn restart(&mut self, at: usize) {
        let id = NodeId::new(at as u64 + 1);
        let disk = &self.disks[at];
        let mut found = heapless::Vec::<_, 2>::new();
        for (id, bytes) in &disk.snapshots {
            let fits = found.push((*id, bytes.len() as u64)).is_ok();
            assert!(fits, "the disk holds two snapshots");
        }
        let stored = StoredState { records: Replay(&disk.log), snapshots: &found };
        // Restores the machine in place: `restore` would move it, which needs twice the memory.
        self.nodes[at] = None;
        let Self { nodes, observer, settings, now, .. } = self;
        let machine = observer.observe(|| nodes[at].insert(M::unrestored(&settings(id), *now)));
        let seed = self.rng.next();
        let restored = observer.observe(|| machine.restore_in_place(seed, stored));
        assert!(restored.is_ok(), "a node is restored from its own records");
        machine.set_wall_time(quorate::WallTime::UNIX_EPOCH);
        self.drain(at);
    }

    /// Advances time to the next deadline, or by less.
    fn advance(&mut self) {
        let deadlines = self.nodes.iter().flatten().filter_map(Machine::deadline);
        let next = deadlines.min().map_or(0, |next| next.as_micros().saturating_sub(self.now.as_micros()));
        let micros = next.min(1_000 + self.rng.below(50_000));
        self.now = Instant::from_micros(self.now.as_micros() + micros);
        for at in 0..NODES {
            if let Some(machine) = &mut self.nodes[at] {
                self.observer.observe(|| machine.handle(self.now, Input::Wake));
            }
            self.drain(at);
        }
    }

    /// Delivers the next frame, or loses, duplicates or delays it.
    fn deliver(&mut self) {
        let Some(frame) = self.in_flight.pop_front() else { return self.advance() };
        match self.rng.below(20) {
            0 => return,
            1 => {
                let again = Frame { bytes: frame.bytes.clone(), ..frame };
                let _ = self.in_flight.push_back(again);
            }
            2 => {
                let _ = self.in_flight.push_back(frame);
                return;
            }
            _ => {}
        }
        let from = NodeId::new(frame.from as u64 + 1);
        if let Some(machine) = &mut self.nodes[frame.to] {
            let message = M::decode_message(&frame.bytes);
            assert!(message.is_ok(), "machines decode their own messages");
            if let Ok(message) = message {
                self.observer.observe(|| machine.handle(self.now, Input::Message { from, message }));
            }
        }
        self.drain(frame.to);
    }

    /// Executes all actions of a machine.
    fn drain(&mut self, at: usize) {
        loop {
            let task = self.drain_until_snapshot_request(at);
            let (Some(machine), disk) = (&mut self.nodes[at], &self.disks[at]) else { return };
            let result = match &task {
                None => return,
                Some(SnapshotTask::Written(snapshot)) => Some(SnapshotResult::Written(*snapshot)),
                Some(SnapshotTask::Load(snapshot)) => {
                    disk.read(*snapshot).map(|bytes| SnapshotResult::Loaded { snapshot: *snapshot, bytes })
                }
                Some(SnapshotTask::Read { to, snapshot, offset, len }) => disk
                    .read(*snapshot)
                    .and_then(|bytes| bytes.get(*offset as usize..*offset as usize + *len))
                    .map(|bytes| SnapshotResult::Read {
                        to: *to,
                        snapshot: *snapshot,
                        offset: *offset,
                        bytes,
                    }),
            };
            if let Some(result) = result {
                let finished = self.observer.observe(|| machine.handle_snapshot_result(self.now, result));
                assert!(finished.is_ok(), "machines decode their own snapshots");
            }
        }
    }

    /// Executes the actions of a machine up to the next snapshot request.
    fn drain_until_snapshot_request(&mut self, at: usize) -> Option<SnapshotTask> {
        let Self { nodes, disks, in_flight, digest, counts, now, observer, .. } = self;
        let (machine, disk) = (nodes[at].as_mut()?, &mut disks[at]);
        let mut receipt = None;
        loop {
            if let Some(receipt) = receipt.take() {
                observer.observe(|| machine.handle(*now, Input::Saved(receipt)));
            }
            let _ = digest.put(&[at as u8]);
            let output = observer.observe(|| machine.poll())?;
            match output {
                Output::Save(write) => {
                    counts.records += 1;
                    let saved = write.commit(|record| {
                        M::encode_record(&record, digest)?;
                        save_record::<M>(disk, &record);
                        Ok::<_, BufferFull>(())
                    });
                    receipt = saved.ok();
                }
                Output::Send { to, message } => {
                    counts.messages += 1;
                    let mut bytes = Bytes::new();
                    let fits = M::encode_message(&message, &mut bytes).is_ok();
                    assert!(fits, "a message fits its frame");
                    let _ = digest.put(&bytes);
                    // A full network drops frames.
                    let _ = in_flight.push_back(Frame { from: at, to: to.get() as usize - 1, bytes });
                }
                Output::Event(event) => {
                    counts.events += 1;
                    let _ = write!(digest, "{event:?}");
                }
                Output::Snapshot(request) => {
                    drop(output);
                    counts.events += 1;
                    let _ = write!(digest, "{request:?}");
                    return Some(handle_snapshot_request(disk, counts, request, machine));
                }
            }
        }
    }
}

/// Stores a record.
fn save_record<M: DurableMachine>(disk: &mut Disk, record: &M::Record<'_>) {
    match M::record_kind(record) {
        RecordKind::Log | RecordKind::Entries { .. } | RecordKind::PartialCheckpoint(_) => {
            disk.append(|log| M::encode_record(record, log))
        }
        RecordKind::Checkpoint { snapshot } => {
            disk.log.clear();
            disk.base_snapshot = snapshot;
            disk.append(|log| M::encode_record(record, log));
            disk.snapshots.retain(|(id, _)| Some(*id) == snapshot);
        }
        RecordKind::SnapshotChunk { snapshot, offset, bytes } => {
            let stored = disk.snapshot_mut(snapshot);
            stored.truncate(offset as usize);
            let fits = stored.put(bytes).is_ok();
            assert!(fits, "the snapshot fits");
        }
    }
}

/// Executes the part of a snapshot request that borrows from the machine.
fn handle_snapshot_request(
    disk: &mut Disk,
    counts: &mut Counts,
    request: SnapshotRequest,
    machine: &impl DurableMachine,
) -> SnapshotTask {
    match request {
        SnapshotRequest::Write { group, last_included } => {
            let snapshot = machine.snapshot_to_write(group, last_included).expect("it was just requested");
            counts.snapshots += 1;
            SnapshotTask::Written(write_snapshot(disk, last_included, snapshot))
        }
        SnapshotRequest::Read { to, snapshot, offset, len } => {
            SnapshotTask::Read { to, snapshot, offset, len }
        }
        SnapshotRequest::ReadEntries { .. } => unreachable!("the log is in memory"),
        SnapshotRequest::Load { snapshot } => {
            counts.loads += 1;
            SnapshotTask::Load(snapshot)
        }
    }
}

fn write_snapshot(disk: &mut Disk, last_included: Position, snapshot: &dyn quorate::Snapshot) -> SnapshotId {
    let mut counter = ByteCounter::default();
    let counted = snapshot.write(&mut counter).is_ok();
    let snapshot_id = SnapshotId::new(last_included, counter.0 as u64);
    let bytes = disk.snapshot_mut(snapshot_id);
    bytes.clear();
    let fits = counted && snapshot.write(bytes).is_ok();
    assert!(fits, "the snapshot fits");
    snapshot_id
}
