//! The connections that other nodes have dialled.

use crate::problem::{Kind, incident};
use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use quorate::{Instant, NodeId};
use tracing::{debug, info};

use super::error::ConnectionError;
use super::handshake::{Caller, Hello};
use super::liveness::Heard;
use super::stream::Stream;
use super::{Connection, ConnectionId, Network, Role, operators};

/// Maximum number of accepted connections from nodes. A machine has up to 128 peers, and each peer opens two
/// connections. The other half is for peers that dial this node under another name, and for unknown nodes.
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
    /// Records an error. Returns true if it deserves a warning: the same host has not caused the same error
    /// recently, and the limit of warnings is not reached.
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
    /// The time until which the event loop must leave new connections in the queue of its listener. `None` if
    /// a connection can be accepted now: either a handshake slot is free, or a handshake is old enough to be
    /// displaced.
    pub(crate) fn accept_resumes_at(&self) -> Option<Instant> {
        let (_, displaceable_at) = self.handshakes.next_to_displace(self.limits.handshakes)?;
        (displaceable_at > self.now).then_some(displaceable_at)
    }

    /// Registers an accepted connection, and starts its handshake. If all handshake slots are taken, an older
    /// handshake is closed first.
    pub(crate) fn on_accepted(&mut self, address: SocketAddr) -> ConnectionId {
        if let Some((displaced, _)) = self.handshakes.next_to_displace(self.limits.handshakes) {
            self.on_error(displaced, &ConnectionError::Displaced);
        }

        let deadline = Some(self.now.after(self.limits.handshake_timeout));
        let id = self.add(Connection {
            address,
            stream: Stream::default(),
            role: Role::Unknown,
            deadline,
            heard: Heard::Nothing,
        });
        self.handshakes.add(id, address.ip(), self.now);

        match self.security.as_ref().map(|security| security.accept()).transpose() {
            Ok(encryption) => self.connection(id).stream = Stream::new(encryption),
            Err(error) => self.on_error(id, &error.into()),
        }
        id
    }

    /// Answers a hello. Returns the size of the hello, or zero while it is incomplete.
    pub(super) fn read_hello(&mut self, id: ConnectionId, bytes: &[u8]) -> Result<usize, ConnectionError> {
        if bytes.starts_with(operators::HELLO) {
            self.admit_operator(id)?;
            return Ok(operators::HELLO.len());
        }

        let Some(hello) = Hello::decode(bytes)? else { return Ok(0) };
        match hello.client_kind() {
            Some(kind) => self.admit_client(id, &hello, kind)?,
            None => self.admit_caller(id, &hello)?,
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
            // The address from the hello overwrites an address that was learned earlier. Other nodes may
            // still pass on the previous address of a node that has moved.
            let stored_address = self.book.learn(self.now, caller.address_id, &caller.address);
            stored_address.clone_from(&caller.address);
        }

        self.handshakes.remove(id);
        self.metrics.connections.add(1);
        // Only connections from regular peers are logged. Other nodes may connect at any rate, and would
        // flood the log.
        if self.is_regular_peer(&caller) {
            let address = self.connections[&id].address;
            info!(peer = caller.address, %address, lane = ?caller.lane, "accepted a connection");
        }

        if let Some(peer) = self.peers.get_mut(&caller.address_id) {
            peer.on_call();
        }
        if !caller.uses_alias {
            self.reply_connections.insert((caller.address_id, caller.lane), id);
        }

        let connection = self.connection(id);
        connection.role = Role::Receiving(caller);
        connection.deadline = None;
        Ok(())
    }

    /// Returns the connection that has to be closed when `caller` opens a new connection, if any.
    ///
    /// A caller that dials again has lost its previous connection, so the previous connection is closed.
    /// Apart from that, a connection is closed only if there are [`MAX_CALLERS`] already. Connections from
    /// nodes that are no peers are closed first, and then connections that were dialled under an alias. Among
    /// equals, the oldest connection is closed.
    fn connection_replaced_by(&self, caller: &Caller) -> Option<ConnectionId> {
        if let Some((previous, _)) = self.callers().find(|(_, connected)| *connected == caller) {
            return Some(previous);
        }
        if self.callers().count() < MAX_CALLERS {
            return None;
        }

        // The connection with the lowest priority is evicted, because nothing else closes an idle connection
        // from an unknown node. Aliases rank low too: without TLS, an attacker can claim the address of a
        // peer, and keep dialling this node under new aliases.
        let priority = |node: &Caller| (self.peers.contains_key(&node.address_id), !node.uses_alias);
        self.callers().min_by_key(|(_, connected)| priority(connected)).map(|(id, _)| id)
    }

    /// Closes all connections that a peer has dialled.
    pub(super) fn close_connections_from(&mut self, peer: NodeId) {
        let connections: Vec<_> =
            self.callers().filter(|(_, caller)| caller.address_id == peer).map(|(id, _)| id).collect();
        for id in connections {
            self.close(id);
        }
    }

    /// The IP address from which a peer has most recently connected to this node, with the port that the peer
    /// advertises. This address can be more recent than the DNS: after a node restarts in another container,
    /// its name resolves to the previous address until the DNS entry expires.
    pub(super) fn calling_address(&self, peer: NodeId) -> Option<SocketAddr> {
        let (id, caller) = self.callers().filter(|(_, caller)| caller.address_id == peer).last()?;
        let port = caller.address.rsplit_once(':')?.1.parse().ok()?;
        Some(SocketAddr::new(self.connections[&id].address.ip(), port))
    }

    /// Logs why the handshake of an accepted connection has failed. Repeated errors are logged only at the
    /// debug level.
    pub(super) fn log_refusal(&mut self, address: SocketAddr, error: &ConnectionError) {
        // The dialling node has the wrong address in its settings, and logs that mistake itself.
        let is_callers_mistake = matches!(error, ConnectionError::Misaddressed { .. });
        let deserves_warning =
            if is_callers_mistake { false } else { self.reported.record(self.now, address.ip(), error) };

        if deserves_warning {
            incident!(self.metrics.problems, Kind::ConnectionFailure, %address, "handshake failed: {error}");
        } else {
            debug!(%address, "handshake ended: {error}");
        }
    }

    /// Logs why an accepted connection from a node has ended after its handshake. Only malformed data cause a
    /// warning.
    pub(super) fn log_end(&mut self, caller: &Caller, address: SocketAddr, error: &ConnectionError) {
        let is_malformed = matches!(error, ConnectionError::BadLength(_) | ConnectionError::Malformed(_));
        let deserves_warning =
            if is_malformed { self.reported.record(self.now, address.ip(), error) } else { false };

        if deserves_warning {
            let problems = &self.metrics.problems;
            let peer = &caller.address;
            incident!(problems, Kind::MalformedMessage, peer, %address, "closed a connection: {error}");
        } else if self.is_regular_peer(caller) {
            info!(peer = caller.address, lane = ?caller.lane, "lost a connection: {error}");
        }
    }

    /// Returns true if this node dials the caller too, and the caller has dialled the address that this node
    /// advertises. Always false with open membership.
    fn is_regular_peer(&self, caller: &Caller) -> bool {
        self.peers.contains_key(&caller.address_id) && !caller.uses_alias && !self.local.is_open
    }

    /// The accepted connections from nodes that have completed their handshake, oldest first.
    pub(super) fn callers(&self) -> impl Iterator<Item = (ConnectionId, &Caller)> {
        self.connections.iter().filter_map(|(id, connection)| {
            let Role::Receiving(caller) = &connection.role else { return None };
            Some((*id, caller))
        })
    }
}
