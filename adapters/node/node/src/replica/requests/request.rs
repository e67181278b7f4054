//! The requests to the service of a replica.

use std::time::Duration;

use futures_channel::oneshot;
use quorate::exactly_once::sequencer::{
    CapacityChange, Commands, Encoded, LockBatch, LockName, Operation, Run,
};
use quorate::{ClusterId, CommandIndex};

use crate::error::Error;
use crate::node::Reply;
use crate::replica::applier::worker::{Frozen, Reader};
use crate::replica::types::call::{Answer, LockRequest};
use crate::replica::types::callers::{Callers, Executed};
use crate::replica::types::cluster::LogView;
use crate::sync::Joinable;

/// The most reads of a run.
const MAX_READS: usize = Commands::MAX_COUNT as usize;

/// A request to a replica, with the callers that wait for its results. The handles of the node make requests
/// directly. The node makes them from each [`Call`](crate::replica::types::call::Call) of a client.
#[allow(private_interfaces, reason = "the trait `Service` names this type, but no other crate uses it")]
pub enum Request {
    /// Appends a run of commands to the log.
    Commands(Run, Callers),
    /// Appends a call of a lock session to the log, or waits for its news.
    Lock(LockRequest, Reply<Result<Answer, Error>>),
    /// Takes a lock from its holders. The result tells whether it was held.
    BreakLock(Box<LockName>, Reply<Result<bool, Error>>),
    /// Changes the limits of the lock table.
    SetLimits(Box<CapacityChange>, Reply<Result<(), Error>>),
    /// Runs reads of the state.
    Reads(ReadKind, Vec<Reader>, Callers),
    /// Waits up to `timeout` for events under a key, after an entry.
    Watch { key: String, after: CommandIndex, timeout: Duration, reply: Reply<Result<Answer, Error>> },
    /// Copies the state for a backup.
    Freeze(Reply<Result<Frozen, Error>>),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadKind {
    /// Sees the state after all commands that any node has answered.
    Linearizable,
    /// Sees the state as this node has it.
    Local,
}

impl Request {
    /// The number of callers. All limits count these, and not requests.
    pub(crate) fn count(&self) -> usize {
        match self {
            Self::Commands(_, callers) | Self::Reads(_, _, callers) => callers.count(),
            Self::Lock(..)
            | Self::BreakLock(..)
            | Self::SetLimits(..)
            | Self::Watch { .. }
            | Self::Freeze(_) => 1,
        }
    }

    /// Removes the first `count` commands or reads of a longer run, and returns them.
    pub(crate) fn split_to(&mut self, count: usize) -> Self {
        match self {
            Self::Commands(run, callers) => Self::Commands(run.split_to(count), callers.split_to(count)),
            Self::Reads(kind, reads, callers) => {
                Self::Reads(*kind, reads.drain(..count).collect(), callers.split_to(count))
            }
            Self::Lock(..)
            | Self::BreakLock(..)
            | Self::SetLimits(..)
            | Self::Watch { .. }
            | Self::Freeze(_) => {
                unreachable!("only a run has several callers")
            }
        }
    }

    /// Returns true if the request may change the state or the lock table.
    pub(crate) const fn is_write(&self) -> bool {
        matches!(self, Self::Commands(..) | Self::Lock(..) | Self::BreakLock(..) | Self::SetLimits(..))
    }

    pub(crate) const fn run(&self) -> Option<&Run> {
        if let Self::Commands(run, _) = self { Some(run) } else { None }
    }

    /// Returns true for commands of a version that this node does not know to be active.
    pub(crate) fn is_early(&self, log: &LogView) -> bool {
        self.run().is_some_and(|run| run.version > log.active_version())
    }

    pub(crate) const fn lock_batch(&self) -> Option<&LockBatch> {
        if let Self::Lock(LockRequest::Batch(batch), _) = self { Some(batch) } else { None }
    }

    /// The entry for the log, if the request is for the lock table and cannot share its entry.
    pub(crate) fn lock_operation(&self) -> Option<Operation> {
        match self {
            Self::Lock(LockRequest::Single(call), _) => Some(Operation::Lock(call.clone())),
            Self::SetLimits(change, _) => Some(Operation::LockCapacity(change.clone())),
            Self::BreakLock(name, _) => Some(Operation::BreakLock(name.clone())),
            Self::Commands(..)
            | Self::Lock(LockRequest::Batch(_) | LockRequest::News(_), _)
            | Self::Reads(..)
            | Self::Watch { .. }
            | Self::Freeze(_) => None,
        }
    }

    /// The number of callers at the front that still wait, up to `max_count`.
    pub(crate) fn wanted_count(&self, max_count: usize) -> usize {
        let is_waiting = match self {
            Self::Commands(_, callers) | Self::Reads(_, _, callers) => {
                return callers.waiting().take(max_count).take_while(|is_waiting| *is_waiting).count();
            }
            Self::Lock(_, reply) | Self::Watch { reply, .. } => reply.is_waiting(),
            Self::BreakLock(_, reply) => reply.is_waiting(),
            Self::SetLimits(_, reply) => reply.is_waiting(),
            Self::Freeze(reply) => reply.is_waiting(),
        };
        usize::from(is_waiting).min(max_count)
    }

    /// The size of the commands. Other requests are small, and count as zero.
    pub(crate) fn size_bytes(&self) -> usize {
        self.run().map_or(0, Run::size_bytes)
    }

    /// The cluster that has granted the lock on which the request relies.
    pub(crate) fn granting_cluster(&self) -> Option<ClusterId> {
        match self {
            Self::Commands(run, _) => run.fence.as_ref().map(|fence| fence.cluster),
            Self::Lock(call, _) => call.granting_cluster(),
            Self::BreakLock(..)
            | Self::SetLimits(..)
            | Self::Reads(..)
            | Self::Watch { .. }
            | Self::Freeze(_) => None,
        }
    }

    pub(crate) fn fail(self, error: Error) {
        match self {
            Self::Commands(_, callers) | Self::Reads(_, _, callers) => callers.fail(&error),
            Self::Lock(_, reply) | Self::Watch { reply, .. } => _ = reply.answer(Err(error)),
            Self::BreakLock(_, reply) => _ = reply.answer(Err(error)),
            Self::SetLimits(_, reply) => _ = reply.answer(Err(error)),
            Self::Freeze(reply) => _ = reply.answer(Err(error)),
        }
    }
}

/// A command of this process.
impl Joinable<Request> for (Encoded, oneshot::Sender<Executed>) {
    fn follows(&self, earlier: &Request) -> bool {
        matches!(earlier, Request::Commands(..))
    }

    fn join(self, earlier: &mut Request) -> Result<(), Self> {
        let Request::Commands(run, Callers::Local(callers)) = earlier else { return Err(self) };
        let has_joined = run.try_push(&self.0);
        if !has_joined {
            return Err(self);
        }
        callers.push_back(self.1);
        Ok(())
    }

    fn alone(self) -> Request {
        let (command, caller) = self;
        Request::Commands(command.into(), Callers::Local([caller].into()))
    }
}

/// A read of this process.
impl Joinable<Request> for (ReadKind, Reader, oneshot::Sender<Executed>) {
    fn follows(&self, earlier: &Request) -> bool {
        matches!(earlier, Request::Reads(kind, ..) if *kind == self.0)
    }

    fn join(self, earlier: &mut Request) -> Result<(), Self> {
        let Request::Reads(_, reads, Callers::Local(callers)) = earlier else { return Err(self) };
        if reads.len() >= MAX_READS {
            return Err(self);
        }

        let (_, read, caller) = self;
        reads.push(read);
        callers.push_back(caller);
        Ok(())
    }

    fn alone(self) -> Request {
        let (kind, read, caller) = self;
        Request::Reads(kind, vec![read], Callers::Local([caller].into()))
    }
}
