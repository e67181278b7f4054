//! The session of one request for a lock. A background task drives its state machine, a [`LeaseHolder`].

use crate::clock;
use crate::error::Error;
use crate::nodes::Nodes;
use crate::request::Request;
use quorate::Instant;
use quorate::lock_service::lease_holder::{Action, Call, Input, LeaseHolder, Reason, Status};
use quorate::lock_service::{Reply, SessionId, Token, Ttl};
use redis::{Value, cmd};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// A client tries to open a session for as long as it waits for the lock, but at least for this time.
const MIN_OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest time for which a client tries to open a session.
const MAX_OPEN_TIMEOUT: Duration = Duration::from_secs(60);
/// Lower bound on the time that a request waits for one node before it tries the next node.
const MIN_NODE_TIMEOUT: Duration = Duration::from_millis(200);
/// Upper bound on the time that a request waits for one node before it tries the next node.
const MAX_NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which a program waits until a session is closed. The session's task keeps trying after that.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Extra time for the reply to `LOCK.ACQUIRE` after the end of the wait.
const REPLY_GRACE: Duration = Duration::from_secs(2);
/// The longest sleep of a session's task, which so notices a pause of the process.
const WATCH_INTERVAL: Duration = Duration::from_millis(250);

/// A request for a lock, which may outlast several sessions.
#[derive(Debug)]
pub(crate) struct Acquisition {
    nodes: Arc<Nodes>,
    request: Request,
    ttl: Ttl,
    /// The end of the wait. It is set at the first `LOCK.ACQUIRE`, so that a node that hangs while the
    /// session is opened does not shorten the wait.
    deadline: OnceLock<Duration>,
}

#[derive(Debug)]
struct State {
    holder: LeaseHolder,
    /// Why the last call has failed.
    error: Option<Error>,
    ttl: Duration,
    /// The time by which the session's task runs again, while the lease lasts.
    wake_at: Option<Duration>,
    /// The time by which that task has been late since the last renewal.
    paused: Duration,
}

/// A session. Dropping this value makes the session's task close the session.
#[derive(Debug)]
pub(crate) struct Session {
    acquisition: Arc<Acquisition>,
    state: watch::Sender<State>,
}

impl Acquisition {
    pub(crate) fn new(nodes: &Arc<Nodes>, request: Request, ttl: Duration) -> Result<Arc<Self>, Error> {
        // The protocol has whole milliseconds.
        let ttl = Ttl::new(Duration::new(ttl.as_secs(), ttl.subsec_millis() * 1_000_000));
        let ttl =
            ttl.ok_or_else(|| Error::Refused("a lease lasts between a millisecond and a day".into()))?;
        Ok(Arc::new(Self { nodes: Arc::clone(nodes), request, ttl, deadline: OnceLock::new() }))
    }

    /// Drives the `LeaseHolder` in `state` until it has finished: sends each call that it requests to the
    /// nodes, and passes the results back.
    async fn drive(self: Arc<Self>, state: &watch::Sender<State>) {
        let mut calls = JoinSet::new();
        let mut changes = state.subscribe();
        // The tasks of the acquire calls, which block until the lock is granted.
        let mut acquire_tasks = Vec::new();

        loop {
            state.send_modify(|state| {
                while let Some(call) = state.holder.poll(now()) {
                    let acquisition = Arc::clone(&self);
                    let task = calls.spawn(async move { (call, acquisition.execute(call.action).await) });
                    if let Action::Acquire(_) = call.action {
                        acquire_tasks.push(task);
                    }
                }

                // Aborting an acquire task closes its connection. The node then cancels the wait, even if the
                // session cannot be closed.
                let has_ended = state.holder.status().reason().is_some();
                state.paused = state.paused();
                state.wake_at = (!has_ended).then(|| clock::now() + WATCH_INTERVAL);
                if has_ended {
                    for task in &acquire_tasks {
                        task.abort();
                    }
                }
                acquire_tasks.retain(|task| !task.is_finished());
            });

            let Some(deadline) = changes.borrow_and_update().holder.deadline() else { return };
            let wake_at = deadline.since(Instant::default()).min(clock::now() + WATCH_INTERVAL);
            tokio::select! {
                Some(joined) = calls.join_next() => {
                    if let Ok((call, result)) = joined {
                        state.send_modify(|state| state.on_result(call, result));
                    }
                }
                () = clock::sleep_until(wake_at) => (),
                _ = changes.changed() => (),
            }
        }
    }

    /// Sends the command for one action of the lease holder to the nodes, and converts the reply.
    async fn execute(&self, action: Action) -> Result<Reply, Error> {
        let nodes = &self.nodes;
        let node_timeout = node_timeout(self.ttl.duration(), nodes.count());

        match action {
            Action::Open(client, _) => {
                let ttl_millis = u64::from(self.ttl) / 1_000;
                let open = || cmd("LOCK.OPEN").arg(client).arg(ttl_millis).take();
                let reply = nodes.request_once(node_timeout, open).await?;
                Ok(Reply::Opened { session: SessionId::new(number(&reply)?) })
            }
            Action::Acquire(session) => self.acquire(session).await,
            Action::Renew(session) => {
                let renew = || cmd("LOCK.RENEW").arg(session.get()).take();
                nodes.request_once(node_timeout, renew).await.map(|_| Reply::Renewed)
            }
            Action::Close(session) => {
                let close = || cmd("LOCK.CLOSE").arg(session.get()).take();
                // All nodes can be tried within `CLOSE_TIMEOUT`.
                let close_timeout = CLOSE_TIMEOUT / (nodes.count() + 1);
                nodes.request_once(close_timeout, close).await.map(|_| Reply::Closed)
            }
        }
    }

    /// Sends `LOCK.ACQUIRE` and waits for the grant. Returns [`Reply::Cancelled`] if a node ends the wait
    /// before the client's deadline.
    async fn acquire(&self, session: SessionId) -> Result<Reply, Error> {
        let deadline = *self.deadline.get_or_init(|| clock::now().saturating_add(self.request.wait));
        let remaining_wait = || deadline.saturating_sub(clock::now());

        // The overall deadline includes a grace period for each node, so that the other nodes can still reply
        // if one node hangs until the end of the wait.
        let reply = self.nodes.request(
            deadline.saturating_add(REPLY_GRACE * self.nodes.count()),
            remaining_wait().saturating_add(REPLY_GRACE),
            || self.request.command(session.get(), remaining_wait()),
        );
        Ok(match reply.await? {
            Value::Nil if remaining_wait().is_zero() => Reply::Held,
            // The wait was cancelled, or it timed out earlier at the node than here.
            Value::Nil => Reply::Cancelled,
            token => Reply::Granted { token: Token::new(number(&token)?) },
        })
    }
}

impl State {
    /// Passes the result of a call to the holder, and releases the holder after an error that is final.
    fn on_result(&mut self, call: Call, result: Result<Reply, Error>) {
        let is_acquire = matches!(call.action, Action::Acquire(_));
        let (input, is_final) = match &result {
            Ok(Reply::Cancelled) => (Input::Refused(call), false),
            Ok(reply) => (Input::Replied(call, reply.clone()), false),
            Err(Error::Expired) => (Input::Replied(call, Reply::SessionExpired), false),
            // Unavailability is final for an acquire, because the acquire has already retried all nodes until
            // the end of its wait.
            Err(Error::Unavailable(_)) => (Input::InDoubt(call), is_acquire),
            Err(_) => (Input::Refused(call), true),
        };

        // Record the result only while the holder is active, so that the error which ended the holder is not
        // overwritten. If the holder ended without an error, record the first error of closing the session.
        let is_close_without_earlier_error = matches!(call.action, Action::Close(_)) && self.error.is_none();
        if self.holder.status().reason().is_none() || is_close_without_earlier_error {
            self.error = result.err();
        }

        let before = self.holder.status();
        self.holder.handle(now(), input);
        if self.holder.status() != before && self.holder.status().reason().is_none() {
            self.paused = Duration::ZERO;
        }
        if is_final {
            self.holder.release(now());
        }
    }

    /// Why the lock is not held, or its lease not renewed.
    fn error(&self) -> Error {
        match self.holder.status().reason() {
            Some(Reason::Denied) => Error::NotAcquired,
            Some(Reason::SessionEnded) => Error::Expired,
            None | Some(Reason::Lapsed) if self.paused() >= self.ttl / 4 => Error::Paused(self.paused()),
            _ => self.error.clone().unwrap_or_else(Error::no_reply),
        }
    }

    fn paused(&self) -> Duration {
        self.paused + self.wake_at.map_or(Duration::ZERO, |wake_at| clock::now().saturating_sub(wake_at))
    }
}

impl Session {
    /// Spawns the task that opens a session, and acquires the lock in it.
    pub(crate) fn start(acquisition: &Arc<Acquisition>) -> Self {
        // The client number has 63 bits, because integers of the protocol are signed.
        let client = getrandom::u64().expect("the operating system has random numbers") >> 1;
        let open_timeout = acquisition.request.wait.clamp(MIN_OPEN_TIMEOUT, MAX_OPEN_TIMEOUT);
        let holder = LeaseHolder::new(now(), client, acquisition.ttl, open_timeout);
        let state = watch::Sender::new(State {
            holder,
            error: None,
            ttl: acquisition.ttl.duration(),
            wake_at: None,
            paused: Duration::ZERO,
        });

        let task_acquisition = Arc::clone(acquisition);
        let task_state = state.clone();
        // `Client::released` waits until this receiver is dropped.
        let open_session_guard = acquisition.nodes.sessions.subscribe();
        acquisition.nodes.runtime.handle.spawn(async move {
            let report_closed = async {
                closed(&task_state).await;
                drop(open_session_guard);
            };
            tokio::join!(task_acquisition.drive(&task_state), report_closed)
        });

        Self { acquisition: Arc::clone(acquisition), state }
    }

    /// Waits for the lock. Returns its fencing token, or `None` if the session has ended first.
    pub(crate) async fn granted(&self) -> Result<Option<u64>, Error> {
        let _ = self.state.subscribe().wait_for(|state| state.holder.status() != Status::Pending).await;

        let state = self.state.borrow();
        match state.holder.status() {
            // If this program was paused after the grant arrived, another client may hold the lock by now.
            status @ Status::Held { .. } if status.remaining(now()).is_zero() => Ok(None),
            Status::Held { token, .. } => Ok(Some(token.get())),
            status if matches!(status.reason(), Some(Reason::Lapsed | Reason::SessionEnded)) => Ok(None),
            _ => Err(state.error()),
        }
    }

    /// Replaces the value of the lock that the session holds.
    pub(crate) async fn set_value(&self, value: &str) -> Result<(), Error> {
        let holder = self.state.borrow().holder.clone();
        let Acquisition { nodes, request, .. } = &*self.acquisition;
        let Some(id) = holder.session() else { return Err(Error::Expired) };
        let Status::Held { token, valid_until } = holder.status() else { return Err(Error::Expired) };

        let update = || {
            cmd("LOCK.UPDATE").arg(id.get()).arg(&request.name).arg(token.get()).arg(("VALUE", value)).take()
        };
        let reply = nodes.request(valid_until.since(Instant::default()), MAX_NODE_TIMEOUT, update).await?;
        if number(&reply)? == 1 { Ok(()) } else { Err(Error::Expired) }
    }

    /// Time for which the lock is surely held if it is not renewed.
    pub(crate) fn remaining(&self) -> Duration {
        self.state.borrow().holder.status().remaining(now())
    }

    /// Waits until less than `margin` of the lease remains. Returns the reason why the lease was not renewed.
    pub(crate) async fn jeopardy(&self, margin: Duration) -> Error {
        let mut changes = self.state.subscribe();
        loop {
            let start = clock::now();
            let time_until_margin = self.remaining().saturating_sub(margin);
            if time_until_margin.is_zero() {
                return self.state.borrow().error();
            }

            tokio::select! {
                () = clock::sleep_until(start + time_until_margin) => (),
                _ = changes.changed() => (),
            }
        }
    }

    /// Closes the session, which releases its lock. Fails if the session has ended before, or if no node
    /// answers.
    pub(crate) async fn close(self) -> Result<(), Error> {
        let was_held = !self.remaining().is_zero();
        let state = self.state.clone();

        // Dropping the session releases the holder.
        drop(self);
        closed(&state).await;

        let state = state.borrow();
        if was_held && state.holder.status() == Status::Closed(Reason::Released) {
            Ok(())
        } else {
            Err(state.error())
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.state.send_modify(|state| state.holder.release(now()));
    }
}

/// Waits until a holder has finished, or has been closing for [`CLOSE_TIMEOUT`].
async fn closed(state: &watch::Sender<State>) {
    let mut state = state.subscribe();
    let _ = state.wait_for(|state| state.holder.status().reason().is_some()).await;
    let _ =
        tokio::time::timeout(CLOSE_TIMEOUT, state.wait_for(|state| state.holder.deadline().is_none())).await;
}

fn now() -> Instant {
    Instant::default().after(clock::now())
}

/// Time limit for a request to one node. Renewal starts after a quarter of the lease. With this limit, the
/// renewal completes within the second quarter, even if a minority of the nodes hangs. The second half of the
/// lease remains for a holder that needs time to stop.
fn node_timeout(ttl: Duration, node_count: u32) -> Duration {
    let majority = node_count / 2 + 1;
    (ttl / 4 / majority).clamp(MIN_NODE_TIMEOUT, MAX_NODE_TIMEOUT)
}

fn number(value: &Value) -> Result<u64, Error> {
    redis::from_redis_value_ref(value).map_err(|_| Error::unexpected(value))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::Runtime;
    use std::pin::pin;
    use std::task::{Context, Waker};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    const TTL: Duration = Duration::from_millis(1500);

    /// A node that replies to the request `last` after a delay, and to nothing more. Returns the time of that
    /// request.
    async fn serve(listener: TcpListener, last: &str, delay: Duration, reply: &str) -> (TcpStream, Duration) {
        let (mut socket, _) = listener.accept().await.expect("somebody connects");
        let mut buffer = [0; 1024];
        loop {
            let read = socket.read(&mut buffer).await.expect("a request");
            let received = String::from_utf8_lossy(&buffer[..read]);
            if received.contains(last) {
                let received_at = clock::now();
                tokio::time::sleep(delay).await;
                socket.write_all(reply.as_bytes()).await.expect("it listens");
                return (socket, received_at);
            }
            let replies = ":7\r\n".repeat(received.matches('*').count());
            socket.write_all(replies.as_bytes()).await.expect("it listens");
        }
    }

    async fn listen() -> (TcpListener, redis::Client) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let url = format!("redis://{}", listener.local_addr().expect("an address"));
        (listener, redis::Client::open(url).expect("a URL"))
    }

    async fn start(nodes: Vec<redis::Client>, ttl: Duration) -> Session {
        // A paused clock jumps to the next timer even if a socket is readable. These timers keep jumps short.
        tokio::spawn(async {
            for _ in 0..60_000 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        });

        let nodes = Arc::new(Nodes::connect(nodes).await.expect("one answers"));
        let request = Request::exclusive("x").wait(Duration::ZERO);
        Session::start(&Acquisition::new(&nodes, request, ttl).expect("a valid lease"))
    }

    async fn open(nodes: Vec<redis::Client>, ttl: Duration) -> Session {
        let session = start(nodes, ttl).await;
        assert_eq!(session.granted().await, Ok(Some(7)));
        session
    }

    /// Waits for the next change of the lease. Returns its new end.
    async fn next_lease_end(session: &Session) -> Duration {
        let seen = session.state.borrow().holder.status();
        let mut state = session.state.subscribe();
        let status =
            state.wait_for(|state| state.holder.status() != seen).await.expect("open").holder.status();
        status.remaining(Instant::default())
    }

    /// A session at a node that replies to one renewal. Returns the time at which the node received it.
    async fn renewed(delay: Duration, renewal: &'static str) -> (Session, TcpStream, Duration) {
        let (listener, client) = listen().await;
        let node = tokio::spawn(serve(listener, "LOCK.RENEW", delay, renewal));
        let session = open(vec![client], TTL).await;
        let (socket, received_at) = node.await.expect("no panic");
        (session, socket, received_at)
    }

    #[tokio::test(start_paused = true)]
    async fn lease_runs_from_sending_of_acknowledged_renewal() {
        let (session, _socket, received_at) = renewed(Duration::from_millis(200), "+OK\r\n").await;
        let expires_at = next_lease_end(&session).await;
        assert!(
            expires_at > received_at && expires_at <= received_at + TTL,
            "{expires_at:?}, {received_at:?}"
        );
        let error = session.jeopardy(Duration::ZERO).await;
        assert!(matches!(error, Error::Unavailable(_)) && clock::now() >= expires_at, "{error}");
    }

    #[tokio::test(start_paused = true)]
    async fn unknown_session_loses_the_lease_at_once() {
        let (session, _socket, received_at) = renewed(Duration::ZERO, "-NOSESSION ended\r\n").await;
        assert_eq!(session.jeopardy(Duration::ZERO).await, Error::Expired);
        assert!(clock::now() < received_at + TTL && session.remaining().is_zero());
    }

    #[tokio::test(start_paused = true)]
    async fn grant_that_is_read_after_the_lease_is_refused() {
        let (listener, client) = listen().await;
        tokio::spawn(serve(listener, "LOCK.RENEW", Duration::ZERO, ""));
        let session = open(vec![client], TTL).await;
        // One poll advances the clock and runs no other task, so the session misses the end of its lease.
        let _ = pin!(tokio::time::advance(TTL)).poll(&mut Context::from_waker(Waker::noop()));
        assert_eq!(session.granted().await, Ok(None));
        assert!(matches!(session.jeopardy(Duration::ZERO).await, Error::Paused(_)));
    }

    #[tokio::test(start_paused = true)]
    async fn session_is_renewed_in_half_of_its_lease_if_a_node_hangs() {
        let (hanging, first) = listen().await;
        let (listener, second) = listen().await;
        let _hanging = tokio::spawn(serve(hanging, "LOCK.RENEW", Duration::ZERO, ""));
        tokio::spawn(serve(listener, "none", Duration::ZERO, ""));
        let session = open(vec![first, second.clone(), second], 8 * TTL).await;
        tokio::select! {
            biased;
            error = session.jeopardy(4 * TTL) => panic!("{error}"),
            expires_at = next_lease_end(&session) => assert!(expires_at > clock::now()),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn short_wait_continues_at_another_node_if_one_hangs() {
        let (hanging, first) = listen().await;
        let (listener, second) = listen().await;
        let _hanging = tokio::spawn(serve(hanging, "LOCK.ACQUIRE", Duration::ZERO, ""));
        tokio::spawn(serve(listener, "none", Duration::ZERO, ""));
        open(vec![first, second], Duration::from_secs(60)).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn blocking_lock_can_be_dropped_in_async_code() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address").to_string();
        let node = tokio::spawn(serve(listener, "LOCK.CLOSE", Duration::ZERO, "+OK\r\n"));
        let lock = tokio::task::spawn_blocking(|| {
            crate::blocking::Client::connect([address])?.lock(Request::exclusive("x").wait(Duration::ZERO))
        });

        drop(lock.await.expect("no panic").expect("it is free"));
        node.await.expect("it has received the release");
    }

    #[test]
    fn lease_is_renewed_while_the_only_worker_is_blocked() {
        let hosts = Runtime::start();
        let (listener, client) = hosts.handle.block_on(listen());
        let (report, renewed) = std::sync::mpsc::channel();
        hosts
            .handle
            .spawn(async move { report.send(serve(listener, "LOCK.RENEW", Duration::ZERO, "").await) });

        let program = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let program = program.expect("it starts");
        let handler = program.spawn(async move {
            let _session = open(vec![client], 4 * TTL).await;
            renewed.recv_timeout(Duration::from_secs(60)).is_ok()
        });
        assert!(program.block_on(handler).expect("no panic"));
    }

    #[tokio::test(start_paused = true)]
    async fn session_is_closed_at_another_node_if_one_hangs() {
        let (hanging, first) = listen().await;
        let (listener, second) = listen().await;
        // Its connection is open as long as this handle exists.
        let _hanging = tokio::spawn(serve(hanging, "LOCK.CLOSE", Duration::ZERO, ""));
        tokio::spawn(serve(listener, "none", Duration::ZERO, ""));
        assert_eq!(open(vec![first, second], Duration::from_secs(15)).await.close().await, Ok(()));
    }
}
