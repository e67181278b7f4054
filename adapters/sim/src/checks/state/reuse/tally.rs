//! Counts how often each variant of the command has changed the state.

use super::super::fields::{Field, Scalar, variant_of};
use super::player::Effect;
use crate::base::text::paragraph;
use quorate::codec::Schema;
use std::collections::BTreeMap;

const ADVICE: &str = "; unless that is a query, write a generator that makes a valid one";

/// The counts of each variant, by its position.
#[derive(Default)]
pub(in super::super) struct Tally(BTreeMap<Option<u64>, Counts>);

#[derive(Default)]
struct Counts {
    name: String,
    changed: usize,
    unchanged: usize,
    unknown: usize,
}

impl Tally {
    /// Begins with the variants of a command that is an enum, since a generator may never make some of them.
    pub(in super::super) fn of(command: &Schema) -> Self {
        let mut lines = command.text().lines().filter_map(|line| line.split_once(": "));
        let Some((root, "enum")) = lines.next() else { return Self::default() };

        let places = lines.filter_map(|(place, _)| place.strip_prefix(root)?.strip_prefix('.'));
        let counts = |name: &str| Counts { name: name.into(), ..Counts::default() };
        Self((0..).map(Some).zip(places.filter(|place| !place.contains('.')).map(counts)).collect())
    }

    pub(super) fn add(&mut self, command: &[Field], effect: Effect) {
        let (position, name) = match variant_of(command) {
            Some(&Field { name, value: Scalar::Shape(position), .. }) => (Some(position), name),
            Some(_) | None => (None, "the command"),
        };

        let counts = self.0.entry(position).or_default();
        name.clone_into(&mut counts.name);
        match effect {
            Effect::Changed => counts.changed += 1,
            Effect::Unchanged => counts.unchanged += 1,
            Effect::Unknown => counts.unknown += 1,
        }
    }

    pub(in super::super) fn merge(&mut self, other: Self) {
        for (position, Counts { name, changed, unchanged, unknown }) in other.0 {
            let counts = self.0.entry(position).or_default();
            counts.name = name;
            counts.changed += changed;
            counts.unchanged += unchanged;
            counts.unknown += unknown;
        }
    }

    pub(in super::super) fn is_mostly_unchanged(&self) -> bool {
        let sum = |count: fn(&Counts) -> usize| self.0.values().map(count).sum::<usize>();
        sum(|counts| counts.unchanged) > sum(|counts| counts.changed)
    }

    /// The paragraphs for the report of a check that has passed.
    pub(in super::super) fn summary(&self) -> String {
        let mut changed = Vec::new();
        let mut never = Vec::new();
        let mut unknown = Vec::new();
        for counts in self.0.values() {
            let name = &counts.name;
            let rest =
                if counts.unknown > 0 { format!(", {} unknown", counts.unknown) } else { String::new() };
            let all = counts.changed + counts.unchanged + counts.unknown;
            let text = format!("{name} ({} of {all}{rest})", counts.changed);
            match (counts.changed, counts.unknown) {
                _ if all == 0 => never.push(format!("{name} (not generated)")),
                (0, 0) => never.push(text),
                (0, _) => unknown.push(text),
                (..) => changed.push(text),
            }
        }

        let parts = [
            ("changed", "in the edited lists, the state was changed by", changed, ""),
            ("never", "the state was never changed by", never, ADVICE),
            ("unknown", "the state is too large, or has no digest, to show a change by", unknown, ""),
        ];
        let mut text = String::new();
        for (label, before, variants, after) in
            parts.iter().filter(|(_, _, variants, _)| !variants.is_empty())
        {
            text += &paragraph(label, &format!("{before} {}{after}", variants.join(", ")));
        }
        text
    }
}
