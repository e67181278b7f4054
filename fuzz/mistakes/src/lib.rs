//! Three services with ten ordinary mistakes each. The script `measure` counts how many each tool finds.
//!
//! The variable `TRIAL` names a service, the number of a mistake or 0, and the source of the commands, as in
//! `jobs 3 derived` or `market 0 generator`.

pub mod jobs;
pub mod market;
pub mod objects;
pub mod plain;

use arbitrary::{Arbitrary, Unstructured};
use quorate::State;
use std::fmt::Debug;
use std::sync::LazyLock;

/// The trial of this process.
pub static TRIAL: LazyLock<Trial> = LazyLock::new(|| {
    let trial = std::env::var("TRIAL").ok().and_then(|text| Trial::parse(&text));
    trial.expect("`TRIAL` has the form `jobs 3 derived` or `market 0 generator`")
});

/// A service as its author would hand it to a fuzzer.
pub trait Service:
    State<Command: for<'a> Arbitrary<'a> + Debug + Send + Sync, Reply: Debug + Send + Sync> + Send + Sync
{
    /// A few words on each mistake.
    const MISTAKES: [&str; 10];

    /// The invariants of the service.
    fn is_valid(&self) -> bool;

    /// A generator written by hand, whose small ranges let commands meet.
    ///
    /// # Errors
    /// As [`Arbitrary::arbitrary`].
    fn generate(input: &mut Unstructured<'_>) -> arbitrary::Result<Self::Command>;
}

/// One way to look for mistakes.
pub trait Tool {
    /// Panics if it finds one.
    fn run<S: Service>(self);
}

/// A service, its mistake, and its commands.
#[derive(Debug)]
pub struct Trial {
    service: String,
    mistake: usize,
    is_derived: bool,
}

impl Trial {
    fn parse(text: &str) -> Option<Self> {
        let [service, mistake, source @ ("derived" | "generator")] = Vec::from_iter(text.split(' '))[..]
        else {
            return None;
        };
        Some(Self {
            service: service.into(),
            mistake: mistake.parse().ok()?,
            is_derived: source == "derived",
        })
    }

    /// Runs a tool on the service.
    pub fn run(&self, tool: impl Tool) {
        match self.service.as_str() {
            "jobs" => tool.run::<jobs::Jobs>(),
            "market" => tool.run::<market::Market>(),
            "objects" => tool.run::<objects::ObjectStore>(),
            other => panic!("there is no service `{other}`: name `jobs`, `market` or `objects`"),
        }
    }

    /// Makes a command of the service.
    ///
    /// # Errors
    /// As [`Arbitrary::arbitrary`].
    pub fn command<S: Service>(input: &mut Unstructured<'_>) -> arbitrary::Result<S::Command> {
        if TRIAL.is_derived { input.arbitrary() } else { S::generate(input) }
    }

    /// The name of the invariant, which tells the planted mistake.
    pub fn invariant<S: Service>() -> &'static str {
        TRIAL.mistake.checked_sub(1).map_or("the service is correct", |at| S::MISTAKES[at])
    }
}

/// The target that `quorate-sim` offers, with one input.
#[derive(Debug)]
pub struct Fuzz<'b>(pub &'b [u8]);

impl Tool for Fuzz<'_> {
    fn run<S: Service>(self) {
        quorate_sim::fuzz_with::<S>(self.0, Trial::command::<S>)
            .invariant(Trial::invariant::<S>(), S::is_valid);
    }
}

fn has(mistake: usize) -> bool {
    TRIAL.mistake == mistake
}
