//! The sockets and the timer of a node, which can move from one tokio runtime to another.

use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use quorate_node::system::{self, Workers};
use quorate_node::{Io, Limits, Task};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::yield_now;
use tokio::time::{Instant, Sleep, sleep};

use super::in_place::Job;
use super::waker::NodeWaker;

/// The longest sleep. The timer also shows whether the runtime still attends to the node.
const MAX_DELAY: Duration = Duration::from_millis(250);

pub(super) struct TokioIo {
    /// The runtime that reports the readiness of the sockets, and fires the timer.
    driver: Handle,
    /// The number of changes of the driver. A socket follows at its next use.
    moves: u64,
    listener: Option<(TcpListener, u64)>,
    timer: Pin<Box<Sleep>>,
    /// The time of the timer, until the node has seen it expire.
    timer_at: Option<Instant>,
    pub(super) waker: Arc<NodeWaker>,
    workers: Workers,
    /// The short job that the node's task runs after the present turn.
    pub(super) in_place: Option<Job>,
    /// The time since which the task has a turn to take: after its start, a move, a yield or a job.
    pub(super) runnable_since: Option<Instant>,
    limits: Limits,
}

pub(super) struct Socket {
    /// `None` if a move has failed.
    stream: Option<TcpStream>,
    moves: u64,
}

impl TokioIo {
    pub(super) fn new(listener: Option<std::net::TcpListener>, limits: Limits) -> io::Result<Self> {
        Ok(Self {
            driver: Handle::current(),
            moves: 0,
            listener: listener.map(TcpListener::from_std).transpose()?.map(|listener| (listener, 0)),
            timer: Box::pin(sleep(Duration::ZERO)),
            timer_at: None,
            waker: NodeWaker::new(),
            workers: Workers::default(),
            in_place: None,
            runnable_since: Some(Instant::now()),
            limits,
        })
    }

    /// Makes the current runtime the driver. The timer expires at once.
    pub(super) fn move_here(&mut self) {
        self.driver = Handle::current();
        self.moves += 1;
        self.timer.set(sleep(Duration::ZERO));
        self.timer_at = None;
        self.runnable_since = Some(Instant::now());
        self.waker = NodeWaker::new();
    }

    /// Returns true if the node has needed a turn before `time`, and has not had it.
    pub(super) fn was_due_before(&self, time: Instant) -> bool {
        [self.timer_at, self.runnable_since].into_iter().flatten().any(|due_at| due_at < time)
    }

    /// Only a runtime of the other kind can pause its clock.
    pub(super) fn is_multi_thread(&self) -> bool {
        self.driver.runtime_flavor() == RuntimeFlavor::MultiThread
    }

    fn register(&self, stream: std::net::TcpStream) -> io::Result<Socket> {
        let _driver = self.driver.enter();
        Ok(Socket { stream: Some(TcpStream::from_std(stream)?), moves: self.moves })
    }

    fn stream<'s>(&self, socket: &'s mut Socket) -> io::Result<&'s mut TcpStream> {
        if socket.moves != self.moves
            && let Some(stream) = socket.stream.take()
        {
            *socket = self.register(stream.into_std()?)?;
        }
        socket.stream.as_mut().ok_or_else(|| io::ErrorKind::NotConnected.into())
    }
}

impl Io for TokioIo {
    type Socket = Socket;

    fn poll_accept(&mut self, context: &mut Context<'_>) -> Poll<io::Result<(Socket, SocketAddr)>> {
        let Some((listener, moves)) = &mut self.listener else { return Poll::Pending };
        let _driver = (self.moves > 0).then(|| self.driver.enter());
        if *moves != self.moves {
            // A copy moves, so that the port stays open after an error.
            let copy = SockRef::from(&*listener).try_clone()?;
            copy.set_nonblocking(true)?;
            *listener = TcpListener::from_std(copy.into())?;
            *moves = self.moves;
        }

        listener.poll_accept(context).map_ok(|(stream, from)| {
            system::set_options(&stream, &self.limits);
            (Socket { stream: Some(stream), moves: self.moves }, from)
        })
    }

    fn connect(&mut self, address: SocketAddr) -> io::Result<Socket> {
        self.register(system::connect(address, &self.limits)?)
    }

    fn poll_read(
        &mut self,
        socket: &mut Socket,
        context: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let stream = self.stream(socket)?;
        let mut into = ReadBuf::new(into);
        let read = ready!(Pin::new(&mut *stream).poll_read(context, &mut into));
        Poll::Ready(system::with_cause(&*stream, read.map(|()| into.filled().len())))
    }

    fn poll_write(
        &mut self,
        socket: &mut Socket,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let stream = self.stream(socket)?;
        Pin::new(&mut *stream).poll_write(context, bytes).map(|written| system::with_cause(&*stream, written))
    }

    fn set_timer(&mut self, delay: Duration) {
        let deadline = Instant::now() + delay.min(MAX_DELAY);
        self.timer.as_mut().reset(deadline);
        self.timer_at = Some(deadline);
    }

    fn poll_timer(&mut self, context: &mut Context<'_>) -> Poll<()> {
        self.timer.as_mut().poll(context).map(|()| self.timer_at = None)
    }

    fn run(&mut self, task: Task) -> Result<(), Task> {
        if self.in_place.is_some() {
            return self.workers.run(task);
        }
        Job::admit(task, &self.driver)
            .map(|job| self.in_place = Some(job))
            .or_else(|task| self.workers.run(task))
    }

    fn has_task_in_place(&self) -> bool {
        self.in_place.is_some()
    }

    /// Yields to tokio, which checks the sockets for readiness before it polls the event loop again. If the
    /// task only woke itself, tokio would check the sockets just once in 61 polls.
    fn yield_turn(&mut self, context: &mut Context<'_>) {
        self.runnable_since.get_or_insert_with(Instant::now);
        let _ = pin!(yield_now()).poll(context);
    }
}
