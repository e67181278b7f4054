//! Keeps the records and the snapshots of any machine in flash.

use crate::{Error, Flash, MessageBuffer};
use embedded_storage::nor_flash::NorFlash;
use quorate::codec::BufferFull;
use quorate::{
    DurableMachine, GroupId, Input, Instant, NodeId, Output, RecordKind, RestoreError, SnapshotId,
    SnapshotRequest, SnapshotResult, StoredState, Unrestored,
};

/// An output of a machine that is not for the flash.
pub enum MachineOutput<'o, M: DurableMachine + 'o> {
    /// Encode the message into a [`Link`](crate::Link).
    Send {
        /// The peer to pass to [`Link::enqueue`](crate::Link::enqueue).
        to: NodeId,
        /// The message borrows from the machine, so encode it before the next call.
        message: M::Message<'o>,
    },
    /// An event for the application.
    Event(M::Event<'o>),
}

/// A machine with its flash. [`Member`](crate::Member) contains one for a replicated application. For another
/// machine, pass it the messages of a [`Link`](crate::Link), and call [`poll`](Self::poll) after each
/// message and at the machine's deadline.
///
/// The caller keeps the machine, which is too large to be moved, and a buffer for the logs and for a whole
/// snapshot.
///
/// Each [log](DurableMachine::record_group) of the machine has a store of its own. Most machines have one
/// log, and [`two_phase::TwoPhase`](quorate::two_phase::TwoPhase) has two. Only the first log can have
/// snapshots.
pub struct StoredMachine<'n, M, F, const LOGS: usize = 1> {
    /// The machine. Pass requests and messages to it directly, but take its outputs only through
    /// [`poll`](Self::poll).
    pub machine: &'n mut M,
    pub(crate) stores: [Flash<F>; LOGS],
    pub(crate) buffer: &'n mut [u8],
}

impl<'n, M: DurableMachine, F: NorFlash, const LOGS: usize> StoredMachine<'n, M, F, LOGS> {
    /// Restores the machine in place. `seed` must differ between boots and between nodes. Each log is read
    /// into an equal part of the buffer.
    ///
    /// # Errors
    /// The store is damaged, or the machine cannot be restored from it.
    pub fn restore(
        memory: &'n mut Unrestored<M>,
        stores: [Flash<F>; LOGS],
        buffer: &'n mut [u8],
        seed: u64,
    ) -> Result<Self, Error<F::Error>> {
        Self::restore_or(memory, stores, buffer, seed, Error::from)
    }

    /// As [`restore`](Self::restore), but `explain` converts the machine's error.
    pub(crate) fn restore_or(
        memory: &'n mut Unrestored<M>,
        mut stores: [Flash<F>; LOGS],
        buffer: &'n mut [u8],
        seed: u64,
        explain: impl FnOnce(RestoreError) -> Error<F::Error>,
    ) -> Result<Self, Error<F::Error>> {
        const { assert!(LOGS > 0, "a node needs a store") };

        let mut logs = [const { None }; LOGS];
        let part_bytes = buffer.len() / LOGS;
        let mut unused_buffer = &mut *buffer;
        for (log, store) in logs.iter_mut().zip(&mut stores) {
            let part = unused_buffer.split_off_mut(..part_bytes).ok_or(BufferFull)?;
            *log = Some(store.read_log(part)?);
        }

        // Chain the records of all logs, one log after the other.
        let records = core::iter::from_fn(move || logs.iter_mut().find_map(|log| log.as_mut()?.next()));
        let snapshots = &stores.first().map(Flash::snapshots).unwrap_or_default();
        let machine = memory.restore(seed, StoredState { records, snapshots }).map_err(explain)?;
        Ok(Self { machine, stores, buffer })
    }

    /// Wakes the machine if its deadline has passed, and carries out its next output. Returns whether there
    /// was one.
    ///
    /// # Errors
    /// A store failed or is missing, a snapshot is invalid, or the log has other limits. Drop this value,
    /// and open the store again.
    pub fn poll(
        &mut self,
        now: Instant,
        on_output: impl FnOnce(MachineOutput<'_, M>),
    ) -> Result<bool, Error<F::Error>> {
        self.machine.check()?;
        for (store, group) in self.stores.iter().zip(0..) {
            if store.needs_checkpoint() {
                self.machine.checkpoint_group(now, GroupId::new(group));
            }
        }
        if self.machine.deadline().is_some_and(|deadline| deadline <= now) {
            self.machine.handle(now, Input::Wake);
        }

        // The output borrows the machine. So a receipt is returned, and a snapshot request is served, only
        // after the match.
        let mut receipt = None;
        let mut snapshot_request = None;
        match self.machine.poll() {
            None => return Ok(false),
            Some(Output::Save(write)) => {
                save::<M, F>(write.record(), &mut self.stores, self.buffer)?;
                receipt = Some(write.split().1.assert_durable());
            }
            Some(Output::Send { to, message }) => on_output(MachineOutput::Send { to, message }),
            Some(Output::Snapshot(request)) => snapshot_request = Some(request),
            Some(Output::Event(event)) => on_output(MachineOutput::Event(event)),
        }

        if let Some(receipt) = receipt {
            self.machine.handle(now, Input::Saved(receipt));
        } else if let Some(request) = snapshot_request
            && let Some(flash) = self.stores.first_mut()
            && let Some(result) = serve(request, self.machine, flash, self.buffer)?
        {
            self.machine.handle_snapshot_result(now, result)?;
        }
        Ok(true)
    }
}

/// Writes a record to the store of its log.
fn save<M: DurableMachine, F: NorFlash>(
    record: &M::Record<'_>,
    stores: &mut [Flash<F>],
    buffer: &mut [u8],
) -> Result<(), Error<F::Error>> {
    // Rule flash.logs: Each log has its own store, because a checkpoint replaces all records of a store.
    let log = M::record_group(record).get() as usize;
    let missing = "the machine has several logs: give the node a store for each";
    let flash = stores.get_mut(log).ok_or(Error::InvalidConfig(missing))?;

    let kind = M::record_kind(record);
    let mut encoded = MessageBuffer::new(buffer);
    if !matches!(kind, RecordKind::SnapshotChunk { .. }) {
        M::encode_record(record, &mut encoded)?;
    }

    let written = match kind {
        RecordKind::Log | RecordKind::Entries { .. } | RecordKind::PartialCheckpoint(_) => {
            flash.append(encoded.filled())
        }
        RecordKind::Checkpoint { snapshot } => flash.checkpoint(encoded.filled(), snapshot),
        RecordKind::SnapshotChunk { snapshot, offset, bytes } => flash.write_chunk(snapshot, offset, bytes),
    };
    Ok(written?)
}

/// Writes or reads a snapshot. Returns `None` if the store does not have the requested bytes.
fn serve<'b, F: NorFlash>(
    request: SnapshotRequest,
    machine: &impl DurableMachine,
    flash: &mut Flash<F>,
    buffer: &'b mut [u8],
) -> Result<Option<SnapshotResult<'b>>, Error<F::Error>> {
    // `Read` and `Load` share the code below. `to` is the follower that gets the chunk, or `None` for a load.
    let (to, snapshot, offset, len) = match request {
        SnapshotRequest::Write { group, last_included } => {
            let Some(snapshot) = machine.snapshot_to_write(group, last_included) else {
                return Ok(Some(SnapshotResult::Abandoned(group)));
            };

            let mut encoded = MessageBuffer::new(buffer);
            snapshot.write(&mut encoded)?;
            let id = SnapshotId::of(last_included, encoded.filled());
            flash.write_snapshot(id, encoded.filled())?;
            return Ok(Some(SnapshotResult::Written(id)));
        }
        SnapshotRequest::Read { to, snapshot, offset, len } => (Some(to), snapshot, offset, len),
        SnapshotRequest::Load { snapshot } => {
            (None, snapshot, 0, usize::try_from(snapshot.size_bytes).map_err(|_| BufferFull)?)
        }
        // The log of a board is in its memory.
        SnapshotRequest::ReadEntries { .. } => return Ok(None),
    };

    let bytes = buffer.get_mut(..len).ok_or(BufferFull)?;
    let is_stored = flash.read_snapshot(snapshot, offset, bytes)?;
    if !is_stored {
        return Ok(None);
    }

    match to {
        Some(to) => Ok(Some(SnapshotResult::Read { to, snapshot, offset, bytes })),
        None if snapshot.matches(bytes) => Ok(Some(SnapshotResult::Loaded { snapshot, bytes })),
        None => Err(Error::InvalidRecords),
    }
}
