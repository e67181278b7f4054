//! One node of a cluster, and its frontend.

use super::host::{FrontendService, NodeHandle, Program};
use crate::monitor::round_trips::{self, RoundTrips};
use quorate::cluster;
use quorate_driver::{Builder, Node, Setup};
use quorate_frontend::{Config, Frontend, Host, LOG_BYTES, Release, cluster_settings};
use quorate_tokio::tls::Tls;
use quorate_tokio::{DiskStorage, Limits, StartError, StopReason, Tokio};
use ring::rand::{self, SystemRandom};
use std::sync::atomic::Ordering;
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::runtime;
use tokio::sync::watch;

/// Longest pause between two attempts to connect to a peer.
const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// Settings of a [`Replica`].
#[derive(Debug)]
pub struct ReplicaConfig {
    /// The addresses of the node, and how it finds its cluster. The server sets the version and the limit of
    /// members.
    pub cluster: cluster::Config,
    /// Socket for connections from peers.
    pub listener: TcpListener,
    /// Certificates for the connections to peers and from them. `None` if they are not encrypted.
    pub tls: Option<Arc<Tls>>,
    /// Data directory of this node.
    pub disk: DiskStorage,
    /// Time after which a silent client is disconnected.
    pub idle_timeout: Option<Duration>,
    /// The size of the log that this node keeps on its disk for a node that it fills.
    pub log_bytes: u64,
    /// The versions of the commands.
    pub release: Release,
}

impl ReplicaConfig {
    /// A node of this release, without TLS.
    #[must_use]
    pub const fn new(cluster: cluster::Config, listener: TcpListener, disk: DiskStorage) -> Self {
        Self {
            cluster,
            listener,
            tls: None,
            disk,
            idle_timeout: None,
            log_bytes: LOG_BYTES,
            release: Release::THIS,
        }
    }
}

/// A node that runs under one ID after the other, with a frontend for each. Dropping it stops the node as a
/// crash would.
#[derive(Debug)]
pub struct Replica {
    node: Node<FrontendService, Tokio>,
    config: Config,
    frontends: watch::Sender<Arc<Frontend>>,
    pub(super) program: Arc<Program>,
    pub(super) round_trips: RoundTrips,
}

impl Replica {
    /// Starts a node from its data directory.
    ///
    /// # Errors
    /// The stored state cannot be read or restored.
    pub fn start(
        config: ReplicaConfig,
    ) -> futures_util::future::BoxFuture<'static, Result<Self, StartError>> {
        // Each crate that awaits an `async fn` compiles it again, and this one contains the whole machine.
        Box::pin(async move {
            let ReplicaConfig { cluster, listener, tls, disk, idle_timeout, log_bytes, release } = config;
            let config = Config { idle_timeout, release, ..Config::new(cluster.groups) };
            let program = Arc::new(Program::new());
            let frontend = new_frontend(&program, config);
            let (frontends, latest) = watch::channel(Arc::clone(&frontend));
            let service = FrontendService { program: Arc::clone(&program), frontend, frontends: latest };
            let listener = listener
                .into_std()
                .map_err(|source| StartError::Listen { address: "a socket".into(), source })?;
            let node = Builder::<_, Tokio>::with_service(
                Setup::new(cluster_settings(cluster, release, log_bytes)),
                service,
            )
            .limits(Limits { max_backoff: MAX_BACKOFF, ..Limits::default() })
            .listener(listener);
            let node = if let Some(tls) = tls { node.security(tls) } else { node };
            let node =
                node_runtime().spawn(node.start(disk)).await.map_err(|_| StartError::RestorePanicked)??;
            let (handle, round_trips) =
                (program.node.get_or_init(|| node.handle().clone()), RoundTrips::default());
            // The frontend may have asked for a step before it had the handle.
            handle.wake();
            tokio::spawn(round_trips::measure(handle.clone(), Arc::clone(&round_trips)));
            let replica = Self { node, config, frontends, program, round_trips };
            if replica.groups() != config.groups {
                replica.renew();
            }
            // The frontend reads the users in its first step, and no client may come before that.
            let _ = replica.frontend().groups().await;
            Ok(replica)
        })
    }

    /// The frontend for the present ID of the node, or for its first one.
    #[must_use]
    pub fn frontend(&self) -> Arc<Frontend> {
        Arc::clone(&self.frontends.borrow())
    }

    /// Ends the frontend, and makes one for the next ID of the node.
    pub fn renew(&self) {
        self.frontends
            .send_replace(new_frontend(&self.program, Config { groups: self.groups(), ..self.config }))
            .end();
        // A node that stops for good may do so only after its frontend has ended.
        if self.program.has_stopped.load(Ordering::SeqCst) {
            self.frontend().end();
        }
        self.program.wake();
    }

    /// The groups of the cluster, or the expected ones while the node has none.
    fn groups(&self) -> u64 {
        Some(self.handle().status().groups).filter(|groups| *groups > 0).unwrap_or(self.config.groups)
    }

    /// Waits until the node has stopped, and returns the reason; or until it needs [another
    /// frontend](Self::renew).
    pub async fn ended(&self) -> Option<StopReason> {
        self.frontend().ended().await;
        match self.handle().inspect(|_| ()).await {
            Ok(()) | Err(StopReason::NotMember) => None,
            Err(reason) => Some(reason),
        }
    }

    /// Transfers the leadership of all groups to other nodes, as far as that is possible within six election
    /// timeouts. Call it before the clients of a node that stops are disconnected.
    pub async fn resign(&self) {
        self.handle().hand_over().await;
    }

    /// Stops the node after its accepted writes are durable. Pending requests fail with an error.
    pub async fn shutdown(&self) -> StopReason {
        self.handle().shutdown().await
    }

    /// Stops the node as a crash would, and waits until its storage is closed. Takes effect when the last
    /// clone of the `Arc` is dropped, so the caller stops the servers of this replica first.
    pub async fn kill(self: Arc<Self>) -> StopReason {
        let handle = self.handle().clone();
        drop(self);
        handle.stopped().await
    }

    pub(super) const fn handle(&self) -> &NodeHandle {
        self.node.handle()
    }
}

fn new_frontend(program: &Arc<Program>, config: Config) -> Arc<Frontend> {
    let secret = rand::generate(&SystemRandom::new()).expect("the system has random numbers");
    Arc::new(Frontend::new(program.clone(), config, &secret.expose()))
}

/// The thread of the nodes of this process. It runs its tasks in the order in which they become ready, so all
/// requests that have arrived share one step of a machine.
pub(super) fn node_runtime() -> &'static runtime::Handle {
    static RUNTIME: LazyLock<runtime::Handle> = LazyLock::new(|| {
        // By default, busy clients have up to 61 turns before the sockets of the peers are looked at.
        let runtime = runtime::Builder::new_current_thread()
            .event_interval(8)
            .enable_all()
            .build()
            .expect("the system has a poller");
        let (handle, thread) =
            (runtime.handle().clone(), std::thread::Builder::new().name("quorate-node".into()));
        thread
            .spawn(move || runtime.block_on(std::future::pending::<()>()))
            .expect("the system can start threads");
        handle
    });
    &RUNTIME
}
