//! The interface through which a driver runs the frontend of one node.

use crate::acl::{Certificate, Client};
use crate::admin::{self, maintenance};
use crate::connection::{Connection, Server, Servers};
use crate::node::machine::{Machine, MachineEvent};
use crate::node::waits::{Topic, WaitEvent};
use crate::node::{Host, Node, Placement, Release, Unavailable};
use crate::script::ScriptLimits;
use crate::sync::{Mutex, Time};
use futures_util::future::{BoxFuture, FutureExt, join};
use quorate::cluster::{self, Cluster};
use quorate::transaction::Ticket;
use quorate::{GroupId, Instant, NodeId, raft};
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

/// Settings of a [`Frontend`].
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// Number of groups of the cluster, or the expected one while the node has none.
    pub groups: u64,
    /// Time after which a silent client is disconnected.
    pub idle_timeout: Option<Duration>,
    /// How long a script may run.
    pub script_limits: ScriptLimits,
    /// The versions of the commands, as in the [settings of the node](crate::cluster_settings).
    pub release: Release,
}

impl Config {
    /// The defaults of a server.
    #[must_use]
    pub const fn new(groups: u64) -> Self {
        Self { groups, idle_timeout: None, script_limits: ScriptLimits::SERVER, release: Release::THIS }
    }
}

/// Figures about a node since the start of its frontend.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Elections whose winner differs from the previous leader, in all groups.
    pub leader_changes: u64,
    /// Lock sessions that were not renewed in time.
    pub expired_sessions: u64,
    /// The longest current wait of a client of this node for a lock.
    pub longest_wait: Duration,
}

/// Serves one node to clients, under one ID.
///
/// The driver of the node calls [`before_poll`](Self::before_poll), passes on the events of its polls, and
/// calls [`after_poll`](Self::after_poll). It takes such a step when its [`Host`] is woken, and at the
/// [`deadline`](Self::deadline).
///
/// A frontend may begin without an ID. It [ends](Self::ended) if its node gives up its data, so no client
/// sees the state go back. A new one then waits for the next ID.
pub struct Frontend {
    servers: Arc<Servers>,
    /// What the node does without a request. `None` after its end.
    maintenance: Mutex<Option<BoxFuture<'static, ()>>>,
    is_due: Arc<Due>,
    has_begun: AtomicBool,
    has_users: AtomicBool,
    clients: AtomicI64,
}

/// Notes that a task has to be polled in the next step.
struct Due(AtomicBool, Waker);

impl Wake for Due {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::SeqCst);
        self.1.wake_by_ref();
    }
}

impl Frontend {
    /// A frontend without clients. `secret` is random, and the source of all salts, passwords and random
    /// numbers.
    #[must_use]
    pub fn new(host: Arc<dyn Host>, config: Config, secret: &[u8; 32]) -> Self {
        let node = Arc::new(Node::new(host, config.groups, secret, config.release));
        let server = Server::new(Arc::clone(&node), config.idle_timeout, config.script_limits);
        let (is_due, users) = (Arc::new(Due(AtomicBool::new(true), node.waker())), Arc::clone(&server.users));
        let maintenance = async move {
            join(maintenance::follow_users(&node, &users), maintenance::watch_groups(&node)).await;
        };
        Self {
            servers: Servers::new(server).into(),
            maintenance: Mutex::new(Some(maintenance.boxed())),
            is_due,
            has_begun: AtomicBool::new(false),
            has_users: AtomicBool::new(false),
            clients: AtomicI64::new(0),
        }
    }

    /// Accepts a client, which has this address and has presented this certificate.
    #[must_use]
    pub fn connect(
        &self,
        time: Time,
        address: Option<SocketAddr>,
        certificate: Option<Certificate>,
    ) -> Connection {
        self.node().timers.set(time);
        let id = self.clients.fetch_add(1, Ordering::Relaxed) + 1;
        Connection::new(Arc::clone(&self.servers), Client::new(id, address, certificate))
    }

    /// Wakes the requests whose time has come, and passes those that are queued to the machine.
    pub fn before_poll(&self, time: Time, cluster: &mut Cluster<Machine>) {
        let node = self.node();
        if !self.has_users.load(Ordering::Relaxed) {
            let has_users =
                cluster.machine().is_none_or(|machine| self.servers.whole.users.on_restored(machine));
            self.has_users.store(has_users, Ordering::Relaxed);
        }
        if !self.has_begun.swap(true, Ordering::Relaxed) {
            node.on_status(cluster.status());
        }
        node.begin_step(time);
        self.maintain();
        node.submit_all(time.now, cluster);
    }

    /// Takes an event of the machine, unless it is a request for a snapshot.
    pub fn on_event(&self, event: MachineEvent<'_>) {
        self.node().on_event(event);
    }

    /// Takes an event of the cluster around the machine.
    pub fn on_cluster_event<E>(&self, event: &cluster::Event<'_, E, Ticket>) {
        self.node().on_cluster_event(event);
    }

    /// Lets requests look at the machine.
    pub fn after_poll(&self, cluster: &Cluster<Machine>) {
        self.node().end_step(cluster);
    }

    /// The time of the next step, if nothing asks for one before.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        self.node().deadline()
    }

    /// The driver accepts this many connections. A tenant gets half of them.
    pub fn set_max_connections(&self, count: usize) {
        self.servers.tenant_connections.store(count.div_ceil(2), Ordering::Relaxed);
    }

    /// Lets all connections end, after the replies to their requests in flight.
    pub fn close(&self) {
        self.servers.is_stopping.store(true, Ordering::Relaxed);
        self.node().waits.notify_all(&Topic::Connections, WaitEvent::Changed);
    }

    /// No step will follow. All requests fail.
    pub fn end(&self) {
        self.node().end();
        *self.maintenance.lock() = None;
    }

    /// Waits until the node has an ID, and returns it.
    ///
    /// # Errors
    /// The frontend has ended.
    pub async fn joined(&self) -> Result<NodeId, Unavailable> {
        self.node().joined().await
    }

    /// Waits until the node has stopped, or has given up its data.
    pub async fn ended(&self) {
        self.node().wait_for(|view| view.id() == Err(Unavailable::Stopped)).await;
    }

    /// Sets the password that this node demands from the default user, besides those that the cluster has for
    /// it.
    ///
    /// # Errors
    /// The job for its hash did not run.
    pub async fn set_password(&self, password: &str) -> Result<(), Unavailable> {
        self.servers.whole.users.set_password(password).await.ok_or(Unavailable::Stopped)
    }

    /// Waits until a majority has confirmed a read of a group.
    ///
    /// # Errors
    /// None did in time.
    pub async fn confirm_read(&self, group: GroupId) -> Result<(), Unavailable> {
        self.node().catch_up(group).await
    }

    /// Raft status of this node in each group, without contacting other nodes. It has none without an ID.
    ///
    /// # Errors
    /// The frontend has ended.
    pub async fn groups(&self) -> Result<Vec<(GroupId, raft::Status)>, Unavailable> {
        admin::status(self.node()).await
    }

    /// Calls a function with the machine, which does nothing else meanwhile. Returns the default while the
    /// node has no ID.
    ///
    /// # Errors
    /// The frontend has ended.
    pub async fn inspect<T: Default + Send + 'static>(
        &self,
        read: impl FnOnce(&Machine) -> T + Send + 'static,
    ) -> Result<T, Unavailable> {
        self.node().inspect_or_default(read).await
    }

    /// The cluster as this node sees it.
    #[must_use]
    pub fn cluster(&self) -> Arc<cluster::Status> {
        self.node().cluster()
    }

    /// Returns true if clients may be sent to this node: see [`cluster::NodeStatus::can_serve`].
    #[must_use]
    pub fn can_serve(&self) -> bool {
        self.node().can_serve()
    }

    /// The groups, and the one of each key and lock.
    #[must_use]
    pub fn placement(&self) -> &Placement {
        &self.node().placement
    }

    /// Figures for metrics.
    #[must_use]
    pub fn counters(&self) -> Counters {
        let node = self.node();
        let longest_wait =
            node.waits.oldest_lock_wait().map_or(Duration::ZERO, |since| node.timers.now().since(since));
        let view = node.view.lock();
        Counters {
            leader_changes: view.leader_changes,
            expired_sessions: view.expired_sessions,
            longest_wait,
        }
    }

    fn maintain(&self) {
        if self.is_due.0.swap(false, Ordering::SeqCst) {
            let waker = Waker::from(Arc::clone(&self.is_due));
            self.maintenance
                .lock()
                .take_if(|task| task.poll_unpin(&mut Context::from_waker(&waker)).is_ready());
        }
    }

    fn node(&self) -> &Node {
        &self.servers.whole.node
    }
}

/// Waiting tasks refer to the node, which holds their wakers. Ending the waits breaks that cycle.
impl Drop for Frontend {
    fn drop(&mut self) {
        self.end();
    }
}

impl fmt::Debug for Frontend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Frontend({:?})", self.node().id())
    }
}
