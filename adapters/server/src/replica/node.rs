//! The node under a replica. It runs as long as the process, under one ID after the other.

use super::facts::{MAX_DIGESTS, report_digests, report_disk};
use crate::events::{EventHandler, Listeners};
use crate::machine::{MAX_MEMBERS, Machine, settings};
use crate::round_trips::{self, RoundTrips};
use crate::upgrade::Release;
use quorate::cluster::{Config, DiskSpace, Identity, Settings};
use quorate::{ClusterId, NodeId};
use quorate_tokio::tls::Tls;
use quorate_tokio::{Builder, DiskStorage, Handle, Limits, Node, StartError};
use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::runtime::{self, Runtime};
use tokio::sync::{mpsc, watch};

/// Longest pause between two attempts to connect to a peer.
const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// Settings of a [`Replica`](super::Replica).
#[derive(Debug)]
pub struct ReplicaConfig {
    /// The addresses of the node, and how it finds its cluster. The server sets the version and the limit of members.
    pub cluster: Config,
    /// Socket for connections from peers.
    pub listener: TcpListener,
    /// Certificates for the connections to peers and from them. `None` if they are not encrypted.
    pub tls: Option<Arc<Tls>>,
    /// Data directory of this node.
    pub disk: DiskStorage,
}

/// A node and the tasks that observe it. Dropping it stops the node as a crash would.
pub(super) struct RunningNode {
    node: Node<Machine>,
    pub(super) release: Release,
    pub(super) listeners: Arc<Listeners>,
    pub(super) round_trips: RoundTrips,
    /// The latest measurement of the disk.
    pub(super) disk: watch::Receiver<Option<DiskSpace>>,
}

impl RunningNode {
    pub(super) async fn start(config: ReplicaConfig, release: Release) -> Result<Self, StartError> {
        let ReplicaConfig { mut cluster, listener, tls, disk } = config;
        (cluster.node.version, cluster.max_members) = (release.version, MAX_MEMBERS);
        let example = Identity::first(ClusterId::new(0), NodeId::new(1), &[].into(), 1, release.version);
        let machine = settings(&example, cluster.election_timeout);
        let settings = Settings::<Machine> {
            // The identity has the number of groups.
            configure: |example, identity| settings(identity, example.groups[0].1.raft.election_timeout),
            version_of: release.version_of,
            ..Settings::managed(cluster, machine)
        };
        let (listeners, (digests, received)) = (Arc::<Listeners>::default(), mpsc::channel(MAX_DIGESTS));
        let mut events =
            EventHandler { listeners: Arc::clone(&listeners), digests, leaders: BTreeMap::new() };
        let limits = Limits { max_backoff: MAX_BACKOFF, ..Limits::default() };
        let node = Builder::<Machine>::new(settings).listener(listener).limits(limits);
        let node = node.observe(move |event| events.handle(event));
        let node = if let Some(tls) = tls { node.security(tls) } else { node };
        let data = disk.directory().to_owned();
        let node =
            node_runtime().spawn(node.start(disk)).await.map_err(|_| StartError::RestorePanicked)??;

        let (round_trips, (measured, disk)) = (RoundTrips::default(), watch::channel(None));
        tokio::spawn(report_digests(node.handle().clone(), received));
        tokio::spawn(report_disk(node.handle().clone(), data, measured));
        tokio::spawn(round_trips::measure(node.handle().clone(), Arc::clone(&round_trips)));
        Ok(Self { node, release, listeners, round_trips, disk })
    }

    pub(super) const fn handle(&self) -> &Handle<Machine> {
        self.node.handle()
    }
}

/// The threads of the nodes of this process. Heartbeats therefore do not wait for the requests of thousands of clients.
fn node_runtime() -> &'static Runtime {
    static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
        let mut threads = runtime::Builder::new_multi_thread();
        threads
            .worker_threads(1)
            .thread_name("quorate-node")
            .enable_all()
            .build()
            .expect("the system can start threads")
    });
    &RUNTIME
}
