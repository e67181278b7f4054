//! The check of a user's application: alone, under a fuzzer, and in a cluster.

mod commands;
mod copies;
pub(crate) mod directory;
mod edits;
mod failure;
mod fields;
mod releases;
mod shrink;

pub use failure::Failure;

use super::replicas;
use crate::report::{self, Page};
use crate::{BrokenInvariant, Outcome, Simulation, Violation};
use commands::Step;
use copies::{Copies, Flaw};
use quickcheck::{Arbitrary, Gen};
use quorate_driver::replica::{StateError, StateMachine};
use std::any::Any;
use std::cell::RefCell;
use std::fmt::Debug;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

/// One input of a fuzzer in this many also runs in a cluster, which takes as long as a thousand others.
const INPUTS_PER_CLUSTER: u64 = 512;

const NO_FAILURE: &str = "no call of the application fails";

/// A [`State`](quorate::State) or a [`StateMachine`] that implements `Debug`, as do its commands and replies.
pub trait Checkable: StateMachine<Command: Debug, Reply: Debug> + Debug {}

impl<S: StateMachine<Command: Debug, Reply: Debug> + Debug> Checkable for S {}

/// Checks a state. Returns a hash that equal states share, and its text.
pub(super) type Inspect<S> = Box<dyn Fn(&S) -> Result<(u64, String), BrokenInvariant>>;

/// The error of a method of the application, as a violation.
pub(super) fn failed(method: &'static str) -> impl Fn(StateError) -> BrokenInvariant {
    move |error| BrokenInvariant::new(NO_FAILURE, format!("`{method}`: {error}"))
}

/// Checks a [`State`](quorate::State), or a [`StateMachine`] on disk, with commands from [`Arbitrary`]. The
/// check runs at the end of its statement.
///
/// ```
/// use quorate::{EntryMeta, State};
/// use std::collections::HashMap;
///
/// #[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
/// struct Seats(HashMap<u8, String>);
///
/// impl State for Seats {
///     type Command = (u8, String);
///     type Reply = bool;
///
///     fn apply(&mut self, _: EntryMeta, (seat, guest): &(u8, String)) -> bool {
///         *seat < 50 && self.0.entry(*seat).or_insert_with(|| guest.clone()) == guest
///     }
/// }
///
/// quorate_sim::check::<Seats>().invariant("there are 50 seats", |seats| seats.0.len() <= 50).seeds(5);
/// ```
///
/// First, copies of the application apply lists of up to 1,000 commands. They must agree, also a second
/// later, and also if one restarts from a snapshot after each command, or crashes before a commit. Then real
/// replicas run it under the faults of each seed: those of networks, disks, jobs and processes, crashes between
/// any two calls, and lost data. Replicas must agree, no acknowledged command may be lost or applied twice, and
/// replies and reads must be linearizable.
///
/// States and replies are equal if their `Debug` texts are, with maps and sets in any order. States on disk are
/// compared only by what [`compare`](Checker::compare) reads from them.
///
/// # Panics
/// With the first [`Failure`], after it is shrunk. The environment variable `QUORATE_SEED` repeats one seed.
pub fn check<A: Checkable + StateMachine<Command: Arbitrary>>() -> Checker<A> {
    Checker {
        copies: Some(Copies::new(A::Command::shrink)),
        generate: A::Command::arbitrary,
        seeds: 30,
        patience: Duration::from_secs(20),
    }
}

/// Checks an application with the input of a fuzzer, as [`check`] does. Few inputs also run in a cluster.
///
/// ```ignore
/// libfuzzer_sys::fuzz_target!(|bytes: &[u8]| quorate_sim::fuzz::<Seats>(bytes));
/// ```
///
/// Postcard decodes the commands from the bytes, so they may be any values of their type. For invariants,
/// call [`Checker::fuzz`].
///
/// # Panics
/// With the [`Failure`], after it is shrunk.
#[track_caller]
pub fn fuzz<A: Checkable>(bytes: &[u8]) {
    Arc::new(Copies::<A>::new(|_| quickcheck::empty_shrinker())).fuzz(bytes);
}

/// The settings of a [`check`], which runs when this value is dropped.
pub struct Checker<A: Checkable> {
    /// `None` once the check has run.
    copies: Option<Copies<A>>,
    generate: fn(&mut Gen) -> A::Command,
    seeds: u64,
    patience: Duration,
}

impl<A: Checkable> Checker<A> {
    /// Adds a claim that holds for the first state, and after each command, or each commit on disk.
    pub fn invariant(
        mut self,
        name: &'static str,
        holds: impl Fn(&A) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.copies
            .as_mut()
            .into_iter()
            .zip([holds])
            .for_each(|(copies, holds)| copies.invariants.push((name, Box::new(holds))));
        self
    }

    /// Compares states by this part of them. Leave out what may differ between replicas, such as a cache.
    pub fn compare<T: Debug>(mut self, part: impl Fn(&A) -> T + Send + Sync + 'static) -> Self {
        if let Some(copies) = &mut self.copies {
            copies.describe = Box::new(move |state| format!("{:?}", part(state)));
        }
        self
    }

    /// Also checks the upgrade from an earlier release. Copies change between `Old` and this one at different
    /// entries, and go back, until the upgrade is finished. They must read each other's commands, replies and
    /// states, and agree. This implies [`earliest_version`](Self::earliest_version).
    pub fn upgraded_from<Old: Checkable>(mut self) -> Self {
        let release = (failure::Origin::of::<Old>().application, releases::examine::<Old, A> as _);
        self.copies.iter_mut().for_each(|copies| copies.release = Some(release));
        self.earliest_version(Old::VERSION)
    }

    /// Lets the replicas begin at any version from this one on. They are upgraded, go back, and finish upgrades
    /// among all other faults.
    pub fn earliest_version(mut self, version: u8) -> Self {
        self.copies.iter_mut().for_each(|copies| copies.earliest_version = version.clamp(1, A::VERSION));
        self
    }

    /// Runs this many seeds. The default is 30, which takes about 20 s in a debug build.
    pub const fn seeds(mut self, seeds: u64) -> Self {
        self.seeds = seeds;
        self
    }

    /// The real time after which a call of the application counts as endless. The default is 20 s.
    pub const fn patience(mut self, patience: Duration) -> Self {
        self.patience = patience;
        self
    }

    /// As [`fuzz`], with these invariants.
    ///
    /// # Panics
    /// With the [`Failure`].
    #[track_caller]
    pub fn fuzz(mut self, bytes: &[u8]) {
        self.copies.take().into_iter().for_each(|copies| Arc::new(copies).fuzz(bytes));
    }

    /// Repeats the commands of a [`Failure`], or an input of a fuzzer. This takes a second, to notice a
    /// clock.
    ///
    /// # Panics
    /// With the [`Failure`].
    #[track_caller]
    pub fn replay(mut self, bytes: &'static [u8]) {
        let failure = self.watch(move |copies, origin| {
            let steps = commands::decode(bytes);
            let flaw = copies.examine(&steps, 32).or_else(|| copies.examine_later(vec![steps.clone()]));
            flaw.map(|flaw| Failure::of(copies, flaw, origin, None))
        });
        if let Some(failure) = failure {
            panic!("{failure}");
        }
    }

    /// Runs only replicas, once. Their commands follow from the seed of the simulation.
    #[must_use]
    pub fn simulate(mut self, simulation: Simulation) -> Outcome {
        let copies = Arc::new(self.copies.take().expect("a check runs once"));
        copies.simulate(commands::pool(simulation.seed, self.generate, copies.shrink).into(), simulation)
    }

    /// Runs the check, and returns its failure instead of a panic.
    #[must_use]
    pub fn find(mut self) -> Option<Failure> {
        self.run()
    }

    fn run(&mut self) -> Option<Failure> {
        let (seeds, generate) = (report::selected(0..self.seeds), self.generate);
        self.watch(move |copies, origin| {
            // Each copy of a state on disk takes milliseconds.
            let (mut early, skipped) = (Vec::new(), if A::IS_DURABLE { 38 } else { 0 });
            for seed in seeds.clone() {
                for steps in commands::lists(seed, generate, copies.shrink).skip(skipped) {
                    if let Some(flaw) = copies.examine(&steps, 1) {
                        return Some(Failure::of(copies, flaw, origin, Some(seed)));
                    }
                    early.extend((early.len() < 40 && steps.len() <= 40).then_some(steps));
                }
            }
            if let Some(flaw) = copies.examine_later(early) {
                return Some(Failure::of(copies, flaw, origin, seeds.clone().next()));
            }
            seeds.clone().find_map(|seed| {
                let commands = commands::pool(seed, generate, copies.shrink);
                copies.examine_cluster(commands.into(), &Simulation::random(seed, 3).for_replicas(), origin)
            })
        })
    }

    /// Searches on another thread, so that this one can report an application that does not end.
    fn watch(
        &mut self,
        search: impl FnOnce(&Arc<Copies<A>>, &failure::Origin) -> Option<Failure> + Send + 'static,
    ) -> Option<Failure> {
        let (copies, origin) = (Arc::new(self.copies.take()?), failure::Origin::of::<A>());
        let ((sender, result), searched) = (channel(), (Arc::clone(&copies), origin.clone()));
        let thread = std::thread::Builder::new().name(origin.test.clone()).stack_size(32 << 20);
        let thread =
            thread.spawn(move || sender.send(search(&searched.0, &searched.1))).expect("a thread starts");
        let mut calls = u64::MAX;
        // Ends with the search, or once it makes no progress.
        loop {
            match result.recv_timeout(self.patience) {
                Ok(failure) => return failure,
                Err(RecvTimeoutError::Disconnected) => std::panic::resume_unwind(thread.join().err()?),
                Err(RecvTimeoutError::Timeout)
                    if std::mem::replace(&mut calls, copies.calls()) == copies.calls() =>
                {
                    return Some(Failure::endless(&copies, self.patience, &origin));
                }
                Err(RecvTimeoutError::Timeout) => {}
            }
        }
    }
}

impl<A: Checkable> Drop for Checker<A> {
    fn drop(&mut self) {
        if let Some(failure) = (!std::thread::panicking()).then(|| self.run()).flatten() {
            panic!("{failure}");
        }
    }
}

impl<A: Checkable> Debug for Checker<A> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Checker").field("seeds", &self.seeds).finish_non_exhaustive()
    }
}

/// Commands that a fuzzer has tried, when, and with which result.
type Remembered<A> = (Instant, Vec<Step<<A as StateMachine>::Command>>, Vec<copies::Observation>);

impl<A: Checkable> Copies<A> {
    fn simulate(self: &Arc<Self>, commands: Rc<[A::Command]>, simulation: Simulation) -> Outcome {
        self.begin::<A::Command>(&[]);
        let copies = Arc::clone(self);
        replicas::run(
            simulation,
            commands,
            (Box::new(move |state| copies.inspect(state)), self.earliest_version),
        )
    }

    fn examine_cluster(
        self: &Arc<Self>,
        commands: Rc<[A::Command]>,
        simulation: &Simulation,
        origin: &failure::Origin,
    ) -> Option<Failure> {
        let run = |simulation| self.simulate(Rc::clone(&commands), simulation);
        let violation: Violation = run(simulation.clone()).violation?;
        let mut page = Page::investigate(&origin.test, &run, simulation, "");
        page.runs.iter_mut().for_each(|run| run.test.clear());
        Some(Failure::in_cluster(&violation, page, origin))
    }

    #[track_caller]
    fn fuzz(self: &Arc<Self>, bytes: &[u8]) {
        let (steps, origin) = (commands::decode(bytes), failure::Origin::of::<A>);
        if let Some(flaw) = self.examine(&steps, 1).or_else(|| self.examine_remembered(steps.clone())) {
            panic!("{}", Failure::of(self, flaw, &origin(), None));
        }
        let hash = quorate::SnapshotId::of(quorate::Position::ORIGIN, bytes).digest;
        if hash.is_multiple_of(INPUTS_PER_CLUSTER) && !steps.is_empty() {
            let commands = steps.into_iter().map(|step| step.command).collect();
            let simulation = Simulation::random(hash / INPUTS_PER_CLUSTER, 3).for_replicas();
            if let Some(failure) = self.examine_cluster(commands, &simulation, &origin()) {
                panic!("{failure}");
            }
        }
    }

    /// A fuzzer cannot wait for the clock. So one input a second is kept, and repeated during a later one.
    fn examine_remembered(&self, steps: Vec<Step<A::Command>>) -> Option<Flaw<A::Command>> {
        thread_local!(static KEPT: RefCell<Option<Box<dyn Any>>> = const { RefCell::new(None) });
        match KEPT.take().and_then(|kept| kept.downcast::<Remembered<A>>().ok()) {
            Some(kept) if kept.0.elapsed() < copies::CLOCK_TICK => KEPT.set(Some(kept)),
            Some(kept) => return self.compare_again(&kept.1, &kept.2),
            None => {
                let observed = self.observe(&steps, copies::Mode::Original).ok()?;
                KEPT.set(Some(Box::new((Instant::now(), steps, observed))));
            }
        }
        None
    }
}
