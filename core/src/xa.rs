//! Two-phase commit between databases, with a coordinator that is replicated.
//!
//! A *resource* is a database that prepares transactions itself, as PostgreSQL does with
//! `PREPARE TRANSACTION`. Its part of a transaction is a *branch*. The [`Coordinator`] is a replicated
//! [`State`](crate::State) with all branches, votes and decisions. Beside each resource runs a
//! [`Participant`], which stores nothing: it compares the resource with its node's copy of the coordinator,
//! and calls the one or reports to the other. `Transactions` of `quorate-tokio` and of `quorate-threads` runs
//! both.
//!
//! Sources: The Open Group, *The XA Specification*, 1991, section 2.3 and `xa_recover`; J. Gray, L. Lamport,
//! *Consensus on Transaction Commit*, ACM TODS 31(1), 2006, section 4.2.
//!
//! # Guarantees
//!
//! - A transaction commits only if all its resources have prepared it. Its decision never changes.
//! - It is decided while a majority of the nodes runs, whichever node has begun it.
//! - A resource prepares a transaction at most once, and one process never makes two calls for it at a time.
//! - **No abort is presumed.** A transaction is in the log before any resource prepares it. So a prepared one
//!   without a record comes from a log that is lost. It stays prepared, *in doubt*, until an operator decides
//!   it.
//! - **A new cluster trusts only the decisions that were known to be committed.** Any other transaction of
//!   the old log is in doubt too, whatever that log says: see [`Coordinator::doubt_decisions_after`].
//! - Of the transactions with one key, at most one commits, as long as the coordinator remembers the key.
//!
//! # Assumptions
//!
//! A prepared transaction survives a crash of its resource. Committing or aborting one that is not prepared
//! succeeds without an effect. The cluster does not go on from a copy of its log in which a transaction still
//! collects its votes, with no later log among its running nodes: none could tell that from a crash. A new
//! cluster from that copy is safe.
//!
//! # States of a transaction
//!
//! ```text
//!   Begin --> Undecided --+-- all branches are prepared ---------------------> Committed
//!                 |       +-- a refusal, a timeout, a restart, an operator --> Aborted
//!                 | a new cluster has the log                                     |
//!                 v                                                               |
//!   Found --> InDoubt <------ a new cluster has the decision, but not its commit -'
//!                 '---------- an operator -----------------------------------> Committed or Aborted
//! ```
//!
//! **Not included:** read-only votes, one-phase commit, and isolation, which is the task of the resources.

mod branch;
mod command;
mod coordinator;
mod participant;
mod status;

pub use command::{Begin, Command, Failure, Incarnation, Limits, Rejection, Reply, Report};
pub use coordinator::Coordinator;
pub use participant::{Call, Counters, Participant};
pub use status::{Abort, Decision, Outcome, Status};

/// The largest encoded write of one resource.
pub const MAX_WRITE_BYTES: usize = 64 << 10;
/// The longest key of a transaction.
pub const MAX_KEY_BYTES: usize = 128;
/// The most branches of one resource, with those in doubt.
pub const MAX_BRANCHES: usize = 4096;
