//! The check of one input of a fuzzer.

use super::commands::Step;
use super::copies::{CLOCK_TICK, Copies, Flaw, Observation, Sampling};
use super::failure::{Failure, Origin};
use super::generator::{Generator, Input};
use super::reuse::Habits;
use super::{Checkable, Checker, Run};
use crate::base::watchdog::Watchdog;
use arbitrary::{Arbitrary, Unstructured};
use quorate_state::StateMachine;
use std::cell::RefCell;
use std::panic::Location;
use std::time::Instant;

/// A command that implements the `Arbitrary` of the crate [`arbitrary`].
#[diagnostic::on_unimplemented(
    message = "commands of the type `{Self}` cannot be generated from the input of a fuzzer",
    label = "the command lacks `arbitrary::Arbitrary`",
    note = "run `cargo add arbitrary --features derive` and add `#[derive(arbitrary::Arbitrary)]`, or pass \
            a generator to `fuzz_with` or `check_corpus_with`"
)]
pub trait FromBytes: for<'a> Arbitrary<'a> {}

#[diagnostic::do_not_recommend]
impl<C: for<'a> Arbitrary<'a>> FromBytes for C {}

/// Checks an application with the input of a fuzzer, at the end of its statement. The commands come from
/// their [`Arbitrary`], derived or written by hand.
///
/// ```ignore
/// libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
///     quorate_sim::fuzz::<Seats>(bytes).invariant("there are 50 seats", |seats| seats.len() <= 50);
/// });
/// ```
///
/// Most commands are [edited](crate::Technique::EditedCommands), so that they name the IDs which the state
/// has issued. The input also chooses the date, the time between the commands, and jumps of the clock. One
/// input in eight is continued by up to 320 further commands of the generator, so that collections fill.
///
/// Copies apply the commands under the laws of [`check`](crate::check), and one restarts from snapshots. New
/// processes and clusters are left to [`check_corpus`](crate::check_corpus), so a fuzz target can do without
/// the feature `simulator`.
///
/// # Panics
/// With the [`Failure`], after it is shrunk. A call that does not return within 20 s ends the process.
#[track_caller]
pub fn fuzz<A: Checkable + StateMachine<Command: FromBytes>>(bytes: &[u8]) -> Checker<A> {
    Checker::new("fuzz", run_of(bytes, Generator::new(|input| input.arbitrary::<A::Command>())))
}

/// As [`fuzz`], with a function that generates a command. It may live in another crate than the command,
/// which can then be `no_std`. An error of the generator skips that command.
///
/// ```ignore
/// fn command(input: &mut Unstructured) -> arbitrary::Result<Command> {
///     Ok(Command::Reserve(input.int_in_range(0..=59)?, input.arbitrary()?))
/// }
///
/// libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
///     quorate_sim::fuzz_with::<Seats>(bytes, command);
/// });
/// ```
///
/// # Panics
/// As [`fuzz`] does.
#[track_caller]
pub fn fuzz_with<A: Checkable>(
    bytes: &[u8],
    generate: impl Fn(&mut Unstructured<'_>) -> arbitrary::Result<A::Command> + Send + Sync + 'static,
) -> Checker<A> {
    Checker::new("fuzz_with", run_of(bytes, Generator::new(generate)))
}

fn run_of(bytes: &[u8], generator: Generator) -> Run {
    let bytes = bytes.to_vec();
    Box::new(move |mut copies| {
        copies.allow(generator.editor());
        copies.fuzz(&bytes, &generator)
    })
}

/// An input that has passed.
struct Remembered {
    /// The application and the call of [`fuzz`], of which a target may have several.
    target: (&'static str, &'static Location<'static>),
    since: Instant,
    steps: Vec<Step>,
    seen: Vec<Observation>,
}

impl Copies {
    fn fuzz(&self, bytes: &[u8], generator: &Generator) -> Option<Failure> {
        let advice = "`check_corpus` or `check_corpus_with` shows the commands of the input.";
        let _watchdog = Watchdog::start(self.call_timeout, advice.into());

        let flaw = self.examine_input(generator.read(bytes))?;
        Some(Failure::of(self, flaw, &Origin::here(None), None))
    }

    fn examine_input(&self, Input { drafts, is_continued }: Input) -> Option<Flaw> {
        let steps = self.resolve(drafts, &mut Habits::default(), None);
        let seen = match self.examine(&steps, Sampling::Sparse) {
            Ok(seen) => seen,
            Err(flaw) => return Some(flaw),
        };

        // The fuzzer keeps the first input that takes a branch a certain number of times. It cannot build on
        // random commands, since each mutation replaces them. With a third copy, their counts differ from
        // those of an input that spells its way to the same branch, so the fuzzer still keeps that one.
        if is_continued && let Some(flaw) = self.compare_again(&steps, &seen, Sampling::Sparse) {
            return Some(flaw);
        }

        self.examine_remembered(steps, seen)
    }

    /// A fuzzer cannot wait for the clock. So one input a second is kept, and repeated during a later one.
    fn examine_remembered(&self, steps: Vec<Step>, seen: Vec<Observation>) -> Option<Flaw> {
        thread_local!(static KEPT: RefCell<Option<Remembered>> = const { RefCell::new(None) });

        let target = ((self.application.type_name)(), self.settings[0].location);
        let kept = KEPT.take().unwrap_or_else(|| Remembered { target, since: Instant::now(), steps, seen });
        if kept.target == target && kept.since.elapsed() >= CLOCK_TICK {
            let flaw = self.compare_again(&kept.steps, &kept.seen, Sampling::Sparse)?;
            eprintln!(
                "An earlier input has failed, and not the one that the fuzzer saves. Keep the test below."
            );
            return Some(flaw);
        }

        KEPT.set(Some(kept));
        None
    }
}
