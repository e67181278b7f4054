//! Each process asks for the lock `printer`, and keeps it as long as it can. `docs/core/lock.md` explains it.
//!
//! | request | reply |
//! |--|--|
//! | `token` | the fencing token, if this process holds the lock |
//! | `release TOKEN` | `released`; if that was its token, the process joins the queue again |

use crate::Result;
use crate::network::{Call, PAYLOAD_BYTES};
use crate::node::Service;
use quorate::driver::Driver;
use quorate::lock_service::{Lock, LockChange, LockTable, Name, Token, Ttl, lease_holder::Reason};
use quorate::replicated::{Event, Settings};
use quorate::{Instant, NodeId, Replicated, raft, space::Heap};
use std::time::Duration;

type Space = Heap<8, 256, PAYLOAD_BYTES>;

pub fn new_request(now: Instant) -> Lock {
    let lease = Ttl::new(Duration::from_secs(2)).expect("it is between a millisecond and a day");
    Lock::new(now, Name::new("printer").expect("it has at most 64 bytes"), lease)
}

impl Service for Lock {
    type Machine = Replicated<LockTable, Space>;

    fn on_event(&mut self, _: &mut Driver<Self::Machine>, now: Instant, event: Event<LockTable>) -> Result {
        Lock::on_event(self, now, &event);
        Ok(())
    }

    fn on_turn(&mut self, driver: &mut Driver<Self::Machine>, now: Instant) -> Result {
        match self.poll(now, driver) {
            Some(LockChange::Acquired(token)) => println!("acquired with token {}", token.get()),
            Some(LockChange::Lost(reason)) => println!("lost: {reason:?}"),
            Some(LockChange::Ended(Reason::Refused)) => return Err("this node was removed".into()),
            Some(LockChange::Ended(_)) => *self = new_request(now),
            None => {}
        }
        Ok(())
    }

    fn deadline(&self) -> Option<Instant> {
        Lock::deadline(self)
    }

    fn on_call(&mut self, _: &mut Driver<Self::Machine>, now: Instant, call: &Call) -> Result {
        let token = self.token(now);
        match call.words()[..] {
            ["token"] => call.answer(token.ok_or("this process does not hold the lock")?.get()),
            ["release", released] => {
                // A delayed copy of the request must not release a later grant.
                if token == Some(Token::new(released.parse()?)) {
                    self.release(now);
                }
                call.answer("released");
            }
            _ => return Err("send `token` or `release TOKEN`".into()),
        }
        Ok(())
    }
}

pub fn settings(id: NodeId, voters: &[NodeId]) -> Settings<Space> {
    Settings::with_raft(raft::Config { append_bytes: PAYLOAD_BYTES, ..raft::Config::new(id, voters) })
}
