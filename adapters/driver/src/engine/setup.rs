//! The settings of a node, and the start of its machine.

use std::fmt;

use quorate::cluster::{self, Cluster, Members, Stop};
use quorate::{ClusterId, DurableMachine, Instant, RestoreError, StoredState};
use tracing::warn;

use crate::engine::clock::random_seed;
use crate::engine::companion::Companion;
use crate::engine::reason::StartError;
use crate::engine::request::Driven;
use crate::limits::Limits;
use crate::network::local_node::LocalNode;
use crate::storage::{Contents, Storage, StorageError};

/// Callback for the events of a machine that are neither snapshot requests nor outcomes.
pub type Observer<M> = Box<dyn FnMut(<M as quorate::Machine>::Event<'_>) + Send>;

/// Opens a storage, on the thread that will use it.
pub type OpenStorage = Box<dyn FnOnce() -> Result<Box<dyn Storage>, StorageError> + Send>;

/// The settings that the nodes of all drivers have.
pub struct Setup<M: Driven> {
    /// Those of the machine and of its cluster. The identity comes from storage.
    pub settings: cluster::Settings<M>,
    /// Those of the driver.
    pub limits: Limits,
    /// Receives the events of the machine.
    pub observer: Observer<M>,
    /// Uses the machine on its thread, in the place of the observer.
    pub companion: Option<Box<dyn Companion<M>>>,
    /// Managed nodes connect only to those with the same number.
    pub(crate) application: u64,
}

impl<M: Driven> Setup<M> {
    /// Default limits, and no observer.
    #[must_use]
    pub fn new(settings: cluster::Settings<M>) -> Self {
        Self {
            settings,
            limits: Limits::default(),
            observer: Box::new(|_| {}),
            companion: None,
            application: 0,
        }
    }

    /// The node, as its connections see it.
    #[must_use]
    pub fn local_node(&self) -> LocalNode {
        let mut local = LocalNode::new(&self.settings.members, self.limits);
        if local.fixed_peers.is_none() {
            local.cluster = ClusterId::new(self.application);
        }
        local
    }

    /// Adds addresses of peers. A managed cluster knows the IDs better, and only tries the addresses.
    pub fn add_peers(&mut self, addresses: impl IntoIterator<Item = (quorate::NodeId, String)>) {
        match &mut self.settings.members {
            Members::Fixed { peers, .. } => peers.extend(addresses),
            Members::Managed(config) => {
                config.seeds.extend(addresses.into_iter().map(|(_, address)| address))
            }
        }
    }

    /// The address on which the node listens unless it is given another one.
    #[must_use]
    pub fn default_listen_address(&self) -> Option<&str> {
        match &self.settings.members {
            Members::Fixed { .. } => None,
            Members::Managed(config) => Some(&config.node.address),
        }
    }

    /// Opens a data directory in the way that suits the members.
    #[cfg(unix)]
    #[must_use]
    pub fn open_directory(
        &self,
        directory: std::path::PathBuf,
        options: quorate_disk::Options,
    ) -> OpenStorage {
        let members = self.settings.members.clone();
        Box::new(move || {
            Ok(Box::new(match members {
                Members::Fixed { cluster, id, .. } => {
                    crate::DiskStorage::open(&directory, cluster, id, options)?
                }
                Members::Managed(_) => crate::DiskStorage::open_managed(&directory, options)?,
            }))
        })
    }

    /// Returns the function that reads the storage and restores the machine at the start of the node. It
    /// blocks.
    pub fn restorer(
        &self,
    ) -> impl FnOnce(&mut dyn Storage) -> Result<Cluster<M>, StartError> + Send + use<M> {
        let settings = self.settings.clone();
        move |storage| {
            let mut contents = storage.load().map_err(StartError::Storage)?;
            if let Some(damage) =
                contents.damage.take_if(|_| matches!(settings.members, Members::Fixed { .. }))
            {
                return Err(StartError::Storage(damage));
            }
            let machine = restore(&settings, contents, Instant::default()).map_err(StartError::Restore)?;
            match machine.stop() {
                Some(Stop::Lost(loss)) => Err(StartError::DataLost(*loss)),
                Some(Stop::Rejected(rejection)) => Err(StartError::Rejected(rejection.clone())),
                Some(Stop::Restart(_)) | None => Ok(machine),
            }
        }
    }
}

/// Begins an incarnation of a node.
pub(crate) fn restore<M: Driven>(
    settings: &cluster::Settings<M>,
    contents: Contents,
    now: Instant,
) -> Result<Cluster<M>, RestoreError> {
    let Contents { identity, damage, records, snapshots } = contents;
    if let Some(damage) = &damage {
        warn!(code = "Q401", "this node has lost data: {damage}");
    }
    let settings = cluster::Settings { identity, is_log_damaged: damage.is_some(), ..settings.clone() };
    let stored = StoredState { records: records.iter().map(Vec::as_slice), snapshots: &snapshots };
    Cluster::restore(&settings, random_seed(), now, stored)
}

impl<M: Driven> fmt::Debug for Setup<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Setup({:?})", self.settings.members)
    }
}
