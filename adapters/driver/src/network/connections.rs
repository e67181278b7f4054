//! The current connections from each peer.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use quorate::NodeId;

use crate::handshake::Caller;
use crate::sync::{Arc, Mutex, lock};

/// Two lanes from each of the 128 peers that a machine can know, and as many for aliases and strangers.
const MAX_CONNECTIONS: usize = 512;

/// The newest connection of each [`Caller`]. A peer that dials again has lost its older connection.
#[derive(Debug)]
pub struct Connections<C>(Mutex<BTreeMap<Caller, Accepted<C>>>);

#[derive(Debug)]
struct Accepted<C> {
    connection: Arc<C>,
    host: IpAddr,
    /// A later connection has a greater one.
    number: u64,
}

impl<C> Default for Connections<C> {
    fn default() -> Self {
        Self(Mutex::new(BTreeMap::new()))
    }
}

impl<C> Connections<C> {
    /// Adds a connection. Returns one that has to be closed: the previous one of its caller, or else, if
    /// there are too many, the oldest one from a stranger, or else the oldest one to an alias.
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
            // Nothing else ends the connection of a stranger that stays silent. Without TLS, it may also give
            // the address of a peer, and dial ever new aliases.
            let least =
                current.iter().min_by_key(|(of, one)| (is_peer(of.address_id), !of.uses_alias, one.number));
            displaced = least.map(|(of, _)| of.clone()).and_then(|least| current.remove(&least));
        }
        let number = current.values().map(|one| one.number + 1).max().unwrap_or_default();
        let replaced = current.insert(caller.clone(), Accepted { connection, host, number });
        replaced.or(displaced).map(|closed| closed.connection)
    }

    /// Removes a connection that has ended, unless it was replaced.
    pub fn remove(&self, caller: &Caller, connection: &Arc<C>) {
        let mut current = lock(&self.0);
        if current.get(caller).is_some_and(|newest| Arc::ptr_eq(&newest.connection, connection)) {
            current.remove(caller);
        }
    }

    /// All connections from a peer.
    pub fn of(&self, peer: NodeId) -> Vec<Arc<C>> {
        let current = lock(&self.0);
        let theirs = current.iter().filter(|(caller, _)| caller.address_id == peer);
        theirs.map(|(_, one)| Arc::clone(&one.connection)).collect()
    }

    /// The address of a peer according to a connection from it. When a node comes back in another container,
    /// its name leads to the previous address until the entry in the DNS expires.
    pub fn address_of(&self, peer: NodeId) -> Option<SocketAddr> {
        let current = lock(&self.0);
        let (caller, Accepted { host, .. }) = current.iter().find(|(caller, _)| caller.address_id == peer)?;
        Some(SocketAddr::new(*host, caller.address.rsplit_once(':')?.1.parse().ok()?))
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;
    use crate::Lane;

    const HOST: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    fn caller(address_id: u64) -> Caller {
        Caller {
            address_id: NodeId::new(address_id),
            lane: Lane::Data,
            dialled: NodeId::new(1),
            uses_alias: false,
            address: "a:1".into(),
        }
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
    fn oldest_strangers_and_then_aliases_make_room() {
        let (connections, is_peer) = (Connections::default(), |address_id: NodeId| address_id.get() < 10);
        let add =
            |caller: Caller, name| connections.add(&caller, HOST, Arc::new(name), is_peer).map(|name| *name);
        let alias = |number| Caller { dialled: NodeId::new(number), uses_alias: true, ..caller(2) };
        assert_eq!([add(caller(2), 2), add(caller(99), 99), add(caller(50), 50)], [None; 3]);
        assert!((3..MAX_CONNECTIONS as u64).all(|number| add(alias(number), 1000 + number).is_none()));
        assert_eq!([3, 4, 5].map(|address_id| add(caller(address_id), address_id)), [99, 50, 1003].map(Some));
    }
}
