//! Starts a client on a runtime.

use std::marker::PhantomData;
#[cfg(feature = "tls")]
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use quorate::exactly_once::MAX_REQUESTS;
use quorate::{ClusterId, Rng};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tracing::Span;

use super::client::Access;
use super::port::{Port, RemotePort};
use crate::error::Error;
use crate::event_loop::handle::{Shared, Tasks};
use crate::event_loop::transport::{Dial, RawTransport};
use crate::event_loop::{Input, Launch, Runtime, Start};
use crate::input::{check_address, is_socket_spelling, trimmed};
use crate::limits::Limits;
use crate::network::clients::ClientKind;
#[cfg(feature = "tls")]
use crate::network::tls::{Certificates, Purpose};
use crate::node::{StartError, View};
use crate::replica::remote::{Remote, RemoteControl};
use crate::replica::types::parcel::Parcel;
use crate::replica::types::schema::Interface;
use crate::replica::{ClientHandle, ReplicaRuntime, StateMachine};
use crate::start::application_id;
use crate::sync::Monitor;

/// A client of the cluster that replicates `S`, on the runtime `R`. It is no member and stores nothing. It
/// finds the members, and moves to another one when its node fails.
///
/// A client has all methods of a [`ClientHandle`]. Each request is repeated on other nodes until the
/// [timeout](ClientBuilder::timeout), and a command still takes effect only once. Clones share one
/// connection, which ends with the last clone, guard and watch.
///
/// A client binds itself to the first cluster that serves it, and never uses an unrelated cluster. If that
/// cluster is restored or recovered, the client follows it, and reports
/// [`Restored`](crate::error::ErrorKind::Restored).
#[derive_where::derive_where(Clone)]
#[derive(derive_more::Debug, derive_more::Deref)]
#[debug("Client({})", S::default_name())]
pub struct Client<S: StateMachine, R> {
    #[deref]
    handle: ClientHandle<S>,
    running: RunningClient,
    runtime: PhantomData<fn() -> R>,
}

/// The settings of a client. Create the builder with [`Client::of`], then call [`connect`](Self::connect).
#[must_use = "a builder does nothing until it connects"]
#[derive(derive_more::Debug)]
#[debug("ClientBuilder({} at {:?})", self.launch.name, self.launch.nodes)]
pub struct ClientBuilder<S, R> {
    pub(crate) launch: ClientLaunch,
    types: PhantomData<fn() -> (S, R)>,
}

/// All settings of a client, for [`ReplicaRuntime::launch_client`].
#[derive(derive_more::Debug)]
#[debug("ClientLaunch({} at {:?})", self.name, self.nodes)]
pub struct ClientLaunch {
    describe: fn() -> Interface,
    nodes: Vec<String>,
    name: String,
    timeout: Duration,
    is_lazy: bool,
    /// A lazy client with this setting connects only for its first request.
    pub(crate) waits_for_request: bool,
    pub(crate) kind: ClientKind,
    dial: Option<Dial>,
    #[cfg(feature = "tls")]
    pub(crate) certificates: Option<Certificates>,
}

/// A client that has started, without the types of its application.
#[derive(Clone, derive_more::Debug)]
#[debug("RunningClient")]
pub struct RunningClient {
    access: Arc<Access>,
    shared: Arc<Shared<Remote>>,
    announcement: Arc<Monitor<Option<Parcel>>>,
}

impl<S: StateMachine, R: Runtime> Client<S, R> {
    /// Configures a client of the cluster that has any of these nodes, as `host:port`. They have to
    /// [serve clients](crate::replica::ReplicaBuilder::serve_clients). End with
    /// [`connect`](ClientBuilder::connect).
    pub fn of(nodes: impl IntoIterator<Item = impl Into<String>>) -> ClientBuilder<S, R> {
        let launch = ClientLaunch {
            describe: Interface::of::<S>,
            nodes: nodes.into_iter().map(trimmed).collect(),
            name: S::default_name(),
            timeout: Duration::from_secs(30),
            is_lazy: false,
            waits_for_request: false,
            kind: ClientKind::External,
            dial: None,
            #[cfg(feature = "tls")]
            certificates: None,
        };
        ClientBuilder { launch, types: PhantomData }
    }

    /// Replaces the nodes that the client began with, for a cluster whose members may all change while the
    /// client is away. From now on, the client uses only `cluster`, and follows no restore by itself.
    ///
    /// Requests, locks and watches continue if that cluster has served the client. A client of another
    /// cluster leaves it at once, and reports [`Restored`](crate::error::ErrorKind::Restored). A client
    /// that no node has served yet tries the nodes in this order.
    pub fn redirect(&self, cluster: ClusterId, nodes: impl IntoIterator<Item = impl Into<String>>) {
        let nodes = nodes.into_iter().map(trimmed).collect();
        // This fails only if the client has stopped with its runtime.
        drop(self.running.shared.inbox.send(Input::Control(RemoteControl::Redirect(cluster, nodes))));
    }

    /// Waits for the next [announcement](crate::replica::ReplicaHandle::announce), or returns the latest one
    /// that no call has returned. Each new connection brings the value of its node, which may be older than
    /// the last.
    ///
    /// # Errors
    /// The value is no `T`.
    pub async fn announcement<T: Serialize + DeserializeOwned>(&self) -> Result<T, Error> {
        self.running.announcement.until(Option::take).await.unpack::<S, T>("the announcement")
    }

    pub(crate) fn tasks(&self) -> &dyn Tasks {
        &*self.running.shared
    }
}

impl<S: StateMachine, R: ReplicaRuntime> ClientBuilder<S, R> {
    /// Encrypts the connection, with the files that [`issue_client`](crate::tls::Authority::issue_client) has
    /// made. Renewed certificates are used without a restart.
    #[cfg(feature = "tls")]
    pub fn tls(mut self, directory: impl Into<PathBuf>) -> Self {
        self.launch.certificates = Some(Certificates::Directory(directory.into()));
        self
    }

    /// Dials the nodes with a `quorate_tokio::Transport` instead of TCP, and looks up no name. A client
    /// accepts no connection, so `Transport::outgoing` suffices.
    pub fn transport(mut self, transport: impl Into<RawTransport>) -> Self {
        self.launch.dial = Some(transport.into().dial);
        self
    }

    /// The [name](crate::replica::ReplicaBuilder::name) of the application, if the nodes set one.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.launch.name = name.into();
        self
    }

    /// The time for which a request is repeated. A command is in doubt only if the cluster is out of reach
    /// for that long. The default is 30 s.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.launch.timeout = timeout;
        self
    }

    /// Lets [`connect`](Self::connect) return before a node serves the client. Such a client may begin
    /// without nodes, and get them from [`redirect`](Client::redirect).
    pub const fn lazy(mut self) -> Self {
        self.launch.is_lazy = true;
        self
    }

    /// Starts the client, and waits until a node serves it. On tokio this returns a future, and on threads it
    /// blocks. Dropping the future stops the client.
    ///
    /// # Errors
    /// No node has served the client within the timeout, all nodes refuse the client, or a certificate or an
    /// address is not valid.
    pub fn connect(self) -> R::Output
    where
        R: Start<Client<S, R>>,
    {
        R::start(Box::pin(self.launch()))
    }

    pub(crate) async fn launch(self) -> Result<Client<S, R>, Error> {
        let running = R::launch_client(self.launch).await?;
        Ok(Client { handle: ClientHandle::new(Arc::clone(&running.access)), running, runtime: PhantomData })
    }
}

impl ClientLaunch {
    /// Starts the client on a runtime, and waits until a node has answered a first request. The crate that
    /// calls this with a concrete runtime compiles the client.
    pub fn run<R: Runtime>(self) -> BoxFuture<'static, Result<RunningClient, Error>> {
        async {
            let clock = R::clock();
            let mut seeds = Rng::new(R::seed());
            let now = clock.now();
            let seed = seeds.next();
            let Self { timeout, is_lazy, .. } = self;
            let transport = self.dial.clone().map(RawTransport::outgoing);
            let remote = Box::new(R::unblock(move || self.prepare(now, seed)).await?);

            let limits = Limits { queued_requests: MAX_REQUESTS, ..Limits::default() };
            let shared = Shared::new(View::default(), &limits, clock, Arc::default(), None);
            let port = RemotePort {
                shared: Arc::clone(&shared),
                cluster: Arc::clone(&remote.cluster),
                level: Arc::clone(&remote.level),
            };
            let tasks = Arc::clone(&shared);
            let running = RunningClient {
                access: Access::new(Port::Remote(port), tasks, timeout, seeds.next()),
                shared: Arc::clone(&shared),
                announcement: Arc::clone(&remote.announcement),
            };
            let launch =
                Launch { listener: None, limits, transport, node: remote, shared, span: Span::none() };
            R::spawn(launch).map_err(StartError::Thread)?;

            if !is_lazy {
                running.access.port.index().await?;
            }
            Ok(running)
        }
        .boxed()
    }

    /// Checks the addresses, loads the certificates, and creates the client's state. It may block on files.
    fn prepare(self, now: quorate::Instant, seed: u64) -> Result<Remote, Error> {
        // The routes of shards have the addresses as their hosts have stored them.
        for address in self.nodes.iter().filter(|address| !is_socket_spelling(address)) {
            check_address(address)?;
        }
        if self.nodes.is_empty() && !self.is_lazy {
            return Err(Error::setup("a client needs the address of at least one node"));
        }

        let application = application_id(&self.name);
        let mut remote = Remote::new(now, seed, (self.describe)(), self.nodes, application, self.timeout);
        remote.is_dormant = self.waits_for_request;
        remote.kind = self.kind;
        remote.dials_names = self.dial.is_some();
        #[cfg(feature = "tls")]
        if let Some(certificates) = &self.certificates {
            return Ok(remote.with_security(certificates.open(Purpose::Client, None)?));
        }
        Ok(remote)
    }
}
