//! A driver without hardware. `black_box` hides its inputs and outputs, so the compiler keeps all code of the
//! machine.

use core::hint::black_box;
use quorate::Unrestored;
use quorate::codec::{self, BufferFull, FrameHeader, Sink};
use quorate::{
    ClusterId, DurableMachine, Input, Instant, NodeId, Output, RecordKind, Records, RestoreError, SnapshotId,
    SnapshotRequest, SnapshotResult, StoredState,
};

type Frame = heapless::Vec<u8, 256>;

struct NullSink;

impl Sink for NullSink {
    fn put(&mut self, bytes: &[u8]) -> Result<(), BufferFull> {
        black_box(bytes);
        if black_box(false) { Err(BufferFull) } else { Ok(()) }
    }
}

struct OpaqueRecords;

impl Records for OpaqueRecords {
    fn try_for_each_record(
        self,
        mut show: impl FnMut(&[u8]) -> Result<(), RestoreError>,
    ) -> Result<(), RestoreError> {
        while black_box(false) {
            show(black_box(&[]))?;
        }
        Ok(())
    }
}

/// Restores a machine in place and runs it forever.
pub fn run_forever<M: DurableMachine>(
    memory: &mut Unrestored<M>,
    mut make_request: impl FnMut(&mut M, Instant),
) -> ! {
    let snapshots: &[(SnapshotId, u64)] = black_box(&[]);
    let stored = StoredState { records: OpaqueRecords, snapshots };
    if let Ok(machine) = memory.restore(black_box(1), stored) {
        loop {
            make_request(machine, now());
            machine.handle(now(), Input::Wake);
            take_frame(machine);
            if drain(machine).is_err() {
                break;
            }
            let _ = black_box(machine.deadline());
        }
    }
    loop {
        cortex_m::asm::wfi();
    }
}

fn now() -> Instant {
    Instant::from_micros(black_box(1))
}

fn take_frame<M: DurableMachine>(machine: &mut M) {
    let frame: &[u8] = black_box(&[]);
    if let Ok((from, body)) = codec::decode_frame(frame, ClusterId::new(7), NodeId::new(1))
        && let Ok(message) = M::decode_message(body)
    {
        machine.handle(now(), Input::Message { from, message });
    }
}

fn drain<M: DurableMachine>(machine: &mut M) -> Result<(), RestoreError> {
    loop {
        let mut receipt = None;
        let mut snapshot_request = None;
        match machine.poll() {
            None => return Ok(()),
            Some(Output::Save(write)) => {
                receipt = write
                    .commit(|record| match M::record_kind(&record) {
                        RecordKind::Log
                        | RecordKind::Entries { .. }
                        | RecordKind::PartialCheckpoint(_)
                        | RecordKind::Checkpoint { .. } => M::encode_record(&record, &mut NullSink),
                        RecordKind::SnapshotChunk { bytes, .. } => NullSink.put(bytes),
                    })
                    .ok();
            }
            Some(Output::Send { to, message }) => {
                let mut frame = Frame::new();
                let header = FrameHeader { cluster: ClusterId::new(7), from: NodeId::new(1), to };
                let sealed =
                    codec::encode_frame(&mut frame, header, |frame| M::encode_message(&message, frame));
                black_box((sealed.is_ok(), &frame));
            }
            Some(Output::Snapshot(request)) => snapshot_request = Some(request),
            Some(Output::Event(event)) => {
                black_box(&event);
            }
        }
        if let Some(receipt) = receipt {
            machine.handle(now(), Input::Saved(receipt));
        }
        if let Some(request) = snapshot_request {
            let done = match request {
                SnapshotRequest::Write { group, last_included } => {
                    let snapshot = machine.snapshot_to_write(group, last_included);
                    black_box(snapshot.is_some_and(|snapshot| snapshot.write(&mut NullSink).is_ok()));
                    SnapshotResult::Written(SnapshotId::of(last_included, black_box(&[])))
                }
                SnapshotRequest::Read { to, snapshot: of, offset, .. } => {
                    SnapshotResult::Read { to, snapshot: of, offset, bytes: black_box(&[]) }
                }
                SnapshotRequest::ReadEntries { group, .. } => SnapshotResult::Abandoned(group),
                SnapshotRequest::Load { snapshot: of } => {
                    SnapshotResult::Loaded { snapshot: of, bytes: black_box(&[]) }
                }
            };
            machine.handle_snapshot_result(now(), done)?;
        }
    }
}
