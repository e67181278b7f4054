//! A cluster on threads.

use std::net::TcpListener;
use std::time::Duration;

use quorate::NodeId;
use quorate_threads::MemoryDisk;
use quorate_threads::node::{Driven, Handle, Limits, Node};

use super::{CLUSTER, bind, run_with_timeout};

/// Nodes in this process, on disks in memory.
pub struct TestCluster<M: Driven> {
    nodes: Vec<TestNode<M>>,
}

struct TestNode<M: Driven> {
    id: NodeId,
    settings: M::Settings,
    disk: MemoryDisk,
    /// Bound as long as the cluster exists, so that a restarted node keeps its address.
    listener: TcpListener,
    address: String,
    node: Option<Node<M>>,
}

impl<M: Driven> TestCluster<M> {
    pub fn start(count: u64, settings: fn(NodeId, &[NodeId]) -> M::Settings) -> Self {
        let ids: Vec<_> = (1..=count).map(NodeId::new).collect();
        let nodes = ids.iter().map(|id| {
            let (listener, address) = bind();
            let (settings, disk) = (settings(*id, &ids), MemoryDisk::default());
            TestNode { id: *id, settings, disk, listener, address, node: None }
        });
        let mut cluster = Self { nodes: nodes.collect() };
        ids.into_iter().for_each(|id| cluster.restart(id));
        cluster
    }

    pub fn restart(&mut self, id: NodeId) {
        self.kill(id);
        let addresses: Vec<_> = self.nodes.iter().map(|node| (node.id, node.address.clone())).collect();
        let limits = Limits { max_backoff: Duration::from_millis(200), ..Limits::default() };
        let node = self.node_mut(id);
        let builder = Node::builder(CLUSTER, id, node.settings.clone()).limits(limits);
        let builder = builder.peers(addresses).listener(node.listener.try_clone().expect("a descriptor"));
        node.node = Some(builder.start(node.disk.open()).expect("the node starts"));
    }

    pub fn kill(&mut self, id: NodeId) {
        if let Some(node) = self.node_mut(id).node.take() {
            run_with_timeout("kill", || node.kill());
        }
    }

    pub fn handle(&self, id: NodeId) -> Handle<M> {
        self.nodes[id.get() as usize - 1].node.as_ref().expect("the node runs").handle().clone()
    }

    /// The handles of the running nodes.
    pub fn handles(&self) -> Vec<Handle<M>> {
        self.nodes.iter().filter_map(|node| node.node.as_ref().map(|node| node.handle().clone())).collect()
    }

    /// Drops all messages between two nodes, or stops dropping them.
    pub fn set_cut(&mut self, a: NodeId, b: NodeId, cut: bool) {
        self.handle(a).set_cut(b, cut);
        self.handle(b).set_cut(a, cut);
    }

    fn node_mut(&mut self, id: NodeId) -> &mut TestNode<M> {
        &mut self.nodes[id.get() as usize - 1]
    }
}
