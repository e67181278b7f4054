//! Serves the calls that come as data. Those of a client may be anything.

use std::panic::catch_unwind;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use quorate::client::{CommandName, MAX_KEY_BYTES};
use quorate::lock_service::{self, lease_holder::Action};
use quorate::{Index, codec};

use super::StateService;
use super::clients::Tracker;
use crate::node::reply::map;
use crate::replica::applier::{Reader, Seen, Value};
use crate::replica::backlog::{CommandWaiter, Waiter};
use crate::replica::call::{Answer, Call, LockCall};
use crate::replica::lock_waits::LockWait;
use crate::replica::log::{Encoded, Verdict};
use crate::replica::parcel::Parcel;
use crate::replica::submission::Submission;
use crate::replica::{Error, ErrorKind, MAX_COMMAND_BYTES, StateMachine};

/// The replies to queries and to repeated commands that one job produces. Further ones are refused as
/// overload.
const MAX_QUERY_BYTES: usize = 32 << 20;
/// The longest key of a watch.
const MAX_WATCHED_BYTES: usize = 1024;

impl<S: StateMachine> StateService<S> {
    pub(super) fn on_call(&mut self, call: Call, waiter: Waiter<Answer>) {
        if let Some(granting) = call.granting_cluster() {
            let Some(cluster) = self.cluster else { return waiter.fail(self.unavailable()) };
            // Rule replica.grant.cluster: A grant counts only in the cluster that has made it.
            if granting != cluster {
                return waiter.fail(Error::lock_lost(
                    "another cluster has granted it, or this one before its restore",
                ));
            }
        }

        match call {
            Call::Command(command) => match version_of::<S>(&command) {
                Ok(version) => {
                    let answer = |(reply, index)| Ok(Answer::Value(index, Parcel::of_reply::<S>(&reply)?));
                    self.queue(Submission::Command(Encoded { version, ..command }, waiter.and_then(answer)));
                }
                Err(error) => waiter.fail(error),
            },
            Call::Lock(call) => self.queue(Submission::Lock(call, waiter)),
            Call::Query(name, query) => self.on_query(&name, query, waiter, None),
            Call::Index => {
                let (read, waiter) = reading(waiter, |seen| Ok(Answer::Index(seen.index)));
                self.queue(Submission::Read(read, waiter));
            }
            Call::Events { key, .. } if key.len() > MAX_WATCHED_BYTES => {
                waiter.fail(too_long(MAX_WATCHED_BYTES))
            }
            Call::Events { .. } if self.difference.is_some() => waiter.fail(self.obstacle()),
            Call::Events { key, after, patience } => {
                self.history.watch(key, after, self.now.after(patience.min(self.timeout)), waiter.reply);
            }
        }
    }

    /// The query of a client has a `tracker`.
    pub(super) fn on_query(
        &mut self,
        name: &str,
        query: Parcel,
        waiter: Waiter<Answer>,
        tracker: Option<Tracker>,
    ) {
        let Some(&handler) = self.queries.get(name) else {
            let message = format!("the node does not know the query {name:.64}: start it with `serve_query`");
            return waiter.fail(Error::new(ErrorKind::Outdated, message));
        };
        let produced = Arc::clone(&self.query_bytes);
        let is_tracked = tracker.is_some();
        let (mut read, waiter) = reading(waiter, move |seen| {
            tracker.as_ref().map_or(Ok(()), Tracker::begin)?;
            Ok(Answer::Value(seen.index, within_budget(&produced, || handler(&query, seen))?))
        });

        read.is_tracked = is_tracked;
        self.queue(Submission::Read(read, waiter));
    }

    /// The log has judged the command in the entry `index`.
    pub(super) fn on_verdict(&mut self, index: Index, verdict: &Verdict, waiter: CommandWaiter<S>) {
        match *verdict {
            Verdict::Accepted => self.backlog.add_command(index, waiter),
            Verdict::Repeated(first) => {
                let produced = Arc::clone(&self.query_bytes);
                let (read, Waiter { arrived_at, reply }) = reading(waiter, move |seen| {
                    let cached = seen.journal.reply(first).ok_or_else(Error::reply_lost)?.clone()?;
                    let cached = within_budget(&produced, || Ok(cached)).map_err(Error::in_doubt)?;
                    let reply = cached.unpack::<S, _>("its reply").map_err(Error::after_effect)?;
                    Ok((reply, first))
                });
                // Rule replica.repeated.doubt: A command that was executed has had its effect, whatever fails
                // now.
                let reply = map(reply, |result: Result<_, Error>| result.map_err(Error::in_doubt));
                self.backlog.add_read(read, Waiter { arrived_at, reply });
            }
            Verdict::Conflict => waiter.fail(Error::new(
                ErrorKind::Refused,
                "the key or the number was used for another command: give each command its own key",
            )),
            Verdict::Unknown => waiter.fail(Error::forgotten()),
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
        let cluster = self.cluster.expect("only the log of a member has outcomes");
        if let (lock_service::Reply::Queued { .. }, Action::Acquire(session), Some(patience)) =
            (&reply, call.action, call.patience)
        {
            let until = self.now.after(patience.min(self.timeout));
            self.lock_waits.add(session, LockWait { cluster, until, reply: waiter.reply });
        } else {
            waiter.reply.answer(Ok(Answer::Lock(cluster, reply)));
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

/// A read whose result answers a caller.
fn reading<S, T: Send + 'static>(
    waiter: Waiter<T>,
    read: impl FnOnce(Seen<'_, S>) -> Result<T, Error> + Send + 'static,
) -> (Reader<S>, Waiter<Value>) {
    let result = |value: Value| *value.downcast().expect("the node returns the value of this read");
    (Reader::new(read), waiter.and_then(result))
}

/// Produces a reply, unless the present job has produced too many bytes.
fn within_budget(
    produced: &AtomicUsize,
    produce: impl FnOnce() -> Result<Parcel, Error>,
) -> Result<Parcel, Error> {
    if produced.load(Ordering::Relaxed) >= MAX_QUERY_BYTES {
        return Err(Error::overloaded());
    }
    produce().inspect(|reply| _ = produced.fetch_add(reply.bytes.len(), Ordering::Relaxed))
}

fn too_long(limit: usize) -> Error {
    Error::new(ErrorKind::Refused, format!("the key is too long: shorten it to {limit} bytes"))
}

/// Checks a command, and returns the first version that knows it.
fn version_of<S: StateMachine>(Encoded { bytes, id, .. }: &Encoded) -> Result<u8, Error> {
    if bytes.len() > MAX_COMMAND_BYTES {
        return Err(Error::new(ErrorKind::Refused, "the command is too large"));
    } else if id
        .as_ref()
        .is_some_and(|id| matches!(&id.name, CommandName::Key(key) if key.len() > MAX_KEY_BYTES))
    {
        return Err(too_long(MAX_KEY_BYTES));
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
