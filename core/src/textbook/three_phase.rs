//! Three-phase commit, which does not wait for a silent node, and therefore can split a transaction.
//!
//! The protocol treats silence as a crash. After a partition, or a single message that is late by more than
//! the timeout, some nodes may commit while others abort. `quorate-sim --workload three-phase` finds such
//! schedules within a second. Use [`two_phase`](crate::two_phase), which waits instead, or `xa`, whose
//! coordinator survives failures.
//!
//! Sources: D. Skeen, *Nonblocking Commit Protocols*, SIGMOD 1981; P. Bernstein, V. Hadzilacos, N. Goodman,
//! *Concurrency Control and Recovery in Database Systems*, 1987, chapter 7.
//!
//! # Guarantees
//!
//! - A transaction commits only if all nodes vote yes. Without failures, it then does commit.
//! - If nodes crash and all messages arrive in time, all nodes that decide reach the same decision, and the
//!   nodes that stay up decide without the others.
//!
//! # States
//!
//! ```text
//! Voting ------------> Prepared             the application votes yes; the vote is sent once it is durable
//! Prepared ----------> PreCommitted         all nodes have voted yes
//! PreCommitted ------> Committed            all nodes know that, or are silent
//! Voting, Prepared --> Aborted              a node votes no, or is silent
//! Prepared, PreCommitted --> InDoubt        the node restarts
//! InDoubt -----------> Committed, Aborted   another node knows the decision
//! InDoubt -----------> Aborted              all nodes are in doubt
//! ```
//!
//! The coordinator leads a transaction. If it falls silent, the next node in the list takes over, and asks
//! all nodes for their states. If any node is `PreCommitted`, the new leader continues with the second phase.
//! Otherwise it aborts.
//!
//! # Limits
//!
//! Every node takes part in every transaction. A coordinator runs one transaction at a time, and begins the
//! next one when all nodes know the decision on the previous one.

mod durable_machine;
mod message;

pub use message::{Body, Event, Message, Reason, Refusal, Request};

use crate::machine::durable::{Epoch, Ledger};
use crate::machine::quorum::NodeSet;
use crate::{ClusterConfig, Input, Instant, Machine, NodeId, Output, Space, StoreOwner, TxId};
use serde::{Deserialize, Serialize};

/// A node of three-phase commit: coordinator of its own transactions, and participant in all.
#[derive(Debug)]
pub struct ThreePhase<S: Space> {
    config: ClusterConfig<S>,
    now: Instant,
    ledger: Ledger,
    /// The latest transaction of each coordinator, in the order of the nodes.
    transactions: S::PeerList<Transaction>,
    dropped_messages: u64,
}

/// State of a transaction at one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum State {
    /// The application has not voted.
    Voting,
    /// The node has voted yes, and aborts if the others are silent.
    Prepared,
    /// All nodes have voted yes, and this one commits if the others are silent.
    PreCommitted,
    /// The node has voted yes and restarted. The others may have decided without it.
    InDoubt,
    /// The transaction has committed. This state is final.
    Committed,
    /// The transaction has aborted. This state is final.
    #[default]
    Aborted,
}

#[derive(Debug, Default)]
struct Transaction {
    /// Number of the coordinator's transaction; 0 before the first.
    number: u64,
    state: State,
    phase: Phase,
    /// Epoch of the record that contains this state.
    epoch: Epoch,
    /// True if an event has to be reported to the application.
    event_is_due: bool,
    /// Peers to which this node has yet to report its state.
    unreported: NodeSet,
    /// Peers to which the message of this phase has yet to be sent.
    unsent: NodeSet,
    /// Peers that have not answered the message of this phase.
    unanswered: NodeSet,
    deadline: Option<Instant>,
}

/// The role of a node in a transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    /// Answers the node that leads the transaction.
    #[default]
    Following,
    /// Collects the votes.
    Preparing,
    /// Collects the states, because the previous leader is silent, or because this node has restarted.
    Recovering,
    /// Tells all nodes that all have voted yes.
    PreCommitting,
    /// Tells all nodes the decision.
    Deciding,
}

/// The transactions of a node, as a record that replaces all earlier ones.
#[derive(Debug)]
pub struct Record<'a>(&'a [Transaction], StoreOwner);

impl State {
    /// The decision: true for commit.
    pub const fn decision(self) -> Option<bool> {
        match self {
            Self::Committed => Some(true),
            Self::Aborted => Some(false),
            Self::Voting | Self::Prepared | Self::PreCommitted | Self::InDoubt => None,
        }
    }
}

impl Record<'_> {
    /// Number and state of the latest transaction of each coordinator. `Voting` is saved as `Aborted`, so a
    /// node that restarts before its vote has voted no.
    pub fn transactions(&self) -> impl Iterator<Item = (u64, State)> {
        let saved = |state| if state == State::Voting { State::Aborted } else { state };
        self.0.iter().map(move |transaction| (transaction.number, saved(transaction.state)))
    }
}

impl Transaction {
    fn is_phase_over(&self, now: Instant) -> bool {
        let is_answered = self.phase != Phase::Following && self.unanswered.is_empty();
        is_answered || self.deadline.is_some_and(|deadline| deadline <= now)
    }
}

impl<S: Space> ThreePhase<S> {
    /// The latest transaction of a coordinator that this node knows, and its state here.
    pub fn latest(&self, coordinator: NodeId) -> Option<(TxId, State)> {
        let transaction = self.transactions.get(self.config.index_of(coordinator)?)?;
        let tx = TxId { coordinator, number: transaction.number };
        (tx.number > 0).then_some((tx, transaction.state))
    }

    /// Number of messages from unknown nodes, and about transactions that ended long ago.
    pub const fn dropped_messages(&self) -> u64 {
        self.dropped_messages
    }

    fn transaction(&mut self, coordinator: usize) -> &mut Transaction {
        let Some(transaction) = self.transactions.get_mut(coordinator) else {
            unreachable!("each node has a transaction")
        };
        transaction
    }

    fn begin(&mut self) -> Result<TxId, Reason> {
        let own_index = self.config.own_index();
        let last = self.transaction(own_index);
        if last.phase != Phase::Following {
            return Err(Reason::Busy);
        }

        let number = last.number + 1;
        *last = Transaction { number, state: State::Voting, ..Transaction::default() };
        let tx = TxId { coordinator: self.config.id, number };

        self.save(own_index, State::Prepared);
        self.lead(own_index, Phase::Preparing);
        Ok(tx)
    }

    fn vote(&mut self, tx: TxId, commit: bool) -> Result<TxId, Reason> {
        let coordinator = self.config.peer_index(tx.coordinator).ok_or(Reason::NotVoting)?;
        let transaction = self.transaction(coordinator);
        if transaction.number != tx.number || transaction.state != State::Voting {
            return Err(Reason::NotVoting);
        }

        if commit {
            self.save(coordinator, State::Prepared);
            self.follow(coordinator);
        } else {
            self.decide(coordinator, false);
        }
        Ok(tx)
    }

    /// Changes a state that must survive a crash.
    fn save(&mut self, coordinator: usize, state: State) {
        let epoch = self.ledger.stage();
        let transaction = self.transaction(coordinator);
        assert!(transaction.state.decision().is_none(), "no decision is reversed");
        transaction.state = state;
        transaction.epoch = epoch;
    }

    /// Waits for the node that leads. The nodes take over in turn, beginning with the one after the
    /// coordinator.
    fn follow(&mut self, coordinator: usize) {
        let node_count = self.config.nodes.len();
        let own_index = self.config.own_index();
        // The turn is this node's distance from the coordinator in the list of nodes. It is less than 64, so
        // the cast is exact. Each turn lasts two timeouts, while a leader spends at most one timeout in a
        // phase.
        let turn = ((own_index + node_count - coordinator) % node_count) as u32;
        let deadline = self.now.after(self.config.timeout.saturating_mul(2 * turn));

        let transaction = self.transaction(coordinator);
        if transaction.phase == Phase::Following {
            transaction.deadline = Some(deadline);
        }
    }

    /// Starts a phase that this node leads: schedules the phase's message for all peers, and sets the
    /// timeout.
    fn lead(&mut self, coordinator: usize, phase: Phase) {
        let peers = self.config.peers(|_| true);
        let deadline = self.now.after(self.config.timeout);

        let transaction = self.transaction(coordinator);
        transaction.phase = phase;
        transaction.deadline = Some(deadline);
        transaction.unsent = peers;
        transaction.unanswered = peers;
    }

    /// Saves the decision, and schedules its event. If this node leads the transaction, it also announces the
    /// decision to all peers.
    fn decide(&mut self, coordinator: usize, commit: bool) {
        self.save(coordinator, if commit { State::Committed } else { State::Aborted });

        let transaction = self.transaction(coordinator);
        transaction.event_is_due = true;
        transaction.deadline = None;
        if transaction.phase != Phase::Following {
            self.lead(coordinator, Phase::Deciding);
        }
    }

    /// Ends the phases that all peers have answered, or whose time is over.
    fn advance(&mut self) {
        for coordinator in 0..self.transactions.len() {
            let now = self.now;
            // The loop terminates, because each phase either waits for peers or is followed by a later phase.
            while self.transaction(coordinator).is_phase_over(now) {
                self.end_phase(coordinator);
            }
        }
    }

    /// Ends a phase. Peers that have not answered are presumed dead, which is the flaw of the protocol.
    fn end_phase(&mut self, coordinator: usize) {
        let deadline = self.now.after(self.config.timeout);
        let transaction = self.transaction(coordinator);
        let is_answered = transaction.unanswered.is_empty();

        match (transaction.phase, transaction.state) {
            (Phase::Following, _) => self.lead(coordinator, Phase::Recovering),
            // Rule 3pc.votes: A transaction commits only if all nodes have voted yes.
            (Phase::Preparing, _) if !is_answered => self.decide(coordinator, false),
            (Phase::Preparing, _) => {
                transaction.state = State::PreCommitted;
                self.lead(coordinator, Phase::PreCommitting);
            }
            (Phase::Recovering, State::PreCommitted) => self.lead(coordinator, Phase::PreCommitting),
            // Rule 3pc.in-doubt: A restarted node decides only if no node can have decided.
            (Phase::Recovering, State::InDoubt) if !is_answered => self.lead(coordinator, Phase::Recovering),
            (Phase::Recovering, _) => self.decide(coordinator, false),
            (Phase::PreCommitting, _) => self.decide(coordinator, true),
            (Phase::Deciding, _) if is_answered => {
                transaction.phase = Phase::Following;
                transaction.deadline = None;
            }
            (Phase::Deciding, _) => {
                transaction.unsent = transaction.unanswered;
                transaction.deadline = Some(deadline);
            }
        }
    }

    fn on_message(&mut self, from: NodeId, Message { tx, body }: Message) {
        let indexes = self.config.peer_index(from).zip(self.config.index_of(tx.coordinator));
        let Some((peer, coordinator)) = indexes else {
            self.dropped_messages += 1;
            return;
        };

        let is_coordinator = tx.coordinator == self.config.id;
        let transaction = self.transaction(coordinator);
        // A coordinator begins a transaction only when all nodes know the decision on the previous one.
        let is_new =
            tx.number > transaction.number && transaction.state.decision().is_some() && !is_coordinator;
        if is_new {
            *transaction = Transaction {
                number: tx.number,
                state: State::Voting,
                event_is_due: body == Body::Prepare,
                ..Transaction::default()
            };
        }
        if tx.number != transaction.number {
            self.dropped_messages += 1;
            return;
        }

        match (body, transaction.state) {
            (Body::State(state), _) => {
                self.on_state(coordinator, peer, state);
                return;
            }
            // Rule 3pc.late-vote: A node that has not voted votes no when the others decide.
            (Body::StateRequest, State::Voting) => self.decide(coordinator, false),
            (Body::Prepare, State::Voting) => self.follow(coordinator),
            (Body::PreCommit, State::Prepared | State::PreCommitted) => {
                transaction.state = State::PreCommitted;
                self.follow(coordinator);
            }
            (Body::Decision { commit }, state) if state.decision().is_none() => {
                self.decide(coordinator, commit)
            }
            (Body::Prepare | Body::StateRequest | Body::PreCommit | Body::Decision { .. }, _) => {}
        }

        self.transaction(coordinator).unreported.insert(peer);
    }

    /// Handles a peer's report of its state. A leading node adopts a reported decision, or counts the report
    /// as an answer if the state is one that the current phase waits for.
    fn on_state(&mut self, coordinator: usize, peer: usize, state: State) {
        let transaction = self.transaction(coordinator);
        let is_answer = match (transaction.phase, state) {
            (Phase::Following, _) => false,
            (Phase::Deciding, _) => state.decision().is_some(),
            (_, State::Committed | State::Aborted) => {
                self.decide(coordinator, state == State::Committed);
                return;
            }
            (Phase::Preparing, _) => state == State::Prepared,
            (Phase::Recovering, _) if transaction.state == State::InDoubt => state == State::InDoubt,
            (Phase::Recovering, _) => {
                // Rule 3pc.recovery: If a node may have committed, the others commit.
                if state == State::PreCommitted {
                    transaction.state = state;
                }
                true
            }
            (Phase::PreCommitting, _) => matches!(state, State::PreCommitted | State::InDoubt),
        };

        if is_answer {
            transaction.unanswered.remove(peer);
        }
    }
}

impl<S: Space> Machine for ThreePhase<S> {
    type Request = Request;
    /// The transaction of the request.
    type Ticket = TxId;
    type Refusal = Refusal;
    type Message<'a> = Message;
    type Record<'a> = Record<'a>;
    type Event<'a> = Event;

    fn request(&mut self, now: Instant, request: Request) -> Result<TxId, Refusal> {
        self.now = self.now.max(now);
        let accepted = match request {
            Request::Begin => self.begin(),
            Request::Vote { tx, commit } => self.vote(tx, commit),
        };
        let tx = accepted.map_err(|reason| Refusal { request, reason })?;
        self.advance();
        Ok(tx)
    }

    fn handle(&mut self, now: Instant, input: Input<Message>) {
        self.now = self.now.max(now);
        match input {
            Input::Message { from, message } => self.on_message(from, message),
            Input::Saved(receipt) => _ = self.ledger.accept(receipt),
            Input::Wake => {}
        }
        self.advance();
    }

    fn poll(&mut self) -> Option<Output<Message, Record<'_>, Event>> {
        let Self { config, ledger, transactions, .. } = self;
        if ledger.has_unsaved() {
            return Some(Output::Save(ledger.write(Record(transactions, config.owner()), true)));
        }

        // Rule 3pc.durable: A vote or a decision is durable before anyone learns it.
        let is_durable = |transaction: &Transaction| ledger.is_durable(transaction.epoch);
        for (coordinator, transaction) in transactions.iter_mut().enumerate() {
            if !is_durable(transaction) {
                continue;
            }

            let tx = TxId { coordinator: config.node(coordinator), number: transaction.number };
            let state = transaction.state;
            if transaction.event_is_due {
                transaction.event_is_due = false;
                let decided = state.decision().map(|commit| Event::Decided { tx, commit });
                return Some(Output::Event(decided.unwrap_or(Event::Prepare(tx))));
            }

            if let Some(peer) = transaction.unreported.next_wrapping(0)
                && state != State::Voting
            {
                transaction.unreported.remove(peer);
                return Some(Output::Send {
                    to: config.node(peer),
                    message: Message { tx, body: Body::State(state) },
                });
            }

            let body = match transaction.phase {
                Phase::Following => continue,
                Phase::Preparing => Body::Prepare,
                Phase::Recovering => Body::StateRequest,
                Phase::PreCommitting => Body::PreCommit,
                Phase::Deciding => Body::Decision { commit: state == State::Committed },
            };
            if let Some(peer) = transaction.unsent.next_wrapping(0) {
                transaction.unsent.remove(peer);
                return Some(Output::Send { to: config.node(peer), message: Message { tx, body } });
            }
        }
        None
    }

    fn deadline(&self) -> Option<Instant> {
        self.transactions.iter().filter_map(|transaction| transaction.deadline).min()
    }
}
