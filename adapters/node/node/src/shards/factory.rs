//! Derives the settings of each replica and client from those of their host.

use std::fmt::Display;
use std::path::Path;
use std::time::Duration;

use quorate::ClusterId;
use quorate::cluster::{Identity, Role};
use quorate::placement::shards::Assignment;
use tracing::error_span;

use super::builder::ShardsSettings;
use super::client::ClientOptions;
use super::layout::{
    ASSIGNMENT_DIRECTORY, Layout, Stored, assignment_name, identity_in, member_in, replica_address,
};
use crate::error::Error;
use crate::limits::Limits;
use crate::network::clients::{ClientKind, Places};
#[cfg(feature = "tls")]
use crate::network::tls::{Certificates, Purpose};
use crate::replica::{Replica, ReplicaBuilder, ReplicaRuntime, StateMachine};
use crate::start::shard_names::shard_name;
use crate::start::{SHARDS_NEED_TCP, Settings};

/// The memory of a replica is divided into this many units, in the proportions of the default [`Limits`].
const MEMORY_UNITS: usize = 14;
const MAX_UNIT_BYTES: usize = 16 << 20;
pub(super) const MIN_REPLICA_BYTES: usize = MEMORY_UNITS << 20;
/// A host runs many clusters, whose heartbeats add up and whose syncs wait for one disk.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// The default for the connections of clients is this number, less those that each shard may need.
const CONNECTIONS: usize = 768;
const CONNECTIONS_PER_SHARD: usize = 32;
/// The handshakes that the ports of all shards have in progress together.
const HANDSHAKES: usize = 192;

pub(super) struct Factory<S: StateMachine, R: ReplicaRuntime> {
    pub(super) layout: Layout,
    pub(super) own: ShardsSettings<S, R>,
    listen: String,
    timeout: Duration,
    is_insecure: bool,
    /// The places that the replicas of all shards share.
    client_places: Places,
    #[cfg(feature = "tls")]
    certificates: Option<Certificates>,
}

/// How an empty replica becomes a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Entrance {
    /// The only cluster that the replica joins. `None` until the shard map has recorded one.
    pub(super) cluster: Option<ClusterId>,
    pub(super) hosts: Vec<String>,
}

impl<S: StateMachine, R: ReplicaRuntime> Factory<S, R> {
    /// This may block on files.
    pub(super) fn new(settings: &Settings, own: ShardsSettings<S, R>) -> Result<Self, Error> {
        settings.check_form()?;
        if settings.listener.is_some() || settings.storage.is_some() {
            return Err(Error::setup("a host has several ports and logs: use `listen` and `storages`"));
        }
        if settings.transport.is_some() {
            return Err(Error::setup(SHARDS_NEED_TCP));
        }
        settings.check_exposure(R::bind)?;

        #[cfg(feature = "tls")]
        let certificates = settings.open_tls(Purpose::NodeWithClients)?.map(Certificates::Shared);
        let listen = settings.listen_address().into();
        Ok(Self {
            layout: Layout {
                name: settings.name.clone(),
                count: own.count,
                address: settings.address.clone(),
                directory: settings.directory.clone(),
                listed: settings.nodes.clone(),
            },
            own,
            listen,
            timeout: settings.timeout,
            is_insecure: settings.is_insecure,
            client_places: Places::default(),
            #[cfg(feature = "tls")]
            certificates,
        })
    }

    /// The settings of the replica of the shard map. This may block on files.
    pub(super) fn assignment(&self, stored: Option<&Stored>) -> Result<ReplicaBuilder<Assignment, R>, Error> {
        let Layout { name, address, listed, .. } = &self.layout;
        let directory = self.layout.assignment_directory();

        let mut builder = self
            .with_shared_settings(Replica::at(address, &directory), &ASSIGNMENT_DIRECTORY)
            .name(assignment_name(name))
            .listen(&self.listen)
            .cluster(listed)
            .role(Role::Learner)
            .limits(|limits| limit_memory(limits, MIN_REPLICA_BYTES))
            .limits(|limits| limits.clients = self.max_route_clients())
            .snapshot_entries(4096)
            .read_only_clients();
        builder.complete_recovery("repeat `quorate recover` from the old directory of the host")?;

        // The seed nodes may have been drained.
        if let Some(stored) = stored
            && self.read_identity(&directory)?.is_none()
        {
            let known = stored.assignment.hosts.keys().filter(|known| !listed.contains(known));
            builder = builder.cluster(listed.iter().chain(known));
        }
        if self.own.rejoins {
            builder = builder.rejoin();
        }
        #[cfg(feature = "http")]
        if let Some(address) = &self.own.http {
            builder = builder.http(address);
        }

        self.with_storage(builder)
    }

    /// The settings of a shard's replica. This may block on files.
    pub(super) fn member(&self, shard: usize, entrance: &Entrance) -> Result<ReplicaBuilder<S, R>, Error> {
        let replicas = entrance.hosts.iter().map(|host| replica_address(host, shard));
        let mut builder = self.replica(shard).cluster(replicas);
        if let Some(cluster) = entrance.cluster {
            builder = builder.join(cluster);
        }
        self.with_storage(builder)
    }

    /// The same without members and storage.
    pub(super) fn replica(&self, shard: usize) -> ReplicaBuilder<S, R> {
        let Layout { name, count, address, .. } = &self.layout;
        let builder = Replica::at(replica_address(address, shard), self.layout.shard_directory(shard));
        let mut builder = self
            .with_shared_settings(builder, &shard)
            .name(shard_name(name, shard, *count))
            .listen(replica_address(&self.listen, shard))
            .limits(|limits| limit_memory(limits, self.own.memory_bytes / count))
            .limits(|limits| limits.keys.table_bytes /= count)
            .limits(|limits| limits.clients = self.max_clients() - self.max_route_clients())
            .limits(|limits| limits.handshakes = (HANDSHAKES / count).clamp(16, limits.handshakes))
            .serve_clients();
        builder.own.client_places = self.client_places.clone();
        self.own.configure.iter().fold(builder, |builder, configure| configure(builder))
    }

    fn max_clients(&self) -> usize {
        let left = CONNECTIONS.saturating_sub(CONNECTIONS_PER_SHARD * self.layout.count);
        self.own.clients.unwrap_or(left.clamp(128, Limits::default().clients)).max(3)
    }

    /// Routes have places of their own. Otherwise idle clients could leave none for requests, and busy
    /// clients none for the news of a restore.
    fn max_route_clients(&self) -> usize {
        self.max_clients() / 3
    }

    pub(super) fn client_options(&self) -> ClientOptions {
        ClientOptions {
            // A request to a replica may take two timeouts too.
            timeout: self.timeout.saturating_mul(2),
            kind: ClientKind::OfNode,
            #[cfg(feature = "tls")]
            certificates: self.certificates.clone(),
        }
    }

    /// The identity in the directory of a replica that does not run. This may block on files.
    pub(super) fn read_identity(&self, directory: &Path) -> Result<Option<Identity>, Error> {
        match &self.own.open_storage {
            Some(open) if quorate_disk::exists(directory).map_err(Error::setup_from)? => {
                Ok(open(directory)?.load()?.identity.and_then(member_in))
            }
            Some(_) | None => identity_in(directory),
        }
    }

    fn with_shared_settings<T: StateMachine>(
        &self,
        mut builder: ReplicaBuilder<T, R>,
        shard: &dyn Display,
    ) -> ReplicaBuilder<T, R> {
        // A span of a lower level would be missing from warnings, if the logger shows only those.
        builder.own.span = error_span!(parent: None, "replica", %shard);
        builder.settings.is_insecure = self.is_insecure;
        builder.settings.has_host = true;
        #[cfg(feature = "tls")]
        builder.settings.certificates.clone_from(&self.certificates);

        builder.timeout(self.timeout).election_timeout(ELECTION_TIMEOUT).max_version(self.own.version)
    }

    fn with_storage<T: StateMachine>(
        &self,
        mut builder: ReplicaBuilder<T, R>,
    ) -> Result<ReplicaBuilder<T, R>, Error> {
        if let Some(open) = &self.own.open_storage {
            builder.settings.storage = Some(open(&builder.settings.directory)?);
        }
        Ok(builder)
    }
}

fn limit_memory(limits: &mut Limits, bytes: usize) {
    let unit_bytes = MAX_UNIT_BYTES.min(bytes / MEMORY_UNITS);
    limits.window_bytes = 4 * unit_bytes;
    limits.storage_bytes = 4 * unit_bytes;
    limits.client_bytes = 4 * unit_bytes;
    limits.backlog_bytes = unit_bytes;
    limits.event_bytes = unit_bytes;
}
