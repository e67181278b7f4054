//! The user's invariants and postconditions, and the report of one that does not hold.

use super::copies::{Copies, Observation, cut_off};
use super::erased::{AnyState, Command, Reply};
use crate::base::value::Value;
use crate::{BrokenInvariant, Check};
use quorate::EntryMeta;
use std::fmt::Display;

/// The changes that a report lists.
const MAX_CHANGES: usize = 10;

/// The result of an [invariant](crate::Checker::invariant): a `bool`, or a `Result` whose error is shown in
/// the report.
#[diagnostic::on_unimplemented(
    message = "an invariant cannot return `{Self}`",
    note = "return a `bool`, or a `Result<(), E>` whose error implements `Display`"
)]
pub trait ClaimResult {
    /// The error has the message, which may be empty.
    #[doc(hidden)]
    fn explained(self) -> Result<(), String>;
}

impl ClaimResult for bool {
    fn explained(self) -> Result<(), String> {
        if self { Ok(()) } else { Err(String::new()) }
    }
}

impl<E: Display> ClaimResult for Result<(), E> {
    fn explained(self) -> Result<(), String> {
        self.map_err(|error| format!("{error:#}"))
    }
}

pub(super) type Invariant = (&'static str, Box<dyn Fn(&dyn AnyState) -> Result<(), String> + Send + Sync>);

/// The command of an entry and its reply, unless the entry is a tick.
pub(super) type Applied<'a> = Option<(&'a Command, &'a Reply)>;

type Predicate = Box<dyn Fn(&dyn AnyState, EntryMeta, Applied) -> Result<(), String> + Send + Sync>;

/// A condition that the state has to meet after each entry of the latest version.
pub(super) struct Claim {
    pub(super) name: &'static str,
    pub(super) holds: Predicate,
}

/// The text of an earlier state, in which a claim has still held.
#[derive(Clone, Copy)]
pub(super) enum Since<'t> {
    Unknown,
    /// The state before the last command.
    Command(&'t str),
    /// The state after the last command.
    Ticks(&'t str),
}

impl<'t> Since<'t> {
    /// Takes what a copy has shown before its last command.
    pub(super) fn command(earlier: &'t [Observation]) -> Self {
        earlier.last().and_then(|seen| seen.state.as_deref()).map_or(Self::Unknown, Self::Command)
    }
}

impl Copies {
    /// Checks a state, and returns the text by which it is compared.
    pub(super) fn inspect(&self, state: &dyn AnyState, since: Since<'_>) -> Result<String, BrokenInvariant> {
        self.check_invariants(state, since).map(|()| (self.describe)(state))
    }

    pub(super) fn check_invariants(&self, state: &dyn AnyState, since: Since<'_>) -> Check {
        self.invariants.iter().try_for_each(|(name, holds)| {
            holds(state).map_err(|message| BrokenInvariant::new(name, self.explain(message, state, since)))
        })
    }

    pub(super) fn check_claim(
        &self,
        claim: &Claim,
        state: &dyn AnyState,
        entry: EntryMeta,
        applied: Applied,
        since: Since<'_>,
    ) -> Check {
        (claim.holds)(state, entry, applied).map_err(|message| {
            let explanation = self.explain(message, state, since);
            BrokenInvariant::new(claim.name, format!("{explanation}\n  The time is {:?}.", entry.time))
        })
    }

    /// The user's message, and what has changed. Without a known change, the beginning of the state.
    fn explain(&self, message: String, state: &dyn AnyState, since: Since<'_>) -> String {
        let text = (self.describe)(state);
        let (cause, changes) = match since {
            Since::Unknown => ("", Vec::new()),
            _ if text.is_empty() => ("", Vec::new()),
            Since::Command(before) => ("the last command has", changes(before, &text)),
            Since::Ticks(before) => ("the ticks have", changes(before, &text)),
        };

        let mut lines = Vec::from_iter((!message.is_empty()).then_some(message));
        if !changes.is_empty() {
            lines.push(format!("{cause} changed"));
            lines.extend(changes.iter().take(MAX_CHANGES).map(|change| format!("    {change}")));
            let more = changes.len().saturating_sub(MAX_CHANGES);
            lines.extend((more > 0).then(|| format!("    and {more} more")));
        } else if !text.is_empty() {
            lines.push(format!("the state is {}", cut_off(&text)));
        } else {
            lines.push("the state is on disk, and only `compare` can show it".into());
        }
        lines.join("\n  ")
    }
}

/// A line for each part in which two `Debug` texts differ.
fn changes(before: &str, after: &str) -> Vec<String> {
    let [before, after] = [before, after].map(|text| Value::parse(text).sorted());
    let text = |value: &Value<'_>| cut_off(&value.to_string());

    let mut lines = Vec::new();
    before.visit_changes(&after, "state", &mut |path, old, new| {
        lines.push(match (old.map(text), new.map(text)) {
            (Some(old), Some(new)) => format!("{path} from {old} to {new}"),
            (None, new) => format!("{path}: added {}", new.unwrap_or_default()),
            (Some(old), None) => format!("{path}: removed {old}"),
        });
    });
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_name_only_the_parts_that_differ() {
        let before = "Shop { open: true, stock: {1: Item(5), 2: Item(7)}, log: [3, 3, 4], tags: {'a', 'c'} }";
        let after = "Shop { open: true, stock: {3: Item(1), 1: Item(4)}, log: [3, 4], tags: {'b', 'c'} }";

        assert_eq!(
            changes(before, after),
            [
                "state.stock.1.0 from 5 to 4",
                "state.stock.2: removed Item(7)",
                "state.stock.3: added Item(1)",
                "state.log: removed 3",
                "state.tags: removed 'a'",
                "state.tags: added 'b'",
            ]
        );
    }

    #[test]
    fn first_entry_of_a_map_is_named_by_its_key() {
        assert_eq!(changes("Map({})", "Map({7: None})"), ["state.0.7: added None"]);
    }
}
