//! Multi-Paxos: a replicated log, where each entry is chosen as in [`synod`](crate::paxos::synod), and one
//! phase 1 covers all of them (L. Lamport, *Paxos Made Simple*, 2001, section 3).
//!
//! The form is that of H. Howard and R. Mortier, *Paxos vs Raft: Have we reached consensus on distributed
//! consensus?*, PaPoC 2020: entries are accepted in order, so the log has no holes. It differs from
//! [`Raft`](crate::Raft) in one point: any node may lead, whatever its log. A new leader first
//! adopts the entries that it learns from a majority, and proposes them again at its own ballot. So a leader
//! may commit all entries by counting acceptances.
//!
//! # Guarantees
//!
//! - All nodes deliver the same commands in the same order. After a restart, a node delivers them again.
//! - A proposal is chosen at most once. If its leader fails, it may be chosen later.
//!
//! # Assumptions
//!
//! As for [`register`](crate::paxos::register).
//!
//! # States
//!
//! ```text
//!   Follower -----> Candidate    no message from a leader for an election timeout
//!   Candidate ----> Leader       a majority has promised the ballot, and sent its entries
//!   any ----------> Follower     a higher ballot
//! ```
//!
//! # Limits
//!
//! The log is never compacted: it is full after `S::WINDOW` entries. There are no reads and no membership
//! changes. This machine serves as a cross-check in the tests of Raft, and shows how the two protocols
//! differ. Use Raft for a real log.

mod durable_machine;
mod message;

pub use message::{Entry, Message, Record};

use crate::batch::WindowSlot;
use crate::codec::EncodingError;
use crate::command::{checked_copy, checked_size_bytes};
use crate::machine::durable::{Epoch, Gated, Ledger};
use crate::machine::quorum::{NodeSet, Quorum};
use crate::paxos::synod::{Ballot, Conflict, Proposer};
use crate::rng::mix;
use crate::space::{List, Window};
use crate::{
    Batch, ClusterConfig, Command, Index, Input, Instant, Machine, NodeId, Output, OutputOf, RestoreError,
    Rng, Space, Write,
};

/// Largest number of entries in a message.
const BATCH_ENTRIES: u64 = 64;
/// Size of the largest command, chosen so that a message carries at most 1 MiB of commands.
const COMMAND_BYTES: usize = (1 << 20) / BATCH_ENTRIES as usize;
/// Heartbeats within an election timeout.
const HEARTBEATS: u32 = 5;

/// A node with a log of up to `S::WINDOW` commands.
///
/// A node without a leader starts an election after one to two [timeouts](ClusterConfig::timeout).
#[derive(Debug)]
pub struct MultiPaxos<C: Command, S: Space> {
    config: ClusterConfig<S>,
    quorum: Quorum,
    now: Instant,
    rng: Rng,
    ledger: Ledger,
    role: Role,
    /// The highest promised ballot. One promise covers all entries.
    promised: Ballot,
    log: S::Window<WindowSlot<Entry<C>>>,
    /// Up to this index, the log equals that of the leader whose ballot is `promised`.
    matched: Index,
    /// Up to this index, all entries are chosen.
    chosen: Index,
    /// The last entry that was delivered to the application.
    applied: Index,
    /// Entries that were accepted since the last record: after the first index, up to and including the
    /// second.
    unsaved: (Index, Index),
    peers: S::PeerList<Peer>,
    /// Pending answers, each with the index of its recipient in `config.nodes`. The recipient may be this
    /// node.
    answers: S::Requests<(usize, Gated<Answer>)>,
    deadline: Instant,
    is_checkpoint_due: bool,
}

#[derive(Debug)]
enum Role {
    Follower {
        leader: Option<NodeId>,
    },
    /// A candidate, which collects the promises for its ballot.
    Candidate(Proposer<()>),
    Leader,
}

/// The state of a node, as a candidate or leader knows it.
#[derive(Clone, Copy, Debug, Default)]
struct Peer {
    /// The next message concerns the entries after this one.
    next: Index,
    /// The node has durably accepted all entries of this leader up to this index.
    accepted: Index,
    /// True if a message has to be sent to the node.
    needs_message: bool,
}

/// An answer that waits until the state which it reports is durable.
#[derive(Clone, Copy, Debug)]
enum Answer {
    Promise { ballot: Ballot, after: Index },
    Accepted { ballot: Ballot, through: Index },
    Conflict(Conflict),
}

/// The next chosen command.
#[derive(Debug)]
pub struct Chosen<'a, C> {
    /// Its index in the log.
    pub index: Index,
    /// The command, which is delivered again after each restart.
    pub command: &'a C,
}

/// A refused request, unchanged, and the reason.
pub type Refusal<C> = crate::Refusal<C, Reason>;

/// The reason for a refusal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// This node is not the leader. Retry at the given node, if one is known.
    NotLeader(Option<NodeId>),
    /// The log is full, and stays so.
    LogFull,
    /// The command does not fit into a message.
    TooLarge {
        /// Maximum size of a command.
        limit_bytes: usize,
    },
    /// The command could not be read back from the log.
    Encoding(EncodingError),
}

impl core::fmt::Display for Reason {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        match *self {
            Self::NotLeader(leader) => crate::raft::Reason::NotLeader(leader).fmt(f),
            Self::LogFull => f.write_str("the log is full, and is never compacted"),
            Self::TooLarge { limit_bytes } => {
                write!(f, "the command is too large: split it into parts of {limit_bytes} bytes")
            }
            Self::Encoding(error) => crate::raft::Reason::Encoding(error).fmt(f),
        }
    }
}

impl core::error::Error for Reason {}

impl<C: Command, S: Space> MultiPaxos<C, S> {
    fn without_records(config: ClusterConfig<S>, now: Instant) -> Self {
        Self {
            quorum: Quorum::new(NodeSet::first(config.nodes.len())),
            peers: List::from_items(config.nodes.iter().map(|_| Peer::default())),
            config,
            now,
            rng: Rng::new(0),
            ledger: Ledger::new(0),
            role: Role::Follower { leader: None },
            promised: Ballot::ZERO,
            log: Default::default(),
            matched: Index::default(),
            chosen: Index::default(),
            applied: Index::default(),
            unsaved: Default::default(),
            answers: Default::default(),
            deadline: now,
            is_checkpoint_due: false,
        }
    }

    fn start(&mut self, seed: u64) -> Result<(), RestoreError> {
        self.config.check()?;
        if self.config.nodes.iter().any(|node| node.get() > u16::MAX.into()) {
            return Err(RestoreError::InvalidSettings("the ID of a node is greater than 65535"));
        }

        self.rng = Rng::new(mix(seed) ^ self.config.id.get());
        self.ledger = Ledger::new(self.rng.next());

        // Restores `matched`. It has to cover every entry that this node accepted at the promised ballot
        // before the crash, because the leader may have counted those acceptances.
        let is_accepted = |slot: &WindowSlot<Entry<C>>| slot.item.ballot == self.promised;
        self.matched = self.chosen;
        while self.log.get(self.matched.get() as usize).is_some_and(is_accepted) {
            self.matched = self.matched.next();
        }

        self.reset_election_timer();
        Ok(())
    }

    /// Returns true if this node leads, as far as it knows.
    pub const fn is_leader(&self) -> bool {
        matches!(self.role, Role::Leader)
    }

    /// The lowest ballot that this node still accepts.
    pub const fn promised(&self) -> Ballot {
        self.promised
    }

    /// The last entry that this node has accepted.
    pub fn last(&self) -> Index {
        Index::new(self.log.len() as u64)
    }

    fn reset_election_timer(&mut self) {
        let micros = crate::time::duration_to_micros(self.config.timeout);
        self.deadline = self.now.after_micros(micros + self.rng.below(micros));
    }

    fn answer(&mut self, to: usize, answer: Answer) {
        // A node answers only when everything that it has promised and accepted is durable. If the queue is
        // full, the answer is dropped, and the other node repeats its request.
        let _ = self.answers.push_back((to, self.ledger.gate(answer)));
    }

    /// Promises a ballot. If the ballot is higher than the previous promise, this node becomes a follower.
    fn promise(&mut self, ballot: Ballot) -> Result<(), Conflict> {
        // Rule multi-paxos.promise: A node keeps its promise for all entries. It may promise the same ballot
        // again, because a candidate uses each ballot for one election only.
        if ballot < self.promised {
            return Err(Conflict { promised: self.promised });
        }

        if ballot > self.promised {
            self.promised = ballot;
            // Rule multi-paxos.matched: Only chosen entries are certainly equal to those of the next leader.
            self.matched = self.chosen;
            self.role = Role::Follower { leader: None };
            self.ledger.stage();
            self.reset_election_timer();
        }
        Ok(())
    }

    /// Starts an election (phase 1) with a ballot above all that this node has promised. The candidate asks
    /// its peers for their entries after the last chosen entry.
    fn become_candidate(&mut self) {
        let ballot = self.promised.next(self.config.id.get() as u16);
        let is_promised = self.promise(ballot).is_ok();
        assert!(is_promised, "a candidate takes a ballot above its promise");

        self.role = Role::Candidate(Proposer::new(ballot, self.quorum));
        let after = self.chosen;
        self.reset_peers(after);

        // The candidate queues a promise to itself, and sends its `Prepare` messages only once that promise
        // is durable. If it sent them earlier, it could forget the ballot in a crash, and reuse the ballot in
        // a second election.
        self.answer(self.config.own_index(), Answer::Promise { ballot, after });
    }

    /// Forgets the progress of all nodes. The next message to each concerns the entries after `next`.
    fn reset_peers(&mut self, next: Index) {
        for peer in self.peers.iter_mut() {
            *peer = Peer { next, ..Peer::default() };
        }
    }

    fn schedule_messages_to_all(&mut self) {
        for peer in self.peers.iter_mut() {
            peer.needs_message = true;
        }
    }

    fn on_message(&mut self, from: NodeId, message: Message<'_, C>) {
        let Some(peer) = self.config.index_of(from) else { return };
        let belongs_to_sender = |ballot: Ballot| u64::from(ballot.proposer()) == from.get();

        let answer = match message {
            // Rule multi-paxos.proposer: A node uses its own ballots only.
            Message::Prepare { ballot, .. } | Message::Accept { ballot, .. }
                if !belongs_to_sender(ballot) =>
            {
                return;
            }
            Message::Prepare { ballot, after } => {
                self.promise(ballot).map(|()| Answer::Promise { ballot, after })
            }
            Message::Accept { ballot, after, entries, chosen } => {
                self.on_accept(from, ballot, after, entries, chosen)
            }
            Message::Promise { ballot, after, entries, last } => {
                self.on_promise(peer, ballot, after, entries, last);
                return;
            }
            Message::Accepted { ballot, through } => {
                self.on_accepted(peer, ballot, through);
                return;
            }
            Message::Conflict(conflict) => {
                // Adopt the higher ballot as a promise, so that the next ballot of this node exceeds it.
                let _ = self.promise(conflict.promised);
                return;
            }
        };

        if answer.is_ok() {
            self.reset_election_timer();
        }
        self.answer(peer, answer.unwrap_or_else(Answer::Conflict));
    }

    /// Phase 2 at an acceptor: follows the leader and accepts its entries, unless a higher ballot is
    /// promised.
    fn on_accept(
        &mut self,
        leader: NodeId,
        ballot: Ballot,
        after: Index,
        entries: Batch<'_, Entry<C>>,
        chosen: Index,
    ) -> Result<Answer, Conflict> {
        self.promise(ballot)?;

        self.role = Role::Follower { leader: Some(leader) };
        self.accept(ballot, after, entries);
        self.chosen = self.chosen.max(chosen.min(self.matched));

        Ok(Answer::Accepted { ballot, through: self.matched })
    }

    /// Accepts those entries of a leader that directly follow the matched ones.
    fn accept(&mut self, ballot: Ballot, after: Index, entries: Batch<'_, Entry<C>>) {
        let previously_matched = self.matched;
        let mut index = after;
        entries.for_each(|entry| {
            index = index.next();
            // An answer reports only the index of the last accepted entry. If the log had a gap before that
            // index, the leader would count the missing entries as accepted.
            // Rule multi-paxos.order: Entries are accepted in order.
            let is_next = index == self.matched.next();
            if !is_next {
                return;
            }

            let is_stored = self.put(index, Entry { ballot, command: entry.command.clone() });
            if is_stored {
                self.matched = index;
            }
        });

        self.save_after(previously_matched);
    }

    /// Adds the matched entries after `previously_matched` to the next record.
    fn save_after(&mut self, previously_matched: Index) {
        if self.matched > previously_matched {
            let (unsaved_after, unsaved_through) = self.unsaved;
            // Extends the range of unsaved entries, or starts a new range if the old one is empty.
            let start = if unsaved_after < unsaved_through {
                unsaved_after.min(previously_matched)
            } else {
                previously_matched
            };
            self.unsaved = (start, unsaved_through.max(self.matched));
            self.ledger.stage();
        }
    }

    /// Replaces an entry, or appends it. Returns false if the log is full, or the entry would leave a gap.
    fn put(&mut self, index: Index, entry: Entry<C>) -> bool {
        let slot = WindowSlot { item: entry, epoch: Epoch::default(), end_bytes: 0 };
        if let Some(existing) = self.log.get_mut((index.get() as usize).wrapping_sub(1)) {
            *existing = slot;
            return true;
        }
        if index != self.last().next() {
            return false;
        }

        self.log.push_back(slot).is_ok()
    }

    fn entries(&self, after: Index, through: Index) -> Batch<'_, Entry<C>> {
        Batch::from_window(self.log.range(after.get() as usize, through.get() as usize))
    }

    /// Merges a batch of a peer's accepted entries into this candidate's log. The peer's promise counts once
    /// all its entries up to `last` are merged. Until then, the candidate asks for the next batch.
    fn on_promise(
        &mut self,
        peer: usize,
        ballot: Ballot,
        after: Index,
        entries: Batch<'_, Entry<C>>,
        last: Index,
    ) {
        let is_candidate = matches!(self.role, Role::Candidate(_)) && ballot == self.promised;
        if !is_candidate || self.peers.get(peer).is_none_or(|progress| progress.next != after) {
            return;
        }

        let mut index = after;
        let merged = entries.try_for_each(|entry| {
            index = index.next();
            let local_slot = self.log.get((index.get() as usize).wrapping_sub(1));
            // Rule multi-paxos.value: A candidate adopts the entry with the highest ballot, because that
            // entry may already be chosen.
            let is_higher = local_slot.is_none_or(|local_slot| entry.ballot > local_slot.item.ballot);
            if !is_higher {
                return Ok(());
            }

            let is_stored = self.put(index, entry.clone());
            if is_stored { Ok(()) } else { Err(()) }
        });

        if let Some(progress) = self.peers.get_mut(peer) {
            progress.next = index;
            progress.needs_message = index < last;
        }
        if index > after {
            // Each batch of entries restarts the timer, because fetching all the entries that a candidate
            // lacks can take longer than one election timeout.
            self.reset_election_timer();
        }
        if merged.is_ok() && index >= last {
            self.count_promise(peer);
        }
    }

    fn count_promise(&mut self, peer: usize) {
        if let Role::Candidate(election) = &mut self.role {
            // The proposer only counts promises here, so it gets no accepted value. The entries are merged
            // into the log separately.
            election.on_promise(peer, Ballot::ZERO, ());
            if election.has_quorum() {
                self.become_leader();
            }
        }
    }

    /// Becomes the leader, and proposes again all entries that are not known to be chosen.
    fn become_leader(&mut self) {
        self.role = Role::Leader;

        let previously_matched = self.matched;
        for position in previously_matched.get() as usize..self.log.len() {
            if let Some(slot) = self.log.get_mut(position) {
                slot.item.ballot = self.promised;
            }
        }
        self.matched = self.last();
        self.save_after(previously_matched);

        self.reset_peers(previously_matched);
        self.send_to_all();
        self.deadline = self.now.after(self.config.timeout / HEARTBEATS);
    }

    /// Schedules new entries or a heartbeat for all peers, and queues this leader's own acceptance of its
    /// entries.
    fn send_to_all(&mut self) {
        self.schedule_messages_to_all();
        let answer = Answer::Accepted { ballot: self.promised, through: self.matched };
        self.answer(self.config.own_index(), answer);
    }

    fn on_accepted(&mut self, peer: usize, ballot: Ballot, through: Index) {
        if !self.is_leader() || ballot != self.promised {
            return;
        }

        let last = self.last();
        if let Some(progress) = self.peers.get_mut(peer) {
            progress.accepted = progress.accepted.max(through.min(last));
            progress.next = progress.next.max(progress.accepted);
            progress.needs_message |= progress.next < last;
        }

        // Rule multi-paxos.chosen: An entry is chosen when a majority has accepted it at the ballot of the
        // leader.
        let chosen = self.quorum.highest_agreed(|peer| Some(self.peers.get(peer)?.accepted));
        if chosen > Some(self.chosen) {
            self.chosen = chosen.unwrap_or_default();
            self.schedule_messages_to_all();
        }
    }

    fn on_deadline(&mut self) {
        if self.is_leader() {
            // Resend the entries that a node has not acknowledged, because their messages may have been lost.
            for peer in self.peers.iter_mut() {
                peer.next = peer.accepted;
            }
            self.send_to_all();
            self.deadline = self.now.after(self.config.timeout / HEARTBEATS);
        } else {
            self.become_candidate();
        }
    }

    /// The next node to which this candidate or leader has to send a message.
    fn next_recipient(&mut self) -> Option<usize> {
        let own_index = self.config.own_index();
        self.peers.get_mut(own_index)?.needs_message = false;

        if matches!(self.role, Role::Follower { .. }) {
            return None;
        }

        self.peers.iter().position(|peer| peer.needs_message)
    }

    /// Builds the next message for a peer: a candidate's `Prepare`, or a leader's `Accept` with the next
    /// batch of entries.
    fn message_to(&mut self, peer_index: usize) -> Option<Message<'_, C>> {
        let peer = self.peers.get_mut(peer_index)?;
        peer.needs_message = false;

        let ballot = self.promised;
        let after = peer.next;
        if !matches!(self.role, Role::Leader) {
            return Some(Message::Prepare { ballot, after });
        }

        peer.next = after.forward(BATCH_ENTRIES).min(self.matched);
        let through = peer.next;
        Some(Message::Accept { ballot, after, entries: self.entries(after, through), chosen: self.chosen })
    }

    /// Removes and returns the oldest queued answer with its recipient, once the state that the answer
    /// reports is durable.
    fn next_answer(&mut self) -> Option<(usize, Answer)> {
        let (peer, answer) = self.answers.get(0)?;
        let answer = (*peer, *self.ledger.open(answer)?);
        self.answers.pop_front();
        Some(answer)
    }

    /// Handles this node's own promise or acceptance, which has become durable. After its own promise, a
    /// candidate sends `Prepare` to its peers.
    fn on_own_answer(&mut self, own_index: usize, answer: Answer) {
        match answer {
            Answer::Promise { ballot, .. } if ballot == self.promised => {
                self.schedule_messages_to_all();
                self.count_promise(own_index);
            }
            Answer::Accepted { ballot, through } => self.on_accepted(own_index, ballot, through),
            Answer::Promise { .. } | Answer::Conflict(_) => {}
        }
    }

    fn answer_message(&self, answer: Answer) -> Message<'_, C> {
        match answer {
            Answer::Promise { ballot, after } if ballot == self.promised => {
                let last = self.last();
                let through = after.forward(BATCH_ENTRIES);
                Message::Promise { ballot, after, entries: self.entries(after, through), last }
            }
            // A higher ballot was promised in the meantime.
            Answer::Promise { .. } => Message::Conflict(Conflict { promised: self.promised }),
            Answer::Accepted { ballot, through } => Message::Accepted { ballot, through },
            Answer::Conflict(conflict) => Message::Conflict(conflict),
        }
    }

    /// Builds the record with the entries accepted since the last record, or with the whole log if a
    /// checkpoint is due.
    fn next_write(&mut self) -> Write<Record<'_, C>> {
        let is_checkpoint = core::mem::take(&mut self.is_checkpoint_due);
        let unsaved = core::mem::take(&mut self.unsaved);
        let (after, through) = if is_checkpoint { (Index::default(), self.last()) } else { unsaved };

        let entries = Batch::from_window(self.log.range(after.get() as usize, through.get() as usize));
        let owner = self.config.owner();
        let record =
            Record { owner, promised: self.promised, chosen: self.chosen, after, entries, is_checkpoint };
        self.ledger.write(record, true)
    }

    /// Appends a command to the log of this leader, and sends it to all nodes.
    fn propose(&mut self, command: C) -> Index {
        let index = self.last().next();
        let is_put = self.put(index, Entry { ballot: self.promised, command });
        assert!(is_put, "another entry fits");

        let previously_matched = core::mem::replace(&mut self.matched, index);
        self.save_after(previously_matched);
        self.send_to_all();
        index
    }

    fn assert_invariants(&self) {
        assert!(self.chosen <= self.matched, "chosen entries are those of the leader");
        assert!(self.matched <= self.last(), "matched entries are in the log");
        assert!(self.applied <= self.chosen, "only chosen entries are applied");
    }
}

impl<C: Command, S: Space> Machine for MultiPaxos<C, S> {
    type Request = C;
    /// The index at which the command was proposed. If another command is chosen at that index, the proposed
    /// command may still be chosen later.
    type Ticket = Index;
    type Refusal = Refusal<C>;
    type Message<'a> = Message<'a, C>;
    type Record<'a> = Record<'a, C>;
    type Event<'a> = Chosen<'a, C>;

    fn request(&mut self, now: Instant, command: C) -> Result<Index, Refusal<C>> {
        self.now = self.now.max(now);

        let is_full = self.log.len() == S::WINDOW;
        let reason = match self.role {
            Role::Follower { leader } => Reason::NotLeader(leader),
            Role::Candidate(_) => Reason::NotLeader(None),
            Role::Leader if is_full => Reason::LogFull,
            Role::Leader if checked_size_bytes(&command) > COMMAND_BYTES => {
                Reason::TooLarge { limit_bytes: COMMAND_BYTES }
            }
            Role::Leader => match checked_copy(&command) {
                Ok(copy) => return Ok(self.propose(copy.unwrap_or(command))),
                Err(error) => Reason::Encoding(error),
            },
        };
        Err(Refusal { request: command, reason })
    }

    fn handle(&mut self, now: Instant, input: Input<Message<'_, C>>) {
        self.now = self.now.max(now);
        match input {
            Input::Message { from, message } => self.on_message(from, message),
            Input::Saved(receipt) => _ = self.ledger.accept(receipt),
            Input::Wake if self.deadline <= self.now => self.on_deadline(),
            Input::Wake => {}
        }
        self.assert_invariants();
    }

    fn poll(&mut self) -> Option<OutputOf<'_, Self>> {
        let own_index = self.config.own_index();
        loop {
            if let Some(peer) = self.next_recipient() {
                let to = *self.config.nodes.get(peer)?;
                return self.message_to(peer).map(|message| Output::Send { to, message });
            }

            if self.ledger.has_unsaved() {
                return Some(Output::Save(self.next_write()));
            }

            let Some((peer, answer)) = self.next_answer() else { break };
            if peer != own_index {
                let to = *self.config.nodes.get(peer)?;
                return Some(Output::Send { to, message: self.answer_message(answer) });
            }
            self.on_own_answer(own_index, answer);
        }

        if self.applied == self.chosen {
            return None;
        }
        let slot = self.log.get(self.applied.get() as usize)?;
        self.applied = self.applied.next();
        Some(Output::Event(Chosen { index: self.applied, command: &slot.item.command }))
    }

    fn deadline(&self) -> Option<Instant> {
        Some(self.deadline)
    }
}
