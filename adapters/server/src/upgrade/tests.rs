//! Upgrades of real nodes to a release that only these tests have.

use super::*;
use crate::{ReplicaConfig, Store, create_node, open_disk};
use quorate::cluster::{Config, Identity, Start};
use quorate::{ClusterId, NodeId};
use quorate_kv::keyspace::{Command, Reply, WriteOperation};
use quorate_kv::service;
use quorate_tokio::StartError;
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
            command: service::Command::Keyspace(Command::Write(WriteOperation::Persist { .. })),
            ..
        } => VERSION + 1,
        other => version_of(other),
    },
};

/// Nodes with files and sockets.
struct Cluster {
    data: TempDir,
    /// Each node keeps its port across restarts.
    listeners: BTreeMap<NodeId, std::net::TcpListener>,
    nodes: BTreeMap<u64, Arc<Replica>>,
}

impl Cluster {
    /// Starts nodes 1 to 3 on data of this release.
    async fn start(releases: [Release; 3]) -> Self {
        let bind = |id| (NodeId::new(id), std::net::TcpListener::bind("127.0.0.1:0").expect("a port"));
        let (data, listeners) = (TempDir::new().expect("a directory"), (1..=3).map(bind).collect());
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
        if let Some(node) = self.nodes.remove(&number) {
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
            disk: open_disk(&self.data.path().join(number.to_string())).expect("the directory is free"),
        };
        let node = Replica::start_release(config, release).await?;
        self.nodes.insert(number, Arc::new(node));
        Ok(())
    }

    async fn write(&self, number: u64, write: WriteOperation) -> Result<Reply, Unavailable> {
        let node = &self.nodes[&number];
        node.command(node.placement().group(b"k"), Command::Write(write)).await?.await
    }

    async fn old_command(&self, number: u64) -> Result<Reply, Unavailable> {
        self.write(number, WriteOperation::Delete { keys: vec!["k".into()] }).await
    }

    async fn new_command(&self, number: u64) -> Result<Reply, Unavailable> {
        self.write(number, WriteOperation::Persist { key: "k".into() }).await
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
    let outdated = Unavailable::Outdated(NodeId::new(3));
    eventually("an old command is applied", async || cluster.old_command(1).await.is_ok()).await;
    eventually("a new one is refused", async || cluster.new_command(1).await == Err(outdated)).await;
    eventually("so is the upgrade", async || cluster.nodes[&1].finish_upgrade().await == Err(outdated)).await;

    // Node 3 has run the next release, but it is down, and may return with either.
    cluster.restart(3, NEXT).await.expect("nothing has changed");
    let (first, third) = (Arc::clone(&cluster.nodes[&1]), NodeId::new(3));
    let row = || first.cluster().nodes.into_iter().find(|node| node.row.id == third).expect("it is listed");
    eventually("node 1 knows its release", async || row().row.node.version == NEXT.version).await;
    cluster.stop(3).await;
    eventually("node 1 misses it", async || !row().is_live).await;
    eventually("the upgrade is refused", async || first.finish_upgrade().await == Err(outdated)).await;

    cluster.restart(1, Release::THIS).await.expect("a node can go back");
    eventually("it works", async || cluster.old_command(1).await.is_ok()).await;
}

#[tokio::test]
async fn new_command_finishes_the_upgrade_and_shuts_out_the_previous_release() {
    let mut cluster = Cluster::start([NEXT; 3]).await;
    eventually("a new command is applied", async || cluster.new_command(1).await.is_ok()).await;
    eventually("all nodes note the version", async || {
        cluster.nodes.values().all(|node| node.cluster().version == NEXT.version)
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
