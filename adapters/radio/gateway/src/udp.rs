//! Frames as UDP datagrams.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::{AsFd, BorrowedFd};

/// The socket behind [`Port::Udp`](crate::Port::Udp), which never blocks. A host that votes can use it as
/// its radio.
#[derive(Debug)]
pub struct Udp {
    socket: UdpSocket,
    peers: Vec<SocketAddr>,
}

impl Udp {
    /// Binds a socket that sends each frame to all `peers`, which may be one broadcast address.
    ///
    /// # Errors
    /// The address is in use, or belongs to another host.
    pub fn bind(listen: SocketAddr, peers: Vec<SocketAddr>) -> io::Result<Self> {
        let socket = UdpSocket::bind(listen)?;
        socket.set_broadcast(true)?;
        socket.set_nonblocking(true)?;
        Ok(Self { socket, peers })
    }

    /// Sends a frame to all peers.
    ///
    /// # Errors
    /// The socket has accepted the frame for no peer.
    pub fn send(&self, frame: &[u8]) -> io::Result<()> {
        let mut result = Err(io::Error::new(io::ErrorKind::InvalidInput, "there are no peers"));
        for peer in &self.peers {
            let sent = self.socket.send_to(frame, peer);
            result = result.or(sent);
        }
        result.map(drop)
    }

    /// Receives a frame from any address, and returns its length.
    ///
    /// # Errors
    /// [`WouldBlock`](io::ErrorKind::WouldBlock) if no frame has arrived.
    pub fn receive(&self, buffer: &mut [u8]) -> io::Result<usize> {
        self.socket.recv_from(buffer).map(|(len, _)| len)
    }
}

impl AsFd for Udp {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}
