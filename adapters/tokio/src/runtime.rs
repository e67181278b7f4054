//! The sockets and the timer of a node on tokio. One task polls all sockets of a node.

mod gathering;
mod in_place;
mod turns;
mod waker;

use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate_node::replica::{
    ClientLaunch, Error, ReplicaLaunch, ReplicaRuntime, RunningClient, RunningReplica,
};
use quorate_node::system::{self, Workers};
use quorate_node::transactions::Spawn;
use quorate_node::{Clock, Drivable, Io, Launch, Limits, Node, Runtime, Service, Start, StartError, Task};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{spawn_blocking, yield_now};
use tokio::time::{Instant, Sleep, sleep};

use gathering::Gathering;
use in_place::InPlace;
use waker::NodeWaker;

/// The longest sleep. If a deadline is later, the event loop wakes early and sets the timer again.
const MAX_DELAY: Duration = Duration::from_secs(3600);
/// A node that has yielded is woken after this time at the latest.
const MAX_YIELD: Duration = Duration::from_millis(50);

/// Runs a node on the current tokio runtime, which has to have its time and I/O drivers enabled. If a test
/// has paused tokio's clock, the node uses the paused clock.
#[derive(Debug)]
pub enum Tokio {}

impl Runtime for Tokio {
    fn clock() -> Clock {
        let began = Instant::now();
        Clock::with_suspensions(move || began.elapsed()).with_wall_time(crate::wall_clock::now)
    }

    async fn unblock<T: Send + 'static>(call: impl FnOnce() -> T + Send + 'static) -> T {
        match spawn_blocking(call).await.map_err(tokio::task::JoinError::try_into_panic) {
            Ok(result) => result,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            // The call was cancelled, because the runtime is shutting down. The runtime will drop this future
            // too.
            Err(Err(_)) => std::future::pending().await,
        }
    }

    fn spawn<N: Drivable>(mut launch: Launch<N>) -> io::Result<()> {
        let listener = launch.listener.take().map(TcpListener::from_std).transpose()?;
        let io = TokioIo {
            listener,
            timer: Box::pin(sleep(Duration::ZERO)),
            yield_timer: Box::pin(sleep(Duration::ZERO)),
            waker: NodeWaker::new(),
            gathering: Gathering::default(),
            workers: Workers::default(),
            in_place: InPlace::new(),
            limits: launch.limits,
        };
        tokio::spawn(turns::run(Box::new(launch.event_loop(io))));
        Ok(())
    }
}

impl ReplicaRuntime for Tokio {
    fn launch_replica(launch: ReplicaLaunch) -> BoxFuture<'static, Result<RunningReplica, Error>> {
        launch.run::<Self>()
    }

    fn launch_client(launch: ClientLaunch) -> BoxFuture<'static, Result<RunningClient, Error>> {
        launch.run::<Self>()
    }
}

impl<S: Service> Start<Node<S, Self>, StartError> for Tokio {
    type Output = BoxFuture<'static, Result<Node<S, Self>, StartError>>;

    fn start(launch: Self::Output) -> Self::Output {
        launch
    }
}

impl Spawn for Tokio {
    fn spawn_call(call: BoxFuture<'static, ()>) {
        tokio::spawn(call);
    }
}

struct TokioIo {
    listener: Option<TcpListener>,
    timer: Pin<Box<Sleep>>,
    yield_timer: Pin<Box<Sleep>>,
    waker: Arc<NodeWaker>,
    gathering: Gathering,
    workers: Workers,
    in_place: InPlace,
    limits: Limits,
}

impl Io for TokioIo {
    type Socket = TcpStream;

    fn poll_accept(&mut self, context: &mut Context<'_>) -> Poll<io::Result<(TcpStream, SocketAddr)>> {
        let Some(listener) = &self.listener else { return Poll::Pending };
        listener.poll_accept(context).map_ok(|(socket, from)| {
            system::set_options(&socket, &self.limits);
            (socket, from)
        })
    }

    fn connect(&mut self, address: SocketAddr) -> io::Result<TcpStream> {
        TcpStream::from_std(system::connect(address, &self.limits)?)
    }

    fn poll_read(
        &mut self,
        socket: &mut TcpStream,
        context: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let mut into = ReadBuf::new(into);
        let read = ready!(Pin::new(&mut *socket).poll_read(context, &mut into));
        Poll::Ready(system::with_cause(&*socket, read.map(|()| into.filled().len())))
    }

    fn poll_write(
        &mut self,
        socket: &mut TcpStream,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut *socket).poll_write(context, bytes).map(|written| system::with_cause(&*socket, written))
    }

    fn set_timer(&mut self, delay: Duration) {
        self.timer.as_mut().reset(Instant::now() + delay.min(MAX_DELAY));
    }

    fn poll_timer(&mut self, context: &mut Context<'_>) -> Poll<()> {
        self.timer.as_mut().poll(context)
    }

    fn run(&mut self, task: Task) -> Result<(), Task> {
        self.in_place.offer(task).or_else(|task| self.workers.run(task))
    }

    /// Yields to tokio, which checks the sockets for readiness before it polls the event loop again. If the
    /// task only woke itself, tokio would check the sockets just once in 61 polls.
    fn yield_turn(&mut self, context: &mut Context<'_>) {
        let _ = pin!(yield_now()).poll(context);

        // Only its present worker resumes a task that has yielded, and the job of another node may hang on
        // that worker.
        while self.yield_timer.as_mut().poll(context).is_ready() {
            self.yield_timer.as_mut().reset(Instant::now() + MAX_YIELD);
        }
    }
}
