//! Interface to drivers, and the encoding of messages and records.
//!
//! A message is a tag and its fields. A record is a version, its owner and its fields.

use super::{Entry, Message, MultiPaxos, Record};
use crate::codec::{BufferFull, Malformed, Sink, decode, decode_batch, encode, encode_batch};
use crate::paxos::synod::{Ballot, Conflict};
use crate::{
    ClusterConfig, Command, DurableMachine, HostedMachine, Index, Instant, RecordKind, Records, RestoreError,
    Space, StoredState,
};
use core::convert::Infallible;

impl<C: Command, S: Space> DurableMachine for MultiPaxos<C, S> {
    type Settings = ClusterConfig<S>;

    fn unrestored(settings: &ClusterConfig<S>, now: Instant) -> Self {
        Self::without_records(settings.clone(), now)
    }

    fn restore_in_place(
        &mut self,
        seed: u64,
        stored: StoredState<'_, impl Records>,
    ) -> Result<(), RestoreError> {
        stored.records.try_for_each_record(|record| {
            let mut record = self.config.owner().open_record(record)?;
            let (promised, chosen, after): (Ballot, Index, Index) = decode(&mut record)?;
            self.promised = promised;
            self.chosen = chosen;

            let mut index = after;
            decode_batch::<Entry<C>>(&mut record)?.try_for_each(|entry| {
                index = index.next();
                let is_put = self.put(index, entry.clone());
                if is_put { Ok(()) } else { Err(RestoreError::LogTooLong { window_entries: S::WINDOW }) }
            })
        })?;

        if self.chosen > self.last() {
            return Err(Malformed::Content.into());
        }

        self.start(seed)
    }

    #[cfg(feature = "alloc")]
    fn stored_types(_: u8) -> crate::codec::StoredTypes {
        use crate::codec::{Schema, StoredTypes};

        StoredTypes::new([Schema::of::<C>("Command")], C::ACCEPTED_CHANGES)
    }

    fn encode_message(message: &Message<'_, C>, sink: &mut impl Sink) -> Result<(), BufferFull> {
        match message {
            Message::Prepare { ballot, after } => encode(&(0_u8, ballot, after), sink),
            Message::Promise { ballot, after, entries, last } => {
                encode(&(1_u8, ballot, after, last), sink)?;
                encode_batch(entries, sink)
            }
            Message::Accept { ballot, after, entries, chosen } => {
                encode(&(2_u8, ballot, after, chosen), sink)?;
                encode_batch(entries, sink)
            }
            Message::Accepted { ballot, through } => encode(&(3_u8, ballot, through), sink),
            Message::Conflict(Conflict { promised }) => encode(&(4_u8, promised), sink),
        }
    }

    fn decode_message(mut bytes: &[u8]) -> Result<Message<'_, C>, Malformed> {
        let input = &mut bytes;
        let (tag, ballot): (u8, _) = decode(input)?;

        let message = match tag {
            0 => Message::Prepare { ballot, after: decode(input)? },
            1 => {
                let (after, last) = decode(input)?;
                Message::Promise { ballot, after, last, entries: decode_batch(input)? }
            }
            2 => {
                let (after, chosen) = decode(input)?;
                Message::Accept { ballot, after, chosen, entries: decode_batch(input)? }
            }
            3 => Message::Accepted { ballot, through: decode(input)? },
            4 => Message::Conflict(Conflict { promised: ballot }),
            _ => return Err(Malformed::Content),
        };

        if bytes.is_empty() { Ok(message) } else { Err(Malformed::Trailing) }
    }

    fn encode_record(record: &Record<'_, C>, sink: &mut impl Sink) -> Result<(), BufferFull> {
        record.owner.begin_record(sink)?;
        encode(&(record.promised, record.chosen, record.after), sink)?;
        encode_batch(&record.entries, sink)
    }

    fn record_kind<'r>(record: &'r Record<'_, C>) -> RecordKind<'r> {
        if record.is_checkpoint { RecordKind::Checkpoint { snapshot: None } } else { RecordKind::Log }
    }

    fn checkpoint(&mut self, _: Instant) {
        self.is_checkpoint_due = true;
        self.ledger.stage();
    }
}

impl<C: Command, S: Space> HostedMachine for MultiPaxos<C, S> {
    type Outcome = Infallible;

    fn explain_refusal(refusal: &Self::Refusal) -> Option<&dyn core::fmt::Display> {
        Some(&refusal.reason)
    }

    fn outcome(event: Self::Event<'_>) -> Result<(Index, Infallible), Self::Event<'_>> {
        Err(event)
    }
}
