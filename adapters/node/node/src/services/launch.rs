//! Starts the node of a service with fixed members.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::FutureExt;
use quorate::cluster::{self, address_id};
use quorate::{ClusterId, DurableMachine, HostedMachine, Membership, NodeId};

use super::{Port, Running};
use crate::error::Error;
use crate::event_loop::{self, Runtime};
use crate::limits::Limits;
use crate::monitoring::Metrics;
use crate::node::{Service, Setup, StartError};
use crate::start::directory::claim_directory;
use crate::start::{Settings, application_id, check_reachable};
use crate::storage::{DiskStorage, Storage};

/// The longest list of nodes.
pub(super) const MAX_NODES: usize = 16;
/// The most requests that a machine works on at a time.
pub(super) const MAX_REQUESTS: usize = 64;

/// The IDs that follow from the settings.
struct Members {
    cluster: ClusterId,
    id: NodeId,
    /// The addresses of all listed nodes, including this node.
    addresses: BTreeMap<NodeId, String>,
}

/// Starts the node of a service. `machine_settings` builds the settings of the machine from the ID of this
/// node and the IDs of all nodes. `make_service` builds the service. `remedy` is the advice that an error
/// includes after a loss of data.
pub(super) async fn launch<S: Service, R: Runtime>(
    mut settings: Settings,
    machine_settings: impl FnOnce(NodeId, &[NodeId]) -> <S::Machine as DurableMachine>::Settings,
    make_service: impl FnOnce(Arc<Metrics>) -> S,
    remedy: &'static str,
) -> Result<Running<S, R>, Error> {
    let Members { cluster, id, mut addresses } = members(&settings, S::Machine::MEMBERSHIP)?;
    let machine = machine_settings(id, &Vec::from_iter(addresses.keys().copied()));
    let mut setup = Setup::new(cluster::Settings::fixed(cluster, id, addresses.clone(), machine));
    setup.limits = Limits { in_flight_requests: MAX_REQUESTS, ..setup.limits };

    let timeout = settings.timeout;
    let service = make_service(Arc::clone(&setup.metrics));
    let mut builder = event_loop::Builder::<S, R>::with_service(setup, service);
    builder.is_insecure = settings.is_insecure;

    let open_files = move || {
        settings.check_exposure(R::bind)?;
        builder.listen = Some(settings.take_listen());
        builder.transport = settings.transport.take();
        #[cfg(feature = "tls")]
        if let Some(tls) = settings.open_tls(crate::network::tls::Purpose::Node)? {
            builder.setup.security = Some(tls);
        }
        let storage = open_storage(settings, cluster, id, remedy)?;
        Ok::<_, Error>((builder, storage))
    };
    let (builder, storage) = R::unblock(open_files).boxed().await?;
    let node = builder.launch(|| Ok(storage)).await.map_err(|error| explain(error, remedy))?;

    addresses.remove(&id);
    let port = Port { handle: node.handle().clone(), peers: addresses, timeout, remedy };
    Ok(Running { port: Arc::new(port), _node: Arc::new(node) })
}

/// Checks the listed addresses, and derives the cluster ID and the node IDs from the settings.
fn members(settings: &Settings, membership: Membership) -> Result<Members, Error> {
    settings.check_form()?;
    let Settings { name, address, nodes, .. } = settings;
    let all_addresses = BTreeSet::from_iter(nodes.iter().chain([address]));
    for address in &all_addresses {
        check_reachable(address)?;
    }
    if all_addresses.len() > MAX_NODES {
        return Err(Error::setup(format!(
            "`cluster` is too long: list at most {MAX_NODES} nodes with this one"
        )));
    }
    if membership != Membership::Open && !nodes.contains(address) {
        return Err(Error::setup(format!("`cluster` lacks {address}: list all nodes, with this one")));
    }

    // Voters are numbered from 1, in the order of their addresses. The ID of any other node is the hash of
    // its address.
    let are_voters = membership == Membership::Voters;
    let position = |address: &String| {
        NodeId::new(all_addresses.iter().filter(|other| **other <= address).count() as u64)
    };
    let id_of = |address: &String| if are_voters { position(address) } else { address_id(address) };

    let mut cluster_name = format!("{} {name}", settings.engine.unwrap_or_default());
    // Voters with different lists have different majorities, and share no message or directory.
    if are_voters {
        cluster_name.extend(all_addresses.iter().flat_map(|address| [" ", address]));
    }
    Ok(Members {
        cluster: ClusterId::new(application_id(&cluster_name)),
        id: id_of(address),
        addresses: all_addresses.iter().map(|&address| (id_of(address), address.clone())).collect(),
    })
}

/// Returns the storage from the settings, if they have one. Otherwise opens the data directory, after
/// checking that it belongs to this application and to this node.
fn open_storage(
    mut settings: Settings,
    cluster: ClusterId,
    id: NodeId,
    remedy: &str,
) -> Result<Box<dyn Storage>, Error> {
    if let Some(storage) = settings.storage.take() {
        return Ok(storage);
    }

    let directory = &settings.directory;
    claim_directory(directory, settings.application().trim_end())?;
    let this_node = quorate_disk::Identity { cluster: cluster.get(), node: id.get() };
    if matches!(quorate_disk::owner(directory), Ok(Some(owner)) if owner != this_node) {
        return Err(Error::setup(format!(
            "{} belongs to a node with another address or `cluster`: start with those, or choose another \
             directory",
            directory.display()
        )));
    }

    // The log starts small and reserves no space, because the machines of these services have small records
    // and no snapshots.
    let options =
        quorate_disk::Options { first_segment_bytes: 256 << 10, reserve_bytes: 0, ..Default::default() };
    match DiskStorage::open(directory, cluster, id, options) {
        Ok(storage) => Ok(Box::new(storage)),
        Err(error) => Err(explain(StartError::Storage(error), remedy)),
    }
}

/// Converts the error of a start. After lost or damaged data, the message includes the advice in `remedy`.
fn explain(error: StartError, remedy: &str) -> Error {
    match error {
        StartError::DataLost(loss) => Error::setup(format!("{loss}; {remedy}")).with_source(error),
        StartError::Storage(error) if error.is_damaged() => {
            Error::setup(format!("{error}; {remedy}")).with_source(error)
        }
        error => error.into(),
    }
}
