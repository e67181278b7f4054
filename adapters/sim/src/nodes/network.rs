//! TCP between hosts: bytes arrive in order and in any pieces, or the connection fails or hangs.

use super::{Fault, HostPath, SECOND, Site};
use crate::Happening;
use crate::world::replay::Topic;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};

/// As `Limits::tcp_user_timeout`.
const USER_TIMEOUT_MICROS: u64 = 30 * SECOND;
const RETRANSMISSION_MICROS: u64 = 200_000;

pub(super) type AlterWrite = Box<dyn FnMut(&mut Vec<u8>)>;

/// The connections that wait to be accepted, each with the time of its arrival.
#[derive(Default)]
pub(crate) struct Listener(pub(crate) Vec<(u64, Socket)>);

/// One end of a connection.
pub(crate) struct Socket {
    site: Rc<Site>,
    here: usize,
    pub(crate) there: usize,
    incoming: Rc<RefCell<Pipe>>,
    outgoing: Rc<RefCell<Pipe>>,
    window_bytes: usize,
    /// The writes so far, and the bytes that the last attempt has left to its caller.
    pub(crate) writes: u64,
    pub(crate) unsent_bytes: usize,
    /// Zero at the end that has accepted it.
    pub(crate) opens_at: u64,
    fails_at: Option<(u64, ErrorKind)>,
    /// The times for which the task is woken: that of the opening or the failure, and that of a segment.
    armed: (u64, u64),
}

/// One direction of a connection.
#[derive(Default)]
struct Pipe {
    segments: VecDeque<Segment>,
    size_bytes: usize,
    reader: Option<Waker>,
    writer: Option<Waker>,
    /// The reading end is closed.
    is_closed: bool,
    /// A proxy acknowledges all further bytes, and delivers none.
    hangs: bool,
}

struct Segment {
    arrives_at: u64,
    number: u32,
    /// Empty at the end of the connection.
    bytes: Vec<u8>,
}

/// The address at which the program of a host listens, unless it has moved.
pub fn address_of(host: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, host as u8 + 1], 7000))
}

impl Site {
    /// Passes each write on any connection to a function, which may change it as a faulty sender would. An
    /// emptied write ends its connection. From now on, no look-up of a name completes.
    pub fn alter_writes(&self, alter: impl FnMut(&mut Vec<u8>) + 'static) {
        self.alter_write.replace(Some(Box::new(alter)));
    }

    fn host_at(&self, address: SocketAddr) -> Option<usize> {
        let IpAddr::V4(ip) = address.ip() else { return None };
        usize::from(ip.octets()[3]).checked_sub(1).filter(|host| self.all().contains(host))
    }

    /// The time at which something arrives that is sent at `sent_at`.
    fn arrival(&self, sent_at: u64, from: usize, to: usize) -> u64 {
        let far = self.host(from).far.at(sent_at);
        let topic = self.rng.borrow().turn_to(Topic::Link(from, to, 0));
        let latency = self.delay(self.faults.network.latency) + far + self.host(to).far.at(sent_at);
        self.rng.borrow().turn_to(topic);
        self.host(from).cut_until[to].max(sent_at) + latency
    }
}

impl Socket {
    pub(crate) fn connect(site: &Rc<Site>, here: usize, address: SocketAddr, window_bytes: usize) -> Self {
        // The own host refuses a connection to an address that no host has.
        let known_host = site.host_at(address);
        let there = known_host.unwrap_or(here);
        let arrives_at = site.arrival(site.now(), here, there);
        let opens_at = site.arrival(arrives_at, there, here);
        let end = |(here, there), (incoming, outgoing), opens_at| {
            let (site, fails_at, armed) = (Rc::clone(site), None, (0, 0));
            Self {
                site,
                here,
                there,
                incoming,
                outgoing,
                window_bytes,
                writes: 0,
                unsent_bytes: 0,
                opens_at,
                fails_at,
                armed,
            }
        };
        let (forth, back) = (Rc::default(), Rc::default());
        let mut socket = end((here, there), (Rc::clone(&back), Rc::clone(&forth)), opens_at);
        site.host(here).sockets += 1;
        let host = &mut *site.host(there);
        let process = &mut host.process;
        let listener = if address.port() == address_of(there).port() + host.moves {
            process.listener.as_mut().zip(process.waker.as_ref())
        } else {
            process.guests.get_mut(&address.port()).map(|(listener, waker)| (listener, &*waker))
        };
        match listener {
            Some((Listener(waiting), waker)) if known_host.is_some() => {
                waiting.push((arrives_at, end((there, here), (forth, back), 0)));
                site.tasks.wake_at(arrives_at, waker);
                host.sockets += 1;
            }
            _ if host.is_off => socket.opens_at = site.now() + 60 * SECOND,
            _ => socket.fails_at = Some((opens_at, ErrorKind::ConnectionRefused)),
        }
        socket
    }

    pub(crate) fn poll_read(&mut self, context: &Context<'_>, into: &mut [u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_open(context))?;
        let pipe = &mut *self.incoming.borrow_mut();
        let Some(Segment { arrives_at, number, bytes }) = pipe.segments.front_mut() else {
            pipe.reader = Some(context.waker().clone());
            return Poll::Pending;
        };
        ready!(self.site.tasks.poll_time(*arrives_at, &mut self.armed.1, context));
        let len = bytes.len().min(into.len());
        into[..len].copy_from_slice(bytes.drain(..len).as_slice());
        if len > 0 && bytes.is_empty() {
            self.site.trace.borrow_mut().note(self.here, || Happening::Receive { frame: *number });
            pipe.segments.pop_front();
        }
        pipe.size_bytes -= len;
        pipe.writer.take().into_iter().for_each(Waker::wake);
        Poll::Ready(Ok(len))
    }

    pub(crate) fn poll_write(&mut self, context: &Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.unsent_bytes = bytes.len();
        ready!(self.poll_open(context))?;
        let (site, now) = (Rc::clone(&self.site), self.site.now());
        let free_bytes = self.window_bytes.saturating_sub(self.outgoing.borrow().size_bytes);
        if free_bytes == 0 {
            site.reach(HostPath::WindowFull);
            self.outgoing.borrow_mut().writer = Some(context.waker().clone());
            return Poll::Pending;
        } else if site.befalls(self.here, site.faults.network.drop / 200, "has a connection that is reset") {
            site.reach(HostPath::Reset);
            return Poll::Ready(Err(ErrorKind::ConnectionReset.into()));
        }
        if site.befalls(self.here, site.faults.network.drop / 200, "has a connection that hangs") {
            site.reach(HostPath::Hung);
            self.outgoing.borrow_mut().hangs = true;
        }
        let len = bytes.len().min(free_bytes);
        let len =
            if site.happens(site.faults.partial_polls) { 1 + site.below(len as u64) as usize } else { len };
        let mut arrives_at = site.arrival(now, self.here, self.there);
        if site.befalls(self.here, site.faults.network.drop / 20, "has to retransmit a lost packet") {
            site.hit(Fault::Dropped);
            arrives_at += RETRANSMISSION_MICROS;
        }
        let is_closed = self.outgoing.borrow().is_closed;
        if arrives_at > now + USER_TIMEOUT_MICROS || is_closed && site.host(self.there).is_off {
            self.fails_at.get_or_insert((now + USER_TIMEOUT_MICROS, ErrorKind::TimedOut));
            site.reach(HostPath::TimedOut);
        } else if is_closed {
            self.fails_at
                .get_or_insert((site.arrival(arrives_at, self.there, self.here), ErrorKind::BrokenPipe));
        }
        match self.fails_at {
            Some(_) => drop(self.poll_open(context)),
            None => {
                let mut written = bytes[..len].to_vec();
                if let Some(alter) = &mut *site.alter_write.borrow_mut() {
                    alter(&mut written);
                }
                self.send(arrives_at, written);
            }
        }
        (self.writes, self.unsent_bytes) = (self.writes + 1, bytes.len() - len);
        Poll::Ready(Ok(len))
    }

    fn poll_open(&mut self, context: &Context<'_>) -> Poll<io::Result<()>> {
        let tasks = &self.site.tasks;
        match self.fails_at {
            Some((at, error)) if tasks.poll_time(at, &mut self.armed.0, context).is_ready() => {
                Poll::Ready(Err(error.into()))
            }
            Some(_) | None => tasks.poll_time(self.opens_at, &mut self.armed.0, context).map(Ok),
        }
    }

    fn send(&self, arrives_at: u64, bytes: Vec<u8>) {
        let (mut pipe, mut trace) = (self.outgoing.borrow_mut(), self.site.trace.borrow_mut());
        if pipe.hangs {
            return;
        }
        let number = self.site.segments.get() + 1;
        self.site.segments.set(number);
        trace.mix_bytes(&bytes);
        let text = || if bytes.is_empty() { "Close".into() } else { format!("Bytes({})", bytes.len()) };
        trace.record(|it| it.send((self.here as u8 + 1, self.there as u8 + 1), number, &text(), "delivered"));
        pipe.size_bytes += bytes.len();
        pipe.segments.push_back(Segment { arrives_at, number, bytes });
        pipe.reader.take().iter().for_each(|reader| self.site.tasks.wake_at(arrives_at, reader));
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        self.site.host(self.here).sockets -= 1;
        let closed = self.incoming.replace(Pipe { is_closed: true, ..Pipe::default() });
        closed.writer.into_iter().for_each(Waker::wake);
        // After a timeout or a loss of power, the other end learns nothing.
        let is_silent =
            matches!(self.fails_at, Some((_, ErrorKind::TimedOut))) || self.site.host(self.here).is_off;
        if !is_silent {
            self.send(self.site.arrival(self.site.now(), self.here, self.there), Vec::new());
        }
    }
}
