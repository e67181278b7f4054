//! What `quorate serve` checks before it changes anything. `quorate config check` stops after these checks.

use crate::cli::arguments::ServeArgs;
use crate::cli::error::BoxError;
use crate::cli::node::config::serve_command;
use crate::cli::node::prepare::{check_contacts, check_no_foreign_file, stored_identity};
use crate::cli::node::settings::NodeSettings;
use crate::cli::node::{environment, open_files};
use crate::cli::security;
use quorate_frontend::MAX_MEMBERS;
use quorate_node::problem::{Kind, Problems, incident};
use quorate_node::system::{self, Port};
use quorate_tokio::tls::Tls;
use rustix::fs::Access;
use std::fmt::Display;
use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::sync::Arc;
use tokio::net::{TcpSocket, lookup_host};

/// The configuration of a node that can start.
pub(super) struct Checked {
    pub(super) settings: NodeSettings,
    /// The stored options that no longer apply.
    pub(super) dropped: Vec<&'static str>,
    pub(super) tls: Option<Arc<Tls>>,
    pub(super) peers: ListenAddress,
    pub(super) clients: ListenAddress,
    pub(super) http: Option<ListenAddress>,
    pub(super) max_connections: usize,
}

impl Checked {
    pub(super) async fn new(arguments: &ServeArgs) -> Result<Self, BoxError> {
        for name in environment::unknown(&serve_command(), std::env::vars_os())? {
            incident!(
                Problems::of_process(),
                Kind::UnknownVariable,
                "the variable {name} is ignored, because it is no option"
            );
        }

        check_writable(&arguments.data)?;
        check_no_foreign_file(&arguments.data)?;
        let is_member = stored_identity(&arguments.data)?.is_some();
        let (settings, dropped) = NodeSettings::of(arguments, is_member)?;
        if !is_member && let Some(join) = &settings.join {
            check_contacts(join, &settings.peer_address)?;
        }

        let NodeSettings { security, insecure, peer_address, .. } = &settings;
        let has_password = security.password()?.is_some();
        let tls = security.certificates(peer_address)?;

        let refusal = if *insecure { None } else { security::refusal(security.tls.as_deref(), has_password) };
        let peers = match &settings.peer_listen {
            Some(address) => ListenAddress::new(address, "--peer-listen", refusal).await?,
            None => {
                ListenAddress::new(peer_address, "peer address (--cluster or --peer-address)", refusal)
                    .await?
            }
        };
        let clients = ListenAddress::new(&settings.listen, "--listen", refusal).await?;
        clients.check_apart_from(&peers)?;
        let mut http = None;
        if let Some(address) = &settings.http {
            // The pages reveal no secrets, so any address is allowed. But only a public node widens the port.
            let pages = ListenAddress { refusal, ..ListenAddress::new(address, "--http", None).await? };
            pages.check_apart_from(&peers)?;
            pages.check_apart_from(&clients)?;
            http = Some(pages);
        }

        let local_nodes = 1;
        let max_connections =
            open_files::connections(arguments.connections, local_nodes, MAX_MEMBERS, http.is_some())?;
        Ok(Self { settings, dropped, tls, peers, clients, http, max_connections })
    }
}

/// Refuses a data directory that this process can neither write nor create.
fn check_writable(data: &Path) -> Result<(), String> {
    let existing = data.ancestors().find(|path| path.exists()).unwrap_or(Path::new("."));
    let access = if existing.is_dir() {
        rustix::fs::access(existing, Access::WRITE_OK).map_err(io::Error::from)
    } else {
        Err(ErrorKind::NotADirectory.into())
    };
    access.map_err(|error| {
        format!("cannot write to {}: {error}; correct that, or choose another --data", existing.display())
    })
}

/// An address of this host on which the node may listen.
#[derive(Debug)]
pub(super) struct ListenAddress {
    name: String,
    /// The setting that has the address.
    option: &'static str,
    resolved: Vec<SocketAddr>,
    refusal: Option<&'static str>,
}

impl ListenAddress {
    /// `refusal` is the reason, if any, why the node must not be reachable from other hosts. Only a loopback
    /// address is then allowed.
    async fn new(name: &str, option: &'static str, refusal: Option<&'static str>) -> Result<Self, String> {
        let cannot_listen = |error| cannot_listen(name, option, &error);
        let resolved: Vec<_> = lookup_host(name).await.map_err(cannot_listen)?.collect();
        if let Some(refusal) = refusal
            && resolved.iter().any(|address| !address.ip().is_loopback())
        {
            return Err(format!(
                "cannot listen on {name}: others can reach this node there, and {refusal}; \
                 --insecure gives everyone who can connect full access"
            ));
        }

        // A listener takes the first address that works.
        let attempts = resolved.iter().map(|address| try_bind(*address));
        attempts.reduce(Result::or).transpose().map_err(cannot_listen)?;
        Ok(Self { name: name.to_owned(), option, resolved, refusal })
    }

    fn check_apart_from(&self, other: &Self) -> Result<(), String> {
        let (Some(own), Some(others)) = (self.resolved.first(), other.resolved.first()) else {
            return Ok(());
        };
        let covers = |wide: &SocketAddr, narrow: &SocketAddr| {
            wide.ip() == narrow.ip() || (wide.ip().is_unspecified() && wide.is_ipv4() == narrow.is_ipv4())
        };
        if own.port() == others.port() && (covers(own, others) || covers(others, own)) {
            let Self { name, option, .. } = self;
            return Err(format!(
                "cannot listen on {name}: {} has the same port; choose another {option}",
                other.option
            ));
        }
        Ok(())
    }

    /// Opens the port for `purpose`. `setting` is the option that makes the node listen elsewhere.
    pub(super) fn bind(&self, purpose: &'static str, setting: &'static str) -> Result<TcpListener, String> {
        let port = Port { purpose, setting, refusal: self.refusal };
        let listener = system::bind(&*self.resolved).and_then(|listener| port.open(&self.name, listener));
        listener.map_err(|error| cannot_listen(&self.name, self.option, &error))
    }
}

/// Binds a socket without listening, which disturbs no other process. A port in use is no error, because the
/// node may still run with its previous configuration.
fn try_bind(address: SocketAddr) -> io::Result<()> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    match socket.bind(address) {
        Err(error) if error.kind() == ErrorKind::AddrInUse => Ok(()),
        bound => bound,
    }
}

pub(super) fn cannot_listen(address: impl Display, option: &str, error: &io::Error) -> String {
    let remedy = match error.kind() {
        ErrorKind::AddrInUse => "stop the process that has this port, or choose another",
        ErrorKind::PermissionDenied => "use a port from 1024 as",
        _ => "name an address of this host as",
    };
    format!("cannot listen on {address}: {error}; {remedy} {option}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn node_beyond_loopback_needs_certificates_and_a_password() {
        let check = async |address, refusal| ListenAddress::new(address, "--listen", refusal).await;
        let tls = Some(Path::new("tls"));
        for (tls, has_password, missing) in [(None, true, "--tls"), (tls, false, "--password-file")] {
            let refusal = security::refusal(tls, has_password);
            assert!(check("127.0.0.1:0", refusal).await.is_ok());
            let error = check("0.0.0.0:0", refusal).await.expect_err("not loopback");
            assert!(error.contains(missing) && error.contains("--insecure"), "{error}");
        }
        assert!(check("0.0.0.0:0", security::refusal(tls, true)).await.is_ok());
    }
}
