//! The check that a state can be read back, before a snapshot of it replaces the log.
//!
//! A node that fails the check keeps its log, so a corrected application still finds every command. The node
//! runs on until the log is full, and repeats the check as the state changes.

use super::Replicated;
use super::upgrade::write_application;
use crate::codec::{self, EncodingError};
use crate::{Application, Index, Space};
use core::fmt;

/// Checks of a refused state while the log grows by the entries that trigger a snapshot.
const RETRIES_PER_THRESHOLD: usize = 8;

/// The part of the replicated state that could not be read back from a snapshot, and why.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RefusedSnapshot {
    /// What [`Application::write_snapshot`] writes.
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
        let checked = self.sessions.check_replies().map_err(RefusedSnapshot::Reply).and_then(|()| {
            codec::check_readable(
                &|sink| write_application(&self.application, self.version(), sink),
                &|bytes| A::restore(bytes).is_ok(),
            )
            .map_err(RefusedSnapshot::State)
        });
        self.refused_snapshot = checked.err().map(|refused| (self.applied.index, refused));
        checked
    }

    /// Returns true if the last check failed, and the state has changed too little for another.
    pub(super) fn is_snapshot_postponed(&self, is_awaited: bool) -> bool {
        self.last_refused_snapshot().is_some_and(|(checked_at, _)| {
            // A full log lets the state change no further, and an idle cluster would keep a new node waiting.
            let has_room = self.raft.accepts_command(self.raft.config().append_bytes);
            let pause = if has_room && !is_awaited {
                self.limits.snapshot_entries / RETRIES_PER_THRESHOLD
            } else {
                0
            };
            self.applied.index.since(checked_at) <= pause as u64
        })
    }

    /// The last check, if it failed. A chip has no code for that if its application is not checked.
    pub(super) fn last_refused_snapshot(&self) -> Option<(Index, RefusedSnapshot)> {
        self.refused_snapshot.filter(|_| S::ENCODING_CHECKS && A::CHECKS_SNAPSHOTS)
    }
}
