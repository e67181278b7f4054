//! A client: it sends pipelines in pieces, times out, and connects to another node.

use super::messages::Moment;
use super::{Context, OTHER_CLUSTER, Path, World};
use crate::history::{self, Entry, Outcome};
use crate::model::{KEYS, LISTS, LOCKS, Operation, encode, final_reads, list, numbers};
use crate::node::{Bytes, Request};
use quorate::{Instant, NodeId};
use quorate_kv::numbering::Numbering;
use quorate_sim::{BrokenInvariant, Check, SimRng, ensure};
use redis_protocol::resp2::decode::decode;
use redis_protocol::resp2::types::OwnedFrame;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// The kinds of pipelines of a worker.
const KINDS: usize = 12;
/// After the faults, a request that takes longer shows that its node hangs.
const HEALED_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, Debug)]
pub(super) enum Role {
    /// With a bit for each kind of pipeline that it sends, and its longest pause. Runs with few kinds go
    /// deeper.
    Worker { kinds: u64, max_pause_micros: u64 },
    /// With the mean number of its steps on one connection. Only a new one can meet a node that is behind.
    Subscriber { steps: u64 },
    /// Floods, does not read, and runs scripts without an end.
    Hostile,
    /// Renews and closes the sessions that it has in another cluster.
    Misdirected,
    /// Reads this round next.
    Auditor { round: usize },
}

impl Role {
    pub(super) fn worker(rng: &mut SimRng) -> Self {
        let kinds =
            rng.next_u64() & rng.choose(&[u64::MAX, 0b1111, 0b1111_0000_0000]) | 1 << rng.below(KINDS as u64);
        Self::Worker { kinds, max_pause_micros: rng.choose(&[20_000, 60_000, 200_000]) }
    }
}

/// The meaning of a reply that has not come yet.
#[derive(Clone, Copy, Debug)]
enum Expected {
    /// The reply of the operation at this position of this round.
    Operation(usize, usize),
    /// That to `MULTI`, or to a command after it.
    Queued,
    Session,
    /// That to a request with the session of another cluster.
    Refusal,
    Any,
}

#[derive(Debug)]
struct Connection {
    node: NodeId,
    socket: u64,
    unsent: Vec<u8>,
    received: Vec<u8>,
    expected: VecDeque<Expected>,
    /// The next piece is not sent before the first time, and the client gives up at the second one.
    resumes_at: Instant,
    ends_at: Instant,
    messages: Vec<u64>,
    opened_at: Moment,
}

#[derive(Debug)]
pub(super) struct Client {
    number: usize,
    pub(super) role: Role,
    connection: Option<Connection>,
    session: Option<u64>,
    /// The operations that release what it has taken, by round and name.
    held: BTreeMap<(usize, char), Operation>,
    /// A request for locks that has no reply, with its round.
    unanswered: Option<(usize, Operation)>,
}

impl Client {
    pub(super) const fn new(number: usize, role: Role) -> Self {
        Self { number, role, connection: None, session: None, held: BTreeMap::new(), unanswered: None }
    }

    pub(super) fn socket(&self) -> Option<(NodeId, u64)> {
        self.connection.as_ref().map(|connection| (connection.node, connection.socket))
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.connection.as_ref().is_some_and(|connection| !connection.expected.is_empty())
    }

    /// Returns true if it begins no further pipeline.
    pub(super) fn is_done(&self, world: &World) -> bool {
        world.is_healed && !matches!(self.role, Role::Auditor { round } if round < world.rounds.len())
    }

    /// The time until its next step.
    pub(super) fn pause(&self, rng: &mut SimRng) -> Duration {
        Duration::from_micros(
            1 + rng.below(match self.role {
                Role::Worker { max_pause_micros, .. } => max_pause_micros,
                Role::Auditor { .. } => 10_000,
                Role::Subscriber { .. } | Role::Misdirected => 100_000,
                Role::Hostile => 2_000_000,
            }),
        )
    }

    pub(super) fn step(&mut self, now: Instant, world: &mut World, context: &mut Context) -> Check {
        let is_done = self.is_done(world);
        let Some(connection) = &mut self.connection else {
            if !is_done {
                self.connect(now, world, context);
            }
            return Ok(());
        };
        let (node, socket, is_waiting) =
            (connection.node, connection.socket, !connection.expected.is_empty());
        let steps = if let Role::Subscriber { steps } = self.role { steps } else { 100 };
        if is_waiting && now >= connection.ends_at || !world.is_healed && context.rng.below(steps) == 0 {
            // The node may not notice.
            if let Some(end) =
                context.rng.choose(&[Some(Request::Close as fn(u64) -> Request), Some(Request::Reset), None])
            {
                context.submit(node, socket, end(socket));
            }
            return self.on_disconnected(world);
        }
        if !is_waiting && !is_done {
            let timeout = if world.is_healed {
                HEALED_TIMEOUT
            } else {
                Duration::from_millis(context.rng.choose(&[300, 2_000, 8_000, 20_000]))
            };
            connection.ends_at = now.after(timeout);
            self.begin_pipeline(world, context);
        }
        self.send_piece(now, context);
        Ok(())
    }

    fn connect(&mut self, now: Instant, world: &mut World, context: &mut Context) {
        let (node, socket) = (context.rng.choose(&world.nodes), world.next_number());
        context.submit(node, socket, Request::Connect(socket));
        let (unsent, received, expected, messages) = Default::default();
        let connection = self.connection.insert(Connection {
            node,
            socket,
            unsent,
            received,
            expected,
            resumes_at: now,
            opened_at: world.messages.moment(socket, node),
            ends_at: now.after(HEALED_TIMEOUT),
            messages,
        });
        if let Role::Subscriber { .. } = self.role {
            connection.push(&["SUBSCRIBE", "news"], Expected::Any);
            self.send_piece(now, context);
        }
    }

    fn send_piece(&mut self, now: Instant, context: &mut Context) {
        let Some(connection) =
            self.connection.as_mut().filter(|one| !one.unsent.is_empty() && now >= one.resumes_at)
        else {
            return;
        };
        let mut length = connection.unsent.len();
        // Some connections hardly ever send a pipeline at once.
        if connection.socket.is_multiple_of(4) && length > 32 || context.rng.below(8) == 0 {
            length = 1 + context.rng.below(length as u64) as usize;
            connection.resumes_at =
                now.after(Duration::from_millis(context.rng.choose(&[0, 0, 0, 100, 400])));
        }
        context.submit(
            connection.node,
            connection.socket,
            Request::Send(connection.socket, Bytes(connection.unsent.drain(..length).collect())),
        );
    }

    fn begin_pipeline(&mut self, world: &mut World, context: &mut Context) {
        let Some(connection) = &mut self.connection else { return };
        let (round, operations) = match (self.role, self.session) {
            (Role::Subscriber { .. }, _) => return,
            (Role::Hostile, _) => return connection.attack(world, context),
            (Role::Misdirected, _) => {
                let session = Numbering::of(OTHER_CLUSTER).to_client(1 + context.rng.below(40)).to_string();
                let request = context.rng.choose(&["LOCK.RENEW", "LOCK.CLOSE", "SAGA.DONE saga"]);
                return connection
                    .push(&Vec::from_iter(request.split(' ').chain([&*session])), Expected::Refusal);
            }
            (Role::Auditor { round }, _) => (round, final_reads()),
            (Role::Worker { kinds, .. }, None) if kinds >> 8 & 0b111 != 0 && context.rng.below(2) == 0 => {
                return connection
                    .push(&["LOCK.OPEN", &self.number.to_string(), "86400000"], Expected::Session);
            }
            (Role::Worker { kinds, .. }, _) => {
                match self.unanswered.take().filter(|(round, _)| world.rounds[*round].len() < 48) {
                    Some((round, acquire)) => {
                        world.hit(Path::Repeated);
                        (round, vec![acquire])
                    }
                    None => {
                        let round = history::open_round(&mut world.rounds);
                        (round, self.choose(kinds, round, world, &mut context.rng))
                    }
                }
            }
        };
        let Some(connection) = &mut self.connection else { return };
        for operation in operations {
            let (requests, position) =
                (operation.requests(round), Expected::Operation(round, world.rounds[round].len()));
            for (at, request) in requests.iter().enumerate() {
                connection.push(request, if at + 1 == requests.len() { position } else { Expected::Queued });
            }
            let sent_at = world.next_number();
            world.rounds[round].push(Entry {
                operation,
                connection: connection.socket,
                sent_at,
                outcome: Outcome::Pending,
            });
        }
    }

    /// The operations of one pipeline.
    fn choose(&mut self, kinds: u64, round: usize, world: &mut World, rng: &mut SimRng) -> Vec<Operation> {
        use Operation::*;
        let kinds: Vec<_> = (0..KINDS).filter(|kind| kinds >> kind & 1 == 1).collect();
        let [one, other, value, next] =
            [rng.below(4), 1 + rng.below(3), world.next_number(), world.next_number()];
        let (key, other) = (KEYS[one as usize], KEYS[(one + other) as usize % 4]);
        let (lock, wait) = (rng.choose(&LOCKS), rng.choose(&[0, 50, 1_000]));
        let simple = [Get(key), Set(key, value), Create(key, value), Append(key, value), Delete(key)];
        match (rng.choose(&kinds), self.session) {
            (0, _) => vec![Set('a', value), Set('b', value), Set(key, next)],
            (1, _) => vec![Get('b'), Get(key), Get('a')],
            (2, _) => vec![GetAll(vec!['a', 'c', 'd']), SetAll(vec![key, other], value)]
                .split_off(rng.below(2) as usize),
            (3, _) => vec![Multi(
                vec![Set(key, value), Set(other, next), simple[rng.below(5) as usize].clone()],
                None,
            )],
            (4, _) => vec![
                Watch(key, self.number),
                Get(key),
                Multi(vec![Set(other, value), Get(key)], Some(self.number)),
            ],
            (5, _) => vec![Rename(key, other), ReadBoth(key, other)].split_off(rng.below(2) as usize),
            (6, _) => vec![
                [Push(value), Push(value), Move, Pop(rng.choose(&LISTS), wait)][rng.below(4) as usize]
                    .clone(),
            ],
            (7, _) => [
                vec![AddUser, DeleteUser],
                vec![DeleteUser],
                vec![Publish(value)],
                vec![Publish(value), Publish(next)],
            ][rng.below(4) as usize]
                .clone(),
            (8..=10, _) if LOCKS.iter().any(|name| self.held.contains_key(&(round, *name))) => {
                let releases = LOCKS.iter().filter_map(|name| self.held.remove(&(round, *name)));
                [Set(key, value)].into_iter().chain(releases).collect()
            }
            (8, Some(session)) => vec![Acquire(vec![lock], session, wait)],
            (9, Some(session)) => vec![Acquire(LOCKS.into(), session, wait)],
            (10, _) => vec![Create(lock, value)],
            _ => vec![simple[rng.below(5) as usize].clone()],
        }
    }

    pub(super) fn on_bytes(&mut self, bytes: &[u8], world: &mut World) -> Check {
        self.connection.iter_mut().for_each(|connection| connection.received.extend_from_slice(bytes));
        while let Some(connection) = &mut self.connection {
            let frame = decode(&connection.received)
                .map_err(|error| BrokenInvariant::new("a reply is valid", error))?;
            let Some((frame, length)) = frame else { break };
            connection.received.drain(..length);
            let reply = text(&frame);
            if let Some(message) = reply.strip_prefix("[message").and_then(|rest| numbers(rest).next()) {
                world.hit(Path::Delivered);
                world.messages.on_delivered(message, connection.opened_at, &connection.messages)?;
                connection.messages.push(message);
                continue;
            }
            match connection
                .expected
                .pop_front()
                .ok_or_else(|| BrokenInvariant::new("each reply has a request", &reply))?
            {
                Expected::Operation(round, at) => self.on_reply((round, at), reply, world)?,
                Expected::Queued => {
                    let is_queued = ["OK", "QUEUED"].contains(&&*reply) || reply.starts_with('-');
                    ensure(is_queued, "no command of a transaction runs by itself", || reply)?;
                }
                Expected::Session => self.session = reply.parse().ok(),
                Expected::Refusal => {
                    let is_refused = ["-WRONGCLUSTER", "-TRYAGAIN", "-CLUSTERDOWN"]
                        .iter()
                        .any(|code| reply.starts_with(code));
                    ensure(is_refused, "a session of another cluster is refused", || reply)?;
                }
                Expected::Any => {}
            }
        }
        Ok(())
    }

    fn on_reply(&mut self, (round, at): (usize, usize), reply: String, world: &mut World) -> Check {
        let (now, operation) = (world.next_number(), world.rounds[round][at].operation.clone());
        if let Some(error) = reply.strip_prefix('-') {
            let is_refused = ["TRYAGAIN", "EXECABORT"].iter().any(|kind| error.starts_with(kind));
            ensure(is_refused || error.starts_with("CLUSTERDOWN"), "a valid request gets no error", || {
                format!("{operation:?}: {error}")
            })?;
            world.hit(if is_refused { Path::Refused } else { Path::Unconfirmed });
            return self.on_failure((round, at), is_refused, world);
        }
        match (&operation, &mut self.role) {
            (Operation::Acquire(names, session, _), _) => {
                let unlock =
                    |(name, token): (&char, u64)| ((round, *name), Operation::Unlock(*name, *session, token));
                self.held.extend(names.iter().zip(numbers(&reply)).map(unlock));
            }
            (Operation::Create(name, value), _) if reply == "OK" => {
                _ = self.held.insert((round, *name), Operation::Release(*name, *value))
            }
            (Operation::Publish(message), _) => {
                let moment = self.connection.as_ref().map(|at| world.messages.moment(now, at.node));
                world.messages.published_at.extend(moment.map(|moment| (*message, moment)));
            }
            (Operation::Multi(..), _) if reply == "nil" => world.hit(Path::Conflict),
            (Operation::Pop(_, 1..), _) if reply != "nil" => world.hit(Path::Popped),
            (Operation::List(name), Role::Auditor { round: next }) if *name == LISTS[1] => *next = round + 1,
            _ => {}
        }
        world.complete((round, at), Outcome::Replied(reply, now))
    }

    fn on_failure(&mut self, (round, at): (usize, usize), is_refused: bool, world: &mut World) -> Check {
        let operation = &world.rounds[round][at].operation;
        if let Operation::Acquire(..) = operation {
            self.unanswered = Some((round, operation.clone()));
        }
        let may_matter = !is_refused && operation.matters_without_reply();
        world.complete((round, at), if may_matter { Outcome::Unknown } else { Outcome::Refused })
    }

    pub(super) fn on_disconnected(&mut self, world: &mut World) -> Check {
        let mut expected = self.connection.take().into_iter().flat_map(|connection| connection.expected);
        expected.try_for_each(|expected| match expected {
            Expected::Operation(round, at) => self.on_failure((round, at), false, world),
            Expected::Queued | Expected::Session | Expected::Refusal | Expected::Any => Ok(()),
        })
    }
}

impl Connection {
    fn push(&mut self, request: &[impl AsRef<str>], expected: Expected) {
        self.unsent.extend(encode(request));
        self.expected.push_back(expected);
    }

    fn attack(&mut self, world: &mut World, context: &mut Context) {
        if context.rng.below(2) == 0 {
            world.hit(Path::Looped);
            return self.push(&["EVAL", "while true do end", "0"], Expected::Any);
        }
        world.hit(Path::Flooded);
        context.submit(self.node, self.socket, Request::Pause(self.socket, true));
        self.push(&["SET", "large", &"v".repeat(20_000)], Expected::Any);
        (0..2_000).for_each(|_| self.push(&["GET", "large"], Expected::Any));
    }
}

/// A reply as the model has it. An error begins with `-`.
fn text(frame: &OwnedFrame) -> String {
    match frame {
        OwnedFrame::SimpleString(bytes) | OwnedFrame::BulkString(bytes) => {
            String::from_utf8_lossy(bytes).into_owned()
        }
        OwnedFrame::Error(error) => format!("-{error}"),
        OwnedFrame::Integer(number) => number.to_string(),
        OwnedFrame::Array(frames) => list(frames.iter().map(text)),
        OwnedFrame::Null => "nil".to_owned(),
    }
}
