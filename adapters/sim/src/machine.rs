//! An entry of the list of machines: it runs a machine in a world without naming the types of the machine.

use crate::coverage::Fault;
use crate::explore::{Bounds, RequestKind, SearchReport};
use crate::faults::Faults;
use crate::rng::SimRng;
use crate::workload::Workload;
use crate::world::{Report, Violation, World};
use quorate::DurableMachine;
use std::fmt;
use std::io::Write;

/// A machine with its workload, by name.
///
/// ```
/// use quorate_sim::{MACHINES, Simulation};
///
/// for machine in MACHINES {
///     let outcome = machine.run(Simulation::random(7, 3));
///     assert_eq!(outcome.violation, None, "{machine}");
/// }
/// ```
#[derive(Clone, Copy, Debug)]
pub struct SimulatedMachine {
    /// Value of `quorate-sim --machine`. The fuzz target is called `<name>_world`.
    pub name: &'static str,
    /// One line for `quorate-sim --help`.
    pub about: &'static str,
    /// Faults that it cannot meet, or hardly ever.
    pub exempt: &'static [Fault],
    /// The invariant that the protocol is known to violate. A run that violates it is no failure, but it is one
    /// if no run of many does.
    pub known_violation: Option<&'static str>,
    run: fn(Simulation) -> Outcome,
    /// Searches the schedules of the machine: [`explore::search`](crate::explore::search) with its types. `None` if its
    /// workload is not an [`ExploredWorkload`](crate::explore::ExploredWorkload).
    pub search: Option<Search>,
}

type Search = fn(Bounds<'_>, &mut dyn FnMut(u32, usize)) -> Result<SearchReport, RequestKind>;

/// An entry whose `run` calls [`Simulation::workload`] with the constructor of the workload.
pub(crate) const fn machine(
    name: &'static str,
    about: &'static str,
    run: fn(Simulation) -> Outcome,
) -> SimulatedMachine {
    SimulatedMachine { name, about, exempt: &[], known_violation: None, run, search: None }
}

impl SimulatedMachine {
    pub(crate) const fn known_to_violate(self, invariant: &'static str) -> Self {
        Self { known_violation: Some(invariant), ..self }
    }

    /// The entry of [`MACHINES`](crate::MACHINES) with this name.
    #[must_use]
    pub fn by_name(name: &str) -> Option<&'static Self> {
        crate::MACHINES.iter().find(|machine| machine.name == name)
    }

    /// The same machine, of which these faults are not expected.
    pub(crate) const fn without(self, exempt: &'static [Fault]) -> Self {
        Self { exempt, ..self }
    }

    /// Lets `quorate-sim explore` search the schedules of this machine.
    pub(crate) const fn explored(self, search: Search) -> Self {
        Self { search: Some(search), ..self }
    }

    /// Runs the machine in one world.
    #[must_use]
    pub fn run(&self, simulation: Simulation) -> Outcome {
        let mut outcome = (self.run)(simulation);
        outcome.known_violation =
            outcome.violation.take_if(|violation| self.known_violation == Some(violation.invariant));
        outcome
    }
}

impl fmt::Display for SimulatedMachine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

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
    pub(crate) fn with_more_nodes(self, more: usize) -> Self {
        Self { nodes: (self.nodes + more).min(9), ..self }
    }

    /// The same run, maybe on a slow network or slow disks. A run without process faults stays as it is.
    pub(crate) fn with_slowness(mut self) -> Self {
        if !self.faults.processes.is_empty() {
            self.faults.add_slowness(&mut self.rng);
        }
        self
    }

    /// The same run with a further node and time for several changes of the members. All nodes return in the end.
    pub(crate) fn for_operator(mut self) -> Self {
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
