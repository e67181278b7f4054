//! Commands that take effect once, although a client outside the cluster retries them on other nodes.
//!
//! Each replica and client of `quorate-node` runs this protocol. A program sets only its [`KeyLimits`].
//!
//! **Guarantees.** A command takes effect at most once, however often it is repeated. Each request has one
//! outcome within the timeout. A failure says whether the request may have had an effect. All
//! requests go to one cluster, until that cluster is restored from its data. The caller learns of a restore
//! through a failed request.
//!
//! **Assumes.** Clients choose random IDs. A connection keeps its messages in order.
//!
//! ```text
//!  Session --Request--> any node --log--> Executions on each node: new, repeated, or too late to tell
//!     ^                    |
//!     +-----Response-------+
//! ```
//!
//! **How it works.** `Session` numbers its commands, and acknowledges those that have completed, as in RIFL
//! (Lee et al., SOSP 2015, section 4). `Executions` is part of the replicated state, and remembers the
//! entry of each command that a client may repeat. A `Sequencer` consults
//! `Executions` for each entry.
//!
//! The commands that a client sends in one turn form a *run*, and have consecutive numbers. The session, the
//! log and `Executions` do their work once for each run. They split a run where its commands fare
//! differently, so each command has the outcome that it would have alone.
//!
//! A session is never opened or closed. Instead, each command carries a [command index](crate::CommandIndex)
//! that was committed before the command's first attempt. When `Executions` evicts a session, it remembers
//! the index of that session's last use. A command that carries a later index cannot be among the evicted
//! commands, so it is safe to execute. An idle client can therefore continue after its session was evicted.
//!
//! **Leaves out** the order of commands that are in flight together, and the replies: the node that runs the
//! application stores them by the indexes of their commands.

mod addresses;
mod affiliation;
mod executions;
mod keys;
mod message;
#[doc(hidden)]
pub mod sequencer;
mod session;

#[doc(hidden)]
pub use executions::{Executions, Precedent};
#[doc(hidden)]
pub use keys::KeysFull;
pub use keys::{KeyLimits, MAX_KEY_BYTES};
#[doc(hidden)]
pub use message::{CommandId, CommandName, Heartbeat, Refusal, Remedy, Request, Response};
#[doc(hidden)]
pub use session::{Action, Cause, Failure, Input, Kind, MAX_REQUESTS, Session, WINDOW_BYTES};

/// Serializes bytes in one call. Serde would pass a plain slice byte by byte.
struct Whole<'b>(&'b [u8]);

impl serde::Serialize for Whole<'_> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.0)
    }
}
