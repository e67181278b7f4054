//! One client connection: executes pipelined requests, and returns their replies in order.
//!
//! Several requests are in flight together, as far as their [order](ordering) allows. Messages for a
//! subscriber are sent between the replies.
//!
//! The memory of all connections together is bounded by permits of the server. While a client does not read,
//! the connection buffers its further requests as long as it gets permits for them. Large requests and large
//! replies need permits too. A query acquires its permit before its reply is kept. Other requests cannot be
//! repeated, so their connection ends if there is no capacity for their replies.

mod call;
mod dispatch;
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
use crate::resp::{Parts, RequestDecoder, Value};
use crate::sync::{Permit, Sleep, Time};
use bytes::BytesMut;
use call::Call;
use dispatch::{PendingReply, QueryBatch, Step};
use futures_util::stream::FuturesOrdered;
use futures_util::{FutureExt, StreamExt};
use ordering::{CallClass, InFlight};
use output::{LargePermit, Origin, Output, SMALL_BYTES};
use pace::Pace;
use quorate::Instant;
use quorate_kv::service::Pipeline;
use server::BackupStream;
use state::ConnectionState;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

/// Size of one read.
const READ_BYTES: usize = 16 * 1024;
/// Maximum number of rounds in one poll. After that, the connection yields to others.
const MAX_ROUNDS: usize = 64;
/// Maximum number of pub/sub messages that move to the output in one round.
const MAX_MESSAGES: usize = 256;
/// Time in which a client has to send the rest of a request, or to read a reply.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(30);
/// Time in which a client has to ask for the next block of a backup. Meanwhile the node cannot start another
/// backup, and keeps old values in memory.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(60);
/// Time in which a client has to log in.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of an incomplete request from a client that is not logged in.
const GUEST_BYTES: usize = 16 * 1024;
/// Interval between attempts to get permits for the backlog of a client that does not read.
const BACKLOG_INTERVAL: Duration = Duration::from_millis(50);

/// Why a connection has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The client or the server has closed it, and the client has all its replies.
    Closed,
    /// Its socket has failed.
    Failed,
    /// The client took too long to log in, to send a request, or to read a reply.
    TimedOut,
    /// Other clients used all capacity for requests or replies, or this subscriber has missed messages.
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
    counted: Arc<()>,
    state: ConnectionState,
    /// Wakes the connection if the users change, or the server stops.
    changes: Subscription,
    input: Input,
    output: Output,
    pace: Pace,
    /// The request that waits for the earlier ones.
    next: Option<Next>,
    step: Option<Step>,
    replies: FuturesOrdered<PendingReply>,
    /// Queries that have not been sent yet.
    batch: QueryBatch,
    /// The class of the requests in `replies` and `batch`.
    in_flight: InFlight,
    pipeline: Pipeline,
    /// A request has failed, and may still take effect.
    has_unknown_outcome: bool,
    /// The cluster could not be reached. The remaining requests in the buffer fail at once, instead of each
    /// waiting for its own timeout.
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
    /// Since when the connection has waited for the rest of a request, or has been unable to notice a
    /// disconnect.
    input_stalled_at: Option<Instant>,
    /// Since when the connection has waited for the client to read.
    output_stalled_at: Option<Instant>,
    timer: Option<Sleep>,
}

/// The requests that were received and not handled yet.
#[derive(Default)]
struct Input {
    requests: RequestDecoder,
    /// The buffer holds no complete request.
    is_starved: bool,
    /// The driver may append to the buffer.
    accepts_bytes: bool,
    /// The client has closed its side of the socket.
    has_ended: bool,
    large_request: LargePermit,
    /// One permit for each [`SMALL_BYTES`] that are buffered while the client does not read.
    backlog: Vec<Permit>,
}

enum Next {
    /// A request that is parsed only when no other one is in flight.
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
            pipeline: Pipeline(node.random_number() as u32),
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
            counted: Arc::default(),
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

    /// Bytes were appended to the input.
    pub fn on_received(&mut self, now: Instant) {
        self.charge_transfer(0);

        self.input.is_starved = false;
        self.input.accepts_bytes = false;
        self.outage = None;

        self.received_at = now;
        self.active_at = now;
        // A client that is still sending its pipeline is not expected to read yet.
        self.output_stalled_at = None;
    }

    /// The client has closed its side. It still gets the replies to its requests, up to the first request
    /// that has to wait.
    pub fn on_end_of_input(&mut self) {
        self.input.has_ended = true;
        self.input.accepts_bytes = false;
    }

    /// The socket has failed. The driver continues to poll, so that the client's session leaves the wait
    /// queues of locks.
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
        if self.output.bytes().is_empty() {
            self.output_stalled_at = None;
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
                // A step that is left, such as abandoning a wait for a lock, runs to its end first.
                let Some(step) = &mut self.step else { return Poll::Ready(end) };
                return step.future.poll_unpin(context).map(|_| end);
            }

            let result = self.round(context);
            self.charge_stopwatch();
            match result {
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
        if self.state.is_subscribed() && self.state.subscriber().has_overflowed(context.waker()) {
            return Err(End::Overloaded);
        }

        // Rule meter.connection: A connection accepts requests and messages only within its user's share.
        let has_turn = self.has_turn(has_waiting_replies, context);
        if has_turn && self.can_take_messages() {
            self.take_messages();
        }

        // A few bytes of requests can produce megabytes of replies. Only their first portion is encoded
        // without a turn.
        let has_encoded = if has_turn || !has_waiting_replies {
            self.output.encode(&self.server.large_replies, &self.server.node.timers, context)?
        } else {
            false
        };
        self.output.reserve(&self.server.waiting_replies)?;

        let can_advance = self.step.is_none() && self.output.has_capacity();
        let has_advanced = if can_advance { self.advance(has_turn) } else { false };

        let has_progressed = has_completed_step || has_ended_wait || has_encoded || has_advanced;
        if !has_progressed {
            self.regulate_input(context)?;
            self.check_timeouts(context)?;
        }
        Ok(has_progressed)
    }

    /// Moves the replies that are ready to the output, in the order of their requests.
    fn poll_replies(&mut self, context: &mut Context<'_>) {
        while let Poll::Ready(Some((value, info))) = self.replies.poll_next_unpin(context) {
            self.reply(value, info);
        }
    }

    /// Returns true if the current step has completed.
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
        for _ in 0..MAX_MESSAGES {
            let Some(message) = self.state.subscriber().take_message() else { break };
            self.output.push(message, self.state.protocol(), Origin::Shared);
        }
    }

    /// Reacts to changed permissions, to a stopping server, and to the end of the input. Returns true if that
    /// has interrupted a long wait.
    fn follow_changes(&mut self) -> bool {
        let permissions = self.refresh_permissions();
        let is_stopping = self.servers.is_stopping.load(Ordering::Relaxed);
        if is_stopping || permissions == Permissions::Withdrawn {
            self.is_closing = true;
        }

        let wait = self.step.as_ref().and_then(|step| step.wait.as_ref());
        self.state.client().is_blocked.store(wait.is_some(), Ordering::Relaxed);
        let Some(wait) = wait else { return false };

        // The user may have lost the permission for the waiting request.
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

    /// Applies changes of the user's permissions. Also moves the connection to another share of the server if
    /// the user has logged in, or has become or ceased to be a tenant.
    fn refresh_permissions(&mut self) -> Permissions {
        let permissions = self.state.refresh_permissions();

        let tenant = self.state.caller().filter(|caller| caller.user.is_tenant()).map(|caller| &*caller.name);
        if tenant != self.server.node.tenant.as_ref().map(|tenant| &*tenant.name) {
            self.server = self.servers.of(tenant);
            self.counted = Arc::clone(&self.server.connections);

            let limit = self.servers.tenant_connections.load(Ordering::Relaxed);
            // One of the references belongs to the server itself.
            let connections = Arc::strong_count(&self.counted) - 1;
            if tenant.is_some() && connections > limit {
                let error = format!("OOM a tenant has at most {limit} connections to a node: close some");
                self.next = Some(Next::Call(Call::Close(Value::error(error))));
            }
        }
        permissions
    }

    fn can_take_messages(&self) -> bool {
        // The confirmation of `SUBSCRIBE` precedes the messages, and that of `UNSUBSCRIBE` follows them.
        let is_confirming = || {
            self.is_subscribing()
                || matches!(self.next, Some(Next::Call(Call::Subscribe(..) | Call::Push(_))))
        };
        self.state.subscriber().has_messages()
            && !is_confirming()
            && !self.is_closing
            && self.output.has_capacity()
    }

    fn is_subscribing(&self) -> bool {
        self.in_flight.class == Some(CallClass::Subscriptions) && !self.replies.is_empty()
    }

    /// Handles or starts the next request. Returns false if it has to wait.
    fn advance(&mut self, has_turn: bool) -> bool {
        let next = match self.next.take() {
            Some(next @ Next::Call(Call::Close(_))) => Some(next),
            _ if self.is_closing => None,
            None if has_turn && !self.state.awaits_users() => self.decode(),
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

    /// Starts a call if it may run beside the requests in flight. If the call has to wait, sends the
    /// collected queries instead. Returns true if the call or the queries have started.
    fn try_start(&mut self, call: Call) -> bool {
        let must_settle = self.has_unknown_outcome && ordering::uses_cluster(&call);
        let in_flight = if self.is_idle() {
            Some(InFlight::of(&call))
        } else if must_settle {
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

    /// Decodes the next request from the input. Also handles it, unless that has to wait for earlier requests
    /// or for the list of users.
    fn decode(&mut self) -> Option<Next> {
        // `RESET` logs the client out, and the login timeout then counts from here.
        if self.state.caller().is_some() {
            self.logged_in_at = self.server.node.timers.now();
        }

        let is_idle = self.is_idle();
        let is_subscribing = self.is_subscribing();
        let next = self.input.requests.next(|request| {
            let row = Row::of(request);
            let has = |order| row.is_some_and(|row| row.has(order));
            let is_next = is_idle || (is_subscribing && has(Order::SUBSCRIBES));
            if self.state.needs_users(row) || (has(Order::AT_ONCE) && !is_next) {
                Next::Request(request.to_parts())
            } else {
                Next::Call(self.state.handle(request, row, &self.server))
            }
        });

        let error = match next {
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

    /// Decides whether the connection accepts further bytes, and acquires or releases the permits for them.
    fn regulate_input(&mut self, context: &mut Context<'_>) -> Result<(), End> {
        let Input { requests, is_starved, accepts_bytes, has_ended, large_request, backlog } =
            &mut self.input;
        let server = &self.server;
        let length = requests.len();

        if length < SMALL_BYTES {
            *large_request = LargePermit::None;
            if !backlog.is_empty() {
                *backlog = Vec::new();
                // Copying the remaining bytes frees the large buffer that the permits stood for.
                *requests.buffer() = BytesMut::from(&requests.buffer()[..]);
            }
        }

        *accepts_bytes = if *has_ended || self.is_closing {
            false
        } else if length < READ_BYTES || (*is_starved && length < SMALL_BYTES) {
            true
        } else if *is_starved {
            large_request.acquire(&server.large_requests, &server.node.timers, context)?
        } else if !self.output.has_capacity() && self.state.caller().is_some() {
            // Many clients send a whole pipeline before they read. If the connection stopped reading too,
            // each side would wait for the other.
            let needed = length / SMALL_BYTES + 1;
            while backlog.len() < needed {
                let Some(permit) = server.backlogs.try_acquire(1) else { break };
                backlog.push(permit);
            }
            backlog.len() >= needed
        } else {
            false
        };
        Ok(())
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

        // An earlier timer is kept: most deadlines are lifted before they are reached, and an early wake-up
        // is harmless.
        if self.timer.as_ref().is_some_and(|timer| timer.until <= now || timer.until > wake_at) {
            self.timer = None;
        }
        let timer = self.timer.get_or_insert_with(|| self.server.node.timers.sleep_until(wake_at));
        let _ = timer.poll_unpin(context);
        Ok(())
    }

    /// Notes since when the connection has waited for its client, in each direction.
    fn track_stalls(&mut self, now: Instant) {
        let length = self.input.requests.len();
        let has_partial_request = self.awaits_input() && length > 0;
        // A client that waits for a lock may have filled the input buffer. Then the socket is not read, and a
        // disconnect would go unnoticed. So such a wait gets a time limit.
        let hides_disconnect =
            length >= READ_BYTES && self.step.as_ref().is_some_and(|step| step.wait.is_some());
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
        } else if self.state.is_subscribed() {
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

        // A closing connection keeps its step, which may be abandoning a wait for a lock.
        if !self.is_closing && self.step.as_ref().is_some_and(|step| step.wait.is_none()) {
            self.step = None;
        }
        self.interrupt(None);

        // These futures are never polled again. If they kept their places in the queues of semaphores, they
        // would block other connections.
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
