//! `quorate serve`: runs one node. `quorate init` and `quorate join` prepare its data directory.

use crate::BoxError;
use crate::arguments::{InitArgs, JoinArgs, ServeArgs};
use crate::security::Security;
use crate::settings::{JoinError, NodeSettings, holds_data};
use crate::{open_files, security, stop};
use quorate::{ClusterId, NodeId};
use quorate_server::{
    CANNOT_RETURN, DiskError, Members, NodeList, Replica, ReplicaConfig, Server, Tls, Users, open_disk,
};
use quorate_tokio::{ClusterKey, StartError, StopReason};
use sd_notify::NotifyState;
use std::error::Error;
use std::net::SocketAddr;
use std::path::Path;
use std::pin::{Pin, pin};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, lookup_host};
use tokio::sync::watch;

/// Time between two looks at the peers that a new node waits for.
const FIRST_START_PAUSE: Duration = Duration::from_secs(1);
/// Time between two looks at the addresses of the peers.
const CONTACTS_INTERVAL: Duration = Duration::from_secs(1);
/// Pause after the cluster did not answer a node without data.
const REJOIN_PAUSE: Duration = Duration::from_secs(1);
/// Exit status of a node that was removed from its cluster.
const REMOVED_STATUS: u8 = 5;
/// Clusters of this command differ by their [`ClusterKey`].
pub(crate) const CLUSTER: ClusterId = ClusterId::new(1);

/// Prepares the first node of a new cluster.
pub(crate) fn init(arguments: InitArgs) -> Result<(), BoxError> {
    let InitArgs { node, groups } = arguments;
    let id = NodeId::new(1);
    let settings = NodeSettings::new(id, groups, [(id, node.peer_address)].into(), node.listen);
    let security = node.security.or(&Security::default());
    prepare(&node.data, &NodeSettings { advertise: node.advertise, security, ..settings })
}

/// Adds a new node to a running cluster, and prepares its data directory.
pub(crate) async fn join(arguments: JoinArgs) -> Result<(), BoxError> {
    let JoinArgs { contacts, node, options } = arguments;
    check_unused(&node.data)?;
    let settings = NodeSettings::join(
        &contacts,
        (&node.security, false),
        &node.peer_address,
        options.into(),
        node.listen,
    )
    .await?;
    let settings = settings.setting_aside(&node.data)?;
    prepare(&node.data, &NodeSettings { advertise: node.advertise, ..settings })
}

fn prepare(data: &Path, settings: &NodeSettings) -> Result<(), BoxError> {
    check_unused(data)?;
    settings.store(data)?;
    println!(
        "node {} is prepared; start it with:\nquorate serve --data {}",
        settings.id.get(),
        data.display()
    );
    Ok(())
}

fn check_unused(data: &Path) -> Result<(), BoxError> {
    match NodeSettings::read(data)? {
        None => Ok(()),
        Some(settings) => Err(format!(
            "{} belongs to node {} already; start it with `quorate serve --data {0}`, or choose another --data",
            data.display(),
            settings.id.get()
        )
        .into()),
    }
}

/// Runs a node until a signal stops it or it fails. A node whose data are lost or damaged gets a new ID from the cluster.
pub(crate) async fn run(arguments: ServeArgs) -> Result<ExitCode, BoxError> {
    let mut settings = NodeSettings::of(&arguments).await?;
    let mut stop = pin!(stop::requested()?);
    loop {
        settings.finish_set_aside(&arguments.data)?;
        let reason = match run_node(&mut settings, &arguments, stop.as_mut()).await {
            Ok(None) => return Ok(ExitCode::SUCCESS),
            Ok(Some(reason)) => reason.into(),
            Err(error) => error,
        };
        if let Some(id) = later_id(&*reason, settings.id, &arguments.data) {
            settings.set_id(id);
        } else if !needs_new_id(&*reason) {
            return Err(reason);
        }
        tracing::warn!(code = "Q401", "{reason}");
        if settings.is_alone() {
            return Err(format!(
                "there is no other node with the data of this one; see what is left with `quorate recover --from {} --data \
                 NEW_DIR`, or restore a backup",
                arguments.data.display()
            )
            .into());
        }
        let joined = tokio::select! {
            joined = rejoin(&settings, &arguments.data) => joined,
            () = stop.as_mut() => return Ok(ExitCode::SUCCESS),
        };
        match joined {
            Ok(joined) => settings = joined,
            // A node without data does not know that it was removed.
            Err(JoinError::Refused(refusal)) if is_removed(&*reason) || refusal.contains(CANNOT_RETURN) => {
                tracing::warn!(code = "Q205", "the cluster does not take this node back: {refusal}");
                return Ok(ExitCode::from(REMOVED_STATUS));
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Asks the cluster for a new ID until it answers.
async fn rejoin(settings: &NodeSettings, data: &Path) -> Result<NodeSettings, JoinError> {
    let mut is_reported = false;
    loop {
        match settings.rejoin(data).await {
            Ok(joined) => {
                println!("quorate: rejoining the cluster as node {}", joined.id.get());
                return Ok(joined);
            }
            Err(JoinError::Unanswered(error)) if !is_reported => {
                tracing::warn!(
                    code = "Q101",
                    "waiting for a new ID, which needs a majority of the other nodes: {error}; if a majority of the disks is \
                     lost for good, see `quorate recover --help`"
                );
                is_reported = true;
            }
            Err(JoinError::Unanswered(_)) => {}
            Err(error @ (JoinError::Refused(_) | JoinError::Local(_))) => return Err(error),
        }
        tokio::time::sleep(REJOIN_PAUSE).await;
    }
}

fn is_removed(reason: &(dyn Error + 'static)) -> bool {
    matches!(reason.downcast_ref(), Some(StopReason::Removed))
}

/// The latest ID of a node that was started with its first one, because its settings are lost.
fn later_id(reason: &(dyn Error + 'static), first: NodeId, data: &Path) -> Option<NodeId> {
    let owner = reason.downcast_ref().and_then(DiskError::owner)?;
    // Otherwise, this may be the directory of another node.
    let had_first_id = data.join(NodeSettings::set_aside_name(first)).is_dir();
    had_first_id.then_some(owner)
}

/// Returns true if a node cannot go on with its data, which the others have.
fn needs_new_id(reason: &(dyn Error + 'static)) -> bool {
    let has_stopped = |reason: &StopReason| match reason {
        StopReason::Removed | StopReason::DataLost { .. } | StopReason::StateDiffers { .. } => true,
        StopReason::Storage(error) => error.is_damaged(),
        StopReason::Restore(error) => error.is_damaged(),
        _ => false,
    };
    let cannot_start = |reason: &StartError| match reason {
        StartError::DataLost { .. } => true,
        StartError::Storage(error) => error.is_damaged(),
        StartError::Restore(error) => error.is_damaged(),
        _ => false,
    };
    reason.downcast_ref().is_some_and(has_stopped)
        || reason.downcast_ref().is_some_and(cannot_start)
        || reason.downcast_ref().is_some_and(DiskError::is_damaged)
}

/// Runs a node. Returns the reason if it stopped by itself.
async fn run_node(
    settings: &mut NodeSettings,
    arguments: &ServeArgs,
    mut stop_requested: Pin<&mut impl Future<Output = ()>>,
) -> Result<Option<StopReason>, BoxError> {
    let ServeArgs { data, connections, idle_timeout, .. } = arguments;
    let NodeSettings {
        cluster_id,
        id,
        groups,
        joins,
        peers,
        joined,
        listen,
        advertise,
        insecure,
        security,
        replace_after,
        ..
    } = settings.clone();
    let own_address =
        peers.get(&id).ok_or_else(|| format!("--id {} is not listed in --cluster", id.get()))?;
    let connections = open_files::connections(*connections, 1, peers.len(), groups, settings.http.is_some())?;
    let (users, password) = (Arc::new(Users::default()), security.password()?);
    if let Some(password) = &password {
        users.set_password(password).await?;
    }
    let refusal = security::refusal(security.tls.as_deref(), password.is_some()).filter(|_| !insecure);
    let tls = security.tls.as_deref().map(Tls::open).transpose()?.map(Arc::new);
    let listener = bind(settings.peer_listen.as_ref().unwrap_or(own_address), refusal).await?;
    let clients = bind(&listen, refusal).await?;
    let bound = clients.local_addr()?;
    let http = match &settings.http {
        // It reveals nothing secret.
        Some(address) => Some(bind(address, None).await?),
        None => None,
    };

    let client_address = advertise.unwrap_or_else(|| reachable_address(bound, own_address));
    // The client addresses of the others are read from the keyspace later.
    let addresses = peers.keys().map(|peer| (*peer, (*peer == id).then(|| client_address.clone())));
    let members = Members::new(id, addresses)
        .growing(NodeList::new(peers.clone()), replace_after)
        .with_latest(NodeList::new(peers.clone().into_iter().chain(joined)));
    if !joins && !holds_data(data)? {
        // All first nodes of a cluster may have lost their data, while those that joined later still have it. The node remembers
        // that it has to find out, since it may be killed before.
        settings.is_founding = true;
        settings.store(data)?;
    }
    let disk = open_disk(data, CLUSTER, id, peers.keys().copied(), groups, !joins)?;
    settings.store(data)?;
    let joins = joins.then(|| ClusterKey::new(cluster_id));
    let config = ReplicaConfig {
        cluster: CLUSTER,
        id,
        peers,
        joins,
        client_address,
        groups,
        listener,
        tls: tls.clone(),
        disk,
    };
    let replica = Arc::new(Replica::start(config).await?);
    if settings.is_founding {
        println!("quorate: new cluster; waiting 2 s for nodes that know this one");
        tokio::select! {
            () = replica.found_cluster() => {}
            () = stop_requested.as_mut() => {
                replica.shutdown().await;
                return Ok(None);
            }
            reason = replica.stopped() => {
                update_contacts(&replica, settings);
                return Ok(Some(reason));
            }
        }
        settings.is_founding = false;
        settings.store(data)?;
    }
    let (stop, stopped) = watch::channel(false);
    let server = Server::new(Arc::clone(&replica), members)
        .with_max_connections(connections)
        .with_idle_timeout(*idle_timeout)
        .with_tls(tls.clone())
        .with_users(Arc::clone(&users))
        .with_http(http);
    let front = server.spawn(clients, stopped);
    let plural = if groups == 1 { "" } else { "s" };
    println!("quorate: node {} ready, listening on {listen} ({groups} group{plural})", id.get());
    // Only a service manager listens.
    let _ = sd_notify::notify(&[NotifyState::Ready]);
    let first_start = tokio::spawn(report_first_start(Arc::clone(&replica)));

    let reason = tokio::select! {
        () = stop_requested => None,
        reason = replica.stopped() => Some(reason),
        () = store_contacts(&replica, settings, data) => None,
        () = security.watch(tls.as_deref(), &users, password) => None,
    };
    first_start.abort();
    if reason.is_none() {
        replica.resign().await;
    }
    stop.send_replace(true);
    front.await?;
    if reason.is_none() {
        replica.shutdown().await;
    }
    update_contacts(&replica, settings);
    Ok(reason)
}

/// Keeps the addresses of the peers in the settings: those for peers, for the next start, and those for clients, for the day
/// on which this node needs a new ID. Does not end.
async fn store_contacts(replica: &Replica, settings: &mut NodeSettings, data: &Path) {
    let mut is_stored = true;
    loop {
        tokio::time::sleep(CONTACTS_INTERVAL).await;
        if update_contacts(replica, settings) || !is_stored {
            let stored = settings.store(data);
            if let Err(error) = &stored
                && is_stored
            {
                tracing::info!("{error}; trying again");
            }
            is_stored = stored.is_ok();
        }
    }
}

/// Returns whether the addresses changed.
fn update_contacts(replica: &Replica, settings: &mut NodeSettings) -> bool {
    let (met, before) = (replica.peer_addresses(), settings.clone());
    let contacts: Vec<_> =
        met.values().map(|peer| &peer.clients).filter(|address| !address.is_empty()).collect();
    if !contacts.is_empty() {
        settings.contacts = contacts.into_iter().cloned().collect();
    }
    for (id, peer) in met.iter().filter(|(_, peer)| !peer.peers.is_empty()) {
        if let Some(address) = settings.peers.get_mut(id) {
            address.clone_from(&peer.peers);
        } else {
            // The machine may have had another ID before.
            settings.joined.retain(|_, address| *address != peer.peers);
            settings.joined.insert(*id, peer.peers.clone());
        }
    }
    *settings != before
}

/// Prints the peers that a new node waits for, until it has connected to all of them.
async fn report_first_start(replica: Arc<Replica>) {
    let mut reported = Vec::new();
    loop {
        tokio::time::sleep(FIRST_START_PAUSE).await;
        let waiting = replica.waiting_for();
        if waiting.is_empty() {
            return;
        }
        if waiting != reported {
            let nodes: Vec<_> = waiting.iter().map(|node| node.get().to_string()).collect();
            println!(
                "quorate: new data directory: waiting for node {} to start (on the first start only)",
                nodes.join(" and node ")
            );
            reported = waiting;
        }
    }
}

/// The address at which clients reach a socket. One that listens on all interfaces is on the same host as the node's
/// peer address.
fn reachable_address(bound: SocketAddr, peer_address: &str) -> String {
    match peer_address.rsplit_once(':') {
        Some((host, _)) if bound.ip().is_unspecified() => format!("{host}:{}", bound.port()),
        Some(_) | None => bound.to_string(),
    }
}

/// Listens on a loopback address, or on any if there is no reason to refuse that.
async fn bind(address: &str, refusal: Option<&str>) -> Result<TcpListener, BoxError> {
    let addresses: Vec<_> =
        lookup_host(address).await.map_err(|error| format!("{address}: {error}"))?.collect();
    if let Some(refusal) = refusal
        && addresses.iter().any(|address| !address.ip().is_loopback())
    {
        return Err(format!(
            "cannot listen on {address}: others can reach this node there, and {refusal}; --insecure gives everyone who can \
             connect full access"
        )
        .into());
    }
    TcpListener::bind(&*addresses)
        .await
        .map_err(|error| format!("cannot listen on {address}: {error}").into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_on_all_interfaces_tells_the_host_of_its_peer_address() {
        let address =
            |bound: &str| reachable_address(bound.parse().expect("an address"), "host1.example:7501");
        assert_eq!(address("0.0.0.0:7411"), "host1.example:7411");
        assert_eq!(address("[::]:7411"), "host1.example:7411");
        assert_eq!(address("127.0.0.1:7411"), "127.0.0.1:7411");
    }

    #[tokio::test]
    async fn node_beyond_loopback_needs_certificates_and_a_password() {
        let tls = Some(Path::new("tls"));
        for (tls, has_password, missing) in [(None, true, "--tls"), (tls, false, "--password-file")] {
            let refusal = security::refusal(tls, has_password);
            assert!(bind("127.0.0.1:0", refusal).await.is_ok());
            let error = bind("0.0.0.0:0", refusal).await.expect_err("not loopback").to_string();
            assert!(error.contains(missing) && error.contains("--insecure"), "{error}");
        }
        assert!(bind("0.0.0.0:0", security::refusal(tls, true)).await.is_ok());
    }
}
