//! Sagas: work in several steps at independent services, which is completed or undone as a whole.
//!
//! [`SagaTable`] is the replicated state, an [`Application`](crate::Application). The table does not run the
//! steps itself. Workers claim the steps, perform them at their services, and answer. A work queue is a table
//! of sagas with one step each.
//!
//! **A step can run more than once, and can still run after its lease has expired.** The service must
//! recognise a repeated or late operation by the saga, the step and the [`Operation`].
//! `docs/protocols/guides/saga-barrier.md` shows how to do so with a database table.
//!
//! # Guarantees
//!
//! - Each saga ends: all its actions took effect, or each action that may have taken effect was compensated.
//! - Actions run in order, and compensations in reverse. A saga has at most one valid token at a time.
//! - The token of an attempt is the index of its log entry. The tokens of a saga strictly increase.
//! - Only a final failure, an abort or its deadline makes a saga compensate. A compensation is repeated until
//!   it is done.
//! - A saga that has neither ended nor started its pivot at its deadline is undone. If a worker holds a step
//!   at the deadline, the compensation waits at most until that worker's lease expires.
//! - A repeated command has no further effect, except [`Command::Claim`].
//! - A restored or recovered cluster trusts only the decisions that were known to be committed. Any other
//!   saga waits for an operator: see [`SagaTable::doubt_decisions_after`].
//!
//! # Assumptions
//!
//! Time advances only with log entries, as for [`lock_service`](crate::lock_service). A saga ends if some
//! worker can complete each of its operations.
//!
//! # States
//!
//! ```text
//!             claim               done                   done, last step
//!   waiting --------> running ------------> next action ----------------> done
//!      ^                 |
//!      |  retry, or      | final failure, abort, or deadline
//!      +- lease expired -+
//!                        v       done                        done, first step
//!             last started step -------> previous compensation ---------------> undone
//! ```
//!
//! # Ended sagas
//!
//! An ended saga is kept for a time that its client chooses. At first it stays whole, and its steps count
//! towards the capacity of the table. After [`Command::KeepOutcomes`], a table on the heap keeps only its
//! *outcome*: everything but the payloads of its steps. Outcomes have a limit of their own.
//!
//! # Limits
//!
//! Steps of a saga do not run in parallel. No step waits for a time, or depends on earlier results.

mod command;
#[cfg(feature = "alloc")]
mod outcomes;
mod progress;
mod query;
mod table;

pub use crate::base::decision::Decision;
pub use command::{Answer, Command, Notification, Operation, Reply, Step, Task, Text, Work};
#[cfg(feature = "alloc")]
pub use outcomes::{EXPIRIES_PER_ENTRY, OutcomeTotals};
pub use progress::STUCK_ATTEMPTS;
pub use query::{PAGE_LEN, Query, QueryReply, SagaStatus, SagaSummary, StepState, StepStatus};
pub use table::SagaTable;
