//! One client connection: executes pipelined requests, and has their replies in order.
//!
//! Requests are in flight together as far as their [order](ordering) allows. Messages for a subscriber go
//! between the replies.
//!
//! While a client does not read, the connection buffers its further requests, as far as all connections have
//! room for that. Large requests and replies need a permit of the server, too. A query gets it before its
//! reply is kept. Other requests cannot be repeated, so their connection ends if there is no room for
//! their replies. This bounds the memory of all connections.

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
use output::{Origin, Output, SMALL_BYTES, Share};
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
/// Rounds in one poll. Then other connections go first.
const MAX_ROUNDS: usize = 64;
/// Messages that go to the output in one round.
const MAX_MESSAGES: usize = 256;
/// Time in which a client has to send the rest of a request, or to take a reply.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(30);
/// Time in which a client has to ask for the next block of a backup. Meanwhile, the node can make no other
/// one, and keeps old values in memory.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for a client to log in, and the size of a request before that.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);
const GUEST_BYTES: usize = 16 * 1024;
/// Time between two attempts to get room for a backlog.
const BACKLOG_INTERVAL: Duration = Duration::from_millis(50);

/// Why a connection has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The client or the server has closed it, and the client has all its replies.
    Closed,
    /// Its socket has failed.
    Failed,
    /// The client took too long to log in, to send a request, or to take a reply.
    TimedOut,
    /// Other clients had all room for requests or replies, or this one has missed messages.
    Overloaded,
}

/// A client connection: bytes in, bytes out.
///
/// Its driver calls [`poll`](Self::poll), sends the [`output`](Self::output), fills the
/// [`input`](Self::input), and polls again if either has moved bytes. Its deadlines are among those of the
/// [`Frontend`](crate::Frontend).
pub struct Connection {
    servers: Arc<Servers>,
    /// The share of the user who is logged in.
    server: Arc<Server>,
    /// Counts the connection among those of its tenant.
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
    /// The cluster could not be asked. The other requests in the buffer fail at once, and not each after its
    /// own timeout.
    outage: Option<Unavailable>,
    /// The permissions of the user were reduced while the step ran.
    is_reduced: bool,
    backup: Option<BackupStream>,
    /// No further request begins.
    is_closing: bool,
    /// If set, the connection ends without further output.
    failure: Option<End>,
    received_at: Instant,
    /// The time of the last bytes from the client, or of the last reply.
    active_at: Instant,
    /// The last time at which the client was logged in, or else its first one.
    logged_in_at: Instant,
    /// Since when the connection has waited for the rest of a request (0), and for the client to read (1).
    stalled_at: [Option<Instant>; 2],
    timer: Option<Sleep>,
}

/// The requests that were received and not handled yet.
#[derive(Default)]
struct Input {
    requests: RequestDecoder,
    /// The buffer holds no complete request.
    is_starved: bool,
    has_room: bool,
    has_ended: bool,
    large_request: Share,
    /// One for each [`SMALL_BYTES`] while the client does not read.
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
        let (node, login) =
            (&server.node, LoginState::new(Arc::clone(&server.users), server.clients.add(client)));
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
            is_reduced: false,
            backup: None,
            is_closing: false,
            failure: None,
            received_at: now,
            active_at: now,
            logged_in_at: now,
            stalled_at: [None; 2],
            timer: None,
            counted: Arc::default(),
            server,
            servers,
        }
    }

    /// The buffer to which one read of the socket appends. `None` while the connection takes no bytes.
    pub fn input(&mut self) -> Option<&mut BytesMut> {
        let buffer = self.input.has_room.then(|| self.input.requests.buffer())?;
        buffer.reserve(READ_BYTES);
        Some(buffer)
    }

    /// Bytes were appended to the input.
    pub fn on_received(&mut self, now: Instant) {
        self.charge_transfer(0);
        (self.input.is_starved, self.input.has_room, self.outage) = (false, false, None);
        (self.received_at, self.active_at, self.stalled_at[1]) = (now, now, None);
    }

    /// The client sends no more. It gets the replies to its requests, up to the first one that has to wait.
    pub fn on_end_of_input(&mut self) {
        (self.input.has_ended, self.input.has_room) = (true, false);
    }

    /// The socket has failed. The driver goes on polling, so that the client leaves the queues of locks.
    pub fn on_failure(&mut self) {
        self.fail(End::Failed);
    }

    /// The bytes for the client.
    #[must_use]
    pub fn output(&self) -> &[u8] {
        self.output.bytes()
    }

    /// The socket has taken the first `count` bytes of the output.
    pub fn on_sent(&mut self, count: usize) {
        self.charge_transfer(count);
        self.output.on_sent(count);
        if self.output.bytes().is_empty() {
            self.stalled_at[1] = None;
        }
    }

    /// Approximate size of the requests and replies in its buffers.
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
                return self
                    .step
                    .as_mut()
                    .map_or(Poll::Ready(end), |step| step.future.poll_unpin(context).map(|_| end));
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

    /// Returns true if there may be more to do.
    fn round(&mut self, context: &mut Context<'_>) -> Result<bool, End> {
        let (mut has_moved, is_behind) = (false, self.output.can_encode());
        while let Poll::Ready(Some((value, info))) = self.replies.poll_next_unpin(context) {
            self.reply(value, info);
        }
        if let Some(Poll::Ready(done)) = self.step.as_mut().map(|step| step.future.poll_unpin(context)) {
            (self.step, self.is_reduced, has_moved) = (None, false, true);
            self.on_done(done);
        }
        has_moved |= self.follow_changes();
        if self.state.is_subscribed() && self.state.subscriber().has_overflowed(context.waker()) {
            return Err(End::Overloaded);
        }
        // Rule meter.connection: A connection takes requests and messages only within the share of its user.
        let has_turn = self.has_turn(is_behind, context);
        if has_turn && self.can_take_messages() {
            let messages = std::iter::from_fn(|| self.state.subscriber().take_message()).take(MAX_MESSAGES);
            messages.for_each(|message| self.output.push(message, self.state.protocol(), Origin::Shared));
        }
        // A few bytes of requests can have megabytes of replies. Only their first portion needs no turn.
        if has_turn || !is_behind {
            has_moved |= self.output.encode(&self.server.large_replies, &self.server.node.timers, context)?;
        }
        self.output.reserve(&self.server.waiting_replies)?;
        if self.step.is_none() && self.output.has_room() {
            has_moved |= self.advance(has_turn);
        }
        if !has_moved {
            self.make_room(context)?;
            self.check_time(context)?;
        }
        Ok(has_moved)
    }

    /// Reacts to the permissions, the server and the end of the input. Returns true if a wait has ended.
    fn follow_changes(&mut self) -> bool {
        let (permissions, is_stopping) =
            (self.refresh_permissions(), self.servers.is_stopping.load(Ordering::Relaxed));
        self.is_closing |= is_stopping || permissions == Permissions::Withdrawn;
        let wait = self.step.as_ref().and_then(|step| step.wait.as_ref());
        self.state.client().is_blocked.store(wait.is_some(), Ordering::Relaxed);
        let Some(wait) = wait else { return false };
        // The user may have lost the permission for this request.
        self.is_reduced |= permissions != Permissions::Kept;
        let must_end = self.input.has_ended || (is_stopping || self.is_reduced) && !wait.is_taking();
        if must_end {
            self.interrupt((is_stopping && !self.input.has_ended).then_some(Unavailable::Stopped));
        }
        must_end
    }

    /// Also moves to the share of another user after a login, a promotion or a demotion.
    fn refresh_permissions(&mut self) -> Permissions {
        let permissions = self.state.refresh_permissions();
        let tenant = self.state.caller().filter(|caller| caller.user.is_tenant()).map(|caller| &*caller.name);
        if tenant != self.server.node.tenant.as_ref().map(|tenant| &*tenant.name) {
            self.server = self.servers.of(tenant);
            self.counted = Arc::clone(&self.server.connections);
            let limit = self.servers.tenant_connections.load(Ordering::Relaxed);
            if tenant.is_some() && Arc::strong_count(&self.counted) - 1 > limit {
                let error = format!("OOM a tenant has at most {limit} connections to a node: close some");
                self.next = Some(Next::Call(Call::Close(Value::error(error))));
            }
        }
        permissions
    }

    fn can_take_messages(&self) -> bool {
        // The confirmation of a subscription comes before its messages, and that of its end after them.
        let is_confirming = || {
            self.is_subscribing()
                || matches!(self.next, Some(Next::Call(Call::Subscribe(..) | Call::Push(_))))
        };
        self.state.subscriber().has_messages()
            && !is_confirming()
            && !self.is_closing
            && self.output.has_room()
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
            Some(Next::Request(request)) if self.is_idle() => self.prepare(request),
            Some(Next::Call(call)) => {
                let must_settle = self.has_unknown_outcome && ordering::uses_cluster(&call);
                let joined = self.in_flight.join(InFlight::of(&call)).filter(|_| !must_settle);
                let Some(in_flight) = (if self.is_idle() { Some(InFlight::of(&call)) } else { joined })
                else {
                    self.next = Some(Next::Call(call));
                    return self.start_batch();
                };
                self.in_flight = in_flight;
                if must_settle { self.settle(call) } else { self.start(call) }
            }
            next => {
                self.next = next;
                return self.start_batch();
            }
        }
        true
    }

    /// Takes the next request from the input, and handles it unless it has to wait for that.
    fn decode(&mut self) -> Option<Next> {
        // `RESET` logs the client out.
        if self.state.caller().is_some() {
            self.logged_in_at = self.server.node.timers.now();
        }
        let (is_idle, is_subscribing) = (self.is_idle(), self.is_subscribing());
        let (state, server) = (&mut self.state, &self.server);
        let next = self.input.requests.next(|request| {
            let row = Row::of(request);
            let has = |order| row.is_some_and(|row| row.has(order));
            let is_next = is_idle || is_subscribing && has(Order::SUBSCRIBES);
            if state.needs_users(row) || has(Order::AT_ONCE) && !is_next {
                Next::Request(request.to_parts())
            } else {
                Next::Call(state.handle(request, row, server))
            }
        });
        let error = match next {
            Ok(Some(next)) => {
                self.stalled_at[0] = None;
                self.pace.requests += 1;
                return Some(next);
            }
            Ok(None) if self.input.requests.len() > GUEST_BYTES && self.state.caller().is_none() => {
                Value::error("NOAUTH a client that is not logged in has sent a large request")
            }
            Ok(None) => {
                self.input.is_starved = true;
                self.is_closing |= self.input.has_ended;
                return None;
            }
            Err(error) => Value::error(error.to_string()),
        };
        Some(Next::Call(Call::Close(error)))
    }

    /// Decides whether the connection takes further bytes.
    fn make_room(&mut self, context: &mut Context<'_>) -> Result<(), End> {
        let (Input { requests, is_starved, has_room, has_ended, large_request, backlog }, server) =
            (&mut self.input, &self.server);
        let length = requests.len();
        if length < SMALL_BYTES {
            *large_request = Share::None;
            if !std::mem::take(backlog).is_empty() {
                *requests.buffer() = BytesMut::from(&requests.buffer()[..]);
            }
        }
        *has_room = if *has_ended || self.is_closing {
            false
        } else if length < READ_BYTES {
            true
        } else if *is_starved {
            length < SMALL_BYTES
                || large_request.acquire(&server.large_requests, &server.node.timers, context)?
        } else if !self.output.has_room() && self.state.caller().is_some() {
            // Many clients send a whole pipeline before they read.
            let needed = (length / SMALL_BYTES + 1).saturating_sub(backlog.len());
            backlog.extend((0..needed).map_while(|_| server.backlogs.try_acquire(1)));
            backlog.len() > length / SMALL_BYTES
        } else {
            false
        };
        Ok(())
    }

    /// Fails if the client has taken too long.
    fn check_time(&mut self, context: &mut Context<'_>) -> Result<(), End> {
        let timers = &self.server.node.timers;
        let (now, length) = (timers.now(), self.input.requests.len());
        let awaits_input = self.input.is_starved && self.is_idle() && self.output.is_empty();
        // A client that waits for a lock may have filled the input buffer. Then the socket is not read, and a
        // disconnect would go unnoticed. So such a wait gets a time limit.
        let is_hidden = length >= READ_BYTES && self.step.as_ref().is_some_and(|step| step.wait.is_some());
        let is_stalled = [awaits_input && length > 0 || is_hidden, !self.output.bytes().is_empty()];
        for (since, is_stalled) in self.stalled_at.iter_mut().zip(is_stalled) {
            *since = since.or(Some(now)).filter(|_| is_stalled);
        }
        // Subscribers only listen.
        let idle_timeout = if self.backup.is_some() {
            Some(BACKUP_TIMEOUT)
        } else {
            self.server.idle_timeout.filter(|_| !self.state.is_subscribed())
        };
        let limits = [
            self.stalled_at.into_iter().flatten().min().map(|since| since.after(CLIENT_TIMEOUT)),
            self.state.caller().is_none().then(|| self.logged_in_at.after(LOGIN_TIMEOUT)),
            idle_timeout.filter(|_| awaits_input && length == 0).map(|timeout| self.active_at.after(timeout)),
        ];
        let limit = limits.into_iter().flatten().min();
        if limit.is_some_and(|limit| limit <= now) {
            return Err(End::TimedOut);
        }
        let retry = (!self.input.has_room && !self.output.has_room()).then(|| now.after(BACKLOG_INTERVAL));
        let Some(time) = limit.into_iter().chain(retry).min() else { return Ok(()) };
        // Most limits end before they are reached, and an early wake-up is harmless.
        self.timer.take_if(|timer| timer.until <= now || timer.until > time);
        let _ = self.timer.get_or_insert_with(|| timers.sleep_until(time)).poll_unpin(context);
        Ok(())
    }

    fn is_idle(&self) -> bool {
        self.step.is_none() && self.replies.is_empty() && self.batch.queries.is_empty()
    }

    fn fail(&mut self, end: End) {
        if self.failure.is_none() {
            self.step.take_if(|step| step.wait.is_none() && !self.is_closing);
            self.interrupt(None);
            // Nothing polls these any more, so they must not stay in a queue.
            (self.pace, self.replies) = Default::default();
            (self.failure, self.input, self.output) = (Some(end), Input::default(), Output::default());
        }
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Connection({})", self.state.client().id)
    }
}
