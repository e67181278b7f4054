//! A linearizable counter, as a `State` on `Replicated`. `docs/core/state.md` explains it.
//!
//! | request | node | reply |
//! |--|--|--|
//! | `add AMOUNT` | any | the new total; a repeated request adds nothing, and gets the same reply |
//! | `get` | any | the total |
//! | `replace OLD NEW` | the leader | `replaced`, or else the reason to repeat the request |

use crate::network::{Call, PAYLOAD_BYTES};
use crate::node::Service;
use crate::{Result, parse_id};
use quorate::driver::Driver;
use quorate::raft::{ChangeProgress, Config, WantedMember, WantedRole};
use quorate::replicated::{Event, Outcome, Request, Settings, Ticket};
use quorate::{EntryMeta, Instant, NodeId, Replicated, State, WallTime, space::Heap};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap};

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Tally {
    total: u64,
    /// The number of each client's latest request, and its reply.
    latest: BTreeMap<u16, (u64, u64)>,
    #[serde(skip)]
    events: Vec<quorate::Event>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Add {
    client: u16,
    number: u64,
    amount: u64,
}

impl State for Tally {
    type Command = Add;
    /// The total, or `None` for a delayed copy of an earlier request.
    type Reply = Option<u64>;

    fn apply(&mut self, entry: EntryMeta, add: &Add) -> Option<u64> {
        if let Some(&(number, total)) = self.latest.get(&add.client)
            && add.number <= number
        {
            return (add.number == number).then_some(total);
        }

        let hundreds = self.total / 100;
        self.total = self.total.saturating_add(add.amount);
        self.latest.insert(add.client, (add.number, self.total));
        if self.total / 100 > hundreds {
            self.events.push(quorate::Event::new("milestone", &entry.wall_time));
        }
        Some(self.total)
    }

    fn take_events(&mut self) -> Vec<quorate::Event> {
        std::mem::take(&mut self.events)
    }
}

/// Up to 8 nodes, 256 entries in the log, and chunks of snapshots that fit into a datagram.
type Space = Heap<8, 256, PAYLOAD_BYTES>;
type Machine = Replicated<Tally, Space>;

/// The clients that wait for an outcome on this node.
#[derive(Default)]
pub struct Counter(HashMap<Ticket, Call>);

impl Service for Counter {
    type Machine = Machine;

    fn on_call(&mut self, driver: &mut Driver<Machine>, now: Instant, call: &Call) -> Result {
        let request = match call.words()[..] {
            ["add", amount] => {
                Request::Command(Add { client: call.client, number: call.number, amount: amount.parse()? })
            }
            ["get"] => Request::Query(()),
            ["replace", old, new] => return replace(driver.machine_mut(now), now, old, new, call),
            _ => return Err("send `add AMOUNT`, `get` or `replace OLD NEW`".into()),
        };

        let ticket = driver.request(now, request).map_err(|refusal| refusal.reason)?;
        self.0.insert(ticket, call.clone());
        Ok(())
    }

    fn on_event(&mut self, driver: &mut Driver<Machine>, _: Instant, event: Event<Tally>) -> Result {
        let total = driver.machine().application().total;
        match event {
            Event::RequestCompleted { ticket, outcome } => {
                let Some(call) = self.0.remove(&ticket) else { return Ok(()) };
                match outcome {
                    Outcome::Applied { reply: Some(total), .. } => call.answer(total),
                    Outcome::Applied { reply: None, .. } => {
                        call.refuse("give a new request a greater number")
                    }
                    Outcome::Queried(()) => call.answer(total),
                    other => call.refuse(format_args!("{other:?}: repeat the request with the same number")),
                }
            }
            Event::Emitted { event, .. } => {
                let date: WallTime = event.value()?;
                println!("{}: {total} at Unix time {}", event.key(), date.as_unix().as_secs());
            }
            Event::Removed => println!("this node was removed"),
            _ => {}
        }
        Ok(())
    }
}

/// A node without a list waits until a leader adds it.
pub fn settings(id: NodeId, voters: &[NodeId]) -> Settings<Space> {
    let config = if voters.is_empty() { Config::joining(id) } else { Config::new(id, voters) };
    Settings::with_raft(Config { append_bytes: PAYLOAD_BYTES, ..config })
}

/// Takes the next step of a replacement. The client repeats its request until the last one is done.
fn replace(machine: &mut Machine, now: Instant, old: &str, new: &str, call: &Call) -> Result {
    let old = WantedMember { id: parse_id(old)?, role: WantedRole::Removed };
    let new = WantedMember { id: parse_id(new)?, role: WantedRole::Voter };
    match machine.change_towards(now, &[old, new])? {
        ChangeProgress::Complete => call.answer("replaced"),
        ChangeProgress::Waiting(reason) => call.refuse(reason),
    }
    Ok(())
}
