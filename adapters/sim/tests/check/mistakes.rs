//! Mistakes that are planted in an application, and what `check` and `fuzz` say about them.

use crate::support::fuzz_at_random;
use quickcheck::{Arbitrary, Gen};
use quorate::{EntryMeta, State};
use quorate_sim::{Checker, Failure, Simulation, check, fuzz, replay};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

const NONE: u8 = 0;
const HASH_ORDER: u8 = 1;
const CLOCK: u8 = 2;
const FORGOTTEN_FIELD: u8 = 3;
const NODE: u8 = 4;
const ORDER_OF_THREE: u8 = 5;
const OVERFLOW: u8 = 6;
const CHANCE: u8 = 7;
const ENDLESS: u8 = 8;
const CACHE: u8 = 9;
const IDLE: u8 = 10;
const LATE_CLOCK: u8 = 11;

#[derive(Clone, Debug, Serialize, Deserialize, arbitrary::Arbitrary)]
enum Command {
    Reserve { seat: u32, guest: String },
    Cancel { seat: u32 },
    CancelAny,
    Close,
    Reopen,
}

impl Arbitrary for Command {
    fn arbitrary(generator: &mut Gen) -> Self {
        let (seat, guest) = Arbitrary::arbitrary(generator);
        let all = [
            Self::Reserve { seat, guest },
            Self::Cancel { seat },
            Self::CancelAny,
            Self::Close,
            Self::Reopen,
        ];
        generator.choose(&all).expect("there are some").clone()
    }

    fn shrink(&self) -> Box<dyn Iterator<Item = Self>> {
        match self.clone() {
            Self::Reserve { seat, guest } => {
                Box::new((seat, guest).shrink().map(|(seat, guest)| Self::Reserve { seat, guest }))
            }
            Self::Cancel { seat } => Box::new(seat.shrink().map(|seat| Self::Cancel { seat })),
            Self::CancelAny | Self::Close | Self::Reopen => quickcheck::empty_shrinker(),
        }
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Seats<const MISTAKE: u8> {
    guests: HashMap<u32, String>,
    tickets: u64,
    #[serde(skip)]
    skipped: u64,
    commands: u8,
    /// How far `Close`, `CancelAny` and `Reopen` have come as the first three commands.
    stage: u8,
    is_broken: bool,
}

impl<const MISTAKE: u8> State for Seats<MISTAKE> {
    type Command = Command;
    type Reply = Option<u64>;

    fn apply(&mut self, _: EntryMeta, command: &Command) -> Option<u64> {
        static NODES: AtomicU64 = AtomicU64::new(1);
        // An offset that reaches 256 with the hundredth command.
        self.commands = if MISTAKE == OVERFLOW { (self.commands + 157).checked_sub(156)? } else { 0 };
        self.stage = match (self.stage, command) {
            (0, Command::Close) | (1, Command::CancelAny) | (2, Command::Reopen) => self.stage + 1,
            (..) => 9,
        };
        self.is_broken |= MISTAKE == ORDER_OF_THREE && self.stage == 3;
        match (command, MISTAKE) {
            (Command::Reserve { seat, guest }, _) if !self.guests.contains_key(seat) => {
                self.guests.insert(*seat, guest.clone());
                self.skipped += u64::from(matches!(MISTAKE, FORGOTTEN_FIELD | CACHE));
                self.tickets += 1;
                Some(if MISTAKE == FORGOTTEN_FIELD { self.skipped } else { self.tickets })
            }
            (Command::Cancel { seat }, _) => self.guests.remove(seat).map(|_| 0),
            (Command::CancelAny, _) => {
                let seat = *if MISTAKE == HASH_ORDER {
                    self.guests.keys().next()
                } else {
                    self.guests.keys().min()
                }?;
                self.guests.remove(&seat).map(|_| seat.into())
            }
            (Command::Close, CLOCK) => UNIX_EPOCH.elapsed().ok().map(|time| time.as_secs()),
            (Command::Close, LATE_CLOCK) if self.guests.len() >= 5 => {
                UNIX_EPOCH.elapsed().ok().map(|time| time.as_secs())
            }
            (Command::Close, CHANCE) => Some(RandomState::new().hash_one(0) % 2),
            (Command::Close, NODE) => Some(NODES.fetch_add(1, Ordering::Relaxed)),
            (Command::Reopen, ENDLESS) => loop {
                std::thread::park();
            },
            (..) => None,
        }
    }

    /// Only a cluster has entries without a command.
    fn tick(&mut self, entry: EntryMeta) {
        self.is_broken |= MISTAKE == IDLE && !entry.time.as_micros().is_multiple_of(1_000);
    }
}

fn checker<const MISTAKE: u8>() -> Checker<Seats<MISTAKE>> {
    unbroken(check::<Seats<MISTAKE>>())
}

fn unbroken<const MISTAKE: u8>(checker: Checker<Seats<MISTAKE>>) -> Checker<Seats<MISTAKE>> {
    checker.invariant("nothing is broken", |seats| !seats.is_broken)
}

/// Checks a failure, and that its commands fail again.
fn found<const MISTAKE: u8>(invariant: &str, commands: usize) -> Failure {
    let failure = checker::<MISTAKE>().find().expect("the mistake is found");
    assert_eq!((failure.invariant, failure.commands.len()), (invariant, commands), "{failure}");
    assert!(std::fs::read_to_string(&failure.page).is_ok_and(|page| page.contains("page-data")), "{failure}");
    let replayed = unbroken::<MISTAKE>(replay(&failure.input)).find().expect("it fails again");
    assert_eq!(replayed.invariant, invariant);
    println!("{failure}");
    failure
}

const DETERMINISTIC: &str = "the application is deterministic";

#[test]
fn short_check_passes() {
    checker::<NONE>().seeds(1).clusters(1);
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn correct_application_with_a_hash_map_passes() {
    checker::<NONE>().seeds(12).clusters(12);
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn seed_repeats_although_snapshots_have_the_order_of_a_hash_map() {
    for seed in 0..3 {
        let run = || checker::<NONE>().simulate(Simulation::random(seed, 3).for_replicas());
        assert_eq!(run(), run());
    }
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn hash_order_is_found() {
    assert!(found::<HASH_ORDER>(DETERMINISTIC, 3).to_string().contains("is not deterministic"));
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn clock_that_counts_seconds_is_found() {
    assert_eq!(found::<CLOCK>(DETERMINISTIC, 1).commands, ["Close"]);
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn clock_that_needs_many_commands_is_found() {
    found::<LATE_CLOCK>(DETERMINISTIC, 6);
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn random_reply_is_found() {
    found::<CHANCE>(DETERMINISTIC, 1);
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn reply_that_depends_on_the_node_is_found() {
    found::<NODE>(DETERMINISTIC, 1);
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn field_that_the_snapshot_forgets_is_named() {
    let failure = found::<FORGOTTEN_FIELD>("a snapshot contains the whole state", 1);
    assert_eq!(failure.commands, [r#"Reserve { seat: 0, guest: "" }"#]);
    assert!(failure.to_string().contains("state.skipped is 1 at n1, and 0 at n2"), "{failure}");
}

/// Postcard cannot decode this without its text.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Note {
    #[serde(skip_serializing_if = "String::is_empty")]
    text: String,
}

impl State for Note {
    type Command = String;
    type Reply = ();

    fn apply(&mut self, _: EntryMeta, text: &String) {
        self.text.clone_from(text);
    }
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn attribute_that_postcard_cannot_read_back_is_named() {
    let text = check::<Note>().find().expect("the mistake is found").to_string();
    assert!(text.contains("`text`: remove `#[serde(skip_serializing_if)]`"), "{text}");
    assert!(!text.contains("`compare`"), "{text}");
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn cache_may_differ_if_it_is_not_compared() {
    checker::<CACHE>().compare(|seats| (seats.guests.clone(), seats.tickets)).seeds(2).clusters(2);
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn invariant_that_breaks_in_one_order_of_three_commands_is_found() {
    assert_eq!(found::<ORDER_OF_THREE>("nothing is broken", 3).commands, ["Close", "CancelAny", "Reopen"]);
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn overflow_on_the_hundredth_command_is_found() {
    let report = found::<OVERFLOW>("nothing panics", 100).to_string();
    assert!(report.starts_with("failed: the code has panicked") && report.contains("mistakes.rs:"));
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn mistake_that_only_a_cluster_shows_gets_its_page() {
    let failure = checker::<IDLE>().seeds(1).clusters(1).find().expect("the mistake is found");
    assert!(
        failure.invariant == "nothing is broken" && failure.to_string().contains("QUORATE_SEED=0"),
        "{failure}"
    );
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn application_that_does_not_end_is_reported() {
    // A busy machine may stall the check earlier, so only the kind of the failure is certain.
    let failure =
        checker::<ENDLESS>().call_timeout(Duration::from_millis(500)).find().expect("it is noticed");
    assert_eq!(failure.invariant, "each call ends");
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
#[should_panic(expected = "failed: \"nothing is broken\" does not hold")]
fn check_runs_at_the_end_of_its_statement() {
    checker::<ORDER_OF_THREE>();
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn random_inputs_find_the_mistakes_that_need_no_waiting() {
    assert!(fuzz_at_random(|bytes| fuzz::<Seats<HASH_ORDER>>(bytes).find()).is_some());
    assert!(fuzz_at_random(|bytes| fuzz::<Seats<FORGOTTEN_FIELD>>(bytes).find()).is_some());
    assert!(fuzz_at_random(|bytes| fuzz::<Seats<NODE>>(bytes).find()).is_some());
    assert!(fuzz_at_random(|bytes| fuzz::<Seats<OVERFLOW>>(bytes).find()).is_some());
    assert!(fuzz_at_random(|bytes| unbroken::<ORDER_OF_THREE>(fuzz(bytes)).find()).is_some());
    assert!(fuzz_at_random(|bytes| fuzz::<Seats<NONE>>(bytes).find()).is_none());
}
