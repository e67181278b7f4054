//! A state that is partitioned by key, so that more hosts give more capacity.
//!
//! Each shard is an ordinary cluster of three [`Replica`](crate::replica::Replica)s. One further cluster, of
//! all hosts, replicates the [shard map](quorate::placement::shards). A host with the
//! address `host:7500` has these parts:
//!
//! ```text
//!  port 7500         a replica of the shard map <---- the controller reads, reports and plans
//!                                                          | its latest copy, also in a file
//!  port 7501 + n     a replica of shard n, or none <--- a supervisor starts, stops and deletes it
//!                                                          |
//!  `shard(key)`      a client of each shard <---------- the router tells it where the shard is
//! ```
//!
//! Requests always pass through a [`Client`](crate::replica::Client), also to a replica on the same host.
//! So commands, locks and watches outlive the replica that served them.

mod admin;
mod builder;
mod client;
mod controller;
mod factory;
mod health;
mod host;
mod launch;
mod layout;
#[doc(hidden)]
pub mod offline;
mod router;
mod status;
mod supervisor;

pub use crate::admin::{HostStatus, MoveStatus, ShardStatus, ShardsStatus};
pub use builder::ShardsBuilder;
pub use client::{ShardsClient, ShardsClientBuilder};
pub use router::Router;

use std::sync::Arc;

use futures_channel::oneshot;

use crate::admin::Verdict;
use crate::error::{Error, ErrorKind};
use crate::node::StopReason;
use crate::replica::api::locks::shut_down;
use crate::replica::{ReplicaHandle, StateMachine};
use crate::sync::lock;
use crate::transactions::Spawn;
use host::Host;
use supervisor::LocalReplicas;

/// One of up to 15 hosts that run the shards of a state `S`, on the runtime `R`. It has all methods of a
/// [`Router`], which sends requests to any shard.
///
/// Clones refer to the same host. Dropping the last clone stops its replicas as a crash would.
#[derive_where::derive_where(Clone)]
#[derive(derive_more::Debug, derive_more::Deref)]
#[debug("Shards({})", self.host.layout.address)]
#[must_use = "dropping a host stops it as in a crash"]
pub struct Shards<S: StateMachine, R> {
    host: Arc<Host>,
    #[deref]
    router: Router<S, R>,
    replicas: Arc<LocalReplicas<S>>,
    /// The task of the host ends when this is dropped.
    _keeps_running: Arc<oneshot::Sender<()>>,
}

impl<S: StateMachine, R: Spawn> Shards<S, R> {
    /// Waits without a limit until this host has joined, and its replicas are
    /// [ready](ReplicaHandle::ready). The next host may then be restarted, or lose its disk.
    ///
    /// Shards of other hosts do not count, nor does a replica that is being moved here. A restarted
    /// host needs no majority of all hosts. After a restore, a host also waits until it has its
    /// share of the shards.
    ///
    /// # Errors
    /// The host has stopped, for example because its cluster has another number of shards.
    pub async fn ready(&self) -> Result<(), Error> {
        match self.host.unless_stopping(self.host.until_ready()).await {
            Some(()) => Ok(()),
            None => Err(self.stop_error().await),
        }
    }

    /// Returns the health of this host, which `/readyz` shows too. A problem of another host, or of a shard
    /// that is elsewhere, degrades the health, and is no error.
    ///
    /// # Errors
    /// The host is not [ready](Self::ready), or has stopped. The error gives the reasons.
    pub async fn health(&self) -> Result<Verdict, Error> {
        match self.host.unless_stopping(self.host.verdict()).await {
            Some(verdict) if verdict.is_ready() => Ok(verdict),
            Some(verdict) => Err(Error::new(ErrorKind::Unavailable, verdict.to_string())),
            None => Err(self.stop_error().await),
        }
    }

    /// The hosts, their shards and the moves, as this host sees them.
    #[must_use]
    pub fn status(&self) -> ShardsStatus {
        self.host.status()
    }

    /// The replica of a shard on this host, if there is one now. It has the metrics, and reads without
    /// encoding. Its requests fail once it has moved. Finish an upgrade [on the
    /// host](Self::finish_upgrade): through this handle, it would reach this shard alone.
    #[must_use]
    pub fn local(&self, shard: usize) -> Option<ReplicaHandle<S>> {
        lock(&self.replicas).get(&shard).cloned()
    }

    /// Moves all replicas off the hosts at these addresses, whether or not they run. Returns when a
    /// majority has stored the decision. Each host then leaves the [`status`](Self::status), and stops.
    /// Name all hosts in one call, so that no replica moves twice.
    ///
    /// # Errors
    /// An address belongs to no host, fewer than three hosts would be left, their disks are too full,
    /// or no majority has answered in time.
    pub async fn drain(&self, addresses: impl IntoIterator<Item = impl Into<String>>) -> Result<(), Error> {
        self.host.drain(addresses.into_iter().map(Into::into).collect()).await
    }

    /// Activates the [version](quorate::State::VERSION) and the [level](quorate::cluster::Level) of this
    /// release in all shards. The call is safe to repeat.
    ///
    /// # Errors
    /// Some host is down or runs an earlier release, and no shard has changed. Or a shard is unavailable,
    /// and follows once it serves again.
    pub async fn finish_upgrade(&self) -> Result<(), Error> {
        self.host.finish_upgrade().await
    }

    /// Ends the singletons of this host, releases their locks and those of dropped guards, and shuts all
    /// replicas of this host down. No replica moves. Without a majority, this takes up to 15 s with the
    /// default timeouts.
    ///
    /// # Errors
    /// The host had stopped before for another reason, or a disk or the application hangs.
    pub async fn shutdown(&self) -> Result<(), Error> {
        let host = Arc::clone(&self.host);
        let stop = async move {
            host.begin_stop();
            host.stopped().await
        };

        // The clients of the router would wait for two timeouts, and the replicas may need two more.
        let accesses = self.router.shards().map(|shard| Arc::clone(&shard.access)).collect();
        shut_down(accesses, self.host.replica.port.shared.timeout, Box::pin(stop)).await
    }

    /// Waits until the host has stopped and closed its files. The failure of one shard's replica does not
    /// stop the host: that replica restarts, and the host is not [ready](Self::ready) meanwhile.
    ///
    /// # Errors
    /// The host was not shut down: it was drained or refused, or its disk has failed.
    pub async fn stopped(&self) -> Result<(), Error> {
        self.host.stopped().await
    }

    async fn stop_error(&self) -> Error {
        self.stopped().await.err().unwrap_or_else(|| StopReason::Shutdown.into())
    }
}
