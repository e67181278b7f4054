//! The current connections from each peer.

use std::collections::BTreeMap;

use quorate::NodeId;

use crate::lane::Lane;
use crate::sync::{Arc, Mutex, lock};

/// The newest connection from each peer in each lane. A peer that dials again has lost its older connection.
#[derive(Debug)]
pub struct Connections<C>(Mutex<BTreeMap<(NodeId, Lane), Arc<C>>>);

impl<C> Default for Connections<C> {
    fn default() -> Self {
        Self(Mutex::new(BTreeMap::new()))
    }
}

impl<C> Connections<C> {
    /// Replaces the connection from a peer. Returns the previous one, which the caller must close.
    #[must_use = "the previous connection must be closed"]
    pub fn replace(&self, from: NodeId, lane: Lane, connection: Arc<C>) -> Option<Arc<C>> {
        lock(&self.0).insert((from, lane), connection)
    }

    /// The current connection from a peer.
    pub fn get(&self, from: NodeId, lane: Lane) -> Option<Arc<C>> {
        lock(&self.0).get(&(from, lane)).cloned()
    }

    /// Removes the connections from nodes that are no peers any more. The caller must close them.
    #[must_use = "the connections must be closed"]
    pub fn take_others(&self, is_peer: impl Fn(NodeId) -> bool) -> Vec<Arc<C>> {
        let mut current = lock(&self.0);
        let (peers, others): (BTreeMap<_, _>, BTreeMap<_, _>) =
            std::mem::take(&mut *current).into_iter().partition(|((from, _), _)| is_peer(*from));
        *current = peers;
        others.into_values().collect()
    }

    /// Removes a connection that has ended, unless it was replaced.
    pub fn remove(&self, from: NodeId, lane: Lane, connection: &Arc<C>) {
        let mut current = lock(&self.0);
        if current.get(&(from, lane)).is_some_and(|newest| Arc::ptr_eq(newest, connection)) {
            current.remove(&(from, lane));
        }
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn removing_a_replaced_connection_keeps_the_newer() {
        let (connections, peer) = (Connections::default(), NodeId::new(2));
        let (old, new) = (Arc::new(1), Arc::new(2));
        assert_eq!(connections.replace(peer, Lane::Data, Arc::clone(&old)), None);
        assert_eq!(connections.replace(peer, Lane::Data, Arc::clone(&new)), Some(Arc::clone(&old)));
        connections.remove(peer, Lane::Data, &old);
        assert_eq!(connections.replace(peer, Lane::Data, old), Some(new));
    }
}
