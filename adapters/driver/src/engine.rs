//! Runs a machine in steps: passes the inputs to it, polls it, and carries out its outputs.

use std::collections::HashMap;
use std::fmt;

use quorate::{Input, Instant, NodeId, Output, SnapshotResult, StoredState};
use tracing::error;

use crate::clock::{Clock, random_seed};
use crate::frames::{FrameBatch, deliver_frames};
use crate::hand_over::HandOver;
use crate::lineage::{ClusterKey, Lineage};
use crate::link::{Flush, Peers};
use crate::reason::{StartError, StopReason};
use crate::request::{Control, Driven, QueuedRequest, ReplySink, RequestError};
use crate::snapshots::SnapshotTasks;
use crate::storage::Storage;
use crate::storage::thread::{Completion, StorageQueue};
use crate::write_batch::WriteBatch;

/// Inputs of each kind in one step.
const MAX_BATCH: usize = 1024;
/// Outputs carried out in one step.
const MAX_OUTPUTS: usize = 16_384;

/// Callback for events that are neither snapshot requests nor outcomes.
pub type Observer<M> = Box<dyn FnMut(<M as quorate::Machine>::Event<'_>) + Send>;

/// A machine with the destinations of its outputs.
///
/// The engine has no thread or task. The driver fills [`Inputs`] up to the [`budget`](Self::budget), calls
/// [`step`](Self::step), and waits for more inputs or the [`deadline`](Self::deadline).
pub struct Engine<M: Driven, R, D> {
    machine: M,
    peers: Peers<D>,
    /// Replies of the requests in flight, bounded by `Limits::in_flight_requests`.
    pending: HashMap<M::Ticket, R>,
    observer: Observer<M>,
    snapshots: SnapshotTasks,
    write_batch: WriteBatch,
    storage: StorageQueue,
    hand_over: Option<HandOver>,
}

/// Result of polling a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum Drained {
    /// The machine has no more outputs.
    Fully,
    /// The machine may have more outputs. The driver checks for inputs first, without waiting for any.
    Partially,
}

/// Inputs of the next step. The step empties them.
pub struct Inputs<M: Driven, R, P> {
    /// Results from storage.
    pub completions: Vec<Completion>,
    /// Frames from peers.
    pub frames: Vec<P>,
    /// Requests to inspect the machine or stop the node.
    pub control: Vec<Control<M>>,
    /// Client requests for the machine.
    pub requests: Vec<QueuedRequest<M, R>>,
}

/// Limits of the inputs of the next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budget {
    /// Completions, and also control requests. Never zero, so that an overloaded node still progresses and
    /// stops.
    pub completions: usize,
    /// Batches of frames.
    pub frames: usize,
    /// Client requests.
    pub requests: usize,
}

/// Restores a machine from storage and begins an incarnation of its node. `peers` are the peers that it
/// connects to.
///
/// # Errors
/// Storage cannot be read, its content is invalid, or the node has lost data.
pub fn restore<M: Driven>(
    settings: &M::Settings,
    peers: impl IntoIterator<Item = NodeId>,
    joins: Option<ClusterKey>,
    clock: Clock,
    storage: &mut dyn Storage,
) -> Result<(M, Lineage), StartError> {
    let contents = storage.load().map_err(StartError::Storage)?;
    let has_records = !contents.records.is_empty();
    let lineage =
        Lineage::begin(storage.lineage(), peers, has_records, joins).map_err(StartError::Storage)?;
    if let Some(known_to) = lineage.data_lost() {
        return Err(StartError::DataLost { known_to });
    }
    let records = contents.records.iter().map(Vec::as_slice);
    let stored = StoredState { records, snapshots: &contents.snapshots };
    let machine = M::restore(settings, random_seed(), clock.now(), stored).map_err(StartError::Restore)?;
    Ok((machine, lineage))
}

impl<M: Driven, R: ReplySink<M>, D: Flush> Engine<M, R, D> {
    /// Prepares a restored machine to run.
    #[must_use]
    pub fn new(machine: M, peers: Peers<D>, observer: Observer<M>, storage: StorageQueue) -> Self {
        let (snapshots, write_batch) = (SnapshotTasks::default(), WriteBatch::default());
        Self {
            machine,
            peers,
            pending: HashMap::new(),
            observer,
            snapshots,
            write_batch,
            storage,
            hand_over: None,
        }
    }

    /// Passes all inputs to the machine, then polls it and carries out its outputs.
    ///
    /// The machine is polled after it has all inputs, so that they share one sync and one message to each
    /// peer.
    ///
    /// # Errors
    /// The node must stop for this reason. The driver calls [`stop`](Self::stop).
    pub fn step<P: FrameBatch>(
        &mut self,
        now: Instant,
        inputs: &mut Inputs<M, R, P>,
    ) -> Result<Drained, StopReason> {
        self.peers.refresh();
        // First, so that an inspection sees a machine that has reacted to all its inputs, unless it has too many outputs.
        self.handle_control(now, &mut inputs.control)?;
        self.advance_hand_over(now)?;
        self.handle_completions(now, &mut inputs.completions)?;
        self.handle_frames(now, &mut inputs.frames);
        self.handle_requests(now, &mut inputs.requests);
        if self.machine.deadline().is_some_and(|deadline| deadline <= now) {
            self.machine.handle(now, Input::Wake);
        }
        let drained = self.drain(now);
        self.storage.submit(&mut self.write_batch, &mut self.snapshots.ready);
        self.peers.flush();
        drained
    }

    /// Polls the machine until it has no more outputs, or [`MAX_OUTPUTS`] were carried out.
    fn drain(&mut self, now: Instant) -> Result<Drained, StopReason> {
        let Self { machine, peers, pending, observer, snapshots, write_batch, .. } = self;
        let metrics = &peers.metrics;
        for _ in 0..MAX_OUTPUTS {
            let Some(output) = machine.poll() else {
                // Groups that requested a snapshot while another one was written request it again now.
                let Some(group) = snapshots.next_waiting_group() else { return Ok(Drained::Fully) };
                let postponed = SnapshotResult::Abandoned(group);
                machine.handle_snapshot_result(now, postponed).map_err(StopReason::Restore)?;
                continue;
            };
            match output {
                Output::Save(write) => write_batch.add::<M>(write)?,
                Output::Send { to, message } => peers.send::<M>(to, &message),
                Output::Event(event) => {
                    if let Some(request) = M::snapshot_request(&event) {
                        snapshots.enqueue(request, metrics)?;
                        continue;
                    }
                    if let Some(problem) = M::problem(&event) {
                        error!(code = "Q207", node = %peers.identity.id, "{problem}");
                    }
                    match M::outcome(event) {
                        Ok((ticket, outcome)) => {
                            metrics.outcomes.add(1);
                            let reply = pending.remove(&ticket);
                            if !reply.is_some_and(|reply| reply.send(Ok(outcome))) {
                                metrics.unclaimed.add(1);
                            }
                        }
                        Err(event) => observer(event),
                    }
                }
            }
        }
        Ok(Drained::Partially)
    }

    /// Time of the next step if no input arrives before.
    pub fn deadline(&self) -> Option<Instant> {
        let next_attempt_at = self.hand_over.as_ref().map(|hand_over| hand_over.next_attempt_at);
        self.machine.deadline().into_iter().chain(next_attempt_at).min()
    }

    /// Limits of the inputs of the next step.
    pub fn budget(&self) -> Budget {
        let limits = &self.peers.limits;
        if self.storage.queued_bytes() >= limits.storage_bytes {
            return Budget { completions: MAX_BATCH, frames: 0, requests: 0 };
        }
        let requests = limits.in_flight_requests.saturating_sub(self.pending.len()).min(MAX_BATCH);
        Budget { completions: MAX_BATCH, frames: MAX_BATCH, requests }
    }

    /// Ends the machine. Returns the `unseen` requests to their clients, and drops the replies of those in
    /// progress.
    ///
    /// After a shutdown, storage finishes all queued writes. Otherwise it discards them.
    pub fn stop(self, reason: &StopReason, unseen: impl IntoIterator<Item = QueuedRequest<M, R>>) {
        unseen.into_iter().for_each(|request| request.reject(reason.clone()));
        // Rule node.shutdown: Queued writes become durable before a node shuts down.
        if matches!(reason, StopReason::Shutdown) {
            self.storage.close();
        }
    }

    fn handle_completions(&mut self, now: Instant, inputs: &mut Vec<Completion>) -> Result<(), StopReason> {
        for completion in inputs.drain(..) {
            match completion {
                Completion::Saved(receipts) => {
                    for receipt in receipts {
                        self.machine.handle(now, Input::Saved(receipt));
                    }
                }
                Completion::CheckpointDue(groups) => {
                    for group in groups {
                        self.machine.checkpoint_group(now, group);
                    }
                }
                Completion::Finished(finished) => {
                    if let Some(result) = self.snapshots.complete(&finished, &self.peers.metrics) {
                        self.machine.handle_snapshot_result(now, result).map_err(StopReason::Restore)?;
                    }
                }
                Completion::Failed(error) => return Err(StopReason::Storage(error)),
            }
        }
        Ok(())
    }

    fn handle_frames(&mut self, now: Instant, inputs: &mut Vec<impl FrameBatch>) {
        let peers = &self.peers;
        for batch in inputs.drain(..) {
            let is_cut = peers.links.get(&batch.from()).is_none_or(|link| link.is_cut());
            if is_cut {
                continue;
            }
            if let Err(malformed) =
                deliver_frames(&mut self.machine, now, peers.identity, &batch, &peers.metrics)
            {
                peers.metrics.count_malformed(malformed);
                batch.reject(malformed);
            }
        }
    }

    fn handle_control(&mut self, now: Instant, inputs: &mut Vec<Control<M>>) -> Result<(), StopReason> {
        for control in inputs.drain(..) {
            match control {
                Control::Inspect(inspect) => inspect(&self.machine),
                Control::FreeStorage => self.machine.free_storage(now),
                Control::HandOver(on_end) => self.begin_hand_over(now).waiting.push(on_end),
                Control::Stop(StopReason::Shutdown) => self.begin_hand_over(now).shuts_down = true,
                Control::Stop(reason) => return Err(reason),
            }
        }
        Ok(())
    }

    fn begin_hand_over(&mut self, now: Instant) -> &mut HandOver {
        self.hand_over.get_or_insert_with(|| HandOver::new(now, self.machine.raft_groups()))
    }

    fn advance_hand_over(&mut self, now: Instant) -> Result<(), StopReason> {
        let ended = self.hand_over.take_if(|hand_over| {
            let goes_on = self.machine.raft_groups().is_some_and(|groups| hand_over.advance(now, groups));
            // The last node of a cluster to stop has nobody to wait for.
            !goes_on || !self.peers.is_any_connected()
        });
        let Some(HandOver { waiting, shuts_down, .. }) = ended else { return Ok(()) };
        waiting.into_iter().for_each(|on_end| on_end());
        if shuts_down { Err(StopReason::Shutdown) } else { Ok(()) }
    }

    fn handle_requests(&mut self, now: Instant, inputs: &mut Vec<QueuedRequest<M, R>>) {
        let metrics = &self.peers.metrics;
        for QueuedRequest { request, reply } in inputs.drain(..) {
            if reply.is_abandoned() {
                metrics.abandoned.add(1);
                continue;
            }
            metrics.requests.add(1);
            match self.machine.request(now, request) {
                Ok(ticket) => match M::immediate_outcome(&ticket) {
                    Some(outcome) => {
                        metrics.outcomes.add(1);
                        // The client may have dropped its request.
                        let _ = reply.send(Ok(outcome));
                    }
                    None => {
                        let earlier = self.pending.insert(ticket, reply);
                        assert!(
                            earlier.is_none(),
                            "the machine gave ticket {ticket:?} to two requests in flight"
                        );
                    }
                },
                Err(refusal) => {
                    metrics.refused.add(1);
                    // The client may have dropped its request.
                    let _ = reply.send(Err(RequestError::Refused(refusal)));
                }
            }
        }
    }
}

impl<M: Driven, R, P> Default for Inputs<M, R, P> {
    fn default() -> Self {
        Self { completions: Vec::new(), frames: Vec::new(), control: Vec::new(), requests: Vec::new() }
    }
}

impl<M: Driven, R, D> fmt::Debug for Engine<M, R, D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Engine({} pending)", self.pending.len())
    }
}

impl<M: Driven, R, P> fmt::Debug for Inputs<M, R, P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { completions, frames, control, requests } = self;
        let counts = [completions.len(), frames.len(), control.len(), requests.len()];
        write!(f, "Inputs({counts:?})")
    }
}
