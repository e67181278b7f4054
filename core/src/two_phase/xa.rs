//! Two-phase commit between databases, with a coordinator that is replicated.
//!
//! A *resource* is a database that prepares transactions itself, as PostgreSQL does with `PREPARE
//! TRANSACTION`. The part of a transaction at one resource is a *branch*. The [`Coordinator`] is a replicated
//! [`State`](crate::State) with all branches, votes and decisions. A [`Participant`] runs beside each
//! resource, and stores nothing. The participant compares the resource with its node's copy of the
//! coordinator, then calls the resource or reports to the coordinator. `Transactions` of `quorate-tokio` and
//! of `quorate-threads` runs both.
//!
//! Sources: The Open Group, *The XA Specification*, 1991, section 2.3 and `xa_recover`; J. Gray, L. Lamport,
//! *Consensus on Transaction Commit*, ACM TODS 31(1), 2006, section 4.2.
//!
//! # Guarantees
//!
//! - A transaction commits only if all its resources have prepared it. Its decision never changes.
//! - A transaction is decided as long as a majority of the nodes runs, whichever node began it.
//! - A resource prepares a transaction at most once. One process never has two calls for the same transaction
//!   in progress.
//! - Transactions do not deadlock across resources, unless a node moves while they run. The resources of a
//!   transaction prepare it one after another, in the order of their addresses. Different transactions are
//!   prepared concurrently.
//! - **No abort is presumed.** A transaction is in the log before any resource prepares it. So if a prepared
//!   transaction has no record, the log with that record was lost. The transaction stays prepared, *in
//!   doubt*, until an operator decides it.
//! - **A new cluster trusts only the decisions that were known to be committed.** Any other transaction of
//!   the old log is in doubt too, whatever that log says: see [`Coordinator::doubt_decisions_after`].
//! - Of the transactions with one key, at most one commits, as long as the coordinator remembers the key.
//!
//! # Assumptions
//!
//! A prepared transaction survives a crash of its resource. Committing or aborting a transaction that is not
//! prepared succeeds without an effect.
//!
//! The cluster is not rolled back to a copy of its log in which a transaction still collects its votes. If no
//! running node has a later log, the nodes cannot tell such a rollback from a crash. Bootstrapping a new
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

pub use crate::base::decision::Decision;
#[doc(hidden)]
pub use command::MAX_FAILURE_BYTES;
pub use command::{Begin, Command, Failure, Incarnation, Limits, Rejection, Reply, Report};
pub use coordinator::Coordinator;
pub use participant::{Call, Counters, Participant};
pub use status::{Abort, Outcome, Status};

/// The largest encoded write of one resource.
pub const MAX_WRITE_BYTES: usize = 64 << 10;
/// The longest key of a transaction.
pub const MAX_KEY_BYTES: usize = 128;
/// The maximum number of branches of one resource, including those in doubt.
pub const MAX_BRANCHES: usize = 4096;
