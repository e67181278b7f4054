//! Driver interface of Raft, and the encoding of its messages and records.
//!
//! A message is a tag followed by its fields; a record has its format version before them. Numbers are
//! encoded with postcard, and tags follow the order of the variants.
//! `docs/internals/reference/wire-format.md` and `docs/internals/reference/record-formats.md` define the
//! formats.

use super::message::{Campaign, Round};
use super::{Config, Message, Raft, Record, SnapshotState, Ticket};
use crate::codec::{
    BufferFull, Malformed, Sink, decode, decode_batch, decode_bool, decode_into, decode_numbers, encode,
    encode_batch, encode_numbers,
};
use crate::{
    Command, DurableMachine, GroupId, HostedMachine, Index, Instant, Lane, NodeId, Position, RecordKind,
    Records, RestoreError, Retained, Snapshot, SnapshotId, SnapshotResult, Space, StoreOwner, StoredState,
    Term,
};
use core::convert::Infallible;
use serde::{Serialize, de::DeserializeOwned};

impl<C: Command, S: Space, A: SnapshotState> DurableMachine for Raft<C, S, A> {
    type Settings = Config<S>;

    fn unrestored(settings: &Config<S>, now: Instant) -> Self {
        let log_bytes = 0; // The log stays in memory.
        Self::unrestored(settings.clone(), log_bytes, now)
    }

    fn restore_in_place(
        &mut self,
        seed: u64,
        stored: StoredState<'_, impl Records>,
    ) -> Result<(), RestoreError> {
        self.config.validate()?;

        let mut record_count = 0;
        stored.records.try_for_each_record(|bytes| {
            record_count += 1;
            self.replay(decode_record::<C, S>(bytes)?)
        })?;

        self.start_incarnation(seed, record_count, stored.snapshots)
    }

    fn checkpoint(&mut self, now: Instant) {
        self.checkpoint(now);
    }

    #[cfg(feature = "alloc")]
    fn stored_types(_: u8) -> crate::codec::StoredTypes {
        use crate::codec::{Schema, StoredTypes};

        // A log that has never had a state may get any.
        let has_state = core::any::TypeId::of::<A>() != core::any::TypeId::of::<super::NoState>();
        let state = if has_state { Schema::of::<A>("State") } else { Schema::unknown("State") };
        StoredTypes::new([Schema::of::<C>("Command"), state], C::ACCEPTED_CHANGES)
    }

    fn encode_message(message: &Message<'_, C>, sink: &mut impl Sink) -> Result<(), BufferFull> {
        encode_message::<C, S>(message, sink)
    }

    fn decode_message(bytes: &[u8]) -> Result<Message<'_, C>, Malformed> {
        decode_message::<C, S>(bytes)
    }

    fn is_urgent(message: &Message<'_, C>) -> bool {
        // Appends and snapshot chunks keep their order. All other messages may overtake them.
        !matches!(message, Message::AppendEntries { .. } | Message::InstallSnapshot { .. })
    }

    fn encode_record(record: &Record<'_, C>, sink: &mut impl Sink) -> Result<(), BufferFull> {
        encode_record::<C, S>(record, sink)
    }

    fn record_kind<'r>(record: &'r Record<'_, C>) -> RecordKind<'r> {
        match *record {
            Record::Append { after, .. } if S::IS_ON_HEAP => RecordKind::Entries { first: after.next() },
            Record::PartialCheckpoint { snapshots_from, spans, .. } if S::IS_ON_HEAP => {
                // The first span only marks the entry before the retained ones.
                RecordKind::PartialCheckpoint(Retained {
                    entries_from: spans.first().map_or(Index::default(), |span| span.last.index).next(),
                    entries_until: record.entries().map_or(Index::default(), |(after, _)| after).next(),
                    snapshots_from,
                })
            }
            Record::HardState { .. } | Record::Append { .. } | Record::PartialCheckpoint { .. } => {
                RecordKind::Log
            }
            Record::Checkpoint { snapshot, .. } => RecordKind::Checkpoint { snapshot },
            Record::SnapshotChunk { snapshot, offset, bytes } => {
                RecordKind::SnapshotChunk { snapshot, offset, bytes }
            }
        }
    }

    fn snapshot_to_write(&self, _: GroupId, last_included: Position) -> Option<&dyn Snapshot> {
        self.unwritten_at(last_included)
    }

    fn handle_snapshot_result(
        &mut self,
        now: Instant,
        result: SnapshotResult<'_>,
    ) -> Result<(), RestoreError> {
        match result {
            SnapshotResult::Written(snapshot) => self.on_snapshot_written(now, snapshot)?,
            SnapshotResult::Abandoned(_) => self.on_snapshot_abandoned(),
            SnapshotResult::Read { to, snapshot, offset, bytes } => {
                self.handle_snapshot_chunk(now, to, snapshot, offset, bytes)
            }
            SnapshotResult::Loaded { snapshot, bytes } => self.on_snapshot_loaded(now, snapshot, bytes)?,
            // Entries are never requested, because the log is in memory.
            SnapshotResult::Entries { .. } => {}
        }
        Ok(())
    }
}

impl<C: Command, S: Space, A: SnapshotState> HostedMachine for Raft<C, S, A> {
    type Outcome = Infallible;

    fn request_lane(message: &Message<'_, C>) -> Option<Lane> {
        match message {
            // The leader infers a lost chunk from the order of these replies, so they share a lane even if a
            // heartbeat has caused them.
            Message::AppendEntriesReply { .. }
            | Message::AppendEntriesConflict { .. }
            | Message::InstallSnapshotReply { .. }
            | Message::RequestSnapshot { .. } => Some(Lane::Data),
            Message::HeartbeatReply { .. }
            | Message::ReadIndexReply { .. }
            | Message::RequestVoteReply { .. } => Some(Lane::Urgent),
            Message::RequestVote { .. }
            | Message::AppendEntries { .. }
            | Message::HigherTerm { .. }
            | Message::InstallSnapshot { .. }
            | Message::ReadIndex { .. }
            | Message::TimeoutNow { .. }
            | Message::Heartbeat { .. }
            | Message::CheckMembership
            | Message::Removed { .. } => None,
        }
    }

    /// Raft reports committed entries instead of outcomes.
    fn outcome(event: Self::Event<'_>) -> Result<(Ticket, Infallible), Self::Event<'_>> {
        Err(event)
    }

    fn explain_refusal(refusal: &Self::Refusal) -> Option<&dyn core::fmt::Display> {
        Some(&refusal.reason)
    }
}

/// Encodes a message as a numeric tag, the term, and the other fields. `decode_message` uses the same tags.
fn encode_message<C: Serialize, S: Space>(
    message: &Message<'_, C>,
    sink: &mut dyn Sink,
) -> Result<(), BufferFull> {
    let term = message.term().get();
    match *message {
        Message::RequestVote { last_log, campaign, .. } => {
            encode_numbers(&[0, term, last_log.term.get(), last_log.index.get(), campaign as u64], sink)
        }
        Message::RequestVoteReply { granted, pre_vote, .. } => {
            encode_numbers(&[1, term, granted.into(), pre_vote.into()], sink)
        }
        Message::AppendEntries { prev_log, entries, leader_commit, round, reply_now, .. } => {
            let prev_term = prev_log.term.get();
            let prev_index = prev_log.index.get();
            let commit = leader_commit.get();
            encode_numbers(&[2, term, prev_term, prev_index, commit, round.0, reply_now.into()], sink)?;
            encode_batch(&entries, sink)
        }
        Message::AppendEntriesReply { matched, round, .. } => {
            encode_numbers(&[3, term, matched.get(), round.0], sink)
        }
        Message::AppendEntriesConflict { prev_index, hint, round, .. } => {
            encode_numbers(&[4, term, prev_index.get(), hint.term.get(), hint.index.get(), round.0], sink)
        }
        Message::HigherTerm { .. } => encode_numbers(&[5, term], sink),
        Message::InstallSnapshot { round, snapshot, offset, bytes, .. } => {
            encode_numbers(&[6, term, round.0], sink)?;
            encode_snapshot_id(snapshot, sink)?;
            encode_numbers(&[offset, bytes.len() as u64], sink)?;
            sink.put(bytes)
        }
        Message::InstallSnapshotReply { round, snapshot, offset, .. } => {
            encode_numbers(&[7, term, round.0], sink)?;
            encode_snapshot_id(snapshot, sink)?;
            encode_numbers(&[offset], sink)
        }
        Message::ReadIndex { id, .. } if S::READS => encode_numbers(&[8, term, id], sink),
        Message::ReadIndexReply { id, index, .. } if S::READS => {
            encode_numbers(&[9, term, id, index.get()], sink)
        }
        Message::TimeoutNow { last, .. } if S::LEADERSHIP_TRANSFER => {
            encode_numbers(&[10, term, last.get()], sink)
        }
        Message::Heartbeat { matched, leader_commit, round, sent_at, round_trip_micros, .. } => {
            encode_numbers(&[11, term, matched.term.get(), matched.index.get(), leader_commit.get()], sink)?;
            encode_numbers(&[round.0, sent_at.into(), round_trip_micros.into()], sink)
        }
        Message::HeartbeatReply { round, sent_at, sync_micros, promise_micros, .. } => encode_numbers(
            &[12, term, round.0, sent_at.into(), sync_micros.into(), promise_micros.into()],
            sink,
        ),
        Message::RequestSnapshot { applied, round, .. } => {
            encode_numbers(&[13, term, applied.term.get(), applied.index.get(), round.0], sink)
        }
        // The first release has neither message, and a program may stop at a tag that it does not know. So
        // these are two of its replies in the term 0, which has no leader. It drops them as stale.
        Message::CheckMembership => encode_numbers(&[5, 0], sink),
        Message::Removed { node, committed } => {
            encode_numbers(&[4, 0, node.get(), committed.term.get(), committed.index.get(), 0], sink)
        }
        // Messages of disabled features are never sent.
        Message::ReadIndex { .. } | Message::ReadIndexReply { .. } | Message::TimeoutNow { .. } => {
            Err(BufferFull)
        }
    }
}

/// The number of numeric fields at the front of each message, by tag.
const NUMERIC_FIELDS: [u8; 14] = [4, 3, 6, 3, 5, 1, 2, 2, 2, 3, 2, 7, 5, 4];

/// Decodes a message from all of `bytes`: a tag, the leading numbers, and any further fields.
fn decode_message<C: DeserializeOwned, S: Space>(mut bytes: &[u8]) -> Result<Message<'_, C>, Malformed> {
    let input = &mut bytes;
    let tag = decode::<u8>(input)?;

    // Each message starts with its term and up to six more numbers, here `a` to `f` in the order of their
    // encoding. A single decoder reads them for all messages, and the tag determines what they mean.
    let mut fields = [0; 7];
    let field_count = NUMERIC_FIELDS.get(usize::from(tag)).ok_or(Malformed::Content)?;
    decode_into(fields.get_mut(..usize::from(*field_count)).unwrap_or_default(), input)?;
    let [term, a, b, c, d, e, f] = fields;
    let decode_micros = |number| u32::try_from(number).map_err(|_| Malformed::Content);
    let term = Term::new(term);

    let message = match tag {
        0 => {
            let campaign = match c {
                0 => Campaign::Election,
                1 => Campaign::PreVote,
                2 => Campaign::Transfer,
                _ => return Err(Malformed::Content),
            };
            Message::RequestVote { term, last_log: position(a, b), campaign }
        }
        1 => Message::RequestVoteReply { term, granted: decode_bool(a)?, pre_vote: decode_bool(b)? },
        2 => Message::AppendEntries {
            term,
            prev_log: position(a, b),
            leader_commit: Index::new(c),
            round: Round(d),
            reply_now: decode_bool(e)?,
            entries: decode_batch(input)?,
        },
        3 => Message::AppendEntriesReply { term, matched: Index::new(a), round: Round(b) },
        4 if term.get() == 0 && d == 0 => {
            Message::Removed { node: NodeId::new(a), committed: position(b, c) }
        }
        4 => {
            let hint = position(b, c);
            Message::AppendEntriesConflict { term, prev_index: Index::new(a), hint, round: Round(d) }
        }
        5 if term.get() == 0 => Message::CheckMembership,
        5 => Message::HigherTerm { term },
        6 => {
            let snapshot = decode_snapshot_id(input)?;
            let offset = decode(input)?;
            Message::InstallSnapshot { term, round: Round(a), snapshot, offset, bytes: decode(input)? }
        }
        7 => {
            let snapshot = decode_snapshot_id(input)?;
            let offset = decode(input)?;
            Message::InstallSnapshotReply { term, round: Round(a), snapshot, offset }
        }
        8 if S::READS => Message::ReadIndex { term, id: a },
        9 if S::READS => Message::ReadIndexReply { term, id: a, index: Index::new(b) },
        10 if S::LEADERSHIP_TRANSFER => Message::TimeoutNow { term, last: Index::new(a) },
        11 => Message::Heartbeat {
            term,
            matched: position(a, b),
            leader_commit: Index::new(c),
            round: Round(d),
            sent_at: decode_micros(e)?,
            round_trip_micros: decode_micros(f)?,
        },
        12 => Message::HeartbeatReply {
            term,
            round: Round(a),
            sent_at: decode_micros(b)?,
            sync_micros: decode_micros(c)?,
            promise_micros: decode_micros(d)?,
        },
        13 => Message::RequestSnapshot { term, applied: position(a, b), round: Round(c) },
        _ => return Err(Malformed::Content),
    };

    if bytes.is_empty() { Ok(message) } else { Err(Malformed::Trailing) }
}

const fn position(term: u64, index: u64) -> Position {
    Position { term: Term::new(term), index: Index::new(index) }
}

fn encode_snapshot_id(snapshot: SnapshotId, sink: &mut dyn Sink) -> Result<(), BufferFull> {
    let Position { term, index } = snapshot.last_included;
    encode_numbers(&[term.get(), index.get(), snapshot.size_bytes, snapshot.digest], sink)
}

fn decode_snapshot_id(input: &mut &[u8]) -> Result<SnapshotId, Malformed> {
    let [term, index, size, digest] = decode_numbers(input)?;
    Ok(SnapshotId { digest, ..SnapshotId::new(position(term, index), size) })
}

/// Encodes a record as the format version, a numeric tag, and the fields. `decode_record` uses the same tags.
fn encode_record<C: Command, S: Space>(
    record: &Record<'_, C>,
    sink: &mut dyn Sink,
) -> Result<(), BufferFull> {
    sink.put(&[C::RECORD_VERSION])?;
    match record {
        Record::HardState { owner, term, vote } => encode_hard_state(0, *owner, *term, *vote, sink),
        Record::Append { after, commit, entries } => {
            encode_numbers(&[1, after.get(), commit.get()], sink)?;
            encode_batch(entries, sink)
        }
        Record::Checkpoint { owner, term, vote, snapshot, entries } => {
            encode_hard_state(2, *owner, *term, *vote, sink)?;
            sink.put(&[snapshot.is_some().into()])?;
            if let Some(snapshot) = snapshot {
                encode_snapshot_id(*snapshot, sink)?;
            }
            encode_batch(entries, sink)
        }
        Record::SnapshotChunk { snapshot, offset, bytes } => {
            encode_numbers(&[3], sink)?;
            encode_snapshot_id(*snapshot, sink)?;
            encode_numbers(&[*offset, bytes.len() as u64], sink)?;
            sink.put(bytes)
        }
        Record::PartialCheckpoint { owner, term, vote, snapshot, snapshots_from, spans, entries }
            if S::IS_ON_HEAP =>
        {
            encode_hard_state(4, *owner, *term, *vote, sink)?;
            encode_batch(snapshot, sink)?;
            encode(snapshots_from, sink)?;
            encode_batch(spans, sink)?;
            encode_batch(entries, sink)
        }
        // Only a node on the heap writes partial checkpoints.
        Record::PartialCheckpoint { .. } => Err(BufferFull),
    }
}

/// The flags that follow the term in a record.
const HAS_VOTE: u64 = 1;
const IS_REMOVED: u64 = 2;

fn encode_hard_state(
    tag: u64,
    owner: StoreOwner,
    term: Term,
    vote: Option<NodeId>,
    sink: &mut dyn Sink,
) -> Result<(), BufferFull> {
    let flags = u64::from(vote.is_some()) * HAS_VOTE + u64::from(owner.is_removed()) * IS_REMOVED;
    encode_numbers(&[tag, term.get(), flags], sink)?;
    encode_numbers(vote.map(NodeId::get).as_slice(), sink)?;
    owner.encode(sink)
}

fn decode_hard_state(input: &mut &[u8]) -> Result<(StoreOwner, Term, Option<NodeId>), Malformed> {
    let [term, flags] = decode_numbers(input)?;
    if flags > HAS_VOTE | IS_REMOVED {
        return Err(Malformed::Content);
    }

    let vote = if flags & HAS_VOTE != 0 { Some(NodeId::new(decode(input)?)) } else { None };
    let owner = StoreOwner::decode(input)?.with_removal(flags & IS_REMOVED != 0);
    Ok((owner, Term::new(term), vote))
}

/// Decodes a record from all of `bytes`.
pub(super) fn decode_record<C: Command, S: Space>(mut bytes: &[u8]) -> Result<Record<'_, C>, Malformed> {
    let input = &mut bytes;
    let version = decode::<u8>(input)?;
    if version != C::RECORD_VERSION {
        return Err(Malformed::Version(version));
    }

    let record = match decode::<u8>(input)? {
        0 => {
            let (owner, term, vote) = decode_hard_state(input)?;
            Record::HardState { owner, term, vote }
        }
        1 => Record::Append { after: decode(input)?, commit: decode(input)?, entries: decode_batch(input)? },
        2 => {
            let (owner, term, vote) = decode_hard_state(input)?;
            let has_snapshot: bool = decode(input)?;
            let snapshot = if has_snapshot { Some(decode_snapshot_id(input)?) } else { None };
            Record::Checkpoint { owner, term, vote, snapshot, entries: decode_batch(input)? }
        }
        3 => {
            let snapshot = decode_snapshot_id(input)?;
            let [offset] = decode_numbers(input)?;
            Record::SnapshotChunk { snapshot, offset, bytes: decode(input)? }
        }
        4 if S::IS_ON_HEAP => {
            let (owner, term, vote) = decode_hard_state(input)?;
            let snapshot = decode_batch(input)?;
            let snapshots_from = decode(input)?;
            let spans = decode_batch(input)?;
            let entries = decode_batch(input)?;
            Record::PartialCheckpoint { owner, term, vote, snapshot, snapshots_from, spans, entries }
        }
        _ => return Err(Malformed::Content),
    };

    if bytes.is_empty() { Ok(record) } else { Err(Malformed::Trailing) }
}
