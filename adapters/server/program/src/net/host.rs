//! Binds the frontends of a node to its handle, to the clocks, and to threads for their jobs.

use crate::monitor::metrics::ClientMetrics;
use quorate::NodeId;
use quorate_frontend::{Host, Job, NodeHandle, RequestKind, Time, Value, Worker};
use quorate_node::backup::{Backup, BlockStream};
use rustix::time::{ClockId, clock_gettime};
use std::cell::RefCell;
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::runtime;

/// Implements `Host` for all frontends of a node: provides clocks, worker threads and metrics.
#[derive(Debug)]
pub(super) struct Program {
    pub(super) node: OnceLock<NodeHandle>,
    pub(super) metrics: Arc<ClientMetrics>,
    /// The runtime whose blocking threads execute jobs.
    runtime: runtime::Handle,
}

impl Program {
    pub(super) fn new() -> Self {
        Self { node: OnceLock::new(), metrics: Arc::default(), runtime: runtime::Handle::current() }
    }

    pub(super) fn time(&self) -> Time {
        Time { now: self.node.get().map(NodeHandle::now).unwrap_or_default(), unix: time_of_day() }
    }
}

pub(super) fn time_of_day() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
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

    fn encode_backup(&self, backup: Backup) -> BlockStream {
        let (job, blocks) = backup.into_stream();
        self.runtime.spawn_blocking(job);
        blocks
    }

    fn is_connected(&self, peer: NodeId) -> bool {
        self.node.get().is_some_and(|node| node.is_connected(peer))
    }

    fn on_reply(&self, kind: RequestKind, time: Duration, reply: &Value) {
        self.metrics.on_reply(kind, time, reply);
    }

    fn on_commit(&self, time: Duration) {
        self.metrics.commits.record(time);
    }
}
