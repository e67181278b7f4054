//! Turns the calls of clients into requests.
//!
//! A call may contain any bytes, so this file checks them before they enter the log.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use quorate::CommandIndex;
use quorate::exactly_once::MAX_KEY_BYTES;
use quorate::exactly_once::sequencer::Run;

use super::clients::{Accepted, Tracker};
use super::request::{ReadKind, Request};
use crate::error::{Error, ErrorKind};
use crate::replica::MAX_COMMAND_BYTES;
use crate::replica::applier::state_type::StateType;
use crate::replica::applier::worker::{Handler, Reader};
use crate::replica::types::call::{Answer, Call, LockRequest, check_key};
use crate::replica::types::callers::{Callers, Executed, RemoteCallers};
use crate::replica::types::parcel::Parcel;

/// The limit of a [`ReplyBudget`]: the bytes of replies that one job may produce.
const MAX_REPLY_BYTES: usize = 32 << 20;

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

    /// Turns the call of a client into requests. Fails the callers whose requests are not valid.
    pub(super) fn requests(&self, Accepted { call, callers, tracker }: Accepted) -> Vec<Request> {
        let request = match call {
            Call::Command(command) => return self.commands(command.into(), callers),
            Call::Commands(run) => return self.commands(run, callers),
            Call::Query(name, query) => return self.queries(&name, vec![query], callers, tracker),
            Call::Queries(name, queries) => return self.queries(&name, queries, callers, tracker),
            Call::Lock(call) => Request::Lock(LockRequest::Single(call), Box::new(callers)),
            Call::Locks(batch) => Request::Lock(LockRequest::Batch(batch), Box::new(callers)),
            Call::LockNews(news) => Request::Lock(LockRequest::News(news), Box::new(callers)),
            Call::Index => {
                let read = Reader::new(|seen| Answer::Index(seen.index));
                Request::Reads(ReadKind::Linearizable, vec![read], Callers::Remote(callers))
            }
            Call::Events { key, after, timeout } => {
                Request::Watch { key, after, timeout, reply: Box::new(callers) }
            }
        };
        vec![request]
    }

    /// Splits a run around each command that is not valid, and wherever the version for the log changes.
    fn commands(&self, mut run: Run, mut callers: RemoteCallers) -> Vec<Request> {
        let versions = Vec::from_iter(run.commands().map(|command| self.check_command(&run, command)));

        let mut requests = Vec::new();
        // A command that is not valid fails alone.
        let are_alike =
            |first: &Result<u8, Error>, second: &Result<u8, Error>| first.is_ok() && first == second;
        for alike in versions.chunk_by(are_alike) {
            let mut part = run.split_to(alike.len());
            let callers = callers.split_to(alike.len());
            match &alike[0] {
                Ok(version) => {
                    part.version = *version;
                    requests.push(Request::Commands(part, Callers::Remote(callers)));
                }
                Err(error) => callers.fail(error),
            }
        }
        requests
    }

    /// Wraps the queries of a client as linearizable reads.
    fn queries(
        &self,
        name: &str,
        queries: Vec<Parcel>,
        callers: RemoteCallers,
        tracker: Tracker,
    ) -> Vec<Request> {
        let Some(&handler) = self.queries.get(name) else {
            let message = format!("the node does not know the query {name:.64}: start it with `serve_query`");
            callers.fail(&Error::new(ErrorKind::Outdated, message));
            return Vec::new();
        };

        let shared = Arc::new((tracker, self.budget.clone()));
        let reads = queries.into_iter().enumerate().map(|(offset, query)| {
            let shared = Arc::clone(&shared);
            let mut read = Reader::fallible(move |seen| {
                let (tracker, budget) = &*shared;
                tracker.begin(offset)?;
                let index = seen.index;
                Ok((Box::new(Answer::Value(index, budget.spend(|| handler(&query, seen))?)), index))
            });
            read.is_tracked = true;
            read
        });
        vec![Request::Reads(ReadKind::Linearizable, reads.collect(), Callers::Remote(callers))]
    }

    /// The read that answers a repeated command with the cached reply of its execution at the index `first`.
    pub(super) fn cached_reply(&self, first: CommandIndex) -> Reader {
        let budget = self.budget.clone();
        let unpack_reply = self.state_type.unpack_reply;
        Reader::new(move |seen| -> Executed {
            let cached = seen.journal.reply(first).ok_or_else(Error::reply_lost)??;
            let cached = budget.spend(|| Ok(cached)).map_err(Error::in_doubt)?;
            Ok((unpack_reply(&cached)?, first))
        })
    }

    /// Checks a command in the run of a client, and returns the version that it needs.
    fn check_command(&self, run: &Run, command: &[u8]) -> Result<u8, Error> {
        if command.len() > MAX_COMMAND_BYTES {
            return Err(Error::new(ErrorKind::Refused, "the command is too large"));
        }
        if let Some(key) = run.key() {
            check_key(key, MAX_KEY_BYTES)?;
        }

        let version_of = self.state_type.version_of;
        // No client can put a command in the log that stops the nodes.
        let version =
            catch_unwind(AssertUnwindSafe(|| version_of(run.version, command))).unwrap_or(Ok(None))?;
        version.ok_or_else(|| {
            let message = if run.version > self.state_type.release {
                "the command needs a later release than this node has: upgrade all nodes, and finish \
                 the upgrade"
            } else {
                "the node cannot decode the command: run the same release on client and nodes"
            };
            Error::new(ErrorKind::Outdated, message)
        })
    }
}
