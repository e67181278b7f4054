//! A node: a machine with its storage and its connections.

use std::fmt;
#[cfg(unix)]
use std::path::PathBuf;
use std::sync::Arc;

use quorate::cluster::{Config, Configure, Settings, Status};
use quorate::{ClusterId, NodeId};
use quorate_driver::storage_thread::{self, MAX_COMPLETIONS};
use quorate_driver::{
    Companion, Control, Engine, Host, Limits, OpenStorage, Setup, StartError, StopReason, Storage,
};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{AbortHandle, JoinError, JoinHandle};

use crate::handle::{Driven, Handle, HandleInner};
use crate::runner::{self, Clock, Inbox, InboxReceivers};
use crate::transport::dial::Dialers;
use crate::transport::security::{OptionalSecurity, Security};
use crate::transport::{Network, accept};

/// Capacity for requests to the driver and to the cluster.
const MAX_CONTROL_REQUESTS: usize = 16;

/// A running node. Dropping it stops the node at once, as in a crash. Use [`shutdown`](Self::shutdown) to
/// stop it gracefully.
///
/// ```
/// use quorate_kv::keyspace::{OperationReply, Keyspace, Query};
/// use quorate::replicated::{Outcome, Request, Settings};
/// use quorate::{ClusterId, NodeId, Replicated, space::Heap};
/// use quorate_tokio::{MemoryDisk, Node, StopReason};
///
/// type Store = Replicated<Keyspace, Heap<1, 64>>;
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let id = NodeId::new(1);
/// let node = Node::<Store>::builder(ClusterId::new(1), id, Settings::new(id, &[id]))
///     .start(MemoryDisk::default().open()) // or `.start_in("data", Default::default())`
///     .await?;
///
/// let query = Request::Query(Query::Get { key: "nothing".into() });
/// let outcome = node.handle().request(query).await?;
/// assert!(matches!(outcome, Outcome::Queried(OperationReply::Value(None))));
/// assert!(matches!(node.shutdown().await, StopReason::Shutdown));
/// # Ok(())
/// # }
/// ```
#[must_use = "dropping a node stops it as in a crash"]
pub struct Node<M: Driven> {
    handle: Handle<M>,
    machine: AbortHandle,
}

impl<M: Driven> Node<M> {
    /// Configures a node of a cluster whose members are fixed. `settings` are those of the machine.
    pub fn builder(cluster: ClusterId, id: NodeId, settings: M::Settings) -> Builder<M> {
        Builder::new(Settings::fixed(cluster, id, [].into(), settings))
    }

    /// Configures a node of a cluster that manages its members: it bootstraps or joins as `config` says, and
    /// gets a new ID and the data of the others if it loses its own. The ID and the voters in `settings` do
    /// not matter.
    ///
    /// The node starts at once, and refuses requests until it has [joined](Handle::joined).
    ///
    /// ```
    /// use quorate::cluster::{Config, Identity, Start};
    /// use quorate::{ClusterId, NodeId, Replicated, replicated::Settings, space::Heap};
    /// use quorate_tokio::{MemoryDisk, Node, Storage};
    ///
    /// type Store = Replicated<quorate_kv::keyspace::Keyspace, Heap<8, 64>>;
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let bind = || tokio::net::TcpListener::bind("127.0.0.1:0");
    /// let (first, second) = (bind().await?, bind().await?);
    /// let (id, address) = (NodeId::new(1), first.local_addr()?.to_string());
    /// let settings = Settings::new(id, &[]);
    ///
    /// // Once in the life of a cluster. Three nodes with `Start::Listed` need no such act.
    /// let mut storage = MemoryDisk::default().open();
    /// storage.init(Identity::first(ClusterId::new(0x7f3a), id, &[(id, address.clone())].into(), 1, 1))?;
    /// let config = Config::new(&address, Start::Wait);
    /// let _first = Node::<Store>::managed(config, settings.clone()).listener(first).start(storage).await?;
    ///
    /// let start = Start::Join { cluster: None, role: quorate::cluster::Role::Voter, replaces: None };
    /// let config = Config { seeds: vec![address], ..Config::new(second.local_addr()?.to_string(), start) };
    /// let second = Node::<Store>::managed(config, settings).listener(second);
    /// let second = second.start(MemoryDisk::default().open()).await?;
    /// assert_eq!(second.handle().joined().await?, (ClusterId::new(0x7f3a), NodeId::new(2)));
    /// # Ok(())
    /// # }
    /// ```
    pub fn managed(config: Config, settings: M::Settings) -> Builder<M>
    where
        M::Settings: Configure,
    {
        Builder::new(Settings::managed(config, settings))
    }

    /// Returns the handle of the node, which can be cloned.
    #[must_use]
    pub const fn handle(&self) -> &Handle<M> {
        &self.handle
    }

    /// Shuts the node down, see [`Handle::shutdown`].
    pub async fn shutdown(self) -> StopReason {
        self.handle.shutdown().await
    }

    /// Stops the node as in a crash, and waits until its storage is closed. Records are lost if their sync
    /// has not begun.
    pub async fn kill(self) -> StopReason {
        self.machine.abort();
        self.handle.stopped().await
    }
}

impl<M: Driven> Drop for Node<M> {
    fn drop(&mut self) {
        self.machine.abort();
    }
}

impl<M: Driven> fmt::Debug for Node<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Node({})", self.handle.id())
    }
}

/// Configuration of a node.
pub struct Builder<M: Driven> {
    setup: Setup<M>,
    listen: Option<Listen>,
    security: OptionalSecurity,
}

enum Listen {
    Address(String),
    Listener(TcpListener),
    Std(std::net::TcpListener),
}

impl<M: Driven> From<Setup<M>> for Builder<M> {
    fn from(setup: Setup<M>) -> Self {
        let listen = setup.default_listen_address().map(|address| Listen::Address(address.into()));
        Self { setup, listen, security: None }
    }
}

impl<M: Driven> Builder<M> {
    /// Configures a node with all settings of its cluster. [`Node::builder`] and [`Node::managed`] cover the
    /// usual ones.
    pub fn new(settings: Settings<M>) -> Self {
        Setup::new(settings).into()
    }

    /// Adds the addresses of the nodes, as `host:port`. Ignores an entry for the node itself.
    #[must_use]
    pub fn peers(mut self, addresses: impl IntoIterator<Item = (NodeId, String)>) -> Self {
        self.setup.add_peers(addresses);
        self
    }

    /// Sets the function that returns the first version of the application that knows a request. The node
    /// refuses the request until the cluster [uses that version](quorate::cluster::Operation::Upgrade).
    #[must_use]
    pub fn version_of(mut self, version_of: fn(&M::Request) -> u8) -> Self {
        self.setup.settings.version_of = version_of;
        self
    }

    /// Sets the address on which the node listens for its peers, as `host:port`. Without one, a managed node
    /// listens on the address in its `Config`, and any other receives no messages.
    #[must_use]
    pub fn listen(mut self, address: impl Into<String>) -> Self {
        self.listen = Some(Listen::Address(address.into()));
        self
    }

    /// Listens for the peers on a bound socket, for example one on a free port.
    #[must_use]
    pub fn listener(mut self, listener: TcpListener) -> Self {
        self.listen = Some(Listen::Listener(listener));
        self
    }

    pub(crate) fn std_listener(self, listener: std::net::TcpListener) -> Self {
        Self { listen: Some(Listen::Std(listener)), ..self }
    }

    /// Encrypts and authenticates the connections to and from peers. Without this, anyone who can connect can
    /// take part.
    #[must_use]
    pub fn security(mut self, security: Arc<dyn Security>) -> Self {
        self.security = Some(security);
        self
    }

    /// Replaces the default limits.
    #[must_use]
    pub fn limits(mut self, limits: Limits) -> Self {
        self.setup.limits = limits;
        self
    }

    /// Sets a callback for events other than outcomes. The machine waits for it, so it must return quickly.
    #[must_use]
    pub fn observe(mut self, observer: impl FnMut(M::Event<'_>) + Send + 'static) -> Self {
        self.setup.observer = Box::new(observer);
        self
    }

    /// Sets code that uses the machine on its thread. It gets all outcomes and events, so the handle serves
    /// only for the cluster and for inspections.
    #[must_use]
    pub fn companion(mut self, companion: impl Companion<M> + 'static) -> Self {
        self.setup.companion = Some(Box::new(companion));
        self
    }

    /// Restores the machine from storage and runs it on the current runtime.
    ///
    /// # Errors
    /// The node cannot listen on its address, or cannot be restored from storage.
    ///
    /// # Panics
    /// The current thread is not in a tokio runtime with time and network enabled.
    pub async fn start(self, storage: impl Storage) -> Result<Node<M>, StartError> {
        self.start_with(Box::new(|| Ok(Box::new(storage)))).await
    }

    /// Like [`start`](Self::start), with storage in a data directory. Creates the directory if it does not
    /// exist.
    ///
    /// # Errors
    /// As [`start`](Self::start), or the directory is in use or belongs to another node.
    ///
    /// # Panics
    /// As [`start`](Self::start).
    #[cfg(unix)]
    pub async fn start_in(
        self,
        directory: impl Into<PathBuf>,
        options: quorate_disk::Options,
    ) -> Result<Node<M>, StartError> {
        let open = self.setup.open_directory(directory.into(), options);
        self.start_with(open).await
    }

    pub(crate) async fn start_with(self, open: OpenStorage) -> Result<Node<M>, StartError> {
        let Self { setup, listen, security } = self;
        let listener = bind(listen).await?;
        let address = listener.as_ref().and_then(|listener| listener.local_addr().ok());
        let (limits, local) = (setup.limits, Arc::new(setup.local_node()));
        let (name, metrics) = (local.name(), Arc::clone(&local.metrics));

        let (completed, completions) = mpsc::channel(MAX_COMPLETIONS);
        let (restored, machine) = oneshot::channel();
        // Storage and the network each have a sender, which they drop after all their files and sockets.
        let (open_files, closed) = mpsc::channel(1);
        // Fails if the start was cancelled. Then the queue is dropped, and the storage thread ends.
        let restored = |machine| drop(restored.send(machine));
        // Fails if the node is stopping, and needs no result.
        let deliver = move |completion| drop(completed.blocking_send(completion));
        let (queue, _) = storage_thread::start(
            format!("quorate-log-{name}"),
            Arc::clone(&metrics),
            deliver,
            open,
            setup.restorer(),
            restored,
            open_files.clone(),
        )?;
        let machine = machine.await.map_err(|_| StartError::RestorePanicked)??;

        let (frame_sender, frames) = mpsc::channel(limits.incoming_batches);
        let network =
            Arc::new(Network::new(Arc::clone(&local), listener, security, frame_sender, open_files));
        let links = Arc::clone(&network.links);
        let accepting = tokio::spawn(accept::run(Arc::clone(&network)));

        let (publisher, status) = watch::channel(machine.status().clone());
        let on_status = move |status: &Status| _ = publisher.send_replace(status.clone());
        let peers = (Dialers::new(network), Arc::clone(&links));
        let (control, control_receiver) = mpsc::channel(MAX_CONTROL_REQUESTS);
        let (waking, clock) = (control.clone(), Clock::start());
        // A full channel also makes the engine take a step.
        let host = Host {
            wake: Box::new(move || _ = waking.try_send(Control::Wake)),
            now: Box::new(move || clock.now()),
        };
        let engine = Engine::new((machine, queue), setup, local, peers, host, on_status);
        let (requests, request_receiver) = mpsc::channel(limits.queued_requests);
        let receivers =
            InboxReceivers { completions, frames, control: control_receiver, requests: request_receiver };
        let machine = tokio::spawn(runner::run(engine, Inbox::new(clock, receivers)));

        let (abort, (stopping, stopped)) = (machine.abort_handle(), watch::channel(None));
        tokio::spawn(supervise(name, machine, accepting, closed, stopping));
        let inner = Arc::new(HandleInner { address, links, status, metrics, stopped });
        Ok(Node { handle: Handle { requests, control, inner }, machine: abort })
    }
}

impl<M: Driven> fmt::Debug for Builder<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Builder({:?})", self.setup)
    }
}

async fn bind(listen: Option<Listen>) -> Result<Option<TcpListener>, StartError> {
    let (bound, address) = match listen {
        None => return Ok(None),
        Some(Listen::Listener(listener)) => return Ok(Some(listener)),
        Some(Listen::Std(listener)) => {
            (listener.set_nonblocking(true).and_then(|()| TcpListener::from_std(listener)), "a socket".into())
        }
        Some(Listen::Address(address)) => (TcpListener::bind(&address).await, address),
    };
    bound.map(Some).map_err(|source| StartError::Listen { address, source })
}

/// Waits until the machine ends for any reason, closes connections and storage, and then reports the reason.
async fn supervise(
    name: String,
    machine: JoinHandle<StopReason>,
    accepting: JoinHandle<()>,
    mut closed: mpsc::Receiver<()>,
    stopping: watch::Sender<Option<StopReason>>,
) {
    let reason = machine.await.unwrap_or_else(stop_reason);
    accepting.abort();
    closed.recv().await;
    reason.log(&name);
    stopping.send_replace(Some(reason));
}

fn stop_reason(error: JoinError) -> StopReason {
    error.try_into_panic().map_or(StopReason::Killed, |panic| StopReason::of_panic(&*panic))
}
