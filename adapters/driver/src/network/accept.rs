//! The connections that other nodes have dialled.

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use quorate::{Instant, NodeId};
use tracing::{debug, info, warn};

use super::error::ConnectionError;
use super::handshake::{Caller, Hello};
use super::stream::Stream;
use super::{Connection, ConnectionId, Network, Role};

/// Maximum number of accepted connections from nodes: two lanes from each of the 128 peers that a machine can
/// know, and as many again for aliases and strangers.
const MAX_CALLERS: usize = 512;
/// Time for which the same error from the same host causes no further warning.
const REPEAT_INTERVAL: Duration = Duration::from_secs(600);
/// Maximum number of warnings within [`REPEAT_INTERVAL`].
const MAX_REPORTED: usize = 64;

/// Limits the warnings about accepted connections, so that neither a peer that keeps retrying nor many
/// strangers can flood the log.
#[derive(Default)]
pub(super) struct ReportedErrors(VecDeque<ReportedError>);

struct ReportedError {
    at: Instant,
    host: IpAddr,
    text: String,
}

impl ReportedErrors {
    /// Records an error. Returns true if it deserves a warning.
    fn record(&mut self, now: Instant, host: IpAddr, error: &ConnectionError) -> bool {
        self.0.retain(|reported| now.since(reported.at) < REPEAT_INTERVAL);

        let text = error.to_string();
        let is_repeated = self.0.iter().any(|reported| reported.host == host && reported.text == text);
        if is_repeated || self.0.len() >= MAX_REPORTED {
            return false;
        }

        self.0.push_back(ReportedError { at: now, host, text });
        true
    }
}

impl Network {
    /// The time until which the driver leaves new connections in the queue of its listener.
    pub(crate) fn accepts_at(&self) -> Option<Instant> {
        let (_, at) = self.handshakes.next_to_displace(self.limits.handshakes)?;
        (at > self.now).then_some(at)
    }

    pub(crate) fn on_accepted(&mut self, address: SocketAddr) -> ConnectionId {
        if let Some((displaced, _)) = self.handshakes.next_to_displace(self.limits.handshakes) {
            self.on_error(displaced, &ConnectionError::Displaced);
        }

        let deadline = Some(self.now.after(self.limits.handshake_timeout));
        let id = self.add(Connection { address, stream: Stream::default(), role: Role::Unknown, deadline });
        self.handshakes.add(id, address.ip(), self.now);

        match self.security.as_ref().map(|security| security.accept()).transpose() {
            Ok(encryption) => self.connection(id).stream = Stream::new(encryption),
            Err(error) => self.on_error(id, &error.into()),
        }
        id
    }

    /// Answers a hello. Returns the size of the hello, or zero while it is incomplete.
    pub(super) fn read_hello(&mut self, id: ConnectionId, bytes: &[u8]) -> Result<usize, ConnectionError> {
        let Some(hello) = Hello::decode(bytes)? else { return Ok(0) };
        if hello.is_client() {
            self.admit_client(id, &hello)?;
        } else {
            self.admit_caller(id, &hello)?;
        }
        Ok(hello.size_bytes())
    }

    /// Answers the hello of a node. If the node is accepted, the connection carries its messages from now on.
    fn admit_caller(&mut self, id: ConnectionId, hello: &Hello<'_>) -> Result<(), ConnectionError> {
        let (reply, caller) = self.local.answer(hello, self.connections[&id].stream.encryption());
        self.connection(id).stream.buffer().extend(reply);
        let caller = caller?;

        if let Some(replaced) = self.connection_replaced_by(&caller) {
            self.on_error(replaced, &ConnectionError::Replaced);
        }
        if self.local.is_open {
            // A node that has moved knows its address better than the nodes that introduce it.
            let known_address = self.book.learn(self.now, caller.address_id, &caller.address);
            known_address.clone_from(&caller.address);
        }

        self.handshakes.remove(id);
        self.metrics.connections.add(1);
        // Other connections may come and go at any rate, and stay out of the log.
        if self.is_regular_peer(&caller) {
            let address = self.connections[&id].address;
            info!(peer = caller.address, %address, lane = ?caller.lane, "accepted a connection");
        }

        if let Some(peer) = self.peers.get_mut(&caller.address_id) {
            peer.on_call();
        }
        let connection = self.connection(id);
        connection.role = Role::Receiving(caller);
        connection.deadline = None;
        Ok(())
    }

    /// The connection that has to be closed for a new one from `caller`.
    ///
    /// A caller that dials again has lost its previous connection, so that one is replaced. Any other caller
    /// replaces a connection only at [`MAX_CALLERS`]. The choice is then the oldest one, preferring
    /// connections from strangers, and next those that were dialled under an alias.
    fn connection_replaced_by(&self, caller: &Caller) -> Option<ConnectionId> {
        if let Some((previous, _)) = self.callers().find(|(_, connected)| *connected == caller) {
            return Some(previous);
        }
        if self.callers().count() < MAX_CALLERS {
            return None;
        }

        // Nothing else closes the connection of a stranger that stays silent. Without TLS, a stranger may
        // also claim the address of a peer, and keep dialling new aliases.
        let priority = |caller: &Caller| (self.peers.contains_key(&caller.address_id), !caller.uses_alias);
        self.callers().min_by_key(|(_, connected)| priority(connected)).map(|(id, _)| id)
    }

    /// Closes all connections that a peer has dialled.
    pub(super) fn close_calls_of(&mut self, peer: NodeId) {
        let calls: Vec<_> =
            self.callers().filter(|(_, caller)| caller.address_id == peer).map(|(id, _)| id).collect();
        for id in calls {
            self.close(id);
        }
    }

    /// The address of a peer according to its latest connection. When a node comes back in another container,
    /// its name leads to the previous address until the entry in the DNS expires.
    pub(super) fn calling_address(&self, peer: NodeId) -> Option<SocketAddr> {
        let (id, caller) = self.callers().filter(|(_, caller)| caller.address_id == peer).last()?;
        let port = caller.address.rsplit_once(':')?.1.parse().ok()?;
        Some(SocketAddr::new(self.connections[&id].address.ip(), port))
    }

    pub(super) fn log_refusal(&mut self, address: SocketAddr, error: &ConnectionError) {
        // The dialling node has the wrong address in its settings, and logs that mistake itself.
        let is_callers_mistake = matches!(error, ConnectionError::Misaddressed { .. });
        let deserves_warning =
            if is_callers_mistake { false } else { self.reported.record(self.now, address.ip(), error) };

        if deserves_warning {
            warn!(code = "Q301", %address, "handshake failed: {error}");
        } else {
            debug!(%address, "handshake ended: {error}");
        }
    }

    pub(super) fn log_end(&mut self, caller: &Caller, address: SocketAddr, error: &ConnectionError) {
        let is_malformed = matches!(error, ConnectionError::BadLength(_) | ConnectionError::Malformed(_));
        let deserves_warning =
            if is_malformed { self.reported.record(self.now, address.ip(), error) } else { false };

        if deserves_warning {
            warn!(code = "Q302", peer = caller.address, %address, "closed a connection: {error}");
        } else if self.is_regular_peer(caller) {
            info!(peer = caller.address, lane = ?caller.lane, "lost a connection: {error}");
        }
    }

    /// Returns true if the caller is a peer that this node dials too, and has dialled this node under its
    /// advertised address. Always false with open membership.
    fn is_regular_peer(&self, caller: &Caller) -> bool {
        self.peers.contains_key(&caller.address_id) && !caller.uses_alias && !self.local.is_open
    }

    /// The accepted connections from nodes that have completed their handshake, oldest first.
    fn callers(&self) -> impl Iterator<Item = (ConnectionId, &Caller)> {
        self.connections.iter().filter_map(|(id, connection)| match &connection.role {
            Role::Receiving(caller) => Some((*id, caller)),
            Role::Dialling { .. } | Role::Sending(_) | Role::Unknown | Role::Client | Role::Closed => None,
        })
    }
}
