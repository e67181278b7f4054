//! Stores a document and exchanges its changes with other nodes.
//!
//! A node asks its peers in turn for the changes that it lacks (*anti-entropy*, A. Demers et al., *Epidemic
//! Algorithms for Replicated Database Maintenance*, PODC 1987):
//!
//! ```text
//! node                                   peer
//!   Digest: the versions that it has --->
//!   <--- Changes: what the node lacks, and the versions that the peer has
//!   Changes: what the peer lacks ------->
//! ```
//!
//! If both have the same versions, the digest gets no answer. A lost message is repaired by the next
//! exchange.

use super::{Actor, Counter, Full};
use crate::machine::durable::Ledger;
use crate::rng::mix;
use crate::space::Window;
use crate::{
    ClusterConfig, Input, Instant, Machine, NodeId, Output, OutputOf, RestoreError, Rng, Space, StoreOwner,
    Write,
};
use core::fmt::Debug;
use serde::{Deserialize, Serialize};

mod durable_machine;
mod succession;

pub use succession::Standing;
use succession::{Origin, Respondent, Survey};

/// State that several nodes change concurrently. It consists of counters and sets, and defines the commands
/// of the application.
///
/// ```
/// use quorate::crdt::{Actor, Counter, Document, Full, PnCounter, Versions};
/// use quorate::fixed_space;
///
/// type Space = fixed_space! { nodes: 4, log_entries: 1, chunk_bytes: 1, requests: 8 };
///
/// #[derive(Debug, Default)]
/// struct Visitors(PnCounter<Space, 8>);
///
/// impl Document for Visitors {
///     type Versions = Versions<Space>;
///     type Command = u32;
///     type Reply = Result<i64, Full>;
///
///     fn apply(&mut self, actor: Actor, entered: u32) -> Self::Reply {
///         self.0.increment(actor, entered).map(|()| self.0.value())
///     }
///
///     fn versions(&self) -> Self::Versions {
///         self.0.versions()
///     }
///
///     fn delta_since(&self, versions: &Self::Versions) -> Self {
///         Self(self.0.delta_since(versions))
///     }
///
///     fn merge(&mut self, delta: &Self) -> Result<(), Full> {
///         self.0.merge(&delta.0)
///     }
///
///     fn for_each_counter(&mut self, mut visit: impl FnMut(&mut dyn Counter)) {
///         visit(&mut self.0);
///     }
/// }
/// ```
pub trait Document: Default + Debug + 'static {
    /// Overrides false alarms of a `Driver` about changed types. See [that of a
    /// `State`](crate::State::ACCEPTED_CHANGES).
    const ACCEPTED_CHANGES: &'static [&'static str] = &[];

    /// The versions of all parts.
    type Versions: Default + PartialEq + Debug;
    /// A change or a query.
    type Command: Debug;
    /// The result of a command.
    type Reply: Debug + 'static;

    /// Executes a command for the actor of this node.
    fn apply(&mut self, actor: Actor, command: Self::Command) -> Self::Reply;

    /// The versions that this state contains. Every change to the state changes the versions.
    fn versions(&self) -> Self::Versions;

    /// The changes that a state with these versions lacks.
    fn delta_since(&self, versions: &Self::Versions) -> Self;

    /// Adds the changes of another state or delta.
    ///
    /// # Errors
    /// Some changes did not fit.
    fn merge(&mut self, delta: &Self) -> Result<(), Full>;

    /// Visits the counters and quotas in which a [`Peer`] retires the actors of lost stores. List either
    /// all of them or none, in the same order on all nodes. The default lists none, so the actor of a lost
    /// store occupies its entries for ever.
    ///
    /// If a counter is listed, the replica also stores the changes that it receives, and its actor changes
    /// with its [`Standing`]. If a quota is listed, a new or distrusted store [waits](Peer::is_waiting)
    /// for all peers.
    fn for_each_counter(&mut self, visit: impl FnMut(&mut dyn Counter)) {
        let _ = visit;
    }
}

/// Numbers of dropped messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Counters {
    /// Messages from nodes that do not replicate the document.
    pub unknown_nodes: u64,
    /// Messages with changes that did not fit into the document.
    pub full: u64,
    /// Receipts of another machine, or of an earlier incarnation of this one.
    pub foreign_receipts: u64,
}

/// A message between replicas.
#[derive(Debug, Serialize, Deserialize)]
#[serde(bound(
    serialize = "D: Serialize, D::Versions: Serialize",
    deserialize = "D: Deserialize<'de>, D::Versions: Deserialize<'de>"
))]
pub enum Message<D: Document> {
    /// Asks for the changes that these versions lack.
    Digest(D::Versions),
    /// Changes that the recipient lacks.
    Changes {
        /// The changes. Merging them twice does no harm.
        delta: D,
        /// The versions of the sender, if this message answers a digest. The recipient replies with the
        /// changes that these versions lack.
        versions: Option<D::Versions>,
    },
    /// Asks for a `Report`. The sender has a new or a distrusted store, or wants to retire an actor.
    Survey {
        /// Identifies the round of the survey.
        round: u64,
    },
    /// Answers a `Survey`.
    Report {
        /// Copied from the `Survey`.
        round: u64,
        /// The incarnation of the sender's actor. A sender that is still recovering from a distrusted store
        /// reports an incarnation from the permanent range instead.
        incarnation: u32,
        /// The durable document of the sender. The counts of a private actor are omitted.
        document: D,
    },
}

/// A record: the changes since the last one.
#[derive(Debug)]
pub struct Record<D> {
    /// The ID of this node. Its list of peers may change.
    pub owner: StoreOwner,
    /// The actor of this node.
    pub incarnation: u32,
    /// True if the delta is the whole state, so that earlier records are obsolete.
    pub is_checkpoint: bool,
    /// A restart merges the deltas of all records.
    pub delta: D,
}

/// The result of a command. The change is durable.
#[derive(Debug, PartialEq, Eq)]
pub struct Event<R> {
    /// The ticket of the request.
    pub ticket: u64,
    /// The reply of the document.
    pub reply: R,
}

/// Too many commands are waiting for the disk. Submit this one again after the next event.
#[derive(Debug, PartialEq, Eq)]
pub struct Busy<C>(pub C);

/// A command and, once it is executed, its reply.
#[derive(Debug)]
struct Pending<D: Document> {
    ticket: u64,
    command: Option<D::Command>,
    reply: Option<D::Reply>,
}

#[derive(Debug)]
struct Remote<V> {
    id: NodeId,
    /// Changes that this node has yet to send to the peer.
    owed_changes: Option<OwedChanges<V>>,
    /// The round of the peer's survey, until this node has reported.
    owed_report: Option<u64>,
    respondent: Respondent,
}

/// A peer's request for the changes that it lacks.
#[derive(Debug)]
struct OwedChanges<V> {
    /// The versions that the peer has.
    versions: V,
    /// True if the peer began the exchange. The answer then carries the versions of this node, so that the
    /// peer sends its own changes in return.
    answers_digest: bool,
}

/// A document that is stored on this node, and replicated on others.
///
/// After each [timeout](ClusterConfig::timeout), a node exchanges changes with its next peer. `S::PEERS`
/// limits the nodes and actors, and `S::REQUESTS` the commands that wait for the disk.
#[derive(Debug)]
pub struct Peer<D: Document, S: Space> {
    config: ClusterConfig<S>,
    now: Instant,
    ledger: Ledger,
    rng: Rng,
    actor: Actor,
    document: D,
    /// The versions that the records written so far contain.
    saved: D::Versions,
    is_checkpoint_due: bool,
    pending: S::Requests<Pending<D>>,
    last_ticket: u64,
    peers: S::PeerList<Remote<D::Versions>>,
    /// Position in the round-robin order of exchanges. It advances just before each exchange.
    next_peer: usize,
    exchange_at: Instant,
    is_exchange_due: bool,
    survey: Option<Survey>,
    origin: Origin,
    has_quota: bool,
    counters: Counters,
}

impl<D: Document, S: Space> Peer<D, S> {
    /// Adds the changes of a record.
    fn replay(&mut self, record: &Record<D>) -> Result<(), RestoreError> {
        self.actor.incarnation = record.incarnation;
        self.origin = Origin::Restored;

        if record.is_checkpoint {
            self.document = D::default();
        }
        let too_small =
            RestoreError::InvalidSettings("the tables of the document are too small for its stored state");
        self.document.merge(&record.delta).map_err(|Full| too_small)
    }

    /// Finishes the restore after all records were replayed. Chooses a new actor if the store was empty, and
    /// begins a survey of the peers if one is needed.
    fn start(&mut self, seed: u64) -> Result<(), RestoreError> {
        self.config.check()?;

        let seed = mix(seed ^ mix(self.config.id.get()));
        self.rng = Rng::new(seed);
        self.ledger = Ledger::new(seed);
        self.saved = self.document.versions();
        self.document.for_each_counter(|counter| self.has_quota |= counter.is_quota());

        // Peers may know changes of the previous actor that this node has lost. If the node reused that
        // actor, new changes would get the same numbers as the lost changes, and merges would drop the new
        // ones.
        // Rule crdt.actor: A node whose store is empty starts as a new actor.
        if self.actor.incarnation == 0 {
            self.become_new_actor();
        }

        self.next_peer = self.rng.below(self.peers.len() as u64) as usize;
        self.advance_survey();
        Ok(())
    }

    /// The document. Its latest changes may not be durable.
    pub const fn document(&self) -> &D {
        &self.document
    }

    /// The actor of this node. It changes with its [`Standing`].
    pub const fn actor(&self) -> Actor {
        self.actor
    }

    /// Numbers of dropped messages.
    pub const fn counters(&self) -> Counters {
        Counters { foreign_receipts: self.ledger.foreign(), ..self.counters }
    }

    fn on_message(&mut self, from: NodeId, message: Message<D>) {
        let Some(peer) = self.peers.iter_mut().find(|peer| peer.id == from) else {
            self.counters.unknown_nodes += 1;
            return;
        };

        match message {
            Message::Digest(versions) => {
                peer.owed_changes = Some(OwedChanges { versions, answers_digest: true })
            }
            Message::Changes { delta, versions } => {
                if let Some(versions) = versions {
                    peer.owed_changes = Some(OwedChanges { versions, answers_digest: false });
                }
                self.merge(&delta);
            }
            Message::Survey { round } => peer.owed_report = Some(round),
            Message::Report { round, incarnation, document } => {
                self.merge(&document);
                self.on_report(Actor { node: from, incarnation }, round, document);
            }
        }
    }

    fn merge(&mut self, delta: &D) {
        let merged = self.document.merge(delta);
        if merged.is_err() {
            self.counters.full += 1;
        }

        // Rule crdt.retire.durable: A node stores the changes that it receives, since surveys rely on its
        // reports.
        if self.retires_actors() && self.document.versions() != self.saved {
            self.ledger.stage();
        }
    }

    /// Executes the pending commands, and returns true. Returns false if there are none, or if they have to
    /// [wait for a survey](Self::is_waiting).
    fn apply_commands(&mut self) -> bool {
        if self.pending.is_empty() {
            return false;
        }
        // Rule crdt.resume: An actor from a distrusted store changes nothing until it has recovered its
        // earlier changes from its peers.
        if self.is_waiting() {
            return false;
        }

        let versions_before = self.document.versions();
        for position in 0..self.pending.len() {
            let Some(pending) = self.pending.get_mut(position) else { break };
            if let Some(command) = pending.command.take() {
                pending.reply = Some(self.document.apply(self.actor, command));
            }
        }

        if self.document.versions() != versions_before {
            self.ledger.stage();
        }
        true
    }

    /// Builds the record with the changes since the last record, or with the whole state if a checkpoint is
    /// due.
    fn next_record(&mut self) -> Write<Record<D>> {
        let is_checkpoint = core::mem::take(&mut self.is_checkpoint_due);
        if is_checkpoint {
            self.saved = D::Versions::default();
        }

        let delta = self.document.delta_since(&self.saved);
        self.saved = self.document.versions();
        let owner = StoreOwner::new(self.config.id, &[]);
        let record = Record { owner, incarnation: self.actor.incarnation, is_checkpoint, delta };
        self.ledger.write(record, true)
    }

    /// The next anti-entropy message: the changes that a peer has asked for, or else a digest for the next
    /// peer if an exchange is due.
    fn poll_exchange(&mut self) -> Option<(NodeId, Message<D>)> {
        // The actor of a new store is private, and is renamed once the peers have reported. If peers had
        // received the actor's changes under the old name, those changes would be counted twice.
        // Rule crdt.private: A private actor sends no changes.
        if Standing::of(self.actor) == Standing::Private {
            return None;
        }

        while let Some(peer) = self.peers.iter_mut().find(|peer| peer.owed_changes.is_some()) {
            let OwedChanges { versions: peer_versions, answers_digest } = peer.owed_changes.take()?;
            let local_versions = self.document.versions();
            if peer_versions != local_versions {
                let delta = self.document.delta_since(&peer_versions);
                return Some((
                    peer.id,
                    Message::Changes { delta, versions: answers_digest.then_some(local_versions) },
                ));
            }
        }

        let is_exchange_due = core::mem::take(&mut self.is_exchange_due);
        if !is_exchange_due {
            return None;
        }
        self.next_peer = if self.next_peer + 1 < self.peers.len() { self.next_peer + 1 } else { 0 };
        Some((self.peers.get(self.next_peer)?.id, Message::Digest(self.document.versions())))
    }
}

impl<D: Document, S: Space> Machine for Peer<D, S> {
    type Request = D::Command;
    type Ticket = u64;
    type Refusal = Busy<D::Command>;
    type Message<'a> = Message<D>;
    type Record<'a> = Record<D>;
    type Event<'a> = Event<D::Reply>;

    fn request(&mut self, now: Instant, command: D::Command) -> Result<u64, Busy<D::Command>> {
        if self.pending.len() == S::REQUESTS {
            return Err(Busy(command));
        }

        self.now = self.now.max(now);
        self.last_ticket += 1;
        let pending = Pending { ticket: self.last_ticket, command: Some(command), reply: None };
        let queued = self.pending.push_back(pending);
        assert!(queued.is_ok(), "queue has capacity");
        Ok(self.last_ticket)
    }

    fn handle(&mut self, now: Instant, input: Input<Message<D>>) {
        self.now = self.now.max(now);
        match input {
            Input::Message { from, message } => self.on_message(from, message),
            Input::Saved(receipt) => _ = self.ledger.accept(receipt),
            Input::Wake if self.now < self.exchange_at => {}
            Input::Wake => {
                self.is_exchange_due = true;
                self.exchange_at = self.now.after(self.config.timeout);
                self.on_survey_timeout();
            }
        }
        self.advance_survey();
    }

    fn poll(&mut self) -> Option<OutputOf<'_, Self>> {
        if self.ledger.has_unsaved() {
            return Some(Output::Save(self.next_record()));
        }
        // If a crash lost a change that a peer already has, the actor would reuse the number of that change.
        // Rule crdt.durable: Peers learn of a change only after it is durable. Until then, new commands wait.
        if !self.ledger.is_durable(self.ledger.epoch()) {
            return None;
        }

        if let Some(reply) = self.pending.get_mut(0).and_then(|pending| pending.reply.take()) {
            let ticket = self.pending.pop_front()?.ticket;
            return Some(Output::Event(Event { ticket, reply }));
        }
        if let Some((to, message)) = self.poll_survey().or_else(|| self.poll_exchange()) {
            return Some(Output::Send { to, message });
        }

        let has_applied = self.apply_commands();
        if has_applied { self.poll() } else { None }
    }

    fn deadline(&self) -> Option<Instant> {
        (!self.peers.is_empty()).then_some(self.exchange_at)
    }
}
