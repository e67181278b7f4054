//! A complete machine with its workload: a replicated register that keeps the greatest number written to
//! it.
//!
//! [`Register`] is the machine. It reports a number as stored once a majority of the nodes has it on disk.
//! [`RegisterWorkload`] submits numbers and checks the invariants.

use quorate::codec::{self, BufferFull, Malformed, Sink};
use quorate::machine::durable::{Gated, Ledger};
use quorate::{
    DurableMachine, Input, Instant, Machine, NodeId, Output, RecordKind, Records, RestoreError, StoredState,
};
use quorate_sim::{
    At, BrokenInvariant, Check, Coverage, Script, SubmitResult, Workload, WorkloadContext, ensure, paths,
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// Maximum number of pending requests.
const MAX_REQUESTS: usize = 8;
/// Interval after which a node repeats unacknowledged messages.
const RESEND_INTERVAL: Duration = Duration::from_millis(20);

/// Settings of a node.
#[derive(Clone, Debug)]
pub struct Settings {
    /// This node.
    pub id: NodeId,
    /// All nodes.
    pub nodes: Vec<NodeId>,
    /// Sends acknowledgements before the value is durable. The tests use this defect to show that the
    /// simulator detects it.
    pub acknowledges_early: bool,
}

/// Messages between nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// Store a number that is at least this great.
    Store(u64),
    /// The sender has stored a number that is at least this great, durably.
    Acknowledge(u64),
}

/// State of a peer.
#[derive(Debug)]
struct Peer {
    id: NodeId,
    /// The greatest number that the peer has acknowledged.
    acknowledged: u64,
    /// The greatest number sent to the peer since the last timeout.
    last_sent: u64,
    /// The acknowledgement to send to the peer once the value is durable.
    pending_acknowledgement: Option<Gated<u64>>,
}

/// A replicated register. Its value never decreases.
#[derive(Debug)]
pub struct Register {
    acknowledges_early: bool,
    ledger: Ledger,
    value: u64,
    /// The value on this node's disk.
    own_durable: Gated<u64>,
    requested: VecDeque<u64>,
    peers: Vec<Peer>,
    now: Instant,
    deadline: Option<Instant>,
}

impl Register {
    /// The current value.
    pub fn value(&self) -> u64 {
        self.value
    }

    fn raise(&mut self, value: u64) {
        if value > self.value {
            self.value = value;
            self.ledger.stage();
            self.own_durable = self.ledger.gate(value);
        }
    }

    fn open(&self, gated: &Gated<u64>) -> Option<u64> {
        if self.acknowledges_early { Some(self.value) } else { self.ledger.open(gated).copied() }
    }

    fn is_stored(&self, value: u64) -> bool {
        let own = usize::from(self.open(&self.own_durable).is_some_and(|own| own >= value));
        let others = self.peers.iter().filter(|peer| peer.acknowledged >= value).count();
        (own + others) * 2 > self.peers.len() + 1
    }
}

impl Machine for Register {
    type Request = u64;
    type Ticket = u64;
    type Refusal = u64;
    type Message<'a> = Message;
    type Record<'a> = u64;
    type Event<'a> = u64;

    fn request(&mut self, now: Instant, value: u64) -> Result<u64, u64> {
        if self.requested.len() == MAX_REQUESTS {
            return Err(value);
        }
        self.now = self.now.max(now);
        self.raise(value);
        self.requested.push_back(value);
        self.deadline.get_or_insert(self.now.after(RESEND_INTERVAL));
        Ok(value)
    }

    fn handle(&mut self, now: Instant, input: Input<Message>) {
        self.now = self.now.max(now);
        match input {
            Input::Message { from, message: Message::Store(value) } => {
                self.raise(value);
                let owed = Some(self.ledger.gate(self.value));
                self.peers
                    .iter_mut()
                    .filter(|peer| peer.id == from)
                    .for_each(|peer| peer.pending_acknowledgement = owed);
            }
            Input::Message { from, message: Message::Acknowledge(value) } => {
                let peer = self.peers.iter_mut().find(|peer| peer.id == from);
                peer.into_iter().for_each(|peer| peer.acknowledged = peer.acknowledged.max(value));
            }
            Input::Saved(receipt) => _ = self.ledger.accept(receipt),
            Input::Wake => {
                if self.deadline.is_some_and(|deadline| deadline <= self.now) {
                    self.peers.iter_mut().for_each(|peer| peer.last_sent = 0);
                    self.deadline = (!self.requested.is_empty()).then(|| self.now.after(RESEND_INTERVAL));
                }
            }
        }
    }

    fn poll(&mut self) -> Option<Output<Message, u64, u64>> {
        if self.ledger.has_unsaved() {
            return Some(Output::Save(self.ledger.write(self.value, true)));
        }
        if let Some(at) = self.requested.iter().position(|&value| self.is_stored(value)) {
            return self.requested.remove(at).map(Output::Event);
        }
        let open = |peer: &Peer| peer.pending_acknowledgement.as_ref().and_then(|owed| self.open(owed));
        if let Some((at, value)) =
            self.peers.iter().enumerate().find_map(|(at, peer)| Some((at, open(peer)?)))
        {
            self.peers[at].pending_acknowledgement = None;
            return Some(Output::Send { to: self.peers[at].id, message: Message::Acknowledge(value) });
        }
        let wanted = self.requested.iter().copied().max()?;
        let peer = self.peers.iter_mut().find(|peer| peer.acknowledged.max(peer.last_sent) < wanted)?;
        peer.last_sent = wanted;
        Some(Output::Send { to: peer.id, message: Message::Store(wanted) })
    }

    fn deadline(&self) -> Option<Instant> {
        self.deadline
    }
}

impl DurableMachine for Register {
    type Settings = Settings;

    fn unrestored(settings: &Settings, now: Instant) -> Self {
        let ledger = Ledger::new(0);
        let others = settings.nodes.iter().filter(|&&id| id != settings.id);
        Self {
            acknowledges_early: settings.acknowledges_early,
            own_durable: ledger.gate(0),
            ledger,
            value: 0,
            requested: VecDeque::new(),
            peers: others
                .map(|&id| Peer { id, acknowledged: 0, last_sent: 0, pending_acknowledgement: None })
                .collect(),
            now,
            deadline: None,
        }
    }

    fn restore_in_place(
        &mut self,
        seed: u64,
        stored: StoredState<'_, impl Records>,
    ) -> Result<(), RestoreError> {
        stored.records.try_for_each_record(|record| {
            self.value = codec::decode_exact(record)?;
            Ok(())
        })?;
        self.ledger = Ledger::new(seed);
        self.own_durable = self.ledger.gate(self.value);
        Ok(())
    }

    fn encode_message(message: &Message, sink: &mut impl Sink) -> Result<(), BufferFull> {
        codec::encode(message, sink)
    }

    fn decode_message(bytes: &[u8]) -> Result<Message, Malformed> {
        codec::decode_exact(bytes)
    }

    fn encode_record(record: &u64, sink: &mut impl Sink) -> Result<(), BufferFull> {
        codec::encode(record, sink)
    }

    fn record_kind<'r>(_: &'r u64) -> RecordKind<'r> {
        RecordKind::Checkpoint { snapshot: None }
    }
}

paths! {
    /// Rare paths that the tests must reach.
    pub enum Path {
        /// A node refused a request.
        Refused = "register: refused",
        /// A node restarted with a value on its disk.
        Kept = "register: a number survived a crash",
    }
}

/// Client requests and invariants of the register.
#[derive(Debug)]
pub struct RegisterWorkload {
    acknowledges_early: bool,
    nodes: Vec<NodeId>,
    /// Records that are not durable yet, and the greatest durable value, by node.
    written: BTreeMap<NodeId, VecDeque<u64>>,
    durable: BTreeMap<NodeId, u64>,
    /// Pending numbers, with the node that accepted them.
    pending: BTreeMap<u64, NodeId>,
    last_value: u64,
    is_healed: bool,
    coverage: Coverage,
}

impl Default for RegisterWorkload {
    fn default() -> Self {
        Self {
            acknowledges_early: false,
            nodes: Vec::new(),
            written: BTreeMap::new(),
            durable: BTreeMap::new(),
            pending: BTreeMap::new(),
            last_value: 0,
            is_healed: false,
            coverage: Coverage::of(Path::NAMES),
        }
    }
}

impl RegisterWorkload {
    /// Creates a workload. `acknowledges_early` adds the defect described in [`Settings`].
    pub fn of(acknowledges_early: bool) -> Self {
        Self { acknowledges_early, ..Self::default() }
    }

    fn durable(&self, node: NodeId) -> u64 {
        self.durable.get(&node).copied().unwrap_or(0)
    }
}

impl Workload<Register> for RegisterWorkload {
    fn settings(&self, id: NodeId, nodes: &[NodeId]) -> Settings {
        Settings { id, nodes: nodes.to_vec(), acknowledges_early: self.acknowledges_early }
    }

    fn on_start(&mut self, nodes: &[NodeId]) {
        self.nodes = nodes.to_vec();
    }

    fn on_clients_start(&mut self, context: &mut WorkloadContext<Register>) {
        context.set_timer(Duration::ZERO, 0);
    }

    fn on_timer(&mut self, _: Instant, _: u64, context: &mut WorkloadContext<Register>) -> Check {
        if !self.is_healed {
            self.last_value += 1;
            let node = self.nodes[context.rng.below(self.nodes.len() as u64) as usize];
            context.submit(node, self.last_value, self.last_value);
            let next = Duration::from_micros(context.rng.below(5_000));
            context.set_timer(next, 0);
        }
        Ok(())
    }

    fn on_submitted(
        &mut self,
        at: At,
        _: u64,
        answer: SubmitResult<Register>,
        _: &mut WorkloadContext<Register>,
    ) -> Check {
        match answer {
            SubmitResult::Accepted(value) => _ = self.pending.insert(value, at.node),
            SubmitResult::Refused(_) => self.coverage.hit(Path::Refused as usize),
            SubmitResult::Unreachable => {}
        }
        Ok(())
    }

    fn on_record(&mut self, at: At, record: &u64) -> Check {
        self.written.entry(at.node).or_default().push_back(*record);
        Ok(())
    }

    fn on_durable(&mut self, at: At, count: usize) -> Check {
        let written = self.written.entry(at.node).or_default();
        if let Some(value) = written.drain(..count).next_back() {
            self.durable.insert(at.node, value);
        }
        Ok(())
    }

    fn on_sent(&mut self, at: At, _: NodeId, message: &Message) -> Check {
        match message {
            Message::Store(_) => Ok(()),
            Message::Acknowledge(value) => {
                ensure(self.durable(at.node) >= *value, "an acknowledged number is on disk", || {
                    format!("{} acknowledged {value}, its disk holds {}", at.node, self.durable(at.node))
                })
            }
        }
    }

    fn on_event(&mut self, at: At, stored: u64, _: &mut WorkloadContext<Register>) -> Check {
        self.pending.remove(&stored);
        let holders = self.nodes.iter().filter(|&&node| self.durable(node) >= stored).count();
        ensure(holders * 2 > self.nodes.len(), "a stored number is on the disks of a majority", || {
            format!("{} reported {stored} as stored, but only {holders} disks have it", at.node)
        })
    }

    fn on_crash(&mut self, at: At, _: &mut WorkloadContext<Register>) -> Check {
        self.written.remove(&at.node);
        self.pending.retain(|_, node| *node != at.node);
        Ok(())
    }

    fn on_restored(&mut self, at: At, machine: &Register) -> Check {
        if machine.value() > 0 {
            self.coverage.hit(Path::Kept as usize);
        }
        ensure(machine.value() == self.durable(at.node), "a node comes back with what was durable", || {
            format!("{} came back with {}, not {}", at.node, machine.value(), self.durable(at.node))
        })
    }

    fn on_heal(&mut self, _: Instant, _: &[NodeId], _: &mut WorkloadContext<Register>) {
        self.is_healed = true;
        self.last_value += 1;
    }

    fn check_liveness(
        &mut self,
        _: Instant,
        machines: &[(NodeId, &Register)],
        context: &mut WorkloadContext<Register>,
    ) -> Result<Option<String>, BrokenInvariant> {
        let behind = machines.iter().filter(|(_, machine)| machine.value() != self.last_value).count();
        let owed = self.pending.len();
        if let (true, Some(&(node, _))) = (behind > 0 && owed == 0, machines.first()) {
            context.submit(node, self.last_value, self.last_value);
        }
        Ok((behind + owed > 0).then(|| format!("{behind} nodes are behind, {owed} numbers are not stored")))
    }

    fn coverage(&self) -> Coverage {
        self.coverage.clone()
    }
}

/// Runs 100 seeds, and a script. With `--planted`, nodes acknowledge too early, and the run ends with a page
/// about that.
#[allow(dead_code, reason = "the tests include this file for the machine")]
fn main() {
    let is_planted = std::env::args().any(|argument| argument == "--planted");
    quorate_sim::simulate::<Register, _>(0..100, 3, |_| RegisterWorkload::of(is_planted));
    let mut script = Script::<Register, _>::new(3, RegisterWorkload::default());
    script.record();
    script.request(NodeId::new(1), 1, 42);
    script.run_for(Duration::from_millis(10));
    assert_eq!(script.machine(NodeId::new(3)).value(), 42);
}
