//! A single node: its machine and its disk, and the steps that it takes.

use super::fingerprint::fingerprint;
use super::visited::Numbered;
use super::{RequestKind, hash_of};
use crate::world::disk_store::SimDisk;
use crate::world::driver::{BOUNDED_OUTPUTS, MAX_OUTPUTS};
use crate::world::rng::SimRng;
use crate::world::snapshot_job::SnapshotJob;
use crate::world::workload::{
    At, BrokenInvariant, Call, Check, SubmitResult, SubmittedRequest, Workload, WorkloadContext, ensure,
};
use quorate::{DurableMachine, Input, Instant, NodeId, Output, RestoreError, StoredState};
use std::collections::VecDeque;
use std::fmt::Debug;
use std::rc::Rc;
use std::time::Duration;

/// Longer than all timeouts of an explored machine.
const ALL_TIMEOUTS: Duration = Duration::from_secs(24 * 60 * 60);

/// An encoded message.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Message {
    pub(super) from: NodeId,
    pub(super) to: NodeId,
    pub(super) bytes: Vec<u8>,
}

/// A step of a schedule: a node, by index, and what happens there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Step {
    pub(super) node: u8,
    pub(super) action: Action,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Action {
    /// The node starts for the first time.
    Start,
    /// The message with this number arrives.
    Deliver(u32),
    /// All timers of the node expire.
    Expire,
    /// The oldest write that is not durable becomes durable, and the machine gets its receipt.
    Sync,
    /// The oldest snapshot request completes.
    SnapshotJob,
    /// The node crashes and restarts. It keeps its durable writes.
    Restart,
    /// A client submits the request with this number.
    Request { kind: RequestKind, number: u8 },
}

/// What the workload submits to a node in a step. A repeated step submits it again.
pub(super) struct Submitted<M: DurableMachine> {
    requests: Vec<(u64, M::Request)>,
    calls: Vec<Call<M>>,
}

/// The outputs of a step, as far as the search needs them.
pub(super) struct Outputs<M: DurableMachine> {
    pub(super) sent: Vec<Message>,
    pub(super) submitted: Submitted<M>,
    /// Number of messages, records and events.
    pub(super) count: u32,
}

/// A running node.
pub(super) struct Process<M: DurableMachine> {
    id: NodeId,
    settings: Rc<M::Settings>,
    now: Instant,
    pub(super) machine: M,
    disk: SimDisk,
    /// Snapshot requests in progress.
    jobs: VecDeque<SnapshotJob>,
}

impl<M: DurableMachine<Request: Clone> + Debug + 'static> Process<M> {
    /// Starts a node from its disk.
    pub(super) fn start(
        id: NodeId,
        settings: Rc<M::Settings>,
        disk: SimDisk,
        now: Instant,
    ) -> Result<Self, RestoreError> {
        let machine = Self::restore(&settings, now, &disk)?;
        Ok(Self { id, settings, now, machine, disk, jobs: VecDeque::new() })
    }

    fn restore(settings: &M::Settings, now: Instant, disk: &SimDisk) -> Result<M, RestoreError> {
        let (records, snapshots) = disk.durable();
        // The time differs between restarts, and so must the seed.
        let mut machine =
            M::restore(settings, now.as_micros(), now, StoredState { records, snapshots: &snapshots })?;

        // A simulated host has no time of day.
        machine.set_wall_time(quorate::WallTime::UNIX_EPOCH);
        Ok(machine)
    }

    /// The machine that a crash leaves behind.
    pub(super) fn after_crash(&self) -> Option<M> {
        Self::restore(&self.settings, Instant::default().after(ALL_TIMEOUTS), &self.disk).ok()
    }

    /// Hash of all that the later steps of the node depend on.
    pub(super) fn fingerprint(&self, ignored_fields: &[&str], can_crash: bool) -> u64 {
        let of = |machine: &M| fingerprint(machine, ignored_fields);
        let after_crash = can_crash.then(|| self.after_crash().as_ref().map(of));
        hash_of(&(self.id, &self.disk, &self.jobs, of(&self.machine), after_crash))
    }

    pub(super) fn has_unsynced(&self) -> bool {
        self.disk.unsynced() > 0
    }

    pub(super) fn has_snapshot_job(&self) -> bool {
        !self.jobs.is_empty()
    }

    /// Takes a step, then submits the requests in `context` and those that the workload adds. The workload
    /// sees it all.
    pub(super) fn take_step<S: Workload<M>>(
        &mut self,
        action: Action,
        messages: &Numbered<Message>,
        workload: &mut S,
        context: &mut WorkloadContext<M>,
    ) -> Result<Outputs<M>, BrokenInvariant> {
        let at = At { now: Instant::default(), node: self.id, clock: None };
        match action {
            Action::Deliver(number) => {
                let Message { from, bytes, .. } = &messages[number];
                let message = M::decode_message(bytes)
                    .map_err(|error| BrokenInvariant::new("a message decodes", error))?;
                workload.on_delivered(at, *from, &message)?;
                self.machine.handle(self.now, Input::Message { from: *from, message });
            }
            Action::Expire => {
                self.now = self.now.after(ALL_TIMEOUTS);
                self.machine.handle(self.now, Input::Wake);
            }
            Action::Sync => {
                let write = self.disk.first_unsynced_write();
                workload.on_durable(at, self.disk.sync(write))?;
                let receipts = self.disk.receipts(write);
                receipts.for_each(|receipt| self.machine.handle(self.now, Input::Saved(receipt)));
            }
            Action::SnapshotJob => {
                let job = self.jobs.pop_front().expect("the step is possible");
                let machine = (&mut self.machine, self.now);
                self.jobs.extend(job.complete(&mut self.disk, machine, at, |_| true)?);
            }
            Action::Restart => {
                workload.on_crash(at, context)?;
                self.disk.crash(0);
                let (settings, disk) = (Rc::clone(&self.settings), std::mem::take(&mut self.disk));
                *self = Self::start(self.id, settings, disk, self.now.after(ALL_TIMEOUTS))
                    .map_err(|error| BrokenInvariant::new("a node restores from its disk", error))?;
                workload.on_restored(at, &self.machine)?;
            }
            Action::Start => workload.on_restored(at, &self.machine)?,
            Action::Request { .. } => {}
        }
        let submitted = Submitted { requests: Vec::new(), calls: Vec::new() };
        let mut outputs = Outputs { sent: Vec::new(), submitted, count: 0 };
        loop {
            self.drain(at, workload, context, &mut outputs)?;
            if let Some((_, call)) = context.calls.pop_front() {
                call(&mut self.machine, self.now);
                outputs.submitted.calls.push(call);
                continue;
            }
            let Some(SubmittedRequest { tag, request, .. }) = context.requests.pop_front() else {
                return Ok(outputs);
            };
            outputs.submitted.requests.push((tag, request.clone()));
            let answer = match self.machine.request(self.now, request) {
                Ok(ticket) => SubmitResult::Accepted(ticket),
                Err(refusal) => SubmitResult::Refused(refusal),
            };
            workload.on_submitted(at, tag, answer, context)?;
        }
    }

    /// Takes a step again that was checked when it was taken first.
    pub(super) fn repeat_step(
        &mut self,
        action: Action,
        messages: &Numbered<Message>,
        submitted: &Submitted<M>,
    ) {
        let mut context = WorkloadContext::new(SimRng::seeded(0));
        let Submitted { requests, calls } = submitted;
        context.calls.extend(calls.iter().map(|call| (self.id, Rc::clone(call))));
        requests.iter().for_each(|(tag, request)| context.submit(self.id, *tag, request.clone()));
        let repeated = self.take_step(action, messages, &mut Unchecked, &mut context);
        repeated.expect("a repeated step succeeds again");
    }

    /// Carries out the outputs of the machine.
    fn drain<S: Workload<M>>(
        &mut self,
        at: At,
        workload: &mut S,
        context: &mut WorkloadContext<M>,
        outputs: &mut Outputs<M>,
    ) -> Check {
        loop {
            let Some(output) = self.machine.poll() else { break };
            outputs.count += 1;
            ensure(outputs.count < MAX_OUTPUTS, BOUNDED_OUTPUTS, || "too many outputs".into())?;
            match output {
                Output::Save(write) => {
                    workload.on_record(at, write.record())?;
                    self.disk.save::<M>(write)?;
                }
                Output::Send { to, message } => {
                    workload.on_sent(at, to, &message)?;
                    let mut bytes = Vec::new();
                    M::encode_message(&message, &mut bytes).expect("a vector is never full");
                    outputs.sent.push(Message { from: self.id, to, bytes });
                }
                Output::Snapshot(request) => {
                    drop(output);
                    workload.on_snapshot_request(at, request, &self.machine)?;
                    if !self.jobs.iter().any(|job| job.matches(&request)) {
                        self.jobs.push_back(SnapshotJob::from_request(request, &self.machine));
                    }
                }
                Output::Event(event) => workload.on_event(at, event, context)?,
            }
        }
        workload.after_step(at, &self.machine)
    }
}

/// The workload of a repeated step.
struct Unchecked;

impl<M: DurableMachine> Workload<M> for Unchecked {
    fn settings(&self, _: NodeId, _: &[NodeId]) -> M::Settings {
        unreachable!("the node has its settings")
    }
}
