//! Random lists of drafts, and the order in which a run tries the variants.

use super::super::commands::Step;
use super::super::erased::Command;
use super::habits::Habits;
use super::values::one_of;
use super::{Draft, Plan, Substitutes};
use quorate::Rng;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The weights that a list may give to a variant.
const WEIGHTS: [usize; 8] = [0, 0, 1, 2, 2, 2, 4, 4];
/// An agenda tries most variants before each change, so it would get nowhere in a shorter list.
const MIN_AGENDA_LEN: usize = 40;

/// Generated commands, by their variant. A rare variant of the generator is as likely as a common one.
#[derive(Clone)]
pub(in super::super) struct Mix(Arc<[Arc<[Command]>]>);

/// Prefers the variants that have seldom changed the state. Otherwise common ones would mostly undo what a
/// rare one needs, before it gets its turn.
#[derive(Default)]
pub(super) struct Agenda {
    /// The variants that were tried since the last change.
    tried: BTreeSet<u64>,
}

impl Mix {
    pub(in super::super) fn of(commands: impl Iterator<Item = Command>) -> Self {
        let mut by_variant = BTreeMap::<_, Vec<_>>::new();
        for command in commands {
            by_variant.entry(command.variant()).or_default().push(command);
        }
        Self(by_variant.into_values().map(Arc::from).collect())
    }

    /// A list with its own pace. It follows an [`Agenda`], or has its own weights (swarm testing).
    pub(in super::super) fn drafts(&self, len: usize, rng: &mut Rng) -> Vec<Draft> {
        let has_agenda = len >= MIN_AGENDA_LEN && rng.below(3) > 0;
        let weighted = |commands| std::iter::repeat_n(commands, *one_of(&WEIGHTS, rng));
        let lots = Vec::from_iter(self.0.iter().flat_map(weighted));
        let plans = Plan::drawn(rng.next());
        let commands_per_gap = *one_of(&[1, 4, 4, 16, 16, 64], rng) * if has_agenda { 4 } else { 1 };

        let draft = |(at, plan)| {
            let gap = if rng.below(commands_per_gap) == 0 { rng.next() as u8 } else { 0 };
            // A variant without a weight may create what the other ones need.
            let is_uniform = at < len / 3 || lots.is_empty();
            let commands = if is_uniform { one_of(&self.0, rng) } else { *one_of(&lots, rng) };
            let substitutes = match has_agenda {
                true => Substitutes::Any(self.clone()),
                false => Substitutes::Variant(Arc::clone(commands)),
            };
            Draft { step: Step::new(gap, one_of(commands, rng).clone()), plan, substitutes }
        };
        (0..len).zip(plans).map(draft).collect()
    }
}

impl Agenda {
    /// The commands of the next variant.
    pub(super) fn next<'m>(&mut self, mix: &'m Mix, habits: &Habits, rng: &mut Rng) -> &'m [Command] {
        if self.tried.len() == mix.0.len() {
            self.tried.clear();
        }

        let untried = mix.0.iter().filter(|commands| !self.tried.contains(&commands[0].variant()));
        let rank =
            |commands: &&Arc<[Command]>| (1 + habits.changes(commands[0].variant())) * (1 + rng.below(64));
        let commands = untried.min_by_key(rank).expect("a variant is left");
        self.tried.insert(commands[0].variant());
        commands
    }

    pub(super) fn on_change(&mut self) {
        self.tried.clear();
    }
}
