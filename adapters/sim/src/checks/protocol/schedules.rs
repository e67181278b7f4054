//! Runs all schedules with few deviations from a run without faults.
//!
//! Most mistakes need only one or two faults, at the right moments. So the search bounds their number, as
//! delay-bounded scheduling does (Emmi, Qadeer and Rakamarić, 2011). Each schedule is an ordinary run from
//! the start. Unlike [`explore`](crate::explore), this compares no states and keeps the clocks true, so it
//! works with any workload.

use crate::base::laws;
use crate::world::aim::{Aim, Choice};
use crate::{Deviation, Faults, MicrosRange, Outcome, Simulation, Violation};
use std::time::Duration;

/// The latency and the duration of a sync, in microseconds, for each run without faults. On a slow network,
/// requests overlap. With a slow disk, an answer can arrive before a write is durable.
const SPEEDS: [(u64, u64); 4] = [(1_000, 200), (10_000, 25_000), (1_000, 5_000), (10_000, 200)];
/// The steps of all schedules with one and with two deviations, at one speed.
const BUDGETS: [u64; 2] = [50_000, 200_000];
/// The run without faults has this many steps to reach its choices.
const MAX_STEPS: u64 = 2_000;
/// A schedule continues for this many steps after the last of those choices, so that harm can show.
pub(super) const LAST_STEPS: u64 = 60;

type Run<'r> = &'r dyn Fn(Simulation) -> (Outcome, Aim);
/// A run that has violated an invariant.
type Found = Box<(Simulation, Violation)>;

/// The extent of the search at one speed.
pub(super) struct Searched {
    pub(super) schedules: usize,
    /// All schedules with one and with two deviations among this many first choices have run.
    pub(super) choices: [usize; 2],
}

/// A schedule that has run, and its choices.
struct Schedule {
    deviations: Vec<(usize, Deviation)>,
    choices: Vec<Choice>,
}

struct Search<'r> {
    run: Run<'r>,
    faultless: Simulation,
    max_steps: u64,
    budget: u64,
}

pub(super) fn search(seed: u64, nodes: usize, run: Run<'_>) -> Result<Vec<Searched>, Found> {
    let at_speed = |(offset, (latency, sync_time))| {
        let mut faults = Faults { duration: Duration::from_secs(10), ..Faults::none() };
        faults.network.latency = MicrosRange::new(latency, latency);
        faults.disk.sync_time = MicrosRange::new(sync_time, sync_time);
        let faultless = Simulation::new(seed.wrapping_add(offset), nodes, faults);
        Search { run, faultless, max_steps: MAX_STEPS, budget: 0 }.run_all()
    };
    (0..).zip(SPEEDS).map(at_speed).collect()
}

impl Search<'_> {
    fn run_all(mut self) -> Result<Searched, Found> {
        let mut schedules = vec![self.run_one(Vec::new())?];
        self.max_steps = schedules[0].choices.last().map_or(0, |choice| choice.step) + LAST_STEPS;
        let (mut searched, mut choices) = (Searched { schedules: 1, choices: [0; 2] }, usize::MAX);
        for (level, budget) in BUDGETS.into_iter().enumerate() {
            self.budget = budget;
            (schedules, choices) = self.extend(&schedules, choices)?;
            searched.schedules += schedules.len();
            searched.choices[level] = choices;
        }
        Ok(searched)
    }

    /// Adds one later deviation to each schedule in each way, choice by choice. Returns the new schedules,
    /// and the number of choices that are complete.
    fn extend(&mut self, shorter: &[Schedule], max_choices: usize) -> Result<(Vec<Schedule>, usize), Found> {
        let end = shorter.iter().map(|schedule| schedule.choices.len()).max().unwrap_or(0).min(max_choices);
        let mut longer = Vec::new();
        for number in 0..end {
            for Schedule { deviations, choices } in shorter {
                let is_later = deviations.last().is_none_or(|(last, _)| *last < number);
                for &option in
                    choices.get(number).filter(|_| is_later).map_or(&[][..], |choice| choice.options)
                {
                    if self.budget == 0 {
                        return Ok((longer, number));
                    }
                    longer.push(self.run_one([deviations, &[(number, option)][..]].concat())?);
                }
            }
        }
        Ok((longer, end))
    }

    fn run_one(&mut self, deviations: Vec<(usize, Deviation)>) -> Result<Schedule, Found> {
        let whole = self.faultless.clone().deviating(&deviations);
        let mut beginning = whole.clone();
        beginning.max_steps = self.max_steps;
        let (Outcome { report, violation, .. }, Aim { choices, counts, .. }) = (self.run)(beginning);
        if let Some(violation) = violation.filter(|violation| violation.invariant != laws::BOUNDED_STEPS) {
            return Err(Box::new((whole, violation)));
        }
        // A step may have many outputs, and a world has a link for each pair of nodes.
        let steps = report.events.max(counts.messages + counts.writes + counts.events);
        self.budget = self.budget.saturating_sub(steps + whole.nodes.pow(2) as u64);
        Ok(Schedule { deviations, choices })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Coverage, Report};

    #[test]
    fn search_runs_each_deviation_and_each_pair() {
        let run = |_| {
            let (faults, paths) = (Coverage::of(&[]), Coverage::of(&[]));
            let report = Report { events: 1, simulated: Duration::ZERO, faults, paths, digest: 0 };
            let mut aim = Aim::default();
            aim.choices = vec![Choice { step: 1, options: &[Deviation::Lose, Deviation::Delay] }; 4];
            (Outcome::new(report, None), aim)
        };
        let searched = search(0, 3, &run).expect("nothing is violated");
        assert_eq!((searched[0].schedules, searched[0].choices), (1 + 4 * 2 + 6 * 2 * 2, [4, 4]));
    }
}
