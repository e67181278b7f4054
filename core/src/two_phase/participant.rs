//! Participant: votes, applies decisions, and asks for them while it is in doubt.

mod event;
mod messages;
mod output;
mod recovery;
mod requests;
mod states;

pub use event::{Event, OwnedEvent};

use super::message::{Message, PrepareId};
use super::queue::SlotQueue;
use super::record::Record;
use super::transaction_table::TransactionTable;
use super::{Config, Counters};
use crate::machine::durable::{Epoch, Ledger};
use crate::machine::quorum::NodeSet;
use crate::{
    Command, Input, Instant, Machine, NodeId, OutputOf, RestoreError, Space, SplitPoll, TxId, TxTimestamp,
};

/// Participant in transactions of this and other nodes: up to `S::REQUESTS` at a time.
///
/// The application gets [`Event::Prepare`] and votes. It then gets [`Event::Decision`], applies the decision,
/// and acknowledges it. After a crash the decision may come again, so the application has to recognise the
/// transaction by its ID and apply it only once. [`AppliedTransactions`](super::AppliedTransactions) does
/// that.
///
/// ```
/// use quorate::two_phase::participant::{Event, Participant, Request};
/// use quorate::two_phase::{Config, Message, Participants};
/// use quorate::{TxTimestamp, Batch, Input, Instant, Machine, NodeId, Output, TxId, fixed_space};
///
/// type Space = fixed_space! { nodes: 2, log_entries: 8 };
///
/// let now = Instant::default();
/// let nodes = [1, 2].map(NodeId::new);
/// let mut participant = Participant::<u32, Space>::new(Config::new(nodes[1], &nodes), 7, now)?;
/// assert!(matches!(participant.poll(), Some(Output::Event(Event::Recovered))));
///
/// let tx = TxId { coordinator: nodes[0], number: 8 };
/// let message = Message::Prepare {
///     tx,
///     ended_below: 8,
///     is_one_phase: false,
///     timestamp: TxTimestamp::new(1),
///     participants: Participants::of(&nodes),
///     write_set: Batch::from_slice(&[42]),
/// };
/// participant.handle(now, Input::Message { from: nodes[0], message });
/// assert!(matches!(participant.poll(), Some(Output::Event(Event::Prepare { write_set: 42, .. }))));
///
/// // The application votes yes. The vote is sent once it is durable.
/// participant.request(now, Request::VotePrepared(tx)).expect("the application may vote");
/// let Some(Output::Save(write)) = participant.poll() else { panic!("there is something to save") };
/// let receipt = write.commit(|_record| Ok::<_, ()>(())).expect("this disk never fails");
/// participant.handle(now, Input::Saved(receipt));
/// while let Some(output) = participant.poll() {
///     assert!(matches!(output, Output::Send { message: Message::Vote { .. }, .. }));
/// }
/// # Ok::<(), quorate::RestoreError>(())
/// ```
#[derive(Debug)]
pub struct Participant<W: Command, S: Space> {
    config: Config<S>,
    now: Instant,
    ledger: Ledger,
    /// Number of the next yes vote.
    next_prepare_id: PrepareId,
    /// Latest wound-wait timestamp seen.
    latest_timestamp: TxTimestamp,
    transactions: TransactionTable<ParticipantTransaction<W>, S>,
    /// Progress of each coordinator, in the order of `config.nodes`.
    coordinator_progress: S::PeerList<CoordinatorProgress>,
    /// Latest decisions, for other participants that ask.
    recent_decisions: S::Requests<(TxId, bool)>,
    /// Number of finished transactions that keep their slots, because another node may still rely on their
    /// outcome.
    retained_count: usize,
    /// Number of events left until recovery ends: one for each restored transaction, then
    /// [`Event::Recovered`].
    recovery_events: usize,
    /// Transactions that may have output.
    ready: SlotQueue<S>,
    /// Transactions whose record is not written.
    unsaved: SlotQueue<S>,
    /// Queued messages that do not depend on a record.
    replies: S::Requests<(NodeId, Message<'static, W>)>,
    records_since_checkpoint: u64,
    /// Time to repeat unanswered messages.
    resend_at: Option<Instant>,
    counters: Counters,
}

#[derive(Debug)]
struct ParticipantTransaction<W> {
    state: ParticipantState,
    /// Number of the yes vote; `ANY` without one.
    prepare_id: PrepareId,
    /// True if this participant has certainly not voted in the transaction before.
    is_first: bool,
    timestamp: TxTimestamp,
    /// Participants, as positions in `config.nodes`.
    participants: NodeSet,
    write_set: Option<W>,
    /// True if the outcome is kept until the coordinator confirms it, because another node may rely on that
    /// outcome.
    is_retained: bool,
    /// True if an older transaction waits for this transaction's locks.
    is_wounded: bool,
    began_at: Instant,
    /// Time of the last message to the coordinator.
    sent_at: Instant,
    /// Epoch of the last record that has to be durable before the transaction's next output.
    epoch: Epoch,
    /// True if an event for the application is due. `state` determines which event.
    owes_event: bool,
    /// True if a vote or an acknowledgement for the coordinator is due.
    owes_reply: bool,
    /// Nodes for which a `DecisionRequest` or a `Decision` is due.
    pending_sends: NodeSet,
}

// The tag is a byte of its own because the hot path compares it often.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
enum ParticipantState {
    /// The application prepares the write set and votes. If this node is the only participant, it also
    /// decides (one-phase commit).
    Preparing { is_one_phase: bool },
    /// The participant voted yes or read-only, and is in doubt until the decision. A read-only participant
    /// also keeps its locks, because other participants may still be acquiring their locks.
    Prepared,
    /// The decision is to commit, and the application applies it.
    Committing,
    /// An operator has decided, and the application applies that decision. `is_applied` is true once the
    /// application has acknowledged a commit, and from the start for an abort. `is_mixed` is true if the
    /// coordinator decided otherwise. The application is notified of the contradiction before the transaction
    /// ends.
    HeuristicDecision { commit: bool, is_applied: bool, is_mixed: bool },
    /// The application has applied the outcome, and the coordinator gets an acknowledgement.
    Finished { commit: bool },
    /// The transaction is aborted, or it was read-only and is decided. If the outcome is retained, this node
    /// voted no because another participant asked for the decision.
    Aborted,
    /// This node is the only participant and has only read. Its vote goes to the coordinator next.
    ReadOnly,
}

impl ParticipantState {
    const fn is_in_doubt(self) -> bool {
        matches!(self, Self::Prepared | Self::HeuristicDecision { .. })
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct CoordinatorProgress {
    /// All transactions with lower numbers have ended.
    ended_below: u64,
    /// Some transactions up to this number have been applied here and forgotten.
    applied_through: u64,
    /// Some transactions up to this number were aborted here while the application's vote may still have been
    /// on its way.
    aborted_through: u64,
}

/// Request to a participant, by its application or an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request {
    /// Votes yes: the application can commit, whatever happens.
    VotePrepared(TxId),
    /// Votes read-only: the application has nothing to write, and keeps its shared locks until the decision.
    VoteReadOnly(TxId),
    /// Votes no: the application cannot commit, and has released its locks.
    VoteAbort(TxId),
    /// Confirms that a commit is applied and durable in the application.
    ///
    /// This request also answers [`Event::Prepare`] for a transaction that the application has applied
    /// before.
    ///
    /// After [`Event::Recovered`], the application confirms every transaction that it remembers, because the
    /// node may have crashed before the participant wrote its record. The application may forget a
    /// transaction once it has confirmed it in this incarnation and
    /// [`transactions`](Participant::transactions) no longer lists it. Once the application has forgotten the
    /// transaction, only a heuristic commit of a [possible duplicate](InDoubt::may_be_duplicate) can apply
    /// the transaction again.
    ///
    /// A refused request confirms nothing: keep the transaction, and retry later.
    Acknowledge(TxId),
    /// Reports that an older transaction waits for the locks of the named transaction.
    Wound(TxId),
    /// Makes a heuristic decision about a transaction in doubt. Use this only if no node that knows the
    /// decision is reachable. If the coordinator decided otherwise, [`Event::HeuristicMixed`] reports the
    /// contradiction.
    DecideHeuristically {
        /// A transaction that [`Participant::in_doubt`] lists.
        tx: TxId,
        /// True for commit, false for abort.
        commit: bool,
    },
}

/// A refused request, unchanged, and the reason.
pub type Refusal = crate::Refusal<Request, Reason>;

/// Why a request was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reason {
    /// The transaction is not active here.
    UnknownTransaction,
    /// Too many outcomes are retained: retry later.
    Busy,
    /// The transaction is not in a state that allows the request.
    WrongState,
    /// The application has not received all restored transactions yet.
    Recovering,
}

impl core::fmt::Display for Reason {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str(match self {
            Self::UnknownTransaction => "no such transaction is active on this node",
            Self::Busy => "too many outcomes wait for their coordinators: retry later",
            Self::WrongState => "the state of the transaction does not allow this request",
            Self::Recovering => "an event is pending: take the node's events, and then retry",
        })
    }
}

impl core::error::Error for Reason {}

/// Transaction in which the participant has voted, but has not learned the decision.
#[derive(Clone, Copy, Debug)]
pub struct InDoubt<'a, W> {
    /// Names the transaction in a heuristic decision.
    pub tx: TxId,
    /// Priority in a conflict over locks: the older transaction wins (wound-wait).
    pub timestamp: TxTimestamp,
    /// The part of the transaction for this node.
    pub write_set: &'a W,
    /// The operator's decision, if there is one.
    pub heuristic_commit: Option<bool>,
    /// True if the transaction may have been applied and forgotten before, and prepared again because of a
    /// delayed message. A heuristic commit could then apply it twice.
    pub may_be_duplicate: bool,
}

impl<W: Command, S: Space> Participant<W, S> {
    /// Creates a participant without records. `seed` must differ between incarnations.
    ///
    /// # Errors
    /// The settings are invalid.
    pub fn new(config: Config<S>, seed: u64, now: Instant) -> Result<Self, RestoreError> {
        let mut participant = Self::unrestored(config, now);
        participant.start_incarnation(seed)?;
        Ok(participant)
    }

    /// Transactions in doubt, and those with a heuristic decision that is not confirmed.
    pub fn in_doubt(&self) -> impl Iterator<Item = InDoubt<'_, W>> {
        self.transactions.iter().filter_map(|(tx, transaction)| {
            let heuristic_commit = match transaction.state {
                ParticipantState::Prepared => None,
                ParticipantState::HeuristicDecision { commit, .. } => Some(commit),
                ParticipantState::Preparing { .. }
                | ParticipantState::Committing
                | ParticipantState::Finished { .. }
                | ParticipantState::Aborted
                | ParticipantState::ReadOnly => return None,
            };

            let timestamp = transaction.timestamp;
            let may_be_duplicate = !transaction.is_first;
            let write_set = transaction.write_set.as_ref()?;
            Some(InDoubt { tx, timestamp, write_set, heuristic_commit, may_be_duplicate })
        })
    }

    /// Transactions that occupy a slot.
    pub fn transactions(&self) -> impl Iterator<Item = TxId> {
        self.transactions.iter().map(|(tx, _)| tx)
    }

    /// Counts of dropped messages since the start.
    pub const fn counters(&self) -> Counters {
        Counters { foreign_receipts: self.ledger.foreign(), ..self.counters }
    }

    /// Returns true if a transaction occupies a slot.
    pub(super) fn contains(&self, tx: TxId) -> bool {
        self.transactions.find(tx).is_some()
    }

    /// Returns true until the application has received [`Event::Recovered`].
    pub(super) const fn is_recovering(&self) -> bool {
        self.recovery_events > 0
    }

    /// Returns true until the application has received all restored transactions. The last of the
    /// `recovery_events` is [`Event::Recovered`], which does not count.
    const fn is_reacquiring_locks(&self) -> bool {
        self.recovery_events > 1
    }

    /// Checks the invariants of all transactions. Debug builds run the check after each call from outside.
    /// Release builds run it only when the resend timer fires, because `handle` is on the hot path.
    fn assert_invariants(&self) {
        assert!(
            self.transactions.len() == 0 || self.resend_at.is_some(),
            "an active transaction has a timer"
        );

        let retained = self.transactions.iter().filter(|(_, transaction)| transaction.is_retained);
        assert!(self.retained_count == retained.count(), "retained outcomes are counted");

        for (_, transaction) in self.transactions.iter() {
            assert!(
                !transaction.owes_event || transaction.write_set.is_some(),
                "an event carries the write set"
            );
            assert!(!transaction.owes_reply || transaction.has_voted(), "the application votes first");
        }
    }
}

impl<W: Command, S: Space> Machine for Participant<W, S> {
    type Request = Request;
    type Ticket = ();
    type Refusal = Refusal;
    type Message<'a> = Message<'a, W>;
    type Record<'a> = Record<'a, W>;
    type Event<'a> = Event<'a, W>;

    fn request(&mut self, now: Instant, request: Request) -> Result<(), Refusal> {
        self.now = self.now.max(now);
        let accepted = self.execute_request(request).map_err(|reason| Refusal { request, reason });
        if cfg!(debug_assertions) {
            self.assert_invariants();
        }
        accepted
    }

    // Inlined so that the caller's knowledge of the variant removes the match.
    #[inline(always)]
    fn handle(&mut self, now: Instant, input: Input<Message<'_, W>>) {
        self.now = self.now.max(now);

        match input {
            // Messages are dropped during recovery. The application has not yet locked all keys of the
            // restored transactions, and a new transaction could lock those keys first. Dropping a message is
            // safe because peers resend.
            Input::Message { .. } if self.is_reacquiring_locks() => {}
            Input::Message { from, message } => self.on_message(from, message),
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
