//! The accepted connections that are in their handshake.
//!
//! Nothing proves yet that such a connection comes from a peer, so none is turned away. If all places are
//! taken, the oldest one in the more suspect half makes room. It first has a short time to finish, while the
//! system queues the newer ones in their order. So strangers that connect again at once do not push a peer
//! out.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use crate::handshake::HandshakeError;
use crate::network::local_node::LocalNode;
use crate::sync::{Arc, Mutex, lock};

/// Connections that a listener should let the system queue. With the default limits they all have their turn
/// before their peers give up.
pub const BACKLOG: i32 = 2048;
/// A peer begins with at least this many bytes at once, with and without TLS.
pub const OPENING_BYTES: usize = 128;
/// The time for which a driver waits for them before it goes on with the handshake.
pub const OPENING_TIMEOUT: Duration = Duration::from_millis(50);
/// The time for which a handshake keeps its place in any case.
const MIN_AGE: Duration = Duration::from_millis(100);
/// The longest pause before a connection asks for a place again. One may have become free.
const RETRY_DELAY: Duration = Duration::from_millis(2);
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

/// The handshakes in progress, oldest first. There are [`Limits::handshakes`](crate::Limits::handshakes) at
/// most.
#[derive(Debug)]
pub struct Handshakes<C>(Mutex<Vec<Handshake<C>>>);

#[derive(Debug)]
struct Handshake<C> {
    connection: Arc<C>,
    from: SocketAddr,
    began_at: Instant,
    /// It has not begun as a peer does.
    is_silent: bool,
}

impl<C> Default for Handshakes<C> {
    fn default() -> Self {
        Self(Mutex::new(Vec::new()))
    }
}

impl<C> Handshakes<C> {
    /// Gives a connection a place. Returns the one that has lost its place, and has to be closed.
    ///
    /// # Errors
    /// No handshake has had its time yet. Accept nothing for this long, and ask again.
    pub fn admit(
        &self,
        local: &LocalNode,
        now: Instant,
        from: SocketAddr,
        connection: &Arc<C>,
    ) -> Result<Option<Arc<C>>, Duration> {
        let (mut current, mut displaced) = (lock(&self.0), None);
        if current.len() >= local.limits.handshakes.max(1) {
            let at = most_suspect(local, &current);
            let left = MIN_AGE.saturating_sub(now.saturating_duration_since(current[at].began_at));
            // Rule handshake.time: Connections that follow each other quickly do not displace a handshake.
            if !left.is_zero() {
                return Err(left.min(RETRY_DELAY));
            }
            let Handshake { from, connection, .. } = current.remove(at);
            local.on_accept_error(from, &HandshakeError::Displaced);
            displaced = Some(connection);
        }
        current.push(Handshake { connection: Arc::clone(connection), from, began_at: now, is_silent: true });
        Ok(displaced)
    }

    /// Notes how many bytes a connection has sent at first. Look at up to [`OPENING_BYTES`] without taking
    /// them.
    pub fn on_opening(&self, connection: &Arc<C>, bytes: usize) {
        if let Some(own) = lock(&self.0).iter_mut().find(|own| Arc::ptr_eq(&own.connection, connection)) {
            own.is_silent = bytes < OPENING_BYTES;
        }
    }

    /// Frees the place of a connection whose handshake has ended.
    pub fn remove(&self, connection: &Arc<C>) {
        lock(&self.0).retain(|other| !Arc::ptr_eq(&other.connection, connection));
    }
}

/// The position of the oldest handshake in the more suspect half. A smaller part would free its places too
/// slowly.
fn most_suspect<C>(local: &LocalNode, handshakes: &[Handshake<C>]) -> usize {
    let mut counts = BTreeMap::<IpAddr, usize>::new();
    handshakes.iter().for_each(|one| *counts.entry(one.from.ip()).or_default() += 1);
    let of_host = |host: IpAddr| match counts[&host] {
        count if count > USUAL_PER_HOST => Suspicion::Crowded,
        _ if local.has_peer_at(host) => Suspicion::Known,
        _ => Suspicion::Unknown,
    };
    let suspicions: Vec<_> = handshakes.iter().map(|one| (one.is_silent, of_host(one.from.ip()))).collect();
    let mut sorted = suspicions.clone();
    sorted.sort_unstable();
    // Rule handshake.suspect: Strangers displace each other, and not a slow peer.
    suspicions.iter().position(|one| *one >= sorted[sorted.len() / 2]).unwrap_or_default()
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;
    use crate::Limits;
    use quorate::cluster::{Config, Members, Start};

    const PEER: u8 = 1;

    fn host(last: u8) -> SocketAddr {
        ([10, 0, 0, last], 1).into()
    }

    /// Lets strangers connect as fast as they get places, for 4 s after a peer has. Returns the number of
    /// their connections, and the time after which the peer was displaced.
    fn flood(is_known: bool, stranger: fn(usize) -> u8, bytes: usize) -> (usize, Option<Duration>) {
        let local = LocalNode::new(&Members::Managed(Config::new("a:1", Start::Wait)), Limits::default());
        if is_known {
            local.on_peer_reached(host(PEER).ip());
        }
        let (handshakes, start) = (Handshakes::default(), Instant::now());
        let peer = Arc::new(true);
        assert_eq!(handshakes.admit(&local, start, host(PEER), &peer), Ok(None));
        handshakes.on_opening(&peer, OPENING_BYTES);
        let (mut now, mut count, mut displaced_at) = (start, 0, None);
        while now < start + local.limits.handshake_timeout && count < 100_000 {
            let connection = Arc::new(false);
            match handshakes.admit(&local, now, host(stranger(count)), &connection) {
                Ok(displaced) => {
                    handshakes.on_opening(&connection, bytes);
                    count += 1;
                    displaced_at =
                        displaced_at.or(displaced.filter(|is_peer| **is_peer).map(|_| now - start));
                }
                Err(pause) => now += pause,
            }
            assert!(lock(&handshakes.0).len() <= local.limits.handshakes);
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
