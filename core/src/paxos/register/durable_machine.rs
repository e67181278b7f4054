//! Interface to drivers, and the encoding of messages and records.
//!
//! A message is a tag and its fields. A record has its owner, and then for each register its number, the
//! promised and the accepted ballot, and the contents: the value and a list of ballots.

use super::message::{AcceptorRequest, Answer, Contents, Message, Record};
use super::{Config, Outcome, Registers, Ticket};
use crate::codec::{BufferFull, Malformed, Sink, decode, decode_numbers, encode, encode_numbers};
use crate::paxos::Change;
use crate::paxos::synod::{Acceptor, Ballot, Conflict};
use crate::space::List;
use crate::{DurableMachine, HostedMachine, Instant, RecordKind, Records, RestoreError, Space, StoredState};
use serde::{Serialize, de::DeserializeOwned};

impl<C, S, const N: usize> DurableMachine for Registers<C, S, N>
where
    C: Change,
    S: Space,
{
    type Settings = Config<S>;

    fn unrestored(settings: &Config<S>, now: Instant) -> Self {
        Self::without_records(settings.clone(), now)
    }

    fn restore_in_place(
        &mut self,
        seed: u64,
        stored: StoredState<'_, impl Records>,
    ) -> Result<(), RestoreError> {
        stored.records.try_for_each_record(|record| {
            let mut record = self.config.owner().open_record(record)?;
            while !record.is_empty() {
                let (number, promised, accepted): (u16, _, _) = decode(&mut record)?;
                let register = self
                    .registers
                    .get_mut(usize::from(number))
                    .ok_or(RestoreError::InvalidSettings("the store has more registers than the machine"))?;
                register.acceptor = Acceptor::restore(promised, accepted, decode_contents(&mut record)?);
            }
            Ok(())
        })?;

        self.start(seed)
    }

    #[cfg(feature = "alloc")]
    fn stored_types(_: u8) -> crate::codec::StoredTypes {
        use crate::codec::{Schema, StoredTypes};

        StoredTypes::new([Schema::of::<C::Value>("Value")], C::ACCEPTED_CHANGES)
    }

    fn encode_message(message: &Message<C::Value, S>, sink: &mut impl Sink) -> Result<(), BufferFull> {
        // Every message has a tag, an ID, a register and a ballot, with zero for an unused field. Tags 0 to 2
        // are requests, and tags 3 to 5 are answers.
        let (id, register, (tag, ballot, contents)) = match message {
            Message::Request { id, register, request } => (
                *id,
                *register,
                match request {
                    AcceptorRequest::Read => (0, Ballot::ZERO, None),
                    AcceptorRequest::Prepare(ballot) => (1, *ballot, None),
                    AcceptorRequest::Accept(ballot, contents) => (2, *ballot, Some(contents)),
                },
            ),
            Message::Answer { id, answer } => (
                *id,
                0,
                match answer {
                    Answer::Contents(accepted, contents) => (3, *accepted, Some(contents)),
                    Answer::Accepted => (4, Ballot::ZERO, None),
                    Answer::Conflict(Conflict { promised }) => (5, *promised, None),
                },
            ),
        };

        encode_numbers(&[tag, id, register.into(), ballot.get()], sink)?;
        contents.map_or(Ok(()), |contents| encode_contents(contents, sink))
    }

    fn decode_message(mut bytes: &[u8]) -> Result<Message<C::Value, S>, Malformed> {
        let [tag, id, register, ballot] = decode_numbers(&mut bytes)?;
        let register = u16::try_from(register).map_err(|_| Malformed::Content)?;
        let ballot = Ballot::from_number(ballot);
        // Only `Accept` (tag 2) and `Contents` (tag 3) carry a value.
        let contents = if matches!(tag, 2 | 3) { Some(decode_contents(&mut bytes)?) } else { None };
        if !bytes.is_empty() {
            return Err(Malformed::Trailing);
        }

        let request = |request| Ok(Message::Request { id, register, request });
        let answer = |answer| Ok(Message::Answer { id, answer });
        match (tag, contents) {
            (0, _) => request(AcceptorRequest::Read),
            (1, _) => request(AcceptorRequest::Prepare(ballot)),
            (2, Some(contents)) => request(AcceptorRequest::Accept(ballot, contents)),
            (3, Some(contents)) => answer(Answer::Contents(ballot, contents)),
            (4, _) => answer(Answer::Accepted),
            (5, _) => answer(Answer::Conflict(Conflict { promised: ballot })),
            _ => Err(Malformed::Content),
        }
    }

    fn encode_record(record: &Record<'_, C::Value, S>, sink: &mut impl Sink) -> Result<(), BufferFull> {
        record.owner.begin_record(sink)?;

        let mut result = Ok(());
        record.for_each(|number, acceptor| {
            // Registers that were never used are omitted, because they could otherwise make up most of a
            // checkpoint.
            if result.is_ok() && acceptor.promised() > Ballot::ZERO {
                let numbers = [number.into(), acceptor.promised().get(), acceptor.accepted().get()];
                result =
                    encode_numbers(&numbers, sink).and_then(|()| encode_contents(acceptor.value(), sink));
            }
        });
        result
    }

    fn record_kind<'r>(record: &'r Record<'_, C::Value, S>) -> RecordKind<'r> {
        if record.is_checkpoint { RecordKind::Checkpoint { snapshot: None } } else { RecordKind::Log }
    }

    fn checkpoint(&mut self, _: Instant) {
        self.is_checkpoint_due = true;
        self.ledger.stage();
    }
}

impl<C, S, const N: usize> HostedMachine for Registers<C, S, N>
where
    C: Change,
    S: Space,
{
    type Outcome = Outcome<C::Value>;

    fn outcome(event: Self::Event<'_>) -> Result<(Ticket, Self::Outcome), Self::Event<'_>> {
        Ok((event.ticket, event.outcome))
    }
}

fn encode_contents<V: Serialize, S: Space>(
    contents: &Contents<V, S>,
    sink: &mut dyn Sink,
) -> Result<(), BufferFull> {
    encode(&contents.value, sink)?;
    encode_numbers(&[contents.changes.len() as u64], sink)?;
    contents.changes.iter().try_for_each(|ballot| encode_numbers(&[ballot.get()], sink))
}

fn decode_contents<V: DeserializeOwned, S: Space>(input: &mut &[u8]) -> Result<Contents<V, S>, Malformed> {
    let mut contents = Contents::<V, S> { value: decode(input)?, changes: Default::default() };

    let [count] = decode_numbers(input)?;
    for _ in 0..count {
        let [ballot] = decode_numbers(input)?;
        contents.changes.push(Ballot::from_number(ballot)).map_err(|_| Malformed::Content)?;
    }
    Ok(contents)
}
