//! Connections that this node dials.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use quorate::NodeId;
use quorate_driver::handshake::{HandshakeError, REPLY_BYTES};
use quorate_driver::{Backoff, Dial, Flush, Lane, Link, LocalNode, PerLane, random_seed};
use tokio::io::AsyncReadExt;
use tokio::net::{TcpStream, lookup_host};
use tokio::sync::Notify;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};
use tracing::info;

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
        let mut backoff = Backoff::new(&local.limits, random_seed());
        loop {
            match self.connect(local.may_bypass_address(&backoff)).await {
                Ok(streams) => {
                    info!(peer = self.address, "connected");
                    backoff.on_connected();
                    let error = self.send_over(streams).await;
                    info!(peer = self.address, "disconnected: {error}");
                }
                Err(error) => local.on_dial_error(&self.address, &error, &mut backoff),
            }
            // Two nodes that close each other's connections must not wake each other without a pause.
            let delay = backoff.delay();
            let pause = delay.min(local.limits.min_backoff);
            sleep(pause).await;
            let _ = timeout(delay - pause, self.link.flusher().peer_seen.notified()).await;
        }
    }

    async fn connect(&self, may_bypass: bool) -> Result<PerLane<Box<dyn Stream>>, HandshakeError> {
        let socket = match (self.connect_by_name().await, self.network.accepted.address_of(self.peer)) {
            (Err(_), Some(address)) if may_bypass => self.connect_to(address).await?,
            (by_name, _) => by_name?,
        };
        let address = socket.peer_addr()?;
        let data = self.handshake(socket, Lane::Data).await?;
        let urgent = self.handshake(self.connect_to(address).await?, Lane::Urgent).await?;
        Ok(PerLane { data, urgent })
    }

    /// Secures a connection, and completes the handshake.
    async fn handshake(&self, socket: TcpStream, lane: Lane) -> Result<Box<dyn Stream>, HandshakeError> {
        let Network { local, security, .. } = &*self.network;
        let LocalNode { limits, metrics, .. } = &**local;
        set_options(&socket, limits.tcp_user_timeout);
        let mut stream =
            within(limits.handshake_timeout, security::connect(security, socket, &self.address)).await?;
        let mut reply = [0; REPLY_BYTES];
        let exchange = async {
            send(&mut stream, &local.hello(self.peer, lane)).await?;
            stream.read_exact(&mut reply).await
        };
        within(limits.handshake_timeout, exchange).await?;
        local.check_reply(self.peer, &reply)?;
        metrics.connections.add(1);
        Ok(stream)
    }

    /// Connects to the first address of the peer that accepts.
    async fn connect_by_name(&self) -> io::Result<TcpStream> {
        let mut last = io::Error::new(io::ErrorKind::NotFound, "the host name has no address");
        // The resolver has its own timeouts. A shorter one would end each attempt before a slow name server answers.
        for address in lookup_host(&self.address).await? {
            match self.connect_to(address).await {
                Ok(socket) => return Ok(socket),
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    async fn connect_to(&self, address: SocketAddr) -> io::Result<TcpStream> {
        within(self.network.local.limits.connect_timeout, TcpStream::connect(address)).await
    }

    /// Sends the messages for the peer until one of the connections ends.
    async fn send_over(&self, streams: PerLane<Box<dyn Stream>>) -> io::Error {
        let _connected = ConnectedGuard::new(&self.link);
        tokio::select! {
            biased;
            error = self.send_lane(Lane::Urgent, streams.urgent) => error,
            error = self.send_lane(Lane::Data, streams.data) => error,
        }
    }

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
