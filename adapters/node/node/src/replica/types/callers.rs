//! The callers of a run of commands or reads, in this process or at a client.

use std::any::Any;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};

use futures_channel::oneshot;
use quorate::CommandIndex;

use super::call::Answer;
use crate::error::Error;
use crate::network::ConnectionId;
use crate::node::Caller;
use crate::sync::lock;

/// The result of a read or the reply to a command, with its type erased. The caller downcasts the value.
pub(crate) type Value = Box<dyn Any + Send>;

/// The reply to a command with the command's index, or the result of a read with the index that it has seen.
pub(crate) type Executed = Result<(Value, CommandIndex), Error>;

/// The results that wait for the next step, which sends them to their clients.
pub(crate) type Outbox = Arc<Mutex<Vec<(Ticket, VecDeque<Executed>)>>>;

pub(crate) fn downcast<T: 'static>(value: Value) -> T {
    *value.downcast().expect("a caller gets the result of its own request")
}

/// One caller for each command or read of a run, in their order.
pub(crate) enum Callers {
    Local(VecDeque<oneshot::Sender<Executed>>),
    Remote(RemoteCallers),
}

/// Consecutive requests of a client. The value of each result is an [`Answer`], unless it is the reply to a
/// command.
pub(crate) struct RemoteCallers {
    pub(crate) ticket: Ticket,
    /// Has no owner once the client has left.
    pub(crate) presence: Weak<()>,
    pub(crate) outbox: Outbox,
    /// The size of the requests of all clients. These requests count until they are answered or dropped.
    pub(crate) request_bytes: Arc<AtomicUsize>,
}

/// The requests that a result belongs to, and what they count towards the limits of their client.
#[derive(Clone, Copy)]
pub(crate) struct Ticket {
    pub(crate) client: ConnectionId,
    /// The number of the first request.
    pub(crate) number: u64,
    pub(crate) count: usize,
    pub(crate) size_bytes: usize,
    pub(crate) class: Class,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Class {
    Command,
    Query,
    /// A call to the lock table, which nothing holds back.
    Lock,
    Other,
}

impl Callers {
    pub(crate) fn count(&self) -> usize {
        match self {
            Self::Local(callers) => callers.len(),
            Self::Remote(callers) => callers.ticket.count,
        }
    }

    /// For each caller, whether it still waits.
    pub(crate) fn waiting(&self) -> impl Iterator<Item = bool> {
        (0..self.count()).map(move |offset| match self {
            Self::Local(callers) => !callers[offset].is_canceled(),
            Self::Remote(callers) => callers.is_waiting(),
        })
    }

    /// Removes the first `count` callers, and returns them.
    pub(crate) fn split_to(&mut self, count: usize) -> Self {
        match self {
            Self::Local(callers) if count == callers.len() => Self::Local(std::mem::take(callers)),
            Self::Local(callers) => Self::Local(callers.drain(..count).collect()),
            Self::Remote(callers) => Self::Remote(callers.split_to(count)),
        }
    }

    /// Gives each caller the result that `result_at` returns for its offset.
    pub(crate) fn answer(self, mut result_at: impl FnMut(usize) -> Executed) {
        match self {
            Self::Local(callers) => {
                for (offset, caller) in callers.into_iter().enumerate() {
                    // This fails only if the caller has left.
                    let _ = caller.send(result_at(offset));
                }
            }
            Self::Remote(callers) => callers.complete(result_at),
        }
    }

    pub(crate) fn fail(self, error: &Error) {
        self.answer(|_| Err(error.clone()));
    }
}

impl RemoteCallers {
    pub(crate) fn split_to(&mut self, count: usize) -> Self {
        Self {
            ticket: self.ticket.split_to(count),
            presence: Weak::clone(&self.presence),
            outbox: Arc::clone(&self.outbox),
            request_bytes: Arc::clone(&self.request_bytes),
        }
    }

    pub(crate) fn fail(self, error: &Error) {
        self.complete(|_| Err(error.clone()));
    }

    fn complete(self, result_at: impl FnMut(usize) -> Executed) {
        let results = (0..self.ticket.count).map(result_at).collect();
        lock(&self.outbox).push((self.ticket, results));
    }
}

/// A request that is no command or read has one caller.
impl Caller<Result<Answer, Error>> for RemoteCallers {
    fn is_waiting(&self) -> bool {
        self.presence.strong_count() > 0
    }

    fn answer(self: Box<Self>, result: Result<Answer, Error>) -> bool {
        let result = result.map(|answer| (Box::new(answer) as Value, CommandIndex::default()));
        lock(&self.outbox).push((self.ticket, VecDeque::from([result])));
        self.is_waiting()
    }
}

impl Drop for RemoteCallers {
    fn drop(&mut self) {
        self.request_bytes.fetch_sub(self.ticket.size_bytes, Ordering::Relaxed);
    }
}

impl Ticket {
    /// Removes the first `count` requests, and returns their ticket. Each counts with the average size.
    pub(crate) fn split_to(&mut self, count: usize) -> Self {
        let size_bytes = self.size_bytes * count / self.count.max(1);
        let first = Self { count, size_bytes, ..*self };

        self.number = self.number.wrapping_add(count as u64);
        self.count -= count;
        self.size_bytes -= size_bytes;
        first
    }
}

impl Class {
    /// Returns true for a command or a query, whose answer may be large and is never dropped.
    pub(crate) const fn is_work(self) -> bool {
        matches!(self, Self::Command | Self::Query)
    }
}
