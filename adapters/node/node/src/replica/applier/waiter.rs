//! A caller that waits for the application.

use quorate::{CommandIndex, Instant};

use super::worker::Value;
use crate::error::Error;
use crate::node::Reply;

/// The reply of the application to a command, and the index of the command's entry.
pub(crate) type Executed = (Value, CommandIndex);

/// A caller, with the time at which its request has arrived.
pub(crate) struct Waiter<T> {
    pub(crate) arrived_at: Instant,
    pub(crate) reply: Reply<Result<T, Error>>,
}

impl<T> Waiter<T> {
    pub(crate) fn fail(self, error: Error) {
        self.reply.answer(Err(error));
    }

    /// Fails the caller if it has arrived at `cutoff` or earlier. Returns the caller if it still waits.
    pub(crate) fn unless_late(self, cutoff: Instant, error: impl FnOnce() -> Error) -> Option<Self> {
        if self.arrived_at <= cutoff {
            self.fail(error());
            return None;
        }
        self.reply.is_waiting().then_some(self)
    }
}
