//! The parameters and the result of one run, without the types of its machine.

use crate::world::faults::Faults;
use crate::world::rng::SimRng;
use crate::world::workload::Workload;
use crate::world::{Report, Violation, World};
use quorate::DurableMachine;
use std::io::Write;

/// The parameters of one run: seed, number of nodes, faults, and a sink for the trace.
pub struct Simulation {
    rng: SimRng,
    seed: u64,
    nodes: usize,
    faults: Faults,
    trace: Option<Box<dyn Write + Send>>,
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

    /// A run whose random decisions come from `rng`, as in [`World::with_rng`].
    #[must_use]
    pub fn with_rng(rng: SimRng, seed: u64, nodes: usize, faults: Faults) -> Self {
        Self { rng, seed, nodes, faults, trace: None }
    }

    /// Writes a line for each step to `sink`.
    #[must_use]
    pub fn trace_to(self, sink: impl Write + Send + 'static) -> Self {
        Self { trace: Some(Box::new(sink)), ..self }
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

    /// The same run with a further node and time for several changes of the members. All nodes return in the end.
    #[must_use]
    pub fn for_operator(mut self) -> Self {
        self.faults.duration *= 2;
        self.faults.minority_stays_down = false;
        self.with_more_nodes(1).with_slowness()
    }

    /// Runs a world with the workload that `new` makes from the seed.
    pub fn workload<M, W>(self, new: impl FnOnce(u64) -> W) -> Outcome
    where
        M: DurableMachine + 'static,
        W: Workload<M>,
    {
        let Self { rng, seed, nodes, faults, trace } = self;
        let mut world = World::with_rng(rng, seed, nodes, faults, new(seed));
        if let Some(sink) = trace {
            world.trace_to(sink);
        }
        let violation = world.run().err();
        let history = world.workload().history().map(<[_]>::to_vec);
        Outcome { report: world.report(), violation, known_violation: None, history }
    }
}

/// The result of one run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// Counts up to the end of the run, or up to the violation.
    pub report: Report,
    /// The invariant that the run broke.
    pub violation: Option<Violation>,
    /// A violation that the protocol is known for. It ends the run too.
    pub known_violation: Option<Violation>,
    /// The history of the clients, if the workload records one ([`Workload::history`]).
    pub history: Option<Vec<String>>,
}
