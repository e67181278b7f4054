//! Finds the node that an address stands for.
//!
//! A name may have several IP addresses, or lead to another node for a while. A node may also be dialled
//! under an *alias*, which is not the address that it calls its own: a seed, or a mapped port. One reply
//! cannot tell an alias from a stale name. So a connection to another node than the dialled one carries only
//! greetings, by which the two learn each other's addresses, and does not last. It is refused once the
//! address is known to be that of some node.

use std::net::SocketAddr;
use std::time::Duration;

use quorate::NodeId;
use tracing::{debug, info};

use crate::handshake::{HandshakeError, REPLY_BYTES};
use crate::network::backoff::Backoff;
use crate::network::local_node::LocalNode;
use crate::sync::Arc;

/// The node that has answered a hello.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reached {
    /// A node with another address, which may be the wrong one. Its link stays
    /// [disconnected](crate::Link::set_connected), and so has only greetings.
    Alias,
    /// The node that was dialled.
    Peer,
}

/// The attempts to reach one peer.
#[derive(Debug)]
pub struct Destination {
    local: Arc<LocalNode>,
    address_id: NodeId,
    address: String,
    backoff: Backoff,
    /// The peer itself has answered an attempt.
    has_answered: bool,
    /// A connection from the peer existed when the present attempt began.
    is_calling: bool,
    /// Connections to an alias so far.
    aliases: usize,
}

impl Destination {
    /// The time after which a connection to an alias ends, and between two look-ups of the name of a peer
    /// that is connected.
    pub const RECHECK_INTERVAL: Duration = Duration::from_secs(3);

    /// The peer with this address ID and this address.
    #[must_use]
    pub fn new(local: Arc<LocalNode>, address_id: NodeId, address: &str, seed: u64) -> Self {
        let (address, backoff) = (address.to_owned(), Backoff::new(&local.limits, seed));
        Self { local, address_id, address, backoff, has_answered: false, is_calling: false, aliases: 0 }
    }

    /// Begins an attempt. Returns the addresses to try, until a handshake succeeds. `named` are those of a
    /// new look-up, and `calling` is where the peer [connects from](crate::Connections::address_of).
    pub fn candidates(&mut self, mut named: Vec<SocketAddr>, calling: Option<SocketAddr>) -> Vec<SocketAddr> {
        self.is_calling = calling.is_some();
        // An alias at the first address must not hide the peer at a later one.
        let turn = self.aliases.checked_rem(named.len()).unwrap_or_default();
        named.rotate_left(turn);
        // Otherwise a node could join under an address that nobody can reach.
        let may_bypass = self.local.fixed_peers.is_some() || self.has_answered;
        named.extend(calling.filter(|calling| may_bypass && !named.contains(calling)));
        named
    }

    /// The addresses to try while the peer is connected at `current`, after a new look-up. If one of them
    /// answers, the connection is to a former holder of the name, and has to end.
    #[must_use]
    pub fn successors(current: SocketAddr, named: Vec<SocketAddr>) -> Vec<SocketAddr> {
        if named.contains(&current) { Vec::new() } else { named }
    }

    /// Checks the reply to a hello.
    ///
    /// # Errors
    /// The other end is the wrong node, or has refused this one.
    pub fn check_reply(&self, reply: &[u8; REPLY_BYTES]) -> Result<Reached, HandshakeError> {
        match self.local.check_reply(self.address_id, reply)? {
            found if found == self.address_id => Ok(Reached::Peer),
            found if found == self.local.address_id => Err(HandshakeError::ReachedItself),
            // Rule handshake.destination: An address that a node calls its own is no alias of another one.
            _ if self.has_answered || self.is_calling => Err(HandshakeError::ReachedOther),
            _ => Ok(Reached::Alias),
        }
    }

    /// Handles an attempt that has succeeded at an address.
    pub fn on_connected(&mut self, address: SocketAddr, reached: Reached) {
        self.local.on_peer_reached(address.ip());
        self.backoff.on_connected();
        match reached {
            Reached::Peer => {
                self.has_answered = true;
                info!(peer = self.address, "connected");
            }
            Reached::Alias => {
                self.aliases = self.aliases.wrapping_add(1);
                debug!(peer = self.address, "connected to a node that has another address");
            }
        }
    }

    /// Handles the end of its connections.
    pub fn on_disconnected(&self, reached: Reached, error: &std::io::Error) {
        if reached == Reached::Peer {
            info!(peer = self.address, "disconnected: {error}");
        }
    }

    /// Handles an attempt that has failed.
    pub fn on_error(&mut self, error: &HandshakeError) {
        self.local.on_dial_error(&self.address, error, &mut self.backoff);
    }

    /// The delay before the next attempt.
    pub fn delay(&mut self) -> Duration {
        self.backoff.delay()
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;
    use crate::handshake::{HEAD_BYTES, Head};
    use crate::{Lane, Limits};
    use quorate::cluster::{Config, Members, Start, address_id};

    fn node(address: &str) -> Arc<LocalNode> {
        Arc::new(LocalNode::new(&Members::Managed(Config::new(address, Start::Wait)), Limits::default()))
    }

    /// The result of a handshake with the node that has this address.
    fn reach(destination: &Destination, answering: &str) -> Result<Reached, HandshakeError> {
        let hello = destination.local.hello(destination.address_id, Lane::Data);
        let (head, tail) = hello.split_first_chunk::<HEAD_BYTES>().expect("a hello");
        let (reply, _) = node(answering).answer(Head::decode(head)?, tail.try_into().expect("a hello"), None);
        destination.check_reply(&reply.try_into().expect("a reply"))
    }

    fn host(last: u8) -> SocketAddr {
        ([10, 0, 0, last], 1).into()
    }

    #[test]
    fn address_is_an_alias_only_until_its_node_is_known() {
        for is_calling in [false, true] {
            let mut destination = Destination::new(node("a:1"), address_id("b:1"), "b:1", 1);
            assert!(matches!(reach(&destination, "a:1"), Err(HandshakeError::ReachedItself)));
            assert!(matches!(reach(&destination, "c:1"), Ok(Reached::Alias)));
            if !is_calling {
                destination.on_connected(host(1), Reached::Peer);
            }
            destination.candidates(Vec::new(), is_calling.then_some(host(1)));
            assert!(matches!(reach(&destination, "c:1"), Err(HandshakeError::ReachedOther)));
            assert!(matches!(reach(&destination, "b:1"), Ok(Reached::Peer)));
        }
    }

    #[test]
    fn each_address_of_a_name_has_its_turn() {
        let mut destination = Destination::new(node("a:1"), address_id("b:1"), "b:1", 1);
        let (named, calling) = (|| vec![host(1), host(2)], Some(host(3)));
        assert_eq!(destination.candidates(named(), calling), [1, 2].map(host));
        destination.on_connected(host(1), Reached::Alias);
        assert_eq!(destination.candidates(named(), calling), [2, 1].map(host));
        destination.on_connected(host(2), Reached::Peer);
        assert_eq!(destination.candidates(named(), calling), [2, 1, 3].map(host));
        assert_eq!(Destination::successors(host(2), named()), []);
        assert_eq!(Destination::successors(host(3), named()), named());
    }
}
