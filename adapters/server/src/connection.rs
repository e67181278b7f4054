//! One client connection: executes pipelined requests and writes their replies in order.
//!
//! Requests run concurrently as far as their [order](ordering) allows. Messages for a subscriber are written between the
//! replies.
//!
//! While a client does not read, the connection buffers its further requests, as far as all connections have room for that.
//! Large requests and replies need a permit of the server, too. This bounds the memory of all connections.

mod backlog;
mod ordering;
mod replies;

use crate::backup::{self, BackupStream};
use crate::command::{self, ReplyFormat, error_reply, refusal_error};
use crate::connection_state::{BlockingCall, Call, ConnectionState, Hello};
use crate::execute;
use crate::resp::{Protocol, RequestDecoder, Value};
use crate::sagas;
use crate::server::Server;
use crate::store;
use crate::store::{Store, Unavailable};
use crate::users::{Client, Login, Permissions, Session, UserChanges};
use crate::{lock_queries, lock_sets, moves, scan, scripts, waits};
use backlog::Backlog;
use bytes::BytesMut;
use futures_util::future::{BoxFuture, FutureExt};
use ordering::{CallClass, InFlight};
use quorate::GroupId;
use quorate::lock_service::{Attempt, Grant, Name, SessionId, Wait};
use quorate::transaction::Transactional;
use quorate_kv::keyspace::{Blob, Command, Keyspace, OperationReply, Query};
use quorate_kv::lock_sessions::with_attempt;
use quorate_kv::service::{LockCommand, Pipeline};
use replies::{QueryBatch, Replies, RequestInfo, with_info};
use std::future::{pending, ready};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{io, mem};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

/// Size of one read.
const READ_CHUNK_BYTES: usize = 16 * 1024;
/// The output buffer is written when it reaches this size.
const FLUSH_THRESHOLD_BYTES: usize = 64 * 1024;
/// Time limit for one write to the client.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time in which a client has to send the rest of a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Time in which a client has to ask for the next block of a backup. Meanwhile, the node can make no other one, and keeps old
/// values in memory.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(60);
/// Largest request and reply that need no permit.
pub(crate) const SMALL_BYTES: usize = 64 * 1024;

/// Time for a client to log in, and the size of a request before that.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);
const GUEST_BYTES: usize = 16 * 1024;

/// A client connection.
#[derive(Debug)]
pub(crate) struct Connection<'f, S, T> {
    server: &'f Server<S>,
    socket: T,
    state: ConnectionState,
    user_changes: UserChanges,
    /// The backup that the client reads.
    backup: Option<BackupStream>,
    requests: RequestDecoder,
    backlog: Backlog<'f>,
    /// Requests arrived while the output was written.
    has_new_input: bool,
    replies: Replies<'f>,
    /// Queries that follow the requests in `replies`, and have not been sent yet.
    batch: QueryBatch,
    pipeline: Pipeline,
    /// A request has failed, and may still take effect.
    has_unknown_outcome: bool,
    /// The reason why the cluster could not be asked for the requests in the buffer.
    outage: Option<Unavailable>,
    /// The time of the last read.
    received_at: Instant,
    /// The time at which the first bytes of an unfinished request arrived.
    begun_at: Instant,
    /// A client that is not logged in by then is disconnected.
    login_ends_at: Instant,
    output: BytesMut,
}

impl<'f, S: Store, T: AsyncRead + AsyncWrite + Unpin> Connection<'f, S, T> {
    pub(crate) fn new(server: &'f Server<S>, socket: T, client: Client) -> Self {
        let (requests, output) = (RequestDecoder::default(), BytesMut::new());
        let state = ConnectionState::new(
            Session::new(&server.users, server.clients.add(client)),
            server.store.channels(),
        );
        let (user_changes, now) = (server.users.changes(), Instant::now());
        Self {
            server,
            socket,
            state,
            user_changes,
            backup: None,
            requests,
            backlog: Backlog::default(),
            has_new_input: false,
            replies: Replies::default(),
            batch: QueryBatch::default(),
            pipeline: Pipeline(server.unique_number() as u32),
            has_unknown_outcome: false,
            outage: None,
            received_at: now,
            begun_at: now,
            login_ends_at: now + LOGIN_TIMEOUT,
            output,
        }
    }

    /// Serves the client until either end closes the connection or `stop` becomes true.
    pub(crate) async fn run(mut self, mut stop: watch::Receiver<bool>) -> io::Result<()> {
        let mut large_request = None;
        loop {
            let keep_open = self.process_requests(&mut stop).await?;
            let messages = self.state.subscriber().take_messages()?;
            self.write_messages(messages).await?;
            self.flush().await?;
            if !keep_open {
                return Ok(());
            }
            if mem::take(&mut self.has_new_input) {
                continue;
            }
            self.release_backlog();
            let buffer = self.requests.buffer();
            if buffer.len() < SMALL_BYTES {
                large_request = None;
            } else if large_request.is_none() {
                large_request = Some(self.server.large_requests.acquire(0).await.map_err(io::Error::other)?);
            }
            let is_begun = !buffer.is_empty();
            let time_limit = if is_begun {
                Some(self.begun_at + REQUEST_TIMEOUT)
            } else if self.backup.is_some() {
                Some(self.received_at + BACKUP_TIMEOUT)
            } else {
                // Subscribers only listen.
                let idle_timeout = self.server.idle_timeout.filter(|_| !self.state.is_subscribed());
                idle_timeout.map(|idle| self.received_at + idle)
            };
            buffer.reserve(READ_CHUNK_BYTES);
            tokio::select! {
                biased;
                _ = stop.wait_for(|stop| *stop) => return Ok(()),
                // The next look at the requests takes the changes over.
                () = self.user_changes.next() => {}
                // A client that is not logged in may send without end.
                () = sleep_until(self.login_ends_at), if self.state.caller().is_none() => return Ok(()),
                read = self.socket.read_buf(buffer) => if read? == 0 {
                    return Ok(());
                },
                () = self.state.subscriber().arrival() => {}
                () = reached(time_limit) => return Err(io::ErrorKind::TimedOut.into()),
            }
            self.received_at = Instant::now();
            if !is_begun {
                self.begun_at = self.received_at;
            }
        }
    }

    /// Executes all complete requests in the buffer. Returns false if the connection must be closed.
    async fn process_requests(&mut self, stop: &mut watch::Receiver<bool>) -> io::Result<bool> {
        let mut in_flight = InFlight::default();
        self.outage = None;
        loop {
            if self.state.refresh_permissions() == Permissions::Withdrawn {
                return Ok(false);
            }
            // The client may send without end.
            if *stop.borrow() {
                break;
            }
            if self.state.caller().is_some() {
                // `RESET` logs the client out.
                self.login_ends_at = self.received_at + LOGIN_TIMEOUT;
            }
            let Some(mut call) = self.next_call().await? else { break };
            self.begun_at = Instant::now();
            let (next, uses_cluster) = (InFlight::of(&call), ordering::uses_cluster(&call));
            if self.is_idle() {
                in_flight = InFlight::default();
            }
            in_flight = match in_flight.join(next) {
                Some(joined) if !(uses_cluster && self.has_unknown_outcome) => joined,
                Some(_) | None => {
                    self.drain().await?;
                    let messages = self.state.subscriber().take_messages()?;
                    self.write_messages(messages).await?;
                    next
                }
            };
            if uses_cluster && self.has_unknown_outcome {
                match self.ask_cluster(execute::settle(self.server)).await? {
                    Ok(()) => self.has_unknown_outcome = false,
                    Err(unavailable) => call = Call::Reply(error_reply(unavailable)),
                }
            }
            let is_alone = CallClass::of(&call) == CallClass::Alone;
            if !self.dispatch(call, stop).await? {
                return Ok(false);
            }
            if is_alone {
                self.drain().await?;
            }
        }
        self.drain().await?;
        Ok(true)
    }

    fn is_idle(&self) -> bool {
        self.replies.is_empty() && self.batch.queries.is_empty()
    }

    /// Handles the next request. Returns `None` if the buffer has no complete one.
    async fn next_call(&mut self) -> io::Result<Option<Call>> {
        let (server, is_idle, state) = (self.server, self.is_idle(), &mut self.state);
        let (scripts, placement) = (&server.scripts, server.store.placement());
        let next = self.requests.next(|request| {
            let must_wait = state.needs_users(request) || !is_idle && command::is_immediate(request);
            if must_wait { Err(request.to_parts()) } else { Ok(state.handle(request, scripts, placement)) }
        });
        let call = match next {
            Ok(Some(Ok(call))) => call,
            Ok(Some(Err(parts))) => {
                self.drain().await?;
                let request = parts.request();
                let users = match self.state.needs_users(&request) {
                    true => self.ask_cluster(server.users.refresh(&*server.store)).await?,
                    false => Ok(()),
                };
                match (users, self.state.refresh_permissions()) {
                    (_, Permissions::Withdrawn) => {
                        Call::Close(Value::error("NOAUTH the permissions of this connection were withdrawn"))
                    }
                    (Ok(()), _) => self.state.handle(&request, scripts, placement),
                    (Err(unavailable), _) => {
                        self.state.handle_without_users(&request, error_reply(unavailable), placement)
                    }
                }
            }
            Ok(None) if self.requests.buffer().len() > GUEST_BYTES && self.state.caller().is_none() => {
                Call::Close(Value::error("NOAUTH a client that is not logged in has sent a large request"))
            }
            Ok(None) => return Ok(None),
            Err(error) => Call::Close(Value::error(error.to_string())),
        };
        let is_refused = call.adds_data() && server.store.refuses_data();
        Ok(Some(if is_refused { Call::Reply(Value::error(store::DISKS_FULL)) } else { call }))
    }

    /// Waits for what a request needs from the cluster before it can start. After one failure, the other requests in the buffer
    /// fail at once, and not each after its own timeout.
    async fn ask_cluster(
        &mut self,
        question: impl Future<Output = Result<(), Unavailable>>,
    ) -> io::Result<Result<(), Unavailable>> {
        if self.outage.is_none() {
            self.flush().await?;
            self.outage = question.await.err();
        }
        Ok(self.outage.map_or(Ok(()), Err))
    }

    /// Starts a call, or completes it if it is blocking. Returns false if the connection must be closed.
    async fn dispatch(&mut self, call: Call, stop: &mut watch::Receiver<bool>) -> io::Result<bool> {
        let (server, kind) = (self.server, ordering::kind(&call));
        let info = RequestInfo { protocol: self.state.protocol(), kind, received_at: self.received_at };
        let reply = match call {
            Call::Command(group, command, format) => {
                self.submit_command(info, group, command, format).await?
            }
            Call::Query(group, query, format) => {
                self.batch.group = group;
                self.batch.queries.push(query);
                self.batch.formats.push((format, info));
                return Ok(true);
            }
            Call::Transaction(command) => with_info(info, execute::transaction(server, command)),
            Call::Move(list_move) => with_info(info, moves::execute(server, list_move)),
            Call::Script(program) => {
                with_info(info, scripts::execute(server, Arc::new(program), self.state.caller().cloned()))
            }
            Call::Scan(command) => {
                with_info(info, scan::execute(server, command, self.state.caller().cloned()))
            }
            Call::Renew(renew) => {
                let caller = self.state.caller().cloned();
                with_info(info, async move { execute::lock_command(server, caller.as_deref(), renew).await })
            }
            Call::StartSaga(group, start) => {
                match self.submit(server.store.saga_command(group, start)).await? {
                    Ok(reply) => with_info(info, async {
                        reply.await.map_or_else(error_reply, command::saga::reply_value)
                    }),
                    Err(unavailable) => with_info(info, ready(error_reply(unavailable))),
                }
            }
            Call::Node(command) => with_info(info, execute::node_command(server, command)),
            Call::Blocking(call) => match self.execute_blocking(call, stop).await? {
                // `HELLO` can change the protocol.
                Some(value) => {
                    with_info(RequestInfo { protocol: self.state.protocol(), ..info }, ready(value))
                }
                None => return Ok(false),
            },
            Call::Push(messages) => {
                self.write_messages(messages).await?;
                return Ok(true);
            }
            Call::Reply(value) if self.replies.is_empty() => {
                self.write_reply(&value, info).await?;
                return Ok(true);
            }
            Call::Reply(value) => with_info(info, ready(value)),
            Call::Close(value) => {
                self.write_reply(&value, info).await?;
                return Ok(false);
            }
        };
        self.replies.pending.push_back(reply);
        Ok(true)
    }

    /// Executes a call, and returns its reply; `None` if the connection must be closed.
    async fn execute_blocking(
        &mut self,
        call: BlockingCall,
        stop: &mut watch::Receiver<bool>,
    ) -> io::Result<Option<Value>> {
        let (server, caller) = (self.server, self.state.caller().cloned());
        match call {
            BlockingCall::Lock(command) => self.run_lock_command(command, stop).await,
            BlockingCall::LockQuery(query) => {
                self.run_blocking(lock_queries::execute(server, caller, query), stop).await
            }
            BlockingCall::LockSet(set) => {
                let attempt = server.unique_number();
                let acquire = lock_sets::acquire(server, caller.as_deref(), &set, attempt);
                self.run_attempt(acquire, (set.session, &set.names, attempt), stop).await
            }
            // If the client disconnects, the lease of a step that it has claimed expires.
            BlockingCall::Saga(request) => {
                self.run_blocking(sagas::execute(server, request, caller), stop).await
            }
            // As in Redis, an element is lost if the client disconnects in the moment in which it is taken.
            BlockingCall::Wait(awaited, timeout) => {
                let is_taking = AtomicBool::new(false);
                let wait = waits::execute(server, awaited, timeout, caller, &is_taking);
                self.run_taking(wait, &is_taking, stop).await
            }
            BlockingCall::LogIn(login, hello) => self.log_in(login, hello, stop).await,
            BlockingCall::Backup => {
                let mut backup = self.backup.take();
                let block = self.run_blocking(backup::next_block(server, &mut backup), stop).await;
                self.backup = backup;
                block
            }
            BlockingCall::LoadScript(body) => Ok(Some(scripts::load(server, body).await)),
            BlockingCall::Watch(keys) => Ok(Some(self.fetch_revisions(keys).await)),
        }
    }

    /// Submits a command for keys, after the scripts that go first.
    async fn submit_command(
        &mut self,
        info: RequestInfo,
        group: GroupId,
        command: Command,
        format: ReplyFormat,
    ) -> io::Result<BoxFuture<'f, (Value, RequestInfo)>> {
        let (server, channels) = (self.server, Arc::clone(self.state.subscriber().channels()));
        let pipeline = self.pipeline;
        let submission = async {
            channels.reservations().wait(|visit| <Keyspace>::command_keys(&command, visit)).await;
            server.store.pipelined_command(group, pipeline, command).await
        };
        Ok(match self.submit(submission).await? {
            Ok(reply) => with_info(info, async { format.value(reply.await) }),
            Err(unavailable) => with_info(info, ready(error_reply(unavailable))),
        })
    }

    /// Submits a command before the next one, so that they take effect in order. Writes replies meanwhile,
    /// since the submission may queue behind the requests that they belong to.
    async fn submit<R>(&mut self, submission: impl Future<Output = R>) -> io::Result<R> {
        let mut submission = pin!(submission);
        Ok(loop {
            tokio::select! {
                biased;
                submitted = &mut submission => break submitted,
                Some((value, info)) = self.replies.next() => {
                    let mut writing = pin!(self.write_reply(&value, info));
                    tokio::select! {
                        written = &mut writing => written?,
                        // The client may read slowly, but the submission holds a share of the group's capacity.
                        submitted = &mut submission => {
                            writing.await?;
                            break submitted;
                        }
                    }
                }
            }
        })
    }

    /// Executes a command of the lock table, which may wait for a lock. If the client disconnects, cancels
    /// the wait and returns `None`.
    async fn run_lock_command(
        &mut self,
        command: LockCommand,
        stop: &mut watch::Receiver<bool>,
    ) -> io::Result<Option<Value>> {
        let (server, caller) = (self.server, self.state.caller().cloned());
        let caller = caller.as_deref();
        let Some((session, name)) = command.acquires() else {
            return Ok(Some(execute::lock_command(server, caller, command).await));
        };
        let (names, id) = ([name.clone()], server.unique_number());
        let command = match command {
            LockCommand::Acquire { wait: Wait::No, .. } => command,
            // If the lock is granted while the client disconnects, the session keeps it.
            command => with_attempt(command, Attempt { id, grant: Grant::Final }),
        };
        self.run_attempt(execute::lock_command(server, caller, command), (session, &names, id), stop).await
    }

    /// Runs an attempt of a session at some locks. If the client disconnects, abandons it and returns `None`.
    async fn run_attempt(
        &mut self,
        acquire: impl Future<Output = Value>,
        (session, names, attempt): (SessionId, &[Name], u64),
        stop: &mut watch::Receiver<bool>,
    ) -> io::Result<Option<Value>> {
        // If the node stops, the session stays in the wait queue: its client reconnects to another node.
        let reply = self.run_blocking(acquire, stop).await?;
        if reply.is_none() {
            // If this fails, the wait lasts until its own time is over, or the session ends.
            let _ = self.server.lock_sessions().abandon(session, names, attempt).await;
        }
        Ok(reply)
    }

    /// Checks a login. Returns `None` if the client disconnects.
    async fn log_in(
        &mut self,
        login: Login,
        hello: Option<Hello>,
        stop: &mut watch::Receiver<bool>,
    ) -> io::Result<Option<Value>> {
        let (server, client, mut found) = (self.server, Arc::clone(self.state.client()), None);
        let checking = async {
            match server.users.log_in(&*server.store, &login, &client).await {
                Ok(user) => {
                    found = Some(user);
                    Value::OK
                }
                Err(refusal) => refusal,
            }
        };
        let reply = self.run_blocking(checking, stop).await?;
        Ok(match found {
            Some((name, user)) => Some(self.state.log_in(name, user, hello)),
            None => reply,
        })
    }

    /// Waits for the reply of a command that may take long. Returns `None` if the client disconnects, or if its permissions have
    /// changed: it may not have those to the command any more. A client that sends many requests meanwhile is disconnected
    /// after a while, since the end of its connection would not be noticed behind them.
    async fn run_blocking(
        &mut self,
        command: impl Future<Output = Value>,
        stop: &mut watch::Receiver<bool>,
    ) -> io::Result<Option<Value>> {
        self.run_taking(command, &AtomicBool::new(false), stop).await
    }

    /// The same for a command that takes an element. While it does so, only the client ends it: otherwise, nobody would get the
    /// element.
    async fn run_taking(
        &mut self,
        command: impl Future<Output = Value>,
        is_taking: &AtomicBool,
        stop: &mut watch::Receiver<bool>,
    ) -> io::Result<Option<Value>> {
        /// Time between two looks at a command that should end.
        const INTERVAL: Duration = Duration::from_millis(10);
        self.flush().await?;
        self.release_backlog();
        let (mut command, mut ends_at) = (pin!(command), None);
        let (mut is_stopping, mut may_have_other_permissions) = (false, false);
        let reply = loop {
            let must_end = is_stopping || may_have_other_permissions;
            if must_end && !is_taking.load(Ordering::Relaxed) {
                if is_stopping {
                    break Some(error_reply(Unavailable::Stopped));
                }
                if self.state.refresh_permissions() != Permissions::Same {
                    break None;
                }
                may_have_other_permissions = false;
                continue;
            }
            let buffer = self.requests.buffer();
            let has_room = buffer.len() < READ_CHUNK_BYTES;
            if !has_room {
                ends_at.get_or_insert_with(|| Instant::now() + REQUEST_TIMEOUT);
            }
            buffer.reserve(READ_CHUNK_BYTES);
            tokio::select! {
                biased;
                reply = &mut command => break Some(reply),
                () = sleep(INTERVAL), if must_end => {}
                _ = stop.wait_for(|stop| *stop), if !is_stopping => is_stopping = true,
                () = self.user_changes.next(), if !may_have_other_permissions => may_have_other_permissions = true,
                () = sleep_until(self.login_ends_at), if self.state.caller().is_none() => break None,
                read = self.socket.read_buf(buffer), if has_room => match read {
                    Ok(0) | Err(_) => break None,
                    Ok(_) => {}
                },
                () = reached(ends_at) => break None,
            }
        };
        self.received_at = Instant::now();
        self.begun_at = self.received_at;
        Ok(reply)
    }

    async fn write_reply(&mut self, value: &Value, info: RequestInfo) -> io::Result<()> {
        self.server.metrics.on_reply(info.kind, info.received_at.elapsed(), value);
        self.has_unknown_outcome |= matches!(value, Value::Error(text) if text.starts_with("CLUSTERDOWN"));
        self.write_value(value, info.protocol).await
    }

    async fn write_value(&mut self, value: &Value, protocol: Protocol) -> io::Result<()> {
        let _large_reply = if value.weight() > SMALL_BYTES {
            Some(self.server.large_replies.acquire(0).await.map_err(io::Error::other)?)
        } else {
            None
        };
        value.encode(protocol, &mut self.output);
        if self.output.len() >= FLUSH_THRESHOLD_BYTES { self.flush().await } else { Ok(()) }
    }

    async fn write_messages(&mut self, messages: Vec<Value>) -> io::Result<()> {
        for message in messages {
            self.write_value(&message, self.state.protocol()).await?;
        }
        Ok(())
    }

    /// Waits for all requests in flight and encodes their replies. Flushes before it waits for an outstanding
    /// reply.
    async fn drain(&mut self) -> io::Result<()> {
        while !self.replies.is_empty() {
            let reply = match self.replies.next().now_or_never() {
                Some(reply) => reply,
                None => {
                    self.flush().await?;
                    self.replies.next().await
                }
            };
            if let Some((value, info)) = reply {
                self.write_reply(&value, info).await?;
            }
        }
        if self.batch.queries.is_empty() { Ok(()) } else { self.execute_batch().await }
    }

    async fn execute_batch(&mut self) -> io::Result<()> {
        let QueryBatch { group, queries, formats } = mem::take(&mut self.batch);
        self.flush().await?;
        let mut answers = self.server.store.query_batch(group, queries).await.map(Vec::into_iter);
        for (format, info) in formats {
            let value = match &mut answers {
                Ok(answers) => format.value(answers.next().expect("each query has a reply")),
                Err(unavailable) => error_reply(*unavailable),
            };
            self.write_reply(&value, info).await?;
        }
        Ok(())
    }

    async fn fetch_revisions(&mut self, keys: Vec<Blob>) -> Value {
        for key in keys {
            let group = self.server.store.placement().group(&key);
            match self.server.store.query(group, Query::Revision { key: key.clone() }).await {
                Ok(OperationReply::Revision(revision)) => {
                    self.state.watch(key, revision.map(|at| at.modified))
                }
                Ok(OperationReply::Error(refused)) => return refusal_error(refused),
                Ok(_) => unreachable!("a revision query returns a revision"),
                Err(unavailable) => return error_reply(unavailable),
            }
        }
        Value::OK
    }

    /// Writes the output. While the client does not read, its requests go on, and it can send others: many clients send a whole
    /// pipeline before they read.
    async fn flush(&mut self) -> io::Result<()> {
        if self.output.is_empty() {
            return Ok(());
        }
        // Written bytes do not count any more.
        let capacity = self.output.capacity();
        // Most writes end at once.
        let is_written = match self.socket.write_all_buf(&mut self.output).now_or_never() {
            Some(written) => {
                written?;
                self.socket.flush().now_or_never().transpose()?.is_some()
            }
            None => false,
        };
        if !is_written {
            self.write_and_read().await?;
        }
        if capacity > 2 * FLUSH_THRESHOLD_BYTES {
            self.output = BytesMut::new();
        }
        Ok(())
    }

    /// Writes the output, and reads requests until then.
    async fn write_and_read(&mut self) -> io::Result<()> {
        /// Time between two attempts to get room for more requests.
        const INTERVAL: Duration = Duration::from_millis(50);
        let Self { server, socket, state, requests, backlog, replies, received_at, output, .. } = self;
        let (mut reader, mut writer) = tokio::io::split(socket);
        let mut writing = pin!(async {
            writer.write_all_buf(output).await?;
            writer.flush().await
        });
        let (mut ends_at, mut is_open) = (Instant::now() + WRITE_TIMEOUT, state.caller().is_some());
        loop {
            let buffer = requests.buffer();
            let has_room = is_open && backlog.set_len(buffer.len() + READ_CHUNK_BYTES, &server.backlogs);
            buffer.reserve(READ_CHUNK_BYTES);
            tokio::select! {
                biased;
                overflow = state.subscriber().overflow() => return Err(overflow),
                written = &mut writing => return written,
                read = reader.read_buf(buffer), if has_room => {
                    // The next read finds out if the client has closed the connection.
                    is_open = read? > 0;
                    self.has_new_input |= is_open;
                    *received_at = Instant::now();
                    ends_at = *received_at + WRITE_TIMEOUT;
                }
                () = sleep(INTERVAL), if is_open && !has_room => {}
                () = replies.complete() => {}
                () = sleep_until(ends_at) => return Err(io::ErrorKind::TimedOut.into()),
            }
        }
    }

    /// Gives back the memory of a pipeline that has been executed.
    fn release_backlog(&mut self) {
        let buffer = self.requests.buffer();
        if self.backlog.is_used() && buffer.len() < SMALL_BYTES {
            *buffer = BytesMut::from(&buffer[..]);
            self.backlog = Backlog::default();
        }
    }
}

/// Waits for a point in time, or for ever.
async fn reached(time: Option<Instant>) {
    match time {
        Some(time) => sleep_until(time).await,
        None => pending().await,
    }
}
