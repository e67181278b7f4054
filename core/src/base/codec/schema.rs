//! The layout in which postcard stores a type, and the changes after which it would misread stored bytes.
//!
//! A schema is a text with a line for each place in the type, such as `Command.Place.count: u32`. A type that
//! occurs again refers to its first place, so a recursive type ends.
//!
//! *Notes* follow the places, such as `State.due is a Timestamp`. They say what a layout means. A note has no
//! colon, so the first release ignores it, and a schema without notes matches any meaning.

mod changes;
mod history;
mod markers;
mod probe;
#[cfg(test)]
mod tests;

pub use changes::{SchemaChange, Severity};
pub use history::SchemaHistory;
pub use probe::deserialize_as_json;

use alloc::string::String;
use alloc::vec::Vec;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The kind of a place that the probe cannot describe.
const UNKNOWN: &str = "unknown";
/// Follows the kind of a type that serde shows as another one, as with `#[serde(try_from)]`.
const CONVERTED: &str = " (converted)";

/// Separates a place from its clock in a note.
const IS_A: &str = " is a ";
/// Separates a marked field from its version in a note.
const SINCE: &str = " since ";
/// Follows a place in JSON whose type has a marker, in a note.
const MARKED_IN_JSON: &str = " has a marker within JSON";

/// The layout of a type, as its `Deserialize` shows it. It needs no derive of its own.
///
/// ```
/// use quorate::codec::Schema;
///
/// #[derive(serde::Deserialize)]
/// enum Old { Deposit(u32), Withdraw(u32) }
/// #[derive(serde::Deserialize)]
/// enum New { Deposit(u64), Refund(u64), Withdraw(u64) }
///
/// let changes = Schema::of::<Old>("Command").changes_to(&Schema::of::<New>("Command"));
/// assert_eq!(changes[0].what, "`Command::Withdraw` has moved from position 1 to 2");
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schema(String);

/// The user's types in the records and snapshots of a machine.
#[derive(Clone, Debug, Default)]
pub struct StoredTypes {
    /// The [`VERSION`](crate::State::VERSION) of the application, or 0 if it has no versions.
    pub release: u8,
    /// One schema for each type. The order is stored, so a later release only appends.
    pub schemas: Vec<Schema>,
    /// See [`State::ACCEPTED_CHANGES`](crate::State::ACCEPTED_CHANGES).
    pub accepted_changes: &'static [&'static str],
    /// A [`Since`](crate::Since) marker that cannot work where it is.
    pub wrong_marker: Option<SchemaChange>,
}

impl StoredTypes {
    /// The types of a machine without versions.
    pub(crate) fn new(schemas: impl Into<Vec<Schema>>, accepted_changes: &'static [&'static str]) -> Self {
        let schemas: Vec<Schema> = schemas.into();
        let wrong_marker = schemas.iter().find_map(|schema| schema.check_unmarked().err());
        Self { release: 0, schemas, accepted_changes, wrong_marker }
    }
}

impl Schema {
    /// The longest text that [`of`](Self::of) returns. The rest of a larger type is unknown.
    pub const MAX_BYTES: usize = 128 << 10;

    /// Describes a type, whose places begin with `root`. This calls its `Deserialize` for each place, and
    /// with made-up values for the earlier elements of a tuple.
    pub fn of<T: DeserializeOwned>(root: &str) -> Self {
        Self(probe::describe::<T>(root))
    }

    /// A schema that is compatible with any other.
    pub fn unknown(root: &str) -> Self {
        Self(alloc::format!("{root}: {UNKNOWN}\n"))
    }

    /// The schema with this [text](Self::text). Lines that describe no place are ignored.
    pub const fn from_text(text: String) -> Self {
        Self(text)
    }

    /// Returns true if the text has lines, and each of them is a place or a note.
    #[doc(hidden)]
    pub fn is_well_formed(&self) -> bool {
        let is_known = |note: &str| [IS_A, SINCE, MARKED_IN_JSON].iter().any(|kind| note.contains(kind));
        !self.0.is_empty() && self.notes().all(is_known)
    }

    /// One line for each place.
    pub fn text(&self) -> &str {
        &self.0
    }

    /// The changes that keep `new` from reading all that was stored with this schema. A rename, an appended
    /// variant, a wider integer and another type with the same encoding are none. A change between
    /// [`Timestamp`](crate::Timestamp) and [`WallTime`](crate::WallTime) is one, and so is each change of a
    /// [`Since`](crate::Since) marker. To accept new ones, compare the schemas
    /// [in one version](Self::in_version).
    pub fn changes_to(&self, new: &Self) -> Vec<SchemaChange> {
        changes::between(self, new)
    }

    /// The places within which no change is noticed: the unknown ones, and strings that are parsed further.
    pub fn unchecked_places(&self) -> impl Iterator<Item = &str> {
        let is_unchecked = |kind: &str| kind == UNKNOWN || kind.strip_suffix(CONVERTED) == Some("string");
        self.lines().filter_map(move |(place, kind)| is_unchecked(kind).then_some(place))
    }

    /// The schema without its notes, which is what the first release has recorded for the type.
    #[doc(hidden)]
    #[must_use]
    pub fn without_notes(&self) -> Self {
        Self(self.lines().flat_map(|(place, kind)| [place, ": ", kind, "\n"]).collect())
    }

    /// The places that hold a time, each with the name of its type.
    fn clocks(&self) -> impl Iterator<Item = (&str, &str)> {
        self.notes().filter_map(|note| note.rsplit_once(IS_A))
    }

    fn notes(&self) -> impl Iterator<Item = &str> {
        self.0.lines().filter(|line| !line.contains(": "))
    }

    fn lines(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.lines().filter_map(|line| line.split_once(": "))
    }
}
