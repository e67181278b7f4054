//! The settings that all doors have.

use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::marker::PhantomData;
use std::net::TcpListener;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use quorate::cluster::{Settings, address_id};
use quorate::{ClusterId, DurableMachine, Membership, NodeId};

use super::{Door, Port};
use crate::driver::Runtime;
use crate::driver::system::Listen;
use crate::limits::Limits;
use crate::monitoring::Metrics;
use crate::node::{Service, Setup, StartError};
use crate::replica::Error;
use crate::replica::builder::{application_id, check_address, check_reachable, claim_directory};
use crate::storage::{DiskStorage, Storage};

/// The longest list of nodes.
pub(super) const MAX_NODES: usize = 16;
/// Requests that a machine works on at a time.
pub(super) const MAX_REQUESTS: usize = 64;

/// The settings of one node of the door `D`. Its `at` begins them, and `start` ends them.
///
/// `start` does not wait for other nodes. It fails if the port or the directory is in use, if the directory
/// belongs to another engine, name or node, or if a certificate or a setting is not valid.
#[must_use = "a builder does nothing until it is started"]
pub struct Builder<D> {
    engine: &'static str,
    pub(super) address: String,
    directory: PathBuf,
    pub(super) name: String,
    nodes: BTreeSet<String>,
    listen: Listen,
    storage: Option<Box<dyn Storage>>,
    pub(super) timeout: Duration,
    #[cfg(feature = "tls")]
    certificates: Option<PathBuf>,
    door: PhantomData<fn() -> D>,
}

impl<D: 'static> Builder<D> {
    pub(super) fn new(engine: &'static str, address: String, directory: PathBuf) -> Self {
        Self {
            engine,
            listen: Listen::Address(address.clone()),
            address,
            directory,
            name: "default".into(),
            nodes: BTreeSet::new(),
            storage: None,
            timeout: Duration::from_secs(5),
            #[cfg(feature = "tls")]
            certificates: None,
            door: PhantomData,
        }
    }

    /// Lists all nodes with this one, up to 16 in any order. A fleet needs only one running member, and its
    /// first member needs none.
    pub fn cluster(self, addresses: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self { nodes: addresses.into_iter().map(Into::into).collect(), ..self }
    }

    /// Names the application or the fleet. A node refuses directories and peers with another name.
    pub fn name(self, name: impl Into<String>) -> Self {
        Self { name: name.into(), ..self }
    }

    /// Listens on another address than the one that the others use, such as `0.0.0.0:7501`.
    pub fn listen(self, address: impl Into<String>) -> Self {
        Self { listen: Listen::Address(address.into()), ..self }
    }

    /// Listens on a bound socket, for example one on a free port.
    pub fn listener(self, listener: TcpListener) -> Self {
        Self { listen: Listen::Socket(listener), ..self }
    }

    /// Encrypts the connections, and accepts only nodes with a certificate for their address. **Without it,
    /// anyone who can connect can take part.** [`tls`](crate::tls) describes the files in the directory, and
    /// makes them.
    #[cfg(feature = "tls")]
    pub fn tls(self, directory: impl Into<PathBuf>) -> Self {
        Self { certificates: Some(directory.into()), ..self }
    }

    /// The time for which a request waits for its turn, and then again for its answer. The default is 5 s.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Keeps the data in another storage. The directory is not used then.
    pub fn storage(self, storage: impl Storage) -> Self {
        Self { storage: Some(Box::new(storage)), ..self }
    }

    /// Starts the node. `settings` makes those of the machine from the ID of this node and those of all.
    pub(super) async fn launch<S: Service, R: Runtime, T>(
        self,
        settings: impl FnOnce(NodeId, &[NodeId]) -> <S::Machine as DurableMachine>::Settings,
        service: impl FnOnce(Arc<Metrics>) -> S,
        remedy: &'static str,
        shared: T,
    ) -> Result<Arc<Door<S, R, T>>, Error> {
        let (cluster, id, mut nodes) = self.members(S::Machine::MEMBERSHIP)?;
        let machine = settings(id, &Vec::from_iter(nodes.keys().copied()));
        let mut setup = Setup::new(Settings::fixed(cluster, id, nodes.clone(), machine));
        setup.limits = Limits { in_flight_requests: MAX_REQUESTS, ..setup.limits };
        let (timeout, service) = (self.timeout, service(Arc::clone(&setup.metrics)));
        let mut node = crate::driver::Builder::<S, R>::with_service(setup, service);
        let (node, storage) =
            R::unblock(move || self.open(&mut node, (cluster, id), remedy).map(|it| (node, it)))
                .boxed()
                .await?;
        let running = node.launch(|| Ok(storage)).await.map_err(|error| explain(error, remedy))?;
        nodes.remove(&id);
        let node =
            Arc::new(Port { handle: running.handle().borrow().clone(), peers: nodes, timeout, remedy });
        Ok(Arc::new(Door { node, shared, _running: running }))
    }

    fn members(
        &self,
        membership: Membership,
    ) -> Result<(ClusterId, NodeId, BTreeMap<NodeId, String>), Error> {
        let Self { engine, name, address, .. } = self;
        let all = BTreeSet::from_iter(self.nodes.iter().chain([address]));
        all.iter().try_for_each(|address| check_address(address).and_then(|()| check_reachable(address)))?;
        if all.len() > MAX_NODES {
            return Err(Error::setup(format!(
                "`cluster` is too long: list at most {MAX_NODES} nodes with this one"
            )));
        } else if membership != Membership::Open && !self.nodes.contains(address) {
            return Err(Error::setup(format!("`cluster` lacks {address}: list all nodes, with this one")));
        }
        let are_voters = membership == Membership::Voters;
        let position =
            |address: &String| NodeId::new(all.iter().filter(|other| **other <= address).count() as u64);
        let id_of = |address: &String| if are_voters { position(address) } else { address_id(address) };
        // Rule services.list: Voters with different lists have different majorities, and share no message or
        // directory.
        let list = String::from_iter(all.iter().filter(|_| are_voters).flat_map(|address| [" ", address]));
        let cluster = ClusterId::new(application_id(&format!("{engine} {name}{list}")));
        Ok((cluster, id_of(address), all.iter().map(|&address| (id_of(address), address.clone())).collect()))
    }

    /// Opens the certificates and the directory.
    fn open<S: Service, R: Runtime>(
        self,
        node: &mut crate::driver::Builder<S, R>,
        (cluster, id): (ClusterId, NodeId),
        remedy: &str,
    ) -> Result<Box<dyn Storage>, Error> {
        node.listen = Some(self.listen);
        #[cfg(feature = "tls")]
        if let Some(directory) = &self.certificates {
            let tls = crate::network::tls::Tls::open_for(directory, crate::network::tls::Purpose::Node)
                .map_err(Error::setup)?;
            tls.check_address(&self.address).map_err(Error::setup)?;
            node.setup.security = Some(tls);
        }
        if let Some(storage) = self.storage {
            return Ok(storage);
        }
        claim_directory(&self.directory, &format!("{}: {}", self.engine, self.name.trim_end()))?;
        let own = quorate_disk::Identity { cluster: cluster.get(), node: id.get() };
        if matches!(quorate_disk::owner(&self.directory), Ok(Some(owner)) if owner != own) {
            return Err(Error::setup(format!(
                "{} belongs to a node with another address or `cluster`: start with those, or choose another \
                 directory",
                self.directory.display()
            )));
        }
        // These machines have small records, and no snapshots.
        let options =
            quorate_disk::Options { first_segment_bytes: 256 << 10, reserve_bytes: 0, ..Default::default() };
        let storage = DiskStorage::open(&self.directory, cluster, id, options);
        Ok(Box::new(storage.map_err(|error| explain(StartError::Storage(error), remedy))?))
    }
}

fn explain(error: StartError, remedy: &str) -> Error {
    match error {
        StartError::DataLost(loss) => Error::setup(format!("{loss}; {remedy}")),
        StartError::Storage(error) if error.is_damaged() => Error::setup(format!("{error}; {remedy}")),
        error => error.into(),
    }
}

impl<D> fmt::Debug for Builder<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Builder({} at {} in {})", self.engine, self.address, self.directory.display())
    }
}
