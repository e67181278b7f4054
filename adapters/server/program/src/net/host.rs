//! Binds a frontend to the driver of its node, to the clocks, and to threads for its jobs.

use crate::data::backup;
use crate::monitor::metrics::ClientMetrics;
use futures_util::stream::BoxStream;
use quorate::cluster::{self, Cluster, DiskSpace, DiskState};
use quorate::codec::BufferFull;
use quorate::{Application, DurableMachine, Instant, NodeId};
use quorate_driver::{Conditions, Event, Service};
use quorate_frontend::{Backup, DiskStatus, Frontend, Host, Job, Machine, RequestKind, Time, Value, Worker};
use quorate_kv::keyspace::{OperationReply, Query, Stats};
use quorate_tokio::node::StopReason;
use rustix::time::{ClockId, clock_gettime};
use std::cell::RefCell;
use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::runtime;
use tokio::sync::watch;

/// The handle through which the server sends requests to its node.
pub(crate) type NodeHandle = quorate_driver::Handle<FrontendService>;

/// The host of all frontends of a node.
#[derive(Debug)]
pub(super) struct Program {
    pub(super) node: OnceLock<NodeHandle>,
    pub(super) metrics: Arc<ClientMetrics>,
    /// True once the node has stopped for good.
    pub(super) has_stopped: AtomicBool,
    /// The runtime whose blocking threads execute jobs.
    runtime: runtime::Handle,
}

impl Program {
    pub(super) fn new() -> Self {
        Self {
            node: OnceLock::new(),
            metrics: Arc::default(),
            has_stopped: AtomicBool::new(false),
            runtime: runtime::Handle::current(),
        }
    }

    pub(super) fn time(&self) -> Time {
        time_at(self.node.get().map(NodeHandle::now).unwrap_or_default())
    }
}

fn time_at(now: Instant) -> Time {
    Time { now, unix: SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default() }
}

fn stopwatch() -> Duration {
    static START: LazyLock<std::time::Instant> = LazyLock::new(std::time::Instant::now);
    START.elapsed()
}

impl Host for Program {
    fn wake(&self) {
        if let Some(node) = self.node.get() {
            node.wake();
        }
    }

    fn run(&self, job: Job) {
        thread_local!(static WORKER: RefCell<Worker> = RefCell::new(Worker::new(stopwatch)));
        self.runtime.spawn_blocking(|| WORKER.with_borrow_mut(|worker| worker.run(job)));
    }

    fn processor_time(&self) -> Duration {
        clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
    }

    fn encode_backup(&self, backup: Backup) -> BoxStream<'static, Result<Vec<u8>, BufferFull>> {
        backup::encode(backup)
    }

    fn is_connected(&self, peer: NodeId) -> bool {
        self.node.get().is_some_and(|node| node.is_connected(peer))
    }

    fn disk(&self) -> Option<DiskStatus> {
        let node = self.node.get()?;
        let DiskSpace { total_bytes, free_bytes, .. } = node.disk()?;
        Some(DiskStatus { total_bytes, free_bytes, almost_full: node.status().disk != DiskState::Ample })
    }

    fn on_reply(&self, kind: RequestKind, time: Duration, reply: &Value) {
        self.metrics.on_reply(kind, time, reply);
    }

    fn on_commit(&self, time: Duration) {
        self.metrics.commits.record(time);
    }
}

/// Drives the current frontend of a node, on the thread of the node's machine.
pub(crate) struct FrontendService {
    pub(super) program: Arc<Program>,
    pub(super) frontend: Arc<Frontend>,
    pub(super) frontends: watch::Receiver<Arc<Frontend>>,
}

impl Service for FrontendService {
    type Machine = Machine;
    /// The frontend has a queue of its own.
    type Request = Infallible;
    type Job = Infallible;

    fn on_request(&mut self, _: Instant, request: Infallible, _: &mut Cluster<Machine>) {
        match request {}
    }

    fn refuse(request: Infallible, _: &StopReason) {
        match request {}
    }

    fn before_poll(&mut self, now: Instant, cluster: &mut Cluster<Machine>) {
        if self.frontends.has_changed().unwrap_or(false) {
            self.frontend = Arc::clone(&self.frontends.borrow_and_update());
        }
        self.frontend.before_poll(time_at(now), cluster);
    }

    fn on_event(&mut self, event: Event<'_, Machine>) {
        match event {
            cluster::Event::Machine(event) if Machine::snapshot_request(&event).is_some() => {}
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

    /// Estimates the size of the next snapshots from the keyspaces that this node has applied.
    fn on_disk_space(&mut self, cluster: &Cluster<Machine>, space: &mut DiskSpace) {
        let groups = cluster.machine().into_iter().flat_map(|machine| machine.groups().iter());
        let sizes = Vec::from_iter(groups.map(|(_, group)| {
            match group.application().application().keyspace.query(group.time(), &Query::Stats) {
                OperationReply::Stats(Stats { bytes, .. }) => bytes,
                _ => 0,
            }
        }));

        space.state_bytes = sizes.iter().sum();
        space.largest_state_bytes = sizes.into_iter().max().unwrap_or(0);
    }

    /// Ends the frontend after a final stop. If the node only gives up its ID, an event has already told the
    /// frontend.
    fn on_stop(&mut self, _: &StopReason, is_final: bool) {
        if is_final {
            self.program.has_stopped.store(true, Ordering::SeqCst);
            self.frontends.borrow().end();
        }
    }
}
