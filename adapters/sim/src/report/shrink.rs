//! Finds a shorter run with the same violation, and the step from which a run was bound to fail.
//!
//! A run cannot be edited: without one of its faults, all later decisions differ. So shrinking is a search
//! among runs that are simpler, or that share a past with the best one so far. Its budget counts steps, so it
//! repeats exactly.

use crate::world::panics::{self, NO_PANIC};
use crate::{DiskFaults, Faults, MicrosRange, NetworkFaults, Outcome, Simulation, Violation};
use quorate::Rng;
use std::time::Duration;

/// A world takes about as long to start as for this many steps.
const SETUP_STEPS: u64 = 25;
/// New seeds for one simplification, and forks in one round.
const TRIES: usize = 16;
/// Forks at one point of the curve.
const FORKS: u32 = 32;

/// A step, the forks from there that fail, and all that were tried.
pub(super) type Odds = (u64, u32, u32);

/// Runs that fail as one violation does.
pub(super) struct Search<'r> {
    run: &'r dyn Fn(Simulation) -> Outcome,
    wanted: Violation,
    rng: Rng,
    spent_steps: u64,
}

impl<'r> Search<'r> {
    pub(super) const fn new(run: &'r dyn Fn(Simulation) -> Outcome, wanted: Violation) -> Self {
        Self { run, wanted, rng: Rng::new(1), spent_steps: 0 }
    }

    /// Returns a run and the step of its violation.
    pub(super) fn shrink(&mut self, original: &Simulation, budget_steps: u64) -> (Simulation, u64) {
        let (start, mut best) = (self.spent_steps, (original.clone(), self.wanted.step));
        // A simpler run may be longer at first. The last third of the budget only shortens it.
        let (simplified_at, end) = (start + budget_steps / 3 * 2, start + budget_steps);
        best = self.leap(original, start + budget_steps / 3).unwrap_or(best);
        let mut improved_at = self.spent_steps;
        while self.spent_steps < end.min(improved_at + budget_steps / 3) {
            let before = best.1;
            for simpler in 0..SIMPLIFICATIONS + best.0.faults.processes.len() * 2 {
                if self.spent_steps < simplified_at && self.simplify(&mut best, simpler) {
                    improved_at = self.spent_steps;
                }
            }
            for _ in 0..8 * TRIES {
                // Tries that end early are cheap, and gain much.
                let limit = best.1 >> self.rng.below(4).saturating_sub(1);
                let other = self.vary(&best.0, limit);
                let shorter = (self.spent_steps < end).then(|| self.fails(&other, limit)).flatten();
                best = shorter.map_or(best, |step| (other, step));
            }
            improved_at = if best.1 < before { self.spent_steps } else { improved_at };
        }
        if best.1 <= self.wanted.step { best } else { (original.clone(), self.wanted.step) }
    }

    /// Tries short runs of three nodes with one or two kinds of faults in quick succession, longer ones more
    /// seldom. If one of them fails, that saves many small steps with long runs.
    fn leap(&mut self, original: &Simulation, end: u64) -> Option<(Simulation, u64)> {
        let kinds = &original.faults.processes;
        while self.spent_steps < end && !kinds.is_empty() {
            let (seed, reliable) =
                (self.new_seed(), [2, 3, 4, 8].map(|which| (which, self.rng.below(4) > 0)));
            let removed = reliable.into_iter().filter_map(|(which, is_removed)| is_removed.then_some(which));
            let mut run = removed.chain([0, 6]).fold(reseeded(original, seed), simplified);
            let count = 1 + self.rng.below(2);
            run.faults.processes =
                (0..count).map(|_| kinds[self.rng.below(kinds.len() as u64) as usize]).collect();
            run.faults.processes.dedup();
            run.faults.interval = self.short_interval();
            let limit = (200 << self.rng.next().trailing_zeros().min(5)).min(self.wanted.step);
            if let Some(step) = self.fails(&run, limit) {
                return Some((run, step));
            }
        }
        None
    }

    fn short_interval(&mut self) -> MicrosRange {
        MicrosRange::new(1_000, [20_000, 100_000, 400_000][self.rng.below(3) as usize])
    }

    /// A fork before `limit`, or a new seed. Faults that follow each other faster make a violation come
    /// sooner.
    fn vary(&mut self, run: &Simulation, limit: u64) -> Simulation {
        let (step, seed) = (1 + self.rng.below(limit), self.new_seed());
        let mut fresh = reseeded(run, seed);
        match self.rng.below(8) {
            0..4 => return run.clone().fork(step, seed),
            4 => {}
            _ => (fresh.nodes, fresh.faults.interval) = (run.nodes.min(3), self.short_interval()),
        }
        fresh
    }

    fn simplify(&mut self, best: &mut (Simulation, u64), which: usize) -> bool {
        let simpler = simplified(best.0.clone(), which);
        if (simpler.nodes, &simpler.faults) == (best.0.nodes, &best.0.faults) {
            return false;
        }
        let limit = (2 * best.1).max(400).min(self.wanted.step + 1);
        for attempt in 0..TRIES {
            let other = if attempt == 0 { simpler.clone() } else { reseeded(&simpler, self.new_seed()) };
            if let Some(step) = self.fails(&other, limit) {
                *best = (other, step);
                return true;
            }
        }
        false
    }

    /// How many futures fail from some steps of a run, which fails at `last`. Half of the points are spread
    /// evenly, and the others halve the steepest rise.
    pub(super) fn odds(&mut self, run: &Simulation, last: u64, budget_steps: u64) -> Vec<Odds> {
        let (limit, end) = (2 * last + 100, self.spent_steps + budget_steps);
        let affordable = budget_steps / (limit + SETUP_STEPS);
        let forks = (affordable / 24).clamp(4, FORKS.into()) as u32;
        let points = (affordable / u64::from(forks) / 2).clamp(2, 48).min(last);
        let measure = |search: &mut Self, step| {
            let fails = |_: &u32| {
                let seed = search.new_seed();
                search.fails(&run.clone().fork(step, seed), limit).is_some()
            };
            (step, (0..forks).filter(fails).count() as u32, forks)
        };
        let mut odds: Vec<Odds> = (0..points).map(|at| measure(self, 1 + last * at / points)).collect();
        odds.push((last + 1, forks, forks));
        while self.spent_steps < end {
            let rise = |at: &usize| odds[*at].1.saturating_sub(odds[at - 1].1);
            let gaps = (1..odds.len()).filter(|at| odds[*at].0 > odds[at - 1].0 + 1 && 5 * rise(at) > forks);
            let Some(at) = gaps.max_by_key(rise) else { break };
            odds.insert(at, measure(self, odds[at - 1].0.midpoint(odds[at].0)));
        }
        // A fork at a step decides that step anew. The page shows the odds once the step before has happened.
        odds.into_iter().map(|(step, fails, tries)| (step - 1, fails, tries)).collect()
    }

    /// The step at which a run fails in the wanted way, if that is before `limit`.
    fn fails(&mut self, run: &Simulation, limit: u64) -> Option<u64> {
        let mut run = run.clone();
        run.max_steps = limit;
        // A workload may refuse so few nodes.
        let outcome = panics::catch(|| Ok((self.run)(run))).ok();
        self.spent_steps += SETUP_STEPS + outcome.as_ref().map_or(0, |outcome| outcome.report.events);
        let place = |violation: &Violation| violation.detail.rsplit(" at ").next().map(str::to_owned);
        let is_same = |found: &Violation| {
            found.invariant == self.wanted.invariant
                && (found.invariant != NO_PANIC || place(found) == place(&self.wanted))
        };
        outcome?.violation.filter(is_same).map(|found| found.step).filter(|step| *step < limit)
    }

    const fn new_seed(&mut self) -> u64 {
        self.rng.below(1_000_000)
    }
}

fn reseeded(run: &Simulation, seed: u64) -> Simulation {
    Simulation::new(seed, run.nodes, run.faults.clone())
}

/// The number of simplifications before those of single kinds of faults.
const SIMPLIFICATIONS: usize = 11;

fn simplified(mut run: Simulation, which: usize) -> Simulation {
    let (Simulation { nodes, faults, .. }, none) = (&mut run, Faults::none());
    let reliable = NetworkFaults { latency: faults.network.latency, ..NetworkFaults::NONE };
    let kinds = faults.processes.len();
    match which {
        0 => *nodes = (*nodes).min(3),
        1 => *nodes = (*nodes - 1).max(3).min(*nodes),
        2 => faults.network = reliable,
        3 => faults.network = NetworkFaults { drop: faults.network.drop, ..reliable },
        4 => {
            faults.disk =
                DiskFaults { loses_synced_writes: faults.disk.loses_synced_writes, ..DiskFaults::NONE }
        }
        5 => {
            let Faults { duration, outage, network, disk, interval, span, aimed, usual_delays, .. } = *faults;
            let processes = std::mem::take(&mut faults.processes);
            *faults = Faults {
                duration,
                outage,
                network,
                disk,
                processes,
                interval,
                span,
                aimed,
                deviations: faults.deviations,
                usual_delays,
                ..none
            };
        }
        6 => faults.outage = Duration::ZERO,
        7 => (faults.aimed, faults.deviations) = (0, 0),
        8 => (faults.network.latency, faults.usual_delays) = (MicrosRange::new(500, 5_000), None),
        9 => faults.processes.clear(),
        10 => faults.duration = (faults.duration / 2).max(Duration::from_millis(500)).min(faults.duration),
        _ => match which - SIMPLIFICATIONS {
            kind if kind < kinds => faults.processes = vec![faults.processes[kind]],
            kind if kind < 2 * kinds => _ = faults.processes.remove(kind - kinds),
            _ => {}
        },
    }
    run
}
