//! The schemas that a cluster has recorded for its commands and its state.
//!
//! They are part of the replicated state, so they reach each reader of a log, a snapshot or a backup before
//! the bytes that they describe. A node checks its [`Build`] against each revision, and adds its own schemas
//! before it submits a command. A revision replaces only the one that its author has checked, so of two
//! builds that contradict each other, one is refused.
//!
//! Only the state of the active version is recorded. For each later version, a build *announces* a hash of
//! its layout among the schemas of the commands. After the upgrade, it may then lack a variant that another
//! build has appended, whichever of them records its state first.
//!
//! Commands are recorded without their fields of later versions, and are announced in the same way if they
//! have any. So a release that was rolled back leaves no claim on the fields that it has added.
//!
//! A state that consists of tables has no schema of its own. The schemas of its tables take that place, and
//! the host checks them. The first release keeps them, and never compares them.

use alloc::format;
use alloc::vec::Vec;
use core::fmt;

use serde::{Deserialize, Serialize};

use crate::codec::{Schema, SchemaChange, SchemaHistory, Severity, continue_digest};

/// What an announcement is about.
const STATE: &str = "state";
const COMMAND: &str = "command";

/// The schemas of the builds that have run in a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schemas {
    revision: u64,
    /// The version of the application whose layout `state` describes. 0 before the first revision.
    version: u8,
    command: SchemaHistory,
    state: SchemaHistory,
}

/// The types of one build of an application.
#[derive(Clone, Debug)]
pub struct Build {
    /// The [`VERSION`](crate::State::VERSION) of the application.
    pub release: u8,
    /// The layout of the commands, with the fields of all versions.
    pub command: Schema,
    /// The [layout of the state](crate::Application::schema) in each version, from 1 on.
    pub states: Vec<Option<Schema>>,
    /// See [`State::ACCEPTED_CHANGES`](crate::State::ACCEPTED_CHANGES).
    pub accepted_changes: &'static [&'static str],
}

/// Why a build must not read the data of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Mismatch {
    /// The build would misread the log.
    Command(SchemaChange),
    /// The build would misread the snapshots of this version.
    State(SchemaChange, u8),
}

impl Schemas {
    /// Checks that a build reads the data of the cluster as they were written.
    ///
    /// # Errors
    /// The first change that the build does not accept.
    pub fn check(&self, build: &Build) -> Result<(), Mismatch> {
        let is_refused = |change: &SchemaChange| {
            change.severity != Severity::OtherDigest && !build.accepted_changes.contains(&&*change.what)
        };
        let first_change = |history: &SchemaHistory, role, schema: &Schema| {
            let is_announced =
                self.command.contains(build.release, &announcement(role, self.version, schema));
            let mut changes = history.changes_to(build.release, schema).into_iter().filter(is_refused);
            let change = changes.find(|change| !is_announced || change.severity != Severity::Narrower)?;
            Some(change.suggesting_marker(self.version, build.release))
        };

        if let Some(change) = first_change(&self.command, COMMAND, &build.command.in_version(self.version)) {
            return Err(Mismatch::Command(change));
        }
        let change = build.state(self.version).and_then(|state| first_change(&self.state, STATE, state));
        change.map_or(Ok(()), |change| Err(Mismatch::State(change, self.version)))
    }

    /// The next revision, with a build that has passed its [check](Self::check) and runs in the active
    /// `version`. `None` if this revision has the build already.
    pub fn with_build(&self, build: &Build, version: u8) -> Option<Self> {
        let mut next = self.clone();
        next.version = version.max(self.version);
        let command = build.command.in_version(next.version);
        if version > self.version {
            next.command.forget_before(version);
            next.state = SchemaHistory::default();
            if command != build.command.in_version(self.version) {
                next.command.restart(build.release, &command);
            }
        }

        next.command.record(build.release, &command);
        if let Some(state) = build.state(next.version) {
            next.state.record(build.release, state);
        }
        for later in (next.version..=build.release).skip(1) {
            if let Some(state) = build.state(later) {
                next.command.record(build.release, &announcement(STATE, later, state));
            }
            let later_command = build.command.in_version(later);
            if later_command != command {
                next.command.record(build.release, &announcement(COMMAND, later, &later_command));
            }
        }
        (next != *self).then_some(Self { revision: self.revision.wrapping_add(1), ..next })
    }

    /// The schemas of the tables of a state that has no schema, each with the version that has written it.
    pub fn tables(&self) -> impl Iterator<Item = (u8, &Schema)> {
        self.state.iter()
    }

    /// The next revision, with further [tables](Self::tables) as far as they fit. `None` if it adds none.
    pub fn with_tables(&self, tables: &[(u8, Schema)]) -> Option<Self> {
        let mut next = self.clone();
        for (version, table) in tables {
            next.state.record_if_it_fits(*version, table);
        }
        (next != *self).then_some(Self { revision: self.revision.wrapping_add(1), ..next })
    }

    /// The version of the application that was active at this revision.
    pub const fn version(&self) -> u8 {
        self.version
    }

    pub(super) const fn follows(&self, previous: &Self) -> bool {
        self.revision == previous.revision.wrapping_add(1)
    }
}

/// The text describes no place, so each release finds it compatible with any schema.
fn announcement(role: &str, version: u8, schema: &Schema) -> Schema {
    Schema::from_text(format!("{role} {version} {:016x}", continue_digest(0, schema.text().as_bytes())))
}

impl Build {
    /// The layout of the state in a version, if it is known.
    pub fn state(&self, version: u8) -> Option<&Schema> {
        self.states.get(usize::from(version.checked_sub(1)?))?.as_ref()
    }
}

impl fmt::Display for Mismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Command(change) => write!(f, "this build would misread the cluster's commands: {change}")?,
            Self::State(change, _) if change.is_of_marker() => {
                write!(f, "this build would misread the cluster's state: {change}")?;
            }
            Self::State(change, version) => write!(
                f,
                "this build would misread the cluster's state: {change}, or raise `VERSION` and keep the \
                 layout of version {version} in `encode` and `decode`"
            )?,
        }
        f.write_str(". The previous release still starts. For a false alarm, see `ACCEPTED_CHANGES`")
    }
}

impl core::error::Error for Mismatch {}
