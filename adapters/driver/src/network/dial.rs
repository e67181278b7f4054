//! The connections that this node dials.
//!
//! A name may have several IP addresses, or lead to another node for a while. A node may also be dialled
//! under an *alias*, which is not the address that it calls its own: a seed, or a mapped port. One reply
//! cannot tell an alias from a stale name. So a connection to another node than the dialled one carries only
//! greetings, by which the two learn each other's addresses, and does not last. It is refused once the
//! address is known to be that of some node.
//!
//! ```text
//!  Paused --> LookingUp --> Dialling --+--> a new link, in the place of an earlier one
//!    ^                       ^    |    |
//!    |                       +----+    |    the next address after a failure
//!    +---------------------------------+
//! ```

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use quorate::{Instant, NodeId};
use tracing::{debug, info, warn};

use super::backoff::Backoff;
use super::error::ConnectionError;
use super::handshake::REPLY_BYTES;
use super::lane::{Lane, PerLane};
use super::stream::Stream;
use super::{Connection, ConnectionId, Network, NetworkAction, Role};

/// The time after which a link to an alias or an idle link on demand ends, and between two look-ups of a
/// peer that is connected.
const RECHECK_INTERVAL: Duration = Duration::from_secs(3);
/// Look-ups in progress. A resolver that hangs keeps those of former peers.
const MAX_LOOK_UPS: usize = 256;
/// Addresses of one name that are tried.
const MAX_ADDRESSES: usize = 16;

/// A node that the machine wants to reach.
pub(super) struct Peer {
    pub(super) address: String,
    pub(super) link: Option<Link>,
    /// The frame of the latest greeting, or the frames for a link on demand, while there is no link.
    pub(super) waiting: Vec<u8>,
    /// The time of the last message.
    pub(super) used_at: Instant,
    attempt: Attempt,
    backoff: Backoff,
    /// The peer itself has answered an attempt.
    pub(super) has_answered: bool,
    /// A connection from the peer existed when the present attempt began.
    was_calling: bool,
    /// It has opened one since.
    has_called: bool,
    /// Links to an alias so far.
    aliases: usize,
    /// Why the last attempt has failed.
    error: Option<String>,
}

/// The connections of both lanes. They begin and end together, so a peer that gets heartbeats also gets
/// entries.
pub(super) struct Link {
    pub(super) lanes: PerLane<ConnectionId>,
    pub(super) reached: Reached,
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
    /// A call of the peer ends the pause at `earliest`.
    Paused {
        earliest: Instant,
        until: Instant,
    },
    LookingUp,
    Dialling {
        address: SocketAddr,
        lanes: PerLane<ConnectionId>,
        answers: PerLane<Option<Reached>>,
        /// The next addresses to try, from the end.
        others: Vec<SocketAddr>,
    },
}

impl Peer {
    pub(super) const fn deadline(&self) -> Option<Instant> {
        match self.attempt {
            Attempt::Paused { until, .. } => Some(until),
            Attempt::LookingUp | Attempt::Dialling { .. } => None,
        }
    }

    /// The peer has connected to this node, so it runs.
    pub(super) fn on_call(&mut self) {
        self.has_called = true;
        if let Attempt::Paused { earliest, until } = &mut self.attempt {
            *until = *earliest;
        }
    }

    fn is_connected(&self) -> bool {
        self.link.as_ref().is_some_and(|link| link.reached == Reached::Peer)
    }

    fn pause(&mut self, now: Instant) {
        // Two nodes that close each other's connections must not wake each other without a pause.
        let (shortest, delay) = match self.link {
            Some(_) => (RECHECK_INTERVAL, RECHECK_INTERVAL),
            None => self.backoff.next_delays(),
        };
        let delay = if self.has_called { shortest } else { delay };
        self.attempt = Attempt::Paused { earliest: now.after(shortest), until: now.after(delay) };
    }
}

impl Network {
    /// Connects to these addresses, and to no others. With open membership, they are only the first contacts.
    pub(crate) fn dial(&mut self, addresses: &BTreeMap<NodeId, String>) {
        for former in Vec::from_iter(self.peers.keys().copied().filter(|id| !addresses.contains_key(id))) {
            self.remove_peer(former);
            self.close_calls_of(former);
        }
        if self.local.is_open {
            return self.book.contacts.clone_from(addresses);
        }
        addresses.iter().for_each(|(id, address)| _ = self.add_peer(*id, address));
        self.begin_due_attempts();
    }

    pub(super) fn add_peer(&mut self, id: NodeId, address: &str) -> &mut Peer {
        self.peers.entry(id).or_insert_with(|| Peer {
            address: address.into(),
            link: None,
            waiting: Vec::new(),
            used_at: self.now,
            attempt: Attempt::Paused { earliest: self.now, until: self.now },
            backoff: Backoff::new(&self.limits, self.rng.next()),
            has_answered: false,
            was_calling: false,
            has_called: false,
            aliases: 0,
            error: None,
        })
    }

    pub(super) fn remove_peer(&mut self, id: NodeId) {
        self.end_link(id);
        self.end_attempt(id);
        self.peers.remove(&id);
    }

    pub(super) fn begin_due_attempts(&mut self) {
        let due = self.peers.iter().filter(|(_, peer)| peer.deadline().is_some_and(|at| at <= self.now));
        Vec::from_iter(due.map(|(id, _)| *id)).into_iter().for_each(|id| self.begin_attempt(id));
    }

    fn begin_attempt(&mut self, id: NodeId) {
        if self.local.is_open && self.now.since(self.peers[&id].used_at) >= RECHECK_INTERVAL {
            return self.remove_peer(id);
        }
        if self.peer(id).link.as_ref().is_some_and(|link| link.reached == Reached::Alias) {
            return self.on_link_lost(id, &ConnectionError::TimedOut);
        }
        let peer = self.peer(id);
        (peer.attempt, peer.has_called) = (Attempt::LookingUp, false);
        let address = peer.address.clone();
        match address.parse() {
            Ok(address) => self.on_looked_up(id, Ok(vec![address])),
            Err(_) if self.look_ups.len() >= MAX_LOOK_UPS => {
                self.end_failed_attempt(id, &ConnectionError::TimedOut)
            }
            Err(_) if self.look_ups.insert(id) => self.actions.push_back(NetworkAction::LookUp(id, address)),
            // An earlier look-up is still in progress, and its result counts.
            Err(_) => {}
        }
    }

    /// Takes the IP addresses of a peer. The resolver has its own timeouts: a shorter one here would end each
    /// attempt before a slow name server answers.
    pub(crate) fn on_looked_up(&mut self, id: NodeId, found: io::Result<Vec<SocketAddr>>) {
        self.look_ups.remove(&id);
        let (calling, is_fixed) = (self.calling_address(id), self.local.has_fixed_peers());
        let Some(peer) = self.peers.get_mut(&id).filter(|peer| matches!(peer.attempt, Attempt::LookingUp))
        else {
            return;
        };
        let (mut named, error) = match found {
            Ok(named) => (named, io::Error::new(io::ErrorKind::NotFound, "the host name has no address")),
            Err(error) => (Vec::new(), error),
        };
        named.truncate(MAX_ADDRESSES);
        peer.was_calling = calling.is_some();
        match &peer.link {
            Some(link) if named.contains(&link.address) => named.clear(),
            // If another address answers, the link is to a former holder of the name.
            Some(_) => {}
            None => {
                // An alias at the first address must not hide the peer at a later one.
                let turn = peer.aliases.checked_rem(named.len()).unwrap_or_default();
                named.rotate_left(turn);
                // A name may be out of date, so the address from which the peer calls is tried too. A new
                // managed node must first answer at its name, or it could join under one that nobody can
                // reach.
                let may_bypass = (is_fixed || peer.has_answered) && !self.local.is_open;
                named.extend(calling.filter(|calling| may_bypass && !named.contains(calling)));
            }
        }
        named.reverse();
        self.try_next(id, named, &error.into());
    }

    /// Dials the last of these addresses. If there is none, the attempt has failed with `error`.
    fn try_next(&mut self, id: NodeId, mut others: Vec<SocketAddr>, error: &ConnectionError) {
        let Some(address) = others.pop() else { return self.end_failed_attempt(id, error) };
        let name = &self.peers[&id].address;
        let encryption = || self.security.as_ref().map(|security| security.connect(name)).transpose();
        match encryption().and_then(|data| Ok((data, (!self.local.is_open).then(encryption).transpose()?))) {
            Ok((data, urgent)) => {
                let data = self.open(id, Lane::Data, address, Stream::new(data));
                let urgent = urgent.map_or(data, |it| self.open(id, Lane::Urgent, address, Stream::new(it)));
                let (lanes, answers) = (PerLane { data, urgent }, PerLane::default());
                self.peer(id).attempt = Attempt::Dialling { address, lanes, answers, others };
            }
            Err(error) => self.end_failed_attempt(id, &error.into()),
        }
    }

    fn open(&mut self, peer: NodeId, lane: Lane, address: SocketAddr, mut stream: Stream) -> ConnectionId {
        stream.buffer().extend(self.local.hello(peer, lane));
        let role = Role::Dialling { peer, lane, is_connected: false };
        let deadline = Some(self.now.after(self.limits.connect_timeout));
        let id = self.add(Connection { address, stream, role, deadline });
        self.actions.push_back(NetworkAction::Connect(id, address));
        id
    }

    /// Checks the reply to a hello. Returns its size, or zero while it is not complete.
    pub(super) fn read_reply(
        &mut self,
        connection: ConnectionId,
        id: NodeId,
        lane: Lane,
        bytes: &[u8],
    ) -> Result<usize, ConnectionError> {
        let Some(reply) = bytes.first_chunk() else { return Ok(0) };
        let Peer { has_answered, was_calling, .. } = self.peers[&id];
        let reached = match self.local.check_reply(id, reply)? {
            found if found == id => Reached::Peer,
            found if found == self.local.address_id => return Err(ConnectionError::ReachedItself),
            // Rule handshake.destination: An address that a node calls its own is no alias of another one.
            _ if has_answered || was_calling => return Err(ConnectionError::ReachedOther),
            _ => Reached::Alias,
        };
        self.metrics.connections.add(1);
        let connection = self.connection(connection);
        (connection.role, connection.deadline) = (Role::Sending(id), None);
        let since = self.now;
        if let Attempt::Dialling { address, lanes, answers, .. } = &mut self.peer(id).attempt {
            answers[lane] = Some(reached);
            let of_both =
                if lanes.data == lanes.urgent { answers.data } else { answers.data.min(answers.urgent) };
            if let Some(reached) = of_both {
                let link = Link { lanes: *lanes, reached, address: *address, since };
                self.begin_link(id, link);
            }
        }
        Ok(REPLY_BYTES)
    }

    fn begin_link(&mut self, id: NodeId, link: Link) {
        self.end_link(id);
        self.handshakes.on_peer_reached(link.address.ip());
        let mut waiting = std::mem::take(&mut self.peer(id).waiting);
        self.connection(link.lanes.urgent).stream.buffer().append(&mut waiting);
        self.book.errors.remove(&id);
        let (now, is_open, peer) = (self.now, self.local.is_open, self.peer(id));
        match link.reached {
            // Links on demand come and go all the time, and stay out of the log.
            Reached::Peer if is_open => {}
            Reached::Peer => {
                peer.has_answered = true;
                info!(peer = peer.address, address = %link.address, "connected");
            }
            Reached::Alias => {
                peer.aliases = peer.aliases.wrapping_add(1);
                debug!(peer = peer.address, "connected to a node that has another address");
            }
        }
        (peer.link, peer.error) = (Some(link), None);
        peer.pause(now);
        self.has_changed = true;
    }

    /// Handles the end of a connection, which belongs to the link or to the attempt.
    pub(super) fn on_dialled_error(&mut self, id: NodeId, connection: ConnectionId, error: &ConnectionError) {
        if self.peer(id).link.as_ref().is_some_and(|link| link.lanes.all().contains(&connection)) {
            self.on_link_lost(id, error);
        } else {
            let others = self.end_attempt(id);
            self.try_next(id, others, error);
        }
    }

    fn on_link_lost(&mut self, id: NodeId, error: &ConnectionError) {
        if self.local.is_open {
            return self.remove_peer(id);
        }
        let Some(link) = self.end_link(id) else { return };
        let (now, peer) = (self.now, self.peer(id));
        if link.reached == Reached::Peer {
            info!(peer = peer.address, "disconnected: {error}");
        }
        peer.backoff.on_disconnected(now.since(link.since));
        if matches!(peer.attempt, Attempt::Paused { .. }) {
            peer.pause(now);
        }
    }

    fn end_failed_attempt(&mut self, id: NodeId, error: &ConnectionError) {
        let (now, peer) = (self.now, self.peer(id));
        peer.pause(now);
        if peer.link.is_some() {
            return;
        }
        let (address, error) = (peer.address.clone(), error.to_string());
        let mut is_news = peer.error.replace(error.clone()) != peer.error;
        if self.local.is_open {
            // The next message begins another attempt. Members are expected to fail, and contacts are not.
            self.remove_peer(id);
            is_news = self.book.contacts.contains_key(&id)
                && self.book.errors.insert(id, error.clone()).as_ref() != Some(&error);
        }
        if is_news {
            warn!(code = "Q301", peer = address, "cannot connect: {error}");
        } else {
            debug!(peer = address, "cannot connect: {error}");
        }
    }

    fn end_link(&mut self, id: NodeId) -> Option<Link> {
        let link = self.peer(id).link.take()?;
        link.lanes.all().into_iter().for_each(|connection| _ = self.close(connection));
        self.has_changed = true;
        Some(link)
    }

    /// Closes the connections of the attempt, and returns the addresses that it has not tried.
    fn end_attempt(&mut self, id: NodeId) -> Vec<SocketAddr> {
        let Attempt::Dialling { lanes, others, .. } = &mut self.peer(id).attempt else { return Vec::new() };
        let (lanes, others) = (lanes.all(), std::mem::take(others));
        lanes.into_iter().for_each(|connection| _ = self.close(connection));
        others
    }

    /// The address IDs of the peers that this node can send to.
    pub(crate) fn connected_peers(&self) -> impl Iterator<Item = NodeId> {
        self.peers.iter().filter(|(_, peer)| peer.is_connected()).map(|(id, _)| *id)
    }

    /// The addresses to which this node cannot connect at the moment, each with the cause.
    pub(crate) fn connection_errors(&self) -> Vec<(String, String)> {
        let errors = self.peers.values().filter_map(|peer| Some((peer.address.clone(), peer.error.clone()?)));
        let of_contact =
            |(id, error): (_, &String)| Some((self.book.contacts.get(id)?.clone(), error.clone()));
        Vec::from_iter(BTreeMap::from_iter(errors.chain(self.book.errors.iter().filter_map(of_contact))))
    }

    fn peer(&mut self, id: NodeId) -> &mut Peer {
        self.peers.get_mut(&id).expect("the connections of a peer end before it is removed")
    }
}
