//! Requests to a running node.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use quorate::cluster::{Fact, Operation, Reason, Rejection, Status};
use quorate::{ClusterId, NodeId};
use quorate_driver::{ClusterReply, Counters, LinkTable, Metrics, RequestResult};
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot, watch};

use crate::transport::dial::ConnectionWaker;

pub use quorate_driver::{Driven, RequestError, StopReason};

pub(crate) use quorate_driver::Control;

/// A request that the machine has not seen yet.
pub(crate) type QueuedRequest<M> = quorate_driver::QueuedRequest<M, ReplySender<M>>;

/// A handle to a node. Clones refer to the same node. A handle does not keep its node running.
pub struct Handle<M: Driven> {
    pub(crate) requests: mpsc::Sender<QueuedRequest<M>>,
    pub(crate) control: mpsc::Sender<Control<M>>,
    pub(crate) inner: Arc<HandleInner>,
}

/// State that all handles of a node share.
#[derive(Debug)]
pub(crate) struct HandleInner {
    pub(crate) address: Option<SocketAddr>,
    pub(crate) links: Arc<LinkTable<ConnectionWaker>>,
    pub(crate) status: watch::Receiver<Status>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) stopped: watch::Receiver<Option<StopReason>>,
}

/// Sends the result of a request to its client.
pub(crate) struct ReplySender<M: Driven>(oneshot::Sender<RequestResult<M>>);

impl<M: Driven> quorate_driver::ReplySink<M> for ReplySender<M> {
    fn is_abandoned(&self) -> bool {
        self.0.is_closed()
    }

    fn send(self, result: RequestResult<M>) -> bool {
        self.0.send(result).is_ok()
    }
}

impl<M: Driven> Handle<M> {
    /// Sends a request and waits for its outcome. Also waits while the mailbox is full.
    ///
    /// The future may be dropped at any time. The request has no effect if the machine has not seen it by
    /// then. Otherwise the request continues, and its outcome is discarded.
    ///
    /// # Errors
    /// The machine refused the request, or the node stopped.
    pub async fn request(&self, request: M::Request) -> Result<M::Outcome, RequestError<M>> {
        self.submit(request).await?.outcome().await
    }

    /// Sends a request without waiting for its outcome, so that many can be in flight. Waits while the
    /// mailbox is full.
    ///
    /// The machine handles the requests of a task in the order of these calls.
    ///
    /// # Errors
    /// The node stopped. Returns the request.
    pub async fn submit(&self, request: M::Request) -> Result<PendingOutcome<M>, RequestError<M>> {
        let (reply, outcome) = oneshot::channel();
        match self.requests.send(QueuedRequest { request, reply: ReplySender(reply) }).await {
            Ok(()) => Ok(self.pending_outcome(outcome)),
            Err(mpsc::error::SendError(QueuedRequest { request, .. })) => {
                Err(RequestError::NotTaken { request, reason: self.stopped().await })
            }
        }
    }

    /// Sends a request without waiting at all.
    ///
    /// # Errors
    /// The mailbox is full, or the node stopped. Returns the request.
    pub fn try_request(&self, request: M::Request) -> Result<PendingOutcome<M>, RequestError<M>> {
        let (reply, outcome) = oneshot::channel();
        match self.requests.try_send(QueuedRequest { request, reply: ReplySender(reply) }) {
            Ok(()) => Ok(self.pending_outcome(outcome)),
            Err(TrySendError::Full(QueuedRequest { request, .. })) => Err(RequestError::Full(request)),
            Err(TrySendError::Closed(QueuedRequest { request, .. })) => {
                let reason = self.inner.stopped.borrow().clone().unwrap_or(StopReason::Killed);
                Err(RequestError::NotTaken { request, reason })
            }
        }
    }

    /// Calls a function with the machine. The machine does nothing else meanwhile, so the function must be
    /// short.
    ///
    /// # Errors
    /// The node has stopped, or has no ID.
    pub async fn inspect<T: Send + 'static>(
        &self,
        inspector: impl FnOnce(&M) -> T + Send + 'static,
    ) -> Result<T, StopReason> {
        let (send, result) = oneshot::channel();
        let inspect = Box::new(move |machine: Option<&M>| {
            // Fails if the future was dropped.
            let _ = send.send(machine.map(inspector).ok_or(StopReason::NotMember));
        });
        if self.control.send(Control::Inspect(inspect)).await.is_ok()
            && let Ok(result) = result.await
        {
            return result;
        }
        Err(self.stopped().await)
    }

    /// Makes the machine replace its log by snapshots, so that old records and snapshots can be deleted. For a disk that
    /// is almost full.
    pub async fn free_storage(&self) {
        // Fails if the node is stopping.
        let _ = self.control.send(Control::FreeStorage).await;
    }

    /// Changes the members of a managed cluster, or its version. Returns when a majority has stored the change. The groups
    /// follow after that, and [`status`](Self::status) shows how far they are.
    ///
    /// # Errors
    /// The change is not allowed, or no majority has confirmed it. Only after [`Rejection::Unconfirmed`] may it still
    /// take effect.
    pub async fn operate(&self, operation: Operation) -> Result<(), Reason> {
        self.ask(|reply| Control::Operate(operation, reply)).await
    }

    /// Tells the cluster about the free space or the state of this node.
    pub async fn report(&self, fact: Fact) {
        // Fails if the node is stopping.
        let _ = self.control.send(Control::Report(fact)).await;
    }

    /// Begins to transfer the leaderships of this node to a voter, as far as that one is ready.
    pub async fn transfer_leaderships(&self, to: NodeId) {
        // Fails if the node is stopping.
        let _ = self.control.send(Control::Transfer(to)).await;
    }

    /// Transfers the leaderships of this node to others, and waits for that, for six election timeouts at most. The
    /// node goes on serving, but refuses to take over [for a while](quorate::Raft::resign).
    pub async fn hand_over(&self) {
        // A node that stops or has no ID leads nothing.
        let _ = self.ask(Control::HandOver).await;
    }

    /// Shuts the node down, and waits until it has stopped.
    ///
    /// A leader [hands over](Self::hand_over) first. Then the node rejects further requests, makes queued records
    /// durable, and closes its connections and files. Requests in flight get an error. Returns another reason than
    /// [`StopReason::Shutdown`] if the node had already stopped.
    pub async fn shutdown(&self) -> StopReason {
        // Fails if the node is already stopping.
        let _ = self.control.send(Control::Shutdown).await;
        self.stopped().await
    }

    /// Waits until the node has stopped and closed its files. Returns the reason.
    pub async fn stopped(&self) -> StopReason {
        stopped(self.inner.stopped.clone()).await
    }

    /// Waits until the node has an ID, and returns it with that of the cluster. A node with fixed members always has one.
    ///
    /// Until then, [`Status::problems`] says what the node waits for.
    ///
    /// # Errors
    /// The node has stopped, for example because its cluster does not take it.
    pub async fn joined(&self) -> Result<(ClusterId, NodeId), StopReason> {
        let member =
            self.status().wait_for(|status| status.member.is_some()).await.map(|status| status.member);
        match member {
            Ok(Some(member)) => Ok(member),
            Ok(None) | Err(_) => Err(self.stopped().await),
        }
    }

    /// The cluster as this node sees it, now and after each change: its members, its version and its problems.
    #[must_use]
    pub fn status(&self) -> watch::Receiver<Status> {
        self.inner.status.clone()
    }

    /// The ID of the node. It changes if the node loses its data, and is zero while the node applies for one.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.inner.status.borrow().member.map(|(_, id)| id).unwrap_or_default()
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

    /// The live counters and timers of the node.
    #[must_use]
    pub fn metrics(&self) -> &Metrics {
        &self.inner.metrics
    }

    /// Returns true while this node has a connection to a peer.
    #[must_use]
    pub fn is_connected(&self, peer: NodeId) -> bool {
        self.inner.links.is_connected(&self.inner.status.borrow(), peer)
    }

    /// Begins or stops to drop all messages to and from a peer, like a network partition. Connections stay
    /// open. For tests and drills.
    pub fn set_cut(&self, peer: NodeId, cut: bool) {
        self.inner.links.set_cut(&self.inner.status.borrow(), peer, cut);
    }

    /// Sends a request to the cluster, and waits for its result.
    async fn ask(&self, control: impl FnOnce(ClusterReply) -> Control<M>) -> Result<(), Reason> {
        let (send, result) = oneshot::channel();
        // Fails if the future was dropped.
        let reply = Box::new(move |result| _ = send.send(result));
        self.control.send(control(reply)).await.map_err(|_| Reason::NotMember)?;
        result.await.unwrap_or(Err(Reason::Rejected(Rejection::Unconfirmed)))
    }

    fn pending_outcome(&self, outcome: oneshot::Receiver<RequestResult<M>>) -> PendingOutcome<M> {
        PendingOutcome { outcome, stopped: self.inner.stopped.clone() }
    }
}

async fn stopped(mut stopped: watch::Receiver<Option<StopReason>>) -> StopReason {
    match stopped.wait_for(Option::is_some).await {
        Ok(reason) => reason.clone().unwrap_or(StopReason::Killed),
        // The runtime has shut down.
        Err(_) => StopReason::Killed,
    }
}

/// The outcome of a request in flight.
///
/// If it is dropped before the machine has seen the request, the request has no effect. Otherwise the request
/// continues.
#[must_use = "dropping it discards the outcome, and may cancel the request"]
pub struct PendingOutcome<M: Driven> {
    outcome: oneshot::Receiver<RequestResult<M>>,
    stopped: watch::Receiver<Option<StopReason>>,
}

impl<M: Driven> PendingOutcome<M> {
    /// Waits for the outcome.
    ///
    /// # Errors
    /// The machine refused the request, or the node stopped.
    pub async fn outcome(self) -> Result<M::Outcome, RequestError<M>> {
        match self.outcome.await {
            Ok(outcome) => outcome,
            Err(_) => Err(RequestError::Stopped(stopped(self.stopped).await)),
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
        write!(f, "Handle({})", self.id())
    }
}

impl<M: Driven> fmt::Debug for PendingOutcome<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PendingOutcome")
    }
}
