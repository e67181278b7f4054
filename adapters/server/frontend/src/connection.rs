//! One client connection: executes pipelined requests, and returns their replies in order.
//!
//! Several requests are in flight together, as far as their [order](ordering) allows. Messages for a
//! subscriber are sent between the replies.
//!
//! [Budgets](budget) bound the total memory of all connections. A large request, and a query with a large
//! reply, wait for space, and fail with `TRYAGAIN` if there is none. A reply to a command is always kept,
//! because the command has taken effect. So the connection holds back further commands instead.

mod budget;
mod call;
mod dispatch;
mod input;
mod multi;
mod ordering;
mod output;
mod pace;
mod server;
mod state;

pub(crate) use server::{Server, Servers};

use crate::acl::{Client, LoginState, Permissions};
use crate::command::{Order, Row};
use crate::node::Unavailable;
use crate::node::waits::{Subscription, Topic};
use crate::resp::{Parts, Value};
use crate::sync::{Sleep, Time};
use budget::STALL_TIME;
use bytes::BytesMut;
use call::Call;
use dispatch::{PendingReply, QueryBatch, Step};
use futures_util::stream::FuturesOrdered;
use futures_util::{FutureExt, StreamExt};
use input::{Demand, Input, NoSpace, READ_BYTES};
use ordering::{CallClass, InFlight};
use output::{Origin, Output, SMALL_BYTES};
use pace::Pace;
use quorate::Instant;
use quorate_node::problem::{Kind, incident};
use server::BackupStream;
use state::ConnectionState;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

/// Maximum number of rounds in one poll, after which the connection yields to other connections.
const MAX_ROUNDS: usize = 64;
/// Time in which a client has to send more of a request, or to read more of a reply.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(30);
/// Time in which a client has to ask for the next block of a backup. The limit is needed because an open
/// backup blocks other backups on the node, and keeps old values in memory.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(60);
/// Time in which a client has to log in.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of an incomplete request from a client that is not logged in.
const GUEST_BYTES: usize = 16 * 1024;
/// Interval between attempts to get space for the backlog of a client that does not read.
const BACKLOG_INTERVAL: Duration = Duration::from_millis(50);
/// The reason in the log when a stalled client gives way.
const STALLED: &str = "it has stalled, and others need its buffers";

/// Why a connection has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The client or the server has closed the connection, and all replies were sent.
    Closed,
    /// The socket has failed.
    Failed,
    /// The client took too long to log in, to send a request, or to read a reply.
    TimedOut,
    /// The client has stalled while others needed its buffers, or this subscriber has missed messages.
    Overloaded,
}

/// A client connection: bytes in, bytes out.
///
/// The driver calls [`poll`](Self::poll), sends the [`output`](Self::output), and fills the
/// [`input`](Self::input). It polls again if bytes were sent or received. The deadline of the
/// [`Frontend`](crate::Frontend) includes the connection's timeouts.
pub struct Connection {
    servers: Arc<Servers>,
    /// The share of the server that belongs to the logged-in user.
    server: Arc<Server>,
    /// A clone of [`Server::connections`], whose reference count includes this connection.
    connection_counter: Arc<()>,
    state: ConnectionState,
    /// Wakes the connection if the users change, or the server stops.
    changes: Subscription,
    input: Input,
    output: Output,
    pace: Pace,
    /// The next request, which waits until the requests in flight allow it to start.
    next: Option<Next>,
    /// The asynchronous work that must complete before the next request starts.
    step: Option<Step>,
    replies: FuturesOrdered<PendingReply>,
    /// Queries that have not been sent yet.
    batch: QueryBatch,
    /// The class of the requests in `replies` and `batch`.
    in_flight: InFlight,
    /// An earlier request has failed with `CLUSTERDOWN`, and may still take effect.
    has_unknown_outcome: bool,
    /// The error of the last attempt to reach the cluster. Until the client sends more bytes, buffered
    /// requests fail immediately with this error, instead of each waiting for its own timeout.
    outage: Option<Unavailable>,
    /// The permissions of the user were reduced while the step ran.
    has_reduced_permissions: bool,
    backup: Option<BackupStream>,
    /// The connection starts no further request.
    is_closing: bool,
    /// If set, the connection ends without further output.
    failure: Option<End>,
    received_at: Instant,
    /// The time of the last bytes from the client, or of the last reply.
    active_at: Instant,
    /// The last time at which the client was seen to be logged in. Initially the time at which it connected.
    logged_in_at: Instant,
    /// The time since which the connection has waited for the rest of a request, or has had a full input
    /// buffer that would hide a disconnect.
    input_stalled_at: Option<Instant>,
    /// The time since which the connection has waited for the client to read its replies.
    output_stalled_at: Option<Instant>,
    timer: Option<Sleep>,
}

enum Next {
    /// An unparsed request, which is handled only when no other request is in flight.
    Request(Parts),
    Call(Call),
}

impl Connection {
    pub(crate) fn new(servers: Arc<Servers>, client: Client) -> Self {
        let server = servers.of(None);
        let node = &server.node;
        let login = LoginState::new(Arc::clone(&server.users), server.clients.add(client));
        let now = node.timers.now();

        Self {
            state: ConnectionState::new(login, Arc::clone(&node.channels)),
            changes: node.waits.subscribe(Topic::Connections),
            input: Input::default(),
            output: Output::default(),
            pace: Pace::default(),
            next: None,
            step: None,
            replies: FuturesOrdered::new(),
            batch: QueryBatch::default(),
            in_flight: InFlight::default(),
            has_unknown_outcome: false,
            outage: None,
            has_reduced_permissions: false,
            backup: None,
            is_closing: false,
            failure: None,
            received_at: now,
            active_at: now,
            logged_in_at: now,
            input_stalled_at: None,
            output_stalled_at: None,
            timer: None,
            connection_counter: Arc::default(),
            server,
            servers,
        }
    }

    /// The buffer to which one read of the socket appends. `None` while the connection accepts no bytes.
    pub fn input(&mut self) -> Option<&mut BytesMut> {
        if !self.input.accepts_bytes {
            return None;
        }

        let buffer = self.input.requests.buffer();
        buffer.reserve(READ_BYTES);
        Some(buffer)
    }

    /// Notifies the connection that the driver has appended bytes to the input.
    pub fn on_received(&mut self, now: Instant) {
        // The number of received bytes is not known here, so only the fixed cost of a read is charged.
        self.charge_transfer(0);

        self.input.on_received();
        self.outage = None;

        self.received_at = now;
        self.active_at = now;
        self.input_stalled_at = None;
        // A client may send its whole pipeline before it reads, so sending counts as progress too.
        self.output_stalled_at = None;
    }

    /// Notifies the connection that the client has closed its side of the socket. The client still receives
    /// the replies to its requests, up to the first blocking request.
    pub fn on_end_of_input(&mut self) {
        self.input.has_ended = true;
        self.input.accepts_bytes = false;
    }

    /// Notifies the connection that its socket has failed. The driver must continue to poll, so that the
    /// connection can remove the client's session from the wait queues of locks.
    pub fn on_failure(&mut self) {
        self.fail(End::Failed);
    }

    /// The bytes for the client.
    #[must_use]
    pub fn output(&self) -> &[u8] {
        self.output.bytes()
    }

    /// The first `count` bytes of the output were written to the socket.
    pub fn on_sent(&mut self, count: usize) {
        self.charge_transfer(count);
        self.output.on_sent(count);
        self.output_stalled_at = None;
        for claim in self.input.claims() {
            claim.on_progress();
        }
    }

    /// Approximate size of the buffered requests and replies.
    #[must_use]
    pub fn buffered_bytes(&self) -> usize {
        self.input.requests.len() + self.output.size_bytes()
    }

    /// Executes requests as far as that is possible now. Ready when the connection has ended.
    pub fn poll(&mut self, time: Time, context: &mut Context<'_>) -> Poll<End> {
        self.server.node.timers.set(time);
        let _ = self.changes.poll_notified(context);
        self.start_stopwatch();

        for _ in 0..MAX_ROUNDS {
            if let Some(end) = self.failure {
                // The connection ends only after its remaining step has completed. That step may be
                // abandoning a wait for a lock.
                let Some(step) = &mut self.step else { return Poll::Ready(end) };
                return step.future.poll_unpin(context).map(|_| end);
            }

            let has_progressed = self.round(context);
            self.charge_stopwatch();
            match has_progressed {
                Ok(true) => {}
                Ok(false) if self.is_closing && self.is_idle() && self.output.is_empty() => {
                    return Poll::Ready(End::Closed);
                }
                Ok(false) => return Poll::Pending,
                Err(end) => self.fail(end),
            }
        }

        context.waker().wake_by_ref();
        Poll::Pending
    }

    /// Advances the replies, the current step and the next request once. Returns true if there may be more to
    /// do.
    fn round(&mut self, context: &mut Context<'_>) -> Result<bool, End> {
        let has_waiting_replies = self.output.can_encode();
        self.poll_replies(context);
        let has_completed_step = self.poll_step(context);
        let has_ended_wait = self.follow_changes();
        if self.state.subscriber.is_subscribed() {
            self.check_inbox(context)?;
        }

        // A connection accepts requests and messages only within its user's share.
        let has_turn = self.has_turn(has_waiting_replies, context);
        if has_turn && self.can_take_messages() {
            self.take_messages();
        }

        // A few bytes of requests can produce megabytes of replies, so encoding is rate-limited too. Replies
        // that were left over from an earlier round are encoded only when the rate limit gives the connection
        // a turn.
        let may_encode = has_turn || !has_waiting_replies;
        let has_encoded = if may_encode { self.output.encode(&self.server, context) } else { false };
        self.output.count_bytes(&self.server.replies);

        let can_advance = self.step.is_none() && self.output.has_capacity();
        let has_advanced = if can_advance { self.advance(has_turn) } else { false };

        if has_completed_step || has_ended_wait || has_encoded || has_advanced {
            return Ok(true);
        }

        if let Err(NoSpace) = self.input.regulate(self.demand(), &self.server, context) {
            self.refuse_large_request(Unavailable::BuffersFull);
            return Ok(true);
        }
        if self.check_large_request(context)? {
            return Ok(true);
        }
        self.check_buffers(context)?;
        self.check_timeouts(context)?;
        Ok(false)
    }

    /// Moves the replies that are ready to the output, in the order of their requests.
    fn poll_replies(&mut self, context: &mut Context<'_>) {
        while let Poll::Ready(Some((value, info))) = self.replies.poll_next_unpin(context) {
            self.reply(value, info);
        }
    }

    /// Polls the current step, and handles its result. Returns true if the step has completed.
    fn poll_step(&mut self, context: &mut Context<'_>) -> bool {
        let Some(step) = &mut self.step else { return false };
        let Poll::Ready(done) = step.future.poll_unpin(context) else { return false };

        self.step = None;
        self.has_reduced_permissions = false;
        self.on_done(done);
        true
    }

    /// Moves messages from the subscriber's inbox to the output.
    fn take_messages(&mut self) {
        let mut taken_bytes = 0;
        while taken_bytes < SMALL_BYTES
            && let Some(message) = self.state.subscriber.take_message()
        {
            taken_bytes += message.weight();
            self.output.push(message, self.state.protocol, Origin::Message);
        }
    }

    /// Reacts to changed permissions, to a stopping server, and to the end of the input. Returns true if one
    /// of these events has interrupted a blocking request.
    fn follow_changes(&mut self) -> bool {
        let permissions = self.refresh_permissions();
        let is_stopping = self.servers.is_stopping.load(Ordering::Relaxed);
        if is_stopping || permissions == Permissions::Withdrawn {
            self.is_closing = true;
        }

        let wait = self.step.as_ref().and_then(|step| step.wait.as_ref());
        self.state.client().is_blocked.store(wait.is_some(), Ordering::Relaxed);
        let Some(wait) = wait else { return false };

        // The blocking request was authorized with the old permissions, so any reduction must end it.
        if permissions != Permissions::Kept {
            self.has_reduced_permissions = true;
        }
        let server_ends_wait = (is_stopping || self.has_reduced_permissions) && !wait.is_taking();
        let must_end = self.input.has_ended || server_ends_wait;
        if must_end {
            let reason = (is_stopping && !self.input.has_ended).then_some(Unavailable::Stopped);
            self.interrupt(reason);
        }
        must_end
    }

    /// Applies changes of the user's permissions. If the connection now belongs to a different tenant, or to
    /// none, moves the connection to the matching share of the server's resources.
    fn refresh_permissions(&mut self) -> Permissions {
        let permissions = self.state.refresh_permissions();

        let tenant = self.state.caller().filter(|caller| caller.user.is_tenant()).map(|caller| &*caller.name);
        let previous_tenant = self.server.node.tenant.as_ref().map(|tenant| &*tenant.name);
        if tenant != previous_tenant {
            self.server = self.servers.of(tenant);
            self.connection_counter = Arc::clone(&self.server.connections);

            let limit = self.servers.tenant_connections.load(Ordering::Relaxed);
            // One of the references belongs to the server itself.
            let connections = Arc::strong_count(&self.connection_counter) - 1;
            if tenant.is_some() && connections > limit {
                let error = format!("OOM a tenant has at most {limit} connections to a node: close some");
                self.next = Some(Next::Call(Call::Close(Value::error(error))));
            }
        }
        permissions
    }

    /// Returns true if pub/sub messages are waiting, and may be moved to the output now.
    fn can_take_messages(&self) -> bool {
        // Messages are held back while a confirmation is pending. The client must receive the confirmation of
        // `SUBSCRIBE` before the first message, and the confirmation of `UNSUBSCRIBE` after the last message.
        let is_confirming = || {
            self.is_subscribing()
                || matches!(self.next, Some(Next::Call(Call::Subscribe(..) | Call::Push(_))))
        };
        self.state.subscriber.has_messages()
            && !is_confirming()
            && !self.is_closing
            && self.output.has_capacity()
    }

    fn is_subscribing(&self) -> bool {
        self.in_flight.class == Some(CallClass::Subscriptions) && !self.replies.is_empty()
    }

    /// Decodes, handles or starts the next request. Returns false if nothing could start. `has_turn` is true
    /// if the rate limit allows decoding a new request.
    fn advance(&mut self, has_turn: bool) -> bool {
        let next = match self.next.take() {
            Some(next @ Next::Call(Call::Close(_))) => Some(next),
            _ if self.is_closing => None,
            None if has_turn && !self.state.login.awaits_users() => self.decode(),
            next => next,
        };

        match next {
            Some(Next::Request(request)) if self.is_idle() => {
                self.prepare(request);
                true
            }
            Some(Next::Call(call)) => self.try_start(call),
            next => {
                self.next = next;
                self.start_batch()
            }
        }
    }

    /// Starts a call if it may run concurrently with the requests in flight. Otherwise the call stays queued,
    /// and the collected batch of queries is sent. Returns true if the call or the batch has started.
    fn try_start(&mut self, call: Call) -> bool {
        // An earlier request with an unknown outcome could take effect after this call. So the call waits
        // until the connection is idle, and then until that request is settled.
        let must_settle = self.has_unknown_outcome && ordering::uses_cluster(&call);
        // While the buffers are full, each connection adds at most one large reply to them.
        let must_run_alone = || self.server.replies.is_full() && ordering::may_return_values(&call);
        let in_flight = if self.is_idle() {
            Some(InFlight::of(&call))
        } else if must_settle || must_run_alone() {
            None
        } else {
            self.in_flight.join(InFlight::of(&call))
        };
        let Some(in_flight) = in_flight else {
            self.next = Some(Next::Call(call));
            return self.start_batch();
        };

        self.in_flight = in_flight;
        if must_settle {
            self.settle(call);
        } else {
            self.start(call);
        }
        true
    }

    /// Decodes the next request from the input, and converts it to a call. A request that must first wait for
    /// earlier requests or for the list of users is returned unparsed.
    fn decode(&mut self) -> Option<Next> {
        // The next request may be `RESET`, which logs the client out. The login timeout must then count from
        // now.
        if self.state.caller().is_some() {
            self.logged_in_at = self.server.node.timers.now();
        }

        let is_idle = self.is_idle();
        let is_subscribing = self.is_subscribing();
        let decoded = self.input.requests.next(|request| {
            let row = Row::of(request);
            let has_flag = |flag| row.is_some_and(|row| row.has(flag));
            let can_handle_now = is_idle || (is_subscribing && has_flag(Order::SUBSCRIBES));
            if self.state.needs_users(row) || (has_flag(Order::AT_ONCE) && !can_handle_now) {
                Next::Request(request.to_parts())
            } else {
                Next::Call(self.state.handle(request, row, &self.server))
            }
        });

        let error = match decoded {
            Ok(Some(next)) => {
                self.input_stalled_at = None;
                self.pace.requests += 1;
                return Some(next);
            }
            Ok(None) if self.input.requests.len() > GUEST_BYTES && self.state.caller().is_none() => {
                Value::error("NOAUTH a client that is not logged in has sent a large request")
            }
            Ok(None) => {
                self.input.is_starved = true;
                if self.input.has_ended {
                    self.is_closing = true;
                }
                return None;
            }
            Err(error) => Value::error(error.to_string()),
        };
        Some(Next::Call(Call::Close(error)))
    }

    fn demand(&self) -> Demand {
        if self.is_closing {
            Demand::Closed
        } else if !self.output.has_capacity() && self.state.caller().is_some() {
            Demand::Backlog
        } else {
            Demand::Requests
        }
    }

    /// Discards the request that is arriving, and answers it with an error.
    fn refuse_large_request(&mut self, reason: Unavailable) {
        let name = self.input.skip();
        let call = self.state.refuse_unread(&name.request(), reason.into());
        self.next.get_or_insert(Next::Call(call));
    }

    /// Frees the buffer of a large request that makes no progress, if other clients need it. A client that
    /// still sends loses only this request, and the result is then true. Fails if the client has stalled.
    fn check_large_request(&mut self, context: &mut Context<'_>) -> Result<bool, End> {
        let timers = &self.server.node.timers;
        let awaits_request = self.input.is_starved && self.input.accepts_bytes;
        let awaits_client = awaits_request || !self.output.bytes().is_empty();

        let [large_request, _] = self.input.claims();
        if !large_request.must_give_way(awaits_client, timers, context) {
            return Ok(false);
        }
        if !awaits_request || timers.now().since(self.received_at) >= STALL_TIME {
            return Err(self.give_way(STALLED));
        }

        self.log_slow_client(format_args!(
            "refused a request: it arrives slowly, and others need its buffer"
        ));
        self.refuse_large_request(Unavailable::TooSlow);
        Ok(true)
    }

    /// Fails if the client has stopped reading, and other clients need its buffers.
    fn check_buffers(&mut self, context: &mut Context<'_>) -> Result<(), End> {
        let timers = &self.server.node.timers;
        let awaits_reader = !self.output.bytes().is_empty();

        let [_, backlog] = self.input.claims();
        let must_give_way = backlog.must_give_way(awaits_reader, timers, context)
            || self.output.claim.must_give_way(awaits_reader, timers, context);
        if must_give_way { Err(self.give_way(STALLED)) } else { Ok(()) }
    }

    /// Fails if the subscriber has too many unread messages.
    fn check_inbox(&self, context: &Context<'_>) -> Result<(), End> {
        let now = self.server.node.timers.now();
        let has_stalled = self.output_stalled_at.is_some_and(|since| now.since(since) >= STALL_TIME);
        let has_overflowed = self.state.subscriber.has_overflowed(has_stalled, context.waker());
        if has_overflowed { Err(self.give_way("it has too many unread messages")) } else { Ok(()) }
    }

    fn give_way(&self, reason: &str) -> End {
        self.log_slow_client(format_args!("disconnected a client: {reason}"));
        End::Overloaded
    }

    fn log_slow_client(&self, message: fmt::Arguments<'_>) {
        incident!(
            self.server.node.problems,
            Kind::SlowClient,
            client = self.state.client().describe(),
            user = self.state.caller().map(|caller| &*caller.name),
            buffered_bytes = self.buffered_bytes(),
            "{message}"
        );
    }

    /// Fails if the client has taken too long. Otherwise sets the timer for the next check.
    fn check_timeouts(&mut self, context: &mut Context<'_>) -> Result<(), End> {
        let now = self.server.node.timers.now();
        self.track_stalls(now);

        let deadline = self.client_deadline();
        if deadline.is_some_and(|deadline| deadline <= now) {
            return Err(End::TimedOut);
        }

        let is_backlogged = !self.input.accepts_bytes && !self.output.has_capacity();
        let retry_at = is_backlogged.then(|| now.after(BACKLOG_INTERVAL));
        let Some(wake_at) = deadline.into_iter().chain(retry_at).min() else { return Ok(()) };

        // The timer is replaced only if it has expired, or would fire too late. A timer that fires too early
        // is harmless, and most deadlines are cancelled before they are reached.
        if self.timer.as_ref().is_some_and(|timer| timer.until <= now || timer.until > wake_at) {
            self.timer = None;
        }
        let timer = self.timer.get_or_insert_with(|| self.server.node.timers.sleep_until(wake_at));
        let _ = timer.poll_unpin(context);
        Ok(())
    }

    /// Starts or stops the timeouts for a client that does not complete its request, or does not read its
    /// replies.
    fn track_stalls(&mut self, now: Instant) {
        let buffered_bytes = self.input.requests.len();
        let has_partial_request = self.awaits_input() && buffered_bytes > 0;
        // A client that waits for a lock may have filled the input buffer. The driver then stops reading the
        // socket, and would not notice a disconnect. So a wait with a full buffer is subject to the input
        // timeout.
        let hides_disconnect =
            buffered_bytes >= READ_BYTES && self.step.as_ref().is_some_and(|step| step.wait.is_some());
        let is_input_stalled = has_partial_request || hides_disconnect;
        let is_output_stalled = !self.output.bytes().is_empty();

        self.input_stalled_at = is_input_stalled.then_some(self.input_stalled_at.unwrap_or(now));
        self.output_stalled_at = is_output_stalled.then_some(self.output_stalled_at.unwrap_or(now));
    }

    /// The time at which the connection ends unless the client acts.
    fn client_deadline(&self) -> Option<Instant> {
        let stalled_at = self.input_stalled_at.into_iter().chain(self.output_stalled_at).min();
        let stall_deadline = stalled_at.map(|since| since.after(CLIENT_TIMEOUT));

        let login_deadline = self.state.caller().is_none().then(|| self.logged_in_at.after(LOGIN_TIMEOUT));

        let idle_timeout = if self.backup.is_some() {
            Some(BACKUP_TIMEOUT)
        } else if self.state.subscriber.is_subscribed() {
            // A subscriber only listens, so it is never idle.
            None
        } else {
            self.server.idle_timeout
        };
        let is_silent = self.awaits_input() && self.input.requests.len() == 0;
        let idle_deadline =
            if is_silent { idle_timeout.map(|timeout| self.active_at.after(timeout)) } else { None };

        [stall_deadline, login_deadline, idle_deadline].into_iter().flatten().min()
    }

    /// Returns true if the connection has nothing to do until the client sends more.
    fn awaits_input(&self) -> bool {
        self.input.is_starved && self.is_idle() && self.output.is_empty()
    }

    /// Returns true if no request is in flight.
    fn is_idle(&self) -> bool {
        self.step.is_none() && self.replies.is_empty() && self.batch.queries.is_empty()
    }

    /// Ends the connection without further output.
    fn fail(&mut self, end: End) {
        if self.failure.is_some() {
            return;
        }

        // An ordinary step is dropped, and `interrupt` below ends a blocking request. The step of a closing
        // connection continues, because it may be abandoning a wait for a lock.
        if !self.is_closing && self.step.as_ref().is_some_and(|step| step.wait.is_none()) {
            self.step = None;
        }
        self.interrupt(None);

        // The pending futures are dropped, because they are never polled again. If they stayed in the queues
        // of semaphores and budgets, they would block other connections.
        self.pace = Pace::default();
        self.replies = FuturesOrdered::new();
        self.input = Input::default();
        self.output = Output::default();
        self.failure = Some(end);
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Connection({})", self.state.client().id)
    }
}
