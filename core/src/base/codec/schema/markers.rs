//! The fields of a schema that have a [`Since`](crate::Since) marker.
//!
//! Such a field is an ordinary place, with a note such as `State.attempts since 2`. What a cluster records is
//! the schema [in its active version](Schema::in_version), which is that of the earlier release.

use super::changes::{self, SchemaChange};
use super::{IS_A, MARKED_IN_JSON, SINCE, Schema};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;

/// The note of a state whose `encode` ignores the version.
const WITHOUT_VERSION: &str = "it is stored without a version\n";

impl Schema {
    /// The schema without the fields that [`Since`](crate::Since) marks as later than `version`.
    #[must_use]
    pub fn in_version(&self, version: u8) -> Self {
        let later = self.markers().filter(|(_, since)| *since > version);
        let omitted = BTreeSet::from_iter(later.map(|(place, _)| place));
        if omitted.is_empty() {
            return self.clone();
        }

        let kinds = BTreeMap::from_iter(self.lines());
        let mut text = String::new();
        for line in self.0.split_inclusive('\n') {
            let described = line.split_once(": ");
            let noted = || line.rsplit_once(IS_A).or_else(|| line.rsplit_once(SINCE));
            let Some((place, _)) = described.or_else(noted) else {
                text += line;
                continue;
            };

            let parent = parent_of(place);
            if core::iter::successors(parent, |it| parent_of(it)).any(|it| omitted.contains(it)) {
                continue;
            }
            let is_field = parent.and_then(|it| kinds.get(it)).is_some_and(|it| it.starts_with("struct"));
            if !omitted.contains(place) {
                text += line;
            } else if described.is_some() && !is_field {
                // A newtype has no place of its own, and is empty without its field.
                text += &format!("{place}: struct\n");
            }
        }
        Self(text)
    }

    /// The latest version that has added a field, or 1.
    #[doc(hidden)]
    pub fn latest_version(&self) -> u8 {
        self.markers().map(|(_, since)| since).fold(1, u8::max)
    }

    /// Checks the markers of a type that the release with this `VERSION` stores with a version.
    ///
    /// # Errors
    /// A marker is later than the release, or is within a key or within JSON.
    #[doc(hidden)]
    pub fn check_markers(&self, release: u8) -> Result<(), SchemaChange> {
        self.check_json()?;
        if let Some((place, since)) = self.markers().find(|(_, since)| *since > release) {
            let what = format!("`{place}` has `Since::<{since}>`, but `VERSION` is {release}");
            return Err(SchemaChange::misread(what, format!("raise `VERSION` to {since}")));
        }
        if let Some((place, _)) = self.markers().next().filter(|_| self.0.ends_with(WITHOUT_VERSION)) {
            let what = format!("`{place}` has `Since`, but `encode` ignores the version");
            let advice = "call `codec::encode_in` in `encode`, and `codec::decode_in` in `decode`";
            return Err(SchemaChange::misread(what, advice));
        }

        // Rule since.key: Two keys that differ only in a marked field would become one.
        if let Some((key, field)) = changes::marked_key(self) {
            let what = format!("`{key}` is a key, and has `Since` at `{field}`");
            return Err(SchemaChange::misread(what, "move that field to the value of a map"));
        }
        Ok(())
    }

    /// Checks a type that is stored without a version.
    ///
    /// # Errors
    /// The type has a marker.
    #[doc(hidden)]
    pub fn check_unmarked(&self) -> Result<(), SchemaChange> {
        self.check_json()?;
        let Some((place, _)) = self.markers().next() else { return Ok(()) };
        let what = format!("`{place}` has `Since`, but this type is stored without a version");
        Err(SchemaChange::misread(what, "put the field into a new variant instead"))
    }

    fn check_json(&self) -> Result<(), SchemaChange> {
        let Some(place) = self.notes().find_map(|note| note.strip_suffix(MARKED_IN_JSON)) else {
            return Ok(());
        };
        let what = format!("`{place}` is stored as JSON, where the `Since` of its field has no effect");
        Err(SchemaChange::misread(what, "keep the new field outside of `Json`"))
    }

    /// The schema of a state whose `encode` ignores its markers.
    pub(crate) fn stored_without_version(mut self) -> Self {
        if self.markers().next().is_some() {
            self.0 += WITHOUT_VERSION;
        }
        self
    }

    /// The marked places, each with its version.
    pub(super) fn markers(&self) -> impl Iterator<Item = (&str, u8)> {
        let notes = self.notes().filter_map(|note| note.rsplit_once(SINCE));
        notes.filter_map(|(place, since)| Some((place, since.parse().ok()?)))
    }
}

fn parent_of(place: &str) -> Option<&str> {
    place.rsplit_once('.').map(|(parent, _)| parent)
}
