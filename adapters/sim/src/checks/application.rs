//! The application of a user, as both its copies and its replicas see it.

use crate::BrokenInvariant;
use crate::base::laws;
use quorate_state::{Refusal, StateError, StateMachine};
use std::fmt::Debug;

/// A [`State`](quorate::State) or a [`StateMachine`] that implements `Debug`, as do its commands and replies.
pub trait Checkable: StateMachine<Command: Debug, Reply: Debug> + Debug {}

impl<S: StateMachine<Command: Debug, Reply: Debug> + Debug> Checkable for S {}

/// Checks a state. Returns the text by which it is compared.
pub(super) type Inspect<S> = Box<dyn Fn(&S) -> Result<String, BrokenInvariant>>;

/// The error of a method of the application, as a violation.
pub(super) fn failed(method: &'static str) -> impl Fn(StateError) -> BrokenInvariant {
    move |error| BrokenInvariant::new(laws::NO_FAILURE, format!("`{method}`: {error}"))
}

/// The result of `apply`. A refusal is an answer like any other, and any other error a violation.
pub(super) fn answer_of<T>(result: Result<T, StateError>) -> Result<Result<T, Refusal>, BrokenInvariant> {
    match result {
        Ok(reply) => Ok(Ok(reply)),
        Err(error) => Refusal::find(&*error).cloned().map(Err).ok_or_else(|| failed("apply")(error)),
    }
}

/// The version that a `Replica` demands for a command.
pub(super) fn version_of<A: Checkable>(command: &A::Command) -> u8 {
    A::version_of(command).max(quorate::codec::lossless_version(command))
}
