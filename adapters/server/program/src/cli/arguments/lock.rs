//! Arguments of the commands that take, list and watch locks.

use super::{Arguments, ClientArgs};
use crate::cli::endpoint::{Endpoint, EndpointParser, Nodes, parse_url};
use crate::cli::input::duration;
use clap::error::ErrorKind;
use clap::{Args, CommandFactory, ValueEnum};
use quorate::lock_service::{Name, Ttl};
use quorate_server_client::Request;
use std::ffi::OsString;
use std::time::Duration;

/// Default of `quorate lock --wait`. With `--on`, the default is at least 1.25 times the lease duration.
const DEFAULT_WAIT: Duration = Duration::from_secs(10);
/// Default of `--grace` for the processes that a command has left, when a signal ends the wait for them.
const DEFAULT_STOP_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Args)]
pub(crate) struct LockArgs {
    /// Name of the lock, 1 to 64 bytes.
    #[arg(value_parser = lock_name)]
    pub(crate) name: String,
    #[command(flatten)]
    pub(crate) nodes: Nodes,
    /// Keep the lock on these stores instead: Redis, Valkey or quorate nodes. A quorum of them must be up.
    ///
    /// They must be independent servers that write each change to disk before they acknowledge it. A store
    /// whose settings let it forget is refused. There is no queue. All programs that share the lock name the
    /// same stores. rediss:// uses TLS, and needs --tls.
    #[arg(long, value_name = "redis[s]://HOST:PORT,...", value_delimiter = ',')]
    #[arg(value_parser = EndpointParser(parse_url), conflicts_with = "connect")]
    pub(crate) on: Vec<Endpoint>,
    /// Acquire a shared (read) lock.
    #[arg(long, conflicts_with_all = ["on", "semaphore"])]
    shared: bool,
    /// Acquire one of N permits of a semaphore.
    #[arg(long, conflicts_with = "on", value_parser = clap::value_parser!(u32).range(1..), value_name = "N")]
    semaphore: Option<u32>,
    /// Value that others see while this process holds the lock.
    #[arg(skip)]
    value: Option<String>,
    /// Lease duration: the lock expires this long after the last renewal.
    #[arg(long, default_value = "15s", value_parser = ttl, value_name = "DURATION")]
    pub(crate) ttl: Ttl,
    /// Maximum time to wait for the lock; 0s tries once [default: 10s; with --on, at least 1.25 times --ttl].
    ///
    /// With --on, a client must wait for a full lease before it can take over the lock of a holder that has
    /// died.
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    wait: Option<Duration>,
    /// Keep the lock for this long after it was acquired, even if the command ends earlier.
    ///
    /// Use this for a short job that cron starts on several hosts. With --wait 0s the job then runs once,
    /// although the clocks of the hosts differ.
    #[arg(long, default_value = "0s", value_parser = duration, value_name = "DURATION")]
    pub(crate) hold_at_least: Duration,
    /// What happens to the command if the lock cannot be renewed.
    #[arg(long, value_enum, default_value_t = OnLost::Stop, value_name = "ACTION")]
    pub(crate) on_lost: OnLost,
    /// Time between SIGTERM and SIGKILL when the command is stopped, up to half of --ttl [default: a third].
    ///
    /// SIGKILL is sent when the lease expires, before another client can get the lock. If a signal stops the
    /// background processes of a command that has ended, the default is 5s.
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    grace: Option<Duration>,
    /// Command to run.
    #[arg(last = true, required = true, value_name = "COMMAND")]
    pub(crate) command: Vec<OsString>,
}

impl LockArgs {
    /// Maximum time to wait for the lock. With `--on`, the default exceeds a full lease, because only after
    /// that time can a client take over the lock of a holder that has died.
    pub(crate) fn wait(&self) -> Duration {
        let lease = if self.on.is_empty() { Duration::ZERO } else { self.ttl.duration() };
        self.wait.unwrap_or(DEFAULT_WAIT.max(lease + lease / 4))
    }

    /// The request for the lock of a cluster.
    pub(crate) fn request(&self) -> Request {
        let request = match self.semaphore {
            Some(limit) => Request::semaphore(&self.name, limit),
            None if self.shared => Request::shared(&self.name),
            None => Request::exclusive(&self.name),
        };
        match &self.value {
            Some(value) => request.value(value),
            // Others see only the name of the program, because its arguments may hold secrets.
            None => request.program(self.command.first().cloned().unwrap_or_default()),
        }
    }

    /// Time between SIGTERM and SIGKILL when a signal ends the wait for the descendants of the command.
    pub(crate) fn stop_timeout(&self) -> Duration {
        self.grace.unwrap_or(DEFAULT_STOP_TIMEOUT)
    }

    /// How long before the lease expires the command is stopped. Exits the process if `--grace` is too long.
    pub(crate) fn grace(&self) -> Duration {
        let ttl = self.ttl.duration();
        let grace = self.grace.unwrap_or(ttl / 3);
        if grace > ttl / 2 {
            let needed_ttl = humantime::format_duration(2 * grace);
            let grace = humantime::format_duration(grace);
            let message = format!(
                "--grace {grace} leaves too little time for renewals; use --ttl {needed_ttl} or more\n"
            );
            clap::Error::raw(ErrorKind::ValueValidation, message).with_cmd(&Arguments::command()).exit();
        }

        match self.on_lost {
            OnLost::Stop => grace,
            OnLost::Continue => Duration::ZERO,
        }
    }
}

#[derive(Debug, Args)]
#[command(mut_args(|argument| match argument.get_id().as_str() {
    "on" | "shared" | "semaphore" => argument.hide(true),
    "wait" => argument.help("Maximum time to wait [default: no limit]").long_help(None::<&str>),
    _ => argument,
}))]
pub(crate) struct ElectArgs {
    /// Value that others see while this process is the leader, such as its address: up to 128 bytes.
    #[arg(long, conflicts_with_all = ["on", "shared", "semaphore"])]
    value: String,
    #[command(flatten)]
    lock: LockArgs,
}

impl From<ElectArgs> for LockArgs {
    fn from(ElectArgs { value, lock }: ElectArgs) -> Self {
        Self { value: Some(value), wait: lock.wait.or(Some(Duration::MAX)), ..lock }
    }
}

#[derive(Debug, Args)]
pub(crate) struct GuardArgs {
    /// Expiry of the lease, in milliseconds since the start of the host.
    pub(crate) deadline: u64,
    /// Process group for the command, or 0 for a new one.
    #[arg(value_parser = clap::value_parser!(i32).range(0..))]
    pub(crate) job: i32,
    #[arg(last = true)]
    pub(crate) command: Vec<OsString>,
}

#[derive(Debug, clap::Subcommand)]
pub(crate) enum LocksCommand {
    /// Force-release a lock, and grant it to the next waiter.
    ///
    /// A holder that still runs learns of this only at its next renewal. Until then, only fencing tokens keep
    /// it from acting concurrently with the next holder. It keeps its other locks until its lease expires.
    ///
    /// Exit status: 0; 4 if the lock was not held; 2 if the command line is wrong; 1 for any other failure.
    Break {
        /// Name of the lock.
        name: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct LocksArgs {
    #[command(subcommand)]
    pub(crate) command: Option<LocksCommand>,
    /// List only the locks with this prefix.
    #[arg(default_value = "")]
    pub(crate) prefix: String,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Args)]
pub(crate) struct WatchArgs {
    /// Name of the lock or election, 1 to 64 bytes.
    #[arg(value_parser = lock_name)]
    pub(crate) name: String,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum OnLost {
    /// The command gets SIGTERM, and SIGKILL after --grace.
    Stop,
    /// The command continues. The protected resource must check the fencing token.
    Continue,
}

fn lock_name(name: &str) -> Result<String, String> {
    match name.len() {
        1..=<Name>::LONGEST => Ok(name.to_owned()),
        bytes => Err(format!("the name has {bytes} bytes; it must have 1 to {}", <Name>::LONGEST)),
    }
}

fn ttl(text: &str) -> Result<Ttl, String> {
    let duration = duration(text)?;
    // Round down to whole milliseconds, the unit of `LOCK.OPEN`. Otherwise the client would assume a longer
    // lease than the cluster grants.
    let millis = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    Ttl::new(Duration::from_millis(millis))
        .ok_or_else(|| "a lease duration must be between 1ms and 1day".to_owned())
}
