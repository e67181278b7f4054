//! Invariants of locks and wait queues.

use super::SessionId;
use super::holders::Holder;
use super::options::{OptionsStorage, has_options};
use super::queues::{LockQueues, Waiter};
use super::space::TableSpace;
use crate::base::rows::Rows;

impl<S: TableSpace, const LOCKS: usize, const WAITERS: usize, const NAME: usize, T: OptionsStorage>
    LockQueues<S, LOCKS, WAITERS, NAME, T>
{
    /// Checks the invariants, also for restored snapshots. The error names the broken rule.
    pub(super) fn check_invariants(&self, is_open: impl Fn(SessionId) -> bool) -> Result<(), &'static str> {
        // Only a lock with options can have several holders.
        let is_in_order = |left: &&Holder<NAME, T>, right: &&Holder<NAME, T>| {
            left.name < right.name || (has_options::<T>() && left.name == right.name)
        };
        if !self.holders.rows.all().is_sorted_by(is_in_order) {
            return Err("holders are sorted by lock");
        }
        if !self.waiters.all().is_sorted_by(|left, right| left.queue_position() < right.queue_position()) {
            return Err("waiters are sorted by lock and by the entry that queued them");
        }
        if self.holders.adjusted.is_none() && self.used_holder_slots() > S::RAISED_LIMIT.unwrap_or(LOCKS) {
            return Err("waiters for a shared lock have the capacity to hold it");
        }

        let mut previous = None;
        for (position, holder) in self.holders.rows.all().enumerate() {
            Self::check_holder(holder, &is_open)?;
            if has_options::<T>()
                && let Some(previous) = previous.replace(holder).filter(|other| other.name == holder.name)
            {
                self.check_sharing(position - 1, previous)?;
                self.check_sharing(position, holder)?;
            }
        }
        for (position, waiter) in self.waiters.all().enumerate() {
            self.check_waiter(position, waiter, &is_open)?;
        }
        Ok(())
    }

    /// Checks the invariants of one holder. The error states the invariant that is violated.
    fn check_holder(
        holder: &Holder<NAME, T>,
        is_open: &impl Fn(SessionId) -> bool,
    ) -> Result<(), &'static str> {
        if !is_open(holder.session) && !holder.is_delayed() {
            return Err("the holder of a lock has an open session");
        }
        if holder.token.entry() <= holder.session.entry() {
            return Err("a lock is granted after the holder's session was opened");
        }
        Ok(())
    }

    /// Checks the invariants of the holder at `position`, whose lock has other holders too.
    fn check_sharing(&self, position: usize, holder: &Holder<NAME, T>) -> Result<(), &'static str> {
        if self.holders.of(&holder.name).len() > holder.max_holders() as usize {
            return Err("the holders of a lock tolerate each other");
        }
        if !holder.is_delayed() {
            let first_grant = self.holders.find(&holder.name, holder.session).map(|(first, _)| first);
            if first_grant != Some(position) {
                return Err("a session holds a lock once");
            }
        }
        Ok(())
    }

    /// Checks the invariants of one waiter and its queue. The error states the invariant that is violated.
    fn check_waiter(
        &self,
        position: usize,
        waiter: &Waiter<NAME, T>,
        is_open: &impl Fn(SessionId) -> bool,
    ) -> Result<(), &'static str> {
        if !is_open(waiter.session) {
            return Err("a waiter has an open session");
        }
        if !waiter.is_upgrade() {
            if waiter.queued_by <= waiter.session.entry() {
                return Err("a session waits after it was opened");
            }
            if self.holders.find(&waiter.name, waiter.session).is_some() {
                return Err("a session waits for its own lock only to exclude others");
            }
        }

        if self.find_wait(&waiter.name, waiter.session).is_none_or(|(first, _)| first != position) {
            return Err("a session waits for a lock once");
        }
        if self.waiters_of(&waiter.name).start == position
            && self.holders.admits(self.holders.of(&waiter.name), waiter.session, waiter.max_holders())
        {
            return Err("the first waiter and the holders do not tolerate each other");
        }
        Ok(())
    }
}
