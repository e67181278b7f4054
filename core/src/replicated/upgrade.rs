//! The version of the application in the log.
//!
//! Version 1 is active at first. An [`Upgrade`](LogOperation::Upgrade) entry activates a later one, and all
//! nodes migrate their state in that entry. Nothing else changes the version, on any host.
//!
//! A new cluster has no older release to wait for. So a first voter that has started with an empty log begins
//! that log with the upgrade to its own version, unless its host decides that version too.
//!
//! The host decides about later upgrades, because only it knows the releases that the members run. It calls
//! [`upgrade`](Replicated::upgrade) on the leader. A [`Cluster`](crate::cluster::Cluster) first commits its
//! decision in a log of its own, and then *requires* that version of each node:
//!
//! - A leader appends the upgrade before any other operation.
//! - A follower names the required version whenever it forwards commands, since its leader may not know of
//!   the decision yet.
//!
//! So a command that a node has accepted under a version is never applied under an earlier one. A `Cluster`
//! with fixed members makes no such decision: its application stays at the version with which it has begun,
//! and the commands of later versions are refused.

use super::{LogOperation, Replicated, StampedOperation};
use crate::codec::{BufferFull, Sink};
use crate::raft::Content;
use crate::{Application, EntryMeta, Index, Instant, Space};
use core::fmt;

/// Why a node has not appended an upgrade.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum UpgradeError {
    /// The version is later than [`Application::VERSION`].
    UnknownVersion,
    /// This node does not lead.
    NotLeader,
    /// Another upgrade is not applied yet, or the log is full.
    Busy,
}

impl fmt::Display for UpgradeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::UnknownVersion => "this release does not know the version: install a later one first",
            Self::NotLeader => "this node is not the leader: upgrade through the leader",
            Self::Busy => "another upgrade is under way, or the log is full: retry later",
        })
    }
}

impl core::error::Error for UpgradeError {}

/// The versions that a node has to log before its commands.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RequiredVersion {
    /// The latest version that the host or a follower has required.
    pub(super) latest: u8,
    /// The latest required version that this node has appended in its present leadership.
    pub(super) appended: u8,
    /// This node may be the first leader of a new cluster, and chooses its version.
    pub(super) is_founding: bool,
}

impl<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize>
    Replicated<A, S, SESSIONS, REPLIES>
{
    /// The active version after the last applied entry. A [`Status`](super::Event::Status) event follows an
    /// upgrade before any snapshot has the new version.
    pub const fn version(&self) -> u8 {
        // In a first release, the result is a constant, so the compiler omits the code for upgrades.
        if A::VERSION == 1 { 1 } else { self.version }
    }

    /// Returns true if the next committed entry activates a version that this release does not know. The node
    /// applies nothing more, and a later release continues from its store.
    pub const fn is_outdated(&self) -> bool {
        self.is_outdated
    }

    /// Returns true if the log holds an upgrade that is not applied.
    pub fn is_upgrading(&self) -> bool {
        let is_upgrade = |offset| {
            let content = self.raft.entry(self.applied.index.forward(offset)).map(|entry| &entry.content);
            matches!(
                content,
                Some(Content::Command(StampedOperation { operation: LogOperation::Upgrade { .. }, .. }))
            )
        };

        let unapplied_count = self.last_entry().index.since(self.applied.index);
        (1..=unapplied_count).any(is_upgrade)
    }

    /// On the leader, appends the entry that activates `version`. Call it only when all members run a release
    /// that knows the version. Does nothing if the version is active already.
    ///
    /// The entry can be lost with its leader, so repeat the call until [`version`](Self::version) has risen.
    ///
    /// # Errors
    /// This release does not know the version, or this node cannot append the entry now.
    pub fn upgrade(&mut self, now: Instant, version: u8) -> Result<(), UpgradeError> {
        if version <= self.version() {
            return Ok(());
        }
        if version > A::VERSION {
            return Err(UpgradeError::UnknownVersion);
        }
        if !self.is_leader() {
            return Err(UpgradeError::NotLeader);
        }
        if self.is_upgrading() {
            return Err(UpgradeError::Busy);
        }

        self.advance_clock(now);
        self.update_route();
        let is_appended = self.propose(Self::upgrade_to(version));
        if is_appended { Ok(()) } else { Err(UpgradeError::Busy) }
    }

    /// Returns true if `command` belongs to a later version than the one under which it would be applied.
    /// Such a command is refused, because a snapshot in the earlier layout would lose its effect.
    pub(super) fn needs_upgrade(&self, command: &A::Command) -> bool {
        // A required version counts as active, because the leader appends that upgrade before any command.
        // Without `FORWARDING`, the leader appends no required version.
        let required_version = if S::FORWARDING { self.required_version.latest } else { 0 };

        // Rule replicated.upgrade.command: A command is refused until its version is active or required.
        A::VERSION > 1 && A::version_of(command) > self.version().max(required_version)
    }

    /// Requires that `version` is activated before any later command of this node. The version is capped at
    /// the latest one that this release supports.
    pub(crate) fn require_version(&mut self, version: u8) {
        let version = version.min(A::VERSION);
        if version > self.required_version.latest.max(1) {
            self.required_version.latest = version;
        }
    }

    /// On a leader, appends the required version if the log may lack it. Returns false if the log had no
    /// space.
    #[inline(always)]
    pub(super) fn propose_required_version(&mut self) -> bool {
        if !S::FORWARDING || A::VERSION == 1 {
            return true;
        }

        let RequiredVersion { latest, appended, is_founding } = self.required_version;
        // Rule replicated.upgrade.new: A new cluster starts at the version of its application.
        let is_first_operation = is_founding && self.log_lacks_operations();
        let version = if is_first_operation { A::VERSION } else { latest };
        version <= self.version.max(appended) || self.append_version(version)
    }

    #[cold]
    fn append_version(&mut self, version: u8) -> bool {
        let is_appended = self.append(Self::upgrade_to(version));
        if is_appended {
            self.required_version.appended = version;
        }
        is_appended
    }

    /// Returns true if the whole log is in memory, and has only the entries that Raft appends for itself.
    #[cold]
    fn log_lacks_operations(&self) -> bool {
        let is_of_raft = |index| {
            let entry = self.raft.entry(Index::new(index));
            entry.is_some_and(|entry| !matches!(entry.content, Content::Command(_)))
        };
        (1..=self.last_entry().index.get()).all(is_of_raft)
    }

    /// Runs the migrations up to `version`, in the entry that activates it.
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
