//! Queries of the lock table.

use super::{Name, SessionId, Token};
use crate::CommandIndex;
use core::time::Duration;

/// Locks in one page of [`Query::Locks`].
pub const PAGE_LEN: usize = 4;

/// Query, which changes nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Query<const NAME: usize = 64> {
    /// Holder of a lock: [`QueryReply::Owner`].
    Owner {
        /// If this lock is shared, the reply names the first holder.
        name: Name<NAME>,
    },
    /// Lease of a session: [`QueryReply::Session`].
    Session {
        /// The query does not renew the lease of this session.
        session: SessionId,
    },
    /// Asks if a session holds a lock or waits for it: [`QueryReply::Status`].
    Status {
        /// A session that has ended gets [`LockStatus::NotRequested`].
        session: SessionId,
        /// The lock to look up.
        name: Name<NAME>,
    },
    /// Page of locks that are held, sorted by name: [`QueryReply::Locks`].
    Locks {
        /// Last name of the previous page.
        after: Option<Name<NAME>>,
    },
    /// Number of sessions, locks and waiters: [`QueryReply::Totals`].
    Totals,
}

/// Reply to a [`Query`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum QueryReply<const NAME: usize = 64> {
    /// Holder of the lock; `None` if it is free.
    Owner(Option<Owner>),
    /// Lease of the session; `None` if it has ended.
    Session(Option<Lease>),
    /// Relation of the session to the lock.
    Status(LockStatus),
    /// Page of locks. Only the last one is shorter than [`PAGE_LEN`].
    Locks(heapless::Vec<HeldLock<NAME>, PAGE_LEN>),
    /// Number of sessions, locks and waiters.
    Totals(Totals),
}

/// Version of the holders of a lock, as an observer has seen them. The [`Default`] revision is older than all
/// other revisions.
///
/// Revisions only rise. An observer that passes its last revision to
/// [`LockTable::observe`](super::LockTable::observe) may miss intermediate states, but never the current one.
/// That holds even if the observer was disconnected, or has moved to another node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Revision(u64);

impl Revision {
    /// Creates a revision from a number that a client sent.
    pub const fn new(number: u64) -> Self {
        Self(number)
    }

    /// The number, for encoding and display.
    pub const fn get(self) -> u64 {
        self.0
    }

    /// The revision of a held lock whose holders last changed in the entry `changed_by`. Held locks have even
    /// revisions, and free locks odd ones.
    pub(super) const fn held(changed_by: CommandIndex) -> Self {
        Self(changed_by.get().saturating_mul(2))
    }

    /// The revision of a free lock, for an observer that has last seen `self`. The result is the first odd
    /// number that is not below `self`. Deriving it from the observer's revision spares the table from
    /// remembering free locks.
    pub(super) const fn free_after(self) -> Self {
        Self(self.0 | 1)
    }
}

/// Holder of a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Owner {
    /// [`SessionId::NONE`] during the delay after an expiry.
    pub session: SessionId,
    /// Fencing token of the grant.
    pub token: Token,
}

/// Relation of a session to a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockStatus {
    /// The session holds the lock.
    Held(Token),
    /// The session waits for the lock.
    Waiting {
        /// Number of waiters before this one.
        ahead: u32,
    },
    /// The session neither holds nor requests the lock.
    NotRequested,
}

/// Lease of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// Number that the client chose when it opened the session.
    pub client: u64,
    /// Approximate time until expiry. A client must not rely on it, and instead counts from the moment when
    /// it sent its last renewal.
    pub remaining: Duration,
    /// Duration of a full lease. Zero if the session cannot be renewed, because one of its locks was
    /// [broken](super::LockTable::break_lock).
    pub ttl: Duration,
}

/// Lock that is held.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeldLock<const NAME: usize = 64> {
    /// Pass the last name of a page as `after` to get the next page.
    pub name: Name<NAME>,
    /// The holder, or the first one of a shared lock.
    pub owner: Owner,
    /// Number of waiters.
    pub waiters: u32,
}

/// Number of sessions, locks and waiters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Totals {
    /// Open sessions.
    pub sessions: u32,
    /// Locks that are held. A shared lock counts once for each holder.
    pub locks: u32,
    /// Waiting requests, over all locks.
    pub waiters: u32,
}
