//! A cluster of replicas in one process, for tests.

use std::collections::BTreeSet;
use std::fmt;
use std::net::TcpListener;
use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::select_ok;
use quorate::cluster::{NodeState, address_id};
use quorate_node::StorageError;
use tempfile::TempDir;
use tokio::time::{sleep, timeout};

use crate::cluster::{free_port, listen_error};
use crate::{Client, Error, Replica, ReplicaBuilder, StateMachine, Tokio};

/// The members that a cluster can have.
const MAX_NODES: usize = 15;
/// The time within which a new cluster has to form, also on a busy host.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// The time between two looks at the statuses.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The attempts to delete the directories.
const MAX_DELETIONS: usize = 100;

type Configure<S> = dyn Fn(usize, ReplicaBuilder<S, Tokio>) -> ReplicaBuilder<S, Tokio> + Send + Sync;

/// A cluster of [`Replica`]s in one process, for tests. The nodes have free ports on loopback and temporary
/// directories, and serve clients. [The guide](crate::guide::replicas#tests) has an example.
///
/// Nodes are numbered from 0, and each method panics for a number that no node has. Dropping the cluster
/// stops all nodes, and deletes their data.
#[must_use = "dropping the cluster stops its nodes"]
pub struct TestReplicas<S: StateMachine> {
    /// `None` for a node that the test has stopped.
    nodes: Vec<Option<Replica<S>>>,
    /// Bound as long as the cluster exists, so that no other test gets the port of a stopped node.
    listeners: Vec<TcpListener>,
    addresses: Vec<String>,
    /// The nodes on one side of the partition.
    separated: BTreeSet<usize>,
    configure: Box<Configure<S>>,
    root: TempDir,
}

impl<S: StateMachine> TestReplicas<S> {
    /// Bootstraps a cluster of `count` nodes, and waits until all of them have joined and are ready.
    ///
    /// # Errors
    /// A node does not start.
    ///
    /// # Panics
    /// `count` is not between 1 and 15, or the cluster has not formed within a minute.
    pub async fn start(count: usize) -> Result<Self, Error> {
        Self::start_with(count, |_, node| node).await
    }

    /// Like [`start`](Self::start), but `configure` changes the settings of each node at each of its starts,
    /// as in `|_number, node| node.serve_query::<Show>()`. Leave the addresses and the listener as they are.
    ///
    /// # Errors
    /// A node does not start.
    ///
    /// # Panics
    /// `count` is not between 1 and 15, or the cluster has not formed within a minute.
    pub async fn start_with<F>(count: usize, configure: F) -> Result<Self, Error>
    where
        F: Fn(usize, ReplicaBuilder<S, Tokio>) -> ReplicaBuilder<S, Tokio> + Send + Sync + 'static,
    {
        assert!((1..=MAX_NODES).contains(&count), "a cluster has 1 to {MAX_NODES} nodes, and not {count}");
        let (listeners, addresses) = (0..count).map(|_| free_port()).collect::<Result<_, _>>()?;
        let mut cluster = Self {
            nodes: vec![None; count],
            listeners,
            addresses,
            separated: BTreeSet::new(),
            configure: Box::new(configure),
            root: TempDir::with_prefix("quorate-").map_err(StorageError::new)?,
        };

        cluster.nodes[0] = Some(cluster.settings(0)?.init()?.start().await?);
        for number in 1..count {
            cluster.restart(number).await?;
        }

        match timeout(START_TIMEOUT, cluster.formed()).await {
            Ok(formed) => formed.map(|()| cluster),
            Err(_) => {
                let statuses = Vec::from_iter(cluster.nodes().map(|node| node.status()));
                panic!("the cluster has not formed: check the settings of its nodes; {statuses:#?}")
            }
        }
    }

    /// A running node. A restarted node is a new `Replica`, and clones of the former one stay stopped.
    ///
    /// # Panics
    /// The test has stopped the node.
    pub fn node(&self, number: usize) -> &Replica<S> {
        self.nodes[number].as_ref().unwrap_or_else(|| panic!("node {number} is stopped: restart it first"))
    }

    /// The nodes that the test has not stopped.
    pub fn nodes(&self) -> impl Iterator<Item = &Replica<S>> {
        self.nodes.iter().flatten()
    }

    /// The addresses of all nodes, for [`Client::of`]. A node keeps its address when it restarts.
    #[must_use]
    pub fn addresses(&self) -> &[String] {
        &self.addresses
    }

    /// The data directory of a node. Delete it while the node is stopped, to test the loss of a disk.
    #[must_use]
    pub fn directory(&self, number: usize) -> PathBuf {
        self.check(number);
        self.root.path().join(number.to_string())
    }

    /// Connects a client with the default settings. It reaches both sides of a partition.
    ///
    /// # Errors
    /// No node has served the client within its timeout.
    pub async fn client(&self) -> Result<Client<S>, Error> {
        Client::of(&self.addresses).connect().await
    }

    /// Waits until a majority confirms a leader, and returns its number. A former leader that is stopped or
    /// cut off does not count.
    ///
    /// # Errors
    /// No node has reached a majority within its timeout.
    ///
    /// # Panics
    /// The test has stopped all nodes.
    pub async fn leader(&self) -> Result<usize, Error> {
        assert!(self.nodes().next().is_some(), "all nodes are stopped: restart a majority first");
        let asked = self.nodes().map(|node| Box::pin(self.leader_of(node)));
        select_ok(asked).await.map(|(leader, _)| leader)
    }

    /// Stops a node as in a crash, even if it has clones, and waits until its files are closed.
    pub async fn kill(&mut self, number: usize) {
        if let Some(replica) = self.nodes[number].take() {
            replica.node().kill();
            replica.node().stopped().await;
        }
    }

    /// [Shuts a node down](Replica::shutdown), unless the test has stopped it already.
    ///
    /// # Errors
    /// The node had stopped by itself, or its disk or its application hangs.
    pub async fn shutdown(&mut self, number: usize) -> Result<(), Error> {
        let Some(replica) = self.nodes[number].take() else { return Ok(()) };
        replica.shutdown().await
    }

    /// Starts a node again from its directory, and kills it first if it runs. This does not wait until the
    /// node is [ready](crate::ReplicaHandle::ready), because no majority may run.
    ///
    /// # Errors
    /// The node does not start.
    pub async fn restart(&mut self, number: usize) -> Result<(), Error> {
        self.kill(number).await;
        self.nodes[number] = Some(self.settings(number)?.start().await?);
        self.set_cuts();
        Ok(())
    }

    /// Drops all messages between these nodes and the others, also after a restart. This replaces any earlier
    /// partition.
    pub fn partition(&mut self, numbers: impl IntoIterator<Item = usize>) {
        self.separated = numbers.into_iter().inspect(|number| self.check(*number)).collect();
        self.set_cuts();
    }

    /// Ends the partition.
    pub fn heal(&mut self) {
        self.partition([]);
    }

    fn settings(&self, number: usize) -> Result<ReplicaBuilder<S, Tokio>, Error> {
        let listener = self.listeners[number].try_clone().map_err(listen_error)?;
        let node = Replica::at(&self.addresses[number], self.directory(number));
        Ok((self.configure)(number, node.cluster(&self.addresses).listener(listener).serve_clients()))
    }

    /// A node is ready before all others vote. A test that stopped it then could stop the whole cluster.
    async fn formed(&self) -> Result<(), Error> {
        for node in self.nodes() {
            // Bounded by `START_TIMEOUT`.
            loop {
                node.ready().await?;
                let members = node.status().members;
                if members.iter().filter(|member| member.state == NodeState::Active).count()
                    == self.nodes.len()
                {
                    break;
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// The leader that `node` follows after a linearizable read.
    async fn leader_of(&self, node: &Replica<S>) -> Result<usize, Error> {
        // Repeats only if the node has lost its leader just after the read.
        loop {
            node.index().await?;
            let leader = node.status().leader;
            if let Some(number) = self.addresses.iter().position(|address| Some(address) == leader.as_ref()) {
                return Ok(number);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Names each peer by its address, which it keeps when it rejoins under a new ID.
    fn set_cuts(&self) {
        for (number, replica) in self.nodes.iter().enumerate() {
            let Some(replica) = replica else { continue };
            for (peer, address) in self.addresses.iter().enumerate() {
                let is_cut = self.separated.contains(&number) != self.separated.contains(&peer);
                replica.node().set_cut(address_id(address), is_cut);
            }
        }
    }

    fn check(&self, number: usize) {
        let count = self.nodes.len();
        assert!(number < count, "there is no node {number}: the nodes are numbered from 0 to {}", count - 1);
    }
}

impl<S: StateMachine> Drop for TestReplicas<S> {
    fn drop(&mut self) {
        // A clone would keep its node running without a directory.
        for replica in self.nodes() {
            replica.node().kill();
        }

        // The nodes stop only later, and a file that one of them still creates makes the deletion fail.
        for _ in 0..MAX_DELETIONS {
            if std::fs::remove_dir_all(&self.root).is_ok() {
                break;
            }
        }
    }
}

impl<S: StateMachine> fmt::Debug for TestReplicas<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TestReplicas({:?}, {} running)", self.addresses, self.nodes().count())
    }
}
