//! Runs a node with the sockets, the timer and the threads of a runtime. The node makes all decisions, and
//! the event loop only carries them out.

mod builder;
mod clock;
mod drivable;
pub(crate) mod handle;
mod socket;
pub mod system;
pub(crate) mod transport;
mod watchdog;

pub use builder::{Builder, Launch, Node, Runtime, Start};
pub(crate) use clock::random_seed;
pub use clock::{Clock, WallTimeExt};
pub use drivable::Drivable;
pub use handle::Handle;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use std::{io, mem};

use futures_channel::oneshot;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use quorate::Instant;
use tracing::{Span, info};

use crate::network::{ConnectionId, NO_IP_ADDRESS};
use crate::node::{Action, Queue, StopReason, Work, earliest};
use crate::problem::{Kind, incident};
use handle::Shared;
use socket::Socket;
use transport::RawTransport;

/// Size of the buffer for one read.
const READ_BYTES: usize = 64 << 10;
/// Maximum number of reads from one connection in one turn.
const MAX_READS: usize = 16;
/// Maximum number of connections that are accepted in one turn.
const MAX_ACCEPTS: usize = 16;
/// Maximum number of requests that are passed to the node in one turn.
const MAX_REQUESTS: usize = 4096;
/// Pause after an accept or the start of a thread has failed. The usual cause is a limit of the process.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// A turn that comes this much too late counts as a pause of the process.
const SHORTEST_PAUSE: Duration = Duration::from_millis(100);
/// After a pause of this length, the node may take its peers for unreachable.
const LOGGED_PAUSE: Duration = Duration::from_secs(1);

/// The sockets, the timer and the threads of one node. No method blocks. A method that returns `Pending`
/// wakes the context when it can make progress.
#[allow(clippy::missing_errors_doc, reason = "they are those of the system")]
pub trait Io {
    /// A TCP connection. Dropping it closes it.
    type Socket;

    /// Accepts a connection from the listener. Returns it with the address of the other end.
    fn poll_accept(&mut self, context: &mut Context<'_>) -> Poll<io::Result<(Self::Socket, SocketAddr)>>;

    /// Starts to connect. Reads and writes return `Pending` until the attempt has succeeded or failed.
    fn connect(&mut self, address: SocketAddr) -> io::Result<Self::Socket>;

    /// Reads some bytes, and returns their number. Zero means that the other end has closed the connection.
    fn poll_read(
        &mut self,
        socket: &mut Self::Socket,
        context: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>>;

    /// Writes some bytes, and returns their number.
    fn poll_write(
        &mut self,
        socket: &mut Self::Socket,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>>;

    /// Sets the timer to expire after `delay`. This replaces any earlier setting.
    fn set_timer(&mut self, delay: Duration);

    /// Returns `Ready` once the timer has expired.
    fn poll_timer(&mut self, context: &mut Context<'_>) -> Poll<()>;

    /// Runs a task on another thread, as [`system::Workers`] do, or after this turn under a
    /// [`system::Watchdog`]. Returns the task if no thread is available now.
    fn run(&mut self, task: Task) -> Result<(), Task>;

    /// Returns true if a task will run in place after this turn. Another turn has to follow that task, even
    /// if the task hangs.
    fn has_task_in_place(&self) -> bool {
        false
    }

    /// Wakes the context, so that the event loop is polled again. The runtime has to report the sockets that
    /// have become readable before that next poll.
    fn yield_turn(&mut self, context: &mut Context<'_>) {
        context.waker().wake_by_ref();
    }
}

/// Work that may block, together with the channel that returns its result to the event loop.
#[derive(derive_more::Debug)]
#[debug("Task({:?})", self.queue)]
pub struct Task {
    /// Tasks of different queues must not wait for each other.
    pub queue: Queue,
    is_short: bool,
    run: Box<dyn FnOnce() -> Box<dyn FnOnce()> + Send>,
}

impl Task {
    /// A [short](Work::is_short) task without a node, for tests of the watchdog.
    #[cfg(any(test, loom))]
    pub fn short(job: impl FnOnce() + Send + 'static) -> Self {
        Self { queue: Queue::Application, is_short: true, run: Box::new(|| Box::new(job)) }
    }

    /// Returns true if the job is expected to take less time than a switch to another thread.
    #[must_use]
    pub const fn is_short(&self) -> bool {
        self.is_short
    }

    /// Runs the job, which may block, and passes its result to the event loop.
    pub fn run(self) {
        self.run_and_hold()();
    }

    /// Runs the job, and returns a function that passes the result to the event loop. A simulator lets time
    /// pass before it calls that function.
    #[must_use = "the node waits for the result"]
    pub fn run_and_hold(self) -> Box<dyn FnOnce()> {
        (self.run)()
    }
}

/// What other threads send to an event loop, besides requests.
pub(crate) enum Input<N: Drivable> {
    Control(N::Control),
    Done(<N::Job as Work>::Done),
    Timer(Instant, oneshot::Sender<()>),
    /// A future that the event loop polls between the steps of the node, and drops when the node stops.
    Future(BoxFuture<'static, ()>),
}

/// Moves bytes, time, requests and jobs between an [`Io`] and a node or a client. One task or thread polls
/// the event loop, and so serves all sockets of the node. Dropping the event loop stops the node as a crash
/// would.
#[derive(derive_more::Debug)]
#[debug("EventLoop({:?}, {} sockets)", self.node, self.sockets.len())]
pub struct EventLoop<N: Drivable, I: Io> {
    // Fields are dropped in order. `end` is last, so the node is reported as stopped only after its files and
    // sockets are closed.
    node: N,
    sockets: BTreeMap<ConnectionId, Socket<I>>,
    io: I,
    /// Replaces the sockets of `io`.
    transport: Option<RawTransport>,
    futures: FuturesUnordered<BoxFuture<'static, ()>>,
    timers: Timers,
    /// The tasks for which no thread could be started yet.
    deferred: Vec<Task>,
    /// A short task that starts in the next turn, because another one runs in place before that.
    next_in_place: Option<Task>,
    /// Number of tasks whose result has not arrived, including those that have not started.
    running_tasks: usize,
    /// No deferred task is retried before this time.
    retry_at: Option<Instant>,
    /// No connection is accepted before this time.
    accept_at: Option<Instant>,
    /// The time for which the timer is set, or `None` if it has expired.
    wake_at: Option<Instant>,
    /// The start of the last turn.
    turn_at: Instant,
    /// True if the last turn has written to a socket.
    has_written: bool,
    /// The reason, if an earlier turn has panicked.
    panic: Option<StopReason>,
    buffer: Vec<u8>,
    inputs: Vec<Input<N>>,
    requests: Vec<N::Request>,
    span: Span,
    end: End<N>,
}

/// A guard that, when it is dropped, reports to the handles that the node has stopped.
struct End<N: Drivable> {
    shared: Arc<Shared<N>>,
    reason: Option<StopReason>,
}

/// The timers that the handles wait for.
#[derive(Default)]
struct Timers {
    by_deadline: BTreeMap<Instant, Vec<oneshot::Sender<()>>>,
    /// The number of timers that may still be added before the next sweep removes the cancelled ones.
    adds_until_sweep: usize,
}

impl<N: Drivable, I: Io> EventLoop<N, I> {
    fn new(Launch { node, shared, span, transport, .. }: Launch<N>, io: I) -> Self {
        Self {
            node: *node,
            sockets: BTreeMap::new(),
            io,
            transport,
            futures: FuturesUnordered::new(),
            timers: Timers::default(),
            deferred: Vec::new(),
            next_in_place: None,
            running_tasks: 0,
            retry_at: None,
            accept_at: None,
            wake_at: None,
            turn_at: Instant::default(),
            has_written: false,
            panic: None,
            buffer: vec![0; READ_BYTES],
            inputs: Vec::new(),
            requests: Vec::new(),
            span,
            end: End { shared, reason: None },
        }
    }

    /// Runs one turn: reads the inputs, steps the node, and carries out its actions. Returns `Ready` when the
    /// node has stopped. Drop the event loop then.
    pub fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let _context = self.span.clone().entered();
        let has_more = match catch_unwind(AssertUnwindSafe(|| self.turn(context))) {
            Ok(has_more) => has_more,
            Err(panic) => {
                self.on_panic(StopReason::of_panic(&*panic));
                true
            }
        };

        if self.end.reason.is_some() {
            return Poll::Ready(());
        }
        if has_more {
            self.io.yield_turn(context);
        }
        Poll::Pending
    }

    /// Stops the node after a panic in a turn. After a first panic, the event loop keeps running so that the
    /// node can close its files. After a second panic, the event loop ends at once, and reports the reason of
    /// the first panic.
    fn on_panic(&mut self, reason: StopReason) {
        // `self.panic` is `None` at the first panic. Setting `end.reason` ends the event loop.
        self.end.reason = self.panic.take();
        self.panic = Some(reason.clone());
        self.node.stop(reason);
    }

    /// Returns true if a job is running, or if the last turn has sent bytes. A simulated clock must not jump
    /// ahead while the event loop is busy.
    pub const fn is_busy(&self) -> bool {
        self.running_tasks > 0 || self.has_written
    }

    /// The number of requests and [wake-ups](Handle::wake) that callers have sent since the last turn. While
    /// it rises, a runtime may briefly postpone the next turn, so that these callers share it.
    pub fn arrivals(&self) -> usize {
        self.end.shared.inbox.arrivals()
    }

    /// The node or the client, whose state can be inspected between two turns.
    pub const fn node(&self) -> &N {
        &self.node
    }

    /// The `Io` that was passed to [`Launch::event_loop`], for a runtime that waits on it between two turns.
    pub const fn io_mut(&mut self) -> &mut I {
        &mut self.io
    }

    /// Passes requests, connections and received bytes to the node, steps the node, and carries out its
    /// actions. Returns true if work is left, so that the event loop has to be polled again at once.
    fn turn(&mut self, context: &mut Context<'_>) -> bool {
        let mut now = self.end.shared.clock.set_time_of(&mut self.node);
        self.count_pause(now);
        self.accept_at.take_if(|accept_at| *accept_at <= now);
        if self.retry_at.is_some_and(|retry_at| retry_at <= now) {
            self.retry_at = None;
            for task in mem::take(&mut self.deferred) {
                self.start_task(task, now);
            }
        }

        let has_requests_left = self.take_inputs(context, &mut now);
        let mut has_more = self.accept(context, now);
        has_more |= self.receive(context, &mut now);

        has_more |= self.node.step(|| self.end.shared.clock.now());

        // Messages are sent before `act` starts this node's own disk writes, which may run in place. A peer
        // needs both a round trip and a sync to answer, so the peer takes longer.
        self.send(context);
        has_more |= self.act(now);
        self.timers.fire(now);
        self.poll_futures(context);

        has_more |= has_requests_left && self.node.capacity() > 0;
        has_more |= self.arm_timer(context, now);
        has_more
    }

    fn count_pause(&mut self, now: Instant) {
        let late = self.wake_at.map_or(Duration::ZERO, |wake_at| now.since(wake_at.max(self.turn_at)));
        if late >= SHORTEST_PAUSE {
            self.end.shared.paused.update(|paused| *paused += late);
        }
        if late >= LOGGED_PAUSE {
            info!("this process was paused or blocked for {late:.1?}");
        }
        self.turn_at = now;
    }

    /// Passes the contents of the inbox to the node. Returns true if requests are left in the inbox.
    fn take_inputs(&mut self, context: &Context<'_>, now: &mut Instant) -> bool {
        let limit = self.node.capacity().min(MAX_REQUESTS);
        let has_requests_left =
            self.end.shared.inbox.take(context.waker(), &mut self.inputs, &mut self.requests, limit);

        // The process may have been paused since the turn started, and a lease may have expired meanwhile.
        // With the old time, the node would serve a stale read to a request that has arrived after the pause.
        if !self.requests.is_empty() {
            *now = self.end.shared.clock.set_time_of(&mut self.node);
        }

        // Inputs and requests are popped one by one, so that a panic in one handler does not lose the
        // remaining items. The vectors are reversed first, so that `pop` returns the oldest item.
        self.inputs.reverse();
        while let Some(input) = self.inputs.pop() {
            match input {
                Input::Control(control) => self.node.control(control),
                Input::Done(done) => {
                    self.running_tasks -= 1;
                    self.node.on_done(done);
                }
                Input::Timer(deadline, timer) => self.timers.add(deadline, timer),
                Input::Future(future) => self.futures.push(future),
            }
        }

        self.requests.reverse();
        while let Some(request) = self.requests.pop() {
            self.node.request(request);
        }
        has_requests_left
    }

    /// Accepts up to `MAX_ACCEPTS` connections, and passes them to the node. Returns true if more connections
    /// may be waiting.
    fn accept(&mut self, context: &mut Context<'_>, now: Instant) -> bool {
        for _ in 0..MAX_ACCEPTS {
            if self.accept_at.is_some() || !self.node.can_accept() {
                return false;
            }

            match self.poll_accept(context) {
                Poll::Ready(Ok((socket, from))) => {
                    let id = self.node.on_accepted(from);
                    self.sockets.insert(id, socket);
                }
                Poll::Ready(Err(error)) => {
                    incident!(
                        self.end.shared.metrics.problems,
                        Kind::AcceptFailure,
                        "cannot accept a connection: {error}"
                    );
                    self.accept_at = Some(now.after(RETRY_DELAY));
                }
                Poll::Pending => return false,
            }
        }
        true
    }

    fn poll_accept(&mut self, context: &mut Context<'_>) -> Poll<io::Result<(Socket<I>, SocketAddr)>> {
        match &mut self.transport {
            Some(transport) => {
                transport.poll_accept(context).map_ok(|it| (Socket::Transport(it), NO_IP_ADDRESS))
            }
            None => self.io.poll_accept(context).map_ok(|(socket, from)| (Socket::Tcp(socket), from)),
        }
    }

    /// Reads from each socket up to `MAX_READS` times, and passes the bytes to the node. Advances `now` after
    /// each read. Returns true if a socket has reached that limit, so that it may have more bytes.
    fn receive(&mut self, context: &mut Context<'_>, now: &mut Instant) -> bool {
        let Self { node, sockets, io, buffer, end, .. } = self;
        let clock = &end.shared.clock;

        let mut has_more = false;
        for (&id, socket) in sockets {
            let mut read_count = 0;
            while read_count < MAX_READS && node.can_receive(id) {
                match socket.poll_read(io, context, buffer) {
                    Poll::Ready(Ok(0)) => {
                        node.on_disconnected(id, io::ErrorKind::UnexpectedEof.into());
                        break;
                    }
                    Poll::Ready(Ok(length)) => {
                        // The clock is read again, because the process may have been paused since the turn
                        // started. The bytes may contain a read request from a follower, or a heartbeat that
                        // starts a lease. With an outdated time, the node would misjudge when a lease
                        // expires.
                        *now = clock.set_time_of(node);
                        node.on_received(id, &buffer[..length]);
                        read_count += 1;
                    }
                    Poll::Ready(Err(error)) => {
                        node.on_disconnected(id, error);
                        break;
                    }
                    Poll::Pending => break,
                }
            }
            has_more |= read_count == MAX_READS;
        }
        has_more
    }

    /// Writes the unsent bytes of each connection, until none are left or the socket would block. Then
    /// flushes the socket.
    fn send(&mut self, context: &mut Context<'_>) {
        self.has_written = false;
        for (&id, socket) in &mut self.sockets {
            // Bounded by the buffer of the connection.
            while let unsent @ [_, ..] = self.node.unsent(id) {
                let Poll::Ready(written) = socket.poll_write(&mut self.io, context, unsent) else { break };
                self.has_written = true;

                match written {
                    Ok(0) => {
                        self.node.on_disconnected(id, io::ErrorKind::WriteZero.into());
                        break;
                    }
                    Ok(bytes) => self.node.on_sent(id, bytes),
                    Err(error) => {
                        self.node.on_disconnected(id, error);
                        break;
                    }
                }
            }

            if let Poll::Ready(Err(error)) = socket.poll_flush(context) {
                self.node.on_disconnected(id, error);
            }
        }
    }

    /// Starts a task that has waited for its turn in place, and carries out the actions of the node. Returns
    /// true if there is a new socket to poll.
    fn act(&mut self, now: Instant) -> bool {
        if let Some(task) = self.next_in_place.take() {
            self.start_task(task, now);
        }

        let mut has_new_socket = false;
        while let Some(action) = self.node.poll() {
            match action {
                Action::Connect(id, address) => match self.io.connect(address) {
                    Ok(socket) => {
                        self.sockets.insert(id, Socket::Tcp(socket));
                        has_new_socket = true;
                    }
                    Err(error) => self.node.on_disconnected(id, error),
                },
                Action::Dial(id, address) => {
                    let transport =
                        self.transport.as_ref().expect("only a node with a transport dials names");
                    self.sockets.insert(id, Socket::Transport(transport.connect(address)));
                    has_new_socket = true;
                }
                Action::Close(id) => {
                    self.sockets.remove(&id);
                }
                Action::Run(queue, job) => {
                    let task = self.task_for(queue, job);
                    self.running_tasks += 1;
                    self.start_task(task, now);
                }
                Action::Show(view) => self.end.shared.state.update(|state| state.view = *view),
                Action::Stopped(reason) => self.end.reason = Some(reason),
            }
        }
        has_new_socket
    }

    /// Wraps a job in a task that sends the result to the inbox of this event loop.
    fn task_for(&self, queue: Queue, job: N::Job) -> Task {
        let shared = Arc::clone(&self.end.shared);
        let is_short = job.is_short();
        let span = self.span.clone();
        let run = move || -> Box<dyn FnOnce()> {
            let done = Input::Done(span.in_scope(|| job.run()));
            // If the event loop has ended, the inbox returns the result. Dropping the result closes its
            // files.
            Box::new(move || drop(shared.inbox.send(done)))
        };
        Task { queue, is_short, run: Box::new(run) }
    }

    /// Passes a task to the runtime, or defers the task if no thread can be started.
    fn start_task(&mut self, task: Task, now: Instant) {
        // One message makes a follower both write an entry and apply the previous one. The second task stays
        // in the event loop, so that it moves to another thread with the node if the first task hangs.
        if task.is_short && self.io.has_task_in_place() && self.next_in_place.is_none() {
            self.next_in_place = Some(task);
            return;
        }

        if let Err(task) = self.io.run(task) {
            incident!(
                self.end.shared.metrics.problems,
                Kind::AcceptFailure,
                "cannot start a thread; trying again"
            );
            self.deferred.push(task);
            self.retry_at = Some(now.after(RETRY_DELAY));
        }
    }

    /// Polls the futures of the handles until none of them can make progress.
    fn poll_futures(&mut self, context: &mut Context<'_>) {
        while !self.futures.is_empty() {
            let Poll::Ready(_) = self.futures.poll_next_unpin(context) else { break };
        }
    }

    /// Sets the timer for the next deadline. Returns true if that deadline has passed already.
    ///
    /// If the timer is already set for an earlier time, it is not reset. That saves work, because most
    /// deadlines are postponed before they are reached. Waking too early is harmless.
    fn arm_timer(&mut self, context: &mut Context<'_>, now: Instant) -> bool {
        if self.wake_at.is_some() {
            self.poll_timer(context);
        }

        let deadlines = [
            self.node.deadline(),
            self.timers.by_deadline.keys().next().copied(),
            self.retry_at,
            self.accept_at,
        ];
        let Some(deadline) = earliest(deadlines) else { return false };
        if self.wake_at.is_some_and(|wake_at| wake_at <= deadline) {
            return false;
        }

        self.io.set_timer(deadline.since(now));
        self.wake_at = Some(deadline);
        self.poll_timer(context);
        self.wake_at.is_none()
    }

    /// Clears `wake_at` if the timer has expired. Otherwise the timer will wake the context.
    fn poll_timer(&mut self, context: &mut Context<'_>) {
        let has_expired = self.io.poll_timer(context).is_ready();
        if has_expired {
            self.wake_at = None;
        }
    }
}

impl Timers {
    /// Registers a timer, and from time to time removes the cancelled timers.
    fn add(&mut self, deadline: Instant, timer: oneshot::Sender<()>) {
        self.by_deadline.entry(deadline).or_default().push(timer);
        if self.adds_until_sweep == 0 {
            self.sweep();
        } else {
            self.adds_until_sweep -= 1;
        }
    }

    /// Removes the cancelled timers. If `n` timers remain, the next sweep follows after `n` new timers, so
    /// the amortized cost of a timer is constant.
    fn sweep(&mut self) {
        for timers in self.by_deadline.values_mut() {
            timers.retain(|timer| !timer.is_canceled());
        }
        self.by_deadline.retain(|_, timers| !timers.is_empty());
        self.adds_until_sweep = self.by_deadline.values().map(Vec::len).sum();
    }

    /// Completes and removes all timers whose deadline has passed.
    fn fire(&mut self, now: Instant) {
        while let Some(earliest) = self.by_deadline.first_entry()
            && *earliest.key() <= now
        {
            for timer in earliest.remove() {
                // This fails only if the timer was cancelled.
                let _ = timer.send(());
            }
        }
    }
}

impl<N: Drivable, I: Io> Drop for EventLoop<N, I> {
    fn drop(&mut self) {
        self.node.stop(StopReason::Killed);

        // The order in which a map drops its values depends on the version of Rust. Peers and callers notice
        // these drops, so a simulation repeats only if their order is fixed.
        std::mem::take(&mut self.sockets).into_values().for_each(drop);
        std::mem::take(&mut self.timers.by_deadline).into_values().for_each(drop);
    }
}

impl<N: Drivable> Drop for End<N> {
    fn drop(&mut self) {
        let reason = self.reason.take().unwrap_or(StopReason::Killed);

        // The requests in the inbox are refused here. The handles keep the inbox alive, so nothing else would
        // drop these requests, and their callers would wait forever.
        let (inputs, requests) = self.shared.inbox.close();
        for request in requests {
            N::refuse(request, &reason);
        }

        // The result of a job may hold open files, which are closed before the stop is reported.
        drop(inputs);
        self.shared.state.update(|state| state.stopped = Some(reason));
    }
}
