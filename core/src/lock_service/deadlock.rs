//! Detection of deadlocks: sessions that wait for each other in a cycle.

use super::options::OptionsStorage;
use super::queues::{LockQueues, Waiter};
use super::{Name, SessionId};
use crate::Space;
use heapless::Vec;

/// Maximum number of waits that a search visits, and so the length of the longest cycle that it finds. It
/// looks at as many holders of each lock.
pub const MAX_CYCLE: usize = 16;

/// Wait that others depend on.
struct Visited {
    /// Position of the waiter.
    at: usize,
    /// Position of the visited wait that depends on it; `None` for the new request.
    dependent: Option<usize>,
}

impl<S: Space, const LOCKS: usize, const WAITERS: usize, const NAME: usize, T: OptionsStorage>
    LockQueues<S, LOCKS, WAITERS, NAME, T>
{
    /// Returns the waits that would wait for a new request of a session, in a cycle: the first one blocks the
    /// request, and the last one waits for a lock of the session. Returns none if there is no cycle, or only
    /// a longer one.
    ///
    /// A request depends on the waiter before it. It also depends on each holder that has to leave, if that
    /// does nothing else while it waits itself. A semaphore with several permits depends on none of its
    /// holders.
    pub(super) fn cycle(
        &self,
        session: SessionId,
        name: &Name<NAME>,
        max_holders: u32,
    ) -> Vec<&Waiter<NAME, T>, MAX_CYCLE> {
        let (first, queue) = self.waiters_of(name);
        let is_upgrade = self.holders.find(name, session).is_some();
        let position = if is_upgrade { first } else { first + queue.len() };
        let mut visited: Vec<Visited, MAX_CYCLE> = Vec::new();
        let (mut request, mut dependent) = ((session, name, max_holders, position), None);
        // Each turn handles another visited wait.
        loop {
            let (waiting, name, max_holders, position) = request;
            let holders = self.holders.of(name).1.iter();
            let leaving = holders
                .filter(|holder| holder.session != waiting && max_holders.min(holder.max_holders()) == 1)
                .take(MAX_CYCLE);
            // Rule lock.deadlock: A request does not wait for its own session.
            if dependent.is_some() && leaving.clone().any(|holder| holder.session == session) {
                return self.path(&visited, dependent);
            }
            for (at, waiter) in self.waiters.iter().enumerate() {
                let is_before = at + 1 == position && waiter.name == *name;
                let blocks = waiter.blocks_session() || waiter.is_upgrade() && waiter.name == *name;
                let is_needed =
                    is_before || blocks && leaving.clone().any(|holder| holder.session == waiter.session);
                if is_needed
                    && !visited.iter().any(|wait| wait.at == at)
                    && visited.push(Visited { at, dependent }).is_err()
                {
                    return Vec::new();
                }
            }
            let next = dependent.map_or(0, |last| last + 1);
            let Some((at, waiter)) =
                visited.get(next).and_then(|wait| Some((wait.at, self.waiters.get(wait.at)?)))
            else {
                return Vec::new();
            };
            request = (waiter.session, &waiter.name, waiter.max_holders(), at);
            dependent = Some(next);
        }
    }

    /// The visited waits from the first one to `last`.
    fn path(&self, visited: &[Visited], last: Option<usize>) -> Vec<&Waiter<NAME, T>, MAX_CYCLE> {
        let dependents = core::iter::successors(last, |&at| visited.get(at)?.dependent);
        let waits = dependents.filter_map(|at| self.waiters.get(visited.get(at)?.at));
        let mut path: Vec<_, MAX_CYCLE> = waits.collect();
        path.reverse();
        path
    }
}
