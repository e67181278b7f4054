//! The signals that `quorate lock` passes on to its command.

use rustix::process::{Signal, getpid};
use serde::{Deserialize, Serialize};
use signal_hook::iterator::backend::SignalDelivery;
use signal_hook::iterator::exfiltrator::WithOrigin;
use signal_hook::low_level::emulate_default_handler;
use signal_hook::low_level::siginfo::{Cause, Origin};
use std::io;
use tokio::net::UnixStream;

const FORWARDED: [Signal; 4] = [Signal::INT, Signal::TERM, Signal::HUP, Signal::QUIT];

/// A signal that this process has received.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Received {
    pub(super) number: i32,
    /// The signal is that of Ctrl-C or Ctrl-\, which the terminal sends to the whole foreground job.
    pub(super) is_from_keyboard: bool,
}

impl Received {
    pub(super) const TERM: Self = Self { number: Signal::TERM.as_raw(), is_from_keyboard: false };

    fn new(Origin { signal, cause, .. }: Origin) -> Self {
        // The kernel also sends SIGHUP, but only to the leader of the session.
        Self { number: signal, is_from_keyboard: cause == Cause::Kernel && signal != Signal::HUP.as_raw() }
    }

    const fn is_ctrl_c(self) -> bool {
        self.is_from_keyboard && self.number == Signal::INT.as_raw()
    }
}

/// Catches the signals, except those that were ignored at the start.
pub(super) struct Signals {
    delivery: SignalDelivery<UnixStream, WithOrigin>,
    has_seen_ctrl_c: bool,
}

impl Signals {
    pub(super) fn new() -> io::Result<Self> {
        let ignored_mask = ignored_signals();
        let numbers = FORWARDED.map(Signal::as_raw);
        let caught = numbers.into_iter().filter(|number| (ignored_mask >> (number - 1)) & 1 == 0);

        let (read, write) = UnixStream::pair()?;
        let delivery = SignalDelivery::with_pipe(read, write.into_std()?, WithOrigin::default(), caught)?;
        Ok(Self { delivery, has_seen_ctrl_c: false })
    }

    pub(super) async fn next(&mut self) -> Received {
        loop {
            if let Some(received) = self.pending() {
                return received;
            }

            // The handler writes to this socket. Only a read resets its readiness.
            let wakeups = self.delivery.get_read();
            let _ = wakeups.readable().await;
            let _ = wakeups.try_read(&mut [0]);
        }
    }

    /// Takes a signal that has arrived, even if the runtime has not noticed it yet.
    pub(super) fn pending(&mut self) -> Option<Received> {
        let received = Received::new(self.delivery.pending().next()?);
        self.has_seen_ctrl_c |= received.is_ctrl_c();
        Some(received)
    }

    /// Ends this process with SIGINT if the user has pressed Ctrl-C. After any other end, bash assumes that
    /// the key was handled, and continues the calling script.
    pub(super) fn die_after_ctrl_c(mut self) {
        let is_pending = self.delivery.pending().map(Received::new).any(Received::is_ctrl_c);
        // The first process of a container cannot die of its own signal.
        if (self.has_seen_ctrl_c || is_pending) && !getpid().is_init() {
            let _ = emulate_default_handler(Signal::INT.as_raw());
        }
    }
}

/// A bit mask of the signals that this process has ignored since its start, where bit 0 stands for signal 1.
/// For example, `nohup` ignores SIGHUP, and a script ignores SIGINT and SIGQUIT for its background jobs.
fn ignored_signals() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    ignored.and_then(|bits| u64::from_str_radix(bits.trim(), 16).ok()).unwrap_or(0)
}
