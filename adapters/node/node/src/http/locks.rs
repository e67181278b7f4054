//! The locks on the status page.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use quorate::Timestamp;
use quorate::lock_service::{LockTable, OptionsStorage, TableSpace};
use serde::{Serialize, Serializer};

/// Maximum number of locks on the page.
pub const MAX_LOCKS: usize = 20;
/// Maximum number of holders, and of waiters, whose locks are ranked. The search blocks the machine.
const MAX_RANKED: usize = 2_000;

/// A summary of a lock table.
#[derive(Clone, Debug)]
pub struct ObservedLocks {
    /// Up to [`MAX_LOCKS`] locks: first those with the most waiters, then those held longest. In a large
    /// table, only the first locks by name compete, with and without waiters.
    pub shown: Vec<ShownLock>,
    /// The number of holders.
    pub(super) held: u64,
    pub(super) waiters: u64,
    pub(super) sessions: u64,
}

/// A lock that sessions hold, or a key that is a lock.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ShownLock {
    /// Name of the lock or key. Bytes that are not UTF-8 are replaced.
    pub name: String,
    /// The session of the first holder. `None` if that session has expired, and the lock is in its delay.
    pub session: Option<u64>,
    /// The value that the first holder has set, such as its host name.
    pub value: String,
    /// The fencing token of the first holder.
    pub token: u64,
    /// The time for which the first holder has held the lock.
    #[serde(serialize_with = "as_seconds")]
    pub held_for: Duration,
    /// For a key, the seconds until it expires. A key has no session and no age. Its value is not shown,
    /// because the value is the secret of the holder.
    pub key_expires_in: Option<u64>,
    /// Number of holders.
    pub holders: usize,
    /// Number of sessions in its queue.
    pub waiters: usize,
}

impl ObservedLocks {
    /// Summarizes a table at the cluster time `now`.
    pub fn of<
        S: TableSpace,
        const SESSIONS: usize,
        const LOCKS: usize,
        const WAITERS: usize,
        const NAME: usize,
    >(
        table: &LockTable<S, SESSIONS, LOCKS, WAITERS, NAME, impl OptionsStorage>,
        now: Timestamp,
    ) -> Self {
        let rank = |name| {
            let since = table.holders(name).first().map(|holder| holder.since);
            (Reverse(table.waiters(name).len()), since, name)
        };
        let (holders, waiters) = table.requests();
        let held = holders.take(MAX_RANKED).map(|holder| &holder.name);
        let names = BTreeSet::from_iter(held.chain(waiters.take(MAX_RANKED).map(|waiter| &waiter.name)));
        let mut locks = Vec::from_iter(names.into_iter().map(rank));
        locks.sort_unstable();

        let shown = locks.iter().take(MAX_LOCKS).filter_map(|(.., name)| {
            let holders = table.holders(name);
            let first = holders.first()?;
            let value = first.options.as_ref().and_then(|options| options.borrow().value.as_ref());
            Some(ShownLock {
                name: String::from_utf8_lossy(&first.name).into_owned(),
                session: table.client(first.session).map(|_| first.session.get()),
                value: value.map(|value| String::from_utf8_lossy(value).into_owned()).unwrap_or_default(),
                token: first.token.get(),
                held_for: now.since(first.since),
                key_expires_in: None,
                holders: holders.len(),
                waiters: table.waiters(&first.name).len(),
            })
        });

        let totals = table.totals();
        Self {
            shown: shown.collect(),
            held: totals.locks.into(),
            waiters: totals.waiters.into(),
            sessions: totals.sessions.into(),
        }
    }
}

/// Serializes a duration as a number of seconds, because JSON has no type for durations.
pub(super) fn as_seconds<S: Serializer>(duration: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_f64(duration.as_secs_f64())
}
