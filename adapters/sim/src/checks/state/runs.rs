//! The checks that a test calls. Unlike a fuzz target, they may start threads, processes and clusters.

use super::commands::{self, Step};
use super::copies::{Copies, Sampling};
use super::erased::Command;
use super::failure::{Failure, Origin};
use super::generator::Generator;
use super::{Checkable, Checker, Run, lists, page, processes};
use crate::base::watchdog::LOOKS;
use crate::checks::replicas;
use crate::report::Page;
use crate::{Outcome, Simulation, Violation};
use arbitrary::Unstructured;
use quickcheck::{Arbitrary, Gen};
use quorate::Rng;
use quorate_state::StateMachine;
use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::{fs, io};

/// The stack of a thread that runs the application.
pub(super) const STACK_BYTES: usize = 32 << 20;

/// A replay is repeated, because two hash maps often have the same order by chance.
const REPLAYS: usize = 32;

/// The arguments of [`replay_in`], while its test runs.
#[derive(Clone, Copy)]
struct Replayed {
    application: &'static str,
    bytes: &'static [u8],
    has_run: bool,
}

thread_local!(static REPLAYED: Cell<Option<Replayed>> = const { Cell::new(None) });

/// Checks a [`State`](quorate::State), or a [`StateMachine`] on disk, with commands from quickcheck's
/// [`Arbitrary`]. The check runs at the end of its statement. [`check_with`] takes the generator of a fuzz
/// target instead.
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
/// quorate_sim::check::<Seats>().invariant("there are 50 seats", |seats| seats.0.len() <= 50);
/// ```
///
/// First, copies of the application apply the lists of commands of each [seed](Checker::seeds). They must
/// agree, also a second later, and also if one restarts from snapshots, crashes before a commit, or resumes
/// in [a new process](crate::Technique::NewProcesses). Each must keep the [laws](quorate::State#laws) of
/// timers and versions. Some lists have thousands of commands. The time of day begins on any date, and jumps
/// in both directions.
///
/// Then a few [clusters](Checker::clusters) of real replicas run it under faults of networks, disks, jobs and
/// processes. Replicas must agree, no acknowledged command may be lost or applied twice, and replies and
/// reads must be linearizable. A check that passes prints what it has tried, and what it cannot see.
///
/// States and replies are equal if their `Debug` texts are, with maps and sets in any order. States on disk
/// are compared only by what [`compare`](Checker::compare) reads from them.
///
/// # Panics
/// With the first [`Failure`], after it is shrunk. The environment variable `QUORATE_SEED` repeats one seed.
#[track_caller]
pub fn check<A: Checkable + StateMachine<Command: Arbitrary>>() -> Checker<A> {
    let run = |mut copies: Copies| {
        copies.shrink = shrink::<A>;
        copies.watch_unless_replayed(|copies, origin| {
            copies.search(&generate::<A>, Copies::simulate::<A>, origin)
        })
    };
    Checker::new("check", Box::new(run))
}

/// As [`check`], with a generator for the crate `arbitrary`, which a [fuzz target](crate::fuzz_with) can
/// share. For a command that implements [`arbitrary::Arbitrary`], it is `|input| input.arbitrary()`.
///
/// ```
/// # #[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
/// # struct Seats(std::collections::BTreeSet<u8>);
/// # impl quorate::State for Seats {
/// #     type Command = u8;
/// #     type Reply = bool;
/// #     fn apply(&mut self, _: quorate::EntryMeta, seat: &u8) -> bool {
/// #         *seat < 50 && self.0.insert(*seat)
/// #     }
/// # }
/// fn seat(input: &mut arbitrary::Unstructured) -> arbitrary::Result<u8> {
///     input.int_in_range(0..=59)
/// }
///
/// quorate_sim::check_with::<Seats>(seat).seeds(3).clusters(1);
/// ```
///
/// The generator gets 256 random bytes for each command. If it returns an error, it gets other ones.
///
/// # Panics
/// As [`check`] does, or if the generator returns only errors.
#[track_caller]
pub fn check_with<A: Checkable>(
    generate: impl Fn(&mut Unstructured<'_>) -> arbitrary::Result<A::Command> + Send + Sync + 'static,
) -> Checker<A> {
    let generator = Generator::new(generate);
    let generate = move |random: &mut Gen| {
        // One in ten of quickcheck's numbers is a special one, so a single number would be a poor seed.
        let seed = quorate::codec::digest(&<[u64; 4]>::arbitrary(random));
        generator.command(&mut Rng::new(seed))
    };

    let search =
        move |copies: &Arc<Copies>, origin: &Origin| copies.search(&generate, Copies::simulate::<A>, origin);
    Checker::new("check_with", Box::new(|copies| copies.watch_unless_replayed(search)))
}

/// As [`check`], with the commands of the corpus that a [`fuzz`](crate::fuzz) target has left in `directory`.
///
/// Each input runs in copies and in new processes. Then the inputs are divided among the
/// [clusters](Checker::clusters), whose clients send commands from them in a random order.
///
/// # Panics
/// With the first [`Failure`], or if the directory has no input with a command.
#[track_caller]
pub fn check_corpus<A>(directory: impl Into<PathBuf>) -> Checker<A>
where
    A: Checkable + StateMachine<Command: for<'a> arbitrary::Arbitrary<'a>>,
{
    let generator = Generator::new(|input| input.arbitrary::<A::Command>());
    Checker::new("check_corpus", search_corpus::<A>(directory.into(), generator))
}

/// As [`check_corpus`], for a target that calls [`fuzz_with`](crate::fuzz_with) with this generator.
///
/// # Panics
/// As [`check_corpus`] does.
#[track_caller]
pub fn check_corpus_with<A: Checkable>(
    directory: impl Into<PathBuf>,
    generate: impl Fn(&mut Unstructured<'_>) -> arbitrary::Result<A::Command> + Send + Sync + 'static,
) -> Checker<A> {
    Checker::new("check_corpus_with", search_corpus::<A>(directory.into(), Generator::new(generate)))
}

fn search_corpus<A: Checkable>(directory: PathBuf, generator: Generator) -> Run {
    let search = move |copies: &Arc<Copies>, origin: &Origin| {
        let lists = copies.read_corpus(&directory, &generator).unwrap_or_else(|error| {
            panic!("cannot read the corpus {}: {error}; run the fuzzer first", directory.display())
        });
        copies.search_corpus(&lists, Copies::simulate::<A>, origin)
    };
    Box::new(|copies| copies.watch_unless_replayed(search))
}

/// Repeats the commands of a [`Failure`]. The bytes hold them as the log does, so they depend on no
/// generator. This takes a second, to notice a clock.
///
/// # Panics
/// With the [`Failure`], or if the bytes are no commands of this application.
#[track_caller]
pub fn replay<A: Checkable>(bytes: &[u8]) -> Checker<A> {
    let bytes = bytes.to_vec();
    Checker::new("replay", Box::new(move |copies| copies.replay(&bytes)))
}

/// Calls a test, whose checks of the application with this [name](std::any::type_name) only [`replay`] these
/// commands. Other checks do nothing. A printed test does this if the check uses local names.
///
/// # Panics
/// As the test does, or if it has no such check.
pub fn replay_in<T>(test: impl FnOnce() -> T, application: &'static str, bytes: &'static [u8]) {
    REPLAYED.set(Some(Replayed { application, bytes, has_run: false }));
    let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(test));
    let has_run = REPLAYED.take().is_some_and(|replayed| replayed.has_run);
    if let Err(panic) = result {
        std::panic::resume_unwind(panic);
    }
    assert!(has_run, "the test has no check of `{application}`: pass its present name");
}

impl<A: Checkable + StateMachine<Command: Arbitrary>> Checker<A> {
    /// Runs only replicas, once. Their commands follow from the seed of the simulation.
    #[must_use]
    pub fn simulate(mut self, simulation: Simulation) -> Outcome {
        let (copies, _) = self.pending.0.take().expect("a check runs once");
        Arc::new(copies).simulate::<A>(&lists::pool(simulation.seed, &generate::<A>, shrink::<A>), simulation)
    }
}

fn generate<A: Checkable + StateMachine<Command: Arbitrary>>(generator: &mut Gen) -> Command {
    Arc::new(A::Command::arbitrary(generator))
}

fn shrink<A: Checkable + StateMachine<Command: Arbitrary>>(
    command: &Command,
) -> Box<dyn Iterator<Item = Command>> {
    Box::new(command.typed::<A::Command>().shrink().map(|simpler| Arc::new(simpler) as Command))
}

/// Runs replicas whose clients choose among some commands.
pub(super) type RunCluster = fn(&Arc<Copies>, &[Command], Simulation) -> Outcome;

impl Copies {
    fn replay(self, bytes: &[u8]) -> Option<Failure> {
        let steps = commands::decode(self.application, bytes).unwrap_or_else(|| {
            panic!(
                "these bytes are no commands of `{}`: if their type has changed, print the test again; \
                 for an input of a fuzzer, call `check_corpus` or `check_corpus_with`",
                self.application.name()
            )
        });
        self.watch(move |copies, origin| {
            let flaw = (0..REPLAYS)
                .find_map(|_| copies.examine(&steps, Sampling::Dense).err())
                .or_else(|| Some(copies.examine_later(std::slice::from_ref(&steps), Sampling::Dense)?.1))
                .or_else(|| copies.examine_process(&steps))?;
            Some(Failure::of(copies, flaw, origin, None))
        })
    }

    fn read_corpus(&self, directory: &Path, generator: &Generator) -> io::Result<Vec<Vec<Step>>> {
        let mut inputs = Vec::new();
        for entry in fs::read_dir(directory)? {
            inputs.push(fs::read(entry?.path())?);
        }
        inputs.sort();

        let lists = inputs.iter().inspect(|_| self.note_call()).map(|bytes| generator.read(bytes).steps);
        let lists = Vec::from_iter(lists.filter(|steps| !steps.is_empty()));
        if lists.is_empty() { Err(io::Error::other("it has no commands")) } else { Ok(lists) }
    }

    fn watch_unless_replayed(
        self,
        search: impl FnOnce(&Arc<Self>, &Origin) -> Option<Failure> + Send + 'static,
    ) -> Option<Failure> {
        match REPLAYED.get() {
            Some(replayed) if replayed.application == (self.application.type_name)() => {
                REPLAYED.set(Some(Replayed { has_run: true, ..replayed }));
                self.replay(replayed.bytes)
            }
            Some(_) => None,
            None => self.watch(search),
        }
    }

    /// Searches on another thread, so that this one can report an application that does not end.
    fn watch(
        self,
        search: impl FnOnce(&Arc<Self>, &Origin) -> Option<Failure> + Send + 'static,
    ) -> Option<Failure> {
        processes::run_or_serve(self, |mut copies| {
            copies.is_watched = true;
            let (copies, origin) = (Arc::new(copies), Origin::here(Some(page::save)));
            let ((sender, result), searched) = (channel(), (Arc::clone(&copies), origin.clone()));
            let thread = std::thread::Builder::new().name(origin.test.clone()).stack_size(STACK_BYTES);
            let thread =
                thread.spawn(move || sender.send(search(&searched.0, &searched.1))).expect("a thread starts");
            let (mut calls, mut looks) = (0, 0);
            while looks < LOOKS {
                match result.recv_timeout(copies.call_timeout / LOOKS) {
                    Ok(failure) => return failure,
                    Err(RecvTimeoutError::Disconnected) => std::panic::resume_unwind(thread.join().err()?),
                    Err(RecvTimeoutError::Timeout) if calls == copies.calls() => looks += 1,
                    Err(RecvTimeoutError::Timeout) => (calls, looks) = (copies.calls(), 0),
                }
            }
            Some(Failure::endless(&copies, &origin))
        })
    }

    fn simulate<A: Checkable>(self: &Arc<Self>, commands: &[Command], simulation: Simulation) -> Outcome {
        self.begin(&[]);
        let commands = commands.iter().map(|command| command.typed::<A::Command>().clone()).collect();
        let copies = Arc::clone(self);
        let inspect = move |state: &A| {
            copies.note_call();
            copies.inspect(state)
        };
        replicas::run(simulation, commands, (Box::new(inspect), self.earliest_version.unwrap_or(A::VERSION)))
    }

    pub(super) fn examine_cluster(
        self: &Arc<Self>,
        cluster: RunCluster,
        commands: &[Command],
        simulation: &Simulation,
        origin: &Origin,
    ) -> Option<Failure> {
        let run = |simulation| cluster(self, commands, simulation);
        let violation: Violation = run(simulation.clone()).violation?;
        let mut page = Page::investigate(&origin.test, &run, simulation, "");
        page.runs.iter_mut().for_each(|run| run.test.clear());
        Some(Failure::in_cluster(&violation, page, origin))
    }
}
