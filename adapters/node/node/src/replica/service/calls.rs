//! Turns the calls of clients into requests, and the verdicts of the log into answers.
//!
//! A call may contain any bytes, so this file checks them before they enter the log.

use std::panic::catch_unwind;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use quorate::exactly_once::MAX_KEY_BYTES;
use quorate::exactly_once::sequencer::{Disposition, Encoded, LockCall};
use quorate::lock_service::lease_holder::Action;
use quorate::{CommandIndex, Instant, lock_service};

use super::StateService;
use super::clients::{RemoteCaller, Tracker};
use super::lock_waits::LockWait;
use super::request::Request;
use crate::error::{Error, ErrorKind};
use crate::node::Reply;
use crate::node::reply::map;
use crate::replica::MAX_COMMAND_BYTES;
use crate::replica::applier::waiter::{Executed, Waiter};
use crate::replica::applier::worker::{Reader, Seen, Value, downcast};
use crate::replica::types::call::{Answer, Call, check_key};
use crate::replica::types::parcel::Parcel;

/// The limit of a [`ReplyBudget`]: the bytes of replies that one job may produce.
const MAX_REPLY_BYTES: usize = 32 << 20;
/// The longest key of a watch.
const MAX_WATCHED_BYTES: usize = 1024;

type AnswerReply = Reply<Result<Answer, Error>>;

/// Counts the bytes that the running job has produced for queries and for repeated commands. The count needs
/// a limit, because a job may serve thousands of such calls, each with a reply of megabytes. Clones share the
/// count.
#[derive(Clone, Default)]
pub(super) struct ReplyBudget(Arc<AtomicUsize>);

impl ReplyBudget {
    pub(super) fn reset(&self) {
        self.0.store(0, Ordering::Relaxed);
    }

    /// Calls `produce`, and charges the reply to the budget. Fails as overloaded, without the call, if the
    /// budget is spent.
    fn spend(&self, produce: impl FnOnce() -> Result<Parcel, Error>) -> Result<Parcel, Error> {
        if self.0.load(Ordering::Relaxed) >= MAX_REPLY_BYTES {
            return Err(Error::overloaded());
        }

        let reply = produce()?;
        self.0.fetch_add(reply.bytes.len(), Ordering::Relaxed);
        Ok(reply)
    }
}

impl StateService {
    /// Serves the call of a client. `tracker` is used only for a query, to report that the query is running.
    pub(super) fn on_call(&mut self, call: Call, caller: RemoteCaller, tracker: Tracker) {
        match call {
            Call::Command(command) => match self.check_command(&command) {
                Ok(version) => {
                    self.accept(Request::Command(Encoded { version, ..command }, Box::new(caller)))
                }
                Err(error) => caller.fail(error),
            },
            Call::Lock(call) => self.accept(Request::Lock(call, Box::new(caller))),
            Call::Query(name, query) => self.on_query_call(&name, query, Box::new(caller), tracker),
            Call::Index => {
                let (read, reply) = read_for(Box::new(caller), |seen| Ok(Answer::Index(seen.index)));
                self.accept(Request::Read(read, reply));
            }
            Call::Events { key, after, timeout } => {
                self.accept(Request::Watch { key, after, timeout, reply: Box::new(caller) })
            }
        }
    }

    /// Checks the command of a client, and returns the version that it needs.
    fn check_command(&self, command: &Encoded) -> Result<u8, Error> {
        if command.bytes.len() > MAX_COMMAND_BYTES {
            return Err(Error::new(ErrorKind::Refused, "the command is too large"));
        }
        if let Some(key) = command.key() {
            check_key(key, MAX_KEY_BYTES)?;
        }

        let version_of = self.config.state_type.version_of;
        let bytes = &*command.bytes;
        // No client can put a command in the log that stops the nodes.
        let version = catch_unwind(|| version_of(bytes)).unwrap_or(Ok(None))?;
        let own_version = version.ok_or_else(|| {
            let message = "the node cannot decode the command: run the same release on client and nodes";
            Error::new(ErrorKind::Outdated, message)
        })?;

        // A later release may give a new meaning to bytes that this one can decode.
        Ok(own_version.max(command.version))
    }

    /// Queues the query of a client as a linearizable read. Fails at once if no query with this name is
    /// registered.
    fn on_query_call(&mut self, name: &str, query: Parcel, reply: AnswerReply, tracker: Tracker) {
        let Some(&handler) = self.config.queries.get(name) else {
            let message = format!("the node does not know the query {name:.64}: start it with `serve_query`");
            reply.answer(Err(Error::new(ErrorKind::Outdated, message)));
            return;
        };

        let budget = self.reply_budget.clone();
        let (mut read, reply) = read_for(reply, move |seen| {
            tracker.begin()?;
            Ok(Answer::Value(seen.index, budget.spend(|| handler(&query, seen))?))
        });
        read.is_tracked = true;
        self.admission.push(self.now, Request::Read(read, reply));
    }

    pub(super) fn add_watcher(
        &mut self,
        key: String,
        after: CommandIndex,
        until: Instant,
        reply: AnswerReply,
    ) {
        if let Err(error) = check_key(&key, MAX_WATCHED_BYTES) {
            reply.answer(Err(error));
        } else if self.applier.difference().is_some() {
            reply.answer(Err(self.view().obstacle()));
        } else {
            self.history.watch(key, after, until, reply);
        }
    }

    /// Handles the log's verdict on a command. The caller of an accepted command waits for the
    /// application. A duplicate gets the cached reply, and any other verdict fails the caller.
    pub(super) fn on_verdict(&mut self, verdict: Disposition, waiter: Waiter<Executed>) {
        match verdict {
            Disposition::Accepted(index) => self.applier.backlog.add_command(index, waiter),
            Disposition::Repeated(first) => self.answer_from_journal(first, waiter),
            Disposition::Conflict => {
                let message =
                    "the key or the number was used for another command: give each command its own key";
                waiter.fail(Error::new(ErrorKind::Refused, message));
            }
            Disposition::Unknown => waiter.fail(Error::forgotten()),
            Disposition::KeysFull => {
                let message = "the table of idempotency keys is full: retry when some have expired, or raise \
                               `limits.keys.table_bytes`";
                waiter.fail(Error::new(ErrorKind::Overloaded, message));
            }
            Disposition::LockLost => {
                waiter.fail(Error::lock_lost("the log has refused the command"));
            }
        }
    }

    /// Answers a repeated command with the cached reply of its first execution, at the index `first`.
    fn answer_from_journal(&mut self, first: CommandIndex, waiter: Waiter<Executed>) {
        let budget = self.reply_budget.clone();
        let unpack_reply = self.config.state_type.unpack_reply;
        let (read, reply) = read_for(waiter.reply, move |seen| {
            let cached = seen.journal.reply(first).ok_or_else(Error::reply_lost)?.clone()?;
            let cached = budget.spend(|| Ok(cached)).map_err(Error::in_doubt)?;
            Ok((unpack_reply(&cached)?, first))
        });

        // A command that was executed has had its effect, whatever fails now.
        let reply = map(reply, |result: Result<_, Error>| result.map_err(Error::in_doubt));
        self.applier.backlog.add_read(read, Waiter { arrived_at: waiter.arrived_at, reply });
    }

    /// Answers a lock call, or withholds the answer while its holder waits in the queue of the lock.
    pub(super) fn on_lock_outcome(
        &mut self,
        call: &LockCall,
        outcome: lock_service::Reply,
        reply: AnswerReply,
    ) {
        let cluster = self.log.cluster.expect("only the log of a member has outcomes");
        if let lock_service::Reply::Queued { .. } = outcome
            && let Action::Acquire(session) = call.action
            && let Some(timeout) = call.timeout
        {
            let until = self.now.after(timeout.min(self.config.timeout));
            self.lock_waits.add(session, LockWait { cluster, until, reply });
        } else {
            reply.answer(Ok(Answer::Lock(cluster, outcome)));
        }
    }
}

/// Wraps `read` as a `Reader` with an erased result type. Also returns the matching reply, which downcasts
/// the result and passes it to `reply`.
fn read_for<T: Send + 'static>(
    reply: Reply<Result<T, Error>>,
    read: impl FnOnce(Seen<'_>) -> Result<T, Error> + Send + 'static,
) -> (Reader, Reply<Result<Value, Error>>) {
    (Reader::new(read), map(reply, |value: Result<Value, Error>| value.and_then(downcast)))
}
