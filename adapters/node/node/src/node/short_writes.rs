//! Predicts which writes of the log are [short](super::Work::is_short), so that they may run in place.
//!
//! A write in place saves two switches of threads, but the node serves nobody until the sync ends. So a write
//! is short only if it is small, and the last writes were quick and have kept no caller waiting.

use std::time::Duration;

use quorate::Instant;

use super::write_batch::WriteBatch;

/// The largest batch that is written in place.
const SHORT_BYTES: usize = 16 << 10;
/// A write counts as quick up to this duration.
const SHORT_TIME: Duration = Duration::from_millis(1);
/// The next write is expected to be short after this many quick and undisturbed writes in a row.
const SHORT_STREAK: u32 = 8;

#[derive(Default)]
pub(super) struct ShortWrites {
    streak: u32,
    last_write: LastWrite,
}

#[derive(Default)]
enum LastWrite {
    RunningSince(Instant),
    /// The node has not ended a step since the write. The requests that have waited for a write in place
    /// reach the node only now.
    Ended,
    #[default]
    Past,
}

impl ShortWrites {
    /// Notes the start of a write. Returns true if the write is expected to be short.
    pub(super) fn begin(&mut self, now: Instant, batch: &WriteBatch) -> bool {
        self.last_write = LastWrite::RunningSince(now);
        self.streak >= SHORT_STREAK && batch.size_bytes() <= SHORT_BYTES && batch.only_appends()
    }

    pub(super) fn on_written(&mut self, now: Instant) {
        let is_quick = matches!(self.last_write, LastWrite::RunningSince(at) if now.since(at) <= SHORT_TIME);
        self.streak = if is_quick { self.streak.saturating_add(1) } else { 0 };
        self.last_write = LastWrite::Ended;
    }

    /// Notes a request of a caller in this process or of a client, or an urgent request of a peer.
    pub(super) const fn on_request(&mut self) {
        match self.last_write {
            LastWrite::RunningSince(_) | LastWrite::Ended => self.streak = 0,
            LastWrite::Past => {}
        }
    }

    pub(super) const fn end_step(&mut self) {
        if matches!(self.last_write, LastWrite::Ended) {
            self.last_write = LastWrite::Past;
        }
    }
}
