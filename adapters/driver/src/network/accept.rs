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

/// Two lanes from each of the 128 peers that a machine can know, and as many for aliases and strangers.
const MAX_CALLERS: usize = 512;
/// Time for which a connection that fails like an earlier one is not logged again, and the number of errors
/// that a node logs in that time.
const REPEAT_INTERVAL: Duration = Duration::from_secs(600);
const MAX_REPORTED: usize = 64;

/// The latest errors of accepted connections, with their hosts. Neither a peer that keeps trying nor many
/// strangers fill the log.
#[derive(Default)]
pub(super) struct ReportedErrors(VecDeque<(Instant, IpAddr, String)>);

impl ReportedErrors {
    /// Returns true if the error deserves a warning.
    fn is_new(&mut self, now: Instant, host: IpAddr, error: &ConnectionError) -> bool {
        let error = error.to_string();
        self.0.retain(|(at, ..)| now.since(*at) < REPEAT_INTERVAL);
        let is_repeated = self.0.iter().any(|(_, from, earlier)| (*from, earlier) == (host, &error));
        let is_new = !is_repeated && self.0.len() < MAX_REPORTED;
        self.0.extend(is_new.then_some((now, host, error)));
        is_new
    }
}

impl Network {
    /// The time until which the driver leaves new connections in the queue of its listener.
    pub(crate) fn accepts_at(&self) -> Option<Instant> {
        self.handshakes.next_to_leave(self.limits.handshakes).map(|(_, at)| at).filter(|at| *at > self.now)
    }

    pub(crate) fn on_accepted(&mut self, address: SocketAddr) -> ConnectionId {
        if let Some((displaced, _)) = self.handshakes.next_to_leave(self.limits.handshakes) {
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

    /// Answers a hello. Returns its size, or zero while it is not complete.
    pub(super) fn read_hello(&mut self, id: ConnectionId, bytes: &[u8]) -> Result<usize, ConnectionError> {
        let Some(hello) = Hello::decode(bytes)? else { return Ok(0) };
        if hello.is_client() {
            return self.admit_client(id, &hello).map(|()| hello.size_bytes());
        }
        let (reply, caller) = self.local.answer(&hello, self.connections[&id].stream.encryption());
        self.connection(id).stream.buffer().extend(reply);
        let caller = caller?;
        self.make_room_for(&caller);
        if self.local.is_open {
            // A node that has moved knows its address better than those that introduce it.
            self.book.learn(self.now, caller.address_id, &caller.address).clone_from(&caller.address);
        }
        self.handshakes.remove(id);
        self.metrics.connections.add(1);
        // Other connections may come and go at any rate, and stay out of the log.
        if self.is_peer(&caller) {
            let address = self.connections[&id].address;
            info!(peer = caller.address, %address, lane = ?caller.lane, "accepted a connection");
        }
        self.peers.get_mut(&caller.address_id).into_iter().for_each(|peer| peer.on_call());
        let connection = self.connection(id);
        (connection.role, connection.deadline) = (Role::Receiving(caller), None);
        Ok(hello.size_bytes())
    }

    /// Closes the previous connection of a caller, which has lost it. If there are too many, closes the
    /// oldest one from a stranger, or else the oldest one to an alias.
    fn make_room_for(&mut self, caller: &Caller) {
        // Nothing else ends the connection of a stranger that stays silent. Without TLS, it may also give the
        // address of a peer, and dial ever new aliases.
        let value = |(_, of): &(_, &Caller)| (self.peers.contains_key(&of.address_id), !of.uses_alias);
        let least = || self.callers().min_by_key(value).filter(|_| self.callers().count() >= MAX_CALLERS);
        let replaced = self.callers().find(|(_, other)| *other == caller).or_else(least);
        if let Some((id, _)) = replaced {
            self.on_error(id, &ConnectionError::Replaced);
        }
    }

    pub(super) fn close_calls_of(&mut self, peer: NodeId) {
        let theirs = self.callers().filter(|(_, caller)| caller.address_id == peer).map(|(id, _)| id);
        Vec::from_iter(theirs).into_iter().for_each(|id| _ = self.close(id));
    }

    /// The address of a peer according to its latest connection. When a node comes back in another container,
    /// its name leads to the previous address until the entry in the DNS expires.
    pub(super) fn calling_address(&self, peer: NodeId) -> Option<SocketAddr> {
        let (id, caller) = self.callers().filter(|(_, caller)| caller.address_id == peer).last()?;
        let port = caller.address.rsplit_once(':')?.1.parse().ok()?;
        Some(SocketAddr::new(self.connections[&id].address.ip(), port))
    }

    pub(super) fn log_refusal(&mut self, address: SocketAddr, error: &ConnectionError) {
        // The settings of the other end have to change, and it logs the mistake.
        let is_theirs = matches!(error, ConnectionError::Misaddressed { .. });
        if !is_theirs && self.reported.is_new(self.now, address.ip(), error) {
            warn!(code = "Q301", %address, "handshake failed: {error}");
        } else {
            debug!(%address, "handshake ended: {error}");
        }
    }

    pub(super) fn log_end(&mut self, caller: &Caller, address: SocketAddr, error: &ConnectionError) {
        let is_malformed = matches!(error, ConnectionError::BadLength(_) | ConnectionError::Malformed(_));
        if is_malformed && self.reported.is_new(self.now, address.ip(), error) {
            warn!(code = "Q302", peer = caller.address, %address, "closed a connection: {error}");
        } else if self.is_peer(caller) {
            info!(peer = caller.address, lane = ?caller.lane, "lost a connection: {error}");
        }
    }

    fn is_peer(&self, caller: &Caller) -> bool {
        self.peers.contains_key(&caller.address_id) && !caller.uses_alias && !self.local.is_open
    }

    /// The connections that have completed their handshake, oldest first.
    fn callers(&self) -> impl Iterator<Item = (ConnectionId, &Caller)> {
        self.connections.iter().filter_map(|(id, connection)| match &connection.role {
            Role::Receiving(caller) => Some((*id, caller)),
            Role::Dialling { .. } | Role::Sending(_) | Role::Unknown | Role::Client | Role::Closed => None,
        })
    }
}
