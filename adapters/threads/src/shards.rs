//! A state that is partitioned by key, with methods that block. [`quorate_node::shards`] documents each
//! method and its errors.

use std::path::PathBuf;
use std::sync::Arc;

use pollster::block_on;
use quorate_node::admin::Verdict;
use quorate_node::replica::{Error, Query, StateMachine};
pub use quorate_node::shards::{
    HostStatus, MoveStatus, ShardStatus, ShardsBuilder, ShardsClientBuilder, ShardsStatus,
};
use quorate_node::{Start, shards};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::blocking::blocking;
use crate::runtime::Starting;
use crate::wait_on_drop::WaitOnDrop;
use crate::{ClientHandle, ReplicaHandle, Threads};

/// One of the [hosts](shards::Shards) that run the shards of a state. It has all methods of a [`Router`].
/// Clones refer to the same host, which stops as in a crash when the last one is dropped.
#[derive(derive_more::Debug, derive_more::Deref)]
#[debug("{host:?}")]
#[must_use = "dropping a host stops it as in a crash"]
pub struct Shards<S: StateMachine> {
    host: Arc<WaitOnDrop<shards::Shards<S, Threads>>>,
    #[deref]
    router: Router<S>,
}

/// A [client](shards::ShardsClient) of [`Shards`]. It has all methods of a [`Router`], and a thread for each
/// shard.
#[derive(derive_more::Debug, derive_more::Deref)]
#[debug("{client:?}")]
pub struct ShardsClient<S: StateMachine> {
    client: Arc<WaitOnDrop<shards::ShardsClient<S, Threads>>>,
    #[deref]
    router: Router<S>,
}

/// The [requests](shards::Router) to the shards.
pub struct Router<S: StateMachine>(shards::Router<S, Threads>);

impl<S: StateMachine> Shards<S> {
    /// [Configures](shards::Shards::at) the host at `address`, which also uses the next `count` ports.
    pub fn at(address: impl Into<String>, directory: impl Into<PathBuf>) -> ShardsBuilder<S, Threads> {
        shards::Shards::at(address, directory)
    }

    blocking! { host:
        /// Waits without a limit until this host has joined, and its replicas are ready.
        pub fn ready(&self) -> Result<(), Error>;
        /// Checks the [health](shards::Shards::health) of this host. Fails if the host is not ready.
        pub fn health(&self) -> Result<Verdict, Error>;
        /// Begins to [move all replicas off](shards::Shards::drain) the hosts at these addresses.
        pub fn drain(&self, addresses: impl IntoIterator<Item = impl Into<String>>) -> Result<(), Error>;
        /// Activates the version of this release in all shards.
        pub fn finish_upgrade(&self) -> Result<(), Error>;
        /// Releases the locks of dropped guards, and shuts all replicas of this host down.
        pub fn shutdown(&self) -> Result<(), Error>;
        /// Waits until the host has stopped. Fails unless it was shut down.
        pub fn stopped(&self) -> Result<(), Error>;
    }

    /// The hosts, their shards and the moves, as this host sees them.
    #[must_use]
    pub fn status(&self) -> ShardsStatus {
        self.host.status()
    }

    /// The replica of a shard on this host, if there is one now.
    #[must_use]
    pub fn local(&self, shard: usize) -> Option<ReplicaHandle<S>> {
        self.host.local(shard).map(ReplicaHandle::new)
    }

    fn new(host: shards::Shards<S, Threads>) -> Self {
        let router = Router((*host).clone());
        Self { host: Arc::new(WaitOnDrop::new(host, |host| finish_releases(&host))), router }
    }
}

impl<S: StateMachine> ShardsClient<S> {
    /// Configures a client of the cluster that has any of these hosts, as `host:port`.
    pub fn of(hosts: impl IntoIterator<Item = impl Into<String>>) -> ShardsClientBuilder<S, Threads> {
        shards::ShardsClient::of(hosts)
    }

    fn new(client: shards::ShardsClient<S, Threads>) -> Self {
        let router = Router((*client).clone());
        Self { client: Arc::new(WaitOnDrop::new(client, |client| finish_releases(&client))), router }
    }
}

impl<S: StateMachine> Router<S> {
    /// The commands, queries, locks and watches of the shard that owns a key.
    pub fn shard(&self, key: impl AsRef<[u8]>) -> ClientHandle<S> {
        ClientHandle(self.0.shard(key).clone())
    }

    /// The number of the shard that owns a key.
    pub fn shard_of(&self, key: impl AsRef<[u8]>) -> usize {
        self.0.shard_of(key)
    }

    /// All shards, in the order of their numbers.
    pub fn shards(&self) -> impl ExactSizeIterator<Item = ClientHandle<S>> {
        self.0.shards().cloned().map(ClientHandle)
    }

    /// Runs a query on [all shards](shards::Router::query_all). The replies together are no snapshot.
    pub fn query_all<Q>(&self, query: Q) -> Result<Vec<Q::Reply>, Error>
    where
        Q: Query<S, Reply: Serialize + DeserializeOwned> + Serialize + DeserializeOwned + Clone,
    {
        block_on(self.0.query_all(query))
    }
}

/// The shards release their locks at the same time, so these waits overlap.
fn finish_releases<S: StateMachine>(router: &shards::Router<S, Threads>) {
    for shard in router.shards() {
        block_on(shard.finish_releases());
    }
}

impl<S: StateMachine> Start<shards::Shards<S, Threads>> for Threads {
    type Output = Result<Shards<S>, Error>;

    fn start(launch: Starting<shards::Shards<S, Threads>>) -> Self::Output {
        block_on(launch).map(Shards::new)
    }
}

impl<S: StateMachine> Clone for Shards<S> {
    fn clone(&self) -> Self {
        Self { host: Arc::clone(&self.host), router: Router(self.router.0.clone()) }
    }
}

impl<S: StateMachine> Start<shards::ShardsClient<S, Threads>> for Threads {
    type Output = Result<ShardsClient<S>, Error>;

    fn start(launch: Starting<shards::ShardsClient<S, Threads>>) -> Self::Output {
        block_on(launch).map(ShardsClient::new)
    }
}

impl<S: StateMachine> Clone for ShardsClient<S> {
    fn clone(&self) -> Self {
        Self { client: Arc::clone(&self.client), router: Router(self.router.0.clone()) }
    }
}
