//! Sends the requests for a key to its shard.

use std::num::NonZeroU32;
use std::sync::Arc;

use futures_util::future::join_all;
use quorate::placement::Partition;
use quorate::placement::shards::{Assignment, MAX_SHARDS, Refusal, Shard};
use quorate::{ClusterId, CommandIndex};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::client::ClientOptions;
use super::layout::replica_address;
use crate::error::{Error, ErrorKind};
use crate::replica::{Client, ClientHandle, Query, ReplicaRuntime, StateMachine};
use crate::start::shard_names::shard_name;

/// The requests to the shards of a state `S`. They are the same on a [host](super::Shards) and on a
/// [client](super::ShardsClient).
///
/// Each shard has its own log and its own locks. The indexes and the fencing tokens of two shards cannot be
/// compared.
#[derive_where::derive_where(Clone)]
#[derive(derive_more::Debug)]
#[debug("Router({} shards)", self.clients.len())]
pub struct Router<S: StateMachine, R> {
    partition: Partition,
    clients: Arc<[Client<S, R>]>,
}

/// Where the shards are. Each host announces this to its clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Routes {
    /// The cluster of the shard map, and the index at which the map was read.
    cluster: ClusterId,
    index: CommandIndex,
    /// `None` for a shard that is not bootstrapped.
    pub(super) shards: Vec<Option<Route>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Route {
    cluster: ClusterId,
    replicas: Vec<String>,
}

impl<S: StateMachine, R: ReplicaRuntime> Router<S, R> {
    /// The commands, queries, locks and watches of the shard that owns a key.
    pub fn shard(&self, key: impl AsRef<[u8]>) -> &ClientHandle<S> {
        &self.clients[self.shard_of(key)]
    }

    /// The number of the shard that owns a key: its [`Partition`]. It never changes.
    pub fn shard_of(&self, key: impl AsRef<[u8]>) -> usize {
        self.partition.of(key.as_ref()) as usize
    }

    /// All shards, in the order of their numbers.
    pub fn shards(&self) -> impl ExactSizeIterator<Item = &ClientHandle<S>> {
        self.clients.iter().map(|client| &**client)
    }

    /// Runs a query on all shards at once, and returns the replies in the order of the shards. Each reply is
    /// linearizable, but together they are no snapshot: each shard answers at its own moment.
    ///
    /// # Errors
    /// An error of [`query`](ClientHandle::query), with the number of its shard, once each shard has answered
    /// or timed out. [`ErrorKind::Restored`] has precedence, and one such error stands for all shards that
    /// have answered with it.
    pub async fn query_all<Q>(&self, query: Q) -> Result<Vec<Q::Reply>, Error>
    where
        Q: Query<S, Reply: Serialize + DeserializeOwned> + Serialize + DeserializeOwned + Clone,
    {
        let queries = Vec::from_iter(self.shards().map(|shard| shard.query_in_background(query.clone())));
        let results = join_all(queries).await;

        let mut replies = Vec::new();
        let mut errors = Vec::new();
        for (number, (shard, result)) in self.shards().zip(results).enumerate() {
            match result {
                Ok((reply, _)) => replies.push(reply),
                Err(error) => {
                    shard.access.port.on_returned(&error);
                    errors.push(error.context(format_args!("shard {number}")));
                }
            }
        }
        errors.into_iter().min_by_key(|error| error.kind() != ErrorKind::Restored).map_or(Ok(replies), Err)
    }

    /// Starts a client for each shard. The clients wait for their [routes](Self::follow), and each
    /// connects only for its first request.
    pub(super) async fn start(name: &str, count: usize, options: &ClientOptions) -> Result<Self, Error> {
        let partition = partition(count)?;

        let mut clients = Vec::new();
        for shard in 0..count {
            let mut builder = options.builder(shard_name(name, shard, count), Vec::new());
            builder.launch.waits_for_request = true;
            clients.push(builder.launch().await?);
        }
        Ok(Self { partition, clients: clients.into() })
    }

    pub(super) fn follow(&self, routes: &Routes) {
        for (client, route) in self.clients.iter().zip(&routes.shards) {
            if let Some(Route { cluster, replicas }) = route {
                client.redirect(*cluster, replicas);
            }
        }
    }
}

pub(super) fn partition(count: usize) -> Result<Partition, Error> {
    let valid = u32::try_from(count).ok().and_then(NonZeroU32::new).filter(|_| count <= MAX_SHARDS);
    valid.map(Partition::new).ok_or_else(|| Error::setup_from(Refusal::InvalidCount(count)))
}

impl Routes {
    pub(super) fn of(cluster: ClusterId, index: CommandIndex, assignment: &Assignment) -> Self {
        let route = |(number, shard): (usize, &Shard)| {
            // A request to the leader needs no forwarding.
            let mut hosts = Vec::from_iter(shard.all_hosts());
            hosts.sort_by_key(|host| Some(*host) != shard.preferred_leader.as_deref());
            let replicas = hosts.iter().map(|host| replica_address(host, number)).collect();
            Some(Route { cluster: shard.cluster?, replicas })
        };
        let shards = assignment.shards.iter().enumerate().map(route).collect();
        Self { cluster, index, shards }
    }

    /// Returns false for the routes of a host that lags, or whose cluster was replaced. The indexes of a
    /// restored cluster exceed those of its predecessors.
    pub(super) fn are_newer_than(&self, known: &Self) -> bool {
        self.cluster.family() == known.cluster.family() && self.index > known.index
    }
}
