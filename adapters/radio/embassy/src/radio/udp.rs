//! UDP, through embassy-net.

use super::{Radio, RadioError};
use embassy_net::IpEndpoint;
use embassy_net::udp::UdpSocket;
use embassy_time::{Duration, Instant, with_deadline};
use quorate_radio::Phy;

/// The longest wait for space in the socket, which stays full while the network is down. A cancelled
/// `send_to` has no effect.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);

/// Frames as UDP datagrams of embassy-net.
pub struct Udp<'s> {
    /// A socket that is bound to its port, with buffers for a few datagrams of 127 bytes.
    pub socket: UdpSocket<'s>,
    /// Where each frame goes: a broadcast or multicast address, or the addresses of all other boards. Prefer
    /// broadcast or multicast, because an address that does not answer ARP blocks the whole socket.
    pub peers: &'s [IpEndpoint],
}

impl Radio for Udp<'_> {
    const MTU: usize = 127;

    fn phy(&self) -> Phy {
        Phy::UDP
    }

    async fn send(&mut self, frame: &[u8]) -> Result<(), RadioError> {
        let deadline = Instant::now() + SEND_TIMEOUT;

        // The frame counts as sent if the socket accepts it for any peer.
        let mut result = Err(RadioError);
        for &peer in self.peers {
            if let Ok(Ok(())) = with_deadline(deadline, self.socket.send_to(frame, peer)).await {
                result = Ok(());
            }
        }
        result
    }

    async fn receive(&mut self, buffer: &mut [u8]) -> Result<usize, RadioError> {
        self.socket.recv_from(buffer).await.map(|(len, _)| len).map_err(|_| RadioError)
    }
}
