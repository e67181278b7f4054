//! Runs any machine in a loop of your own: [`Driver`] takes and returns bytes, and keeps a [`Store`].
//!
//! **Guarantees.** Records are durable before the messages that depend on them are sent. Each snapshot
//! request is answered. A restart continues from the store. One sync covers all records of a batch of inputs.
//!
//! **Assumes.** The caller supplies a monotonic clock, and a network that knows the sender of each message.
//! That network may lose, repeat and reorder messages, but does not alter them. A node that has lost its
//! store does not return under its old ID.
//!
//! ```text
//!   request ---+                +---> send(to, bytes)
//!              +---> step() ----+---> on_event(event)
//!   receive ---+                +<--> Store
//! ```
//!
//! **Limits.** The store blocks, and the log stays in memory: leave `log_bytes` at 0. `quorate-node` has
//! neither limit, and `quorate-radio` needs no allocator.

mod error;
mod log;
mod memory;
mod store;

pub use error::Error;
pub use memory::MemoryStore;
pub use store::{Change, Contents, Store};

use crate::codec::Malformed;
use crate::{
    DurableMachine, GroupId, Input, Instant, NodeId, Output, Position, SnapshotId, SnapshotRequest,
    SnapshotResult, StoredState,
};
use alloc::vec::Vec;
use log::{LOG_ON_DISK, Log};

/// One node: a machine with its store.
///
/// Call [`request`](Self::request) and [`receive`](Self::receive) any number of times, then
/// [`step`](Self::step). Call `step` again at the [`deadline`](Self::deadline).
///
/// ```
/// use quorate::driver::{Driver, MemoryStore};
/// use quorate::raft::{Config, Request};
/// use quorate::{Instant, NodeId, Raft, space::Heap};
///
/// // A cluster of one node, whose commands are numbers and whose state is their sum.
/// type Node = Driver<Raft<u64, Heap, u64>>;
///
/// let id = NodeId::new(1);
/// let mut node = Node::start(&Config::new(id, &[id]), MemoryStore::default(), 7, Instant::default())?;
/// let mut sum = 0;
/// while sum == 0 {
///     let now = node.deadline().expect("Raft always has a timer");
///     node.step(now, |_to, _bytes| {}, |event| event.apply_to(&mut sum, |sum, _, number| *sum += number))?;
///     // The node refuses commands until it has elected itself.
///     let _ = node.request(now, Request::Propose(42));
/// }
/// assert_eq!(sum, 42);
/// # Ok::<(), quorate::driver::Error>(())
/// ```
#[derive(Debug)]
pub struct Driver<M, S = MemoryStore> {
    machine: M,
    log: Log<S>,
    state: State,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// The machine has no outputs before its deadline.
    Idle,
    /// The machine has had an input at this time, and was not polled since.
    Due(Instant),
    /// A step has failed, so the store may lack a record.
    Stopped,
}

impl<M: DurableMachine, S: Store> Driver<M, S> {
    /// Starts a node from its store. An empty store gives a new node. `seed` is a random number, which
    /// differs between nodes and between their restarts.
    ///
    /// # Errors
    /// The store cannot be read, its contents are damaged, or the settings are invalid.
    pub fn start(settings: &M::Settings, store: S, seed: u64, now: Instant) -> Result<Self, Error<S::Error>> {
        let (log, Contents { records, snapshots }) = Log::open(store)?;
        let stored = StoredState { records: records.iter().map(Vec::as_slice), snapshots: &snapshots };
        let machine = M::restore(settings, seed, now, stored)?;
        Ok(Self { machine, log, state: State::Due(now) })
    }

    /// Passes a request of the application to the machine. Its outcome follows as an event, unless a
    /// step fails or has failed.
    ///
    /// # Errors
    /// The request and the reason why the machine refuses it.
    pub fn request(&mut self, now: Instant, request: M::Request) -> Result<M::Ticket, M::Refusal> {
        let ticket = self.machine.request(now, request)?;
        self.on_input(now);
        Ok(ticket)
    }

    /// Passes one message of a peer to the machine.
    ///
    /// # Errors
    /// The bytes are no message. They have no effect, and the node can continue.
    pub fn receive(&mut self, now: Instant, from: NodeId, bytes: &[u8]) -> Result<(), Malformed> {
        let message = M::decode_message(bytes)?;
        self.machine_mut(now).handle(now, Input::Message { from, message });
        Ok(())
    }

    /// Runs the timers that have expired, and carries out all outputs of the machine. Calls `send` with each
    /// message for a peer, and `on_event` with each event for the application.
    ///
    /// # Errors
    /// The store has failed, a snapshot is damaged, or the log has other limits. The node then stays stopped:
    /// open the store again, and [`start`](Self::start) a new driver.
    pub fn step(
        &mut self,
        now: Instant,
        mut send: impl FnMut(NodeId, &[u8]),
        mut on_event: impl FnMut(M::Event<'_>),
    ) -> Result<(), Error<S::Error>> {
        // A later sync could succeed, and its receipt would cover the record that was lost.
        // Rule driver.stopped: A node does not continue after a failed write or sync.
        if self.state == State::Stopped {
            return Err(Error::Stopped);
        }
        // Only the end of this function undoes the stop, so neither an error nor a panic loses an output
        // unnoticed.
        self.state = State::Stopped;

        for group in self.log.checkpoints_due.drain(..) {
            self.machine.checkpoint_group(now, group);
        }
        self.machine.handle(now, Input::Wake);

        // Receipts and snapshot results release further outputs. The loop ends because no other input
        // arrives.
        loop {
            match self.drain(&mut send, &mut on_event)? {
                Some(request) => self.serve(now, request)?,
                None if self.log.unsynced.is_empty() => break,
                None => self.sync(now)?,
            }
        }
        self.machine.check()?;

        self.state = State::Idle;
        Ok(())
    }

    /// The time of the next [`step`](Self::step), which may have passed. `None` if the node waits for an
    /// input, or has stopped.
    pub fn deadline(&self) -> Option<Instant> {
        match self.state {
            State::Idle => self.machine.deadline(),
            State::Due(since) => Some(since),
            State::Stopped => None,
        }
    }

    /// The machine, for its status and its state.
    pub const fn machine(&self) -> &M {
        &self.machine
    }

    /// The machine, for calls such as a leadership transfer. Makes a step due. Leave `poll` to that step.
    pub fn machine_mut(&mut self, now: Instant) -> &mut M {
        self.on_input(now);
        &mut self.machine
    }

    /// The store. A test restarts the node from a clone of a [`MemoryStore`].
    pub const fn store(&self) -> &S {
        &self.log.store
    }

    fn on_input(&mut self, now: Instant) {
        if self.state == State::Idle {
            self.state = State::Due(now);
        }
    }

    /// Carries out the outputs that borrow from the machine, up to the first snapshot request.
    fn drain(
        &mut self,
        send: &mut impl FnMut(NodeId, &[u8]),
        on_event: &mut impl FnMut(M::Event<'_>),
    ) -> Result<Option<SnapshotRequest>, Error<S::Error>> {
        let mut buffer = Vec::new();
        while let Some(output) = self.machine.poll() {
            buffer.clear();
            match output {
                Output::Save(write) => self.log.save::<M>(write, &mut buffer)?,
                Output::Send { to, message } => {
                    M::encode_message(&message, &mut buffer)?;
                    send(to, &buffer);
                }
                Output::Snapshot(request) => return Ok(Some(request)),
                Output::Event(event) => on_event(event),
            }
        }
        Ok(None)
    }

    fn sync(&mut self, now: Instant) -> Result<(), Error<S::Error>> {
        // Rule driver.sync: A receipt follows the sync of its record.
        self.log.store.sync().map_err(Error::Store)?;

        for pending in self.log.unsynced.drain(..) {
            self.machine.handle(now, Input::Saved(pending.assert_durable()));
        }
        Ok(())
    }

    /// Does the work of a snapshot request, and returns the result to the machine.
    fn serve(&mut self, now: Instant, request: SnapshotRequest) -> Result<(), Error<S::Error>> {
        let bytes;
        let result = match request {
            SnapshotRequest::Write { group, last_included } => {
                SnapshotResult::Written(self.write_snapshot(group, last_included)?)
            }
            SnapshotRequest::Read { to, snapshot, offset, len } => {
                bytes = self.log.read_for_transfer(snapshot, offset, len)?;
                SnapshotResult::Read { to, snapshot, offset, bytes: &bytes }
            }
            SnapshotRequest::Load { snapshot } => {
                bytes = self.log.read_snapshot(snapshot)?;
                SnapshotResult::Loaded { snapshot, bytes: &bytes }
            }
            SnapshotRequest::ReadEntries { .. } => return Err(LOG_ON_DISK.into()),
        };

        Ok(self.machine.handle_snapshot_result(now, result)?)
    }

    fn write_snapshot(
        &mut self,
        group: GroupId,
        last_included: Position,
    ) -> Result<SnapshotId, Error<S::Error>> {
        let state = self.machine.snapshot_to_write(group, last_included).ok_or(Error::Unencodable)?;
        let mut bytes = Vec::new();
        state.write(&mut bytes)?;

        let snapshot = SnapshotId::of(last_included, &bytes).in_group(group);
        self.log.write_snapshot(snapshot, 0, &bytes)?;
        // Rule driver.snapshot.sync: A snapshot is durable before a checkpoint refers to it.
        self.log.store.sync().map_err(Error::Store)?;
        Ok(snapshot)
    }
}
