//! The command line.

mod archive;
pub(crate) mod certificates;
mod lock;
mod members;
mod node;
mod plan;

pub(crate) use archive::{
    BackupArgs, BackupCommand, Encryption, ExportArgs, ImportArgs, InspectArgs, RestoreArgs,
};
pub(crate) use lock::{ElectArgs, GuardArgs, LockArgs, LocksArgs, LocksCommand, OnLost, WatchArgs};
pub(crate) use members::MemberName;
pub(crate) use node::{
    ConfigArgs, ConfigCommand, DevArgs, InitArgs, JoinArgs, JoinOptions, LogFormat, NodeArgs, ServeArgs,
};
pub(crate) use plan::PlanArgs;

use crate::cli::endpoint::Nodes;
use crate::cli::input::{host_port, item, listed_path, path, size};
use crate::cli::output::Output;
use bytesize::Unit;
use certificates::CertificatesArgs;
use clap::{Args, Parser, Subcommand, ValueEnum};
use quorate::TxId;
use quorate::cluster::Leadership;
use quorate_node::admin::{ClusterLimit, SAGA_PREFIX, leadership_name};
use quorate_node::replica::CommandRef;
use quorate_node::shards::offline::Loss;
use std::net::SocketAddr;
use std::path::PathBuf;

/// A replicated lock service that speaks the Redis protocol.
///
/// These commands also administer any service built on the library: init, status, members, limits, locks,
/// transactions, drain, upgrade, backup, restore, recover, inspect, certificates and explain.
#[derive(Debug, Parser)]
#[command(name = "quorate", version, max_term_width = 80)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a cluster in one process, to try it out.
    ///
    /// Listens on 127.0.0.1 only. On a terminal, the keys 1 to 9 kill and restart the node with that number,
    /// to show a leader election.
    Dev(DevArgs),
    /// Run a command while holding a lock.
    ///
    /// Queues for the lock and renews it while the command runs. If the lock is lost, the command is stopped.
    /// On Linux, the lock is held until the background processes of the command have ended too, or until a
    /// signal has stopped them.
    ///
    /// The command gets the lock's name in QUORATE_LOCK and a fencing token in QUORATE_TOKEN. The protected
    /// resource should reject a token lower than the highest it has seen.
    ///
    /// A name is a lock or a Redis key, never both: `quorate lock backup` waits while the key `backup`
    /// exists, and `SET backup ... NX` fails while it holds the lock. This does not apply with --on.
    ///
    /// Exit status: that of the command, or 128 + N if signal N killed it; 3 if the lock was not acquired in
    /// time; 4 if it was lost; 2 if the command line is wrong; 1 for any other failure.
    Lock(LockArgs),
    /// Run a command while this process is the elected leader.
    ///
    /// Leader election: of all processes that use the same name, one is the leader at a time. `quorate watch`
    /// shows the current leader. Otherwise this command works like `quorate lock`.
    Elect(ElectArgs),
    /// Print the holders of a lock, or the leader, after each change.
    ///
    /// Each line has the fencing token and the value of each holder, the oldest first, or `free`.
    Watch(WatchArgs),
    /// List the held locks, with their holders and waiters, or break one.
    ///
    /// The list includes the Redis keys that were set with NX and an expiry.
    Locks(LocksArgs),
    /// Run one node of a cluster.
    ///
    /// The first start needs --listen, --peer-address, and either --cluster or --join. They are
    /// stored in the data directory, so later starts need --data only. `quorate init` and `quorate join`
    /// store them too.
    ///
    /// Each option can also be an environment variable, such as QUORATE_LISTEN for --listen, or a line in the
    /// file that --config names, such as `listen = "127.0.0.1:7411"`. The command line takes precedence over
    /// the environment, the environment over the file, and the file over the stored settings.
    ///
    /// A node with a lost or damaged data directory rejoins under a new ID, and catches up from the others.
    ///
    /// Exit status: 0 after SIGINT or SIGTERM; 5 if the node was removed from the cluster; 2 if the command
    /// line is wrong; 1 for any other failure.
    Serve(ServeArgs),
    /// Bootstrap a new cluster. Run it once, for one node.
    ///
    /// With --connect, a running, empty node becomes the first node: one of the lock server, or of a service
    /// on the library. With --data, the command prepares the data directory of a stopped lock server. The
    /// other nodes join. The cluster serves once a quorum of the listed nodes has joined.
    ///
    /// Exit status: 1 if a cluster exists already, and nothing was changed.
    Init(InitArgs),
    /// Prepare a node that joins a running cluster.
    ///
    /// When the node starts, it gets an ID, catches up, and then becomes a voter. If its --peer-address is
    /// that of an earlier node, it replaces that node.
    Join(JoinArgs),
    /// Issue certificates for nodes, users and operators, and show when they expire.
    ///
    /// Nodes and clients that have certificates encrypt their connections (`--tls`). Keep the directory on a
    /// trusted host: its ca.key can issue a certificate for anyone. Copy only a node's own subdirectory to
    /// that node.
    ///
    /// Exit status: 0; 3 if a listed certificate expires within 30 days; 2 if the command line is wrong; 1
    /// for any failure.
    Certificates(CertificatesArgs),
    /// Check a configuration file for `quorate serve`.
    Config(ConfigArgs),
    /// Show the nodes of a cluster, and its leader.
    ///
    /// `term` is the Raft term, `commit` the commit index, and `applied` the applied index. For `Shards` of
    /// the library, this shows the shards of each host, and the moves.
    ///
    /// The health of the contacted node follows: healthy, degraded or unavailable, with the reasons.
    ///
    /// Exit status: 3 if that node is unavailable; 1 if it is unreachable, or if the nodes have detected
    /// another cluster or a diverged copy of their own; otherwise 0. For shards: 3 if a shard has no leader
    /// that can commit, 1 if the host is unreachable.
    Status(StatusWatchArgs),
    /// List the members of a cluster, or change them.
    ///
    /// A change names a member by its address for peers or for clients. While a member and its successor
    /// share an address, write ID@HOST:PORT.
    ///
    /// A new node of the lock server joins with `quorate join`, and a replica by starting.
    Members(MembersArgs),
    /// Show how full the tables of a cluster are, or change their limits.
    ///
    /// The limits are settings of the cluster: a change applies to all nodes at once, and backups keep it. A
    /// limit reserves no memory. A limit below the present use removes nothing, and refuses only new entries.
    Limits(LimitsArgs),
    /// Move all shards off some hosts, and remove these hosts.
    ///
    /// For `Shards` of the library. The hosts may be permanently down. Name all of them at once, so that no
    /// replica moves twice. The command shows the progress; the drain continues without it, and cannot be
    /// undone.
    Drain(DrainArgs),
    /// Explain an error code or an alert, and its remedy.
    Explain(ExplainArgs),
    /// Describe the Prometheus metrics that nodes export.
    ///
    /// `quorate serve --http` opens the port for them.
    Metrics(MetricsArgs),
    /// Estimate the nodes, disks and network that a workload needs.
    ///
    /// Shows the formulas with their numbers, and what they omit. The defaults for CPU time and fsync latency
    /// were measured on 2 shared cores with a virtual disk; your hosts are probably faster.
    ///
    /// Exit status: 0 if the workload meets --p99; 3 if not; 2 if the command line is wrong; 1 for any other
    /// failure.
    Plan(PlanArgs),
    /// Back up a running cluster to a file.
    ///
    /// The backup has every write that was acknowledged before the command began. It never contains a part of
    /// a transaction. Shards are copied one after the other, from their own ports. If some cannot be copied,
    /// the command fails, and keeps the others in FILE.partial for `quorate recover`.
    Backup(BackupArgs),
    /// Start a new cluster from a backup.
    ///
    /// For a service on the library, only --data matters: start the program with that directory. A backup of
    /// shards also needs --peer-address, the address of that host.
    ///
    /// Locks stay held until they are released or expire. New fencing tokens are higher than all earlier
    /// ones, if the clock of this host is correct.
    Restore(RestoreArgs),
    /// Start a new cluster from a node, after a permanent loss of quorum.
    ///
    /// The new cluster lacks the writes that the nodes in --from had not received. Without
    /// --accept-data-loss, this command only shows where their logs end. It never changes the directories in
    /// --from. No running node may use these directories.
    ///
    /// For shards, name the directory of a whole host. Only shards that have lost quorum are replaced, and
    /// none that serves when the host starts.
    ///
    /// For a service on the library, this copies the survivors into --data. The program replays their log
    /// when it starts there.
    Recover(RecoverArgs),
    /// Show the data directory of a stopped node, and check it for corruption.
    ///
    /// Lists its identity, members, snapshots and last log entries, and changes nothing. The entries may
    /// contain secrets.
    ///
    /// Exit status: 0; 3 if the directory is corrupt; 2 if the command line is wrong; 1 for any other
    /// failure.
    Inspect(InspectArgs),
    /// Print keys and values, as lines of JSON for `quorate import`.
    ///
    /// Keys that change meanwhile may be printed with the old or the new value. `quorate backup` takes a
    /// consistent snapshot, which includes locks and sagas.
    Export(ExportArgs),
    /// Import the output of `quorate export`.
    ///
    /// Checks the whole input first. Skips and counts the keys that exist, and those that have expired.
    Import(ImportArgs),
    /// Finish an upgrade: enable the features of this release.
    ///
    /// All nodes must run this release. Afterwards, earlier releases cannot read the data, so a downgrade is
    /// no longer possible. Until then, commands that are new in this release fail.
    Upgrade(ClientArgs),
    /// List in-doubt transactions and sagas, or force-resolve one.
    ///
    /// Lists the first 1,000 that wait for an operator, including transactions that exceed their timeout.
    ///
    /// Exit status: 0 if no transaction is in doubt, or the named one was resolved; 3 if there are some; 4 if
    /// the named one is not in doubt; 2 if the command line is wrong; 1 for any other failure.
    Transactions(TransactionsArgs),
    /// The second process of `quorate lock`.
    #[command(hide = true)]
    LockGuard(GuardArgs),
}

#[derive(Debug, Args)]
pub(crate) struct LimitsArgs {
    /// New limit for held locks. A shared lock counts once for each holder and each waiter.
    #[arg(long, value_name = "N")]
    pub(crate) locks: Option<u64>,
    /// New limit for requests that wait for a lock.
    #[arg(long, value_name = "N")]
    pub(crate) waiters: Option<u64>,
    /// New limit for open lock sessions.
    #[arg(long, value_name = "N")]
    pub(crate) sessions: Option<u64>,
    /// New limit for the keys and values of the lock server, such as 2GiB. A number alone counts in MiB.
    #[arg(long, value_parser = key_bytes, value_name = "SIZE")]
    pub(crate) key_bytes: Option<u64>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

fn key_bytes(text: &str) -> Result<u64, String> {
    size(text, Unit::MebiByte, ClusterLimit::KeyBytes.range())
}

#[derive(Debug, Args)]
pub(crate) struct DrainArgs {
    /// Addresses of the hosts, as `quorate status` shows them.
    #[arg(required = true, value_parser = host_port, value_name = "HOST:PORT")]
    pub(crate) hosts: Vec<String>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Args)]
pub(crate) struct ExplainArgs {
    /// Code from a log line, or an alert such as QuorateNoMajority. Without one, lists all codes.
    pub(crate) code: Option<String>,
    #[command(flatten)]
    pub(crate) output: Output,
}

#[derive(Debug, Args)]
pub(crate) struct MetricsArgs {
    #[command(flatten)]
    pub(crate) output: Output,
}

#[derive(Debug, Args)]
pub(crate) struct RecoverArgs {
    /// Data directories of the surviving nodes. The directory with the latest log is used.
    #[arg(long, required = true, value_parser = listed_path(), value_name = "DIR,...", value_delimiter = ',')]
    pub(crate) from: Vec<PathBuf>,
    /// New data directory, for the first node of the new cluster.
    #[arg(long, value_parser = path(), value_name = "DIR")]
    pub(crate) data: PathBuf,
    /// Start the new cluster, although acknowledged writes may be missing.
    #[arg(long)]
    pub(crate) accept_data_loss: bool,
    /// Skip commands on which a service on the library panics. `quorate inspect` prints their names.
    #[arg(long, value_parser = item::<CommandRef>, value_name = "INDEX:HASH,...", value_delimiter = ',')]
    pub(crate) skip: Vec<CommandRef>,
    /// For shards: what is permanently lost, as addresses of hosts, as shard-N or as `assignment` [default:
    /// all hosts that are not in --from].
    #[arg(long, value_parser = item::<Loss>, value_name = "WHAT,...", value_delimiter = ',')]
    pub(crate) lost: Vec<Loss>,
    /// For shards: a backup, for the shards without a more recent replica.
    #[arg(long, value_parser = path(), value_name = "FILE")]
    pub(crate) backup: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) encryption: Encryption,
    /// Address at which the new node of a lock server accepts its peers [default: that of the first node in
    /// --from].
    #[arg(long, value_parser = host_port, value_name = "HOST:PORT")]
    pub(crate) peer_address: Option<String>,
    /// Address for clients [default: that of the first node in --from].
    #[arg(long, value_parser = host_port, value_name = "HOST:PORT")]
    pub(crate) listen: Option<String>,
    #[command(flatten)]
    pub(crate) output: Output,
}

#[derive(Debug, Args)]
pub(crate) struct StatusWatchArgs {
    #[command(flatten)]
    pub(crate) client: ClientArgs,
    /// Show the status every second, until Ctrl-C.
    #[arg(short, long)]
    pub(crate) watch: bool,
}

/// The options of each command that asks a cluster and prints the result.
#[derive(Debug, Args)]
pub(crate) struct ClientArgs {
    #[command(flatten)]
    pub(crate) nodes: Nodes,
    #[command(flatten)]
    pub(crate) output: Output,
}

#[derive(Debug, Args)]
pub(crate) struct MembersArgs {
    #[command(subcommand)]
    pub(crate) command: Option<MembersCommand>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum MembersCommand {
    /// Remove a node. Its ID is never reused.
    ///
    /// The other nodes must form a quorum without it. The node stops when it learns of its removal.
    Remove {
        /// Address of the node.
        #[arg(value_name = "HOST:PORT")]
        node: MemberName,
    },
    /// Replace a node with a spare.
    Replace {
        /// Address of the node.
        #[arg(value_name = "HOST:PORT")]
        node: MemberName,
        /// Address of the spare.
        spare: MemberName,
    },
    /// Promote a spare or a learner to voter.
    Promote {
        /// Address of the node.
        #[arg(value_name = "HOST:PORT")]
        node: MemberName,
    },
    /// Demote a node to learner, which has the data and serves clients, but does not vote.
    Demote {
        /// Address of the node.
        #[arg(value_name = "HOST:PORT")]
        node: MemberName,
    },
    /// Set a node's leader preference.
    ///
    /// A running voter with the highest preference leads. So an avoided node leads only if no other node can.
    Leadership {
        /// Address of the node.
        #[arg(value_name = "HOST:PORT")]
        node: MemberName,
        /// Preference for this node: preferred, normal or avoided.
        #[arg(value_parser = leadership)]
        leadership: Leadership,
    },
    /// Transfer leadership to a node.
    ///
    /// A voter with a higher preference gets the leadership back after a few seconds. A leader that stops
    /// transfers its leadership by itself.
    Transfer {
        /// Address of the node.
        #[arg(value_name = "HOST:PORT")]
        node: MemberName,
    },
}

#[derive(Debug, Args)]
pub(crate) struct TransactionsArgs {
    #[command(subcommand)]
    pub(crate) command: Option<TransactionsCommand>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum TransactionsCommand {
    /// Force-resolve an in-doubt transaction or saga.
    ///
    /// Look at the databases first: commit if any of them has committed. Otherwise the transaction is
    /// partially applied. Commit a saga if its pivot is in effect, or its last step if it has no pivot.
    Force {
        /// Transaction ID as listed, such as n1.17 or saga:trip.
        #[arg(value_parser = transaction, value_name = "TRANSACTION")]
        transaction: Doubt,
        /// Outcome to force.
        outcome: Decision,
        /// Decide only in the database of this node of `Transactions`, while there is no quorum. The cluster
        /// may have decided otherwise.
        #[arg(long)]
        here: bool,
    },
}

/// An entry in the list of `quorate transactions`.
#[derive(Clone, Debug)]
pub(crate) enum Doubt {
    Transaction(TxId),
    Saga(String),
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Decision {
    /// Apply its writes.
    Commit,
    /// Discard its writes.
    Abort,
}

/// Parses an address at which other nodes can reach this one.
fn peer_address(address: &str) -> Result<String, String> {
    let address = host_port(address)?;
    let is_unspecified = address.parse().is_ok_and(|address: SocketAddr| address.ip().is_unspecified());
    if is_unspecified {
        return Err(format!(
            "other nodes cannot reach '{address}'; name this host, and use --peer-listen for '{address}'"
        ));
    }
    Ok(address)
}

fn transaction(name: &str) -> Result<Doubt, String> {
    if let Some(saga) = name.strip_prefix(SAGA_PREFIX) {
        return Ok(Doubt::Saga(saga.into()));
    }
    let malformed = |_| format!("'{name}' is not of the form n1.17 or {SAGA_PREFIX}NAME");
    name.parse().map(Doubt::Transaction).map_err(malformed)
}

fn leadership(name: &str) -> Result<Leadership, String> {
    let mut all = [Leadership::Preferred, Leadership::Normal, Leadership::Avoided].into_iter();
    all.find(|leadership| leadership_name(*leadership) == name)
        .ok_or_else(|| "choose preferred, normal or avoided".into())
}

#[cfg(test)]
mod tests {
    mod pages;

    use super::*;
    use clap::CommandFactory;

    #[test]
    fn command_line_definition_is_valid() {
        Arguments::command().debug_assert();
    }

    /// Each command with its arguments, including those that it inherits.
    fn commands() -> Vec<clap::Command> {
        let mut root = Arguments::command().disable_help_subcommand(true);
        root.build();

        let with_children = |command: &clap::Command| {
            Vec::from_iter([command].into_iter().chain(command.get_subcommands()).cloned())
        };
        root.get_subcommands().flat_map(with_children).collect()
    }

    fn option<'c>(command: &'c clap::Command, name: &str) -> Option<&'c clap::Arg> {
        command.get_arguments().find(|argument| argument.get_long() == Some(name))
    }

    #[test]
    fn connect_is_the_same_list_in_each_command() {
        let commands = commands();
        let options = commands.iter().filter_map(|command| Some((command, option(command, "connect")?)));
        let options = Vec::from_iter(options);
        assert!(options.len() >= 20, "{}", options.len());

        for (command, connect) in &options {
            assert_eq!(connect.get_value_delimiter(), Some(','), "{command}");
            assert!(connect.get_default_values().is_empty() && option(command, "tls").is_some(), "{command}");
            // Without the option, `init` prepares a directory.
            assert!(
                connect.get_help() == options[0].1.get_help() || command.get_name() == "init",
                "{command}"
            );
        }
    }

    #[test]
    fn each_command_with_a_result_prints_a_table_or_json() {
        for command in commands() {
            let name = command.get_name();
            let has_result = !["dev", "serve", "lock", "elect", "lock-guard"].contains(&name);
            assert_eq!(option(&command, "output").is_some(), has_result, "{name}");
            let Some(output) = option(&command, "output") else { continue };

            let formats = output.get_possible_values();
            assert_eq!(Vec::from_iter(formats.iter().map(|format| format.get_name())), ["table", "json"]);
            assert_eq!(output.get_short(), Some('o'), "{name}");
            assert_eq!(output.get_default_values(), [if name == "export" { "json" } else { "table" }]);
        }
    }

    #[test]
    fn each_path_refuses_a_tilde_and_each_duration_a_capital_m() {
        let mut refused = 0;
        for argument in commands().iter().flat_map(clap::Command::get_arguments) {
            let (value, cause) = match argument.get_value_names().map(|names| names[0].as_str()) {
                Some("DIR" | "FILE") => ("~/a", "only a shell"),
                Some("DIR,...") => (" ~/a", "only a shell"),
                Some("DURATION") => ("1M", "months"),
                _ => continue,
            };

            let alone = clap::Arg::new("value").value_parser(argument.get_value_parser().clone());
            let parsed = clap::Command::new("quorate").arg(alone).try_get_matches_from(["quorate", value]);
            let error = parsed.expect_err(argument.get_id().as_str()).to_string();
            assert!(error.contains(cause), "{}: {error}", argument.get_id());
            refused += 1;
        }
        assert!(refused >= 50, "{refused}");
    }

    #[test]
    fn options_may_precede_a_subcommand() {
        for line in ["locks -o json break a", "locks --connect a:1 break a", "certificates --dir a issue"] {
            let parsed = Arguments::try_parse_from(["quorate"].into_iter().chain(line.split(' ')));
            assert!(parsed.is_ok(), "{line}: {parsed:?}");
        }
    }
}
