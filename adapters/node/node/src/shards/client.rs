//! A client outside the hosts.

use std::marker::PhantomData;
#[cfg(feature = "tls")]
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_channel::oneshot;
use futures_util::FutureExt;
use futures_util::future::select;
use quorate::placement::shards::Assignment;
use quorate::{ClusterId, CommandIndex};

use super::layout::assignment_name;
use super::router::{Router, Routes};
use crate::error::{Error, ErrorKind};
use crate::event_loop::Start;
use crate::network::clients::ClientKind;
#[cfg(feature = "tls")]
use crate::network::tls::{Certificates, Purpose};
use crate::replica::{Client, ClientBuilder, ReplicaRuntime, StateMachine};

/// A client of the [`Shards`](super::Shards) of a state `S`, on the runtime `R`. It has all methods of a
/// [`Router`], and a connection for each shard that it has used.
///
/// Any one host tells the client where the shards are, even without a majority of the hosts. Clones
/// share the connections. Keep one for as long as its guards and watches are in use.
#[derive_where::derive_where(Clone)]
#[derive(derive_more::Debug, derive_more::Deref)]
#[debug("ShardsClient({})", S::default_name())]
pub struct ShardsClient<S: StateMachine, R> {
    #[deref]
    router: Router<S, R>,
    /// The client stops following the routes when this is dropped.
    _keeps_following: Arc<oneshot::Sender<()>>,
}

/// The settings of a [`ShardsClient`]. They are those of a [`ClientBuilder`].
#[derive(derive_more::Debug)]
#[debug("ShardsClientBuilder({} at {:?})", self.name, self.hosts)]
#[must_use = "a builder does nothing until it connects"]
pub struct ShardsClientBuilder<S, R> {
    hosts: Vec<String>,
    name: String,
    options: ClientOptions,
    types: PhantomData<fn() -> (S, R)>,
}

/// The settings that the clients of all shards share.
pub(super) struct ClientOptions {
    pub(super) timeout: Duration,
    pub(super) kind: ClientKind,
    #[cfg(feature = "tls")]
    pub(super) certificates: Option<Certificates>,
}

impl<S: StateMachine, R: ReplicaRuntime> ShardsClient<S, R> {
    /// Configures a client of the cluster that has any of these hosts, as `host:port`. End with
    /// [`connect`](ShardsClientBuilder::connect).
    pub fn of(hosts: impl IntoIterator<Item = impl Into<String>>) -> ShardsClientBuilder<S, R> {
        let options = ClientOptions {
            timeout: Duration::from_secs(30),
            kind: ClientKind::External,
            #[cfg(feature = "tls")]
            certificates: None,
        };
        let hosts = hosts.into_iter().map(Into::into).collect();
        ShardsClientBuilder { hosts, name: S::default_name(), options, types: PhantomData }
    }
}

impl<S: StateMachine, R: ReplicaRuntime> ShardsClientBuilder<S, R> {
    /// [Encrypts](ClientBuilder::tls) the connections.
    #[cfg(feature = "tls")]
    pub fn tls(mut self, directory: impl Into<PathBuf>) -> Self {
        self.options.certificates = Some(Certificates::Directory(directory.into()));
        self
    }

    /// The name of the application, if the hosts set one.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = name.into();
        self
    }

    /// The time for which a request is repeated. The default is 30 s.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.options.timeout = timeout;
        self
    }

    /// Starts the client, and waits until a host has named the shards. On tokio this returns a future, and
    /// on threads it blocks.
    ///
    /// # Errors
    /// No host has answered within the timeout, all hosts refuse the client, or a certificate or an
    /// address is not valid.
    pub fn connect(self) -> R::Output
    where
        R: Start<ShardsClient<S, R>>,
    {
        R::start(Box::pin(self.launch()))
    }

    async fn launch(self) -> Result<ShardsClient<S, R>, Error> {
        let Self { hosts, name, options, .. } = self;
        if hosts.is_empty() {
            return Err(Error::setup("a client needs the address of at least one host"));
        }

        let options = R::unblock(|| options.share_certificates()).boxed().await?;
        let source = options.builder::<Assignment, R>(assignment_name(&name), hosts).launch().await?;
        let routes = first_routes(&source, options.timeout).await?;
        let router = Router::start(&name, routes.shards.len(), &options).await?;
        router.follow(&routes);

        let (keeps_following, dropped) = oneshot::channel();
        let following = follow(source.clone(), router.clone(), routes);
        source.tasks().spawn(Box::pin(async {
            select(pin!(following), dropped).await;
        }));
        Ok(ShardsClient { router, _keeps_following: Arc::new(keeps_following) })
    }
}

/// Waits for an announcement. If none comes, the error of a read beside it names the cause.
async fn first_routes<R: ReplicaRuntime>(
    source: &Client<Assignment, R>,
    timeout: Duration,
) -> Result<Routes, Error> {
    let failure = async {
        source.index().await?;
        source.tasks().sleep(timeout).await;
        Err(Error::new(ErrorKind::Unavailable, "the shards are not bootstrapped: see `quorate status`"))
    };
    select(pin!(source.announcement()), pin!(failure)).await.factor_first().0
}

async fn follow<S: StateMachine, R: ReplicaRuntime>(
    source: Client<Assignment, R>,
    router: Router<S, R>,
    mut known: Routes,
) {
    // Bounded by the life of the client.
    loop {
        let announced = source.announcement::<Routes>().await;
        if let Some(routes) = announced.ok().filter(|routes| routes.are_newer_than(&known)) {
            // All shards follow a restore together, whichever old hosts still serve.
            router.follow(&routes);
            known = routes;
        }
    }
}

impl ClientOptions {
    /// Reads the certificates once for all clients. This may block on files.
    fn share_certificates(self) -> Result<Self, Error> {
        #[cfg(feature = "tls")]
        if let Some(certificates) = &self.certificates {
            let shared = Certificates::Shared(certificates.open(Purpose::Client, None)?);
            return Ok(Self { certificates: Some(shared), ..self });
        }
        Ok(self)
    }

    /// The settings of a lazy client of the cluster with this name.
    pub(super) fn builder<S: StateMachine, R: ReplicaRuntime>(
        &self,
        name: String,
        nodes: Vec<String>,
    ) -> ClientBuilder<S, R> {
        let mut builder = Client::of(nodes).name(name).timeout(self.timeout).lazy();
        builder.launch.kind = self.kind;
        #[cfg(feature = "tls")]
        builder.launch.certificates.clone_from(&self.certificates);
        builder
    }

    /// Reads from a cluster with a client of its own. Returns the index of the read, or `None` if the cluster
    /// does not serve within the timeout.
    pub(super) async fn probe<S: StateMachine, R: ReplicaRuntime>(
        &self,
        name: String,
        cluster: ClusterId,
        nodes: Vec<String>,
    ) -> Result<Option<CommandIndex>, Error> {
        let client = self.builder::<S, R>(name, Vec::new()).launch().await?;
        client.redirect(cluster, nodes);

        match client.index().await {
            Err(error) if matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::OtherCluster) => {
                Ok(None)
            }
            result => result.map(Some),
        }
    }
}
