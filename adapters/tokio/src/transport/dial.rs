//! Connections that this node dials.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use quorate::NodeId;
use quorate_driver::handshake::HandshakeError;
use quorate_driver::{Backoff, Connections, Flush, Lane, Link, LinkTable, LocalNode, PerLane, random_seed};
use tokio::io::AsyncReadExt;
use tokio::net::{TcpStream, lookup_host};
use tokio::sync::{Notify, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;
use tracing::info;

use super::security::{self, OptionalSecurity, Stream};
use super::stream::Connection;
use super::{send, set_options, shake_hands, within};

/// Wakes the task that writes to the connections of a link.
#[derive(Debug, Default)]
pub(crate) struct ConnectionWaker(PerLane<Notify>);

impl Flush for ConnectionWaker {
    fn flush(&self, link: &Link<Self>) {
        for lane in Lane::ALL.into_iter().filter(|lane| !link.is_empty(*lane)) {
            self.0[lane].notify_one();
        }
    }
}

/// The connections to all peers. Peers join and leave, and their addresses change.
pub(crate) struct Dialers {
    local: LocalNode,
    security: OptionalSecurity,
    links: Arc<LinkTable<ConnectionWaker>>,
    /// Connections that peers have dialled.
    accepted: Arc<Connections<Connection>>,
    addresses: watch::Receiver<BTreeMap<NodeId, String>>,
    /// The task of each peer, and the address that it dials.
    running: BTreeMap<NodeId, (String, AbortHandle)>,
    tasks: JoinSet<()>,
}

impl Dialers {
    /// Begins to dial the peers.
    pub(crate) fn start(
        local: LocalNode,
        security: OptionalSecurity,
        links: Arc<LinkTable<ConnectionWaker>>,
        accepted: Arc<Connections<Connection>>,
        addresses: watch::Receiver<BTreeMap<NodeId, String>>,
    ) -> Self {
        let (running, tasks) = (BTreeMap::new(), JoinSet::new());
        let mut dialers = Self { local, security, links, accepted, addresses, running, tasks };
        dialers.update();
        dialers
    }

    /// Follows the changes of the addresses, until the task is aborted.
    pub(crate) async fn run(mut self) {
        while self.addresses.changed().await.is_ok() {
            self.update();
        }
        // The last handle was dropped: the addresses stay as they are.
        std::future::pending().await
    }

    fn update(&mut self) {
        let addresses = self.addresses.borrow_and_update().clone();
        self.running.retain(|peer, (address, task)| {
            let is_current = addresses.get(peer) == Some(address);
            if !is_current {
                task.abort();
            }
            is_current
        });
        // A node that was removed learns that when it connects again.
        for connection in self.accepted.take_others(|peer| addresses.contains_key(&peer)) {
            connection.close();
        }
        let old_links = self.links.get();
        let mut links = BTreeMap::new();
        for (peer, address) in addresses {
            let link = old_links
                .get(&peer)
                .map_or_else(|| Arc::new(Link::new(ConnectionWaker::default())), Arc::clone);
            links.insert(peer, Arc::clone(&link));
            self.running.entry(peer).or_insert_with(|| {
                let (local, security) = (self.local.clone(), self.security.clone());
                let accepted = Arc::clone(&self.accepted);
                let dialer = Dialer { local, security, accepted, peer, address: address.clone(), link };
                (address, self.tasks.spawn(dialer.run(random_seed())))
            });
        }
        self.links.set(links);
        // Collects the tasks that were aborted.
        while self.tasks.try_join_next().is_some() {}
    }
}

/// The connections to one peer. They begin and end together, so a peer that gets heartbeats also gets entries.
struct Dialer {
    local: LocalNode,
    security: OptionalSecurity,
    accepted: Arc<Connections<Connection>>,
    peer: NodeId,
    address: String,
    link: Arc<Link<ConnectionWaker>>,
}

impl Dialer {
    /// Connects, sends the messages for the peer, and reconnects, until the task is aborted.
    async fn run(self, seed: u64) {
        let mut backoff = Backoff::new(&self.local.limits, seed);
        loop {
            match self.connect(self.peer).await {
                Ok(streams) => {
                    info!(peer = %self.peer, address = self.address, "connected");
                    backoff.on_connected();
                    let error = self.send_over(streams).await;
                    info!(peer = %self.peer, "disconnected: {error}");
                }
                Err(error) => {
                    self.local.on_dial_error(self.peer, &self.address, &error, &mut backoff);
                    // A node with a new directory may have settings from its first start. The node that it finds knows if
                    // it has lost data.
                    if let HandshakeError::WrongNode { found, .. } = error
                        && !self.local.lineage.waiting_for().is_empty()
                        && let Err(lost @ (HandshakeError::DataLost { .. } | HandshakeError::Removed)) =
                            self.connect(found).await
                    {
                        self.local.on_dial_error(found, &self.address, &lost, &mut backoff);
                    }
                }
            }
            sleep(backoff.delay()).await;
        }
    }

    async fn connect(&self, peer: NodeId) -> Result<PerLane<Box<dyn Stream>>, HandshakeError> {
        let socket = match (self.connect_by_name().await, self.accepted_address(peer)) {
            (Err(_), Some(address)) => self.connect_to(address).await?,
            (by_name, _) => by_name?,
        };
        let address = socket.peer_addr()?;
        let data = self.handshake(socket, peer, Lane::Data).await?;
        let urgent = self.handshake(self.connect_to(address).await?, peer, Lane::Urgent).await?;
        Ok(PerLane { data, urgent })
    }

    /// Secures a connection, and completes the handshake.
    async fn handshake(
        &self,
        socket: TcpStream,
        peer: NodeId,
        lane: Lane,
    ) -> Result<Box<dyn Stream>, HandshakeError> {
        let LocalNode { limits, metrics, .. } = &self.local;
        set_options(&socket, limits.tcp_user_timeout);
        let securing = security::connect(&self.security, socket, &self.address);
        let mut stream = within(limits.handshake_timeout, securing).await?;
        shake_hands(&mut *stream, self.local.dial(peer, lane), limits.handshake_timeout, |_, _| {}).await?;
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
        within(self.local.limits.connect_timeout, TcpStream::connect(address)).await
    }

    /// The address of a peer according to the connection from it. When a node comes back in another container, its name
    /// leads to the previous address until the entry in the DNS expires.
    fn accepted_address(&self, peer: NodeId) -> Option<SocketAddr> {
        let (_, port) = self.address.rsplit_once(':')?;
        Some(SocketAddr::new(self.accepted.get(peer, Lane::Data)?.address.ip(), port.parse().ok()?))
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
                while !self.link.take_frames(lane, &mut buffer, &self.local.metrics) {
                    self.link.flusher().0[lane].notified().await;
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
