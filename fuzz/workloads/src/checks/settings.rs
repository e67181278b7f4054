//! Settings that a machine has to refuse at a restart.

use quorate::{DurableMachine, NodeId};

pub(crate) type SettingsOf<M> = <M as DurableMachine>::Settings;

/// The mistakes in the settings of a bare machine: a longer list, a shorter one, and the ID of a peer.
pub(crate) fn wrong_lists(id: NodeId, nodes: &[NodeId]) -> Vec<(NodeId, Vec<NodeId>)> {
    let mut mistakes = vec![(id, [nodes, &[NodeId::new(99)]].concat())];
    if let Some(&peer) = nodes.iter().find(|node| **node != id) {
        mistakes.push((id, nodes.iter().copied().filter(|node| *node != peer).collect()));
        mistakes.push((peer, nodes.into()));
    }
    mistakes
}
