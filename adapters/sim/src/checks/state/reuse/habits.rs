//! Statistics on the commands that the application has accepted and refused.

use super::super::fields::Scalar;
use super::choices::{Choice, Way};
use std::collections::BTreeMap;

/// The ways that are remembered for each place.
const MAX_WAYS: usize = 8;
/// A change that makes the state smaller counts this often, so that an agenda lets the state grow.
const REMOVAL_WEIGHT: u64 = 10;

#[derive(Default)]
pub(in super::super) struct Habits {
    /// For each place, the latest ways with which a command has changed the state, or come closer to that.
    ways: BTreeMap<u64, Vec<Way>>,
    /// For each place, the greatest number with which a command has changed the state.
    greatest: BTreeMap<u64, i128>,
    /// How often each variant has changed the state.
    changes: BTreeMap<u64, u64>,
    /// The number of refusals of each variant.
    refused: BTreeMap<u64, u64>,
    /// The number of each refusal.
    counts: BTreeMap<Refusal, u64>,
    /// The place whose change has last overcome a refusal.
    culprits: BTreeMap<Refusal, u64>,
}

/// A kind of reply to a command that has changed nothing.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Refusal {
    /// The variant of the command.
    pub(super) variant: u64,
    pub(super) hash: u64,
}

impl Habits {
    /// Notes a choice that has changed the state.
    pub(super) fn on_change(&mut self, choice: &Choice<'_>) {
        for (field, way) in choice.fields.iter().zip(&choice.ways) {
            self.add_way(field.place, *way);
            if let Scalar::Integer(number) = field.value {
                self.greatest.entry(field.place).and_modify(|it| *it = number.max(*it)).or_insert(number);
            }
        }
    }

    pub(super) fn count_change(&mut self, variant: u64, has_removed: bool) {
        *self.changes.entry(variant).or_default() += if has_removed { REMOVAL_WEIGHT } else { 1 };
    }

    pub(super) fn changes(&self, variant: u64) -> u64 {
        self.changes.get(&variant).copied().unwrap_or_default()
    }

    /// Takes over the ways and the culprits of other habits.
    pub(super) fn adopt(&mut self, other: Self) {
        for (place, ways) in other.ways {
            self.add_way(place, ways[0]);
        }
        self.culprits.extend(other.culprits);
    }

    /// Notes a choice that has overcome the refusal of its base.
    pub(super) fn on_progress(&mut self, choice: &Choice<'_>, base: &Choice<'_>, overcome: Refusal) {
        for (at, field) in choice.fields.iter().enumerate().filter(|(at, field)| base.fields[*at] != **field)
        {
            self.add_way(field.place, choice.ways[at]);
            self.culprits.insert(overcome, field.place);
        }
    }

    pub(super) fn on_refusal(&mut self, refusal: Refusal) {
        *self.refused.entry(refusal.variant).or_default() += 1;
        *self.counts.entry(refusal).or_default() += 1;
    }

    fn add_way(&mut self, place: u64, way: Way) {
        let ways = self.ways.entry(place).or_default();
        ways.truncate(MAX_WAYS - 1);
        ways.insert(0, way);
    }

    pub(super) fn ways(&self, place: u64) -> Option<&[Way]> {
        self.ways.get(&place).map(Vec::as_slice)
    }

    pub(super) fn greatest(&self, place: u64) -> Option<i128> {
        self.greatest.get(&place).copied()
    }

    pub(super) fn culprit(&self, refusal: Refusal) -> Option<u64> {
        self.culprits.get(&refusal).copied()
    }

    /// The number of times that a refusal has occurred, which is at least once.
    pub(super) fn count(&self, refusal: Refusal) -> u64 {
        self.counts[&refusal]
    }

    /// One in this many refusals of its variant has been this one.
    pub(super) fn rarity(&self, refusal: Refusal) -> u64 {
        self.refused[&refusal.variant] / self.count(refusal)
    }
}
