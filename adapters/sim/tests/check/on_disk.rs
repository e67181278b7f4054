//! Mistakes that are planted in a state on disk, and what `check` says about them.

use quorate::{CommandIndex, EntryMeta};
use quorate_node::replica::{StateError, StateMachine, StateWriter};
use quorate_sim::{Checker, Simulation, check};
use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};

const NONE: u8 = 0;
/// The sum is written before the commit.
const OUTSIDE_TRANSACTION: u8 = 1;
/// The commit stays in memory, whatever `sync` has promised.
const BUFFERED: u8 = 2;
/// The number of commands is not stored.
const ONLY_IN_MEMORY: u8 = 3;
const HALF_RESTORED: u8 = 4;
/// The writer of a snapshot reads the file when it runs.
const LATE_WRITER: u8 = 5;

#[derive(Debug)]
struct Sum<const MISTAKE: u8> {
    file: PathBuf,
    /// The last entry, the sum, and the number of commands.
    numbers: [u64; 3],
}

impl<const MISTAKE: u8> Sum<MISTAKE> {
    fn store(&self) -> Result<(), StateError> {
        let [applied, sum, count] = self.numbers;
        let count = if MISTAKE == ONLY_IN_MEMORY { 0 } else { count };
        Ok(fs::write(&self.file, serde_json::to_vec(&[applied, sum, count])?)?)
    }
}

impl<const MISTAKE: u8> StateMachine for Sum<MISTAKE> {
    const IS_DURABLE: bool = true;
    type Command = u8;
    type Reply = (u64, u64);

    fn open(directory: &Path) -> Result<Self, StateError> {
        let file = directory.join("sum");
        let numbers = if file.exists() { serde_json::from_slice(&fs::read(&file)?)? } else { [0; 3] };
        Ok(Self { file, numbers })
    }

    fn applied(&self) -> CommandIndex {
        CommandIndex::new(self.numbers[0])
    }

    fn apply(&mut self, _: EntryMeta, number: &u8) -> Result<(u64, u64), StateError> {
        self.numbers[1] += u64::from(*number);
        self.numbers[2] += 1;
        if MISTAKE == OUTSIDE_TRANSACTION {
            self.store()?;
        }
        Ok((self.numbers[1], self.numbers[2]))
    }

    fn commit(&mut self, applied: CommandIndex) -> Result<(), StateError> {
        self.numbers[0] = applied.get();
        if MISTAKE == BUFFERED { Ok(()) } else { self.store() }
    }

    fn sync(&mut self) -> Result<(), StateError> {
        Ok(())
    }

    fn snapshot(&mut self, _: u8) -> Result<StateWriter, StateError> {
        let (numbers, file) = (self.numbers, self.file.clone());
        if MISTAKE == LATE_WRITER && file.exists() {
            return Ok(Box::new(move |to| Ok(to.write_all(&fs::read(file)?)?)));
        }
        Ok(Box::new(move |to| Ok(serde_json::to_writer(to, &numbers)?)))
    }

    fn restore(directory: &Path, _: u8, from: &mut dyn Read) -> Result<Self, StateError> {
        let [_, sum, count]: [u64; 3] = serde_json::from_reader(from)?;
        Ok(Self {
            numbers: [0, sum, if MISTAKE == HALF_RESTORED { 0 } else { count }],
            ..Self::open(directory)?
        })
    }
}

fn checker<const MISTAKE: u8>() -> Checker<Sum<MISTAKE>> {
    check::<Sum<MISTAKE>>().seeds(4).clusters(4)
}

fn found<const MISTAKE: u8>() -> (&'static str, usize) {
    let failure = checker::<MISTAKE>().find().expect("the mistake is found");
    (failure.invariant, failure.commands.len())
}

const WHOLE_COMMIT: &str = "a crash leaves the state of a commit";

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn correct_state_passes() {
    checker::<NONE>().compare(|sum| sum.numbers);
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn mistakes_are_found_by_the_replies_alone() {
    assert_eq!(found::<OUTSIDE_TRANSACTION>(), (WHOLE_COMMIT, 1));
    assert_eq!(found::<BUFFERED>(), (WHOLE_COMMIT, 2));
    assert_eq!(found::<ONLY_IN_MEMORY>(), (WHOLE_COMMIT, 2));
    assert_eq!(found::<HALF_RESTORED>(), ("a snapshot contains the whole state", 2));
    assert_eq!(found::<LATE_WRITER>(), ("a snapshot contains the whole state", 2));
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn replicas_find_these_mistakes_too() {
    fn is_found<const MISTAKE: u8>() -> bool {
        let run = |seed| checker::<MISTAKE>().simulate(Simulation::random(seed, 3).for_replicas());
        (0..40).any(|seed| run(seed).violation.is_some())
    }
    assert!(is_found::<OUTSIDE_TRANSACTION>());
    assert!(is_found::<BUFFERED>());
    assert!(is_found::<ONLY_IN_MEMORY>());
    assert!(is_found::<HALF_RESTORED>());
}
