//! Detection of deadlocks: sessions that wait for each other in a cycle.

use super::options::OptionsStorage;
use super::queues::{BLOCKED_SESSION, LockQueues, Waiter};
use super::space::TableSpace;
use super::{Name, SessionId};
use crate::base::rows::{Positions, Rows};
use heapless::Vec;

/// Maximum number of waits that a search visits, and so the length of the longest cycle that it finds. The
/// search also considers at most this many holders of each lock.
pub const MAX_CYCLE: usize = 16;

/// A wait that the search has reached from the new request.
struct Visited {
    waiter_position: usize,
    /// The wait from which the search reached this wait, as a position in the list of visited waits. `None`
    /// if the search came directly from the new request.
    dependent: Option<usize>,
}

/// The request whose dependencies the search examines: first the new request, then each visited wait.
struct Examined<'a, const NAME: usize> {
    session: SessionId,
    name: &'a Name<NAME>,
    max_holders: u32,
    /// Position that the request has in `waiters`, or would get.
    position: usize,
}

impl<S: TableSpace, const LOCKS: usize, const WAITERS: usize, const NAME: usize, T: OptionsStorage>
    LockQueues<S, LOCKS, WAITERS, NAME, T>
{
    /// Returns the cycle of waits that a new request of a session would close. The first wait blocks the
    /// request, and the last one waits for a lock of the session. The result is empty if there is no cycle of
    /// up to [`MAX_CYCLE`] waits.
    ///
    /// The search is breadth-first. A request depends on the waiter ahead of it. A request also depends on
    /// each holder that must release the lock first, if that holder is itself blocked in a wait. A request
    /// for a semaphore with several permits depends on no particular holder.
    pub(super) fn cycle(
        &self,
        session: SessionId,
        name: &Name<NAME>,
        max_holders: u32,
    ) -> Vec<&Waiter<NAME, T>, MAX_CYCLE> {
        let queue = self.waiters_of(name);
        let is_upgrade = self.holders.find(name, session).is_some();
        let position = if is_upgrade { queue.start } else { queue.end };

        let mut visited: Vec<Visited, MAX_CYCLE> = Vec::new();
        let mut request = Examined { session, name, max_holders, position };
        // Position of `request` in `visited`; `None` while it is the new request.
        let mut dependent = None;

        // Terminates: each turn examines another visited wait.
        loop {
            let blocking_holders = self
                .holders
                .rows
                .range(self.holders.of(request.name))
                // An exclusive holder is the only one, so the first holders decide.
                .take(MAX_CYCLE + 1)
                .filter(|holder| {
                    holder.session != request.session && request.max_holders.min(holder.max_holders()) == 1
                })
                .take(MAX_CYCLE);
            // Rule lock.deadlock: A request does not wait for its own session.
            if dependent.is_some() && blocking_holders.clone().any(|holder| holder.session == session) {
                return self.path(&visited, dependent);
            }

            let first_waiter = self.first_waiter(request.name);
            let ahead =
                first_waiter.filter(|(first, _)| *first < request.position).map(|_| request.position - 1);
            let upgrade = first_waiter.filter(|(_, waiter)| {
                waiter.is_upgrade() && blocking_holders.clone().any(|holder| holder.session == waiter.session)
            });
            let blocked = blocking_holders
                .flat_map(|holder| self.waiters.find_all(BLOCKED_SESSION, holder.session.get()));

            let earlier_count = visited.len();
            for waiter_position in ahead.into_iter().chain(upgrade.map(|(first, _)| first)).chain(blocked) {
                if !visited.iter().any(|wait| wait.waiter_position == waiter_position) {
                    let pushed = visited.push(Visited { waiter_position, dependent });
                    if pushed.is_err() {
                        return Vec::new();
                    }
                }
            }
            // The order of the search decides whether it finds a cycle within its limit.
            visited
                .get_mut(earlier_count..)
                .unwrap_or_default()
                .sort_unstable_by_key(|wait| wait.waiter_position);

            let next = dependent.map_or(0, |last| last + 1);
            let Some(&Visited { waiter_position, .. }) = visited.get(next) else { return Vec::new() };
            let Some(waiter) = self.waiters.at(waiter_position) else { return Vec::new() };
            request = Examined {
                session: waiter.session,
                name: &waiter.name,
                max_holders: waiter.max_holders(),
                position: waiter_position,
            };
            dependent = Some(next);
        }
    }

    /// Returns the chain of visited waits that leads from the new request to `last`.
    fn path(&self, visited: &[Visited], last: Option<usize>) -> Vec<&Waiter<NAME, T>, MAX_CYCLE> {
        let dependents = core::iter::successors(last, |&step| visited.get(step)?.dependent);
        let waits = dependents.filter_map(|step| self.waiters.at(visited.get(step)?.waiter_position));
        let mut path: Vec<_, MAX_CYCLE> = waits.collect();
        path.reverse();
        path
    }
}
