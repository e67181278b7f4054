//! The holders that wait at this node for their locks.

use std::collections::BTreeMap;

use quorate::lock_service::{self, SessionId};
use quorate::{ClusterId, Instant};

use crate::error::Error;
use crate::node::Reply;
use crate::replica::types::call::Answer;

/// The reply to a wait that has timed out, or that a newer request of its session has replaced. It makes the
/// holder ask again.
const QUEUED: lock_service::Reply = lock_service::Reply::Queued { ahead: 0 };

/// For each session that is queued for a lock, the caller whose reply is withheld. The lock table limits the
/// number of sessions.
#[derive(Default)]
pub(super) struct LockWaits(BTreeMap<SessionId, LockWait>);

pub(super) struct LockWait {
    pub(super) cluster: ClusterId,
    /// The time at which the caller is answered even if the lock was not granted.
    pub(super) until: Instant,
    pub(super) reply: Reply<Result<Answer, Error>>,
}

impl LockWaits {
    pub(super) fn add(&mut self, session: SessionId, wait: LockWait) {
        if let Some(earlier) = self.0.insert(session, wait) {
            earlier.answer(QUEUED);
        }
    }

    pub(super) fn on_ended(&mut self, session: SessionId, outcome: lock_service::Reply) {
        if let Some(wait) = self.0.remove(&session) {
            wait.answer(outcome);
        }
    }

    /// Answers the waits that have timed out by `now`.
    pub(super) fn expire(&mut self, now: Instant) {
        for (_, wait) in self.0.extract_if(.., |_, wait| wait.until <= now) {
            wait.answer(QUEUED);
        }
    }
}

impl LockWait {
    fn answer(self, outcome: lock_service::Reply) {
        self.reply.answer(Ok(Answer::Lock(self.cluster, outcome)));
    }
}
