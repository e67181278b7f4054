//! `quorate lock`: runs a command while holding a lock. `quorate lock --help` lists the exit statuses.

mod cell;
mod cluster_lock;
mod descendants;
pub(crate) mod guard;
mod register;
mod register_lock;
mod signals;
mod store;

use crate::cli::arguments::{LockArgs, OnLost};
use crate::cli::endpoint::Endpoint;
use cluster_lock::ClusterLock;
use guard::{COMMAND_ENDED, COMMAND_STOPPED, Guard};
use quorate_server_client::clock;
use register_lock::RegisterLock;
use signals::{Received, Signals};
use std::cell::Cell;
use std::io;
use std::process::ExitCode;
use std::time::Duration;
use tokio::io::AsyncReadExt;

const NOT_ACQUIRED_STATUS: u8 = 3;
const LOST_STATUS: u8 = 4;
/// The status of a command that SIGINT has ended.
const INTERRUPTED_STATUS: u8 = 130;
/// Time after the end of the command at which its remaining processes are named. Those that end with the
/// command, such as the reader of its output, are not worth a message.
const NOTICE_DELAY: Duration = Duration::from_millis(250);

/// What the guard waits for.
#[derive(Clone, Copy)]
enum Phase {
    /// The command runs.
    Running,
    /// The command has ended, and has left processes. The user learns of them at this time of [`clock`].
    Outlived { notice_at: Duration },
    /// The user knows of the remaining processes.
    Waiting,
    /// A signal has ended the wait. The remaining processes got SIGTERM, and are killed at this time.
    Stopping { signal: Received, kill_at: Duration },
}

/// A client of one lock. The lock is either in the lock service of a cluster, or in a Paxos register on
/// independent Redis servers (*stores*).
trait LockClient {
    /// Waits for the lock until `deadline`, a time of [`clock`]. Returns the fencing token.
    async fn acquire(&mut self, deadline: Duration) -> Result<u64, RunError>;

    /// The time of [`clock`] at which the lock expires if it is not renewed.
    fn lease_end(&self) -> Duration;

    /// Renews the lease for as long as possible. Returns the reason for the failure once less than `margin`
    /// of the lease is left. Calls `report_expiry` with the expiry time of each lease.
    async fn renew_until_lost(&mut self, margin: Duration, report_expiry: impl Fn(Duration)) -> String;

    /// Releases the lock, so that nobody has to wait for the end of the lease.
    async fn release(self);
}

/// The command did not run to its end.
#[derive(Debug)]
enum RunError {
    /// The lock was not acquired in time.
    NotAcquired(String),
    /// The lock was lost while the command ran.
    Lost(String),
    /// A signal arrived before the command was started, or has stopped the processes that it has left.
    Signal(Received),
    /// Any other failure.
    Other(String),
}

impl From<io::Error> for RunError {
    fn from(error: io::Error) -> Self {
        Self::Other(error.to_string())
    }
}

/// Runs a command while holding a lock.
pub(crate) async fn run(arguments: LockArgs) -> io::Result<ExitCode> {
    descendants::check_proc()?;

    let name = &arguments.name;
    let wait = humantime::format_duration(arguments.wait());
    let mut signals = Signals::new()?;

    let status = match run_locked(&arguments, &mut signals).await {
        Ok(status) => status,
        Err(RunError::NotAcquired(reason)) => {
            eprintln!(
                "quorate: lock '{name}' was not acquired within {wait}: {reason}; \
                 try again or use a longer --wait"
            );
            NOT_ACQUIRED_STATUS
        }
        Err(RunError::Lost(why)) => {
            eprintln!(
                "quorate: lock '{name}' was lost: {why}; the command was stopped, and its work \
                 may be incomplete"
            );
            LOST_STATUS
        }
        Err(RunError::Signal(signal)) => u8::try_from(128 + signal.number).unwrap_or(1),
        Err(RunError::Other(why)) => return Err(io::Error::other(why)),
    };

    if status == INTERRUPTED_STATUS {
        signals.die_after_ctrl_c();
    }
    Ok(ExitCode::from(status))
}

/// Runs the command under a lock of a cluster or, with `--on`, under a lock on independent stores. Returns
/// the exit status of the command.
async fn run_locked(arguments: &LockArgs, signals: &mut Signals) -> Result<u8, RunError> {
    let LockArgs { name, ttl, nodes, on, .. } = arguments;

    if on.is_empty() {
        let lock = ClusterLock::connect(nodes, ttl.duration(), arguments.request());
        hold(arguments, lock, signals).await
    } else {
        let stores = Endpoint::stores(on, nodes.tls.as_deref()).map_err(RunError::Other)?;
        let seed = getrandom::u64().expect("the operating system has random numbers");
        let lock = RegisterLock::open(&stores, name, ttl.duration(), seed);
        hold(arguments, async { lock.await.map_err(RunError::Other) }, signals).await
    }
}

/// Connects the client by awaiting `opening`, runs the command under its lock, and releases the lock.
async fn hold<L: LockClient>(
    arguments: &LockArgs,
    opening: impl Future<Output = Result<L, RunError>>,
    signals: &mut Signals,
) -> Result<u8, RunError> {
    let mut lock = tokio::select! {
        opened = opening => opened?,
        signal = signals.next() => return Err(RunError::Signal(signal)),
    };

    let deadline = clock::now().saturating_add(arguments.wait());
    let result = acquire_and_run(arguments, &mut lock, deadline, signals).await;
    lock.release().await;
    result
}

/// Acquires the lock and runs the command, and renews the lease meanwhile.
async fn acquire_and_run(
    arguments: &LockArgs,
    lock: &mut impl LockClient,
    acquire_deadline: Duration,
    signals: &mut Signals,
) -> Result<u8, RunError> {
    let LockArgs { name, command, on_lost, .. } = arguments;
    let grace = arguments.grace();
    let token = tokio::select! {
        token = lock.acquire(acquire_deadline) => token?,
        signal = signals.next() => return Err(RunError::Signal(signal)),
    };
    let earliest_release = clock::now().saturating_add(arguments.hold_at_least);

    // The guard kills the command when the lease expires, unless `--on-lost continue` is given.
    let command_end = |lease_end| if *on_lost == OnLost::Stop { lease_end } else { Duration::MAX };
    let kill_deadline = Cell::new(command_end(lock.lease_end()));
    let mut guard = Guard::start(command, name, token, kill_deadline.get())
        .map_err(|error| RunError::Other(format!("cannot start a process: {error}")))?;
    // Renews the lease. Completes once less than `grace` of the lease is left.
    let mut renewing = std::pin::pin!(lock.renew_until_lost(grace, |lease_end| {
        // The reported expiry time jitters, even without a renewal. Rounding it down avoids sending a new
        // deadline to the guard for each report.
        const STEP_MILLIS: u64 = 16;
        let end = command_end(lease_end).as_millis() as u64 / STEP_MILLIS * STEP_MILLIS;
        let end = Duration::from_millis(end);
        if kill_deadline.get() != end {
            kill_deadline.set(end);
            guard.orders.set_deadline(end);
        }
    }));

    let expired = || RunError::Lost("its lease has expired".to_owned());
    let mut runs_without_lock = false;
    let mut phase = Phase::Running;
    let status = loop {
        let due_at = match phase {
            Phase::Outlived { notice_at: time } | Phase::Stopping { kill_at: time, .. } => Some(time),
            Phase::Running | Phase::Waiting => None,
        };

        tokio::select! {
            biased;
            signal = signals.next() => match phase {
                Phase::Running | Phase::Stopping { .. } => guard.orders.signal(signal),
                Phase::Outlived { .. } | Phase::Waiting => {
                    // The background processes of a script ignore SIGINT and SIGQUIT.
                    guard.orders.signal(Received::TERM);
                    let kill_at = clock::now().saturating_add(arguments.stop_timeout());
                    phase = Phase::Stopping { signal, kill_at };
                }
            },
            report = guard.reports.read_u8() => match report {
                // The command may have ended because of a Ctrl-C that this process has not handled yet.
                Ok(COMMAND_ENDED) => {
                    if let Some(signal) = signals.pending() {
                        guard.orders.signal(signal);
                    }
                    phase = Phase::Outlived { notice_at: clock::now().saturating_add(NOTICE_DELAY) };
                }
                // This process runs, and so renews the lock. The command must not stay stopped meanwhile.
                Ok(COMMAND_STOPPED) => guard.orders.resume(),
                Ok(_) => return Err(expired()),
                Err(_) => break guard.process.wait().await?,
            },
            reason = &mut renewing, if !runs_without_lock => {
                if *on_lost == OnLost::Continue {
                    eprintln!("quorate: lock '{name}' was lost: {reason}; the command continues without it");
                    runs_without_lock = true;
                    continue;
                }

                guard.orders.signal(Received::TERM);
                tokio::select! {
                    _ = guard.process.wait() => (),
                    () = clock::sleep_until(kill_deadline.get()) => (),
                }
                guard.kill().await;
                return Err(RunError::Lost(reason));
            }
            () = clock::sleep_until(due_at.unwrap_or_default()), if due_at.is_some() => {
                if let Phase::Stopping { signal, .. } = phase {
                    guard.kill().await;
                    return Err(RunError::Signal(signal));
                }

                report_wait(name, &guard.orphans());
                phase = Phase::Waiting;
            }
        }
    };

    // A guard without an exit code was killed by a signal, so the command may still be running.
    let Some(code) = status.code().and_then(|code| u8::try_from(code).ok()) else {
        guard.kill().await;
        return Err(if clock::now() < kill_deadline.get() {
            RunError::Other("its process lock-guard was killed, so the command was stopped".to_owned())
        } else {
            expired()
        });
    };

    if let Phase::Stopping { signal, .. } = phase {
        return Err(RunError::Signal(signal));
    }

    // Keep renewing the lease until `--hold-at-least` is over.
    tokio::select! {
        () = clock::sleep_until(earliest_release) => {}
        _ = &mut renewing, if !runs_without_lock => {}
        _ = signals.next() => {}
    }
    Ok(code)
}

fn report_wait(lock: &str, processes: &[String]) {
    if !processes.is_empty() {
        eprintln!(
            "quorate: the command has ended; lock '{lock}' is held while waiting for its background \
             processes: {}; Ctrl-C or SIGTERM stops them",
            processes.join(", ")
        );
    }
}
