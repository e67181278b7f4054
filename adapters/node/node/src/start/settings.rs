//! The settings that all nodes have, and their checks.

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate::{Position, SnapshotId};

use super::directory::is_left_by_empty_node;
use crate::error::Error;
use crate::event_loop::system::Listen;
use crate::event_loop::transport::RawTransport;
use crate::input::{check_address, check_path, is_socket_spelling, trimmed};
use crate::network::exposure::{self, Bind};
#[cfg(feature = "tls")]
use crate::network::tls::{Certificates, Purpose, Tls};
use crate::storage::{Contents, Storage};

pub(crate) const SHARDS_NEED_TCP: &str =
    "a host of shards needs a TCP port for each shard: remove `transport`";

/// [`Builder`](super::Builder) describes the fields.
pub(crate) struct Settings {
    /// The name of the built-in service, such as `Registers`. `None` for a replica of the user's own state.
    pub(crate) engine: Option<&'static str>,
    pub(crate) name: String,
    pub(crate) address: String,
    pub(crate) directory: PathBuf,
    /// The directory as the program has named it.
    given_directory: PathBuf,
    /// The addresses from `Builder::cluster`, sorted.
    pub(crate) nodes: Vec<String>,
    pub(crate) listen: Option<String>,
    pub(crate) listener: Option<TcpListener>,
    pub(crate) transport: Option<RawTransport>,
    pub(crate) storage: Option<Box<dyn Storage>>,
    /// What a restore has written to `storage`.
    pub(crate) restored: Option<Contents>,
    pub(crate) timeout: Duration,
    pub(crate) is_insecure: bool,
    /// The addresses are derived from those of a host, which has checked them.
    pub(crate) has_host: bool,
    #[cfg(feature = "tls")]
    pub(crate) certificates: Option<Certificates>,
}

impl Settings {
    pub(super) fn new(engine: Option<&'static str>, address: String, directory: &Path) -> Self {
        Self {
            engine,
            name: "default".into(),
            address: trimmed(address),
            directory: quorate_disk::absolute(directory),
            given_directory: directory.into(),
            nodes: Vec::new(),
            listen: None,
            listener: None,
            transport: None,
            storage: None,
            restored: None,
            timeout: Duration::from_secs(5),
            is_insecure: false,
            has_host: false,
            #[cfg(feature = "tls")]
            certificates: None,
        }
    }

    pub(super) fn set_nodes(&mut self, nodes: Vec<String>) {
        self.nodes = nodes.into_iter().map(trimmed).collect();
        self.nodes.sort();
    }

    /// Checks the form of the addresses and of the directory.
    pub(crate) fn check_form(&self) -> Result<(), Error> {
        // IDs are derived from addresses, so stored data may depend on a spelling that is ambiguous.
        let has_data = || {
            let mut entries = self.directory.read_dir().into_iter().flatten().flatten();
            self.has_host || entries.any(|entry| !is_left_by_empty_node(&entry.file_name()))
        };
        let addresses = self.nodes.iter().chain([&self.address]).chain(&self.listen);
        for address in addresses.filter(|address| !(is_socket_spelling(address) && has_data())) {
            check_address(address)?;
        }
        check_path(&self.given_directory)
    }

    /// The full name of the application, as directories and backups store it.
    pub(crate) fn application(&self) -> String {
        match self.engine {
            Some(engine) => format!("{engine}: {}", self.name),
            None => self.name.clone(),
        }
    }

    /// The address that the node binds, unless it has a listener.
    pub(crate) fn listen_address(&self) -> &str {
        self.listen.as_ref().unwrap_or(&self.address)
    }

    pub(crate) fn take_listen(&mut self) -> Listen {
        match self.listener.take() {
            Some(listener) => Listen::Socket(listener),
            None => Listen::Address(self.listen_address().into()),
        }
    }

    /// Returns true if the node may listen beyond loopback.
    pub(crate) const fn may_be_public(&self) -> bool {
        self.has_tls() || self.is_insecure
    }

    const fn has_tls(&self) -> bool {
        cfg_select! {
            feature = "tls" => self.certificates.is_some(),
            _ => false,
        }
    }

    /// Refuses a node that other hosts could reach without TLS, unless it is `insecure`. The address that the
    /// peers use counts too, because a proxy may pass it on to loopback. This may block to look up a name.
    pub(crate) fn check_exposure(&self, bind: Bind) -> Result<(), Error> {
        if let Some(transport) = &self.transport {
            return self.check_transport(transport);
        }
        if self.may_be_public() {
            return Ok(());
        }

        let listen =
            self.listener.as_ref().map_or_else(|| self.listen_address().into(), exposure::address_of);
        match exposure::exposed([listen, self.address.clone()], bind) {
            Some(address) => Err(Error::setup(format!(
                "{address} is not a loopback address, and without TLS any program that connects could join \
                 and read all data: add `.tls(..)`, or `.insecure()` on a network that you trust"
            ))),
            None => Ok(()),
        }
    }

    /// The address of a node tells nothing about who can connect through its transport.
    fn check_transport(&self, transport: &RawTransport) -> Result<(), Error> {
        let message = if self.has_host {
            SHARDS_NEED_TCP
        } else if self.listen.is_some() || self.listener.is_some() {
            "a node with a `transport` has no port of its own: remove `listen` and `listener`"
        } else if transport.incoming.is_none() {
            "a node has to accept connections: use `Transport::new` in place of `Transport::outgoing`"
        } else if !self.has_tls() && !transport.authenticates_peers {
            "without TLS, any program that connects through the transport could join and read all data: add \
             `.tls(..)` to the node, or `.authenticates_peers()` to a transport that admits only programs \
             that you trust"
        } else {
            return Ok(());
        };
        Err(Error::setup(message))
    }

    /// Reads the certificates, and checks that they fit the address of the node.
    #[cfg(feature = "tls")]
    pub(crate) fn open_tls(&self, purpose: Purpose) -> Result<Option<std::sync::Arc<Tls>>, Error> {
        let Some(certificates) = &self.certificates else { return Ok(None) };
        certificates.open(purpose, Some(&self.address)).map(Some)
    }
}

/// Rejects a wildcard address, on which a node can listen but which no peer can dial.
pub(crate) fn check_reachable(address: &str) -> Result<(), Error> {
    if address.starts_with("0.0.0.0:") || address.starts_with("[::]:") {
        let message = format!("no node can reach {address}: name this host, and pass {address} to `listen`");
        return Err(Error::setup(message));
    }
    Ok(())
}

/// The number that names an application in a handshake.
pub(crate) fn application_id(name: &str) -> u64 {
    SnapshotId::of(Position::ORIGIN, name.as_bytes()).digest
}
