//! The part of a node that serves its callers.

use std::io;

use quorate::cluster::{Cluster, DiskSpace};
use quorate::codec::Malformed;
use quorate::{DurableMachine, Instant, Machine, NodeId};

use super::reason::StopReason;
use super::store::Store;
use crate::limits::Limits;
use crate::network::{ClientConnections, ConnectionId, Network};
use crate::storage::{Body, StoredBody};

/// A machine that a node can run: it replies to requests and can move between threads.
pub trait Driven:
    DurableMachine<Request: Send, Refusal: Send, Ticket: Send, Outcome: Send, Settings: Send> + Send + 'static
{
}

impl<M> Driven for M where
    M: DurableMachine<Request: Send, Refusal: Send, Ticket: Send, Outcome: Send, Settings: Send>
        + Send
        + 'static
{
}

/// An event of the machine `M`, or of the cluster around it.
pub type Event<'e, M> = <Cluster<M> as Machine>::Event<'e>;

/// Turns the requests of callers into those of a machine, and its events into replies. It is part of the
/// [`RawNode`](crate::RawNode), so no method blocks.
///
/// [`Bare`](crate::Bare) serves any machine. A [`Replica`](crate::replica::Replica), some
/// [services](crate::services) and the frontend of the server have their own.
#[allow(unused_variables, reason = "the names of the parameters document them")]
pub trait Service: Sized + Send + 'static {
    /// The protocol engine. The node runs it inside a [`Cluster`].
    type Machine: Driven;
    /// A request, with its [`Reply`](crate::Reply).
    type Request: Send;
    /// Work of the application that may block. `Infallible` if there is none.
    type Job: Work;

    /// The state of the application is outside the machine. Each snapshot of the machine then waits for an
    /// [`Order::Body`].
    const HAS_STATE: bool = false;

    /// The number of requests that the service can accept now.
    fn capacity(&self, limits: &Limits) -> usize {
        usize::MAX
    }

    /// Accepts a request. The service answers the request now, or keeps the reply until the machine has an
    /// outcome.
    fn on_request(&mut self, now: Instant, request: Self::Request, machine: &mut Cluster<Self::Machine>);

    /// Returns true if clients may connect to the port for peers.
    fn serves_clients(&self) -> bool {
        false
    }

    /// Takes a message of such a client.
    ///
    /// # Errors
    /// The connection has to be closed.
    fn on_client(&mut self, now: Instant, client: ConnectionId, message: &[u8]) -> Result<(), Malformed> {
        Err(Malformed::Content)
    }

    /// Sends the answers that are ready to clients. Called at the end of each step.
    fn write_to_clients(&mut self, connections: ClientConnections<'_>) {}

    /// Answers a request that has arrived after the node began to stop. The request has had no effect.
    fn refuse(request: Self::Request, reason: &StopReason);

    /// Called in each step, before the machine is polled.
    fn before_poll(&mut self, now: Instant, machine: &mut Cluster<Self::Machine>) {}

    /// Takes an event. The node has done its own part, such as the work on a snapshot.
    fn on_event(&mut self, event: Event<'_, Self::Machine>);

    /// Called in each step, when the machine has no more outputs.
    fn after_poll(&mut self, machine: &Cluster<Self::Machine>, conditions: Conditions<'_>) {}

    /// The next thing that the node has to do for the service.
    fn poll(&mut self) -> Option<Order<Self::Job>> {
        None
    }

    /// The time at which the service needs the next step.
    fn deadline(&self) -> Option<Instant> {
        None
    }

    /// Takes the result of a job of the service.
    ///
    /// # Errors
    /// The node has to stop for this reason.
    fn on_done(&mut self, now: Instant, done: <Self::Job as Work>::Done) -> Result<(), StopReason> {
        Ok(())
    }

    /// Returns false while the machine must neither apply an entry nor load a snapshot, because the
    /// application is behind.
    fn has_capacity(&self) -> bool {
        true
    }

    /// Asks for a copy of the application's state as of the events so far. The service answers with one
    /// [`Order::Body`], for which the snapshot waits. If `needs_state` is false, the body may omit a state
    /// that is durable anyway.
    fn copy_body(&mut self, needs_state: bool) {}

    /// The machine is about to load the head of a snapshot that has this body.
    fn on_body(&mut self, body: StoredBody) {}

    /// Lets the service correct a measurement of the disk, which estimates the sizes of the state from the
    /// last snapshots.
    fn on_disk_space(&mut self, machine: &Cluster<Self::Machine>, space: &mut DiskSpace) {}

    /// The node shuts down. No further request will come, and it stops once the service is
    /// [idle](Self::is_idle).
    fn on_shutdown(&mut self) {}

    /// The machine has ended, so all requests fail. Another machine follows, unless this `is_final`.
    fn on_stop(&mut self, reason: &StopReason, is_final: bool);

    /// Returns true if no caller waits, and no job is due or running.
    fn is_idle(&self) -> bool {
        true
    }
}

/// Work that may block. It owns all that it needs.
pub trait Work: Send + 'static {
    /// The result, which also returns what the work has borrowed from its node.
    type Done: Send;

    /// Called once, where it does not block the node.
    fn run(self) -> Self::Done;
}

impl Work for std::convert::Infallible {
    type Done = Self;

    fn run(self) -> Self {
        self
    }
}

/// What a service asks of its node.
pub enum Order<J> {
    /// Run this job in the queue of the application.
    Run(J),
    /// Add this body to the snapshot that [waits for it](Service::copy_body), or give that snapshot up.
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

    /// Why the body of the last snapshot could not be written.
    #[must_use]
    pub fn snapshot_error(&self) -> Option<&str> {
        self.store.snapshots.body_error.as_deref()
    }
}
