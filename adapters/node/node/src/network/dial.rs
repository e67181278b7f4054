//! The connections that this node dials.
//!
//! A name may have several IP addresses, or lead to another node for a while. A node may also be dialled
//! under an *alias*: an address other than the one that it advertises, such as a seed or a mapped port.
//!
//! The reply to a hello does not show whether the dialled address is an alias or an outdated name. So if the
//! answering node advertises another address than the dialled one, the connection carries only greetings, and
//! is closed after a few seconds. From the greetings, the two nodes learn each other's addresses. Once some
//! node is known to advertise the dialled address, an answer from any other node is refused.
//!
//! ```text
//!  Paused --> LookingUp --> Dialling --+--> a new link, which replaces an earlier one
//!    ^                       ^    |    |
//!    |                       +----+    |    the next address after a failure, or in a `Race`
//!    +---------------------------------+
//! ```

use crate::problem::{Kind, incident};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;
use std::{fmt, io, mem};

use quorate::{Instant, Lane, NodeId};
use tracing::{debug, info};

use super::backoff::Backoff;
use super::error::ConnectionError;
use super::handshake::{REPLY_BYTES, expects_pings};
use super::lane::PerLane;
use super::liveness::{Heard, Pings};
use super::race::Race;
use super::stream::Stream;
use super::{Connection, ConnectionId, NO_IP_ADDRESS, Network, NetworkAction, Role};

/// Time between two DNS look-ups of a connected peer. The same time limits a link that has reached an alias,
/// and with open membership an idle link.
const RECHECK_INTERVAL: Duration = Duration::from_secs(3);
/// Maximum number of look-ups in progress. If the resolver hangs, the look-ups of former peers pile up.
const MAX_LOOK_UPS: usize = 256;
/// Maximum number of addresses that are tried for one name.
const MAX_ADDRESSES: usize = 16;

/// A node that the machine wants to reach.
pub(super) struct Peer {
    pub(super) address: String,
    pub(super) link: Option<Link>,
    /// The frames that wait for a link: the latest greeting, or with open membership any messages.
    pub(super) waiting: Vec<u8>,
    /// The time of the last message to the peer.
    pub(super) used_at: Instant,
    attempt: Attempt,
    backoff: Backoff,
    /// True once a node that advertises the dialled address has answered. The address is then known not to be
    /// an alias.
    pub(super) has_answered: bool,
    /// The IP address at which that node has last answered. It is dialled first.
    answered_at: Option<SocketAddr>,
    /// A connection from the peer existed when the current attempt started to dial.
    was_calling: bool,
    /// The peer has connected to this node since the last attempt started.
    has_called: bool,
    /// Number of links so far that have reached an alias.
    alias_links: usize,
    /// Why the last attempt has failed.
    error: Option<String>,
}

/// The two connections to a peer, one for each lane. They are opened and closed together, so a peer that
/// receives heartbeats also receives entries.
pub(super) struct Link {
    pub(super) lanes: PerLane<ConnectionId>,
    pub(super) reached: Reached,
    /// `None` if the other end answers no pings.
    pub(super) pings: Option<Pings>,
    address: SocketAddr,
    since: Instant,
}

/// The node that has answered a hello.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Reached {
    /// A node with another address, which may be the wrong one.
    Alias,
    /// The node that was dialled.
    Peer,
}

enum Attempt {
    /// The next attempt starts at `until`, or already at `earliest` if the peer connects to this node.
    Paused {
        earliest: Instant,
        until: Instant,
    },
    LookingUp,
    Dialling {
        race: Race<Candidate>,
        /// Why the addresses have failed so far.
        error: Option<String>,
    },
}

/// The connections to one IP address of a peer, until they become a link.
struct Candidate {
    lanes: PerLane<ConnectionId>,
    answers: PerLane<Option<Reached>>,
}

impl Candidate {
    fn has(&self, connection: ConnectionId) -> bool {
        self.lanes.all().contains(&connection)
    }
}

impl Peer {
    pub(super) fn deadline(&self) -> Option<Instant> {
        match &self.attempt {
            Attempt::Paused { until, .. } => Some(*until),
            Attempt::LookingUp => None,
            Attempt::Dialling { race, .. } => race.deadline(),
        }
    }

    /// Shortens the pause, because the peer has connected to this node and so is running.
    pub(super) fn on_call(&mut self) {
        self.has_called = true;
        if let Attempt::Paused { earliest, until } = &mut self.attempt {
            *until = *earliest;
        }
    }

    fn is_connected(&self) -> bool {
        self.link.as_ref().is_some_and(|link| link.reached == Reached::Peer)
    }

    /// Schedules the next attempt to connect. With a link, that attempt only checks the link again. Without a
    /// link, it follows after a backoff, which is short if the peer has connected to this node and so is
    /// running.
    fn pause(&mut self, now: Instant) {
        // Even the short delay is above zero. Without a delay, two nodes that close each other's connections
        // would redial in a tight loop.
        let (short_delay, regular_delay) = match self.link {
            Some(_) => (RECHECK_INTERVAL, RECHECK_INTERVAL),
            None => self.backoff.next_delays(),
        };
        let delay = if self.has_called { short_delay } else { regular_delay };
        self.attempt = Attempt::Paused { earliest: now.after(short_delay), until: now.after(delay) };
    }
}

impl Network {
    /// Connects to these addresses, and disconnects from all other peers. With open membership, the addresses
    /// are only stored as contacts, and are dialled when a message is sent to them.
    pub(crate) fn dial(&mut self, addresses: &BTreeMap<NodeId, String>) {
        let former_peers: Vec<_> =
            self.peers.keys().copied().filter(|id| !addresses.contains_key(id)).collect();
        for id in former_peers {
            self.remove_peer(id);
            self.close_connections_from(id);
        }

        if self.local.is_open {
            self.book.contacts.clone_from(addresses);
            return;
        }

        for (id, address) in addresses {
            self.add_peer(*id, address);
        }
        self.begin_due_attempts();
    }

    /// Returns the peer with this ID, and adds it if it is new. The first attempt to connect to a new peer
    /// may start at once.
    pub(super) fn add_peer(&mut self, id: NodeId, address: &str) -> &mut Peer {
        self.peers.entry(id).or_insert_with(|| Peer {
            address: address.into(),
            link: None,
            waiting: Vec::new(),
            used_at: self.now,
            attempt: Attempt::Paused { earliest: self.now, until: self.now },
            backoff: Backoff::new(&self.limits, self.rng.next()),
            has_answered: false,
            answered_at: None,
            was_calling: false,
            has_called: false,
            alias_links: 0,
            error: None,
        })
    }

    pub(super) fn remove_peer(&mut self, id: NodeId) {
        self.end_link(id);
        self.end_attempt(id);
        self.peers.remove(&id);
    }

    /// Starts an attempt to connect for each peer whose pause has ended, and dials the addresses that are
    /// due.
    pub(super) fn begin_due_attempts(&mut self) {
        let due_peers: Vec<_> = self
            .peers
            .iter()
            .filter(|(_, peer)| peer.deadline().is_some_and(|deadline| deadline <= self.now))
            .map(|(id, _)| *id)
            .collect();
        for id in due_peers {
            match self.peer(id).attempt {
                Attempt::Dialling { .. } => self.dial_next(id),
                Attempt::Paused { .. } | Attempt::LookingUp => self.begin_attempt(id),
            }
        }
    }

    /// Resolves the address of a peer, in order to dial it. An idle peer of an open membership is removed
    /// instead, and a link that has reached an alias is closed instead.
    fn begin_attempt(&mut self, id: NodeId) {
        let peer = &self.peers[&id];
        let is_idle_on_demand = self.local.is_open && self.now.since(peer.used_at) >= RECHECK_INTERVAL;
        if is_idle_on_demand {
            self.remove_peer(id);
            return;
        }
        if peer.link.as_ref().is_some_and(|link| link.reached == Reached::Alias) {
            self.on_link_lost(id, &ConnectionError::TimedOut);
            return;
        }

        let peer = self.peer(id);
        peer.attempt = Attempt::LookingUp;
        peer.has_called = false;

        // A numeric address needs no DNS look-up.
        let name = peer.address.clone();
        match name.parse() {
            _ if self.dials_names => self.on_looked_up(id, Ok(vec![NO_IP_ADDRESS])),
            Ok(address) => self.on_looked_up(id, Ok(vec![address])),
            Err(_) => self.begin_look_up(id, name),
        }
    }

    /// Asks the event loop to resolve the name of a peer. The attempt to connect fails if too many look-ups
    /// are in progress.
    fn begin_look_up(&mut self, id: NodeId, name: String) {
        if self.look_ups.len() >= MAX_LOOK_UPS {
            self.end_failed_attempt(id, &ConnectionError::TimedOut);
            return;
        }

        // If an earlier look-up is still in progress, this attempt uses its result.
        let is_new = self.look_ups.insert(id);
        if is_new {
            self.actions.push_back(NetworkAction::LookUp(id, name));
        }
    }

    /// Handles the result of a look-up, and dials the first address.
    ///
    /// The node sets no timeout for a look-up, because the resolver has its own. A shorter timeout here would
    /// abort every attempt before a slow name server answers.
    pub(crate) fn on_looked_up(&mut self, id: NodeId, found: io::Result<Vec<SocketAddr>>) {
        self.look_ups.remove(&id);
        let incoming_address = self.calling_address(id);
        let Some(peer) = self.peers.get_mut(&id) else { return };
        if !matches!(peer.attempt, Attempt::LookingUp) {
            return;
        }

        // The error is reported only if there is no address to try.
        let (mut addresses, error) = match found {
            Ok(found) => (found, io::Error::new(io::ErrorKind::NotFound, "the host name has no address")),
            Err(error) => (Vec::new(), error),
        };
        addresses.truncate(MAX_ADDRESSES);
        peer.was_calling = incoming_address.is_some();

        match &peer.link {
            // The name still leads to the address of the link, so there is nothing to dial.
            Some(link) if addresses.contains(&link.address) => addresses.clear(),
            // The name has moved or cannot be resolved. The link stays until a new address answers.
            Some(_) => {}
            None => {
                // Each link that has reached an alias rotates the list by one more place. Otherwise a wrong
                // node at the first address would keep this node from ever dialling the peer at a later
                // address.
                let skipped = peer.alias_links.checked_rem(addresses.len()).unwrap_or_default();
                addresses.rotate_left(skipped);

                // The DNS may be out of date, so the address from which the peer has connected is tried too.
                // The exception is a managed peer that has never answered at its name. Without that
                // exception, a node could join under a name that nobody can reach.
                let may_bypass_name =
                    (self.local.has_fixed_peers() || peer.has_answered) && !self.local.is_open;
                if let Some(incoming_address) = incoming_address
                    && may_bypass_name
                    && !self.dials_names
                    && !addresses.contains(&incoming_address)
                {
                    addresses.push(incoming_address);
                }
            }
        }

        if addresses.is_empty() {
            self.end_failed_attempt(id, &ConnectionError::Unresolved(error));
            return;
        }
        peer.attempt = Attempt::Dialling { race: Race::new(addresses, peer.answered_at), error: None };
        self.dial_next(id);
    }

    /// Dials the next address of a peer if it is due, or ends the attempt if all addresses have failed.
    fn dial_next(&mut self, id: NodeId) {
        let now = self.now;
        let Attempt::Dialling { race, error } = &mut self.peer(id).attempt else { return };
        if race.is_lost() {
            let error = error.take().unwrap_or_default();
            self.end_failed_attempt(id, &error);
            return;
        }
        let Some(address) = race.poll(now) else { return };

        match self.open_lanes(id, address) {
            Ok(lanes) => {
                let Attempt::Dialling { race, .. } = &mut self.peer(id).attempt else { return };
                race.add(now, address, Candidate { lanes, answers: PerLane::default() });
            }
            Err(error) => self.end_failed_attempt(id, &ConnectionError::from(error)),
        }
    }

    /// Continues only with the address that has connected first.
    ///
    /// The race must end before a second hello is sent. The peer replaces a caller's earlier connection by
    /// the later one, so on a slow link each end would close the connection that the other end has kept.
    pub(super) fn on_connected(&mut self, id: NodeId, connection: ConnectionId) {
        let Attempt::Dialling { race, .. } = &mut self.peer(id).attempt else { return };
        for loser in race.decide(|candidate| candidate.has(connection)) {
            // The event loop would still send the last bytes of a closed connection.
            for lane in loser.lanes.all() {
                self.connection(lane).stream = Stream::new(None);
            }
            self.abandon(&loser);
        }
    }

    fn abandon(&mut self, candidate: &Candidate) {
        for connection in candidate.lanes.all() {
            self.close(connection);
        }
    }

    /// Opens a connection for each lane, or none after an error. With open membership, both lanes share one
    /// connection.
    fn open_lanes(&mut self, id: NodeId, address: SocketAddr) -> io::Result<PerLane<ConnectionId>> {
        let data_stream = self.new_stream_to(id)?;
        let urgent_stream = if self.local.is_open { None } else { Some(self.new_stream_to(id)?) };

        let data = self.open(id, Lane::Data, address, data_stream);
        let urgent = match urgent_stream {
            Some(stream) => self.open(id, Lane::Urgent, address, stream),
            None => data,
        };
        Ok(PerLane { data, urgent })
    }

    fn new_stream_to(&self, id: NodeId) -> io::Result<Stream> {
        let name = &self.peers[&id].address;
        let encryption = self.security.as_ref().map(|security| security.connect(name)).transpose()?;
        Ok(Stream::new(encryption))
    }

    /// Queues the hello on a new connection, and asks the event loop to connect it.
    fn open(&mut self, peer: NodeId, lane: Lane, address: SocketAddr, mut stream: Stream) -> ConnectionId {
        stream.buffer().extend(self.local.hello(peer, lane));
        let role = Role::Dialling { peer, lane, is_connected: false };
        let deadline = Some(self.now.after(self.limits.connect_timeout));
        let id = self.add(Connection { address, stream, role, deadline, heard: Heard::Nothing });
        self.actions.push_back(if self.dials_names {
            NetworkAction::Dial(id, self.peers[&peer].address.clone())
        } else {
            NetworkAction::Connect(id, address)
        });
        id
    }

    /// Checks the reply to a hello. Returns the size of the reply, or zero while it is incomplete.
    pub(super) fn read_reply(
        &mut self,
        connection_id: ConnectionId,
        peer_id: NodeId,
        lane: Lane,
        bytes: &[u8],
    ) -> Result<usize, ConnectionError> {
        let Some(reply) = bytes.first_chunk() else { return Ok(0) };
        let Peer { has_answered, was_calling, .. } = self.peers[&peer_id];
        let reached = match self.local.check_reply(peer_id, reply)? {
            responder if responder == peer_id => Reached::Peer,
            responder if responder == self.local.address_id => return Err(ConnectionError::ReachedItself),
            // Some node is known to advertise the dialled address, but another node has answered. So the name
            // is out of date or misconfigured. The next IP address of the name may still lead to the peer.
            _ if has_answered || was_calling => return Err(ConnectionError::ReachedOther),
            _ => Reached::Alias,
        };

        self.metrics.connections.add(1);
        let connection = self.connection(connection_id);
        connection.role = Role::Sending(peer_id, reached);
        connection.deadline = None;

        let pings = expects_pings(reply, self.local.address_id).then(|| Pings::new(self.now));
        self.on_lane_answered(peer_id, connection_id, lane, reached, pings);
        Ok(REPLY_BYTES)
    }

    /// Records the answer on one lane. Once all connections of the attempt are answered, they become the link
    /// to the peer. If either lane has reached an alias, the whole link is marked as reaching an alias.
    fn on_lane_answered(
        &mut self,
        id: NodeId,
        connection: ConnectionId,
        lane: Lane,
        reached: Reached,
        pings: Option<Pings>,
    ) {
        self.on_connected(id, connection);

        let since = self.now;
        let Attempt::Dialling { race, .. } = &mut self.peer(id).attempt else { return };
        let Some((address, Candidate { lanes, answers })) = race.find(|it| it.has(connection)) else {
            return;
        };
        answers[lane] = Some(reached);

        // `None < Some(Alias) < Some(Peer)`, so the minimum is `None` until both lanes are answered.
        let is_shared = lanes.data == lanes.urgent;
        let reached_by_all = if is_shared { answers.data } else { answers.data.min(answers.urgent) };
        if let Some(reached_by_link) = reached_by_all {
            let pings = pings.filter(|_| reached_by_link == Reached::Peer);
            let link = Link { lanes: *lanes, reached: reached_by_link, pings, address, since };
            self.begin_link(id, link);
        }
    }

    /// Makes `link` the link to a peer, in place of any earlier link. Sends the frames that have waited for a
    /// connection, and schedules the next check of the link.
    fn begin_link(&mut self, id: NodeId, link: Link) {
        self.end_link(id);
        self.handshakes.on_peer_reached(link.address.ip());
        self.book.errors.remove(&id);

        let mut waiting = mem::take(&mut self.peer(id).waiting);
        self.connection(link.lanes.urgent).stream.buffer().append(&mut waiting);

        let now = self.now;
        let is_open = self.local.is_open;
        let peer = self.peer(id);
        match link.reached {
            // With open membership, links are opened and closed all the time, so they are not logged.
            Reached::Peer if is_open => {}
            Reached::Peer => {
                peer.has_answered = true;
                peer.answered_at = Some(link.address);
                info!(peer = peer.address, address = %link.address, "connected");
            }
            Reached::Alias => {
                peer.alias_links = peer.alias_links.wrapping_add(1);
                debug!(peer = peer.address, "connected to a node that has another address");
            }
        }

        peer.link = Some(link);
        peer.error = None;
        peer.pause(now);
        self.has_changed = true;
    }

    /// Handles the failure of a dialled connection. If the connection belongs to the established link, the
    /// link is closed. If it belongs to an attempt to connect, the next address is tried.
    pub(super) fn on_dialled_error(&mut self, id: NodeId, connection: ConnectionId, error: &ConnectionError) {
        let belongs_to_link =
            self.peer(id).link.as_ref().is_some_and(|link| link.lanes.all().contains(&connection));
        if belongs_to_link {
            self.on_link_lost(id, error);
            return;
        }

        let Attempt::Dialling { race, error: reported } = &mut self.peer(id).attempt else { return };
        let Some(failed) = race.remove(|candidate| candidate.has(connection)) else { return };
        // The timeout of a silent address must not hide what another address has answered.
        if reported.is_none() || !matches!(error, ConnectionError::TimedOut) {
            *reported = Some(error.to_string());
        }

        self.abandon(&failed);
        self.dial_next(id);
    }

    /// Closes the link to a peer, and schedules a new attempt to connect unless one is in progress. With open
    /// membership, the peer is removed instead, until the next message to it.
    fn on_link_lost(&mut self, id: NodeId, error: &ConnectionError) {
        if self.local.is_open {
            self.remove_peer(id);
            return;
        }
        let Some(link) = self.end_link(id) else { return };

        let now = self.now;
        let peer = self.peer(id);
        if link.reached == Reached::Peer {
            info!(peer = peer.address, "disconnected: {error}");
        }

        peer.backoff.on_disconnected(now.since(link.since));
        if matches!(peer.attempt, Attempt::Paused { .. }) {
            peer.pause(now);
        }
    }

    /// Ends a failed attempt to connect, and schedules the next attempt. Logs the error unless the peer still
    /// has a link. The log entry is a warning only if the error differs from the previous error.
    fn end_failed_attempt(&mut self, id: NodeId, error: &dyn fmt::Display) {
        self.end_attempt(id);
        let now = self.now;
        let peer = self.peer(id);
        peer.pause(now);
        if peer.link.is_some() {
            return;
        }

        let address = peer.address.clone();
        let error = error.to_string();
        let previous_error = peer.error.replace(error.clone());

        let deserves_warning = if self.local.is_open {
            // With open membership, the node does not retry by itself. The next message to the peer starts
            // another attempt.
            self.remove_peer(id);
            self.book.record_error(id, &error)
        } else {
            previous_error.as_ref() != Some(&error)
        };
        if deserves_warning {
            incident!(
                self.metrics.problems,
                Kind::ConnectionFailure,
                peer = address,
                "cannot connect: {error}"
            );
        } else {
            debug!(peer = address, "cannot connect: {error}");
        }
    }

    /// Closes the connections of the link to a peer. Returns the link, if there was one.
    fn end_link(&mut self, id: NodeId) -> Option<Link> {
        let link = self.peer(id).link.take()?;
        for connection in link.lanes.all() {
            self.close(connection);
        }
        self.has_changed = true;
        Some(link)
    }

    /// Closes the connections of the attempt.
    fn end_attempt(&mut self, id: NodeId) {
        let Attempt::Dialling { race, .. } = &mut self.peer(id).attempt else { return };
        for candidate in race.end() {
            self.abandon(&candidate);
        }
    }

    /// The address IDs of the peers that this node can send to.
    pub(crate) fn connected_peers(&self) -> impl Iterator<Item = NodeId> {
        self.peers.iter().filter(|(_, peer)| peer.is_connected()).map(|(id, _)| *id)
    }

    /// The addresses to which this node cannot connect at the moment, each with the cause.
    pub(crate) fn connection_errors(&self) -> Vec<(String, String)> {
        let mut errors = BTreeMap::new();
        for peer in self.peers.values() {
            if let Some(error) = &peer.error {
                errors.insert(peer.address.clone(), error.clone());
            }
        }
        // With open membership, a peer is removed when an attempt fails, so its error is in the address book.
        for (id, error) in &self.book.errors {
            if let Some(address) = self.book.contacts.get(id) {
                errors.insert(address.clone(), error.clone());
            }
        }
        errors.into_iter().collect()
    }

    fn peer(&mut self, id: NodeId) -> &mut Peer {
        self.peers.get_mut(&id).expect("the connections of a peer end before it is removed")
    }
}
