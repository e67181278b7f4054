//! The check that a state can be read back, before a snapshot of it replaces the log.
//!
//! A node that fails the check keeps its log, so a corrected application still finds every command. The node
//! keeps running until the log is full, and repeats the check as the state changes.

use super::Replicated;
use super::upgrade::write_application;
use crate::codec::{self, EncodingError};
use crate::{Application, Index, Space};
use core::fmt;

/// How often a refused state is checked again while the log grows by `snapshot_entries`.
const RETRIES_PER_THRESHOLD: usize = 8;

/// The part of the replicated state that could not be read back from a snapshot, and why.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RefusedSnapshot {
    /// The state of the application, as [`Application::write_snapshot`] encodes it.
    State(EncodingError),
    /// An [`Application::Reply`] that a session has cached.
    Reply(EncodingError),
}

impl fmt::Display for RefusedSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (part, error) = match self {
            Self::State(error) => ("the state of the application", error),
            Self::Reply(error) => ("a cached reply", error),
        };
        write!(f, "no snapshot can replace the log: {part} cannot be stored, because {error}")
    }
}

impl core::error::Error for RefusedSnapshot {}

impl<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize>
    Replicated<A, S, SESSIONS, REPLIES>
{
    /// Checks the state after the last applied entry, and remembers a failure.
    pub(super) fn check_snapshot(&mut self) -> Result<(), RefusedSnapshot> {
        if !(S::ENCODING_CHECKS && A::CHECKS_SNAPSHOTS) {
            return Ok(());
        }

        let result = self.check_encodings();
        self.refused_snapshot = result.err().map(|refused| (self.applied.index, refused));
        result
    }

    /// Checks that the cached replies and the state of the application can be decoded from their encodings.
    fn check_encodings(&self) -> Result<(), RefusedSnapshot> {
        self.sessions.check_replies().map_err(RefusedSnapshot::Reply)?;

        codec::check_readable(&|sink| write_application(&self.application, self.version(), sink), &|bytes| {
            A::restore(bytes).is_ok()
        })
        .map_err(RefusedSnapshot::State)
    }

    /// Returns true if the last snapshot failed its encoding check, and too few entries were applied since
    /// then to check again.
    pub(super) fn is_snapshot_postponed(&self, is_awaited: bool) -> bool {
        let Some((checked_at, _)) = self.last_refused_snapshot() else { return false };

        // The next check usually waits for several entries. But no entries may come if the log is full, or if
        // the cluster is idle while a new node waits for the snapshot. In those cases, a single applied entry
        // is enough.
        let can_wait = !self.is_log_nearly_full() && !is_awaited;
        let pause_entries = if can_wait { self.limits.snapshot_entries / RETRIES_PER_THRESHOLD } else { 0 };
        self.applied.index.since(checked_at) <= pause_entries as u64
    }

    /// The last check, if it failed. Always `None` without checks, so that firmware omits the code.
    pub(super) fn last_refused_snapshot(&self) -> Option<(Index, RefusedSnapshot)> {
        if S::ENCODING_CHECKS && A::CHECKS_SNAPSHOTS { self.refused_snapshot } else { None }
    }
}
