//! Writes lines on a thread of their own, so that a node never waits for the reader of its output.
//!
//! The stream itself keeps blocking, because other processes share its mode.

use std::collections::VecDeque;
use std::fmt::Display;
use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, LazyLock, Mutex, PoisonError};
use std::time::Duration;

use tracing::subscriber::NoSubscriber;

use crate::problem::{Kind, Problems, incident};
use crate::sync::lock;

/// The lines that all queues of this process have dropped.
static DROPPED_LINES: AtomicU64 = AtomicU64::new(0);

/// Decides which lines a queue drops first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// An ordinary line of the log.
    Normal,
    /// An audit line, or the reason why the program fails.
    High,
}

impl Priority {
    /// A line is dropped if this many bytes are queued.
    const fn max_queued_bytes(self) -> usize {
        match self {
            Self::Normal => 1 << 20,
            Self::High => 4 << 20,
        }
    }
}

/// The lines that wait for one stream. The thread that writes them runs until the process ends.
#[derive(Debug, Default)]
pub struct LineQueue {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    lines: VecDeque<Vec<u8>>,
    /// The size of `lines`, and of the line that is being written.
    queued_bytes: usize,
    /// The dropped lines that the log does not mention yet.
    unreported: u64,
}

impl State {
    fn on_dropped(&mut self) {
        self.unreported += 1;
        DROPPED_LINES.fetch_add(1, Ordering::Relaxed);
    }
}

impl LineQueue {
    /// Starts the thread that writes to `stream`.
    ///
    /// # Errors
    /// The system cannot start a thread.
    pub fn start(mut stream: impl Write + Send + 'static) -> io::Result<Arc<Self>> {
        let queue = Arc::<Self>::default();
        let shared = Arc::clone(&queue);
        std::thread::Builder::new().name("quorate-output".into()).spawn(move || {
            loop {
                shared.write_next(&mut stream);
            }
        })?;
        Ok(queue)
    }

    /// Queues a line, which includes its line end. Drops the line if the queue is full.
    pub fn push(&self, line: Vec<u8>, priority: Priority) {
        let mut state = lock(&self.state);
        if state.queued_bytes >= priority.max_queued_bytes() {
            return state.on_dropped();
        }

        state.queued_bytes += line.len();
        state.lines.push_back(line);
        self.changed.notify_all();
    }

    /// Waits until all lines are written, but at most for `timeout`.
    pub fn flush(&self, timeout: Duration) {
        drop(self.changed.wait_timeout_while(lock(&self.state), timeout, |state| state.queued_bytes > 0));
    }

    /// Waits for a line, and writes it. Reports the dropped lines once the reader has caught up.
    fn write_next(&self, stream: &mut impl Write) {
        let waited = self.changed.wait_while(lock(&self.state), |state| state.lines.is_empty());
        let line = waited.unwrap_or_else(PoisonError::into_inner).lines.pop_front().unwrap_or_default();
        let written = stream.write_all(&line).and_then(|()| stream.flush());

        let mut state = lock(&self.state);
        let has_caught_up = state.queued_bytes < Priority::Normal.max_queued_bytes() / 2;
        if written.is_err() {
            state.on_dropped();
        } else if has_caught_up && state.unreported > 0 {
            let dropped = std::mem::take(&mut state.unreported);
            // The logger may push the report to this queue.
            drop(state);
            incident!(
                Problems::of_process(),
                Kind::DroppedLogLines,
                dropped,
                "lines were dropped while the output was blocked"
            );
            state = lock(&self.state);
        }

        state.queued_bytes -= line.len();
        self.changed.notify_all();
    }
}

/// The number of lines that this process has dropped.
pub fn dropped_lines() -> u64 {
    DROPPED_LINES.load(Ordering::Relaxed)
}

/// Returns true if the program has installed no logger.
pub(crate) fn lacks_logger() -> bool {
    tracing::dispatcher::get_default(|logger| logger.is::<NoSubscriber>())
}

/// Prints a line to standard error, for what a person has to see even without a log.
pub(crate) fn print(line: impl Display, priority: Priority) {
    static ERRORS: LazyLock<io::Result<Arc<LineQueue>>> = LazyLock::new(|| LineQueue::start(io::stderr()));
    if let Ok(errors) = &*ERRORS {
        errors.push(format!("{line}\n").into_bytes(), priority);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_queue_drops_ordinary_lines_first_and_stays_bounded() {
        let queue = LineQueue::default();
        for (byte, priority) in [(b'n', Priority::Normal), (b'h', Priority::High), (b'n', Priority::Normal)] {
            for _ in 0..100 {
                queue.push(vec![byte; 64 << 10], priority);
            }
        }
        assert_eq!(lock(&queue.state).unreported, 300 - 64);

        let mut written = Vec::new();
        for _ in 0..64 {
            queue.write_next(&mut written);
        }
        assert!(written == [vec![b'n'; 1 << 20], vec![b'h'; 3 << 20]].concat());
        assert_eq!(lock(&queue.state).unreported, 0);
    }
}
