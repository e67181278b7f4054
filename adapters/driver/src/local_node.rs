//! State that all connections of a node share.

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use quorate::NodeId;
use tracing::{debug, warn};

use crate::backoff::Backoff;
use crate::handshake::{Handshake, HandshakeError, HandshakeStep};
use crate::identity::Identity;
use crate::lane::Lane;
use crate::limits::Limits;
use crate::lineage::Lineage;
use crate::metrics::Metrics;
use crate::reason::StopReason;
use crate::sync::{Arc, Mutex, lock};

/// Time for which an accepted connection that fails like an earlier one is not logged again, and the number of errors that a
/// node remembers for it.
const REPEAT_INTERVAL: Duration = Duration::from_secs(600);
const MAX_REPORTED: usize = 64;

/// A node, as its own connections see it.
#[derive(Clone)]
pub struct LocalNode {
    /// Cluster and ID.
    pub identity: Identity,
    /// Incarnations of this node and its peers.
    pub lineage: Arc<Lineage>,
    /// Limits of each connection.
    pub limits: Limits,
    /// Counters of the node.
    pub metrics: Arc<Metrics>,
    /// Stops the node. Does nothing if the node is too busy to notice; the next failed handshake calls it
    /// again.
    // loom's `Arc` cannot hold a `dyn`.
    pub stop: std::sync::Arc<dyn Fn(StopReason) + Send + Sync>,
    /// Errors of accepted connections that were logged.
    pub reported: Arc<ReportedErrors>,
}

/// The latest errors of accepted connections, with their hosts. A peer that keeps trying does not fill the log.
#[derive(Debug, Default)]
pub struct ReportedErrors(Mutex<VecDeque<(Instant, IpAddr, String)>>);

impl ReportedErrors {
    /// Returns `true` if the error deserves a warning.
    fn is_new(&self, host: IpAddr, error: &HandshakeError) -> bool {
        let (now, error) = (Instant::now(), error.to_string());
        let mut reported = lock(&self.0);
        reported.retain(|(at, ..)| now.duration_since(*at) < REPEAT_INTERVAL);
        if reported.iter().any(|(_, from, earlier)| (*from, earlier) == (host, &error)) {
            return false;
        }
        reported.truncate(MAX_REPORTED - 1);
        reported.push_front((now, host, error));
        true
    }
}

impl LocalNode {
    /// Begins the handshake of the connection to `to` for a lane.
    #[must_use]
    pub fn dial(&self, to: NodeId, lane: Lane) -> (Handshake, HandshakeStep) {
        Handshake::dial(self.identity, to, lane, Arc::clone(&self.lineage))
    }

    /// Begins the handshake of an accepted connection. Only `known_peers` may connect.
    #[must_use]
    pub fn accept(&self, known_peers: Vec<NodeId>) -> (Handshake, HandshakeStep) {
        let known_peers = known_peers.into_iter().chain(self.lineage.removed_peers()).collect();
        Handshake::accept(self.identity, known_peers, Arc::clone(&self.lineage))
    }

    /// Handles a failed handshake of an accepted connection.
    pub fn on_accept_error(&self, address: SocketAddr, error: &HandshakeError) {
        self.on_handshake_error(error);
        // The settings of the other end have to change, and it logs the mistake.
        let is_known = error.is_first_start() || matches!(error, HandshakeError::Misaddressed { .. });
        if is_known || error.stops_node() || !self.reported.is_new(address.ip(), error) {
            debug!(%address, "handshake ended: {error}");
        } else {
            warn!(code = "Q301", %address, "handshake failed: {error}");
        }
    }

    /// Handles a failed attempt to connect to a peer.
    pub fn on_dial_error(&self, peer: NodeId, address: &str, error: &HandshakeError, backoff: &mut Backoff) {
        self.on_handshake_error(error);
        if backoff.on_failure(error) && !error.stops_node() {
            warn!(code = "Q301", %peer, address, "cannot connect: {error}");
        } else {
            debug!(%peer, address, "cannot connect: {error}");
        }
    }

    /// Counts the error, and stops the node if it has lost data or was removed.
    fn on_handshake_error(&self, error: &HandshakeError) {
        error.count(&self.metrics);
        match *error {
            HandshakeError::DataLost { known_to } => (self.stop)(StopReason::DataLost { known_to }),
            HandshakeError::Removed => (self.stop)(StopReason::Removed),
            _ => {}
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
        // Many hosts do not use up the memory.
        (3..=u8::MAX).for_each(|last| assert!(reported.is_new(host(last), &HandshakeError::TimedOut)));
        assert_eq!(lock(&reported.0).len(), MAX_REPORTED);
    }
}
