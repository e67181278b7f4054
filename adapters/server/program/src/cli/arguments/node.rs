//! Arguments of the commands that prepare and run nodes.

use super::members::{ClusterMembers, MemberName, id};
use super::{Output, peer_address, plan};
use crate::cli::endpoint::{Addresses, DEFAULT_ENDPOINT};
use crate::cli::input::{duration, host_port, path, size};
use crate::cli::security::Security;
use bytesize::Unit;
use clap::{Args, Subcommand, ValueEnum};
use quorate::NodeId;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use std::time::Duration;

#[derive(Debug, Args)]
pub(crate) struct ConfigArgs {
    #[command(subcommand)]
    pub(crate) command: ConfigCommand,
    #[command(flatten)]
    pub(crate) output: Output,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// Check whether `quorate serve --config FILE` could start on this host, without changing anything.
    Check {
        /// File to check.
        #[arg(value_parser = path(), value_name = "FILE")]
        file: PathBuf,
    },
}

#[derive(Debug, Args)]
pub(crate) struct DevArgs {
    /// Number of nodes.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=9))]
    pub(crate) nodes: u16,
    /// Data directory of the cluster.
    #[arg(long, default_value = "quorate-data", value_parser = path(), value_name = "DIR")]
    pub(crate) data: PathBuf,
    /// Client port of the first node; the other nodes use the next ports.
    #[arg(long, default_value_t = 7411, value_parser = clap::value_parser!(u16).range(1..=65_000))]
    pub(crate) port: u16,
}

#[derive(Debug, Args)]
pub(crate) struct ServeArgs {
    /// TOML file with other options of this command, such as `data = "/var/lib/quorate"`.
    ///
    /// An option that is deleted from the file no longer applies.
    #[arg(long, value_parser = path(), value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Selects the entry `N=HOST:PORT` of --cluster, in place of --peer-address. It is not the member ID.
    #[arg(long, hide = true, value_parser = id, value_name = "N")]
    pub(crate) id: Option<NodeId>,
    /// The peer addresses of all nodes of the cluster, including this one.
    ///
    /// An empty node joins the cluster that answers at these addresses. A new cluster needs `quorate init` or
    /// `quorate restore` on one node, and serves once a quorum of these nodes has joined it.
    #[arg(long, value_name = "HOST:PORT,...")]
    pub(crate) cluster: Option<ClusterMembers>,
    /// Client addresses of a running cluster that this new node joins.
    ///
    /// The node gets an ID, catches up, and then becomes a voter. If its --peer-address is that of an earlier
    /// node, it replaces that node.
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',')]
    #[arg(value_parser = contact, conflicts_with_all = ["cluster", "id"])]
    pub(crate) join: Option<Vec<String>>,
    #[command(flatten)]
    pub(crate) joining: JoinOptions,
    /// Address at which the other nodes reach this one. Needed with --cluster or --join, and later if it has
    /// changed.
    #[arg(long, value_parser = peer_address, value_name = "HOST:PORT")]
    pub(crate) peer_address: Option<String>,
    /// Address on which this node listens for its peers, if it is not the one that they use: in a container,
    /// or behind NAT.
    #[arg(long, value_parser = host_port, value_name = "HOST:PORT")]
    pub(crate) peer_listen: Option<String>,
    /// Address for clients.
    #[arg(long, value_parser = host_port, value_name = "HOST:PORT")]
    pub(crate) listen: Option<String>,
    /// Address at which clients reach this node, if it is not --listen: in a container, or behind NAT.
    #[arg(long, value_parser = host_port, value_name = "HOST:PORT")]
    pub(crate) advertise: Option<String>,
    /// Format of the log on standard error. RUST_LOG=warn leaves only warnings, errors and audit lines.
    #[arg(long, default_value = "text", value_name = "FORMAT")]
    pub(crate) log: LogFormat,
    /// Address for a status page, health checks and metrics, such as 7611 for port 7611 of loopback.
    ///
    /// Plain HTTP: /, /status, /livez, /readyz and /metrics. They need no login. Each process on the host of
    /// the node can read the names of held locks and of keys that are locks, their tokens, and the values
    /// that describe the holders of locks. Other keys, and the values of keys, are never shown.
    #[arg(long, value_parser = http_address, value_name = "[HOST:]PORT")]
    pub(crate) http: Option<String>,
    /// Data directory of this node.
    #[arg(long, value_parser = path(), value_name = "DIR")]
    pub(crate) data: PathBuf,
    /// Time after which a spare replaces an unreachable node [default: 10m].
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    pub(crate) replace_after: Option<Duration>,
    /// If this node was removed, join as a new member and replace its old data.
    ///
    /// A node that is removed while it runs still stops. Do not leave this set where stopped nodes restart by
    /// themselves, as pods do: the restart would undo each removal.
    #[arg(long)]
    pub(crate) rejoin: bool,
    /// Minimum election timeout [default: 300ms].
    ///
    /// The timeout adapts to round-trip time and fsync latency, up to 5 s. Set it for pauses that a node
    /// cannot measure. Use the same value on all nodes.
    #[arg(long, value_parser = election_timeout, value_name = "DURATION")]
    pub(crate) election_timeout: Option<Duration>,
    /// Size of the log that a leader retains on disk for a node that is catching up from a snapshot.
    ///
    /// A node that falls further behind gets another snapshot. The log can take a quarter more than this,
    /// plus up to 4 KiB for each fsync. It takes less if the disk is almost full. A number without a unit
    /// counts MiB.
    #[arg(long, default_value = format!("{}MiB", quorate_frontend::LOG_BYTES >> 20), value_name = "SIZE")]
    #[arg(value_parser = |text: &str| size(text, Unit::MebiByte, 1 << 20..=1 << 50))]
    pub(crate) log_on_disk: u64,
    /// Allow addresses other than loopback without certificates and a password. Anyone who can connect has
    /// full access.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    pub(crate) insecure: Option<bool>,
    #[command(flatten)]
    pub(crate) security: Security,
    /// Maximum number of client connections; lower if the limit of open files (`ulimit -n`) requires it.
    #[arg(long, default_value_t = quorate_server::MAX_CONNECTIONS, value_name = "NUMBER")]
    #[arg(value_parser = connections)]
    pub(crate) connections: usize,
    /// Disconnect clients that have sent nothing for this long, unless they wait for a lock [default: never].
    #[arg(long, value_parser = plan::positive_duration, value_name = "DURATION")]
    pub(crate) idle_timeout: Option<Duration>,
}

#[derive(Debug, Args)]
// `NodeArgs` needs some directory, which `--connect` does not use.
#[command(mut_arg("data", |data| {
    data.required(false).required_unless_present("connect").default_value(".").hide_default_value(true)
}))]
#[command(mut_arg("connect", |connect| {
    let help = "Address of the running, empty node that bootstraps the cluster. With --tls, name the \
        directory of an operator's certificate";
    let offline = ["data", "listen", "peer_address", "advertise", "password_file"];
    connect.value_name("HOST:PORT").help(help).long_help(None::<&str>).conflicts_with_all(offline)
}))]
#[command(override_usage = "quorate init --connect <HOST:PORT> [OPTIONS]\n       \
    quorate init --data <DIR> [OPTIONS]")]
pub(crate) struct InitArgs {
    #[command(flatten)]
    pub(crate) addresses: Addresses,
    #[command(flatten)]
    pub(crate) node: NodeArgs,
    #[command(flatten)]
    pub(crate) output: Output,
}

#[derive(Debug, Args)]
pub(crate) struct JoinArgs {
    /// Client addresses of the cluster's nodes. If one does not answer, the next is used.
    #[arg(id = "join", required = true, value_name = "HOST:PORT,...", value_delimiter = ',')]
    #[arg(value_parser = contact)]
    pub(crate) contacts: Vec<String>,
    #[command(flatten)]
    pub(crate) options: JoinOptions,
    #[command(flatten)]
    pub(crate) node: NodeArgs,
    #[command(flatten)]
    pub(crate) output: Output,
}

/// The role of a node that joins a running cluster.
#[derive(Clone, Debug, PartialEq, Eq, Args, Serialize, Deserialize)]
pub(crate) struct JoinOptions {
    /// Address of the node to remove once this node has caught up.
    #[arg(long, value_name = "HOST:PORT", requires = "join")]
    #[serde(rename = "replace_member", default, skip_serializing_if = "Option::is_none")]
    pub(crate) replace: Option<MemberName>,
    /// The node to replace, as the first release has stored it.
    #[arg(skip)]
    #[serde(rename = "replace")]
    pub(crate) replace_id: Option<NodeId>,
    /// Join as a spare: replicate the data, but do not vote until this node replaces an unreachable one.
    #[arg(long, requires = "join", conflicts_with = "replace")]
    pub(crate) spare: bool,
}

/// The data directory of a new node, and its addresses.
#[derive(Debug, Args)]
pub(crate) struct NodeArgs {
    /// Data directory of the node.
    #[arg(long, value_parser = path(), value_name = "DIR")]
    pub(crate) data: PathBuf,
    /// Address for clients.
    #[arg(long, default_value = DEFAULT_ENDPOINT, value_parser = host_port, value_name = "HOST:PORT")]
    pub(crate) listen: String,
    /// Address at which the other nodes reach this one.
    #[arg(long, default_value = NodeArgs::DEFAULT_PEER_ADDRESS)]
    #[arg(value_parser = peer_address, value_name = "HOST:PORT")]
    pub(crate) peer_address: String,
    /// Address at which clients reach the node, if it is not --listen: in a container, or behind NAT.
    #[arg(long, value_parser = host_port, value_name = "HOST:PORT")]
    pub(crate) advertise: Option<String>,
    #[command(flatten)]
    pub(crate) security: Security,
}

impl NodeArgs {
    pub(crate) const DEFAULT_PEER_ADDRESS: &str = "127.0.0.1:7511";
}

/// Format of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum LogFormat {
    /// Human-readable lines.
    Text,
    /// One JSON object per line.
    Json,
}

/// Parses the address of a node to join. The prefix `redis://` allows a login without encryption.
fn contact(address: &str) -> Result<String, String> {
    match address.trim().strip_prefix("redis://") {
        Some(address) => Ok(format!("redis://{}", host_port(address)?)),
        None => host_port(address),
    }
}

fn connections(text: &str) -> Result<usize, &'static str> {
    text.parse().ok().filter(|count| *count > 0).ok_or("give a number from 1")
}

fn election_timeout(text: &str) -> Result<Duration, String> {
    let allowed = Duration::from_millis(20)..=Duration::from_secs(60);
    let timeout = duration(text)?;
    if allowed.contains(&timeout) {
        Ok(timeout)
    } else {
        Err("the timeout is between 20ms and 1m".to_owned())
    }
}

/// Parses an address. A port alone stands for that port on 127.0.0.1.
fn http_address(address: &str) -> Result<String, String> {
    let is_port = address.parse::<u16>().is_ok();
    host_port(&if is_port { format!("127.0.0.1:{address}") } else { address.to_owned() })
}
