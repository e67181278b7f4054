//! The current connections from each peer.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use quorate::NodeId;

use crate::handshake::Caller;
use crate::sync::{Arc, Mutex, lock};

/// Two lanes, under two names, from each of the 128 peers that a machine can know.
const MAX_CONNECTIONS: usize = 512;

/// The newest connection of each [`Caller`], with the host that it comes from. A peer that dials again has
/// lost its older connection.
#[derive(Debug)]
pub struct Connections<C>(Mutex<BTreeMap<Caller, (IpAddr, Arc<C>)>>);

impl<C> Default for Connections<C> {
    fn default() -> Self {
        Self(Mutex::new(BTreeMap::new()))
    }
}

impl<C> Connections<C> {
    /// Adds a connection. Returns one that has to be closed: the previous one of its caller, or else, if
    /// there are too many, one from a route that is no peer of the machine, or else the new one itself.
    #[must_use = "the returned connection must be closed"]
    pub fn add(
        &self,
        caller: &Caller,
        host: IpAddr,
        connection: Arc<C>,
        is_peer: impl Fn(NodeId) -> bool,
    ) -> Option<Arc<C>> {
        let mut current = lock(&self.0);
        let mut displaced = None;
        if current.len() >= MAX_CONNECTIONS && !current.contains_key(caller) {
            // Nothing else ends the connection of a stranger that stays silent.
            let Some(stranger) = current.keys().find(|other| !is_peer(other.route)).cloned() else {
                return Some(connection);
            };
            displaced = current.remove(&stranger);
        }
        current.insert(caller.clone(), (host, connection)).or(displaced).map(|(_, closed)| closed)
    }

    /// Removes a connection that has ended, unless it was replaced.
    pub fn remove(&self, caller: &Caller, connection: &Arc<C>) {
        let mut current = lock(&self.0);
        if current.get(caller).is_some_and(|(_, newest)| Arc::ptr_eq(newest, connection)) {
            current.remove(caller);
        }
    }

    /// All connections from a peer.
    pub fn of(&self, peer: NodeId) -> Vec<Arc<C>> {
        let current = lock(&self.0);
        let theirs = current.iter().filter(|(caller, _)| caller.route == peer);
        theirs.map(|(_, (_, connection))| Arc::clone(connection)).collect()
    }

    /// The address of a peer according to a connection from it. When a node comes back in another container,
    /// its name leads to the previous address until the entry in the DNS expires.
    pub fn address_of(&self, peer: NodeId) -> Option<SocketAddr> {
        let current = lock(&self.0);
        let (caller, (host, _)) = current.iter().find(|(caller, _)| caller.route == peer)?;
        Some(SocketAddr::new(*host, caller.address.rsplit_once(':')?.1.parse().ok()?))
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;
    use crate::Lane;

    const HOST: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    fn caller(route: u64) -> Caller {
        Caller { route: NodeId::new(route), lane: Lane::Data, dialled: NodeId::new(1), address: "a:1".into() }
    }

    #[test]
    fn removing_a_replaced_connection_keeps_the_newer() {
        let (connections, old, new) = (Connections::default(), Arc::new(1), Arc::new(2));
        assert_eq!(connections.add(&caller(2), HOST, Arc::clone(&old), |_| true), None);
        assert_eq!(connections.add(&caller(2), HOST, Arc::clone(&new), |_| true), Some(Arc::clone(&old)));
        connections.remove(&caller(2), &old);
        assert_eq!(connections.of(NodeId::new(2)), [new]);
    }

    #[test]
    fn only_strangers_make_room_beyond_the_limit() {
        let (connections, is_peer) = (Connections::default(), |route| route != NodeId::new(7));
        let add =
            |route| connections.add(&caller(route), HOST, Arc::new(route), is_peer).map(|closed| *closed);
        assert!((0..MAX_CONNECTIONS as u64).all(|route| add(route).is_none()));
        assert_eq!([add(2), add(1000), add(1001)], [2, 7, 1001].map(Some));
        assert_eq!(connections.of(NodeId::new(1000)).len(), 1);
    }
}
