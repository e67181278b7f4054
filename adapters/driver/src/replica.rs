//! A replicated state machine, for any driver. `Replica` of `quorate-tokio` and of `quorate-threads` is a
//! [`Handle`] with sockets and timers.
//!
//! ```text
//!  Handle --commands, reads--> bridge <--> Cluster<Log> --records--> storage thread
//!    ^                           |          (Raft, on the thread of the driver)
//!    +------ replies ------ applier thread: the StateMachine
//! ```
//!
//! The [`Log`] orders commands as bytes, and passes each on exactly once. The application applies them on a
//! thread of its own, so its work never delays a heartbeat. It cannot fall behind by more than the log holds:
//! only a snapshot shortens the log, and the application takes part in that.

mod applier;
#[cfg(feature = "backup")]
mod backup;
mod bridge;
mod builder;
mod error;
mod handle;
mod locks;
mod log;
#[cfg(feature = "prometheus")]
mod metrics;
mod shared;
mod state_directory;
mod state_machine;
mod status;

#[cfg(feature = "tls")]
pub use builder::SecureRuntime;
pub use builder::{Builder, Prepared, Runtime, WithoutIo};
pub use error::{Error, ErrorKind};
pub use handle::Handle;
pub use locks::{LockGuard, Locks};
pub use log::{Log, MAX_COMMAND_BYTES};
pub use state_machine::{StateError, StateMachine, StateWriter};
pub use status::{Change, Member, Status, Updates};
