//! Commands from the user's generator for `arbitrary`: out of the input of a fuzzer, or out of random bytes.

use super::clock::Clock;
use super::commands::{Step, set_clocks};
use super::erased::{Command, Data};
use arbitrary::Unstructured;
use quorate::{Rng, codec};
use std::sync::Arc;

/// An input of a fuzzer ends after this many commands.
const MAX_COMMANDS: usize = 1_000;
/// A byte before each command is its gap. From this value on, it is a jump of the clock instead.
const FIRST_JUMP: u8 = 0xE0;

/// A fuzzer lengthens its inputs by a few bytes a second, so it would hardly ever fill a collection. Hence
/// one input in this many is continued, by one of these numbers of commands.
const INPUTS_PER_CONTINUED: u64 = 8;
const CONTINUATIONS: [usize; 6] = [16, 16, 32, 32, 64, 320];

/// The bytes that the generator gets for a random command.
const SOURCE_BYTES: usize = 256;
/// A generator may refuse its bytes. One that does so this often in a row makes no commands.
const MAX_REFUSALS: usize = 1_000;

type Generate = dyn Fn(&mut Unstructured<'_>) -> Option<Command> + Send + Sync;

pub(super) struct Generator(Box<Generate>);

/// The commands of an input of a fuzzer.
pub(super) struct Input {
    pub(super) steps: Vec<Step>,
    /// Random commands follow those that the input spells out.
    pub(super) is_continued: bool,
}

/// A command, and the bytes that it was made of.
#[derive(Clone)]
struct Source {
    command: Command,
    bytes: Vec<u8>,
    used: usize,
}

impl Generator {
    pub(super) fn new<C: Data>(
        generate: impl Fn(&mut Unstructured<'_>) -> arbitrary::Result<C> + Send + Sync + 'static,
    ) -> Self {
        Self(Box::new(move |input| Some(Arc::new(generate(input).ok()?))))
    }

    /// Two bytes choose the date. Then a byte for the time and the bytes of a command alternate.
    pub(super) fn read(&self, bytes: &[u8]) -> Input {
        let mut rng = Rng::new(codec::digest(bytes));
        let is_continued = rng.below(INPUTS_PER_CONTINUED) == 0;

        let mut input = Unstructured::new(bytes);
        let date: u16 = input.arbitrary().unwrap_or_default();

        let mut steps = Vec::new();
        let mut sources = Vec::new();
        while !input.is_empty() && steps.len() < MAX_COMMANDS {
            let time = input.arbitrary().unwrap_or_default();
            let rest = input.peek_bytes(input.len()).unwrap_or_default();
            let Some(command) = (self.0)(&mut input) else { continue };

            if is_continued {
                let used = rest.len() - input.len();
                let bytes = rest[..rest.len().min(used.max(SOURCE_BYTES))].to_vec();
                sources.push(Source { command: Arc::clone(&command), bytes, used });
            }
            steps.push(step(time, command));
        }

        if is_continued {
            steps.extend(self.continuation(sources, &mut rng));
            set_clocks(&mut steps, &mut rng);
        } else if let Some(first) = steps.first_mut() {
            first.clock = Clock::on_any_date(&mut Rng::new(date.into()));
        }
        Input { steps, is_continued }
    }

    /// A random command. Its numbers are often small, or the greatest of their type.
    ///
    /// # Panics
    /// If the generator refuses all bytes.
    pub(super) fn command(&self, rng: &mut Rng) -> Command {
        let source = (0..MAX_REFUSALS).find_map(|_| self.draw(rng));
        let mut source = source.unwrap_or_else(|| {
            panic!("the generator has failed for {MAX_REFUSALS} inputs in a row: let it accept more of them")
        });

        for _ in 0..rng.below(3) {
            source = self.vary(&source, rng).unwrap_or(source);
        }
        source.command
    }

    /// Repeats and varies the commands of an input, and some random ones. A list with few sources lacks some
    /// kinds of command, such as the one that would empty a collection (swarm testing).
    fn continuation(&self, mut sources: Vec<Source>, rng: &mut Rng) -> Vec<Step> {
        let random = *choose(&[1, 4, 16, 32], rng);
        sources.extend((0..random).filter_map(|_| self.draw(rng)));
        if sources.is_empty() {
            return Vec::new();
        }

        let len = *choose(&CONTINUATIONS, rng);
        let gaps = *choose(&[1, 16], rng);
        let mut steps = Vec::with_capacity(len);
        for _ in 0..len {
            let source = choose(&sources, rng);
            let varied = if rng.below(4) == 0 { None } else { self.vary(source, rng) };
            let command = Arc::clone(&varied.as_ref().unwrap_or(source).command);
            steps.push(Step::new(rng.below(gaps) as u8, command));
        }
        steps
    }

    fn draw(&self, rng: &mut Rng) -> Option<Source> {
        let words = [(); SOURCE_BYTES / 8].map(|()| rng.next().to_le_bytes());
        self.generate(words.as_flattened().to_vec())
    }

    /// Overwrites up to eight adjacent bytes of a command: with zeros, with ones, or at random.
    fn vary(&self, source: &Source, rng: &mut Rng) -> Option<Source> {
        let start = rng.below(source.used as u64) as usize;
        let len = (1 + rng.below(8) as usize).min(source.bytes.len() - start);
        let word = *choose(&[0, u64::MAX, rng.next(), rng.next()], rng);

        let mut bytes = source.bytes.clone();
        bytes[start..][..len].copy_from_slice(&word.to_le_bytes()[..len]);
        self.generate(bytes)
    }

    fn generate(&self, bytes: Vec<u8>) -> Option<Source> {
        let mut input = Unstructured::new(&bytes);
        let command = (self.0)(&mut input)?;
        let used = bytes.len() - input.len();
        Some(Source { command, bytes, used })
    }
}

fn step(time: u8, command: Command) -> Step {
    match time.checked_sub(FIRST_JUMP) {
        Some(choice) => Step { clock: Clock::jump(choice), ..Step::new(0, command) },
        None => Step::new(time, command),
    }
}

fn choose<'i, T>(items: &'i [T], rng: &mut Rng) -> &'i T {
    &items[rng.below(items.len() as u64) as usize]
}
