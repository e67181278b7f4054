//! The subcommands.

mod admin;
mod arguments;
mod certificates;
mod client;
mod cluster;
mod data;
mod endpoint;
mod error;
pub(crate) mod escape;
mod input;
mod lock;
mod node;
mod output;
mod plan;
mod scalability;
mod security;
pub(crate) mod streams;
mod terminal;

use arguments::{Command, LogFormat, ServeArgs};
use cluster::{catalog, limits, lock_list, membership, problems, shards, status, transactions};
use data::{archive, export, import, inspect, recover};
use error::BoxError;
use node::{config, dev, prepare, serve};
use quorate_node::output::Priority;
use std::error::Error;
use std::io::{self, ErrorKind, IsTerminal};
use std::process::ExitCode;
use std::time::Duration;
use terminal::LiveText;
use tokio::runtime::Runtime;
use tracing_subscriber::EnvFilter;

/// Time that blocking threads get to finish when the command ends.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) fn main() -> ExitCode {
    let arguments = config::parse_arguments();
    let screen = if matches!(arguments.command, Command::Dev(_)) { LiveText::open() } else { None };
    let must_not_wait = matches!(
        arguments.command,
        Command::Serve(_) | Command::Dev(_) | Command::Lock(_) | Command::Elect(_) | Command::LockGuard(_)
    );
    let Ok(_detached) = must_not_wait.then(|| streams::detach(screen.clone())).transpose() else {
        eprintln!("quorate: cannot start a thread; raise the limit of processes (`ulimit -u`)");
        return ExitCode::FAILURE;
    };
    init_logging(&arguments.command);

    match run_to_end(arguments.command, screen) {
        Ok(code) => code,
        // A closed standard output, as in `quorate status | head`, is not a failure.
        Err(error) if is_broken_pipe(&*error) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("quorate: {error}");
            ExitCode::FAILURE
        }
    }
}

fn init_logging(command: &Command) {
    let level = match command {
        Command::Serve(_) => "info",
        // The screen of `dev` already shows killed nodes and a lost majority, so the warnings about them are
        // suppressed.
        Command::Dev(_) => {
            "warn,quorate_node::network=error,quorate_node::node::reason=off,\
             quorate_node::problem=error"
        }
        _ => "warn",
    };
    let mut filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(level));
    if matches!(command, Command::Serve(_)) {
        filter = filter.add_directive("audit=info".parse().expect("a valid directive"));
    }

    let colours = std::io::stderr().is_terminal();
    let logs = streams::Log(Priority::Normal);
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_writer(logs).with_ansi(colours);
    // The logger would report its own errors directly to standard error, where it could block or panic.
    let log = log.log_internal_errors(false);

    match command {
        Command::Serve(ServeArgs { log: LogFormat::Json, .. }) => log.json().flatten_event(true).init(),
        _ => log.fmt_fields(escape::EscapedFields).init(),
    }
}

fn is_broken_pipe(error: &(dyn Error + 'static)) -> bool {
    error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == ErrorKind::BrokenPipe)
}

fn run_to_end(command: Command, screen: Option<LiveText>) -> Result<ExitCode, BoxError> {
    let runtime = Runtime::new()?;
    let ended = runtime.block_on(run(command, screen));
    // A client's Lua script may still be running on a blocking thread, so the shutdown has a time limit.
    runtime.shutdown_timeout(BLOCKED_TIMEOUT);
    ended
}

async fn run(command: Command, screen: Option<LiveText>) -> Result<ExitCode, BoxError> {
    match command {
        Command::Backup(arguments) => archive::run(&arguments).await?,
        Command::Config(arguments) => config::run(&arguments).await?,
        Command::Certificates(arguments) => return certificates::run(&arguments),
        Command::Dev(arguments) => dev::run(arguments, screen).await?,
        Command::Drain(arguments) => shards::drain(&arguments).await?,
        Command::Serve(arguments) => return serve::run(arguments).await,
        Command::Export(arguments) => export::export(&arguments).await?,
        Command::Import(arguments) => import::run(&arguments).await?,
        Command::Init(arguments) => prepare::init(arguments).await?,
        Command::Inspect(arguments) => return inspect::run(&arguments),
        Command::Join(arguments) => prepare::join(arguments).await?,
        Command::Limits(arguments) => limits::run(&arguments).await?,
        Command::Lock(arguments) => return Ok(lock::run(arguments).await?),
        Command::Elect(arguments) => return Ok(lock::run(arguments.into()).await?),
        Command::Locks(arguments) => return lock_list::run(&arguments).await,
        Command::Watch(arguments) => lock_list::watch(&arguments).await?,
        Command::LockGuard(arguments) => return lock::guard::run(arguments).await,
        Command::Members(arguments) => membership::run(&arguments).await?,
        Command::Explain(arguments) => problems::explain(&arguments)?,
        Command::Metrics(arguments) => catalog::list_metrics(&arguments),
        Command::Plan(arguments) => return plan::run(&arguments),
        Command::Recover(arguments) => recover::run(&arguments)?,
        Command::Restore(arguments) => archive::restore(arguments)?,
        Command::Status(arguments) => return status::run(&arguments).await,
        Command::Upgrade(arguments) => membership::upgrade(&arguments).await?,
        Command::Transactions(arguments) => return transactions::run(&arguments).await,
    }
    Ok(ExitCode::SUCCESS)
}
