//! When the state releases unused space, and is measured.

use std::time::Duration;

use quorate::cluster::DiskSpace;
use quorate::exactly_once::sequencer::Entry;
use quorate::{CommandIndex, Instant};

use super::StateService;
use crate::replica::applier::worker::Task;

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
}

impl StateService {
    /// Lets the state shrink and measures it, unless the application has other work.
    pub(super) fn shrink_state_if_due(&mut self, now: Instant, space: &DiskSpace) {
        let has_space = space.free_bytes >= SPACE_TO_SHRINK_BYTES.min(space.total_bytes / 2);
        if self.config.state_type.is_durable && !has_space {
            return;
        }

        let index = self.log.delivered.index;
        let size = &mut self.state_size;
        // A reader may have kept a state on disk from shrinking at the last attempt.
        let may_have_changed = index > size.index || self.config.state_type.is_durable;

        let is_idle = self.applier.backlog.due_since().is_none() && !self.applier.gate.is_unchecked();
        if may_have_changed && now >= size.paused_until && is_idle {
            *size = StateSize { index, added_bytes: 0, bytes: size.bytes(), ..*size };
            self.applier.backlog.add_task(now, Task::Shrink);
        }
    }
}
