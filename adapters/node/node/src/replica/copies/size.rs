//! The size of the state.

use std::time::Duration;

use quorate::cluster::DiskSpace;
use quorate::exactly_once::sequencer::Entry;
use quorate::{CommandIndex, Instant};

use crate::replica::health::NodeView;

/// A state on disk may copy its data in order to shrink, and a failed write would stop the node.
const SPACE_TO_SHRINK_BYTES: u64 = 128 << 20;
/// Commands wait for a measurement. The next one follows after this many times its duration, up to a limit.
const PAUSE_FACTOR: u32 = 1000;
const MAX_PAUSE: Duration = Duration::from_secs(600);

/// The latest measurement of the state.
#[derive(Default)]
pub(super) struct StateSize {
    bytes: Option<u64>,
    /// The last entry that the measurement includes.
    index: CommandIndex,
    /// The size of the commands after that entry.
    added_bytes: u64,
    paused_until: Instant,
}

impl StateSize {
    /// An estimate of the present size, which assumes that the state has stored all commands since.
    pub(super) fn bytes(&self) -> Option<u64> {
        Some(self.bytes?.saturating_add(self.added_bytes))
    }

    pub(super) fn on_entry(&mut self, entry: &Entry) {
        self.added_bytes += entry.commands.iter().map(|command| command.bytes.len() as u64).sum::<u64>();
    }

    pub(super) fn on_measured(&mut self, now: Instant, took: Duration, bytes: Option<u64>) {
        self.bytes = bytes;
        self.paused_until = now.after(took.saturating_mul(PAUSE_FACTOR).min(MAX_PAUSE));
    }

    /// Takes the size from a copy of the present state, which saves a measurement.
    pub(super) const fn on_copied(&mut self, index: CommandIndex, bytes: u64) {
        *self = Self { bytes: Some(bytes), index, added_bytes: 0, ..*self };
    }

    /// Returns true if the state should shrink and be measured now, at a node that writes little.
    pub(super) fn begin_measurement(&mut self, node: NodeView<'_>, space: &DiskSpace) -> bool {
        let index = node.log.delivered.index;
        // A reader may have kept a state on disk from shrinking at the last attempt.
        let is_worthwhile = if node.applier.backlog.is_state_durable {
            space.free_bytes >= SPACE_TO_SHRINK_BYTES.min(space.total_bytes / 2)
        } else {
            index > self.index
        };
        let is_idle = node.applier.backlog.due_since().is_none() && !node.applier.gate.is_unchecked();

        let is_due = is_worthwhile && is_idle && node.now >= self.paused_until;
        if is_due {
            *self = Self { index, added_bytes: 0, bytes: self.bytes(), ..*self };
        }
        is_due
    }
}
