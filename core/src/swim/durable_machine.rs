//! Interface to drivers, and the encoding of messages and records. `docs/internals/reference/wire-format.md`
//! and `docs/internals/reference/record-formats.md` describe both.

use super::{Config, Message, Swim};
use crate::codec::{BufferFull, Malformed, Sink, decode, decode_batch, decode_exact, encode, encode_batch};
use crate::{
    DurableMachine, HostedMachine, Instant, Membership, NodeId, RecordKind, Records, RestoreError, Space,
    StoreOwner, StoredState,
};

impl<S: Space, const MEMBERS: usize> DurableMachine for Swim<S, MEMBERS> {
    type Settings = Config<S>;

    fn unrestored(settings: &Config<S>, now: Instant) -> Self {
        Self::unrestored(settings.clone(), now)
    }

    fn restore_in_place(
        &mut self,
        seed: u64,
        stored: StoredState<'_, impl Records>,
    ) -> Result<(), RestoreError> {
        let mut starts = 0;
        stored.records.try_for_each_record(|record| {
            starts = decode_exact(StoreOwner::new(self.config.id, &[]).open_record(record)?)?;
            Ok(())
        })?;

        self.start(starts, seed)
    }

    fn encode_message(message: &Message<'_>, sink: &mut impl Sink) -> Result<(), BufferFull> {
        encode(&(message.fleet, message.kind), sink)?;
        encode_batch(&message.updates, sink)
    }

    fn decode_message(mut bytes: &[u8]) -> Result<Message<'_>, Malformed> {
        let (fleet, kind) = decode(&mut bytes)?;
        let message = Message { fleet, kind, updates: decode_batch(&mut bytes)? };
        if bytes.is_empty() { Ok(message) } else { Err(Malformed::Trailing) }
    }

    fn encode_record((owner, starts): &(StoreOwner, u32), sink: &mut impl Sink) -> Result<(), BufferFull> {
        owner.begin_record(sink)?;
        encode(starts, sink)
    }

    fn record_kind<'r>(_: &'r (StoreOwner, u32)) -> RecordKind<'r> {
        RecordKind::Checkpoint { snapshot: None }
    }
}

impl<S: Space, const MEMBERS: usize> HostedMachine for Swim<S, MEMBERS> {
    type Outcome = ();

    const MEMBERSHIP: Membership = Membership::Open;

    fn for_each_named_node(message: &Message<'_>, mut visit: impl FnMut(NodeId)) {
        message.updates.for_each(|update| visit(update.member));
    }

    fn outcome(event: Self::Event<'_>) -> Result<((), ()), Self::Event<'_>> {
        Err(event)
    }

    fn immediate_outcome((): &()) -> Option<()> {
        Some(())
    }
}
