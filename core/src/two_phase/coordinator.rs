//! Coordinator: collects votes, decides, and repeats the decision until all participants have acknowledged
//! it.

mod messages;
mod output;
mod recovery;

use super::message::{Message, PrepareId};
use super::queue::SlotQueue;
use super::record::Record;
use super::transaction::{Transaction, TransactionParticipant};
use super::transaction_table::TransactionTable;
use super::{Config, Counters};
use crate::codec::EncodingError;
use crate::command::checked_size_bytes;
use crate::machine::durable::{Epoch, Ledger};
use crate::machine::quorum::NodeSet;
use crate::{
    Command, Input, Instant, Machine, NodeId, OutputOf, RestoreError, Space, SplitPoll, TxId, TxTimestamp,
};
use output::MessagePlan;

/// Transaction numbers that one record reserves.
const RESERVED_NUMBERS: u64 = 1 << 20;

/// Coordinator of the transactions that begin at this node: up to `S::REQUESTS` at a time, with up to
/// `S::PEERS` participants each.
///
/// ```
/// use quorate::two_phase::{Config, Coordinator, Transaction, coordinator::Request};
/// use quorate::{Input, Instant, Machine, NodeId, Output, fixed_space};
///
/// type Space = fixed_space! { nodes: 3, log_entries: 8 };
///
/// let now = Instant::default();
/// let nodes = [1, 2, 3].map(NodeId::new);
/// let mut coordinator = Coordinator::<u32, Space>::new(Config::new(nodes[0], &nodes), 7, now)?;
/// let transfer = Transaction::of([(nodes[1], 5), (nodes[2], 7)]).expect("two nodes");
/// coordinator.request(now, Request::Begin(transfer)).expect("no other transaction is active");
///
/// // The first record reserves transaction numbers. No message is sent before it is durable.
/// let Some(Output::Save(write)) = coordinator.poll() else { panic!("there is something to save") };
/// let receipt = write.commit(|_record| Ok::<_, ()>(())).expect("this disk never fails");
/// assert!(coordinator.poll().is_none());
/// coordinator.handle(now, Input::Saved(receipt));
/// let Some(Output::Send { to, .. }) = coordinator.poll() else { panic!("both participants get a message") };
/// assert_eq!(to, nodes[1]);
/// # Ok::<(), quorate::RestoreError>(())
/// ```
#[derive(Debug)]
pub struct Coordinator<W: Command, S: Space> {
    config: Config<S>,
    now: Instant,
    ledger: Ledger,
    /// Latest wound-wait timestamp seen.
    latest_timestamp: TxTimestamp,
    /// The next transaction gets the number `next_round * S::REQUESTS` plus its slot in the table.
    next_round: u64,
    /// Upper end of the reserved transaction numbers.
    reserved_below: u64,
    /// Epoch of the record that reserves the transaction numbers below `reserved_below`.
    reserved_epoch: Epoch,
    /// True while a record that reserves transaction numbers waits to be handed to the driver.
    is_reserving: bool,
    /// All transactions with lower numbers have ended.
    ended_below: u64,
    transactions: TransactionTable<CoordinatorTransaction<W, S>, S>,
    /// Transactions that may have output.
    ready: SlotQueue<S>,
    /// Transactions whose commit record has not been handed to the driver yet.
    unsaved: SlotQueue<S>,
    /// Finished transactions whose end record is not written yet. End records are written along with the next
    /// record of another kind. The delay is safe, because a lost end record only makes the coordinator repeat
    /// its decision.
    end_records: S::Requests<TxId>,
    records_since_checkpoint: u64,
    /// Queued replies to participants that asked for a decision.
    replies: S::Requests<(NodeId, MessagePlan)>,
    /// Time to repeat unanswered messages and to check the vote timeout.
    resend_at: Option<Instant>,
    counters: Counters,
}

#[derive(Debug)]
struct CoordinatorTransaction<W: Command, S: Space> {
    phase: Phase,
    timestamp: TxTimestamp,
    participants: S::PeerList<TransactionParticipant<W>>,
    began_at: Instant,
    /// Time at which messages to all unanswered participants were last scheduled.
    sent_at: Instant,
    /// Participants whose answer is missing: a vote in the first phase, an acknowledgement in the second.
    unanswered: NodeSet,
    /// Participants for which a message is due.
    pending_sends: NodeSet,
    /// Participants with a heuristic abort that the application has not received yet.
    heuristic_aborts: NodeSet,
    /// Outcome that the application has not received yet.
    outcome: Option<Outcome>,
    /// True once an outcome, which may be `Unknown`, has been queued for the application.
    is_reported: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// First phase: the participants vote. If there is only one participant, it also decides (one-phase
    /// commit).
    Preparing,
    /// The decision is to commit, and takes effect when its record is durable.
    Deciding(Epoch),
    /// Second phase: the participants get the decision. The participants that voted yes acknowledge a commit.
    Completing { commit: bool },
}

/// Request to a coordinator.
#[derive(Clone, Debug)]
pub enum Request<W: Command, S: Space> {
    /// Starts a transaction.
    Begin(Transaction<W, S>),
    /// Aborts a transaction that is not decided.
    Cancel(TxId),
}

/// Identifies an accepted request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Ticket {
    /// ID of the new transaction.
    Begun(TxId),
    /// The transaction is aborted, which [`Event::Ended`] also reports.
    Cancelled,
}

/// A refused request, unchanged, and the reason.
pub type Refusal<W, S> = crate::Refusal<Request<W, S>, Reason>;

/// Why a request was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reason {
    /// Too many transactions are active: retry when one has ended.
    Busy,
    /// The node is not in [`Config::nodes`](super::Config::nodes).
    UnknownNode(NodeId),
    /// A write set is larger than a message may be.
    TooLarge {
        /// Largest accepted size.
        limit_bytes: usize,
    },
    /// A write set could not be read back from a message or a record.
    Encoding(EncodingError),
    /// No such transaction is active here.
    UnknownTransaction,
    /// The transaction is already decided.
    AlreadyDecided,
}

impl core::fmt::Display for Reason {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        match self {
            Self::Busy => f.write_str("too many transactions are active: retry when one has ended"),
            Self::UnknownNode(node) => write!(f, "node {} is not in `nodes`", node.get()),
            Self::TooLarge { limit_bytes } => {
                write!(
                    f,
                    "a write set is too large: keep it to {limit_bytes} bytes, or raise `write_set_bytes`"
                )
            }
            Self::Encoding(error) => write!(f, "a write set cannot be stored, because {error}"),
            Self::UnknownTransaction => f.write_str("no such transaction is active on this node"),
            Self::AlreadyDecided => f.write_str("the transaction is already decided"),
        }
    }
}

impl core::error::Error for Reason {}

/// Outcome of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Outcome {
    /// All participants commit.
    Committed,
    /// No participant commits.
    Aborted(AbortReason),
    /// The only participant has not confirmed a one-phase commit in time. The transaction may still commit,
    /// but at most once.
    Unknown,
}

/// Reason for an abort.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum AbortReason {
    /// This participant voted no.
    VotedAbort(NodeId),
    /// A vote was missing at the timeout.
    TimedOut,
    /// An older transaction needed this transaction's locks. A retry should use the same timestamp, so that
    /// the transaction eventually becomes the oldest.
    Wounded,
    /// The application cancelled the transaction.
    Cancelled,
}

/// Event for the application of a coordinator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// A transaction ended.
    Ended {
        /// The ID from [`Ticket::Begun`].
        tx: TxId,
        /// Wound-wait timestamp of the transaction. Pass it to [`Transaction::with_timestamp`] to retry.
        timestamp: TxTimestamp,
        /// The participants may not have applied this outcome yet.
        outcome: Outcome,
    },
    /// A participant has aborted a committed transaction, because of a heuristic decision. The data of that
    /// participant now contradict those of the other nodes.
    HeuristicMixed {
        /// The committed transaction.
        tx: TxId,
        /// The node whose data need a repair.
        participant: NodeId,
    },
}

impl<W: Command, S: Space> Coordinator<W, S> {
    /// Creates a coordinator without records. `seed` must differ between incarnations.
    ///
    /// # Errors
    /// The settings are invalid.
    pub fn new(config: Config<S>, seed: u64, now: Instant) -> Result<Self, RestoreError> {
        let mut coordinator = Self::unrestored(config, now);
        coordinator.start_incarnation(seed)?;
        Ok(coordinator)
    }

    /// Starts a transaction, as [`Request::Begin`] does, and returns the ID that [`Event::Ended`] names.
    ///
    /// # Errors
    /// The transaction and the reason why it cannot begin.
    #[inline]
    pub fn begin(&mut self, now: Instant, mut transaction: Transaction<W, S>) -> Result<TxId, Refusal<W, S>> {
        self.now = self.now.max(now);
        if let Err(reason) = self.admit(&mut transaction) {
            return Err(Refusal { request: Request::Begin(transaction), reason });
        }

        let tx = self.insert(transaction);
        if cfg!(debug_assertions) {
            self.assert_invariants();
        }
        Ok(tx)
    }

    /// Counts of dropped messages since the start.
    pub const fn counters(&self) -> Counters {
        Counters { foreign_receipts: self.ledger.foreign(), ..self.counters }
    }

    /// Lists the active transactions, each with a flag that is true if the transaction is decided.
    pub fn transactions(&self) -> impl Iterator<Item = (TxId, bool)> {
        self.transactions.iter().map(|(tx, transaction)| (tx, transaction.phase != Phase::Preparing))
    }

    /// Number of this incarnation. The coordinator's receipts carry the same number.
    pub(super) const fn incarnation(&self) -> u64 {
        self.ledger.incarnation()
    }

    /// Checks that a transaction can begin, and replaces each write set by its decoded copy.
    fn admit(&self, transaction: &mut Transaction<W, S>) -> Result<(), Reason> {
        if self.transactions.is_full() {
            return Err(Reason::Busy);
        }

        let limit_bytes = self.config.write_set_bytes;
        for (node, write_set) in transaction.participants() {
            if !self.config.nodes.contains(&node) {
                return Err(Reason::UnknownNode(node));
            }
            if checked_size_bytes(write_set) > limit_bytes {
                return Err(Reason::TooLarge { limit_bytes });
            }
        }

        // Rule two-phase.write-set.decodes: Each write set is replaced by its decoded copy, which is what the
        // participant prepares. A write set that does not decode is refused.
        if let Err(error) = transaction.round_trip_write_sets() {
            return Err(Reason::Encoding(error));
        }
        Ok(())
    }

    /// Aborts a transaction that is not decided.
    fn cancel(&mut self, now: Instant, tx: TxId) -> Result<(), Reason> {
        self.now = self.now.max(now);
        let slot = self.transactions.find(tx).ok_or(Reason::UnknownTransaction)?;
        let (_, transaction) = self.transactions.entry(slot);
        if !transaction.can_abort() {
            return Err(Reason::AlreadyDecided);
        }

        self.abort(slot, AbortReason::Cancelled);
        if cfg!(debug_assertions) {
            self.assert_invariants();
        }
        Ok(())
    }

    /// Adds a transaction to the table, schedules its `Prepare` messages, and returns its ID.
    fn insert(&mut self, Transaction { timestamp, participants }: Transaction<W, S>) -> TxId {
        let slot = self.transactions.free_slot();
        let slot_count = S::REQUESTS as u64;
        // The number is chosen so that the table's hash, the number modulo the slot count, is the free slot.
        let tx = TxId { coordinator: self.config.id, number: self.next_round * slot_count + slot as u64 };
        self.next_round += 1;

        // The next round could exceed the reserved numbers, so a record reserves more.
        if self.next_round * slot_count > self.reserved_below {
            self.reserved_below = (self.next_round + RESERVED_NUMBERS) * slot_count;
            self.is_reserving = true;
            self.reserved_epoch = self.ledger.stage();
        }
        if self.transactions.len() == 0 {
            self.ended_below = tx.number;
        }

        let timestamp = timestamp.unwrap_or(self.latest_timestamp.next());
        self.latest_timestamp = self.latest_timestamp.max(timestamp);

        let transaction = CoordinatorTransaction::new(Phase::Preparing, timestamp, participants, self.now);
        let inserted_slot = self.transactions.insert(tx, transaction);
        assert!(inserted_slot == Some(slot), "the slot is free and matches the transaction number");

        self.ready.push(slot);
        if self.resend_at.is_none() {
            self.resend_at = Some(self.now.after(self.config.resend_interval.min(self.config.vote_timeout)));
        }
        tx
    }

    /// Decides to commit, after every participant has voted yes or read-only.
    fn decide_commit(&mut self, slot: usize) {
        let (_, transaction) = self.transactions.entry_mut(slot);
        // A record is needed even if only one participant writes. That participant may have committed before
        // both nodes crash, and a presumed abort would then contradict it.
        // Rule 2pc.commit.recorded: Only a read-only transaction commits without a record.
        if transaction.has_writers() {
            transaction.phase = Phase::Deciding(self.ledger.stage());
            self.unsaved.push(slot);
        } else {
            self.complete(slot, true);
        }
    }

    /// Starts the second phase of each transaction whose commit record has become durable.
    fn on_saved(&mut self) {
        for slot in self.transactions.slots() {
            if let Some((_, transaction)) = self.transactions.get(slot)
                && let Phase::Deciding(epoch) = transaction.phase
                // If the decision were sent before its record is durable, a crash could lose the record after
                // one participant has committed. The restarted coordinator would then tell the others to
                // abort.
                // Rule 2pc.commit.durable: The decision to commit is durable before the coordinator sends it.
                && self.ledger.is_durable(epoch)
            {
                self.complete(slot, true);
            }
        }
    }

    /// Aborts a transaction. Under presumed abort, an abort needs neither a record nor acknowledgements.
    fn abort(&mut self, slot: usize, reason: AbortReason) {
        let (_, transaction) = self.transactions.entry_mut(slot);
        transaction.report_outcome(Outcome::Aborted(reason));
        self.complete(slot, false);
    }

    /// Starts the second phase: schedules the decision for the participants. `commit` is false for an abort.
    /// A commit is also reported to the application, and awaits the acknowledgements of the participants that
    /// voted yes.
    fn complete(&mut self, slot: usize, commit: bool) {
        let (_, transaction) = self.transactions.entry_mut(slot);
        transaction.phase = Phase::Completing { commit };
        transaction.sent_at = self.now;
        transaction.unanswered = if commit { transaction.writers() } else { NodeSet::EMPTY };

        // In a one-phase commit the participant has decided by itself. The participant needs the decision
        // only if it has fallen back to a yes vote.
        let is_decision_known = transaction.is_one_phase() && transaction.unanswered.is_empty();
        transaction.pending_sends = if is_decision_known { NodeSet::EMPTY } else { transaction.all() };

        if commit {
            transaction.report_outcome(Outcome::Committed);
        }
        self.ready.push(slot);
    }

    /// Checks the invariants of all transactions. Debug builds run the check after each call from outside.
    /// Release builds run it only when the resend timer fires, because `handle` is on the hot path.
    fn assert_invariants(&self) {
        assert!(
            self.transactions.len() == 0 || self.resend_at.is_some(),
            "an active transaction has a timer"
        );
        assert!(self.unsaved.is_empty() || self.ledger.has_unsaved(), "a decision to commit is saved next");

        for (tx, transaction) in self.transactions.iter() {
            assert!(tx.coordinator == self.config.id, "a coordinator drives its own transactions");
            transaction.assert_invariants();
        }
    }
}

impl<W: Command, S: Space> CoordinatorTransaction<W, S> {
    fn new(
        phase: Phase,
        timestamp: TxTimestamp,
        participants: S::PeerList<TransactionParticipant<W>>,
        now: Instant,
    ) -> Self {
        let all = NodeSet::first(participants.len());
        Self {
            phase,
            timestamp,
            participants,
            began_at: now,
            sent_at: now,
            unanswered: all,
            pending_sends: all,
            heuristic_aborts: NodeSet::EMPTY,
            outcome: None,
            is_reported: false,
        }
    }

    fn all(&self) -> NodeSet {
        NodeSet::first(self.participants.len())
    }

    /// The participants that have voted yes, and so have writes to commit. Read-only participants are not
    /// included.
    fn writers(&self) -> NodeSet {
        let mut writers = NodeSet::EMPTY;
        for (index, participant) in self.participants.iter().enumerate() {
            if participant.prepare_id != PrepareId::ANY {
                writers.insert(index);
            }
        }
        writers
    }

    /// Returns true if a participant has voted yes.
    fn has_writers(&self) -> bool {
        self.participants.iter().any(|participant| participant.prepare_id != PrepareId::ANY)
    }

    /// Notes a participant's answer. That participant needs no message until the next phase.
    fn on_answer(&mut self, participant: usize) {
        self.unanswered.remove(participant);
        self.pending_sends.remove(participant);
    }

    /// Queues the outcome for the application, unless an outcome was reported before.
    fn report_outcome(&mut self, outcome: Outcome) {
        if !self.is_reported {
            self.is_reported = true;
            self.outcome = Some(outcome);
        }
    }

    /// Returns true if the only participant decides.
    fn is_one_phase(&self) -> bool {
        self.participants.len() == 1
    }

    /// Returns true if the decision has a record. Aborts and read-only transactions have none.
    fn is_recorded(&self) -> bool {
        matches!(self.phase, Phase::Deciding(_) | Phase::Completing { commit: true }) && self.has_writers()
    }

    fn has_ended(&self) -> bool {
        matches!(self.phase, Phase::Completing { .. }) && self.unanswered.is_empty()
    }

    fn can_abort(&self) -> bool {
        self.phase == Phase::Preparing && !self.is_one_phase()
    }

    fn assert_invariants(&self) {
        match self.phase {
            Phase::Preparing => assert!(!self.unanswered.is_empty(), "the last vote ends the first phase"),
            Phase::Deciding(_) => {
                assert!(self.has_writers(), "a read-only transaction needs no record");
                assert!(self.pending_sends.is_empty(), "a decision is sent after it is durable");
            }
            Phase::Completing { commit } => {
                assert!(commit || self.unanswered.is_empty(), "no participant acknowledges an abort");
            }
        }
    }
}

impl<W: Command, S: Space> Machine for Coordinator<W, S> {
    type Request = Request<W, S>;
    type Ticket = Ticket;
    type Refusal = Refusal<W, S>;
    type Message<'a> = Message<'a, W>;
    type Record<'a> = Record<'a, W>;
    type Event<'a> = Event;

    fn request(&mut self, now: Instant, request: Request<W, S>) -> Result<Ticket, Refusal<W, S>> {
        match request {
            Request::Begin(transaction) => self.begin(now, transaction).map(Ticket::Begun),
            Request::Cancel(tx) => {
                self.cancel(now, tx).map(|()| Ticket::Cancelled).map_err(|reason| Refusal { request, reason })
            }
        }
    }

    // Inlined so that the caller's knowledge of the variant removes the match.
    #[inline(always)]
    fn handle(&mut self, now: Instant, input: Input<Message<'_, W>>) {
        self.now = self.now.max(now);

        match input {
            Input::Message { from, message } => match message {
                Message::Vote { tx, vote, latest_timestamp } => {
                    self.on_vote(from, tx, vote, latest_timestamp);
                }
                Message::Ack { tx, commit } => self.on_ack(from, tx, commit),
                Message::DecisionRequest { tx, prepare_id } => self.on_decision_request(from, tx, prepare_id),
                Message::Wound { tx } => self.on_wound(from, tx),
                Message::Prepare { .. } | Message::Decision { .. } => {
                    self.counters.drop_message(&self.config, from);
                }
            },
            Input::Saved(receipt) => {
                let has_advanced = self.ledger.accept(receipt);
                if has_advanced {
                    self.on_saved();
                }
            }
            Input::Wake => {
                if self.resend_at.is_some_and(|resend_at| resend_at <= self.now) {
                    self.on_resend_timer();
                    self.assert_invariants();
                }
            }
        }

        if cfg!(debug_assertions) {
            self.assert_invariants();
        }
    }

    fn poll(&mut self) -> Option<OutputOf<'_, Self>> {
        let plan = self.plan_output()?;
        Some(self.build_output(plan))
    }

    fn deadline(&self) -> Option<Instant> {
        self.resend_at
    }
}
