//! Mistakes that need many commands, and the steps of a long check.

use crate::support::{output_of, panic_of};
use quorate::{EntryMeta, State};
use quorate_sim::{Technique, check, check_corpus};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Once};
use std::time::Duration;

#[derive(Debug, Default, Serialize, Deserialize)]
struct Orders {
    by_id: BTreeMap<u8, u8>,
    last_id: u8,
    open: usize,
    has_lost_one: bool,
}

impl State for Orders {
    /// Places an order, or ships the first one.
    type Command = Result<u8, ()>;
    type Reply = usize;

    fn apply(&mut self, _: EntryMeta, command: &Self::Command) -> usize {
        if let Ok(item) = command {
            self.last_id = self.last_id.wrapping_add(1);
            self.open += 1;
            let replaced = self.by_id.insert(self.last_id, *item);
            self.has_lost_one |= replaced.is_some();
        } else {
            self.by_id.pop_first();
            self.open = self.open.saturating_sub(1);
        }
        self.open
    }
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn id_that_wraps_at_256_is_found() {
    let failure = check::<Orders>().invariant("no order is lost", |orders| !orders.has_lost_one).find();
    assert!(failure.expect("it is found").commands.len() > 256);
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn capacity_of_thousands_is_reached_and_the_report_stays_short() {
    let failure = check::<Orders>().invariant("there is space", |orders| orders.open <= 2_048).find();
    let report = failure.expect("it is found").to_string();
    assert!(report.contains("QUORATE_SEED=") && report.len() < 2_000, "{report}");
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn slow_machine_checks_as_many_states() {
    let checked_states = |spins: u32| {
        let count = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&count);
        let spin = move |_: &Orders| {
            counter.fetch_add(1, Ordering::Relaxed);
            (0..spins).all(|_| std::hint::black_box(true))
        };

        check::<Orders>().invariant("slow", spin).without(Technique::NewProcesses).seeds(4).clusters(0);
        count.load(Ordering::Relaxed)
    };
    assert_eq!(checked_states(0), checked_states(10_000));
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn long_check_shows_progress_and_has_two_budgets() {
    static PAUSE: Once = Once::new();
    let pause = |_: &Orders| {
        PAUSE.call_once(|| std::thread::sleep(Duration::from_secs(5)));
        true
    };

    let (passes, text) =
        output_of(&[], || drop(check::<Orders>().invariant("slow", pause).seeds(2).clusters(0)));
    assert!(passes && text.contains("now seed 0 of 2") && text.contains("0 clusters"));
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn commands_of_a_corpus_reach_a_cluster() {
    let corpus = tempfile::tempdir().expect("a directory");
    // A date, a gap, and `Ok(77)`.
    std::fs::write(corpus.path().join("input"), [0, 0, 0, 1, 77]).expect("a file");

    // Only the clients of a cluster send the one command twice.
    let is_single = |orders: &Orders| orders.by_id.get(&2) != Some(&77);
    let failure = check_corpus::<Orders>(corpus.path()).invariant("single", is_single).find();
    assert!(failure.is_some_and(|failure| failure.invariant == "single" && failure.commands.is_empty()));
}

#[test]
fn empty_corpus_does_not_pass() {
    let corpus = tempfile::tempdir().expect("a directory");
    assert!(panic_of(|| drop(check_corpus::<Orders>(corpus.path()))).contains("run the fuzzer first"));
}
