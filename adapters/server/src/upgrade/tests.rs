//! Upgrades of real nodes to a release that only these tests have.

use super::*;
use crate::{DiskError, Members, ReplicaConfig, Server, open_disk};
use quorate::ClusterId;
use quorate_kv::keyspace::{Command, Reply, WriteOperation};
use quorate_kv::service;
use std::collections::BTreeMap;
use std::time::Duration;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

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

/// Nodes with files and sockets. They follow the version of their groups only when a test makes them.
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
        for (number, release) in (1..).zip(releases) {
            cluster.restart(number, release).await.expect("a new directory");
        }
        cluster
    }

    async fn stop(&mut self, number: u64) {
        if let Some(node) = self.nodes.remove(&number) {
            node.shutdown().await;
        }
    }

    /// Starts a node again. All releases check the data directory as this one does.
    async fn restart(&mut self, number: u64, release: Release) -> Result<(), DiskError> {
        self.stop(number).await;
        let (id, directory) = (NodeId::new(number), self.data.path().join(number.to_string()));
        let disk = open_disk(&directory, CLUSTER, id, self.listeners.keys().copied(), GROUPS, true)?;
        let address = |socket: &std::net::TcpListener| socket.local_addr().expect("an address").to_string();
        let listener = self.listeners[&id].try_clone().expect("a socket");
        listener.set_nonblocking(true).expect("a socket");
        let config = ReplicaConfig {
            cluster: CLUSTER,
            id,
            peers: self.listeners.iter().map(|(id, socket)| (*id, address(socket))).collect(),
            joins: None,
            client_address: String::new(),
            groups: GROUPS,
            listener: TcpListener::from_std(listener).expect("a socket"),
            tls: None,
            disk,
        };
        let node = Replica::start_release(config, release).await.expect("its own data");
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

/// The reply of a node to one of this release that wants to join.
async fn join_reply(node: &Arc<Replica>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address");
    let (_stop, stopped) = watch::channel(false);
    let server = Server::new(Arc::clone(node), Members::new(node.handle().id(), []));
    tokio::spawn(server.serve(listener, stopped));
    let (mut socket, mut reply) = (TcpStream::connect(address).await.expect("it listens"), String::new());
    let request = format!("QUORATE.JOIN 127.0.0.1:1 VERSION {VERSION}\r\n");
    socket.write_all(request.as_bytes()).await.expect("it reads");
    BufReader::new(socket).read_line(&mut reply).await.expect("a reply");
    reply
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
    let is_upgraded =
        async || first.peer_addresses().get(&third).is_some_and(|peer| peer.version == NEXT.version);
    eventually("node 1 knows its release", is_upgraded).await;
    cluster.stop(3).await;
    eventually("node 1 misses it", async || !first.is_connected(third)).await;
    eventually("the upgrade is refused", async || first.finish_upgrade().await == Err(outdated)).await;

    cluster.restart(1, Release::THIS).await.expect("a node can go back");
    eventually("it works", async || cluster.old_command(1).await.is_ok()).await;
}

#[tokio::test]
async fn new_command_finishes_the_upgrade_and_shuts_out_the_previous_release() {
    let mut cluster = Cluster::start([NEXT; 3]).await;
    eventually("a new command is applied", async || cluster.new_command(1).await.is_ok()).await;
    for group in cluster.nodes[&1].placement().groups() {
        let stored = async || cluster.nodes[&1].query(group, Query::Get { key: VERSION_KEY.into() }).await;
        eventually("each group has the version", async || {
            stored().await.is_ok_and(|at| number(&at) == NEXT.version)
        })
        .await;
    }
    let reply = join_reply(&cluster.nodes[&1]).await;
    assert!(reply.starts_with("-ERR this cluster was upgraded"), "{reply}");

    // Node 3 has not noted the version, so it starts. It stops once it has applied that entry.
    cluster.restart(3, Release::THIS).await.expect("the directory has the previous version");
    let follow = async |number| cluster.nodes[&number].follow_version().await;
    eventually("node 3 stops", async || follow(3).await == Err(Unavailable::Stopped)).await;
    assert_eq!(cluster.old_command(3).await, Err(Unavailable::Stopped));
    eventually("node 2 notes the version", async || {
        follow(2).await.is_ok() && cluster.nodes[&2].version() == NEXT.version
    })
    .await;
    for number in 1..=3 {
        let refused = cluster.restart(number, Release::THIS).await;
        assert!(
            matches!(refused, Err(DiskError::Version(Some(version))) if version == NEXT.version),
            "node {number}"
        );
    }
}
