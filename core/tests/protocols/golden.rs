//! Golden bytes of each message and record, as documented in `docs/internals/reference/wire-format.md` and
//! `docs/internals/reference/record-formats.md`.
//!
//! A failure here means that a format has changed, which requires a new `codec::VERSION`.

use crate::driver::Driver;
use crate::driver::disk::encoded;
use quorate::WallTime;
use quorate::codec::{BufferFull, Malformed, Sink, decode_exact, encode};
use quorate::raft::{Campaign, Content, Entry, Message, Record, Round};
use quorate::replicated::{self, LogOperation, Sequence, SessionId, Settings, StampedOperation};
use quorate::space::{Compact, Fixed, Heap};
use quorate::{
    Application, Batch, DurableMachine, EntryMeta, Index, Instant, LimitsHash, NodeId, Position, Raft,
    Replicated, Snapshot, SnapshotId, Space, StoredState, Term, Timestamp,
};

type Small = Heap<3, 16>;
type RaftNode = Raft<u32, Small>;
type ReplicatedNode = Replicated<Sum, Small>;

const TERM: Term = Term::new(300);
const LAST_LOG: Position = Position { term: Term::new(2), index: Index::new(5) };
const SNAPSHOT: SnapshotId = SnapshotId { digest: 77, ..SnapshotId::new(LAST_LOG, 1000) };

fn round(number: u8) -> Round {
    decode_exact(&[number]).expect("small numbers take one byte")
}

/// Checks that a message encodes to these bytes, and that they decode to the same message.
fn assert_message_bytes<M: DurableMachine>(message: &M::Message<'_>, golden: &[u8]) {
    let (mut bytes, mut again) = (Vec::new(), Vec::new());
    M::encode_message(message, &mut bytes).expect("a vector grows");
    assert_eq!(bytes, golden);
    M::encode_message(&M::decode_message(golden).expect("a message"), &mut again).expect("a vector grows");
    assert_eq!(again, golden);
    assert_eq!(M::decode_message(&[golden, &[0]].concat()).err(), Some(Malformed::Trailing));
    for cut in 0..golden.len() {
        assert!(M::decode_message(&golden[..cut]).is_err(), "cut at {cut}");
    }
}

fn assert_record_bytes<M: DurableMachine>(record: &M::Record<'_>, golden: &[u8]) {
    assert_eq!(encoded(|sink| M::encode_record(record, sink)), golden);
}

fn entries() -> [Entry<u32>; 2] {
    [
        Entry { term: Term::new(2), content: Content::Noop },
        Entry { term: TERM, content: Content::Command(200) },
    ]
}

#[test]
fn entries_without_contents_are_stable() {
    let entries =
        [Content::LeaveJoint, Content::Placeholder].map(|content| Entry { term: Term::new(2), content });
    let record =
        Record::Append { after: Index::new(5), commit: Index::new(4), entries: Batch::from_slice(&entries) };
    assert_record_bytes::<RaftNode>(&record, &[2, 1, 5, 4, 2, 2, 3, 2, 4]);
}

#[test]
fn demotion_bytes_are_stable() {
    use quorate::raft::{LoggedChange, MemberRole, MembershipChange};
    let change: LoggedChange = quorate::codec::decode_exact(&[4, 7]).expect("a change");
    assert_eq!(change.get(), MembershipChange::DemoteVoter(NodeId::new(7)));
    assert_eq!(quorate::codec::decode_exact(&[6]), Ok(MemberRole::Demoting));
}

#[test]
fn vote_message_bytes_are_stable() {
    assert_message_bytes::<RaftNode>(
        &Message::RequestVote { term: TERM, last_log: LAST_LOG, campaign: Campaign::PreVote },
        &[0, 0xAC, 2, 2, 5, 1],
    );
    assert_message_bytes::<RaftNode>(
        &Message::RequestVote { term: TERM, last_log: LAST_LOG, campaign: Campaign::Transfer },
        &[0, 0xAC, 2, 2, 5, 2],
    );
    assert_message_bytes::<RaftNode>(
        &Message::RequestVoteReply { term: TERM, granted: true, pre_vote: false },
        &[1, 0xAC, 2, 1, 0],
    );
}

#[test]
fn append_message_bytes_are_stable() {
    let (leader_commit, entries) = (Index::new(4), entries());
    assert_message_bytes::<RaftNode>(
        &Message::AppendEntries {
            term: TERM,
            prev_log: LAST_LOG,
            entries: Batch::from_slice(&entries),
            leader_commit,
            round: round(9),
            reply_now: true,
        },
        &[2, 0xAC, 2, 2, 5, 4, 9, 1, 2, 2, 0, 0xAC, 2, 1, 0xC8, 1],
    );
    let matched = Index::new(7);
    assert_message_bytes::<RaftNode>(
        &Message::AppendEntriesReply { term: TERM, matched, round: round(9) },
        &[3, 0xAC, 2, 7, 9],
    );
    assert_message_bytes::<RaftNode>(
        &Message::AppendEntriesConflict {
            term: TERM,
            prev_index: Index::new(8),
            hint: LAST_LOG,
            round: round(9),
        },
        &[4, 0xAC, 2, 8, 2, 5, 9],
    );
    assert_message_bytes::<RaftNode>(&Message::HigherTerm { term: TERM }, &[5, 0xAC, 2]);
}

#[test]
fn heartbeat_and_flush_bytes_are_stable() {
    let (term, round, sent_at, leader_commit) = (TERM, round(9), 200, Index::new(4));
    assert_message_bytes::<RaftNode>(
        &Message::Heartbeat { term, matched: LAST_LOG, leader_commit, round, sent_at, round_trip_micros: 7 },
        &[11, 0xAC, 2, 2, 5, 4, 9, 0xC8, 1, 7],
    );
    assert_message_bytes::<RaftNode>(
        &Message::HeartbeatReply { term, round, sent_at, sync_micros: 6, promise_micros: 8 },
        &[12, 0xAC, 2, 9, 0xC8, 1, 6, 8],
    );
    assert_message_bytes::<ReplicatedNode>(&replicated::Message::Flush { id: 3 }, &[2, 3]);
    let reply = replicated::Message::FlushReply { id: 3, last: Index::new(5) };
    assert_message_bytes::<ReplicatedNode>(&reply, &[3, 3, 5]);
}

#[test]
fn snapshot_message_bytes_are_stable() {
    assert_message_bytes::<RaftNode>(
        &Message::InstallSnapshot {
            term: TERM,
            round: round(9),
            snapshot: SNAPSHOT,
            offset: 3,
            bytes: b"abc",
        },
        &[6, 0xAC, 2, 9, 2, 5, 0xE8, 7, 77, 3, 3, b'a', b'b', b'c'],
    );
    assert_message_bytes::<RaftNode>(
        &Message::InstallSnapshotReply { term: TERM, round: round(9), snapshot: SNAPSHOT, offset: 6 },
        &[7, 0xAC, 2, 9, 2, 5, 0xE8, 7, 77, 6],
    );
}

/// The check value of CRC-64/ECMA-182.
#[test]
fn snapshot_digest_is_stable() {
    let snapshot = SnapshotId::of(LAST_LOG, b"123456789");
    assert_eq!((snapshot.size_bytes, snapshot.digest), (9, 0x6C40_DF5F_0B49_7347));
    assert_eq!(SnapshotId::of(LAST_LOG, b"1234").followed_by(b"56789"), snapshot);
}

#[test]
fn read_index_message_bytes_are_stable() {
    assert_message_bytes::<RaftNode>(&Message::ReadIndex { term: TERM, id: 3 }, &[8, 0xAC, 2, 3]);
    assert_message_bytes::<RaftNode>(
        &Message::ReadIndexReply { term: TERM, id: 3, index: Index::new(5) },
        &[9, 0xAC, 2, 3, 5],
    );
}

#[test]
fn transfer_message_bytes_are_stable() {
    assert_message_bytes::<RaftNode>(
        &Message::TimeoutNow { term: TERM, last: Index::new(5) },
        &[10, 0xAC, 2, 5],
    );
}

#[test]
fn snapshot_request_bytes_are_stable() {
    let (applied, round) = (SNAPSHOT.last_included, Default::default());
    assert_message_bytes::<RaftNode>(
        &Message::RequestSnapshot { term: TERM, applied, round },
        &[13, 0xAC, 2, 2, 5, 0],
    );
}

/// The first release decodes these as stale replies.
#[test]
fn removal_message_bytes_are_stable() {
    assert_message_bytes::<RaftNode>(&Message::CheckMembership, &[5, 0]);
    assert_message_bytes::<RaftNode>(
        &Message::Removed { node: NodeId::new(9), committed: LAST_LOG },
        &[4, 0, 9, 2, 5, 0],
    );
}

#[test]
fn record_bytes_are_stable() {
    let entries = entries();
    let entries = Batch::from_slice(&entries);
    let owner = quorate::StoreOwner::new(NodeId::new(9), &[]);
    assert_record_bytes::<RaftNode>(
        &Record::HardState { owner, term: TERM, vote: None },
        &[2, 0, 0xAC, 2, 0, 9, 0],
    );
    assert_record_bytes::<RaftNode>(
        &Record::HardState { owner, term: TERM, vote: Some(NodeId::new(3)) },
        &[2, 0, 0xAC, 2, 1, 3, 9, 0],
    );
    assert_record_bytes::<RaftNode>(
        &Record::Append { after: Index::new(5), commit: Index::new(4), entries },
        &[2, 1, 5, 4, 2, 2, 0, 0xAC, 2, 1, 0xC8, 1],
    );
    assert_record_bytes::<RaftNode>(
        &Record::Checkpoint {
            owner,
            term: TERM,
            vote: Some(NodeId::new(3)),
            snapshot: Some(SNAPSHOT),
            entries,
        },
        &[2, 2, 0xAC, 2, 1, 3, 9, 0, 1, 2, 5, 0xE8, 7, 77, 2, 2, 0, 0xAC, 2, 1, 0xC8, 1],
    );
    assert_record_bytes::<RaftNode>(
        &Record::Checkpoint { owner, term: TERM, vote: None, snapshot: None, entries: Batch::empty() },
        &[2, 2, 0xAC, 2, 0, 9, 0, 0, 0],
    );
    let spans =
        [quorate::raft::Span { last: SNAPSHOT.last_included, end_bytes: 9, change: Content::LeaveJoint }];
    let (spans, snapshots_from) = (Batch::from_slice(&spans), Index::new(4));
    assert_record_bytes::<Raft<u32, Heap<3, 8>>>(
        &Record::PartialCheckpoint {
            owner,
            term: TERM,
            vote: None,
            snapshot: Batch::from_slice(&[SNAPSHOT]),
            snapshots_from,
            spans,
            entries,
        },
        &[2, 4, 0xAC, 2, 0, 9, 0, 1, 2, 5, 0xE8, 7, 77, 4, 1, 2, 5, 9, 3, 2, 2, 0, 0xAC, 2, 1, 0xC8, 1],
    );
    let bytes = b"abc";
    assert_record_bytes::<RaftNode>(
        &Record::SnapshotChunk { snapshot: SNAPSHOT, offset: 3, bytes },
        &[2, 3, 2, 5, 0xE8, 7, 77, 3, 3, b'a', b'b', b'c'],
    );
}

/// A node restores its state from golden records.
#[test]
fn node_restores_from_golden_records() {
    let records: [&[u8]; 3] = [
        &[2, 2, 1, 1, 1, 1, 175, 202, 155, 209, 13, 0, 1, 1, 0],
        &[2, 0, 0xAC, 2, 1, 1, 1, 175, 202, 155, 209, 13],
        &[2, 1, 1, 0, 2, 2, 0, 0xAC, 2, 1, 0xC8, 1],
    ];
    let restore = |records: &[&'static [u8]]| {
        let id = NodeId::new(1);
        let stored = StoredState { records: records.iter().copied(), snapshots: &[] };
        <RaftNode as DurableMachine>::restore(
            &quorate::raft::Config::new(id, &[id]),
            1,
            Instant::default(),
            stored,
        )
    };
    let status = restore(&records).expect("consistent records").status();
    assert_eq!((status.term, status.last), (TERM, Index::new(3)));
    let other_version: &[u8] = &[1, 0, 1, 0];
    assert_eq!(restore(&[other_version]).err(), Some(Malformed::Version(1).into()));
    let cut: &[u8] = &[2, 0, 0xAC];
    assert_eq!(restore(&[cut]).err(), Some(Malformed::Content.into()));
}

/// Adds up all commands.
#[derive(Debug, Default)]
struct Sum(u32);

impl Application for Sum {
    type Command = u32;
    type Reply = u32;
    type Query = ();
    type QueryReply = u32;
    type Notification = ();

    fn apply(&mut self, _now: EntryMeta, command: &u32) -> u32 {
        self.0 = self.0.saturating_add(*command);
        self.0
    }

    fn query(&self, _now: Timestamp, (): &()) -> u32 {
        self.0
    }

    fn write_snapshot(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        encode(&self.0, sink)
    }

    fn load_snapshot(&mut self, bytes: &[u8]) -> Result<(), Malformed> {
        self.0 = decode_exact(bytes)?;
        Ok(())
    }
}

fn operations() -> [LogOperation<u32>; 4] {
    let (session, sequence, acknowledged) = (SessionId::new(9), Sequence::new(2), Sequence::new(1));
    [
        LogOperation::Tick,
        LogOperation::OpenSession { client_id: 7, limits: LimitsHash::NONE },
        LogOperation::Apply { session, sequence, acknowledged, command: Some(200) },
        LogOperation::Apply { session, sequence, acknowledged, command: None },
    ]
}

/// The encoded [`operations`].
const OPERATIONS: [u8; 16] = [0, 1, 7, 0, 2, 9, 2, 1, 1, 0xC8, 1, 2, 9, 2, 1, 0];

#[test]
fn forwarded_operation_bytes_are_stable() {
    let operations = operations();
    let forward = replicated::Message::Forward { version: 3, operations: Batch::from_slice(&operations) };
    assert_message_bytes::<ReplicatedNode>(&forward, &[&[1, 3, 4], &OPERATIONS[..]].concat());
}

#[test]
fn upgrade_bytes_are_stable() {
    assert_eq!(
        decode_exact(&[4, 2, 0]),
        Ok(LogOperation::<u32>::Upgrade { version: 2, limits: LimitsHash::NONE })
    );
}

#[test]
fn entry_of_a_call_has_no_time_of_day() {
    let call = replicated::Call { client: 7, number: 2, since: Index::new(5) };
    let operation = LogOperation::Call { call, command: Some(9) };
    let entry =
        StampedOperation::<u32, Compact> { time: Timestamp::from_micros(3), wall_time: (), operation };
    assert_eq!(decode_exact(&[3, 3, 7, 2, 5, 1, 9]), Ok(entry));
}

#[test]
fn compact_profile_decodes_no_operation_of_a_session() {
    let upgrade = LogOperation::Upgrade { version: 2, limits: LimitsHash::NONE };
    for operation in operations().into_iter().chain([upgrade]) {
        let has_session = matches!(operation, LogOperation::OpenSession { .. } | LogOperation::Apply { .. });
        let entry = StampedOperation::<u32, Compact> { time: Timestamp::default(), wall_time: (), operation };

        let decoded = decode_exact(&encoded(|sink| encode(&entry, sink)));

        assert_eq!(decoded, if has_session { Err(Malformed::Content) } else { Ok(entry) });
    }
}

#[test]
fn wrapped_raft_message_bytes_are_stable() {
    let time = Timestamp::from_micros(1000);
    let wall_time = WallTime::from_unix(core::time::Duration::from_micros(6));
    let stamped = StampedOperation {
        time,
        wall_time,
        operation: LogOperation::OpenSession { client_id: 7, limits: LimitsHash::NONE },
    };
    let entries = [Entry { term: Term::new(2), content: Content::Command(stamped) }];
    let (entries, leader_commit) = (Batch::from_slice(&entries), Index::new(4));
    let append = Message::AppendEntries {
        term: TERM,
        prev_log: LAST_LOG,
        entries,
        leader_commit,
        round: round(9),
        reply_now: false,
    };
    assert_message_bytes::<ReplicatedNode>(
        &replicated::Message::Raft(append),
        &[0, 2, 0xAC, 2, 2, 5, 4, 9, 0, 1, 2, 1, 0xE8, 7, 6, 1, 7, 0],
    );
    assert_record_bytes::<ReplicatedNode>(
        &Record::Append { after: Index::new(5), commit: Index::new(4), entries },
        &[4, 1, 5, 4, 1, 2, 1, 0xE8, 7, 6, 1, 7, 0],
    );
}

#[test]
fn log_without_the_time_of_day_is_refused_and_not_taken_for_damage() {
    let records = [&[1, 1, 0, 0, 1, 1, 1, 0xE8, 7, 0][..]].into_iter();
    let id = NodeId::new(1);
    let stored = StoredState { records, snapshots: &[] };

    let error = ReplicatedNode::restore(&Settings::new(id, &[id]), 1, Instant::default(), stored).err();
    assert_eq!(error, Some(Malformed::Version(1).into()));
    assert!(error.is_some_and(|error| !error.is_damaged()));
}

/// The whole state of a leader, after a follower has opened a session and sent two commands.
fn snapshot_bytes<S: Space>() -> Vec<u8> {
    let mut cluster = Driver::<Replicated<Sum, S>>::of(2, Settings::new);
    cluster.expire(1);
    cluster.run();

    // The first entry is the empty one of the leader, so the second one opens the session.
    let command = |number, command| LogOperation::Apply {
        session: SessionId::new(2),
        sequence: Sequence::new(number),
        acknowledged: Sequence::default(),
        command: Some(command),
    };
    let operations = [
        LogOperation::OpenSession { client_id: 7, limits: LimitsHash::NONE },
        command(1, 5),
        command(2, 195),
    ];
    cluster.receive(
        2,
        1,
        replicated::Message::Forward { version: 0, operations: Batch::from_slice(&operations) },
    );
    cluster.drain(1);
    cluster.run();

    encoded(|sink| cluster.node(1).snapshot().write(sink))
}

#[test]
fn snapshot_bytes_are_stable() {
    let sessions = [1];
    let session = [2, 7, 4, 0, 2];
    let replies = [1, 5, 3, 0, 1, 0xC8, 1, 4, 0];
    let sum = [0xC8, 1];
    let state = [&sessions[..], &session, &replies, &sum].concat();
    let (time, members) = ([0], [2, 1, 1, 2, 1]);
    let limits = [129, 134, 231, 185, 2];
    let expected = [&[4], &time[..], &[1], &limits, &members, &state].concat();
    assert_eq!(snapshot_bytes::<Fixed<3, 8>>(), expected);
    assert_eq!(snapshot_bytes::<Heap<3, 8>>(), expected);
}

#[test]
fn removal_is_a_flag_beside_the_vote() {
    type Node = Raft<u32, Heap<3, 8>>;
    let restore = |record: &[u8]| {
        let stored = StoredState { records: [record].into_iter(), snapshots: &[] };
        let config = quorate::raft::Config::joining(NodeId::new(9));
        <Node as DurableMachine>::restore(&config, 1, Instant::default(), stored)
    };
    assert!(restore(&[2, 0, 5, 2, 9, 0]).expect("it has no vote").is_removed());
    assert_eq!(restore(&[2, 0, 5, 4, 9, 0]).err(), Some(Malformed::Content.into()));

    let mut node = restore(&[2, 0, 5, 3, 1, 9, 0]).expect("it has voted for node 1");
    node.checkpoint(Instant::default());
    let Some(quorate::Output::Save(write)) = quorate::Machine::poll(&mut node) else { panic!("it writes") };
    let bytes = crate::driver::disk::encoded(|sink| Node::encode_record(write.record(), sink));
    assert_eq!(bytes, [2, 2, 5, 3, 1, 9, 0, 0, 0]);
}
