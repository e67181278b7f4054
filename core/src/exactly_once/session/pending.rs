//! A run of requests that have had the same attempts so far.

use core::ops::Range;

use crate::exactly_once::CommandName;
use crate::{CommandIndex, Instant};

#[derive(Clone, Debug)]
pub(super) struct Pending<C, E> {
    pub(super) call: C,
    /// The requests of the call that belong to this run.
    pub(super) part: Range<usize>,
    pub(super) stage: Stage,
    pub(super) priority: Priority,
    /// The request runs in the background, so the program may never see its failure.
    pub(super) is_background: bool,
    pub(super) size_bytes: usize,
    pub(super) expires_at: Instant,
    /// The name of the first command.
    pub(super) name: Option<CommandName>,
    /// The log index for the commands' [`CommandId`](crate::exactly_once::CommandId). The first attempt sets
    /// this index.
    pub(super) since: Option<CommandIndex>,
    /// The caller has chosen `since`, because it may have sent the command before.
    pub(super) is_since_fixed: bool,
    /// The number of refusals with [`Remedy::AnyOther`](crate::exactly_once::Remedy::AnyOther).
    pub(super) refusals: usize,
    /// The last refusal.
    pub(super) error: Option<E>,
    pub(super) is_in_doubt: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Priority {
    Urgent,
    Normal,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Unsent,
    Sent,
    /// The request was sent, and keeps the application of its node busy.
    Slow,
    /// The request waits for another node.
    Deferred,
}

impl<C: Clone, E: Clone> Pending<C, E> {
    /// Keeps the first `count` requests, and returns the others. Returns `None` if there are no others.
    pub(super) fn split_off(&mut self, count: usize) -> Option<Self> {
        if count >= self.count() {
            return None;
        }

        let mut rest = self.clone();
        rest.part.start += count;
        if let Some(name) = &mut rest.name {
            // Rule client.run.split: A command keeps its sequence number, however its run is split.
            name.advance(count);
        }

        // Only the size of the whole run is known, so each request counts with the average.
        self.size_bytes = self.size_bytes / self.count() * count;
        rest.size_bytes -= self.size_bytes;
        self.part.end = rest.part.start;
        Some(rest)
    }

    pub(super) fn count(&self) -> usize {
        self.part.len()
    }

    /// The places that the run takes in the window of its session.
    pub(super) fn window_count(&self) -> usize {
        if self.is_background { 0 } else { self.count() }
    }

    /// The sequence number of the first command.
    pub(super) const fn sequence(&self) -> Option<u64> {
        match self.name {
            Some(CommandName::Numbered { sequence, .. }) => Some(sequence),
            Some(CommandName::Key(_)) | None => None,
        }
    }

    pub(super) const fn is_sent(&self) -> bool {
        matches!(self.stage, Stage::Sent | Stage::Slow)
    }
}
