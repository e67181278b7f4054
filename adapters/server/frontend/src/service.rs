//! Runs frontends as the service of a node, one frontend for each ID of that node.

use crate::frontend::{Config, Frontend};
use crate::node::Host;
use crate::node::machine::{Machine, write_empty_state};
use crate::sync::{Mutex, Time};
use quorate::Instant;
use quorate::cluster::{self, Cluster, DiskSpace};
use quorate_node::backup::WriteEmptyState;
use quorate_node::{
    Builder, Conditions, Event, Handle, Limits, Metrics, Runtime, Service, Setup, StopReason,
};
use std::convert::Infallible;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// Longest pause between two attempts to connect to a peer.
const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// The handle through which a program sends requests to its node.
pub type NodeHandle = Handle<FrontendService>;

/// The service of a server's node. It drives the current [`Frontend`], and replaces a frontend that has
/// ended because the node has discarded its data.
pub struct FrontendService {
    config: Config,
    time_of_day: Box<dyn Fn() -> Duration + Send>,
    frontend: Arc<Frontend>,
    frontends: Frontends,
}

/// Gives a program the current frontend of its node. Clones refer to the same node.
#[derive(Clone, Debug)]
pub struct Frontends(Arc<Mutex<Arc<Frontend>>>);

impl FrontendService {
    /// Creates the service with its first frontend. `secret` must be random, and `time_of_day` returns the
    /// time since 1970.
    #[must_use]
    pub fn new(
        host: Arc<dyn Host>,
        config: Config,
        secret: &[u8; 32],
        time_of_day: impl Fn() -> Duration + Send + 'static,
    ) -> Self {
        let frontend = Arc::new(Frontend::new(host, config, secret));
        let frontends = Frontends(Arc::new(Mutex::new(Arc::clone(&frontend))));
        Self { config, time_of_day: Box::new(time_of_day), frontend, frontends }
    }

    /// The frontends of this service, for the program that accepts the clients.
    #[must_use]
    pub fn frontends(&self) -> Frontends {
        self.frontends.clone()
    }

    /// The builder of a node with this service. `settings` come from
    /// [`cluster_settings`](crate::cluster_settings).
    pub fn into_builder<R: Runtime>(self, settings: cluster::Settings<Machine>) -> Builder<Self, R> {
        let limits = Limits { max_backoff: MAX_BACKOFF, ..Limits::default() };
        let metrics = Arc::new(Metrics { problems: self.frontend.problems().clone(), ..Metrics::default() });
        Builder::with_service(Setup { metrics, ..Setup::new(settings) }, self).limits(limits)
    }

    /// Replaces the ended frontend by a new one. The new frontend runs its first step before clients can
    /// reach it, because that step loads the users and their passwords.
    fn replace_frontend(&mut self, time: Time, cluster: &mut Cluster<Machine>) {
        self.frontend = Arc::new(self.frontend.successor(self.config));
        self.frontend.before_poll(time, cluster);
        *self.frontends.0.lock() = Arc::clone(&self.frontend);
    }
}

impl Service for FrontendService {
    type Machine = Machine;
    /// The service accepts no requests through the driver, because the frontend has its own request queue.
    type Request = Infallible;
    type Job = Infallible;

    const WRITE_EMPTY_STATE: Option<WriteEmptyState> = Some(write_empty_state);

    fn on_request(&mut self, _: Instant, request: Infallible, _: &mut Cluster<Machine>) {
        match request {}
    }

    fn refuse(request: Infallible, _: &StopReason) {
        match request {}
    }

    fn before_poll(&mut self, now: Instant, cluster: &mut Cluster<Machine>) {
        let time = Time { now, unix: (self.time_of_day)() };

        // A node that continues under a new ID gets a new frontend.
        if self.frontend.has_ended() {
            self.replace_frontend(time, cluster);
        } else {
            self.frontend.before_poll(time, cluster);
        }
    }

    fn on_event(&mut self, event: Event<'_, Machine>) {
        match event {
            cluster::Event::Machine(event) => self.frontend.on_event(event),
            event => self.frontend.on_cluster_event(&event),
        }
    }

    fn after_poll(&mut self, cluster: &Cluster<Machine>, _: Conditions<'_>) {
        self.frontend.after_poll(cluster);
    }

    fn deadline(&self) -> Option<Instant> {
        self.frontend.deadline()
    }

    /// Estimates the size of the next snapshot from the state that this node has applied.
    fn on_disk_space(&mut self, cluster: &Cluster<Machine>, space: &mut DiskSpace) {
        space.state_bytes = cluster.machine().map_or(0, |machine| machine.application().estimated_bytes());
        space.largest_state_bytes = space.state_bytes;
    }

    /// Ends the frontend if the node stops for good. If the node only gives up its ID, a cluster event has
    /// already ended the frontend.
    fn on_stop(&mut self, _: &StopReason, is_final: bool) {
        // No further step runs, so the requests of the frontend would wait forever.
        if is_final {
            self.frontend.end();
        }
    }
}

impl fmt::Debug for FrontendService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "FrontendService({:?})", self.frontend)
    }
}

impl Frontends {
    /// The latest frontend, which may have ended. Clients may use it once [`ready`](Self::ready) has
    /// returned for the first time.
    #[must_use]
    pub fn current(&self) -> Arc<Frontend> {
        Arc::clone(&self.0.lock())
    }

    /// Waits for a frontend that has run its first step and has not ended. The node need not have an ID.
    ///
    /// # Errors
    /// The node has stopped.
    pub async fn ready(&self, node: &NodeHandle) -> Result<Arc<Frontend>, StopReason> {
        // Each iteration makes the node run a step, and that step replaces a frontend that has ended.
        loop {
            let frontend = self.current();
            if frontend.inspect(|_| ()).await.is_ok() {
                return Ok(frontend);
            }

            match node.inspect(|_| ()).await {
                Ok(()) | Err(StopReason::NotMember) => {}
                Err(reason) => return Err(reason),
            }
        }
    }

    /// Begins a shutdown: transfers the leadership to another node, for six election timeouts at most, and
    /// then [closes](Frontend::close) the connections. Shut the node down when they have ended.
    pub async fn resign(&self, node: &NodeHandle) {
        // Leadership moves first, so that clients that reconnect to another node do not then have to wait for
        // an election.
        node.hand_over().await;
        self.current().close();
    }
}
