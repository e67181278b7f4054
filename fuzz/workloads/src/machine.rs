//! An entry of the list of machines: it runs a machine in a world without naming the types of the machine.

use quorate_sim::explore::{Bounds, RequestKind, SearchReport};
use quorate_sim::report::Page;
use quorate_sim::{Fault, Outcome, Simulation};
use std::fmt;

/// A machine with its workload, by name.
///
/// ```
/// use quorate_sim::Simulation;
/// use quorate_workloads::MACHINES;
///
/// for machine in MACHINES {
///     let outcome = machine.run(Simulation::random(7, 3));
///     assert_eq!(outcome.violation, None, "{machine}");
/// }
/// ```
#[derive(Clone, Copy, Debug)]
pub struct SimulatedMachine {
    /// Value of `quorate-sim --workload`.
    pub name: &'static str,
    /// One line for `quorate-sim --help`.
    pub about: &'static str,
    /// Faults that it cannot meet, or hardly ever.
    exempt: &'static [Fault],
    /// The faults that it meets, if these are few.
    only: Option<&'static [Fault]>,
    /// The invariant that the protocol is known to violate. A run that violates it is no failure, but it is
    /// one if no run of many does.
    pub known_violation: Option<&'static str>,
    path: Option<&'static str>,
    prepare: fn(Simulation) -> Simulation,
    run: fn(Simulation) -> Outcome,
    /// Searches the schedules of the machine: [`explore::search`](quorate_sim::explore::search) with its
    /// types. `None` if its workload is not an [`ExploredWorkload`](quorate_sim::explore::ExploredWorkload).
    pub search: Option<Search>,
}

type Search = fn(Bounds<'_>, &mut dyn FnMut(u32, usize)) -> Result<SearchReport, RequestKind>;

impl SimulatedMachine {
    /// An entry whose `run` calls [`Simulation::workload`] with the constructor of the workload.
    #[must_use]
    pub const fn new(name: &'static str, about: &'static str, run: fn(Simulation) -> Outcome) -> Self {
        Self {
            name,
            about,
            exempt: &[],
            only: None,
            known_violation: None,
            path: None,
            prepare: |run| run,
            run,
            search: None,
        }
    }

    /// The same machine, which is the item with this path, outside of
    /// [`MACHINES`](crate::MACHINES). The test for a failed run names it.
    #[must_use]
    pub const fn defined_as(self, path: &'static str) -> Self {
        Self { path: Some(path), ..self }
    }

    /// The same machine, whose runs need more than random faults.
    #[must_use]
    pub const fn prepared(self, prepare: fn(Simulation) -> Simulation) -> Self {
        Self { prepare, ..self }
    }

    pub(crate) const fn known_to_violate(self, invariant: &'static str) -> Self {
        Self { known_violation: Some(invariant), ..self }
    }

    /// The same machine, of which these faults are not expected.
    pub(crate) const fn without(self, exempt: &'static [Fault]) -> Self {
        Self { exempt, ..self }
    }

    /// The same machine, of which no other faults are expected.
    #[must_use]
    pub const fn only_with(self, faults: &'static [Fault]) -> Self {
        Self { only: Some(faults), ..self }
    }

    /// Returns true if many runs have to meet the fault with this name.
    #[must_use]
    pub fn meets(&self, name: &str) -> bool {
        let has = |faults: &[Fault]| faults.iter().any(|fault| Fault::NAMES[*fault as usize] == name);
        !has(self.exempt) && self.only.is_none_or(has)
    }

    /// Lets `quorate-sim explore` search the schedules of this machine.
    pub(crate) const fn explored(self, search: Search) -> Self {
        Self { search: Some(search), ..self }
    }

    /// The same machine for a fuzzer, which needs no code of the search.
    #[must_use]
    pub const fn without_search(self) -> Self {
        Self { search: None, ..self }
    }

    /// Runs the machine in one world, with the further nodes and faults that its workload is made for.
    #[must_use]
    pub fn run(&self, simulation: Simulation) -> Outcome {
        let mut outcome = self.run_exactly((self.prepare)(simulation));
        outcome.known_violation =
            outcome.violation.take_if(|violation| self.known_violation == Some(violation.invariant));
        outcome
    }

    /// Runs a simulation as it is, such as a shrunk one. A known violation counts as any other.
    #[must_use]
    pub fn run_exactly(&self, simulation: Simulation) -> Outcome {
        (self.run)(simulation)
    }

    /// The page of what [`run`](Self::run) does, with a shrunk run if it violates an invariant.
    #[must_use]
    pub fn investigate(&self, simulation: Simulation) -> Page {
        let listed = format!("quorate_workloads::SimulatedMachine::by_name({:?}).unwrap()", self.name);
        let check = format!(
            "let machine = {};\nassert_eq!(machine.run_exactly(simulation).violation, None);",
            self.path.unwrap_or(&listed)
        );
        Page::investigate(self.name, &self.run, &(self.prepare)(simulation), &check)
    }
}

impl fmt::Display for SimulatedMachine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}
