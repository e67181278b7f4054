//! What a failed check tells its user: a text, a test and a page.

use super::clock::{Clock, date_of};
use super::commands::{self, Step};
use super::copies::{Copies, Flaw, Observation, cut_off};
use super::regression;
use super::shrink::shrink;
use crate::BrokenInvariant;
use crate::base::laws;
use crate::base::text::{repeat_test, test_name};
use quorate::WallTime;
use std::fmt::{Debug, Write};
use std::time::Duration;

/// The text lists this many commands, at the beginning and at the end together.
const MAX_LISTED: usize = 12;
/// A test with more bytes of commands would push the report off the screen. Its seed repeats the failure.
const MAX_PRINTED_BYTES: usize = 1_000;

/// A mistake of an application. `Display` explains it, and has a test that repeats it.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{text}")]
#[non_exhaustive]
pub struct Failure {
    /// The claim that does not hold.
    pub invariant: &'static str,
    /// The `Debug` texts of the shrunk commands. Empty if only a cluster shows the mistake.
    pub commands: Vec<String>,
    /// These commands for [`replay`](crate::replay).
    pub input: Vec<u8>,
    /// The path of its page. Empty in a fuzz target, which writes none.
    pub page: String,
    pub(super) text: String,
}

/// The test that runs a check.
#[derive(Clone, Debug)]
pub(super) struct Origin {
    pub(super) test: String,
    is_test: bool,
    save_page: Option<SavePage>,
}

/// Writes the page of a flaw, and returns its path.
type SavePage = fn(&Copies, &Flaw, &Explanation<'_>) -> String;

/// The parts of a report that its page shows too.
pub(super) struct Explanation<'e> {
    pub(super) origin: &'e Origin,
    pub(super) about: &'e str,
    pub(super) detail: &'e str,
    pub(super) test: &'e str,
    pub(super) seed: Option<u64>,
}

impl Origin {
    pub(super) fn here(save_page: Option<SavePage>) -> Self {
        let is_test = std::thread::current().name().is_some_and(|name| name != "main");
        Self { test: test_name(), is_test, save_page }
    }
}

impl Failure {
    pub(super) fn of(copies: &Copies, flaw: Flaw, origin: &Origin, seed: Option<u64>) -> Self {
        let before = flaw.steps.len();
        let flaw = shrink(copies, flaw);
        let source = seed.map_or_else(|| "the input".into(), |seed| format!("seed {seed}"));
        let about = match flaw.steps.len() {
            1 => format!("{source}, shrunk to 1 command"),
            after if after < before => format!("{source}, shrunk from {before} to {after} commands"),
            after => format!("{source}, {after} commands"),
        };
        Self::explain(copies, &flaw, about, origin, seed)
    }

    pub(super) fn endless(copies: &Copies, origin: &Origin) -> Self {
        let (steps, call_timeout) = (copies.current(), copies.call_timeout);
        let call = if steps.is_empty() {
            "a call of the application"
        } else {
            "the last command, or a tick, migration or snapshot beside it,"
        };
        let detail = format!(
            "{call} has not ended within {call_timeout:?}\n  If it is only slow, raise `call_timeout`."
        );
        let seen = vec![Observation::default(); steps.len() + 1];
        let flaw = Flaw::new(BrokenInvariant::new(laws::CALL_ENDS, detail), steps, vec![seen]);
        Self::explain(copies, &flaw, "not shrunk".into(), origin, None)
    }

    fn explain(copies: &Copies, flaw: &Flaw, about: String, origin: &Origin, seed: Option<u64>) -> Self {
        let BrokenInvariant { invariant, detail } = &flaw.broken;
        let detail = format!("{detail}{}", advice(invariant));
        let input = commands::encode(&flaw.steps);
        let test = if flaw.needs_other_lists || seed.is_some() && input.len() > MAX_PRINTED_BYTES {
            String::new()
        } else {
            regression::test_of(copies, origin.is_test.then_some(&origin.test), &input)
        };

        let page = origin.save_page.map(|save| {
            save(copies, flaw, &Explanation { origin, about: &about, detail: &detail, test: &test, seed })
        });
        let page_line = page.as_ref().map(|path| format!("  page: {path}\n")).unwrap_or_default();
        let repeat = seed.map(|seed| format!("  repeat: {}\n", repeat_test(seed))).unwrap_or_default();
        let text = format!(
            "failed: {} ({about})\n{}  seen: {detail}\n{page_line}{repeat}\n{test}",
            laws::headline(invariant),
            listing(flaw)
        );
        let commands = flaw.steps.iter().map(|step| format!("{:?}", step.command)).collect();
        Self { invariant, commands, input, page: page.unwrap_or_default(), text }
    }
}

fn advice(invariant: &str) -> &'static str {
    match invariant {
        laws::DETERMINISTIC => {
            "\n  The application is not deterministic: n1 and n2 have applied the same commands. Look for \
             the order of a\n  hash map or set, the clock (use `entry.time`), random numbers, and statics or \
             anything else of the node."
        }
        laws::WHOLE_SNAPSHOT => {
            "\n  n2 has restarted from a snapshot. Look for a field that serde skips, or that `encode` \
             forgets. If it may\n  differ between nodes, as a cache does, leave it out with `compare`. On \
             disk, look for a writer that\n  sees later commands, and for a `restore` whose data the next \
             commit does not store."
        }
        laws::WHOLE_COMMAND => {
            "\n  n2 has decoded the commands from the log, as a follower does. Look for a field that serde \
             skips."
        }
        laws::WHOLE_COMMIT => {
            "\n  n2 has crashed before a commit, and has applied the commands again. Look for a change \
             outside the\n  transaction, for an index that is stored apart from it, and for data that only \
             memory has."
        }
        laws::SAME_RELEASES => {
            "\n  n1 has always run the new release, and n2 at times the old one. Raise `VERSION`, let \
             `apply` change only\n  from that `entry.version` on, and fill new fields in `migrate`."
        }
        laws::SHARED_TYPES => {
            "\n  Add variants at the end, and name new commands in `version_of`. Mark a new field with \
             `Since`,\n  and keep each marker. After any other change of the state, `encode` and `decode` \
             have to\n  know both layouts."
        }
        laws::OLD_SNAPSHOT => {
            "\n  n2 has restarted from a snapshot before that. `decode` has to undo `encode`\n  \
             for each version, and each new field needs `Since`, or has to be set by `migrate`.\n  \
             `apply` must not use it before its version is active. If this release has\n  \
             dropped that version, set `earliest_version`."
        }
        laws::EARLY_TICK => {
            "\n  `deadline` has to return the earliest time at which `tick` has work, or that\n  \
             work is late. If it may wait, use `without(Technique::EarlyTicks)`.\n  \
             The same holds for `wall_deadline`."
        }
        laws::DUE_TICK => {
            "\n  Work is due if its time is <= `entry.time`. Look for a `<` in `tick`, and for\n  \
             a timer that `deadline` sees and `tick` does not remove.\n  \
             The same holds for `entry.wall_time` and `wall_deadline`."
        }
        laws::ENDLESS_TICKS => "\n  Each tick is an entry of the log. Give the timer a longer period.",
        laws::NO_STATICS => {
            "\n  Look for a `static` or a `thread_local!`, also in a library that interns names\n  \
             or seeds a hash. Move its content into the state. Or look for the process ID."
        }
        laws::ANY_HOST => {
            "\n  Send such a setting in a command, and take the date from `entry.wall_time`.\n  \
             If all nodes surely have the same, use `without(Technique::OtherHosts)`."
        }
        laws::NO_FAILURE => "\n  An error stops the node. If a command is invalid, say so in its reply.",
        _ => "",
    }
}

/// A line for each command, with its replies.
fn listing(Flaw { steps, copies, .. }: &Flaw) -> String {
    let mut text = String::new();
    for (number, step) in (1..).zip(steps) {
        if steps.len() > MAX_LISTED && (MAX_LISTED / 2 + 1..=steps.len() - MAX_LISTED / 2).contains(&number) {
            text.push_str(if number == MAX_LISTED / 2 + 1 { "      …\n" } else { "" });
            continue;
        }
        let replies: Vec<_> =
            copies.iter().filter_map(|seen| seen.get(number)).map(|seen| cut_off(&seen.reply)).collect();
        let reply = match &replies[..] {
            [one, other] if one != other && !other.is_empty() => {
                format!(" -> {one} at n1, but {other} at n2")
            }
            [one, ..] if !one.is_empty() => format!(" -> {one}"),
            _ => String::new(),
        };
        let when = when(step, &copies[0][number - 1], &copies[0][number]);
        let _ = writeln!(text, "  {number:>3} {when}{}{reply}", cut_off(&format!("{:?}", step.command)));
    }
    text
}

/// The gap before a command and its time of day, unless they are the usual ones.
fn when(step: &Step, last: &Observation, seen: &Observation) -> String {
    // A copy that has hung or failed earlier has not noted the times.
    let is_known = seen.wall_time != WallTime::default();
    let mut parts = Vec::new();

    let gap = if is_known { seen.time.since(last.time) } else { step.gap() };
    if gap != Duration::from_millis(1) {
        parts.push(format!("after {gap:?}"));
    }

    match step.clock {
        Clock::Runs => {}
        Clock::Jumps { millis } => parts.push(format!("the clock jumps by {millis} ms")),
        Clock::Shows(time) if time < last.wall_time => parts.push(format!("back at {}", date_of(time))),
        Clock::Shows(time) => parts.push(format!("at {}", date_of(time))),
    }

    if parts.is_empty() { String::new() } else { parts.join(", ") + ": " }
}
