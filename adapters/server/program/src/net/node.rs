//! One node of a cluster, and its frontend.

use super::host::{Program, time_of_day};
use quorate::cluster;
use quorate_frontend::{
    Config, Frontend, FrontendService, Frontends, LOG_BYTES, NodeHandle, Release, cluster_settings,
};
use quorate_node::Node;
use quorate_tokio::Tokio;
use quorate_tokio::node::{StartError, StopReason};
use quorate_tokio::storage::DiskStorage;
use quorate_tokio::tls::Tls;
use ring::rand::{self, SystemRandom};
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::runtime;

/// Settings of a [`ServerNode`].
#[derive(Debug)]
pub struct NodeConfig {
    /// The addresses of the node, and how it finds its cluster. The server overrides the version and the
    /// maximum number of members.
    pub cluster: cluster::Config,
    /// Socket for connections from peers.
    pub listener: TcpListener,
    /// Certificates for the connections to peers and from them. `None` if they are not encrypted.
    pub tls: Option<Arc<Tls>>,
    /// Data directory of this node.
    pub disk: DiskStorage,
    /// Time after which a silent client is disconnected.
    pub idle_timeout: Option<Duration>,
    /// Size of the log that this node retains on disk for a node that is catching up from a snapshot.
    pub log_bytes: u64,
}

impl NodeConfig {
    /// A node without TLS.
    #[must_use]
    pub const fn new(cluster: cluster::Config, listener: TcpListener, disk: DiskStorage) -> Self {
        Self { cluster, listener, tls: None, disk, idle_timeout: None, log_bytes: LOG_BYTES }
    }
}

/// A running node. If the node gets a new ID, it also gets a new frontend. Dropping the node stops the
/// node as a crash would.
#[derive(Debug)]
pub struct ServerNode {
    node: Node<FrontendService, Tokio>,
    frontends: Frontends,
    pub(super) program: Arc<Program>,
}

impl ServerNode {
    /// Starts a node from its data directory.
    ///
    /// # Errors
    /// The stored state cannot be read or restored.
    pub fn start(config: NodeConfig) -> futures_util::future::BoxFuture<'static, Result<Self, StartError>> {
        // The future is boxed because each crate that awaits an `async fn` compiles it again, and this one
        // contains the whole machine.
        Box::pin(async move {
            let NodeConfig { cluster, listener, tls, disk, idle_timeout, log_bytes } = config;
            let config = Config { idle_timeout, ..Config::default() };
            let program = Arc::new(Program::new());
            let secret = rand::generate(&SystemRandom::new()).expect("the system has random numbers");
            let service = FrontendService::new(program.clone(), config, &secret.expose(), time_of_day);
            let frontends = service.frontends();

            let listener = listener
                .into_std()
                .map_err(|source| StartError::Listen { address: "a socket".into(), source })?;
            let settings = cluster_settings(cluster, Release::THIS, log_bytes);
            // The command line has checked the address before it bound the listener.
            let mut builder = service.into_builder::<Tokio>(settings).listener(listener).insecure();
            if let Some(tls) = tls {
                builder = builder.security(tls);
            }
            let starting = node_runtime().spawn(builder.start(disk));
            let node = starting.await.map_err(|_| StartError::RestorePanicked)??;

            let handle = program.node.get_or_init(|| node.handle().clone());
            // A wake-up that the frontend requested before the handle was set has been lost, so wake the node
            // once now.
            handle.wake();

            // Wait for the frontend's first step, which reads the users. No client may connect before that.
            // If the node has stopped already, `ended` reports the reason.
            let _ = frontends.ready(node.handle()).await;
            Ok(Self { node, frontends, program })
        })
    }

    /// The frontend for the current ID of the node, or for the first ID if the node has none yet.
    #[must_use]
    pub fn frontend(&self) -> Arc<Frontend> {
        self.frontends.current()
    }

    /// Waits until `frontend` stops serving. Returns the reason if the whole node has stopped, or `None` once
    /// the node has a new [frontend](Self::frontend).
    pub async fn ended(&self, frontend: &Frontend) -> Option<StopReason> {
        frontend.ended().await;
        self.frontends.ready(self.handle()).await.err()
    }

    /// Transfers the leadership to another node, and then closes the connections of clients:
    /// see [`Frontends::resign`].
    pub async fn resign(&self) {
        self.frontends.resign(self.handle()).await;
    }

    /// Stops the node after its accepted writes are durable. Pending requests fail with an error.
    pub async fn shutdown(&self) -> StopReason {
        self.handle().shutdown().await
    }

    /// Stops the node as a crash would, and waits until its storage is closed. Takes effect when the last
    /// clone of the `Arc` is dropped, so the caller stops the servers of this node first.
    pub async fn kill(self: Arc<Self>) -> StopReason {
        let handle = self.handle().clone();
        drop(self);
        handle.stopped().await
    }

    pub(super) const fn handle(&self) -> &NodeHandle {
        self.node.handle()
    }
}

/// The single-threaded runtime of all nodes in this process. It runs tasks in the order in which they become
/// ready, so all requests that have arrived share one step of a machine.
pub(super) fn node_runtime() -> &'static runtime::Handle {
    static RUNTIME: LazyLock<runtime::Handle> = LazyLock::new(|| {
        // Poll the sockets more often than by default. With the default interval, tokio would run up to 61
        // tasks of busy clients before it reads messages from peers.
        let runtime = runtime::Builder::new_current_thread()
            .event_interval(8)
            .enable_all()
            .build()
            .expect("the system has a poller");
        let handle = runtime.handle().clone();

        std::thread::Builder::new()
            .name("quorate-node".into())
            .spawn(move || runtime.block_on(std::future::pending::<()>()))
            .expect("the system can start threads");
        handle
    });
    &RUNTIME
}
