//! The settings of a node.

use std::net::ToSocketAddrs;
use std::sync::Arc;

use quorate::cluster::{self, Cluster};
use quorate::{DurableMachine, HostedMachine, Instant, RestoreError, StoredState};

use super::job::Resolver;
use super::service::Driven;
use crate::limits::Limits;
use crate::monitoring::Metrics;
use crate::network::Security;
use crate::problem::{Kind, Problems, incident};
use crate::storage::Contents;

/// The settings of a [`RawNode`](crate::RawNode).
#[derive(derive_more::Debug)]
#[debug("Setup({:?})", self.settings.members)]
pub struct Setup<M: Driven> {
    /// The settings of the machine and its cluster. The node reads the identity from its storage instead.
    pub settings: cluster::Settings<M>,
    /// The sizes of queues and buffers, and the timeouts.
    pub limits: Limits,
    /// Encrypts and authenticates the connections.
    pub security: Option<Arc<dyn Security>>,
    /// Looks up the names of peers. The default asks the system.
    pub resolver: Resolver,
    /// The counters that the node updates. A service may share them.
    pub metrics: Arc<Metrics>,
    /// Identifies the application. A node with managed members connects only to nodes with the same number.
    pub application: u64,
}

impl<M: Driven> Setup<M> {
    /// A setup with the default limits and the resolver of the system, and without encryption.
    #[must_use]
    pub fn new(settings: cluster::Settings<M>) -> Self {
        Self {
            settings,
            limits: Limits::default(),
            security: None,
            resolver: Arc::new(|name| Ok(name.to_socket_addrs()?.collect())),
            metrics: Arc::default(),
            application: 0,
        }
    }
}

/// Restores the machine from the contents of the storage, which starts a new incarnation of the node.
pub(super) fn restore<M: Driven>(
    settings: &cluster::Settings<M>,
    contents: Contents,
    seed: u64,
    now: Instant,
    problems: &Problems,
) -> Result<Cluster<M>, RestoreError> {
    let Contents { identity, damage, records, snapshots } = contents;
    if let Some(damage) = &damage {
        incident!(problems, Kind::LostData, "this node has lost data: {damage}");
    }

    let mut settings = settings.clone();
    settings.identity = identity;
    settings.is_log_damaged = damage.is_some();
    let stored = StoredState { records: records.iter().map(Vec::as_slice), snapshots: &snapshots };
    let mut machine = Cluster::restore(&settings, seed, now, stored)?;

    // The first call of `pace` switches the machine to applying one entry for each further call. The node can
    // then send heartbeats between entries.
    machine.pace();
    Ok(machine)
}
