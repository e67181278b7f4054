//! Runs a node with the sockets, the timer and the threads of a runtime. It decides nothing.

mod builder;
mod clock;
mod drivable;
pub(crate) mod handle;
pub mod system;

pub use builder::{Builder, Launch, Node, Runtime};
pub use clock::Clock;
pub(crate) use clock::random_seed;
pub use drivable::Drivable;
pub use handle::Handle;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use std::{fmt, io};

use futures_channel::oneshot;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use quorate::Instant;
use tracing::warn;

use crate::network::ConnectionId;
use crate::node::{Action, Queue, StopReason, Work};
use handle::Shared;

/// Bytes that are read at once, and the reads of one connection in one turn.
const READ_BYTES: usize = 64 << 10;
const MAX_READS: usize = 16;
/// Connections that are accepted, and requests that are taken, in one turn.
const MAX_ACCEPTS: usize = 16;
const MAX_REQUESTS: usize = 4096;
/// Pause after an accept or the start of a thread has failed. The usual cause is a limit of the process.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The sockets, the timer and the threads of one node. No method blocks. One that returns `Pending` wakes the
/// context when it can go on.
#[allow(clippy::missing_errors_doc, reason = "they are those of the system")]
pub trait Io {
    /// A TCP connection. Dropping it closes it.
    type Socket;

    /// Takes a connection from the listener, with the address of its other end.
    fn poll_accept(&mut self, context: &mut Context<'_>) -> Poll<io::Result<(Self::Socket, SocketAddr)>>;

    /// Begins to connect. Reads and writes are pending until that has succeeded or failed.
    fn connect(&mut self, address: SocketAddr) -> io::Result<Self::Socket>;

    /// Reads some bytes, or none at the end.
    fn poll_read(
        &mut self,
        socket: &mut Self::Socket,
        context: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>>;

    /// Writes some bytes.
    fn poll_write(
        &mut self,
        socket: &mut Self::Socket,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>>;

    /// Sets the timer, in the place of its earlier time.
    fn set_timer(&mut self, delay: Duration);

    /// Returns `Ready` once the time of the timer has come.
    fn poll_timer(&mut self, context: &mut Context<'_>) -> Poll<()>;

    /// Runs a task on another thread, as [`system::Workers`] do. Returns it if that is not possible now.
    fn run(&mut self, task: Task) -> Result<(), Task>;

    /// Wakes the context for another turn, which has to see what the sockets have received meanwhile.
    fn yield_turn(&mut self, context: &mut Context<'_>) {
        context.waker().wake_by_ref();
    }
}

/// A [`Job`](crate::Job), and the way back to its driver.
pub struct Task {
    /// Tasks of different queues must not wait for each other.
    pub queue: Queue,
    run: Box<dyn FnOnce() -> Box<dyn FnOnce()> + Send>,
}

impl Task {
    /// Runs the job, which may block, and passes its result to the driver.
    pub fn run(self) {
        self.run_and_hold()();
    }

    /// Runs the job, and returns the call that passes its result on. A simulator lets time pass in between.
    #[must_use = "the node waits for the result"]
    pub fn run_and_hold(self) -> Box<dyn FnOnce()> {
        (self.run)()
    }
}

/// What other threads send to a driver, besides requests.
pub(crate) enum Input<N: Drivable> {
    Control(N::Control),
    Done(<N::Job as Work>::Done),
    Timer(Instant, oneshot::Sender<()>),
    /// Runs between the steps of the node, and is dropped when the node stops.
    Future(BoxFuture<'static, ()>),
}

/// Moves bytes, time, requests and jobs between a [`RawNode`](crate::RawNode) or a client and an [`Io`]. One
/// task or thread polls it, and so serves all sockets of the node. Dropping it stops the node as a crash
/// would.
pub struct Driver<N: Drivable, I: Io> {
    // The fields are dropped in this order, so the node is reported as stopped when all its files are closed.
    node: N,
    sockets: BTreeMap<ConnectionId, I::Socket>,
    io: I,
    futures: FuturesUnordered<BoxFuture<'static, ()>>,
    timers: Timers,
    /// The tasks that have found no thread, and the number of those that have.
    deferred: Vec<Task>,
    running_tasks: usize,
    /// Nothing is accepted or started before this time.
    retry_at: Option<Instant>,
    /// The time of the timer, unless it has fired.
    wake_at: Option<Instant>,
    has_written: bool,
    panic: Option<StopReason>,
    buffer: Vec<u8>,
    inputs: Vec<Input<N>>,
    requests: Vec<N::Request>,
    end: End<N>,
}

/// Tells the handles that the node has stopped, when it is dropped.
struct End<N: Drivable> {
    shared: Arc<Shared<N>>,
    reason: Option<StopReason>,
}

/// The sleeps of the handles.
#[derive(Default)]
struct Timers {
    due: BTreeMap<Instant, Vec<oneshot::Sender<()>>>,
    /// The number of further timers after which the cancelled ones are removed.
    until_sweep: usize,
}

impl<N: Drivable, I: Io> Driver<N, I> {
    fn new(node: N, shared: Arc<Shared<N>>, io: I) -> Self {
        Self {
            node,
            sockets: BTreeMap::new(),
            io,
            futures: FuturesUnordered::new(),
            timers: Timers::default(),
            deferred: Vec::new(),
            running_tasks: 0,
            retry_at: None,
            wake_at: None,
            has_written: false,
            panic: None,
            buffer: vec![0; READ_BYTES],
            inputs: Vec::new(),
            requests: Vec::new(),
            end: End { shared, reason: None },
        }
    }

    /// Takes one turn. Returns `Ready` when the node has stopped. Drop the driver then.
    pub fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let has_more = catch_unwind(AssertUnwindSafe(|| self.turn(context))).unwrap_or_else(|panic| {
            let reason = StopReason::of_panic(&*panic);
            // After a second panic, the node cannot even close its files in order.
            self.end.reason = self.panic.take();
            self.node.stop(self.panic.insert(reason).clone());
            true
        });
        if self.end.reason.is_some() {
            return Poll::Ready(());
        }
        if has_more {
            self.io.yield_turn(context);
        }
        Poll::Pending
    }

    /// Returns true if a job runs, or the last turn has sent bytes. A clock that skips idle time has to wait.
    pub const fn is_busy(&self) -> bool {
        self.running_tasks > 0 || self.has_written
    }

    /// The node or the client, for a look at its state between two turns.
    pub const fn node(&self) -> &N {
        &self.node
    }

    /// The `Io` that was passed to [`Launch::driver`], for a runtime that waits on it between two turns.
    pub const fn io_mut(&mut self) -> &mut I {
        &mut self.io
    }

    /// Returns true if another turn is due at once.
    fn turn(&mut self, context: &mut Context<'_>) -> bool {
        let mut now = self.end.shared.clock.set_time_of(&mut self.node);
        self.retry_at.take_if(|at| *at <= now);
        let has_requests = self.take_inputs(context, &mut now);
        let mut has_more = self.accept(context, now) | self.receive(context, &mut now);
        has_more |= self.node.step(|| self.end.shared.clock.now());
        // A peer needs a round trip and a sync to answer, so messages go out before the own jobs begin.
        self.send(context);
        has_more |= self.act(now);
        self.timers.fire(now);
        while !self.futures.is_empty() && self.futures.poll_next_unpin(context).is_ready() {}
        has_more | (has_requests && self.node.capacity() > 0) | self.sleep(context, now)
    }

    /// Returns true if requests are left in the inbox.
    fn take_inputs(&mut self, context: &Context<'_>, now: &mut Instant) -> bool {
        let limit = self.node.capacity().min(MAX_REQUESTS);
        let is_left =
            self.end.shared.inbox.take(context.waker(), &mut self.inputs, &mut self.requests, limit);
        // Rule driver.clock.request: A lease is compared with a time after the read was requested. The
        // process may have been paused since the turn began.
        if !self.requests.is_empty() {
            *now = self.end.shared.clock.set_time_of(&mut self.node);
        }
        // Taken one by one, so that a panic loses no other one.
        self.inputs.reverse();
        while let Some(input) = self.inputs.pop() {
            match input {
                Input::Control(control) => self.node.control(control),
                Input::Done(done) => {
                    self.running_tasks -= 1;
                    self.node.on_done(done);
                }
                Input::Timer(at, timer) => self.timers.add(at, timer),
                Input::Future(future) => self.futures.push(future),
            }
        }
        self.requests.reverse();
        while let Some(request) = self.requests.pop() {
            self.node.request(request);
        }
        is_left
    }

    /// Returns true if more connections may be waiting.
    fn accept(&mut self, context: &mut Context<'_>, now: Instant) -> bool {
        for _ in 0..MAX_ACCEPTS {
            if self.retry_at.is_some() || !self.node.can_accept() {
                return false;
            }
            match self.io.poll_accept(context) {
                Poll::Ready(Ok((socket, from))) => {
                    _ = self.sockets.insert(self.node.on_accepted(from), socket)
                }
                Poll::Ready(Err(error)) => {
                    warn!(code = "Q303", "cannot accept a connection: {error}");
                    self.retry_at = Some(now.after(RETRY_DELAY));
                }
                Poll::Pending => return false,
            }
        }
        true
    }

    /// Returns true if more bytes may be waiting.
    fn receive(&mut self, context: &mut Context<'_>, now: &mut Instant) -> bool {
        let Self { node, sockets, io, buffer, end, .. } = self;
        let mut has_more = false;
        for (&id, socket) in sockets {
            has_more |= (0..MAX_READS).all(|_| {
                let read =
                    if node.can_receive(id) { io.poll_read(socket, context, buffer) } else { Poll::Pending };
                match read {
                    Poll::Ready(Ok(0)) => node.on_disconnected(id, io::ErrorKind::UnexpectedEof.into()),
                    Poll::Ready(Ok(bytes)) => {
                        // The process may have been paused since the turn began. These bytes may have the
                        // read of a follower, or a heartbeat that starts a lease, so they need the present
                        // time.
                        *now = end.shared.clock.set_time_of(node);
                        node.on_received(id, &buffer[..bytes]);
                        return true;
                    }
                    Poll::Ready(Err(error)) => node.on_disconnected(id, error),
                    Poll::Pending => {}
                }
                false
            });
        }
        has_more
    }

    fn send(&mut self, context: &mut Context<'_>) {
        self.has_written = false;
        for (&id, socket) in &mut self.sockets {
            // Bounded by the buffer of the connection.
            while let unsent @ [_, ..] = self.node.unsent(id)
                && let Poll::Ready(written) = self.io.poll_write(socket, context, unsent)
            {
                self.has_written = true;
                match written.and_then(|bytes| {
                    if bytes == 0 { Err(io::ErrorKind::WriteZero.into()) } else { Ok(bytes) }
                }) {
                    Ok(bytes) => self.node.on_sent(id, bytes),
                    Err(error) => {
                        self.node.on_disconnected(id, error);
                        break;
                    }
                }
            }
        }
    }

    /// Carries out the actions of the node. Returns true if there is a new socket to poll.
    fn act(&mut self, now: Instant) -> bool {
        let mut has_connected = false;
        if self.retry_at.is_none() {
            std::mem::take(&mut self.deferred).into_iter().for_each(|task| self.start(task, now));
        }
        while let Some(action) = self.node.poll() {
            match action {
                Action::Connect(id, address) => match self.io.connect(address) {
                    Ok(socket) => has_connected = self.sockets.insert(id, socket).is_none(),
                    Err(error) => self.node.on_disconnected(id, error),
                },
                Action::Close(id) => _ = self.sockets.remove(&id),
                Action::Run(queue, job) => {
                    let shared = Arc::clone(&self.end.shared);
                    let run = Box::new(move || {
                        let done = Input::Done(job.run());
                        // If the node has ended, the inbox returns the result. Dropping it closes its files.
                        Box::new(move || drop(shared.inbox.send(done))) as _
                    });
                    self.running_tasks += 1;
                    self.start(Task { queue, run }, now);
                }
                Action::Show(view) => self.end.shared.state.update(|state| state.view = *view),
                Action::Stopped(reason) => self.end.reason = Some(reason),
            }
        }
        has_connected
    }

    fn start(&mut self, task: Task, now: Instant) {
        if let Err(task) = self.io.run(task) {
            warn!(code = "Q303", "cannot start a thread; trying again");
            self.deferred.push(task);
            self.retry_at = Some(now.after(RETRY_DELAY));
        }
    }

    /// Sets the timer, unless it fires before the deadline anyway: most deadlines are postponed before they
    /// are reached, and an early turn is harmless. Returns true if the deadline has passed meanwhile.
    fn sleep(&mut self, context: &mut Context<'_>, now: Instant) -> bool {
        self.wake_at.take_if(|_| self.io.poll_timer(context).is_ready());
        let deadlines = [self.node.deadline(), self.timers.due.keys().next().copied(), self.retry_at];
        let deadline = deadlines.into_iter().flatten().min();
        let Some(at) = deadline.filter(|at| self.wake_at.is_none_or(|set| *at < set)) else { return false };
        self.io.set_timer(at.since(now));
        self.wake_at = Some(at).filter(|_| self.io.poll_timer(context).is_pending());
        self.wake_at.is_none()
    }
}

impl Timers {
    fn add(&mut self, at: Instant, timer: oneshot::Sender<()>) {
        self.due.entry(at).or_default().push(timer);
        self.until_sweep = self.until_sweep.checked_sub(1).unwrap_or_else(|| {
            self.due.values_mut().for_each(|timers| timers.retain(|timer| !timer.is_canceled()));
            self.due.retain(|_, timers| !timers.is_empty());
            self.due.values().map(Vec::len).sum()
        });
    }

    fn fire(&mut self, now: Instant) {
        while let Some(due) = self.due.first_entry().filter(|first| *first.key() <= now) {
            due.remove().into_iter().for_each(|timer| _ = timer.send(()));
        }
    }
}

impl<N: Drivable, I: Io> Drop for Driver<N, I> {
    fn drop(&mut self) {
        self.node.stop(StopReason::Killed);
    }
}

impl<N: Drivable> Drop for End<N> {
    fn drop(&mut self) {
        let reason = self.reason.take().unwrap_or(StopReason::Killed);
        // Rule driver.stop.requests: No request is left without an answer.
        let (inputs, requests) = self.shared.inbox.close();
        requests.into_iter().for_each(|request| N::refuse(request, &reason));
        drop(inputs);
        self.shared.state.update(|state| state.stopped = Some(reason));
    }
}

impl<N: Drivable, I: Io> fmt::Debug for Driver<N, I> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Driver({:?}, {} sockets)", self.node, self.sockets.len())
    }
}

impl fmt::Debug for Task {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Task({:?})", self.queue)
    }
}
