//! Requests to a running node, from any thread and any runtime.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_channel::oneshot;
use futures_util::future::{BoxFuture, Either, select};
use quorate::cluster::{DiskReport, DiskSpace, DiskState, Fact, Operation, Reason, Rejection, Status};
use quorate::{ClusterId, Instant, NodeId, WallTime};

use super::{Clock, Drivable, Input};
use crate::limits::Limits;
use crate::monitoring::{Counters, Metrics};
use crate::node::{Caller, Control, RawNode, Reply, Service, StopReason, View};
use crate::sync::{Inbox, Monitor};

/// Sends requests to a running [`Node`](super::Node), from any thread. Clones refer to the same node. A
/// handle does not keep its node running.
#[derive_where::derive_where(Clone)]
#[derive(derive_more::Debug)]
#[debug("Handle({})", self.id())]
pub struct Handle<S: Service>(pub(crate) Arc<Shared<RawNode<S>>>);

/// The state that an event loop shares with its handles.
pub(crate) struct Shared<N: Drivable> {
    pub(crate) inbox: Inbox<Input<N>, N::Request>,
    pub(super) state: Monitor<State>,
    pub(super) clock: Clock,
    pub(super) metrics: Arc<Metrics>,
    pub(super) paused: Monitor<Duration>,
    address: Option<SocketAddr>,
}

pub(super) struct State {
    pub(super) view: View,
    /// Set when the node has closed its sockets and its files.
    pub(super) stopped: Option<StopReason>,
}

impl<T: Send> Caller<T> for oneshot::Sender<T> {
    fn is_waiting(&self) -> bool {
        !self.is_canceled()
    }

    fn answer(self: Box<Self>, result: T) -> bool {
        self.send(result).is_ok()
    }
}

/// A reply, and the future of its result.
pub(crate) fn reply<T: Send + 'static>() -> (Reply<T>, oneshot::Receiver<T>) {
    let (sender, result) = oneshot::channel();
    (Box::new(sender), result)
}

impl<N: Drivable> Shared<N> {
    /// Creates the state of a node that starts with `view`, and listens at `address`.
    pub(crate) fn new(
        view: View,
        limits: &Limits,
        clock: Clock,
        metrics: Arc<Metrics>,
        address: Option<SocketAddr>,
    ) -> Arc<Self> {
        let inbox = Inbox::new(limits.queued_requests);
        let state = Monitor::new(State { view, stopped: None });
        Arc::new(Self { inbox, state, clock, metrics, paused: Monitor::default(), address })
    }
}

impl<S: Service> Handle<S> {
    /// Calls a function with the machine. The node does nothing else meanwhile, so the function must be
    /// short.
    ///
    /// # Errors
    /// The node has stopped, or has no ID.
    pub async fn inspect<T: Send + 'static>(
        &self,
        inspect: impl FnOnce(&S::Machine) -> T + Send + 'static,
    ) -> Result<T, StopReason> {
        let (reply, result) = reply();
        self.control(Control::Inspect(Box::new(|machine| {
            reply.answer(machine.map(inspect));
        })));

        match result.await {
            Ok(result) => result.ok_or(StopReason::NotMember),
            Err(_) => Err(self.stopped().await),
        }
    }

    /// Makes the machine replace its log by snapshots, so that old records and snapshots can be deleted. The
    /// node also compacts its log without this call when its disk is almost full.
    pub fn free_storage(&self) {
        self.control(Control::FreeStorage);
    }

    /// Changes the members of a managed cluster, or its version. Returns when the change is complete, so a
    /// removed member may then be switched off.
    ///
    /// # Errors
    /// The change is not allowed, or no majority has confirmed it. After [`Rejection::Unconfirmed`], the
    /// change may still take effect. After any other error, it has no effect.
    pub async fn operate(&self, operation: Operation) -> Result<(), Reason> {
        let (reply, result) = reply();
        let is_running = self.control(Control::Operate(operation, reply));
        if !is_running {
            return Err(Reason::NotMember);
        }

        result.await.unwrap_or(Err(Reason::Rejected(Rejection::Unconfirmed)))?;
        if operation == Operation::Init {
            // The node has an ID once its identity is durable.
            self.joined().await.or(Err(Reason::NotMember))?;
        }
        Ok(())
    }

    /// Tells the cluster about the state of this node.
    pub fn report(&self, fact: Fact) {
        self.control(Control::Report(fact));
    }

    /// Starts to transfer leadership to the voter `to`, if that voter is ready to take over.
    pub fn transfer_leadership(&self, to: NodeId) {
        self.control(Control::Transfer(to));
    }

    /// Transfers the leaderships of this node to other voters, and waits up to six election timeouts for the
    /// transfers. The node continues to serve, but refuses to become leader [for a
    /// while](quorate::Raft::resign).
    pub async fn hand_over(&self) {
        let (reply, result) = reply();
        self.control(Control::HandOver(reply));
        // An error is ignored: it means that the node is stopping or has no ID, and such a node leads no
        // group.
        let _ = result.await;
    }

    /// Shuts the node down, and waits until it has stopped.
    ///
    /// The node refuses further requests, [hands over](Self::hand_over) its leaderships, and answers the
    /// requests in flight. These steps may take up to [`Limits::shutdown_timeout`]. Then the node makes its
    /// queued records durable, and closes its connections and files.
    ///
    /// Returns [`StopReason::Shutdown`], unless the node had already stopped, or its disk or its application
    /// hangs.
    pub async fn shutdown(&self) -> StopReason {
        self.control(Control::Shutdown);
        self.stopped().await
    }

    /// Waits until the node has stopped and closed its files. Returns the reason.
    pub async fn stopped(&self) -> StopReason {
        self.0.state.until(|state| state.stopped.clone()).await
    }

    /// Waits until the node has an ID. Returns the IDs of the cluster and the node. A node with fixed members
    /// always has an ID. While a node has no ID, [`Status::problems`] lists the reasons.
    ///
    /// # Errors
    /// The node has stopped, for example because its cluster has rejected it.
    pub async fn joined(&self) -> Result<(ClusterId, NodeId), StopReason> {
        let outcome = |state: &mut State| match &state.stopped {
            Some(reason) => Some(Err(reason.clone())),
            None => state.view.status.member.map(Ok),
        };
        self.0.state.until(outcome).await
    }

    /// Waits while a new cluster [waits for its list](Status::awaits_list).
    pub(crate) async fn wait_for_list(&self) {
        self.0.state.until(|state| (!state.view.status.awaits_list).then_some(())).await;
    }

    /// The members, the version and the problems of the cluster, as this node sees them.
    #[must_use]
    pub fn status(&self) -> Status {
        self.0.state.read(|state| state.view.status.clone())
    }

    /// The ID of the node. A node that loses its data receives a new ID. The result is zero while the node
    /// waits for an ID.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.member().map(|(_, id)| id).unwrap_or_default()
    }

    /// Address on which the node listens for its peers.
    #[must_use]
    pub fn address(&self) -> Option<SocketAddr> {
        self.0.address
    }

    /// The latest measurement of the disk, or `None` before the first one.
    #[must_use]
    pub fn disk(&self) -> Option<DiskSpace> {
        self.0.state.read(|state| state.view.disk)
    }

    /// As [`disk`](Self::disk), in the form that operators see.
    #[must_use]
    #[doc(hidden)]
    pub fn disk_report(&self) -> Option<DiskReport> {
        self.0.state.read(|State { view, .. }| {
            let DiskSpace { total_bytes, free_bytes, .. } = view.disk?;
            Some(DiskReport { total_bytes, free_bytes, almost_full: view.status.disk != DiskState::Ample })
        })
    }

    /// A copy of the counters, which begin at zero with each start.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.0.metrics.read()
    }

    /// The live counters and timers of the node.
    #[must_use]
    #[doc(hidden)]
    pub fn metrics(&self) -> &Metrics {
        &self.0.metrics
    }

    /// Returns true while this node has a connection to a peer.
    #[must_use]
    pub fn is_connected(&self, peer: NodeId) -> bool {
        self.0.state.read(|state| state.view.connected.contains(&peer))
    }

    /// Drops all messages to and from a peer while `is_cut` is set, like a network partition. Connections
    /// stay open. This is meant for tests and drills.
    pub fn set_cut(&self, peer: NodeId, is_cut: bool) {
        self.control(Control::Cut(peer, is_cut));
    }

    /// Stops the node as a crash would, whoever owns it.
    #[doc(hidden)]
    pub fn kill(&self) {
        self.control(Control::Kill);
    }

    /// The time on the clock of the node.
    #[must_use]
    pub fn now(&self) -> Instant {
        self.0.clock.now()
    }

    /// Makes the node take a step soon.
    pub fn wake(&self) {
        self.0.inbox.wake();
    }

    pub(crate) fn member(&self) -> Option<(ClusterId, NodeId)> {
        self.0.state.read(|state| state.view.status.member)
    }

    pub(crate) fn wall_time(&self) -> WallTime {
        (self.0.clock.wall_time)()
    }

    /// Sends a control request to the node. Returns false if the node has stopped.
    pub(crate) fn control(&self, control: Control<S::Machine>) -> bool {
        self.0.inbox.send(Input::Control(control)).is_ok()
    }

    /// The reason, if the node has stopped.
    pub(crate) fn stop_reason(&self) -> Option<StopReason> {
        self.0.state.read(|state| state.stopped.clone())
    }

    pub(crate) fn tasks(&self) -> &dyn Tasks {
        &*self.0
    }
}

/// The clock of an event loop, its timers, and the futures that it runs.
pub(crate) trait Tasks: Send + Sync {
    fn now(&self) -> Instant;

    /// The total time by which the turns of the event loop have been far too late.
    fn paused(&self) -> Duration;

    /// Runs a future on the task of the event loop. The future is dropped when the event loop ends.
    fn spawn(&self, future: BoxFuture<'static, ()>);

    /// Returns a future that completes at the given time, or earlier if the event loop ends.
    fn timer(&self, deadline: Instant) -> oneshot::Receiver<()>;
}

impl<N: Drivable> Tasks for Shared<N> {
    fn now(&self) -> Instant {
        self.clock.now()
    }

    fn paused(&self) -> Duration {
        self.paused.read(|paused| *paused)
    }

    fn spawn(&self, future: BoxFuture<'static, ()>) {
        drop(self.inbox.send(Input::Future(future)));
    }

    fn timer(&self, deadline: Instant) -> oneshot::Receiver<()> {
        let (timer, fired) = oneshot::channel();
        drop(self.inbox.send(Input::Timer(deadline, timer)));
        fired
    }
}

impl dyn Tasks + '_ {
    /// Waits for `span`, or until the event loop has ended.
    pub(crate) async fn sleep(&self, span: Duration) {
        let _ = self.timer(self.now().after(span)).await;
    }

    /// Waits for a future. Returns `None` if `deadline` passes first, or if the event loop ends.
    pub(crate) async fn until<T>(&self, deadline: Instant, future: impl Future<Output = T>) -> Option<T> {
        match select(pin!(future), pin!(async { self.timer(deadline).await })).await {
            Either::Left((output, _)) => Some(output),
            Either::Right(_) => None,
        }
    }
}
