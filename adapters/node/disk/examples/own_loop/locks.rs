//! The lock service. Any node accepts these requests. A repeated one has no effect, and gets the same reply.
//!
//! | request | reply |
//! |--|--|
//! | `open SECONDS` | the client's session, whose lease is renewed if it is open already |
//! | `acquire SESSION NAME` | the fencing token |
//! | `release SESSION NAME TOKEN` | `released` |

use crate::Result;
use crate::network::{Call, PAYLOAD_BYTES};
use crate::node::Service;
use quorate::codec::{self, BufferFull, Malformed, Sink};
use quorate::driver::Driver;
use quorate::lock_service::{Command, LockTable, Name, Notification, Reply, SessionId, Token, Ttl, Wait};
use quorate::replicated::{Event, Outcome, Request, Settings, Ticket};
use quorate::{
    Application, EntryMeta, Instant, LimitsHash, NodeId, Replicated, Timestamp, raft, space::Heap,
};
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

type Space = Heap<8, 256, PAYLOAD_BYTES>;
/// `Replicated` forwards commands to the leader, times them out, and compacts the log.
type Machine = Replicated<State, Space>;

/// A delayed copy of an `acquire` could arrive after its `release`, and take the lock again. So the state has
/// the number of each client's latest request, and its reply, as that of the counter does.
#[derive(Debug, Default)]
pub struct State {
    table: LockTable,
    latest: BTreeMap<u16, (u64, Reply)>,
}

impl Application for State {
    /// The client, the number of its request, and the request.
    type Command = (u16, u64, Command);
    /// `None` for a delayed copy of an earlier request.
    type Reply = Option<Reply>;
    type Query = ();
    type QueryReply = ();
    type Notification = Notification;

    fn apply(&mut self, entry: EntryMeta, (client, number, command): &Self::Command) -> Option<Reply> {
        match self.latest.get(client) {
            Some((latest, reply)) if number == latest => Some(reply.clone()),
            Some((latest, _)) if number < latest => None,
            Some(_) | None => {
                let reply = self.table.apply(entry, command);
                self.latest.insert(*client, (*number, reply.clone()));
                Some(reply)
            }
        }
    }

    fn limits(version: u8) -> LimitsHash {
        <LockTable>::limits(version)
    }

    fn tick(&mut self, entry: EntryMeta) {
        self.table.tick(entry);
    }

    fn deadline(&self) -> Option<Timestamp> {
        self.table.deadline()
    }

    fn next_notification(&mut self) -> Option<Notification> {
        self.table.next_notification()
    }

    fn query(&self, _: Timestamp, (): &()) {}

    fn write_snapshot(&self, sink: &mut dyn Sink) -> std::result::Result<(), BufferFull> {
        codec::encode(&self.latest, sink)?;
        self.table.write_snapshot(sink)
    }

    fn load_snapshot(&mut self, mut bytes: &[u8]) -> std::result::Result<(), Malformed> {
        let latest = codec::decode(&mut bytes)?;
        self.table.load_snapshot(bytes)?;
        self.latest = latest;
        Ok(())
    }
}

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
        let request = Request::Command((call.client, call.number, parse(call)?));
        let ticket = driver.request(now, request).map_err(|refusal| refusal.reason)?;
        self.calls.insert(ticket, call.clone());
        Ok(())
    }

    fn on_event(&mut self, _: &mut Driver<Machine>, _: Instant, event: Event<State>) -> Result {
        let Event::RequestCompleted { ticket, outcome } = event else { return Ok(()) };
        let Some(call) = self.calls.remove(&ticket) else { return Ok(()) };

        match outcome {
            Outcome::Applied { reply, .. } => match reply {
                Some(Reply::Opened { session }) => call.answer(session.get()),
                Some(Reply::Granted { token }) => call.answer(token.get()),
                Some(Reply::Released | Reply::NotHeld) => call.answer("released"),
                Some(reply) => call.refuse(format_args!("{reply:?}")),
                None => call.refuse("this client has used a greater number: give a new request the next one"),
            },
            Outcome::Failed(failure) => call.refuse(format_args!("{failure:?}")),
            Outcome::Queried(_) | Outcome::MembersChanged => unreachable!("only commands are requested"),
        }
        Ok(())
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
