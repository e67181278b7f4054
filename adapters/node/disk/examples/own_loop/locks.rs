//! The lock service. Any node accepts these requests, and a client may repeat each of them.
//!
//! | request | reply |
//! |--|--|
//! | `open SECONDS` | the client's session, whose lease is renewed if it is open already |
//! | `acquire SESSION NAME` | the fencing token |
//! | `release SESSION NAME TOKEN` | `released` |

use crate::Result;
use crate::network::{Call, PAYLOAD_BYTES};
use crate::node::Service;
use quorate::driver::Driver;
use quorate::lock_service::{Command, LockTable, Name, Reply, SessionId, Token, Ttl, Wait};
use quorate::replicated::{Event, Outcome, Request, Settings, Ticket};
use quorate::{Instant, NodeId, Replicated, raft, space::Heap};
use std::collections::HashMap;
use std::time::Duration;

type Space = Heap<8, 256, PAYLOAD_BYTES>;
/// `Replicated` forwards commands to the leader, times them out, and compacts the log.
type Machine = Replicated<LockTable, Space>;

#[derive(Default)]
pub struct Locks {
    calls: HashMap<Ticket, Call>,
}

pub fn settings(id: NodeId, voters: &[NodeId]) -> Settings<Space> {
    Settings::with_raft(raft::Config { append_bytes: PAYLOAD_BYTES, ..raft::Config::new(id, voters) })
}

impl Service for Locks {
    type Machine = Machine;

    fn on_call(&mut self, driver: &mut Driver<Machine>, now: Instant, call: &Call) -> Result {
        let ticket = driver.request(now, Request::Command(parse(call)?)).map_err(|refusal| refusal.reason)?;
        self.calls.insert(ticket, call.clone());
        Ok(())
    }

    fn on_event(&mut self, event: Event<LockTable>) {
        let Event::RequestCompleted { ticket, outcome } = event else { return };
        let Some(call) = self.calls.remove(&ticket) else { return };

        match outcome {
            Outcome::Applied { reply: Reply::Opened { session }, .. } => call.answer(session.get()),
            Outcome::Applied { reply: Reply::Granted { token }, .. } => call.answer(token.get()),
            Outcome::Applied { reply: Reply::Released | Reply::NotHeld, .. } => call.answer("released"),
            Outcome::Applied { reply, .. } => call.refuse(format_args!("{reply:?}")),
            Outcome::Failed(failure) => call.refuse(format_args!("{failure:?}")),
            Outcome::Queried(_) | Outcome::MembersChanged => unreachable!("only commands are requested"),
        }
    }
}

fn parse(call: &Call) -> Result<Command> {
    let session = |word: &str| word.parse().map(SessionId::new);
    let name = |word| Name::new(word).ok_or("a name has at most 64 bytes");

    match call.words()[..] {
        ["open", seconds] => {
            let ttl = Ttl::new(Duration::from_secs(seconds.parse()?)).ok_or("the lease is out of range")?;
            Ok(Command::Open { client: call.client.into(), ttl })
        }
        ["acquire", id, lock] => {
            Ok(Command::Acquire { session: session(id)?, name: name(lock)?, wait: Wait::No })
        }
        ["release", id, lock, token] => Ok(Command::Release {
            session: session(id)?,
            name: name(lock)?,
            token: Token::new(token.parse()?),
        }),
        _ => Err("send `open SECONDS`, `acquire SESSION NAME` or `release SESSION NAME TOKEN`".into()),
    }
}
