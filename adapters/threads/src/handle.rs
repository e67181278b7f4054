//! Requests to a running node.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use quorate::NodeId;
use quorate_driver::sync::Arc;
use quorate_driver::{
    Control, Counters, Driven, Lineage, Link, Metrics, OneshotReceiver, OneshotSender, RequestError,
    RequestResult, Sender, StopReason, StopSignal, TrySendError, oneshot,
};

use crate::transport::Route;

/// A request that the machine has not seen yet.
pub(crate) type QueuedRequest<M> = quorate_driver::QueuedRequest<M, ReplySender<M>>;

/// A handle to a node. Clones refer to the same node. A handle does not keep its node running.
///
/// Its methods block. The observer of the node must not call them, because it runs on the thread of the
/// machine.
pub struct Handle<M: Driven> {
    pub(crate) requests: Sender<QueuedRequest<M>>,
    pub(crate) control: Sender<Control<M>>,
    pub(crate) inner: Arc<HandleInner>,
}

/// State that all handles of a node share.
#[derive(Debug)]
pub(crate) struct HandleInner {
    pub(crate) id: NodeId,
    pub(crate) address: Option<SocketAddr>,
    pub(crate) links: BTreeMap<NodeId, Arc<Link<Route>>>,
    pub(crate) lineage: Arc<Lineage>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) stopped: Arc<StopSignal<StopReason>>,
}

/// Sends the result of a request to its client.
pub(crate) struct ReplySender<M: Driven>(OneshotSender<RequestResult<M>>);

impl<M: Driven> quorate_driver::ReplySink<M> for ReplySender<M> {
    fn is_abandoned(&self) -> bool {
        self.0.is_abandoned()
    }

    fn send(self, result: RequestResult<M>) -> bool {
        self.0.send(result).is_ok()
    }
}

impl<M: Driven> Handle<M> {
    /// Sends a request and waits for its outcome. Also waits while the mailbox is full.
    ///
    /// # Errors
    /// The machine refused the request, or the node stopped.
    pub fn request(&self, request: M::Request) -> Result<M::Outcome, RequestError<M>> {
        self.submit(request)?.wait()
    }

    /// Sends a request without waiting for its outcome, so that many can be in flight. Waits while the
    /// mailbox is full.
    ///
    /// The machine handles the requests of a thread in the order of these calls.
    ///
    /// # Errors
    /// The node stopped. Returns the request.
    pub fn submit(&self, request: M::Request) -> Result<PendingOutcome<M>, RequestError<M>> {
        let (reply, outcome) = oneshot();
        match self.requests.send(QueuedRequest { request, reply: ReplySender(reply) }) {
            Ok(()) => Ok(self.pending_outcome(outcome)),
            Err(QueuedRequest { request, .. }) => {
                Err(RequestError::NotTaken { request, reason: self.stopped() })
            }
        }
    }

    /// Sends a request without waiting at all.
    ///
    /// # Errors
    /// The mailbox is full, or the node stopped. Returns the request.
    pub fn try_request(&self, request: M::Request) -> Result<PendingOutcome<M>, RequestError<M>> {
        let (reply, outcome) = oneshot();
        match self.requests.try_send(QueuedRequest { request, reply: ReplySender(reply) }) {
            Ok(()) => Ok(self.pending_outcome(outcome)),
            Err(TrySendError::Full(QueuedRequest { request, .. })) => Err(RequestError::Full(request)),
            Err(TrySendError::Closed(QueuedRequest { request, .. })) => {
                let reason = self.inner.stopped.reason().unwrap_or(StopReason::Killed);
                Err(RequestError::NotTaken { request, reason })
            }
        }
    }

    /// Calls a function with the machine. The machine does nothing else meanwhile, so the function must be
    /// short.
    ///
    /// # Errors
    /// The node stopped.
    pub fn inspect<T: Send + 'static>(
        &self,
        inspector: impl FnOnce(&M) -> T + Send + 'static,
    ) -> Result<T, StopReason> {
        let (sender, result) = oneshot();
        // The caller waits, so the result is received.
        let inspect = Box::new(move |machine: &M| _ = sender.send(inspector(machine)));
        if self.control.send(Control::Inspect(inspect)).is_ok()
            && let Some(result) = result.wait()
        {
            return Ok(result);
        }
        Err(self.stopped())
    }

    /// Makes the machine replace its log by snapshots, so that old records and snapshots can be deleted. For a disk that
    /// is almost full.
    pub fn free_storage(&self) {
        // Fails if the node is stopping.
        let _ = self.control.send(Control::FreeStorage);
    }

    /// Transfers the leaderships of this node to others, and waits for that, for four election timeouts at most. The
    /// node goes on serving, but refuses to take over [for a while](quorate::Raft::resign).
    pub fn hand_over(&self) {
        let (send, ended) = oneshot();
        // Each of these fails if the node is stopping.
        let _ = self.control.send(Control::HandOver(Box::new(move || _ = send.send(()))));
        let _ = ended.wait();
    }

    /// Shuts the node down, and waits until it has stopped.
    ///
    /// A leader [hands over](Self::hand_over) first. Then the node rejects further requests, makes queued records
    /// durable, closes its connections and files, and ends its threads. Requests in flight get an error. Returns
    /// another reason than [`StopReason::Shutdown`] if the node had already stopped.
    ///
    /// Waits for a running sync, for a name that is being looked up, and up to
    /// [`Limits::connect_timeout`](crate::Limits::connect_timeout) for each address that is being dialled.
    pub fn shutdown(&self) -> StopReason {
        // Fails if the node is already stopping.
        let _ = self.control.send(Control::Stop(StopReason::Shutdown));
        self.stopped()
    }

    /// Waits until the node has stopped and closed its files. Returns the reason.
    pub fn stopped(&self) -> StopReason {
        self.inner.stopped.wait()
    }

    /// ID of the node.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.inner.id
    }

    /// Address on which the node listens for its peers.
    #[must_use]
    pub fn address(&self) -> Option<SocketAddr> {
        self.inner.address
    }

    /// Counters of the node.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.inner.metrics.read()
    }

    /// Tells which nodes have lost data, and which peers a new node waits for.
    #[must_use]
    pub fn lineage(&self) -> &Lineage {
        &self.inner.lineage
    }

    /// Begins or stops to drop all messages to and from a peer, like a network partition. Connections stay
    /// open. For tests and drills.
    pub fn set_cut(&self, peer: NodeId, cut: bool) {
        if let Some(link) = self.inner.links.get(&peer) {
            link.set_cut(cut);
        }
    }

    fn pending_outcome(&self, outcome: OneshotReceiver<RequestResult<M>>) -> PendingOutcome<M> {
        PendingOutcome { outcome, stopped: Arc::clone(&self.inner.stopped) }
    }
}

/// The outcome of a request in flight.
///
/// If it is dropped before the machine has seen the request, the request has no effect. Otherwise the request
/// continues.
#[must_use = "dropping it discards the outcome, and may cancel the request"]
pub struct PendingOutcome<M: Driven> {
    outcome: OneshotReceiver<RequestResult<M>>,
    stopped: Arc<StopSignal<StopReason>>,
}

impl<M: Driven> PendingOutcome<M> {
    /// Waits for the outcome.
    ///
    /// # Errors
    /// The machine refused the request, or the node stopped.
    pub fn wait(self) -> RequestResult<M> {
        self.outcome.wait().unwrap_or_else(|| Err(RequestError::Stopped(self.stopped.wait())))
    }

    /// Waits for the outcome for a limited time. If the node is stopping, waits until it has stopped.
    ///
    /// # Errors
    /// The timeout expired. Returns the pending outcome, to wait again.
    pub fn wait_timeout(self, timeout: Duration) -> Result<RequestResult<M>, Self> {
        let Self { outcome, stopped } = self;
        match outcome.wait_timeout(timeout) {
            Ok(Some(result)) => Ok(result),
            Ok(None) => Ok(Err(RequestError::Stopped(stopped.wait()))),
            Err(outcome) => Err(Self { outcome, stopped }),
        }
    }
}

impl<M: Driven> Clone for Handle<M> {
    fn clone(&self) -> Self {
        let Self { requests, control, inner } = self;
        Self { requests: requests.clone(), control: control.clone(), inner: Arc::clone(inner) }
    }
}

impl<M: Driven> fmt::Debug for Handle<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Handle({})", self.inner.id)
    }
}

impl<M: Driven> fmt::Debug for PendingOutcome<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PendingOutcome")
    }
}
