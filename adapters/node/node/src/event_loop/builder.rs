//! Starts a node on a runtime.

use std::marker::PhantomData;
use std::net::TcpListener;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::Arc;

use futures_channel::mpsc::UnboundedSender;
use futures_util::future::BoxFuture;
use quorate::cluster::{Members, Settings};
use quorate::{HostedMachine, Machine, Membership, NodeId};
use tracing::Span;

use super::clock::random_seed;
use super::handle::Shared;
use super::system::{self, Listen, Port};
use super::transport::RawTransport;
use super::{Clock, Drivable, EventLoop, Handle, Io};
use crate::backup::founding;
use crate::error::Error;
use crate::limits::Limits;
use crate::network::Security;
use crate::network::clients::Places;
use crate::network::exposure;
use crate::network::operators::{OperatorSession, Operators, Origin};
use crate::node::{RawNode, Service, Setup, StartError, StopReason};
use crate::storage::{Contents, DiskStorage, Storage, StorageError};

/// A way to run nodes, such as tokio or plain threads. `examples/smol.rs` adds one.
pub trait Runtime: Sized + 'static {
    /// A clock that begins at zero.
    fn clock() -> Clock;

    /// A random number for each start of a node, and for each new cluster.
    #[must_use]
    fn seed() -> u64 {
        random_seed()
    }

    /// Binds an address, and may block. Returns the listener, or `None` if this runtime does not use the
    /// sockets of the operating system. Such a runtime needs no TLS on any address.
    ///
    /// # Errors
    /// The operating system cannot bind the address.
    fn bind(address: &str) -> std::io::Result<Option<TcpListener>> {
        system::bind(address).map(Some)
    }

    /// Calls a function that blocks, on a thread where it delays no other task.
    fn unblock<T: Send + 'static>(
        call: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = T> + Send;

    /// Runs the event loop of a node or a client until it ends.
    ///
    /// # Errors
    /// The system cannot provide a thread or a file descriptor for the event loop.
    fn spawn<N: Drivable>(launch: Launch<N>) -> std::io::Result<()>;

    /// Runs a long job in the background, such as writing a backup. The default starts a thread called
    /// `name`.
    ///
    /// # Errors
    /// The system cannot start a thread.
    fn spawn_thread(name: &str, job: Box<dyn FnOnce() + Send>) -> std::io::Result<()> {
        std::thread::Builder::new().name(name.into()).spawn(job).map(drop)
    }
}

/// The way in which a runtime hands a new node or client of the type `N` to its program.
///
/// A runtime with futures may return the future as it is. A runtime whose calls block waits for the future,
/// and wraps the node in a type with blocking methods.
pub trait Start<N, E = Error> {
    /// The result of `start` or `connect`.
    type Output;

    /// Converts the future that starts the node into the result that the program receives.
    fn start(launch: BoxFuture<'static, Result<N, E>>) -> Self::Output;
}

/// A restored node, or a client, that has no event loop yet.
#[derive(derive_more::Debug)]
#[debug("Launch({:?})", self.node)]
pub struct Launch<N: Drivable> {
    /// The listener for peers, in non-blocking mode. `None` if the node receives no messages, or has a
    /// transport of its program.
    pub listener: Option<TcpListener>,
    /// To be passed to [`system::connect`] and [`system::set_options`].
    pub limits: Limits,
    pub(crate) transport: Option<RawTransport>,
    pub(crate) node: Box<N>,
    pub(crate) shared: Arc<Shared<N>>,
    /// The context of all that the event loop and its jobs log.
    pub(crate) span: Span,
}

impl<N: Drivable> Launch<N> {
    /// The event loop, to be polled until it ends.
    pub fn event_loop<I: Io>(self, io: I) -> EventLoop<N, I> {
        EventLoop::new(self, io)
    }
}

/// The settings of a [`Node`]. End with [`start`](Self::start) or [`start_in`](Self::start_in).
#[derive(derive_more::Debug)]
#[debug("Builder({:?})", self.setup)]
#[must_use = "a builder does nothing until it is started"]
pub struct Builder<S: Service, R> {
    pub(crate) setup: Setup<S::Machine>,
    pub(crate) service: S,
    pub(crate) listen: Option<Listen>,
    /// Replaces `listen`.
    pub(crate) transport: Option<RawTransport>,
    /// Receives the connections of operators, if the node serves them.
    pub(crate) operators: Option<UnboundedSender<OperatorSession>>,
    /// The contents of a storage that was written since it was loaded.
    pub(crate) contents: Option<Contents>,
    pub(crate) client_places: Places,
    pub(crate) span: Span,
    pub(crate) is_insecure: bool,
    runtime: PhantomData<fn() -> R>,
}

impl<S: Service, R: Runtime> Builder<S, R> {
    /// Configures a node with a service of your own.
    #[doc(hidden)]
    pub fn with_service(setup: Setup<S::Machine>, service: S) -> Self {
        let Settings { members, .. } = &setup.settings;
        let listen = match members {
            Members::Fixed { .. } => None,
            Members::Managed(config) => Some(Listen::Address(config.node.address.clone())),
        };
        Self {
            setup,
            service,
            listen,
            transport: None,
            operators: None,
            contents: None,
            client_places: Places::default(),
            span: Span::none(),
            is_insecure: false,
            runtime: PhantomData,
        }
    }

    /// Adds the addresses of the nodes, as `host:port`. A managed cluster assigns IDs itself, so it ignores
    /// the IDs given here, and adds the addresses to its [list](quorate::cluster::Config::list).
    ///
    /// With [`Membership::Open`], the list needs only the nodes to contact first. An
    /// entry with this node's own ID sets the address that the node advertises. With open membership, that
    /// address defaults to the address of the listener.
    pub fn peers(mut self, addresses: impl IntoIterator<Item = (NodeId, String)>) -> Self {
        match &mut self.setup.settings.members {
            Members::Fixed { peers, .. } => peers.extend(addresses),
            Members::Managed(config) => config.list.extend(addresses.into_iter().map(|(_, address)| address)),
        }
        self
    }

    /// Sets the function that maps a request to the first version of the application that supports the
    /// request. The node refuses a request until the cluster [uses that
    /// version](quorate::cluster::Operation::Upgrade).
    pub fn version_of(mut self, version_of: fn(&<S::Machine as Machine>::Request) -> u8) -> Self {
        self.setup.settings.version_of = version_of;
        self
    }

    /// Sets the address on which the node listens for its peers, as `host:port`. By default, a managed node
    /// listens on the address in its `Config`, and a node with fixed members receives no messages.
    pub fn listen(self, address: impl Into<String>) -> Self {
        Self { listen: Some(Listen::Address(address.into())), ..self }
    }

    /// Listens for the peers on a bound socket, for example one on a free port.
    pub fn listener(self, listener: TcpListener) -> Self {
        Self { listen: Some(Listen::Socket(listener)), ..self }
    }

    /// Encrypts and authenticates the connections to and from peers. An address beyond loopback needs
    /// this, or [`insecure`](Self::insecure).
    pub fn security(mut self, security: Arc<dyn Security>) -> Self {
        self.setup.security = Some(security);
        self
    }

    /// Allows an address beyond loopback without [`security`](Self::security), for a network that you trust.
    /// Any program that can connect can then take part in the cluster.
    pub const fn insecure(mut self) -> Self {
        self.is_insecure = true;
        self
    }

    /// Replaces the default limits.
    pub const fn limits(mut self, limits: Limits) -> Self {
        self.setup.limits = limits;
        self
    }

    /// Restores the node from a storage, and runs it. Fails if the node cannot listen on its address, or
    /// cannot be restored.
    pub fn start(self, storage: impl Storage) -> R::Output
    where
        R: Start<Node<S, R>, StartError>,
    {
        R::start(Box::pin(self.launch(|| Ok(Box::new(storage)))))
    }

    /// Like [`start`](Self::start), but stores the data in `directory`, which is created if it does not
    /// exist. Also fails if the directory is in use, or belongs to another node.
    pub fn start_in(self, directory: impl Into<PathBuf>, options: quorate_disk::Options) -> R::Output
    where
        R: Start<Node<S, R>, StartError>,
    {
        let directory = directory.into();
        let members = self.setup.settings.members.clone();

        R::start(Box::pin(self.launch(move || {
            Ok(Box::new(match members {
                Members::Fixed { cluster, id, .. } => DiskStorage::open(&directory, cluster, id, options)?,
                Members::Managed(_) => DiskStorage::open_managed(&directory, options)?,
            }))
        })))
    }

    /// Binds the listener, opens the storage and restores the node, all on a thread that may block. Then
    /// spawns the event loop of the node.
    pub(crate) async fn launch(
        self,
        open: impl FnOnce() -> Result<Box<dyn Storage>, StorageError> + Send + 'static,
    ) -> Result<Node<S, R>, StartError> {
        let Self {
            mut setup, service, listen, transport, operators, client_places, span, is_insecure, ..
        } = self;
        let contents = self.contents;
        let listen = listen.filter(|_| transport.is_none());
        let clock = R::clock();

        let restore = move || {
            let _context = span.enter();

            let may_be_public = setup.security.is_some() || is_insecure;
            if !may_be_public && let Some(listen) = &listen {
                check_exposure::<R>(listen, &setup.settings.members)?;
            }

            // A runtime without real sockets has no listener, so the requested address stands in for it.
            let requested = if let Some(Listen::Address(text)) = &listen { text.parse().ok() } else { None };
            let refusal = (!may_be_public).then_some("it has no certificates (`tls`)");
            let port = Port { purpose: "peers", setting: "`listen`", refusal };
            let listener = listen.map(|listen| listen.open::<R>(port)).transpose()?.flatten();
            let limits = setup.limits;
            let address = listener.as_ref().and_then(|listener| listener.local_addr().ok());

            // With open membership, the node advertises the address of its listener, unless the settings name
            // an address. Peers cannot dial an unspecified address such as `0.0.0.0`.
            if let (Membership::Open, Members::Fixed { id, peers, .. }) =
                (S::Machine::MEMBERSHIP, &mut setup.settings.members)
                && let Some(address) = address.filter(|address| !address.ip().is_unspecified())
            {
                peers.entry(*id).or_insert_with(|| address.to_string());
            }

            let mut storage = open().map_err(StartError::Storage)?;
            let contents = match contents {
                Some(contents) => contents,
                None => founding::load(&mut *storage, S::WRITE_EMPTY_STATE).map_err(StartError::Storage)?,
            };
            let mut node =
                Box::new(RawNode::new(setup, service, (storage, contents), R::seed(), clock.now())?);
            node.share_client_places(client_places);
            if transport.is_some() {
                node.dial_names();
            }
            if let Some(sessions) = operators {
                let origin = match address.or(requested) {
                    _ if transport.is_some() => Origin::Transport,
                    Some(address) if exposure::is_loopback(address) => Origin::ThisHost,
                    Some(_) | None => Origin::AnyHost,
                };
                node.serve_operators(Operators::new(sessions, origin));
            }

            let shared = Shared::new(node.view(), &limits, clock, Arc::clone(node.metrics()), address);
            Ok(Launch { listener, limits, transport, node, shared, span: span.clone() })
        };

        let restored = R::unblock(|| catch_unwind(AssertUnwindSafe(restore))).await;
        let launch = restored.unwrap_or(Err(StartError::RestorePanicked))?;

        let running = Node(Handle(Arc::clone(&launch.shared)), PhantomData);
        R::spawn(launch).map(|()| running).map_err(StartError::Thread)
    }
}

/// Refuses a node that listens beyond loopback, or gives its peers such an address.
fn check_exposure<R: Runtime>(listen: &Listen, members: &Members) -> Result<(), StartError> {
    let listening = match listen {
        Listen::Address(address) => address.clone(),
        Listen::Socket(listener) => exposure::address_of(listener),
    };
    let advertised = match members {
        Members::Fixed { id, peers, .. } => peers.get(id).cloned(),
        Members::Managed(config) => Some(config.node.address.clone()),
    };

    match exposure::exposed([listening].into_iter().chain(advertised), R::bind) {
        Some(address) => Err(StartError::Exposed { address }),
        None => Ok(()),
    }
}

/// One running member of a cluster, with its storage and its connections. Dropping it stops the node as a
/// crash would.
#[derive(derive_more::Debug)]
#[debug("Node({})", self.0.id())]
#[must_use = "dropping a node stops it as a crash would"]
pub struct Node<S: Service, R: Runtime>(Handle<S>, PhantomData<fn() -> R>);

impl<S: Service, R: Runtime> Node<S, R> {
    /// The handle of the node, which can be cloned.
    pub const fn handle(&self) -> &Handle<S> {
        &self.0
    }

    /// [Shuts the node down](Handle::shutdown).
    pub fn shutdown(self) -> BoxFuture<'static, StopReason> {
        Box::pin(async move { self.0.shutdown().await })
    }

    /// Stops the node as a crash would, and waits until its storage is closed. Records are lost if their sync
    /// has not begun.
    pub fn kill(self) -> BoxFuture<'static, StopReason> {
        let handle = self.0.clone();
        drop(self);
        Box::pin(async move { handle.stopped().await })
    }
}

impl<S: Service, R: Runtime> Drop for Node<S, R> {
    fn drop(&mut self) {
        self.0.kill();
    }
}
