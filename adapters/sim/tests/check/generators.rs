//! One generator for the crate `arbitrary`, in each of the functions that take one.

use crate::support::{assert_has_printed_test, fuzz_at_random, panic_of};
use arbitrary::Unstructured;
use quorate::{EntryMeta, State};
use quorate_sim::{check_corpus_with, check_with, fuzz_with, replay};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Command {
    Admit { gate: u8, ticket: u64 },
    Evacuate,
}

/// Refuses half of all bytes.
fn command(input: &mut Unstructured<'_>) -> arbitrary::Result<Command> {
    match input.int_in_range(0..=3)? {
        0 => Ok(Command::Admit { gate: input.int_in_range(10..=12)?, ticket: input.arbitrary()? }),
        1 => Ok(Command::Evacuate),
        _ => Err(arbitrary::Error::IncorrectFormat),
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Hall(BTreeSet<u64>);

impl State for Hall {
    type Command = Command;
    type Reply = ();

    fn apply(&mut self, _: EntryMeta, command: &Command) {
        match *command {
            Command::Admit { gate, ticket } => {
                assert!((10..=12).contains(&gate), "only the generator makes commands");
                self.0.insert(ticket);
            }
            Command::Evacuate => self.0.clear(),
        }
    }
}

fn has_space(hall: &Hall) -> bool {
    hall.0.len() <= 100
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn one_generator_fills_a_collection_in_a_check_a_fuzzer_and_its_corpus() {
    let corpus = tempfile::tempdir().expect("a directory");
    let fuzzed = fuzz_at_random(|bytes| {
        let failure = fuzz_with::<Hall>(bytes, command).invariant("space", has_space).find()?;
        std::fs::write(corpus.path().join("crash"), bytes).expect("a file");
        Some(failure)
    });
    let checked = check_with::<Hall>(command).invariant("space", has_space).find();
    let repeated = check_corpus_with::<Hall>(corpus.path(), command).invariant("space", has_space).find();

    for failure in [fuzzed, checked, repeated] {
        let failure = failure.expect("the hall overflows");
        assert_eq!((failure.invariant, failure.commands.len()), ("space", 101));
    }
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn commands_stay_within_what_the_generator_makes() {
    check_with::<Hall>(command).seeds(2).clusters(1);
    assert!(fuzz_at_random(|bytes| fuzz_with::<Hall>(bytes, command).find()).is_none());
}

#[test]
fn generator_that_always_fails_does_not_pass() {
    let report = panic_of(|| drop(check_with::<Hall>(|_| Err(arbitrary::Error::IncorrectFormat))));
    assert!(report.contains("the generator has failed"), "{report}");
}

#[test]
fn printed_test_does_not_name_the_generator() {
    let check = fuzz_with::<Hall>(&[0, 0, 0, 0, 1, 7], command).invariant("empty", |hall| hall.0.is_empty());
    assert_has_printed_test(include_str!("generators.rs"), &check.find().expect("it fails").to_string());
}

#[test]
#[should_panic(expected = "failed: \"empty\" does not hold")]
fn printed_test_fails() {
    quorate_sim::replay::<Hall>(b"\x00\x00\x0b\x07").invariant("empty", |hall| hall.0.is_empty());
}

#[test]
#[should_panic(expected = "these bytes are no commands of `Hall`")]
fn printed_test_of_other_types_does_not_pass() {
    replay::<Hall>(b"\x00\x02");
}
