//! The accepted connections that are in their handshake.
//!
//! Nothing proves yet that such a connection comes from a peer, so none is turned away. If all places are
//! taken, the oldest one in the more suspect half makes room. It first has a short time to finish, while the
//! system queues the newer ones in their order. So strangers that connect again at once do not push a peer
//! out.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

use quorate::Instant;

use super::ConnectionId;

/// Connections that a listener should let the system queue. With the default limits they all have their turn
/// before their peers give up.
pub(crate) const BACKLOG: i32 = 2048;
/// A peer begins with at least this many bytes at once, with and without TLS.
const OPENING_BYTES: usize = 128;
/// The time for which a handshake keeps its place in any case.
const MIN_AGE: Duration = Duration::from_millis(100);
/// Hosts of peers that a node remembers.
const MAX_PEER_HOSTS: usize = 128;
/// Handshakes that the nodes of one host have at a time.
const USUAL_PER_HOST: usize = 4;

/// How likely it is that a host has no peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Suspicion {
    /// This node has reached a peer there.
    Known,
    Unknown,
    /// It has more handshakes than peers need.
    Crowded,
}

#[derive(Debug, Default)]
pub(super) struct Handshakes {
    /// Oldest first. There are [`Limits::handshakes`](crate::Limits::handshakes) at most.
    current: Vec<Handshake>,
    /// The hosts at which this node has reached a peer, the latest one first.
    peer_hosts: VecDeque<IpAddr>,
}

#[derive(Debug)]
struct Handshake {
    id: ConnectionId,
    host: IpAddr,
    began_at: Instant,
    received_bytes: usize,
}

impl Handshakes {
    pub(super) fn add(&mut self, id: ConnectionId, host: IpAddr, now: Instant) {
        self.current.push(Handshake { id, host: host.to_canonical(), began_at: now, received_bytes: 0 });
    }

    pub(super) fn on_received(&mut self, id: ConnectionId, bytes: usize) {
        if let Some(one) = self.current.iter_mut().find(|one| one.id == id) {
            one.received_bytes = one.received_bytes.saturating_add(bytes);
        }
    }

    pub(super) fn remove(&mut self, id: ConnectionId) {
        self.current.retain(|one| one.id != id);
    }

    pub(super) fn on_peer_reached(&mut self, host: IpAddr) {
        self.peer_hosts.retain(|other| *other != host.to_canonical());
        self.peer_hosts.truncate(MAX_PEER_HOSTS - 1);
        self.peer_hosts.push_front(host.to_canonical());
    }

    /// If all places are taken: the oldest handshake in the more suspect half, and the time from which it
    /// makes room. A smaller part than a half would free its places too slowly.
    pub(super) fn next_to_leave(&self, places: usize) -> Option<(ConnectionId, Instant)> {
        if self.current.len() < places.max(1) {
            return None;
        }
        let mut counts = BTreeMap::<IpAddr, usize>::new();
        self.current.iter().for_each(|one| *counts.entry(one.host).or_default() += 1);
        let of_host = |host: IpAddr| match counts[&host] {
            count if count > USUAL_PER_HOST => Suspicion::Crowded,
            _ if self.peer_hosts.contains(&host) => Suspicion::Known,
            _ => Suspicion::Unknown,
        };
        let suspicion = |one: &Handshake| (one.received_bytes < OPENING_BYTES, of_host(one.host));
        let mut sorted = Vec::from_iter(self.current.iter().map(suspicion));
        sorted.sort_unstable();
        // Rule handshake.suspect: Strangers displace each other, and not a slow peer.
        let oldest = self.current.iter().find(|one| suspicion(one) >= sorted[sorted.len() / 2])?;
        // Rule handshake.time: Connections that follow each other quickly do not displace a handshake.
        Some((oldest.id, oldest.began_at.after(MIN_AGE)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::Limits;

    const PEER: u8 = 1;

    fn host(last: u8) -> IpAddr {
        [10, 0, 0, last].into()
    }

    /// Lets strangers connect as fast as they get places, for 4 s after a peer has. Returns the number of
    /// their connections, and the time after which the peer was displaced.
    fn flood(is_known: bool, stranger: fn(usize) -> u8, bytes: usize) -> (usize, Option<Duration>) {
        let (mut handshakes, limits, start) = (Handshakes::default(), Limits::default(), Instant::default());
        if is_known {
            handshakes.on_peer_reached(host(PEER));
        }
        let peer = ConnectionId(u64::MAX);
        handshakes.add(peer, host(PEER), start);
        handshakes.on_received(peer, OPENING_BYTES);
        let (mut now, mut count, mut displaced_at) = (start, 0, None);
        while now < start.after(limits.handshake_timeout) && count < 100_000 {
            if let Some((displaced, at)) = handshakes.next_to_leave(limits.handshakes) {
                now = now.max(at);
                handshakes.remove(displaced);
                displaced_at = displaced_at.or((displaced == peer).then(|| now.since(start)));
            }
            handshakes.add(ConnectionId(count as u64), host(stranger(count)), now);
            handshakes.on_received(ConnectionId(count as u64), bytes);
            count += 1;
            assert!(handshakes.current.len() <= limits.handshakes);
        }
        (count, displaced_at)
    }

    #[test]
    fn strangers_on_other_hosts_never_displace_a_peer() {
        let [one, many]: [fn(usize) -> u8; 2] = [|_| 9, |count| 2 + (count % 250) as u8];
        for (is_known, stranger) in [(false, one), (true, one), (true, many)] {
            let (count, displaced_at) = flood(is_known, stranger, OPENING_BYTES);
            assert!(count > BACKLOG as usize && displaced_at.is_none(), "{count}, {displaced_at:?}");
        }
    }

    #[test]
    fn silent_or_dripping_strangers_never_displace_a_peer() {
        assert_eq!([flood(true, |_| PEER, 0).1, flood(false, |count| count as u8, 1).1], [None; 2]);
    }

    #[test]
    fn strangers_that_look_like_a_peer_leave_it_some_time() {
        let (count, displaced_at) = flood(true, |_| PEER, OPENING_BYTES);
        assert!(count > BACKLOG as usize && displaced_at == Some(MIN_AGE), "{count}, {displaced_at:?}");
    }
}
