//! Connections that peers have dialled.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quorate_driver::LocalNode;
use quorate_driver::frames::ReceiveEnd;
use quorate_driver::handshake::{Caller, HEAD_BYTES, HandshakeError, Head, TAIL_BYTES};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::security::{self, Stream};
use super::stream::{self, Connection};
use super::{Network, send, set_options, within};

/// Delay after a failed accept. The usual cause is a lack of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Accepts connections until the task is aborted, which also closes them.
pub(crate) async fn run(network: Arc<Network>) {
    let Some(listener) = &network.listener else { return };
    let permits = Arc::new(Semaphore::new(network.local.limits.handshakes));
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, address)) => match Arc::clone(&permits).try_acquire_owned() {
                    Ok(permit) => {
                        connections.spawn(Arc::clone(&network).serve(stream, address, permit));
                    }
                    Err(_) => network.local.metrics.refused_busy.add(1),
                },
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
    async fn serve(self: Arc<Self>, socket: TcpStream, address: SocketAddr, permit: OwnedSemaphorePermit) {
        let LocalNode { limits, metrics, .. } = &*self.local;
        set_options(&socket, limits.tcp_user_timeout);
        let (mut stream, reply, caller) = match self.read_hello(socket).await {
            Ok(answered) => answered,
            Err(error) => return self.local.on_accept_error(address, &error),
        };
        let connection = Arc::new(Connection::default());
        if let Ok(caller) = &caller {
            let is_peer = |route| self.links.get(route).is_some();
            // Before the reply is sent: after it, the peer may dial again, and that connection is newer.
            self.accepted
                .add(caller, address.ip(), Arc::clone(&connection), is_peer)
                .inspect(|old| old.close());
        }
        // A failure also ends the first read.
        let _ = within(limits.handshake_timeout, send(&mut stream, &reply)).await;
        drop(permit);
        let caller = match caller {
            Ok(caller) => caller,
            Err(error) => return self.local.on_accept_error(address, &error),
        };
        let Caller { route, lane, address: peer, .. } = &caller;
        metrics.connections.add(1);
        info!(peer, %address, ?lane, "accepted a connection");
        self.links.get(*route).inspect(|link| link.flusher().on_peer_seen());
        let receiving =
            stream::receive(&mut stream, *route, &connection, limits.frame_bytes, &self.frames, metrics);
        let end = tokio::select! {
            end = receiving => end,
            end = connection.closed() => end,
        };
        match end {
            ReceiveEnd::BadLength(_) | ReceiveEnd::Malformed(_) => {
                warn!(code = "Q302", peer, %address, "closed a connection: {end}");
            }
            ReceiveEnd::Closed | ReceiveEnd::Io(_) => info!(peer, ?lane, "lost a connection: {end}"),
        }
        self.accepted.remove(&caller, &connection);
    }

    /// Secures a connection and reads its hello. Returns the stream, the reply, and the result of the check.
    async fn read_hello(
        &self,
        socket: TcpStream,
    ) -> Result<(Box<dyn Stream>, Vec<u8>, Result<Caller, HandshakeError>), HandshakeError> {
        let limit = self.local.limits.handshake_timeout;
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
