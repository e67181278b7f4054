//! Keeps a command attached to the reply that has issued its ID, while other commands are deleted.
//!
//! Deleting one command often renumbers the IDs of all later ones. The references are read from the list
//! itself, because a small random number names an ID as well as a reused one does.

use super::super::commands::Step;
use super::super::copies::Copies;
use super::super::fields::{Field, Scalar};
use super::player::Player;
use crate::BrokenInvariant;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::Range;

/// For each step of a list, the fields of its command that have an earlier step's output as their value.
pub(in super::super) struct References(Vec<Vec<(usize, Output)>>);

/// A value in the reply or the events of a step.
#[derive(Clone, Copy)]
struct Output {
    step: usize,
    place: u64,
    name: &'static str,
    /// The number of earlier values of the step with this place.
    ordinal: usize,
}

impl References {
    /// Returns `None` if the list has no references, or its commands must not be edited.
    pub(in super::super) fn of(copies: &Copies, steps: &[Step]) -> Option<Self> {
        copies.edit.as_ref()?;
        let mut outputs = Vec::new();
        copies.play(|player| {
            for step in steps {
                outputs.push(outputs_of(player, step)?);
            }
            Ok(())
        });

        // For each value, the first output of each place that has had it.
        let mut issued = HashMap::<u64, BTreeMap<u64, Output>>::new();
        let mut uses = Vec::new();
        for (at, step) in steps.iter().enumerate() {
            let fields = step.command.fields();
            for (position, field) in fields.iter().enumerate().filter(|(_, field)| is_value(field)) {
                let sources = issued.get(&field.value.hash()).cloned().unwrap_or_default();
                uses.push((at, position, field, sources));
            }

            let mut ordinals = HashMap::new();
            for Field { place, name, value, .. } in outputs.get(at).into_iter().flatten() {
                let ordinal = *ordinals.entry(*place).and_modify(|ordinal| *ordinal += 1).or_insert(0);
                let output = Output { step: at, place: *place, name, ordinal };
                issued.entry(value.hash()).or_default().entry(*place).or_insert(output);
            }
        }

        let mut explained = HashMap::<(u64, u64), HashSet<u64>>::new();
        for (_, _, field, sources) in &uses {
            for source in sources.keys() {
                explained.entry((field.place, *source)).or_default().insert(field.value.hash());
            }
        }

        // Several counters may have issued one number. The name decides, or else the place that explains most
        // of the different values of the field.
        let mut references = vec![Vec::new(); steps.len()];
        for (at, position, field, sources) in uses {
            let rank = |output: &Output| {
                let has_name = !field.name.is_empty() && output.name == field.name;
                (has_name, explained[&(field.place, output.place)].len(), output.step)
            };
            references[at].extend(sources.into_values().max_by_key(rank).map(|output| (position, output)));
        }
        references.iter().any(|step| !step.is_empty()).then_some(Self(references))
    }

    /// The list without some steps, in which each reference has the new value of its output. A step whose
    /// output is gone is deleted too, unless `keeps_orphans`.
    pub(in super::super) fn without(
        &self,
        copies: &Copies,
        steps: &[Step],
        deleted: Range<usize>,
        keeps_orphans: bool,
    ) -> Vec<Step> {
        let mut outputs = vec![Vec::<Field>::new(); steps.len()];
        copies.play(|player| {
            for (at, step) in steps.iter().enumerate().filter(|(at, _)| !deleted.contains(at)) {
                let mut wanted = step.command.fields().to_vec();
                let mut is_orphan = false;
                for &(position, Output { step, place, ordinal, .. }) in &self.0[at] {
                    let output = outputs[step].iter().filter(|output| output.place == place).nth(ordinal);
                    match output.filter(|output| wanted[position].admits(&output.value)) {
                        Some(output) => wanted[position].value.clone_from(&output.value),
                        None => is_orphan = true,
                    }
                }

                if let Some(edit) = copies.edit.as_ref().filter(|_| keeps_orphans || !is_orphan) {
                    let step = Step { command: edit(&step.command, &wanted), ..step.clone() };
                    outputs[at] = outputs_of(player, &step)?;
                }
            }
            Ok(())
        })
    }
}

fn outputs_of(player: &mut Player<'_>, step: &Step) -> Result<Vec<Field>, BrokenInvariant> {
    let events = player.begin(step)?;
    let (_, outputs) = player.apply(step.command.clone())?;
    Ok(events.into_iter().chain(outputs).filter(is_value).collect())
}

const fn is_value(field: &Field) -> bool {
    matches!(field.value, Scalar::Integer(_) | Scalar::Text(_))
}
