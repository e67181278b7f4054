//! The connections of operators, with the bytes that the command line sends.

use super::network::Socket;
use super::{Site, address_of};
use quorate_node::admin::{Answer, HELLO, Request, WELCOME};
use std::future::poll_fn;
use std::net::SocketAddr;
use std::rc::Rc;
use std::{fmt, io};

/// A node without TLS serves operators only if it has this as its setting `listen`. The simulated network
/// ignores that setting, as if a proxy forwarded the port.
pub const LOOPBACK: &str = "127.0.0.1:7501";

const WINDOW_BYTES: usize = 64 << 10;

/// The connection of an operator to one node.
pub struct Operator {
    socket: Socket,
    received: Vec<u8>,
}

impl Site {
    /// Connects to the node of a host, from that host.
    ///
    /// # Errors
    /// The node is down, or refuses the operator.
    pub async fn operator(self: &Rc<Self>, at: usize) -> io::Result<Operator> {
        let mut address = address_of(at);
        address.set_port(address.port() + self.host(at).moves);
        self.operator_at(at, address).await
    }

    /// Connects to the node at an address, from a host.
    ///
    /// # Errors
    /// As [`operator`](Self::operator).
    pub async fn operator_at(self: &Rc<Self>, at: usize, address: SocketAddr) -> io::Result<Operator> {
        let mut operator =
            Operator { socket: Socket::connect(self, at, address, WINDOW_BYTES), received: Vec::new() };

        operator.send(HELLO).await?;
        while operator.received.len() < WELCOME.len() {
            operator.read().await?;
        }
        operator.received.drain(..WELCOME.len());
        operator.receive().await?;
        Ok(operator)
    }

    /// Sends one request on a new connection.
    ///
    /// # Errors
    /// The connection or the request has failed.
    pub async fn operate(self: &Rc<Self>, at: usize, request: Request) -> io::Result<Answer> {
        self.operator(at).await?.call(&request).await
    }
}

impl Operator {
    /// Sends a request, and waits for its answer.
    ///
    /// # Errors
    /// The connection has failed. Or the request has, which is an error of the kind `Other`.
    pub async fn call(&mut self, request: &Request) -> io::Result<Answer> {
        self.send(&request.encode("simulator")?).await?;
        self.receive().await
    }

    /// Sends any bytes.
    ///
    /// # Errors
    /// The connection has failed.
    pub async fn send(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let written = poll_fn(|context| self.socket.poll_write(context, bytes)).await?;
            bytes = &bytes[written..];
        }
        Ok(())
    }

    /// Waits for an answer.
    ///
    /// # Errors
    /// As [`call`](Self::call).
    pub async fn receive(&mut self) -> io::Result<Answer> {
        // Bounded by the size of a frame.
        loop {
            if let Some(answer) = Answer::take(&mut self.received)? {
                return answer.map_err(io::Error::other);
            }
            self.read().await?;
        }
    }

    async fn read(&mut self) -> io::Result<()> {
        let mut buffer = [0; 4096];
        let count = poll_fn(|context| self.socket.poll_read(context, &mut buffer)).await?;
        self.received.extend(&buffer[..count]);
        if count == 0 { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(()) }
    }
}

impl fmt::Debug for Operator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Operator").finish_non_exhaustive()
    }
}
