//! The interface through which a driver runs the frontend of one node.

use crate::acl::{Certificate, Client};
use crate::admin::{self, maintenance};
use crate::connection::{Connection, Server, Servers};
use crate::node::machine::{Machine, MachineEvent};
use crate::node::waits::{Topic, WaitEvent};
use crate::node::{Host, Node, Release, Unavailable};
use crate::script::ScriptLimits;
use crate::sync::{Mutex, Time};
use futures_util::future::{BoxFuture, FutureExt, join3};
use quorate::cluster::{self, Cluster};
use quorate::replicated::Ticket;
use quorate::{Instant, NodeId, raft};
use quorate_node::admin::Verdict;
use quorate_node::problem::Problems;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

/// The pause between two health checks while a node is not ready.
const READY_INTERVAL: Duration = Duration::from_millis(50);

/// Settings of a [`Frontend`].
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// Time after which a silent client is disconnected.
    pub idle_timeout: Option<Duration>,
    /// How long a script may run.
    pub script_limits: ScriptLimits,
    /// The versions of the commands, as in the [settings of the node](crate::cluster_settings).
    pub release: Release,
}

impl Default for Config {
    fn default() -> Self {
        Self { idle_timeout: None, script_limits: ScriptLimits::SERVER, release: Release::THIS }
    }
}

/// Statistics of a node since its frontend was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Elections whose winner differs from the previous leader.
    pub leader_changes: u64,
    /// Lock sessions that were not renewed in time.
    pub expired_sessions: u64,
    /// The longest current wait of a client of this node for a lock.
    pub longest_wait: Duration,
}

/// Serves one node to clients, under one ID.
///
/// In each step, the driver of the node calls [`before_poll`](Self::before_poll), polls the machine and
/// passes on its events, and calls [`after_poll`](Self::after_poll). The driver runs a step when the frontend
/// wakes the [`Host`], and at the [`deadline`](Self::deadline).
///
/// A frontend may start before its node has an ID. The frontend [ends](Self::ended) if the node discards its
/// data, so that no client sees the state roll back. The [service](crate::FrontendService) then
/// creates a new frontend, which waits for the node's next ID.
pub struct Frontend {
    servers: Arc<Servers>,
    /// The background task of the node. `None` once the task has ended.
    maintenance: Mutex<Option<BoxFuture<'static, ()>>>,
    maintenance_waker: Arc<TaskWaker>,
    /// The first step has run.
    has_started: AtomicBool,
    /// The list of users has been read from the restored machine, or the node has no machine to restore.
    has_restored_users: AtomicBool,
    last_client_id: AtomicI64,
}

/// Marks a task to be polled in the next step, and asks the driver for that step.
struct TaskWaker {
    is_due: AtomicBool,
    driver: Waker,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.is_due.store(true, Ordering::SeqCst);
        self.driver.wake_by_ref();
    }
}

impl Frontend {
    /// Creates a frontend without clients. `secret` must be random: all salts, generated passwords and random
    /// numbers are derived from it.
    #[must_use]
    pub fn new(host: Arc<dyn Host>, config: Config, secret: &[u8; 32]) -> Self {
        Self::with_problems(host, config, secret, Problems::default())
    }

    fn with_problems(host: Arc<dyn Host>, config: Config, secret: &[u8; 32], problems: Problems) -> Self {
        let node = Arc::new(Node::new(host, secret, config.release, problems));
        let server = Server::new(Arc::clone(&node), config.idle_timeout, config.script_limits);

        let maintenance_waker = Arc::new(TaskWaker { is_due: AtomicBool::new(true), driver: node.waker() });
        let users = Arc::clone(&server.users);
        let maintenance = async move {
            let follow_users = maintenance::follow_users(&node, &users);
            join3(follow_users, maintenance::watch_data(&node), maintenance::set_default_limits(&node)).await;
        };

        Self {
            servers: Servers::new(server).into(),
            maintenance: Mutex::new(Some(maintenance.boxed())),
            maintenance_waker,
            has_started: AtomicBool::new(false),
            has_restored_users: AtomicBool::new(false),
            last_client_id: AtomicI64::new(0),
        }
    }

    /// Creates a frontend for the same host, with a secret that is derived from the secret of this one.
    pub(crate) fn successor(&self, config: Config) -> Self {
        let secret = self.node().secret_bytes();
        let secret = secret.as_ref().try_into().expect("HMAC-SHA256 has 32 bytes");
        let successor =
            Self::with_problems(Arc::clone(&self.node().host), config, secret, self.problems().clone());

        // A founder may give up, and join another new cluster.
        successor.node().view.lock().has_seen_bootstrap = self.node().view.lock().has_seen_bootstrap;
        successor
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
        let id = self.last_client_id.fetch_add(1, Ordering::Relaxed) + 1;
        Connection::new(Arc::clone(&self.servers), Client::new(id, address, certificate))
    }

    /// Wakes the requests whose timers have expired, and submits the queued requests to the machine.
    pub fn before_poll(&self, time: Time, cluster: &mut Cluster<Machine>) {
        let node = self.node();
        if !self.has_restored_users.load(Ordering::Relaxed) {
            let restore = |machine| self.servers.whole.users.on_restored(machine, cluster.status().member);
            let is_restored = cluster.machine().is_none_or(restore);
            self.has_restored_users.store(is_restored, Ordering::Relaxed);
        }

        let had_started = self.has_started.swap(true, Ordering::Relaxed);
        // After a node has stopped being a member, the cluster status still contains its former ID until the
        // next machine is restored. So the status is read here only if a machine exists. A machine that is
        // restored later reports its status in an event.
        let is_member = cluster.machine().is_some();
        if !had_started && is_member {
            node.on_status(cluster.status());
        }

        node.timers.set(time);
        node.timers.expire();
        self.maintain();
        cluster.set_application_problem(node.own_problem());
        node.submit_all(time.now, cluster);
    }

    /// Handles an event of the machine. Snapshot requests are ignored here: the driver has to serve them.
    pub fn on_event(&self, event: MachineEvent) {
        self.node().on_event(event);
    }

    /// Handles an event of the [`Cluster`] that contains the machine.
    pub fn on_cluster_event<E>(&self, event: &cluster::Event<'_, E, Ticket>) {
        self.node().on_cluster_event(event);
    }

    /// Runs the requests that read the machine's state directly.
    pub fn after_poll(&self, cluster: &Cluster<Machine>) {
        self.node().end_step(cluster);
    }

    /// The time of the next step, unless the [`Host`] is woken earlier.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        self.node().deadline()
    }

    /// Sets the number of connections that the driver accepts. One tenant may use half of them.
    pub fn set_max_connections(&self, count: usize) {
        self.servers.tenant_connections.store(count.div_ceil(2), Ordering::Relaxed);
    }

    /// Closes each connection after the replies to its requests in flight.
    pub fn close(&self) {
        self.servers.is_stopping.store(true, Ordering::Relaxed);
        self.node().waits.notify_all(&Topic::Connections, WaitEvent::Changed);
    }

    /// Fails all requests, including future ones. Call this when no further step will run.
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

    /// Waits until the node can serve, and returns its ID.
    ///
    /// # Errors
    /// The frontend has ended.
    pub async fn ready(&self) -> Result<NodeId, Unavailable> {
        // Bounded by the life of the frontend.
        loop {
            let id = self.joined().await?;
            if self.can_serve() && self.verdict().await.is_ready() {
                return Ok(id);
            }
            self.node().timers.sleep(READY_INTERVAL).await;
        }
    }

    /// Judges the node. This includes a read, and takes up to a second.
    pub async fn verdict(&self) -> Verdict {
        self.node().verdict().await
    }

    /// The problems of the node. The program adds those that only it can see.
    #[must_use]
    pub fn problems(&self) -> &Problems {
        &self.node().problems
    }

    /// Waits until the node has stopped, or has discarded its data.
    pub async fn ended(&self) {
        self.node().wait_for(|view| view.id() == Err(Unavailable::Stopped)).await;
    }

    /// Returns true once the node has stopped, or has discarded its data.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.node().id() == Err(Unavailable::Stopped)
    }

    /// Makes this node require a password from the default user. The passwords that the cluster stores for
    /// that user remain valid. The cluster records the need for a login, so the node admits nobody as that
    /// user after a restart without a password.
    ///
    /// # Errors
    /// The job that hashes the password did not run.
    pub async fn set_password(&self, password: &str) -> Result<(), Unavailable> {
        self.servers.whole.users.set_password(password).await.ok_or(Unavailable::Stopped)
    }

    /// Waits until the cluster has recorded that this node requires a login.
    pub async fn password_recorded(&self) {
        let changes = self.node().waits.subscribe(Topic::Connections);
        while !self.servers.whole.users.has_recorded_password() {
            changes.notified().await;
        }
    }

    /// Returns true if the cluster requires a login, but this node knows no password of the default user.
    #[must_use]
    pub fn lacks_password(&self) -> bool {
        self.servers.whole.users.lacks_password()
    }

    /// Waits until a majority has confirmed a read.
    ///
    /// # Errors
    /// No majority confirmed the read in time.
    pub async fn confirm_read(&self) -> Result<(), Unavailable> {
        self.node().catch_up().await
    }

    /// Raft status of this node, without contacting other nodes. `None` while the node has no ID.
    ///
    /// # Errors
    /// The frontend has ended.
    pub async fn raft_status(&self) -> Result<Option<raft::Status>, Unavailable> {
        admin::status(self.node()).await
    }

    /// Calls a function with the machine, which pauses during the call. Returns the default while the node
    /// has no ID.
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

    /// Current values for the node's metrics.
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

    /// Polls the background task if it was woken.
    fn maintain(&self) {
        let is_due = self.maintenance_waker.is_due.swap(false, Ordering::SeqCst);
        if !is_due {
            return;
        }

        let waker = Waker::from(Arc::clone(&self.maintenance_waker));
        let mut maintenance = self.maintenance.lock();
        let Some(task) = maintenance.as_mut() else { return };
        let progress = task.poll_unpin(&mut Context::from_waker(&waker));
        if progress.is_ready() {
            *maintenance = None;
        }
    }

    fn node(&self) -> &Node {
        &self.servers.whole.node
    }
}

/// Waiting tasks hold references to the node, and the node holds their wakers. Dropping the frontend ends all
/// waits, which breaks this reference cycle.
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
