//! Requests to a running node.

use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use quorate::cluster::{Fact, Operation, Reason, Rejection, Status};
use quorate::{ClusterId, NodeId};
use quorate_driver::sync::{Arc, Condvar, Mutex, lock, wait};
use quorate_driver::{
    ClusterReply, Control, Counters, Driven, LinkTable, Metrics, OneshotReceiver, OneshotSender,
    RequestError, RequestResult, Sender, StopReason, StopSignal, TrySendError, oneshot,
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
    pub(crate) address: Option<SocketAddr>,
    pub(crate) links: Arc<LinkTable<Route>>,
    pub(crate) status: Arc<SharedStatus>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) stopped: Arc<StopSignal<StopReason>>,
}

/// The latest status of a node.
#[derive(Debug)]
pub(crate) struct SharedStatus {
    /// The status, and whether the machine runs.
    latest: Mutex<(Status, bool)>,
    changed: Condvar,
}

/// Publishes the status of a node, until it is dropped with the machine.
pub(crate) struct StatusPublisher(pub(crate) Arc<SharedStatus>);

impl StatusPublisher {
    pub(crate) fn new(status: Status) -> Self {
        Self(Arc::new(SharedStatus { latest: Mutex::new((status, true)), changed: Condvar::default() }))
    }

    pub(crate) fn publish(&self, status: &Status) {
        lock(&self.0.latest).0.clone_from(status);
        self.0.changed.notify_all();
    }
}

impl Drop for StatusPublisher {
    fn drop(&mut self) {
        lock(&self.0.latest).1 = false;
        self.0.changed.notify_all();
    }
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
    /// The node has stopped, or has no ID.
    pub fn inspect<T: Send + 'static>(
        &self,
        inspector: impl FnOnce(&M) -> T + Send + 'static,
    ) -> Result<T, StopReason> {
        let (sender, result) = oneshot();
        // The caller waits, so the result is received.
        let inspect = Box::new(move |machine: Option<&M>| _ = sender.send(machine.map(inspector)));
        if self.control.send(Control::Inspect(inspect)).is_ok()
            && let Some(result) = result.wait()
        {
            return result.ok_or(StopReason::NotMember);
        }
        Err(self.stopped())
    }

    /// Makes the machine replace its log by snapshots, so that old records and snapshots can be deleted. For a disk that
    /// is almost full.
    pub fn free_storage(&self) {
        // Fails if the node is stopping.
        let _ = self.control.send(Control::FreeStorage);
    }

    /// Changes the members of a managed cluster, or its version. Returns when a majority has stored the change. The groups
    /// follow after that, and [`status`](Self::status) shows how far they are.
    ///
    /// # Errors
    /// The change is not allowed, or no majority has confirmed it. Only after [`Rejection::Unconfirmed`] may it still
    /// take effect.
    pub fn operate(&self, operation: Operation) -> Result<(), Reason> {
        self.ask(|reply| Control::Operate(operation, reply))
    }

    /// Tells the cluster about the free space or the state of this node.
    pub fn report(&self, fact: Fact) {
        // Fails if the node is stopping.
        let _ = self.control.send(Control::Report(fact));
    }

    /// Begins to transfer the leaderships of this node to a voter, as far as that one is ready.
    pub fn transfer_leaderships(&self, to: NodeId) {
        // Fails if the node is stopping.
        let _ = self.control.send(Control::Transfer(to));
    }

    /// Transfers the leaderships of this node to others, and waits for that, for six election timeouts at most. The
    /// node goes on serving, but refuses to take over [for a while](quorate::Raft::resign).
    pub fn hand_over(&self) {
        // A node that stops or has no ID leads nothing.
        let _ = self.ask(Control::HandOver);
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
        let _ = self.control.send(Control::Shutdown);
        self.stopped()
    }

    /// Waits until the node has stopped and closed its files. Returns the reason.
    pub fn stopped(&self) -> StopReason {
        self.inner.stopped.wait()
    }

    /// Waits until the node has an ID, and returns it with that of the cluster. A node with fixed members always has one.
    ///
    /// Until then, [`Status::problems`] says what the node waits for.
    ///
    /// # Errors
    /// The node has stopped, for example because its cluster does not take it.
    pub fn joined(&self) -> Result<(ClusterId, NodeId), StopReason> {
        let SharedStatus { latest, changed } = &*self.inner.status;
        let mut latest = lock(latest);
        // Bounded by the cluster, and by the end of the node.
        while let (Status { member: None, .. }, true) = *latest {
            latest = wait(changed, latest);
        }
        let member = latest.0.member;
        drop(latest);
        member.ok_or_else(|| self.stopped())
    }

    /// The cluster as this node sees it: its members, its version and its problems.
    #[must_use]
    pub fn status(&self) -> Status {
        lock(&self.inner.status.latest).0.clone()
    }

    /// The ID of the node. It changes if the node loses its data, and is zero while the node applies for one.
    #[must_use]
    pub fn id(&self) -> NodeId {
        lock(&self.inner.status.latest).0.member.map(|(_, id)| id).unwrap_or_default()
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

    /// Returns true while this node has a connection to a peer.
    #[must_use]
    pub fn is_connected(&self, peer: NodeId) -> bool {
        self.inner.links.is_connected(&self.status(), peer)
    }

    /// Begins or stops to drop all messages to and from a peer, like a network partition. Connections stay
    /// open. For tests and drills.
    pub fn set_cut(&self, peer: NodeId, cut: bool) {
        self.inner.links.set_cut(&self.status(), peer, cut);
    }

    /// Sends a request to the cluster, and waits for its result.
    fn ask(&self, control: impl FnOnce(ClusterReply) -> Control<M>) -> Result<(), Reason> {
        let (send, result) = oneshot();
        // The caller waits, so the result is received.
        let reply = Box::new(move |result| _ = send.send(result));
        self.control.send(control(reply)).map_err(|_| Reason::NotMember)?;
        result.wait().unwrap_or(Err(Reason::Rejected(Rejection::Unconfirmed)))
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
        write!(f, "Handle({})", self.id())
    }
}

impl<M: Driven> fmt::Debug for PendingOutcome<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PendingOutcome")
    }
}
