//! The simulated world as a runtime: what `quorate-tokio` is for a real one.

use super::network::{Listener, Socket, address_of};
use super::program::current_site;
use super::{Disk, Fault, HostPath, Site};
use crate::ensure;
use futures_util::future::BoxFuture;
use quorate_disk::memory::out_of_descriptors;
use quorate_node::replica::{
    ClientLaunch, Error, Remote, ReplicaLaunch, ReplicaRuntime, RunningClient, RunningReplica,
};
use quorate_node::transactions::Spawn;
use quorate_node::{Clock, Drivable, EventLoop, Io, Launch, Runtime, Task};
use std::any::TypeId;
use std::cell::{Cell, RefCell};
use std::fmt::Debug;
use std::future::poll_fn;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

/// The runtime for the builders of nodes and clients in a simulation.
pub enum Simulated {}

/// The event loop of any node or client. The types of some nodes are private to their services.
pub(crate) trait AnyEventLoop: Debug {
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<()>;
}

impl<N: Drivable> AnyEventLoop for EventLoop<N, SimulatedIo> {
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        Self::poll(self, context)
    }
}

/// A node or a client that waits for its sockets and its timer.
pub(crate) type Launched = Box<dyn FnOnce(SimulatedIo) -> Box<dyn AnyEventLoop>>;

/// What a node gets while it starts, and what it leaves.
struct Start {
    clock: Clock,
    seed: u64,
    launched: Option<Launched>,
    /// The host whose network a client uses, if it is outside all processes.
    client_host: Option<usize>,
}

thread_local! {
    /// `None` while a running process starts a guest.
    static START: RefCell<Option<Start>> = const { RefCell::new(None) };
    /// The port of the node that starts.
    static PORT: Cell<Option<u16>> = const { Cell::new(None) };
}

/// Polls the start of a node or a client once, and returns what it has launched. A node waits for nothing
/// here.
pub(crate) fn start<T>(
    clock: Clock,
    seed: u64,
    start: Pin<&mut impl Future<Output = T>>,
) -> (Poll<T>, Option<Launched>) {
    START.set(Some(Start { clock, seed, launched: None, client_host: None }));
    let started = start.poll(&mut Context::from_waker(Waker::noop()));
    (started, START.take().and_then(|start| start.launched))
}

/// Waits for the start of a client, and runs each event loop that it launches on the network of a host.
pub(crate) async fn start_client<T>(at: usize, clock: Clock, seed: u64, start: impl Future<Output = T>) -> T {
    let mut start = pin!(start);
    poll_fn(|context| {
        START.set(Some(Start { clock: clock.clone(), seed, launched: None, client_host: Some(at) }));
        let started = start.as_mut().poll(context);
        START.set(None);
        started
    })
    .await
}

impl Runtime for Simulated {
    fn clock() -> Clock {
        let site = current_site();
        let of_start = START.with_borrow(|start| Some(start.as_ref()?.clock.clone()));
        of_start.or_else(|| site.host(site.running.get()).process.clock.clone()).expect("a process runs")
    }

    fn seed() -> u64 {
        let of_start = START.with_borrow(|start| Some(start.as_ref()?.seed));
        of_start.unwrap_or_else(|| current_site().rng.borrow_mut().next_u64())
    }

    fn bind(address: &str) -> io::Result<Option<TcpListener>> {
        PORT.set(address.parse().ok().as_ref().map(SocketAddr::port));
        Ok(None)
    }

    async fn unblock<T: Send + 'static>(call: impl FnOnce() -> T + Send + 'static) -> T {
        call()
    }

    fn spawn<N: Drivable>(launch: Launch<N>) -> io::Result<()> {
        let launched: Launched = Box::new(|io| Box::new(launch.event_loop(io)));
        // A node whose start has failed leaves its port behind.
        let port = PORT.take().filter(|_| TypeId::of::<N>() != TypeId::of::<Remote>());
        let site = current_site();

        START.with_borrow_mut(|start| match start {
            Some(Start { client_host: Some(at), .. }) => {
                let mut event_loop = launched(SimulatedIo::of_client(&site, *at));
                site.tasks.spawn(None, poll_fn(move |context| event_loop.poll(context)));
            }
            Some(Start { launched: main @ None, .. }) => *main = Some(launched),
            Some(_) | None => site.spawn_guest(launched, port),
        });
        Ok(())
    }

    fn spawn_thread(_: &str, job: Box<dyn FnOnce() + Send>) -> io::Result<()> {
        current_site().tasks.spawn(None, async move { job() });
        Ok(())
    }
}

impl ReplicaRuntime for Simulated {
    fn launch_replica(launch: ReplicaLaunch) -> BoxFuture<'static, Result<RunningReplica, Error>> {
        launch.run::<Self>()
    }

    fn launch_client(launch: ClientLaunch) -> BoxFuture<'static, Result<RunningClient, Error>> {
        launch.run::<Self>()
    }
}

impl<N, E> quorate_node::Start<N, E> for Simulated {
    type Output = BoxFuture<'static, Result<N, E>>;

    fn start(launch: BoxFuture<'static, Result<N, E>>) -> Self::Output {
        launch
    }
}

impl Spawn for Simulated {
    /// A process that lacks threads drops the call.
    fn spawn_call(call: BoxFuture<'static, ()>) {
        let site = current_site();
        let at = site.running.get();
        if site.now() >= site.host(at).short_until {
            site.tasks.spawn(Some(at), call);
        }
    }
}

pub(crate) struct SimulatedIo {
    site: Rc<Site>,
    at: usize,
    /// It shares only the network of its host.
    is_client: bool,
    /// The port and the volume of a guest.
    guest: Option<(u16, Disk)>,
    /// The time of the timer, and the one for which the task is woken.
    timer: (u64, u64),
}

impl SimulatedIo {
    pub(crate) fn of_node(site: &Rc<Site>, at: usize) -> Self {
        Self { site: Rc::clone(site), at, is_client: false, guest: None, timer: (0, 0) }
    }

    pub(crate) fn of_guest(site: &Rc<Site>, at: usize, port: u16, volume: Disk) -> Self {
        Self { guest: Some((port, volume)), ..Self::of_node(site, at) }
    }

    pub(crate) fn of_client(site: &Rc<Site>, at: usize) -> Self {
        Self { is_client: true, ..Self::of_node(site, at) }
    }

    fn check_descriptors(&self) -> io::Result<()> {
        let is_short = self.site.now() < self.site.host(self.at).short_until;
        if is_short { Err(out_of_descriptors()) } else { Ok(()) }
    }
}

impl Io for SimulatedIo {
    type Socket = Socket;

    fn poll_accept(&mut self, _: &mut Context<'_>) -> Poll<io::Result<(Socket, SocketAddr)>> {
        let (descriptors, mut host) = (self.check_descriptors(), self.site.host(self.at));
        let listener = match &self.guest {
            Some((port, _)) => host.process.guests.get_mut(port).map(|(listener, _)| listener),
            None => host.process.listener.as_mut().filter(|_| !self.is_client),
        };
        let Some(Listener(waiting)) = listener else {
            return Poll::Pending;
        };
        let Some(first) = waiting.iter().position(|(at, _)| *at <= self.site.now()) else {
            return Poll::Pending;
        };
        descriptors?;
        let (_, socket) = waiting.remove(first);
        let from = SocketAddr::new(address_of(socket.there).ip(), 50_000);
        Poll::Ready(Ok((socket, from)))
    }

    fn connect(&mut self, address: SocketAddr) -> io::Result<Socket> {
        self.check_descriptors()?;
        Ok(Socket::connect(&self.site, self.at, address, self.site.setup.window_bytes))
    }

    fn poll_read(
        &mut self,
        socket: &mut Socket,
        context: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let (read, lost_answers) = (ready!(socket.poll_read(context, into)), &self.site.lost_answers);
        // The first write is the hello.
        if self.is_client && socket.writes > 1 && lost_answers.get() > 0 {
            lost_answers.set(lost_answers.get() - 1);
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        Poll::Ready(read)
    }

    fn poll_write(
        &mut self,
        socket: &mut Socket,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let is_to_peer = !self.is_client && socket.opens_at > 0;
        if is_to_peer && socket.unsent_bytes >= self.site.setup.outgoing_bytes {
            self.site.expect(ensure(
                bytes.len() <= socket.unsent_bytes,
                "a full buffer does not grow",
                || format!("n{} has {} bytes for n{}", self.at + 1, bytes.len(), socket.there + 1),
            ));
        }
        socket.poll_write(context, bytes)
    }

    fn set_timer(&mut self, delay: Duration) {
        let site = &self.site;
        let late = if site.is_liveness_phase() { 0 } else { site.below(site.faults.max_wake_delay_micros) };
        if late > 0 {
            site.hit(Fault::WokenLate);
        }
        self.timer.0 =
            site.now().saturating_add(delay.as_micros().try_into().unwrap_or(u64::MAX)).saturating_add(late);
    }

    fn poll_timer(&mut self, context: &mut Context<'_>) -> Poll<()> {
        self.site.tasks.poll_time(self.timer.0, &mut self.timer.1, context)
    }

    fn run(&mut self, task: Task) -> Result<(), Task> {
        if self.check_descriptors().is_err() && self.site.below(4) == 0 {
            self.site.reach(HostPath::ThreadRefused);
            return Err(task);
        }
        self.site.begin_job(self.at, task, self.guest.as_ref().map(|(_, volume)| volume.clone()));
        Ok(())
    }
}
