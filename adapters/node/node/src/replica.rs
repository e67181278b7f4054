//! A replicated state machine, on any runtime.
//!
//! ```text
//!  api         the builder, the handles, and the ports for operators
//!  service     connects the three parts
//!  requests    callers, from their arrival until the log has ordered them
//!  copies      when the state is hashed or copied, and what becomes of the copy
//!  applier     the jobs that run the state, in place or on a thread
//! ```
//!
//! The command log orders commands as bytes, and passes each on exactly once. The application applies the
//! commands in jobs, so slow work stops no heartbeats. At most `backlog_bytes` of entries wait for the
//! application in its backlog. Further entries wait in the log, and a node that falls far behind needs a
//! snapshot like any slow follower.
//!
//! The node is the same code for all applications. Only the handles, and a thin layer over the state,
//! know the type of that state.

pub(crate) mod api;
mod applier;
mod copies;
mod health;
mod recovery;
#[cfg(feature = "redb")]
pub mod redb;
mod remote;
#[cfg(feature = "backup")]
mod replay;
mod requests;
mod service;
#[cfg(test)]
mod tests;
mod types;

pub use crate::error::{Error, ErrorKind};
pub use crate::limits::MAX_COMMAND_BYTES;
pub(crate) use api::backup;
pub use api::builder::{ReplicaBuilder, ReplicaKind};
pub use api::client::ClientHandle;
pub use api::command::CommandRequest;
pub use api::connect::{Client, ClientBuilder, ClientLaunch, RunningClient};
pub use api::handle::ReplicaHandle;
pub use api::json::Json;
pub(crate) use api::launch::ReplicaSettings;
pub use api::launch::{ReplicaLaunch, ReplicaRuntime, RunningReplica};
pub use api::locks::{LockGuard, Locks};
pub use api::query::Query;
pub use api::replica::Replica;
pub(crate) use api::replica::unless_shut_down;
pub use api::watch::{Watch, Watched};
#[doc(hidden)]
pub use quorate_state::internals::{StateCopy, StoredTables};
use quorate_state::internals::{find_cause, short_name};
#[doc(inline)]
pub use quorate_state::{
    DamagedState, EncodingCheck, Refusal, SnapshotCost, StateError, StateMachine, StateWriter,
};
pub use recovery::CommandRef;
#[doc(hidden)]
pub use recovery::offline;
pub(crate) use recovery::{doubts, fill_empty_directory};
#[doc(hidden)]
pub use remote::Remote;
#[cfg(feature = "backup")]
pub use replay::{Replay, ReplayStep};
#[doc(hidden)]
pub use service::StateService;
#[doc(hidden)]
pub use types::log::CommandLog;
pub use types::status::{Member, Status};
pub use types::updates::{Change, Updates};
pub(crate) use types::{nesting, schema, stamped};
