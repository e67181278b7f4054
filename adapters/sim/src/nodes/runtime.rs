//! The simulated world as a runtime: what `quorate-tokio` is for a real one.

use super::network::{Listener, Socket, address_of};
use super::{Fault, HostPath, Site};
use crate::ensure;
use futures_util::future::BoxFuture;
use quorate_disk::memory::out_of_descriptors;
use quorate_driver::replica::{self, ReplicaRuntime, StateMachine};
use quorate_driver::transactions::Spawn;
use quorate_driver::{Clock, Drivable, Handle, Io, Launch, Runtime, Service, Task};
use std::any::Any;
use std::cell::{Cell, RefCell};
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

pub enum Simulated {}

/// What a node gets while it starts, and what it leaves.
struct Start {
    clock: Clock,
    seed: u64,
    launch: Option<Box<dyn Any>>,
}

thread_local!(static START: RefCell<Option<Start>> = const { RefCell::new(None) });

/// Polls the start of a node or a client once, and returns what it has launched. A node waits for nothing
/// here.
pub fn start<N: Drivable, T>(
    clock: Clock,
    seed: u64,
    start: Pin<&mut impl Future<Output = T>>,
) -> (Poll<T>, Option<Box<Launch<N>>>) {
    START.set(Some(Start { clock, seed, launch: None }));
    let started = start.poll(&mut Context::from_waker(Waker::noop()));
    (started, START.take().and_then(|start| start.launch?.downcast().ok()))
}

fn with_start<T>(call: impl FnOnce(&mut Start) -> T) -> T {
    START.with_borrow_mut(|start| call(start.as_mut().expect("a node is starting")))
}

impl Runtime for Simulated {
    type Output<T: Send + 'static> = Pin<Box<dyn Future<Output = T>>>;
    type Handle<S: Service> = Handle<S>;

    fn clock() -> Clock {
        with_start(|start| start.clock.clone())
    }

    fn seed() -> u64 {
        with_start(|start| start.seed)
    }

    fn bind(_: &str) -> io::Result<Option<TcpListener>> {
        Ok(None)
    }

    fn wait<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> Self::Output<T> {
        Box::pin(future)
    }

    async fn unblock<T: Send + 'static>(call: impl FnOnce() -> T + Send + 'static) -> T {
        call()
    }

    fn spawn<N: Drivable>(launch: Launch<N>) -> io::Result<()> {
        with_start(|start| start.launch = Some(Box::new(launch)));
        Ok(())
    }
}

impl ReplicaRuntime for Simulated {
    type ReplicaHandle<S: StateMachine> = replica::ReplicaHandle<S>;
    type ClientHandle<S: StateMachine> = replica::ClientHandle<S>;
}

thread_local! {
    /// Runs the calls that transactions make to their databases. A workload that has databases sets it.
    pub static SPAWN_CALL: Cell<fn(BoxFuture<'static, ()>)> = const { Cell::new(drop) };
}

impl Spawn for Simulated {
    fn spawn_call(call: BoxFuture<'static, ()>) {
        SPAWN_CALL.get()(call);
    }
}

pub struct SimulatedIo {
    pub site: Rc<Site>,
    /// The cluster, for a probe that a job calls.
    pub cluster: Rc<dyn Any>,
    /// The bytes that a connection holds, and those that the node may buffer for it.
    pub window_bytes: usize,
    pub outgoing_bytes: usize,
    pub at: usize,
    /// It shares only the network of its host.
    pub is_client: bool,
    /// The time of the timer, and the one for which the task is woken.
    pub timer: (u64, u64),
}

impl SimulatedIo {
    fn check_descriptors(&self) -> io::Result<()> {
        let is_short = self.site.now() < self.site.host(self.at).short_until;
        if is_short { Err(out_of_descriptors()) } else { Ok(()) }
    }
}

impl Io for SimulatedIo {
    type Socket = Socket;

    fn poll_accept(&mut self, _: &mut Context<'_>) -> Poll<io::Result<(Socket, SocketAddr)>> {
        let (descriptors, mut host) = (self.check_descriptors(), self.site.host(self.at));
        let Some(Listener(waiting)) = host.process.listener.as_mut().filter(|_| !self.is_client) else {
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
        Ok(Socket::connect(&self.site, self.at, address, self.window_bytes))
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
        if is_to_peer && socket.unsent_bytes >= self.outgoing_bytes {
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
        let late = if site.is_calm() { 0 } else { site.below(site.faults.max_wake_delay_micros) };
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
        self.site.begin_job(Rc::clone(&self.cluster), self.at, task);
        Ok(())
    }
}
