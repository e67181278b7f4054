//! Requests to a running node, with methods that block.

use std::borrow::Borrow;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;
use std::time::{Duration, Instant};
use std::{fmt, thread};

use pollster::block_on;
use quorate::cluster::{Operation, Reason, Status};
use quorate::{ClusterId, NodeId};
use quorate_driver::{Bare, Counters, Driven, RequestError, RequestResult, Service, StopReason};

/// A handle to a node. Its methods block, and are otherwise those of a [`quorate_driver::Handle`], which
/// describes them and their errors. The observer of the node must not call them.
pub struct NodeHandle<S: Service>(quorate_driver::Handle<S>);

#[allow(clippy::missing_errors_doc, reason = "the handle of the driver has them")]
impl<S: Service> NodeHandle<S> {
    /// Calls a short function with the machine.
    pub fn inspect<T: Send + 'static>(
        &self,
        inspect: impl FnOnce(&S::Machine) -> T + Send + 'static,
    ) -> Result<T, StopReason> {
        block_on(self.0.inspect(inspect))
    }

    /// Makes the machine replace its log by snapshots.
    pub fn free_storage(&self) {
        self.0.free_storage();
    }

    /// Changes the members of a managed cluster, or its version.
    pub fn operate(&self, operation: Operation) -> Result<(), Reason> {
        block_on(self.0.operate(operation))
    }

    /// Transfers the leaderships of this node to others.
    pub fn hand_over(&self) {
        block_on(self.0.hand_over());
    }

    /// Shuts the node down, and waits until it has stopped.
    pub fn shutdown(&self) -> StopReason {
        block_on(self.0.shutdown())
    }

    /// Waits until the node has stopped and closed its files.
    pub fn stopped(&self) -> StopReason {
        block_on(self.0.stopped())
    }

    /// Waits until the node has an ID, and returns it with that of the cluster.
    pub fn joined(&self) -> Result<(ClusterId, NodeId), StopReason> {
        block_on(self.0.joined())
    }

    /// The cluster as this node sees it.
    #[must_use]
    pub fn status(&self) -> Status {
        self.0.status()
    }

    /// The ID of the node, or zero while it applies for one.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.0.id()
    }

    /// Address on which the node listens for its peers.
    #[must_use]
    pub fn address(&self) -> Option<SocketAddr> {
        self.0.address()
    }

    /// A copy of the counters, which begin at zero with each start.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.0.counters()
    }

    /// Begins or stops to drop all messages to and from a peer.
    pub fn set_cut(&self, peer: NodeId, is_cut: bool) {
        self.0.set_cut(peer, is_cut);
    }

    /// The same requests as futures, and the rarer ones.
    #[must_use]
    pub const fn handle(&self) -> &quorate_driver::Handle<S> {
        &self.0
    }
}

#[allow(clippy::missing_errors_doc, reason = "the handle of the driver has them")]
impl<M: Driven> NodeHandle<Bare<M>> {
    /// Sends a request and waits for its outcome.
    pub fn request(&self, request: M::Request) -> RequestResult<M> {
        block_on(self.0.request(request))
    }

    /// Sends a request without waiting for its outcome. Waits while the inbox is full.
    pub fn submit(&self, request: M::Request) -> Result<PendingOutcome<M>, RequestError<M>> {
        block_on(self.0.submit(request)).map(PendingOutcome)
    }

    /// Sends a request without waiting at all.
    pub fn try_request(&self, request: M::Request) -> Result<PendingOutcome<M>, RequestError<M>> {
        self.0.try_request(request).map(PendingOutcome)
    }
}

/// The [outcome of a request in flight](quorate_driver::PendingOutcome).
#[derive(Debug)]
#[must_use = "dropping it discards the outcome, and may cancel the request"]
pub struct PendingOutcome<M: Driven>(quorate_driver::PendingOutcome<M>);

impl<M: Driven> PendingOutcome<M> {
    /// Waits for the outcome.
    ///
    /// # Errors
    /// The machine refused the request, or the node stopped.
    pub fn wait(self) -> RequestResult<M> {
        block_on(self.0)
    }

    /// Waits for the outcome for a limited time.
    ///
    /// # Errors
    /// The timeout expired. Returns the pending outcome, to wait again.
    pub fn wait_timeout(mut self, timeout: Duration) -> Result<RequestResult<M>, Self> {
        let (began, waker) = (Instant::now(), Waker::from(Arc::new(Unpark(thread::current()))));
        loop {
            match Pin::new(&mut self.0).poll(&mut Context::from_waker(&waker)) {
                Poll::Ready(result) => return Ok(result),
                Poll::Pending if began.elapsed() >= timeout => return Err(self),
                Poll::Pending => thread::park_timeout(timeout.saturating_sub(began.elapsed())),
            }
        }
    }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

impl<S: Service> From<quorate_driver::Handle<S>> for NodeHandle<S> {
    fn from(handle: quorate_driver::Handle<S>) -> Self {
        Self(handle)
    }
}

impl<S: Service> Borrow<quorate_driver::Handle<S>> for NodeHandle<S> {
    fn borrow(&self) -> &quorate_driver::Handle<S> {
        &self.0
    }
}

impl<S: Service> Clone for NodeHandle<S> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<S: Service> fmt::Debug for NodeHandle<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
