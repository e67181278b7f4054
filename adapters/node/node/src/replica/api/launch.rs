//! Starts the node of a replica. No code in this file knows the type of the state.

use std::collections::BTreeMap;
use std::fmt;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use futures_channel::mpsc::{self, UnboundedReceiver};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use quorate::cluster::{self, Config, Identity, Level, Role};
use quorate::exactly_once::KeyLimits;
use quorate::{ClusterId, NodeId, WallTime};
use quorate_disk::Anchor;
use tracing::Span;

use super::admin::{self, Extension};
use super::client::Access;
use super::node_port::{NodePort, Shared};
use super::port::Port;
use crate::backup::start_at_clock;
use crate::error::Error;
use crate::event_loop::{self, Runtime};
use crate::limits::Limits;
use crate::network::clients::Places;
use crate::network::exposure::Bind;
use crate::network::operators::OperatorSession;
#[cfg(feature = "tls")]
use crate::network::tls::Purpose;
use crate::node::{Setup, StartError};
use crate::replica::applier::state_type::StateType;
use crate::replica::applier::worker::Handler;
use crate::replica::recovery::plan;
use crate::replica::requests::{ClientAccess, MAX_WAITERS};
use crate::replica::service;
use crate::replica::types::log::{self, CommandLog, MAX_MEMBERS};
use crate::replica::types::updates::{Published, Publisher};
use crate::replica::{ClientLaunch, ReplicaKind, RunningClient, StateMachine, StateService};
use crate::start::directory::claim_directory;
use crate::start::{Settings, application_id, check_reachable};
use crate::storage::{DiskStorage, Storage, StorageError};

/// The settings that a replica has besides those of all nodes. [`Builder`](crate::start::Builder) describes
/// them.
pub struct ReplicaSettings {
    pub(crate) state_type: StateType,
    pub(crate) role: Role,
    pub(crate) version: u8,
    pub(crate) level: Level,
    pub(crate) founding_level: Level,
    pub(crate) rejoins: bool,
    pub(crate) is_alone: bool,
    /// The only cluster that the node joins if it is empty.
    pub(crate) joins: Option<ClusterId>,
    pub(crate) clients: ClientAccess,
    pub(crate) queries: BTreeMap<&'static str, Handler>,
    pub(crate) election_timeout: Duration,
    pub(crate) lease_drift_percent: Option<u8>,
    pub(crate) snapshot_entries: Option<usize>,
    pub(crate) log_bytes: u64,
    pub(crate) limits: Limits,
    /// The connections that count towards [`Limits::clients`].
    pub(crate) client_places: Places,
    /// The context of all that the node logs.
    pub(crate) span: Span,
    #[cfg(feature = "http")]
    pub(crate) http: Option<String>,
}

/// A runtime that runs replicas, their clients, and the services on them.
///
/// Implement both methods as `launch.run::<Self>()`. They have no default, to save compile time: `run`
/// instantiates the generic code of a whole node or client. A default method would be compiled in each
/// program that calls it. An implementation is compiled only once, in the crate of the runtime.
pub trait ReplicaRuntime: Runtime {
    /// Starts the node of a replica.
    fn launch_replica(launch: ReplicaLaunch) -> BoxFuture<'static, Result<RunningReplica, Error>>;

    /// Starts a client.
    fn launch_client(launch: ClientLaunch) -> BoxFuture<'static, Result<RunningClient, Error>>;
}

/// All settings of a replica, for [`ReplicaRuntime::launch_replica`].
#[derive(derive_more::Debug)]
#[debug("ReplicaLaunch({})", self.settings.address)]
pub struct ReplicaLaunch {
    settings: Settings,
    replica: ReplicaSettings,
}

/// The node of a replica that has started. Dropping it stops the node as a crash would.
#[derive(derive_more::Debug)]
#[debug("RunningReplica({})", self.port.node.id())]
pub struct RunningReplica {
    pub(crate) port: Arc<NodePort>,
    pub(crate) access: Arc<Access>,
    /// `None` once the operators are served.
    operators: Option<UnboundedReceiver<OperatorSession>>,
    #[cfg(feature = "http")]
    http: Option<std::net::TcpListener>,
    /// The [`Node`](event_loop::Node), without the type of its runtime.
    _node: Box<dyn Send + Sync>,
}

/// A node whose settings, certificates and directory have been checked.
struct Prepared {
    launch: ReplicaLaunch,
    setup: Setup<CommandLog>,
    service: StateService,
    published: Arc<Published>,
    shared: Shared,
    #[cfg(feature = "http")]
    http: Option<std::net::TcpListener>,
}

impl ReplicaSettings {
    pub(crate) fn of<N: ReplicaKind>() -> Self {
        Self {
            state_type: StateType {
                on_recovery: |state, committed| N::on_recovery(state.downcast(), committed),
                ..StateType::of::<N::State>()
            },
            role: Role::Voter,
            version: N::State::VERSION,
            level: Level::LATEST,
            founding_level: Level::LATEST,
            rejoins: false,
            is_alone: false,
            joins: None,
            clients: ClientAccess::None,
            queries: BTreeMap::new(),
            election_timeout: Duration::from_millis(300),
            lease_drift_percent: None,
            snapshot_entries: None,
            log_bytes: log::DISK_LOG_BYTES,
            client_places: Places::default(),
            span: Span::none(),
            #[cfg(feature = "http")]
            http: None,
            limits: Limits {
                queued_requests: MAX_WAITERS,
                max_backoff: Duration::from_secs(1),
                ..Limits::default()
            },
        }
    }

    pub(crate) fn add_query(&mut self, name: &'static str, handler: Handler) {
        let earlier = self.queries.insert(name, handler);
        assert!(earlier.is_none(), "two queries have the name {name}: implement `Query::name` for one");
    }

    /// Makes the node the only member of a new cluster.
    pub(crate) fn init(
        &self,
        settings: &mut Settings,
        bind: Bind,
        seed: u64,
        now: WallTime,
    ) -> Result<(), Error> {
        self.check_start(settings, bind)?;
        claim_directory(&settings.directory, &settings.application())?;
        plan::check_absent(&settings.directory)?;

        let identity = start_at_clock(self.first_identity(settings, seed), now.as_unix());
        match &mut settings.storage {
            Some(storage) => storage.init(identity)?,
            None => open_disk(settings)?.init(identity)?,
        }
        Ok(())
    }

    /// Checks the settings, the certificates and the port before a cluster is bootstrapped. Bootstrapping
    /// fills the directory, so a second attempt with corrected settings would be refused.
    pub(crate) fn check_start(&self, settings: &Settings, bind: Bind) -> Result<(), Error> {
        self.check(settings)?;
        settings.check_exposure(bind)?;
        #[cfg(feature = "tls")]
        settings.open_tls(Purpose::NodeWithClients)?;
        if settings.listener.is_some() || settings.transport.is_some() {
            return Ok(());
        }

        let address = settings.listen_address();
        match bind(address) {
            Err(source) if source.kind() == ErrorKind::AddrInUse => {
                Err(StartError::Listen { address: address.into(), source }.into())
            }
            // Other errors are ignored, because the directory may be prepared for another host, with other
            // addresses.
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Checks that commands can be decoded, and that the limits and the addresses are valid.
    fn check(&self, settings: &Settings) -> Result<(), Error> {
        (self.state_type.check_command_type)().map_err(|invalid| Error::encoding("a command", invalid))?;
        if !(KeyLimits::KEY_BYTES..=KeyLimits::MAX_BYTES).contains(&self.limits.keys.table_bytes) {
            return Err(Error::setup(
                "`limits.keys.table_bytes` is out of range: choose 32 bytes to 128 MiB",
            ));
        }
        settings.check_form()?;

        // The list is sorted, so equal addresses are adjacent.
        if let Some([twice, _]) = settings.nodes.windows(2).find(|pair| pair[0] == pair[1]) {
            return Err(Error::setup(format!(
                "`cluster` lists {twice} twice: give each node its own address"
            )));
        }
        if !self.is_alone {
            return check_reachable(&settings.address);
        }
        if !settings.nodes.is_empty() {
            return Err(Error::setup("a node cannot be `alone` and have a `cluster`: remove one of the two"));
        }
        Ok(())
    }

    /// The identity of node 1 as the only member of a new cluster. `seed` becomes the cluster ID.
    fn first_identity(&self, settings: &Settings, seed: u64) -> Identity {
        let id = NodeId::new(1);
        Identity::first(ClusterId::new(seed), id, &[(id, settings.address.clone())].into(), self.version)
    }
}

impl ReplicaLaunch {
    pub(crate) const fn new(settings: Settings, replica: ReplicaSettings) -> Self {
        Self { settings, replica }
    }

    /// Starts the node on a runtime. The crate that calls this with a concrete runtime compiles the node.
    pub fn run<R: Runtime>(self) -> BoxFuture<'static, Result<RunningReplica, Error>> {
        async {
            let prepared = R::unblock(|| self.prepare::<R>()).boxed().await?;
            let Prepared { mut launch, setup, service, published, shared, .. } = prepared;

            let (sessions, operators) = mpsc::unbounded();
            let mut builder = event_loop::Builder::<_, R>::with_service(setup, service);
            builder.listen = Some(launch.settings.take_listen());
            builder.transport = launch.settings.transport.take();
            builder.is_insecure = launch.settings.is_insecure;
            builder.operators = Some(sessions);
            builder.contents.clone_from(&launch.settings.restored);
            builder.client_places = launch.replica.client_places.clone();
            builder.span = launch.replica.span.clone();
            let node = builder.launch(move || launch.open_storage(R::seed)).await?;

            let timeout = shared.timeout;
            let tasks = Arc::clone(&node.handle().0);
            let port = Arc::new(NodePort { node: node.handle().clone(), published, shared });
            let access = Access::new(Port::Node(Arc::clone(&port)), tasks, timeout, R::seed());
            Ok(RunningReplica {
                port,
                access,
                operators: Some(operators),
                #[cfg(feature = "http")]
                http: prepared.http,
                _node: Box::new(node),
            })
        }
        .boxed()
    }

    /// Does the blocking part of the start: checks the settings, loads the certificates, claims the
    /// directory, completes a pending recovery, and builds the service.
    fn prepare<R: Runtime>(mut self) -> Result<Prepared, Error> {
        let _context = self.replica.span.clone().entered();
        self.replica.check(&self.settings)?;
        self.settings.check_exposure(R::bind)?;
        #[cfg(feature = "tls")]
        let tls = self.settings.open_tls(Purpose::NodeWithClients)?;
        let application = self.settings.application();
        claim_directory(&self.settings.directory, &application)?;
        #[cfg(feature = "http")]
        let http = match &self.replica.http {
            Some(address) => super::pages::bind::<R>(address, self.settings.may_be_public())?,
            None => None,
        };
        let remedy =
            format!("to repeat `quorate recover`, first delete {}", self.settings.directory.display());
        plan::carry_out(&self.settings, self.replica.state_type, R::clock().wall_time(), &remedy)?;

        let timeout = self.settings.timeout;
        let limits = self.replica.limits;
        let mut setup = Setup::new(self.cluster_settings());
        setup.limits = Limits { shutdown_timeout: timeout.max(limits.shutdown_timeout), ..limits };
        setup.application = application_id(&application);
        #[cfg(feature = "tls")]
        if let Some(tls) = &tls {
            setup.security = Some(Arc::clone(tls) as _);
        }

        let types = (self.replica.state_type.describe)();
        types.check_markers()?;

        let published = Arc::new(Published::new(setup.metrics.problems.clone()));
        let config = service::Config {
            state_type: self.replica.state_type,
            types,
            directory: Anchor::create(&self.settings.directory).map_err(Error::setup_from)?,
            timeout,
            has_own_storage: self.settings.storage.is_some(),
            clients: self.replica.clients,
            queries: std::mem::take(&mut self.replica.queries),
        };
        let service = StateService::new(config, &limits, Publisher(Arc::clone(&published)));

        let shared = Shared {
            name: application,
            timeout,
            version: self.replica.version,
            has_transport: self.settings.transport.is_some(),
            spawn_thread: R::spawn_thread,
            #[cfg(feature = "http")]
            http_port: Arc::default(),
            #[cfg(feature = "tls")]
            tls,
        };
        Ok(Prepared {
            launch: self,
            setup,
            service,
            published,
            shared,
            #[cfg(feature = "http")]
            http,
        })
    }

    fn cluster_settings(&self) -> cluster::Settings<CommandLog> {
        let replica = &self.replica;
        let mut machine = log::settings(replica.election_timeout, replica.state_type.is_durable);
        log::set_window(&mut machine, replica.limits.window_bytes);
        machine.snapshot_entries = replica.snapshot_entries.unwrap_or(machine.snapshot_entries);
        machine.raft.trailing_entries = u32::try_from(machine.snapshot_entries / 4).unwrap_or(u32::MAX);
        machine.raft.lease_drift_percent = replica.lease_drift_percent;
        // The limit is at least 1. With a limit of 0, the node could not read a log that is already on its
        // disk.
        machine.log_bytes = replica.log_bytes.max(1);
        machine.request_timeout = self.settings.timeout;

        let mut settings = cluster::Settings::managed(self.membership(), machine);
        settings.version_of = log::version_of;
        settings
    }

    /// The settings with which the node finds its cluster, and joins it.
    fn membership(&self) -> Config {
        let Self { settings, replica } = self;
        let mut config = Config::new(&settings.address);
        config.list.clone_from(&settings.nodes);
        config.cluster = replica.joins;
        config.node.version = replica.version;
        config.level = replica.level;
        config.founding_level = replica.founding_level;
        config.election_timeout = replica.election_timeout;
        config.role = replica.role;
        config.rejoins = replica.rejoins;
        config.max_members = if replica.is_alone { 1 } else { MAX_MEMBERS };
        config
    }

    /// Opens the log. An empty node that is `alone` bootstraps its cluster here, with an ID from `seed`.
    fn open_storage(self, seed: fn() -> u64) -> Result<Box<dyn Storage>, StorageError> {
        let Self { mut settings, replica } = self;
        let mut storage = match settings.storage.take() {
            Some(storage) => storage,
            None => Box::new(open_disk(&settings)?),
        };
        let knows_others = settings.nodes.iter().any(|other| *other != settings.address);
        if knows_others {
            return Ok(storage);
        }

        if settings.restored.is_some() || storage.load()?.has_node() {
            return Ok(storage);
        }

        if !replica.is_alone {
            let directory = settings.directory.display();
            return Err(StorageError::new(format!(
                "{directory} is empty, and this node knows no other: list them in `cluster`, or call `alone` \
                 or `init`"
            )));
        }
        storage.init(replica.first_identity(&settings, seed()))?;
        Ok(storage)
    }
}

impl RunningReplica {
    /// Starts to serve the command line, and the HTTP port if there is one.
    pub(crate) fn serve_operators(&mut self, extension: Arc<dyn Extension>) -> Result<(), Error> {
        #[cfg(feature = "http")]
        if let Some(listener) = self.http.take() {
            super::pages::serve(&self.port, Arc::clone(&extension), listener)?;
        }
        if let Some(operators) = self.operators.take() {
            admin::serve(&self.port, extension, operators);
        }
        Ok(())
    }
}

fn open_disk(settings: &Settings) -> Result<DiskStorage, StorageError> {
    DiskStorage::open_managed(&settings.directory, log::disk_options())
}

impl fmt::Debug for ReplicaSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReplicaSettings").finish_non_exhaustive()
    }
}
