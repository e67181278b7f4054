//! A thread for each node, which waits for all its sockets at once.

use std::collections::HashMap;
use std::io::{self, ErrorKind, Read, Write};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

use mio::net::{TcpListener, TcpStream};
use mio::{Events, Interest, Token};
use quorate_node::replica::{
    ClientLaunch, Error, ReplicaLaunch, ReplicaRuntime, RunningClient, RunningReplica,
};
use quorate_node::system::{self, Watchdog, WatchedTask, Workers};
use quorate_node::transactions::Spawn;
use quorate_node::{Clock, Drivable, EventLoop, Io, Launch, Limits, Runtime, Task};

use crate::wait_on_drop::IS_EVENT_LOOP;

/// The future that starts a node or a client.
pub(crate) type Starting<N, E = Error> = Pin<Box<dyn Future<Output = Result<N, E>> + Send>>;

const WAKER: Token = Token(0);
const LISTENER: Token = Token(1);

/// Runs a node on a thread of its own. Calls block.
#[derive(Debug)]
pub enum Threads {}

impl Runtime for Threads {
    fn clock() -> Clock {
        let began = Instant::now();
        Clock::with_suspensions(move || began.elapsed())
    }

    async fn unblock<T: Send + 'static>(call: impl FnOnce() -> T + Send + 'static) -> T {
        call()
    }

    fn spawn<N: Drivable>(mut launch: Launch<N>) -> io::Result<()> {
        let poller = mio::Poll::new()?;
        let mut listener = launch.listener.take().map(TcpListener::from_std);
        let waker = Waker::from(Arc::new(Alarm(mio::Waker::new(poller.registry(), WAKER)?)));
        if let Some(listener) = &mut listener {
            poller.registry().register(listener, LISTENER, Interest::READABLE)?;
        }

        let io = MioIo {
            poller,
            listener,
            ready: HashMap::new(),
            last_token: LISTENER,
            timer: None,
            workers: Workers::default(),
            watchdog: Watchdog::default(),
            in_place: None,
            limits: launch.limits,
        };
        let event_loop = Box::new(launch.event_loop(io));
        std::thread::Builder::new()
            .name("quorate-node".into())
            .spawn(move || run(event_loop, &waker))
            .map(drop)
    }
}

impl ReplicaRuntime for Threads {
    fn launch_replica(launch: ReplicaLaunch) -> Starting<RunningReplica> {
        launch.run::<Self>()
    }

    fn launch_client(launch: ClientLaunch) -> Starting<RunningClient> {
        launch.run::<Self>()
    }
}

impl Spawn for Threads {
    /// Runs the call on a new thread. If no thread can be started, the call is dropped, which counts as its
    /// failure.
    fn spawn_call(call: Pin<Box<dyn Future<Output = ()> + Send>>) {
        let _ =
            std::thread::Builder::new().name("quorate-resource".into()).spawn(|| pollster::block_on(call));
    }
}

/// Polls the event loop until the node has stopped. Between two polls, sleeps until a socket is ready, the
/// timer expires or the waker is called.
fn run<N: Drivable>(mut event_loop: Box<EventLoop<N, MioIo>>, waker: &Waker) {
    IS_EVENT_LOOP.set(true);

    let mut events = Events::with_capacity(1024);
    while event_loop.poll(&mut Context::from_waker(waker)).is_pending() {
        if let Some(task) = event_loop.io_mut().in_place.take() {
            let waker = waker.clone();
            match task.run(event_loop, move |event_loop| take_over(event_loop, &waker)) {
                Some(returned) => event_loop = returned,
                None => return,
            }
        }

        let MioIo { poller, ready, timer, .. } = event_loop.io_mut();
        // An error is ignored. It means that a signal has interrupted the wait, and there are no events then.
        let _ = poller
            .poll(&mut events, timer.map(|deadline| deadline.saturating_duration_since(Instant::now())));

        for event in &events {
            let reported = ready.entry(event.token()).or_default();
            reported.can_read |= event.is_readable() || event.is_read_closed() || event.is_error();
            reported.can_write |= event.is_writable() || event.is_write_closed() || event.is_error();
        }
    }
}

/// Makes the thread of the watchdog the new thread of a node whose job hangs. So the node continues even if
/// no thread can be started.
fn take_over<N: Drivable>(mut event_loop: Box<EventLoop<N, MioIo>>, waker: &Waker) {
    event_loop.io_mut().watchdog = Watchdog::default();
    run(event_loop, waker);
}

struct Alarm(mio::Waker);

impl Wake for Alarm {
    fn wake(self: Arc<Self>) {
        // Fails only if the poller is gone.
        let _ = self.0.wake();
    }
}

/// The sockets and the timer of a node on `mio`. The methods ignore their context, because each event makes
/// the event loop take a turn anyway.
struct MioIo {
    poller: mio::Poll,
    listener: Option<TcpListener>,
    /// The readiness that the poller has reported for each socket. The next read or write of a socket removes
    /// its entry.
    ready: HashMap<Token, Readiness>,
    last_token: Token,
    timer: Option<Instant>,
    workers: Workers,
    watchdog: Watchdog,
    /// The task that this thread runs after the present turn.
    in_place: Option<WatchedTask>,
    limits: Limits,
}

#[derive(Clone, Copy, Default)]
struct Readiness {
    can_read: bool,
    can_write: bool,
}

struct Socket {
    stream: TcpStream,
    token: Token,
    readiness: Readiness,
}

impl MioIo {
    /// Registers a connection with the poller, under a new token.
    fn register(&mut self, mut stream: TcpStream) -> io::Result<Socket> {
        // After an overflow, the tokens restart above the two that the waker and the listener use.
        self.last_token.0 = self.last_token.0.checked_add(1).unwrap_or(LISTENER.0 + 1);
        self.poller.registry().register(
            &mut stream,
            self.last_token,
            Interest::READABLE | Interest::WRITABLE,
        )?;
        Ok(Socket { stream, token: self.last_token, readiness: Readiness::default() })
    }

    /// Moves the readiness that the poller has reported for a socket into the socket's own flags.
    fn take_readiness(&mut self, socket: &mut Socket) {
        let reported = self.ready.remove(&socket.token).unwrap_or_default();
        socket.readiness.can_read |= reported.can_read;
        socket.readiness.can_write |= reported.can_write;
    }
}

/// Makes a non-blocking system call if `is_ready` is set, and repeats it after an interruption. If the call
/// would block, clears `is_ready` and returns `Pending`.
fn attempt<T>(is_ready: &mut bool, mut call: impl FnMut() -> io::Result<T>) -> Poll<io::Result<T>> {
    while *is_ready {
        match call() {
            Err(error) if error.kind() == ErrorKind::WouldBlock => *is_ready = false,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            result => return Poll::Ready(result),
        }
    }
    Poll::Pending
}

impl Io for MioIo {
    type Socket = Socket;

    fn poll_accept(&mut self, _: &mut Context<'_>) -> Poll<io::Result<(Socket, SocketAddr)>> {
        let (Some(listener), Some(reported)) = (&self.listener, self.ready.get_mut(&LISTENER)) else {
            return Poll::Pending;
        };
        attempt(&mut reported.can_read, || listener.accept()).map(|accepted| {
            let (stream, from) = accepted?;
            system::set_options(&stream, &self.limits);
            Ok((self.register(stream)?, from))
        })
    }

    fn connect(&mut self, address: SocketAddr) -> io::Result<Socket> {
        self.register(TcpStream::from_std(system::connect(address, &self.limits)?))
    }

    fn poll_read(
        &mut self,
        socket: &mut Socket,
        _: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        self.take_readiness(socket);
        attempt(&mut socket.readiness.can_read, || socket.stream.read(into))
            .map(|read| system::with_cause(&socket.stream, read))
    }

    fn poll_write(
        &mut self,
        socket: &mut Socket,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.take_readiness(socket);
        attempt(&mut socket.readiness.can_write, || socket.stream.write(bytes))
            .map(|written| system::with_cause(&socket.stream, written))
    }

    fn set_timer(&mut self, delay: Duration) {
        self.timer = Instant::now().checked_add(delay);
    }

    fn poll_timer(&mut self, _: &mut Context<'_>) -> Poll<()> {
        if self.timer.is_none_or(|deadline| deadline > Instant::now()) {
            return Poll::Pending;
        }
        self.timer = None;
        Poll::Ready(())
    }

    fn run(&mut self, task: Task) -> Result<(), Task> {
        if self.in_place.is_some() {
            return self.workers.run(task);
        }

        match self.watchdog.watch(task) {
            Ok(task) => self.in_place = Some(task),
            Err(task) => self.workers.run(task)?,
        }
        Ok(())
    }

    fn has_task_in_place(&self) -> bool {
        self.in_place.is_some()
    }
}
