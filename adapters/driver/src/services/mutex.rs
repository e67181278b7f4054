//! Mutual exclusion without a server.

use std::collections::VecDeque;
use std::fmt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate::cluster::{self, Cluster};
use quorate::mutex::{Request, RicartAgrawala, SilentPeer};
use quorate::space::Heap;
use quorate::{ClusterConfig, Instant, Machine as _};

use super::launch::{MAX_NODES, launch};
use super::{Builder, Port, Running, refused, still_locked};
use crate::driver::Runtime;
use crate::driver::handle::reply;
use crate::node::{Event, Reply, Service, StopReason};
use crate::replica::{Error, ErrorKind};
use crate::start::NodeKind;

const MAX_WAITERS: usize = 4096;
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
const REMEDY: &str = "its messages could be taken for those of an earlier start: put its latest directory \
    back, or stop all nodes and start them with empty directories";

type Machine = RicartAgrawala<Heap<MAX_NODES, 1>>;

/// One of the nodes that share a resource. A node takes it when **all** others have agreed.
///
/// The nodes are fixed. One that does not run stops the others until it is back or [declared
/// gone](Self::declare_gone). A node that has lost its data stops.
#[must_use = "dropping the node stops it as in a crash"]
pub struct Mutex<R: Runtime> {
    node: Running<WaitQueue, R>,
    /// The number of guards that were granted, and still exist.
    guards: Arc<AtomicUsize>,
}

/// The right to use the resource, until this is dropped. It has no lease and no fencing token. Drop it before
/// its node starts again.
#[derive(Debug)]
#[must_use = "dropping the guard releases the resource"]
pub struct MutexGuard<R: Runtime> {
    /// The node holds the resource for as long as this exists.
    claim: Option<Arc<()>>,
    is_granted: bool,
    mutex: Mutex<R>,
}

/// A node whose agreement is missing. It may have crashed, or be slow, or hold the resource.
#[derive(Clone, Debug)]
pub struct SilentNode {
    /// Its address in `cluster`.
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

    /// Waits without a limit for the resource. The callers of one node get it in their order. Fails if the
    /// node stops, or has 4,096 waiters.
    ///
    /// A future that is dropped holds nothing, and loses its place in the queue.
    pub fn lock(&self) -> BoxFuture<'static, Result<MutexGuard<R>, Error>> {
        Box::pin(self.clone().acquire())
    }

    /// As [`lock`](Self::lock), but returns `None` after `wait`.
    pub fn lock_within(&self, wait: Duration) -> BoxFuture<'static, Result<Option<MutexGuard<R>>, Error>> {
        let this = self.clone();
        Box::pin(async move { this.node.port.within(wait, this.clone().acquire()).await?.transpose() })
    }

    /// The nodes that have not agreed to the last request of this one.
    pub fn silent_nodes(&self) -> BoxFuture<'static, Result<Vec<SilentNode>, Error>> {
        let node = self.node.port();
        let named = move |peer: SilentPeer| SilentNode { address: node.peers[&peer.node].clone(), peer };
        Box::pin(self.node.port().inspect(|machine| machine.silent_peers().map(named).collect()))
    }

    /// Lets this node continue without another one, until one of the two restarts. **Make certain that it has
    /// stopped**, after [`silent_nodes`](Self::silent_nodes) has returned it. Otherwise both may hold the
    /// resource.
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

    async fn acquire(self) -> Result<MutexGuard<R>, Error> {
        // The caller may drop this future while it waits. The guard exists already, so its drop wakes the
        // node, which then removes the waiter.
        let claim = Arc::new(());
        let call = Call::Lock(Arc::downgrade(&claim));
        let mut guard = MutexGuard { claim: Some(claim), is_granted: false, mutex: self };
        guard.mutex.node.port.call(call).await?;

        guard.is_granted = true;
        guard.mutex.guards.fetch_add(1, Ordering::SeqCst);
        Ok(guard)
    }
}

impl<R: Runtime> Drop for MutexGuard<R> {
    fn drop(&mut self) {
        if self.is_granted {
            self.mutex.guards.fetch_sub(1, Ordering::SeqCst);
        }
        self.claim = None;
        self.mutex.node.port.handle.wake();
    }
}

impl Port<WaitQueue> {
    async fn call(&self, call: Call) -> Result<(), Error> {
        let (reply, result) = reply();
        drop(self.handle.0.inbox.request((call, reply)).await);
        // A node that stops drops its replies.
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
    fn is_release_due(&self) -> bool {
        self.holder.as_ref().is_some_and(|claim| claim.strong_count() == 0)
    }
}

impl Service for WaitQueue {
    type Machine = Machine;
    type Request = (Call, Completion);
    type Job = std::convert::Infallible;

    fn on_request(&mut self, now: Instant, (call, reply): Self::Request, machine: &mut Cluster<Machine>) {
        let result = match call {
            Call::Lock(claim) if self.waiters.len() < MAX_WAITERS => {
                self.waiters.push_back((claim, reply));
                return;
            }
            Call::Lock(_) => {
                Err(Error::new(ErrorKind::Unavailable, "this node has too many waiters: try again"))
            }
            Call::Gone(peer) => machine
                .request(now, cluster::Request::Machine(Request::Gone(peer)))
                .map(drop)
                .map_err(|_| refused("the node has answered or restarted: call `silent_nodes` again")),
        };
        reply.answer(result);
    }

    fn refuse(_: Self::Request, _: &StopReason) {}

    fn before_poll(&mut self, now: Instant, machine: &mut Cluster<Machine>) {
        if self.is_release_due() {
            self.holder = None;
            let _ = machine.request(now, cluster::Request::Machine(Request::Release));
        }

        self.waiters.retain(|(_, reply)| reply.is_waiting());
        if !self.waiters.is_empty() {
            // The machine refuses to acquire while it waits or holds.
            let _ = machine.request(now, cluster::Request::Machine(Request::Acquire));
        }
    }

    fn on_event(&mut self, event: Event<'_, Machine>) {
        let cluster::Event::Machine(_acquired) = event else { return };
        match self.waiters.pop_front() {
            Some((claim, reply)) => {
                self.holder = Some(claim);
                reply.answer(Ok(()));
            }
            // All waiters have left. A claim without a guard makes the next step release the resource.
            None => self.holder = Some(Weak::new()),
        }
    }

    fn deadline(&self) -> Option<Instant> {
        self.is_release_due().then(Instant::default)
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

impl<R: Runtime> Clone for Mutex<R> {
    fn clone(&self) -> Self {
        Self { node: self.node.clone(), guards: Arc::clone(&self.guards) }
    }
}

impl<R: Runtime> fmt::Debug for Mutex<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Mutex({})", self.node.port.handle.id())
    }
}
