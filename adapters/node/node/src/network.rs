//! The connections of a node, without their sockets.
//!
//! Each node dials every peer twice, once for each [`Lane`], and sends its messages over the connections that
//! it has dialled. Only replies travel in the other direction, so a reply never waits behind entries, and
//! carries TCP's acknowledgement of its request. A node may close a connection that it has dialled at any
//! time. A node with open membership dials [on demand](on_demand) instead.
//!
//! `docs/internals/reference/wire-format.md` describes the bytes.

mod accept;
mod backoff;
pub(crate) mod clients;
mod dial;
pub(crate) mod error;
pub(crate) mod exposure;
mod frames;
pub(crate) mod handshake;
pub(crate) mod handshake_slots;
pub(crate) mod lane;
mod liveness;
mod on_demand;
pub(crate) mod operators;
pub mod race;
mod stream;
#[cfg(feature = "tls")]
pub mod tls;

pub use clients::ClientConnections;
pub use stream::{Encryption, Security};

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use quorate::codec::{self, BufferFull, Malformed};
use quorate::{Instant, Lane, NodeId, Rng};
use tracing::debug;

use crate::limits::Limits;
use crate::monitoring::Metrics;
use crate::problem::{Kind, incident};
use accept::ReportedErrors;
use dial::{Peer, Reached};
use error::ConnectionError;
use handshake::{Caller, LocalNode};
use handshake_slots::Handshakes;
use lane::Route;
use liveness::{Heard, MAX_CLIENT_SILENCE, Signal};
use on_demand::{AddressBook, MAX_SILENCE};
use operators::{Operator, Operators};
use stream::Stream;

/// Shortest time between two trims of the buffers. Trimming needs no timer of its own, because even an idle
/// node wakes every few seconds to measure its disk.
const TRIM_INTERVAL: Duration = Duration::from_secs(1);

/// The other end of each connection of a program's transport, which knows only names. So each name has this
/// one address, which never changes.
pub(crate) const NO_IP_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

/// Identifies a connection. A node never reuses an ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId(u64);

/// Work for the event loop.
pub(crate) enum NetworkAction {
    Connect(ConnectionId, SocketAddr),
    Dial(ConnectionId, String),
    Close(ConnectionId),
    LookUp(NodeId, String),
}

/// The other end of a connection that carries messages.
#[derive(Clone, Copy)]
pub(crate) enum Sender {
    /// The peer with this address ID.
    Peer(NodeId),
    Client(ConnectionId),
}

/// Receives the message of each frame. An error closes the connection.
pub(crate) type Deliver<'d> = dyn FnMut(Sender, &[u8]) -> Result<(), Malformed> + 'd;

pub(crate) struct Network {
    pub(crate) local: LocalNode,
    limits: Limits,
    metrics: Arc<Metrics>,
    pub(crate) security: Option<Arc<dyn Security>>,
    /// True if the transport of the program makes the connections, so that no name is looked up.
    pub(crate) dials_names: bool,
    now: Instant,
    trimmed_at: Instant,
    rng: Rng,
    /// The nodes that this node dials, by the ID that names them in handshakes (their *address ID*). The
    /// machine limits their number. With open membership, `MAX_LINKS` limits it.
    peers: BTreeMap<NodeId, Peer>,
    /// Empty unless the membership is open.
    book: AddressBook,
    /// Bounded by the peers, the handshakes, the clients, the operators and `MAX_CALLERS`.
    connections: BTreeMap<ConnectionId, Connection>,
    /// The accepted connections that carry replies back, by the address ID of the caller.
    reply_connections: BTreeMap<(NodeId, Lane), ConnectionId>,
    last_id: u64,
    handshakes: Handshakes,
    /// The node accepts clients while fewer than this many of `client_places` are taken.
    pub(crate) max_clients: usize,
    pub(crate) client_places: clients::Places,
    reserved_places: clients::Places,
    intake: clients::Intake,
    /// The clients that have connected (`true`) or disconnected (`false`) since the service last asked.
    client_changes: Vec<(ConnectionId, bool)>,
    /// `None` if this port serves no operators.
    pub(crate) operators: Option<Operators>,
    /// The address IDs whose names are being looked up.
    look_ups: BTreeSet<NodeId>,
    /// The address IDs of the peers that a test has cut off. Messages to and from these peers are dropped.
    cuts: BTreeSet<NodeId>,
    reported: ReportedErrors,
    actions: VecDeque<NetworkAction>,
    /// True if a peer has connected or disconnected since the node last published its view.
    pub(crate) has_changed: bool,
}

struct Connection {
    address: SocketAddr,
    stream: Stream,
    role: Role,
    /// The time at which the handshake times out. The connection of a client, or an accepted one with open
    /// membership, also times out when it stays silent.
    deadline: Option<Instant>,
    /// What an accepted connection has heard from its caller.
    heard: Heard,
}

enum Role {
    /// This node has dialled the connection, and waits for the reply to its hello.
    Dialling { peer: NodeId, lane: Lane, is_connected: bool },
    /// The connection carries messages to this peer, and the peer's replies.
    Sending(NodeId, Reached),
    /// This node has accepted the connection, and waits for the hello.
    Unknown,
    /// The connection carries messages from this caller, and the replies to them.
    Receiving(Caller),
    /// The connection carries the requests of a client, and the responses.
    Client { _place: clients::Place },
    /// The connection carries the requests of an operator, and the answers.
    Operator(Operator),
    /// The event loop makes one last attempt to send the buffered bytes, such as the reason for a refusal.
    Closed,
}

impl Network {
    pub(crate) fn new(
        local: LocalNode,
        limits: Limits,
        metrics: Arc<Metrics>,
        security: Option<Arc<dyn Security>>,
        seed: u64,
    ) -> Self {
        Self {
            local,
            limits,
            metrics,
            security,
            dials_names: false,
            now: Instant::default(),
            trimmed_at: Instant::default(),
            rng: Rng::new(seed),
            peers: BTreeMap::new(),
            book: AddressBook::default(),
            connections: BTreeMap::new(),
            reply_connections: BTreeMap::new(),
            last_id: 0,
            handshakes: Handshakes::default(),
            max_clients: 0,
            client_places: clients::Places::default(),
            reserved_places: clients::Places::default(),
            intake: clients::Intake::default(),
            client_changes: Vec::new(),
            operators: None,
            look_ups: BTreeSet::new(),
            cuts: BTreeSet::new(),
            reported: ReportedErrors::default(),
            actions: VecDeque::new(),
            has_changed: false,
        }
    }

    pub(crate) const fn set_time(&mut self, now: Instant) {
        self.now = now;
    }

    /// Closes the connections that have timed out, starts the attempts that are due, trims the buffers, and
    /// sends pings.
    pub(crate) fn on_wake(&mut self) {
        let timed_out: Vec<_> = self
            .connections
            .iter()
            .filter(|(_, connection)| connection.deadline.is_some_and(|deadline| deadline <= self.now))
            .map(|(id, _)| *id)
            .collect();
        for id in timed_out {
            self.on_error(id, &ConnectionError::TimedOut);
        }

        self.begin_due_attempts();

        if self.now.since(self.trimmed_at) >= TRIM_INTERVAL {
            self.trimmed_at = self.now;
            for connection in self.connections.values_mut() {
                connection.stream.trim();
            }
        }
        self.send_pings();
    }

    /// Handles bytes from a socket, and passes each complete message to `deliver`. An error closes the
    /// connection.
    pub(crate) fn on_received(&mut self, id: ConnectionId, bytes: &[u8], deliver: &mut Deliver<'_>) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        match connection.role {
            // The bytes of handshakes and of clients are counted first, for admission control.
            Role::Closed => return,
            Role::Unknown => self.handshakes.on_received(id, bytes.len()),
            Role::Client { .. } => {
                self.intake.on_received(id, bytes.len());
                connection.deadline = connection.deadline.and(Some(self.now.after(MAX_CLIENT_SILENCE)));
            }
            Role::Dialling { .. } | Role::Sending(..) | Role::Receiving(_) | Role::Operator(_) => {}
        }

        if let Err(error) = self.receive(id, bytes, deliver) {
            self.on_error(id, &error);
        }
    }

    /// Decrypts new bytes, and handles each complete handshake message or frame. The stream buffers an
    /// incomplete remainder for the next call.
    fn receive(
        &mut self,
        id: ConnectionId,
        bytes: &[u8],
        deliver: &mut Deliver<'_>,
    ) -> Result<(), ConnectionError> {
        let plaintext = self.connection(id).stream.begin_reading(bytes)?;
        let consumed_bytes = self.read(id, &plaintext, deliver)?;
        self.connection(id).stream.end_reading(plaintext, consumed_bytes);
        Ok(())
    }

    /// Reads the handshake, if it is still in progress, and then all complete frames. Returns the number of
    /// bytes consumed. The remaining bytes are the start of an incomplete hello, reply or frame.
    fn read(
        &mut self,
        id: ConnectionId,
        bytes: &[u8],
        deliver: &mut Deliver<'_>,
    ) -> Result<usize, ConnectionError> {
        let handshake_bytes = match self.connection(id).role {
            Role::Dialling { peer, lane, .. } => self.read_reply(id, peer, lane, bytes)?,
            Role::Unknown => self.read_hello(id, bytes)?,
            Role::Sending(..)
            | Role::Receiving(_)
            | Role::Client { .. }
            | Role::Operator(_)
            | Role::Closed => 0,
        };

        // The role is read again, because a completed handshake changes it.
        match self.connection(id).role {
            Role::Receiving(Caller { address_id, .. }) => {
                // With open membership, a connection is closed when it stays silent for too long.
                self.connection(id).deadline = self.local.is_open.then(|| self.now.after(MAX_SILENCE));
                Ok(handshake_bytes + self.read_frames(id, address_id, &bytes[handshake_bytes..], deliver)?)
            }
            Role::Client { .. } => {
                let deliver = |message: &[u8]| Ok(deliver(Sender::Client(id), message)?);
                let unread = &bytes[handshake_bytes..];
                Ok(handshake_bytes + clients::read_frames(unread, clients::MAX_REQUEST_BYTES, deliver)?)
            }
            Role::Operator(_) => Ok(handshake_bytes + self.read_operator(id, &bytes[handshake_bytes..])?),
            // Behind an alias is another node than `peer`, which could otherwise vote in the name of `peer`.
            Role::Sending(peer, Reached::Peer) => {
                Ok(handshake_bytes + self.read_frames(id, peer, &bytes[handshake_bytes..], deliver)?)
            }
            Role::Sending(_, Reached::Alias) if bytes.len() > handshake_bytes => {
                Err(ConnectionError::Unasked)
            }
            Role::Dialling { .. } | Role::Sending(..) | Role::Unknown | Role::Closed => Ok(handshake_bytes),
        }
    }

    /// Checks and delivers all complete frames from the peer at the other end of a connection. Returns the
    /// number of bytes consumed.
    fn read_frames(
        &mut self,
        id: ConnectionId,
        peer: NodeId,
        bytes: &[u8],
        deliver: &mut Deliver<'_>,
    ) -> Result<usize, ConnectionError> {
        let header = self.local.frame_header(self.local.address_id);
        let mut unread = bytes;
        let mut last_signal = None;
        // Bounded by the bytes.
        loop {
            if let Some(signal) = Signal::take(&mut unread) {
                last_signal = Some(signal);
                continue;
            }
            let Some(frame) = frames::take_frame(&mut unread, self.limits.frame_bytes)? else { break };
            self.metrics.bytes_in.add(frames::LENGTH_BYTES + frame.len());
            let (from, mut message) =
                codec::decode_frame_with(crc32fast::hash, frame, header.cluster, header.to)?;

            // The handshake has authenticated only `peer`. If a frame could name another sender, `peer`
            // could vote in the name of any node.
            if from != peer {
                return Err(Malformed::Recipient(from).into());
            }

            if self.local.is_open {
                self.read_introductions(&mut message)?;
            }
            if !self.cuts.contains(&from) {
                deliver(Sender::Peer(from), message)?;
                self.metrics.frames_in.add(1);
            }
        }

        if !bytes.is_empty() {
            self.on_heard(id, peer, last_signal);
        }
        Ok(bytes.len() - unread.len())
    }

    /// Closes a connection that has failed, and counts and logs the error.
    pub(crate) fn on_error(&mut self, id: ConnectionId, error: &ConnectionError) {
        let Some(address) = self.connections.get(&id).map(|connection| connection.address) else { return };

        let role = self.close(id);
        if !matches!(role, Role::Closed) {
            error.count(&self.metrics);
        }

        match role {
            Role::Dialling { peer, .. } | Role::Sending(peer, _) => self.on_dialled_error(peer, id, error),
            Role::Unknown => self.log_refusal(address, error),
            Role::Receiving(caller) => self.log_end(&caller, address, error),
            Role::Client { .. } | Role::Operator(_) => debug!(%address, "lost a client: {error}"),
            Role::Closed => {}
        }
    }

    /// Encodes a message into the buffer of its connection.
    ///
    /// Drops and counts the message if the peer is not connected, if the buffer is full, or if the message is
    /// too long. Machines tolerate lost messages, and resend those that still matter.
    pub(crate) fn send(
        &mut self,
        to: NodeId,
        route: Route,
        encode: impl FnOnce(&mut Vec<u8>) -> Result<(), BufferFull>,
    ) {
        let Self { local, limits, metrics, peers, connections, reply_connections, cuts, .. } = self;
        let peer = if cuts.contains(&to) { None } else { peers.get_mut(&to) };
        let Some(peer) = peer else {
            metrics.dropped_unreachable.add(1);
            return;
        };
        peer.used_at = self.now;

        let is_greeting = route == Route::Greeting;
        let may_reach_alias = is_greeting || local.is_open;
        // A link has reached an *alias* if the node that answered advertises another address than the dialled
        // one. That may be the wrong node, behind an outdated DNS name, so it must not receive ordinary
        // messages.
        let link = peer.link.as_ref().filter(|link| link.reached == Reached::Peer || may_reach_alias);

        // A reply needs a link too. A follower that cannot dial its leader would otherwise appear healthy,
        // although it can neither forward commands nor read.
        let id = link.map(|link| match route {
            Route::Dialled(lane) => link.lanes[lane],
            Route::Reply(lane) => reply_connections.get(&(to, lane)).copied().unwrap_or(link.lanes.urgent),
            Route::Greeting => link.lanes.urgent,
        });
        let connection = id.and_then(|id| connections.get_mut(&id));

        let buffer = match connection {
            Some(connection) if connection.stream.unsent_bytes() >= limits.outgoing_bytes => {
                metrics.dropped_full.add(1);
                return;
            }
            Some(connection) => connection.stream.buffer(),
            None if is_greeting => {
                peer.waiting.clear();
                &mut peer.waiting
            }
            None if local.is_open && peer.waiting.len() < limits.outgoing_bytes => &mut peer.waiting,
            None => {
                metrics.dropped_unreachable.add(1);
                return;
            }
        };

        match frames::append_frame(buffer, local.frame_header(to), limits.frame_bytes, encode) {
            Ok(bytes) => {
                metrics.frames_out.add(1);
                metrics.bytes_out.add(bytes);
            }
            Err(cause) => {
                // The machine resends an oversized message, which fails each time. To avoid flooding the log,
                // only the 1st, 2nd, 4th, 8th failure and so on are logged.
                metrics.dropped_oversize.add(1);
                let count = metrics.dropped_oversize.read();
                if count.is_power_of_two() {
                    incident!(
                        metrics.problems,
                        Kind::DroppedMessage,
                        peer = peer.address,
                        count,
                        "dropped a message{cause}"
                    );
                }
            }
        }
    }

    pub(crate) fn unsent(&mut self, id: ConnectionId) -> &[u8] {
        self.connections.get_mut(&id).map_or(&[], |connection| connection.stream.unsent())
    }

    pub(crate) fn on_sent(&mut self, id: ConnectionId, bytes: usize) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        connection.stream.on_sent(bytes);

        // The first write shows that the socket has connected, so the timeout of the handshake starts now.
        if let Role::Dialling { peer, ref mut is_connected, .. } = connection.role
            && !*is_connected
        {
            *is_connected = true;
            connection.deadline = Some(self.now.after(self.limits.handshake_timeout));
            self.on_connected(peer, id);
        }
    }

    pub(crate) fn set_cut(&mut self, address_id: NodeId, is_cut: bool) {
        if is_cut {
            self.cuts.insert(address_id);
        } else {
            self.cuts.remove(&address_id);
        }
    }

    /// Stops dialling all peers, and closes all connections.
    pub(crate) fn close_all(&mut self) {
        self.dial(&BTreeMap::new());

        let remaining: Vec<_> = self.connections.keys().copied().collect();
        for id in remaining {
            self.close(id);
        }
    }

    /// Returns the next action for the event loop. A closed connection is removed from the table only here.
    pub(crate) fn poll(&mut self) -> Option<NetworkAction> {
        let action = self.actions.pop_front()?;
        if let NetworkAction::Close(id) = action {
            self.connections.remove(&id);
        }
        Some(action)
    }

    /// The earliest time at which a connection times out, a ping or an attempt to connect is due, or
    /// accepting resumes.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        let timeouts = self.connections.values().filter_map(|connection| connection.deadline);
        let attempts = self.peers.values().filter_map(Peer::deadline);
        let pings = self.peers.values().filter_map(|peer| Some(peer.link.as_ref()?.pings.as_ref()?.next_at));
        timeouts.chain(attempts).chain(pings).chain(self.accept_resumes_at()).min()
    }

    /// Returns true if the connection carries messages for the machine.
    pub(crate) fn is_receiving(&self, id: ConnectionId) -> bool {
        self.connections.get(&id).is_some_and(|connection| {
            matches!(connection.role, Role::Receiving(_) | Role::Sending(_, Reached::Peer))
        })
    }

    /// Returns true if this node has a peer to dial, whether or not it is connected.
    pub(crate) fn has_peers(&self) -> bool {
        !self.peers.is_empty()
    }

    pub(crate) fn assert_invariants(&self) {
        let handshakes = self.handshakes.count();
        assert!(handshakes <= self.limits.handshakes.max(1), "the handshakes are limited");
        assert!(handshakes <= self.connections.len(), "each handshake has its own connection");
    }

    fn add(&mut self, connection: Connection) -> ConnectionId {
        self.last_id += 1;
        let id = ConnectionId(self.last_id);
        self.connections.insert(id, connection);
        id
    }

    /// Marks a connection as closed, and returns its previous role. The connection stays in the table until
    /// `poll` has returned [`NetworkAction::Close`].
    fn close(&mut self, id: ConnectionId) -> Role {
        let Some(connection) = self.connections.get_mut(&id) else { return Role::Closed };
        let role = std::mem::replace(&mut connection.role, Role::Closed);
        connection.deadline = None;
        self.handshakes.remove(id);
        self.reply_connections.retain(|_, connection| *connection != id);

        if matches!(role, Role::Client { .. }) {
            self.client_changes.push((id, false));
        }
        if !matches!(role, Role::Closed) {
            self.actions.push_back(NetworkAction::Close(id));
        }
        role
    }

    fn connection(&mut self, id: ConnectionId) -> &mut Connection {
        self.connections.get_mut(&id).expect("only `poll` removes a connection")
    }
}

#[cfg(test)]
mod tests;
