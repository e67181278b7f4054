//! Commands from the user's generator for `arbitrary`: out of the input of a fuzzer, or out of random bytes.

use super::clock::Clock;
use super::commands::{Step, set_clocks};
use super::erased::{Command, Data};
use super::reuse::values::one_of;
use super::reuse::{Draft, Edit, Mix, Plan, tapes};
use arbitrary::Unstructured;
use quorate::{Rng, codec};
use std::any::{Any, TypeId, type_name};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

/// An input of a fuzzer ends after this many commands.
const MAX_COMMANDS: usize = 1_000;
/// A byte precedes each command. Its low half is the gap, and from this value on its high half is the seed of
/// an edit.
const FIRST_EDIT: u8 = 0x30;
/// From this value on, the byte is a jump of the clock instead of a gap.
const FIRST_JUMP: u8 = 0xE0;

/// A fuzzer lengthens its inputs by a few bytes a second, so it would hardly ever fill a collection. Hence
/// one input in this many is continued, by one of these numbers of commands.
const INPUTS_PER_CONTINUED: u64 = 8;
const CONTINUATIONS: [usize; 6] = [16, 16, 32, 32, 64, 320];
/// One input in this many is continued by a mixture of all variants, with one of these lengths.
const INPUTS_PER_MIXED: u64 = 24;
/// The same for a [narrow](Generator::is_narrow) generator.
const INPUTS_PER_MIXED_IF_NARROW: u64 = 600;
const MIXTURES: [usize; 3] = [80, 160, 320];
/// The random commands from which a mixture is drawn.
const MIXED: usize = 64;

/// The bytes that the generator gets for a random command.
const SOURCE_BYTES: usize = 256;
/// A generator may refuse its bytes. One that does so this often in a row makes no commands.
const MAX_REFUSALS: usize = 1_000;

type Generate = dyn Fn(&mut Unstructured<'_>) -> Option<Command> + Send + Sync;

#[derive(Clone)]
pub(super) struct Generator {
    generate: Arc<Generate>,
    type_name: &'static str,
    /// The type of the user's function.
    id: TypeId,
}

/// The commands of an input of a fuzzer.
pub(super) struct Input {
    pub(super) drafts: Vec<Draft>,
    /// Random commands follow those that the input spells out.
    pub(super) is_continued: bool,
}

/// A command, and the input that it was made of.
#[derive(Clone)]
struct Source {
    command: Command,
    input: Vec<u8>,
}

impl Generator {
    pub(super) fn new<C: Data>(
        generate: impl Fn(&mut Unstructured<'_>) -> arbitrary::Result<C> + Send + Sync + 'static,
    ) -> Self {
        let id = generate.type_id();
        let generate = move |input: &mut Unstructured<'_>| {
            let before = input.peek_bytes(input.len())?;
            let command = generate(input).ok()?;

            // Lengths are read from the end of the input, and are no part of the tape.
            let next = input.peek_bytes(1).and_then(|next| before.element_offset(&next[0]));
            Some(Command::with_tape(command, &before[..next.unwrap_or(before.len())]))
        };
        Self { generate: Arc::new(generate), type_name: type_name::<C>(), id }
    }

    pub(super) fn editor(&self) -> Edit {
        let generator = self.clone();
        Box::new(move |command, wanted| generator.steer(command, wanted))
    }

    /// Two bytes choose the date. Then a byte for the time and the bytes of a command alternate.
    pub(super) fn read(&self, bytes: &[u8]) -> Input {
        let mut rng = Rng::new(codec::digest(bytes));
        let is_narrow = self.is_narrow();
        let is_mixed = rng.below(if is_narrow { INPUTS_PER_MIXED_IF_NARROW } else { INPUTS_PER_MIXED }) == 0;
        let is_continued = is_mixed || rng.below(INPUTS_PER_CONTINUED) == 0;

        let mut input = Unstructured::new(bytes);
        let date: u16 = input.arbitrary().unwrap_or_default();

        let mut drafts = Vec::new();
        let mut sources = Vec::new();
        while !input.is_empty() && drafts.len() < MAX_COMMANDS {
            let time: u8 = input.arbitrary().unwrap_or_default();
            let rest = input.peek_bytes(input.len()).unwrap_or_default();
            let Some(command) = (self.generate)(&mut input) else { continue };

            if is_continued {
                let input = rest[..rest.len().min(command.tape().len().max(SOURCE_BYTES))].to_vec();
                sources.push(Source { command: command.clone(), input });
            }
            let is_edited = time >= FIRST_EDIT && !is_narrow;
            let plan = if is_edited { Plan::Spelled((time >> 4).into()) } else { Plan::Unedited };
            drafts.push(Draft::new(step(time, command), plan));
        }

        if is_continued {
            let continuation = if is_mixed { Self::mixture } else { Self::variations };
            drafts.extend(continuation(self, sources, &mut rng));
            set_clocks(drafts.iter_mut().map(|draft| &mut draft.step), &mut rng);
        } else if let Some(first) = drafts.first_mut() {
            first.step.clock = Clock::on_any_date(&mut Rng::new(date.into()));
        }
        Input { drafts, is_continued }
    }

    /// Returns true if the generator keeps its numbers to ranges of its own. Its commands then meet without
    /// edits, which would cost a fuzzer most of its inputs.
    fn is_narrow(&self) -> bool {
        thread_local!(static KNOWN: RefCell<BTreeMap<TypeId, bool>> = RefCell::default());
        if let Some(is_narrow) = KNOWN.with_borrow(|known| known.get(&self.id).copied()) {
            return is_narrow;
        }

        let mut rng = Rng::new(0);
        let samples = Vec::from_iter((0..MIXED).filter_map(|_| Some(self.draw(&mut rng)?.command)));
        let is_narrow = tapes::are_narrow(&samples);
        KNOWN.with_borrow_mut(|known| known.insert(self.id, is_narrow));
        is_narrow
    }

    /// A random command. Its numbers are often small, or the greatest of their type.
    ///
    /// # Panics
    /// If the generator refuses all bytes.
    pub(super) fn command(&self, rng: &mut Rng) -> Command {
        let source = (0..MAX_REFUSALS).find_map(|_| self.draw(rng));
        let mut source = source.unwrap_or_else(|| {
            panic!(
                "the generator has failed to make a `{}` from {MAX_REFUSALS} random inputs in a row: pass \
                 `check_with` a function that builds valid commands, instead of rejecting invalid ones",
                self.type_name
            )
        });

        for _ in 0..rng.below(3) {
            source = self.vary(&source, rng).unwrap_or(source);
        }
        source.command
    }

    /// Repeats and varies the commands of an input, and some random ones. A list with few sources lacks some
    /// kinds of command, such as the one that would empty a collection (swarm testing).
    fn variations(&self, mut sources: Vec<Source>, rng: &mut Rng) -> Vec<Draft> {
        let random = *one_of(&[1, 4, 16, 32], rng);
        sources.extend((0..random).filter_map(|_| self.draw(rng)));
        if sources.is_empty() {
            return Vec::new();
        }

        let len = *one_of(&CONTINUATIONS, rng);
        let gaps = *one_of(&[1, 16], rng);
        // Edits take several times as long as the rest of a run.
        let is_edited = rng.below(4) == 0 && !self.is_narrow();

        let mut drafts = Vec::with_capacity(len);
        for plan in Plan::drawn(rng.next()).take(len) {
            let source = one_of(&sources, rng);
            let varied = if rng.below(4) == 0 { None } else { self.vary(source, rng) };
            let command = varied.as_ref().unwrap_or(source).command.clone();
            let step = Step::new(rng.below(gaps) as u8, command);
            drafts.push(Draft::new(step, if is_edited { plan } else { Plan::Unedited }));
        }
        drafts
    }

    /// Commands of all variants, for a state that needs several of them before much can happen.
    fn mixture(&self, mut sources: Vec<Source>, rng: &mut Rng) -> Vec<Draft> {
        sources.extend((0..MIXED).filter_map(|_| self.draw(rng)));
        if sources.is_empty() {
            return Vec::new();
        }
        Mix::of(sources.into_iter().map(|source| source.command)).drafts(*one_of(&MIXTURES, rng), rng)
    }

    fn draw(&self, rng: &mut Rng) -> Option<Source> {
        let words = [(); SOURCE_BYTES / 8].map(|()| rng.next().to_le_bytes());
        self.source(words.as_flattened().to_vec())
    }

    /// Overwrites up to eight adjacent bytes of a command: with zeros, with ones, or at random.
    fn vary(&self, source: &Source, rng: &mut Rng) -> Option<Source> {
        let start = rng.below(source.command.tape().len() as u64) as usize;
        let len = (1 + rng.below(8) as usize).min(source.input.len() - start);
        let word = *one_of(&[0, u64::MAX, rng.next(), rng.next()], rng);

        let mut input = source.input.clone();
        input[start..][..len].copy_from_slice(&word.to_le_bytes()[..len]);
        self.source(input)
    }

    fn source(&self, input: Vec<u8>) -> Option<Source> {
        Some(Source { command: self.generate(&input)?, input })
    }

    pub(super) fn generate(&self, input: &[u8]) -> Option<Command> {
        (self.generate)(&mut Unstructured::new(input))
    }
}

fn step(time: u8, command: Command) -> Step {
    match time.checked_sub(FIRST_JUMP) {
        Some(choice) => Step { clock: Clock::jump(choice), ..Step::new(0, command) },
        None => Step::new(time, command),
    }
}
