//! The guard is a process between `quorate lock` and its command. The guard kills the command if its parent,
//! `quorate lock`, is unable to.
//!
//! A process cannot react to its own SIGKILL, and a paused process does not notice that its lease expires. In
//! both cases the command would continue without the lock. So the guard learns the expiry time of each lease
//! through a socket. When the lease expires or the socket is closed, the guard kills the command and all its
//! descendants. If the guard itself is killed or paused, `quorate lock` kills them.
//!
//! On a terminal, the command joins the *job*: the process group of `quorate lock`. The shell and the
//! terminal then treat the command like any other part of that job, so nobody has to hand the terminal over.
//! Ctrl-Z stops the renewals too, or else `quorate lock` continues the command. The guard stays outside the
//! job, and so still enforces the lease.

use super::descendants::{self, Descendants, Signalling};
use super::signals::{Received, Signals};
use crate::cli::arguments::GuardArgs;
use crate::cli::error::BoxError;
use quorate_server_client::clock;
use rustix::cmsg_space;
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use rustix::process::{Pid, Signal, kill_process_group, setpgid, setsid};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::env::current_exe;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut, IsTerminal, Write, stdin};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::pin::pin;
use std::process::{self, ExitCode};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

pub(crate) const SUBCOMMAND: &str = "lock-guard";
/// Time between two searches for orphaned descendants that have not yet received the signal that was sent to
/// the command.
const ORPHAN_INTERVAL: Duration = Duration::from_millis(100);

/// A report of the guard: the command has ended, and has left descendants, for which the guard waits.
pub(super) const COMMAND_ENDED: u8 = 0;
/// A report of the guard: it has killed the command, because the lease has expired.
const LEASE_EXPIRED: u8 = 1;
/// A report of the guard: SIGTSTP has stopped the command. Only an [`Order::Resume`] or a shell continues it.
pub(super) const COMMAND_STOPPED: u8 = 2;

/// The handle that `quorate lock` has of the guard process. Dropping the handle kills the command.
#[derive(Debug)]
pub(super) struct Guard {
    /// The guard process, which exits with the status of the command once all its descendants have ended.
    pub(super) process: Child,
    id: Pid,
    pub(super) orders: Orders,
    /// The reports of the guard, one byte each. The stream ends when the guard exits.
    pub(super) reports: tokio::net::UnixStream,
    descendants: Descendants,
}

/// The socket to the guard.
#[derive(Debug)]
pub(super) struct Orders(UnixStream);

#[derive(Debug, Serialize, Deserialize)]
enum Order {
    /// Kill the command at this time of [`clock`], in milliseconds.
    Deadline(u64),
    /// Pass this signal on to all processes of the command.
    Signal(Received),
    /// Continue the process group of the command.
    Resume,
}

impl Orders {
    pub(super) fn set_deadline(&self, deadline: Duration) {
        self.send(&Order::Deadline(millis(deadline)));
    }

    pub(super) fn signal(&self, signal: Received) {
        self.send(&Order::Signal(signal));
    }

    pub(super) fn resume(&self) {
        self.send(&Order::Resume);
    }

    fn send(&self, order: &Order) {
        // The write fails if the guard has died, or has been paused for so long that the socket is full.
        let _ = (&self.0).write_all(format!("{}\n", json!(order)).as_bytes());
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

impl Guard {
    /// Starts the guard. Unless `deadline` has passed, the guard starts the command, with the name and the
    /// token of the lock in its environment.
    pub(super) fn start(
        command: &[OsString],
        lock: &str,
        token: u64,
        deadline: Duration,
    ) -> io::Result<Self> {
        // Only Linux can tell the processes of the command from the other processes of the job.
        let job = descendants::own_group().filter(|_| File::open("/dev/tty").is_ok());
        let descendants = Descendants::adopt(job);

        // Outside the job, a read from the terminal would suspend the command while the lock is renewed.
        let null = if job.is_none() && stdin().is_terminal() { Some(File::open("/dev/null")?) } else { None };
        let (orders, socket) = UnixStream::pair()?;
        send_input(&orders, null.as_ref().map_or(stdin().as_fd(), File::as_fd))?;
        orders.set_nonblocking(true)?;
        let reports = tokio::net::UnixStream::from_std(orders.try_clone()?)?;

        let mut guard = Command::new(own_program()?);
        guard.args([SUBCOMMAND, &millis(deadline).to_string(), &Pid::as_raw(job).to_string()]);
        guard.arg("--").args(command);
        guard.env("QUORATE_LOCK", lock).env("QUORATE_TOKEN", token.to_string());
        // The guard gets its own process group, so that a signal to the group of `quorate lock` does not end
        // or pause both processes.
        let process = guard.stdin(OwnedFd::from(socket)).process_group(0).spawn()?;
        let id = process.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
        Ok(Self {
            id: id.ok_or(io::ErrorKind::NotFound)?,
            process,
            orders: Orders(orders),
            reports,
            descendants,
        })
    }

    /// Names the processes that the command has left behind.
    pub(super) fn orphans(&self) -> Vec<String> {
        descendants::describe_children(self.id)
    }

    /// Kills the guard, the command and all that it has started, and waits until none of them is left.
    pub(super) async fn kill(&self) {
        self.descendants.kill_all(self.id).await;
    }
}

/// The path of this program. On Linux, the path still works after an update has replaced the file.
fn own_program() -> io::Result<PathBuf> {
    if cfg!(target_os = "linux") { Ok("/proc/self/exe".into()) } else { current_exe() }
}

/// Runs the command in the guard's process, and returns its exit status.
pub(crate) async fn run(arguments: GuardArgs) -> Result<ExitCode, BoxError> {
    // The guard ignores signals. A signal that is sent to all processes also reaches `quorate lock`, which
    // forwards it through the socket.
    let _ignored = Signals::new()?;
    let (mut socket, input) = receive_input()?;
    if let Some(status) = run_command(arguments, &socket, input).await? {
        return Ok(ExitCode::from(status));
    }

    // The command may exit with any status, so the guard's exit status cannot signal that the lease has
    // expired. The guard writes a byte to the socket instead. The write fails if `quorate lock` has ended.
    let _ = socket.write_all(&[LEASE_EXPIRED]);
    Ok(ExitCode::FAILURE)
}

/// Runs the command, forwards signals to it, and returns its exit status. If the lease expires or `quorate
/// lock` exits first, kills the command with all its descendants and returns `None`.
async fn run_command(
    arguments: GuardArgs,
    mut socket: &UnixStream,
    input: OwnedFd,
) -> Result<Option<u8>, BoxError> {
    let mut orders = BufReader::new(tokio::net::UnixStream::from_std(socket.try_clone()?)?).lines();
    let mut child_exits = signal(SignalKind::child())?;
    let job = Pid::from_raw(arguments.job);
    let descendants = Descendants::adopt(job);
    let mut deadline = Duration::from_millis(arguments.deadline);
    if deadline <= clock::now() {
        return Ok(None);
    }

    let command_pid = spawn(&arguments.command, input, job)?;
    let group = job.unwrap_or(command_pid);

    // The kernel discards Ctrl-Z if no shell could continue the job. It would take a parent in the same
    // session for such a shell. The leader of a group cannot leave its session, so this takes two steps.
    let _ = setpgid(None, Some(group));
    let _ = setsid();

    let mut status = None;
    let mut signalling = None;
    let mut expiring = pin!(expiry(deadline));
    loop {
        tokio::select! {
            biased;
            order = orders.next_line() => {
                match order.ok().flatten().and_then(|order| serde_json::from_str(&order).ok()) {
                    Some(Order::Deadline(end)) => {
                        deadline = Duration::from_millis(end);
                        expiring.set(expiry(deadline));
                    }
                    Some(Order::Signal(signal)) => signalling = Signalling::new(signal),
                    Some(Order::Resume) => drop(kill_process_group(group, Signal::CONT)),
                    // `quorate lock` has ended.
                    None => break,
                }
            }
            () = &mut expiring => break,
            _ = child_exits.recv() => (),
            () = sleep(ORPHAN_INTERVAL), if signalling.is_some() => (),
        }

        let was_running = status.is_none();
        let has_descendants = descendants::reap(|process, change| {
            if change.stopping_signal() == Some(Signal::TSTP.as_raw()) {
                let _ = socket.write_all(&[COMMAND_STOPPED]);
            } else if process == command_pid && !change.stopped() {
                status = Some(descendants::exit_status(change));
            }
        });
        if was_running && status.is_some() && has_descendants {
            let _ = socket.write_all(&[COMMAND_ENDED]);
        }

        // Descendants that outlive the command still need the lock.
        if status.is_some() && !has_descendants && clock::now() < deadline {
            return Ok(status);
        }
        if let Some(signalling) = &mut signalling {
            descendants.signal(command_pid, signalling);
        }
    }

    descendants.kill_all(command_pid).await;
    Ok(None)
}

/// Starts the command in the `job`, or else in a new process group.
fn spawn(command: &[OsString], input: OwnedFd, job: Option<Pid>) -> Result<Pid, BoxError> {
    let (program, options) = command.split_first().ok_or("a command is missing")?;
    match process::Command::new(program).args(options).stdin(input).process_group(Pid::as_raw(job)).spawn() {
        Ok(child) => Ok(Pid::from_child(&child)),
        Err(error) => {
            // Nothing is left to guard. Outside the job, `stty tostop` would suspend this process when it
            // prints the error.
            let _ = setpgid(None, job);
            Err(format!("cannot run '{}': {error}", program.display()).into())
        }
    }
}

/// Waits until a deadline has passed, and then briefly for orders that have already arrived.
///
/// If this process was paused, its timer fires before it has read the later deadlines in its socket. The
/// extra sleep lets the runtime poll the socket first.
async fn expiry(deadline: Duration) {
    clock::sleep_until(deadline).await;
    sleep(Duration::from_millis(1)).await;
}

/// Passes the command's standard input to the guard over the socket. The guard's own standard input is that
/// socket.
fn send_input(socket: &UnixStream, input: impl AsFd) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(1))];
    let mut message = SendAncillaryBuffer::new(&mut space);
    let files = [input.as_fd()];
    message.push(SendAncillaryMessage::ScmRights(&files));
    sendmsg(socket, &[IoSlice::new(b"\n")], &mut message, SendFlags::empty())?;
    Ok(())
}

/// Returns the socket to `quorate lock`, and the standard input of the command.
fn receive_input() -> io::Result<(UnixStream, OwnedFd)> {
    let socket = UnixStream::from(stdin().as_fd().try_clone_to_owned()?);
    let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(1))];
    let mut message = RecvAncillaryBuffer::new(&mut space);
    recvmsg(&socket, &mut [IoSliceMut::new(&mut [0])], &mut message, RecvFlags::empty())?;

    let input = message.drain().find_map(|part| match part {
        RecvAncillaryMessage::ScmRights(mut files) => files.next(),
        _ => None,
    });
    let input = input.ok_or(io::ErrorKind::UnexpectedEof)?;

    fcntl_setfd(&input, FdFlags::CLOEXEC)?;
    socket.set_nonblocking(true)?;
    Ok((socket, input))
}
