//! The contract between a protocol and its driver: one trait with four methods, and two enums.

pub(crate) mod application;
pub(crate) mod bounded;
pub(crate) mod cluster_config;
pub mod durable;
pub(crate) mod durable_machine;
#[cfg(feature = "alloc")]
pub(crate) mod event;
#[doc(hidden)]
pub mod group;
pub(crate) mod hosted_machine;
pub(crate) mod owner;
pub mod quorum;
pub(crate) mod snapshot;
pub(crate) mod state;
pub(crate) mod store;
pub(crate) mod submit;

use crate::{Instant, NodeId, Receipt, SnapshotRequest, Write};
use core::fmt::{self, Debug};

/// A protocol as a state machine without I/O.
///
/// The application calls `request`, which may refuse. The driver reports events to [`handle`], which accepts
/// them all, and takes actions from [`poll`]. Each action borrows from the machine: the driver encodes it or
/// executes it before the next call. The driver may execute actions in any order and concurrently, but
/// must write records in the order of `poll`. It may call `handle` any number of times before `poll`.
///
/// `driver::Driver` (feature `alloc`) carries out all actions, and leaves the I/O to your loop.
///
/// [`handle`]: Machine::handle
/// [`poll`]: Machine::poll
pub trait Machine {
    /// A request of the application.
    type Request: Debug;
    /// Identifies an accepted request. Its outcome follows as an event.
    type Ticket: Debug;
    /// A refused request, returned to the caller with the reason.
    type Refusal: Debug;
    /// A message between peers.
    type Message<'a>: Debug
    where
        Self: 'a;
    /// A record that must survive a crash. A restart replays all records in order.
    type Record<'a>: Debug
    where
        Self: 'a;
    /// An event for the application.
    type Event<'a>: Debug
    where
        Self: 'a;

    /// Accepts or refuses a request of the application.
    ///
    /// # Errors
    /// The request and the reason. The machine is unchanged.
    fn request(&mut self, now: Instant, request: Self::Request) -> Result<Self::Ticket, Self::Refusal>;

    /// Processes an event. Invalid messages from peers are dropped and counted.
    fn handle(&mut self, now: Instant, input: Input<Self::Message<'_>>);

    /// Returns the next action, or `None` until the next event or request.
    fn poll(&mut self) -> Option<Output<Self::Message<'_>, Self::Record<'_>, Self::Event<'_>>>;

    /// The time of the next [`Input::Wake`]. Every call may change it.
    fn deadline(&self) -> Option<Instant>;
}

/// A machine whose events can be taken out of it. A loop can then hold an event while it reads the machine or
/// makes a request: see `driver::Driver::next_event`.
pub trait OwnedEvents: Machine {
    /// An [event](Machine::Event) that borrows nothing.
    type OwnedEvent: Debug;

    /// Clones the parts that the event borrows.
    fn into_owned(event: Self::Event<'_>) -> Self::OwnedEvent;
}

/// The actions of machine `M`.
pub type OutputOf<'a, M> =
    Output<<M as Machine>::Message<'a>, <M as Machine>::Record<'a>, <M as Machine>::Event<'a>>;

/// A machine whose [`poll`](Machine::poll) is split in two halves, for machines that contain others. The
/// outer machine can inspect the planned action of the inner machine, and handle that action instead of
/// returning it to the driver.
#[doc(hidden)]
pub trait SplitPoll: Machine {
    /// An action without its borrowed contents. Valid until the next call that changes the machine.
    type Plan;

    /// Chooses the next action and records it as done.
    fn plan_output(&mut self) -> Option<Self::Plan>;

    /// Builds the action that the last call of [`plan_output`](Self::plan_output) returned.
    fn build_output(&self, plan: Self::Plan) -> OutputOf<'_, Self>;
}

/// An event for a machine.
#[derive(Debug)]
pub enum Input<M> {
    /// A message from a peer arrived.
    Message {
        /// The sender, as the transport identified it.
        from: NodeId,
        /// The message is decoded, but not trusted: it may be late, repeated or invalid.
        message: M,
    },
    /// A write and all earlier writes of this machine are durable.
    Saved(Receipt),
    /// Time has passed. A call that is too early has no effect.
    Wake,
}

/// An action for the driver.
#[derive(Debug)]
#[must_use]
pub enum Output<M, R, E> {
    /// Write this record after all earlier ones. When it is durable, return its receipt as [`Input::Saved`].
    Save(Write<R>),
    /// Send this message. The network may lose it.
    Send {
        /// The peer that receives the message as [`Input::Message`].
        to: NodeId,
        /// The message may borrow from the machine, so encode it before the next call.
        message: M,
    },
    /// Write or read a snapshot, and return the result to
    /// [`handle_snapshot_result`](crate::DurableMachine::handle_snapshot_result). Without these results, the
    /// machine can neither compact its log nor finish a restart.
    Snapshot(SnapshotRequest),
    /// Pass this event to the application.
    Event(E),
}

/// A refused request. Returns it unchanged, with the reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Refusal<R, W> {
    /// The request, unchanged, so that the caller can retry it without a copy.
    pub request: R,
    /// The reason for the refusal.
    pub reason: W,
}

impl<R, W: fmt::Display> fmt::Display for Refusal<R, W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.reason.fmt(f)
    }
}

impl<R: Debug, W: core::error::Error> core::error::Error for Refusal<R, W> {}
