//! The connections of [operators](crate::admin). They use the port for peers.
//!
//! The network decides who is an operator. It carries requests and answers as bytes. A task beside the node
//! decodes the requests, and carries them out.

use std::sync::Arc;
use std::time::Duration;

use futures_channel::mpsc::{self, UnboundedReceiver, UnboundedSender};
use quorate::codec::Malformed;

use super::clients::{MAX_RESPONSE_BYTES, append_message, read_frames};
use super::error::ConnectionError;
use super::{Connection, ConnectionId, Network, Role};
use crate::error::{Error, ErrorKind};

/// The first bytes from an operator. They are also a harmless Redis command, so the reply shows whether the
/// port is that of a replica or of the lock server.
pub const HELLO: &[u8] = b"PING quorate-operator-2\r\n";
/// The first bytes from a node. No Redis reply begins like this.
pub const WELCOME: &[u8] = b"quorate";
/// The largest frame from an operator. The name of a saga alone may have 1 KiB.
pub(crate) const MAX_REQUEST_BYTES: usize = 2048;
/// The most operators that a node serves at a time. Clients do not count, so they cannot keep operators out.
const MAX_OPERATORS: usize = 16;
/// A connection is closed if no request follows an answer within this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

const NOT_SERVED: &str = "this port serves no operators: for the lock server, name its address for clients";
const NO_CERTIFICATE: &str =
    "the certificate is not an operator's: `quorate certificates issue --operator NAME` makes one";
const NOT_LOOPBACK: &str = "this node has no TLS, and its port is open to other hosts, so it serves no \
    operators: start the nodes with certificates";
const NOT_ENCRYPTED: &str = "this node has a transport of its program and no TLS, so it serves no operators: \
    start the nodes with certificates";
const CROWDED: &str = "too many operators are connected to this node: retry, or name another node";

/// Where the connections of a node come from.
#[derive(Clone, Copy)]
pub(crate) enum Origin {
    /// A listener on a loopback address.
    ThisHost,
    AnyHost,
    /// The transport of the program, which may carry the connections of anybody.
    Transport,
}

/// Passes admitted operators to the task that serves them.
pub(crate) struct Operators {
    sessions: UnboundedSender<OperatorSession>,
    origin: Origin,
    /// Each session has a clone, because its last request may outlast its connection.
    permits: Arc<()>,
}

/// An admitted operator, as the serving task sees the connection. The task sends the first answer, which
/// accepts the connection.
pub(crate) struct OperatorSession {
    pub(crate) connection: ConnectionId,
    /// The name in the certificate, if there is TLS.
    pub(crate) verified_name: Option<String>,
    pub(crate) address: std::net::SocketAddr,
    /// The encoded requests. Ends with the connection.
    pub(crate) requests: UnboundedReceiver<Vec<u8>>,
    _permit: Arc<()>,
}

/// An admitted operator, as the network sees the connection.
pub(super) struct Operator {
    requests: UnboundedSender<Vec<u8>>,
    awaits_answer: bool,
}

impl Operators {
    pub(crate) fn new(sessions: UnboundedSender<OperatorSession>, origin: Origin) -> Self {
        Self { sessions, origin, permits: Arc::default() }
    }

    /// Starts the session of a connection, or returns the reason for its refusal.
    fn admit(&self, id: ConnectionId, connection: &Connection) -> Result<Operator, &'static str> {
        let encryption = connection.stream.encryption();
        let verified_name = encryption.and_then(|encryption| encryption.operator()).map(String::from);
        // With TLS, only the certificate of an operator gives access.
        if encryption.is_some() && verified_name.is_none() {
            return Err(NO_CERTIFICATE);
        }
        // Without TLS, only a listener on a loopback address serves operators.
        if encryption.is_none() {
            match self.origin {
                Origin::ThisHost => {}
                Origin::AnyHost => return Err(NOT_LOOPBACK),
                Origin::Transport => return Err(NOT_ENCRYPTED),
            }
        }
        if Arc::strong_count(&self.permits) > MAX_OPERATORS {
            return Err(CROWDED);
        }

        let (sender, requests) = mpsc::unbounded();
        let session = OperatorSession {
            connection: id,
            verified_name,
            address: connection.address,
            requests,
            _permit: Arc::clone(&self.permits),
        };
        self.sessions.unbounded_send(session).map_err(|_| NOT_SERVED)?;
        Ok(Operator { requests: sender, awaits_answer: true })
    }
}

impl Network {
    /// Answers the hello of an operator.
    pub(super) fn admit_operator(&mut self, id: ConnectionId) -> Result<(), ConnectionError> {
        let operators = self.operators.as_ref().ok_or(NOT_SERVED);
        let admitted = operators.and_then(|operators| operators.admit(id, &self.connections[&id]));

        let connection = self.connection(id);
        connection.stream.buffer().extend(WELCOME);
        match admitted {
            Ok(operator) => connection.role = Role::Operator(operator),
            Err(reason) => {
                append_refusal(connection.stream.buffer(), reason);
                return Err(ConnectionError::OperatorRefused(reason));
            }
        }

        self.handshakes.remove(id);
        Ok(())
    }

    /// Passes on the request of an operator, if it is complete. Returns the number of bytes consumed.
    pub(super) fn read_operator(&mut self, id: ConnectionId, bytes: &[u8]) -> Result<usize, ConnectionError> {
        let Connection { role: Role::Operator(operator), stream, deadline, .. } = self.connection(id) else {
            unreachable!("the connection is an operator's")
        };

        read_frames(bytes, MAX_REQUEST_BYTES, |message| {
            // An operator reads each answer before it sends another request.
            if operator.awaits_answer || stream.unsent_bytes() > 0 {
                return Err(Malformed::Content.into());
            }
            operator.awaits_answer = true;
            *deadline = None;
            operator.requests.unbounded_send(message.to_vec()).map_err(|_| Malformed::Content.into())
        })
    }

    /// Sends the frame of an answer, unless the operator has disconnected.
    pub(crate) fn answer_operator(&mut self, id: ConnectionId, frame: &[u8]) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        let Role::Operator(operator) = &mut connection.role else { return };

        operator.awaits_answer = false;
        connection.deadline = Some(self.now.after(IDLE_TIMEOUT));
        connection.stream.buffer().extend_from_slice(frame);
    }
}

/// Appends the frame of a refusal. The encoding of an `Err` does not depend on the type of the answer.
pub(crate) fn append_refusal(bytes: &mut Vec<u8>, reason: &'static str) {
    let refusal: Result<(), Error> = Err(Error::new(ErrorKind::Refused, reason));
    let fits = append_message(bytes, MAX_RESPONSE_BYTES, &refusal);
    assert!(fits, "a reason is short");
}
