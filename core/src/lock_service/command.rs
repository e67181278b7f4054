//! Commands, replies and notifications.

use super::options::{LockOptions, OptionsStorage};
use super::{Name, NoOptions, SessionId, Token, Ttl};
use core::time::Duration;
use serde::{Deserialize, Serialize};

/// Command to the lock table. A client may repeat it if the reply was lost.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Command<const NAME: usize = 64, T = NoOptions> {
    /// Opens a session, or renews the one that this client has open: [`Reply::Opened`].
    Open {
        /// Random number chosen by the client, so that a retry finds the same session.
        client: u64,
        /// Lease duration. A retry may change it, but never shortens the current lease.
        ttl: Ttl,
    },
    /// Renews the lease of a session: [`Reply::Renewed`].
    Renew {
        /// If this session has ended, the reply is [`Reply::SessionExpired`].
        session: SessionId,
    },
    /// Ends a session: [`Reply::Closed`]. Its locks pass to the next waiters, and its own requests are
    /// cancelled.
    Close {
        /// If this session has ended already, the reply is the same.
        session: SessionId,
    },
    /// Acquires a lock: [`Reply::Granted`], [`Reply::Queued`] or [`Reply::Held`].
    Acquire {
        /// The session that requests the lock.
        session: SessionId,
        /// The lock to acquire. It exists only while it is held.
        name: Name<NAME>,
        /// Behaviour if another session holds the lock.
        wait: Wait,
    },
    /// Releases a lock, which passes to the next waiter: [`Reply::Released`].
    Release {
        /// The session that holds the lock.
        session: SessionId,
        /// The lock to release.
        name: Name<NAME>,
        /// Token of the grant. With any other token, the reply is [`Reply::NotHeld`].
        token: Token,
    },
    /// Cancels a request that waits for a lock: [`Reply::Cancelled`], or [`Reply::Granted`] if the session
    /// holds the lock.
    Cancel {
        /// The waiting session.
        session: SessionId,
        /// The lock whose queue the session leaves.
        name: Name<NAME>,
    },
    /// Acquires a lock with these options: as [`Acquire`](Self::Acquire), or [`Reply::Deadlock`].
    ///
    /// If the session holds the lock and now tolerates fewer other holders, the request is an upgrade. An
    /// upgrade waits ahead of all other waiters, and gets a new token. The session keeps its earlier grant
    /// while it waits, and also if the wait fails.
    AcquireWith {
        /// Options of the request.
        options: T,
        /// The session that requests the lock.
        session: SessionId,
        /// The lock to acquire. It exists only while it is held.
        name: Name<NAME>,
        /// Behaviour if the lock is not available.
        wait: Wait,
    },
    /// Changes the options of a grant: [`Reply::Updated`]. The session tolerates at least as many holders as
    /// before, so the update can admit waiters. The value and the delay are unchanged unless the new options
    /// set them. The token stays valid.
    Update {
        /// The new options.
        options: T,
        /// The session that holds the lock.
        session: SessionId,
        /// The lock that the session holds.
        name: Name<NAME>,
        /// Token of the grant. With any other token, the reply is [`Reply::NotHeld`].
        token: Token,
    },
    /// Undoes an [`Attempt`](super::Attempt), unless another request relies on it. The command ends the
    /// attempt's wait, and releases the attempt's grant unless the grant is final.
    ///
    /// Returns [`Reply::Released`] or [`Reply::Cancelled`]. Returns [`Reply::Granted`] if the lock was
    /// granted in this very entry; the caller then has to repeat the command.
    Abandon {
        /// The session of the attempt.
        session: SessionId,
        /// The lock that the attempt has requested.
        name: Name<NAME>,
        /// ID of the attempt.
        attempt: u64,
    },
}

impl<const NAME: usize, T> Command<NAME, T> {
    /// Name of the lock; `None` for commands about a whole session.
    pub const fn name(&self) -> Option<&Name<NAME>> {
        match self {
            Self::Open { .. } | Self::Renew { .. } | Self::Close { .. } => None,
            Self::Acquire { name, .. }
            | Self::Release { name, .. }
            | Self::Cancel { name, .. }
            | Self::AcquireWith { name, .. }
            | Self::Update { name, .. }
            | Self::Abandon { name, .. } => Some(name),
        }
    }

    /// Session and lock of a request that can wait.
    pub const fn acquires(&self) -> Option<(SessionId, &Name<NAME>)> {
        match self {
            Self::Acquire { session, name, .. } | Self::AcquireWith { session, name, .. } => {
                Some((*session, name))
            }
            _ => None,
        }
    }
}

impl<const NAME: usize, T: OptionsStorage> crate::Command for Command<NAME, T> {
    fn size_bytes(&self) -> usize {
        /// Upper bound on the encoded bytes of a command without its name: variant (1), session (10), kind of
        /// wait (1), and the duration of the wait (10 + 5).
        const NUMBERS: usize = 27;
        /// Upper bound for options without the value: holders (5), delay (11), attempt (12), flags and the
        /// length of the value.
        const OPTIONS: usize = 32;
        match self {
            Self::Open { .. } | Self::Renew { .. } | Self::Close { .. } => NUMBERS,
            Self::Acquire { name, .. }
            | Self::Release { name, .. }
            | Self::Cancel { name, .. }
            | Self::Abandon { name, .. } => NUMBERS + 1 + name.len(),
            Self::AcquireWith { options, name, .. } | Self::Update { options, name, .. } => {
                let options: &LockOptions = options.borrow();
                NUMBERS + 1 + name.len() + OPTIONS + options.value.as_ref().map_or(0, |value| value.len())
            }
        }
    }
}

/// Behaviour if another session holds the lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Wait {
    /// Return [`Reply::Held`].
    No,
    /// Wait in the queue, at most this long in cluster time.
    AtMost(Duration),
    /// Wait in the queue until the lock is granted, the request is cancelled, or the session ends.
    Unlimited,
}

/// Reply to a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Reply {
    /// The session is open, with a full lease.
    Opened {
        /// Later commands name the session by this ID.
        session: SessionId,
    },
    /// The session has a full lease again.
    Renewed,
    /// The session does not exist any more.
    Closed,
    /// The session holds the lock, since this command or an earlier one.
    Granted {
        /// Fencing token, which the client passes to the protected resource.
        token: Token,
    },
    /// Another session holds the lock, and this one waits. A [`Notification`] reports the end of the wait.
    Queued {
        /// Number of waiters before this one.
        ahead: u32,
    },
    /// Another session holds the lock, and this one does not wait.
    Held,
    /// The lock is released.
    Released,
    /// The session does not hold the lock with this token. The command had no effect.
    NotHeld,
    /// The session does not wait for the lock any more.
    Cancelled,
    /// The session has expired or never existed, or one of its locks was
    /// [broken](super::LockTable::break_lock). Its client may rely on none of its locks. The command had no
    /// effect.
    SessionExpired,
    /// A limit is reached. The command had no effect.
    Full(Limit),
    /// The wait would never end, because the request would wait for sessions that are themselves waiting for
    /// the requesting session. The command had no effect. [`LockTable::cycle`](super::LockTable::cycle)
    /// returns the waits of those sessions.
    Deadlock,
    /// The session holds the lock with the new options.
    Updated,
}

/// Limit of the table, the same on every replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Limit {
    /// Open sessions.
    Sessions,
    /// Holders of locks, and waiters for shared ones. A free lock takes no space.
    Locks,
    /// Waiting requests, over all locks.
    Waiters,
}

/// Event of the lock table. Each wait ends with one notification: about the session and the lock, or about
/// the end of the session.
///
/// The notifications of an entry start with the sessions that ended. If a wait times out in the entry that
/// also ends its session, both are reported.
///
/// A node that loads a snapshot skips the notifications of the entries that the snapshot covers. Such a node
/// uses [`Query::Status`](super::Query::Status) to update its waiting clients.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Notification<const NAME: usize = 64> {
    /// The session got the lock.
    Granted {
        /// The session that waited.
        session: SessionId,
        /// The lock that the session now holds.
        name: Name<NAME>,
        /// Fencing token, which the client passes to the protected resource.
        token: Token,
    },
    /// The wait reached its time limit, its latest attempt was abandoned, or another lock of its session was
    /// broken. A client that has time left should request the lock again.
    TimedOut {
        /// The session that waited.
        session: SessionId,
        /// The lock whose queue the session has left.
        name: Name<NAME>,
    },
    /// The request was cancelled.
    Cancelled {
        /// The session that waited.
        session: SessionId,
        /// The lock whose queue the session has left.
        name: Name<NAME>,
    },
    /// The lease of the session expired. The session has no locks and no requests.
    Expired {
        /// This ID is never used again, so the client needs a new session.
        session: SessionId,
    },
    /// The session was closed. It has no locks and no requests.
    Closed {
        /// The session that [`Command::Close`] has named.
        session: SessionId,
    },
    /// The holders of a lock or their values changed. Only a table that supports lock options sends this
    /// notification.
    Changed {
        /// Name of the lock; `None` if the entry changed several.
        name: Option<Name<NAME>>,
    },
}
