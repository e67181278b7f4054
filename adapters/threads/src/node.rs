//! A node: a machine with its storage and its connections.

use std::fmt;
use std::net::TcpListener;
use std::panic::{AssertUnwindSafe, catch_unwind};
#[cfg(unix)]
use std::path::PathBuf;

use quorate::cluster::{Config, Configure, Settings};
use quorate::{ClusterId, NodeId};
use quorate_driver::storage_thread::{self, MAX_COMPLETIONS};
use quorate_driver::sync::Arc;
use quorate_driver::sync::atomic::{AtomicBool, Ordering};
use quorate_driver::sync::thread::{self, JoinHandle};
use quorate_driver::{
    Clock, Control, Driven, Engine, Host, Inputs, Limits, Notify, OpenStorage, Setup, StartError, StopReason,
    StopSignal, Storage, mailbox, oneshot,
};

use crate::handle::{Handle, HandleInner, StatusPublisher};
use crate::loopback::Loopback;
use crate::runner::{self, Inbox};
use crate::transport::accept::Acceptor;
use crate::transport::dial::Dialers;
use crate::transport::{Network, Security};

/// Capacity for requests to the driver and to the cluster.
const MAX_CONTROL_REQUESTS: usize = 16;

/// A running node. Dropping it stops the node as in a crash, without waiting for its threads. Use
/// [`shutdown`](Self::shutdown) to stop it gracefully.
///
/// ```
/// use quorate_kv::keyspace::{OperationReply, Keyspace, Query};
/// use quorate::replicated::{Outcome, Request, Settings};
/// use quorate::{ClusterId, NodeId, Replicated, space::Heap};
/// use quorate_threads::{MemoryDisk, Node, StopReason};
///
/// type Store = Replicated<Keyspace, Heap<1, 64>>;
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let id = NodeId::new(1);
/// let node = Node::<Store>::builder(ClusterId::new(1), id, Settings::new(id, &[id]))
///     .start(MemoryDisk::default().open())?; // or `.start_in("data", Default::default())`
///
/// let query = Request::Query(Query::Get { key: "nothing".into() });
/// let outcome = node.handle().request(query)?;
/// assert!(matches!(outcome, Outcome::Queried(OperationReply::Value(None))));
/// assert!(matches!(node.shutdown(), StopReason::Shutdown));
/// # Ok(())
/// # }
/// ```
#[must_use = "dropping a node stops it as in a crash"]
pub struct Node<M: Driven> {
    handle: Handle<M>,
    /// `None` after `shutdown` or `kill` has taken it.
    thread: Option<JoinHandle<()>>,
    killed: Arc<AtomicBool>,
    notify: Arc<Notify>,
}

impl<M: Driven> Node<M> {
    /// Configures a node of a cluster whose members are fixed. `settings` are those of the machine.
    pub fn builder(cluster: ClusterId, id: NodeId, settings: M::Settings) -> Builder<M> {
        Builder::new(Settings::fixed(cluster, id, [].into(), settings))
    }

    /// Configures a node of a cluster that manages its members: it bootstraps or joins as `config` says, and gets a new
    /// ID and the data of the others if it loses its own. The ID and the voters in `settings` do not matter.
    ///
    /// The node starts at once, and refuses requests until it has [joined](Handle::joined).
    ///
    /// ```
    /// use quorate::cluster::{Config, Start};
    /// use quorate::{NodeId, Replicated, replicated::Settings, space::Heap};
    /// use quorate_threads::{Loopback, MemoryDisk, Node};
    ///
    /// type Store = Replicated<quorate_kv::keyspace::Keyspace, Heap<8, 64>>;
    ///
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// // Three listed nodes begin a cluster when all of them meet empty.
    /// let listed = [1, 2, 3].map(|id| (NodeId::new(id), format!("host{id}:7511")));
    /// let (network, mut nodes) = (Loopback::default(), Vec::new());
    /// for (id, address) in listed.clone() {
    ///     let config = Config::new(address, Start::Listed { id, nodes: listed.clone().into() });
    ///     let builder = Node::<Store>::managed(config, Settings::new(id, &[])).loopback(&network, []);
    ///     nodes.push(builder.start(MemoryDisk::default().open())?);
    /// }
    /// let (cluster, _) = nodes[0].handle().joined()?;
    /// assert_eq!(nodes[2].handle().joined()?, (cluster, NodeId::new(3)));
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

    /// Shuts the node down, see [`Handle::shutdown`], and waits until all its threads have ended.
    pub fn shutdown(mut self) -> StopReason {
        let reason = self.handle.shutdown();
        // A panic also ends a thread.
        let _ = self.thread.take().map(JoinHandle::join);
        reason
    }

    /// Stops the node as in a crash, and waits until its threads have ended. Records are lost if their sync
    /// has not begun.
    pub fn kill(mut self) -> StopReason {
        self.stop_at_once();
        let reason = self.handle.stopped();
        // A panic also ends a thread.
        let _ = self.thread.take().map(JoinHandle::join);
        reason
    }

    fn stop_at_once(&self) {
        // Rule node.kill: A node is marked as killed before its thread wakes up.
        self.killed.store(true, Ordering::Release);
        // Rule node.kill.wake: Killing a node wakes its thread.
        self.notify.notify();
    }
}

impl<M: Driven> Drop for Node<M> {
    fn drop(&mut self) {
        self.stop_at_once();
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
    loopback: Option<Loopback>,
    security: Security,
}

impl<M: Driven> From<Setup<M>> for Builder<M> {
    fn from(setup: Setup<M>) -> Self {
        let listen = setup.default_listen_address().map(|address| Listen::Address(address.into()));
        Self { setup, listen, loopback: None, security: Security::default() }
    }
}

enum Listen {
    Address(String),
    Listener(TcpListener),
}

impl<M: Driven> Builder<M> {
    /// Configures a node with all settings of its cluster. [`Node::builder`] and [`Node::managed`] cover the usual ones.
    pub fn new(settings: Settings<M>) -> Self {
        Setup::new(settings).into()
    }

    /// Adds the addresses of the nodes, as `host:port`. Ignores an entry for the node itself.
    #[must_use]
    pub fn peers(mut self, addresses: impl IntoIterator<Item = (NodeId, String)>) -> Self {
        self.setup.add_peers(addresses);
        self
    }

    /// Sets the function that returns the first version of the application that knows a request. The node refuses the
    /// request until the cluster [uses that version](quorate::cluster::Operation::Upgrade).
    #[must_use]
    pub fn version_of(mut self, version_of: fn(&M::Request) -> u8) -> Self {
        self.setup.settings.version_of = version_of;
        self
    }

    /// Sets the address on which the node listens for its peers, as `host:port`. Without one, a managed node listens on
    /// the address in its `Config`, and any other receives no messages.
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

    /// Reaches all peers in the same process, without sockets. A node with fixed members needs their IDs, and a managed one
    /// knows them by their addresses.
    #[must_use]
    pub fn loopback(mut self, loopback: &Loopback, peers: impl IntoIterator<Item = NodeId>) -> Self {
        self.setup.add_peers(peers.into_iter().map(|id| (id, id.to_string())));
        (self.loopback, self.listen) = (Some(loopback.clone()), None);
        self
    }

    /// Encrypts and authenticates the connections to and from peers. Without this, anyone who can connect can take part.
    #[cfg(feature = "tls")]
    #[must_use]
    pub fn tls(self, tls: std::sync::Arc<crate::tls::Tls>) -> Self {
        Self { security: Security(Some(tls)), ..self }
    }

    /// Replaces the default limits.
    #[must_use]
    pub fn limits(mut self, limits: Limits) -> Self {
        self.setup.limits = limits;
        self
    }

    /// Sets a callback for events other than outcomes. The machine waits for it, so it must return quickly
    /// and must not call a [`Handle`] of this node.
    #[must_use]
    pub fn observe(mut self, observer: impl FnMut(M::Event<'_>) + Send + 'static) -> Self {
        self.setup.observer = Box::new(observer);
        self
    }

    /// Restores the machine from storage and runs it.
    ///
    /// # Errors
    /// The node cannot listen on its address, cannot be restored from storage, or cannot start a thread.
    pub fn start(self, storage: impl Storage) -> Result<Node<M>, StartError> {
        self.start_with(Box::new(|| Ok(Box::new(storage))))
    }

    /// Like [`start`](Self::start), with storage in a data directory. Creates the directory if it does not
    /// exist.
    ///
    /// # Errors
    /// As [`start`](Self::start), or the directory is in use or belongs to another node.
    #[cfg(unix)]
    pub fn start_in(
        self,
        directory: impl Into<PathBuf>,
        options: quorate_disk::Options,
    ) -> Result<Node<M>, StartError> {
        let open = self.setup.open_directory(directory.into(), options);
        self.start_with(open)
    }

    pub(crate) fn start_with(self, open: OpenStorage) -> Result<Node<M>, StartError> {
        let Self { setup, listen, loopback, security } = self;
        let listener = listen.map(Listen::bind).transpose()?;
        let address = listener.as_ref().and_then(|listener| listener.local_addr().ok());
        let (limits, local) = (setup.limits, Arc::new(setup.local_node()));
        let (name, metrics) = (local.name(), Arc::clone(&local.metrics));
        let (killed, notify) = (Arc::<AtomicBool>::default(), Arc::<Notify>::default());
        let (completed, completions) = mailbox(MAX_COMPLETIONS, Arc::clone(&notify));
        let (frame_sender, frames) = mailbox(limits.incoming_batches, Arc::clone(&notify));
        let (requests, request_receiver) = mailbox(limits.queued_requests, Arc::clone(&notify));
        let (control, control_receiver) = mailbox(MAX_CONTROL_REQUESTS, Arc::clone(&notify));

        let (restored, machine) = oneshot();
        // Fails if the start was cancelled. Then the queue is dropped, and the storage thread ends.
        let restored = |machine| drop(restored.send(machine));
        // Fails if the node is stopping, and needs no result.
        let deliver = move |completion| drop(completed.send(completion));
        let (thread_name, restore) = (format!("quorate-log-{name}"), setup.restorer());
        let (queue, storage) =
            storage_thread::start(thread_name, Arc::clone(&metrics), deliver, open, restore, restored, ())?;
        let machine = machine.wait().unwrap_or(Err(StartError::RestorePanicked))?;

        let network = Arc::new(Network::new(Arc::clone(&local), loopback, security, frame_sender));
        let acceptor = listener.map(|listener| Acceptor::start(listener, Arc::clone(&network)));
        let acceptor = acceptor.transpose().map_err(StartError::Thread)?;
        let (links, publisher) = (Arc::clone(&network.links), StatusPublisher::new(machine.status().clone()));
        let (status, peers) = (Arc::clone(&publisher.0), (Dialers::new(network), Arc::clone(&links)));
        let (waking, clock) = (control.clone(), Clock::start());
        // A full mailbox also makes the engine take a step.
        let host = Host {
            wake: Box::new(move || _ = waking.try_send(Control::Wake)),
            now: Box::new(move || clock.now()),
        };
        let engine =
            Engine::new((machine, queue), setup, local, peers, host, move |status| publisher.publish(status));
        let inbox = Inbox {
            inputs: Inputs::default(),
            completions,
            frames,
            control: control_receiver,
            requests: request_receiver,
            notify: Arc::clone(&notify),
            killed: Arc::clone(&killed),
            clock,
        };
        let stopped = Arc::new(StopSignal::default());
        let (stopping, thread) =
            (Arc::clone(&stopped), thread::Builder::new().name(format!("quorate-{name}")));
        let body = move || {
            let running = AssertUnwindSafe(|| runner::run(engine, inbox));
            let reason = catch_unwind(running).unwrap_or_else(|panic| StopReason::of_panic(&*panic));
            drop(acceptor);
            // Rule node.stop.storage: Storage is closed before the node reports that it stopped.
            let _ = storage.join();
            reason.log(&name);
            stopping.set(reason);
        };
        let thread = thread.spawn(body).map_err(StartError::Thread)?;
        let inner = Arc::new(HandleInner { address, links, status, metrics, stopped });
        Ok(Node { handle: Handle { requests, control, inner }, thread: Some(thread), killed, notify })
    }
}

impl<M: Driven> fmt::Debug for Builder<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Builder({:?})", self.setup)
    }
}

impl Listen {
    fn bind(self) -> Result<TcpListener, StartError> {
        match self {
            Self::Listener(listener) => Ok(listener),
            Self::Address(address) => {
                TcpListener::bind(&address).map_err(|source| StartError::Listen { address, source })
            }
        }
    }
}
