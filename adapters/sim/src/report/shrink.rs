//! Finds a shorter run with the same violation.
//!
//! The result has to follow from a few numbers, so that a printed test can repeat it. So shrinking is a
//! search among runs that are simpler, or that share a past with the best one so far. Its budget counts
//! steps, so it repeats exactly.

use crate::base::laws;
use crate::base::panics;
use crate::{DiskFaults, Faults, MicrosRange, NetworkFaults, Outcome, Simulation, Violation};
use quorate::Rng;
use std::time::Duration;

/// A world takes about as long to start as for this many steps.
pub(super) const SETUP_STEPS: u64 = 25;
/// New seeds for one simplification, and forks in one round.
const TRIES: usize = 16;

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

    pub(super) fn shrink(mut self, original: &Simulation, budget_steps: u64) -> Simulation {
        let mut best = (original.clone(), self.wanted.step);
        // A simpler run may be longer at first. The last third of the budget only shortens it.
        let (simplified_at, end) = (budget_steps / 3 * 2, budget_steps);
        best = self.leap(original, budget_steps / 3).unwrap_or(best);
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
        if best.1 <= self.wanted.step { best.0 } else { original.clone() }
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

    /// The step at which a run fails in the wanted way, if that is before `limit`.
    fn fails(&mut self, run: &Simulation, limit: u64) -> Option<u64> {
        let mut run = run.clone();
        run.max_steps = limit;
        // A workload may refuse so few nodes.
        let outcome = panics::catch(|| Ok((self.run)(run))).ok();
        self.spent_steps += SETUP_STEPS + outcome.as_ref().map_or(0, |outcome| outcome.report.events);
        let is_same = |found: &Violation| is_same_violation(found, &self.wanted);
        outcome?.violation.filter(is_same).map(|found| found.step).filter(|step| *step < limit)
    }

    const fn new_seed(&mut self) -> u64 {
        self.rng.below(1_000_000)
    }
}

/// Two panics are the same violation only if they come from the same line.
pub(super) fn is_same_violation(one: &Violation, other: &Violation) -> bool {
    let [here, there] = [one, other].map(|violation| violation.detail.rsplit(" at ").next());
    one.invariant == other.invariant && (one.invariant != laws::NO_PANIC || here == there)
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
                actions: std::mem::take(&mut faults.actions),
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
