//! A cluster in one process, for tests.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::net::TcpListener;
use std::time::Duration;

use quorate::{ClusterId, NodeId};
use quorate_node::{Limits, MemoryDisk, StartError, StopReason};

use crate::node::{Driven, Handle, Node};

/// A cluster in one process, for tests. Nodes use TCP connections and disks in memory.
///
/// Tests can kill and restart nodes, and cut connections. Node IDs start at 1. All nodes stop when the
/// cluster is dropped. For replicas, use [`TestReplicas`](crate::TestReplicas).
///
/// ```
/// use quorate::lock_service::{Command, LockTable, Reply, Ttl};
/// use quorate::replicated::{Outcome, Request, Settings};
/// use quorate::{NodeId, Replicated, space::Heap};
/// use quorate_tokio::node::TestCluster;
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let mut cluster = TestCluster::<Replicated<LockTable, Heap>>::start(3, Settings::new).await?;
/// let ttl = Ttl::new(std::time::Duration::from_secs(10)).ok_or("too long")?;
/// let open = Request::Command(Command::Open { client: 7, ttl });
/// let outcome = cluster.handle(NodeId::new(2)).request(open).await?;
/// assert!(matches!(outcome, Outcome::Applied { reply: Reply::Opened { .. }, .. }));
/// cluster.kill(NodeId::new(1)).await;
/// # Ok(())
/// # }
/// ```
pub struct TestCluster<M: Driven> {
    nodes: BTreeMap<NodeId, TestNode<M>>,
    /// Messages from the first node to the second are dropped.
    cuts: BTreeSet<(NodeId, NodeId)>,
}

struct TestNode<M: Driven> {
    settings: M::Settings,
    disk: MemoryDisk,
    /// Bound as long as the cluster exists, so that a restarted node keeps its address.
    listener: TcpListener,
    address: String,
    node: Option<Node<M>>,
}

impl<M: Driven> TestCluster<M> {
    /// Starts `count` nodes. `settings` returns the settings of a node, given its ID and all IDs.
    ///
    /// # Errors
    /// A node does not start.
    pub async fn start(
        count: u64,
        mut settings: impl FnMut(NodeId, &[NodeId]) -> M::Settings,
    ) -> Result<Self, StartError> {
        let ids: Vec<_> = (1..=count).map(NodeId::new).collect();
        let mut nodes = BTreeMap::new();
        for id in &ids {
            let (listener, address) = free_port()?;
            let settings = settings(*id, &ids);
            let disk = MemoryDisk::default();
            nodes.insert(*id, TestNode { settings, disk, listener, address, node: None });
        }

        let mut cluster = Self { nodes, cuts: BTreeSet::new() };
        for id in ids {
            cluster.restart(id).await?;
        }
        Ok(cluster)
    }

    /// IDs of all nodes, including stopped ones.
    pub fn ids(&self) -> impl Iterator<Item = NodeId> + use<'_, M> {
        self.nodes.keys().copied()
    }

    /// Handles of all running nodes.
    pub fn handles(&self) -> impl Iterator<Item = &Handle<M>> {
        self.nodes.values().filter_map(|member| member.node.as_ref().map(Node::handle))
    }

    /// Handle of a node. A restarted node has a new handle.
    ///
    /// # Panics
    /// The node does not run.
    #[must_use]
    pub fn handle(&self, id: NodeId) -> &Handle<M> {
        self.running(id).unwrap_or_else(|| panic!("node {id} does not run"))
    }

    /// Disk of a node, which can be paused or set to fail.
    ///
    /// # Panics
    /// The node does not exist.
    #[must_use]
    pub fn disk(&self, id: NodeId) -> &MemoryDisk {
        &self.nodes.get(&id).unwrap_or_else(|| panic!("node {id} does not exist")).disk
    }

    /// Stops a node as in a crash. Returns `None` if it does not run.
    pub async fn kill(&mut self, id: NodeId) -> Option<StopReason> {
        let node = self.nodes.get_mut(&id)?.node.take()?;
        Some(node.kill().await)
    }

    /// Shuts a node down. Returns `None` if it does not run.
    pub async fn shutdown(&mut self, id: NodeId) -> Option<StopReason> {
        let node = self.nodes.get_mut(&id)?.node.take()?;
        Some(node.shutdown().await)
    }

    /// Restores a node from its disk, and starts the node. A node that is still running is killed first.
    ///
    /// # Errors
    /// The node does not start.
    ///
    /// # Panics
    /// The node does not exist.
    pub async fn restart(&mut self, id: NodeId) -> Result<(), StartError> {
        self.kill(id).await;
        let addresses: Vec<_> = self.nodes.iter().map(|(id, member)| (*id, member.address.clone())).collect();
        let Some(member) = self.nodes.get_mut(&id) else { panic!("node {id} does not exist") };
        let node = Node::builder(ClusterId::new(1), id, member.settings.clone())
            .peers(addresses)
            .listener(member.listener.try_clone().map_err(listen_error)?)
            .limits(Limits { max_backoff: Duration::from_millis(200), ..Limits::default() })
            .start(member.disk.open())
            .await?;

        for (_, to) in self.cuts.iter().filter(|(from, _)| *from == id) {
            node.handle().set_cut(*to, true);
        }
        member.node = Some(node);
        Ok(())
    }

    /// Drops all messages between two nodes until [`heal`](Self::heal).
    pub fn cut(&mut self, a: NodeId, b: NodeId) {
        self.set_cut(a, b, true);
    }

    /// Drops all messages between a node and all others.
    pub fn isolate(&mut self, id: NodeId) {
        let others: Vec<_> = self.ids().filter(|other| *other != id).collect();
        for other in others {
            self.cut(id, other);
        }
    }

    /// Stops dropping the messages between two nodes.
    pub fn heal(&mut self, a: NodeId, b: NodeId) {
        self.set_cut(a, b, false);
    }

    /// Stops dropping messages.
    pub fn heal_all(&mut self) {
        for (a, b) in self.cuts.clone() {
            self.heal(a, b);
        }
    }

    /// Cuts or restores both directions between two nodes. The cut is remembered, so that it also applies
    /// after a restart.
    fn set_cut(&mut self, a: NodeId, b: NodeId, is_cut: bool) {
        for (from, to) in [(a, b), (b, a)] {
            if is_cut {
                self.cuts.insert((from, to));
            } else {
                self.cuts.remove(&(from, to));
            }
            if let Some(node) = self.running(from) {
                node.set_cut(to, is_cut);
            }
        }
    }

    fn running(&self, id: NodeId) -> Option<&Handle<M>> {
        self.nodes.get(&id)?.node.as_ref().map(Node::handle)
    }
}

impl<M: Driven> fmt::Debug for TestCluster<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let running: Vec<_> = self.handles().map(Handle::id).collect();
        write!(f, "TestCluster({} nodes, {running:?} running)", self.nodes.len())
    }
}

/// Binds a free port on loopback. Returns the listener and its address.
pub(crate) fn free_port() -> Result<(TcpListener, String), StartError> {
    let listener = TcpListener::bind("127.0.0.1:0").map_err(listen_error)?;
    let address = listener.local_addr().map_err(listen_error)?.to_string();
    Ok((listener, address))
}

pub(crate) fn listen_error(source: io::Error) -> StartError {
    StartError::Listen { address: "127.0.0.1:0".into(), source }
}
