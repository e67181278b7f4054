//! A table whose capacity an entry has set. One session may then have millions of locks, so each entry does
//! only a part of the work of ending it.

use super::LockTable;
use crate::EntryMeta;
#[cfg(feature = "alloc")]
use crate::lock_service::{Adjustable, Capacity};
use crate::lock_service::{OptionsStorage, SessionId, TableSpace};
use core::time::Duration;

/// The most sessions, locks and waits that one entry removes because their sessions end.
const STEP_ROWS: usize = 2048;
/// The time between two steps. Without it, each entry of a burst would take a step.
const STEP_INTERVAL: Duration = Duration::from_millis(20);

#[cfg(feature = "alloc")]
impl<const SESSIONS: usize, const LOCKS: usize, const WAITERS: usize, const NAME: usize, T: OptionsStorage>
    LockTable<Adjustable, SESSIONS, LOCKS, WAITERS, NAME, T>
{
    /// The limits that apply to the next command.
    pub fn capacity(&self) -> Capacity {
        self.capacity_at(1)
    }

    /// Replaces the limits. This removes nothing, even if the table has more rows than they allow.
    ///
    /// A limit decides results, so call this only while you apply an entry. Snapshots carry the limits, and
    /// the first release cannot load such a snapshot.
    pub const fn set_capacity(&mut self, capacity: Capacity) {
        self.queues.holders.adjusted = Some(capacity);
    }
}

impl<
    S: TableSpace,
    const SESSIONS: usize,
    const LOCKS: usize,
    const WAITERS: usize,
    const NAME: usize,
    T: OptionsStorage,
> LockTable<S, SESSIONS, LOCKS, WAITERS, NAME, T>
{
    /// Returns true once an entry has set the limits of an `Adjustable` table.
    pub const fn is_adjusted(&self) -> bool {
        self.queues.holders.adjusted.is_some()
    }

    /// Returns true if a session has to end in later entries than the one that closes it.
    pub(super) fn closes_gradually(&self, now: EntryMeta, session: SessionId) -> bool {
        let (held, waiting) = self.requests_of(session);
        held + waiting > STEP_ROWS || self.queues.was_granted(session, now.index)
    }

    /// Takes one step at ending the sessions that are due, and passes their locks on.
    pub(super) fn expire_gradually(&mut self, now: EntryMeta) {
        let Self { sessions, queues, notifications, .. } = self;

        let mut ending = None;
        // Rule lock.gradual.step: An entry removes a bounded number of the rows of sessions that end.
        for _ in 0..STEP_ROWS {
            let Some(end) = ending.or_else(|| sessions.next_end(now)) else { break };
            ending = queues.take_from(now, end, notifications).then_some(end);
            if ending.is_none() {
                sessions.close(end.session());
                notifications.on_session_ended(now.index, end);
            }
        }

        // Rule lock.gradual.renew: A session that has lost some of its locks is never renewed.
        if let Some(end) = ending {
            sessions.end_later(now, end);
        }
        queues.expire_and_grant(now, &|session| sessions.contains(session), notifications);

        let next_step = now.time.after(STEP_INTERVAL);
        self.next_deadline =
            self.earliest_deadline().map(|due| if due <= now.time { next_step } else { due });
    }
}
