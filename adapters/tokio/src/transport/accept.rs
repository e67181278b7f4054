//! Connections that peers have dialled.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quorate::NodeId;
use quorate_driver::frames::ReceiveEnd;
use quorate_driver::handshake::HandshakeError;
use quorate_driver::{Connections, Lane, LinkTable, LocalNode};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing::{info, warn};

use super::dial::ConnectionWaker;
use super::security::{self, OptionalSecurity, Stream};
use super::stream::{self, Connection, ReceivedFrames};
use super::{set_options, shake_hands, within};

/// Delay after a failed accept. The usual cause is a lack of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// State that all accepted connections share.
pub(crate) struct AcceptContext {
    pub(crate) local: LocalNode,
    pub(crate) links: Arc<LinkTable<ConnectionWaker>>,
    pub(crate) frames: mpsc::Sender<ReceivedFrames>,
    pub(crate) connections: Arc<Connections<Connection>>,
    pub(crate) security: OptionalSecurity,
}

/// Accepts connections until the task is aborted, which also closes them.
pub(crate) async fn run(listener: TcpListener, context: Arc<AcceptContext>) {
    let permits = Arc::new(Semaphore::new(context.local.limits.handshakes));
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, address)) => match Arc::clone(&permits).try_acquire_owned() {
                    Ok(permit) => {
                        connections.spawn(Arc::clone(&context).serve(stream, address, permit));
                    }
                    Err(_) => context.local.metrics.refused_busy.add(1),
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

impl AcceptContext {
    async fn serve(self: Arc<Self>, socket: TcpStream, address: SocketAddr, permit: OwnedSemaphorePermit) {
        let LocalNode { limits, metrics, .. } = &self.local;
        set_options(&socket, limits.tcp_user_timeout);
        let connection = Arc::new(Connection::new(address));
        let handshake = self.handshake(socket, &connection).await;
        drop(permit);
        let (from, lane, mut stream) = match handshake {
            Ok(connected) => connected,
            Err(error) => return self.local.on_accept_error(address, &error),
        };
        metrics.connections.add(1);
        info!(peer = %from, %address, ?lane, "accepted a connection");
        let receiving =
            stream::receive(&mut stream, from, &connection, limits.frame_bytes, &self.frames, metrics);
        let end = tokio::select! {
            end = receiving => end,
            () = connection.closed() => ReceiveEnd::Closed,
        };
        match end {
            ReceiveEnd::BadLength(_) => warn!(code = "Q302", peer = %from, "closed a connection: {end}"),
            ReceiveEnd::Closed | ReceiveEnd::Io(_) => info!(peer = %from, ?lane, "lost a connection: {end}"),
        }
        self.connections.remove(from, lane, &connection);
    }

    /// Secures the connection, completes the handshake, and replaces the previous connection of the peer in its lane.
    async fn handshake(
        &self,
        socket: TcpStream,
        connection: &Arc<Connection>,
    ) -> Result<(NodeId, Lane, Box<dyn Stream>), HandshakeError> {
        let step_timeout = self.local.limits.handshake_timeout;
        let (mut stream, credential) = within(step_timeout, security::accept(&self.security, socket)).await?;
        let replace = |from, lane| {
            // Before the last bytes are sent: after them, the peer may dial again, and that connection is
            // newer.
            if let Some(old) = self.connections.replace(from, lane, Arc::clone(connection)) {
                old.close();
            }
        };
        let known_peers = self.links.get().keys().copied().collect();
        let (handshake, step) = self.local.accept(known_peers);
        let handshake = handshake.with_credential(credential);
        let (from, lane) = shake_hands(&mut *stream, (handshake, step), step_timeout, replace).await?;
        Ok((from, lane, stream))
    }
}
