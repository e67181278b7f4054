//! Mutual exclusion without a server.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate::cluster::{self, Cluster};
use quorate::space::Heap;
use quorate::textbook::ricart_agrawala::{Request, RicartAgrawala, SilentPeer};
use quorate::{ClusterConfig, Instant, Machine as _};

use super::launch::{MAX_NODES, launch};
use super::{Builder, Port, Running, refused, still_locked};
use crate::error::{Error, ErrorKind};
use crate::event_loop::Runtime;
use crate::event_loop::handle::reply;
use crate::node::{Event, Reply, Service, StopReason};
use crate::start::NodeKind;

const MAX_WAITERS: usize = 4096;
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
const REMEDY: &str = "its messages could be taken for those of an earlier start: put its latest directory \
    back, or stop all nodes and start them with empty directories";

type Machine = RicartAgrawala<Heap<MAX_NODES, 1>>;

/// One of the nodes that share a resource. A node acquires the resource when **all** other nodes have agreed.
///
/// The set of nodes is fixed. A node that is down blocks all other nodes, until it restarts or is [declared
/// gone](Self::declare_gone). A node that has lost its data stops.
#[derive_where::derive_where(Clone)]
#[derive(derive_more::Debug)]
#[debug("Mutex({})", self.node.port.handle.id())]
#[must_use = "dropping the node stops it as in a crash"]
pub struct Mutex<R: Runtime> {
    node: Running<WaitQueue, R>,
    /// The number of guards that were granted, and still exist.
    guards: Arc<AtomicUsize>,
}

/// The right to use the resource, until the guard is dropped. The guard has no lease and no fencing token.
/// Drop the guard before its node is restarted. The drop only starts the release, so await
/// [`release`](Self::release) or the node's `shutdown` before the program ends.
#[derive(Debug)]
#[must_use = "dropping the guard releases the resource"]
pub struct MutexGuard<R: Runtime> {
    /// The node has a weak reference to this `Arc`, and releases the resource once the `Arc` is dropped.
    claim: Option<Arc<()>>,
    is_granted: bool,
    mutex: Mutex<R>,
}

/// A node whose agreement is missing. It may have crashed, or be slow, or hold the resource.
#[derive(Clone, Debug)]
pub struct SilentNode {
    /// The node's address, as listed in the setting `cluster`.
    pub address: String,
    peer: SilentPeer,
}

impl<R: Runtime> NodeKind for Mutex<R> {
    type Runtime = R;
    type Settings = ();

    fn launch(builder: Builder<Self>) -> BoxFuture<'static, Result<Self, Error>> {
        let config = |id, nodes: &[_]| ClusterConfig::new(id, nodes, RETRY_INTERVAL);
        Box::pin(async move {
            let node = launch(builder.settings, config, |_| WaitQueue::default(), REMEDY).await?;
            Ok(Self { node, guards: Arc::default() })
        })
    }
}

impl<R: Runtime> Mutex<R> {
    /// Configures the node that the others reach at `address`, as `host:port`, with its data in `directory`.
    /// End with [`start`](Builder::start).
    pub fn at(address: impl Into<String>, directory: impl Into<PathBuf>) -> Builder<Self> {
        Builder::new(Some("Mutex"), address, directory, ())
    }

    /// Waits for the resource, without a timeout. The callers on one node acquire the resource in the order
    /// of their calls. Fails if the node stops, or already has 4,096 waiters.
    ///
    /// If the future is dropped, the caller does not hold the resource, and loses its place in the queue.
    pub fn lock(&self) -> BoxFuture<'static, Result<MutexGuard<R>, Error>> {
        Box::pin(self.clone().acquire())
    }

    /// As [`lock`](Self::lock), but returns `None` after `wait`.
    pub fn lock_within(&self, wait: Duration) -> BoxFuture<'static, Result<Option<MutexGuard<R>>, Error>> {
        let this = self.clone();
        Box::pin(async move { this.node.port.within(wait, this.clone().acquire()).await?.transpose() })
    }

    /// The nodes that have not agreed to this node's last request for the resource.
    pub fn silent_nodes(&self) -> BoxFuture<'static, Result<Vec<SilentNode>, Error>> {
        let node = self.node.port();
        let named = move |peer: SilentPeer| SilentNode { address: node.peers[&peer.node].clone(), peer };
        Box::pin(self.node.port().inspect(|machine| machine.silent_peers().map(named).collect()))
    }

    /// Lets this node acquire the resource without the agreement of the `silent` node, until either node
    /// restarts. **After [`silent_nodes`](Self::silent_nodes) has returned that node, make certain that it
    /// has stopped.** If it is still running, both nodes may hold the resource.
    ///
    /// If the future is dropped, the declaration may still take effect.
    pub fn declare_gone(&self, silent: &SilentNode) -> BoxFuture<'static, Result<(), Error>> {
        let node = self.node.port();
        let call = Call::Gone(silent.peer);
        Box::pin(async move { node.call(call).await })
    }

    /// Refuses further requests, and closes the files. If the future is dropped, the node may keep running:
    /// call this again.
    ///
    /// # Errors
    /// The node had stopped before for another reason, its disk hangs, or a guard still exists.
    pub fn shutdown(&self) -> BoxFuture<'static, Result<(), Error>> {
        let node = self.node.clone();
        let guards = Arc::clone(&self.guards);
        Box::pin(async move {
            node.shut_down().await?;
            if guards.load(Ordering::SeqCst) > 0 { Err(still_locked()) } else { Ok(()) }
        })
    }

    /// Waits until the node has stopped and closed its files.
    ///
    /// # Errors
    /// The node was not shut down.
    pub fn stopped(&self) -> BoxFuture<'static, Result<(), Error>> {
        self.node.stopped()
    }

    /// Joins the wait queue of the node, and returns a guard once the node holds the resource for this
    /// caller.
    async fn acquire(self) -> Result<MutexGuard<R>, Error> {
        // The guard is created before the wait, because the caller may drop this future while it waits.
        // Dropping the guard then wakes the node, which removes the waiter.
        let claim = Arc::new(());
        let call = Call::Lock(Arc::downgrade(&claim));
        let mut guard = MutexGuard { claim: Some(claim), is_granted: false, mutex: self };
        guard.mutex.node.port.call(call).await?;

        guard.is_granted = true;
        guard.mutex.guards.fetch_add(1, Ordering::SeqCst);
        Ok(guard)
    }
}

impl<R: Runtime> MutexGuard<R> {
    /// Releases the resource, and waits until this node has sent its agreement to the nodes that wait. The
    /// release continues if the future is dropped.
    pub fn release(self) -> BoxFuture<'static, ()> {
        let node = self.mutex.node.clone();
        drop(self);

        Box::pin(async move {
            // A node sends its messages at the end of a turn. So the second answer follows the agreement.
            for _ in 0..2 {
                let _ = node.port().inspect(|_| ()).await;
            }
        })
    }
}

impl<R: Runtime> Drop for MutexGuard<R> {
    fn drop(&mut self) {
        if self.is_granted {
            self.mutex.guards.fetch_sub(1, Ordering::SeqCst);
        }
        // The claim is dropped before the node is woken, so that the node sees the release in its next step.
        self.claim = None;
        self.mutex.node.port.handle.wake();
    }
}

impl Port<WaitQueue> {
    /// Sends a call to the wait queue of the node, and waits for the result.
    async fn call(&self, call: Call) -> Result<(), Error> {
        let (reply, result) = reply();
        drop(self.handle.0.inbox.request((call, reply)).await);
        // The reply is dropped without an answer only if the node is stopping.
        let Ok(result) = result.await else { return Err(self.stop_error().await) };
        result
    }
}

enum Call {
    Lock(Weak<()>),
    Gone(SilentPeer),
}

type Completion = Reply<Result<(), Error>>;

/// Acquires the resource for one caller after the other.
#[derive(Default)]
struct WaitQueue {
    waiters: VecDeque<(Weak<()>, Completion)>,
    /// The guard for which the machine holds the resource. It may have been dropped.
    holder: Option<Weak<()>>,
}

impl WaitQueue {
    /// Returns true if the machine still holds the resource for a guard that was dropped.
    fn must_release(&self) -> bool {
        self.holder.as_ref().is_some_and(|claim| claim.strong_count() == 0)
    }
}

impl Service for WaitQueue {
    type Machine = Machine;
    type Request = (Call, Completion);
    type Job = std::convert::Infallible;

    fn on_request(&mut self, now: Instant, (call, reply): Self::Request, machine: &mut Cluster<Machine>) {
        if let Some(cause) = machine.status().lost_directory() {
            reply.answer(Err(Error::new(ErrorKind::Unavailable, cause)));
            return;
        }

        let result = match call {
            Call::Lock(claim) if self.waiters.len() < MAX_WAITERS => {
                self.waiters.push_back((claim, reply));
                return;
            }
            Call::Lock(_) => {
                Err(Error::new(ErrorKind::Overloaded, "this node has too many waiters: try again"))
            }
            Call::Gone(peer) => machine
                .request(now, cluster::Request::Machine(Request::Gone(peer)))
                .map(drop)
                .map_err(|_| refused("the node has answered or restarted: call `silent_nodes` again")),
        };
        reply.answer(result);
    }

    fn refuse(_: Self::Request, _: &StopReason) {}

    /// Releases the resource if its guard was dropped, and requests the resource if callers are waiting.
    fn before_poll(&mut self, now: Instant, machine: &mut Cluster<Machine>) {
        if self.must_release() {
            self.holder = None;
            let _ = machine.request(now, cluster::Request::Machine(Request::Release));
        }

        self.waiters.retain(|(_, reply)| reply.is_waiting());
        if !self.waiters.is_empty() {
            // A refusal is ignored. It only means that the machine has already requested the resource, or
            // holds it.
            let _ = machine.request(now, cluster::Request::Machine(Request::Acquire));
        }
    }

    /// Grants the resource to the first waiter. The machine's only event is that it has acquired the
    /// resource.
    fn on_event(&mut self, event: Event<'_, Machine>) {
        let cluster::Event::Machine(_acquired) = event else { return };
        match self.waiters.pop_front() {
            Some((claim, reply)) => {
                self.holder = Some(claim);
                reply.answer(Ok(()));
            }
            // All waiters have left. An empty `Weak` looks like a dropped guard, so the next step releases
            // the resource.
            None => self.holder = Some(Weak::new()),
        }
    }

    fn deadline(&self) -> Option<Instant> {
        // A deadline in the past makes the node take another step at once.
        self.must_release().then(Instant::default)
    }

    fn on_shutdown(&mut self) {
        self.waiters.clear();
    }

    fn on_stop(&mut self, _: &StopReason, _: bool) {
        *self = Self::default();
    }

    fn is_idle(&self) -> bool {
        self.holder.is_none()
    }
}
