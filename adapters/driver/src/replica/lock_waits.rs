//! The holders that wait at this node for their locks.

use std::collections::BTreeMap;

use quorate::Instant;
use quorate::lock_service::{self, SessionId};

use super::Error;
use super::call::Answer;
use crate::node::Reply;

/// The withheld reply to the request of each session, with the time at which it is due anyway. The lock table
/// bounds the sessions.
#[derive(Default)]
pub(super) struct LockWaits(BTreeMap<SessionId, (Instant, Reply<Result<Answer, Error>>)>);

/// Makes a holder ask again.
const QUEUED: Answer = Answer::Lock(lock_service::Reply::Queued { ahead: 0 });

impl LockWaits {
    pub(super) fn add(&mut self, session: SessionId, until: Instant, reply: Reply<Result<Answer, Error>>) {
        self.0.insert(session, (until, reply)).map(|(_, earlier)| earlier.answer(Ok(QUEUED)));
    }

    pub(super) fn on_ended(&mut self, session: SessionId, outcome: lock_service::Reply) {
        self.0.remove(&session).map(|(_, reply)| reply.answer(Ok(Answer::Lock(outcome))));
    }

    /// Answers those whose time has come up to `now`.
    pub(super) fn expire(&mut self, now: Instant) {
        let due = Vec::from_iter(
            self.0.iter().filter(|(_, (until, _))| *until <= now).map(|(session, _)| *session),
        );
        due.iter()
            .filter_map(|session| self.0.remove(session))
            .for_each(|(_, reply)| _ = reply.answer(Ok(QUEUED)));
    }
}
