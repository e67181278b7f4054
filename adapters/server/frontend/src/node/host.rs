//! What the frontend needs from the program or the simulator around it.

use crate::resp::Value;
use futures_util::stream::{self, StreamExt};
use quorate::NodeId;
use quorate_node::backup::{Backup, BlockStream};
use std::any::Any;
use std::fmt;
use std::time::Duration;

/// The driver of a [`Frontend`](crate::Frontend). Its methods must not block, or call the frontend.
pub trait Host: Send + Sync + 'static {
    /// Asks the driver to run a step of the node soon.
    fn wake(&self);

    /// Runs a job soon, where it delays neither the machine nor a connection. The frontend limits the number
    /// of jobs that run at a time.
    fn run(&self, job: Job);

    /// The processor time that the calling thread has used. A tenant is charged the difference between two
    /// readings.
    fn processor_time(&self) -> Duration {
        Duration::ZERO
    }

    /// Encodes a backup as blocks for a client, at the pace at which the stream is polled.
    fn encode_backup(&self, backup: Backup) -> BlockStream {
        let _ = backup;
        stream::iter([Ok(bytes::Bytes::new())]).boxed()
    }

    /// Returns true while this node has a connection to another one.
    fn is_connected(&self, node: NodeId) -> bool {
        let _ = node;
        true
    }

    /// Counts a reply, and the time since its request arrived.
    fn on_reply(&self, kind: RequestKind, time: Duration, reply: &Value) {
        let _ = (kind, time, reply);
    }

    /// Counts the time for which a command was in flight.
    fn on_commit(&self, time: Duration) {
        let _ = time;
    }
}

/// Work that may take seconds: running a script, or hashing a password. Dropping a job fails the request that
/// waits for it.
pub struct Job(pub(super) Box<dyn FnOnce(&mut Worker) + Send>);

impl fmt::Debug for Job {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Job")
    }
}

/// Runs one job after the other.
#[derive(Debug)]
pub struct Worker {
    pub(crate) stopwatch: fn() -> Duration,
    /// The Lua interpreter of the previous script. It is reused, because starting an interpreter takes longer
    /// than running most scripts.
    pub(crate) interpreter: Option<Box<dyn Any>>,
}

impl Worker {
    /// `stopwatch` returns the time since any fixed moment. If the stopwatch stands still, only
    /// [steps](crate::ScriptLimits::steps) limit a script, which makes scripts deterministic.
    #[must_use]
    pub fn new(stopwatch: fn() -> Duration) -> Self {
        Self { stopwatch, interpreter: None }
    }

    /// Runs a job, and wakes its request.
    pub fn run(&mut self, job: Job) {
        (job.0)(self);
    }
}

/// Kind of a request. The metrics separate the kinds, because their latencies differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestKind {
    /// Reads keys.
    Read,
    /// Changes keys, locks or sagas.
    Write,
    /// Runs a script, or goes through all keys.
    Transaction,
    /// Waits for a lock, an element or a step of a saga.
    Wait,
    /// Needs no other node.
    Local,
}
