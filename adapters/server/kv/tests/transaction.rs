//! Tests of a keyspace as the participant of a transaction: replicas agree, and prepared transactions are
//! bounded.

use quorate::transaction::{Command, Notification, Participant, Query, QueryReply, Reply};
use quorate::{Application, EntryMeta, GroupId, Index, NodeId, Timestamp, TxId, TxTimestamp};
use quorate_kv::keyspace::limits::VALUE_BYTES;
use quorate_kv::keyspace::{
    self, AbortReason, Blob, Condition, Expiry, Extension, Keyspace, Operation, OperationReply, Revision,
    Transaction, WriteOperation, WriteSet,
};
use std::collections::BTreeMap;

type SmallKeyspace = Keyspace<1_500>;
type KeyspaceCommand = Command<keyspace::Command, WriteSet>;
type KeyspaceReply = Reply<keyspace::Reply, Vec<OperationReply>, AbortReason>;

const GROUP: GroupId = GroupId::new(0);
const TX: TxId = TxId { coordinator: NodeId::new(3), number: 4 };
const DECIDE_BY: Timestamp = Timestamp::from_micros(90);
const KEYS: [&str; 4] = ["a", "b", "c", "d"];

struct RandomCommands(u64);

impl RandomCommands {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 20) % bound
    }

    fn key(&mut self) -> Blob {
        KEYS[self.below(4) as usize].into()
    }

    fn keys(&mut self) -> Vec<Blob> {
        (0..=self.below(2)).map(|_| self.key()).collect()
    }

    fn value(&mut self) -> Blob {
        ["", "1", "one", "a value that uses a good deal of the little space that there is in this keyspace"]
            [self.below(4) as usize]
            .into()
    }

    fn write_operation(&mut self) -> WriteOperation {
        let (key, keys, value, millis) = (self.key(), self.keys(), self.value(), self.below(12));
        match self.below(10) {
            0..=2 => {
                let condition =
                    [Condition::Always, Condition::IfAbsent, Condition::IfPresent][self.below(3) as usize];
                let expiry = [Expiry::Never, Expiry::Keep, Expiry::In { millis }][self.below(3) as usize];
                WriteOperation::Set { key, value, condition, expiry, return_previous: self.below(2) == 0 }
            }
            3 => WriteOperation::Delete { keys },
            4 => WriteOperation::Add { key, delta: 1 },
            5 => WriteOperation::Expire { key, millis },
            6 => WriteOperation::Persist { key },
            7 => match self.below(2) {
                0 => WriteOperation::CompareDelete { keys, value },
                _ => WriteOperation::CompareExpire { keys, value, millis, extension: Extension::Add },
            },
            8 => WriteOperation::CreateAll { keys, value, millis },
            _ => WriteOperation::SetAll { items: keys.into_iter().map(|key| (key, value.clone())).collect() },
        }
    }

    fn query(&mut self) -> keyspace::Query {
        let key = self.key();
        match self.below(5) {
            0 => keyspace::Query::Get { key },
            1 => keyspace::Query::Remaining { key },
            2 => keyspace::Query::Revision { key },
            3 => keyspace::Query::FencingToken { key },
            _ => keyspace::Query::Exists { keys: self.keys() },
        }
    }

    fn transaction(&mut self) -> Transaction {
        let watched = (0..self.below(2)).map(|_| (self.key(), None)).collect();
        let steps = (0..=self.below(3)).map(|_| match self.below(3) {
            0 => Operation::from(self.query()),
            _ => self.write_operation().into(),
        });
        Transaction { watched, operations: steps.collect() }
    }

    fn write_set(&mut self) -> WriteSet {
        WriteSet::new(self.transaction(), self.below(3) == 0)
    }

    fn command(&mut self, waiting: &[TxId]) -> KeyspaceCommand {
        let tx = TxId { coordinator: NodeId::new(1), number: self.below(6) };
        let decide_by = Timestamp::from_micros(u64::MAX);
        match self.below(24) {
            0 | 1 => Command::Application(keyspace::Command::Write(self.write_operation())),
            2 => Command::Application(keyspace::Command::Transaction(self.transaction())),
            3 => Command::OnePhaseCommit(self.write_set()),
            4 => Command::AcquireReadLocks(vec![Box::from(&*self.key())]),
            5..=7 | 16..=19 if !waiting.is_empty() => Command::ExecuteQueued { tx: waiting[0] },
            16..=19 => Command::Application(keyspace::Command::Write(self.write_operation())),
            5..=9 => {
                let (timestamp, write_set) = (TxTimestamp::new(self.below(20)), self.write_set());
                Command::Prepare { tx, timestamp, commit_group: GROUP, decide_by, write_set }
            }
            10 | 11 => Command::Decide { tx, participants: vec![GROUP], decide_by },
            12 | 13 | 20.. => Command::ApplyDecision { tx, commit: self.below(2) == 0 },
            14 => Command::DecideHeuristically { tx, commit: self.below(2) == 0 },
            _ => Command::End(vec![tx]),
        }
    }
}

fn apply_at(participant: &mut Participant<Keyspace>, time: u64, command: &KeyspaceCommand) -> KeyspaceReply {
    let now = EntryMeta::new(Index::new(time), Timestamp::from_micros(time));
    participant.tick(now);
    participant.apply(now, command)
}

fn snapshot(participant: &Participant<SmallKeyspace>) -> Vec<u8> {
    let mut bytes = Vec::new();
    participant.write_snapshot(&mut bytes).expect("a vector has no limit");
    bytes
}

/// Applies an entry to a replica. Returns the reply and the notifications.
fn apply_entry(
    participant: &mut Participant<SmallKeyspace>,
    now: EntryMeta,
    command: &KeyspaceCommand,
) -> (KeyspaceReply, Vec<Notification<keyspace::Notification>>) {
    participant.tick(now);
    let reply = participant.apply(now, command);
    (reply, std::iter::from_fn(|| participant.next_notification()).collect())
}

/// Returns the revision and the value of a key, unless a transaction locks it.
fn read_key(
    participant: &Participant<SmallKeyspace>,
    now: EntryMeta,
    key: &str,
) -> Option<(Revision, Option<Blob>)> {
    let ask = |ask| match participant.query(now.time, &Query::Application(ask)) {
        QueryReply::Application(reply) => Some(reply),
        QueryReply::Blocked(..) => None,
    };
    match (
        ask(keyspace::Query::Revision { key: key.into() })?,
        ask(keyspace::Query::Get { key: key.into() })?,
    ) {
        (OperationReply::Revision(revision), OperationReply::Value(value)) => Some((revision?, value)),
        other => panic!("{other:?}"),
    }
}

#[test]
fn replicas_agree_and_a_revision_has_one_value() {
    let mut changes = 0;
    for seed in 1..=40_u64 {
        let mut random = RandomCommands(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15));
        let (mut participant, mut copy) =
            (Participant::<SmallKeyspace>::default(), Participant::<SmallKeyspace>::default());
        let (mut time, mut waiting) = (0, Vec::new());
        let mut before = BTreeMap::new();
        for index in 1..=150 {
            time += [0, 1, 1_000, 3_000, 6_000_000][random.below(401) as usize / 100];
            if random.below(20) == 0 {
                copy = Participant::restore(&snapshot(&participant)).expect("the snapshot is valid");
            }
            let now = EntryMeta::new(Index::new(index), Timestamp::from_micros(time));
            let command = random.command(&waiting);
            let when = format!("seed {seed}, entry {index}: {command:?}");
            let reply = apply_entry(&mut participant, now, &command);
            assert_eq!(apply_entry(&mut copy, now, &command), reply, "{when}");
            assert_eq!(
                (snapshot(&copy), copy.deadline()),
                (snapshot(&participant), participant.deadline()),
                "{when}"
            );
            // A request that gets its locks and is never executed would block its keys for seconds.
            if let Command::ExecuteQueued { tx } = command {
                waiting.retain(|other| *other != tx);
            }
            if let Reply::Queued { tx, .. } = reply.0
                && !matches!(command, Command::Prepare { .. })
            {
                waiting.push(tx);
            }
            for key in KEYS {
                let Some((revision, value)) = read_key(&participant, now, key) else { continue };
                if let Some((older, was)) = before.insert(key, (revision, value.clone())) {
                    assert!(
                        older.created <= revision.created && older.modified <= revision.modified,
                        "{when}"
                    );
                    assert!(older != revision || was == value, "{when}");
                    changes += usize::from(was != value);
                }
            }
        }
    }
    assert!(changes > 100, "only {changes} values changed");
}

#[test]
fn unlocked_key_is_writable_when_the_lock_table_is_full() {
    let mut participant = Participant::<Keyspace>::default();
    let mut entries = 0;
    let mut apply = |command: &Command<_, _>| {
        entries += 1;
        apply_at(&mut participant, entries, command)
    };
    // The first transactions lock the maximum number of keys.
    for number in 0..4_u64 {
        let step = |step: u64| {
            let keys = (0..128).map(|key| format!("{number}.{step}.{key}").as_str().into());
            keyspace::Query::Exists { keys: keys.collect() }.into()
        };
        let transaction = Transaction { watched: vec![], operations: (0..128).map(step).collect() };
        let (tx, write_set) = (TxId { number, ..TX }, WriteSet::new(transaction, false));
        let prepare = Command::Prepare {
            tx,
            timestamp: TxTimestamp::new(1),
            commit_group: GROUP,
            decide_by: DECIDE_BY,
            write_set,
        };
        assert!(matches!(apply(&prepare), Reply::Prepared(_)));
    }
    let set = |key: &str| {
        let (key, value, condition) = (key.into(), "".into(), Condition::Always);
        let set =
            WriteOperation::Set { key, value, condition, expiry: Expiry::Never, return_previous: false };
        Command::Application(keyspace::Command::Write(set))
    };
    assert_eq!(apply(&set("0.0.0")), Reply::CapacityExceeded);
    assert_eq!(apply(&set("other")), Reply::Application(keyspace::Reply::Operation(OperationReply::Done)));
}

#[test]
fn pending_write_sets_are_bounded_in_bytes() {
    let mut participant = Participant::<Keyspace>::default();
    let mut entries = 0;
    let mut apply = |command: &Command<_, _>| {
        entries += 1;
        apply_at(&mut participant, entries, command)
    };
    // Each write set has almost one megabyte.
    let write_set = || {
        let value = vec![0; VALUE_BYTES - 512];
        let items = ["one", "two"].map(|key| (key.into(), value.clone().into()));
        let operations = vec![WriteOperation::SetAll { items: items.into() }.into()];
        WriteSet::new(Transaction { watched: vec![], operations }, false)
    };
    let prepare = |number, write_set| {
        let tx = TxId { number, ..TX };
        Command::Prepare {
            tx,
            timestamp: TxTimestamp::new(number),
            commit_group: GROUP,
            decide_by: DECIDE_BY,
            write_set,
        }
    };
    assert!(matches!(apply(&prepare(1, write_set())), Reply::Prepared(_)));
    for number in 2..=63 {
        let waits =
            if number % 2 == 0 { prepare(number, write_set()) } else { Command::OnePhaseCommit(write_set()) };
        assert!(matches!(apply(&waits), Reply::Queued { .. }), "{number}");
    }
    assert!(matches!(apply(&prepare(64, write_set())), Reply::Queued { .. }));
    assert_eq!(apply(&prepare(65, write_set())), Reply::CapacityExceeded);
    assert_eq!(apply(&Command::OnePhaseCommit(write_set())), Reply::CapacityExceeded);
    assert!(matches!(apply(&prepare(1, write_set())), Reply::Prepared(_)), "it has its place already");
    let give_up = |number| Command::ApplyDecision { tx: TxId { number, ..TX }, commit: false };
    assert_eq!(apply(&give_up(64)), Reply::Acknowledged);
    assert!(matches!(apply(&prepare(66, write_set())), Reply::Queued { .. }), "there is capacity again");
    // A restored replica has the same capacity.
    let mut image = Vec::new();
    participant.write_snapshot(&mut image).expect("a vector is never full");
    let mut shard = Participant::<Keyspace>::restore(&image).expect("its own bytes");
    assert_eq!(apply_at(&mut shard, 80, &prepare(67, write_set())), Reply::CapacityExceeded);
    assert_eq!(apply_at(&mut shard, 81, &give_up(66)), Reply::Acknowledged);
    assert!(matches!(apply_at(&mut shard, 82, &prepare(67, write_set())), Reply::Queued { .. }));
}
