//! The requests to the service of a replica.

use std::time::Duration;

use quorate::exactly_once::sequencer::{CapacityChange, Encoded, LockName, Operation};
use quorate::{ClusterId, CommandIndex};

use crate::error::Error;
use crate::node::Reply;
use crate::replica::applier::waiter::Executed;
use crate::replica::applier::worker::{Frozen, Reader, Value};
use crate::replica::types::call::{Answer, LockRequest};

/// A request to a replica, with the caller that waits for its result. The handles of the node make requests
/// directly. The node makes one from each [`Call`](crate::replica::types::call::Call) of a client.
#[allow(private_interfaces, reason = "the trait `Service` names this type, but no other crate uses it")]
pub enum Request {
    /// Appends a command to the log.
    Command(Encoded, Reply<Result<Executed, Error>>),
    /// Appends a call of a lock session to the log, or waits for its news.
    Lock(LockRequest, Reply<Result<Answer, Error>>),
    /// Takes a lock from its holders. The result tells whether it was held.
    BreakLock(Box<LockName>, Reply<Result<bool, Error>>),
    /// Changes the limits of the lock table.
    SetLimits(Box<CapacityChange>, Reply<Result<(), Error>>),
    /// Reads the state after all commands that any node has answered.
    Read(Reader, Reply<Result<Value, Error>>),
    /// Reads the state as this node has it.
    LocalRead(Reader, Reply<Result<Value, Error>>),
    /// Waits up to `timeout` for events under a key, after an entry.
    Watch { key: String, after: CommandIndex, timeout: Duration, reply: Reply<Result<Answer, Error>> },
    /// Copies the state for a backup.
    Freeze(Reply<Result<Frozen, Error>>),
}

impl Request {
    /// Returns true if the request may change the state or the lock table.
    pub(crate) const fn is_write(&self) -> bool {
        matches!(self, Self::Command(..) | Self::Lock(..) | Self::BreakLock(..) | Self::SetLimits(..))
    }

    pub(crate) const fn command(&self) -> Option<&Encoded> {
        if let Self::Command(command, _) = self { Some(command) } else { None }
    }

    /// The entry for the log, if the request is for the lock table.
    pub(crate) fn lock_operation(&self) -> Option<Operation> {
        match self {
            Self::Lock(LockRequest::Single(call), _) => Some(Operation::Lock(call.clone())),
            Self::Lock(LockRequest::Batch(batch), _) => Some(Operation::Locks(vec![(**batch).clone()])),
            Self::SetLimits(change, _) => Some(Operation::LockCapacity(change.clone())),
            Self::BreakLock(name, _) => Some(Operation::BreakLock(name.clone())),
            Self::Command(..)
            | Self::Lock(LockRequest::News(_), _)
            | Self::Read(..)
            | Self::LocalRead(..)
            | Self::Watch { .. }
            | Self::Freeze(_) => None,
        }
    }

    /// Returns false once the caller has left.
    pub(crate) fn is_wanted(&self) -> bool {
        match self {
            Self::Command(_, reply) => reply.is_waiting(),
            Self::Lock(_, reply) | Self::Watch { reply, .. } => reply.is_waiting(),
            Self::Read(_, reply) | Self::LocalRead(_, reply) => reply.is_waiting(),
            Self::BreakLock(_, reply) => reply.is_waiting(),
            Self::SetLimits(_, reply) => reply.is_waiting(),
            Self::Freeze(reply) => reply.is_waiting(),
        }
    }

    /// The size of a command. Other requests are small, and count as zero.
    pub(crate) fn size_bytes(&self) -> usize {
        self.command().map_or(0, |command| command.bytes.len())
    }

    /// The cluster that has granted the lock on which the request relies.
    pub(crate) fn granting_cluster(&self) -> Option<ClusterId> {
        match self {
            Self::Command(command, _) => command.fence.as_ref().map(|fence| fence.cluster),
            Self::Lock(call, _) => call.granting_cluster(),
            Self::BreakLock(..)
            | Self::SetLimits(..)
            | Self::Read(..)
            | Self::LocalRead(..)
            | Self::Watch { .. }
            | Self::Freeze(_) => None,
        }
    }

    pub(crate) fn fail(self, error: Error) {
        match self {
            Self::Command(_, reply) => reply.answer(Err(error)),
            Self::Lock(_, reply) | Self::Watch { reply, .. } => reply.answer(Err(error)),
            Self::Read(_, reply) | Self::LocalRead(_, reply) => reply.answer(Err(error)),
            Self::BreakLock(_, reply) => reply.answer(Err(error)),
            Self::SetLimits(_, reply) => reply.answer(Err(error)),
            Self::Freeze(reply) => reply.answer(Err(error)),
        };
    }
}
