//! Connections that this node dials. Each has a thread that writes to it, and another that detects its end.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::sync::OnceLock;
use std::thread::{Builder, scope};

use quorate::NodeId;
use quorate_driver::handshake::HandshakeError;
use quorate_driver::sync::{Arc, Mutex, lock};
use quorate_driver::{Backoff, Lane, Link, LocalNode, Notify, PerLane, StopSignal};
use tracing::info;

use super::stream::Connection;
use super::{Route, set_options, shake_hands};

/// The connections to one peer. They begin and end together, so a peer that gets heartbeats also gets entries.
pub(crate) struct Dialer {
    pub(crate) local: LocalNode,
    pub(crate) peer: NodeId,
    pub(crate) address: String,
    pub(crate) link: Arc<Link<Route>>,
    pub(crate) stop: Arc<StopSignal<()>>,
    /// The current connections, one for each lane at most.
    pub(crate) connections: Mutex<Vec<Arc<Connection>>>,
}

impl Dialer {
    /// Connects, sends the messages for the peer, and reconnects, until the node stops.
    pub(crate) fn run(&self, seed: u64) {
        let mut backoff = Backoff::new(&self.local.limits, seed);
        while self.stop.reason().is_none() {
            match self.connect() {
                Ok(connections) => {
                    info!(peer = %self.peer, address = self.address, "connected");
                    backoff.on_connected();
                    let error = self.send_over(&connections);
                    info!(peer = %self.peer, "disconnected: {error}");
                }
                Err(error) => self.local.on_dial_error(self.peer, &self.address, &error, &mut backoff),
            }
            lock(&self.connections).clear();
            self.stop.wait_timeout(backoff.delay());
        }
    }

    /// Closes the connections, and wakes their threads. The dialer ends if `stop` was set before.
    pub(crate) fn close(&self) {
        lock(&self.connections).iter().for_each(|connection| connection.close());
        Lane::ALL.into_iter().for_each(|lane| self.writer(lane).notify());
    }

    fn connect(&self) -> Result<PerLane<Arc<Connection>>, HandshakeError> {
        let data = self.handshake(self.connect_by_name()?, Lane::Data)?;
        let second =
            TcpStream::connect_timeout(&data.stream.peer_addr()?, self.local.limits.connect_timeout)?;
        Ok(PerLane { data, urgent: self.handshake(second, Lane::Urgent)? })
    }

    fn handshake(&self, stream: TcpStream, lane: Lane) -> Result<Arc<Connection>, HandshakeError> {
        let LocalNode { limits, metrics, .. } = &self.local;
        set_options(&stream, limits.tcp_user_timeout);
        let connection = Arc::new(Connection::new(stream));
        lock(&self.connections).push(Arc::clone(&connection));
        // `close` does not see a connection that is stored after `stop` was set.
        if self.stop.reason().is_some() {
            return Err(HandshakeError::TimedOut);
        }
        shake_hands(
            &connection.stream,
            self.local.dial(self.peer, lane),
            limits.handshake_timeout,
            |_, _| {},
        )?;
        metrics.connections.add(1);
        Ok(connection)
    }

    /// Connects to the first address of the peer that accepts.
    fn connect_by_name(&self) -> io::Result<TcpStream> {
        let mut last = io::Error::new(ErrorKind::NotFound, "the host name has no address");
        // The resolver has its own timeouts. A shorter one would end each attempt before a slow name server answers.
        for address in self.address.to_socket_addrs()? {
            match TcpStream::connect_timeout(&address, self.local.limits.connect_timeout) {
                Ok(stream) => return Ok(stream),
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    /// Sends the messages for the peer until one of the connections ends.
    fn send_over(&self, connections: &PerLane<Arc<Connection>>) -> io::Error {
        let first_error = OnceLock::new();
        let end = |error| {
            first_error.get_or_init(|| error);
            self.close();
        };
        let write = |lane| {
            self.write_to(&connections[lane].stream, lane, || first_error.get().is_some())
                .unwrap_or_else(end);
        };
        self.link.set_connected(true);
        scope(|scope| {
            let named = |task| Builder::new().name(format!("quorate-{task}-{}", self.peer));
            let started = [
                named("end").spawn_scoped(scope, || end(wait_for_close(&connections.data.stream))),
                named("end").spawn_scoped(scope, || end(wait_for_close(&connections.urgent.stream))),
                named("urgent").spawn_scoped(scope, || write(Lane::Urgent)),
            ];
            started.into_iter().filter_map(Result::err).for_each(end);
            write(Lane::Data);
        });
        self.link.set_connected(false);
        first_error.into_inner().expect("the writers return only after an error")
    }

    /// Writes the buffered frames of a lane until `has_ended` returns `true`.
    fn write_to(&self, mut stream: &TcpStream, lane: Lane, has_ended: impl Fn() -> bool) -> io::Result<()> {
        let mut buffer = Vec::new();
        while !has_ended() {
            if self.stop.reason().is_some() {
                return Err(io::Error::new(ErrorKind::Interrupted, "the node is stopping"));
            }
            while self.link.take_frames(lane, &mut buffer, &self.local.metrics) {
                stream.write_all(&buffer)?;
            }
            self.writer(lane).wait(None);
        }
        Ok(())
    }

    /// Wakes the thread that writes the frames of a lane.
    fn writer(&self, lane: Lane) -> &Notify {
        match self.link.flusher() {
            Route::Socket(writers) => &writers[lane],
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
