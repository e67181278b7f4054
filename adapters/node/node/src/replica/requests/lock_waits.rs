//! The lock sessions that wait at this node for their locks.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use quorate::exactly_once::sequencer::{LockCall, News, Sequencer};
use quorate::lock_service::lease_holder::Action;
use quorate::lock_service::{self, SessionId};
use quorate::{ClusterId, Instant};

use crate::error::Error;
use crate::node::Reply;
use crate::replica::health::NodeView;
use crate::replica::types::call::{Answer, NewsRequest};

/// The reply to a wait that has timed out, or that a newer request of its session has replaced. It makes the
/// holder ask again.
const QUEUED: lock_service::Reply = lock_service::Reply::Queued { ahead: 0 };

/// The callers whose replies are withheld. The lock table limits the number of sessions, and a client the
/// number of its requests.
#[derive(Default)]
pub(super) struct LockWaits {
    /// The sessions with one lock that are queued for it.
    singles: BTreeMap<SessionId, LockWait>,
    /// The shared sessions that wait for news, by their holders.
    polls: BTreeMap<u64, Poll>,
    /// The holders among them that may have news.
    due: BTreeSet<u64>,
}

struct Poll {
    request: NewsRequest,
    until: Instant,
    reply: Reply<Result<Answer, Error>>,
}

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
        if let Some(earlier) = self.singles.insert(session, LockWait { cluster, until, reply }) {
            earlier.answer(QUEUED);
        }
    }

    pub(super) fn on_ended(&mut self, session: SessionId, outcome: lock_service::Reply) {
        if let Some(wait) = self.singles.remove(&session) {
            wait.answer(outcome);
        }
    }

    /// Makes a shared session wait for its news. An earlier poll of the session gets none.
    pub(super) fn poll(
        &mut self,
        node: NodeView<'_>,
        request: NewsRequest,
        reply: Reply<Result<Answer, Error>>,
    ) {
        let until = node.now.after(request.timeout.min(node.health.timeout));
        if let Some(earlier) = self.polls.insert(request.holder, Poll { request, until, reply }) {
            earlier.reply.answer(Ok(Answer::LockNews(News::default())));
        }
        self.due.insert(request.holder);
    }

    pub(super) fn on_news(&mut self, holder: u64) {
        if self.polls.contains_key(&holder) {
            self.due.insert(holder);
        }
    }

    /// Answers the polls of the sessions that have news, or have ended.
    pub(super) fn answer_polls(&mut self, sequencer: &Sequencer) {
        for holder in std::mem::take(&mut self.due) {
            let Entry::Occupied(poll) = self.polls.entry(holder) else { continue };
            let NewsRequest { session, cluster, seen, .. } = poll.get().request;

            let answer = match sequencer.lock_news(holder, session, seen) {
                Some(news) if news.items.is_empty() => continue,
                Some(news) => Answer::LockNews(news),
                None => Answer::Lock(cluster, lock_service::Reply::SessionExpired),
            };
            poll.remove().reply.answer(Ok(answer));
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.singles.is_empty() && self.polls.is_empty()
    }

    /// Answers the waits that have timed out by `now`.
    pub(super) fn expire(&mut self, now: Instant) {
        for (_, wait) in self.singles.extract_if(.., |_, wait| wait.until <= now) {
            wait.answer(QUEUED);
        }
        for (_, poll) in self.polls.extract_if(.., |_, poll| poll.until <= now) {
            poll.reply.answer(Ok(Answer::LockNews(News::default())));
        }
    }
}

impl LockWait {
    fn answer(self, outcome: lock_service::Reply) {
        self.reply.answer(Ok(Answer::Lock(self.cluster, outcome)));
    }
}
