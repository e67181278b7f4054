//! Interface to drivers, and the encoding of messages and records. `docs/internals/reference/wire-format.md`
//! and `docs/internals/reference/record-formats.md` describe both.

use super::{Counters, Document, Message, Origin, Peer, Record, Remote, Respondent};
use crate::codec::{BufferFull, Malformed, Sink, decode_exact, encode};
use crate::crdt::Actor;
use crate::machine::durable::Ledger;
use crate::space::List;
use crate::{
    ClusterConfig, DurableMachine, HostedMachine, Instant, Membership, RecordKind, Records, RestoreError,
    Rng, Space, StoreOwner, StoredState,
};
use serde::{Serialize, de::DeserializeOwned};

impl<D, S> DurableMachine for Peer<D, S>
where
    D: Document<Versions: Serialize + DeserializeOwned> + Serialize + DeserializeOwned,
    S: Space,
{
    type Settings = ClusterConfig<S>;

    fn unrestored(config: &ClusterConfig<S>, now: Instant) -> Self {
        let peers = config.nodes.iter().filter(|&&id| id != config.id);
        Self {
            now,
            ledger: Ledger::new(0),
            rng: Rng::new(0),
            actor: Actor { node: config.id, incarnation: 0 },
            document: D::default(),
            saved: D::Versions::default(),
            is_checkpoint_due: false,
            pending: S::Requests::default(),
            last_ticket: 0,
            peers: S::PeerList::from_items(peers.map(|&id| Remote {
                id,
                owed_changes: None,
                owed_report: None,
                respondent: Respondent::default(),
            })),
            next_peer: 0,
            exchange_at: now,
            is_exchange_due: false,
            survey: None,
            origin: Origin::Empty,
            has_quota: false,
            counters: Counters::default(),
            config: config.clone(),
        }
    }

    fn restore_in_place(
        &mut self,
        seed: u64,
        stored: StoredState<'_, impl Records>,
    ) -> Result<(), RestoreError> {
        let owner = StoreOwner::new(self.config.id, &[]);
        stored.records.try_for_each_record(|bytes| {
            let (incarnation, is_checkpoint, delta) = decode_exact(owner.open_record(bytes)?)?;
            self.replay(&Record { owner, incarnation, is_checkpoint, delta })
        })?;
        self.start(seed)
    }

    #[cfg(feature = "alloc")]
    fn stored_types(_: u8) -> crate::codec::StoredTypes {
        use crate::codec::{Schema, StoredTypes};

        StoredTypes::new([Schema::of::<D>("Document")], D::ACCEPTED_CHANGES)
    }

    fn encode_message(message: &Message<D>, sink: &mut impl Sink) -> Result<(), BufferFull> {
        encode(message, sink)
    }

    fn decode_message(bytes: &[u8]) -> Result<Message<D>, Malformed> {
        decode_exact(bytes)
    }

    fn encode_record(record: &Record<D>, sink: &mut impl Sink) -> Result<(), BufferFull> {
        record.owner.begin_record(sink)?;
        encode(&(record.incarnation, record.is_checkpoint, &record.delta), sink)
    }

    fn record_kind<'r>(record: &'r Record<D>) -> RecordKind<'r> {
        if record.is_checkpoint { RecordKind::Checkpoint { snapshot: None } } else { RecordKind::Log }
    }

    fn checkpoint(&mut self, _: Instant) {
        self.is_checkpoint_due = true;
        self.ledger.stage();
    }
}

impl<D, S> HostedMachine for Peer<D, S>
where
    D: Document<Versions: Serialize + DeserializeOwned> + Serialize + DeserializeOwned,
    S: Space,
{
    type Outcome = D::Reply;

    const MEMBERSHIP: Membership = Membership::Listed;

    fn outcome(event: Self::Event<'_>) -> Result<(u64, D::Reply), Self::Event<'_>> {
        Ok((event.ticket, event.reply))
    }

    fn distrust_store(&mut self) {
        self.begin_resuming();
    }
}
