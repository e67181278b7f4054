//! A replicated state machine, on any runtime.
//!
//! ```text
//!  ReplicaHandle --commands, reads--> StateService <--> Cluster<CommandLog>   one node
//!        ^                              |   |
//!        +----------- replies ----------+   +--jobs--> the StateMachine       on a thread of its own
//! ```
//!
//! The [`CommandLog`] orders commands as bytes, and passes each on exactly once. The application applies them
//! in jobs, so its work never delays a heartbeat. The application falls behind by `backlog_bytes` at most.
//! Beyond that the entries wait in the log, and then the node needs a snapshot like any other that is behind.

mod applier;
mod backlog;
#[cfg(feature = "backup")]
mod backup;
pub(crate) mod builder;
mod call;
mod client;
mod comparisons;
mod connect;
mod error;
mod handle;
mod history;
mod journal;
mod json;
mod lock_waits;
mod locks;
mod log;
#[cfg(feature = "prometheus")]
mod metrics;
mod node_port;
mod parcel;
mod port;
mod query;
#[cfg(feature = "redb")]
pub mod redb;
mod refusal;
mod remote;
mod request;
mod service;
mod state_directory;
mod state_machine;
mod state_type;
mod status;
#[cfg(test)]
mod tests;
mod updates;
mod watch;

pub use crate::limits::MAX_COMMAND_BYTES;
pub use builder::ReplicaBuilder;
pub(crate) use call::encode;
pub use client::ClientHandle;
pub use connect::{Client, ClientBuilder};
pub use error::{Error, ErrorKind};
pub use handle::ReplicaHandle;
pub use json::Json;
pub use locks::{LockGuard, Locks};
pub use log::CommandLog;
pub use query::Query;
use refusal::find_cause;
pub use refusal::{DamagedState, Refusal};
pub use remote::Remote;
pub use service::StateService;
pub use state_machine::{StateError, StateMachine, StateWriter};
pub use status::{Member, Status};
pub use updates::{Change, Updates};
pub use watch::{Watch, Watched};

use std::borrow::Borrow;
use std::fmt;
use std::ops::Deref;
use std::path::PathBuf;
use std::sync::Arc;

use crate::driver::{Node, Runtime};
use crate::node::StopReason;

/// One node of a replicated [`State`](quorate::State) or [`StateMachine`], with locks beside it, on the
/// runtime `R`. It stores its data, finds or joins its cluster, and heals after the loss of its disk.
///
/// Its requests are those of a [`ReplicaHandle`]. Clones refer to the same node, which stops as in a crash
/// when the last one is dropped.
#[must_use = "dropping a replica stops it as in a crash"]
pub struct Replica<S: StateMachine, R: ReplicaRuntime> {
    node: Arc<Node<StateService, R>>,
    handle: R::ReplicaHandle<S>,
}

impl<S: StateMachine, R: ReplicaRuntime> Replica<S, R> {
    /// Configures the node that the others reach at `address`, as `host:port`, with its data in `directory`.
    /// End with [`start`](ReplicaBuilder::start).
    pub fn at(address: impl Into<String>, directory: impl Into<PathBuf>) -> ReplicaBuilder<S, R> {
        ReplicaBuilder::new(address.into(), directory.into(), ())
    }

    /// Releases the locks of dropped guards, refuses further requests, hands the leadership over, answers the
    /// commands that the log has taken, and closes the files. If the future is dropped, the node may or may
    /// not stop: call it again.
    ///
    /// Fails if the node had stopped before for another reason, or if its disk or its application hangs.
    pub fn shutdown(&self) -> R::Output<Result<(), Error>> {
        let handle = self.handle.borrow().clone();
        R::wait(async move { handle.shutdown().await })
    }

    /// Waits until the node has stopped and closed its files.
    ///
    /// Fails unless it was shut down: it was removed, or its disk or its application has failed.
    pub fn stopped(&self) -> R::Output<Result<(), Error>> {
        let node = self.handle.borrow().port.node.clone();
        R::wait(async move { unless_shut_down(node.stopped().await) })
    }

    /// The node under this replica, with its counters, and with a way to cut connections in tests.
    #[must_use]
    pub fn node(&self) -> &R::Handle<StateService> {
        self.node.handle()
    }
}

/// A [`Runtime`] for replicas and their clients. One with futures names the handles of this module. One whose
/// calls block names wrappers of its own.
pub trait ReplicaRuntime: Runtime {
    /// The type to which a [`Replica`] dereferences.
    type ReplicaHandle<S: StateMachine>: From<ReplicaHandle<S>>
        + Borrow<ReplicaHandle<S>>
        + Clone
        + Send
        + Sync;
    /// The type to which a [`Client`] dereferences.
    type ClientHandle<S: StateMachine>: From<ClientHandle<S>> + Clone + Send + Sync;

    /// Runs a long job beside the node, such as writing a backup. By default it gets a thread with this name.
    ///
    /// # Errors
    /// The system lacks a thread for it.
    fn spawn_thread(name: &str, job: ThreadJob) -> std::io::Result<()> {
        std::thread::Builder::new().name(name.into()).spawn(job).map(drop)
    }
}

/// The work of [`ReplicaRuntime::spawn_thread`].
pub type ThreadJob = Box<dyn FnOnce() + Send>;

pub(crate) fn unless_shut_down(reason: StopReason) -> Result<(), Error> {
    if matches!(reason, StopReason::Shutdown) { Ok(()) } else { Err(reason.into()) }
}

impl<S: StateMachine, R: ReplicaRuntime> Deref for Replica<S, R> {
    type Target = R::ReplicaHandle<S>;

    fn deref(&self) -> &Self::Target {
        &self.handle
    }
}

impl<S: StateMachine, R: ReplicaRuntime> Clone for Replica<S, R> {
    fn clone(&self) -> Self {
        Self { node: Arc::clone(&self.node), handle: self.handle.clone() }
    }
}

impl<S: StateMachine, R: ReplicaRuntime> fmt::Debug for Replica<S, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Replica({})", self.handle.borrow().port.node.id())
    }
}
