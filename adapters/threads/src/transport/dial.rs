//! Connections that this node dials. Each has a thread that writes to it, and another that detects its end.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::thread::Builder;

use quorate::NodeId;
use quorate_driver::handshake::HandshakeError;
use quorate_driver::sync::{Arc, Mutex, lock};
use quorate_driver::{Backoff, Link, LocalNode, Notify, StopSignal};
use tracing::info;

use super::stream::Connection;
use super::{Route, join_all, set_options, shake_hands};

/// The connection to one peer.
pub(crate) struct Dialer {
    pub(crate) local: LocalNode,
    pub(crate) peer: NodeId,
    pub(crate) address: String,
    pub(crate) link: Arc<Link<Route>>,
    pub(crate) stop: Arc<StopSignal<()>>,
    /// The current connection.
    pub(crate) connection: Mutex<Option<Arc<Connection>>>,
}

impl Dialer {
    /// Connects, sends the messages for the peer, and reconnects, until the node stops.
    pub(crate) fn run(&self, seed: u64) {
        let mut backoff = Backoff::new(&self.local.limits, seed);
        while self.stop.reason().is_none() {
            match self.connect() {
                Ok(connection) => {
                    info!(peer = %self.peer, address = self.address, "connected");
                    backoff.on_connected();
                    let error = self.send_over(&connection);
                    info!(peer = %self.peer, "disconnected: {error}");
                }
                Err(error) => self.local.on_dial_error(self.peer, &self.address, &error, &mut backoff),
            }
            *lock(&self.connection) = None;
            self.stop.wait_timeout(backoff.delay());
        }
    }

    /// Wakes the thread so that it ends. `stop` must be set before.
    pub(crate) fn close(&self) {
        if let Some(connection) = &*lock(&self.connection) {
            connection.close();
        }
        socket_notify(&self.link).notify();
    }

    fn connect(&self) -> Result<Arc<Connection>, HandshakeError> {
        let LocalNode { limits, metrics, .. } = &self.local;
        let stream = self.connect_by_name()?;
        set_options(&stream, limits.tcp_user_timeout);
        let connection = Arc::new(Connection::new(stream));
        *lock(&self.connection) = Some(Arc::clone(&connection));
        // `close` does not see a connection that is stored after `stop` was set.
        if self.stop.reason().is_some() {
            return Err(HandshakeError::TimedOut);
        }
        shake_hands(&connection.stream, self.local.dial(self.peer), limits.handshake_timeout, |_| {})?;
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

    fn send_over(&self, connection: &Arc<Connection>) -> io::Error {
        self.link.set_connected(true);
        let closed = Arc::new(StopSignal::default());
        let (link, watched, result) = (Arc::clone(&self.link), Arc::clone(connection), Arc::clone(&closed));
        let watch = move || {
            result.set(wait_for_close(&watched.stream));
            socket_notify(&link).notify();
        };
        let watcher = Builder::new().name(format!("quorate-end-{}", self.local.identity.id)).spawn(watch);
        let error = match &watcher {
            Ok(_) => self.write_to(&connection.stream, &closed),
            Err(error) => io::Error::new(error.kind(), error.to_string()),
        };
        connection.close();
        join_all(watcher);
        self.link.set_connected(false);
        error
    }

    /// Writes the buffered frames until the connection ends.
    fn write_to(&self, mut stream: &TcpStream, closed: &StopSignal<(ErrorKind, String)>) -> io::Error {
        let mut buffer = Vec::new();
        loop {
            while self.link.take_frames(&mut buffer, &self.local.metrics) {
                if let Err(error) = stream.write_all(&buffer) {
                    return error;
                }
            }
            if let Some((kind, message)) = closed.reason() {
                return io::Error::new(kind, message);
            }
            if self.stop.reason().is_some() {
                return io::Error::new(ErrorKind::Interrupted, "the node is stopping");
            }
            socket_notify(&self.link).wait(None);
        }
    }
}

fn socket_notify(link: &Link<Route>) -> &Notify {
    match link.flusher() {
        Route::Socket(notify) => notify,
        Route::Loopback(_) => unreachable!("a dialled peer has a socket"),
    }
}

/// Waits until a connection ends. The peer sends nothing on it after the handshake.
fn wait_for_close(mut stream: &TcpStream) -> (ErrorKind, String) {
    let end = match stream.read(&mut [0]) {
        Ok(0) => (ErrorKind::UnexpectedEof, "the peer closed the connection".into()),
        Ok(_) => (ErrorKind::InvalidData, "the peer sent data after the handshake".into()),
        Err(error) => (error.kind(), error.to_string()),
    };
    let _ = stream.shutdown(std::net::Shutdown::Both);
    end
}
