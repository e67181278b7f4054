//! Turns the calls of clients into requests.
//!
//! A call may contain any bytes, so this file checks them before they enter the log.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use quorate::CommandIndex;
use quorate::exactly_once::MAX_KEY_BYTES;
use quorate::exactly_once::sequencer::Encoded;

use super::clients::{Accepted, Tracker};
use super::request::Request;
use crate::error::{Error, ErrorKind};
use crate::node::Reply;
use crate::node::reply::map;
use crate::replica::MAX_COMMAND_BYTES;
use crate::replica::applier::state_type::StateType;
use crate::replica::applier::waiter::{Executed, Waiter};
use crate::replica::applier::worker::{Handler, Reader, Seen, Value, downcast};
use crate::replica::types::call::{Answer, Call, LockRequest, check_key};
use crate::replica::types::parcel::Parcel;

/// The limit of a [`ReplyBudget`]: the bytes of replies that one job may produce.
const MAX_REPLY_BYTES: usize = 32 << 20;

type AnswerReply = Reply<Result<Answer, Error>>;

/// Counts the bytes that the running job has produced for queries and for repeated commands. The count needs
/// a limit, because a job may serve thousands of such calls, each with a reply of megabytes. Clones share the
/// count.
#[derive(Clone, Default)]
struct ReplyBudget(Arc<AtomicUsize>);

impl ReplyBudget {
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

/// Knows the types of the application's commands, queries and replies.
pub(super) struct Calls {
    state_type: StateType,
    /// The queries that clients may send, by name.
    queries: BTreeMap<&'static str, Handler>,
    budget: ReplyBudget,
}

impl Calls {
    pub(super) fn new(state_type: StateType, queries: BTreeMap<&'static str, Handler>) -> Self {
        Self { state_type, queries, budget: ReplyBudget::default() }
    }

    pub(super) fn on_job_done(&self) {
        self.budget.0.store(0, Ordering::Relaxed);
    }

    /// Turns the call of a client into a request, or else fails it.
    pub(super) fn request(&self, Accepted { call, caller, tracker }: Accepted) -> Option<Request> {
        let error = match call {
            Call::Command(command) => match self.check_command(&command) {
                Ok(version) => {
                    return Some(Request::Command(Encoded { version, ..command }, Box::new(caller)));
                }
                Err(error) => error,
            },
            Call::Lock(call) => return Some(Request::Lock(LockRequest::Single(call), Box::new(caller))),
            Call::Locks(batch) => return Some(Request::Lock(LockRequest::Batch(batch), Box::new(caller))),
            Call::LockNews(news) => return Some(Request::Lock(LockRequest::News(news), Box::new(caller))),
            Call::Query(name, query) => match self.queries.get(&*name) {
                Some(handler) => return Some(self.query(*handler, query, Box::new(caller), tracker)),
                None => {
                    let message =
                        format!("the node does not know the query {name:.64}: start it with `serve_query`");
                    Error::new(ErrorKind::Outdated, message)
                }
            },
            Call::Index => {
                let (read, reply) = read_for(Box::new(caller), |seen| Ok(Answer::Index(seen.index)));
                return Some(Request::Read(read, reply));
            }
            Call::Events { key, after, timeout } => {
                return Some(Request::Watch { key, after, timeout, reply: Box::new(caller) });
            }
        };
        caller.fail(error);
        None
    }

    /// Wraps the query of a client as a linearizable read.
    fn query(&self, handler: Handler, query: Parcel, reply: AnswerReply, tracker: Tracker) -> Request {
        let budget = self.budget.clone();
        let (mut read, reply) = read_for(reply, move |seen| {
            tracker.begin()?;
            Ok(Answer::Value(seen.index, budget.spend(|| handler(&query, seen))?))
        });
        read.is_tracked = true;
        Request::Read(read, reply)
    }

    /// The read that answers a repeated command with the cached reply of its execution at the index `first`.
    pub(super) fn cached_reply(
        &self,
        first: CommandIndex,
        waiter: Waiter<Executed>,
    ) -> (Reader, Waiter<Value>) {
        let budget = self.budget.clone();
        let unpack_reply = self.state_type.unpack_reply;
        let (read, reply) = read_for(waiter.reply, move |seen| {
            let cached = seen.journal.reply(first).ok_or_else(Error::reply_lost)??;
            let cached = budget.spend(|| Ok(cached)).map_err(Error::in_doubt)?;
            Ok((unpack_reply(&cached)?, first))
        });

        // A command that was executed has had its effect, whatever fails now.
        let reply = map(reply, |result: Result<_, Error>| result.map_err(Error::in_doubt));
        (read, Waiter { arrived_at: waiter.arrived_at, reply })
    }

    /// Checks the command of a client, and returns the version that it needs.
    fn check_command(&self, command: &Encoded) -> Result<u8, Error> {
        if command.bytes.len() > MAX_COMMAND_BYTES {
            return Err(Error::new(ErrorKind::Refused, "the command is too large"));
        }
        if let Some(key) = command.key() {
            check_key(key, MAX_KEY_BYTES)?;
        }

        let version_of = self.state_type.version_of;
        // No client can put a command in the log that stops the nodes.
        let version = catch_unwind(AssertUnwindSafe(|| version_of(command))).unwrap_or(Ok(None))?;
        version.ok_or_else(|| {
            let message = if command.version > self.state_type.release {
                "the command needs a later release than this node has: upgrade all nodes, and finish \
                 the upgrade"
            } else {
                "the node cannot decode the command: run the same release on client and nodes"
            };
            Error::new(ErrorKind::Outdated, message)
        })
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
