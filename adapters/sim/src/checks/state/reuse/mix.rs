//! Random lists of drafts, in which a rare variant is as likely as a common one.

use super::super::commands::Step;
use super::super::erased::Command;
use super::tally::variant_of;
use super::values::one_of;
use super::{Draft, Plan};
use quorate::Rng;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The weights that a list may give to a variant.
const WEIGHTS: [usize; 8] = [0, 0, 1, 2, 2, 2, 4, 4];

/// Generated commands, by their variant.
pub(in super::super) struct Mix(Vec<Arc<[Command]>>);

impl Mix {
    pub(in super::super) fn of(commands: impl Iterator<Item = Command>) -> Self {
        let mut by_variant = BTreeMap::<_, Vec<_>>::new();
        for command in commands {
            let variant = variant_of(command.fields()).map(|field| field.value.hash());
            by_variant.entry(variant).or_default().push(command);
        }
        Self(by_variant.into_values().map(Arc::from).collect())
    }

    /// A list with its own weights of the variants (swarm testing), and its own pace.
    pub(in super::super) fn drafts(&self, len: usize, rng: &mut Rng) -> Vec<Draft> {
        let weighted = |commands| std::iter::repeat_n(commands, *one_of(&WEIGHTS, rng));
        let lots = Vec::from_iter(self.0.iter().flat_map(weighted));
        let plans = Plan::drawn(rng.next());
        let commands_per_gap = *one_of(&[1, 4, 4, 16, 16, 64], rng);

        let draft = |(at, plan)| {
            let gap = if rng.below(commands_per_gap) == 0 { rng.next() as u8 } else { 0 };
            // A variant without a weight may create what the other ones need.
            let is_uniform = at < len / 3 || lots.is_empty();
            let commands = if is_uniform { one_of(&self.0, rng) } else { *one_of(&lots, rng) };
            let step = Step::new(gap, one_of(commands, rng).clone());
            Draft { step, plan, substitutes: Arc::clone(commands) }
        };
        (0..len).zip(plans).map(draft).collect()
    }
}
