//! Connections to peers over TCP.
//!
//! Each node dials every peer twice, once for each [`Lane`], and sends its messages over the connections that it
//! dialled. The peer sends nothing on them but its part of the handshake. So each direction has its own
//! connections, and either end may drop its own at any time. `docs/wire.md` describes the bytes.

pub(crate) mod accept;
pub(crate) mod dial;
pub(crate) mod security;
pub(crate) mod stream;

use std::io;
use std::time::Duration;

use quorate::NodeId;
use quorate_driver::Lane;
use quorate_driver::handshake::{Handshake, HandshakeError, HandshakeStep, Next};
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use security::Stream;

/// Completes a handshake and returns the peer and the lane. Calls `on_connected` before it sends the last bytes.
async fn shake_hands(
    stream: &mut dyn Stream,
    (mut handshake, mut step): (Handshake, HandshakeStep),
    step_timeout: Duration,
    on_connected: impl Fn(NodeId, Lane),
) -> Result<(NodeId, Lane), HandshakeError> {
    loop {
        if let Ok(Next::Connected(peer, lane)) = step.next {
            on_connected(peer, lane);
        }
        let sent = within(step_timeout, send(stream, &step.send)).await;
        // An error of the handshake says more than a failed write.
        let next = step.next?;
        sent?;
        match next {
            Next::Connected(peer, lane) => return Ok((peer, lane)),
            Next::Read(length) => {
                let mut bytes = vec![0; length];
                within(step_timeout, stream.read_exact(&mut bytes)).await?;
                let result = spawn_blocking(move || (handshake.on_read(&bytes), handshake)).await;
                // Fails only when the runtime shuts down.
                (step, handshake) = result.map_err(io::Error::other)?;
            }
        }
    }
}

async fn send(stream: &mut (impl AsyncWrite + Unpin + ?Sized), bytes: &[u8]) -> io::Result<()> {
    stream.write_all(bytes).await?;
    stream.flush().await
}

/// Limits the time of one step towards a connection.
async fn within<T>(limit: Duration, step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(limit, step).await?
}

/// Sets the options of a connection. Errors are ignored, because the connection also works without them.
fn set_options(stream: &TcpStream, tcp_user_timeout: Duration) {
    let _ = stream.set_nodelay(true);
    // Without this timeout, TCP retries with growing delays, and reconnects minutes after a partition has
    // ended.
    #[cfg(target_os = "linux")]
    let _ = socket2::SockRef::from(stream).set_tcp_user_timeout(Some(tcp_user_timeout));
    #[cfg(not(target_os = "linux"))]
    let _ = tcp_user_timeout;
}
