//! The callers of a run that wait for the application.

use quorate::Instant;

use crate::error::Error;
use crate::replica::types::callers::{Callers, Executed, downcast};

pub(crate) struct Waiters {
    /// The time at which their run has arrived.
    pub(crate) arrived_at: Instant,
    pub(crate) callers: Callers,
    /// The callers have repeated a command that was executed. The value of their read is the result of that
    /// execution. If the read itself fails, the command has still had its effect.
    pub(crate) is_repetition: bool,
}

impl Waiters {
    pub(crate) const fn new(arrived_at: Instant, callers: Callers) -> Self {
        Self { arrived_at, callers, is_repetition: false }
    }

    pub(crate) fn count(&self) -> usize {
        self.callers.count()
    }

    /// Removes the first `count` callers, and returns them.
    pub(crate) fn split_to(&mut self, count: usize) -> Self {
        Self { callers: self.callers.split_to(count), ..*self }
    }

    /// Gives each caller the result that `result_at` returns for its offset.
    pub(crate) fn answer(self, mut result_at: impl FnMut(usize) -> Executed) {
        if self.is_repetition {
            self.callers.answer(|offset| downcast(result_at(offset).map_err(Error::in_doubt)?.0));
        } else {
            self.callers.answer(result_at);
        }
    }

    pub(crate) fn fail(self, error: &Error) {
        self.answer(|_| Err(error.clone()));
    }

    /// Fails the callers if they have arrived at `cutoff` or earlier. Returns them if any still waits.
    pub(crate) fn unless_late(self, cutoff: Instant, error: impl FnOnce() -> Error) -> Option<Self> {
        if self.arrived_at <= cutoff {
            self.fail(&error());
            return None;
        }
        let is_wanted = self.callers.waiting().any(|is_waiting| is_waiting);
        is_wanted.then_some(self)
    }
}
