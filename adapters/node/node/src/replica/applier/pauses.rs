//! The times at which the application applies nothing, because it copies or hashes its state.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quorate::Instant;

use crate::replica::SnapshotCost;

/// The number of pauses that are remembered. One turn has a few of them in a row.
const KEPT_PAUSES: usize = 8;

/// Shows a node that its running job is a pause. Such a job does nothing else from then on.
#[derive(Default)]
pub(crate) struct PauseSignal {
    has_begun: AtomicBool,
    is_long: AtomicBool,
}

impl PauseSignal {
    pub(crate) fn begin(&self) {
        self.has_begun.store(true, Ordering::Relaxed);
    }

    /// Announces the cost of the work that follows.
    pub(crate) fn expect(&self, cost: SnapshotCost) {
        self.is_long.store(cost == SnapshotCost::LongPause, Ordering::Relaxed);
    }

    pub(crate) fn has_begun(&self) -> bool {
        self.has_begun.load(Ordering::Relaxed)
    }

    pub(crate) fn is_long(&self) -> bool {
        self.is_long.load(Ordering::Relaxed)
    }
}

/// The latest pauses that have ended.
#[derive(Default)]
pub(crate) struct Pauses(VecDeque<Range<Instant>>);

impl Pauses {
    pub(crate) fn add(&mut self, pause: Range<Instant>) {
        if self.0.len() == KEPT_PAUSES {
            self.0.pop_front();
        }
        self.0.push_back(pause);
    }

    /// The time that the application has spent in these pauses since `start`.
    pub(crate) fn time_since(&self, start: Instant) -> Duration {
        self.0.iter().map(|pause| pause.end.since(pause.start.max(start))).sum()
    }
}
