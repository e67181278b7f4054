//! The settings of a host.

use std::path::{Path, PathBuf};

use futures_util::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::Shards;
use super::launch::{init, launch};
use crate::error::Error;
use crate::replica::{Query, ReplicaBuilder, ReplicaRuntime, StateMachine};
use crate::start::shard_names::ENGINE;
use crate::start::{Builder, NodeKind};
use crate::storage::{Storage, StorageError};
use crate::transactions::Spawn;

/// The settings of a host of [`Shards`]. [`Builder`] lists them.
pub type ShardsBuilder<S, R> = Builder<Shards<S, R>>;

type Configure<S, R> = Box<dyn Fn(ReplicaBuilder<S, R>) -> ReplicaBuilder<S, R> + Send + Sync>;
type OpenStorage = Box<dyn Fn(&Path) -> Result<Box<dyn Storage>, StorageError> + Send + Sync>;

/// The settings that a host has besides those of all nodes.
pub struct ShardsSettings<S: StateMachine, R: ReplicaRuntime> {
    pub(super) count: usize,
    pub(super) memory_bytes: usize,
    /// `None` for the default, which depends on `count`.
    pub(super) clients: Option<usize>,
    pub(super) version: u8,
    pub(super) rejoins: bool,
    #[cfg(feature = "http")]
    pub(super) http: Option<String>,
    pub(super) configure: Vec<Configure<S, R>>,
    pub(super) open_storage: Option<OpenStorage>,
}

impl<S: StateMachine, R: Spawn> Shards<S, R> {
    /// Configures the host that the others reach at `address`, as `host:port`, with its data in
    /// `directory`. **The host also uses the next `count` ports**, one for each shard, and keeps its
    /// address for life. Set `cluster` and `count`, and end with [`start`](Builder::start).
    ///
    /// The list in `cluster` works as for a replica: an empty host joins the listed ones. A new cluster
    /// needs `init` once, and places its shards when three hosts have joined.
    pub fn at(address: impl Into<String>, directory: impl Into<PathBuf>) -> ShardsBuilder<S, R> {
        let own = ShardsSettings {
            count: 0,
            memory_bytes: 1 << 30,
            clients: None,
            version: S::VERSION,
            rejoins: false,
            #[cfg(feature = "http")]
            http: None,
            configure: Vec::new(),
            open_storage: None,
        };
        Builder::new(Some(ENGINE), address, directory, own).name(S::default_name())
    }
}

/// The settings of [`Shards`].
impl<S: StateMachine, R: Spawn> Builder<Shards<S, R>> {
    /// The number of shards, from 1 to 64. It has no default, because it can never change.
    pub const fn count(mut self, count: usize) -> Self {
        self.own.count = count;
        self
    }

    /// Lets hosts and clients send this query.
    ///
    /// # Panics
    /// At the start, if another query has the same [name](Query::name).
    pub fn serve_query<Q>(self) -> Self
    where
        Q: Query<S, Reply: Serialize + DeserializeOwned> + Serialize + DeserializeOwned,
    {
        self.replicas(|replica| replica.serve_query::<Q>())
    }

    /// The memory that the logs, the queues and the events of this host's replicas may take together. The
    /// default is 1 GiB. Use the same number on all hosts.
    ///
    /// A host may come to run all shards, so each gets an equal part: at least 14 MiB, and at most the
    /// 224 MiB of an unsharded replica. The states, their cached replies and the buffers of connections do
    /// not count.
    pub const fn memory(mut self, bytes: usize) -> Self {
        self.own.memory_bytes = bytes;
        self
    }

    /// The connections of clients that this host accepts, on all its ports together. A client has one for
    /// its routes, and one for each shard that it has used, each to any host. A third of them is for
    /// routes.
    ///
    /// The default is 512, or less from nine shards on, so that 1,024 file descriptors suffice for up to 20
    /// shards. Other hosts and operators do not count. Raise `ulimit -n` together with this limit.
    pub const fn clients(mut self, connections: usize) -> Self {
        self.own.clients = Some(connections);
        self
    }

    /// Changes the settings of each shard's replica, as in `replicas(|replica| replica.lease_reads(10))`.
    /// Leave the addresses, the members and the role as they are.
    pub fn replicas(
        mut self,
        configure: impl Fn(ReplicaBuilder<S, R>) -> ReplicaBuilder<S, R> + Send + Sync + 'static,
    ) -> Self {
        self.own.configure.push(Box::new(configure));
        self
    }

    /// Runs as the release of an earlier version would, so that no upgrade beyond it can be finished.
    pub fn max_version(mut self, version: u8) -> Self {
        self.own.version = version.clamp(1, S::VERSION);
        self
    }

    /// Bootstraps a new cluster in the directory of this host, as `quorate init` does for a running one. It
    /// acts at once, so the start may follow in another process.
    ///
    /// Call this after the other settings, and only when a person asks for it.
    ///
    /// # Errors
    /// The directory has the data of a host or cannot be written, a port is in use, or a certificate or a
    /// setting is not valid.
    pub fn init(self) -> Result<Self, Error> {
        init(self)
    }

    /// Lets a drained host join again with its directory. So with this setting, each restart undoes a drain.
    pub const fn rejoin(mut self) -> Self {
        self.own.rejoins = true;
        self
    }

    /// Serves the status page, which shows the shards of all hosts, over plain HTTP at `address`.
    /// `/readyz` passes once the host is [ready](Shards::ready). The metrics of each replica have
    /// the label `shard`, and those without it describe the shard map.
    #[cfg(feature = "http")]
    pub fn http(mut self, address: impl Into<String>) -> Self {
        self.own.http = Some(address.into());
        self
    }

    /// Stores each log in the storage that `open` returns for the directory of its replica. The host
    /// deletes a replica by deleting its directory, so a new directory has to get an empty storage.
    pub fn storages(
        mut self,
        open: impl Fn(&Path) -> Result<Box<dyn Storage>, StorageError> + Send + Sync + 'static,
    ) -> Self {
        self.own.open_storage = Some(Box::new(open));
        self
    }
}

impl<S: StateMachine, R: Spawn> NodeKind for Shards<S, R> {
    type Runtime = R;
    type Settings = ShardsSettings<S, R>;

    fn launch(builder: Builder<Self>) -> BoxFuture<'static, Result<Self, Error>> {
        Box::pin(launch(builder))
    }
}
