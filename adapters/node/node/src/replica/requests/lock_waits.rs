//! The holders that wait at this node for their locks.

use std::collections::BTreeMap;

use quorate::exactly_once::sequencer::LockCall;
use quorate::lock_service::lease_holder::Action;
use quorate::lock_service::{self, SessionId};
use quorate::{ClusterId, Instant};

use crate::error::Error;
use crate::node::Reply;
use crate::replica::health::NodeView;
use crate::replica::types::call::Answer;

/// The reply to a wait that has timed out, or that a newer request of its session has replaced. It makes the
/// holder ask again.
const QUEUED: lock_service::Reply = lock_service::Reply::Queued { ahead: 0 };

/// For each session that is queued for a lock, the caller whose reply is withheld. The lock table limits the
/// number of sessions.
#[derive(Default)]
pub(super) struct LockWaits(BTreeMap<SessionId, LockWait>);

struct LockWait {
    cluster: ClusterId,
    /// The time at which the caller is answered even if the lock was not granted.
    until: Instant,
    reply: Reply<Result<Answer, Error>>,
}

impl LockWaits {
    /// Answers a lock call, or withholds the answer while its holder waits in the queue of the lock.
    pub(super) fn on_outcome(
        &mut self,
        node: NodeView<'_>,
        call: &LockCall,
        outcome: lock_service::Reply,
        reply: Reply<Result<Answer, Error>>,
    ) {
        let cluster = node.log.cluster.expect("only the log of a member has outcomes");
        let (lock_service::Reply::Queued { .. }, Action::Acquire(session), Some(timeout)) =
            (&outcome, call.action, call.timeout)
        else {
            reply.answer(Ok(Answer::Lock(cluster, outcome)));
            return;
        };

        let until = node.now.after(timeout.min(node.health.timeout));
        if let Some(earlier) = self.0.insert(session, LockWait { cluster, until, reply }) {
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
