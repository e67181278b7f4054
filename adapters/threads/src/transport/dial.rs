//! Connections that this node dials. Each has a thread that writes to it, and another that detects its end.
//! One more thread of each peer looks its name up again.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::sync::OnceLock;
use std::thread::{Builder, JoinHandle, scope};
use std::time::Instant;

use quorate::NodeId;
use quorate_driver::handshake::{HandshakeError, REPLY_BYTES};
use quorate_driver::sync::{self, Arc, Mutex, lock};
use quorate_driver::{Destination, Dial, Lane, Link, PerLane, Reached, StopSignal, random_seed};
use tracing::error;

use super::stream::{Connection, Socket, Stream};
use super::{LoopbackLink, Network, Route, Wakers, join_all, set_options};

/// A connection after its handshake, and the stream that writes to it.
type Dialled = (Arc<Connection>, Box<dyn Stream>);

/// A thread for each peer. Dropping it closes their connections, and waits until they have ended.
pub(crate) struct Dialers {
    network: Arc<Network>,
    running: BTreeMap<NodeId, Arc<Dialer>>,
    /// Also those of earlier peers, which may still look up a name.
    threads: Vec<JoinHandle<()>>,
}

impl Dialers {
    pub(crate) const fn new(network: Arc<Network>) -> Self {
        Self { network, running: BTreeMap::new(), threads: Vec::new() }
    }
}

impl Dial for Dialers {
    type Flush = Route;

    fn dial(&mut self, peer: NodeId, address: &str) -> Arc<Link<Route>> {
        let Network { local, loopback, .. } = &*self.network;
        if let Some(loopback) = loopback.clone() {
            let metrics = Arc::clone(&local.metrics);
            let route =
                LoopbackLink { loopback, from: local.address_id, to: peer, metrics, held: Mutex::default() };
            let link = Arc::new(Link::new(local, peer, address, Route::Loopback(route)));
            link.set_connected(true);
            return link;
        }
        let link = Arc::new(Link::new(local, peer, address, Route::Socket(Wakers::default())));
        let dialer = Arc::new(Dialer {
            network: Arc::clone(&self.network),
            peer,
            address: address.into(),
            link: Arc::clone(&link),
            stop: StopSignal::default(),
            connections: Mutex::default(),
        });
        self.running.insert(peer, Arc::clone(&dialer));
        self.threads.retain(|thread| !thread.is_finished());
        match dialer.thread("to").spawn(move || dialer.run()) {
            Ok(thread) => self.threads.push(thread),
            Err(error) => {
                error!(peer = address, "cannot start a thread to connect; restart this node: {error}")
            }
        }
        link
    }

    fn hang_up(&mut self, peer: NodeId) {
        self.running.remove(&peer).inspect(|dialer| dialer.end());
        self.network.accepted.of(peer).iter().for_each(|connection| self.network.close(connection));
    }
}

impl Drop for Dialers {
    fn drop(&mut self) {
        self.running.values().for_each(|dialer| dialer.end());
        join_all(self.threads.drain(..));
    }
}

/// The connections to one peer. They begin and end together, so a peer that gets heartbeats also gets entries.
struct Dialer {
    network: Arc<Network>,
    peer: NodeId,
    address: String,
    link: Arc<Link<Route>>,
    stop: StopSignal<()>,
    /// The current connections: one for each lane, and one that tries another address.
    connections: Mutex<Vec<Arc<Connection>>>,
}

impl Dialer {
    /// Connects, sends the messages for the peer, and reconnects, until [`end`](Self::end).
    fn run(&self) {
        let local = &self.network.local;
        let mut destination = Destination::new(Arc::clone(local), self.peer, &self.address, random_seed());
        while self.stop.reason().is_none() {
            match self.connect(&mut destination) {
                Ok((address, reached, connections)) => {
                    destination.on_connected(address, reached);
                    let error = self.send_over(&destination, (address, reached), connections);
                    destination.on_disconnected(reached, &error);
                }
                Err(_) if self.stop.reason().is_some() => {}
                Err(error) => destination.on_error(&error),
            }
            lock(&self.connections).clear();
            // Two nodes that close each other's connections must not wake each other without a pause.
            let delay = destination.delay();
            let retry_at = sync::Instant::now().checked_add(delay);
            if self.stop.wait_timeout(delay.min(local.limits.min_backoff)).is_none() {
                self.wakers().dialer.wait(retry_at);
            }
        }
    }

    /// Ends the threads of this dialer, without waiting for them.
    fn end(&self) {
        self.stop.set(());
        self.wakers().dialer.notify();
        self.close();
    }

    /// Closes the connections, and wakes their threads.
    fn close(&self) {
        lock(&self.connections).iter().for_each(|connection| connection.close());
        Lane::ALL.into_iter().for_each(|lane| self.wakers().writers[lane].notify());
    }

    /// Connects both lanes to the first address at which the handshakes succeed.
    fn connect(
        &self,
        destination: &mut Destination,
    ) -> Result<(SocketAddr, Reached, PerLane<Dialled>), HandshakeError> {
        let (named, mut error) = match self.look_up() {
            Ok(named) => (named, io::Error::new(ErrorKind::NotFound, "the host name has no address").into()),
            Err(error) => (Vec::new(), error.into()),
        };
        let candidates = destination.candidates(named, self.network.accepted.address_of(self.peer));
        for address in candidates.into_iter().take_while(|_| self.stop.reason().is_none()) {
            let both = self.handshake(destination, address, Lane::Data).and_then(|(first, data)| {
                let (second, urgent) = self.handshake(destination, address, Lane::Urgent)?;
                Ok((address, first.min(second), PerLane { data, urgent }))
            });
            match both {
                Ok(connected) => return Ok(connected),
                Err(failure) => error = failure,
            }
            lock(&self.connections).clear();
        }
        Err(error)
    }

    fn look_up(&self) -> io::Result<Vec<SocketAddr>> {
        // The resolver has its own timeouts. A shorter one would end each attempt before a slow name server
        // answers.
        Ok(self.address.to_socket_addrs()?.collect())
    }

    /// Opens a connection, secures it, and completes the handshake.
    fn handshake(
        &self,
        destination: &Destination,
        address: SocketAddr,
        lane: Lane,
    ) -> Result<(Reached, Dialled), HandshakeError> {
        let local = &self.network.local;
        let stream = TcpStream::connect_timeout(&address, local.limits.connect_timeout)?;
        set_options(&stream, local.limits.tcp_user_timeout);
        let connection = Arc::new(Connection::new(stream, Instant::now() + local.limits.handshake_timeout));
        lock(&self.connections).push(Arc::clone(&connection));
        // `close` does not see a connection that is stored after `stop` was set.
        if self.stop.reason().is_some() {
            return Err(HandshakeError::TimedOut);
        }
        let mut stream = self.network.security.connect(Socket(Arc::clone(&connection)), &self.address)?;
        // Does not block: the bytes fit into the buffer of the new connection.
        stream.write_all(&local.hello(self.peer, lane)).and_then(|()| stream.flush())?;
        let mut reply = [0; REPLY_BYTES];
        stream.read_exact(&mut reply)?;
        connection.on_handshake()?;
        let reached = destination.check_reply(&reply)?;
        local.metrics.connections.add(1);
        Ok((reached, (connection, stream)))
    }

    /// Waits until the connections to `current` have to make way for a new attempt, or have `ended`.
    fn outdated(
        &self,
        destination: &Destination,
        (current, reached): (SocketAddr, Reached),
        ended: &StopSignal<()>,
    ) -> io::Error {
        while ended.wait_timeout(Destination::RECHECK_INTERVAL).is_none() && reached == Reached::Peer {
            let successors = Destination::successors(current, self.look_up().unwrap_or_default());
            for address in successors.into_iter().take_while(|_| ended.reason().is_none()) {
                if self.handshake(destination, address, Lane::Data).is_ok() {
                    return io::Error::other(format!("the name leads to {address} now"));
                }
                lock(&self.connections).truncate(Lane::ALL.len());
            }
        }
        ErrorKind::TimedOut.into()
    }

    /// Sends the messages for the peer until one of the connections ends, or they are outdated.
    fn send_over(
        &self,
        destination: &Destination,
        (address, reached): (SocketAddr, Reached),
        connections: PerLane<Dialled>,
    ) -> io::Error {
        let PerLane { data: (data, to_data), urgent: (urgent, to_urgent) } = connections;
        let (first_error, ended) = (OnceLock::new(), StopSignal::default());
        let end = |error| {
            first_error.get_or_init(|| error);
            ended.set(());
            self.close();
        };
        let write = |mut stream: Box<dyn Stream>, lane| {
            self.write_to(&mut *stream, lane, || first_error.get().is_some()).unwrap_or_else(end);
        };
        if reached == Reached::Peer {
            self.link.set_connected(true);
        }
        scope(|scope| {
            let started = [
                self.thread("end").spawn_scoped(scope, || end(wait_for_close(&data.stream))),
                self.thread("end").spawn_scoped(scope, || end(wait_for_close(&urgent.stream))),
                self.thread("name")
                    .spawn_scoped(scope, || end(self.outdated(destination, (address, reached), &ended))),
                self.thread("urgent").spawn_scoped(scope, || write(to_urgent, Lane::Urgent)),
            ];
            started.into_iter().filter_map(Result::err).for_each(end);
            write(to_data, Lane::Data);
            // A look-up may keep the scope open.
            self.link.set_connected(false);
        });
        first_error.into_inner().expect("the writers return only after an error")
    }

    /// Writes the buffered frames of a lane until `has_ended` returns `true`.
    fn write_to(&self, stream: &mut dyn Stream, lane: Lane, has_ended: impl Fn() -> bool) -> io::Result<()> {
        let mut buffer = Vec::new();
        while !has_ended() {
            if self.stop.reason().is_some() {
                return Err(io::Error::new(ErrorKind::Interrupted, "the node is stopping"));
            }
            while self.link.take_frames(lane, &mut buffer, &self.network.local.metrics) {
                stream.write_all(&buffer).and_then(|()| stream.flush())?;
            }
            self.wakers().writers[lane].wait(None);
        }
        Ok(())
    }

    /// The address comes from a peer, and a zero byte in the name of a thread causes a panic.
    fn thread(&self, task: &str) -> Builder {
        Builder::new().name(format!("quorate-{task}-{}", self.address.escape_debug()))
    }

    fn wakers(&self) -> &Wakers {
        match self.link.flusher() {
            Route::Socket(wakers) => wakers,
            Route::Loopback(_) => unreachable!("a dialled peer has sockets"),
        }
    }
}

/// Waits until a connection ends. The peer sends nothing on it after the handshake.
fn wait_for_close(mut stream: &TcpStream) -> io::Error {
    match stream.read(&mut [0]) {
        Ok(0) => io::Error::new(ErrorKind::UnexpectedEof, "the peer closed the connection"),
        Ok(_) => io::Error::new(ErrorKind::InvalidData, "the peer sent data after the handshake"),
        Err(error) => error,
    }
}
