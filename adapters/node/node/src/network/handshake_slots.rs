//! The accepted connections that are in their handshake.
//!
//! A new connection is never refused, because it may come from a peer. If all handshake slots are taken, the
//! handshakes are ranked by how suspicious they look, and the new connection displaces the oldest handshake
//! in the more suspicious half. A handshake is displaced only after a minimum time, during which newer
//! connections wait in the listener's queue. So other programs cannot displace a peer by reconnecting
//! quickly.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

use quorate::Instant;

use super::ConnectionId;

/// Length of the listener's queue. With the default limits, all queued connections are accepted before their
/// peers give up.
pub(crate) const BACKLOG: i32 = 2048;
/// The first packet of a peer has at least this many bytes, both with and without TLS.
const OPENING_BYTES: usize = 128;
/// A handshake that is younger than this is not displaced.
const MIN_AGE: Duration = Duration::from_millis(100);
/// Maximum number of hosts that a node remembers as hosts of peers.
const MAX_PEER_HOSTS: usize = 128;
/// Number of concurrent handshakes that the peers on one host need.
const USUAL_PER_HOST: usize = 4;

/// How likely it is that no peer runs on a host, in ascending order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Suspicion {
    /// This node has reached a peer on the host.
    Known,
    Unknown,
    /// The host has more than `USUAL_PER_HOST` handshakes in progress.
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
        if let Some(handshake) = self.current.iter_mut().find(|handshake| handshake.id == id) {
            handshake.received_bytes = handshake.received_bytes.saturating_add(bytes);
        }
    }

    pub(super) fn remove(&mut self, id: ConnectionId) {
        self.current.retain(|handshake| handshake.id != id);
    }

    pub(super) const fn count(&self) -> usize {
        self.current.len()
    }

    /// Remembers that a peer runs on `host`, which makes handshakes from that host less suspicious. If the
    /// list is full, the least recently reached host is forgotten.
    pub(super) fn on_peer_reached(&mut self, host: IpAddr) {
        let host = host.to_canonical();
        self.peer_hosts.retain(|peer_host| *peer_host != host);
        self.peer_hosts.truncate(MAX_PEER_HOSTS - 1);
        self.peer_hosts.push_front(host);
    }

    /// Returns the handshake that the next accepted connection displaces, and the earliest time at which that
    /// handshake may be displaced. Returns `None` while fewer than `slots` handshakes are in progress.
    ///
    /// The handshakes are ranked by suspicion, and the oldest handshake in the more suspicious half is
    /// chosen. With a smaller set of candidates, slots would become free too slowly.
    pub(super) fn next_to_displace(&self, slots: usize) -> Option<(ConnectionId, Instant)> {
        if self.current.len() < slots.max(1) {
            return None;
        }

        let mut count_per_host = BTreeMap::<IpAddr, usize>::new();
        for handshake in &self.current {
            *count_per_host.entry(handshake.host).or_default() += 1;
        }
        let suspicion_of_host = |host: IpAddr| match count_per_host[&host] {
            count if count > USUAL_PER_HOST => Suspicion::Crowded,
            _ if self.peer_hosts.contains(&host) => Suspicion::Known,
            _ => Suspicion::Unknown,
        };
        // Tuples compare by their first field first. So a connection that has sent less than a peer would is
        // the most suspicious, whatever its host is.
        let suspicion = |handshake: &Handshake| {
            let is_silent = handshake.received_bytes < OPENING_BYTES;
            (is_silent, suspicion_of_host(handshake.host))
        };

        let mut sorted = Vec::from_iter(self.current.iter().map(suspicion));
        sorted.sort_unstable();
        // If age alone decided, a flood would displace every peer whose handshake takes a little longer.
        let median = sorted[sorted.len() / 2];
        let oldest = self.current.iter().find(|handshake| suspicion(handshake) >= median)?;

        // The minimum age protects a peer even from connections that look exactly like a peer's. Without it,
        // the peer's handshake could be displaced before its round trips are complete.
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

    /// Lets strangers connect as fast as they get slots, for 4 s after a peer has connected. Returns the
    /// number of their connections, and the time after which the peer was displaced.
    fn flood(is_known: bool, stranger: fn(usize) -> u8, bytes: usize) -> (usize, Option<Duration>) {
        let mut handshakes = Handshakes::default();
        let limits = Limits::default();
        let start = Instant::default();
        if is_known {
            handshakes.on_peer_reached(host(PEER));
        }
        let peer = ConnectionId(u64::MAX);
        handshakes.add(peer, host(PEER), start);
        handshakes.on_received(peer, OPENING_BYTES);

        let mut now = start;
        let mut count = 0;
        let mut displaced_at = None;
        while now < start.after(limits.handshake_timeout) && count < 100_000 {
            if let Some((displaced, at)) = handshakes.next_to_displace(limits.handshakes) {
                now = now.max(at);
                handshakes.remove(displaced);
                if displaced == peer {
                    displaced_at = Some(now.since(start));
                }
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
        let one_host: fn(usize) -> u8 = |_| 9;
        let many_hosts: fn(usize) -> u8 = |count| 2 + (count % 250) as u8;
        for (is_known, stranger) in [(false, one_host), (true, one_host), (true, many_hosts)] {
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
