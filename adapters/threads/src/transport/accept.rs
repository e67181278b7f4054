//! Connections that peers have dialled. One thread accepts them, and each has a thread that reads from it.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant};

use quorate_driver::frames::ReceiveEnd;
use quorate_driver::handshake::{Caller, HEAD_BYTES, HandshakeError, Head, TAIL_BYTES};
use quorate_driver::sync::Arc;
use quorate_driver::{Handshakes, LocalNode, OPENING_BYTES, OPENING_TIMEOUT, StopSignal};
use tracing::warn;

use super::stream::{self, Connection, Socket, Stream};
use super::{Network, Route, join_all, set_options};

/// Delay after a failed accept. The usual cause is a lack of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Timeout and number of the attempts to wake the accepting thread.
const WAKE_TIMEOUT: Duration = Duration::from_millis(100);
const MAX_WAKE_ATTEMPTS: usize = 100;

/// State that all accepted connections share.
struct AcceptContext {
    network: Arc<Network>,
    stop: StopSignal<()>,
    handshakes: Handshakes<Connection>,
}

/// An accepted connection and its thread.
struct ServedConnection {
    connection: Arc<Connection>,
    thread: JoinHandle<()>,
}

/// The thread that accepts connections. Dropping it closes them all, and waits until their threads have ended.
pub(crate) struct Acceptor {
    context: Arc<AcceptContext>,
    thread: Option<JoinHandle<()>>,
    address: SocketAddr,
    /// Set when the listener is closed.
    closed: Arc<StopSignal<()>>,
}

impl Acceptor {
    /// Starts to accept connections.
    pub(crate) fn start(listener: TcpListener, network: Arc<Network>) -> std::io::Result<Self> {
        let name = format!("quorate-in-{}", network.local.name());
        let context = Arc::new(AcceptContext {
            network,
            stop: StopSignal::default(),
            handshakes: Handshakes::default(),
        });
        let address = listener.local_addr()?;
        let closed = Arc::new(StopSignal::default());
        let (closing, accepting) = (Arc::clone(&closed), Arc::clone(&context));
        let body = move || {
            let served = accept(&listener, &accepting);
            drop(listener);
            closing.set(());
            served.iter().for_each(|served| accepting.network.close(&served.connection));
            join_all(served.into_iter().map(|served| served.thread));
        };
        let thread = Builder::new().name(name).spawn(body)?;
        Ok(Self { context, thread: Some(thread), address, closed })
    }
}

impl Drop for Acceptor {
    fn drop(&mut self) {
        self.context.stop.set(());
        // Only a new connection ends `accept`. An attempt can fail for lack of file descriptors, but other
        // threads close theirs meanwhile.
        for _ in 0..MAX_WAKE_ATTEMPTS {
            let _ = TcpStream::connect_timeout(&reachable(self.address), WAKE_TIMEOUT);
            if self.closed.wait_timeout(WAKE_TIMEOUT).is_some() {
                return join_all(self.thread.take());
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
    // A longer queue than the usual one. The listener also works without it.
    #[cfg(target_os = "linux")]
    let _ = socket2::SockRef::from(listener).listen(quorate_driver::BACKLOG);
    // Bounded by the handshakes in progress and by `Connections`. Replaced connections end soon.
    let mut served: Vec<ServedConnection> = Vec::new();
    while context.stop.reason().is_none() {
        let accepted = listener.accept();
        if context.stop.reason().is_some() {
            break;
        }
        served.retain(|served| !served.thread.is_finished());
        match accepted {
            Ok((stream, address)) => match AcceptContext::admit(context, stream, address) {
                Ok(newest) => served.push(newest),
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
    /// Waits for a place among the handshakes, and starts a thread for a connection.
    fn admit(
        context: &Arc<Self>,
        stream: TcpStream,
        address: SocketAddr,
    ) -> std::io::Result<ServedConnection> {
        let local = &context.network.local;
        set_options(&stream, local.limits.tcp_user_timeout);
        let connection = Arc::new(Connection::new(stream, Instant::now() + local.limits.handshake_timeout));
        // Bounded by the time that a handshake keeps its place.
        let displaced = loop {
            match context.handshakes.admit(local, Instant::now(), address, &connection) {
                Ok(displaced) => break displaced,
                Err(pause) => std::thread::sleep(pause),
            }
        };
        displaced.inspect(|displaced| context.network.close(displaced));
        let (serving, served) = (Arc::clone(context), Arc::clone(&connection));
        let body = move || {
            serving.serve(&served, address);
            // The accepting thread holds the stream longer, so dropping it here does not close it.
            served.close();
        };
        match Builder::new().name(format!("quorate-from-{}", context.network.local.name())).spawn(body) {
            Ok(thread) => Ok(ServedConnection { connection, thread }),
            Err(error) => {
                context.handshakes.remove(&connection);
                Err(error)
            }
        }
    }

    fn serve(&self, connection: &Arc<Connection>, address: SocketAddr) {
        let Network { local, links, accepted, frames, .. } = &*self.network;
        let LocalNode { limits, metrics, .. } = &**local;
        let caller = self.handshake(connection, address);
        self.handshakes.remove(connection);
        let (caller, mut stream) = match caller {
            Ok(accepted) => accepted,
            Err(error) => return local.on_accept_error(address, &error),
        };
        let (address_id, link) = (caller.address_id, links.get(caller.address_id));
        local.on_accepted(&caller, address, link.is_some());
        if let Some(link) = link
            && let Route::Socket(wakers) = link.flusher()
        {
            wakers.dialer.notify();
        }
        let end = stream::receive(&mut *stream, connection, address_id, limits.frame_bytes, frames, metrics);
        let end = connection.malformed.get().map_or(end, |malformed| ReceiveEnd::Malformed(*malformed));
        local.on_receive_end(&caller, address, links.get(address_id).is_some(), &end);
        accepted.remove(&caller, connection);
    }

    /// Completes the handshake, and replaces the previous connection of the caller.
    fn handshake(
        &self,
        connection: &Arc<Connection>,
        address: SocketAddr,
    ) -> Result<(Caller, Box<dyn Stream>), HandshakeError> {
        let network = &self.network;
        connection.stream.set_read_timeout(Some(OPENING_TIMEOUT))?;
        let opening = connection.stream.peek(&mut [0; OPENING_BYTES]);
        self.handshakes.on_opening(connection, opening.unwrap_or_default());
        let (mut stream, credential) = network.security.accept(Socket(Arc::clone(connection)))?;
        let (mut head, mut tail) = ([0; HEAD_BYTES], [0; TAIL_BYTES]);
        stream.read_exact(&mut head)?;
        let head = Head::decode(&head)?;
        stream.read_exact(&mut tail[..head.tail_bytes()])?;
        connection.on_handshake()?;
        let (reply, caller) = network.local.answer(head, &tail, credential.as_deref());
        if let Ok(caller) = &caller {
            let is_peer = |address_id| network.links.get(address_id).is_some();
            // Before the reply is sent: after it, the peer may dial again, and that connection is newer.
            let replaced = network.accepted.add(caller, address.ip(), Arc::clone(connection), is_peer);
            replaced.inspect(|old| network.close(old));
        }
        // Does not block: the bytes fit into the buffer of the new connection. A failure also ends the first read.
        let _ = stream.write_all(&reply).and_then(|()| stream.flush());
        Ok((caller?, stream))
    }
}
