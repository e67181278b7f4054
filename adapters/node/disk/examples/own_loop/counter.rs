//! A linearizable counter on Raft.
//!
//! | request | node | reply |
//! |--|--|--|
//! | `add AMOUNT` | the leader | the new total; a repeated request adds nothing, and gets the same reply |
//! | `get` | any | the total |
//! | `replace OLD NEW` | the leader | `replaced`, or else the reason to repeat the request |

use crate::network::{Call, PAYLOAD_BYTES};
use crate::node::Service;
use crate::{Result, parse_id};
use quorate::driver::Driver;
use quorate::raft::{ChangeProgress, Config, Event, ReadTicket, Request, WantedMember, WantedRole};
use quorate::{Command, Instant, NodeId, Position, Raft, space::Heap};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};

const MAX_WAITING_READS: usize = 1_024;

type Space = Heap<8, 256, PAYLOAD_BYTES>;
type Machine = Raft<Add, Space, State>;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Add {
    client: u16,
    number: u64,
    amount: u64,
}

impl Command for Add {}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct State {
    total: u64,
    /// The number of each client's latest request, and its reply (thesis 6.3). This table is replicated, so a
    /// later leader recognizes a repeated request too.
    latest: BTreeMap<u16, (u64, u64)>,
}

impl State {
    /// Returns `None` for a delayed copy of an earlier request.
    fn apply(&mut self, add: &Add) -> Option<u64> {
        match self.latest.get(&add.client) {
            Some(&(number, total)) if add.number == number => Some(total),
            Some(&(number, _)) if add.number < number => None,
            Some(_) | None => {
                self.total = self.total.saturating_add(add.amount);
                self.latest.insert(add.client, (add.number, self.total));
                Some(self.total)
            }
        }
    }
}

#[derive(Default)]
pub struct Counter {
    state: State,
    writes: BTreeMap<Position, Call>,
    reads: VecDeque<(ReadTicket, Call)>,
}

pub fn settings(id: NodeId, voters: &[NodeId]) -> Config<Space> {
    let config = if voters.is_empty() { Config::joining(id) } else { Config::new(id, voters) };
    Config { append_bytes: PAYLOAD_BYTES, ..config }
}

impl Service for Counter {
    type Machine = Machine;

    fn on_call(&mut self, driver: &mut Driver<Machine>, now: Instant, call: &Call) -> Result {
        let raft = driver.machine_mut(now);
        match call.words()[..] {
            ["add", amount] => {
                let add = Add { client: call.client, number: call.number, amount: amount.parse()? };
                let position = raft.propose(now, add).map_err(|(_, reason)| reason)?;
                self.writes.insert(position, call.clone());
            }
            ["get"] if self.reads.len() == MAX_WAITING_READS => call.refuse("too many reads wait: retry"),
            ["get"] => self.reads.push_back((raft.request_read_index(now), call.clone())),
            ["replace", old, new] => {
                let old = WantedMember { id: parse_id(old)?, role: WantedRole::Removed };
                let new = WantedMember { id: parse_id(new)?, role: WantedRole::Voter };
                match raft.change_towards(now, &[old, new])? {
                    ChangeProgress::Complete => call.answer("replaced"),
                    ChangeProgress::Waiting(reason) => call.refuse(reason),
                }
            }
            _ => call.refuse("send `add AMOUNT`, `get` or `replace OLD NEW`"),
        }
        Ok(())
    }

    fn on_event(&mut self, event: Event<'_, Add, State>) {
        event.apply_to(&mut self.state, |state, position, add| {
            let total = state.apply(add);

            let Some(call) = self.writes.remove(&position) else { return };
            match total {
                Some(total) => call.answer(total),
                None => call.refuse("this client has used a greater number: give a new request the next one"),
            }
        });

        if let Event::Readable { through } = event {
            let count = self.reads.partition_point(|(ticket, _)| *ticket <= through);
            for (_, call) in self.reads.drain(..count) {
                call.answer(self.state.total);
            }
        }
    }

    fn after_events(&mut self, driver: &mut Driver<Machine>, now: Instant) -> Result {
        // Another leader has overwritten these commands, or a snapshot includes them.
        let applied = driver.machine().applied();
        for (_, call) in self.writes.extract_if(..=applied, |_, _| true) {
            call.refuse("the leader has changed: repeat the request with the same number");
        }

        if driver.machine().is_compaction_due() {
            let request = Request::Compact { last_included: applied, state: self.state.clone() };
            driver.request(now, request).map_err(|refusal| refusal.reason)?;
        }
        Ok(())
    }
}
