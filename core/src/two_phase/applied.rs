//! The rules for the application of a participant: [`AppliedTransactions`].
//!
//! ```text
//!            commit              saved, and the node accepts                the node has
//!   (none) ---------> Applied ------ the acknowledgement ---> Acknowledged --- ended it ---> Forgotten
//!      ^                 ^                                         |                            |
//!      |                 +------- a restart, or a repetition ------+                            |
//!      +------------------------------------------ saved ---------------------------------------+
//! ```

use super::participant::{OwnedEvent, Request};
use super::{ByRole, Participant, TwoPhase};
use crate::space::{List, retain};
use crate::{Command, Instant, Space, Submit, TxId};
use core::fmt;
use core::marker::PhantomData;
use serde::de::{Deserialize, Deserializer, Error, SeqAccess, Visitor};
use serde::ser::{Serialize, SerializeSeq, Serializer};

/// The transactions that a participant's data include. **Store it with those data, in one atomic write.** It
/// lets each commit through once, acknowledges it when it is stored and again after a restart, and forgets it
/// when it cannot return. `S` is the space of the node.
///
/// 1. Pass each event of the participant through [`admit`](Self::admit), and act on those that come back.
///    Apply a commit at once, and answer a `Prepare` with [`vote`](Self::vote).
/// 2. If there is an [`unsaved`](Self::unsaved) revision, store the data, and call
///    [`on_saved`](Self::on_saved).
/// 3. End each turn of the loop with [`poll`](Self::poll).
///
/// Its encoding is a sequence of [`TxId`]s. It holds up to three times `S::REQUESTS` of them, and yes votes
/// wait while space is short. That lasts only if a coordinator stays down across a restart of this node.
///
/// ```
/// # #[cfg(feature = "alloc")] {
/// use quorate::driver::{BlockingDriver, MemoryStore};
/// use quorate::two_phase::participant::OwnedEvent;
/// use quorate::two_phase::{AppliedTransactions, ByRole, Config, Transaction, TwoPhase};
/// use quorate::{Instant, NodeId, codec, space::Heap};
///
/// type Space = Heap<1, 8>;
///
/// #[derive(Default, serde::Serialize, serde::Deserialize)]
/// struct Account {
///     balance: u64,
///     applied: AppliedTransactions<Space>,
/// }
///
/// let id = NodeId::new(1);
/// let now = Instant::default();
/// let config = Config::new(id, &[id]);
/// let mut node = BlockingDriver::<TwoPhase<u64, Space>>::start(&config, MemoryStore::default(), 7, now)?;
/// let mut account = Account::default();
/// let mut file = Vec::new();
///
/// node.machine_mut(now).begin(now, Transaction::of([(id, 5)])?)?;
/// while node.deadline() == Some(now) {
///     while let Some(event) = node.next_event(now, |_to, _bytes| {})? {
///         let ByRole::Participant(event) = event else { continue };
///         match account.applied.admit(event) {
///             Some(OwnedEvent::Prepare { tx, .. }) => account.applied.vote(tx, true),
///             Some(OwnedEvent::Decision { commit: true, write_set, .. }) => account.balance += write_set,
///             _ => {}
///         }
///     }
///
///     if let Some(revision) = account.applied.unsaved() {
///         file.clear();
///         codec::encode(&account, &mut file)?;
///         account.applied.on_saved(revision);
///     }
///     account.applied.poll(now, &mut node);
/// }
/// assert_eq!(codec::decode_exact::<Account>(&file)?.balance, 5);
/// # }
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct AppliedTransactions<S: Space> {
    /// One list, with three times the size of the node's table. A yes vote needs less than a third to be
    /// taken by transactions outside that table. Without another vote, only those in the table can commit,
    /// and those of an earlier table, which a crash restores if it loses their aborts.
    entries: [S::RequestSlots<Entry>; 3],
    /// The admitted `Prepare`s whose votes the node has not got.
    ballots: S::RequestSlots<Ballot>,
    /// Counts the changes of the encoding.
    latest: Revision,
    /// The revision that acknowledgements or votes wait for.
    needed: Revision,
    saved: Revision,
}

/// A state of [`AppliedTransactions`], and so of the data around it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Revision(u64);

#[derive(Clone, Copy, Debug)]
struct Entry {
    tx: TxId,
    state: EntryState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum EntryState {
    /// The acknowledgement is due once this revision is saved.
    Applied(Revision),
    /// The present incarnation of the node has accepted the acknowledgement.
    Acknowledged,
    /// The encoding lacks the entry from this revision on. It keeps its place until that revision is saved,
    /// because a crash would bring it back.
    Forgotten(Revision),
}

#[derive(Clone, Copy, Debug)]
struct Ballot {
    tx: TxId,
    /// The application's vote, and the revision on which it rests.
    vote: Option<(Request, Revision)>,
}

impl<S: Space> AppliedTransactions<S> {
    /// Returns an event of the participant, unless it is about a transaction that the data include already.
    /// After a [`Decision`](OwnedEvent::Decision) to commit, change the data before they are next stored.
    ///
    /// # Panics
    /// The node does not have the space `S`, or has got votes in another way than through this type.
    pub fn admit<W>(&mut self, event: impl Into<OwnedEvent<W>>) -> Option<OwnedEvent<W>> {
        let event = event.into();
        let is_new = match event {
            OwnedEvent::ReacquireLocks { tx, .. } => !self.contains(tx),
            OwnedEvent::Prepare { tx, .. } => self.on_prepare(tx),
            OwnedEvent::Decision { tx, commit, .. } => self.on_decision(tx, commit),
            OwnedEvent::HeuristicMixed { .. } => true,
            OwnedEvent::Recovered => {
                self.on_recovered();
                true
            }
        };
        is_new.then_some(event)
    }

    /// Answers a [`Prepare`](OwnedEvent::Prepare), at once or later. Vote yes only with the keys locked, and
    /// keep them until the decision. No decision follows a no. Has no effect once the transaction has
    /// aborted.
    pub fn vote(&mut self, tx: TxId, can_commit: bool) {
        self.cast(tx, if can_commit { Request::VotePrepared(tx) } else { Request::VoteAbort(tx) });
    }

    /// Votes that the transaction writes nothing here. It keeps its locks until the decision.
    pub fn vote_read_only(&mut self, tx: TxId) {
        self.cast(tx, Request::VoteReadOnly(tx));
    }

    /// The present revision, if the data have to be stored. Call this before you encode them. Show a client
    /// no unsaved data: a crash can undo the commit of a transaction with one participant.
    pub fn unsaved(&self) -> Option<Revision> {
        (self.saved < self.needed).then_some(self.latest)
    }

    /// Reports that the data of `revision` are durable. The loop may run while they are written, but writes
    /// must not overtake each other.
    pub fn on_saved(&mut self, revision: Revision) {
        self.saved = self.saved.max(revision);

        let saved = self.saved;
        for part in &mut self.entries {
            // Rule 2pc.applied.place: A forgotten transaction keeps its place until the stored data lack it.
            retain(part, |entry| !matches!(entry.state, EntryState::Forgotten(since) if since <= saved));
        }
    }

    /// Gives the node the votes and acknowledgements that are due. `node` is the machine or its driver.
    pub fn poll<W: Command>(&mut self, now: Instant, node: &mut impl Submit<Machine = TwoPhase<W, S>>) {
        // Until `Recovered`, the acknowledgements and votes may be those of an earlier incarnation.
        if node.as_machine().participant().is_recovering() {
            return;
        }

        self.poll_acknowledgements(now, node);
        self.forget_ended(node.as_machine().participant());
        self.poll_votes(now, node);
    }

    /// The transactions that are remembered, and that the encoding lists.
    pub fn iter(&self) -> impl Iterator<Item = TxId> {
        let entries = self.entries().filter(|entry| !matches!(entry.state, EntryState::Forgotten(_)));
        entries.map(|entry| entry.tx)
    }

    fn on_recovered(&mut self) {
        self.ballots.clear();
        for entry in self.entries.iter_mut().flat_map(|part| part.iter_mut()) {
            // Rule 2pc.applied.restart: Each incarnation of the node gets its own acknowledgement.
            if entry.state == EntryState::Acknowledged {
                entry.state = EntryState::Applied(self.saved);
            }
        }
    }

    /// Returns true if the transaction is new. Otherwise an acknowledgement takes the place of the vote.
    fn on_prepare(&mut self, tx: TxId) -> bool {
        // Rule 2pc.applied.prepare: A transaction that was applied is not prepared again.
        if self.contains(tx) {
            self.remember(tx);
            return false;
        }

        self.take_ballot(tx);
        let fits = self.ballots.push(Ballot { tx, vote: None }).is_ok();
        assert!(fits, "each ballot has a transaction in the node's table");
        true
    }

    /// Returns true if the transaction is new.
    fn on_decision(&mut self, tx: TxId, commit: bool) -> bool {
        let ballot = self.take_ballot(tx);
        // The application has locked nothing, and might take the abort for that of the keys' holder.
        if let Some(Ballot { vote: Some((Request::VoteAbort(_), _)), .. }) = ballot {
            return false;
        }

        // Rule 2pc.applied.once: A repeated commit is acknowledged, and not applied again.
        let is_new = !self.contains(tx);
        if commit {
            self.remember(tx);
        }
        is_new
    }

    fn take_ballot(&mut self, tx: TxId) -> Option<Ballot> {
        let position = self.ballots.iter().position(|ballot| ballot.tx == tx)?;
        self.ballots.remove(position)
    }

    fn cast(&mut self, tx: TxId, vote: Request) {
        if let Some(ballot) = self.ballots.iter_mut().find(|ballot| ballot.tx == tx) {
            ballot.vote = Some((vote, self.needed));
        }
    }

    /// Adds a transaction to the next revision, and makes its acknowledgement due after that one is saved.
    fn remember(&mut self, tx: TxId) {
        self.latest.0 += 1;
        self.needed = self.latest;

        for part in &mut self.entries {
            retain(part, |entry| entry.tx != tx);
        }
        let fits = self.push(Entry { tx, state: EntryState::Applied(self.latest) });
        assert!(fits, "a yes vote leaves space for all transactions that can commit");
    }

    fn poll_acknowledgements<W: Command>(
        &mut self,
        now: Instant,
        node: &mut impl Submit<Machine = TwoPhase<W, S>>,
    ) {
        for entry in self.entries.iter_mut().flat_map(|part| part.iter_mut()) {
            let EntryState::Applied(revision) = entry.state else { continue };
            // Rule 2pc.applied.saved: A commit is acknowledged only after it is stored.
            if self.saved < revision {
                continue;
            }

            let result = node.submit(now, ByRole::Participant(Request::Acknowledge(entry.tx)));
            // Rule 2pc.applied.refused: A refused acknowledgement confirms nothing, and is repeated.
            if result.is_ok() {
                entry.state = EntryState::Acknowledged;
            }
        }
    }

    /// Forgets the transactions that cannot return. That needs no write of its own, unless space is short.
    fn forget_ended<W: Command>(&mut self, participant: &Participant<W, S>) {
        let is_short_of_space = !self.has_space(participant);
        for entry in self.entries.iter_mut().flat_map(|part| part.iter_mut()) {
            // Rule 2pc.applied.ended: A transaction is remembered until the node has ended it.
            let has_ended = !participant.contains(entry.tx);
            if entry.state == EntryState::Acknowledged && has_ended {
                self.latest.0 += 1;
                entry.state = EntryState::Forgotten(self.latest);
            }

            if is_short_of_space && let EntryState::Forgotten(since) = entry.state {
                self.needed = self.needed.max(since);
            }
        }
    }

    fn poll_votes<W: Command>(&mut self, now: Instant, node: &mut impl Submit<Machine = TwoPhase<W, S>>) {
        // Rule 2pc.applied.space: A yes vote waits until there is space for the transaction.
        let has_space = self.has_space(node.as_machine().participant());
        let saved = self.saved;

        retain(&mut self.ballots, |ballot| node.as_machine().participant().contains(ballot.tx));
        retain(&mut self.ballots, |ballot| {
            let Some((vote, revision)) = ballot.vote else { return true };
            // If a crash lost a commit on which the vote rests, the two could be applied in the wrong order.
            // Rule 2pc.applied.order: A vote waits until all earlier commits are stored.
            let is_based_on_saved_data = revision <= saved;
            let is_due = is_based_on_saved_data && (has_space || vote != Request::VotePrepared(ballot.tx));

            // A vote is refused only if its transaction has aborted. The decision then removes the ballot.
            !is_due || node.submit(now, ByRole::Participant(vote)).is_err()
        });
    }

    fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter().flat_map(|part| part.iter())
    }

    fn contains(&self, tx: TxId) -> bool {
        self.entries().any(|entry| entry.tx == tx)
    }

    /// Returns true if all transactions fit that can commit after one more yes vote.
    fn has_space<W: Command>(&self, participant: &Participant<W, S>) -> bool {
        self.entries().filter(|entry| !participant.contains(entry.tx)).count() < S::REQUESTS
    }

    /// Returns false if no part has space.
    fn push(&mut self, entry: Entry) -> bool {
        let part = self.entries.iter_mut().find(|part| part.len() < S::REQUESTS);
        part.is_some_and(|part| part.push(entry).is_ok())
    }
}

impl<S: Space> Default for AppliedTransactions<S> {
    fn default() -> Self {
        Self {
            entries: Default::default(),
            ballots: Default::default(),
            latest: Revision::default(),
            needed: Revision::default(),
            saved: Revision::default(),
        }
    }
}

impl<S: Space> Serialize for AppliedTransactions<S> {
    fn serialize<T: Serializer>(&self, serializer: T) -> Result<T::Ok, T::Error> {
        let mut sequence = serializer.serialize_seq(Some(self.iter().count()))?;
        for tx in self.iter() {
            sequence.serialize_element(&tx)?;
        }
        sequence.end()
    }
}

impl<'de, S: Space> Deserialize<'de> for AppliedTransactions<S> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_seq(IdsVisitor(PhantomData))
    }
}

struct IdsVisitor<S>(PhantomData<S>);

impl<'de, S: Space> Visitor<'de> for IdsVisitor<S> {
    type Value = AppliedTransactions<S>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "at most {} transaction IDs", 3 * S::REQUESTS)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut ids: A) -> Result<Self::Value, A::Error> {
        let mut applied = AppliedTransactions::default();
        while let Some(tx) = ids.next_element()? {
            let fits = applied.push(Entry { tx, state: EntryState::Applied(Revision::default()) });
            if !fits {
                return Err(A::Error::invalid_length(3 * S::REQUESTS + 1, &self));
            }
        }
        Ok(applied)
    }
}
