//! Connections that peers have dialled. One thread accepts them, and each has a thread that reads from it.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::thread::{Builder, JoinHandle};
use std::time::Duration;

use quorate::NodeId;
use quorate_driver::frames::ReceiveEnd;
use quorate_driver::handshake::HandshakeError;
use quorate_driver::sync::Arc;
use quorate_driver::sync::atomic::{AtomicUsize, Ordering};
use quorate_driver::{Connections, Lane, LocalNode, Sender, StopSignal};
use tracing::{info, warn};

use super::stream::{self, Connection, ReceivedFrames};
use super::{join_all, set_options, shake_hands};

/// Delay after a failed accept. The usual cause is a lack of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Timeout and number of the attempts to wake the accepting thread.
const WAKE_TIMEOUT: Duration = Duration::from_millis(100);
const MAX_WAKE_ATTEMPTS: usize = 100;

/// State that all accepted connections share.
pub(crate) struct AcceptContext {
    pub(crate) local: LocalNode,
    pub(crate) known_peers: Vec<NodeId>,
    pub(crate) frames: Sender<ReceivedFrames>,
    pub(crate) connections: Connections<Connection>,
    pub(crate) stop: Arc<StopSignal<()>>,
    /// Number of handshakes in progress.
    pub(crate) handshakes: AtomicUsize,
}

/// An accepted connection and its thread.
struct ServedConnection {
    connection: Arc<Connection>,
    thread: JoinHandle<()>,
}

/// The thread that accepts connections.
pub(crate) struct Acceptor {
    thread: JoinHandle<()>,
    address: SocketAddr,
    /// Set when the listener is closed.
    closed: Arc<StopSignal<()>>,
}

impl Acceptor {
    /// Starts to accept connections.
    pub(crate) fn start(listener: TcpListener, context: Arc<AcceptContext>) -> std::io::Result<Self> {
        let id = context.local.identity.id;
        let address = listener.local_addr()?;
        let closed = Arc::new(StopSignal::default());
        let closing = Arc::clone(&closed);
        let body = move || {
            let served = accept(&listener, &context);
            drop(listener);
            closing.set(());
            served.iter().for_each(|served| served.connection.close());
            join_all(served.into_iter().map(|served| served.thread));
        };
        let thread = Builder::new().name(format!("quorate-in-{id}")).spawn(body)?;
        Ok(Self { thread, address, closed })
    }

    /// Waits until all accepted connections and their threads have ended. [`AcceptContext::stop`] must be set
    /// before.
    pub(crate) fn join(self) {
        // Only a new connection ends `accept`. An attempt can fail for lack of file descriptors, but other
        // threads close theirs meanwhile.
        for _ in 0..MAX_WAKE_ATTEMPTS {
            let _ = TcpStream::connect_timeout(&reachable(self.address), WAKE_TIMEOUT);
            if self.closed.wait_timeout(WAKE_TIMEOUT).is_some() {
                return join_all([self.thread]);
            }
        }
        warn!("cannot stop listening on {}: connecting to it failed", self.address);
    }
}

/// Returns an address for connecting to a local listener, which may listen on all interfaces.
const fn reachable(address: SocketAddr) -> SocketAddr {
    let ip = match address.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => IpAddr::V4(Ipv4Addr::LOCALHOST),
        IpAddr::V6(ip) if ip.is_unspecified() => IpAddr::V6(Ipv6Addr::LOCALHOST),
        ip => ip,
    };
    SocketAddr::new(ip, address.port())
}

/// Accepts connections until the node stops. Returns those that are still open.
fn accept(listener: &TcpListener, context: &Arc<AcceptContext>) -> Vec<ServedConnection> {
    // Bounded by the handshakes in progress and two connections from each peer. Replaced connections end soon.
    let mut served: Vec<ServedConnection> = Vec::new();
    while context.stop.reason().is_none() {
        let accepted = listener.accept();
        if context.stop.reason().is_some() {
            break;
        }
        served.retain(|served| !served.thread.is_finished());
        match accepted {
            Ok((stream, address)) => match AcceptContext::admit(context, stream, address) {
                Ok(newest) => served.extend(newest),
                Err(error) => warn!("cannot serve a connection: {error}"),
            },
            Err(error) => {
                warn!("cannot accept a connection: {error}");
                context.stop.wait_timeout(ACCEPT_RETRY_DELAY);
            }
        }
    }
    served
}

impl AcceptContext {
    /// Starts a thread for a connection. Returns `None` if too many handshakes are in progress.
    fn admit(
        context: &Arc<Self>,
        stream: TcpStream,
        address: SocketAddr,
    ) -> std::io::Result<Option<ServedConnection>> {
        if context.handshakes.fetch_add(1, Ordering::Relaxed) >= context.local.limits.handshakes {
            context.handshakes.fetch_sub(1, Ordering::Relaxed);
            context.local.metrics.refused_busy.add(1);
            return Ok(None);
        }
        set_options(&stream, context.local.limits.tcp_user_timeout);
        let connection = Arc::new(Connection::new(stream));
        let (serving, served) = (Arc::clone(context), Arc::clone(&connection));
        let body = move || {
            serving.serve(&served, address);
            // The accepting thread holds the stream longer, so dropping it here does not close it.
            served.close();
        };
        match Builder::new().name(format!("quorate-from-{}", context.local.identity.id)).spawn(body) {
            Ok(thread) => Ok(Some(ServedConnection { connection, thread })),
            Err(error) => {
                context.handshakes.fetch_sub(1, Ordering::Relaxed);
                Err(error)
            }
        }
    }

    fn serve(&self, connection: &Arc<Connection>, address: SocketAddr) {
        let LocalNode { limits, metrics, .. } = &self.local;
        let handshake = self.handshake(connection);
        self.handshakes.fetch_sub(1, Ordering::Relaxed);
        let (from, lane) = match handshake {
            Ok(connected) => connected,
            Err(error) => return self.local.on_accept_error(address, &error),
        };
        metrics.connections.add(1);
        info!(peer = %from, %address, ?lane, "accepted a connection");
        let end = stream::receive(connection, from, limits.frame_bytes, &self.frames, metrics);
        match end {
            ReceiveEnd::BadLength(_) => warn!(peer = %from, "closed a connection: {end}"),
            ReceiveEnd::Closed | ReceiveEnd::Io(_) => info!(peer = %from, ?lane, "lost a connection: {end}"),
        }
        self.connections.remove(from, lane, connection);
    }

    /// Completes the handshake, and replaces the previous connection of the peer in its lane.
    fn handshake(&self, connection: &Arc<Connection>) -> Result<(NodeId, Lane), HandshakeError> {
        let replace = |from, lane| {
            // Before the last bytes are sent: after them, the peer may dial again, and that connection is
            // newer.
            if let Some(old) = self.connections.replace(from, lane, Arc::clone(connection)) {
                old.close();
                self.frames.wake_senders();
            }
        };
        let handshake = self.local.accept(self.known_peers.clone());
        shake_hands(&connection.stream, handshake, self.local.limits.handshake_timeout, replace)
    }
}
