//! Arguments of the commands that copy data out of a cluster, and into one.

use super::{NodeArgs, Nodes, Output, path};
use clap::builder::TypedValueParser;
use clap::{Args, Subcommand};
use std::path::PathBuf;

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
// `backup inspect` contacts no node.
#[command(mut_arg("connect", |connect| connect.global(false)), mut_arg("tls", |tls| tls.global(false)))]
pub(crate) struct BackupArgs {
    #[command(subcommand)]
    pub(crate) command: Option<BackupCommand>,
    /// File to write. It appears only when the backup is complete, and replaces only an earlier backup.
    #[arg(required = true, value_parser = path().try_map(refuse_standard_output), value_name = "FILE")]
    pub(crate) file: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) nodes: Nodes,
    #[command(flatten)]
    pub(crate) encryption: Encryption,
    #[command(flatten)]
    pub(crate) output: Output,
}

fn refuse_standard_output(path: PathBuf) -> Result<PathBuf, &'static str> {
    if path.as_os_str() == "-" {
        return Err("a backup cannot go to standard output; name a file, and copy it afterwards");
    }
    Ok(path)
}

#[derive(Debug, Subcommand)]
pub(crate) enum BackupCommand {
    /// Verify a backup, and show its contents.
    Inspect {
        /// File to read.
        #[arg(value_parser = path(), value_name = "FILE")]
        file: PathBuf,
        #[command(flatten)]
        encryption: Encryption,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Encryption {
    /// File with the key of an encrypted backup: 64 hexadecimal digits, such as `openssl rand -hex 32`
    /// prints.
    #[arg(long, value_parser = path(), value_name = "FILE")]
    pub(crate) key: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    /// Backup to read.
    #[arg(value_parser = path(), value_name = "FILE")]
    pub(crate) file: PathBuf,
    #[command(flatten)]
    pub(crate) encryption: Encryption,
    #[command(flatten)]
    pub(crate) node: NodeArgs,
    #[command(flatten)]
    pub(crate) output: Output,
}

#[derive(Debug, Args)]
#[command(mut_arg("output", |output| output.default_value("json")))]
pub(crate) struct ExportArgs {
    #[command(flatten)]
    pub(crate) nodes: Nodes,
    #[command(flatten)]
    pub(crate) output: Output,
}

#[derive(Debug, Args)]
pub(crate) struct ImportArgs {
    /// File to read [default: standard input].
    #[arg(value_parser = path(), value_name = "FILE")]
    pub(crate) file: Option<PathBuf>,
    /// Also replace the keys that exist, including those that Redis clients hold as locks.
    #[arg(long)]
    pub(crate) replace: bool,
    #[command(flatten)]
    pub(crate) nodes: Nodes,
    #[command(flatten)]
    pub(crate) output: Output,
}

#[derive(Debug, Args)]
pub(crate) struct InspectArgs {
    /// Data directory of a stopped node.
    #[arg(value_parser = path(), value_name = "DIR")]
    pub(crate) directory: PathBuf,
    /// Number of log entries to list.
    #[arg(long, default_value_t = 10, value_name = "N")]
    pub(crate) entries: u64,
    /// List the entries from this one on [default: the last ones].
    #[arg(long, value_name = "INDEX")]
    pub(crate) first: Option<u64>,
    /// Show all bytes of the command at this index, which the panic of a replica names.
    #[arg(long, value_name = "INDEX", conflicts_with_all = ["entries", "first"])]
    pub(crate) command: Option<u64>,
    #[command(flatten)]
    pub(crate) output: Output,
}
