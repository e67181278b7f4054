//! The schemas with which some data were written.

use super::{Schema, SchemaChange, Severity};
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// The schemas of all builds that may have written some data, each with the version of its release.
///
/// A new build has to read all that the first build and all earlier releases could write. It may lack what
/// other builds have added, such as an appended variant, so that an upgrade can be taken back: such a value
/// fails to decode, and is never misread.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SchemaHistory(Vec<(u8, Schema)>);

impl SchemaHistory {
    /// Beyond this size, only the first schema and the latest ones are kept.
    const MAX_BYTES: usize = 3 * Schema::MAX_BYTES;

    /// Returns true if a build of this release has recorded the schema.
    pub fn contains(&self, release: u8, schema: &Schema) -> bool {
        self.0.iter().any(|(writer, recorded)| *writer == release && recorded == schema)
    }

    /// The changes that keep a build from reading the data.
    pub fn changes_to(&self, release: u8, schema: &Schema) -> Vec<SchemaChange> {
        // The builds after this one were checked against it.
        if self.contains(release, schema) {
            return Vec::new();
        }

        let first = self.0.iter().position(|(writer, _)| *writer <= release);
        let mut changes = Vec::new();
        for (position, (writer, recorded)) in self.0.iter().enumerate() {
            let is_earlier = *writer < release || first == Some(position);
            let counts = |change: &SchemaChange| change.severity != Severity::Narrower || is_earlier;
            changes.extend(recorded.changes_to(schema).into_iter().filter(counts));
        }

        // The same holds for a layout that was recorded with other notes, or by a library without notes.
        let layout = schema.without_notes();
        if self.iter().any(|(writer, recorded)| writer == release && recorded.without_notes() == layout) {
            changes.retain(|change| change.is_of_clock() || change.is_of_marker());
        }
        changes
    }

    /// Each schema with its number, from the oldest on.
    #[doc(hidden)]
    pub fn iter(&self) -> impl Iterator<Item = (u8, &Schema)> {
        self.0.iter().map(|(number, schema)| (*number, schema))
    }

    /// As [`record`](Self::record), but changes nothing if an earlier schema would have to go.
    pub(crate) fn record_if_it_fits(&mut self, number: u8, schema: &Schema) {
        if self.contains(number, schema) {
            return;
        }

        self.0.push((number, schema.clone()));
        if crate::codec::encoded_bytes(self) > Self::MAX_BYTES {
            self.0.pop();
        }
    }

    /// Adds the schema of a build that may write from now on.
    pub fn record(&mut self, release: u8, schema: &Schema) {
        if !self.contains(release, schema) {
            self.0.push((release, schema.clone()));
        }
        while self.0.len() > 2 && crate::codec::encoded_bytes(self) > Self::MAX_BYTES {
            self.0.remove(1);
        }
    }

    /// Begins again with a build whose types have gained fields in the version that is now active. The other
    /// schemas lack those fields, so only the texts that describe no place stay.
    pub fn restart(&mut self, release: u8, schema: &Schema) {
        self.0.retain(|(_, recorded)| recorded.lines().next().is_none());
        self.0.insert(0, (release, schema.clone()));
    }

    /// Forgets the releases that cannot start any more, now that `version` is active.
    pub fn forget_before(&mut self, version: u8) {
        self.0.retain(|(writer, _)| *writer >= version);
    }
}
