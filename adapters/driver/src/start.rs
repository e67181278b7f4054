//! The one way to start a node.
//!
//! The function `at` of a node's type creates a [`Builder`]. Its methods change the settings, and
//! [`start`](Builder::start) returns the running node. The runtime decides through [`Start`] whether that
//! call blocks or returns a future.

pub(crate) mod directory;
pub(crate) mod error;
mod settings;

use std::fmt;
use std::net::TcpListener;
use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::BoxFuture;

use crate::driver::Runtime;
use crate::storage::Storage;
use error::Error;
pub(crate) use settings::{Settings, application_id, check_address, check_reachable};

/// The settings of a node of the type `N`, such as a [`Replica`](crate::replica::Replica). Create the builder
/// with the function `at` of that type, then call [`start`](Self::start).
///
/// # Replicas
///
/// If the directory has data, the node resumes from it. What an **empty** node does depends on
/// [`cluster`](Self::cluster):
///
/// | the list | the node |
/// |---|---|
/// | has three or more addresses, and its own | bootstraps a cluster once all of them have met empty |
/// | lacks its own address | joins the cluster of these nodes |
/// | is not given | has to be [`alone`](Self::alone), or needs [`init`](Self::init) once |
///
/// In any case, the node replaces the member that its cluster has at its address. So the same settings start
/// a node for the first time, after a restart, and after the loss of its disk, and never make a second
/// cluster.
///
/// [`Transactions`](crate::transactions::Transactions) and [`Sagas`](crate::services::sagas::Sagas) run on
/// replicas, and have the same settings.
///
/// # Other services
///
/// The other [services](crate::services) have fixed members, and only the settings that all nodes have.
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
    #[doc(hidden)]
    type Settings: Send;

    #[doc(hidden)]
    fn launch(builder: Builder<Self>) -> BoxFuture<'static, Result<Self, Error>>;
}

/// How a runtime hands a new node or client of the type `N` to its program.
///
/// A runtime with futures may return the future as it is. A runtime whose calls block waits for the future,
/// and wraps the node in a type with blocking methods.
pub trait Start<N, E = Error> {
    /// The result of `start` or `connect`.
    type Output;

    /// Takes the future that starts the node.
    fn start(launch: BoxFuture<'static, Result<N, E>>) -> Self::Output;
}

/// The settings of all nodes.
impl<N: NodeKind> Builder<N> {
    /// Lists nodes of the cluster, each once and in any order.
    ///
    /// - A replica needs the first nodes of its cluster, or any running ones. A cluster has up to 15.
    /// - A fleet needs one running member. Its first member needs none.
    /// - Any other service needs all its nodes, with this one. It has up to 16.
    pub fn cluster(mut self, addresses: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.settings.set_nodes(addresses.into_iter().map(Into::into).collect());
        self
    }

    /// Names the application or the fleet. A node refuses directories, backups and peers with another name.
    ///
    /// The default of a replica is the name of the state's type without its module, so set the old name when
    /// you rename that type.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.settings.name = name.into();
        self
    }

    /// Listens on another address than the one that the other nodes use, such as `0.0.0.0:7501`.
    pub fn listen(mut self, address: impl Into<String>) -> Self {
        self.settings.listen = Some(address.into());
        self
    }

    /// Listens on a bound socket, for example one on a free port.
    pub fn listener(mut self, listener: TcpListener) -> Self {
        self.settings.listener = Some(listener);
        self
    }

    /// Encrypts the connections, and accepts only nodes with a certificate of this cluster. **Without it,
    /// anyone who can connect can take part.** [`tls`](crate::tls) describes the files in the directory, and
    /// makes them. The node uses new files without a restart.
    #[cfg(feature = "tls")]
    pub fn tls(mut self, directory: impl Into<PathBuf>) -> Self {
        self.settings.certificates = Some(directory.into());
        self
    }

    /// The time for which a request waits for a leader or for its turn, and then again for its answer. The
    /// default is 5 s.
    ///
    /// An application that keeps its replica waiting for as long counts as stalled: the node hands the
    /// leadership over, and reports a problem.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.settings.timeout = timeout;
        self
    }

    /// Keeps the log in another storage than files in the directory. Only a replica still uses the directory
    /// then, for its name and its state.
    pub fn storage(mut self, storage: impl Storage) -> Self {
        self.settings.storage = Some(Box::new(storage));
        self
    }

    /// Starts the node. On tokio this returns a future, and on threads it blocks.
    ///
    /// It does not wait for the other nodes: [`ready`](crate::replica::ReplicaHandle::ready) does. If the
    /// future is dropped, no node runs, but the port and the directory stay in use until the log is read.
    ///
    /// # Errors
    /// - The port or the directory is in use.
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
        Self { settings: Settings::new(engine, address.into(), directory.into()), own }
    }
}

impl<N: NodeKind> fmt::Debug for Builder<N> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Settings { address, directory, .. } = &self.settings;
        write!(f, "Builder({} at {address} in {})", self.settings.application(), directory.display())
    }
}
