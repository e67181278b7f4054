//! Compares two schemas. They may come from a peer or a disk, so the work is limited for any text.

use super::{CONVERTED, Schema, UNKNOWN};
use alloc::borrow::Cow;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use alloc::{format, vec};
use core::fmt;

/// A comparison visits at most this many parts. Real types need about two visits for each of their places.
const MAX_VISITS: usize = 1 << 16;
/// A longer path is cut in messages.
const MAX_PATH_BYTES: usize = 256;
const KEEP_THE_CLOCK: &str = "keep the old clock, because the two count from different moments";
const KEEP_THE_MARKER: &str = "keep each marker as it was when its version became active";
/// The advice for an added field, unless the host [knows a better one](SchemaChange::suggesting_marker).
const ADD_NO_FIELD: &str = "keep the old fields, and add none";

/// A difference between the schema of stored bytes and the schema of their reader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SchemaChange {
    /// The place and its change, as in "`State.peak` was added".
    pub what: String,
    /// The effect of the change on a reader of the old bytes.
    pub severity: Severity,
    advice: Cow<'static, str>,
}

/// The effect of a [`SchemaChange`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Severity {
    /// All values are read rightly, but order counts in the [digest](crate::codec::digest) of only one type.
    OtherDigest,
    /// Some values fail to decode, and the others are read rightly.
    Narrower,
    /// A value may be read as another one.
    Misread,
}

impl SchemaChange {
    pub(super) fn misread(what: String, advice: impl Into<Cow<'static, str>>) -> Self {
        Self { what, severity: Severity::Misread, advice: advice.into() }
    }

    /// For a type that is stored with its version: an added field is told to get a marker. The data are of
    /// `version`, and the build has the `VERSION` `release`.
    #[doc(hidden)]
    #[must_use]
    pub fn suggesting_marker(mut self, version: u8, release: u8) -> Self {
        if self.advice != ADD_NO_FIELD {
            return self;
        }

        let next = version.saturating_add(1);
        let line = |since: &dyn fmt::Display| {
            format!("write `#[serde(with = \"Since::<{since}>\")]` before the field, with `Since` imported")
        };
        // An earlier release may have added the field, and this one has lost its marker.
        self.advice = Cow::Owned(if release > next {
            format!("{}, where N is the version that has added the field, from {next} on", line(&"N"))
        } else {
            format!("{}, and set `VERSION` to {next}", line(&next))
        });
        self
    }

    /// Returns true if a marker has changed, or if the advice is to add one.
    #[doc(hidden)]
    pub fn is_of_marker(&self) -> bool {
        self.advice == KEEP_THE_MARKER || self.advice.contains("Since::<")
    }

    /// Returns true for a change between the clock types. Their layouts and fingerprints are equal.
    #[doc(hidden)]
    pub fn is_of_clock(&self) -> bool {
        self.advice == KEEP_THE_CLOCK
    }
}

impl fmt::Display for SchemaChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.what, self.advice)
    }
}

impl core::error::Error for SchemaChange {}

/// A field, a variant or an item.
#[derive(Clone, Copy)]
struct Part<'s> {
    /// The name and its aliases, with `|` between them.
    names: &'s str,
    own_place: &'s str,
    /// The first place of its type.
    place: &'s str,
    /// The version of its marker, or 0.
    since: u8,
}

/// The names of a part, and its position.
type Named<'s> = (&'s str, usize);

/// The kind and the parts of each place of a schema.
#[derive(Default)]
struct Places<'s> {
    kinds: BTreeMap<&'s str, &'s str>,
    parts: BTreeMap<&'s str, Vec<Part<'s>>>,
    clocks: BTreeMap<&'s str, &'s str>,
}

struct Comparison<'s> {
    old: Places<'s>,
    new: Places<'s>,
    /// Pairs of an old and a new place, each with its path for messages.
    pending: Vec<(String, &'s str, &'s str)>,
    visits: usize,
    changes: Vec<SchemaChange>,
}

pub(super) fn between(old: &Schema, new: &Schema) -> Vec<SchemaChange> {
    let Some(((old_root, _), (root, _))) = old.lines().zip(new.lines()).next() else { return Vec::new() };
    let mut comparison = Comparison {
        old: Places::of(old),
        new: Places::of(new),
        pending: vec![(root.into(), old_root, root)],
        visits: 0,
        changes: Vec::new(),
    };

    // The root is a marked field if the type is a newtype.
    let marker_at =
        |schema: &Schema, root| schema.markers().find(|(place, _)| *place == root).map_or(0, |it| it.1);
    comparison.compare_markers(root, marker_at(old, old_root), marker_at(new, root));

    let mut compared = BTreeSet::new();
    while let Some((path, old, new)) = comparison.pending.pop()
        && comparison.visits < MAX_VISITS
    {
        let is_new_pair = compared.insert((old, new));
        if is_new_pair {
            comparison.compare(&path, old, new);
        }
    }
    comparison.changes
}

/// The first key of a map, or item of a set or a heap, within which a field has a marker. Also returns that
/// field.
pub(super) fn marked_key(schema: &Schema) -> Option<(&str, &str)> {
    let places = Places::of(schema);
    let is_keyed = |(_, kind): &(&&str, &&str)| matches!(**kind, "map" | "set" | "heap");
    let keys = places.kinds.iter().filter(is_keyed).filter_map(|(place, _)| places.parts(place).first());
    let mut pending = Vec::from_iter(keys.map(|key| (key.own_place, *key)));

    let mut visited = BTreeSet::new();
    while let Some((key, part)) = pending.pop() {
        if part.since > 0 {
            return Some((key, part.own_place));
        }
        if visited.insert(part.place) {
            pending.extend(places.parts(part.place).iter().map(|inner| (key, *inner)));
        }
    }
    None
}

impl<'s> Comparison<'s> {
    fn compare(&mut self, path: &str, old: &'s str, new: &'s str) {
        let old_parts = self.old.parts(old).to_vec();
        let new_parts = self.new.parts(new).to_vec();
        self.visits += old_parts.len() + new_parts.len();

        if let Some((from, to)) = self.old.clocks.get(old).zip(self.new.clocks.get(new))
            && from != to
        {
            let what = format!("`{path}` has changed from {from:.64} to {to:.64}");
            self.report(Severity::Misread, what, KEEP_THE_CLOCK);
        }

        match (self.old.kind(old), self.new.kind(new)) {
            (UNKNOWN, _) | (_, UNKNOWN) => {}
            ("enum", "enum") => self.compare_variants(&format!("{path}::"), &old_parts, &new_parts),
            ("struct", "struct") if old_parts.len() == new_parts.len() => {
                self.compare_fields(path, &old_parts, &new_parts);
            }
            (from @ "struct", to) | (from, to @ "struct") => {
                // Postcard does not store how fields are grouped into structs.
                let (old_fields, old_names) = self.old.flatten(old, &mut self.visits);
                let (new_fields, new_names) = self.new.flatten(new, &mut self.visits);
                if old_fields.len() == new_fields.len() && self.visits < MAX_VISITS {
                    self.check_order(path, &old_names, &new_names);
                    self.queue(&format!("{path}."), &old_fields, &new_fields);
                } else if from == to {
                    self.report_other_fields(path, &old_parts, &new_parts);
                } else {
                    self.report_other_kind(Severity::Misread, path, from, to);
                }
            }
            (from, to) => {
                if let Some(severity) = severity_of(from, to) {
                    self.report_other_kind(severity, path, from, to);
                }
                self.compare_fields(path, &old_parts, &new_parts);
            }
        }
    }

    fn compare_variants(&mut self, prefix: &str, old: &[Part<'s>], new: &[Part<'s>]) {
        let moved = first_move(prefix, &positions(old), &positions(new));
        if new.len() < old.len() {
            let what = format!("`{prefix}{}` was removed", first_missing(old, new));
            let severity = if moved.is_some() { Severity::Misread } else { Severity::Narrower };
            self.report(severity, what, "keep each variant in its place");
        } else if let Some(what) = moved {
            self.report(Severity::Misread, what, "append new variants at the end");
        }
        self.queue(prefix, old, new);
    }

    fn compare_fields(&mut self, path: &str, old: &[Part<'s>], new: &[Part<'s>]) {
        self.check_order(path, &positions(old), &positions(new));
        self.queue(&format!("{path}."), old, new);
    }

    fn check_order(&mut self, path: &str, old: &[Named<'_>], new: &[Named<'_>]) {
        if let Some(what) = first_move(&format!("{path}."), old, new) {
            self.report(Severity::Misread, what, "keep the order of the fields");
        }
    }

    fn queue(&mut self, prefix: &str, old: &[Part<'s>], new: &[Part<'s>]) {
        for (old, new) in old.iter().zip(new).rev() {
            let path = format!("{prefix}{:.MAX_PATH_BYTES$}", new.names);
            let path = format!("{:.MAX_PATH_BYTES$}", path.trim_end_matches('.'));
            self.compare_markers(&path, old.since, new.since);
            self.pending.push((path, old.place, new.place));
        }
    }

    fn compare_markers(&mut self, path: &str, old: u8, new: u8) {
        // Rule since.kept: A marker never changes, because it says which stored bytes have its field.
        if old != new {
            let show = |since| if since == 0 { "no marker".into() } else { format!("`Since::<{since}>`") };
            let what = format!("`{path}` has changed from {} to {}", show(old), show(new));
            self.report(Severity::Misread, what, KEEP_THE_MARKER);
        }
    }

    fn report_other_fields(&mut self, path: &str, old: &[Part<'s>], new: &[Part<'s>]) {
        if new.len() < old.len() {
            let missing = first_missing(old, new);
            let is_marked = old.iter().any(|part| part.names == missing && part.since > 0);
            let (fate, advice) = if is_marked {
                ("was removed, or its marker has a later version", KEEP_THE_MARKER)
            } else {
                ("was removed", "keep the old fields")
            };
            self.report(Severity::Misread, format!("`{path}.{missing}` {fate}"), advice);
        } else {
            let what = format!("`{path}.{}` was added", first_missing(new, old));
            self.report(Severity::Misread, what, ADD_NO_FIELD);
        }
    }

    fn report_other_kind(&mut self, severity: Severity, path: &str, from: &str, to: &str) {
        self.report(
            severity,
            format!("`{path}` has changed from {from:.64} to {to:.64}"),
            "keep the old type",
        );
    }

    fn report(&mut self, severity: Severity, what: String, advice: &'static str) {
        self.changes.push(SchemaChange { what, severity, advice: advice.into() });
    }
}

impl<'s> Places<'s> {
    fn of(schema: &'s Schema) -> Self {
        let mut places = Self { clocks: schema.clocks().collect(), ..Self::default() };
        let markers = BTreeMap::from_iter(schema.markers());
        for (place, kind) in schema.lines() {
            places.kinds.insert(place, kind.trim_end_matches(CONVERTED));
            if let Some((parent, names)) = place.rsplit_once('.') {
                let since = markers.get(place).copied().unwrap_or(0);
                let first_place = kind.strip_prefix("like ").unwrap_or(place);
                let part = Part { names, own_place: place, place: first_place, since };
                places.parts.entry(parent).or_default().push(part);
            }
        }
        places
    }

    fn kind(&self, place: &str) -> &'s str {
        self.kinds.get(place).unwrap_or(&UNKNOWN)
    }

    fn parts(&self, place: &str) -> &[Part<'s>] {
        self.parts.get(place).map_or(&[], Vec::as_slice)
    }

    /// The values at a place in the order of their bytes, without the structs around them. Also returns
    /// the position of the first value of each field, at any depth.
    fn flatten(&self, place: &'s str, visits: &mut usize) -> (Vec<Part<'s>>, Vec<Named<'s>>) {
        let mut names = Vec::new();
        let mut values = Vec::new();
        let mut pending = vec![Part { names: "", own_place: place, place, since: 0 }];
        while let Some(part) = pending.pop()
            && *visits < MAX_VISITS
        {
            names.push((part.names, values.len()));
            if self.kind(part.place) == "struct" {
                let inherit = |inner: &Part<'s>| Part { since: inner.since.max(part.since), ..*inner };
                pending.extend(self.parts(part.place).iter().rev().map(inherit));
                *visits += self.parts(part.place).len();
            } else {
                values.push(part);
            }
        }
        (values, names)
    }
}

/// The effect of reading a value of one kind as another one. `None` if there is none.
fn severity_of(from: &str, to: &str) -> Option<Severity> {
    // From 16 bits on, integers of one sign have the same encoding.
    for integers in [["u16", "u32", "u64", "u128"], ["i16", "i32", "i64", "i128"]] {
        let width = |kind| integers.iter().position(|integer| *integer == kind);
        if let Some((from, to)) = width(from).zip(width(to)) {
            return (to < from).then_some(Severity::Narrower);
        }
    }

    match (from, to) {
        ("list", "collection") | ("collection", "list") => Some(Severity::OtherDigest),
        _ => (from != to).then_some(Severity::Misread),
    }
}

/// Postcard stores positions. So a new name at a position is a rename, unless the old name is elsewhere now.
fn first_move(prefix: &str, old: &[Named<'_>], new: &[Named<'_>]) -> Option<String> {
    let positions = BTreeSet::from_iter(named_positions(new));
    named_positions(old).filter(|named| !positions.contains(named)).find_map(|(name, from)| {
        let (_, to) = positions.range((name, 0)..=(name, usize::MAX)).next()?;
        Some(format!("`{prefix}{name:.MAX_PATH_BYTES$}` has moved from position {from} to {to}"))
    })
}

fn positions<'s>(parts: &[Part<'s>]) -> Vec<Named<'s>> {
    parts.iter().map(|part| part.names).zip(0..).collect()
}

/// Each name and alias with its position. The elements of a tuple have no names.
fn named_positions<'s>(parts: &[Named<'s>]) -> impl Iterator<Item = Named<'s>> {
    let names = parts.iter().flat_map(|&(names, at)| names.split('|').map(move |name| (name, at)));
    names.filter(|(name, _)| !name.bytes().all(|byte| byte.is_ascii_digit()))
}

fn first_missing<'s>(more: &[Part<'s>], fewer: &[Part<'_>]) -> &'s str {
    let kept = BTreeSet::from_iter(fewer.iter().map(|part| part.names));
    more.iter().map(|part| part.names).find(|names| !kept.contains(names)).unwrap_or_default()
}
