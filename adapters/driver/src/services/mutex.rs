//! Mutual exclusion without a server.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use quorate::cluster::{self, Cluster};
use quorate::mutex::{Request, RicartAgrawala, SilentPeer};
use quorate::space::Heap;
use quorate::{ClusterConfig, Instant, Machine as _};

use super::builder::MAX_NODES;
use super::{Builder, Door, Port, refused, still_locked};
use crate::driver::Runtime;
use crate::driver::handle::reply;
use crate::node::{Event, Reply, Service, StopReason};
use crate::replica::{Error, ErrorKind};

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
pub struct Mutex<R: Runtime>(Arc<Door<WaitQueue, R, Arc<()>>>);

door!(Mutex, shut_down_unlocked);

/// The right to use the resource, until this is dropped. It has no lease and no fencing token. Drop it before
/// its node starts again.
#[derive(Debug)]
#[must_use = "dropping the guard releases the resource"]
pub struct MutexGuard<R: Runtime> {
    /// The node holds the resource for as long as this exists.
    claim: Option<Arc<()>>,
    /// Counts the guards that were granted.
    grant: Option<Arc<()>>,
    mutex: Mutex<R>,
}

/// A node whose agreement is missing. It may have crashed, or be slow, or hold the resource.
#[derive(Clone, Debug)]
pub struct SilentNode {
    /// Its address in `cluster`.
    pub address: String,
    peer: SilentPeer,
}

impl<R: Runtime> Builder<Mutex<R>> {
    /// Starts the node, without waiting for its peers. [`Builder`] lists the errors.
    pub fn start(self) -> R::Output<Result<Mutex<R>, Error>> {
        let config = |id, nodes: &[_]| ClusterConfig::new(id, nodes, RETRY_INTERVAL);
        R::wait(async move {
            self.launch(config, |_| WaitQueue::default(), REMEDY, Arc::default()).await.map(Mutex)
        })
    }
}

impl<R: Runtime> Mutex<R> {
    /// Waits without a limit for the resource. The callers of one node get it in their order. Fails if the
    /// node stops, or has 4,096 waiters.
    ///
    /// A future that is dropped holds nothing, and loses its place in the queue.
    pub fn lock(&self) -> R::Output<Result<MutexGuard<R>, Error>> {
        R::wait(self.clone().acquire())
    }

    /// As [`lock`](Self::lock), but returns `None` after `wait`.
    pub fn lock_within(&self, wait: Duration) -> R::Output<Result<Option<MutexGuard<R>>, Error>> {
        let this = self.clone();
        R::wait(async move { this.0.node.within(wait, this.clone().acquire()).await?.transpose() })
    }

    /// The nodes that have not agreed to the last request of this one.
    pub fn silent_nodes(&self) -> R::Output<Result<Vec<SilentNode>, Error>> {
        let node = Arc::clone(&self.0.node);
        let named = move |peer: SilentPeer| SilentNode { address: node.peers[&peer.node].clone(), peer };
        R::wait(self.0.node.clone().inspect(|machine| machine.silent_peers().map(named).collect()))
    }

    /// Lets this node go on without another one, until one of the two restarts. **Make certain that it has
    /// stopped**, after [`silent_nodes`](Self::silent_nodes) has returned it. Otherwise both may hold the
    /// resource.
    ///
    /// If the future is dropped, the declaration may still take effect.
    pub fn declare_gone(&self, silent: &SilentNode) -> R::Output<Result<(), Error>> {
        let (node, call) = (Arc::clone(&self.0.node), Call::Gone(silent.peer));
        R::wait(async move { node.call(call).await })
    }

    async fn acquire(self) -> Result<MutexGuard<R>, Error> {
        // The caller may drop this future while it waits. The guard exists already, so its drop wakes the
        // node, which then removes the waiter.
        let claim = Arc::new(());
        let call = Call::Lock(Arc::downgrade(&claim));
        let mut guard = MutexGuard { claim: Some(claim), grant: None, mutex: self };
        guard.mutex.0.node.call(call).await?;
        guard.grant = Some(Arc::clone(&guard.mutex.0.shared));
        Ok(guard)
    }
}

impl<R: Runtime> Drop for MutexGuard<R> {
    fn drop(&mut self) {
        self.claim = None;
        self.mutex.0.node.handle.wake();
    }
}

impl<R: Runtime> Door<WaitQueue, R, Arc<()>> {
    async fn shut_down_unlocked(&self) -> Result<(), Error> {
        self.shut_down().await?;
        if Arc::strong_count(&self.shared) > 1 { Err(still_locked()) } else { Ok(()) }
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
                return self.waiters.push_back((claim, reply));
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
        // The machine refuses to acquire while it waits or holds.
        let mut ask = |request| _ = machine.request(now, cluster::Request::Machine(request));
        if self.is_release_due() {
            self.holder = None;
            ask(Request::Release);
        }
        self.waiters.retain(|(_, reply)| reply.is_waiting());
        if !self.waiters.is_empty() {
            ask(Request::Acquire);
        }
    }

    fn on_event(&mut self, event: Event<'_, Machine>) {
        if let cluster::Event::Machine(_acquired) = event {
            let (claim, reply) = self.waiters.pop_front().unzip();
            self.holder = Some(claim.unwrap_or_default());
            reply.map(|reply| reply.answer(Ok(())));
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
