//! The requests that a replica takes, and those among them that wait for its log.

use quorate::{Index, Instant};

use super::applier::{Frozen, Reader, Value};
use super::backlog::{CommandWaiter, Waiter};
use super::call::{Answer, Call, LockCall};
use super::log::Encoded;
use super::{Error, StateMachine};
use crate::node::Reply;

/// A request to a replica.
pub struct Request<S: StateMachine>(pub(super) RequestKind<S>);

pub(super) enum RequestKind<S: StateMachine> {
    Command(Encoded, Reply<Result<(S::Reply, Index), Error>>),
    Call(Call, Reply<Result<Answer, Error>>),
    /// Follows all commands that any node has answered.
    Read(Reader<S>, Reply<Result<Value, Error>>),
    /// Reads the state as this node has it.
    LocalRead(Reader<S>, Reply<Result<Value, Error>>),
    #[cfg_attr(not(feature = "backup"), expect(dead_code, reason = "backups need it"))]
    Freeze(Reply<Result<Frozen, Error>>),
}

/// A request that needs a majority.
pub(super) enum Submission<S: StateMachine> {
    Command(Encoded, CommandWaiter<S>),
    Lock(Box<LockCall>, Waiter<Answer>),
    Read(Reader<S>, Waiter<Value>),
}

impl<S: StateMachine> Request<S> {
    pub(super) fn fail(self, error: Error) {
        match self.0 {
            RequestKind::Command(_, reply) => reply.answer(Err(error)),
            RequestKind::Read(_, reply) | RequestKind::LocalRead(_, reply) => reply.answer(Err(error)),
            RequestKind::Call(_, reply) => reply.answer(Err(error)),
            RequestKind::Freeze(reply) => reply.answer(Err(error)),
        };
    }
}

impl<S: StateMachine> Submission<S> {
    pub(super) const fn arrived_at(&self) -> Instant {
        match self {
            Self::Command(_, waiter) => waiter.arrived_at,
            Self::Lock(_, waiter) => waiter.arrived_at,
            Self::Read(_, waiter) => waiter.arrived_at,
        }
    }

    pub(super) fn is_wanted(&self) -> bool {
        match self {
            Self::Command(_, waiter) => waiter.reply.is_waiting(),
            Self::Lock(_, waiter) => waiter.reply.is_waiting(),
            Self::Read(_, waiter) => waiter.reply.is_waiting(),
        }
    }

    pub(super) fn size_bytes(&self) -> usize {
        if let Self::Command(command, _) = self { command.bytes.len() } else { 0 }
    }

    pub(super) fn fail(self, error: Error) {
        match self {
            Self::Command(_, waiter) => waiter.fail(error),
            Self::Lock(_, waiter) => waiter.fail(error),
            Self::Read(_, waiter) => waiter.fail(error),
        }
    }
}
