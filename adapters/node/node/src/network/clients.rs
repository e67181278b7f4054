//! Connections between a client and a node. They use the port for peers, and carry frames in both directions.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use quorate::codec::{self, FrameHeader};
use quorate::{ClusterId, Instant, NodeId};
use serde::Serialize;

use super::error::ConnectionError;
use super::handshake::{Hello, REPLY_BYTES, check_client_reply, client_hello, expects_pings};
use super::liveness::{MAX_CLIENT_SILENCE, PING_INTERVAL, Signal};
use super::stream::{Encryption, Stream};
use super::{Connection, ConnectionId, Network, Role, frames};
use crate::problem::{Kind, incident};

/// Maximum size of a frame from a client: a command and its envelope.
pub(crate) const MAX_REQUEST_BYTES: usize = crate::limits::MAX_COMMAND_BYTES + (4 << 10);
/// Maximum size of a frame from a node to a client.
pub(crate) const MAX_RESPONSE_BYTES: usize = 8 << 20;
/// The header of all frames between a client and a node. All its fields are zero: the handshake has already
/// checked the application, and a client has no node ID.
const HEADER: FrameHeader =
    FrameHeader { cluster: ClusterId::new(0), from: NodeId::new(0), to: NodeId::new(0) };

/// Bytes that a node reads from all clients between two steps. The limit keeps its heartbeats on time.
const MAX_STEP_BYTES: usize = 1 << 20;

/// The places that a node reserves for the clients of other nodes: two for each host of shards.
const RESERVED_CLIENTS: usize = 32;

/// The hello of a client has this byte instead of a lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClientKind {
    External = 2,
    /// The client runs on a host of the cluster, so external clients must not lock it out.
    OfNode = 3,
}

/// Counts connections. Clones share the count, so the replicas of a host can share one limit.
#[derive(Clone, Default)]
pub(crate) struct Places(Arc<AtomicUsize>);

/// The place of one connection, which is free again when this value is dropped.
pub(super) struct Place(Places);

impl Places {
    /// `None` if `limit` places are taken.
    fn take(&self, limit: usize) -> Option<Place> {
        let increment = |taken| (taken < limit).then_some(taken + 1);
        self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, increment).ok()?;
        Some(Place(self.clone()))
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let Self(Places(taken)) = self;
        taken.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Serves clients round-robin when they send more than a node reads in one step.
#[derive(Default)]
pub(super) struct Intake {
    /// Bytes that were read from clients in this step.
    bytes: usize,
    /// The last client that was read in this step.
    last_read: Option<ConnectionId>,
    /// The client that was read last when the previous step reached `MAX_STEP_BYTES`. The current step reads
    /// only from clients with higher IDs.
    resume_after: Option<ConnectionId>,
}

impl Intake {
    pub(super) fn on_received(&mut self, id: ConnectionId, bytes: usize) {
        self.bytes += bytes;
        self.last_read = Some(id);
    }

    /// Returns true if the current step may still read from this client.
    pub(super) fn admits(&self, id: ConnectionId) -> bool {
        self.bytes < MAX_STEP_BYTES && Some(id) > self.resume_after
    }

    /// Resets the byte count for the next step. Returns true if the ended step may have skipped a client,
    /// because it has reached its limit or has started in the middle of the round.
    pub(super) fn end_step(&mut self) -> bool {
        let ended_step = std::mem::take(self);
        if ended_step.bytes >= MAX_STEP_BYTES {
            self.resume_after = ended_step.last_read;
        }
        self.resume_after.is_some() || ended_step.resume_after.is_some()
    }
}

/// The connections of a node to its clients.
pub struct ClientConnections<'n>(pub(crate) &'n mut Network);

impl Connection {
    const fn is_client(&self) -> bool {
        matches!(self.role, Role::Client { .. })
    }
}

impl Network {
    /// Returns false while a client has to wait for its turn.
    pub(crate) fn admits_bytes(&self, id: ConnectionId) -> bool {
        self.intake.admits(id) || !self.connections.get(&id).is_some_and(Connection::is_client)
    }

    /// Ends a step of the node. Returns true if a client may have been skipped, so that another step has to
    /// follow at once.
    pub(crate) fn end_step(&mut self) -> bool {
        self.intake.end_step()
    }

    /// Answers the hello of a client. Nothing that a client sends afterwards reaches the machine as the
    /// message of a peer.
    pub(super) fn admit_client(
        &mut self,
        id: ConnectionId,
        hello: &Hello<'_>,
        kind: ClientKind,
    ) -> Result<(), ConnectionError> {
        // A refused client also receives a reply, which names the reason.
        let (reply, admitted) = self.local.answer_client(hello, self.take_place(id, kind));
        self.connection(id).stream.buffer().extend(reply);
        let place = admitted?;

        self.handshakes.remove(id);
        self.client_changes.push((id, true));

        let deadline = hello.promises_pings().then(|| self.now.after(MAX_CLIENT_SILENCE));
        let connection = self.connection(id);
        connection.role = Role::Client { _place: place };
        connection.deadline = deadline;
        Ok(())
    }

    fn take_place(&self, id: ConnectionId, kind: ClientKind) -> Result<Place, ConnectionError> {
        if self.max_clients == 0 {
            return Err(ConnectionError::NoClients);
        }

        let encryption = self.connections[&id].stream.encryption();
        let is_of_node = kind == ClientKind::OfNode && encryption.is_none_or(Encryption::is_node);
        let reserved = if is_of_node { self.reserved_places.take(RESERVED_CLIENTS) } else { None };
        reserved.or_else(|| self.client_places.take(self.max_clients)).ok_or(ConnectionError::Crowded)
    }
}

impl ClientConnections<'_> {
    /// Returns the clients that have connected (`true`) or disconnected (`false`) since the last call.
    pub(crate) fn take_changes(&mut self) -> Vec<(ConnectionId, bool)> {
        std::mem::take(&mut self.0.client_changes)
    }

    /// Only the clients of later releases promise pings, and so have a deadline.
    pub(crate) fn is_of_first_release(&self, id: ConnectionId) -> bool {
        self.0.connections.get(&id).is_none_or(|connection| connection.deadline.is_none())
    }

    pub(crate) fn unsent_bytes(&self, id: ConnectionId) -> usize {
        self.stream(id).map_or(0, Stream::unsent_bytes)
    }

    /// The number of bytes that the connection has taken so far.
    pub(crate) fn sent_bytes(&self, id: ConnectionId) -> u64 {
        self.stream(id).map_or(0, Stream::sent_bytes)
    }

    fn stream(&self, id: ConnectionId) -> Option<&Stream> {
        let connection = self.0.connections.get(&id).filter(|connection| connection.is_client());
        connection.map(|connection| &connection.stream)
    }

    fn stream_mut(&mut self, id: ConnectionId) -> Option<&mut Stream> {
        let connection = self.0.connections.get_mut(&id).filter(|connection| connection.is_client());
        connection.map(|connection| &mut connection.stream)
    }

    /// Queues a message for a client. Returns false if the message is too long. A message for a client that
    /// has disconnected is dropped, and counts as sent.
    pub(crate) fn send(&mut self, id: ConnectionId, message: &impl Serialize) -> bool {
        let append = |bytes: &mut Vec<u8>| append_message(bytes, MAX_RESPONSE_BYTES, message);
        self.stream_mut(id).is_none_or(|stream| stream.queue(append))
    }

    /// Sends a short message ahead of those that wait for a slow client.
    pub(crate) fn send_first(&mut self, id: ConnectionId, message: &impl Serialize) {
        if let Some(stream) = self.stream_mut(id) {
            append_message(stream.buffer(), MAX_RESPONSE_BYTES, message);
        }
    }

    /// Disconnects a client that does not read its answers.
    pub(crate) fn close(&mut self, id: ConnectionId) {
        let Some(address) = self.0.connections.get(&id).map(|connection| connection.address) else { return };
        incident!(
            self.0.metrics.problems,
            Kind::SlowClient,
            %address,
            buffered_bytes = self.unsent_bytes(id),
            "disconnected a client: it does not read its answers"
        );
        self.0.on_error(id, &ConnectionError::TimedOut);
    }
}

/// The connection of a client to a node.
pub(crate) struct NodeConnection {
    pub(crate) id: ConnectionId,
    pub(crate) stream: Stream,
    pub(crate) is_accepted: bool,
    /// The time of the next ping, if the node expects pings.
    ping_at: Option<Instant>,
}

impl NodeConnection {
    /// Starts a connection to a node that runs `application`, and queues the hello. `number` becomes the ID.
    pub(crate) fn new(
        number: u64,
        application: u64,
        kind: ClientKind,
        encryption: Option<Box<dyn Encryption>>,
    ) -> Self {
        let mut stream = Stream::new(encryption);
        stream.buffer().extend(client_hello(ClusterId::new(application), kind));
        Self { id: ConnectionId(number), stream, is_accepted: false, ping_at: None }
    }

    /// Handles bytes from the node: first the reply to the hello, and then frames, whose messages go to
    /// `deliver`.
    pub(crate) fn receive(
        &mut self,
        bytes: &[u8],
        deliver: impl FnMut(&[u8]) -> Result<(), ConnectionError>,
    ) -> Result<(), ConnectionError> {
        let plaintext = self.stream.begin_reading(bytes)?;
        let mut consumed_bytes = 0;

        if !self.is_accepted
            && let Some(reply) = plaintext.first_chunk()
        {
            check_client_reply(reply)?;
            self.is_accepted = true;
            self.ping_at = expects_pings(reply, NodeId::default()).then(Instant::default);
            consumed_bytes = REPLY_BYTES;
        }
        if self.is_accepted {
            consumed_bytes += read_frames(&plaintext[consumed_bytes..], MAX_RESPONSE_BYTES, deliver)?;
        }

        self.stream.end_reading(plaintext, consumed_bytes);
        Ok(())
    }

    /// Needs no timer, because the heartbeats of the node wake the client.
    pub(crate) fn ping_if_due(&mut self, now: Instant) {
        if self.ping_at.is_some_and(|ping_at| ping_at <= now) && self.stream.unsent_bytes() == 0 {
            self.ping_at = Some(now.after(PING_INTERVAL));
            self.stream.buffer().extend(Signal::Ping.encode());
        }
    }

    pub(crate) fn send(&mut self, message: &impl Serialize) {
        let fits = append_message(self.stream.buffer(), MAX_REQUEST_BYTES, message);
        assert!(fits, "a call is measured before its session takes it");
    }
}

/// Appends a message to a send buffer, as a frame of at most `limit` bytes. Returns false if the message is
/// too long or cannot be encoded.
pub(crate) fn append_message(bytes: &mut Vec<u8>, limit: usize, message: &impl Serialize) -> bool {
    frames::append_frame(bytes, HEADER, limit, |buffer| codec::encode(message, buffer)).is_ok()
}

/// Delivers the messages of all complete frames. Returns the number of bytes used.
pub(crate) fn read_frames(
    bytes: &[u8],
    limit: usize,
    mut deliver: impl FnMut(&[u8]) -> Result<(), ConnectionError>,
) -> Result<usize, ConnectionError> {
    let mut unread = bytes;
    // Bounded by the bytes.
    loop {
        while Signal::take(&mut unread).is_some() {}
        let Some(frame) = frames::take_frame(&mut unread, limit)? else { break };
        let (_, message) = codec::decode_frame_with(crc32fast::hash, frame, HEADER.cluster, HEADER.to)?;
        deliver(message)?;
    }
    Ok(bytes.len() - unread.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_that_flood_take_turns() {
        let mut intake = Intake::default();
        let mut step = || {
            let mut read = [false; 3];
            for (at, id) in [1, 2, 3].map(ConnectionId).into_iter().enumerate() {
                if intake.admits(id) {
                    intake.on_received(id, MAX_STEP_BYTES / 2);
                    read[at] = true;
                }
            }
            (read, intake.end_step())
        };
        assert_eq!(
            [step(), step(), step()],
            [[true, true, false], [false, false, true], [true, true, false]].map(|read| (read, true))
        );
    }
}
