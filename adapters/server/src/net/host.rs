//! Binds a front to the driver of its node, to the clocks, and to threads for its jobs.

use crate::data::backup;
use crate::monitor::metrics::ClientMetrics;
use futures_util::stream::BoxStream;
use quorate::cluster::{self, Cluster, DiskSpace, DiskState};
use quorate::codec::BufferFull;
use quorate::transaction::Ticket;
use quorate::{Instant, NodeId};
use quorate_driver::{Companion, Control, Drained};
use quorate_front::{
    Backup, DiskStatus, Front, Host, Job, Machine, MachineEvent, RequestKind, Time, Value, Worker,
};
use quorate_tokio::{Handle, StopReason};
use std::cell::RefCell;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::runtime;
use tokio::sync::watch;

/// The host of all fronts of a node.
#[derive(Debug)]
pub(super) struct Program {
    driver: OnceLock<quorate_driver::Host>,
    pub(super) node: OnceLock<Handle<Machine>>,
    pub(super) metrics: Arc<ClientMetrics>,
    /// The driver takes no more steps.
    pub(super) has_stopped: AtomicBool,
    /// The latest measurement of the disk.
    disk: watch::Receiver<Option<DiskSpace>>,
    /// Has the threads for jobs.
    runtime: runtime::Handle,
}

impl Program {
    pub(super) fn new(disk: watch::Receiver<Option<DiskSpace>>) -> Self {
        Self {
            driver: OnceLock::new(),
            node: OnceLock::new(),
            metrics: Arc::default(),
            has_stopped: AtomicBool::new(false),
            disk,
            runtime: runtime::Handle::current(),
        }
    }

    pub(super) fn time(&self) -> Time {
        time_at(self.driver.get().map(|driver| (driver.now)()).unwrap_or_default())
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
        self.driver.get().into_iter().for_each(|driver| (driver.wake)());
    }

    fn run(&self, job: Job) {
        thread_local!(static WORKER: RefCell<Worker> = RefCell::new(Worker::new(stopwatch)));
        self.runtime.spawn_blocking(|| WORKER.with_borrow_mut(|worker| worker.run(job)));
    }

    fn encode_backup(&self, backup: Backup) -> BoxStream<'static, Result<Vec<u8>, BufferFull>> {
        backup::encode(backup)
    }

    fn is_connected(&self, peer: NodeId) -> bool {
        self.node.get().is_some_and(|node| node.is_connected(peer))
    }

    fn disk(&self) -> Option<DiskStatus> {
        let DiskSpace { total_bytes, free_bytes, .. } = (*self.disk.borrow())?;
        Some(DiskStatus {
            total_bytes,
            free_bytes,
            almost_full: self.node.get()?.status().borrow().disk != DiskState::Ample,
        })
    }

    fn on_reply(&self, kind: RequestKind, time: Duration, reply: &Value) {
        self.metrics.on_reply(kind, time, reply);
    }

    fn on_commit(&self, time: Duration) {
        self.metrics.commits.record(time);
    }
}

/// Takes the steps of the latest front of a node, on the thread of its machine.
pub(super) struct FrontDriver {
    pub(super) program: Arc<Program>,
    pub(super) front: Arc<Front>,
    pub(super) fronts: watch::Receiver<Arc<Front>>,
}

impl Companion<Machine> for FrontDriver {
    fn start(&mut self, host: quorate_driver::Host) {
        self.program.driver.get_or_init(|| host);
    }

    fn before_poll(
        &mut self,
        now: Instant,
        cluster: &mut Cluster<Machine>,
    ) -> Result<Vec<Control<Machine>>, StopReason> {
        if self.fronts.has_changed().unwrap_or(false) {
            self.front = Arc::clone(&self.fronts.borrow_and_update());
        }
        self.front.before_poll(time_at(now), cluster);
        Ok(Vec::new())
    }

    fn on_event(&mut self, event: MachineEvent<'_>) {
        self.front.on_event(event);
    }

    fn on_cluster_event(&mut self, event: &cluster::Event<'_, MachineEvent<'_>, Ticket>) {
        self.front.on_cluster_event(event);
    }

    fn after_poll(&mut self, cluster: &Cluster<Machine>, _: Drained) {
        self.front.after_poll(cluster);
    }

    fn deadline(&self) -> Option<Instant> {
        self.front.deadline()
    }

    /// The front has seen the event.
    fn on_stop(&mut self, _: &StopReason) {}
}

impl Drop for FrontDriver {
    fn drop(&mut self) {
        self.program.has_stopped.store(true, Ordering::SeqCst);
        self.fronts.borrow().end();
    }
}
