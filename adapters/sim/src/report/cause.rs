//! Finds the faults without which a run passes, by [replays](crate::world::replay) that leave them out.
//!
//! Whenever a replay with fewer faults still fails, it replaces the run (delta debugging; Zeller and
//! Hildebrandt, 2002). That also separates two faults of which either would do the harm.
//!
//! A lost heartbeat may seem necessary only because it delays an election into a race. So a fault is also
//! left out of runs with other delays and requests. If one of them fails, that fault was not the cause.

use super::shrink::{SETUP_STEPS, is_same_violation};
use crate::base::laws::{BOUNDED_STEPS, NO_PANIC};
use crate::base::panics;
use crate::trace::{Happening, TraceEvent};
use crate::world::replay::{Changes, Harm, Incident, Journal, Replay, Variation};
use crate::{Outcome, ProcessFault, Simulation, Violation};
use quorate::Rng;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::{Arc, Mutex};

/// Only so many faults, the last of a run, are tested one by one and listed.
const MAX_SUSPECTS: usize = 6;
/// Runs with other delays, with a fault and without it.
const MAX_TIMINGS: u64 = 32;
/// Runs with any other decisions that try to do without a fault.
const MAX_VARIATIONS: u64 = 300;
/// The first messages that a lasting fault loses. Each is delivered in a replay of its own.
const MAX_SPARED: usize = 24;
/// A replay that should reach its end is given up after this many further steps.
const MAX_FURTHER_STEPS: u64 = 1_000_000;

/// A failing run with as few faults as were found, and the role of each.
pub(super) struct Findings {
    pub(super) events: Vec<TraceEvent>,
    pub(super) incidents: Vec<Incident>,
    /// The last incidents, in their order. Empty if no fault is needed.
    pub(super) suspects: Vec<Suspect>,
    /// The position of the turning point among the suspects, and the beginning of the run without it.
    pub(super) turning_point: Option<(usize, Vec<TraceEvent>)>,
}

/// A fault without which the violation does not occur.
pub(super) struct Suspect {
    pub(super) incident: Incident,
    /// The invariant that the run without it violates instead of passing.
    pub(super) other_violation: Option<&'static str>,
    /// False if the budget did not allow runs with other delays.
    pub(super) is_varied: bool,
    /// The runs with other delays, and how many of them fail with the fault. None does without it.
    pub(super) timings: u64,
    pub(super) failed_timings: u64,
    /// The frames that it loses, if it is a partition or another lasting loss.
    pub(super) lost: Vec<u32>,
    /// Some of these frames with which the run passes, or none.
    pub(super) decisive: Range<u32>,
    /// It is a partition whose own losses do not matter. It is needed because it ends an earlier partition.
    pub(super) only_heals: bool,
}

impl Suspect {
    /// If other delays nearly always hide the failure anyway, passing without the fault says little.
    pub(super) const fn may_only_shift_timing(&self) -> bool {
        8 * self.failed_timings < self.timings
    }
}

/// A search for the cause of one violation. Its budget counts steps, so it repeats exactly.
struct Inquiry<'r> {
    run: &'r dyn Fn(Simulation) -> Outcome,
    simulation: &'r Simulation,
    /// The failing run with the fewest faults so far.
    journal: Arc<Journal>,
    violation: Violation,
    digest: u64,
    rng: Rng,
    left_steps: u64,
}

/// Returns `None` if the simulation does not fail in the same way twice.
pub(super) fn find(
    run: &dyn Fn(Simulation) -> Outcome,
    simulation: &Simulation,
    budget_steps: u64,
) -> Option<Findings> {
    let (Outcome { violation, report, .. }, journal) = replay(run, simulation.clone(), Replay::default())?;
    let (violation, journal, digest) = (violation?, journal.into(), report.digest);
    let mut inquiry =
        Inquiry { run, simulation, journal, violation, digest, rng: Rng::new(1), left_steps: 0 };
    if !inquiry.adopt(Changes::default(), inquiry.horizon()) {
        return None;
    }
    inquiry.left_steps = budget_steps / 3;
    inquiry.omit_needless_faults();
    inquiry.left_steps += budget_steps / 3;
    while inquiry.omit_fault_by_variation() {}
    inquiry.left_steps += budget_steps / 3;
    // Each round that has no result has removed a fault.
    let suspects = (0..=inquiry.count()).find_map(|_| inquiry.test_suspects())?;
    inquiry.conclude(suspects)
}

impl Inquiry<'_> {
    fn omit_needless_faults(&mut self) {
        if self.count() == 0 || self.adopt(without(0..self.count()), self.end()) {
            return;
        }
        self.omit_last_faults(Self::horizon);
        let mut size = self.count().div_ceil(2);
        while size > 0 && self.left_steps > 0 {
            let before = self.count();
            for first in (0..before).step_by(size).rev() {
                if first < self.count() && self.left_steps > 0 {
                    self.omit(first..first + size);
                }
            }
            size = if self.count() < before { size.div_ceil(2) } else { size / 2 };
        }
    }

    /// Bisects, whatever the budget. Leaving out the last faults disturbs no other fault.
    fn omit_last_faults(&mut self, max_steps: fn(&Self) -> u64) {
        let mut least = 0;
        while least < self.count() {
            let middle = least.midpoint(self.count());
            if !self.adopt(without(middle..self.count()), max_steps(self)) {
                least = middle + 1;
            }
        }
    }

    fn omit(&mut self, omitted: Range<usize>) -> bool {
        [true, false].into_iter().any(|omits_shifted| {
            self.adopt(Changes { omits_shifted, ..without(omitted.clone()) }, self.horizon())
        })
    }

    /// Returns true if a run with other decisions fails without one of the faults, or without all.
    fn omit_fault_by_variation(&mut self) -> bool {
        let count = self.count();
        for round in 0..MAX_VARIATIONS {
            let each = (0..count).rev().map(|at| at..at + 1);
            for omitted in (count > 1).then_some(0..count).into_iter().chain(each) {
                if self.left_steps == 0 {
                    return false;
                }
                let first_step = (round % 2) * self.journal.incidents[omitted.start].step;
                let one_in = [None, Some(32), Some(8), Some(3), Some(1)][round as usize % 5];
                let variation = self.variation(first_step, one_in);
                if self.adopt(Changes { variation, ..without(omitted) }, self.horizon()) {
                    return true;
                }
            }
        }
        false
    }

    /// Returns `None` if one of the faults has turned out to be needless.
    fn test_suspects(&mut self) -> Option<Vec<Suspect>> {
        if self.left_steps == 0 {
            // Otherwise each of hundreds of faults might take a round of its own.
            self.omit_last_faults(Self::end);
        }
        let mut suspects = Vec::new();
        for at in (0..self.count()).rev().take(MAX_SUSPECTS) {
            if suspects.is_empty() || self.left_steps > 0 {
                suspects.insert(0, self.test_suspect(at)?);
            }
        }
        Some(suspects)
    }

    fn test_suspect(&mut self, at: usize) -> Option<Suspect> {
        let (incident, omission) = (self.journal.incidents[at], without(at..at + 1));
        let is_varied = self.left_steps > 0;
        let tries =
            if is_varied { (self.left_steps / (8 * self.horizon())).clamp(2, MAX_TIMINGS) } else { 0 };
        let other_violation = match self.replay(omission.clone(), self.end(), false) {
            Some((outcome, journal)) if self.fails(&outcome) => {
                self.replace(outcome, journal);
                return None;
            }
            Some((outcome, _)) => outcome.violation.map(|violation| violation.invariant),
            None => Some(NO_PANIC),
        };
        let (mut timings, mut failed_timings) = (0, 0);
        for _ in 0..tries {
            let variation = self.variation(incident.step + 1, None);
            if self.adopt(Changes { variation: variation.clone(), ..omission.clone() }, self.horizon()) {
                return None;
            }
            let control = self.replay(Changes { variation, ..Changes::default() }, self.horizon(), false);
            // A run with fixed delays has no other timing.
            if let Some((outcome, _)) = control.filter(|(outcome, _)| outcome.report.digest != self.digest) {
                timings += 1;
                failed_timings += u64::from(self.fails(&outcome));
            }
        }
        Some(Suspect {
            incident,
            other_violation,
            is_varied,
            timings,
            failed_timings,
            lost: Vec::new(),
            decisive: 0..0,
            only_heals: false,
        })
    }

    fn conclude(mut self, mut suspects: Vec<Suspect>) -> Option<Findings> {
        let (recorded, _) = self.replay(Changes::default(), self.horizon(), true)?;
        let events = self.fails(&recorded).then_some(recorded.events)?;
        let (incidents, first) = (self.journal.incidents.clone(), self.count() - suspects.len());
        for (at, suspect) in suspects.iter_mut().enumerate().rev() {
            let lost = lost_by(&incidents[first + at..], &events);
            suspect.only_heals = self.only_heals(suspect.incident, &lost, &events);
            if suspect.only_heals {
                continue;
            }
            suspect.decisive = self.decisive_frames(&first_of_each_kind(&lost, &events)).unwrap_or_default();
            suspect.lost = lost.into_iter().map(|(_, frame)| frame).collect();
        }
        let weight =
            |it: &Suspect| (!it.only_heals, it.other_violation.is_none(), !it.may_only_shift_timing());
        let turning_point = (0..suspects.len()).max_by_key(|at| weight(&suspects[*at])).map(|at| {
            let passed = self.replay(without(first + at..first + at + 1), self.horizon(), true);
            let mut events = passed.map(|(outcome, _)| outcome.events).unwrap_or_default();
            events.retain(|event| {
                !matches!(&event.what, Happening::Violation { invariant, .. } if invariant == BOUNDED_STEPS)
            });
            (at, events)
        });
        Some(Findings { events, incidents, suspects, turning_point })
    }

    /// Returns true if a partition restores a link, and the run also fails if it loses no message.
    fn only_heals(&mut self, incident: Incident, lost: &[(u64, u32)], events: &[TraceEvent]) -> bool {
        let cut_before = |step| {
            let cut = events.iter().rev().find_map(|event| match &event.what {
                Happening::Links { cut } if event.step < step => Some(&cut[..]),
                _ => None,
            });
            cut.unwrap_or_default()
        };
        let (before, after) = (cut_before(incident.step), cut_before(incident.step + 1));
        let is_partition = matches!(incident.harm, Harm::Process(fault) if fault.is_partition());
        if !is_partition || before.iter().all(|link| after.contains(link)) {
            return false;
        }
        let Some((_, first)) = lost.first() else { return true };
        let changes = Changes { spared: *first..u32::MAX, ..Changes::default() };
        self.replay(changes, self.horizon(), false).is_some_and(|(outcome, _)| self.fails(&outcome))
    }

    /// The first lost message, or the first ones of one step, with which the run passes.
    fn decisive_frames(&mut self, lost: &[(u64, u32)]) -> Option<Range<u32>> {
        for together in lost[..lost.len().min(MAX_SPARED)].chunk_by(|one, next| one.0 == next.0) {
            let ((step, first), (_, last)) = (together[0], together[together.len() - 1]);
            let each = together.iter().map(|(_, frame)| *frame..frame + 1);
            for spared in each.chain((first < last).then_some(first..last + 1)) {
                if self.left_steps > 0 && self.passes_with(spared.clone(), step) {
                    return Some(spared);
                }
            }
        }
        None
    }

    fn passes_with(&mut self, spared: Range<u32>, step: u64) -> bool {
        let changes = Changes { spared, ..Changes::default() };
        let is_robust = (0..MAX_TIMINGS / 4).all(|_| {
            let varied = Changes { variation: self.variation(step, None), ..changes.clone() };
            self.replay(varied, self.horizon(), false).is_some_and(|(outcome, _)| !self.fails(&outcome))
        });
        is_robust && self.replay(changes, self.end(), false).is_some_and(|(it, _)| it.violation.is_none())
    }

    /// Replaces the run by a replay, if that still fails. Returns whether it does.
    fn adopt(&mut self, changes: Changes, max_steps: u64) -> bool {
        let failed = self.replay(changes, max_steps, false).filter(|(outcome, _)| self.fails(outcome));
        failed.map(|(outcome, journal)| self.replace(outcome, journal)).is_some()
    }

    fn replace(&mut self, Outcome { violation, report, .. }: Outcome, journal: Journal) {
        self.violation = violation.expect("only a failing run replaces another");
        (self.journal, self.digest) = (journal.into(), report.digest);
    }

    fn replay(&mut self, changes: Changes, max_steps: u64, is_recorded: bool) -> Option<(Outcome, Journal)> {
        let simulation = Simulation { max_steps, is_recorded, ..self.simulation.clone() };
        let replayed = replay(self.run, simulation, Replay::of(Arc::clone(&self.journal), changes));
        let steps = replayed.as_ref().map_or(0, |(outcome, _)| outcome.report.events);
        self.left_steps = self.left_steps.saturating_sub(SETUP_STEPS + steps);
        replayed
    }

    fn variation(&mut self, first_step: u64, one_in: Option<u64>) -> Option<Variation> {
        Some(Variation { rng: Rng::new(self.rng.next()), first_step, one_in })
    }

    fn fails(&self, outcome: &Outcome) -> bool {
        outcome.violation.as_ref().is_some_and(|found| is_same_violation(found, &self.violation))
    }

    fn count(&self) -> usize {
        self.journal.incidents.len()
    }

    /// The steps within which a replay usually repeats the violation, if it does at all.
    const fn horizon(&self) -> u64 {
        2 * self.violation.step + 200
    }

    const fn end(&self) -> u64 {
        self.violation.step + MAX_FURTHER_STEPS
    }
}

fn without(omitted: Range<usize>) -> Changes {
    Changes { omitted, ..Changes::default() }
}

/// Returns `None` if the workload panics outside of its world.
fn replay(
    run: &dyn Fn(Simulation) -> Outcome,
    mut simulation: Simulation,
    replay: Replay,
) -> Option<(Outcome, Journal)> {
    let replay = Arc::new(Mutex::new(replay));
    simulation.rng.replay = Some(Arc::clone(&replay));
    let outcome = panics::catch(|| Ok(run(simulation))).ok()?;
    let journal = std::mem::take(&mut replay.lock().ok()?.journal);
    Some((outcome, journal))
}

/// The steps and numbers of the frames that the first incident loses, until one of its kind replaces it.
fn lost_by(incidents: &[Incident], events: &[TraceEvent]) -> Vec<(u64, u32)> {
    let changes_links =
        |step| events.iter().any(|it| it.step == step && matches!(it.what, Happening::Links { .. }));
    let fate_of = |incident: &Incident| match incident.harm {
        Harm::Process(ProcessFault::SelectiveLoss | ProcessFault::LargeFrameLoss) => Some("lost"),
        // A disk that hangs sometimes comes with a partition.
        Harm::Process(fault) if fault.is_partition() || changes_links(incident.step) => Some("cut"),
        Harm::Process(_) | Harm::Message(..) | Harm::Node(_) => None,
    };
    let wanted = fate_of(&incidents[0]);
    let end = incidents[1..].iter().find(|next| fate_of(next) == wanted).map_or(u64::MAX, |next| next.step);
    let has_own_fault =
        |frame| incidents.iter().any(|it| matches!(it.harm, Harm::Message(of, _) if of == frame));
    let lost = |event: &TraceEvent| match &event.what {
        Happening::Send { frame, fate, .. } if wanted == Some(fate) && !has_own_fault(*frame) => {
            Some((event.step, *frame))
        }
        _ => None,
    };
    events.iter().filter(|event| (incidents[0].step..end).contains(&event.step)).filter_map(lost).collect()
}

/// The first lost message of each name on each link. If the run passes with the tenth of many such messages,
/// and with no earlier one, that is rather luck than a cause.
fn first_of_each_kind(lost: &[(u64, u32)], events: &[TraceEvent]) -> Vec<(u64, u32)> {
    let (mut kinds, mut firsts) = (BTreeSet::new(), Vec::new());
    for TraceEvent { step, node, what, .. } in events {
        if let Happening::Send { frame, to, name, .. } = what
            && lost.binary_search(&(*step, *frame)).is_ok()
            && kinds.insert((node, to, name))
        {
            firsts.push((*step, *frame));
        }
    }
    firsts
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::Page;
    use crate::world::replay::Topic;
    use crate::{Coverage, Faults, MicrosRange, Report};

    /// A run of eight steps, each with a fault and a delay below 100. A fault takes a further random number.
    /// `violated` returns the invariant that these faults and delays violate, with the step.
    fn model(
        violated: impl Fn(&[bool], &[u64]) -> Option<(&'static str, u64)>,
    ) -> impl Fn(Simulation) -> Outcome {
        move |Simulation { mut rng, seed, .. }| {
            let step = |at: usize| {
                rng.begin_step(at as u64 + 1, at as u64, Topic::Node(0));
                let strikes = rng.strikes(at, Harm::Node("fails"));
                strikes.then(|| rng.below(2));
                (strikes, MicrosRange::new(0, 99).draw(&mut rng))
            };
            let (faults, delays): (Vec<_>, Vec<_>) = (0..8).map(step).unzip();
            let (detail, now, simulated) = Default::default();
            let violation = violated(&faults, &delays).map(|(invariant, step)| Violation {
                invariant,
                detail,
                seed,
                step,
                now,
            });
            let (faults, paths) = (Coverage::of(&[]), Coverage::of(&[]));
            let report = Report { events: 8, simulated, faults, paths, digest: delays.iter().sum() };
            Outcome::new(report, violation)
        }
    }

    fn findings(run: impl Fn(Simulation) -> Outcome) -> Findings {
        let mut seeds = (0..100_000).map(|seed| Simulation::new(seed, 3, Faults::none()));
        let failing = seeds.find(|seed| run(seed.clone()).violation.is_some()).expect("a seed fails");
        find(&run, &failing, 75_000).expect("it fails again")
    }

    /// Returns the faults that are named, if the run fails under this condition.
    fn causes(fails: impl Fn(&[bool], &[u64]) -> bool) -> Vec<usize> {
        let findings = findings(model(|faults, delays| fails(faults, delays).then_some(("safety", 8))));
        findings.suspects.iter().map(|suspect| suspect.incident.node).collect()
    }

    #[test]
    fn only_the_needed_faults_are_named() {
        assert_eq!(causes(|faults, _| faults[1] && faults[5]), [1, 5]);
        assert_eq!(causes(|_, _| true), [0; 0]);
    }

    #[test]
    fn one_of_two_sufficient_faults_is_named() {
        assert_eq!(causes(|faults, _| faults[2] || faults[6]), [2]);
    }

    #[test]
    fn fault_that_only_shifts_random_numbers_is_no_cause() {
        assert_eq!(causes(|faults, delays| faults[2] && delays[6..] == [7, 7]), [2]);
    }

    #[test]
    fn fault_that_only_delays_into_a_race_is_no_cause() {
        let meet =
            |faults: &[bool], delays: &[u64]| (delays[6] + 20 * u64::from(faults[5])).abs_diff(delays[7]) < 5;
        assert_eq!(causes(|faults, delays| faults[2] && meet(faults, delays)), [2]);
    }

    #[test]
    fn only_the_timings_that_fail_count_against_a_fault() {
        let suspect = |limit| {
            let run = model(|faults, delays| (faults[2] && delays[7] < limit).then_some(("safety", 8)));
            findings(run).suspects.remove(0)
        };
        let (certain, rare) = (suspect(100), suspect(1));
        assert!(certain.timings > 0 && certain.failed_timings == certain.timings);
        assert!(rare.may_only_shift_timing());
    }

    #[test]
    fn turning_point_is_the_last_fault_without_which_the_run_passes() {
        let found = findings(model(|faults, _| {
            (faults[1] && faults[3]).then_some(if faults[5] { ("safety", 7) } else { ("liveness", 8) })
        }));
        let others = Vec::from_iter(found.suspects.iter().map(|it| (it.incident.node, it.other_violation)));
        assert_eq!(others, [(1, None), (3, None), (5, Some("liveness"))]);
        assert_eq!(found.turning_point.map(|(at, _)| found.suspects[at].incident.node), Some(3));
    }

    #[test]
    fn summary_counts_the_faults_that_it_does_not_list() {
        let run = model(|faults, _| (faults == [true; 8]).then_some(("safety", 8)));
        let text = Page::investigate("", &run, &Simulation::new(0, 3, Faults::none()), "").summary();
        let text = Vec::from_iter(text.split_whitespace()).join(" ");
        assert!(text.contains(", 8 faults") && text.contains("could not remove 2 earlier faults"), "{text}");
        assert_eq!(text.matches("and also:").count(), 5, "{text}");
    }

    #[test]
    fn partition_loses_messages_until_the_next_partition() {
        let incidents =
            [(2, ProcessFault::Partition), (3, ProcessFault::DiskHang), (6, ProcessFault::QuorumLoss)]
                .map(|(step, fault)| Incident { step, micros: 0, node: 0, harm: Harm::Process(fault) });
        let send = |(frame, fate): (u32, &str)| {
            let (name, text) = Default::default();
            let what = Happening::Send { frame, to: 2, name, text, fate: fate.into() };
            TraceEvent { step: frame.into(), micros: 0, node: 1, what }
        };
        let mut events =
            Vec::from_iter((1..).zip(["cut", "cut", "delivered", "lost", "cut", "cut"]).map(send));
        assert_eq!(lost_by(&incidents, &events), [(2, 2), (5, 5)]);
        assert_eq!(lost_by(&incidents[1..], &events), []);
        events[2].what = Happening::Links { cut: vec![(1, 2)] };
        assert_eq!(lost_by(&incidents[1..], &events), [(5, 5)]);
    }
}
