//! Upgrades of real nodes to a release that only these tests have.

use crate::support::{TestClient, TestServer, data_directory, serve};
use quorate::cluster::{Config, Identity, Rejection, Start};
use quorate::transaction::Request;
use quorate::{ClusterId, NodeId};
use quorate_frontend::{Release, Unavailable, Value};
use quorate_kv::keyspace::{Command, WriteOperation};
use quorate_kv::{VERSION, service};
use quorate_server::{Replica, ReplicaConfig, create_node, open_disk};
use quorate_tokio::node::StartError;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;
use tokio::net::TcpListener;

const CLUSTER: ClusterId = ClusterId::new(7);
const GROUPS: u64 = 2;

/// The next release, in which `Persist` is a new command.
const NEXT: Release = Release {
    version: VERSION + 1,
    version_of: |request| match request {
        Request::Command {
            command: service::Command::Pipelined(_, Command::Write(WriteOperation::Persist { .. }), _),
            ..
        } => VERSION + 1,
        other => (Release::THIS.version_of)(other),
    },
};

/// Nodes with files and sockets.
struct Cluster {
    data: TempDir,
    /// Each node keeps its port across restarts.
    listeners: BTreeMap<NodeId, std::net::TcpListener>,
    nodes: BTreeMap<u64, (Arc<Replica>, TestServer)>,
}

impl Cluster {
    /// Starts nodes 1 to 3 on data of this release.
    async fn start(releases: [Release; 3]) -> Self {
        let bind = |id| (NodeId::new(id), std::net::TcpListener::bind("127.0.0.1:0").expect("a port"));
        let (data, listeners) = (data_directory(), (1..=3).map(bind).collect());
        let mut cluster = Self { data, listeners, nodes: BTreeMap::new() };
        let addresses = (1..=3).map(|number| (NodeId::new(number), cluster.address(number))).collect();
        for (number, release) in (1..).zip(releases) {
            let identity = Identity::first(CLUSTER, NodeId::new(number), &addresses, GROUPS, VERSION);
            create_node(&cluster.data.path().join(number.to_string()), identity).expect("a new directory");
            cluster.restart(number, release).await.expect("a new directory");
        }
        cluster
    }

    async fn stop(&mut self, number: u64) {
        if let Some((node, _)) = self.nodes.remove(&number) {
            node.shutdown().await;
        }
    }

    fn address(&self, number: u64) -> String {
        self.listeners[&NodeId::new(number)].local_addr().expect("an address").to_string()
    }

    async fn restart(&mut self, number: u64, release: Release) -> Result<(), StartError> {
        self.stop(number).await;
        let listener = self.listeners[&NodeId::new(number)].try_clone().expect("a socket");
        listener.set_nonblocking(true).expect("a socket");
        let config = ReplicaConfig {
            cluster: Config { groups: GROUPS, ..Config::new(self.address(number), Start::Wait) },
            listener: TcpListener::from_std(listener).expect("a socket"),
            tls: None,
            log_bytes: 1 << 20,
            idle_timeout: None,
            release,
            disk: open_disk(&self.data.path().join(number.to_string())).expect("the directory is free"),
        };
        let node = Arc::new(Replica::start(config).await?);
        self.nodes.insert(number, (Arc::clone(&node), serve(node, 100).await));
        Ok(())
    }

    async fn request(&self, line: &str) -> String {
        TestClient::connect(&self.nodes[&1].1).await.request(line).await
    }

    async fn is_refused(&self, line: &str) -> bool {
        Value::error(self.request(line).await) == Unavailable::Outdated(NodeId::new(3)).into()
    }
}

/// Repeats an attempt until it returns true: elections and connections take their time.
async fn eventually(what: &str, attempt: impl AsyncFn() -> bool) {
    let attempts = async {
        while !attempt().await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), attempts).await.expect(what);
}

#[tokio::test]
async fn upgrade_is_not_finished_while_a_member_may_be_outdated() {
    let mut cluster = Cluster::start([NEXT, NEXT, Release::THIS]).await;
    eventually("an old command is applied", async || cluster.request("DEL k").await == "0").await;
    eventually("a new one is refused", async || cluster.is_refused("PERSIST k").await).await;
    eventually("so is the upgrade", async || cluster.is_refused("QUORATE.UPGRADE").await).await;

    // Node 3 has run the next release, but it is down, and may return with either.
    cluster.restart(3, NEXT).await.expect("nothing has changed");
    let (first, third) = (cluster.nodes[&1].0.frontend(), NodeId::new(3));
    let row =
        || first.cluster().nodes.iter().find(|node| node.row.id == third).cloned().expect("it is listed");
    eventually("node 1 knows its release", async || row().row.node.version == NEXT.version).await;
    cluster.stop(3).await;
    eventually("node 1 misses it", async || !row().is_live).await;
    eventually("the upgrade is refused", async || cluster.is_refused("QUORATE.UPGRADE").await).await;

    cluster.restart(1, Release::THIS).await.expect("a node can go back");
    eventually("it works", async || cluster.request("DEL k").await == "0").await;
}

#[tokio::test]
async fn new_command_finishes_the_upgrade_and_shuts_out_the_previous_release() {
    let mut cluster = Cluster::start([NEXT; 3]).await;
    eventually("a new command is applied", async || cluster.request("PERSIST k").await == "0").await;
    eventually("all nodes note the version", async || {
        cluster.nodes.values().all(|(node, _)| node.frontend().cluster().version == NEXT.version)
    })
    .await;
    for number in 1..=3 {
        let refused = cluster.restart(number, Release::THIS).await;
        assert!(
            matches!(refused, Err(StartError::Rejected(Rejection::TooOld(_)))),
            "node {number}: {refused:?}"
        );
    }
}
