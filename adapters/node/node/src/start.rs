//! The one way to start a node.
//!
//! The function `at` of a node's type creates a [`Builder`]. Its methods change the settings, and
//! [`start`](Builder::start) returns the running node. The runtime decides through [`Start`] whether that
//! call blocks or returns a future.

pub(crate) mod directory;
mod settings;
pub(crate) mod shard_names;

use std::fmt;
use std::net::TcpListener;
use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::BoxFuture;

use crate::error::Error;
use crate::event_loop::transport::RawTransport;
use crate::event_loop::{Runtime, Start};
use crate::storage::Storage;
pub(crate) use settings::{SHARDS_NEED_TCP, Settings, application_id, check_reachable};

/// The settings of a node of the type `N`, such as a [`Replica`](crate::replica::Replica). Create the builder
/// with the function `at` of that type, then call [`start`](Self::start).
///
/// # Replicas
///
/// If the directory has data, the node resumes from these data. A node with an **empty** directory joins
/// the cluster that answers at the addresses in [`cluster`](Self::cluster), and replaces the member at its
/// own address if there is one. So the same settings work for the first start, for a restart, and after the
/// loss of the disk.
///
/// No start creates a cluster, unless the node is [`alone`](Self::alone). Bootstrap a new cluster once, on
/// one node: by `quorate init`, or by [`init`](Self::init). It serves when a majority of its
/// [seed nodes](Self::cluster) has joined.
///
/// [`Transactions`](crate::transactions::Transactions) and [`Sagas`](crate::services::sagas::Sagas) run on
/// replicas, and have the same settings.
///
/// # Other services
///
/// The other [services](crate::services) have fixed members. They have only the settings that are common to
/// all kinds of nodes.
#[must_use = "a builder does nothing until it is started"]
pub struct Builder<N: NodeKind> {
    pub(crate) settings: Settings,
    /// The settings that only this kind of node has.
    pub(crate) own: N::Settings,
}

/// A type of node that a [`Builder`] starts. Only this crate implements it.
pub trait NodeKind: Sized + Send + 'static {
    /// The runtime on which the node runs.
    type Runtime: Runtime;
    /// The settings that only this type of node has. The methods of its [`Builder`] set them.
    type Settings: Send;

    #[doc(hidden)]
    fn launch(builder: Builder<Self>) -> BoxFuture<'static, Result<Self, Error>>;
}

/// The settings of all nodes.
impl<N: NodeKind> Builder<N> {
    /// Sets the *seed nodes*: the addresses at which this node looks for its cluster, each once and in any
    /// order.
    ///
    /// - A replica needs the voters of a new cluster, and later at least one running member. A cluster has
    ///   up to 15 nodes.
    /// - A fleet needs one running member. The first member of a fleet needs no seed node.
    /// - Any other service needs all its nodes, including this node. A service has up to 16 nodes.
    pub fn cluster(mut self, addresses: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.settings.set_nodes(addresses.into_iter().map(Into::into).collect());
        self
    }

    /// Names the application or the fleet. A node refuses directories, backups and peers with another name.
    ///
    /// For a replica, the default name is the name of the state's type, without its module. If you rename
    /// that type, set the previous name here.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.settings.name = name.into();
        self
    }

    /// Listens on another address than the one that the other nodes use, such as `0.0.0.0:7501`. Each of
    /// the two needs `tls` or [`insecure`](Self::insecure), unless it is on loopback.
    pub fn listen(mut self, address: impl Into<String>) -> Self {
        self.settings.listen = Some(crate::input::trimmed(address));
        self
    }

    /// Listens on a bound socket, for example one on a free port.
    pub fn listener(mut self, listener: TcpListener) -> Self {
        self.settings.listener = Some(listener);
        self
    }

    /// Makes all connections with a `quorate_tokio::Transport` instead of TCP. The node then binds no port
    /// for its peers and clients, and looks up no name. It needs `tls`, unless the transport states that it
    /// authenticates peers. A host of shards refuses a transport.
    pub fn transport(mut self, transport: impl Into<RawTransport>) -> Self {
        self.settings.transport = Some(transport.into());
        self
    }

    /// Encrypts the connections, and accepts only nodes with a certificate of this cluster. The module
    /// [`tls`](crate::tls) describes the files in `directory`, and can create them. The node reloads changed
    /// files without a restart.
    #[cfg(feature = "tls")]
    pub fn tls(mut self, directory: impl Into<PathBuf>) -> Self {
        self.settings.certificates = Some(crate::network::tls::Certificates::Directory(directory.into()));
        self
    }

    /// Allows an address beyond loopback without TLS, for a network that you trust. Any program that can
    /// connect can then join the cluster, and read and change all data. With `tls`, this has no effect.
    pub const fn insecure(mut self) -> Self {
        self.settings.is_insecure = true;
        self
    }

    /// Sets the request timeout, which is 5 s by default. A request waits up to this long to be accepted, for
    /// example while there is no leader. It then waits up to this long again for its answer.
    ///
    /// If the application blocks its replica for longer than this timeout, the node considers the application
    /// stalled. The node then transfers its leadership to another node, and reports a problem.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.settings.timeout = timeout;
        self
    }

    /// Stores the log in `storage` instead of in files in the data directory. A replica still uses the
    /// directory, for the name of the application and for a state on disk. Other services then do not use the
    /// directory at all. Call this before `init` or `restore`, which write to the storage.
    pub fn storage(mut self, storage: impl Storage) -> Self {
        self.settings.storage = Some(Box::new(storage));
        self.settings.restored = None;
        self
    }

    /// Starts the node. On tokio this returns a future, and on threads it blocks.
    ///
    /// This call does not wait for the other nodes: use [`ready`](crate::replica::ReplicaHandle::ready) for
    /// that. If the future is dropped, the node does not start. The port and the directory then stay in use
    /// until the log has been read.
    ///
    /// # Errors
    /// - The port or the directory is in use.
    /// - The node has an address beyond loopback, and neither `tls` nor [`insecure`](Self::insecure).
    /// - The node has a [`transport`](Self::transport) that does not authenticate peers, and no `tls`.
    /// - The directory belongs to another application, to another node or to a later release.
    /// - The node would overwrite a file of another program.
    /// - A certificate or a setting is not valid.
    pub fn start(self) -> <N::Runtime as Start<N>>::Output
    where
        N::Runtime: Start<N>,
    {
        <N::Runtime as Start<N>>::start(N::launch(self))
    }

    pub(crate) fn new(
        engine: Option<&'static str>,
        address: impl Into<String>,
        directory: impl Into<PathBuf>,
        own: N::Settings,
    ) -> Self {
        Self { settings: Settings::new(engine, address.into(), &directory.into()), own }
    }
}

impl<N: NodeKind> fmt::Debug for Builder<N> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Settings { address, directory, .. } = &self.settings;
        write!(f, "Builder({} at {address} in {})", self.settings.application(), directory.display())
    }
}
