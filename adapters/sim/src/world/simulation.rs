//! The parameters and the result of one run, without the types of its machine.

use crate::trace::TraceEvent;
use crate::world::aim::{Aim, Deviation};
use crate::world::faults::{Faults, ProcessFault};
use crate::world::rng::SimRng;
use crate::world::workload::Workload;
use crate::world::{MAX_STEPS, Report, Violation, World, exceptions};
use quorate::{DurableMachine, Rng};
use std::collections::BTreeSet;
use std::time::Duration;

/// The parameters of one run: seed, number of nodes, faults and forks.
#[derive(Clone, Debug)]
pub struct Simulation {
    pub(crate) rng: SimRng,
    pub(crate) seed: u64,
    pub(crate) nodes: usize,
    pub(crate) faults: Faults,
    pub(crate) forks: Vec<(u64, u64)>,
    pub(crate) deviations: Option<Vec<(usize, Deviation)>>,
    pub(crate) max_steps: u64,
    pub(crate) is_recorded: bool,
}

impl Simulation {
    /// A run whose faults follow from the seed.
    #[must_use]
    pub fn random(seed: u64, nodes: usize) -> Self {
        Self::new(seed, nodes, Faults::random(&mut SimRng::seeded(seed)))
    }

    /// A run with the given faults.
    #[must_use]
    pub fn new(seed: u64, nodes: usize, faults: Faults) -> Self {
        Self::with_rng(SimRng::for_world(seed), seed, nodes, faults)
    }

    /// A short run that the input of a fuzzer controls. The first three bytes are the seed, the number of
    /// nodes and the duration of the faults. Each further one is a random decision.
    #[must_use]
    pub fn from_input(bytes: &[u8]) -> Self {
        let byte = |at: usize| bytes.get(at).copied().unwrap_or(0);
        let (seed, nodes) = (byte(0).into(), [3, 3, 5, 3, 2, 3, 4, 1][usize::from(byte(1) % 8)]);
        let duration = Duration::from_millis(100 + 8 * u64::from(byte(2)));
        let mut rng = SimRng::taped(seed, bytes.get(3..).unwrap_or_default().to_vec());
        let faults = Faults { duration, outage: Duration::ZERO, ..Faults::random(&mut rng) };
        Self::with_rng(rng, seed, nodes, faults)
    }

    /// A run whose random decisions come from `rng`, as in [`World::with_rng`].
    #[must_use]
    pub const fn with_rng(rng: SimRng, seed: u64, nodes: usize, faults: Faults) -> Self {
        Self {
            rng,
            seed,
            nodes,
            faults,
            forks: Vec::new(),
            deviations: None,
            max_steps: MAX_STEPS,
            is_recorded: false,
        }
    }

    /// The same past with another future: from this step on, the random decisions follow from `seed`.
    #[must_use]
    pub fn fork(mut self, step: u64, seed: u64) -> Self {
        self.forks.retain(|(earlier, _)| *earlier < step);
        self.forks.push((step, seed));
        self
    }

    /// The same run with [deviations](Faults::deviations) at writes and events, in four of five seeds.
    #[must_use]
    pub const fn aimed(mut self) -> Self {
        self.faults.deviations = [200_000, 150_000, 300_000, 70_000, 0][(self.seed % 5) as usize];
        self
    }

    /// The same run with exactly these deviations, each at the choice with its number, from 0 to 79. Each
    /// message is a choice, and so is the end of each poll loop with an output or after a receipt.
    #[must_use]
    pub fn deviating(self, deviations: &[(usize, Deviation)]) -> Self {
        Self { deviations: Some(deviations.to_vec()), ..self }
    }

    /// The same run, whose [`Outcome`] has its events.
    #[must_use]
    pub fn recorded(self) -> Self {
        Self { is_recorded: true, ..self }
    }

    /// The same run with this number of nodes.
    #[must_use]
    pub fn with_nodes(self, nodes: usize) -> Self {
        Self { nodes, ..self }
    }

    /// The same run with these [actions of an operator](Faults::actions).
    #[must_use]
    pub fn with_actions(mut self, names: &[&'static str]) -> Self {
        self.faults.actions = names.to_vec();
        self
    }

    /// The same run with more nodes, up to nine in all.
    #[must_use]
    pub fn with_more_nodes(self, more: usize) -> Self {
        Self { nodes: (self.nodes + more).min(9), ..self }
    }

    /// The same run, maybe on a slow network or slow disks. A run without process faults stays as it is.
    #[must_use]
    pub fn with_slowness(mut self) -> Self {
        if !self.faults.processes.is_empty() {
            self.faults.add_slowness(&mut self.rng);
        }
        self
    }

    /// The same run. In a quarter of the seeds, nodes read by leases, and no clock jumps.
    #[must_use]
    pub fn with_leases(mut self) -> Self {
        let faults = &mut self.faults;
        if self.seed % 8 >= 6 && faults.processes.iter().any(|fault| *fault != ProcessFault::ClockJump) {
            faults.processes.retain(|fault| *fault != ProcessFault::ClockJump);
            faults.lease_drift_percent = u8::try_from(faults.max_drift_ppm.div_ceil(10_000)).ok();
        }
        self
    }

    /// The same run with a further node and time for several changes of the members. All nodes return in the
    /// end.
    #[must_use]
    pub fn for_operator(mut self) -> Self {
        self.faults.duration *= 2;
        self.faults.minority_stays_down = false;
        self.with_more_nodes(1).with_slowness()
    }

    /// The same run with the faults that only [whole nodes](crate::Checker::simulate) can have.
    #[must_use]
    pub fn for_replicas(mut self) -> Self {
        if !self.faults.processes.is_empty() {
            let Self { faults, rng, .. } = &mut self;
            let share = rng.choose(&[2, 5, 8]);
            faults.processes.extend(ProcessFault::OF_A_REPLICA.into_iter().filter(|_| rng.below(10) < share));
            faults.processes.extend(ProcessFault::GRAY.into_iter().filter(|_| rng.below(8) == 0));
            faults.max_batch_micros = rng.choose(&[0, 100, 3_000]);
            faults.duration = faults.duration * 3 / 2;
        }
        self.with_leases()
    }

    /// Spreads about the same number of faults over `factor` times as long, for a workload with slow steps.
    #[must_use]
    pub fn stretched(mut self, factor: u32) -> Self {
        let Faults { duration, interval, .. } = &mut self.faults;
        *duration *= factor;
        *interval =
            crate::MicrosRange::new(interval.min * u64::from(factor), interval.max * u64::from(factor));
        self
    }

    /// The seed that the workload is made from, and that a violation reports. A fork does not change it.
    #[must_use]
    pub const fn seed(&self) -> u64 {
        self.seed
    }

    /// The size of the cluster. Its nodes have the IDs from 1 to this number.
    #[must_use]
    pub const fn nodes(&self) -> usize {
        self.nodes
    }

    /// The faults of the run.
    #[must_use]
    pub const fn faults(&self) -> &Faults {
        &self.faults
    }

    /// The source of its decisions, for settings that the seed or the fuzzer should choose.
    pub const fn rng(&mut self) -> &mut SimRng {
        &mut self.rng
    }

    /// The settings for leases that its workload gives to the nodes.
    pub const fn leases(&self) -> Leases {
        Leases { seed: self.seed, drift_percent: self.faults.lease_drift_percent }
    }

    /// Runs a world with the workload that `new` makes from the seed.
    pub fn workload<M, W>(self, new: impl FnOnce(u64) -> W) -> Outcome
    where
        M: DurableMachine + 'static,
        W: Workload<M>,
    {
        self.run(new).0
    }

    pub(crate) fn run<M: DurableMachine + 'static, W: Workload<M>>(
        self,
        new: impl FnOnce(u64) -> W,
    ) -> (Outcome, Aim) {
        let Self { rng, seed, nodes, faults, forks, deviations, max_steps, is_recorded } = self;
        let mut world = World::with_rng(rng, seed, nodes, faults, new(seed));
        (world.environment.forks, world.environment.max_steps) =
            (forks.into_iter().rev().collect(), max_steps);
        world.environment.aim.planned = deviations;
        if is_recorded {
            world.record();
        }
        let (violation, exceptions) = exceptions::collect(|| world.run().err());
        let history = world.workload().history().map(<[_]>::to_vec);
        let events =
            world.environment.trace.recorder.take().map(|recorder| recorder.events).unwrap_or_default();
        let outcome = Outcome { exceptions, history, events, ..Outcome::new(world.report(), violation) };
        (outcome, world.environment.aim)
    }
}

/// The nodes of a run that read by leases.
#[derive(Clone, Copy, Debug, Default)]
pub struct Leases {
    seed: u64,
    /// The bound for the drift of clocks, or `None` in a run without leases.
    pub drift_percent: Option<u8>,
}

impl Leases {
    /// The drift bound of a node. One node in eight gets `None`, so that a cluster mixes both ways to read.
    pub fn of(self, node: u64) -> Option<u8> {
        self.drift_percent.filter(|_| Rng::new(self.seed ^ node << 32).below(8) > 0)
    }
}

/// The result of one run.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Outcome {
    /// Counts up to the end of the run, or up to the violation.
    pub report: Report,
    /// The invariant that the run broke.
    pub violation: Option<Violation>,
    /// A violation that the protocol is known for. It ends the run too.
    pub known_violation: Option<Violation>,
    /// The [exceptions](crate::excused) that the checks have made.
    pub exceptions: BTreeSet<&'static str>,
    /// The history of the clients, if the workload records one ([`Workload::history`]).
    pub history: Option<Vec<String>>,
    /// The events, if the run was [recorded](Simulation::recorded).
    pub events: Vec<TraceEvent>,
}

impl Outcome {
    pub(crate) const fn new(report: Report, violation: Option<Violation>) -> Self {
        let exceptions = BTreeSet::new();
        Self { report, violation, known_violation: None, exceptions, history: None, events: Vec::new() }
    }
}
