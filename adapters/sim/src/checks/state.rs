//! The check of a user's application: alone, under a fuzzer, and in a cluster.

mod claims;
mod clock;
mod commands;
mod copies;
mod erased;
mod failure;
mod fields;
pub(crate) mod fuzzing;
mod generator;
#[cfg(feature = "simulator")]
mod hosts;
#[cfg(feature = "simulator")]
mod lists;
#[cfg(feature = "simulator")]
mod long_lists;
#[cfg(feature = "simulator")]
mod page;
#[cfg(feature = "simulator")]
pub(super) mod processes;
mod regression;
mod releases;
mod reuse;
#[cfg(feature = "simulator")]
pub(crate) mod runs;
#[cfg(feature = "simulator")]
mod search;
mod shrink;
mod timers;

pub use claims::ClaimResult;
pub use failure::Failure;

use super::application::{Checkable, answer_of, failed};
use crate::base::value::Value;
use crate::base::{laws, overflow};
use crate::ensure;
use claims::{Applied, Claim};
use copies::{Copies, cut_off};
use erased::{AnyState, Application, Command, Reply};
use quorate::EntryMeta;
use regression::Setting;
use std::fmt::Debug;
use std::marker::PhantomData;
use std::time::Duration;

/// A part of a check that it can do [`without`](Checker::without).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Technique {
    /// Generated commands get values from earlier commands, replies and events, small and extreme values, and
    /// times near the present. A generator for `arbitrary` has to make each such command itself. One for
    /// quickcheck only sets the range of each field, so omit this if its commands follow further rules.
    EditedCommands,
    /// A tick before the deadline must change nothing. Omit this if `tick` also does work that may wait.
    EarlyTicks,
    /// The test, or the `main` of a program, starts again in new processes, up to the check.
    /// Omit this if its earlier code must run only once.
    NewProcesses,
    /// A new process gets another environment, working directory, time zone and date. Omit this if you make
    /// sure that all nodes have the same ones.
    OtherHosts,
}

/// The settings of a [`check`](crate::check) or of a [`fuzz`](crate::fuzz) target, which runs when this value
/// is dropped.
pub struct Checker<A> {
    pending: Pending,
    application: PhantomData<fn(A)>,
}

/// A check, until it has run.
struct Pending(Option<(Copies, Run)>);

type Run = Box<dyn FnOnce(Copies) -> Option<Failure> + Send>;

impl<A: Checkable> Checker<A> {
    /// `name` is the function that the user has called.
    #[track_caller]
    fn new(name: &'static str, run: Run) -> Self {
        overflow::warn_unless_checked::<A>();
        let copies = Copies::new(Application::of::<A>(), Setting::of::<A>(name));
        Self { pending: Pending(Some((copies, run))), application: PhantomData }
    }

    /// Adds a claim that holds for the first state, and after each entry, or each commit on disk. A large
    /// state is checked only at intervals after the first 320 commands of a list.
    ///
    /// The function returns a `bool`, or a `Result` whose error explains the failure. The report also shows
    /// what the last command has changed.
    #[track_caller]
    pub fn invariant<V: ClaimResult>(
        self,
        name: &'static str,
        holds: impl Fn(&A) -> V + Send + Sync + 'static,
    ) -> Self {
        self.set(Setting::new("invariant"), |copies| {
            copies.invariants.push((name, Box::new(move |state| holds(state.typed()).explained())))
        })
    }

    /// Adds a claim about a state and its last entry, which has the time. It holds after each command and
    /// tick.
    #[track_caller]
    pub fn invariant_at<V: ClaimResult>(
        self,
        name: &'static str,
        holds: impl Fn(&A, EntryMeta) -> V + Send + Sync + 'static,
    ) -> Self {
        let holds =
            Box::new(move |state: &dyn AnyState, entry, _: Applied| holds(state.typed(), entry).explained());
        self.set(Setting::new("invariant_at"), |copies| copies.claims.push(Claim { name, holds }))
    }

    /// Adds a claim about the state after a command, its entry, the command and the reply.
    #[track_caller]
    pub fn postcondition<V: ClaimResult>(
        self,
        name: &'static str,
        holds: impl Fn(&A, EntryMeta, &A::Command, &A::Reply) -> V + Send + Sync + 'static,
    ) -> Self {
        let holds = Box::new(move |state: &dyn AnyState, entry, applied: Applied| {
            let Some((command, reply)) = applied else { return Ok(()) };
            holds(state.typed(), entry, command.typed(), reply.typed()).explained()
        });
        self.set(Setting::new("postcondition"), |copies| copies.claims.push(Claim { name, holds }))
    }

    /// Compares each reply with that of a simpler implementation, whose first state is `model`. It gets no
    /// ticks: `apply` has the time of the entry.
    #[track_caller]
    pub fn model<M: Clone + Send + Sync + 'static>(
        self,
        mut model: M,
        apply: impl Fn(&mut M, EntryMeta, &A::Command) -> A::Reply + Clone + Send + Sync + 'static,
    ) -> Self {
        let compare = move |entry, command: &Command, reply: &Reply| {
            let [reply, expected] =
                [reply.typed(), &apply(&mut model, entry, command.typed())].map(|reply| format!("{reply:?}"));
            ensure(Value::are_equal(&reply, &expected), laws::SAME_AS_MODEL, || {
                format!("the state replies {}, and the model {}", cut_off(&reply), cut_off(&expected))
            })
        };
        self.set(Setting::new("model"), |copies| {
            copies.models.push(Box::new(move || Box::new(compare.clone())))
        })
    }

    /// Compares states by this part of them. Leave out what may differ between replicas, such as a cache.
    #[track_caller]
    pub fn compare<T: Debug>(self, part: impl Fn(&A) -> T + Send + Sync + 'static) -> Self {
        self.set(Setting::new("compare"), |copies| {
            copies.describe = Box::new(move |state| format!("{:?}", part(state.typed())))
        })
    }

    /// Also checks the upgrade from an earlier release. Copies change between `Old` and this one at different
    /// entries, and go back, until the upgrade is finished. They must read each other's commands, replies and
    /// states, and agree. Their types must pass the check that a `Replica` makes at its start. This implies
    /// [`earliest_version`](Self::earliest_version).
    #[track_caller]
    pub fn upgraded_from<Old: Checkable>(self) -> Self {
        self.set(Setting::of::<Old>("upgraded_from"), |copies| {
            copies.release = Some(Application::of::<Old>());
            copies.changed_type = releases::changed_type::<Old, A>();
            copies.earliest_version = Some(Old::VERSION.clamp(1, A::VERSION));
        })
    }

    /// The first version that this release supports. Replicas begin at any version from this one on. They are
    /// upgraded, go back, and finish upgrades among all other faults. By default only copies begin earlier,
    /// from 1 on.
    #[track_caller]
    pub fn earliest_version(self, version: u8) -> Self {
        self.set(Setting::new("earliest_version"), |copies| {
            copies.earliest_version = Some(version.clamp(1, A::VERSION))
        })
    }

    /// Omits a part of the check. The report then lists it as not seen.
    #[track_caller]
    pub fn without(self, technique: Technique) -> Self {
        self.set(Setting::new("without"), |copies| copies.omitted.push(technique))
    }

    /// Draws lists of commands from this many seeds. The default is 30. These lists find most mistakes.
    pub fn seeds(mut self, seeds: u64) -> Self {
        self.pending.copies().seeds = seeds;
        self
    }

    /// Runs this many clusters under faults, after all lists. The default is 3. Further ones have longer
    /// faults. A fuzz target runs none.
    pub fn clusters(mut self, clusters: u64) -> Self {
        self.pending.copies().clusters = clusters;
        self
    }

    /// The real time after which a call of the application counts as endless. The default is 20 s, or
    /// `QUORATE_CALL_TIMEOUT` seconds.
    pub fn call_timeout(mut self, call_timeout: Duration) -> Self {
        self.pending.copies().call_timeout = call_timeout;
        self
    }

    /// Runs the check, and returns its failure instead of a panic.
    #[must_use]
    pub fn find(mut self) -> Option<Failure> {
        self.pending.run()
    }

    fn set(mut self, setting: Setting, change: impl FnOnce(&mut Copies)) -> Self {
        let copies = self.pending.copies();
        copies.settings.push(setting);
        change(copies);
        self
    }
}

impl<A> Debug for Checker<A> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Checker").finish_non_exhaustive()
    }
}

impl Pending {
    fn copies(&mut self) -> &mut Copies {
        let (copies, _) = self.0.as_mut().expect("a check runs once");
        copies
    }

    fn run(&mut self) -> Option<Failure> {
        let (copies, run) = self.0.take()?;
        run(copies)
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        if std::thread::panicking() {
            return;
        }

        let failure = self.run();
        if let Some(failure) = failure {
            panic!("{failure}");
        }
    }
}
