//! A link is alive only while the peer itself answers on each lane. TCP cannot tell, because a proxy
//! acknowledges bytes that it never delivers.
//!
//! The dialling node sends a *ping* on each lane in every second, and the peer returns it. The link is closed
//! after some pings without an answer. The node counts pings and not time, so its own pauses do not count.
//!
//! A slow link is not closed. While a ping is late and other bytes arrive, the receiver reports that it is
//! *busy*. That answers for this lane. It also excuses the other connections between the two nodes, whose
//! pings may wait in the same queue of the network.
//!
//! A client hears the heartbeats of its node, so its pings need no answer. The node closes the connection
//! of a client that falls silent, and the client then misses the heartbeats.
//!
//! A peer of the first release gets no pings, and only [`Limits::tcp_user_timeout`] closes its link.

use std::time::Duration;

use quorate::{Instant, Lane, NodeId};

use super::error::ConnectionError;
use super::frames::LENGTH_BYTES;
use super::lane::PerLane;
use super::{ConnectionId, Network, Role};
#[cfg(doc)]
use crate::limits::Limits;

pub(super) const PING_INTERVAL: Duration = Duration::from_secs(1);
/// A client that has promised pings is disconnected after this time without a byte.
pub(super) const MAX_CLIENT_SILENCE: Duration = Duration::from_secs(5);
/// The number of pings in a row that a lane may leave unanswered.
const MAX_UNANSWERED: u8 = 4;
/// The next ping is late after this time.
const PING_DELAY: Duration = Duration::from_millis(1500);
/// Each interval between two pings has a report from a busy receiver.
const BUSY_INTERVAL: Duration = Duration::from_millis(500);

/// Takes the place of the length of a frame. As a length, it would be over a gigabyte.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Signal {
    Ping,
    Busy,
}

/// What a caller has sent after its hello.
#[derive(Clone, Copy)]
pub(super) enum Heard {
    Nothing,
    OnlyFrames,
    /// The connection reports from this time on that it is busy.
    Pings {
        busy_at: Instant,
    },
}

/// The pings of one link.
pub(super) struct Pings {
    pub(super) next_at: Instant,
    unanswered: PerLane<u8>,
    /// A connection with the peer has been busy since the last ping.
    is_excused: bool,
}

impl Signal {
    /// Removes a signal from the start of `bytes`.
    pub(super) fn take(bytes: &mut &[u8]) -> Option<Self> {
        let (prefix, rest) = bytes.split_first_chunk()?;
        let signal = [Self::Ping, Self::Busy].into_iter().find(|signal| signal.encode() == *prefix)?;
        *bytes = rest;
        Some(signal)
    }

    pub(super) const fn encode(self) -> [u8; LENGTH_BYTES] {
        match self {
            Self::Ping => *b"ping",
            Self::Busy => *b"busy",
        }
    }
}

impl Pings {
    pub(super) fn new(now: Instant) -> Self {
        Self { next_at: now, unanswered: PerLane::default(), is_excused: false }
    }

    /// Counts the next ping. Returns false if a lane has left too many unanswered.
    fn advance(&mut self, now: Instant) -> bool {
        self.next_at = now.after(PING_INTERVAL);
        if !std::mem::take(&mut self.is_excused) {
            self.unanswered.data += 1;
            self.unanswered.urgent += 1;
        }
        self.unanswered.all().iter().all(|count| *count <= MAX_UNANSWERED)
    }
}

impl Network {
    /// Sends the pings that are due, and closes the links that have stopped answering.
    pub(super) fn send_pings(&mut self) {
        let mut due = Vec::new();
        for link in self.peers.values_mut().filter_map(|peer| peer.link.as_mut()) {
            if let Some(pings) = link.pings.as_mut().filter(|pings| pings.next_at <= self.now) {
                due.push((link.lanes, pings.advance(self.now)));
            }
        }

        for (lanes, is_alive) in due {
            if is_alive {
                self.send_signal(lanes.data, Signal::Ping);
                self.send_signal(lanes.urgent, Signal::Ping);
            } else {
                self.on_error(lanes.data, &ConnectionError::TimedOut);
            }
        }
    }

    /// Handles bytes from `peer`. `signal` is the last one among them.
    pub(super) fn on_heard(&mut self, id: ConnectionId, peer: NodeId, signal: Option<Signal>) {
        let now = self.now;
        let connection = self.connection(id);
        match (&connection.role, signal) {
            (Role::Receiving(_), Some(_)) => {
                connection.heard = Heard::Pings { busy_at: now.after(PING_DELAY) };
                self.send_signal(id, Signal::Ping);
            }
            (Role::Receiving(_), None) => {
                if let Heard::Nothing = connection.heard {
                    connection.heard = Heard::OnlyFrames;
                }
                self.report_if_busy(id, peer);
            }
            (Role::Sending(..), Some(signal)) => {
                self.on_answer(id, peer);
                if signal == Signal::Busy {
                    self.excuse(peer);
                }
            }
            // Replies do not show that the peer still receives.
            (_, _) => {}
        }
    }

    /// Keeps all links alive while this node reads neither pings nor their answers.
    pub(crate) fn on_congested(&mut self) {
        let callers = self.callers().map(|(id, caller)| (id, caller.address_id));
        for (id, peer) in Vec::from_iter(callers) {
            self.report_if_busy(id, peer);
        }
        for peer in Vec::from_iter(self.peers.keys().copied()) {
            self.excuse(peer);
        }
    }

    /// Returns true until the first bytes of a caller show whether it sends pings. A congested node still
    /// reads those.
    pub(crate) fn is_new_caller(&self, id: ConnectionId) -> bool {
        let connection = self.connections.get(&id);
        connection.is_some_and(|it| matches!((&it.role, it.heard), (Role::Receiving(_), Heard::Nothing)))
    }

    fn report_if_busy(&mut self, id: ConnectionId, peer: NodeId) {
        let now = self.now;
        if let Heard::Pings { busy_at } = &mut self.connection(id).heard
            && *busy_at <= now
        {
            *busy_at = now.after(BUSY_INTERVAL);
            self.send_signal(id, Signal::Busy);
            self.excuse(peer);
        }
    }

    fn on_answer(&mut self, id: ConnectionId, peer: NodeId) {
        if let Some(link) = self.peers.get_mut(&peer).and_then(|peer| peer.link.as_mut())
            && let Some(pings) = &mut link.pings
        {
            for lane in [Lane::Data, Lane::Urgent].into_iter().filter(|lane| link.lanes[*lane] == id) {
                pings.unanswered[lane] = 0;
            }
        }
    }

    fn excuse(&mut self, peer: NodeId) {
        if let Some(pings) = self.peers.get_mut(&peer).and_then(|peer| peer.link.as_mut()?.pings.as_mut()) {
            pings.is_excused = true;
        }
    }

    /// A full buffer gets no signal. Its other bytes make the peer report that it is busy.
    fn send_signal(&mut self, id: ConnectionId, signal: Signal) {
        let max_bytes = self.limits.outgoing_bytes;
        let stream = &mut self.connection(id).stream;
        if stream.unsent_bytes() < max_bytes {
            stream.buffer().extend(signal.encode());
        }
    }
}

#[cfg(test)]
mod tests;
