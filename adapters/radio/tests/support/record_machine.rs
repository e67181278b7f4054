//! A machine that only passes records to a store.

use quorate::codec::{BufferFull, Malformed, Sink};
use quorate::{
    DurableMachine, Index, Input, Instant, Machine, Output, Position, RecordKind, Records, RestoreError,
    Snapshot, SnapshotId, StoredState, Term,
};

/// A write to a store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoreWrite {
    Append(Vec<u8>),
    Checkpoint { snapshot: Option<SnapshotId>, record: Vec<u8> },
    SnapshotChunk { of: SnapshotId, offset: u64, len: usize },
    LocalSnapshot(SnapshotId),
}

/// The machine.
#[derive(Debug)]
pub struct RecordMachine;

impl Machine for RecordMachine {
    type Request = ();
    type Ticket = ();
    type Refusal = ();
    type Message<'a> = ();
    type Record<'a> = &'a StoreWrite;
    type Event<'a> = ();

    fn request(&mut self, _now: Instant, _request: ()) -> Result<(), ()> {
        Err(())
    }

    fn handle(&mut self, _now: Instant, _input: Input<()>) {}

    fn poll(&mut self) -> Option<Output<(), &StoreWrite, ()>> {
        None
    }

    fn deadline(&self) -> Option<Instant> {
        None
    }
}

impl DurableMachine for RecordMachine {
    type Settings = ();
    type Outcome = ();

    fn unrestored(_settings: &(), _now: Instant) -> Self {
        Self
    }

    fn restore_in_place(
        &mut self,
        _seed: u64,
        _stored: StoredState<'_, impl Records>,
    ) -> Result<(), RestoreError> {
        Ok(())
    }

    fn encode_message(_message: &(), _sink: &mut impl Sink) -> Result<(), BufferFull> {
        Ok(())
    }

    fn decode_message(_bytes: &[u8]) -> Result<(), Malformed> {
        Ok(())
    }

    fn encode_record(record: &&StoreWrite, sink: &mut impl Sink) -> Result<(), BufferFull> {
        match record {
            StoreWrite::Append(bytes) | StoreWrite::Checkpoint { record: bytes, .. } => {
                // In pieces of different length, like an encoder.
                bytes.chunks(5).try_for_each(|chunk| sink.put(chunk))
            }
            StoreWrite::SnapshotChunk { .. } | StoreWrite::LocalSnapshot(_) => Ok(()),
        }
    }

    fn outcome((): Self::Event<'_>) -> Result<((), ()), Self::Event<'_>> {
        Err(())
    }

    fn record_kind<'r>(record: &'r &StoreWrite) -> RecordKind<'r> {
        match record {
            StoreWrite::Append(_) | StoreWrite::LocalSnapshot(_) => RecordKind::Log,
            StoreWrite::Checkpoint { snapshot, .. } => RecordKind::Checkpoint { snapshot: *snapshot },
            StoreWrite::SnapshotChunk { of, offset, len } => {
                // The record borrows these bytes. The test leaks them.
                let bytes = SnapshotContent(*of).bytes(*offset, *len).leak();
                RecordKind::SnapshotChunk { snapshot: *of, offset: *offset, bytes }
            }
        }
    }
}

/// The bytes of a snapshot, derived from its ID.
#[derive(Clone, Copy, Debug)]
pub struct SnapshotContent(pub SnapshotId);

impl SnapshotContent {
    pub fn bytes(&self, offset: u64, len: usize) -> Vec<u8> {
        let salt = self.0.last_included.index.get().wrapping_mul(31) ^ self.0.size_bytes;
        (offset..offset + len as u64).map(|at| (at.wrapping_mul(7) ^ salt ^ (at >> 6)) as u8).collect()
    }
}

impl Snapshot for SnapshotContent {
    fn write(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        self.bytes(0, self.0.size_bytes as usize).chunks(11).try_for_each(|chunk| sink.put(chunk))
    }
}

/// The ID of a snapshot.
pub fn snapshot_id(index: u64, size: u64) -> SnapshotId {
    let at = Position { term: Term::new(1), index: Index::new(index) };
    SnapshotId::of(at, &SnapshotContent(SnapshotId::new(at, size)).bytes(0, size as usize))
}
