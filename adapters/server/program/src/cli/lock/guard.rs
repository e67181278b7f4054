//! The guard is a process between `quorate lock` and its command. The guard kills the command if its parent,
//! `quorate lock`, is unable to.
//!
//! A process cannot react to its own SIGKILL, and a paused process does not notice that its lease expires. In
//! both cases the command would continue without the lock. So the guard learns the expiry time of each lease
//! through a socket. When the lease expires or the socket is closed, the guard kills the command and all its
//! descendants. If the guard itself is killed or paused, `quorate lock` kills them.

use super::{Signals, descendants};
use crate::cli::arguments::GuardArgs;
use crate::cli::error::BoxError;
use quorate_server_client::clock;
use rustix::cmsg_space;
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use rustix::process::{Pid, Signal};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::HashSet;
use std::env::current_exe;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut, IsTerminal, Read, Write, stdin};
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

/// Hidden subcommand that runs the guard.
pub(crate) const SUBCOMMAND: &str = "lock-guard";
/// Time between two searches for orphaned descendants that have not yet received the signal that was sent to
/// the command.
const ORPHAN_INTERVAL: Duration = Duration::from_millis(100);

/// The handle that `quorate lock` has of the guard process. Dropping the handle kills the command.
#[derive(Debug)]
pub(super) struct Guard {
    /// The guard process, which exits with the status of the command. After a signal, the guard first waits
    /// for the command's descendants.
    pub(super) process: Child,
    id: Pid,
    pub(super) orders: Orders,
    /// Process groups that do not belong to the command.
    spared_groups: HashSet<Pid>,
}

/// The socket to the guard.
#[derive(Debug)]
pub(super) struct Orders(UnixStream);

#[derive(Debug, Serialize, Deserialize)]
enum Order {
    /// Kill the command at this time of [`clock`], in milliseconds.
    Deadline(u64),
    /// Pass this signal on to all processes of the command.
    Signal(i32),
}

impl Orders {
    pub(super) fn set_deadline(&self, deadline: Duration) {
        self.send(&Order::Deadline(millis(deadline)));
    }

    pub(super) fn signal(&self, signal: Signal) {
        self.send(&Order::Signal(signal.as_raw()));
    }

    /// True if the guard has killed the command because the lease had expired.
    pub(super) fn is_expired(&self) -> bool {
        // The guard reports the expiry by writing one byte to the socket.
        matches!((&self.0).read(&mut [0]), Ok(1))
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
        let spared_groups = descendants::adopt_orphans();
        let (orders, socket) = UnixStream::pair()?;
        // The terminal belongs to the group of this process. The command runs in another group, so a read
        // from the terminal would suspend the command while the lock is held. The command reads from
        // `/dev/null` instead.
        let null = if stdin().is_terminal() { Some(File::open("/dev/null")?) } else { None };
        send_input(&orders, null.as_ref().map_or(stdin().as_fd(), File::as_fd))?;
        orders.set_nonblocking(true)?;

        let mut guard = Command::new(own_program()?);
        guard.args([SUBCOMMAND, &millis(deadline).to_string(), "--"]).args(command);
        guard.env("QUORATE_LOCK", lock).env("QUORATE_TOKEN", token.to_string());
        // The guard gets its own process group, so that a signal to the group of `quorate lock` does not end
        // or pause both processes.
        let process = guard.stdin(OwnedFd::from(socket)).process_group(0).spawn()?;
        let id = process.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
        Ok(Self { id: id.ok_or(io::ErrorKind::NotFound)?, process, orders: Orders(orders), spared_groups })
    }

    /// Kills the guard, the command and all that it has started, and waits until none of them is left.
    pub(super) async fn kill(&self) {
        descendants::kill_all(self.id, &self.spared_groups).await;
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
    let (orders, input) = receive_input()?;
    let mut report = orders.try_clone()?;
    if let Some(status) = run_command(arguments, orders, input).await? {
        return Ok(ExitCode::from(status));
    }

    // The command may exit with any status, so the guard's exit status cannot signal that the lease has
    // expired. The guard writes a byte to the socket instead. The write fails if `quorate lock` has ended.
    let _ = report.write_all(b"\n");
    Ok(ExitCode::FAILURE)
}

/// Runs the command, forwards signals to it, and returns its exit status. If the lease expires or `quorate
/// lock` exits first, kills the command with all its descendants and returns `None`.
async fn run_command(
    arguments: GuardArgs,
    orders: UnixStream,
    input: OwnedFd,
) -> Result<Option<u8>, BoxError> {
    let mut orders = BufReader::new(tokio::net::UnixStream::from_std(orders)?).lines();
    let mut child_exits = signal(SignalKind::child())?;
    let spared_groups = descendants::adopt_orphans();
    let mut deadline = Duration::from_millis(arguments.deadline);
    if deadline <= clock::now() {
        return Ok(None);
    }

    let (program, options) = arguments.command.split_first().ok_or("a command is missing")?;
    let spawned = process::Command::new(program).args(options).stdin(input).process_group(0).spawn();
    let child = spawned.map_err(|error| format!("cannot run '{}': {error}", program.display()))?;
    let command_pid = Pid::from_child(&child);

    let mut status = None;
    let mut last_signal = None;
    // The process groups that have received `last_signal`.
    let mut signalled = HashSet::new();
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
                    Some(Order::Signal(signal)) => {
                        last_signal = Signal::from_named_raw(signal);
                        signalled.clear();
                    }
                    // `quorate lock` has ended.
                    None => break,
                }
            }
            () = &mut expiring => break,
            _ = child_exits.recv() => (),
            () = sleep(ORPHAN_INTERVAL), if last_signal.is_some() => (),
        }

        let has_descendants = descendants::reap(|process, code| {
            if process == command_pid {
                status = Some(code);
            }
        });
        // After a signal, descendants that outlive the command still need the lock, so wait for them.
        let awaits_descendants = last_signal.is_some() && has_descendants;
        if status.is_some() && !awaits_descendants && clock::now() < deadline {
            return Ok(status);
        }
        if let Some(signal) = last_signal {
            descendants::signal_children(command_pid, signal, &mut signalled);
        }
    }

    descendants::kill_all(command_pid, &spared_groups).await;
    Ok(None)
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
