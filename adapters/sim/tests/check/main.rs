//! The tests of the simulator, and of `check` and `simulate`.
//!
//! This file has the mistakes that all replicas make alike, and correct states that resemble them. They are
//! in the root because the tests that reports print name their types by path.

mod clocks;
mod generators;
mod hosts;
mod long_lists;
mod mistakes;
mod on_disk;
mod redb;
#[path = "../../examples/simulated_register.rs"]
#[allow(dead_code, unreachable_pub, reason = "the example contains the machine for these tests")]
mod register;
mod releases;
mod report;
mod simulate;
mod support;
mod tally;
mod world;

use quickcheck::{Arbitrary, Gen};
use quorate::codec::{self, BufferFull, Malformed, Sink};
use quorate::{EntryMeta, State, Timestamp, WallTime};
use quorate_sim::{Checkable, Checker, Technique, check, fuzz};
use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{LazyLock, Mutex, OnceLock};
use std::time::Duration;
use support::{assert_has_printed_test, output_of, panic_of};

const NONE: u8 = 0;

/// An input of a fuzzer: a date, a gap, and the command 1.
const ONE: [u8; 4] = [0, 0, 0, 1];

#[track_caller]
fn assert_finds(check: Checker<impl Checkable>, invariant: &str) -> String {
    let failure = check.find().expect("the mistake is found");
    println!("{failure}");
    assert!(failure.invariant == invariant && failure.commands.len() <= 3);
    failure.to_string()
}

const LATEST_DEADLINE: u8 = 1;
const NO_DEADLINE: u8 = 2;
const RINGS_LATE: u8 = 3;
const SNOOZES: u8 = 4;
const LOOPS: u8 = 5;

/// A command sets some of eight alarms. A tick records its time, rings two alarms at most, and watches the
/// time of day.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Alarms<const MISTAKE: u8> {
    alarms: BinaryHeap<Reverse<Timestamp>>,
    rung: u64,
    now: Option<Timestamp>,
    appointment: Option<WallTime>,
}

impl<const MISTAKE: u8> State for Alarms<MISTAKE> {
    type Command = u8;
    type Reply = u64;

    fn apply(&mut self, entry: EntryMeta, &seconds: &u8) -> u64 {
        let span = Duration::from_secs(seconds.into());
        self.alarms
            .extend((0..=seconds % 5).take(8 - self.alarms.len()).map(|_| Reverse(entry.time.after(span))));
        self.appointment = Some(entry.wall_time.after(span * u32::from(seconds % 2) / 2));
        self.rung
    }

    fn deadline(&self) -> Option<Timestamp> {
        let alarm = if MISTAKE == LATEST_DEADLINE { self.alarms.iter().min() } else { self.alarms.peek() };
        alarm.map(|alarm| alarm.0).filter(|_| MISTAKE != NO_DEADLINE)
    }

    fn tick(&mut self, entry: EntryMeta) {
        self.now = Some(entry.time);
        self.appointment.take_if(|time| *time <= entry.wall_time);
        let grace = Duration::from_millis((MISTAKE == RINGS_LATE).into());
        for _ in 0..2 {
            if self.alarms.peek().is_some_and(|alarm| alarm.0.after(grace) <= entry.time) {
                self.alarms.pop();
                self.rung += 1;
                match MISTAKE {
                    SNOOZES => self.alarms.push(Reverse(entry.time)),
                    LOOPS => loop {
                        std::thread::park();
                    },
                    _ => {}
                }
            }
        }
    }
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn correct_timers_pass_and_the_report_says_what_was_tried() {
    let (passes, text) = output_of(&[], || drop(check::<Alarms<NONE>>().seeds(3)));
    let (tried, unseen) = text.split_once("not seen:").expect("it has both parts");
    assert!(passes && tried.contains("ticks at the deadline") && tried.contains("in a new process"));
    assert!(unseen.contains("add a `model`"));
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn work_before_the_deadline_is_found() {
    assert_finds(check::<Alarms<LATEST_DEADLINE>>(), "a tick before the deadline changes nothing");
    assert_finds(check::<Alarms<NO_DEADLINE>>(), "a tick before the deadline changes nothing");
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn omitted_techniques_are_reported_as_not_seen() {
    let lazy =
        || check::<Alarms<NO_DEADLINE>>().without(Technique::EarlyTicks).without(Technique::NewProcesses);
    let (passes, text) = output_of(&[], || drop(lazy().seeds(1).clusters(1)));
    assert!(passes && text.contains("not seen: ticks before the deadline") && text.contains("statics"));
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn deadline_that_stays_due_is_found() {
    assert_finds(check::<Alarms<RINGS_LATE>>(), "ticks at the deadline move it");
    assert_finds(check::<Alarms<SNOOZES>>(), "ticks at the deadline move it");
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn endless_tick_ends_a_fuzzer_with_a_report() {
    let (passes, text) = output_of(&[("QUORATE_CALL_TIMEOUT", "1")], || drop(fuzz::<Alarms<LOOPS>>(&ONE)));
    assert!(!passes && text.contains("failed: a call has not returned"));
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn invariant_sees_the_time() {
    let check = check::<Alarms<NONE>>().invariant_at("no alarm is overdue", |state, entry| {
        state.alarms.iter().all(|alarm| alarm.0 >= entry.time)
    });
    assert_finds(check, "no alarm is overdue");
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn each_invariant_sees_a_tick_a_microsecond_before_the_deadline() {
    let report = panic_of(|| {
        quorate_sim::replay::<Metronome>(b"\x00\x88\x27")
            .invariant_at("it holds", |_, _| true)
            .invariant_at("it misses", |state, entry| {
                state.deadline() != Some(entry.time.after(Duration::from_micros(1)))
            });
    });
    assert!(report.contains("failed: \"it misses\" does not hold"));
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn commands_arrive_exactly_at_a_deadline_and_just_before_it() {
    for micros in [0, 1] {
        let check = check::<Alarms<NONE>>().postcondition("it misses", move |state, entry, &seconds, _| {
            seconds == 0
                || entry.index.get() != 2
                || entry.time.as_micros() < 100_000_000
                || State::deadline(state) != Some(entry.time.after(Duration::from_micros(micros)))
        });
        assert_finds(check, "it misses");
    }
}

const SWAPS_FIELDS: u8 = 1;
const WRITES_NEW_LAYOUT: u8 = 2;
const KEEPS_COUNT: u8 = 3;
const USES_COUNT_EARLY: u8 = 4;

/// Version 2 has reordered the fields, and version 3 has added the count.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Totals<const MISTAKE: u8> {
    sum: u64,
    greatest: u64,
    count: u64,
}

impl<const MISTAKE: u8> State for Totals<MISTAKE> {
    const VERSION: u8 = 3;
    type Command = u8;
    type Reply = Option<u64>;

    fn apply(&mut self, entry: EntryMeta, &number: &u8) -> Option<u64> {
        let number = u64::from(number);
        *self = Self { sum: self.sum + number, greatest: self.greatest.max(number), count: self.count + 1 };
        (entry.version == 3 || MISTAKE == USES_COUNT_EARLY).then_some(self.count)
    }

    fn migrate(&mut self, _: EntryMeta) {
        self.count *= u64::from(MISTAKE == KEEPS_COUNT);
    }

    fn encode(&self, version: u8, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        match (version, MISTAKE) {
            (3, _) | (2, WRITES_NEW_LAYOUT) => codec::encode(self, sink),
            (2, _) | (_, SWAPS_FIELDS) => codec::encode(&(self.sum, self.greatest), sink),
            (..) => codec::encode(&(self.greatest, self.sum), sink),
        }
    }

    fn decode(version: u8, bytes: &[u8]) -> Result<Self, Malformed> {
        match version {
            1 => codec::decode_exact(bytes).map(|(greatest, sum)| Self { sum, greatest, count: 0 }),
            2 => codec::decode_exact(bytes).map(|(sum, greatest)| Self { sum, greatest, count: 0 }),
            _ => codec::decode_exact(bytes),
        }
    }
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn mistakes_of_earlier_versions_are_found_without_their_code() {
    let law = "a snapshot of an earlier version keeps the state";
    assert_finds(check::<Totals<SWAPS_FIELDS>>(), law);
    assert_finds(check::<Totals<WRITES_NEW_LAYOUT>>(), law);
    assert_finds(check::<Totals<KEEPS_COUNT>>(), law);
    assert_finds(check::<Totals<USES_COUNT_EARLY>>(), law);
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn versions_from_the_earliest_supported_one_pass() {
    check::<Totals<SWAPS_FIELDS>>()
        .earliest_version(2)
        .compare(|it| (it.sum, it.greatest))
        .seeds(2)
        .clusters(2);
}

const FIRST_VISITOR: u8 = 1;
const RANDOM_HASHER: u8 = 2;
const NAMES_OF_THE_THREAD: u8 = 3;

/// Replies with the square of the previous visitor. It counts calls and caches squares in statics.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Visitors<const MISTAKE: u8>(Option<u8>);

impl<const MISTAKE: u8> State for Visitors<MISTAKE> {
    type Command = u8;
    type Reply = Option<u64>;

    fn apply(&mut self, _: EntryMeta, &visitor: &u8) -> Option<u64> {
        static CALLS: AtomicU64 = AtomicU64::new(0);
        static SQUARES: Mutex<BTreeMap<u8, u64>> = Mutex::new(BTreeMap::new());
        static FIRST: OnceLock<u8> = OnceLock::new();
        static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        thread_local!(static NAMES: RefCell<HashMap<u8, u64>> = RefCell::default());
        CALLS.fetch_add(1, Ordering::Relaxed);
        NAMES.with_borrow_mut(|names| names.insert(visitor, visitor.into()));
        let previous = self.0.replace(visitor)?;
        Some(match MISTAKE {
            FIRST_VISITOR => (*FIRST.get_or_init(|| previous)).into(),
            RANDOM_HASHER => HASHER.hash_one(previous),
            NAMES_OF_THE_THREAD => NAMES.with_borrow(|names| names[&previous]),
            _ => *SQUARES.lock().ok()?.entry(previous).or_insert(u64::from(previous).pow(2)),
        })
    }
}

const NO_STATICS: &str = "a new process resumes from a snapshot";

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn statics_that_stop_changing_are_found_by_each_check_of_a_test() {
    assert_finds(check::<Visitors<RANDOM_HASHER>>().seeds(2).clusters(2), NO_STATICS);
    let report = assert_finds(check::<Visitors<FIRST_VISITOR>>().seeds(2).clusters(2), NO_STATICS);
    assert_has_printed_test(include_str!("main.rs"), &report);
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn thread_local_is_found_without_a_process() {
    assert_finds(
        check::<Visitors<NAMES_OF_THE_THREAD>>().without(Technique::NewProcesses).seeds(2).clusters(2),
        NO_STATICS,
    );
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn metrics_and_caches_in_statics_pass() {
    check::<Visitors<NONE>>().seeds(2).clusters(2);
}

/// Its keys never meet, and its floats are never special.
#[derive(Clone, Debug, Serialize, Deserialize)]
enum Order {
    Add { key: u64, weight: f64, times: u64 },
    Move { from: u64, to: u64 },
}

impl Arbitrary for Order {
    fn arbitrary(generator: &mut Gen) -> Self {
        let mut rng = quorate::Rng::new(codec::digest(&<[u64; 8]>::arbitrary(generator)));
        match rng.below(2) {
            0 => Self::Add { key: rng.next(), weight: rng.below(100) as f64, times: rng.below(100) },
            _ => Self::Move { from: rng.next(), to: rng.next() },
        }
    }
}

const CARELESS: u8 = 1;
const TRUNCATES_KEYS: u8 = 2;

/// Replies with the number of keys. The careless one loses a key that moves onto itself.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Weights<const MISTAKE: u8>(HashMap<u64, f64>);

impl<const MISTAKE: u8> State for Weights<MISTAKE> {
    type Command = Order;
    type Reply = usize;

    fn apply(&mut self, _: EntryMeta, order: &Order) -> usize {
        let stored = |key: u64| if MISTAKE == TRUNCATES_KEYS { key & 0xFFFF_FFFF } else { key };
        match *order {
            Order::Add { key, weight, times } => {
                let sum = self.0.entry(stored(key)).or_default();
                *sum += if weight.is_nan() || times == 0 { 0.0 } else { weight };
            }
            Order::Move { from, to } if from != to || MISTAKE == CARELESS => {
                if let Some(&weight) = self.0.get(&stored(from)) {
                    self.0.insert(stored(to), weight);
                    self.0.remove(&stored(from));
                }
            }
            Order::Move { .. } => {}
        }
        self.0.len()
    }
}

fn count_keys(keys: &mut Vec<u64>, _: EntryMeta, order: &Order) -> usize {
    match *order {
        Order::Add { key, .. } => keys.push(key),
        Order::Move { from, to } => keys.iter_mut().filter(|key| **key == from).for_each(|key| *key = to),
    }
    keys.sort_unstable();
    keys.dedup();
    keys.len()
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn model_finds_mistakes_with_keys_that_collide() {
    assert_finds(
        check::<Weights<TRUNCATES_KEYS>>().model(Vec::new(), count_keys),
        "replies agree with the model",
    );
    let report = assert_finds(
        check::<Weights<CARELESS>>().model(Vec::new(), count_keys),
        "replies agree with the model",
    );
    assert_has_printed_test(include_str!("main.rs"), &report);
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn edited_commands_keep_their_ranges_and_pass() {
    check::<Weights<NONE>>()
        .model(Vec::new(), count_keys)
        .postcondition("no key becomes a count", |_, _, order, _| {
            !matches!(order, Order::Add { times: 100.., .. })
        })
        .seeds(4)
        .clusters(4);
}

fn without_nan<const MISTAKE: u8>() -> Checker<Weights<MISTAKE>> {
    check::<Weights<MISTAKE>>().invariant("no sum is NaN", |state| !state.0.values().any(|sum| sum.is_nan()))
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn opposite_infinities_meet() {
    assert_has_printed_test(include_str!("main.rs"), &assert_finds(without_nan::<NONE>(), "no sum is NaN"));
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
#[should_panic(expected = "failed: \"a weight equals itself\" does not hold")]
fn check_with_a_local_variable() {
    let name = "a weight equals itself";
    check::<Weights<NONE>>()
        .postcondition(name, |_, _, order, _| !matches!(order, Order::Add { weight, .. } if weight.is_nan()));
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn printed_test_calls_a_test_whose_variables_it_needs() {
    let test = std::thread::Builder::new().name("check_with_a_local_variable".into());
    let report = test.spawn(|| panic_of(check_with_a_local_variable)).expect("it starts").join();
    assert_has_printed_test(include_str!("main.rs"), &report.expect("it fails"));
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn printed_test_of_a_fuzzer_needs_no_generator() {
    assert_has_printed_test(include_str!("main.rs"), &panic_of(|| drop(fuzz::<Alarms<RINGS_LATE>>(&ONE))));
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
#[should_panic(expected = "failed: a reply differs from the model")]
fn printed_test_with_a_model_fails() {
    quorate_sim::replay::<Weights<CARELESS>>(
        b"\x00\x00\xb0\x8b\xce\x83\x8b\xdf\x8c\xd4\xf1\x01\x00\x00\x00\x00\x00\x00\xf0\xbf\x03\
              \x00\x01\xb0\x8b\xce\x83\x8b\xdf\x8c\xd4\xf1\x01\xb0\x8b\xce\x83\x8b\xdf\x8c\xd4\xf1\x01",
    )
    .model(Vec::new(), count_keys);
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
#[should_panic(expected = "failed: \"no sum is NaN\" does not hold")]
fn printed_test_with_an_invariant_fails() {
    quorate_sim::replay::<crate::Weights<0>>(
        b"\x00\x00\x97\x97\xd0\xb0\x87\x87\xff\x9f\x8b\x01\x00\x00\x00\x00\x00\x00\xf0\x7f2\
              \x00\x00\x97\x97\xd0\xb0\x87\x87\xff\x9f\x8b\x01\x00\x00\x00\x00\x00\x00\xf0\xff\n",
    )
    .invariant("no sum is NaN", |state| !state.0.values().any(|sum| sum.is_nan()));
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
#[should_panic(expected = "failed: \"a weight equals itself\" does not hold")]
fn printed_test_with_a_local_variable_fails() {
    quorate_sim::replay_in(
        check_with_a_local_variable,
        "check::Weights<0>",
        b"\x00\x00\x8b\xde\xa6\x8f\xff\xac\xc3\x82]\x00\x00\x00\x00\x00\x00\xf8\xff\x08",
    );
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
#[should_panic(expected = "failed: a deadline stays due after its ticks")]
fn printed_test_of_a_fuzzer_fails() {
    quorate_sim::replay::<Alarms<RINGS_LATE>>(b"\x00\x01");
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
#[should_panic(expected = "failed: a copy differs in a new process")]
fn printed_test_of_a_static_fails() {
    quorate_sim::replay::<Visitors<FIRST_VISITOR>>(b"\x00\x00\x00\x01\x00\x00");
}

/// A command sets the period, in microseconds.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Metronome(Option<(Timestamp, Duration)>);

impl State for Metronome {
    type Command = u16;
    type Reply = ();

    fn apply(&mut self, entry: EntryMeta, &micros: &u16) {
        self.0 = Some((entry.time, Duration::from_micros(micros.into())));
    }

    fn deadline(&self) -> Option<Timestamp> {
        self.0.map(|(last, period)| last.after(period))
    }

    fn tick(&mut self, entry: EntryMeta) {
        if self.deadline().is_some_and(|deadline| deadline <= entry.time) {
            self.0 = self.0.map(|(_, period)| (entry.time, period));
        }
    }
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn timer_that_floods_the_log_is_found() {
    let (every_999_micros, every_milli) = (b"\x00\xe7\x07", b"\x00\xe8\x07");
    let report = panic_of(|| drop(quorate_sim::replay::<Metronome>(every_999_micros)));
    assert!(report.contains("failed: a timer floods the log with ticks"));
    quorate_sim::replay::<Metronome>(every_milli);
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn fuzzer_does_not_compare_two_applications() {
    fuzz::<Totals<SWAPS_FIELDS>>(&ONE);
    // An input is repeated once it is a second old.
    std::thread::sleep(Duration::from_millis(1_100));
    fuzz::<Visitors<NONE>>(&ONE);
}

/// Flushes a second after its last entry, and so never while it is busy.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Buffer {
    is_dirty: bool,
    last: Timestamp,
}

impl State for Buffer {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, _: EntryMeta, (): &()) {
        self.is_dirty = true;
    }

    fn deadline(&self) -> Option<Timestamp> {
        self.is_dirty.then(|| self.last.after(Duration::from_secs(1)))
    }

    fn tick(&mut self, entry: EntryMeta) {
        self.is_dirty = self.deadline().is_some_and(|deadline| entry.time < deadline);
        self.last = entry.time;
    }
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn timer_that_each_entry_postpones_is_found() {
    assert_finds(check::<Buffer>(), "a tick before the deadline changes nothing");
}

/// An appointment, and its cluster time, which each tick computes again.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Calendar<const MISTAKE: u8>(Option<(WallTime, Timestamp)>);

impl<const MISTAKE: u8> State for Calendar<MISTAKE> {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, entry: EntryMeta, (): &()) {
        let minute = Duration::from_secs(60);
        self.0 = Some((entry.wall_time.after(minute), entry.time.after(minute)));
    }

    fn deadline(&self) -> Option<Timestamp> {
        self.0.map(|(_, deadline)| deadline)
    }

    fn tick(&mut self, entry: EntryMeta) {
        self.0 = self.0.and_then(|(appointment, _)| {
            let rest = appointment.as_unix().checked_sub(entry.wall_time.as_unix())?;
            (!rest.is_zero() || MISTAKE == RINGS_LATE).then(|| (appointment, entry.time.after(rest)))
        });
    }
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn deadline_may_follow_the_time_of_day_but_must_move() {
    check::<Calendar<NONE>>().seeds(1).clusters(1);
    assert_finds(check::<Calendar<RINGS_LATE>>(), "ticks at the deadline move it");
}

/// A command sets two reminders at times of day.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Reminders<const MISTAKE: u8>(Vec<WallTime>);

impl<const MISTAKE: u8> State for Reminders<MISTAKE> {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, entry: EntryMeta, (): &()) {
        self.0 = [60, 120].map(|seconds| entry.wall_time.after(Duration::from_secs(seconds))).into();
    }

    fn wall_deadline(&self) -> Option<WallTime> {
        if MISTAKE == LATEST_DEADLINE { self.0.last().copied() } else { self.0.first().copied() }
    }

    fn tick(&mut self, entry: EntryMeta) {
        self.0.retain(|time| *time > entry.wall_time || (MISTAKE == RINGS_LATE && *time == entry.wall_time));
    }
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn laws_of_timers_hold_for_a_time_of_day() {
    check::<Reminders<NONE>>().seeds(1).clusters(1);
    assert_finds(check::<Reminders<LATEST_DEADLINE>>(), "a tick before the deadline changes nothing");
    assert_finds(check::<Reminders<RINGS_LATE>>(), "ticks at the deadline move it");
}

/// One in a hundred has two keys.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Rare(Option<(u64, u64)>);

impl Arbitrary for Rare {
    fn arbitrary(generator: &mut Gen) -> Self {
        let mut rng = quorate::Rng::new(codec::digest(&<[u64; 8]>::arbitrary(generator)));
        Self((rng.below(100) == 0).then(|| (rng.next(), rng.next())))
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Collided(bool);

impl State for Collided {
    type Command = Rare;
    type Reply = ();

    fn apply(&mut self, _: EntryMeta, Rare(keys): &Rare) {
        self.0 = keys.is_some_and(|(one, other)| one == other);
    }
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn keys_of_a_rare_variant_collide() {
    assert_finds(check::<Collided>().invariant("keys differ", |state| !state.0), "keys differ");
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn variable_in_a_format_string_is_local() {
    let wanted = false;
    let found =
        check::<Buffer>().invariant("clean", move |it| format!("{wanted:?}") == it.is_dirty.to_string());
    assert!(assert_finds(found.invariant("it holds", |_| true), "clean").contains("replay_in"));
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn method_of_an_imported_trait_is_local() {
    use std::ops::Not;
    assert!(
        assert_finds(check::<Buffer>().invariant("clean", |it| it.is_dirty.not()), "clean")
            .contains("replay_in")
    );
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
#[should_panic(expected = "the test has no check of `Other`")]
fn commands_are_not_replayed_in_another_application() {
    quorate_sim::replay_in(|| drop(check::<Buffer>()), "Other", b"\x00");
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn process_that_fails_causes_a_warning() {
    assert!(std::env::var_os("QUORATE_JOB").is_none());
    let (passes, text) = output_of(&[], || drop(quorate_sim::replay::<Collided>(b"\x00\x00")));
    assert!(passes && text.contains("cannot see statics: a new process has failed"));
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn new_processes_run_the_destructors_of_the_test() {
    let parent = std::env::var_os("PARENT").map_or_else(std::env::temp_dir, Into::into);
    let directory = tempfile::tempdir_in(parent).expect("a directory");
    let path = directory.path().to_str().expect("text");
    let (passes, text) =
        output_of(&[("PARENT", path)], || drop(quorate_sim::replay::<Collided>(b"\x00\x00")));
    assert!(passes && !text.contains("warning"));
    // Only the process of `output_of` leaves its directory behind.
    assert_eq!(std::fs::read_dir(path).expect("it exists").count(), 1);
}
