//! Counts for an application that bills locks and sessions to accounts. On the heap, none visits the rows
//! that it counts.

use super::LockTable;
use crate::EntryMeta;
use crate::base::rows::Rows;
use crate::lock_service::{OptionsStorage, SessionId, TableSpace};
use core::num::NonZeroU32;
use core::ops::RangeInclusive;

impl<
    S: TableSpace,
    const SESSIONS: usize,
    const LOCKS: usize,
    const WAITERS: usize,
    const NAME: usize,
    T: OptionsStorage,
> LockTable<S, SESSIONS, LOCKS, WAITERS, NAME, T>
{
    /// The number of holders, and of waiters, whose options have one of these accounts. A holder counts until
    /// its delay is over.
    #[doc(hidden)]
    pub fn requests_billed_to(&self, accounts: RangeInclusive<NonZeroU32>) -> (usize, usize) {
        let accounts = u64::from(accounts.start().get())..=u64::from(accounts.end().get());
        (self.queues.holders.count_billed(accounts.clone()), self.queues.count_billed_waits(accounts))
    }

    /// The [used locks](Self::used_locks), and all other waiters that have an account.
    #[doc(hidden)]
    pub fn billed_locks(&self) -> usize {
        self.queues.holders.rows.count() + self.queues.count_shared_or_billed_waits()
    }

    /// The sessions that have ended in this entry so far. Their notifications stay unread.
    #[doc(hidden)]
    pub fn ended_sessions(&self, now: EntryMeta) -> impl Iterator<Item = SessionId> {
        self.notifications.ended_sessions(now.index)
    }
}
