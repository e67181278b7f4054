//! The driver of a machine on a microcontroller.
//!
//! It never blocks. A main loop calls [`Node::poll`], then sleeps until the returned time or an interrupt. A
//! task of embassy does the same with a timer and a signal. The interrupt handler of the radio fills the
//! queue that [`Radio::receive`] empties.

use crate::{Link, MessageBuffer, MessageKind, Radio, Received, StartError, Store};
use core::fmt::Debug;
use quorate::Unrestored;
use quorate::codec::{BufferFull, Malformed};
use quorate::{
    DurableMachine, Input, Instant, NodeId, Output, Receipt, RestoreError, SnapshotId, SnapshotRequest,
    SnapshotResult, Write,
};

/// Frames handled before the machine is polled.
const MAX_FRAMES_PER_POLL: usize = 32;

/// Outputs carried out before the radio is checked again.
const MAX_OUTPUTS_PER_POLL: usize = 256;

/// An event of [`Node::poll`].
pub enum NodeEvent<'t, M: DurableMachine + 't> {
    /// A request was completed.
    Ended {
        /// The ticket of the request.
        ticket: M::Ticket,
        /// Its outcome.
        outcome: M::Outcome,
    },
    /// An event of the machine that completes no request.
    Machine(M::Event<'t>),
    /// A request from a client or a reply to one: [`MessageKind::Request`] or [`MessageKind::Reply`]. Send
    /// the reply after `poll` has returned, with [`Node::enqueue`].
    Message(Received<'t>),
    /// The link has dropped a message that is too long for it, and will do so each time that the message is repeated.
    /// Raise the link's `MESSAGE`, or lower `append_bytes` and `Space::CHUNK`.
    MessageTooLong,
}

/// The reason why a node stopped. The node has dropped its machine: reopen the store and start again, or
/// report the error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeError<S, R> {
    /// The store failed. Records that were not acknowledged may or may not be durable.
    Store(S),
    /// A snapshot is invalid.
    InvalidSnapshot(RestoreError),
    /// A snapshot does not fit the scratch buffer: make the buffer larger.
    ScratchTooSmall {
        /// Length of the snapshot.
        bytes: u64,
    },
    /// The radio failed.
    Radio(R),
    /// The node was not started, or has stopped.
    NotRunning,
}

/// Numbers of inputs that the node dropped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DroppedInputs {
    /// Messages that do not decode although their frames are valid.
    pub malformed_messages: u32,
    /// Reads of snapshots that no longer exist.
    pub stale_snapshot_requests: u32,
}

/// A node: a machine with its link, radio and store.
///
/// The caller keeps the large parts, so that the node itself can be moved: the machine, the link, and
/// `scratch`. The scratch buffer holds the longest frame, the longest record during a restart, and a whole
/// snapshot.
pub struct Node<
    'n,
    M: DurableMachine,
    R: Radio,
    S: Store,
    const PEERS: usize,
    const QUEUE: usize,
    const MESSAGE: usize,
    const FRAME: usize = 127,
    const PARTIAL: usize = 2,
> {
    machine: Option<&'n mut M>,
    link: &'n mut Link<PEERS, QUEUE, MESSAGE, FRAME, PARTIAL>,
    radio: R,
    store: S,
    scratch: &'n mut [u8],
    dropped: DroppedInputs,
    /// The count of messages that were too long, when the last was reported.
    reported_too_long: u32,
}

/// The input that follows an output, once the output is no longer borrowed.
enum FollowUp {
    Nothing,
    Saved(Receipt),
    Written(SnapshotId),
    Read { to: NodeId, of: SnapshotId, offset: u64, len: usize },
    Load { of: SnapshotId },
}

impl<
    'n,
    M: DurableMachine,
    R: Radio,
    S: Store,
    const PEERS: usize,
    const QUEUE: usize,
    const MESSAGE: usize,
    const FRAME: usize,
    const PARTIAL: usize,
> Node<'n, M, R, S, PEERS, QUEUE, MESSAGE, FRAME, PARTIAL>
{
    /// A node without a machine. Call [`start`](Self::start) next.
    pub fn new(
        link: &'n mut Link<PEERS, QUEUE, MESSAGE, FRAME, PARTIAL>,
        radio: R,
        store: S,
        scratch: &'n mut [u8],
    ) -> Self {
        Self {
            machine: None,
            link,
            radio,
            store,
            scratch,
            dropped: DroppedInputs::default(),
            reported_too_long: 0,
        }
    }

    /// Restores the machine in place from the store. `seed` must differ between incarnations and between
    /// nodes. The store's incarnation, mixed with the node's ID and any available entropy, is enough.
    ///
    /// # Errors
    /// The store is damaged, or the machine cannot be restored from it.
    pub fn start(&mut self, memory: &'n mut Unrestored<M>, seed: u64) -> Result<(), StartError<S::Error>> {
        self.machine = Some(self.store.restore(memory, seed, self.scratch)?);
        Ok(())
    }

    /// The machine, if the node runs.
    pub fn machine(&self) -> Option<&M> {
        self.machine.as_deref()
    }

    /// The link.
    pub fn link(&self) -> &Link<PEERS, QUEUE, MESSAGE, FRAME, PARTIAL> {
        self.link
    }

    /// The store.
    pub fn store(&self) -> &S {
        &self.store
    }

    /// The radio.
    pub fn radio(&mut self) -> &mut R {
        &mut self.radio
    }

    /// Dropped inputs, without those that the link dropped.
    pub fn dropped(&self) -> DroppedInputs {
        self.dropped
    }

    /// Makes a request. Call [`poll`](Self::poll) after it. `None` if there is no machine.
    pub fn request(&mut self, now: Instant, request: M::Request) -> Option<Result<M::Ticket, M::Refusal>> {
        self.machine.as_mut().map(|machine| machine.request(now, request))
    }

    /// Queues a message for a client, or for a node that this one is a client of. Returns whether it was
    /// queued.
    pub fn enqueue(
        &mut self,
        now: Instant,
        to: NodeId,
        kind: MessageKind,
        put: impl Fn(&mut MessageBuffer<'_>) -> Result<(), BufferFull>,
    ) -> bool {
        self.link.enqueue(now, to, kind, put)
    }

    /// Takes in frames, wakes the machine if its deadline has passed, and carries out its outputs. Returns
    /// the time of the next call if no frame arrives before.
    ///
    /// # Errors
    /// The node has stopped and dropped its machine.
    pub fn poll(
        &mut self,
        now: Instant,
        mut on_event: impl FnMut(NodeEvent<'_, M>),
    ) -> Result<Option<Instant>, NodeError<S::Error, R::Error>> {
        let result = self.try_poll(now, &mut on_event);
        if result.is_err() {
            // After a failed write, only a reopened store can tell which records are durable.
            self.machine = None;
        }
        result
    }

    fn try_poll(
        &mut self,
        now: Instant,
        on_event: &mut impl FnMut(NodeEvent<'_, M>),
    ) -> Result<Option<Instant>, NodeError<S::Error, R::Error>> {
        // All frames are taken in before the machine is polled, so that one reply can answer several.
        let more = self.receive(now, on_event)?;
        let machine = self.machine.as_mut().ok_or(NodeError::NotRunning)?;
        if machine.deadline().is_some_and(|deadline| deadline <= now) {
            machine.handle(now, Input::Wake);
        }
        let is_drained = self.process_outputs(now, on_event)?;
        self.link.transmit(now, &mut self.radio).map_err(NodeError::Radio)?;
        let too_long = self.link.counters().too_long;
        if core::mem::replace(&mut self.reported_too_long, too_long) != too_long {
            on_event(NodeEvent::MessageTooLong);
        }
        if more || !is_drained {
            return Ok(Some(now));
        }
        let machine = self.machine.as_ref().and_then(|machine| machine.deadline());
        Ok([machine, self.link.deadline()].into_iter().flatten().min())
    }

    /// Takes in frames in place. Returns whether there may be more.
    fn receive(
        &mut self,
        now: Instant,
        on_event: &mut impl FnMut(NodeEvent<'_, M>),
    ) -> Result<bool, NodeError<S::Error, R::Error>> {
        let machine = self.machine.as_mut().ok_or(NodeError::NotRunning)?;
        for _ in 0..MAX_FRAMES_PER_POLL {
            let Some(len) = self.radio.receive(self.scratch).map_err(NodeError::Radio)? else {
                return Ok(false);
            };
            let Some(frame) = self.scratch.get_mut(..len) else { continue };
            let Some(received) = self.link.receive(now, frame) else { continue };
            match received.kind {
                MessageKind::Peer => match M::decode_message(received.message) {
                    Ok(message) => machine.handle(now, Input::Message { from: received.from, message }),
                    Err(_) => {
                        self.dropped.malformed_messages = self.dropped.malformed_messages.saturating_add(1)
                    }
                },
                MessageKind::Request | MessageKind::Reply => on_event(NodeEvent::Message(received)),
            }
        }
        Ok(true)
    }

    /// Polls the machine and carries out its outputs. Returns whether it has none left.
    fn process_outputs(
        &mut self,
        now: Instant,
        on_event: &mut impl FnMut(NodeEvent<'_, M>),
    ) -> Result<bool, NodeError<S::Error, R::Error>> {
        for _ in 0..MAX_OUTPUTS_PER_POLL {
            let machine = self.machine.as_mut().ok_or(NodeError::NotRunning)?;
            if self.store.needs_checkpoint() {
                machine.checkpoint(now);
            }
            let next = match machine.poll() {
                None => return Ok(true),
                Some(Output::Save(write)) => {
                    save::<M, S>(&mut self.store, write).map_err(NodeError::Store)?
                }
                Some(Output::Send { to, message }) => {
                    self.link.enqueue(now, to, MessageKind::Peer, |room| M::encode_message(&message, room));
                    FollowUp::Nothing
                }
                Some(Output::Event(event)) => {
                    process_event::<M, S>(&mut self.store, event, on_event).map_err(NodeError::Store)?
                }
            };
            self.complete_output(now, next)?;
        }
        Ok(false)
    }

    /// Passes the result of an output to the machine.
    fn complete_output(&mut self, now: Instant, next: FollowUp) -> Result<(), NodeError<S::Error, R::Error>> {
        let machine = self.machine.as_mut().ok_or(NodeError::NotRunning)?;
        match next {
            FollowUp::Nothing => Ok(()),
            FollowUp::Saved(receipt) => {
                machine.handle(now, Input::Saved(receipt));
                Ok(())
            }
            FollowUp::Written(of) => machine
                .handle_snapshot_result(now, SnapshotResult::Written(of))
                .map_err(NodeError::InvalidSnapshot),
            FollowUp::Read { to, of: snapshot, offset, len } => {
                self.read_snapshot(now, snapshot, offset, len as u64, |bytes| SnapshotResult::Read {
                    to,
                    snapshot,
                    offset,
                    bytes,
                })
            }
            FollowUp::Load { of: snapshot } => {
                self.read_snapshot(now, snapshot, 0, snapshot.size_bytes, |bytes| SnapshotResult::Loaded {
                    snapshot,
                    bytes,
                })
            }
        }
    }

    /// Reads a part of a snapshot for the machine. A request for a snapshot that no longer exists is dropped.
    fn read_snapshot(
        &mut self,
        now: Instant,
        of: SnapshotId,
        offset: u64,
        len: u64,
        done: impl FnOnce(&[u8]) -> SnapshotResult<'_>,
    ) -> Result<(), NodeError<S::Error, R::Error>> {
        let bytes = usize::try_from(len).ok().and_then(|len| self.scratch.get_mut(..len));
        let bytes = bytes.ok_or(NodeError::ScratchTooSmall { bytes: len })?;
        if !self.store.read_snapshot(of, offset, bytes).map_err(NodeError::Store)? {
            self.dropped.stale_snapshot_requests = self.dropped.stale_snapshot_requests.saturating_add(1);
            return Ok(());
        }
        let result = done(bytes);
        if matches!(result, SnapshotResult::Loaded { bytes, .. } if !of.matches(bytes)) {
            return Err(NodeError::InvalidSnapshot(Malformed::Checksum.into()));
        }
        let machine = self.machine.as_mut().ok_or(NodeError::NotRunning)?;
        machine.handle_snapshot_result(now, result).map_err(NodeError::InvalidSnapshot)
    }
}

/// Makes the record durable before the machine is polled again for outputs that depend on it.
fn save<M: DurableMachine, S: Store>(
    store: &mut S,
    write: Write<M::Record<'_>>,
) -> Result<FollowUp, S::Error> {
    write.commit(|record| store.save::<M>(&record)).map(FollowUp::Saved)
}

/// Starts a snapshot request while its data are borrowed, and passes on any other event.
fn process_event<M: DurableMachine, S: Store>(
    store: &mut S,
    event: M::Event<'_>,
    on_event: &mut impl FnMut(NodeEvent<'_, M>),
) -> Result<FollowUp, S::Error> {
    match M::snapshot_request(&event) {
        Some(SnapshotRequest::Write { last_included, snapshot, .. }) => {
            return store.write_snapshot(last_included, snapshot).map(FollowUp::Written);
        }
        Some(SnapshotRequest::Read { to, snapshot: of, offset, len }) => {
            return Ok(FollowUp::Read { to, of, offset, len });
        }
        Some(SnapshotRequest::Load { snapshot: of }) => return Ok(FollowUp::Load { of }),
        None => {}
    }
    match M::outcome(event) {
        Ok((ticket, outcome)) => on_event(NodeEvent::Ended { ticket, outcome }),
        Err(event) => on_event(NodeEvent::Machine(event)),
    }
    Ok(FollowUp::Nothing)
}

impl<M: DurableMachine + Debug> Debug for NodeEvent<'_, M> {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        match self {
            Self::Ended { ticket, outcome } => write!(f, "Ended({ticket:?}, {outcome:?})"),
            Self::Machine(_) => f.write_str("Event"),
            Self::MessageTooLong => f.write_str("MessageTooLong"),
            Self::Message(received) => write!(f, "{received:?}"),
        }
    }
}
