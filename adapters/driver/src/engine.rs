//! Runs a machine in steps: passes the inputs to it, polls it, and carries out its outputs.

pub(crate) mod clock;
pub(crate) mod companion;
pub(crate) mod control;
pub(crate) mod outputs;
pub(crate) mod reason;
pub(crate) mod request;
pub(crate) mod setup;
pub(crate) mod snapshots;
pub(crate) mod write_batch;

use std::collections::HashMap;
use std::fmt;
use std::time::Duration;

use quorate::cluster::{
    self, Cluster, Fact, Members, Outcome, Reason, Refusal, Request, Status, Stop, Ticket,
};
use quorate::{DurableMachine, Input, Instant, Machine, SnapshotResult};
use tracing::warn;

use crate::engine::companion::Host;
use crate::engine::control::{ClusterReply, Control};
use crate::engine::outputs::Outputs;
use crate::engine::reason::StopReason;
use crate::engine::request::{Driven, QueuedRequest, ReplySink, RequestError};
use crate::engine::setup::{Setup, restore};
use crate::engine::snapshots::SnapshotTasks;
use crate::engine::write_batch::WriteBatch;
use crate::frames::{FrameBatch, deliver_frames};
use crate::network::link::{Dial, LinkTable, Peers};
use crate::network::local_node::LocalNode;
use crate::storage::thread::{Completion, StorageQueue};
use crate::sync::{self, Arc};

/// Inputs of each kind in one step.
const MAX_BATCH: usize = 1024;
/// Outputs carried out in one step.
const MAX_OUTPUTS: usize = 16_384;
/// Time after which a step applies no further entry, so that heartbeats go out in between.
const APPLY_TIME: Duration = Duration::from_millis(2);

/// A machine inside its [`Cluster`], with the destinations of their outputs.
///
/// The engine has no thread or task. The driver fills [`Inputs`] up to the [`budget`](Self::budget), calls
/// [`step`](Self::step), and waits for more inputs or the [`deadline`](Self::deadline). If the node gets a
/// new identity, the engine replaces the machine, and the driver does not notice.
pub struct Engine<M: Driven, R, D: Dial> {
    machine: Cluster<M>,
    settings: cluster::Settings<M>,
    outputs: Outputs<M, R, D>,
    /// The node shuts down at the end of its hand-over.
    is_shutting_down: bool,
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
    /// Requests to the driver and to the cluster.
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

impl<M: Driven, R: ReplySink<M>, D: Dial> Engine<M, R, D> {
    /// Prepares a machine to run, which [`Setup::restorer`] has restored. `on_status` receives each new
    /// status.
    #[must_use]
    pub fn new(
        (machine, storage): (Cluster<M>, StorageQueue),
        mut setup: Setup<M>,
        local: Arc<LocalNode>,
        (dialer, links): (D, Arc<LinkTable<D::Flush>>),
        host: Host,
        on_status: impl FnMut(&Status) + Send + 'static,
    ) -> Self {
        if let Some(companion) = &mut setup.companion {
            companion.start(host);
            companion.attach(storage.snapshot_source(), Arc::clone(&local));
        }
        let outputs = Outputs {
            local,
            pending: HashMap::new(),
            pending_control: Vec::new(),
            observer: setup.observer,
            companion: setup.companion,
            status: Status::default(),
            on_status: Box::new(on_status),
            snapshots: SnapshotTasks::default(),
            write_batch: WriteBatch::default(),
            storage,
            peers: Peers::new(dialer, links),
        };
        Self { machine, settings: setup.settings, outputs, is_shutting_down: false }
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
        // First, so that an inspection sees a machine that has reacted to all its inputs, unless it has too
        // many outputs.
        inputs.control.drain(..).for_each(|control| self.handle_control(now, control));
        if self.is_ready_to_shut_down() {
            return Err(StopReason::Shutdown);
        }
        inputs.completions.drain(..).try_for_each(|completion| self.handle_completion(now, completion))?;
        inputs.frames.drain(..).for_each(|batch| self.handle_frames(now, &batch));
        inputs.requests.drain(..).for_each(|request| self.handle_request(now, request));
        if let Some(companion) = &mut self.outputs.companion {
            let controls = companion.before_poll(now, &mut self.machine)?;
            controls.into_iter().for_each(|control| self.handle_control(now, control));
        }
        if self.machine.deadline().is_some_and(|deadline| deadline <= now) {
            self.machine.handle(now, Input::Wake);
        }
        let drained = self.drain(now);
        self.outputs.flush();
        if let (Some(companion), Ok(drained)) = (&mut self.outputs.companion, &drained) {
            companion.after_poll(&self.machine, *drained);
        }
        if self.is_ready_to_shut_down() { drained.and(Err(StopReason::Shutdown)) } else { drained }
    }

    /// Polls the machine until it has no more outputs, or has reached [`MAX_OUTPUTS`] or [`APPLY_TIME`].
    fn drain(&mut self, now: Instant) -> Result<Drained, StopReason> {
        let applies_until = sync::Instant::now().checked_add(APPLY_TIME);
        for _ in 0..MAX_OUTPUTS {
            let Some(output) = self.machine.poll() else {
                let has_applier = self.outputs.companion.as_ref().is_some_and(|one| one.has_applier());
                if !has_applier && self.machine.pace() {
                    // Rule node.apply.pace: A slow application does not hold back the messages of its node.
                    if applies_until.is_some_and(|until| until <= sync::Instant::now()) {
                        break;
                    }
                    continue;
                }
                // Groups that requested a snapshot while another one was written request it again now.
                let Some(group) = self.outputs.snapshots.next_waiting_group() else {
                    return Ok(Drained::Fully);
                };
                let postponed = SnapshotResult::Abandoned(group);
                self.machine.handle_snapshot_result(now, postponed).map_err(StopReason::Restore)?;
                continue;
            };
            if let Some(stop) = self.outputs.carry_out(output)? {
                return self.on_stop(stop).map(|()| Drained::Fully);
            }
        }
        Ok(Drained::Partially)
    }

    /// Has storage prepare the next incarnation of the machine, unless the node ends.
    fn on_stop(&mut self, stop: Stop) -> Result<(), StopReason> {
        let (reason, file) = match stop {
            Stop::Rejected(rejection) => return Err(StopReason::Rejected(rejection)),
            Stop::Lost(loss) if !self.is_managed() => return Err(StopReason::DataLost(loss)),
            Stop::Lost(loss) => (StopReason::DataLost(loss), None),
            Stop::Restart(file) => (StopReason::NotMember, Some(file)),
        };
        self.outputs.abandon(&reason);
        self.outputs.storage.reload(file);
        Ok(())
    }

    /// Time of the next step if no input arrives before.
    pub fn deadline(&self) -> Option<Instant> {
        let companion = self.outputs.companion.as_ref().and_then(|companion| companion.deadline());
        [self.machine.deadline(), companion].into_iter().flatten().min()
    }

    /// Returns `true` while another thread works for the node. A clock that is simulated has to wait for
    /// that.
    pub fn is_busy(&self) -> bool {
        self.outputs.storage.is_busy() || self.outputs.companion.as_ref().is_some_and(|one| one.is_busy())
    }

    /// Limits of the inputs of the next step.
    pub fn budget(&self) -> Budget {
        let limits = &self.outputs.local.limits;
        if self.outputs.storage.queued_bytes() >= limits.storage_bytes {
            return Budget { completions: MAX_BATCH, frames: 0, requests: 0 };
        }
        let requests = limits.in_flight_requests.saturating_sub(self.outputs.pending.len()).min(MAX_BATCH);
        Budget { completions: MAX_BATCH, frames: MAX_BATCH, requests }
    }

    /// Ends the machine. Returns the `unseen` requests to their clients, and drops the replies of those in
    /// progress.
    ///
    /// After a shutdown, storage finishes all queued writes. Otherwise it discards them.
    pub fn stop(mut self, reason: &StopReason, unseen: impl IntoIterator<Item = QueuedRequest<M, R>>) {
        self.outputs.companion.take().into_iter().for_each(|mut companion| companion.on_stop(reason));
        unseen.into_iter().for_each(|request| request.reject(reason.clone()));
        // Rule node.shutdown: Queued writes become durable before a node shuts down.
        if matches!(reason, StopReason::Shutdown) {
            self.outputs.storage.close();
        }
    }

    fn handle_completion(&mut self, now: Instant, completion: Completion) -> Result<(), StopReason> {
        match completion {
            Completion::Saved(receipts) => {
                receipts.into_iter().for_each(|receipt| self.machine.handle(now, Input::Saved(receipt)));
            }
            Completion::CheckpointDue(groups) => {
                groups.into_iter().for_each(|group| self.machine.checkpoint_group(now, group));
            }
            Completion::Finished(finished) => {
                if let Some(result) = self.outputs.snapshots.complete(&finished, &self.outputs.local.metrics)
                {
                    self.machine.handle_snapshot_result(now, result).map_err(StopReason::Restore)?;
                }
            }
            Completion::Loaded(contents) => {
                self.machine = restore(&self.settings, *contents, now).map_err(StopReason::Restore)?;
            }
            Completion::Damaged(error) if self.is_managed() => {
                warn!(code = "Q401", "this node has lost data: {error}");
                self.handle_control(now, Control::Report(Fact::Damage));
            }
            Completion::Damaged(error) | Completion::Failed(error) => return Err(StopReason::Storage(error)),
        }
        Ok(())
    }

    fn handle_frames(&mut self, now: Instant, batch: &impl FrameBatch) {
        if self.outputs.peers.get(batch.from()).is_some_and(|link| link.is_cut()) {
            return;
        }
        if let Err(malformed) = deliver_frames(&mut self.machine, now, &self.outputs.local, batch) {
            self.outputs.local.metrics.count_malformed(malformed);
            batch.reject(malformed);
        }
    }

    fn handle_control(&mut self, now: Instant, control: Control<M>) {
        let (request, reply): (_, ClusterReply) = match control {
            Control::Inspect(inspect) => return inspect(self.machine.machine()),
            Control::Wake => return,
            Control::FreeStorage => return self.machine.free_storage(now),
            Control::Operate(operation, reply) => (Request::Operation(operation), reply),
            Control::Transfer(to) => (Request::Transfer(to), Box::new(drop)),
            Control::Report(fact) => (Request::Fact(fact), Box::new(drop)),
            Control::HandOver(reply) => (Request::HandOver, reply),
            Control::Shutdown => {
                self.is_shutting_down = true;
                (Request::HandOver, Box::new(drop))
            }
        };
        let accepted = match request {
            Request::HandOver if self.is_handing_over() => Ok(Ticket::HandOver),
            // The last node of a cluster to stop has nobody to wait for.
            Request::HandOver if !self.outputs.peers.is_any_connected() => Ok(Ticket::Done),
            request => self.machine.request(now, request),
        };
        match accepted {
            Ok(Ticket::Done) => reply(Ok(())),
            Ok(ticket) => self.outputs.pending_control.push((ticket, reply)),
            Err(Refusal::Cluster(refusal)) => reply(Err(refusal.reason)),
            Err(Refusal::Machine(_)) => unreachable!("the request was for the cluster"),
        }
    }

    fn handle_request(&mut self, now: Instant, QueuedRequest { request, reply }: QueuedRequest<M, R>) {
        let metrics = &self.outputs.local.metrics;
        if reply.is_abandoned() {
            return metrics.abandoned.add(1);
        }
        metrics.requests.add(1);
        let result = match self.machine.request(now, Request::Machine(request)) {
            Ok(ticket) => match (Cluster::<M>::immediate_outcome(&ticket), ticket) {
                (Some(Outcome::Machine(outcome)), _) => Ok(outcome),
                (_, Ticket::Machine(ticket)) => {
                    let earlier = self.outputs.pending.insert(ticket, reply);
                    return assert!(
                        earlier.is_none(),
                        "the machine gave ticket {ticket:?} to two requests in flight"
                    );
                }
                (..) => unreachable!("the request was for the machine"),
            },
            Err(Refusal::Machine(refusal)) => Err(RequestError::Refused(refusal)),
            Err(Refusal::Cluster(quorate::Refusal { request: Request::Machine(request), reason })) => {
                Err(match reason {
                    Reason::Version(version) => RequestError::Version { request, version },
                    _ => RequestError::NotTaken { request, reason: StopReason::NotMember },
                })
            }
            Err(Refusal::Cluster(_)) => unreachable!("a refusal returns its request"),
        };
        if result.is_ok() { &metrics.outcomes } else { &metrics.refused }.add(1);
        // The client may have dropped its request.
        let _ = reply.send(result);
    }

    fn is_handing_over(&self) -> bool {
        self.outputs.pending_control.iter().any(|(ticket, _)| *ticket == Ticket::HandOver)
    }

    fn is_ready_to_shut_down(&self) -> bool {
        self.is_shutting_down && !(self.is_handing_over() && self.outputs.peers.is_any_connected())
    }

    const fn is_managed(&self) -> bool {
        matches!(self.settings.members, Members::Managed(_))
    }
}

impl<M: Driven, R, P> Default for Inputs<M, R, P> {
    fn default() -> Self {
        Self { completions: Vec::new(), frames: Vec::new(), control: Vec::new(), requests: Vec::new() }
    }
}

impl<M: Driven, R, D: Dial> fmt::Debug for Engine<M, R, D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Engine({} pending)", self.outputs.pending.len())
    }
}

impl<M: Driven, R, P> fmt::Debug for Inputs<M, R, P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { completions, frames, control, requests } = self;
        let counts = [completions.len(), frames.len(), control.len(), requests.len()];
        write!(f, "Inputs({counts:?})")
    }
}
