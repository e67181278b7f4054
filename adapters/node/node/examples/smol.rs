//! Adds smol as a runtime, and runs a replicated counter on it. `smol DIRECTORY OWN_ADDRESS ADDRESS...` adds
//! one, and continues to serve. A new cluster needs `quorate init --connect ADDRESS` once.

use std::io;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use quorate_node::replica::{
    ClientLaunch, Error, Replica, ReplicaLaunch, ReplicaRuntime, RunningClient, RunningReplica,
};
use quorate_node::system::{self, Workers};
use quorate_node::{Clock, Drivable, Io, Launch, Limits, Runtime, Start, Task};
use smol::future::{Boxed, poll_fn};
use smol::{Async, Timer, prelude::*};

enum Smol {}

impl Runtime for Smol {
    fn clock() -> Clock {
        let began = Instant::now();
        Clock::with_suspensions(move || began.elapsed())
    }

    async fn unblock<T: Send + 'static>(call: impl FnOnce() -> T + Send + 'static) -> T {
        smol::unblock(call).await
    }

    fn spawn<N: Drivable>(mut launch: Launch<N>) -> io::Result<()> {
        let listener = launch.listener.take().map(Async::new).transpose()?;
        let io =
            SmolIo { listener, timer: Timer::never(), workers: Workers::default(), limits: launch.limits };
        let mut event_loop = Box::new(launch.event_loop(io));
        smol::spawn(poll_fn(move |context| event_loop.poll(context))).detach();
        Ok(())
    }
}

impl ReplicaRuntime for Smol {
    fn launch_replica(launch: ReplicaLaunch) -> Boxed<Result<RunningReplica, Error>> {
        launch.run::<Self>()
    }

    fn launch_client(launch: ClientLaunch) -> Boxed<Result<RunningClient, Error>> {
        launch.run::<Self>()
    }
}

impl<N, E> Start<N, E> for Smol {
    type Output = Boxed<Result<N, E>>;

    fn start(launch: Boxed<Result<N, E>>) -> Self::Output {
        launch
    }
}

struct SmolIo {
    listener: Option<Async<TcpListener>>,
    timer: Timer,
    workers: Workers,
    limits: Limits,
}

/// With true once the attempt to connect has ended.
struct Socket(Async<TcpStream>, bool);

impl Socket {
    fn poll_connected(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Pin<&mut Async<TcpStream>>>> {
        if !self.1 {
            ready!(self.0.poll_writable(context))?;
            self.0.get_ref().take_error()?.map_or(Ok(()), Err)?;
            self.1 = true;
        }
        Poll::Ready(Ok(Pin::new(&mut self.0)))
    }
}

impl Io for SmolIo {
    type Socket = Socket;

    fn poll_accept(&mut self, context: &mut Context<'_>) -> Poll<io::Result<(Socket, SocketAddr)>> {
        let Some(listener) = &self.listener else { return Poll::Pending };
        loop {
            match listener.get_ref().accept() {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    ready!(listener.poll_readable(context))?
                }
                accepted => {
                    let (socket, from) = accepted?;
                    system::set_options(&socket, &self.limits);
                    return Poll::Ready(Ok((Socket(Async::new(socket)?, true), from)));
                }
            }
        }
    }

    fn connect(&mut self, address: SocketAddr) -> io::Result<Socket> {
        Ok(Socket(Async::new(system::connect(address, &self.limits)?)?, false))
    }

    fn poll_read(
        &mut self,
        socket: &mut Socket,
        context: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        ready!(socket.poll_connected(context))?.poll_read(context, into)
    }

    fn poll_write(
        &mut self,
        socket: &mut Socket,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(socket.poll_connected(context))?.poll_write(context, bytes)
    }

    fn set_timer(&mut self, delay: Duration) {
        self.timer.set_after(delay);
    }

    fn poll_timer(&mut self, context: &mut Context<'_>) -> Poll<()> {
        self.timer.poll(context).map(drop)
    }

    fn run(&mut self, task: Task) -> Result<(), Task> {
        self.workers.run(task)
    }
}

#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
struct Counter(u64);

impl quorate::State for Counter {
    type Command = u64;
    type Reply = u64;

    fn apply(&mut self, _: quorate::EntryMeta, amount: &u64) -> u64 {
        self.0 = self.0.saturating_add(*amount);
        self.0
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [data, address, nodes @ ..] = &arguments[..] else { return Err("too few arguments".into()) };
    smol::block_on(async {
        let counter = Replica::<Counter, Smol>::at(address, data).cluster(nodes).start().await?;
        println!("{:?}", counter.ready().await.and(counter.command(1).await));
        Ok(counter.stopped().await?)
    })
}
