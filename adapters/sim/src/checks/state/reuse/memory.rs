//! The numbers and texts that a run has seen.

use super::super::fields::{Field, Scalar};
use quorate::Rng;
use std::collections::VecDeque;

/// A value that is still in use is seen again, so older sightings are dropped.
const MAX_SIGHTINGS: usize = 64;
const MAX_VALUES: usize = 32;
/// Without a limit, a state that appends texts and replies with the result would double again and again.
const MAX_TEXT_BYTES: usize = 300;

#[derive(Default)]
pub(super) struct Memory {
    /// The latest one is first.
    sightings: VecDeque<Sighting>,
}

/// The values of one step: those of its command, its reply and its events. They often belong together, as an
/// owner, an ID and a token do.
pub(super) struct Sighting {
    /// Names the step, wherever it stands in its list.
    tag: u64,
    /// The step has changed nothing.
    is_answer: bool,
    values: Vec<Field>,
    /// The position of the first value that the state has issued with a change.
    issued_from: usize,
}

/// The values that a field may take.
#[derive(Clone, Copy)]
pub(super) struct Filter<F> {
    pub(super) needs_issued: bool,
    pub(super) suits: F,
}

impl Memory {
    /// Adds the fields of a command that has changed the state, and the outputs of that change.
    pub(super) fn add(&mut self, tag: u64, command: Vec<Field>, outputs: Vec<Field>) {
        let mut values = values_of(command);
        let issued_from = values.len();
        values.extend(values_of(outputs));
        self.push(Sighting { tag, is_answer: false, values, issued_from });
    }

    /// Adds the reply to a query or a refusal. It replaces the last such reply of its kind, because refusals
    /// would crowd out all else.
    pub(super) fn add_answer(&mut self, tag: u64, reply: Vec<Field>) {
        let values = values_of(reply);
        let answer = Sighting { tag, is_answer: true, issued_from: values.len(), values };
        self.sightings.retain(|other| !other.is_answer || other.first_place() != answer.first_place());
        self.push(answer);
    }

    fn push(&mut self, mut sighting: Sighting) {
        if sighting.values.is_empty() {
            return;
        }

        // Equal steps are told apart by their order.
        while self.sightings.iter().any(|other| other.tag == sighting.tag) {
            sighting.tag = Rng::new(sighting.tag).next();
        }
        self.sightings.truncate(MAX_SIGHTINGS - 1);
        self.sightings.push_front(sighting);
    }

    /// Picks one of the `reach` latest sightings with a suitable value.
    ///
    /// This is rendezvous hashing: the seed gives each sighting a rank, and the highest one wins. So a seed
    /// keeps its sighting when other steps are deleted or moved.
    pub(super) fn pick(
        &self,
        seed: u64,
        reach: usize,
        filter: Filter<impl Fn(&Field) -> bool + Copy>,
    ) -> Option<&Sighting> {
        let offers = |sighting: &&Sighting| sighting.part(filter.needs_issued).iter().any(filter.suits);
        let candidates = self.sightings.iter().filter(offers).take(reach);
        candidates.max_by_key(|sighting| Rng::new(seed ^ sighting.tag).next())
    }
}

impl Sighting {
    fn part(&self, needs_issued: bool) -> &[Field] {
        &self.values[if needs_issued { self.issued_from } else { 0 }..]
    }

    fn first_place(&self) -> Option<u64> {
        self.values.first().map(|field| field.place)
    }

    /// Picks a suitable value, and returns it with those after it.
    pub(super) fn pick(&self, seed: u64, filter: Filter<impl Fn(&Field) -> bool>) -> Option<&[Field]> {
        let values = self.part(filter.needs_issued);
        let rank = |field: &Field| [field.place, field.value.hash()].map(|it| Rng::new(seed ^ it).next());
        let candidates = values.iter().enumerate().filter(|(_, field)| (filter.suits)(field));
        let (at, _) = candidates.max_by_key(|(_, field)| rank(field))?;
        Some(&values[at..])
    }
}

fn values_of(mut fields: Vec<Field>) -> Vec<Field> {
    fields.retain(|field| match &field.value {
        Scalar::Shape(_) => false,
        Scalar::Integer(_) | Scalar::Float(_) => true,
        Scalar::Text(text) => text.len() <= MAX_TEXT_BYTES,
    });
    fields.truncate(MAX_VALUES);
    fields
}

#[cfg(test)]
mod tests {
    use super::super::super::fields::split;
    use super::*;

    #[test]
    fn seed_keeps_its_sighting_when_another_one_is_deleted() {
        let picked = |seed, deleted| {
            let mut memory = Memory::default();
            for tag in (0..10_u64).filter(|tag| *tag != deleted) {
                memory.add(tag, Vec::new(), split(&tag));
            }
            let filter = Filter { needs_issued: true, suits: |_: &Field| true };
            memory.pick(seed, MAX_SIGHTINGS, filter).expect("there are some").tag
        };

        for seed in 0..50 {
            let tag = picked(seed, 10);
            assert!((0..10).all(|deleted| deleted == tag || picked(seed, deleted) == tag));
        }
    }
}
