//! Blocking work, which a node hands to its event loop as values.
//!
//! A job owns the resources that it needs, such as the storage or the state of the application. The result of
//! the job returns those resources to the node. So no job waits for another job, and the node alone decides
//! the order of jobs.

use std::any::Any;
use std::io;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use quorate::NodeId;

use super::reason::StopReason;
use super::service::{CheckJob, Service, Work};
use super::snapshots::{SnapshotDone, SnapshotJob};
use super::store::{LogDone, LogJob};

/// Resolves `host:port` to IP addresses. The call may block.
pub type Resolver = Arc<dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync>;

/// Work that may block for any time. Run it on a thread, or in place under a watchdog if it
/// [is short](Work::is_short). Pass its result to [`RawNode::on_done`](crate::RawNode::on_done).
#[derive(derive_more::Debug)]
#[debug("Job({:?})", self.queue())]
#[must_use = "the node waits for the result"]
pub struct Job<S: Service>(pub(super) JobKind<S>);

pub(super) enum JobKind<S: Service> {
    Log(LogJob),
    Snapshot(SnapshotJob),
    LookUp(NodeId, String, Resolver),
    Application(S::Job),
    Check(CheckJob),
}

/// The result of a [`Job`].
#[derive(derive_more::Debug)]
#[debug("Done")]
#[must_use = "the node waits for the result"]
pub struct Done<S: Service>(pub(super) DoneKind<S>);

pub(super) enum DoneKind<S: Service> {
    Log(LogDone),
    Snapshot(SnapshotDone),
    LookUp(NodeId, io::Result<Vec<SocketAddr>>),
    Application(<S::Job as Work>::Done),
    Check(Box<dyn Any + Send>),
    Panicked(Queue, StopReason),
}

/// A class of jobs. A runtime must not make a job wait for a job of another class. Look-ups must not wait for
/// each other either.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Queue {
    /// Writes and reads the storage. A node has one such job at a time.
    Log,
    /// Calls the application. A node has one such job at a time.
    Application,
    /// Encodes or writes a snapshot. A node has one such job at a time.
    Snapshot,
    /// Hashes or decodes a copy of the state. A node has one such job at a time.
    Check,
    /// Looks up the name of a peer.
    LookUp,
}

impl<S: Service> Job<S> {
    /// The queue that [`Action::Run`](super::Action::Run) names for this job.
    #[must_use]
    pub const fn queue(&self) -> Queue {
        match self.0 {
            JobKind::Log(_) => Queue::Log,
            JobKind::Snapshot(_) => Queue::Snapshot,
            JobKind::Check(_) => Queue::Check,
            JobKind::LookUp(..) => Queue::LookUp,
            JobKind::Application(_) => Queue::Application,
        }
    }
}

#[deny(clippy::missing_trait_methods)]
impl<S: Service> Work for Job<S> {
    type Done = Done<S>;

    /// Runs the job. A panic is caught, and becomes a result that stops the node.
    fn run(self) -> Done<S> {
        let queue = self.queue();
        let run = || match self.0 {
            JobKind::Log(job) => DoneKind::Log(job.run()),
            JobKind::Snapshot(job) => DoneKind::Snapshot(job.run()),
            JobKind::Check(job) => DoneKind::Check(job()),
            JobKind::LookUp(peer, name, resolve) => DoneKind::LookUp(peer, resolve(&name)),
            JobKind::Application(job) => DoneKind::Application(job.run()),
        };

        match catch_unwind(AssertUnwindSafe(run)) {
            Ok(done) => Done(done),
            Err(panic) => Done(DoneKind::Panicked(queue, StopReason::of_panic(&*panic))),
        }
    }

    fn is_short(&self) -> bool {
        match &self.0 {
            JobKind::Application(job) => job.is_short(),
            JobKind::Log(job) => job.is_short,
            JobKind::Snapshot(_) | JobKind::Check(_) | JobKind::LookUp(..) => false,
        }
    }
}
