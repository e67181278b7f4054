//! Shortens the commands of a flaw, and simplifies each one.

use super::clock::Clock;
use super::commands::Step;
use super::copies::{Copies, Flaw, Mode, Sampling};
use super::fields::Scalar;
use super::reuse::references::References;
use crate::base::laws;
use std::cell::OnceCell;
use std::ops::Range;
use std::time::Duration;

/// The commands of all lists that are tried for one flaw, if copies are compared. Otherwise a try is ten
/// times cheaper.
const BUDGET_COMMANDS: usize = 6_000;
/// A try that starts processes, or thousands of ticks, counts as this many commands more.
const SLOW_TRY_COMMANDS: usize = 150;
/// Simpler forms of one command that are tried.
const MAX_SIMPLER: usize = 60;
/// Rounds that wait a second for the clock, and the parts into which each cuts the commands.
const CLOCK_ROUNDS: usize = 20;
const CLOCK_PARTS: usize = 20;
/// A round keeps hundreds of lists, so longer ones are left as they are.
const MAX_CLOCK_COMMANDS: usize = 1_200;
/// The values of a longer list stay as they are, since nobody reads it.
const MAX_EDITED_COMMANDS: usize = 40;
/// The words that replace longer texts.
const WORDS: [&str; 6] = ["abc", "def", "ghi", "jkl", "mno", "pqr"];

struct Shrinker<'c> {
    copies: &'c Copies,
    best: Flaw,
    /// Those of the best flaw, once they are needed.
    references: OnceCell<Option<References>>,
    budget: usize,
}

pub(super) fn shrink(copies: &Copies, flaw: Flaw) -> Flaw {
    let budget = BUDGET_COMMANDS * if flaw.copies.len() == 1 { 10 } else { 1 };
    let mut shrinker = Shrinker { copies, best: flaw, references: OnceCell::new(), budget };
    shrinker.detach_clocks();
    // Each round uses up some of the budget.
    while shrinker.remove_commands(Shrinker::remove) | shrinker.simplify() {}

    // Without this, each command that issues an ID would have to stay, so that the later IDs do.
    if shrinker.best.steps.len() < budget && References::of(copies, &shrinker.best.steps).is_some() {
        shrinker.budget = budget;
        while shrinker.remove_commands(Shrinker::remove_and_renumber) | shrinker.simplify() {}
    }

    for _ in 0..CLOCK_ROUNDS {
        if shrinker.best.broken.invariant != laws::DETERMINISTIC || !shrinker.remove_commands_later() {
            break;
        }
    }
    let Shrinker { best, .. } = shrinker;
    // A flaw of one copy was shrunk without its states.
    let observed =
        (best.copies.len() == 1).then(|| copies.observe(&best.steps, Mode::Original, Sampling::Dense).err());
    observed.flatten().unwrap_or(best)
}

impl Shrinker<'_> {
    /// Lets the clock only run, if the flaw allows that. Otherwise each command gets the time of day that it
    /// had, which the removal of others then does not change.
    fn detach_clocks(&mut self) {
        let running = self.best.steps.iter().map(|step| Step::new(step.gap, step.command.clone()));
        if self.adopt(running.collect()) {
            return;
        }

        let seen = self.best.steps.iter().zip(&self.best.copies[0][1..]);
        let fixed = seen.map(|(step, seen)| Step { clock: Clock::Shows(seen.wall_time), ..step.clone() });
        self.adopt(fixed.collect());
    }

    fn simplify(&mut self) -> bool {
        self.simplify_clocks() | self.simplify_commands() | self.shorten_texts() | self.remove_detours()
    }

    fn simplify_clocks(&mut self) -> bool {
        let mut has_changed = false;
        for at in (0..self.best.steps.len()).rev() {
            let is_set = self.best.steps.get(at).is_some_and(|step| step.clock != Clock::Runs);
            if is_set && self.best.steps.len() < self.budget {
                let mut steps = self.best.steps.clone();
                steps[at].clock = Clock::Runs;
                has_changed |= self.adopt(steps);
            }
        }
        has_changed
    }

    /// Delta debugging: removes halves, then quarters, and so on.
    fn remove_commands(&mut self, remove: fn(&mut Self, Range<usize>) -> bool) -> bool {
        let (before, mut size) = (self.best.steps.len(), self.best.steps.len().div_ceil(2));
        while size > 0 {
            let mut at = 0;
            while at < self.best.steps.len() && self.best.steps.len().saturating_sub(size) < self.budget {
                if !remove(self, at..self.best.steps.len().min(at + size)) {
                    at += size;
                }
            }
            size /= 2;
        }
        self.best.steps.len() < before
    }

    fn remove(&mut self, part: Range<usize>) -> bool {
        let steps = &self.best.steps;
        self.adopt([&steps[..part.start], &steps[part.end..]].concat())
    }

    fn remove_and_renumber(&mut self, part: Range<usize>) -> bool {
        let Self { copies, best, references, .. } = self;
        let references = references.get_or_init(|| References::of(copies, &best.steps));
        let mut lists = Vec::new();
        if let Some(references) = references {
            let without =
                |keeps_orphans| references.without(copies, &best.steps, part.clone(), keeps_orphans);
            lists.extend([false, true].map(without));
            lists.dedup_by_key(|steps| steps.len());
        }
        lists.into_iter().any(|steps| self.adopt(steps)) || self.remove(part)
    }

    fn simplify_commands(&mut self) -> bool {
        let (mut has_changed, mut at) = (false, 0);
        while let Some(Step { gap, command, .. }) = self.best.steps.get(at).cloned()
            && self.best.steps.len() < self.budget
        {
            let sooner = (gap != 0).then(|| Step::new(0, command.clone()));
            let simpler =
                (self.copies.shrink)(&command).take(MAX_SIMPLER).map(|command| Step::new(gap, command));
            // Equal commands often have to stay equal, so they change together first.
            let text = format!("{command:?}");
            let equal: Vec<_> = (at..self.best.steps.len())
                .filter(|other| format!("{:?}", self.best.steps[*other].command) == text)
                .collect();
            let places = [&equal[..], &equal[..1]];
            let is_simpler = sooner.into_iter().chain(simpler).any(|step| {
                places[..equal.len().min(2)].iter().any(|places| {
                    let mut steps = self.best.steps.clone();
                    for &place in *places {
                        steps[place] = Step { clock: steps[place].clock, ..step.clone() };
                    }
                    self.adopt(steps)
                })
            });
            has_changed |= is_simpler;
            at += usize::from(!is_simpler);
        }
        has_changed
    }

    /// Replaces each text by a shorter word. A reused text may be the ID of something else, and would seem to
    /// be a part of the cause.
    fn shorten_texts(&mut self) -> bool {
        let fields = self.best.steps.iter().take(MAX_EDITED_COMMANDS).flat_map(|step| step.command.fields());
        let mut texts = Vec::new();
        for field in fields.filter(|field| matches!(&field.value, Scalar::Text(text) if text.len() > 3)) {
            texts.extend((!texts.contains(&field.value)).then(|| field.value.clone()));
        }

        let mut has_changed = false;
        for (text, word) in texts.iter().zip(WORDS.iter().cycle()) {
            has_changed |= self.adopt_with(self.best.steps.clone(), text, &Scalar::text(word));
        }
        has_changed
    }

    /// Removes a command that leads from one key to another, as a rename does, by making both keys equal.
    fn remove_detours(&mut self) -> bool {
        let before = self.best.steps.len();
        for at in (0..before.min(MAX_EDITED_COMMANDS)).rev() {
            let mut steps = self.best.steps.clone();
            let Some(detour) = (at < steps.len()).then(|| steps.remove(at)) else { continue };
            let keys = detour.command.fields().iter().filter(|field| !field.is_shape());
            let mut pairs = keys.clone().zip(keys.skip(1)).filter(|(one, other)| one.kind == other.kind);
            if let Some((one, other)) = pairs.next() {
                let _ = self.adopt_with(steps.clone(), &one.value, &other.value)
                    || self.adopt_with(steps, &other.value, &one.value);
            }
        }
        self.best.steps.len() < before
    }

    /// As [`adopt`](Self::adopt), if all these commands can get a new value in place of an old one.
    fn adopt_with(&mut self, mut steps: Vec<Step>, old: &Scalar, new: &Scalar) -> bool {
        let is_short = steps.len() <= MAX_EDITED_COMMANDS;
        let Some(edit) = self.copies.edit.as_ref().filter(|_| is_short) else { return false };

        let mut has_edit = false;
        for step in &mut steps {
            let mut wanted = step.command.fields().to_vec();
            for field in wanted.iter_mut().filter(|field| field.value == *old && field.admits(new)) {
                field.value.clone_from(new);
                has_edit = true;
            }
            step.command = edit(&step.command, &wanted);
        }

        let is_gone = steps.iter().flat_map(|step| step.command.fields()).all(|field| field.value != *old);
        has_edit && is_gone && self.adopt(steps)
    }

    /// A clock that counts seconds shows in no quick try. So the removals of all adjacent parts are tried at
    /// once, over one second. Returns true if one of them keeps the flaw.
    fn remove_commands_later(&mut self) -> bool {
        let (steps, length) = (&self.best.steps, self.best.steps.len());
        if !(2..=MAX_CLOCK_COMMANDS).contains(&length) {
            return false;
        }
        let cuts = (0..length).step_by(length.div_ceil(CLOCK_PARTS)).chain([length]);
        let lists = cuts.clone().flat_map(|start| {
            let ends = cuts.clone().filter(move |end| start < *end);
            ends.map(move |end| [&steps[..start], &steps[end..]].concat())
        });
        let lists = lists.filter(|steps| has_first_date(steps));
        self.copies
            .examine_later(&Vec::from_iter(lists), Sampling::Dense)
            .map(|(_, flaw)| self.best = flaw)
            .is_some()
    }

    /// Keeps these commands if they violate the same invariant.
    fn adopt(&mut self, steps: Vec<Step>) -> bool {
        let (copies, invariant) = (self.copies, self.best.broken.invariant);
        let overhead =
            if [laws::NO_STATICS, laws::ANY_HOST, laws::DUE_TICK, laws::ENDLESS_TICKS].contains(&invariant) {
                SLOW_TRY_COMMANDS
            } else {
                1
            };
        let Some(budget) = self.budget.checked_sub(steps.len() + overhead) else { return false };
        self.budget = budget;
        if !has_first_date(&steps) {
            return false;
        }

        let flaw = match (self.best.copies.len(), invariant) {
            (1, _) => copies.observe(&steps, Mode::Original, Sampling::Never).err(),
            (_, laws::DETERMINISTIC) => {
                copies.observe(&steps, Mode::Original, Sampling::Dense).ok().and_then(|first| {
                    // A clock that counts milliseconds has moved then.
                    std::thread::sleep(Duration::from_micros(1_100));
                    (0..if steps.len() <= 8 { 32 } else { 8 })
                        .find_map(|_| copies.compare_again(&steps, &first, Sampling::Dense))
                })
            }
            #[cfg(feature = "simulator")]
            (_, laws::NO_STATICS | laws::ANY_HOST) => copies.examine_process(&steps),
            (..) => copies.examine(&steps, Sampling::Dense).err(),
        };
        let Some(flaw) = flaw.filter(|flaw| flaw.broken.invariant == invariant) else { return false };
        self.best = flaw;
        self.references.take();
        true
    }
}

/// Returns false if only a later command has a date. The clock could jump by decades then.
fn has_first_date(steps: &[Step]) -> bool {
    steps.iter().position(|step| matches!(step.clock, Clock::Shows(_))).is_none_or(|first| first == 0)
}
