//! What a check that passes says about each variant of the command.

use crate::support::output_of;
use arbitrary::Unstructured;
use quorate::{EntryMeta, State};
use quorate_sim::{Technique, check_corpus_with, check_with};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Command {
    Open,
    Close(u64),
    Count,
    #[serde(alias = "Wipe")]
    Reset,
}

/// Forgets the last variant.
fn command(input: &mut Unstructured<'_>) -> arbitrary::Result<Command> {
    Ok(match input.int_in_range(0..=2)? {
        0 => Command::Open,
        1 => Command::Close(input.arbitrary()?),
        _ => Command::Count,
    })
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Sessions(BTreeSet<u64>);

impl State for Sessions {
    type Command = Command;
    type Reply = u64;

    fn apply(&mut self, entry: EntryMeta, command: &Command) -> u64 {
        let id = 2_027_000_000 + 7 * entry.index.get();
        match command {
            Command::Open => return if self.0.insert(id) { id } else { 0 },
            Command::Close(id) => drop(self.0.remove(id)),
            Command::Count => {}
            Command::Reset => self.0.clear(),
        }
        self.0.len() as u64
    }
}

/// The parts of the output about the variants that have changed the state, and about the others.
fn parts_of(run: impl FnOnce()) -> (String, String) {
    let (passes, text) = output_of(&[], run);
    assert!(passes);
    let (_, tally) = text.split_once("changed:").expect("it has counts");
    let (changed, never) = tally.split_once("never:").expect("some variants change nothing");
    (changed.into(), never.into())
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn pass_names_the_variants_that_never_change_the_state() {
    let (changed, never) = parts_of(|| drop(check_with::<Sessions>(command).seeds(2).clusters(1)));

    assert!(changed.contains("Open (") && changed.contains("Close ("));
    assert!(never.contains("Count (0 of ") && never.contains("Reset|Wipe (not generated)"));
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn pass_without_edits_shows_that_no_id_was_named() {
    let check = || check_with::<Sessions>(command).without(Technique::EditedCommands).seeds(2).clusters(0);
    assert!(parts_of(|| drop(check())).1.contains("Close (0 of "));
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn corpus_has_the_edits_of_its_fuzzer() {
    let (changed, _) = parts_of(|| {
        let corpus = tempfile::tempdir().expect("a directory");
        // A date, `Open`, and `Close` with each seed of an edit.
        for seed in 3..14 {
            let input = [0, 0, 0, 0, seed << 4, 1, 9, 9, 9, 9, 9, 9, 9, 9];
            std::fs::write(corpus.path().join(seed.to_string()), input).expect("a file");
        }
        check_corpus_with::<Sessions>(corpus.path(), command).clusters(0);
    });
    assert!(changed.contains("Close ("));
}
