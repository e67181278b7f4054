//! `quorate serve`: runs one node.

use crate::cli::arguments::ServeArgs;
use crate::cli::error::BoxError;
use crate::cli::node::checks::Checked;
use crate::cli::node::prepare::{Lookup, look_up, look_up_as_new, look_up_rivals, stored_identity};
use crate::cli::node::settings::{JoinSettings, NodeSettings, Protection};
use crate::cli::node::stop;
use quorate::cluster::{Config, Identity, Rejection, Role, Stage};
use quorate_frontend::Frontend;
use quorate_node::problem::{Kind, Problems, incident, log_problem};
use quorate_server::{NodeConfig, Server, ServerNode, open_disk};
use quorate_tokio::node::{StartError, StopReason};
use quorate_tokio::tls::Tls;
use sd_notify::NotifyState;
use std::io;
use std::net::SocketAddr;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// Time after which a joining node asks the contacts of `--join` again, if no member has answered it.
const LOOK_UP_PAUSE: Duration = Duration::from_secs(4);
/// Time for which a node that is already a member waits for the contacts of `--join` at its start.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);
/// Exit status of a node that was removed from its cluster.
const REMOVED_STATUS: u8 = 5;

/// The settings and sockets of the process. They are reused when the node restarts with a new ID.
struct Process {
    arguments: ServeArgs,
    settings: NodeSettings,
    /// The options that storing the settings will remove.
    dropped: Vec<&'static str>,
    tls: Option<Arc<Tls>>,
    peers: std::net::TcpListener,
    clients: std::net::TcpListener,
    http: Option<std::net::TcpListener>,
    max_connections: usize,
    /// Becomes true with SIGINT or SIGTERM.
    is_stop_requested: watch::Receiver<bool>,
}

/// Why a node no longer serves clients.
enum End {
    /// A signal has requested the stop.
    Requested,
    /// The node has stopped by itself.
    Stopped(StopReason),
    /// The node has replaced its frontend, for example because it has discarded its data.
    FrontendReplaced,
    /// The node knows no address of the cluster that it should join.
    Isolated,
}

/// Runs a node until a signal stops it or it fails.
pub(crate) async fn run(arguments: ServeArgs) -> Result<ExitCode, BoxError> {
    let mut process = Process::new(arguments).await?;
    let reason = loop {
        match process.run_node().await? {
            End::Requested => return Ok(ExitCode::SUCCESS),
            End::Stopped(reason) => break reason,
            End::FrontendReplaced | End::Isolated => {}
        }
    };

    match reason {
        StopReason::Rejected(Rejection::Removed) => {
            tracing::info!("to take part again, start this node with `--rejoin`, or with an empty directory");
            Ok(ExitCode::from(REMOVED_STATUS))
        }
        StopReason::Rejected(Rejection::Alone) => Err(format!(
            "there is no other node with the data of this one; see what is left with `quorate recover --from \
             {} --data NEW_DIR`, or restore a backup",
            process.arguments.data.display()
        )
        .into()),
        StopReason::Rejected(rejection @ Rejection::TooOld(_)) => {
            log_problem!(Kind::TooOld, "{rejection}");
            Ok(ExitCode::FAILURE)
        }
        reason => Err(reason.into()),
    }
}

impl Process {
    /// Loads and checks the settings, installs the signal handler, and binds the sockets.
    async fn new(arguments: ServeArgs) -> Result<Self, BoxError> {
        let Checked { settings, dropped, tls, peers, clients, http, max_connections } =
            Checked::new(&arguments).await?;

        let signal = stop::requested()?;
        let (requested, is_stop_requested) = watch::channel(false);
        tokio::spawn(async move {
            signal.await;
            requested.send_replace(true)
        });

        Ok(Self {
            peers: peers.bind("peers", "--peer-listen")?,
            clients: clients.bind("clients", "--listen")?,
            http: http.map(|http| http.bind("HTTP", "--http")).transpose()?,
            tls,
            max_connections,
            arguments,
            settings,
            dropped,
            is_stop_requested,
        })
    }

    /// Starts the node, and serves clients until the node stops. The node may get a new ID meanwhile.
    async fn run_node(&mut self) -> Result<End, BoxError> {
        let cluster = tokio::select! {
            cluster = self.cluster_config() => cluster?,
            () = self.stop_requested() => return Ok(End::Requested),
        };
        let has_no_contact = self.settings.join.is_some() && cluster.list.is_empty();

        let disk = open_disk(&self.arguments.data)?;
        self.settings.store(&self.arguments.data)?;
        for option in std::mem::take(&mut self.dropped) {
            tracing::info!("the stored setting `{option}` no longer applies");
        }

        let config = NodeConfig {
            tls: self.tls.clone(),
            idle_timeout: self.arguments.idle_timeout,
            // The option is in MiB.
            log_bytes: self.arguments.log_on_disk,
            ..NodeConfig::new(cluster, clone_listener(&self.peers)?, disk)
        };
        let node = match ServerNode::start(config).await {
            Err(StartError::Rejected(rejection)) => return Ok(End::Stopped(StopReason::Rejected(rejection))),
            started => Arc::new(started?),
        };

        // Report readiness to a service manager, if there is one. The report comes now, so that the service
        // manager does not wait for the other nodes.
        let _ = sd_notify::notify(&[NotifyState::Ready]);
        loop {
            match self.serve_clients(&node, has_no_contact).await? {
                End::FrontendReplaced => {}
                end => {
                    node.shutdown().await;
                    return Ok(end);
                }
            }
        }
    }

    /// Builds the cluster configuration of the node: its addresses, and how it finds its cluster.
    async fn cluster_config(&self) -> Result<Config, BoxError> {
        let settings = &self.settings;

        let mut config = Config::new(&settings.peer_address);
        let reachable =
            reachable_address(self.clients.local_addr()?, &settings.listen, &settings.peer_address);
        config.node.client_address = settings.advertise.clone().unwrap_or(reachable);
        config.replace_after = settings.replace_after.unwrap_or(config.replace_after);
        config.rejoins = self.arguments.rejoin;
        config.election_timeout = settings.election_timeout.unwrap_or(config.election_timeout);
        config.list.clone_from(&settings.list);

        let identity = stored_identity(&self.arguments.data)?;
        if let Some(join) = &settings.join {
            config.role = if join.options.spare { Role::Spare } else { Role::Voter };
            match &identity {
                None => self.configure_new_node(&mut config, join).await?,
                Some(identity) if identity.stage != Stage::Established && !identity.founders.is_empty() => {
                    self.configure_founder(&mut config, join).await?;
                }
                Some(identity) => self.configure_member(&mut config, join, identity).await?,
            }
        }
        Ok(config)
    }

    /// Configures a node without data to join the cluster that its contacts report.
    async fn configure_new_node(&self, config: &mut Config, join: &JoinSettings) -> Result<(), BoxError> {
        match look_up_as_new(join, &self.settings).await? {
            Lookup::Found((found, replaced)) => {
                config.replaces = replaced;
                // The node chooses among several clusters as it does for `--cluster`.
                let rivals = look_up_rivals(join, &self.settings, found.cluster).await;
                config.cluster = rivals.is_empty().then_some(found.cluster);
                config.list = [found.peers, rivals].concat();
            }
            // The node starts meanwhile, so that it can tell its operator and its clients why it waits.
            Lookup::Unanswered(error) => {
                incident!(Problems::of_process(), Kind::AwaitsCluster, "cannot join yet: {error}");
            }
        }
        Ok(())
    }

    /// Configures the first node of a cluster that has not served yet. Its list is the cluster at its
    /// contacts. The node fails without one, because it would then serve at once, maybe beside others.
    async fn configure_founder(&self, config: &mut Config, join: &JoinSettings) -> Result<(), BoxError> {
        let Lookup::Found(found) = look_up(join, &self.settings).await? else {
            return Err(format!(
                "{} has a new cluster, and no contact of --join answers; to bootstrap that cluster, start \
                 this node once with --cluster instead; to join another one, empty the directory",
                self.arguments.data.display()
            )
            .into());
        };

        config.list = found.peers;
        Ok(())
    }

    /// Configures a node that has already joined. Fails if `--join` names the nodes of another cluster.
    async fn configure_member(
        &self,
        config: &mut Config,
        join: &JoinSettings,
        identity: &Identity,
    ) -> Result<(), BoxError> {
        config.cluster = Some(identity.cluster);
        if self.arguments.join.is_none() {
            return Ok(());
        }

        // The check is optional: a member starts even if the nodes through which it once joined no longer
        // run.
        let lookup = timeout(CHECK_TIMEOUT, look_up(join, &self.settings)).await;
        let Ok(Ok(Lookup::Found(found))) = lookup else { return Ok(()) };
        if found.cluster != identity.cluster {
            return Err(format!(
                "cannot join cluster {:016x}: {} belongs to node {} of cluster {:016x}; \
                 start without --join to keep it there, or choose another --data",
                found.cluster.get(),
                self.arguments.data.display(),
                identity.id.get(),
                identity.cluster.get()
            )
            .into());
        }

        config.list = found.peers;
        Ok(())
    }

    /// Serves clients with the current frontend of the node, and returns why that has ended. `has_no_contact`
    /// is true for a joining node that has not found its cluster yet.
    async fn serve_clients(&self, node: &Arc<ServerNode>, has_no_contact: bool) -> Result<End, BoxError> {
        let NodeSettings { security, listen, .. } = &self.settings;
        let server = Server::new(Arc::clone(node))
            .with_max_connections(self.max_connections)
            .with_tls(self.tls.clone())
            .with_http(self.http.as_ref().map(clone_listener).transpose()?);

        let frontend = server.frontend();
        let password = security.password()?;
        if let Some(password) = &password {
            frontend.set_password(password).await?;
        }

        let (stop, stopped) = watch::channel(false);
        let server = server.spawn(clone_listener(&self.clients)?, stopped)?;

        println!("quorate: listening on {listen}; waiting for the cluster");
        let announce = async {
            if let Ok(id) = frontend.ready().await {
                println!("quorate: node {} ready, listening on {listen}", id.get());
            }
        };

        let watch = async {
            tokio::join!(
                announce,
                self.note_recorded_password(&frontend),
                security.watch(&frontend, password)
            )
        };

        let end = tokio::select! {
            biased;
            _ = watch => unreachable!("the files are watched for ever"),
            () = self.stop_requested() => End::Requested,
            reason = node.ended(&frontend) => reason.map_or(End::FrontendReplaced, End::Stopped),
            () = stays_unanswered(&frontend), if has_no_contact => End::Isolated,
        };

        if matches!(end, End::Requested) {
            node.resign().await;
        }
        stop.send_replace(true);
        server.await?;
        Ok(end)
    }

    /// Notes in the settings when the cluster has recorded its need for a login. A later configuration may
    /// then omit the password, because that no longer opens the node.
    async fn note_recorded_password(&self, frontend: &Frontend) {
        frontend.password_recorded().await;
        let settings = NodeSettings { protection: Some(Protection::Recorded), ..self.settings.clone() };
        // Without the note, a start without a password is refused.
        let _ = settings.store(&self.arguments.data);
    }

    async fn stop_requested(&self) {
        // The wait cannot fail early, because the sender is dropped only after a signal has arrived.
        let _ = self.is_stop_requested.clone().wait_for(|is_requested| *is_requested).await;
    }
}

/// Completes if the node still has no ID after [`LOOK_UP_PAUSE`]. Otherwise never completes.
async fn stays_unanswered(frontend: &Frontend) {
    sleep(LOOK_UP_PAUSE).await;
    if frontend.cluster().member.is_some() {
        std::future::pending().await
    }
}

/// Another handle of a listening socket.
fn clone_listener(listener: &std::net::TcpListener) -> io::Result<TcpListener> {
    TcpListener::from_std(listener.try_clone()?)
}

/// The address at which clients reach a socket. For a socket that listens on all interfaces, the host is
/// taken from `listen` if that is a name, and otherwise from the node's peer address.
fn reachable_address(bound: SocketAddr, listen: &str, peer_address: &str) -> String {
    let named = if listen.parse::<SocketAddr>().is_ok() { peer_address } else { listen };
    match named.rsplit_once(':') {
        Some((host, _)) if bound.ip().is_unspecified() => format!("{host}:{}", bound.port()),
        Some(_) | None => bound.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_on_all_interfaces_advertises_the_host_of_its_peer_address() {
        let address =
            |bound: &str| reachable_address(bound.parse().expect("an address"), bound, "host1.example:7501");
        assert_eq!(address("0.0.0.0:7411"), "host1.example:7411");
        assert_eq!(address("[::]:7411"), "host1.example:7411");
        assert_eq!(address("127.0.0.1:7411"), "127.0.0.1:7411");

        let everywhere = SocketAddr::from(([0; 4], 7411));
        assert_eq!(reachable_address(everywhere, "host1:7411", "10.0.0.1:7501"), "host1:7411");
    }
}
