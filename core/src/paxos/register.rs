//! Registers: linearizable values on several nodes, without a leader or a log (CASPaxos: D. Rystsov, 2018).
//!
//! Each node is an acceptor for all registers, and a proposer for the requests of its application. Any
//! majority of the nodes can serve a request, so the failure of one node does not delay the others.
//!
//! # Guarantees
//!
//! - Reads and changes are linearizable.
//! - A change takes effect at most once, although it is repeated until a majority has accepted it.
//! - Consecutive changes of a register by the same node need one round trip each. Other changes need two. A
//!   read needs one, and writes nothing unless it finds an unfinished change.
//!
//! # Assumptions
//!
//! The nodes are fixed, and keep their records. Messages may be lost, repeated, reordered and delayed. Clocks
//! and random numbers affect only progress, but each restart must use a different seed.
//!
//! # States of a request
//!
//! ```text
//!   Queued ----------> Proposing         this node's earlier change of the register has finished
//!   Reading ---------> Done              a majority names the same ballot
//!   Reading ---------> Proposing         the acceptors disagree, twice
//!   Proposing -------> Done              a majority has accepted the value
//!   Proposing -------> Proposing         conflict or silence: a higher ballot after a random delay
//!   any state -------> Done              the request has expired
//! ```
//!
//! # Limits
//!
//! Values are sent whole. Many writers of one register delay each other: use [`Raft`](crate::Raft) for them.
//! Registers are numbered. They cannot be deleted, since an old value could come back: write the default
//! value instead.

mod durable_machine;
mod message;
mod operation;
mod request;

#[doc(hidden)]
pub use message::{AcceptorRequest, Answer};
pub use message::{Contents, Message, Record};
pub use request::{Event, Outcome, Reason, Refusal, Request, Ticket};

use super::Change;
use super::synod::{Acceptor, Proposer, Reader};
use crate::machine::durable::{Gated, Ledger};
use crate::machine::quorum::{NodeSet, Quorum};
use crate::rng::mix;
use crate::space::{List, Window};
use crate::{Input, Instant, Machine, NodeId, Output, OutputOf, RestoreError, Rng, Space, StoreOwner, Write};
use core::time::Duration;
use operation::{Operation, Phase};

/// `N` registers on each of up to `S::PEERS` nodes, with up to `S::REQUESTS` requests at a time.
///
/// Up to `S::WINDOW` answers to other nodes wait for the disk. Further answers are dropped, so `S::PEERS`
/// times `S::REQUESTS` is a good value for `S::WINDOW`.
///
/// ```
/// use quorate::paxos::register::{Config, Outcome, Registers, Request};
/// use quorate::{Input, Instant, Machine, NodeId, Output, paxos::Update, fixed_space};
///
/// type Space = fixed_space! { nodes: 3, log_entries: 12, chunk_bytes: 1, requests: 4 };
///
/// // A cluster of one node, with 8 registers.
/// let now = Instant::default();
/// let id = NodeId::new(1);
/// let mut node = Registers::<Update<u32>, Space, 8>::new(Config::new(id, &[id]), 7, now)?;
/// let add_two = Update::With(|value: &u32| value.checked_add(2));
/// let ticket = node.request(now, Request::Change { register: 5, change: add_two }).expect("it is idle");
/// loop {
///     match node.poll().expect("the request is not complete") {
///         Output::Save(write) => {
///             let receipt = write.commit(|_record| Ok::<_, ()>(())).expect("this disk never fails");
///             node.handle(now, Input::Saved(receipt));
///         }
///         Output::Send { .. } => unreachable!("there are no other nodes"),
///         Output::Snapshot(_) => unreachable!("registers have no snapshots"),
///         Output::Event(event) => {
///             assert_eq!((event.ticket, event.outcome), (ticket, Outcome::Applied(2)));
///             break;
///         }
///     }
/// }
/// # Ok::<(), quorate::RestoreError>(())
/// ```
#[derive(Debug)]
pub struct Registers<C: Change, S: Space, const N: usize> {
    config: Config<S>,
    quorum: Quorum,
    now: Instant,
    rng: Rng,
    ledger: Ledger,
    registers: S::Items<Register<C::Value, S>, N>,
    operations: S::RequestSlots<Operation<C, S>>,
    answers: S::Window<PendingAnswer<C::Value, S>>,
    last_ticket: u64,
    is_checkpoint_due: bool,
    counters: Counters,
}

/// An answer of the acceptor to a node, possibly to this one.
type PendingAnswer<V, S> = (NodeId, Gated<Message<V, S>>);

/// A register as this node has accepted it.
#[derive(Debug)]
pub(super) struct Register<V, S: Space> {
    acceptor: Acceptor<Contents<V, S>>,
    is_unsaved: bool,
    /// True if a majority has accepted this state at a ballot of this node. The next ballot is then reserved
    /// for this node, which skips phase 1.
    is_reserved: bool,
}

/// Settings of a node, constant while it runs.
#[derive(Clone, Debug)]
pub struct Config<S: Space> {
    /// ID of this node.
    pub id: NodeId,
    /// All nodes, including this one. IDs are at most 65,535.
    pub nodes: S::NodeIds,
    /// Time without a majority after which an attempt is repeated. It doubles with each attempt. Choose a few
    /// times the duration of a round trip and a sync.
    pub retry_interval: Duration,
    /// Time after which a request expires without a result.
    pub request_timeout: Duration,
}

impl<S: Space> Config<S> {
    /// Settings with a retry interval of 50 ms and a request timeout of 5 s.
    pub fn new(id: NodeId, nodes: &[NodeId]) -> Self {
        // Too many nodes leave the list empty, which `check` rejects.
        let listed = if nodes.len() <= S::PEERS { nodes } else { &[] };

        Self {
            id,
            nodes: S::NodeIds::from_items(listed.iter().copied()),
            retry_interval: Duration::from_millis(50),
            request_timeout: Duration::from_secs(5),
        }
    }

    fn owner(&self) -> StoreOwner {
        StoreOwner::new(self.id, &self.nodes)
    }

    fn check(&self) -> Result<(), RestoreError> {
        let is_duplicate = |(position, node): (usize, &NodeId)| {
            self.nodes.iter().skip(position + 1).any(|other| other == node)
        };

        let why = if !self.nodes.contains(&self.id) {
            "`nodes` does not contain `id`, or has more nodes than `Space::PEERS`"
        } else if self.nodes.iter().enumerate().any(is_duplicate) {
            "`nodes` contains a node twice"
        } else if self.nodes.iter().any(|node| node.get() > u16::MAX.into()) {
            "the ID of a node is greater than 65535"
        } else if self.retry_interval.is_zero() || self.request_timeout.is_zero() {
            "a duration is zero"
        } else {
            return Ok(());
        };
        Err(RestoreError::InvalidSettings(why))
    }

    fn proposer(&self) -> u16 {
        self.id.get() as u16
    }
}

/// Counts of dropped messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Counters {
    /// Messages from nodes outside the cluster.
    pub unknown_nodes: u64,
    /// Messages that no correct node sends, such as one with the ballot of another node.
    pub invalid_messages: u64,
    /// Answers that did not fit into the queue. The other node repeats its request.
    pub dropped_answers: u64,
    /// Receipts of another machine, or of an earlier run of this one.
    pub foreign_receipts: u64,
}

impl<C: Change, S: Space, const N: usize> Registers<C, S, N> {
    /// Creates a node without records. `seed` must differ between restarts.
    ///
    /// # Errors
    /// The settings are invalid.
    pub fn new(config: Config<S>, seed: u64, now: Instant) -> Result<Self, RestoreError> {
        let mut node = Self::without_records(config, now);
        node.start(seed)?;
        Ok(node)
    }

    fn without_records(config: Config<S>, now: Instant) -> Self {
        Self {
            quorum: Quorum::new(NodeSet::first(config.nodes.len())),
            config,
            now,
            rng: Rng::new(0),
            ledger: Ledger::new(0),
            registers: List::from_items((0..N).map(|_| Register::default())),
            operations: Default::default(),
            answers: Default::default(),
            last_ticket: 0,
            is_checkpoint_due: false,
            counters: Counters::default(),
        }
    }

    fn start(&mut self, seed: u64) -> Result<(), RestoreError> {
        self.config.check()?;
        // Every answer about an unchanged register carries the default value, so that value has to decode.
        if S::ENCODING_CHECKS && crate::codec::round_trip(&C::Value::default()).is_err() {
            return Err(RestoreError::InvalidSettings(
                "the default value does not decode: try `codec::round_trip`",
            ));
        }

        // The ID is mixed in, so that nodes with the same seed back off for different times after a conflict.
        self.rng = Rng::new(mix(seed) ^ self.config.id.get());
        self.ledger = Ledger::new(self.rng.next());
        Ok(())
    }

    /// The settings with which this node was started.
    pub const fn config(&self) -> &Config<S> {
        &self.config
    }

    /// Counts of dropped messages since the start.
    pub const fn counters(&self) -> Counters {
        Counters { foreign_receipts: self.ledger.foreign(), ..self.counters }
    }

    /// The state of this node as an acceptor of a register. The accepted value may be newer or older than the
    /// chosen one.
    pub fn acceptor(&self, register: u16) -> Option<&Acceptor<Contents<C::Value, S>>> {
        self.registers.get(usize::from(register)).map(|register| &register.acceptor)
    }

    /// Returns true if an operation still waits for answers with this ID.
    pub fn awaits_answer(&self, id: u64) -> bool {
        self.operation_awaiting(id).is_some()
    }

    fn operation_awaiting(&self, id: u64) -> Option<usize> {
        // An earlier request may have had the same ballot, before a crash. So the ballot cannot identify the
        // request to which an answer belongs, and a random ID does that instead.
        // Rule register.answer: Only answers to the latest request of an operation count.
        self.operations.iter().position(|operation| operation.request_id == Some(id))
    }

    fn on_message(&mut self, from: NodeId, message: Message<C::Value, S>) {
        let Some(peer) = self.config.nodes.iter().position(|&node| node == from) else {
            self.counters.unknown_nodes += 1;
            return;
        };

        match message {
            Message::Request { id, register, request } => {
                // Rule register.proposer: A node uses its own ballots only.
                let is_senders_ballot =
                    request.ballot().is_none_or(|ballot| u64::from(ballot.proposer()) == from.get());
                let answer = if is_senders_ballot { self.answer(register.into(), request) } else { None };
                let Some(answer) = answer else {
                    self.counters.invalid_messages += 1;
                    return;
                };

                // An acceptor answers only when everything that it has promised and accepted is durable.
                let answer = self.ledger.gate(Message::Answer { id, answer });
                let is_dropped = self.answers.push_back((from, answer)).is_err();
                if is_dropped {
                    self.counters.dropped_answers += 1;
                }
            }
            Message::Answer { id, answer } => self.on_answer(peer, id, answer),
        }
    }

    /// The answer of this node as an acceptor. `None` if there is no such register.
    fn answer(
        &mut self,
        register: usize,
        request: AcceptorRequest<C::Value, S>,
    ) -> Option<Answer<C::Value, S>> {
        let Register { acceptor, is_unsaved, is_reserved } = self.registers.get_mut(register)?;
        let promised_before = acceptor.promised();
        let is_accept = matches!(request, AcceptorRequest::Accept(..));

        let result = match request {
            AcceptorRequest::Read => Ok(()),
            AcceptorRequest::Prepare(ballot) => acceptor.prepare(ballot),
            AcceptorRequest::Accept(ballot, contents) => acceptor.accept(ballot, contents),
        };
        if acceptor.promised() > promised_before {
            *is_unsaved = true;
            *is_reserved = false;
            self.ledger.stage();
        }

        Some(match result {
            Ok(()) if is_accept => Answer::Accepted,
            Ok(()) => Answer::Contents(acceptor.accepted(), acceptor.value().clone()),
            Err(conflict) => Answer::Conflict(conflict),
        })
    }

    fn on_answer(&mut self, peer: usize, id: u64, answer: Answer<C::Value, S>) {
        let Some(slot) = self.operation_awaiting(id) else { return };
        let Some(operation) = self.operations.get_mut(slot) else { return };

        match (&mut operation.phase, answer) {
            (Phase::Reading(reader), Answer::Contents(accepted, contents)) => {
                reader.on_answer(peer, accepted, contents);
            }
            (Phase::Proposing(proposer), Answer::Contents(accepted, contents)) => {
                proposer.on_promise(peer, accepted, contents);
            }
            (Phase::Proposing(proposer), Answer::Accepted) => proposer.on_accepted(peer),
            (Phase::Proposing(proposer), Answer::Conflict(conflict)) => proposer.on_conflict(peer, conflict),
            (Phase::Reading(_) | Phase::Queued | Phase::Done(_), _) => {
                self.counters.invalid_messages += 1;
            }
        }

        self.advance(slot);
    }

    /// Continues an operation after an answer.
    fn advance(&mut self, slot: usize) {
        let Some(operation) = self.operations.get_mut(slot) else { return };
        match &operation.phase {
            Phase::Reading(reader) => {
                if let Some(contents) = reader.chosen() {
                    let value = contents.value.clone();
                    self.finish(slot, Outcome::Current(value));
                } else if reader.is_lost() {
                    self.retry(slot);
                }
            }
            Phase::Proposing(proposer) if proposer.has_quorum() && proposer.is_proposing() => {
                self.on_chosen(slot);
            }
            Phase::Proposing(proposer) if proposer.has_quorum() => self.send_proposal(slot),
            Phase::Proposing(proposer) if proposer.is_lost() => {
                // After a conflict each proposer waits for a random time, so that one of them succeeds.
                let delay_micros = self.rng.below(operation.retry_micros(&self.config));
                operation.pause(self.now.after_micros(delay_micros));
            }
            Phase::Proposing(_) | Phase::Queued | Phase::Done(_) => {}
        }
    }

    /// Continues the operation in `slot` after a majority has accepted its proposal. Finishes the operation,
    /// unless the chosen value lacks the operation's change.
    fn on_chosen(&mut self, slot: usize) {
        let Some(operation) = self.operations.get_mut(slot) else { return };
        let Phase::Proposing(proposer) = &operation.phase else { return };

        if let Some(register) = self.registers.get_mut(usize::from(operation.register)) {
            register.is_reserved = register.acceptor.promised() == proposer.ballot().reserved();
        }

        match operation.attempt.take() {
            // The operation is a read, or a change that the value does not allow.
            None => {
                let value = proposer.value().value.clone();
                self.finish(slot, Outcome::Current(value));
            }
            Some((ballot, value)) if proposer.value().contains(ballot) => {
                self.finish(slot, Outcome::Applied(value));
            }
            // The chosen value does not contain this operation's attempt, so no later value can contain it.
            // The change can therefore be proposed again without being applied twice.
            Some(_) => self.propose(slot),
        }
    }

    /// Starts a read, or repeats it.
    fn read(&mut self, slot: usize) {
        if let Some(operation) = self.operations.get_mut(slot) {
            operation.phase = Phase::Reading(Reader::new(self.quorum));
            self.send(slot);
        }
    }

    /// Starts the next ballot of an operation. If another operation of this node is proposing for the same
    /// register, this one is queued instead.
    fn propose(&mut self, slot: usize) {
        let Some(register_number) = self.operations.get(slot).map(|operation| operation.register) else {
            return;
        };
        let is_competing = |(other_slot, operation): (usize, &Operation<C, S>)| {
            other_slot != slot
                && operation.register == register_number
                && matches!(operation.phase, Phase::Proposing(_))
        };
        // The test of `S::REQUESTS` lets the compiler drop the search if only one request can exist at a
        // time.
        let must_queue = S::REQUESTS > 1 && self.operations.iter().enumerate().any(is_competing);

        let Some(register) = self.registers.get_mut(usize::from(register_number)) else { return };
        let Some(operation) = self.operations.get_mut(slot) else { return };
        if must_queue {
            operation.phase = Phase::Queued;
            return;
        }

        let acceptor = &register.acceptor;
        let is_reserved = core::mem::take(&mut register.is_reserved);
        operation.phase = Phase::Proposing(if is_reserved {
            Proposer::reserved(acceptor.accepted(), self.quorum, acceptor.value().clone())
        } else {
            let mut ballot = acceptor.promised().next(self.config.proposer());
            if let Phase::Proposing(earlier) = &operation.phase {
                ballot = ballot.max(earlier.next_ballot());
            }
            Proposer::new(ballot, self.quorum)
        });

        self.send_proposal(slot);
    }

    /// Sends the request of a proposer's next phase, unless the value that it would propose cannot be stored.
    fn send_proposal(&mut self, slot: usize) {
        match self.operations.get_mut(slot).map(Operation::propose) {
            Some(Err(error)) => self.finish(slot, Outcome::Refused(error)),
            Some(Ok(())) | None => self.send(slot),
        }
    }

    /// Sends the request of an operation's phase to all acceptors, including that of this node.
    fn send(&mut self, slot: usize) {
        let Some(operation) = self.operations.get_mut(slot) else { return };
        let micros = operation.retry_micros(&self.config);
        operation.request_id = Some(self.rng.next());
        operation.retry_at = self.now.after_micros(micros);
        operation.unsent = NodeSet::first(self.config.nodes.len());
    }

    /// Repeats an attempt that has not succeeded in time.
    fn retry(&mut self, slot: usize) {
        let Some(operation) = self.operations.get_mut(slot) else { return };
        let is_first_retry = operation.retries == 0;
        operation.retries += 1;

        match &operation.phase {
            // A read is repeated while no majority answers. It is also repeated once if the acceptors
            // disagreed, because the change that was in progress has probably completed by now. If they
            // disagree again, the reader completes the change itself by proposing.
            Phase::Reading(reader) if is_first_retry || !reader.is_answered() => self.read(slot),
            Phase::Reading(_) | Phase::Proposing(_) => self.propose(slot),
            Phase::Queued | Phase::Done(_) => {}
        }
    }

    /// Ends an operation, and starts the next one that is queued for the same register.
    fn finish(&mut self, slot: usize, outcome: Outcome<C::Value>) {
        let Some(operation) = self.operations.get_mut(slot) else { return };
        operation.finish(outcome);

        let register = operation.register;
        let is_next = |operation: &Operation<C, S>| {
            operation.register == register && matches!(operation.phase, Phase::Queued)
        };
        // The test of `S::REQUESTS` lets the compiler drop the search if only one request can exist at a
        // time.
        if S::REQUESTS > 1
            && let Some(next) = self.operations.iter().position(is_next)
        {
            self.propose(next);
        }
    }

    /// Fails the operations that have expired, and retries those whose retry timer has passed.
    fn on_wake(&mut self) {
        for slot in 0..self.operations.len() {
            let Some(operation) = self.operations.get(slot) else { return };
            if operation.is_done() {
                continue;
            }

            if operation.expires_at <= self.now {
                // Rule register.unknown: A change that was sent to an acceptor may still take effect.
                let is_sent = operation.attempt.is_some();
                self.finish(slot, if is_sent { Outcome::Unknown } else { Outcome::TimedOut });
            } else if operation.retry_at <= self.now {
                self.retry(slot);
            }
        }
    }

    fn next_request(&mut self) -> Option<(NodeId, Message<C::Value, S>)> {
        let operation = self.operations.iter_mut().find(|operation| !operation.unsent.is_empty())?;
        let peer = operation.unsent.next_wrapping(0)?;
        operation.unsent.remove(peer);
        Some((*self.config.nodes.get(peer)?, operation.message()?))
    }

    /// Removes and returns the oldest queued answer with its recipient, once the state that the answer
    /// reports is durable.
    fn next_answer(&mut self) -> Option<(NodeId, Message<C::Value, S>)> {
        let (to, answer) = self.answers.get(0)?;
        let answer = (*to, self.ledger.open(answer)?.clone());
        self.answers.pop_front();
        Some(answer)
    }

    /// The record of one changed register, or of all registers for a checkpoint.
    fn next_write(&mut self) -> Write<Record<'_, C::Value, S>> {
        let is_checkpoint = core::mem::take(&mut self.is_checkpoint_due);
        let first_unsaved =
            self.registers.iter().position(|register| register.is_unsaved).unwrap_or_default();
        let range = if is_checkpoint { 0..N } else { first_unsaved..first_unsaved + 1 };
        let saved = self.registers.get_mut(range.clone()).unwrap_or_default();
        for register in saved {
            register.is_unsaved = false;
        }

        let is_last = self.registers.iter().all(|register| !register.is_unsaved);
        let registers = self.registers.get(range.clone()).unwrap_or_default();
        self.ledger.write(
            Record { owner: self.config.owner(), first: range.start, registers, is_checkpoint },
            is_last,
        )
    }

    /// Debug builds check the invariants after each request and input. Release builds check them only when a
    /// timer fires.
    fn assert_invariants(&self) {
        let is_unsaved = self.registers.iter().any(|register| register.is_unsaved);
        assert!(!is_unsaved || self.ledger.has_unsaved(), "a changed register is saved next");

        for (slot, operation) in self.operations.iter().enumerate() {
            let is_competitor = |other: &Operation<C, S>| {
                other.register == operation.register && matches!(other.phase, Phase::Proposing(_))
            };
            assert!(
                !matches!(operation.phase, Phase::Proposing(_))
                    || !self.operations.iter().skip(slot + 1).any(is_competitor),
                "operations of this node take turns on a register"
            );
        }
    }
}

impl<C: Change, S: Space, const N: usize> Machine for Registers<C, S, N> {
    type Request = Request<C>;
    type Ticket = Ticket;
    type Refusal = Refusal<C>;
    type Message<'a> = Message<C::Value, S>;
    type Record<'a> = Record<'a, C::Value, S>;
    type Event<'a> = Event<C::Value>;

    fn request(&mut self, now: Instant, request: Request<C>) -> Result<Ticket, Refusal<C>> {
        self.now = self.now.max(now);

        let (Request::Get { register } | Request::Change { register, .. }) = request;
        if usize::from(register) >= N {
            return Err(Refusal { request, reason: Reason::UnknownRegister { count: N } });
        }
        if self.operations.len() == S::REQUESTS {
            return Err(Refusal { request, reason: Reason::Busy });
        }

        self.last_ticket += 1;
        let ticket = Ticket(self.last_ticket);
        let slot = self.operations.len();
        let change = match request {
            Request::Get { .. } => None,
            Request::Change { change, .. } => Some(change),
        };
        let is_read = change.is_none();
        let expires_at = self.now.after(self.config.request_timeout);
        let pushed = self.operations.push(Operation::new(ticket, register, change, expires_at));
        assert!(pushed.is_ok(), "another operation fits");

        if is_read {
            self.read(slot);
        } else {
            self.propose(slot);
        }

        if cfg!(debug_assertions) {
            self.assert_invariants();
        }
        Ok(ticket)
    }

    fn handle(&mut self, now: Instant, input: Input<Message<C::Value, S>>) {
        self.now = self.now.max(now);
        match input {
            Input::Message { from, message } => self.on_message(from, message),
            Input::Saved(receipt) => _ = self.ledger.accept(receipt),
            Input::Wake => {
                self.on_wake();
                self.assert_invariants();
            }
        }

        if cfg!(debug_assertions) {
            self.assert_invariants();
        }
    }

    fn poll(&mut self) -> Option<OutputOf<'_, Self>> {
        loop {
            let request = self.next_request();
            if request.is_none() && self.ledger.has_unsaved() {
                return Some(Output::Save(self.next_write()));
            }

            let Some((to, message)) = request.or_else(|| self.next_answer()) else { break };
            if to != self.config.id {
                return Some(Output::Send { to, message });
            }
            self.on_message(to, message);
        }

        let slot = self.operations.iter().position(Operation::is_done)?;
        self.operations.remove(slot)?.into_event().map(Output::Event)
    }

    fn deadline(&self) -> Option<Instant> {
        self.operations.iter().filter_map(Operation::deadline).min()
    }
}

impl<V: Default, S: Space> Default for Register<V, S> {
    fn default() -> Self {
        Self { acceptor: Acceptor::default(), is_unsaved: false, is_reserved: false }
    }
}
