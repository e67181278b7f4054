//! `check` with two releases of an application, of which the second makes one mistake or none.

use quorate::codec::{self, BufferFull, Malformed, Sink};
use quorate::{EntryMeta, State};
use serde::{Deserialize, Serialize};

#[derive(Debug, Default, Serialize, Deserialize)]
struct Old(u64);

impl State for Old {
    type Command = Result<u8, ()>;
    type Reply = u64;

    fn apply(&mut self, _: EntryMeta, command: &Self::Command) -> u64 {
        self.0 = command.map_or(0, |amount| self.0 + u64::from(amount));
        self.0
    }
}

const NONE: u8 = 0;
const FEE_TOO_EARLY: u8 = 1;
const COUNTS_TOO_EARLY: u8 = 2;
const NO_WAY_BACK: u8 = 3;
const MIGRATES_BY_CHANCE: u8 = 4;

/// Counts the deposits, and takes a fee from each.
#[derive(Debug, Default, Serialize, Deserialize)]
struct New<const MISTAKE: u8> {
    balance: u64,
    deposits: u64,
    #[serde(skip)]
    was_loaded: bool,
}

impl<const MISTAKE: u8> State for New<MISTAKE> {
    const VERSION: u8 = 2;
    type Command = Result<u8, ()>;
    type Reply = u64;

    fn apply(&mut self, entry: EntryMeta, command: &Self::Command) -> u64 {
        let fee = u8::from(entry.version >= 2 || MISTAKE == FEE_TOO_EARLY);
        self.deposits += u64::from(entry.version >= 2 || MISTAKE == COUNTS_TOO_EARLY);
        self.balance = command.map_or(0, |amount| self.balance + u64::from(amount.saturating_sub(fee)));
        self.balance
    }

    fn migrate(&mut self, _: EntryMeta) {
        self.balance += 100 + u64::from(MISTAKE == MIGRATES_BY_CHANCE && self.was_loaded);
    }

    fn encode(&self, version: u8, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        if version == 1 && MISTAKE != NO_WAY_BACK {
            codec::encode(&self.balance, sink)
        } else {
            codec::encode(self, sink)
        }
    }

    fn decode(version: u8, bytes: &[u8]) -> Result<Self, Malformed> {
        let first = |balance| Self { balance, deposits: 0, was_loaded: true };
        if version == 1 { codec::decode_exact(bytes).map(first) } else { codec::decode_exact(bytes) }
    }
}

fn violated<const MISTAKE: u8>() -> Option<&'static str> {
    let check = quorate_sim::check::<New<MISTAKE>>().compare(|state| (state.balance, state.deposits));
    let failure = check.upgraded_from::<Old>().seeds(3).find()?;
    assert!(
        failure.commands.len() <= 4 && failure.to_string().contains(".upgraded_from::<Old>()"),
        "{failure}"
    );
    Some(failure.invariant)
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn correct_release_passes() {
    assert_eq!(violated::<NONE>(), None);
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn each_mistake_of_a_release_is_found_and_shrunk() {
    let differing =
        [violated::<FEE_TOO_EARLY>(), violated::<COUNTS_TOO_EARLY>(), violated::<MIGRATES_BY_CHANCE>()];
    assert_eq!(differing, [Some("nodes agree whenever they were upgraded"); 3]);
    assert_eq!(violated::<NO_WAY_BACK>(), Some("both releases read each other's data"));
}

/// Each deposit is below 256. But the migration leaves those of version 1 uncounted, on all nodes alike.
#[test]
#[ignore = "slow: .ci/deep runs it"]
fn claims_see_the_state_after_an_upgrade() {
    let check = || quorate_sim::check::<New<NONE>>().compare(|state| state.balance).seeds(1).clusters(1);
    let is_counted = |state: &New<NONE>| state.balance <= 100 + 255 * state.deposits;
    let at_entry = || check().invariant_at("counted", move |state, _| is_counted(state));
    let after_command = check().postcondition("counted", move |state, _, _, _| is_counted(state));
    let violated = [at_entry(), after_command, at_entry().earliest_version(2)]
        .map(|check| Some(check.find()?.invariant));
    assert_eq!(violated, [Some("counted"), Some("counted"), None]);
}

/// Counts the deposits in all versions. That is a mistake only if a reply shows the count too early.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Marked<const REPLIES_TOO_EARLY: bool> {
    balance: u64,
    #[serde(with = "quorate::Since::<2>")]
    deposits: u64,
}

impl<const REPLIES_TOO_EARLY: bool> State for Marked<REPLIES_TOO_EARLY> {
    const VERSION: u8 = 2;
    type Command = Result<u8, ()>;
    type Reply = u64;

    fn apply(&mut self, entry: EntryMeta, command: &Self::Command) -> u64 {
        self.deposits += 1;
        self.balance = command.map_or(0, |amount| self.balance + u64::from(amount));
        self.balance + if entry.version >= 2 || REPLIES_TOO_EARLY { self.deposits } else { 0 }
    }
}

#[test]
fn marked_field_may_be_set_but_not_used_before_its_version() {
    fn violated<const REPLIES_TOO_EARLY: bool>() -> Option<&'static str> {
        let check = quorate_sim::check::<Marked<REPLIES_TOO_EARLY>>().upgraded_from::<Old>();
        check.seeds(1).clusters(0).find().map(|failure| failure.invariant)
    }

    assert_eq!(violated::<false>(), None);
    assert_eq!(violated::<true>(), Some("nodes agree whenever they were upgraded"));
}

#[test]
fn release_that_has_lost_a_marker_is_refused_as_by_a_replica() {
    #[derive(Debug, Default, Serialize, Deserialize)]
    struct Unmarked {
        balance: u64,
        deposits: u64,
    }

    impl State for Unmarked {
        const VERSION: u8 = 3;
        type Command = Result<u8, ()>;
        type Reply = u64;

        fn apply(&mut self, _: EntryMeta, _: &Self::Command) -> u64 {
            self.balance + self.deposits
        }
    }

    let failure =
        quorate_sim::check::<Unmarked>().upgraded_from::<Marked<false>>().seeds(1).clusters(0).find();
    assert!(failure.is_some_and(|failure| failure.to_string().contains("`Since::<2>` to no marker")));
}
