//! The version of the application in the log.
//!
//! Version 1 is in force at first. An [`Upgrade`](LogOperation::Upgrade) entry puts a later one in force, and
//! all nodes migrate in that entry. The driver decides when: only it knows the releases that the members run.

use super::{LogOperation, Replicated, StampedOperation};
use crate::codec::{BufferFull, Sink};
use crate::raft::Content;
use crate::{Application, EntryMeta, Instant, Space};

impl<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize>
    Replicated<A, S, SESSIONS, REPLIES>
{
    /// The version in force after the last applied entry. A [`Status`](super::Event::Status) event follows an
    /// upgrade before any snapshot has the new version.
    pub const fn version(&self) -> u8 {
        // A first release has no code for any other.
        if A::VERSION == 1 { 1 } else { self.version }
    }

    /// Returns true if the next committed entry puts a version in force that this release does not know. The
    /// node applies nothing more, and a later release continues from its store.
    pub const fn is_outdated(&self) -> bool {
        self.is_outdated
    }

    /// Returns true if the log holds an upgrade that is not applied.
    pub fn is_upgrading(&self) -> bool {
        (1..=self.last_entry().index.since(self.applied.index)).any(|count| {
            matches!(
                self.raft.entry(self.applied.index.forward(count)).map(|entry| &entry.content),
                Some(Content::Command(StampedOperation { operation: LogOperation::Upgrade { .. }, .. }))
            )
        })
    }

    /// On a leader, appends the entry that puts `version` in force, unless an upgrade is under way or the log
    /// is full. Repeat the call until [`version`](Self::version) has risen.
    pub fn upgrade(&mut self, now: Instant, version: u8) {
        let is_due = self.version() < version && version <= A::VERSION;
        if is_due && self.raft.leader_first_index().is_some() && !self.is_upgrading() {
            self.advance_clock(now);
            self.update_route();
            self.propose(LogOperation::Upgrade { version });
        }
    }

    /// Runs the migrations up to `version`, in the entry that puts it in force.
    pub(super) fn migrate(&mut self, entry: EntryMeta, version: u8) {
        while self.version() < version.min(A::VERSION) {
            self.version += 1;
            self.application.migrate(EntryMeta { version: self.version, ..entry });
            self.raft.report_status();
        }
    }
}

/// Encodes an application so that the release of `version` can read it.
pub(super) fn write_application<A: Application>(
    application: &A,
    version: u8,
    sink: &mut dyn Sink,
) -> Result<(), BufferFull> {
    // Until an upgrade is finished, a node may return to its previous release, or receive this snapshot while
    // it runs that release.
    // Rule replicated.upgrade.layout: A snapshot has the layout of the active version.
    if A::VERSION > 1 {
        return application.write_snapshot_for(version, sink);
    }

    application.write_snapshot(sink)
}
