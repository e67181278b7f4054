//! Interface to drivers, and the encoding of messages and records.
//!
//! A message is a tag and its fields. A record is its owner, a role, a tag and its fields. Numbers are
//! encoded by postcard, and tags follow the order of the variants. `docs/internals/reference/wire-format.md`
//! and `docs/internals/reference/record-formats.md` describe both.

use super::message::{ParticipantSource, Participants, PrepareId};
use super::{ByRole, CheckpointRecords, Config, Message, Record, TwoPhase, Vote, coordinator};
use crate::codec::{BufferFull, Malformed, Sink, decode, decode_batch, encode, encode_batch};
use crate::{
    Batch, Command, DurableMachine, GroupId, HostedMachine, Instant, NodeId, RecordKind, Records,
    RestoreError, Space, StoredState, TxId,
};
use serde::{Serialize, de::DeserializeOwned};

/// Coordinator and participant have separate logs, so a checkpoint of one keeps the records of the other.
impl<W: Command, S: Space> DurableMachine for TwoPhase<W, S> {
    type Settings = Config<S>;

    fn unrestored(settings: &Config<S>, now: Instant) -> Self {
        Self::unrestored(settings.clone(), now)
    }

    fn restore_in_place(
        &mut self,
        seed: u64,
        stored: StoredState<'_, impl Records>,
    ) -> Result<(), RestoreError> {
        stored.records.try_for_each_record(|bytes| {
            let (&role, bytes) = self.owner().open_record(bytes)?.split_first().ok_or(Malformed::Content)?;
            self.replay(match role {
                0 => ByRole::Coordinator(decode_record(bytes)?),
                1 => ByRole::Participant(decode_record(bytes)?),
                _ => return Err(Malformed::Content.into()),
            })
        })?;
        self.start_incarnation(seed)
    }

    #[cfg(feature = "alloc")]
    fn stored_types(_: u8) -> crate::codec::StoredTypes {
        use crate::codec::{Schema, StoredTypes};

        StoredTypes::new([Schema::of::<W>("WriteSet")], W::ACCEPTED_CHANGES)
    }

    fn encode_message(message: &Message<'_, W>, sink: &mut impl Sink) -> Result<(), BufferFull> {
        match message {
            Message::Prepare { tx, ended_below, is_one_phase, timestamp, participants, write_set } => {
                encode(&(0_u8, tx, ended_below, is_one_phase, timestamp), sink)?;
                encode_participants(participants, sink)?;
                encode_batch(write_set, sink)
            }
            Message::Vote { tx, vote, latest_timestamp } => {
                let vote = match *vote {
                    Vote::Abort => (0_u8, PrepareId::ANY),
                    Vote::ReadOnly => (1, PrepareId::ANY),
                    Vote::Prepared(prepare_id) => (2, prepare_id),
                };
                encode(&(1_u8, tx, vote, latest_timestamp), sink)
            }
            Message::Decision { tx, commit, prepare_id } => encode(&(2_u8, tx, commit, prepare_id), sink),
            Message::Ack { tx, commit } => encode(&(3_u8, tx, commit), sink),
            Message::DecisionRequest { tx, prepare_id } => encode(&(4_u8, tx, prepare_id), sink),
            Message::Wound { tx } => encode(&(5_u8, tx), sink),
        }
    }

    fn decode_message(mut bytes: &[u8]) -> Result<Message<'_, W>, Malformed> {
        let input = &mut bytes;
        let (tag, tx): (u8, _) = decode(input)?;

        let message = match tag {
            0 => {
                let (ended_below, is_one_phase, timestamp) = decode(input)?;
                let participants = decode_participants(input)?;
                let write_set = decode_write_set(input)?;
                Message::Prepare { tx, ended_below, is_one_phase, timestamp, participants, write_set }
            }
            1 => {
                let (vote, prepare_id, latest_timestamp): (u8, _, _) = decode(input)?;
                let vote = match (vote, prepare_id) {
                    (0, PrepareId::ANY) => Vote::Abort,
                    (1, PrepareId::ANY) => Vote::ReadOnly,
                    (2, PrepareId(1..)) => Vote::Prepared(prepare_id),
                    _ => return Err(Malformed::Content),
                };
                Message::Vote { tx, vote, latest_timestamp }
            }
            2 => {
                let (commit, prepare_id) = decode(input)?;
                Message::Decision { tx, commit, prepare_id }
            }
            3 => Message::Ack { tx, commit: decode(input)? },
            4 => Message::DecisionRequest { tx, prepare_id: decode(input)? },
            5 => Message::Wound { tx },
            _ => return Err(Malformed::Content),
        };

        if bytes.is_empty() { Ok(message) } else { Err(Malformed::Trailing) }
    }

    fn encode_record((owner, record): &Self::Record<'_>, sink: &mut impl Sink) -> Result<(), BufferFull> {
        let (role, record) = match record {
            ByRole::Coordinator(record) => (0, record),
            ByRole::Participant(record) => (1, record),
        };
        owner.begin_record(sink)?;
        sink.put(&[role])?;
        encode_record(record, sink)
    }

    fn record_group((_, record): &Self::Record<'_>) -> GroupId {
        GroupId::new(match record {
            ByRole::Coordinator(_) => 0,
            ByRole::Participant(_) => 1,
        })
    }

    fn record_kind<'r>((_, record): &'r Self::Record<'_>) -> RecordKind<'r> {
        match record {
            ByRole::Coordinator(Record::Checkpoint(_)) | ByRole::Participant(Record::Checkpoint(_)) => {
                RecordKind::Checkpoint { snapshot: None }
            }
            ByRole::Coordinator(_) | ByRole::Participant(_) => RecordKind::Log,
        }
    }
}

impl<W: Command, S: Space> HostedMachine for TwoPhase<W, S> {
    /// Outcome of a transaction; `None` for other requests.
    type Outcome = Option<coordinator::Outcome>;

    fn explain_refusal(refusal: &Self::Refusal) -> Option<&dyn core::fmt::Display> {
        Some(refusal)
    }

    fn outcome(event: Self::Event<'_>) -> Result<(Self::Ticket, Self::Outcome), Self::Event<'_>> {
        match event {
            ByRole::Coordinator(coordinator::Event::Ended { tx, outcome, .. }) => {
                Ok((ByRole::Coordinator(coordinator::Ticket::Begun(tx)), Some(outcome)))
            }
            ByRole::Coordinator(coordinator::Event::HeuristicMixed { .. }) | ByRole::Participant(_) => {
                Err(event)
            }
        }
    }

    /// Cancellations and requests to the participant complete immediately.
    fn immediate_outcome(ticket: &Self::Ticket) -> Option<Self::Outcome> {
        match ticket {
            ByRole::Coordinator(coordinator::Ticket::Begun(_)) => None,
            ByRole::Coordinator(coordinator::Ticket::Cancelled) | ByRole::Participant(()) => Some(None),
        }
    }
}

fn encode_participants<W>(participants: &Participants<'_, W>, sink: &mut dyn Sink) -> Result<(), BufferFull> {
    let mut count = 0_u64;
    participants.for_each(|_, _| count += 1);
    encode(&count, sink)?;

    let mut result = Ok(());
    participants.for_each(|node, prepare_id| {
        if result.is_ok() {
            result = encode(&(node, prepare_id), sink);
        }
    });
    result
}

fn decode_participants<'a, W>(input: &mut &'a [u8]) -> Result<Participants<'a, W>, Malformed> {
    Ok(Participants(ParticipantSource::Encoded(decode_batch::<(NodeId, PrepareId)>(input)?)))
}

/// Decodes a write set, which is encoded as a batch of exactly one item.
fn decode_write_set<'a, W: DeserializeOwned>(input: &mut &'a [u8]) -> Result<Batch<'a, W>, Malformed> {
    let write_set = decode_batch(input)?;
    if write_set.len() == 1 { Ok(write_set) } else { Err(Malformed::Content) }
}

fn encode_record<W: Serialize>(record: &Record<'_, W>, sink: &mut dyn Sink) -> Result<(), BufferFull> {
    let Record::Checkpoint(records) = record else { return encode_single_record(record, sink) };

    // Tag 8 marks a checkpoint, whose records follow without a count.
    sink.put(&[8])?;
    records.try_for_each(|record| encode_single_record(&record, sink))
}

fn encode_single_record<W: Serialize>(record: &Record<'_, W>, sink: &mut dyn Sink) -> Result<(), BufferFull> {
    match record {
        Record::NumbersReserved { below } => encode(&(0_u8, below), sink),
        Record::Committed { tx, participants } => {
            encode(&(1_u8, tx), sink)?;
            encode_participants(participants, sink)
        }
        Record::End { tx } => encode(&(2_u8, tx), sink),
        Record::Prepared { tx, prepare_id, is_first, timestamp, participants, write_set } => {
            encode(&(3_u8, tx, prepare_id, is_first, timestamp), sink)?;
            encode_participants(participants, sink)?;
            encode_batch(write_set, sink)
        }
        Record::VotedAbort { tx } => encode(&(4_u8, tx), sink),
        Record::OnePhaseCommitted { tx } => encode(&(5_u8, tx), sink),
        Record::HeuristicDecision { tx, commit } => encode(&(6_u8, tx, commit), sink),
        Record::AppliedThrough { coordinator, number } => encode(&(7_u8, coordinator, number), sink),
        // Checkpoints do not nest.
        Record::Checkpoint(_) => Err(BufferFull),
    }
}

/// Decodes one record, which must fill the input.
fn decode_record<W: DeserializeOwned>(mut bytes: &[u8]) -> Result<Record<'_, W>, Malformed> {
    let input = &mut bytes;

    // Tag 8 marks a checkpoint, whose records fill the rest of the input.
    if let Some((8, records)) = input.split_first() {
        // Validates the whole checkpoint now, because the iteration over its records cannot report an error.
        let mut unchecked = records;
        while !unchecked.is_empty() {
            decode_single_record::<W>(&mut unchecked)?;
        }

        let records = CheckpointRecords::encoded(records, |input| decode_single_record(input).ok());
        return Ok(Record::Checkpoint(records));
    }

    let record = decode_single_record(input)?;
    if bytes.is_empty() { Ok(record) } else { Err(Malformed::Trailing) }
}

/// Decodes a record other than a checkpoint. The tags are those of `encode_single_record`.
fn decode_single_record<'a, W: DeserializeOwned>(input: &mut &'a [u8]) -> Result<Record<'a, W>, Malformed> {
    let tag: u8 = decode(input)?;
    if tag == 0 {
        return Ok(Record::NumbersReserved { below: decode(input)? });
    }

    // All other records begin with a transaction ID, or with a node and a number in the same encoding.
    let tx: TxId = decode(input)?;
    Ok(match tag {
        1 => Record::Committed { tx, participants: decode_participants(input)? },
        2 => Record::End { tx },
        3 => {
            let (prepare_id, is_first, timestamp) = decode(input)?;
            let participants = decode_participants(input)?;
            let write_set = decode_write_set(input)?;
            Record::Prepared { tx, prepare_id, is_first, timestamp, participants, write_set }
        }
        4 => Record::VotedAbort { tx },
        5 => Record::OnePhaseCommitted { tx },
        6 => Record::HeuristicDecision { tx, commit: decode(input)? },
        7 => Record::AppliedThrough { coordinator: tx.coordinator, number: tx.number },
        _ => return Err(Malformed::Content),
    })
}
