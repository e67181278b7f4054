//! The driver under test, with calls that block.

use std::fmt;
use std::net::TcpListener;
use std::path::PathBuf;
use std::pin::Pin;
use std::time::Duration;

use quorate::cluster::{Config, Configure, Operation, Reason, Status};
use quorate::{ClusterId, NodeId};
use quorate_driver::RequestResult;
use quorate_tokio::node::{Counters, Driven, Limits, RequestError, StartError, StopReason};
use quorate_tokio::storage::Storage;
use tokio::runtime::Runtime;

thread_local! {
    /// A runtime for each test, so that a blocked machine delays no other test.
    static RUNTIME: &'static Runtime = Box::leak(Box::new(Runtime::new().expect("the runtime starts")));
}

pub fn runtime() -> &'static Runtime {
    RUNTIME.with(|runtime| *runtime)
}

pub struct Builder<M: Driven>(quorate_tokio::node::Builder<M>);

impl<M: Driven> Builder<M> {
    pub fn peers(self, addresses: impl IntoIterator<Item = (NodeId, String)>) -> Self {
        Self(self.0.peers(addresses))
    }

    pub fn listener(self, listener: TcpListener) -> Self {
        Self(self.0.listener(listener))
    }

    pub fn limits(self, limits: Limits) -> Self {
        Self(self.0.limits(limits))
    }

    pub fn version_of(self, version_of: fn(&M::Request) -> u8) -> Self {
        Self(self.0.version_of(version_of))
    }

    pub fn observe(self, observer: impl FnMut(M::Event<'_>) + Send + 'static) -> Self {
        Self(self.0.observe(observer))
    }

    pub fn start(self, storage: impl Storage) -> Result<Node<M>, StartError> {
        runtime().block_on(self.0.start(storage)).map(Node::new)
    }

    pub fn start_in(
        self,
        directory: impl Into<PathBuf>,
        options: quorate_disk::Options,
    ) -> Result<Node<M>, StartError> {
        runtime().block_on(self.0.start_in(directory, options)).map(Node::new)
    }
}

pub struct Node<M: Driven> {
    node: quorate_tokio::node::Node<M>,
    handle: Handle<M>,
}

impl<M: Driven> Node<M> {
    fn new(node: quorate_tokio::node::Node<M>) -> Self {
        let handle = Handle { handle: node.handle().clone(), runtime: runtime() };
        Self { node, handle }
    }

    pub fn builder(cluster: ClusterId, id: NodeId, settings: M::Settings) -> Builder<M> {
        Builder(quorate_tokio::node::Node::builder(cluster, id, settings))
    }

    pub fn managed(config: Config, settings: M::Settings) -> Builder<M>
    where
        M::Settings: Configure,
    {
        Builder(quorate_tokio::node::Node::managed(config, settings))
    }

    pub fn handle(&self) -> &Handle<M> {
        &self.handle
    }

    pub fn shutdown(self) -> StopReason {
        self.handle.runtime.block_on(self.node.shutdown())
    }

    pub fn kill(self) -> StopReason {
        self.handle.runtime.block_on(self.node.kill())
    }
}

pub struct Handle<M: Driven> {
    handle: quorate_tokio::node::Handle<M>,
    runtime: &'static Runtime,
}

impl<M: Driven> Handle<M> {
    pub fn request(&self, request: M::Request) -> RequestResult<M> {
        self.runtime.block_on(self.handle.request(request))
    }

    pub fn submit(&self, request: M::Request) -> Result<PendingOutcome<M>, RequestError<M>> {
        Ok(self.pending(self.runtime.block_on(self.handle.submit(request))?))
    }

    pub fn try_request(&self, request: M::Request) -> Result<PendingOutcome<M>, RequestError<M>> {
        Ok(self.pending(self.handle.try_request(request)?))
    }

    pub fn inspect<T: Send + 'static>(
        &self,
        inspector: impl FnOnce(&M) -> T + Send + 'static,
    ) -> Result<T, StopReason> {
        self.runtime.block_on(self.handle.inspect(inspector))
    }

    pub fn free_storage(&self) {
        self.handle.free_storage();
    }

    pub fn hand_over(&self) {
        self.runtime.block_on(self.handle.hand_over());
    }

    pub fn shutdown(&self) -> StopReason {
        self.runtime.block_on(self.handle.shutdown())
    }

    pub fn stopped(&self) -> StopReason {
        self.runtime.block_on(self.handle.stopped())
    }

    pub fn operate(&self, operation: Operation) -> Result<(), Reason> {
        self.runtime.block_on(self.handle.operate(operation))
    }

    pub fn joined(&self) -> Result<(ClusterId, NodeId), StopReason> {
        self.runtime.block_on(self.handle.joined())
    }

    pub fn status(&self) -> Status {
        self.handle.status()
    }

    pub fn counters(&self) -> Counters {
        self.handle.counters()
    }

    pub fn set_cut(&self, peer: NodeId, cut: bool) {
        self.handle.set_cut(peer, cut);
    }

    fn pending(&self, pending: quorate_tokio::node::PendingOutcome<M>) -> PendingOutcome<M> {
        PendingOutcome { outcome: Box::pin(pending), runtime: self.runtime }
    }
}

pub struct PendingOutcome<M: Driven> {
    outcome: Pin<Box<dyn Future<Output = RequestResult<M>> + Send>>,
    runtime: &'static Runtime,
}

impl<M: Driven> PendingOutcome<M> {
    pub fn wait_timeout(mut self, timeout: Duration) -> Result<RequestResult<M>, Self> {
        let waiting = async { tokio::time::timeout(timeout, &mut self.outcome).await };
        self.runtime.block_on(waiting).map_err(|_| self)
    }
}

impl<M: Driven> Clone for Handle<M> {
    fn clone(&self) -> Self {
        Self { handle: self.handle.clone(), runtime: self.runtime }
    }
}

impl<M: Driven> fmt::Debug for Node<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.node.fmt(f)
    }
}

impl<M: Driven> fmt::Debug for PendingOutcome<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PendingOutcome")
    }
}

/// A cluster of `count` nodes.
pub fn clusters<M: Driven>(
    count: u64,
    settings: fn(NodeId, &[NodeId]) -> M::Settings,
) -> impl Iterator<Item = TestCluster<M>> {
    let start = move || runtime().block_on(quorate_tokio::node::TestCluster::start(count, settings));
    std::iter::once_with(move || TestCluster(start().expect("the nodes start")))
}

pub struct TestCluster<M: Driven>(pub quorate_tokio::node::TestCluster<M>);

impl<M: Driven> TestCluster<M> {
    pub fn restart(&mut self, id: NodeId) {
        runtime().block_on(self.0.restart(id)).expect("the node starts");
    }

    pub fn kill(&mut self, id: NodeId) {
        runtime().block_on(self.0.kill(id));
    }

    pub fn handle(&self, id: NodeId) -> Handle<M> {
        Handle { handle: self.0.handle(id).clone(), runtime: runtime() }
    }

    pub fn handles(&self) -> Vec<Handle<M>> {
        self.0.handles().map(|handle| Handle { handle: handle.clone(), runtime: runtime() }).collect()
    }

    pub fn set_cut(&mut self, a: NodeId, b: NodeId, cut: bool) {
        if cut { self.0.cut(a, b) } else { self.0.heal(a, b) }
    }
}
