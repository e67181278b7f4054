//! A runtime for nodes whose types are private to their doors.

use super::Site;
use futures_util::FutureExt;
use quorate_driver::{Clock, Drivable, Handle, Io, Launch, Runtime, Service, Task};
use quorate_sim::internals::{Listener, SkewedClock, Socket, address_of};
use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

pub(super) type Call<T> = Pin<Box<dyn Future<Output = T>>>;

/// The sockets, the timer and the threads of a host.
#[derive(Clone)]
pub(super) struct Simulated {
    site: Rc<Site>,
    at: usize,
    /// The time of the timer, and the one for which the task is woken.
    timer: (u64, u64),
}

thread_local!(static STARTING: RefCell<Option<Simulated>> = const { RefCell::new(None) });

pub(super) fn start<T>(site: &Rc<Site>, at: usize, start: Call<T>) -> T {
    STARTING.set(Some(Simulated { site: Rc::clone(site), at, timer: (0, 0) }));
    let started = start.now_or_never().expect("a start waits for nothing");
    STARTING.take();
    started
}

fn starting() -> Simulated {
    STARTING.with_borrow(Clone::clone).expect("a node is starting")
}

impl Runtime for Simulated {
    type Output<T: Send + 'static> = Call<T>;
    type Handle<S: Service> = Handle<S>;

    fn clock() -> Clock {
        let site = starting().site;
        let drift = site.faults.max_drift_ppm as i32 * site.choose(&[-1, 1]);
        let (time, skew) = (site.tasks.clock(), SkewedClock::new(site.now(), 0, drift));
        Clock::new(move || skew.read(time()))
    }

    fn seed() -> u64 {
        starting().site.rng.borrow_mut().next_u64()
    }

    fn bind(_: &str) -> io::Result<Option<TcpListener>> {
        Ok(None)
    }

    fn wait<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> Call<T> {
        Box::pin(future)
    }

    async fn unblock<T: Send + 'static>(call: impl FnOnce() -> T + Send + 'static) -> T {
        call()
    }

    fn spawn<N: Drivable>(launch: Launch<N>) -> io::Result<()> {
        let (Self { site, at, .. }, mut driver) = (starting(), launch.driver(starting()));
        site.host(at).process.listener = Some(Listener::default());
        site.host(at).is_off = false;
        let (mut next_turn, mut armed) = (0, 0);
        let turns = poll_fn(move |context| {
            site.host(at).process.waker = Some(context.waker().clone());
            ready!(site.tasks.poll_time(site.host(at).paused_until.max(next_turn), &mut armed, context));
            next_turn = site.now() + 1;
            driver.poll(context)
        });
        starting().site.tasks.spawn(Some(at), turns);
        Ok(())
    }
}

impl Io for Simulated {
    type Socket = Socket;

    fn poll_accept(&mut self, _: &mut Context<'_>) -> Poll<io::Result<(Socket, SocketAddr)>> {
        let mut host = self.site.host(self.at);
        let Listener(waiting) = host.process.listener.get_or_insert_default();
        let Some(first) = waiting.iter().position(|(at, _)| *at <= self.site.now()) else {
            return Poll::Pending;
        };
        let from = address_of(waiting[first].1.there);
        Poll::Ready(Ok((waiting.remove(first).1, from)))
    }

    fn connect(&mut self, address: SocketAddr) -> io::Result<Socket> {
        Ok(Socket::connect(&self.site, self.at, address, 64 << 10))
    }

    fn poll_read(
        &mut self,
        socket: &mut Socket,
        context: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        socket.poll_read(context, into)
    }

    fn poll_write(
        &mut self,
        socket: &mut Socket,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        socket.poll_write(context, bytes)
    }

    fn set_timer(&mut self, delay: Duration) {
        self.timer.0 = self.site.now().saturating_add(delay.as_micros().try_into().unwrap_or(u64::MAX));
    }

    fn poll_timer(&mut self, context: &mut Context<'_>) -> Poll<()> {
        self.site.tasks.poll_time(self.timer.0, &mut self.timer.1, context)
    }

    fn run(&mut self, task: Task) -> Result<(), Task> {
        let site = Rc::clone(&self.site);
        self.site.tasks.spawn(Some(self.at), async move {
            site.tasks.sleep(site.delay(site.faults.disk.sync_time)).await;
            let pass_on = task.run_and_hold();
            site.tasks.sleep(site.delay(site.faults.disk.receipt_delay)).await;
            pass_on();
        });
        Ok(())
    }
}
