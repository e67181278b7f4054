//! Arguments of `quorate certificates`.

use super::{Output, path};
use clap::{Args, Subcommand};
use quorate_tokio::tls::check_host;
use std::path::PathBuf;

#[derive(Debug, Args)]
pub(crate) struct CertificatesArgs {
    #[command(subcommand)]
    pub(crate) command: Option<CertificatesCommand>,
    /// Directory of the authority, or one that was copied to a node.
    #[arg(long, global = true, default_value = "certificates", value_parser = path(), value_name = "DIR")]
    pub(crate) dir: PathBuf,
    #[command(flatten)]
    pub(crate) output: Output,
}

#[derive(Debug, Subcommand)]
pub(crate) enum CertificatesCommand {
    /// Issue certificates for nodes, users and operators. Without names, renew all existing certificates.
    ///
    /// The first call also creates the certificate authority.
    Issue {
        /// Host names and IP addresses of a node, as in its --peer-address and as clients use them. Give one
        /// argument for each node.
        #[arg(value_parser = hosts, value_name = "HOST[,HOST...]")]
        nodes: Vec<String>,
        /// Users who log in with a certificate.
        #[arg(long, value_parser = name, value_name = "NAME,...", value_delimiter = ',')]
        user: Vec<String>,
        /// Operators, who may administer the cluster and read all its data.
        #[arg(long, value_parser = name, value_name = "NAME,...", value_delimiter = ',')]
        operator: Vec<String>,
        /// Days until the certificates expire.
        #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=3_650))]
        days: u32,
        /// Name of the cluster, used when the authority is created. Nodes of clusters with other names are
        /// rejected.
        #[arg(long, default_value = "quorate", value_parser = name)]
        cluster: String,
    },
    /// Start to replace the authority: create a new one that signs from now on.
    ///
    /// Each ca.crt then contains both authorities. Copy it to its node or client. Then `issue` new
    /// certificates and copy them. Finally run `remove-old-ca`, and copy each ca.crt again.
    AddCa,
    /// Finish replacing the authority: stop accepting certificates of the old one.
    RemoveOldCa,
}

/// Checks the hosts of a node, and removes the spaces around its commas.
fn hosts(list: &str) -> Result<String, String> {
    let hosts = Vec::from_iter(list.split(',').map(str::trim));
    for host in &hosts {
        check_host(host).map_err(|error| format!("{error}; write the hosts of a node as HOST,HOST"))?;
    }
    Ok(hosts.join(","))
}

/// Parses a name that needs no escaping in a URI or in a path.
pub(crate) fn name(text: &str) -> Result<String, String> {
    let text = text.trim();
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if !text.is_empty() && !text.starts_with('.') && text.bytes().all(is_plain) {
        return Ok(text.to_owned());
    }
    Err(format!("'{text}' is not a name of letters, digits, '-', '_' and '.'"))
}
