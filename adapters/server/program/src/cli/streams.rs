//! Standard output and standard error.
//!
//! A command that prints a result waits for its reader. A command that runs a node or holds a lock must not
//! wait, so it [detaches](detach) both streams. Its lines then pass through queues, which may drop them.

use crate::cli::escape::escape_lines;
use crate::cli::terminal::{LiveText, LogWriter};
use quorate_node::output::{LineQueue, Priority};
use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, Write};
use std::panic::PanicHookInfo;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tracing::Metadata;
use tracing_subscriber::fmt::MakeWriter;

/// Time that the reader of each detached stream gets for the last lines.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

static OUTPUT: OnceLock<Arc<LineQueue>> = OnceLock::new();
static ERRORS: OnceLock<Arc<LineQueue>> = OnceLock::new();

/// Dropping this value waits briefly for the queued lines, even during a panic.
pub(crate) struct Detached(());

impl Drop for Detached {
    fn drop(&mut self) {
        for queue in [&ERRORS, &OUTPUT].into_iter().filter_map(OnceLock::get) {
            queue.flush(EXIT_TIMEOUT);
        }
    }
}

/// Sends all further lines through queues, including the messages of panics. With a `screen`, standard output
/// stays direct, so that its lines stay above the live text.
pub(crate) fn detach(screen: Option<LiveText>) -> io::Result<Detached> {
    if screen.is_none() {
        let _ = OUTPUT.set(LineQueue::start(io::stdout())?);
    }
    let _ = ERRORS.set(LineQueue::start(LogWriter(screen))?);
    std::panic::set_hook(Box::new(report_panic));
    Ok(Detached(()))
}

fn report_panic(panic: &PanicHookInfo<'_>) {
    let thread = std::thread::current();
    let mut report = format!("thread '{}' {panic}", thread.name().unwrap_or("<unnamed>"));
    let backtrace = Backtrace::capture();
    if backtrace.status() == BacktraceStatus::Captured {
        report += &format!("\nstack backtrace:\n{backtrace}");
    }
    print_error(escape_lines(report));
}

pub(crate) fn print(text: String) {
    write(&OUTPUT, io::stdout(), (text + "\n").into_bytes(), Priority::Normal);
}

pub(crate) fn print_error(text: String) {
    write(&ERRORS, io::stderr(), (text + "\n").into_bytes(), Priority::High);
}

/// Errors are ignored, because the reader may have left, as in `quorate status | head -n 1`.
fn write(queue: &OnceLock<Arc<LineQueue>>, mut stream: impl Write, line: Vec<u8>, priority: Priority) {
    match queue.get() {
        Some(queue) => queue.push(line, priority),
        None => drop(stream.write_all(&line)),
    }
}

/// Writes the log to standard error. Each write is a whole line.
pub(crate) struct Log(pub(crate) Priority);

impl MakeWriter<'_> for Log {
    type Writer = Self;

    fn make_writer(&self) -> Self {
        Self(self.0)
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> Self {
        Self(if event.target() == "audit" { Priority::High } else { self.0 })
    }
}

impl Write for Log {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        write(&ERRORS, io::stderr(), line.to_vec(), self.0);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
