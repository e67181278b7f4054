//! Connections that peers have dialled.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_driver::handshake::{Caller, HEAD_BYTES, HandshakeError, Head, TAIL_BYTES};
use quorate_driver::{LocalNode, OPENING_BYTES, OPENING_TIMEOUT};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::security::{self, Stream};
use super::stream::{self, Connection};
use super::{Network, send, set_options, within};

/// Delay after a failed accept. The usual cause is a lack of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Accepts connections until the task is aborted, which also closes them.
pub(crate) async fn run(network: Arc<Network>) {
    let Some(listener) = &network.listener else { return };
    // A longer queue than the usual one. The listener also works without it.
    #[cfg(target_os = "linux")]
    let _ = socket2::SockRef::from(listener).listen(quorate_driver::BACKLOG);
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, address)) => {
                    let connection = network.admit(address).await;
                    connections.spawn(Arc::clone(&network).serve(stream, address, connection));
                }
                Err(error) => {
                    warn!(code = "Q303", "cannot accept a connection: {error}");
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
            },
            Some(_) = connections.join_next() => {}
        }
    }
}

impl Network {
    /// Waits for a place among the handshakes.
    async fn admit(&self, address: SocketAddr) -> Arc<Connection> {
        let connection = Arc::new(Connection::default());
        // Bounded by the time that a handshake keeps its place.
        loop {
            match self.handshakes.admit(&self.local, Instant::now(), address, &connection) {
                Ok(displaced) => {
                    displaced.inspect(|displaced| displaced.close());
                    return connection;
                }
                Err(pause) => sleep(pause).await,
            }
        }
    }

    async fn serve(self: Arc<Self>, socket: TcpStream, address: SocketAddr, connection: Arc<Connection>) {
        let LocalNode { limits, metrics, .. } = &*self.local;
        set_options(&socket, limits.tcp_user_timeout);
        let answered = tokio::select! {
            biased;
            answered = self.read_hello(socket, &connection) => answered,
            // It was displaced, and has no place any more.
            _ = connection.closed() => return,
        };
        self.handshakes.remove(&connection);
        let (mut stream, reply, caller) = match answered {
            Ok(answered) => answered,
            Err(error) => return self.local.on_accept_error(address, &error),
        };
        let is_peer = |address_id| self.links.get(address_id).is_some();
        if let Ok(caller) = &caller {
            // Before the reply is sent: after it, the peer may dial again, and that connection is newer.
            self.accepted
                .add(caller, address.ip(), Arc::clone(&connection), is_peer)
                .inspect(|old| old.close());
        }
        // The bytes fit into the buffer of the new connection. A failure also ends the first read.
        let _ = within(limits.handshake_timeout, send(&mut stream, &reply)).await;
        let caller = match caller {
            Ok(caller) => caller,
            Err(error) => return self.local.on_accept_error(address, &error),
        };
        let address_id = caller.address_id;
        self.local.on_accepted(&caller, address, is_peer(address_id));
        self.links.get(address_id).inspect(|link| link.flusher().on_peer_seen());
        let receiving =
            stream::receive(&mut stream, address_id, &connection, limits.frame_bytes, &self.frames, metrics);
        let end = tokio::select! {
            end = receiving => end,
            end = connection.closed() => end,
        };
        self.local.on_receive_end(&caller, address, is_peer(address_id), &end);
        self.accepted.remove(&caller, &connection);
    }

    /// Secures a connection and reads its hello. Returns the stream, the reply, and the result of the check.
    async fn read_hello(
        &self,
        socket: TcpStream,
        connection: &Arc<Connection>,
    ) -> Result<(Box<dyn Stream>, Vec<u8>, Result<Caller, HandshakeError>), HandshakeError> {
        let limit = self.local.limits.handshake_timeout;
        let opening = within(OPENING_TIMEOUT, socket.peek(&mut [0; OPENING_BYTES])).await;
        self.handshakes.on_opening(connection, opening.unwrap_or_default());
        let (mut stream, credential) = within(limit, security::accept(&self.security, socket)).await?;
        let reading = async {
            let (mut head, mut tail) = ([0; HEAD_BYTES], [0; TAIL_BYTES]);
            stream.read_exact(&mut head).await?;
            let head = Head::decode(&head)?;
            stream.read_exact(&mut tail[..head.tail_bytes()]).await?;
            Ok::<_, HandshakeError>((head, tail))
        };
        let (head, tail) = timeout(limit, reading).await.map_err(|_| HandshakeError::TimedOut)??;
        let (reply, caller) = self.local.answer(head, &tail, credential.as_deref());
        Ok((stream, reply, caller))
    }
}
