//! Settings of the protocols whose nodes never change.

use crate::machine::quorum::NodeSet;
use crate::space::List;
use crate::{NodeId, RestoreError, Space, StoreOwner};
use core::time::Duration;

/// A fixed set of nodes, seen from one of them.
#[derive(Clone, Debug)]
pub struct ClusterConfig<S: Space> {
    /// ID of this node.
    pub id: NodeId,
    /// All nodes, this one included. Records and messages refer to their positions, so they are sorted.
    pub nodes: S::NodeIds,
    /// Time in which a healthy peer answers, its sync included.
    pub timeout: Duration,
}

impl<S: Space> ClusterConfig<S> {
    /// Settings of the node `id`. `nodes` may have any order.
    pub fn new(id: NodeId, nodes: &[NodeId], timeout: Duration) -> Self {
        // Too many nodes leave the list empty, which `check` rejects.
        let fitting = if nodes.len() <= S::PEERS { nodes } else { &[] };

        // An insertion sort takes the least flash.
        let mut nodes = S::NodeIds::default();
        for &node in fitting {
            let position = nodes.iter().filter(|&&other| other < node).count();
            let _ = nodes.insert(position, node);
        }
        Self { id, nodes, timeout }
    }

    pub(crate) fn owner(&self) -> StoreOwner {
        StoreOwner::new(self.id, &self.nodes)
    }

    /// Checks that the list contains this node and no duplicates, that it fits a `NodeSet`, and that the
    /// timeout is not zero.
    pub(crate) fn check(&self) -> Result<(), RestoreError> {
        let reason = if self.index_of(self.id).is_none() {
            "the list of nodes lacks this one, or is longer than the capacity"
        } else if self.nodes.len() > NodeSet::MAX_NODES {
            "there are too many nodes"
        } else if !self.nodes.is_sorted_by(|left, right| left < right) {
            "a node is listed twice, or out of order"
        } else if self.timeout.is_zero() {
            "the timeout is zero"
        } else {
            return Ok(());
        };
        Err(RestoreError::InvalidSettings(reason))
    }

    pub(crate) fn index_of(&self, node: NodeId) -> Option<usize> {
        self.nodes.iter().position(|&listed| listed == node)
    }

    /// The index of this node, if the settings are valid.
    pub(crate) fn own_index(&self) -> usize {
        self.index_of(self.id).unwrap_or_default()
    }

    /// The index of another node. `None` for this node, and for a node that is not listed.
    pub(crate) fn peer_index(&self, node: NodeId) -> Option<usize> {
        self.index_of(node).filter(|_| node != self.id)
    }

    /// The node with an index that this module returned.
    pub(crate) fn node(&self, index: usize) -> NodeId {
        let Some(&node) = self.nodes.get(index) else { unreachable!("the node is in the list") };
        node
    }

    /// All other nodes for which `is_member` returns true.
    pub(crate) fn peers(&self, is_member: impl Fn(NodeId) -> bool) -> NodeSet {
        let mut peers = NodeSet::EMPTY;
        for (index, &node) in self.nodes.iter().enumerate() {
            if node != self.id && is_member(node) {
                peers.insert(index);
            }
        }
        peers
    }
}
