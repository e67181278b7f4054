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
use std::sync::Arc;
use std::time::Duration;

use quorate_driver::{Connections, Handshakes, LinkTable, LocalNode};
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::timeout;

use dial::ConnectionWaker;
use security::OptionalSecurity;
use stream::{Connection, ReceivedFrames};

/// State that the tasks of all connections of a node share.
pub(crate) struct Network {
    local: Arc<LocalNode>,
    listener: Option<TcpListener>,
    security: OptionalSecurity,
    pub(crate) links: Arc<LinkTable<ConnectionWaker>>,
    /// Connections that peers have dialled.
    accepted: Connections<Connection>,
    handshakes: Handshakes<Connection>,
    frames: mpsc::Sender<ReceivedFrames>,
    /// Dropped last, when all tasks have ended.
    _open_files: mpsc::Sender<()>,
}

impl Network {
    pub(crate) fn new(
        local: Arc<LocalNode>,
        listener: Option<TcpListener>,
        security: OptionalSecurity,
        frames: mpsc::Sender<ReceivedFrames>,
        open_files: mpsc::Sender<()>,
    ) -> Self {
        let (links, accepted, handshakes) = Default::default();
        Self { local, listener, security, links, accepted, handshakes, frames, _open_files: open_files }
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
