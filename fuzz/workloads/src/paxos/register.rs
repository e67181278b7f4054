//! Simulation of registers: changes and reads on any node, of few registers, so that they conflict.
//!
//! Each change appends its number to the history of a register. The register holds the last link of the
//! history only. The checker finds the others in the messages, and follows them back to the first.

mod explored;

pub use explored::{Changes, ExploredMachine};

use crate::checks::settings::{SettingsOf, wrong_lists};
use crate::checks::timeouts::Timeouts;
use quorate::paxos::Change;
use quorate::paxos::register::{
    AcceptorRequest, Answer, Config, Event, Message, Outcome, Reason, Record, Registers, Request, Ticket,
};
use quorate::paxos::synod::Ballot;
use quorate::space::Heap;
use quorate::{DurableMachine, Instant, NodeId, RecordKind};
use quorate_sim::{
    At, BrokenInvariant, Check, Coverage, SimRng, SubmitResult, Workload, WorkloadContext, ensure, node_index,
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

type Space = Heap<9, 64, 1, 12>;
const REGISTERS: usize = 3;
/// Few registers, so that nodes and requests meet in them.
pub type Machine = Registers<Append, Space, REGISTERS>;

/// The last link in the history of a register.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Link {
    length: u64,
    change: u64,
    /// Hash of the link before.
    previous: u64,
}

impl Link {
    fn hash(self) -> u64 {
        let mut hash = quorate_sim::internals::Trace::default();
        [self.length, self.change, self.previous].into_iter().for_each(|number| hash.mix(number));
        hash.digest()
    }
}

/// Appends a number to the history.
#[derive(Clone, Copy, Debug)]
pub struct Append {
    change: u64,
    /// Appends only to a history of even length.
    is_conditional: bool,
}

impl Change for Append {
    type Value = Link;

    fn apply(&self, last: &Link) -> Option<Link> {
        let is_allowed = !self.is_conditional || last.length.is_multiple_of(2);
        is_allowed.then(|| Link { length: last.length + 1, change: self.change, previous: last.hash() })
    }
}

quorate_sim::paths! {
    /// Rare paths that many seeds must reach together.
    pub enum Path {
        /// An acceptor refused a ballot.
        Conflict = "register: conflict",
        /// A node proposed a value without a new promise.
        OneRoundTrip = "register: change in one round trip",
        /// A node proposed a change again, after the first attempt had failed.
        ProposedAgain = "register: change proposed again",
        /// A node repeated a value that it found, to complete it.
        Completed = "register: value of another node completed",
        /// A change was not allowed.
        NotAllowed = "register: change not allowed",
        /// No majority answered a request that had no effect.
        TimedOut = "register: request timed out",
        /// No majority confirmed a change.
        Unknown = "register: change with unknown outcome",
        /// A change with an unknown outcome took effect.
        LateEffect = "register: unknown change took effect",
        /// Too many requests were active on a node.
        Busy = "register: too many requests",
    }
}

/// A request that a client has sent.
#[derive(Clone, Copy, Debug)]
struct Sent {
    register: u16,
    change: Option<Append>,
    /// Length of the longest history that any client had seen before.
    known_length: u64,
}

/// The observations about one register.
#[derive(Debug, Default)]
struct History {
    /// The links in all messages and records, by hash.
    links: BTreeMap<u64, Link>,
    /// The link before the first attempt of each change.
    first_attempts: BTreeMap<u64, u64>,
    /// The links that clients have seen, by length.
    seen: BTreeMap<u64, Link>,
    /// Changes that were reported as applied, as without effect, and with an unknown outcome.
    applied: BTreeSet<u64>,
    ineffective: BTreeSet<u64>,
    unknown: BTreeSet<u64>,
}

/// The acceptors of a node: promised and accepted ballot of each register.
type Acceptors = [(Ballot, Ballot); REGISTERS];

/// The disk of a node.
#[derive(Debug, Default)]
struct Disk {
    /// The acceptors after each record that is not durable.
    written: VecDeque<Acceptors>,
    durable: Acceptors,
}

/// Clients that change and read registers on any node.
#[derive(Debug)]
pub struct Clients {
    retry_interval: Duration,
    request_timeout: Duration,
    timeouts: Timeouts<Ticket>,
    interval_micros: u64,
    nodes: Vec<NodeId>,
    disks: Vec<Disk>,
    histories: [History; REGISTERS],
    sent: BTreeMap<u64, Sent>,
    pending: BTreeMap<(NodeId, Ticket), Sent>,
    prepared: BTreeSet<(usize, Ballot)>,
    /// The register and the ballot of each request to an acceptor, by its ID.
    requests: BTreeMap<u64, (usize, Ballot)>,
    last_change: u64,
    /// In the liveness phase, the nodes that have to complete a change and a read of each register.
    probes: Option<BTreeSet<(NodeId, u16, bool)>>,
    coverage: Coverage,
}

impl Clients {
    /// The workload of a seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let mut rng = SimRng::seeded(seed ^ 0xCA5);
        Self {
            retry_interval: Duration::from_millis(5 + rng.below(100)),
            request_timeout: Duration::from_millis(1_000 + rng.below(3_000)),
            timeouts: Timeouts::default(),
            interval_micros: 500 + rng.below(30_000),
            nodes: Vec::new(),
            disks: Vec::new(),
            histories: Default::default(),
            sent: BTreeMap::new(),
            pending: BTreeMap::new(),
            prepared: BTreeSet::new(),
            requests: BTreeMap::new(),
            last_change: 0,
            probes: None,
            coverage: Coverage::of(Path::NAMES),
        }
    }

    fn hit(&mut self, path: Path) {
        self.coverage.hit(path as usize);
    }

    fn submit(&mut self, node: NodeId, register: u16, is_read: bool, context: &mut WorkloadContext<Machine>) {
        self.last_change += 1;
        let is_conditional = self.probes.is_none() && context.rng.below(4) == 0;
        let change = (!is_read).then_some(Append { change: self.last_change, is_conditional });
        let seen = &self.histories[usize::from(register)].seen;
        let known_length = seen.last_key_value().map_or(0, |(&length, _)| length);
        self.sent.insert(self.last_change, Sent { register, change, known_length });
        let request = match change {
            Some(change) => Request::Change { register, change },
            None => Request::Get { register },
        };
        context.submit(node, self.last_change, request);
    }

    fn on_outcome(&mut self, at: At, sent: Sent, outcome: Outcome<Link>) -> Check {
        let change = sent.change.map(|change| change.change);
        let (link, least_length) = match outcome {
            Outcome::Applied(link) => {
                ensure(Some(link.change) == change, "a change returns the value directly after it", || {
                    format!("{at} reports {link:?} for {sent:?}")
                })?;
                (link, sent.known_length + 1)
            }
            Outcome::Current(link) => {
                if let Some(change) = sent.change {
                    self.hit(Path::NotAllowed);
                    ensure(change.apply(&link).is_none(), "an allowed change is applied", || {
                        format!("{at} reports {link:?} for {sent:?}")
                    })?;
                }
                (link, sent.known_length)
            }
            Outcome::Refused(error) => {
                return Err(BrokenInvariant::new("a valid value is not refused", error));
            }
            Outcome::TimedOut => {
                self.hit(Path::TimedOut);
                self.histories[usize::from(sent.register)].ineffective.extend(change);
                return Ok(());
            }
            Outcome::Unknown => {
                self.hit(Path::Unknown);
                self.histories[usize::from(sent.register)].unknown.extend(change);
                return Ok(());
            }
        };
        ensure(link.length >= least_length, "a request sees all that completed before it", || {
            format!("{at} reports {link:?} for {sent:?}")
        })?;
        let history = &mut self.histories[usize::from(sent.register)];
        if matches!(outcome, Outcome::Applied(_)) {
            history.applied.insert(link.change);
        }
        let known = *history.seen.entry(link.length).or_insert(link);
        ensure(known == link, "the values of a register form one chain", || {
            format!("{at} reports {link:?}, another client has seen {known:?}")
        })
    }

    /// An acceptor answers a request. What it says must be on its disk.
    fn on_answer(&mut self, at: At, id: u64, answer: &Answer<Link, Space>) -> Check {
        let (register, ballot) = self.requests[&id];
        let durable = self.disks[node_index(at.node)].durable[register];
        let is_durable = match answer {
            Answer::Contents(accepted, _) => durable.0 >= ballot && durable.1 >= *accepted,
            Answer::Accepted => durable.1 >= ballot,
            Answer::Conflict(_) => {
                self.hit(Path::Conflict);
                true
            }
        };
        ensure(is_durable, "an acceptor answers after its state is durable", || {
            format!("{at} answers {answer:?} to {ballot} of register {register}, its disk has {durable:?}")
        })
    }

    /// Follows the history of a register back to its start.
    fn check_history(&mut self, register: usize) -> Check {
        let history = &self.histories[register];
        let Some((_, &last)) = history.seen.last_key_value() else { return Ok(()) };
        let (mut link, mut changes) = (last, BTreeSet::new());
        while link.length > 0 {
            let seen = history.seen.get(&link.length).copied().unwrap_or(link);
            ensure(seen == link, "the values of a register form one chain", || {
                format!("register {register} has {link:?} in its history, a client has seen {seen:?}")
            })?;
            ensure(changes.insert(link.change), "a change takes effect once", || {
                format!("register {register} has {link:?} twice")
            })?;
            let previous = if link.length == 1 { Link::default() } else { history.links[&link.previous] };
            link = previous;
        }
        let lost = history.applied.difference(&changes).next();
        ensure(lost.is_none(), "a completed change is never lost", || {
            format!("register {register} lost {lost:?}")
        })?;
        let late = history.ineffective.intersection(&changes).next();
        ensure(late.is_none(), "a request that timed out has no effect", || {
            format!("register {register} contains {late:?}")
        })?;
        if history.unknown.intersection(&changes).next().is_some() {
            self.hit(Path::LateEffect);
        }
        Ok(())
    }
}

impl Workload<Machine> for Clients {
    fn settings(&self, node: NodeId, nodes: &[NodeId]) -> <Machine as DurableMachine>::Settings {
        let Self { retry_interval, request_timeout, .. } = *self;
        Config { retry_interval, request_timeout, ..Config::new(node, nodes) }
    }

    fn on_start(&mut self, nodes: &[NodeId]) {
        self.nodes = nodes.to_vec();
        self.disks.resize_with(nodes.len(), Disk::default);
    }

    fn on_clients_start(&mut self, context: &mut WorkloadContext<Machine>) {
        context.set_timer(Duration::ZERO, 0);
    }

    fn on_timer(&mut self, _: Instant, _: u64, context: &mut WorkloadContext<Machine>) -> Check {
        if self.probes.is_none() {
            let next = Duration::from_micros(context.rng.below(2 * self.interval_micros));
            context.set_timer(next, 0);
            let node = self.nodes[context.rng.below(self.nodes.len() as u64) as usize];
            let register = context.rng.below(REGISTERS as u64) as u16;
            let is_read = context.rng.below(3) == 0;
            self.submit(node, register, is_read, context);
        }
        Ok(())
    }

    fn on_submitted(
        &mut self,
        at: At,
        tag: u64,
        answer: SubmitResult<Machine>,
        _: &mut WorkloadContext<Machine>,
    ) -> Check {
        let sent = self.sent.remove(&tag);
        match (answer, sent) {
            (SubmitResult::Accepted(ticket), Some(sent)) => {
                self.pending.insert((at.node, ticket), sent);
                self.timeouts.on_accepted(at, ticket);
            }
            (SubmitResult::Refused(refusal), _) if refusal.reason == Reason::Busy => self.hit(Path::Busy),
            (SubmitResult::Accepted(_) | SubmitResult::Refused(_) | SubmitResult::Unreachable, _) => {}
        }
        Ok(())
    }

    fn on_sent(&mut self, at: At, _: NodeId, message: &Message<Link, Space>) -> Check {
        let (id, register, request) = match message {
            Message::Request { id, register, request } => (*id, usize::from(*register), request),
            Message::Answer { id, answer } => return self.on_answer(at, *id, answer),
        };
        match request {
            AcceptorRequest::Read => _ = self.requests.insert(id, (register, Ballot::ZERO)),
            AcceptorRequest::Prepare(ballot) => {
                self.requests.insert(id, (register, *ballot));
                self.prepared.insert((register, *ballot));
            }
            AcceptorRequest::Accept(ballot, contents) => {
                let link = *contents.value();
                self.requests.insert(id, (register, *ballot));
                let history = &mut self.histories[register];
                history.links.insert(link.hash(), link);
                let first = *history.first_attempts.entry(link.change).or_insert(link.previous);
                if !self.prepared.contains(&(register, *ballot)) {
                    self.hit(Path::OneRoundTrip);
                }
                if !contents.contains(*ballot) {
                    self.hit(Path::Completed);
                } else if first != link.previous {
                    self.hit(Path::ProposedAgain);
                }
            }
        }
        Ok(())
    }

    fn on_record(&mut self, at: At, record: &Record<'_, Link, Space>) -> Check {
        let Disk { written, durable } = &mut self.disks[node_index(at.node)];
        let mut acceptors = match Machine::record_kind(record) {
            RecordKind::Checkpoint { .. } => Acceptors::default(),
            RecordKind::Log
            | RecordKind::Entries { .. }
            | RecordKind::PartialCheckpoint(_)
            | RecordKind::SnapshotChunk { .. } => *written.back().unwrap_or(durable),
        };
        record.for_each(|register, acceptor| {
            let link = *acceptor.value().value();
            self.histories[usize::from(register)].links.insert(link.hash(), link);
            acceptors[usize::from(register)] = (acceptor.promised(), acceptor.accepted());
        });
        written.push_back(acceptors);
        Ok(())
    }

    fn on_durable(&mut self, at: At, count: usize) -> Check {
        let Disk { written, durable } = &mut self.disks[node_index(at.node)];
        for acceptors in written.drain(..count) {
            let before = std::mem::replace(durable, acceptors);
            ensure(
                acceptors
                    .iter()
                    .zip(before)
                    .all(|(after, before)| after.0 >= before.0 && after.1 >= before.1),
                "an acceptor never takes back a promise or a value",
                || format!("{at}: the registers go from {before:?} to {acceptors:?}"),
            )?;
        }
        Ok(())
    }

    fn on_event(&mut self, at: At, event: Event<Link>, _: &mut WorkloadContext<Machine>) -> Check {
        let sent = self.pending.remove(&(at.node, event.ticket));
        let sent = sent.ok_or_else(|| {
            BrokenInvariant::new("a request has one outcome", format!("{at} reports {event:?}"))
        })?;
        let is_timeout = matches!(event.outcome, Outcome::TimedOut);
        self.timeouts.on_ended(at, &event.ticket, is_timeout.then_some(self.request_timeout))?;
        let is_complete = matches!(event.outcome, Outcome::Applied(_) | Outcome::Current(_));
        if let Some(probes) = self.probes.as_mut().filter(|_| is_complete) {
            probes.remove(&(at.node, sent.register, sent.change.is_none()));
        }
        self.on_outcome(at, sent, event.outcome)
    }

    fn on_crash(&mut self, at: At, _: &mut WorkloadContext<Machine>) -> Check {
        self.disks[node_index(at.node)].written.clear();
        self.pending.retain(|(node, _), _| *node != at.node);
        self.timeouts.on_crash(at.node);
        Ok(())
    }

    fn on_restored(&mut self, at: At, machine: &Machine) -> Check {
        for (register, durable) in self.disks[node_index(at.node)].durable.iter().enumerate() {
            let acceptor = machine.acceptor(register as u16).expect("the register exists");
            let restored = (acceptor.promised(), acceptor.accepted());
            ensure(restored == *durable, "an acceptor keeps its state across restarts", || {
                format!("{at}: register {register} comes up with {restored:?}, its disk has {durable:?}")
            })?;
        }
        Ok(())
    }

    fn after_step(&mut self, at: At, machine: &Machine) -> Check {
        self.timeouts.after_step(at, quorate::Machine::deadline(machine), self.request_timeout)
    }

    fn on_heal(&mut self, _: Instant, healthy: &[NodeId], _: &mut WorkloadContext<Machine>) {
        let registers = 0..REGISTERS as u16;
        let probes = healthy.iter().flat_map(|&node| {
            registers.clone().flat_map(move |register| [false, true].map(|is_read| (node, register, is_read)))
        });
        self.probes = Some(probes.collect());
    }

    fn check_liveness(
        &mut self,
        _: Instant,
        _: &[(NodeId, &Machine)],
        context: &mut WorkloadContext<Machine>,
    ) -> Result<Option<String>, BrokenInvariant> {
        let probes = self.probes.clone().unwrap_or_default();
        if !probes.is_empty() || !self.pending.is_empty() {
            if self.pending.is_empty() {
                probes
                    .iter()
                    .for_each(|&(node, register, is_read)| self.submit(node, register, is_read, context));
            }
            return Ok(Some(format!("missing: {probes:?}, {} requests are pending", self.pending.len())));
        }
        (0..REGISTERS).try_for_each(|register| self.check_history(register))?;
        Ok(None)
    }

    fn coverage(&self) -> Coverage {
        self.coverage.clone()
    }

    fn wrong_settings(&self, own: &SettingsOf<Machine>, _: bool) -> Vec<SettingsOf<Machine>> {
        wrong_lists(own.id, &own.nodes).iter().map(|(id, nodes)| Config::new(*id, nodes)).collect()
    }
}
