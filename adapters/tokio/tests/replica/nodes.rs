//! Nodes in this process, and a state for them.

use std::net::TcpListener;
use std::path::PathBuf;
use std::time::Duration;

use quorate::{EntryMeta, State};
use quorate_node::replica::ReplicaKind;
use quorate_tokio::replica::Builder;
use quorate_tokio::{ErrorKind, Replica, ReplicaBuilder, Sagas, StateMachine, Status, Tokio, sagas};
use tempfile::TempDir;

/// Time limit for anything that a test waits for; generous, since the host may be busy.
pub const TIMEOUT: Duration = Duration::from_secs(60);

pub async fn within<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, future).await.expect("it ends in time")
}

/// The numbers so far. The reply is the index of the entry.
#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct List(pub Vec<u32>);

impl State for List {
    type Command = u32;
    type Reply = u64;

    fn apply(&mut self, entry: EntryMeta, number: &u32) -> u64 {
        self.0.push(*number);
        entry.index.get()
    }
}

pub async fn numbers(replica: &Replica<List>) -> Vec<u32> {
    within(replica.read(|list| list.0.clone())).await.expect("a majority runs")
}

/// The addresses and the directories of five hosts. The first three are listed as the cluster.
pub struct Hosts {
    pub listeners: Vec<TcpListener>,
    pub addresses: Vec<String>,
    pub root: TempDir,
}

impl Hosts {
    pub fn new() -> Self {
        let listeners = Vec::from([(); 5].map(|()| TcpListener::bind("127.0.0.1:0").expect("a port")));
        let addresses =
            listeners.iter().map(|one| one.local_addr().expect("an address").to_string()).collect();
        Self { listeners, addresses, root: TempDir::new().expect("a directory") }
    }

    pub fn directory(&self, at: usize) -> PathBuf {
        self.root.path().join(at.to_string())
    }

    /// A node that knows no other.
    pub fn unlisted<S: StateMachine>(&self, at: usize) -> ReplicaBuilder<S, Tokio> {
        let listener = self.listeners[at].try_clone().expect("a socket");
        Replica::at(&self.addresses[at], self.directory(at)).listener(listener).timeout(TIMEOUT)
    }

    /// A node of sagas that knows no other.
    pub fn sagas(&self, at: usize) -> Builder<sagas::Sagas<Tokio>> {
        let listener = self.listeners[at].try_clone().expect("a socket");
        Sagas::at(&self.addresses[at], self.directory(at)).listener(listener).timeout(TIMEOUT)
    }

    pub fn builder<S: StateMachine>(&self, at: usize) -> ReplicaBuilder<S, Tokio> {
        self.unlisted(at).cluster(&self.addresses[..3])
    }

    pub async fn three<S: StateMachine>(&self) -> Vec<Replica<S>> {
        self.three_with(|builder| builder).await
    }

    pub async fn three_with<S: StateMachine>(
        &self,
        configure: impl Fn(ReplicaBuilder<S, Tokio>) -> ReplicaBuilder<S, Tokio>,
    ) -> Vec<Replica<S>> {
        let is_new = !self.directory(0).join(quorate_node::IDENTITY_FILE).exists();
        let mut nodes = Vec::new();
        for at in 0..3 {
            let builder = configure(self.builder(at));
            nodes.push(
                if is_new { init_first(at, builder) } else { builder }.start().await.expect("it starts"),
            );
        }
        for node in &nodes {
            within(node.ready()).await.expect("it runs");
        }
        nodes
    }
}

/// Bootstraps the cluster in the directory of node 0.
pub fn init_first<N: ReplicaKind>(at: usize, builder: Builder<N>) -> Builder<N> {
    if at == 0 { builder.init().expect("it is empty") } else { builder }
}

/// Starts a node, and waits until it is ready.
pub async fn ready<S: StateMachine>(builder: ReplicaBuilder<S, Tokio>) -> Replica<S> {
    let replica = builder.start().await.expect("it starts");
    within(replica.ready()).await.expect("it runs");
    replica
}

/// Stops a node as in a crash, and waits until its files are closed.
pub async fn kill<S: StateMachine>(replica: Replica<S>) {
    let (node, handle) = (replica.node().clone(), (*replica).clone());
    drop(replica);
    within(node.stopped()).await;
    assert_eq!(within(handle.closed()).await.kind(), ErrorKind::Stopped);
}

pub async fn status_where<S: StateMachine>(replica: &Replica<S>, holds: impl Fn(&Status) -> bool) -> Status {
    let mut statuses = replica.statuses();
    loop {
        let status = within(statuses.next()).await.expect("it runs");
        if holds(&status) {
            return status;
        }
    }
}

/// The position of the leader.
pub async fn leader<S: StateMachine>(hosts: &Hosts, replica: &Replica<S>) -> usize {
    let leader = status_where(replica, |status| status.leader.is_some()).await.leader;
    hosts.addresses.iter().position(|address| Some(address) == leader.as_ref()).expect("it is listed")
}
