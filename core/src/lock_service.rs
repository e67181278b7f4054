//! Distributed lock service: [`LockTable`] is the replicated state, an [`Application`](crate::Application).
//! [`WithLocks`] puts it beside a state. [`Lock`] holds a lock in the process of a node. It is built on
//! [`LeaseHolder`], which has the rules for a client with any transport.
//!
//! **A client can believe that it holds a lock after it has lost it.** It may be paused or disconnected while
//! its lease expires. Each grant therefore has a fencing [`Token`], higher than all earlier ones of the lock.
//! The protected resource must reject any token that is lower than the highest it has seen.
//!
//! # Guarantees
//!
//! - At most one session holds a lock after any log entry, unless all its holders have [`LockOptions`] that
//!   tolerate more.
//! - The token of a grant is the index of its log entry. Tokens of a lock increase and are never reused,
//!   across leader changes, snapshots, releases and expiries. Only sessions that share a lock can have the
//!   same token.
//! - Locks are granted in the order of the requests, so nobody starves. The entry that releases or expires a
//!   lock also grants it to the next waiters, so a free lock has no waiters.
//! - A session ends only when it is closed or expires. It expires in an entry whose time is at least one
//!   lease after its last renewal.
//! - A repeated command has no further effect. It returns the same result, except that a repeated release
//!   returns [`Reply::NotHeld`].
//! - Abandoning an [`Attempt`], however late, never releases a lock whose token another request has returned.
//!
//! # Assumptions
//!
//! Time advances only with log entries ([`EntryMeta::time`](crate::EntryMeta)). Between two entries it does
//! not advance faster than real time, so no lease expires early. A leader must keep time advancing, or the
//! sessions of crashed clients do not expire. `docs/internals/decisions.md` describes how.
//!
//! # States
//!
//! ```text
//!              Open                        Acquire, free
//!   (none) ---------> session    free ---------------------> held by A, token t
//!      ^                 |         ^                           |            |
//!      |    Close, or    |         |  A releases or expires,   |            | A releases or expires,
//!      +-- lease expired +         +--- no waiter -------------+            | B is the first waiter
//!                                                                           v
//!                                                             held by B, token t' > t
//! ```
//!
//! # Limits
//!
//! There are no lock hierarchies and no priorities. A lease belongs to a session: renewing it keeps all locks
//! of the session.
//!
//! On the heap, a command takes time in proportion to the logarithm of the table's size. The end of a session
//! takes that time for each of its locks. An `Adjustable` table spreads that work over several entries. In
//! any other table, a release also takes time for each remaining holder of a shared lock.

pub mod lease_holder;

mod attempt;
mod capacity;
mod command;
mod deadlock;
mod enlarged;
mod has_locks;
mod holders;
mod id;
mod invariants;
mod lease;
mod lock;
mod name;
mod notifications;
mod options;
mod query;
mod queues;
mod requests;
pub(crate) mod snapshot;
mod space;
mod table;
mod with_locks;

pub use attempt::{Attempt, Grant};
pub use capacity::Capacity;
pub use command::{Command, Limit, Notification, Reply, Wait};
pub use deadlock::MAX_CYCLE;
pub use enlarged::Enlarged;
#[doc(hidden)]
pub use enlarged::Limited;
#[doc(hidden)]
pub use has_locks::HasLocks;
pub use holders::Holder;
pub use id::{SessionId, Token, Ttl, TtlOutOfRange};
pub use lease_holder::LeaseHolder;
pub use lock::{Lock, LockChange};
pub use name::Name;
#[doc(hidden)]
pub use options::OptionsStorage;
pub use options::{LockOptions, NoOptions, Value};
pub use query::{HeldLock, Lease, LockStatus, Owner, PAGE_LEN, Query, QueryReply, Revision, Totals};
pub use queues::Waiter;
pub use requests::Requests;
#[doc(hidden)]
pub use space::TableSpace;
#[cfg(feature = "alloc")]
pub use space::{Adjustable, HostSpace};
pub use table::LockTable;
pub use with_locks::{StateOrLock, WithLocks};
