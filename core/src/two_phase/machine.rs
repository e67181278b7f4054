//! Coordinator and participant of one node.

use super::{Config, Coordinator, Message, Participant, Record, Transaction, coordinator, participant};
use crate::{
    Command, Input, Instant, Machine, NodeId, Output, OutputOf, OwnedEvents, RestoreError, Space, SplitPoll,
    StoreOwner, TxId,
};
use core::error::Error;
use core::fmt;

/// Coordinator and participant as one machine. Messages between the two are delivered internally.
#[derive(Debug)]
pub struct TwoPhase<W: Command, S: Space> {
    id: NodeId,
    now: Instant,
    coordinator: Coordinator<W, S>,
    participant: Participant<W, S>,
}

/// Item of the coordinator or of the participant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum ByRole<C, P> {
    /// Belongs to the coordinator.
    Coordinator(C),
    /// Belongs to the participant.
    Participant(P),
}

impl<C: fmt::Display, P: fmt::Display> fmt::Display for ByRole<C, P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Coordinator(item) => item.fmt(f),
            Self::Participant(item) => item.fmt(f),
        }
    }
}

impl<C: Error, P: Error> Error for ByRole<C, P> {}

impl<W: Command, S: Space> TwoPhase<W, S> {
    /// Creates a node without records. `seed` must differ between incarnations.
    ///
    /// # Errors
    /// The settings are invalid.
    pub fn new(config: Config<S>, seed: u64, now: Instant) -> Result<Self, RestoreError> {
        Self::restore(config, seed, now, core::iter::empty())
    }

    /// Restores a node from its records, in order. `seed` must differ between incarnations.
    ///
    /// # Errors
    /// The settings are invalid, or the records do not belong to this node.
    pub fn restore<'r>(
        config: Config<S>,
        seed: u64,
        now: Instant,
        records: impl IntoIterator<Item = <Self as Machine>::Record<'r>>,
    ) -> Result<Self, RestoreError> {
        let mut machine = Self::unrestored(config, now);
        for (owner, record) in records {
            owner.check(machine.owner())?;
            machine.replay(record)?;
        }
        machine.start_incarnation(seed)?;
        Ok(machine)
    }

    pub(super) fn unrestored(config: Config<S>, now: Instant) -> Self {
        let id = config.id;
        let coordinator = Coordinator::unrestored(config.clone(), now);
        let participant = Participant::unrestored(config, now);
        Self { id, now, coordinator, participant }
    }

    /// Each transaction names its participants, so the list of nodes may change.
    pub(super) fn owner(&self) -> StoreOwner {
        StoreOwner::new(self.id, &[])
    }

    pub(super) fn start_incarnation(&mut self, seed: u64) -> Result<(), RestoreError> {
        self.coordinator.start_incarnation(seed)?;
        // The participant gets another seed than the coordinator, so that their incarnations differ. `handle`
        // routes each receipt by its incarnation.
        self.participant.start_incarnation(!seed)
    }

    pub(super) fn replay(
        &mut self,
        record: ByRole<Record<'_, W>, Record<'_, W>>,
    ) -> Result<(), RestoreError> {
        match record {
            ByRole::Coordinator(record) => self.coordinator.replay(record),
            ByRole::Participant(record) => self.participant.replay(record),
        }
    }

    /// Starts a transaction, and returns its ID: see [`Coordinator::begin`].
    ///
    /// # Errors
    /// The coordinator refuses the transaction.
    pub fn begin(
        &mut self,
        now: Instant,
        transaction: Transaction<W, S>,
    ) -> Result<TxId, coordinator::Refusal<W, S>> {
        self.now = self.now.max(now);
        self.coordinator.begin(now, transaction)
    }

    /// The role that drives the transactions which begin at this node.
    pub const fn coordinator(&self) -> &Coordinator<W, S> {
        &self.coordinator
    }

    /// The role that votes, and lists the transactions in doubt.
    pub const fn participant(&self) -> &Participant<W, S> {
        &self.participant
    }

    /// Returns true if a message is for the coordinator. A `DecisionRequest` about a transaction of another
    /// node is for the participant.
    fn is_for_coordinator(&self, message: &Message<'_, W>) -> bool {
        match message {
            Message::Vote { .. } | Message::Ack { .. } | Message::Wound { .. } => true,
            Message::DecisionRequest { tx, .. } => tx.coordinator == self.id,
            Message::Prepare { .. } | Message::Decision { .. } => false,
        }
    }
}

impl<W: Command, S: Space> Machine for TwoPhase<W, S> {
    type Request = ByRole<coordinator::Request<W, S>, participant::Request>;
    type Ticket = ByRole<coordinator::Ticket, ()>;
    type Refusal = ByRole<coordinator::Refusal<W, S>, participant::Refusal>;
    type Message<'a> = Message<'a, W>;
    type Record<'a> = (StoreOwner, ByRole<Record<'a, W>, Record<'a, W>>);
    type Event<'a> = ByRole<coordinator::Event, participant::Event<'a, W>>;

    fn request(&mut self, now: Instant, request: Self::Request) -> Result<Self::Ticket, Self::Refusal> {
        self.now = self.now.max(now);
        match request {
            ByRole::Coordinator(request) => {
                self.coordinator.request(now, request).map(ByRole::Coordinator).map_err(ByRole::Coordinator)
            }
            ByRole::Participant(request) => {
                self.participant.request(now, request).map(ByRole::Participant).map_err(ByRole::Participant)
            }
        }
    }

    fn handle(&mut self, now: Instant, input: Input<Message<'_, W>>) {
        self.now = self.now.max(now);
        match input {
            Input::Message { from, message } if self.is_for_coordinator(&message) => {
                self.coordinator.handle(now, Input::Message { from, message });
            }
            Input::Message { from, message } => {
                self.participant.handle(now, Input::Message { from, message });
            }
            Input::Saved(receipt) if receipt.incarnation() == self.coordinator.incarnation() => {
                self.coordinator.handle(now, Input::Saved(receipt));
            }
            Input::Saved(receipt) => self.participant.handle(now, Input::Saved(receipt)),
            Input::Wake => {
                self.coordinator.handle(now, Input::Wake);
                self.participant.handle(now, Input::Wake);
            }
        }
    }

    fn poll(&mut self) -> Option<OutputOf<'_, Self>> {
        let id = self.id;
        let now = self.now;

        // Delivers the messages that this node sends to itself, until there is an output for the driver. The
        // loop terminates because each local message either answers another message, or is scheduled only
        // once.
        loop {
            if let Some(plan) = self.coordinator.plan_output() {
                let is_local = matches!(plan, Output::Send { to, .. } if to == id);
                if !is_local {
                    return Some(match self.coordinator.build_output(plan) {
                        Output::Save(write) => {
                            Output::Save(write.map(|record| (self.owner(), ByRole::Coordinator(record))))
                        }
                        Output::Send { to, message } => Output::Send { to, message },
                        Output::Snapshot(request) => Output::Snapshot(request),
                        Output::Event(event) => Output::Event(ByRole::Coordinator(event)),
                    });
                }

                if let Output::Send { message, .. } = self.coordinator.build_output(plan) {
                    self.participant.handle(now, Input::Message { from: id, message });
                }
            } else {
                let plan = self.participant.plan_output()?;
                let is_local = matches!(plan, Output::Send { to, .. } if to == id);
                if !is_local {
                    return Some(match self.participant.build_output(plan) {
                        Output::Save(write) => {
                            Output::Save(write.map(|record| (self.owner(), ByRole::Participant(record))))
                        }
                        Output::Send { to, message } => Output::Send { to, message },
                        Output::Snapshot(request) => Output::Snapshot(request),
                        Output::Event(event) => Output::Event(ByRole::Participant(event)),
                    });
                }

                if let Output::Send { message, .. } = self.participant.build_output(plan) {
                    self.coordinator.handle(now, Input::Message { from: id, message });
                }
            }
        }
    }

    fn deadline(&self) -> Option<Instant> {
        [self.coordinator.deadline(), self.participant.deadline()].into_iter().flatten().min()
    }
}

impl<W: Command, S: Space> OwnedEvents for TwoPhase<W, S> {
    type OwnedEvent = ByRole<coordinator::Event, participant::OwnedEvent<W>>;

    fn into_owned(event: Self::Event<'_>) -> Self::OwnedEvent {
        match event {
            ByRole::Coordinator(event) => ByRole::Coordinator(event),
            ByRole::Participant(event) => ByRole::Participant(event.into()),
        }
    }
}
