//! Serves the calls that come as data. Those of a client may be anything.

use std::panic::catch_unwind;

use bytes::Bytes;
use quorate::lock_service::{self, lease_holder::Action};
use quorate::{Index, codec};
use serde::Serialize;

use super::StateService;
use crate::node::reply::map;
use crate::replica::backlog::Waiter;
use crate::replica::call::{Answer, Call, LockCall};
use crate::replica::log::{Encoded, MAX_COMMAND_BYTES, Verdict};
use crate::replica::submission::Submission;
use crate::replica::{Error, ErrorKind, StateMachine};

impl<S: StateMachine> StateService<S> {
    pub(super) fn on_call(&mut self, call: Call, waiter: Waiter<Answer>) {
        match call {
            Call::Command(command) => match version_of::<S>(&command) {
                Ok(version) => {
                    let answer =
                        |(reply, index)| Ok(Answer::Value(index, encode(&reply).map_err(Error::in_doubt)?));
                    self.queue(Submission::Command(Encoded { version, ..command }, waiter.and_then(answer)));
                }
                Err(error) => waiter.fail(error),
            },
            Call::Lock(call) => self.queue(Submission::Lock(call, waiter)),
        }
    }

    /// The log has judged the command in the entry `index`.
    pub(super) fn on_verdict(&mut self, index: Index, verdict: &Verdict, waiter: Waiter<(S::Reply, Index)>) {
        match *verdict {
            Verdict::Accepted => self.backlog.add_command(index, waiter),
            Verdict::LockLost | Verdict::Lock(_) => {
                waiter.fail(Error::lock_lost("the log has refused the command"))
            }
        }
    }

    pub(super) fn on_lock_reply(
        &mut self,
        call: &LockCall,
        reply: lock_service::Reply,
        waiter: Waiter<Answer>,
    ) {
        if let (lock_service::Reply::Queued { .. }, Action::Acquire(session), Some(patience)) =
            (&reply, call.action, call.patience)
        {
            self.lock_waits.add(session, self.now.after(patience.min(self.timeout)), waiter.reply);
        } else {
            waiter.reply.answer(Ok(Answer::Lock(reply)));
        }
    }
}

impl<T: 'static> Waiter<T> {
    /// The same caller, for a result that is converted first.
    fn and_then<U>(self, convert: impl FnOnce(U) -> Result<T, Error> + Send + 'static) -> Waiter<U> {
        Waiter {
            arrived_at: self.arrived_at,
            reply: map(self.reply, |result: Result<U, Error>| result.and_then(convert)),
        }
    }
}

/// Checks a command, and returns the first version that knows it.
fn version_of<S: StateMachine>(Encoded { bytes, .. }: &Encoded) -> Result<u8, Error> {
    if bytes.len() > MAX_COMMAND_BYTES {
        return Err(Error::new(ErrorKind::Refused, "the command is too large"));
    }
    let bytes = &**bytes;
    let version = catch_unwind(|| codec::decode_exact(bytes).ok().map(|command| S::version_of(&command)));
    // Rule replica.call.decodes: No client can put a command in the log that stops the nodes.
    version.ok().flatten().ok_or_else(|| {
        Error::new(
            ErrorKind::Outdated,
            "the node cannot decode the command: run the same release on client and nodes",
        )
    })
}

pub(in crate::replica) fn encode(value: &impl Serialize) -> Result<Bytes, Error> {
    let mut bytes = Vec::new();
    let encoded = codec::encode(value, &mut bytes);
    encoded
        .map(|()| bytes.into())
        .map_err(|_| Error::new(ErrorKind::Refused, "the value cannot be encoded: correct its `Serialize`"))
}
