//! The schemas of the programs that have written a store.
//!
//! Each one is stored as a snapshot of a group that no machine uses. So every store keeps it without a method
//! of its own, no checkpoint deletes it, and the first release ignores it.

use super::{Change, Error};
use crate::codec::{self, Malformed, Schema, SchemaChange, SchemaHistory, Severity, StoredTypes};
use crate::{DurableMachine, GroupId, Position, SnapshotId};
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// The two groups above this one belong to a `Cluster`.
const GROUP: GroupId = GroupId::new(u32::MAX as u64 - 2);
/// The first byte of a stored revision.
const FORMAT: u8 = 1;
/// A store keeps each revision. Later programs are still checked against these.
const MAX_REVISIONS: usize = 1_024;

/// The types of one program, while one version of its application was active.
#[derive(Debug, Serialize, Deserialize)]
struct Revision {
    /// The number of earlier revisions.
    number: usize,
    /// The active version.
    version: u8,
    /// The latest version that the program knows.
    release: u8,
    schemas: Vec<Schema>,
}

/// What a store knows about the types of its data.
#[derive(Debug)]
pub(super) struct Schemas {
    /// The number of revisions in the store.
    count: usize,
    /// The latest version that was active in the store.
    version: u8,
    /// The store has the types of this program in that version.
    has_program: bool,
}

impl Schemas {
    /// Takes the revisions out of the snapshots of a store, and checks this program against them. A store
    /// without any is new, or from the first release.
    pub(super) fn check<M: DurableMachine>(
        snapshots: &mut Vec<(SnapshotId, Vec<u8>)>,
    ) -> Result<Self, Error> {
        let stored = snapshots.extract_if(.., |(id, _)| id.group == GROUP);
        // A crash has torn the others, so their program writes them again.
        let whole = stored.filter(|(id, bytes)| id.matches(bytes));
        let mut revisions = whole.map(|(_, bytes)| decode(&bytes)).collect::<Result<Vec<_>, _>>()?;
        revisions.sort_by_key(|revision| revision.number);

        let count = revisions.len();
        let version = revisions.last().map_or(1, |latest| latest.version);
        revisions.retain(|revision| revision.version == version);

        let types = M::stored_types(version);
        // Rule driver.schemas.outdated: A program does not start on a store of a version that it lacks.
        if version > types.release.max(1) {
            return Err(Error::Outdated { version });
        }
        if let Some(marker) = types.wrong_marker {
            return Err(Error::ChangedType(marker));
        }
        // Rule driver.schemas: A program does not start on a store that its types would misread.
        if let Some(change) = first_change(&revisions, &types) {
            // Only the state of an application is stored with a version.
            let has_version = types.release > 0 && change.what.starts_with("`State");
            let change = if has_version { change.suggesting_marker(version, types.release) } else { change };
            return Err(Error::ChangedType(change));
        }

        let is_of_program =
            |stored: &Revision| stored.release == types.release && stored.schemas == types.schemas;
        let has_program = types.schemas.is_empty() || revisions.iter().any(is_of_program);
        Ok(Self { count, version, has_program })
    }

    /// Returns true if the machine has activated a later version than the store has recorded.
    pub(super) fn is_behind<M: DurableMachine>(&self, machine: &M) -> bool {
        machine.active_version() > self.version
    }

    /// The change that adds this program to the store, unless the store has it already.
    pub(super) fn revise<M: DurableMachine>(&mut self, machine: &M) -> Result<Option<Change>, Error> {
        if self.has_program && !self.is_behind(machine) {
            return Ok(None);
        }
        self.version = self.version.max(machine.active_version());
        self.has_program = true;
        if self.count >= MAX_REVISIONS {
            return Ok(None);
        }

        let StoredTypes { release, schemas, .. } = M::stored_types(self.version);
        let revision = Revision { number: self.count, version: self.version, release, schemas };
        let mut bytes = Vec::new();
        codec::encode(&(FORMAT, revision), &mut bytes)?;
        self.count += 1;

        let snapshot = SnapshotId::of(Position::ORIGIN, &bytes).in_group(GROUP);
        Ok(Some(Change::Snapshot { snapshot, offset: 0, bytes }))
    }
}

fn decode(mut bytes: &[u8]) -> Result<Revision, Error> {
    let revision = codec::decode(&mut bytes).and_then(|format| match format {
        FORMAT => codec::decode_exact(bytes),
        later => Err(Malformed::Version(later)),
    });
    revision.map_err(Error::Undecodable)
}

/// The first change that keeps a program with these types from reading the data of the revisions.
fn first_change(revisions: &[Revision], types: &StoredTypes) -> Option<SchemaChange> {
    let is_refused = |change: &SchemaChange| {
        change.severity != Severity::OtherDigest && !types.accepted_changes.contains(&change.what.as_str())
    };

    types.schemas.iter().enumerate().find_map(|(position, schema)| {
        let mut history = SchemaHistory::default();
        for revision in revisions {
            if let Some(recorded) = revision.schemas.get(position) {
                history.record(revision.release, recorded);
            }
        }
        history.changes_to(types.release, schema).into_iter().find(is_refused)
    })
}
