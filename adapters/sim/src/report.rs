//! Explains a run to a person: shrinks it, finds the moment of its cause, and draws it.

pub(crate) mod page;
mod picture;
mod shrink;
pub(crate) mod source;

pub use page::{Page, Run};
pub use picture::Picture;
pub(crate) use source::as_test;

use crate::{Outcome, Script, Simulation, Violation, Workload};
use quorate::DurableMachine;
use std::ops::Range;

/// Runs a machine with the workload of each seed, under the random faults of that seed. The environment
/// variable `QUORATE_SEED` selects one seed instead.
///
/// ```
/// # #[path = "../examples/simulated_register.rs"]
/// # mod register;
/// # use register::{Register, RegisterWorkload};
/// # fn main() {
/// quorate_sim::simulate::<Register, _>(0..20, 3, |_seed| RegisterWorkload::default());
/// # }
/// ```
///
/// # Panics
/// At the first violation, as [`Simulation::check`] does.
#[track_caller]
pub fn simulate<M, W>(seeds: Range<u64>, nodes: usize, workload: impl Fn(u64) -> W)
where
    M: DurableMachine + 'static,
    W: Workload<M>,
{
    for seed in selected(seeds) {
        let run = |simulation: Simulation| simulation.workload(&workload);
        expect_no_violation(&run, &Simulation::random(seed, nodes), &repeat_test(seed));
    }
}

impl Simulation {
    /// Runs a machine with the workload that `new` makes from the seed.
    ///
    /// # Panics
    /// At a violation. The run is shrunk first, and its page is written below `target/`. The message has the
    /// invariant, the path of the page, and the shrunk run as a test.
    #[track_caller]
    pub fn check<M: DurableMachine + 'static, W: Workload<M>>(&self, new: impl Fn(u64) -> W) {
        expect_no_violation(&|simulation| simulation.workload(&new), self, "");
    }
}

impl<M: DurableMachine + 'static, S: Workload<M>> Script<M, S> {
    /// Records the [events](Self::events) from now on. If the script then panics, it writes their page below
    /// `target/`, and prints the path.
    pub fn record(&mut self) {
        self.begin_recording();
        self.on_panic = Some(|events| {
            let page = Page::of(test_name(), Run::of(events.to_vec()));
            eprintln!("  page: {}", page.save(&test_name()));
        });
    }
}

#[track_caller]
fn expect_no_violation(run: &dyn Fn(Simulation) -> Outcome, simulation: &Simulation, repeat: &str) {
    let Some(violation) = run(simulation.clone()).violation else { return };
    let mut page = Page::investigate(test_name(), run, simulation, "simulation.check(workload);");
    page.repeat = repeat.into();
    panic!("{}", page.announce(&violation, &test_name()).1);
}

impl Page {
    /// Saves the page below `target/`, and returns its path and the message of a test that fails.
    #[must_use]
    pub fn announce(&self, violation: &Violation, name: &str) -> (String, String) {
        let path = self.save(&format!("{name}-seed-{}", violation.seed));
        let Run { about, test, .. } = &self.runs[0];
        let repeat =
            if self.repeat.is_empty() { String::new() } else { format!("\n  repeat: {}", self.repeat) };
        let text = format!("{violation}\n  {about}\n  page: {path}{repeat}\n\n{test}");
        (path, text)
    }
}

/// The seed in `QUORATE_SEED`, or else these seeds.
pub(crate) fn selected(seeds: Range<u64>) -> impl Iterator<Item = u64> + Clone {
    let chosen = std::env::var("QUORATE_SEED").ok().map(|seed| {
        seed.parse::<u64>()
            .unwrap_or_else(|_| panic!("QUORATE_SEED is '{seed}': set it to a number, or unset it"))
    });
    chosen.into_iter().chain(seeds.take_while(move |_| chosen.is_none()))
}

/// The test harness names the thread of each test after it.
pub(crate) fn test_name() -> String {
    std::thread::current().name().filter(|name| *name != "main").unwrap_or("run").into()
}

pub(crate) fn repeat_test(seed: u64) -> String {
    let name = std::thread::current()
        .name()
        .filter(|name| *name != "main")
        .map(|name| format!(" cargo test {name}"));
    format!("QUORATE_SEED={seed}{}", name.unwrap_or_default())
}
