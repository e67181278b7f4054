//! Commands that reuse what their run has seen, such as an ID from an earlier reply.
//!
//! A generator knows nothing of the run, so most of its commands would be refused. Each list is therefore
//! played once on a copy of its own. Before a command is applied there, its numbers and texts are
//! [chosen](choices) anew: from the [memory] of the run, or from likely [values]. If the command changes
//! nothing, other ones are [tried](tries). The result is a list of plain commands, which all other copies
//! get. So a reply that differs between copies is a failure, and never the cause of different commands.
//!
//! The generator alone decides which commands are valid. One for `arbitrary` has to make each edited command
//! itself, from [steered](tapes) bytes. One for quickcheck cannot be steered, so edits keep to its [ranges].

mod choices;
mod habits;
mod memory;
mod mix;
mod player;
#[cfg(feature = "simulator")]
pub(super) mod ranges;
pub(super) mod references;
pub(super) mod tally;
pub(super) mod tapes;
mod tries;
pub(super) mod values;

pub(super) use habits::Habits;
pub(super) use mix::Mix;

use super::commands::Step;
use super::copies::Copies;
use super::erased::Command;
use super::fields::Field;
use crate::Check;
use memory::Memory;
use mix::Agenda;
use player::{Effect, Player};
use quorate::{Rng, codec};
use std::sync::Arc;
use tally::Tally;
use tries::{Outcome, Tries};

/// The lots from which a list draws its bias.
const BIASES: [Bias; 8] = {
    use Bias::*;
    [None, None, None, Least, Least, Extremes, Extremes, Collisions]
};

/// Returns the valid command that is closest to the wanted fields. They differ from those of the command only
/// in numbers and texts.
pub(super) type Edit = Box<dyn Fn(&Command, &[Field]) -> Command + Send + Sync>;

/// A step whose command may still change.
pub(super) struct Draft {
    pub(super) step: Step,
    pub(super) plan: Plan,
    substitutes: Substitutes,
}

/// The commands that may take the place of a draft's own.
enum Substitutes {
    None,
    /// Those of the same variant, whose options and lists may suit better.
    Variant(Arc<[Command]>),
    /// Those of the variant that the agenda names.
    Any(Mix),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Plan {
    Unedited,
    /// The input of a fuzzer has chosen this seed. Each field then depends only on the seed, on its own
    /// bytes and on the step that it refers to. So a mutation elsewhere leaves its meaning alone.
    Spelled(u64),
    /// The choices also prefer recent values, and follow the habits.
    Drawn {
        seed: u64,
        bias: Bias,
    },
}

/// The values that one random list prefers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Bias {
    None,
    /// Two numbers and two words, as in a generator with the smallest ranges.
    Least,
    /// The greatest numbers that the application accepts.
    Extremes,
    /// Keys that are equal, or nearly so.
    Collisions,
}

impl Draft {
    pub(super) fn new(step: Step, plan: Plan) -> Self {
        Self { step, plan, substitutes: Substitutes::None }
    }
}

impl Plan {
    const fn seed(self) -> u64 {
        match self {
            Self::Unedited => 0,
            Self::Spelled(seed) | Self::Drawn { seed, .. } => seed,
        }
    }

    /// The plans of one random list. Some commands stay as they were generated, with new and wide values.
    pub(super) fn drawn(seed: u64) -> impl Iterator<Item = Self> {
        let mut rng = Rng::new(seed);
        let bias = *values::one_of(&BIASES, &mut rng);
        std::iter::repeat_with(move || match rng.below(16) {
            0 => Self::Unedited,
            _ => Self::Drawn { seed: rng.next(), bias },
        })
    }
}

/// The memory of one list, and what its lists have taught a search.
struct Run<'r> {
    memory: Memory,
    agenda: Agenda,
    habits: &'r mut Habits,
    tally: Option<&'r mut Tally>,
}

impl Copies {
    /// Gives each step its final command. The list ends early with a command on which the application fails.
    pub(super) fn resolve(
        &self,
        drafts: Vec<Draft>,
        habits: &mut Habits,
        tally: Option<&mut Tally>,
    ) -> Vec<Step> {
        let has_edits = self.edit.is_some() && drafts.iter().any(|draft| draft.plan != Plan::Unedited);
        if !has_edits && tally.is_none() {
            return drafts.into_iter().map(|draft| draft.step).collect();
        }

        let mut run = Run { memory: Memory::default(), agenda: Agenda::default(), habits, tally };
        self.play(|player| {
            // A look at a state on disk takes milliseconds.
            if !self.application.is_durable || run.tally.is_some() {
                player.watch(drafts.len());
            }
            drafts.iter().try_for_each(|draft| run.resolve(self, player, draft))
        })
    }
}

impl Run<'_> {
    fn resolve(&mut self, copies: &Copies, player: &mut Player<'_>, draft: &Draft) -> Check {
        let Draft { step, plan, substitutes } = draft;
        let mut step = step.clone();
        let substitutes = match substitutes {
            Substitutes::None => &[][..],
            Substitutes::Variant(commands) => commands,
            Substitutes::Any(mix) => {
                let mut rng = Rng::new(plan.seed() ^ player.entry().index.get());
                let commands = self.agenda.next(mix, self.habits, &mut rng);
                step.command = values::one_of(commands, &mut rng).clone();
                commands
            }
        };

        let tag = match *plan {
            Plan::Drawn { seed, .. } => seed,
            Plan::Unedited | Plan::Spelled(_) => codec::digest(step.command.tape()),
        };
        self.memory.add(!tag, Vec::new(), player.begin(&step)?);

        let bytes_before = player.state_bytes();
        let is_durable = copies.application.is_durable;
        let tries = |edit| Tries {
            edit,
            memory: &self.memory,
            command: &step.command,
            substitutes,
            plan: *plan,
            is_durable,
        };
        let Outcome { command, effect, mut outputs } = match (copies.edit.as_ref(), plan) {
            (None, _) | (_, Plan::Unedited) => Outcome::of(player, step.command.clone())?,
            (Some(edit), Plan::Drawn { .. }) => tries(edit).run(player, self.habits)?,
            (Some(edit), Plan::Spelled(_)) => {
                let mut own_habits = Habits::default();
                let outcome = tries(edit).run(player, &mut own_habits)?;
                self.habits.adopt(own_habits);
                outcome
            }
        };

        let fields = command.fields();
        if let Some(tally) = &mut self.tally {
            tally.add(fields, effect);
        }

        // A fuzzer does not look at a state on disk, and its corpus has to mean the same in a check.
        if effect == Effect::Unchanged && !is_durable {
            outputs.retain(|output| fields.iter().all(|field| field.value != output.value));
            self.memory.add_answer(tag, outputs);
        } else {
            self.memory.add(tag, fields.to_vec(), outputs);
            let has_removed = player.state_bytes() < bytes_before && !is_durable;
            self.habits.count_change(command.variant(), has_removed);
            self.agenda.on_change();
        }
        Ok(())
    }
}
