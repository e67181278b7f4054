//! The parts of the operating system that all runtimes use: threads for jobs, and sockets with their options.

mod listen;

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpStream};
use std::sync::mpsc::{Sender, channel};

use socket2::{Domain, SockRef, Socket, Type};

use super::Task;
pub use super::watchdog::{Watchdog, WatchedTask};
use crate::limits::Limits;
use crate::node::Queue;
pub(crate) use listen::Listen;
#[doc(hidden)]
pub use listen::{Port, bind, lengthen_queue};

/// The threads that run the jobs of one node. When this value is dropped, each thread finishes its jobs and
/// ends.
///
/// The queues of the log and of the application each have a permanent thread. Other jobs are rare, and each
/// of them runs on a new thread.
#[derive(Debug, Default)]
pub struct Workers(BTreeMap<Queue, Sender<Task>>);

impl Workers {
    /// Passes a task to a thread.
    ///
    /// # Errors
    /// No thread can be started at the moment.
    pub fn run(&mut self, task: Task) -> Result<(), Task> {
        let queue = task.queue;
        let thread = match self.0.remove(&queue) {
            Some(thread) => thread,
            None => match start_thread(queue) {
                Some(thread) => thread,
                None => return Err(task),
            },
        };
        thread.send(task).map_err(|returned| returned.0)?;

        // Only these two queues have permanent threads. Any other thread ends after its task, because its
        // sender is dropped here.
        if matches!(queue, Queue::Log | Queue::Application) {
            self.0.insert(queue, thread);
        }
        Ok(())
    }
}

/// Starts a thread that runs tasks until the returned sender is dropped.
fn start_thread(queue: Queue) -> Option<Sender<Task>> {
    let name = match queue {
        Queue::Log => "quorate-log",
        Queue::Application => "quorate-apply",
        Queue::Snapshot => "quorate-snapshot",
        Queue::Check => "quorate-check",
        Queue::LookUp => "quorate-look-up",
    };

    let (sender, tasks) = channel::<Task>();
    let run_tasks = move || {
        for task in tasks {
            task.run();
        }
    };
    std::thread::Builder::new().name(name.into()).spawn(run_tasks).ok()?;
    Some(sender)
}

/// Starts to connect, without blocking. The socket becomes writable when the attempt has succeeded or failed.
///
/// # Errors
/// The attempt has failed at once.
pub fn connect(address: SocketAddr, limits: &Limits) -> io::Result<TcpStream> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.set_nonblocking(true)?;
    set_options(SockRef::from(&socket), limits);

    match socket.connect(&address.into()) {
        Err(error) if has_failed(&error) => Err(error),
        Ok(()) | Err(_) => Ok(socket.into()),
    }
}

/// Returns true if an attempt to connect has failed, and false if it is still in progress.
fn has_failed(error: &io::Error) -> bool {
    use ErrorKind::{AddrNotAvailable, ConnectionRefused, HostUnreachable, NetworkUnreachable};
    if cfg!(windows) {
        // Windows reports an attempt in progress as `WouldBlock`. After any other error the socket would
        // never become writable, so the failure has to be reported now.
        error.kind() != ErrorKind::WouldBlock
    } else {
        // Unix reports an attempt in progress as `EINPROGRESS`, which has no stable `ErrorKind`. So the
        // common failures are listed instead. Any other failure is reported by the first write.
        matches!(error.kind(), ConnectionRefused | NetworkUnreachable | HostUnreachable | AddrNotAvailable)
    }
}

/// Adds the cause to the `result` of a read or a write. If the connection has ended and the socket has a
/// pending error, returns that error instead of `result`. On Windows, a read or a write does not report why
/// an attempt to connect has failed.
///
/// # Errors
/// The socket has an error, or the call has failed.
pub fn with_cause<'s>(socket: impl Into<SockRef<'s>>, result: io::Result<usize>) -> io::Result<usize> {
    match result {
        Ok(1..) => result,
        Ok(0) | Err(_) => match socket.into().take_error() {
            Ok(Some(cause)) => Err(cause),
            Ok(None) | Err(_) => result,
        },
    }
}

/// Sets the options of a connection. Errors are ignored, because the connection works without the options
/// too.
pub fn set_options<'s>(socket: impl Into<SockRef<'s>>, limits: &Limits) {
    let socket = socket.into();
    let _ = socket.set_tcp_nodelay(true);
    // Without this timeout, TCP retries with growing delays, and reconnects minutes after a partition has
    // ended.
    #[cfg(target_os = "linux")]
    let _ = socket.set_tcp_user_timeout(Some(limits.tcp_user_timeout));
    #[cfg(not(target_os = "linux"))]
    let _ = limits;
}
