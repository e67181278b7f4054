//! Starts the calls of a connection, and handles their results.

use super::call::{BlockingCall, Call, Hello};
use super::output::Origin;
use super::server::BackupStream;
use super::{Connection, Next, Server, ordering};
use crate::acl::User;
use crate::command::{AnswerFormat, ReplyFormat, Row, refusal_error};
use crate::node::pubsub::Start;
use crate::node::{DISKS_FULL, Node, RequestKind, Unavailable};
use crate::operation::{blocking, lock, saga, scan};
use crate::resp::{ErrorCode, Parts, Protocol, Value};
use crate::{acl::Permissions, admin};
use futures_util::future::{BoxFuture, FutureExt};
use quorate::lock_service::{Attempt, Grant, Name, SessionId, Wait};
use quorate::{CommandIndex, Instant};
use quorate_kv::keyspace::{Blob, Command, OperationReply, Query};
use quorate_kv::service::LockCommand;
use std::future::ready;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Data about a request that the connection needs when it gets the reply.
#[derive(Clone, Copy, Debug)]
pub(super) struct RequestInfo {
    protocol: Protocol,
    kind: RequestKind,
    received_at: Instant,
    origin: Origin,
    /// The reply is a list of confirmations.
    subscribes: bool,
}

pub(super) type PendingReply = BoxFuture<'static, (Value, RequestInfo)>;

/// Consecutive queries, which are sent together.
#[derive(Debug, Default)]
pub(super) struct QueryBatch {
    pub(super) queries: Vec<Query>,
    formats: Vec<(AnswerFormat, RequestInfo)>,
}

/// Asynchronous work that must complete before the connection starts its next request.
pub(super) struct Step {
    pub(super) future: BoxFuture<'static, Done>,
    /// Set for a step that may wait without a time limit.
    pub(super) wait: Option<LongWait>,
}

/// A request that ends early if its client disconnects or loses permissions, or if the server stops.
pub(super) struct LongWait {
    info: RequestInfo,
    /// True while the request is removing an element for the client. The server does not interrupt the
    /// request during that time, because the removed element would be lost.
    is_taking: Option<Arc<AtomicBool>>,
    /// The attempt to abandon if the wait is interrupted.
    attempt: Option<LockAttempt>,
}

/// The attempt of a session to acquire one or more locks.
struct LockAttempt {
    session: SessionId,
    names: Vec<Name>,
    id: u64,
}

impl LongWait {
    pub(super) fn is_taking(&self) -> bool {
        self.is_taking.as_ref().is_some_and(|is_taking| is_taking.load(Ordering::Relaxed))
    }
}

/// The result of a [`Step`].
pub(super) enum Done {
    /// A request is ready to be handled. The result tells whether this node could read the list of users.
    Prepared(Parts, Result<(), Unavailable>),
    /// The wait for earlier requests with an unknown outcome has ended. On success, they can no longer take
    /// effect, and the call may start.
    Settled(Box<Call>, Result<(), Unavailable>),
    /// A command was submitted, which fixes its position in the log.
    Submitted(PendingReply),
    Replied(Value, RequestInfo),
    /// The result of a batch of queries: the replies to its first queries, and the queries that were not
    /// executed.
    Queried(Vec<(AnswerFormat, RequestInfo)>, Result<(Vec<OperationReply>, Vec<Query>), Unavailable>),
    LoggedIn(String, Arc<User>, Option<Hello>, RequestInfo),
    Watched(Vec<(Blob, Option<CommandIndex>)>, RequestInfo),
    /// The next block of a backup, and the rest of the stream.
    Block(Value, Option<BackupStream>, RequestInfo),
    /// The attempt at a lock was abandoned after an interrupted wait.
    Abandoned,
}

impl Connection {
    /// Reads the list of users if a request needs it, and then handles the request. No other request is in
    /// flight.
    pub(super) fn prepare(&mut self, request: Parts) {
        if !self.state.needs_users(Row::of(&request.request())) {
            self.on_done(Done::Prepared(request, Ok(())));
        } else if let Some(outage) = self.outage {
            self.on_done(Done::Prepared(request, Err(outage)));
        } else {
            self.begin(None, |server| async move { Done::Prepared(request, server.users.refresh().await) });
        }
    }

    /// Waits until the requests whose outcome is unknown can no longer take effect, and then starts a call.
    pub(super) fn settle(&mut self, call: Call) {
        let call = Box::new(call);
        if let Some(outage) = self.outage {
            self.on_done(Done::Settled(call, Err(outage)));
            return;
        }

        self.begin(None, |server| async move { Done::Settled(call, server.node.settle().await) });
    }

    /// Starts a call. The caller has checked that it may run concurrently with the requests in flight.
    pub(super) fn start(&mut self, call: Call) {
        let info = RequestInfo {
            protocol: self.state.protocol,
            kind: ordering::kind(&call),
            received_at: self.received_at,
            origin: match &call {
                Call::Query(query, _) if query.shares_values() => Origin::Shared,
                _ => Origin::Copy,
            },
            subscribes: matches!(call, Call::Subscribe(..)),
        };
        let is_listing = ordering::lists_elements(&call);

        match call {
            call if call.adds_data() && self.server.node.refuses_data() => {
                self.reply_in_turn(Value::error(DISKS_FULL), info)
            }
            call if self.server.replies.is_overdrawn() && ordering::may_return_values(&call) => {
                self.reply_in_turn(Unavailable::BuffersFull.into(), info)
            }
            Call::Command(command, format) => self.start_command(command, format, is_listing, info),
            Call::StartSaga(start) => self.begin(None, |server| async move {
                let submission =
                    server.node.saga_command(start).await.map(|pending| async move {
                        Ok(saga::start_value(&server.node, pending.await?).await)
                    });
                submitted(submission, |value: Result<_, Unavailable>| value.unwrap_or_else(Value::from), info)
            }),
            Call::Query(query, format) => {
                self.batch.queries.push(query);
                self.batch.formats.push((format, info));
            }
            Call::Renew(renew) => {
                let node = Arc::clone(&self.server.node);
                let caller = self.state.caller().cloned();
                let reply = async move { (lock::execute(&node, caller.as_deref(), renew).await, info) };
                self.replies.push_back(reply.boxed());
            }
            Call::Script(script) => {
                let caller = self.state.caller().cloned();
                self.run(info, None, |server| async move {
                    server.scripts.execute(script.into(), caller).await.unwrap_or_else(|aborted| aborted.0)
                });
            }
            Call::Scan(command) => {
                let caller = self.state.caller().cloned();
                self.run(
                    info,
                    None,
                    |server| async move { scan::execute(&server.node, command, caller).await },
                );
            }
            Call::Node(command) => self.run(info, None, |server| async move {
                admin::execute(&server.node, &server.users, &server.clients, command).await
            }),
            Call::Blocking(call) => self.start_blocking(call, info),
            Call::Subscribe(start, confirmations) => self.confirm(start, confirmations, info),
            Call::Push(messages) => {
                for message in messages {
                    self.output.push(message, info.protocol, Origin::Copy);
                }
            }
            Call::Reply(value) => self.reply_in_turn(value, info),
            Call::Close(value) => {
                self.reply(value, info);
                self.is_closing = true;
            }
        }
    }

    /// Begins the step that submits a command. Once it is submitted, the connection can start further
    /// requests while the reply is pending. `is_listing` is true if the reply can have many elements, which
    /// needs a permit.
    fn start_command(&mut self, command: Command, format: ReplyFormat, is_listing: bool, info: RequestInfo) {
        self.begin(None, |server| async move {
            server.node.await_reservations(|visit| command.written_keys(visit)).await;

            let submission = async {
                let permit = if is_listing { Some(server.admit_listing().boxed().await?) } else { None };
                let pending = server.node.pipelined_command(command).await?;
                Ok(pending.map(|reply| {
                    // The permit is held until the reply has arrived.
                    drop(permit);
                    reply
                }))
            };
            submitted(submission.await, |reply| format.value(reply), info)
        });
    }

    /// Sends the confirmations of new subscriptions once this node has applied all earlier messages.
    fn confirm(&mut self, start: Start, confirmations: Vec<Value>, info: RequestInfo) {
        let node = Arc::clone(&self.server.node);
        let confirmed = async move {
            // A lagging node may still apply messages that were published before the subscription. Once the
            // node has caught up, the subscription no longer needs to filter messages by timestamp.
            node.catch_up().await?;
            start.admit_all();
            Ok::<_, Unavailable>(Value::Array(confirmations))
        };
        self.replies.push_back(confirmed.map(move |reply| (reply.unwrap_or_else(Value::from), info)).boxed());
    }

    /// Starts a call that must complete before the next request. A call that can wait for long is given a
    /// `LongWait`, so that it can be interrupted.
    fn start_blocking(&mut self, call: BlockingCall, info: RequestInfo) {
        let caller = self.state.caller().cloned();
        let wait = LongWait { info, is_taking: None, attempt: None };

        match call {
            BlockingCall::Lock(command) => {
                let id = self.server.node.random_number();
                let attempt = command.acquires().map(|(session, name)| LockAttempt {
                    session,
                    names: vec![name.clone()],
                    id,
                });
                let command = match command {
                    LockCommand::Acquire { wait: Wait::No, .. } => command,
                    // The attempt ID lets an interrupted wait be abandoned. The grant is final: if the lock
                    // is granted while the client disconnects, the session keeps the lock.
                    command => lock::with_attempt(command, Attempt { id, grant: Grant::Final }),
                };
                let wait = attempt.is_some().then_some(LongWait { attempt, ..wait });
                self.run(info, wait, |server| async move {
                    lock::execute(&server.node, caller.as_deref(), command).await
                });
            }
            BlockingCall::LockSet(set) => {
                let id = self.server.node.random_number();
                let attempt = LockAttempt { session: set.session, names: set.names.clone(), id };
                let wait = LongWait { attempt: Some(attempt), ..wait };
                self.run(info, Some(wait), |server| async move {
                    lock::sets::acquire(&server.node, caller.as_deref(), &set, id).await
                });
            }
            BlockingCall::LockQuery(query) => self.run(info, Some(wait), |server| async move {
                lock::queries::execute(&server.node, caller, query).await
            }),
            // An interrupted claim needs no cleanup: if the client has already claimed a saga step, the
            // claim's lease expires.
            BlockingCall::Saga(request) => self.run(info, Some(wait), |server| async move {
                saga::execute(&server.node, request, caller).await
            }),
            // As in Redis, an element is lost if the client disconnects just as the element is removed.
            BlockingCall::Wait(awaited, timeout) => {
                let is_taking = Arc::<AtomicBool>::default();
                let wait = LongWait { is_taking: Some(Arc::clone(&is_taking)), ..wait };
                self.run(info, Some(wait), |server| async move {
                    blocking::execute(&server.node, awaited, timeout, &is_taking)
                        .await
                        .unwrap_or_else(Value::from)
                });
            }
            BlockingCall::LogIn(login, hello) => {
                let client = Arc::clone(self.state.client());
                self.begin(Some(wait), |server| async move {
                    match server.users.log_in(&login, &client).await {
                        Ok((name, user)) => Done::LoggedIn(name, user, hello, info),
                        Err(refusal) => Done::Replied(refusal, info),
                    }
                });
            }
            BlockingCall::Backup => {
                let stream = self.backup.take();
                self.begin(Some(wait), |server| async move {
                    let (block, remaining_stream) =
                        server.next_block(stream).await.unwrap_or_else(|error| (error, None));
                    Done::Block(block, remaining_stream, info)
                });
            }
            BlockingCall::LoadScript(body) => self.run(info, None, |server| async move {
                server.scripts.load(body).await.unwrap_or_else(|error| error)
            }),
            BlockingCall::Watch(keys) => self.begin(None, |server| async move {
                match revisions(&server.node, keys).await {
                    Ok(keys) => Done::Watched(keys, info),
                    Err(error) => Done::Replied(error, info),
                }
            }),
        }
    }

    /// Executes the queries that were collected. Returns false if there are none.
    pub(super) fn start_batch(&mut self) -> bool {
        let queries = mem::take(&mut self.batch.queries);
        let formats = mem::take(&mut self.batch.formats);
        if queries.is_empty() {
            return false;
        }

        self.begin(
            None,
            |server| async move { Done::Queried(formats, server.node.query_batch(queries).await) },
        );
        true
    }

    /// Executes the first query of the batch alone, because its reply is too large for a batch.
    fn start_large_query(&mut self) {
        let query = self.batch.queries.remove(0);
        let (format, info) = self.batch.formats.remove(0);

        self.begin(None, |server| async move {
            match server.large_query(query).await {
                Ok(answer) => Done::Replied(format.value(answer), info),
                Err(unavailable) => Done::Replied(unavailable.into(), info),
            }
        });
    }

    /// Handles the result of a completed step.
    pub(super) fn on_done(&mut self, done: Done) {
        match done {
            Done::Prepared(parts, result) => self.on_prepared(&parts, result),
            Done::Settled(call, result) => {
                self.outage = result.err();
                self.has_unknown_outcome = result.is_err();
                self.next = Some(Next::Call(match result {
                    Ok(()) => *call,
                    Err(unavailable) => Call::Reply(unavailable.into()),
                }));
            }
            Done::Submitted(reply) => self.replies.push_back(reply),
            Done::Replied(value, info) => self.reply(value, info),
            Done::Queried(mut formats, Ok((answers, remaining_queries))) => {
                // A batch returns no replies only if its first reply is too large.
                let is_first_too_large = answers.is_empty();
                for ((format, info), answer) in formats.drain(..answers.len()).zip(answers) {
                    self.reply(format.value(answer), info);
                }

                self.batch.queries = remaining_queries;
                self.batch.formats = formats;
                if is_first_too_large {
                    self.start_large_query();
                }
            }
            Done::Queried(formats, Err(unavailable)) => {
                for (_, info) in formats {
                    self.reply(unavailable.into(), info);
                }
            }
            Done::LoggedIn(name, user, hello, info) => {
                let reply = self.state.log_in(name, user, hello);
                // `HELLO` can change the protocol.
                self.reply(reply, RequestInfo { protocol: self.state.protocol, ..info });
            }
            Done::Watched(keys, info) => {
                for (key, revision) in keys {
                    self.state.watch(key, revision);
                }
                self.reply(Value::OK, info);
            }
            Done::Block(block, remaining_stream, info) => {
                self.state.client().is_backing_up.store(remaining_stream.is_some(), Ordering::Relaxed);
                self.backup = remaining_stream;
                self.reply(block, info);
            }
            Done::Abandoned => {}
        }
    }

    /// Handles a request after the attempt to read the list of users.
    fn on_prepared(&mut self, parts: &Parts, result: Result<(), Unavailable>) {
        let request = parts.request();
        self.outage = result.err();
        let permissions = self.refresh_permissions();

        let call = match (result, permissions) {
            (_, Permissions::Withdrawn) => {
                Call::Close(Value::error("NOAUTH the permissions of this connection were withdrawn"))
            }
            (Ok(()), _) => self.state.handle(&request, Row::of(&request), &self.server),
            (Err(unavailable), _) => {
                self.state.handle_without_users(&request, unavailable.into(), &self.server.node)
            }
        };
        self.next = Some(Next::Call(call));
    }

    /// Interrupts the current blocking request, if there is one, and then closes the connection.
    ///
    /// With a `reason`, the client receives that error and is expected to reconnect to another node. Its
    /// session therefore stays in the wait queue of the lock. Without a `reason`, the session's attempt to
    /// acquire the lock is abandoned.
    pub(super) fn interrupt(&mut self, reason: Option<Unavailable>) {
        let Some(Step { wait: Some(wait), .. }) = self.step.take_if(|step| step.wait.is_some()) else {
            return;
        };
        self.is_closing = true;

        match (reason, wait.attempt) {
            (Some(reason), _) => self.reply(reason.into(), wait.info),
            (None, Some(LockAttempt { session, names, id })) => self.begin(None, |server| async move {
                // If abandoning fails, the session stays in the wait queue until its request times out or the
                // session ends.
                let session = lock::table_session(&server.node, session);
                let _ = lock::abandon(&server.node, session, &names, id).await;
                Done::Abandoned
            }),
            (None, None) => {}
        }
    }

    /// Appends a reply to the output, and records it in the metrics.
    pub(super) fn reply(&mut self, value: Value, info: RequestInfo) {
        let node = &self.server.node;
        let now = node.timers.now();
        node.host.on_reply(info.kind, now.since(info.received_at), &value);
        self.active_at = now;

        // A write that failed with `CLUSTERDOWN` may still be applied. If the next request started now, the
        // failed write could take effect after that request, although the client sent the write first.
        if value.error_code() == Some(ErrorCode::ClusterDown) {
            self.has_unknown_outcome = true;
        }

        match value {
            Value::Array(confirmations) if info.subscribes => {
                for confirmation in confirmations {
                    self.output.push(confirmation, info.protocol, info.origin);
                }
            }
            value => {
                self.output.push(value, info.protocol, info.origin);
                // If this node could not catch up for a new subscription, the connection closes. The
                // subscription is still registered, so the client would otherwise receive messages that it
                // does not expect.
                if info.subscribes {
                    self.is_closing = true;
                }
            }
        }
    }

    /// Queues a reply that is already known behind the replies to the requests in flight.
    fn reply_in_turn(&mut self, value: Value, info: RequestInfo) {
        if self.replies.is_empty() {
            self.reply(value, info)
        } else {
            self.replies.push_back(ready((value, info)).boxed())
        }
    }

    fn run<F: Future<Output = Value> + Send + 'static>(
        &mut self,
        info: RequestInfo,
        wait: Option<LongWait>,
        reply: impl FnOnce(Arc<Server>) -> F,
    ) {
        self.begin(wait, |server| reply(server).map(move |value| Done::Replied(value, info)));
    }

    /// Makes the future that `step` returns the current step. `wait` is `None` if the step is not a blocking
    /// request.
    fn begin<F: Future<Output = Done> + Send + 'static>(
        &mut self,
        wait: Option<LongWait>,
        step: impl FnOnce(Arc<Server>) -> F,
    ) {
        self.step = Some(Step { future: step(Arc::clone(&self.server)).boxed(), wait });
    }
}

/// Builds the `Done::Submitted` result of a step. `submission` is the future of the request's outcome, or the
/// error that prevented the submission.
fn submitted<T>(
    submission: Result<impl Future<Output = T> + Send + 'static, Unavailable>,
    format: impl FnOnce(T) -> Value + Send + 'static,
    info: RequestInfo,
) -> Done {
    Done::Submitted(match submission {
        Ok(pending) => pending.map(move |outcome| (format(outcome), info)).boxed(),
        Err(unavailable) => ready((unavailable.into(), info)).boxed(),
    })
}

/// Queries the current revision of each key, for `WATCH`.
async fn revisions(node: &Node, keys: Vec<Blob>) -> Result<Vec<(Blob, Option<CommandIndex>)>, Value> {
    let mut revisions = Vec::new();
    for key in keys {
        match node.query(Query::Revision { key: key.clone() }).await? {
            OperationReply::Revision(revision) => {
                revisions.push((key, revision.map(|revision| revision.modified)))
            }
            OperationReply::Error(refused) => return Err(refusal_error(refused)),
            _ => unreachable!("a revision query returns a revision"),
        }
    }
    Ok(revisions)
}
