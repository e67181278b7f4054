//! Arguments of `quorate certificates`.

use super::Output;
use clap::{Args, Subcommand};
use std::path::PathBuf;

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct CertificatesArgs {
    #[command(subcommand)]
    pub(crate) command: Option<CertificatesCommand>,
    #[command(flatten)]
    pub(crate) directory: Directory,
    /// Output format [default: table].
    #[arg(short, long, value_name = "FORMAT")]
    pub(crate) output: Option<Output>,
}

#[derive(Debug, Args)]
pub(crate) struct Directory {
    /// Directory of the authority, or one that was copied to a node.
    #[arg(long, default_value = "certificates", value_name = "DIR")]
    pub(crate) dir: PathBuf,
}

#[derive(Debug, Subcommand)]
pub(crate) enum CertificatesCommand {
    /// Make certificates for nodes and users, or new ones for all that have one.
    ///
    /// The first call makes the authority that signs them.
    Issue {
        /// Host names and IP addresses of a node, as in its --peer-address and as clients use them; one
        /// argument a node.
        #[arg(value_name = "HOST[,HOST...]")]
        nodes: Vec<String>,
        /// Users who log in with a certificate.
        #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
        user: Vec<String>,
        /// Days until the certificates end.
        #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=3_650))]
        days: u32,
        /// Name of the cluster, when the authority is made. Nodes of clusters with other names are rejected.
        #[arg(long, default_value = "quorate", value_parser = name)]
        cluster: String,
        #[command(flatten)]
        directory: Directory,
    },
    /// Begin to replace the authority: make a new one that signs from now on.
    ///
    /// Copy each ca.crt, which has both, to its node or client. Then `issue` new certificates and copy these.
    /// Then `remove-old-ca`, and copy each ca.crt again.
    AddCa {
        #[command(flatten)]
        directory: Directory,
    },
    /// End the replacement of an authority: certificates of the old one are not accepted any more.
    RemoveOldCa {
        #[command(flatten)]
        directory: Directory,
    },
}

/// A name that needs no escapes in a URI and in a path.
pub(crate) fn name(text: &str) -> Result<String, String> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if !text.is_empty() && !text.starts_with('.') && text.bytes().all(is_plain) {
        return Ok(text.to_owned());
    }
    Err(format!("'{text}' is not a name of letters, digits, '-', '_' and '.'"))
}
