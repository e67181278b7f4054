//! A copy that applies commands while their list is being made.

use super::super::commands::{self, Step};
use super::super::copies::{Copies, Instance};
use super::super::erased::Command;
use super::super::fields::{Field, split_event};
use super::super::{answer_of, failed};
use crate::base::{panics, value};
use crate::{BrokenInvariant, Check};
use quorate::{EntryMeta, Rng};

/// The text of the state that a player may read for each command of its list. Beyond it, effects are unknown.
const WATCHED_BYTES_PER_COMMAND: usize = 16 << 10;

/// The effect of a command on the state.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Effect {
    Changed,
    Unchanged,
    Unknown,
}

pub(super) struct Player<'c> {
    copies: &'c Copies,
    copy: Instance,
    entry: EntryMeta,
    steps: &'c mut Vec<Step>,
    /// The text of the state at the last look.
    text: Option<String>,
    /// The text that further looks may read.
    budget_bytes: usize,
}

impl Copies {
    /// Returns the steps that `play` has begun. A failure of the application only ends them, because the
    /// copies that examine them meet it again.
    pub(super) fn play(&self, play: impl FnOnce(&mut Player<'_>) -> Check) -> Vec<Step> {
        let mut steps = Vec::new();
        self.begin(&[]);
        if let Ok(copy) = panics::catch(|| Instance::open(self.application)) {
            let entry = commands::origin(self.application.version);
            let mut player =
                Player { copies: self, copy, entry, steps: &mut steps, text: None, budget_bytes: 0 };
            let _ = play(&mut player);
        }
        steps
    }
}

impl Player<'_> {
    /// Lets the player tell the effects of about this many commands.
    pub(super) const fn watch(&mut self, commands: usize) {
        self.budget_bytes = commands * WATCHED_BYTES_PER_COMMAND;
    }

    pub(super) const fn entry(&self) -> EntryMeta {
        self.entry
    }

    /// The size of the state at the last look, or 0 if that is unknown.
    pub(super) fn state_bytes(&self) -> usize {
        self.text.as_ref().map_or(0, String::len)
    }

    /// Begins the entry of a step. Returns the values in the events of its tick.
    pub(super) fn begin(&mut self, step: &Step) -> Result<Vec<Field>, BrokenInvariant> {
        panics::catch(|| self.begin_uncaught(step))
    }

    fn begin_uncaught(&mut self, step: &Step) -> Result<Vec<Field>, BrokenInvariant> {
        let is_durable = self.copies.application.is_durable;
        self.copies.note_step(self.steps.len(), step);
        self.steps.push(step.clone());

        if !is_durable || step.needs_deadline() {
            self.copy.commit(self.entry.index)?;
        }
        // A state on disk shows only whole entries, so its tick counts as a part of the command.
        if is_durable && self.text.is_none() {
            self.text = self.look()?;
        }

        self.entry = step.entry(self.entry, &*self.copy.state);
        self.copy.begin(self.entry)?;
        let events = self.take_events();
        if !is_durable {
            self.text = self.look()?;
        }
        Ok(events)
    }

    /// Applies a command, which becomes that of the last step. Returns its effect, and the values in its
    /// reply and its events.
    pub(super) fn apply(&mut self, command: Command) -> Result<(Effect, Vec<Field>), BrokenInvariant> {
        panics::catch(|| self.apply_uncaught(command))
    }

    fn apply_uncaught(&mut self, command: Command) -> Result<(Effect, Vec<Field>), BrokenInvariant> {
        let at = self.steps.len() - 1;
        self.steps[at].command = command;
        self.copies.note_step(at, &self.steps[at]);

        let answer = answer_of(self.copy.state.apply(self.entry, &self.steps[at].command))?;
        let events = self.take_events();
        let mut outputs = answer.map(|reply| reply.split()).unwrap_or_default();
        // One type of reply may carry another kind of ID for each variant of the command.
        let variant = self.steps[at].command.variant();
        for output in &mut outputs {
            output.place = Rng::new(output.place ^ variant).next();
        }
        outputs.extend(events);

        let text = self.look()?;
        let effect = match (&self.text, &text) {
            (Some(before), Some(after)) if is_same(before, after) => Effect::Unchanged,
            (Some(_), Some(_)) => Effect::Changed,
            (None, _) | (_, None) => Effect::Unknown,
        };
        self.text = text;
        Ok((effect, outputs))
    }

    fn take_events(&mut self) -> Vec<Field> {
        self.copy.state.take_events().iter().flat_map(split_event).collect()
    }

    /// A text that changes with the state, if there is one within the budget.
    fn look(&mut self) -> Result<Option<String>, BrokenInvariant> {
        if self.budget_bytes == 0 {
            return Ok(None);
        }
        if self.copies.application.is_durable {
            self.copy.commit(self.entry.index)?;
        }

        let text = (self.copies.describe)(&*self.copy.state);
        self.budget_bytes = self.budget_bytes.saturating_sub(text.len());
        if !text.is_empty() {
            return Ok(Some(text));
        }
        let digest = self.copy.state.digest(self.entry.version).map_err(failed("digest"))?;
        Ok(digest.map(|digest| digest.to_string()))
    }
}

/// The order of a hash table makes no difference.
fn is_same(one: &str, other: &str) -> bool {
    one == other || one.len() == other.len() && value::unordered_hash(one) == value::unordered_hash(other)
}
