//! Two-phase commit: several nodes apply a transaction, or none of them does.
//!
//! Sources: J. Gray, *Notes on Data Base Operating Systems*, 1978; C. Mohan, B. Lindsay, R. Obermarck,
//! *Transaction Management in the R\* Distributed Database Management System*, ACM TODS 11(4), 1986 (presumed
//! abort, read-only votes); P. Bernstein, V. Hadzilacos, N. Goodman, *Concurrency Control and Recovery in
//! Database Systems*, 1987, chapter 7 (cooperative termination).
//!
//! A [`Coordinator`] drives the transactions that begin at its node. A [`Participant`] votes and applies
//! decisions. [`TwoPhase`] combines the two. The application stores [`AppliedTransactions`] with its data,
//! and locks its keys itself, with a [`LockManager`](crate::two_phase::key_locks::LockManager) for example.
//! `xa` is for databases that prepare transactions themselves.
//!
//! # Guarantees
//!
//! - All nodes that decide reach the same decision, and no decision is reversed.
//! - A transaction commits only if all participants vote yes. If all participants vote yes and nothing fails,
//!   the transaction commits.
//! - A yes vote is durable before it is sent. A decision to commit is durable before anyone learns it.
//! - Once failures are repaired, every transaction ends at every node.
//!
//! # Assumptions
//!
//! Nodes crash and restart with their durable records; Byzantine faults are not tolerated. Messages may be
//! lost, duplicated, reordered and delayed without bound. Clocks affect progress only.
//!
//! # States
//!
//! ```text
//! coordinator
//!   Preparing ------------> Deciding            all votes are in, and at least one is yes
//!   Preparing ------------> Completing          commit: all votes are read-only
//!   Preparing ------------> Completing          abort: a no vote, a timeout, wounded or cancelled
//!   Deciding -------------> Completing          the record of the commit is durable
//!   Completing -----------> (forgotten)         all yes voters have acknowledged, or it is an abort
//!
//! participant
//!   Preparing ------------> Prepared            the application votes yes or read-only
//!   Preparing ------------> (forgotten)         the application votes no
//!   Prepared -------------> Committing          the decision is to commit
//!   Prepared -------------> Aborted             the decision is to abort, or the participant has only read
//!   Prepared -------------> HeuristicDecision   an operator decides
//!   Committing -----------> Finished            the application has applied the commit
//!   HeuristicDecision ----> Finished            the coordinator's decision has arrived
//!   Aborted, Finished ----> (forgotten)         the record is written, and the outputs are sent
//! ```
//!
//! A transaction with one participant commits in one phase. The participant goes from `Preparing` to
//! `Committing`, and its acknowledgement takes the coordinator from `Preparing` to `Completing`. If the only
//! participant has made no writes, it goes to `ReadOnly` instead, and forgets the transaction once the vote
//! is sent.
//!
//! # Blocking
//!
//! A prepared participant waits for its coordinator, or for another participant that knows the decision.
//! While none of them is reachable, the participant stays in doubt and keeps its locks. An operator can then
//! make a [heuristic decision](participant::Request::DecideHeuristically).
//! `xa` (feature `alloc`) avoids blocking by replicating the coordinator's log.
//!
//! # Limits
//!
//! There are no trees of coordinators, and the last participant cannot take over the decision.

mod applied;
mod config;
pub mod coordinator;
mod durable_machine;
pub mod key_locks;
mod machine;
mod message;
pub mod participant;
mod queue;
mod record;
mod transaction;
mod transaction_table;
#[cfg(feature = "alloc")]
pub mod xa;

pub use applied::{AppliedTransactions, Revision};
pub use config::{Config, Counters};
pub use coordinator::Coordinator;
pub use machine::{ByRole, TwoPhase};
pub use message::{Message, Participants, PrepareId, Vote};
pub use participant::Participant;
#[doc(hidden)]
pub use record::CheckpointRecords;
pub use record::Record;
pub use transaction::{InvalidTransaction, Transaction};
