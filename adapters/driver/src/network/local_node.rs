//! State that all connections of a node share.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use quorate::cluster::{Members, address_id};
use quorate::{ClusterId, NodeId};
use tracing::{debug, info, warn};

use crate::frames::ReceiveEnd;
use crate::handshake::{Caller, HandshakeError};
use crate::limits::Limits;
use crate::monitoring::metrics::Metrics;
use crate::network::backoff::Backoff;
use crate::sync::{Arc, Mutex, lock};

/// Time for which an accepted connection that fails like an earlier one is not logged again, and the number
/// of errors that a node logs in that time.
const REPEAT_INTERVAL: Duration = Duration::from_secs(600);
const MAX_REPORTED: usize = 64;
/// Hosts of peers that a node remembers.
const MAX_PEER_HOSTS: usize = 128;

/// A node, as its own connections see it.
#[derive(Debug)]
pub struct LocalNode {
    /// The number by which peers name this node: its ID if the members are fixed, and otherwise a hash of its
    /// address.
    pub address_id: NodeId,
    /// Its address for peers. May be empty if the members are fixed.
    pub address: String,
    /// Limits of each connection.
    pub limits: Limits,
    /// Counters of the node.
    pub metrics: Arc<Metrics>,
    /// If the members are managed, a number for the application, or zero.
    pub(crate) cluster: ClusterId,
    /// The only nodes that may connect, with their addresses. `None` if the members are managed.
    pub(crate) fixed_peers: Option<BTreeMap<NodeId, String>>,
    reported: ReportedErrors,
    /// The hosts at which this node has reached a peer, the latest one first.
    peer_hosts: Mutex<VecDeque<IpAddr>>,
    /// The latest failures to connect, by address.
    dial_errors: Mutex<BTreeMap<String, (Instant, String)>>,
}

/// The latest errors of accepted connections, with their hosts. Neither a peer that keeps trying nor many
/// strangers fill the log.
#[derive(Debug, Default)]
struct ReportedErrors(Mutex<VecDeque<(Instant, IpAddr, String)>>);

impl ReportedErrors {
    /// Returns `true` if the error deserves a warning.
    fn is_new(&self, host: IpAddr, error: &dyn fmt::Display) -> bool {
        let (now, error) = (Instant::now(), error.to_string());
        let mut reported = lock(&self.0);
        reported.retain(|(at, ..)| now.duration_since(*at) < REPEAT_INTERVAL);
        let is_repeated = reported.iter().any(|(_, from, earlier)| (*from, earlier) == (host, &error));
        if is_repeated || reported.len() == MAX_REPORTED {
            return false;
        }
        reported.push_front((now, host, error));
        true
    }
}

impl LocalNode {
    /// The node that these settings describe.
    #[must_use]
    pub fn new(members: &Members, limits: Limits) -> Self {
        let (address_id, address, cluster, fixed_peers) = match members {
            Members::Fixed { cluster, id, peers } => {
                let mut peers = peers.clone();
                (*id, peers.remove(id).unwrap_or_default(), *cluster, Some(peers))
            }
            Members::Managed(config) => {
                (address_id(&config.node.address), config.node.address.clone(), ClusterId::new(0), None)
            }
        };
        let (metrics, reported) = (Arc::new(Metrics::default()), ReportedErrors::default());
        Self {
            address_id,
            address,
            limits,
            metrics,
            cluster,
            fixed_peers,
            reported,
            peer_hosts: Mutex::default(),
            dial_errors: Mutex::default(),
        }
    }

    /// A name for logs and threads, which lasts as long as the node: its ID if that is fixed, or else its
    /// address.
    #[must_use]
    pub fn name(&self) -> String {
        if self.fixed_peers.is_some() { self.address_id.to_string() } else { self.address.clone() }
    }

    pub(crate) fn on_peer_reached(&self, host: IpAddr) {
        let (mut hosts, host) = (lock(&self.peer_hosts), host.to_canonical());
        hosts.retain(|other| *other != host);
        hosts.truncate(MAX_PEER_HOSTS - 1);
        hosts.push_front(host);
    }

    pub(crate) fn has_peer_at(&self, host: IpAddr) -> bool {
        lock(&self.peer_hosts).contains(&host.to_canonical())
    }

    /// Handles a completed handshake of an accepted connection. `is_peer` says whether this node dials its
    /// caller. Other connections may come and go at any rate, and stay out of the log.
    pub fn on_accepted(&self, caller: &Caller, address: SocketAddr, is_peer: bool) {
        self.metrics.connections.add(1);
        if is_peer && !caller.uses_alias {
            info!(peer = caller.address, %address, lane = ?caller.lane, "accepted a connection");
        }
    }

    /// Handles the end of that connection.
    pub fn on_receive_end(&self, caller: &Caller, address: SocketAddr, is_peer: bool, end: &ReceiveEnd) {
        let Caller { address: peer, lane, uses_alias, .. } = caller;
        let is_malformed = matches!(end, ReceiveEnd::BadLength(_) | ReceiveEnd::Malformed(_));
        if is_malformed && self.reported.is_new(address.ip(), end) {
            warn!(code = "Q302", peer, %address, "closed a connection: {end}");
        } else if is_peer && !uses_alias {
            info!(peer, ?lane, "lost a connection: {end}");
        }
    }

    /// Handles a failed handshake of an accepted connection.
    pub fn on_accept_error(&self, address: SocketAddr, error: &HandshakeError) {
        error.count(&self.metrics);
        // The settings of the other end have to change, and it logs the mistake.
        if matches!(error, HandshakeError::Misaddressed { .. }) || !self.reported.is_new(address.ip(), error)
        {
            debug!(%address, "handshake ended: {error}");
        } else {
            warn!(code = "Q301", %address, "handshake failed: {error}");
        }
    }

    /// The peers that this node cannot connect to at the moment, each with the cause.
    #[must_use]
    pub fn dial_errors(&self) -> Vec<(String, String)> {
        let errors = lock(&self.dial_errors);
        let recent = errors.iter().filter(|(_, (at, _))| at.elapsed() < 2 * self.limits.max_backoff);
        recent.map(|(peer, (_, error))| (peer.clone(), error.clone())).collect()
    }

    /// Handles a failed attempt to connect to a peer.
    pub(crate) fn on_dial_error(&self, peer: &str, error: &HandshakeError, backoff: &mut Backoff) {
        error.count(&self.metrics);
        let mut errors = lock(&self.dial_errors);
        errors.retain(|_, (at, _)| at.elapsed() < 2 * self.limits.max_backoff);
        errors.insert(peer.to_owned(), (Instant::now(), error.to_string()));
        drop(errors);
        if backoff.on_failure(error) {
            warn!(code = "Q301", peer, "cannot connect: {error}");
        } else {
            debug!(peer, "cannot connect: {error}");
        }
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn repeated_error_of_a_host_is_reported_once() {
        let (reported, host) = (ReportedErrors::default(), |last| IpAddr::from([10, 0, 0, last]));
        assert!(reported.is_new(host(1), &HandshakeError::TimedOut));
        assert!(reported.is_new(host(1), &HandshakeError::Rejected));
        assert!(reported.is_new(host(2), &HandshakeError::TimedOut));
        assert!(!reported.is_new(host(1), &HandshakeError::TimedOut));
        // Many hosts use up neither the log nor the memory.
        let logged = (3..=u8::MAX).filter(|last| reported.is_new(host(*last), &HandshakeError::TimedOut));
        assert_eq!(logged.count(), MAX_REPORTED - 3);
        assert_eq!(lock(&reported.0).len(), MAX_REPORTED);
    }
}
