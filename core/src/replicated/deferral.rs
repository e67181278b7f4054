//! Lets commands that [can wait](Application::can_wait) share the sync and the messages of the next command.
//!
//! Only the leader defers commands, so they reach the log in the order of their arrival there. A deferred
//! command is like one on its way to the leader: it has no effect yet, and its node sends it again to the
//! next leader.

use super::{LogOperation, Replicated};
use crate::space::{HeapOnly, Window};
use crate::{Application, Instant, Space};
use core::fmt::Debug;

/// The maximum number of deferred commands. A batch of this size justifies a sync of its own.
const MAX_DEFERRED: usize = 16;

/// The commands that a leader has deferred.
#[derive(Debug)]
pub(super) struct Deferred<C: Debug, S: Space> {
    /// Oldest first.
    queue: S::Queue<LogOperation<C>, MAX_DEFERRED>,
    /// The time at which the leader appends the deferred commands at the latest. `None` if the commands only
    /// wait for space in the log.
    until: Option<Instant>,
}

impl<C: Debug, S: Space> Default for Deferred<C, S> {
    fn default() -> Self {
        Self { queue: Default::default(), until: None }
    }
}

impl<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize>
    Replicated<A, S, SESSIONS, REPLIES>
{
    /// True if the application defers commands. If false, the compiler omits the code of this module.
    pub(super) const DEFERS: bool = S::IS_ON_HEAP && !A::MAX_DEFERRAL.is_zero();

    /// Appends an operation of a session to the leader's log, now or soon. Returns whether there was space.
    #[inline(always)]
    pub(super) fn propose_or_defer(&mut self, operation: LogOperation<A::Command>) -> bool {
        if !Self::DEFERS {
            return self.propose(operation);
        }

        if self.can_wait(&operation)
            && let Some(deferred) = self.deferred.get_mut()
            && deferred.queue.len() < MAX_DEFERRED
        {
            if deferred.queue.is_empty() {
                deferred.until = Some(self.now.after(A::MAX_DEFERRAL));
            }
            return deferred.queue.push_back(operation).is_ok();
        }

        // Rule replicated.defer.order: No command overtakes a deferred one.
        let has_space = self.propose_deferred();
        has_space && self.propose(operation)
    }

    /// Appends the deferred commands to the log. Returns true if the log had space for all.
    pub(super) fn propose_deferred(&mut self) -> bool {
        while let Some(operation) = self.deferred(0).cloned() {
            let is_proposed = self.propose(operation);
            if let Some(deferred) = self.deferred.get_mut() {
                deferred.until = None;
                if !is_proposed {
                    return false;
                }
                deferred.queue.pop_front();
            }
        }
        true
    }

    /// Appends the deferred commands if a write is due anyway, if their wait has expired, or if they only
    /// wait for space.
    pub(super) fn propose_if_due(&mut self) {
        if self.raft.has_unsaved() || self.deferral_deadline().is_none_or(|until| until <= self.now) {
            self.propose_deferred();
        }
    }

    /// Appends the deferred commands if an applied entry has made one of them urgent.
    pub(super) fn propose_urgent(&mut self) {
        let can_all_wait = (0..MAX_DEFERRED)
            .map_while(|position| self.deferred(position))
            .all(|operation| self.can_wait(operation));
        if !can_all_wait {
            self.propose_deferred();
        }
    }

    pub(super) fn deferral_deadline(&self) -> Option<Instant> {
        self.deferred.get()?.until
    }

    pub(super) fn deferred(&self, position: usize) -> Option<&LogOperation<A::Command>> {
        if !Self::DEFERS {
            return None;
        }
        self.deferred.get()?.queue.get(position)
    }

    fn can_wait(&self, operation: &LogOperation<A::Command>) -> bool {
        operation.command().is_some_and(|command| self.application.can_wait(command))
    }
}
