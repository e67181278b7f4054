//! Interface to drivers, and the encoding of messages and records.

use super::{Message, Phase, Record, State, ThreePhase, Transaction};
use crate::codec::{self, BufferFull, Malformed, Sink};
use crate::machine::durable::Ledger;
use crate::space::List;
use crate::{
    ClusterConfig, DurableMachine, HostedMachine, Instant, RecordKind, Records, RestoreError, Space,
    StoredState, TxId,
};

impl<S: Space> DurableMachine for ThreePhase<S> {
    type Settings = ClusterConfig<S>;

    fn unrestored(settings: &Self::Settings, now: Instant) -> Self {
        let transactions = S::PeerList::from_items(settings.nodes.iter().map(|_| Transaction::default()));
        Self { config: settings.clone(), now, ledger: Ledger::new(0), transactions, dropped_messages: 0 }
    }

    fn restore_in_place(
        &mut self,
        seed: u64,
        stored: StoredState<'_, impl Records>,
    ) -> Result<(), RestoreError> {
        self.config.check()?;
        self.ledger = Ledger::new(seed);

        stored.records.try_for_each_record(|record| {
            let mut states = self.config.owner().open_record(record)?;
            for transaction in self.transactions.iter_mut() {
                let (number, state) = codec::decode(&mut states)?;
                transaction.number = number;
                transaction.state = state;
            }
            if states.is_empty() { Ok(()) } else { Err(Malformed::Trailing.into()) }
        })?;

        // Undecided transactions are in doubt after a restart. Decisions are reported again, and the
        // coordinator also announces them to its peers again.
        for coordinator in 0..self.transactions.len() {
            let is_coordinator = coordinator == self.config.own_index();
            let transaction = self.transaction(coordinator);
            if transaction.state.decision().is_none() {
                transaction.state = State::InDoubt;
                self.lead(coordinator, Phase::Recovering);
            } else if transaction.number > 0 {
                transaction.event_is_due = true;
                if is_coordinator {
                    self.lead(coordinator, Phase::Deciding);
                }
            }
        }

        self.advance();
        Ok(())
    }

    fn encode_message(message: &Message, sink: &mut impl Sink) -> Result<(), BufferFull> {
        codec::encode(message, sink)
    }

    fn decode_message(bytes: &[u8]) -> Result<Message, Malformed> {
        codec::decode_exact(bytes)
    }

    fn encode_record(record: &Record<'_>, sink: &mut impl Sink) -> Result<(), BufferFull> {
        record.1.begin_record(sink)?;
        record.transactions().try_for_each(|transaction| codec::encode(&transaction, sink))
    }

    fn record_kind<'r>(_: &'r Record<'_>) -> RecordKind<'r> {
        RecordKind::Checkpoint { snapshot: None }
    }
}

impl<S: Space> HostedMachine for ThreePhase<S> {
    /// A request is complete when it is accepted. [`Event::Decided`](super::Event::Decided) reports the
    /// decision at each node.
    type Outcome = TxId;

    fn outcome(event: Self::Event<'_>) -> Result<(TxId, TxId), Self::Event<'_>> {
        Err(event)
    }

    fn immediate_outcome(ticket: &TxId) -> Option<TxId> {
        Some(*ticket)
    }
}
