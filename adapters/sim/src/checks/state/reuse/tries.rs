//! Tries edits of one command, until one changes the state.
//!
//! A validation usually has several checks, each with its own refusal, and a rare refusal means that the
//! earlier checks have passed. So most tries change one field of the command with the rarest refusal so far.

use super::super::erased::Command;
use super::super::fields::{Field, Scalar};
use super::choices::{Choice, Chooser};
use super::habits::{Habits, Refusal};
use super::memory::Memory;
use super::player::{Effect, Player};
use super::values::one_of;
use super::{Edit, Plan};
use crate::BrokenInvariant;
use quorate::Rng;
use std::ops::RangeInclusive;

const MAX_TRIES: u64 = 64;
/// The tries without a rarer refusal after which a command is given up. A rare refusal earns more of them.
const TRIES_IN_VAIN: RangeInclusive<u64> = 4..=32;

/// A command that was applied, with its results.
pub(super) struct Outcome {
    pub(super) command: Command,
    pub(super) effect: Effect,
    /// The values in its reply and its events.
    pub(super) outputs: Vec<Field>,
}

pub(super) struct Tries<'t> {
    pub(super) edit: &'t Edit,
    pub(super) memory: &'t Memory,
    pub(super) command: &'t Command,
    /// Further commands of the same variant.
    pub(super) substitutes: &'t [Command],
    pub(super) plan: Plan,
    /// A state on disk applies each entry only once.
    pub(super) is_durable: bool,
}

/// The try with the rarest refusal.
struct Best<'m> {
    choice: Choice<'m>,
    command: Command,
    refusal: Refusal,
}

impl Outcome {
    pub(super) fn of(player: &mut Player<'_>, command: Command) -> Result<Self, BrokenInvariant> {
        let (effect, outputs) = player.apply(command.clone())?;
        Ok(Self { command, effect, outputs })
    }

    /// Tells replies apart by their variants and their words.
    fn refusal(&self) -> Refusal {
        let mix = |hash: u64, number: u64| Rng::new(hash ^ number).next();
        let hash = self.outputs.iter().fold(0, |hash, output| {
            match &output.value {
                Scalar::Shape(number) => mix(hash ^ output.place, *number),
                // A message may end with the value that it is about.
                Scalar::Text(text) => {
                    let words = text.iter().take_while(|byte| byte.is_ascii_alphabetic() || **byte == b' ');
                    words.fold(hash, |hash, byte| mix(hash, (*byte).into()))
                }
                Scalar::Integer(_) | Scalar::Float(_) => hash,
            }
        });
        Refusal { variant: self.command.variant(), hash }
    }
}

impl Tries<'_> {
    /// Returns the outcome of the last try, which stays in the list.
    pub(super) fn run(
        self,
        player: &mut Player<'_>,
        habits: &mut Habits,
    ) -> Result<Outcome, BrokenInvariant> {
        let Self { edit, memory, command: generated, substitutes, plan, is_durable } = self;
        let mut best: Option<Best<'_>> = None;
        let mut last_try = *TRIES_IN_VAIN.start();
        let mut number = 0;
        let mut rng = Rng::new(plan.seed());

        loop {
            number += 1;
            let base = best.as_ref().filter(|_| number % 4 != 0);
            let chooser = Chooser::new(memory, habits, player.entry(), plan, number);
            let (command, choice) = if let Some(base) = base {
                (&base.command, chooser.vary(&base.choice, habits.culprit(base.refusal)))
            } else {
                let is_own = number == 1 || substitutes.is_empty();
                let command = if is_own { generated } else { one_of(substitutes, &mut rng) };
                (command, chooser.choose(command.fields()))
            };
            let command = edit(command, &choice.fields);
            let outcome = Outcome::of(player, command)?;

            if outcome.effect != Effect::Unchanged || is_durable {
                if outcome.effect == Effect::Changed && !is_durable {
                    habits.on_change(&choice);
                }
                return Ok(outcome);
            }

            let refusal = outcome.refusal();
            habits.on_refusal(refusal);
            let count = habits.count(refusal);
            let best_count = best.as_ref().map_or(u64::MAX, |best| habits.count(best.refusal));
            if let Some(base) = base.filter(|_| 2 * count <= best_count) {
                habits.on_progress(&choice, &base.choice, base.refusal);
            }
            if count < best_count {
                let in_vain =
                    (3 * habits.rarity(refusal)).clamp(*TRIES_IN_VAIN.start(), *TRIES_IN_VAIN.end());
                last_try = (number + in_vain).min(MAX_TRIES);
            }

            // A generator with small ranges accepts no edit.
            let is_rigid = number == 2 && outcome.command.fields() == generated.fields();
            if is_rigid || number >= last_try {
                return Ok(outcome);
            }
            if count <= best_count {
                best = Some(Best { choice, command: outcome.command, refusal });
            }
        }
    }
}
