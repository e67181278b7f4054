//! Connections that this node dials.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use quorate::NodeId;
use quorate_driver::handshake::{HandshakeError, REPLY_BYTES};
use quorate_driver::{Destination, Dial, Flush, Lane, Link, LocalNode, PerLane, Reached, random_seed};
use tokio::io::AsyncReadExt;
use tokio::net::{TcpStream, lookup_host};
use tokio::sync::Notify;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};

use super::security::{self, Stream};
use super::{Network, send, set_options, within};

/// Wakes the task of a link.
#[derive(Debug, Default)]
pub(crate) struct ConnectionWaker {
    writers: PerLane<Notify>,
    peer_seen: Notify,
}

impl ConnectionWaker {
    /// Ends the delay before the next attempt to connect, because the peer has connected to this node.
    pub(super) fn on_peer_seen(&self) {
        self.peer_seen.notify_one();
    }
}

impl Flush for ConnectionWaker {
    fn flush(&self, link: &Link<Self>) {
        for lane in Lane::ALL.into_iter().filter(|lane| !link.is_empty(*lane)) {
            self.writers[lane].notify_one();
        }
    }
}

/// A task for each peer. Dropping it ends them all.
pub(crate) struct Dialers {
    network: Arc<Network>,
    running: BTreeMap<NodeId, AbortHandle>,
    tasks: JoinSet<()>,
}

impl Dialers {
    pub(crate) fn new(network: Arc<Network>) -> Self {
        Self { network, running: BTreeMap::new(), tasks: JoinSet::new() }
    }
}

impl Dial for Dialers {
    type Flush = ConnectionWaker;

    fn dial(&mut self, peer: NodeId, address: &str) -> Arc<Link<ConnectionWaker>> {
        // Collects the tasks that were aborted.
        while self.tasks.try_join_next().is_some() {}
        let link = Arc::new(Link::new(&self.network.local, peer, address, ConnectionWaker::default()));
        let dialer = Dialer {
            network: Arc::clone(&self.network),
            peer,
            address: address.into(),
            link: Arc::clone(&link),
        };
        self.running.insert(peer, self.tasks.spawn(dialer.run()));
        link
    }

    fn hang_up(&mut self, peer: NodeId) {
        self.running.remove(&peer).inspect(|task| task.abort());
        self.network.accepted.of(peer).iter().for_each(|connection| connection.close());
    }
}

/// The connections to one peer. They begin and end together, so a peer that gets heartbeats also gets entries.
struct Dialer {
    network: Arc<Network>,
    peer: NodeId,
    address: String,
    link: Arc<Link<ConnectionWaker>>,
}

impl Dialer {
    /// Connects, sends the messages for the peer, and reconnects, until the task is aborted.
    async fn run(self) {
        let local = &self.network.local;
        let mut destination = Destination::new(Arc::clone(local), self.peer, &self.address, random_seed());
        loop {
            match self.connect(&mut destination).await {
                Ok((address, reached, streams)) => {
                    destination.on_connected(address, reached);
                    let _connected = (reached == Reached::Peer).then(|| ConnectedGuard::new(&self.link));
                    let error = tokio::select! {
                        biased;
                        error = self.send_lane(Lane::Urgent, streams.urgent) => error,
                        error = self.send_lane(Lane::Data, streams.data) => error,
                        error = self.outdated(&destination, address, reached) => error,
                    };
                    destination.on_disconnected(reached, &error);
                }
                Err(error) => destination.on_error(&error),
            }
            // Two nodes that close each other's connections must not wake each other without a pause.
            let delay = destination.delay();
            let pause = delay.min(local.limits.min_backoff);
            sleep(pause).await;
            let _ = timeout(delay - pause, self.link.flusher().peer_seen.notified()).await;
        }
    }

    /// Connects both lanes to the first address at which the handshakes succeed.
    async fn connect(
        &self,
        destination: &mut Destination,
    ) -> Result<(SocketAddr, Reached, PerLane<Box<dyn Stream>>), HandshakeError> {
        let (named, mut error) = match self.look_up().await {
            Ok(named) => {
                (named, io::Error::new(io::ErrorKind::NotFound, "the host name has no address").into())
            }
            Err(error) => (Vec::new(), error.into()),
        };
        for address in destination.candidates(named, self.network.accepted.address_of(self.peer)) {
            let both = async {
                let (first, data) = self.handshake(destination, address, Lane::Data).await?;
                let (second, urgent) = self.handshake(destination, address, Lane::Urgent).await?;
                Ok((address, first.min(second), PerLane { data, urgent }))
            };
            match both.await {
                Ok(connected) => return Ok(connected),
                Err(failure) => error = failure,
            }
        }
        Err(error)
    }

    async fn look_up(&self) -> io::Result<Vec<SocketAddr>> {
        // The resolver has its own timeouts. A shorter one would end each attempt before a slow name server
        // answers.
        Ok(lookup_host(&self.address).await?.collect())
    }

    /// Opens a connection, secures it, and completes the handshake.
    async fn handshake(
        &self,
        destination: &Destination,
        address: SocketAddr,
        lane: Lane,
    ) -> Result<(Reached, Box<dyn Stream>), HandshakeError> {
        let Network { local, security, .. } = &*self.network;
        let LocalNode { limits, metrics, .. } = &**local;
        let socket = within(limits.connect_timeout, TcpStream::connect(address)).await?;
        set_options(&socket, limits.tcp_user_timeout);
        let mut stream =
            within(limits.handshake_timeout, security::connect(security, socket, &self.address)).await?;
        let mut reply = [0; REPLY_BYTES];
        let exchange = async {
            send(&mut stream, &local.hello(self.peer, lane)).await?;
            stream.read_exact(&mut reply).await
        };
        within(limits.handshake_timeout, exchange).await?;
        let reached = destination.check_reply(&reply)?;
        metrics.connections.add(1);
        Ok((reached, stream))
    }

    /// Waits until the connections to `current` have to make way for a new attempt.
    async fn outdated(&self, destination: &Destination, current: SocketAddr, reached: Reached) -> io::Error {
        // Bounded by the connections.
        loop {
            sleep(Destination::RECHECK_INTERVAL).await;
            if reached == Reached::Alias {
                return io::ErrorKind::TimedOut.into();
            }
            for address in Destination::successors(current, self.look_up().await.unwrap_or_default()) {
                if self.handshake(destination, address, Lane::Data).await.is_ok() {
                    return io::Error::other(format!("the name leads to {address} now"));
                }
            }
        }
    }

    /// Sends the messages of a lane until its connection ends.
    async fn send_lane(&self, lane: Lane, stream: Box<dyn Stream>) -> io::Error {
        let (mut read, mut write) = tokio::io::split(stream);
        let sending = async {
            let mut buffer = Vec::new();
            loop {
                while !self.link.take_frames(lane, &mut buffer, &self.network.local.metrics) {
                    self.link.flusher().writers[lane].notified().await;
                }
                if let Err(error) = send(&mut write, &buffer).await {
                    break error;
                }
            }
        };
        let mut byte = [0];
        let closing = read.read(&mut byte);
        tokio::select! {
            error = sending => error,
            closed = closing => match closed {
                Ok(1..) => io::Error::new(io::ErrorKind::InvalidData, "the peer sent data after the handshake"),
                Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => error,
                // With TLS, the end of a killed peer is an error.
                Ok(0) | Err(_) => io::Error::new(io::ErrorKind::UnexpectedEof, "the peer closed the connection"),
            },
        }
    }
}

/// Marks a link as connected until it is dropped.
struct ConnectedGuard<'l>(&'l Link<ConnectionWaker>);

impl<'l> ConnectedGuard<'l> {
    fn new(link: &'l Link<ConnectionWaker>) -> Self {
        link.set_connected(true);
        Self(link)
    }
}

impl Drop for ConnectedGuard<'_> {
    fn drop(&mut self) {
        self.0.set_connected(false);
    }
}
