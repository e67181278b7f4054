//! Lets commands that [can wait](Application::can_wait) share the sync and the messages of the next command.
//!
//! Only the leader defers commands, so they reach the log in the order of their arrival there. A deferred
//! command is like one on its way to the leader: it has no effect yet, and its node sends it again to the
//! next leader.

use super::{LogOperation, Replicated};
use crate::space::{HeapOnly, Window};
use crate::{Application, Instant, Space};

/// A leader defers no more commands than these, which are worth a sync of their own.
const MAX_DEFERRED: usize = 16;

/// The deferred commands, oldest first, and the end of their wait. Without one, they only wait for space in
/// the log.
pub(super) type Deferred<C, S> = (<S as Space>::Queue<LogOperation<C>, MAX_DEFERRED>, Option<Instant>);

impl<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize>
    Replicated<A, S, SESSIONS, REPLIES>
{
    /// Other applications have no code for this.
    pub(super) const DEFERS: bool = S::IS_ON_HEAP && !A::MAX_DEFERRAL.is_zero();

    /// Appends an operation of a session to the leader's log, now or soon. Returns whether there was space.
    #[inline(always)]
    pub(super) fn propose_or_defer(&mut self, operation: LogOperation<A::Command>) -> bool {
        if !Self::DEFERS {
            return self.propose(operation);
        }
        if self.can_wait(&operation)
            && let Some((queue, until)) =
                self.deferred.get_mut().filter(|(queue, _)| queue.len() < MAX_DEFERRED)
        {
            if queue.is_empty() {
                *until = Some(self.now.after(A::MAX_DEFERRAL));
            }
            return queue.push_back(operation).is_ok();
        }
        // Rule replicated.defer.order: No command overtakes a deferred one.
        let has_space = self.propose_deferred();
        has_space && self.propose(operation)
    }

    /// Ends the wait of the deferred commands. Returns true if the log had space for all.
    pub(super) fn propose_deferred(&mut self) -> bool {
        while let Some(operation) = self.deferred(0).cloned() {
            let is_proposed = self.propose(operation);
            if let Some((queue, until)) = self.deferred.get_mut() {
                *until = None;
                if !is_proposed {
                    return false;
                }
                queue.pop_front();
            }
        }
        true
    }

    /// Ends the wait if a write is due anyway, or its time is over.
    pub(super) fn propose_if_due(&mut self) {
        if self.raft.has_unsaved() || self.deferral_deadline().is_none_or(|until| until <= self.now) {
            self.propose_deferred();
        }
    }

    /// Ends the wait if an applied entry has made a deferred command urgent.
    pub(super) fn propose_urgent(&mut self) {
        if !(0..MAX_DEFERRED).map_while(|at| self.deferred(at)).all(|operation| self.can_wait(operation)) {
            self.propose_deferred();
        }
    }

    pub(super) fn deferral_deadline(&self) -> Option<Instant> {
        self.deferred.get()?.1
    }

    pub(super) fn deferred(&self, at: usize) -> Option<&LogOperation<A::Command>> {
        self.deferred.get().filter(|_| Self::DEFERS)?.0.get(at)
    }

    fn can_wait(&self, operation: &LogOperation<A::Command>) -> bool {
        operation.command().is_some_and(|command| self.application.can_wait(command))
    }
}
