//! Runs any machine in a loop of your own. [`Driver`] takes and returns bytes, and hands out [`Job`]s for the
//! store. [`BlockingDriver`] also runs those jobs.
//!
//! **Guarantees.** Records are durable before the messages that depend on them are sent. Each snapshot
//! request is answered. A restart continues from the store. One job runs at a time, and the next one holds
//! all writes since. A failed write stops the node. The store records the layout of the user's types, and a
//! program that would misread it does not start.
//!
//! **Assumes.** The caller supplies a monotonic clock, and a network that knows the sender of each message.
//! That network may lose, repeat and reorder messages, but does not alter them. A node that has lost its
//! store does not return under its old ID.
//!
//! ```text
//!   request ---+                +---> send(to, bytes)
//!   receive ---+---> poll() ----+---> on_event(event)
//!   finish  ---+                +---> Job
//!     ^                                |
//!     +------ JobResult <--- store <---+
//! ```
//!
//! A loop that acts on its events replaces `poll` by [`next_event`](Driver::next_event) and
//! [`next_job`](Driver::next_job).
//!
//! **Limits.** The log and the latest snapshot stay in memory, so leave `log_bytes` at 0. Records wait while
//! a snapshot is written. `quorate-node` has neither limit, and `quorate-radio` needs no allocator.

mod blocking;
mod error;
mod job;
mod log;
mod memory;
mod schemas;
mod store;
mod submit;

pub use blocking::BlockingDriver;
pub use error::Error;
pub use job::{Job, JobResult};
pub use memory::MemoryStore;
pub use store::{Change, Contents, Store};

use crate::codec::Malformed;
use crate::{
    DurableMachine, GroupId, Input, Instant, NodeId, Output, OwnedEvents, Position, SnapshotId,
    SnapshotRequest, SnapshotResult, StoredState, WallTime,
};
use alloc::vec::Vec;
use core::ops::ControlFlow;
use job::RunningJob;
use log::{LOG_ON_DISK, Log};
use schemas::Schemas;

/// One node without I/O: a machine, and the writes that it waits for.
///
/// Call [`request`](Self::request), [`receive`](Self::receive) and [`finish`](Self::finish) any number of
/// times, then [`poll`](Self::poll). Call `poll` again at the [`deadline`](Self::deadline). The example
/// `own_loop` of `quorate-disk` does that on tokio.
///
/// ```
/// use quorate::driver::{Driver, MemoryStore, Store};
/// use quorate::raft::{Config, Request};
/// use quorate::{Instant, NodeId, Raft, space::Heap};
///
/// // A cluster of one node, whose commands are numbers and whose state is their sum.
/// type Node = Driver<Raft<u64, Heap, u64>>;
///
/// let id = NodeId::new(1);
/// let mut store = MemoryStore::default();
/// let mut node = Node::start(&Config::new(id, &[id]), store.load()?, 7, Instant::default())?;
/// let mut sum = 0;
/// while sum == 0 {
///     let now = node.deadline().expect("Raft always has a timer");
///     let send = |_to, _bytes: &[u8]| {};
///     let job = node.poll(now, send, |event| event.apply_to(&mut sum, |sum, _, number| *sum += number))?;
///
///     // The node keeps working while a job runs. It refuses commands until it has elected itself.
///     let _ = node.request(now, Request::Propose(42));
///     if let Some(job) = job {
///         node.finish(now, job.run(&mut store))?;
///     }
/// }
/// assert_eq!(sum, 42);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct Driver<M> {
    machine: M,
    log: Log,
    schemas: Schemas,
    running_job: Option<RunningJob>,
    state: State,
    /// A time of day, and the moment at which the loop has read it.
    wall_clock: Option<(WallTime, Instant)>,
    malformed_messages: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// The machine has no outputs before its deadline.
    Idle,
    /// The machine has had an input at this time, and was not polled since.
    Due(Instant),
    /// The next job is full, so the machine keeps its outputs until the running job is finished.
    Congested,
    /// A call has failed, so the store may lack a record.
    Stopped,
}

/// An output that ends the driver's borrow of the machine.
enum Pause<T> {
    Snapshot(SnapshotRequest),
    Event(T),
}

impl<M: DurableMachine> Driver<M> {
    /// Starts a node from the [contents](Store::load) of its store. An empty store gives a new node. `seed`
    /// is a random number, which differs between nodes and between their restarts.
    ///
    /// # Errors
    /// The contents are damaged, or the settings are invalid or contradict them. Or the types of this program
    /// would [misread them](Error::ChangedType).
    pub fn start(settings: &M::Settings, contents: Contents, seed: u64, now: Instant) -> Result<Self, Error> {
        let Contents { records, mut snapshots } = contents;
        let schemas = Schemas::check::<M>(&mut snapshots)?;
        let log = Log::new(&records, snapshots);

        let stored =
            StoredState { records: records.iter().map(Vec::as_slice), snapshots: &log.snapshots().sizes() };
        let machine = M::restore(settings, seed, now, stored)?;
        Ok(Self {
            machine,
            log,
            schemas,
            running_job: None,
            state: State::Due(now),
            wall_clock: None,
            malformed_messages: 0,
        })
    }

    /// Tells the driver that the time of day is `time` at the moment `now`. The driver advances it from
    /// there. Repeat the call in each turn of the loop, so that it follows a clock that is set, and a
    /// suspended host.
    ///
    /// A [`Replicated`](crate::Replicated) dates its entries, and does not run before the first call. A host
    /// without a clock passes [`WallTime::UNIX_EPOCH`], which does not advance.
    pub fn set_wall_time(&mut self, now: Instant, time: WallTime) {
        self.wall_clock = (time != WallTime::UNIX_EPOCH).then_some((time, now));
        self.machine.set_wall_time(time);
    }

    /// Passes a request of the application to the machine. Its outcome follows as an event, unless the node
    /// stops.
    ///
    /// # Errors
    /// The request and the reason why the machine refuses it.
    pub fn request(&mut self, now: Instant, request: M::Request) -> Result<M::Ticket, M::Refusal> {
        self.advance_wall_time(now);
        let ticket = self.machine.request(now, request)?;
        self.on_input(now);
        Ok(ticket)
    }

    /// Passes one message of a peer to the machine.
    ///
    /// # Errors
    /// The bytes are no message. They are only [counted](Self::malformed_messages), and the node continues.
    pub fn receive(&mut self, now: Instant, from: NodeId, bytes: &[u8]) -> Result<(), Malformed> {
        let message = M::decode_message(bytes).inspect_err(|_| self.malformed_messages += 1)?;
        self.machine_mut(now).handle(now, Input::Message { from, message });
        Ok(())
    }

    /// Takes the result of the running job, and releases all that has waited for its writes.
    ///
    /// # Errors
    /// The job has failed. The node then stays stopped: open the store again, and [`start`](Self::start) a
    /// new driver.
    ///
    /// # Panics
    /// If another driver has handed out the job.
    pub fn finish<E>(&mut self, now: Instant, result: JobResult<E>) -> Result<(), Error<E>> {
        self.begin_call()?;
        let finished = self.running_job.take_if(|job| job.has(&result));
        assert!(finished.is_some(), "a result returns to the driver of its job");

        let durable = result.into_durable().map_err(Error::Store)?;
        self.advance_wall_time(now);
        for receipt in durable.receipts {
            self.machine.handle(now, Input::Saved(receipt));
        }
        for snapshot in durable.snapshots {
            self.machine.handle_snapshot_result(now, SnapshotResult::Written(snapshot))?;
        }
        for group in self.log.take_checkpoints_due(durable.checkpoint_candidates) {
            self.machine.checkpoint_group(now, group);
        }

        self.state = State::Due(now);
        Ok(())
    }

    /// Runs the timers that have expired, and carries out the outputs of the machine. Calls `send` with each
    /// message for a peer, and `on_event` with each event for the application.
    ///
    /// Returns the waiting writes as a job, unless an earlier job still runs. Once 64 MiB wait behind that
    /// job, the node has no outputs until the job is finished.
    ///
    /// # Errors
    /// A job was dropped, a value has no encoding, or the log does not fit this program. The node then stays
    /// stopped, as after an error of [`finish`](Self::finish).
    pub fn poll(
        &mut self,
        now: Instant,
        send: impl FnMut(NodeId, &[u8]),
        mut on_event: impl FnMut(M::Event<'_>),
    ) -> Result<Option<Job>, Error> {
        self.run::<()>(now, send, |event| {
            on_event(event);
            ControlFlow::Continue(())
        })?;
        Ok(self.next_job())
    }

    /// As [`poll`](Self::poll), but returns at the first event. The loop can then read the machine or make a
    /// request at once. The state of a [`Replicated`](crate::Replicated) is still that of the event's entry.
    ///
    /// Call this until it returns `None`, and then call [`next_job`](Self::next_job).
    ///
    /// # Errors
    /// As [`poll`](Self::poll).
    pub fn next_event(
        &mut self,
        now: Instant,
        send: impl FnMut(NodeId, &[u8]),
    ) -> Result<Option<M::OwnedEvent>, Error>
    where
        M: OwnedEvents,
    {
        self.run(now, send, |event| ControlFlow::Break(M::into_owned(event)))
    }

    /// Returns the writes that [`next_event`](Self::next_event) has collected as a job, unless an earlier job
    /// still runs.
    pub fn next_job(&mut self) -> Option<Job> {
        // Rule driver.job.one: One job runs at a time, so that the store gets all changes in order.
        if self.running_job.is_some() {
            return None;
        }
        if self.state == State::Stopped {
            return None;
        }

        let (job, running) = Job::new(self.log.take_writes()?);
        self.running_job = Some(running);
        Some(job)
    }

    /// The time of the next [`poll`](Self::poll), which may have passed. `None` if the node waits for an
    /// input or a job, or has stopped.
    pub fn deadline(&self) -> Option<Instant> {
        match self.state {
            State::Idle => self.machine.deadline(),
            State::Due(since) => Some(since),
            State::Congested | State::Stopped => None,
        }
    }

    /// The machine, for its status and its state.
    pub const fn machine(&self) -> &M {
        &self.machine
    }

    /// The machine, for calls such as a leadership transfer. Makes a [`poll`](Self::poll) due, so do not call
    /// this in each turn of the loop. Leave the machine's own `poll` to the driver.
    pub fn machine_mut(&mut self, now: Instant) -> &mut M {
        self.advance_wall_time(now);
        self.on_input(now);
        &mut self.machine
    }

    /// The number of messages that [`receive`](Self::receive) has dropped since the start.
    pub const fn malformed_messages(&self) -> u64 {
        self.malformed_messages
    }

    fn on_input(&mut self, now: Instant) {
        if self.state == State::Idle {
            self.state = State::Due(now);
        }
    }

    /// Stops the node until the end of the call, so neither an error nor a panic loses an output unnoticed.
    fn begin_call<E>(&mut self) -> Result<(), Error<E>> {
        let before = core::mem::replace(&mut self.state, State::Stopped);

        // A later job could succeed, and its receipt would cover the record that was lost.
        // Rule driver.stopped: A node does not continue after a failed or dropped job.
        if before == State::Stopped || self.running_job.as_ref().is_some_and(RunningJob::is_dropped) {
            return Err(Error::Stopped);
        }
        Ok(())
    }

    fn advance_wall_time(&mut self, now: Instant) {
        if let Some((time, read_at)) = self.wall_clock {
            self.machine.set_wall_time(time.after(now.since(read_at)));
        }
    }

    /// Runs the timers, and carries out the outputs until `on_event` breaks with a value.
    fn run<T>(
        &mut self,
        now: Instant,
        mut send: impl FnMut(NodeId, &[u8]),
        mut on_event: impl FnMut(M::Event<'_>) -> ControlFlow<T>,
    ) -> Result<Option<T>, Error> {
        self.begin_call()?;
        self.advance_wall_time(now);
        self.machine.handle(now, Input::Wake);

        // Snapshot results release further outputs. The loop ends because no other input arrives.
        while let Some(pause) = self.drain(&mut send, &mut on_event)? {
            match pause {
                Pause::Snapshot(request) => self.serve(now, request)?,
                Pause::Event(value) => {
                    self.state = State::Due(now);
                    return Ok(Some(value));
                }
            }
        }
        self.machine.check()?;

        self.state = match (self.log.is_full(), &self.running_job) {
            (false, _) => State::Idle,
            (true, None) => State::Due(now),
            (true, Some(_)) => State::Congested,
        };
        // The machine has loaded its snapshot by now, so a program that fails at that records nothing.
        self.record_schemas(now).inspect_err(|_| self.state = State::Stopped)?;
        Ok(None)
    }

    fn record_schemas(&mut self, now: Instant) -> Result<(), Error> {
        // Later programs are checked only in the active version, so no snapshot of an earlier one may stay.
        // Rule driver.schemas.upgrade: A new snapshot follows an upgrade.
        if self.schemas.is_behind(&self.machine) && !self.log.snapshots().is_empty() {
            self.machine_mut(now).free_storage(now);
        }

        if let Some(change) = self.schemas.revise(&self.machine)? {
            self.log.write_schemas(change);
        }
        Ok(())
    }

    /// Carries out the outputs that borrow from the machine. Returns `None` once there are none.
    fn drain<T>(
        &mut self,
        send: &mut impl FnMut(NodeId, &[u8]),
        on_event: &mut impl FnMut(M::Event<'_>) -> ControlFlow<T>,
    ) -> Result<Option<Pause<T>>, Error> {
        let mut buffer = Vec::new();
        while !self.log.is_full()
            && let Some(output) = self.machine.poll()
        {
            match output {
                Output::Save(write) => self.log.save::<M>(write)?,
                Output::Send { to, message } => {
                    buffer.clear();
                    M::encode_message(&message, &mut buffer)?;
                    send(to, &buffer);
                }
                Output::Snapshot(request) => return Ok(Some(Pause::Snapshot(request))),
                Output::Event(event) => {
                    if let ControlFlow::Break(value) = on_event(event) {
                        return Ok(Some(Pause::Event(value)));
                    }
                }
            }
        }
        Ok(None)
    }

    /// Adds a new snapshot to the next job, or reads one from memory.
    fn serve(&mut self, now: Instant, request: SnapshotRequest) -> Result<(), Error> {
        let snapshots = self.log.snapshots();
        let result = match request {
            SnapshotRequest::Write { group, last_included } => {
                return self.write_snapshot(group, last_included);
            }
            SnapshotRequest::Read { to, snapshot, offset, len } => {
                let bytes = snapshots.read(snapshot, offset, len as u64)?;
                SnapshotResult::Read { to, snapshot, offset, bytes }
            }
            SnapshotRequest::Load { snapshot } => {
                SnapshotResult::Loaded { snapshot, bytes: snapshots.read(snapshot, 0, snapshot.size_bytes)? }
            }
            SnapshotRequest::ReadEntries { .. } => return Err(LOG_ON_DISK.into()),
        };

        Ok(self.machine.handle_snapshot_result(now, result)?)
    }

    fn write_snapshot(&mut self, group: GroupId, last_included: Position) -> Result<(), Error> {
        let state = self.machine.snapshot_to_write(group, last_included).ok_or(Error::Unencodable)?;
        let mut bytes = Vec::new();
        state.write(&mut bytes)?;

        self.log.write_own_snapshot(SnapshotId::of(last_included, &bytes).in_group(group), bytes);
        Ok(())
    }
}
