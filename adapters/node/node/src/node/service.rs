//! The part of a node that serves its callers.

use std::any::Any;
use std::io;

use quorate::cluster::{Cluster, DiskSpace};
use quorate::codec::Malformed;
use quorate::{HostedMachine, Instant, Machine, NodeId};

use super::reason::StopReason;
use super::store::Store;
use crate::backup::WriteEmptyState;
use crate::limits::Limits;
use crate::network::{ClientConnections, ConnectionId, Network};
use crate::storage::{Body, StoredBody};

/// A machine that a node can run: it replies to requests and can move between threads.
pub trait Driven:
    HostedMachine<Request: Send, Refusal: Send, Ticket: Send, Outcome: Send, Settings: Send> + Send + 'static
{
}

impl<M> Driven for M where
    M: HostedMachine<Request: Send, Refusal: Send, Ticket: Send, Outcome: Send, Settings: Send>
        + Send
        + 'static
{
}

/// An event of the machine `M`, or of the cluster around it.
pub type Event<'e, M> = <Cluster<M> as Machine>::Event<'e>;

/// Translates the requests of callers into requests to a machine, and the machine's events into replies. A
/// service is part of the [`RawNode`](crate::RawNode), so its methods must not block.
///
/// [`Bare`](crate::Bare) serves any machine. A [`Replica`](crate::replica::Replica), some
/// [services](crate::services) and the frontend of the server have specialized implementations.
#[allow(unused_variables, reason = "the names of the parameters document them")]
pub trait Service: Sized + Send + 'static {
    /// The protocol engine. The node runs it inside a [`Cluster`].
    type Machine: Driven;
    /// A request, with its [`Reply`](crate::Reply).
    type Request: Send;
    /// Work of the application that may block. `Infallible` if there is none.
    type Job: Work;

    /// True if the application stores its state outside the machine. Each snapshot of the machine then waits
    /// until the service supplies that state in an [`Order::Body`].
    const HAS_STATE: bool = false;

    /// Lets the log of a new cluster start at the clock's index. Without it, the log starts at zero.
    #[doc(hidden)]
    const WRITE_EMPTY_STATE: Option<WriteEmptyState> = None;

    /// Returns the service itself if it [has a state](Self::HAS_STATE).
    fn state(&mut self) -> Option<&mut dyn ExternalState<Self::Machine>> {
        None
    }

    /// The number of requests that the service can accept now.
    fn capacity(&self, limits: &Limits) -> usize {
        usize::MAX
    }

    /// Accepts a request. The service answers the request now, or keeps the reply until the machine has an
    /// outcome.
    fn on_request(&mut self, now: Instant, request: Self::Request, machine: &mut Cluster<Self::Machine>);

    /// Answers a request that has arrived after the node began to stop. The request has had no effect.
    fn refuse(request: Self::Request, reason: &StopReason);

    /// Called in each step, before the machine is polled.
    fn before_poll(&mut self, now: Instant, machine: &mut Cluster<Self::Machine>) {}

    /// Handles an event of the machine or the cluster. The node has already handled the parts that concern
    /// itself, such as snapshot requests.
    fn on_event(&mut self, event: Event<'_, Self::Machine>);

    /// Called in each step, when the machine has no more outputs.
    fn after_poll(&mut self, machine: &Cluster<Self::Machine>, conditions: Conditions<'_>) {}

    /// Returns the next job or snapshot body that the service passes to the node.
    fn poll(&mut self) -> Option<Order<Self::Job>> {
        None
    }

    /// The time at which the service needs the next step.
    fn deadline(&self) -> Option<Instant> {
        None
    }

    /// Handles the result of a job of the service.
    ///
    /// # Errors
    /// The node has to stop for this reason.
    fn on_done(&mut self, now: Instant, done: <Self::Job as Work>::Done) -> Result<(), StopReason> {
        Ok(())
    }

    /// Lets the service correct a measurement of the disk. The measurement only estimates the size of the
    /// state, from the sizes of the last snapshots.
    fn on_disk_space(&mut self, machine: &Cluster<Self::Machine>, space: &mut DiskSpace) {}

    /// Called when the node starts to shut down. No further request arrives, and the node stops once the
    /// service is [idle](Self::is_idle).
    fn on_shutdown(&mut self) {}

    /// Called when the machine has stopped, so that the service fails all requests in flight. If `is_final`
    /// is false, the node continues with a new machine.
    fn on_stop(&mut self, reason: &StopReason, is_final: bool);

    /// Returns true if no caller is waiting, and no job is queued or running.
    fn is_idle(&self) -> bool {
        true
    }
}

/// The further duties of a [`Service`] whose application keeps its state outside the machine, and whose
/// clients use the port for peers.
pub trait ExternalState<M: Driven> {
    /// Returns true if clients may connect to the port for peers.
    fn serves_clients(&self) -> bool;

    /// Handles a message from a client that has connected to the port for peers.
    ///
    /// # Errors
    /// The connection has to be closed.
    fn on_client(&mut self, now: Instant, client: ConnectionId, message: &[u8]) -> Result<(), Malformed>;

    /// Sends the answers that are ready to clients. Called at the end of each step.
    fn write_to_clients(&mut self, connections: ClientConnections<'_>);

    /// Called after each event.
    ///
    /// # Errors
    /// The node has to stop before the next output of its machine.
    fn check(&self) -> Result<(), StopReason>;

    /// Handles the result of an [`Order::Check`].
    fn on_checked(&mut self, now: Instant, result: Box<dyn Any + Send>);

    /// Returns false while the machine must neither apply an entry nor load a snapshot, because the
    /// application is behind.
    fn has_capacity(&self) -> bool;

    /// Asks for a copy of the application's state that includes the events so far. The service answers with
    /// one [`Order::Body`], for which the snapshot waits. If `needs_state` is false, the body may omit a
    /// state that is durable anyway.
    fn copy_body(&mut self, needs_state: bool);

    /// Receives the application's part of a snapshot (its *body*), just before the machine loads its own part
    /// (the *head*).
    fn on_body(&mut self, body: StoredBody);

    /// Called when the machine has loaded a snapshot. The cluster's outputs precede the events of that
    /// snapshot, and may already tell the peers that this node is ready to vote.
    ///
    /// # Errors
    /// The node has to stop before any further output.
    fn check_loaded(&self, machine: &Cluster<M>) -> Result<(), StopReason>;

    /// Called every few seconds while the node writes little, so that the service can release unused space.
    fn on_light_load(&mut self, now: Instant, space: &DiskSpace);

    /// The size of a state that the service keeps outside the machine, if it has measured that. A node under
    /// light load replaces a log and snapshots that are much larger.
    fn state_bytes(&self) -> Option<u64>;
}

/// Work that may block. It owns all that it needs.
pub trait Work: Send + 'static {
    /// The result, which also returns what the work has borrowed from its node.
    type Done: Send;

    /// Performs the work. The node continues on another thread meanwhile.
    fn run(self) -> Self::Done;

    /// Returns true if the work is expected to end within a millisecond or two. A runtime may then run it
    /// [in place](crate::system::Watchdog).
    fn is_short(&self) -> bool {
        false
    }
}

impl Work for std::convert::Infallible {
    type Done = Self;

    fn run(self) -> Self {
        self
    }
}

pub(crate) type CheckJob = Box<dyn FnOnce() -> Box<dyn Any + Send> + Send>;

/// What a service asks of its node.
pub enum Order<J> {
    /// Run this job in the queue of the application.
    Run(J),
    /// Run this function beside the jobs of the application, and pass its result to
    /// [`ExternalState::on_checked`]. A service has one check at a time.
    Check(CheckJob),
    /// Add this body to the snapshot that [waits for it](ExternalState::copy_body). After an error, the
    /// snapshot is abandoned.
    Body(io::Result<Body>),
}

/// What a node knows about its connections and its storage.
#[derive(Clone, Copy)]
pub struct Conditions<'n> {
    pub(super) network: &'n Network,
    pub(super) store: &'n Store,
}

impl Conditions<'_> {
    /// The addresses to which the node cannot connect, each with the cause.
    #[must_use]
    pub fn connection_errors(&self) -> Vec<(String, String)> {
        self.network.connection_errors()
    }

    /// The address of a node, if the [membership](quorate::Membership) is open.
    #[must_use]
    pub fn address_of(&self, node: NodeId) -> Option<&str> {
        self.network.address_of(node)
    }

    /// Returns true while a job encodes or writes a snapshot.
    #[must_use]
    pub const fn is_writing_snapshot(&self) -> bool {
        self.store.snapshots.has_job()
    }
}
