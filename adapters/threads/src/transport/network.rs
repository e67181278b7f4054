//! All connections of a node.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::thread::{Builder, JoinHandle};

use quorate::NodeId;
use quorate_driver::sync::atomic::AtomicUsize;
use quorate_driver::sync::{Arc, Mutex};
use quorate_driver::{Connections, Link, LocalNode, PerLane, Sender, StartError, StopSignal, random_seed};

use super::accept::{AcceptContext, Acceptor};
use super::dial::Dialer;
use super::stream::ReceivedFrames;
use super::{LoopbackLink, Route, join_all};
use crate::loopback::Loopback;

/// Addresses of a node and its peers. `L` is the address or the listener of the node.
#[derive(Debug)]
pub(crate) struct Network<L> {
    pub(crate) peers: BTreeMap<NodeId, String>,
    pub(crate) listen: Option<L>,
    pub(crate) loopback: Option<(Loopback, Vec<NodeId>)>,
}

#[derive(Debug)]
pub(crate) enum Listen {
    Address(String),
    Listener(TcpListener),
}

impl<L> Default for Network<L> {
    fn default() -> Self {
        Self { peers: BTreeMap::new(), listen: None, loopback: None }
    }
}

impl Network<Listen> {
    /// Binds the address of the node.
    pub(crate) fn bind(self) -> Result<Network<TcpListener>, StartError> {
        let Self { peers, listen, loopback } = self;
        let listen = match listen {
            None => None,
            Some(Listen::Listener(listener)) => Some(listener),
            Some(Listen::Address(address)) => match TcpListener::bind(&address) {
                Ok(listener) => Some(listener),
                Err(source) => return Err(StartError::Listen { address, source }),
            },
        };
        Ok(Network { peers, listen, loopback })
    }
}

impl Network<TcpListener> {
    pub(crate) fn address(&self) -> Option<SocketAddr> {
        self.listen.as_ref().and_then(|listener| listener.local_addr().ok())
    }
}

/// The connections of a running node. Dropping them closes them all, and waits until their threads have
/// ended.
pub(crate) struct Transport {
    pub(crate) links: BTreeMap<NodeId, Arc<Link<Route>>>,
    stop: Arc<StopSignal<()>>,
    acceptor: Option<Acceptor>,
    dialers: Vec<(Arc<Dialer>, JoinHandle<()>)>,
}

impl Transport {
    pub(crate) fn new() -> Self {
        let (links, stop) = (BTreeMap::new(), Arc::new(StopSignal::default()));
        Self { links, stop, acceptor: None, dialers: Vec::new() }
    }

    /// Starts the threads of all connections. If one cannot be started, dropping the transport ends the
    /// others.
    pub(crate) fn start(
        &mut self,
        local: &LocalNode,
        network: Network<TcpListener>,
        frames: Sender<ReceivedFrames>,
    ) -> io::Result<()> {
        let Network { peers, listen, loopback } = network;
        let from = local.identity.id;
        if let Some((loopback, loopback_peers)) = loopback {
            for to in loopback_peers {
                let (loopback, metrics) = (loopback.clone(), Arc::clone(&local.metrics));
                let route = LoopbackLink { loopback, from, to, metrics, held: Mutex::default() };
                let link = Link::new(Route::Loopback(route));
                link.set_connected(true);
                self.links.insert(to, Arc::new(link));
            }
            loopback.register(from, frames.clone());
        }
        for peer in peers.keys() {
            self.links.insert(*peer, Arc::new(Link::new(Route::Socket(PerLane::default()))));
        }
        if let Some(listener) = listen {
            let context = AcceptContext {
                local: local.clone(),
                known_peers: peers.keys().copied().collect(),
                frames,
                connections: Connections::default(),
                stop: Arc::clone(&self.stop),
                handshakes: AtomicUsize::new(0),
            };
            self.acceptor = Some(Acceptor::start(listener, Arc::new(context))?);
        }
        for (peer, address) in peers {
            let Some(link) = self.links.get(&peer).map(Arc::clone) else { continue };
            let (local, stop) = (local.clone(), Arc::clone(&self.stop));
            let dialer = Arc::new(Dialer { local, peer, address, link, stop, connections: Mutex::default() });
            let (name, body) = (format!("quorate-to-{peer}"), Arc::clone(&dialer));
            let thread = Builder::new().name(name).spawn(move || body.run(random_seed()))?;
            self.dialers.push((dialer, thread));
        }
        Ok(())
    }
}

impl Drop for Transport {
    fn drop(&mut self) {
        self.stop.set(());
        let dialers = std::mem::take(&mut self.dialers);
        dialers.iter().for_each(|(dialer, _)| dialer.close());
        self.acceptor.take().into_iter().for_each(Acceptor::join);
        join_all(dialers.into_iter().map(|(_, thread)| thread));
    }
}
