//! Derived commands that name what the state has issued, and the reports of invariants.

use arbitrary::{Arbitrary, Unstructured};
use quorate::{EntryMeta, Event, Rng, State};
use quorate_sim::{Checker, Failure, Technique, fuzz, fuzz_with};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Stands for a fuzzer in its first second: gives a target short random inputs, until one fails.
fn search<A: quorate_sim::Checkable>(target: impl Fn(&[u8]) -> Checker<A>) -> Option<Failure> {
    let mut rng = Rng::new(1);
    (0..400).find_map(|_| target(&Vec::from_iter((0..rng.below(60)).map(|_| rng.next() as u8))).find())
}

/// No random value equals a ticket, and no part of one.
#[derive(Arbitrary, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Ticket {
    number: u64,
    desk: String,
    seal: [u8; 16],
}

#[derive(Arbitrary, Clone, Debug, Serialize, Deserialize)]
enum Command {
    /// Leaves a coat until a time within the next day, in Unix seconds.
    Leave {
        guest: String,
        hooks: u32,
        until: u64,
    },
    /// Returns a coat. The event `tips` has the code with which the guest can give a tip.
    Fetch(Ticket),
    Tip(u64, String),
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Cloakroom {
    tickets: BTreeSet<Ticket>,
    codes: BTreeSet<(u64, String)>,
    coats: i64,
    tips: u64,
    #[serde(skip)]
    events: Vec<Event>,
}

impl State for Cloakroom {
    type Command = Command;
    type Reply = Option<Ticket>;

    fn apply(&mut self, entry: EntryMeta, command: &Command) -> Option<Ticket> {
        let now = entry.wall_time.as_unix().as_secs();
        let number = 2_027_000_001 + self.tickets.len() as u64;
        match command {
            Command::Leave { guest, hooks: 1..=3, until }
                if guest.len() >= 3 && (now + 1..=now + 86_400).contains(until) =>
            {
                let seal = (u128::from(number) * 0x9E37_79B9_7F4A_7C15).to_le_bytes();
                let ticket = Ticket { number, desk: format!("desk of {number}"), seal };
                self.tickets.insert(ticket.clone());
                self.coats += 1;
                return Some(ticket);
            }
            // The mistake: a ticket stays valid.
            Command::Fetch(ticket) if self.tickets.contains(ticket) => {
                self.coats -= 1;
                let code = (ticket.number * 7_919, format!("thanks-{}", ticket.number));
                self.events.push(Event::new("tips", &code));
                self.codes.insert(code);
            }
            Command::Tip(number, word) => self.tips += u64::from(self.codes.remove(&(*number, word.clone()))),
            Command::Leave { .. } | Command::Fetch(_) => {}
        }
        None
    }

    fn take_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }
}

fn without_debt(bytes: &[u8]) -> Checker<Cloakroom> {
    fuzz::<Cloakroom>(bytes).invariant("no coat is owed", |room| match room.coats {
        0.. => Ok(()),
        coats => Err(format!("{} too many were fetched", -coats)),
    })
}

#[test]
fn whole_value_of_a_reply_is_handed_in_twice() {
    let failure = search(without_debt).expect("it is found");
    assert_eq!(failure.commands.len(), 3, "{failure}");
    assert!(failure.commands[0].split('"').nth(1).is_some_and(|guest| guest.len() == 3), "{failure}");
}

#[test]
fn values_of_an_event_reach_a_later_command() {
    let failure = search(|bytes| fuzz::<Cloakroom>(bytes).invariant("no tips", |room| room.tips == 0));
    assert_eq!(failure.expect("it is found").commands.len(), 3);
}

#[test]
fn unedited_commands_name_nothing() {
    assert!(search(|bytes| without_debt(bytes).without(Technique::EditedCommands)).is_none());
}

#[test]
fn report_has_the_message_and_the_change() {
    let report = search(without_debt).expect("it is found").to_string();
    let seen =
        "seen: 1 too many were fetched\n  the last command has changed\n      state.coats from 0 to -1\n";
    assert!(report.contains(seen), "{report}");
}

/// Issues numbers from 1 on, and notices if one is handed in.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Counter {
    issued: u64,
    is_special: BTreeSet<u64>,
    has_failed: bool,
}

impl State for Counter {
    /// Asks for a number, which may be special, or hands one in.
    type Command = Result<bool, u8>;
    type Reply = Option<u64>;

    fn apply(&mut self, _: EntryMeta, command: &Self::Command) -> Option<u64> {
        match *command {
            Ok(is_special) => {
                self.issued += 1;
                self.is_special.extend(is_special.then_some(self.issued));
                return Some(self.issued);
            }
            Err(number) => self.has_failed |= self.is_special.contains(&number.into()),
        }
        None
    }
}

#[test]
fn later_command_follows_its_id_when_earlier_ones_are_deleted() {
    // A date. Then each command has a gap, its variant and a byte.
    let input = [&[0, 0][..], &[0, 1, 0].repeat(40), &[0, 1, 1], &[0, 0, 41]].concat();

    let check = fuzz::<Counter>(&input).invariant("none is special", |counter| !counter.has_failed);

    assert_eq!(check.find().expect("it fails").commands, ["Ok(true)", "Err(1)"]);
}

/// Only even amounts between two different accounts are valid.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Transfer {
    from: u64,
    to: u64,
    amount: u64,
    note: String,
}

fn transfer(input: &mut Unstructured<'_>) -> arbitrary::Result<Transfer> {
    let (from, to, half): (u64, u64, u32) = input.arbitrary()?;
    let to = if to == from { !from } else { to };
    Ok(Transfer { from, to, amount: 2 * u64::from(half), note: format!("#{}", input.arbitrary::<String>()?) })
}

/// Replies with values that are invalid in a command.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Ledger(u64);

impl State for Ledger {
    type Command = Transfer;
    type Reply = (u64, u64, String);

    fn apply(&mut self, _: EntryMeta, Transfer { from, to, amount, note }: &Transfer) -> Self::Reply {
        assert!(
            from != to && amount % 2 == 0 && note.starts_with('#'),
            "the generator makes no such command"
        );
        self.0 += 1;
        (*from, amount + 1, "done".into())
    }
}

#[test]
fn edits_keep_the_rules_of_a_generator() {
    let failure = search(|bytes| fuzz_with::<Ledger>(bytes, transfer));
    assert!(failure.is_none(), "{failure:#?}");
}

/// Replies with a ticket that differs between copies.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Lottery;

impl State for Lottery {
    type Command = u64;
    type Reply = u64;

    fn apply(&mut self, _: EntryMeta, _: &u64) -> u64 {
        std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), 0)
    }
}

#[test]
fn random_reply_is_reported_at_its_own_command() {
    let failure = search(fuzz::<Lottery>).expect("it is found");
    assert_eq!((failure.invariant, failure.commands.len()), ("the application is deterministic", 1));
}

/// Appends bytes, and replies with all of them.
#[derive(Debug, Default, Serialize, Deserialize)]
struct File(Vec<u8>);

impl State for File {
    type Command = Vec<u8>;
    type Reply = Vec<u8>;

    fn apply(&mut self, _: EntryMeta, bytes: &Vec<u8>) -> Vec<u8> {
        assert!(bytes.len() < 1_000, "the commands keep growing");
        self.0.extend(bytes);
        self.0.drain(..self.0.len().saturating_sub(1_000));
        self.0.clone()
    }
}

#[test]
fn reused_replies_do_not_grow_without_a_limit() {
    let failure = (0..=80).find_map(|byte| fuzz::<File>(&[byte]).find());
    assert!(failure.is_none(), "{failure:#?}");
}

#[derive(Arbitrary, Clone, Debug, Serialize, Deserialize)]
enum Desk {
    Order,
    Reserve,
    Pay { order: u8, token: u8 },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Issued {
    Order { order: u8 },
    Token { token: u8 },
    Nothing,
}

/// Has two counters, and notices a payment with the latest value of both.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Shop {
    order: u8,
    token: u8,
    is_paid: bool,
}

impl State for Shop {
    type Command = Desk;
    type Reply = Issued;

    fn apply(&mut self, _: EntryMeta, command: &Desk) -> Issued {
        match *command {
            Desk::Order => {
                self.order += 1;
                Issued::Order { order: self.order }
            }
            Desk::Reserve => {
                self.token += 1;
                Issued::Token { token: self.token }
            }
            Desk::Pay { order, token } => {
                self.is_paid |= order > 0 && token > 0 && (order, token) == (self.order, self.token);
                Issued::Nothing
            }
        }
    }
}

#[test]
fn each_id_follows_its_own_counter() {
    // Each command has a gap, and four bytes for its variant.
    let [order, reserve, pay] = [0, 0x80, 0xFF].map(|variant| [0, 0, 0, 0, variant]);
    let input = [&[0, 0][..], &order.repeat(9), &reserve.repeat(5), &pay, &[9, 5]].concat();

    let failure = fuzz::<Shop>(&input).invariant("unpaid", |shop| !shop.is_paid).find();

    assert_eq!(failure.expect("it fails").commands, ["Order", "Reserve", "Pay { order: 1, token: 1 }"]);
}
