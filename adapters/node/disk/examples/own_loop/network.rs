//! One UDP socket for peers and clients. Nothing is authenticated, so use it only on a trusted network.
//!
//! A peer sends a frame of `quorate::codec`. A client sends a line of text, `CLIENT NUMBER WORD...`, with an
//! ID below 65,536 and a number that rises with each new request. The reply is `NUMBER ok TEXT` or
//! `NUMBER error TEXT`. Any datagram may be lost, so a client repeats its request after a timeout.

use crate::Result;
use quorate::codec::{self, FrameHeader, Malformed, Sink};
use quorate::{ClusterId, NodeId};
use std::fmt::Display;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::net::UdpSocket;

/// The limit for the entries or the chunk in one message, which has to fit into a datagram.
pub const PAYLOAD_BYTES: usize = 1_024;
const DATAGRAM_BYTES: usize = 1_472;

pub struct Network {
    socket: Arc<UdpSocket>,
    cluster: ClusterId,
    id: NodeId,
    malformed: u64,
}

pub enum Incoming {
    Message(NodeId, Vec<u8>),
    Call(Call),
}

/// A client's request, and the way back.
#[derive(Clone)]
pub struct Call {
    pub client: u16,
    pub number: u64,
    text: String,
    sender: SocketAddr,
    socket: Arc<UdpSocket>,
}

/// To run on several hosts, look the address up here.
fn address(id: NodeId) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], id.get() as u16))
}

impl Network {
    pub async fn bind(cluster: ClusterId, id: NodeId) -> Result<Self> {
        let address = address(id);
        let socket = UdpSocket::bind(address).await;
        let socket = socket.map_err(|error| format!("cannot listen on {address}: {error}"))?;
        Ok(Self { socket: Arc::new(socket), cluster, id, malformed: 0 })
    }

    pub fn send(&self, to: NodeId, message: &[u8]) {
        let header = FrameHeader { cluster: self.cluster, from: self.id, to };
        let mut frame = Vec::new();
        codec::encode_frame(&mut frame, header, |frame| frame.put(message)).expect("a vector grows");

        // The machine repeats a message that could not be sent.
        let _ = self.socket.try_send_to(&frame, address(to));
    }

    /// Waits for the next well-formed datagram. Cancelling the wait loses none.
    pub async fn receive(&mut self) -> Result<Incoming> {
        let mut datagram = [0; DATAGRAM_BYTES];
        loop {
            let (len, sender) = match self.socket.recv_from(&mut datagram).await {
                // Windows reports here that an earlier datagram has found no receiver.
                Err(error) if error.kind() == ErrorKind::ConnectionReset => continue,
                received => received?,
            };

            if let Some(call) = self.parse_call(&datagram[..len], sender) {
                return Ok(Incoming::Call(call));
            }
            match codec::decode_frame(&datagram[..len], self.cluster, self.id) {
                Ok((from, message)) => return Ok(Incoming::Message(from, message.to_vec())),
                Err(error) => self.count_malformed(error),
            }
        }
    }

    /// Logs ever more rarely, so that a flood cannot fill the disk.
    pub fn count_malformed(&mut self, error: Malformed) {
        self.malformed += 1;
        if self.malformed.is_power_of_two() {
            eprintln!("dropped a malformed datagram, {} in all: {error}", self.malformed);
        }
    }

    fn parse_call(&self, datagram: &[u8], sender: SocketAddr) -> Option<Call> {
        let mut fields = str::from_utf8(datagram).ok()?.splitn(3, ' ');
        let client = fields.next()?.parse().ok()?;
        let number = fields.next()?.parse().ok()?;
        Some(Call { client, number, text: fields.next()?.into(), sender, socket: Arc::clone(&self.socket) })
    }
}

impl Call {
    pub fn words(&self) -> Vec<&str> {
        self.text.split_whitespace().collect()
    }

    pub fn answer(&self, text: impl Display) {
        self.reply("ok", text);
    }

    pub fn refuse(&self, error: impl Display) {
        self.reply("error", error);
    }

    fn reply(&self, status: &str, text: impl Display) {
        let line = format!("{} {status} {text}\n", self.number);
        let _ = self.socket.try_send_to(line.as_bytes(), self.sender);
    }
}
