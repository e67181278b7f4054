//! Connections between a client and a node. They use the port for peers, and carry frames in both directions.

use quorate::codec::{self, FrameHeader, Malformed};
use quorate::{ClusterId, NodeId};
use serde::Serialize;

use super::error::ConnectionError;
use super::handshake::{Hello, REPLY_BYTES, check_client_reply, client_hello};
use super::stream::{Encryption, Stream};
use super::{ConnectionId, Network, Role, frames};

/// The longest frame of a client: a command, and what surrounds it.
pub(crate) const MAX_REQUEST_BYTES: usize = crate::limits::MAX_COMMAND_BYTES + (4 << 10);
/// The longest frame of a node.
pub(crate) const MAX_RESPONSE_BYTES: usize = 8 << 20;
/// The handshake has named the application, and a client has no address ID.
const HEADER: FrameHeader =
    FrameHeader { cluster: ClusterId::new(0), from: NodeId::new(0), to: NodeId::new(0) };

/// The bytes of all clients that a node reads between two steps, so that its heartbeats go out in time.
const MAX_STEP_BYTES: usize = 1 << 20;

/// Lets clients take turns when they send more than a node reads in a step.
#[derive(Default)]
pub(super) struct Intake {
    bytes: usize,
    /// The last client that was read in this step, and the one after which this step has begun.
    last: Option<ConnectionId>,
    after: Option<ConnectionId>,
}

impl Intake {
    pub(super) fn on_received(&mut self, id: ConnectionId, bytes: usize) {
        (self.bytes, self.last) = (self.bytes + bytes, Some(id));
    }

    pub(super) fn admits(&self, id: ConnectionId) -> bool {
        self.bytes < MAX_STEP_BYTES && Some(id) > self.after
    }

    /// Returns true if some client was not read.
    pub(super) fn end_step(&mut self) -> bool {
        let Self { bytes, last, after } = std::mem::take(self);
        self.after = last.filter(|_| bytes >= MAX_STEP_BYTES);
        self.after.or(after).is_some()
    }
}

/// The connections of a node to its clients.
pub struct ClientConnections<'n>(pub(crate) &'n mut Network);

impl Network {
    /// Returns false while a client has to wait for its turn.
    pub(crate) fn admits_bytes(&self, id: ConnectionId) -> bool {
        self.intake.admits(id) || !self.connections.get(&id).is_some_and(|it| matches!(it.role, Role::Client))
    }

    /// Returns true if a client has had to wait in this step, so that another step is due.
    pub(crate) fn end_step(&mut self) -> bool {
        self.intake.end_step()
    }

    /// A client is never a peer, whatever it sends.
    pub(super) fn admit_client(
        &mut self,
        id: ConnectionId,
        hello: &Hello<'_>,
    ) -> Result<(), ConnectionError> {
        let room = match self.max_clients {
            0 => Err(ConnectionError::NoClients),
            limit if self.clients >= limit => Err(ConnectionError::Crowded),
            _ => Ok(()),
        };
        let (reply, admitted) = self.local.answer_client(hello, room);
        self.connection(id).stream.buffer().extend(reply);
        admitted?;
        self.handshakes.remove(id);
        self.clients += 1;
        self.client_changes.push((id, true));
        let connection = self.connection(id);
        (connection.role, connection.deadline) = (Role::Client, None);
        Ok(())
    }
}

impl ClientConnections<'_> {
    /// The clients that have come, with true, or have gone since the last call.
    pub(crate) fn take_changes(&mut self) -> Vec<(ConnectionId, bool)> {
        std::mem::take(&mut self.0.client_changes)
    }

    pub(crate) fn unsent_bytes(&self, id: ConnectionId) -> usize {
        self.0
            .connections
            .get(&id)
            .filter(|it| matches!(it.role, Role::Client))
            .map_or(0, |connection| connection.stream.unsent_bytes())
    }

    /// Returns false if the message is too long.
    pub(crate) fn send(&mut self, id: ConnectionId, message: &impl Serialize) -> bool {
        let open =
            self.0.connections.get_mut(&id).filter(|connection| matches!(connection.role, Role::Client));
        open.is_none_or(|connection| write_frame(&mut connection.stream, MAX_RESPONSE_BYTES, message))
    }

    pub(crate) fn close(&mut self, id: ConnectionId) {
        self.0.on_error(id, &ConnectionError::TimedOut);
    }
}

/// The connection of a client to a node.
pub(crate) struct NodeConnection {
    pub(crate) id: ConnectionId,
    pub(crate) stream: Stream,
    pub(crate) is_accepted: bool,
}

impl NodeConnection {
    /// The connection with this number, to a node of an application.
    pub(crate) fn new(number: u64, application: u64, encryption: Option<Box<dyn Encryption>>) -> Self {
        let mut stream = Stream::new(encryption);
        stream.buffer().extend(client_hello(ClusterId::new(application)));
        Self { id: ConnectionId(number), stream, is_accepted: false }
    }

    pub(crate) fn receive(
        &mut self,
        bytes: &[u8],
        deliver: impl FnMut(&[u8]) -> Result<(), Malformed>,
    ) -> Result<(), ConnectionError> {
        let (received, mut used) = (self.stream.begin_reading(bytes)?, 0);
        if !self.is_accepted
            && let Some(reply) = received.first_chunk()
        {
            check_client_reply(reply)?;
            (self.is_accepted, used) = (true, REPLY_BYTES);
        }
        if self.is_accepted {
            used += read_frames(&received[used..], MAX_RESPONSE_BYTES, deliver)?;
        }
        self.stream.end_reading(received, used);
        Ok(())
    }

    pub(crate) fn send(&mut self, message: &impl Serialize) {
        let fits = write_frame(&mut self.stream, MAX_REQUEST_BYTES, message);
        assert!(fits, "a call is measured before its session takes it");
    }
}

fn write_frame(stream: &mut Stream, limit: usize, message: &impl Serialize) -> bool {
    frames::append_frame(stream.buffer(), HEADER, limit, |buffer| codec::encode(message, buffer)).is_ok()
}

/// Passes on the messages of all complete frames, and returns their size.
pub(super) fn read_frames(
    bytes: &[u8],
    limit: usize,
    mut deliver: impl FnMut(&[u8]) -> Result<(), Malformed>,
) -> Result<usize, ConnectionError> {
    let mut rest = bytes;
    while let Some(frame) = frames::take_frame(&mut rest, limit)? {
        deliver(codec::decode_frame_with(crc32fast::hash, frame, HEADER.cluster, HEADER.to)?.1)?;
    }
    Ok(bytes.len() - rest.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_that_flood_take_turns() {
        let (mut intake, ids) = (Intake::default(), [1, 2, 3].map(ConnectionId));
        let mut step = || {
            let read =
                ids.map(|id| intake.admits(id).then(|| intake.on_received(id, MAX_STEP_BYTES / 2)).is_some());
            (read, intake.end_step())
        };
        assert_eq!(
            [step(), step(), step()],
            [[true, true, false], [false, false, true], [true, true, false]].map(|read| (read, true))
        );
    }
}
