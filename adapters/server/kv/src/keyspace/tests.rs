mod bounds;
mod collections;
mod model;
mod streams;
mod transactions;

use self::model::Model;
use super::limits::{COMMAND_BYTES, ITEM_BYTES, KEY_BYTES, KEYS, OPERATIONS, VALUE_BYTES};
use super::*;
use quorate::{Command as _, CommandIndex, codec};
use quorate_support::quickcheck;
use std::vec;
use std::vec::Vec;

fn at(index: u64, millis: u64) -> EntryMeta {
    EntryMeta::new(CommandIndex::new(index), Timestamp::from_micros(millis * 1_000))
}

/// Applies an entry: a tick, then the operation.
fn apply_write<const BYTES: u64>(
    keyspace: &mut Keyspace<BYTES>,
    now: EntryMeta,
    write: WriteOperation,
) -> OperationReply {
    keyspace.tick(now);
    match keyspace.apply(now, &Command::Write(write)) {
        Reply::Operation(reply) => reply,
        Reply::Transaction(_) | Reply::Conflict => panic!("a change has one answer"),
    }
}

fn set(key: &str, value: &str) -> WriteOperation {
    WriteOperation::Set {
        key: key.into(),
        value: value.into(),
        condition: Condition::Always,
        expiry: Expiry::Never,
        return_previous: false,
    }
}

fn create_lock(key: &str, value: &str, millis: u64) -> WriteOperation {
    WriteOperation::CreateAll { keys: vec![key.into()], value: value.into(), millis }
}

fn get(keyspace: &Keyspace, key: &str) -> Option<Vec<u8>> {
    match keyspace.query(Timestamp::default(), &Query::Get { key: key.into() }) {
        OperationReply::Value(value) => value.map(|value| value.to_vec()),
        reply => panic!("{reply:?}"),
    }
}

fn fencing_token(keyspace: &Keyspace, key: &str) -> Option<u64> {
    match keyspace.query(Timestamp::default(), &Query::FencingToken { key: key.into() }) {
        OperationReply::FencingToken(index) => index.map(CommandIndex::get),
        reply => panic!("{reply:?}"),
    }
}

#[test]
fn key_expires_at_the_entry_at_its_deadline() {
    let mut keyspace: Keyspace = Keyspace::default();
    apply_write(&mut keyspace, at(1, 0), create_lock("k", "one", 10));
    assert_eq!(apply_write(&mut keyspace, at(2, 9), create_lock("k", "two", 10)), OperationReply::Integer(0));
    assert_eq!(
        apply_write(&mut keyspace, at(3, 10), create_lock("k", "two", 10)),
        OperationReply::Integer(1)
    );
    assert_eq!(keyspace.deadline(), Some(at(0, 20).time));
}

#[test]
fn each_lock_creation_gets_a_higher_fencing_token() {
    let mut keyspace: Keyspace = Keyspace::default();
    apply_write(&mut keyspace, at(4, 0), create_lock("k", "one", 10));
    assert_eq!(fencing_token(&keyspace, "k"), Some(4));
    let value = Blob::from("one");
    let keep = WriteOperation::CompareOrCreate { key: "k".into(), value: value.clone(), millis: 20 };
    apply_write(&mut keyspace, at(5, 1), keep);
    assert_eq!(fencing_token(&keyspace, "k"), Some(4), "a renewal is not a new grant");

    apply_write(&mut keyspace, at(6, 1), WriteOperation::CompareDelete { keys: vec!["k".into()], value });
    assert_eq!(fencing_token(&keyspace, "k"), None);
    apply_write(&mut keyspace, at(7, 1), create_lock("k", "one", 10));
    assert_eq!(fencing_token(&keyspace, "k"), Some(7));

    apply_write(&mut keyspace, at(8, 1), set("k", "one"));
    assert_eq!(fencing_token(&keyspace, "k"), Some(7), "the value is still the one that was created");
    apply_write(&mut keyspace, at(9, 1), set("k", "other"));
    assert_eq!(fencing_token(&keyspace, "k"), None, "overwritten without a condition");
    apply_write(&mut keyspace, at(10, 1), set("k", "one"));
    assert_eq!(fencing_token(&keyspace, "k"), None);
}

#[test]
fn transaction_reads_its_writes_and_fails_on_changed_watch() {
    let mut keyspace: Keyspace = Keyspace::default();
    apply_write(&mut keyspace, at(3, 0), set("k", "1"));
    let transaction = |revision| {
        Command::Transaction(Transaction {
            watched: vec![("k".into(), Some(CommandIndex::new(revision)))],
            operations: vec![
                Operation::Write(WriteOperation::Add { key: "k".into(), delta: 1 }),
                Operation::Query(Query::Get { key: "k".into() }),
            ],
        })
    };

    let replies = vec![OperationReply::Integer(2), OperationReply::Value(Some("2".into()))];
    assert_eq!(keyspace.apply(at(4, 0), &transaction(3)), Reply::Transaction(replies));
    assert_eq!(keyspace.apply(at(5, 0), &transaction(3)), Reply::Conflict);
    assert_eq!(get(&keyspace, "k"), Some(b"2".to_vec()));
}

#[test]
fn expired_watched_key_is_a_conflict() {
    let mut keyspace: Keyspace = Keyspace::default();
    apply_write(&mut keyspace, at(1, 0), create_lock("k", "one", 10));
    let watched = vec![("k".into(), Some(CommandIndex::new(1)))];
    keyspace.tick(at(2, 10));
    let command = Command::Transaction(Transaction { watched, operations: vec![] });
    assert_eq!(keyspace.apply(at(2, 10), &command), Reply::Conflict);
}

#[test]
fn extension_counts_from_now_or_from_the_deadline() {
    let left = |extension, millis| {
        let mut keyspace: Keyspace = Keyspace::default();
        apply_write(&mut keyspace, at(1, 0), create_lock("k", "one", 100));
        let extend =
            WriteOperation::CompareExpire { keys: vec!["k".into()], value: "one".into(), millis, extension };
        assert_eq!(apply_write(&mut keyspace, at(2, 60), extend), OperationReply::Integer(1));
        keyspace.query(at(2, 60).time, &Query::Remaining { key: "k".into() })
    };

    assert_eq!(left(Extension::Replace, 10), OperationReply::Remaining(Remaining::Millis(10)));
    assert_eq!(left(Extension::ReplaceExpiring, 10), OperationReply::Remaining(Remaining::Millis(10)));
    assert_eq!(left(Extension::Add, 10), OperationReply::Remaining(Remaining::Millis(50)));
    assert_eq!(left(Extension::Replace, 0), OperationReply::Remaining(Remaining::Absent));
    assert_eq!(left(Extension::Add, 0), OperationReply::Remaining(Remaining::Millis(40)));
    assert_eq!(
        left(Extension::Replace, u64::MAX),
        OperationReply::Remaining(Remaining::Millis(u64::MAX / 1_000 - 60))
    );
}

#[test]
fn persistent_key_is_extended_only_by_replace() {
    let mut keyspace: Keyspace = Keyspace::default();
    apply_write(&mut keyspace, at(1, 0), set("k", "one"));
    let mut extend = |extension| {
        let extend = WriteOperation::CompareExpire {
            keys: vec!["k".into()],
            value: "one".into(),
            millis: 5,
            extension,
        };
        apply_write(&mut keyspace, at(2, 0), extend)
    };

    assert_eq!(extend(Extension::Add), OperationReply::Integer(0));
    assert_eq!(extend(Extension::ReplaceExpiring), OperationReply::Integer(0));
    assert_eq!(extend(Extension::Replace), OperationReply::Integer(1));
}

#[test]
fn multi_key_lock_is_acquired_and_extended_atomically() {
    let mut keyspace: Keyspace = Keyspace::default();
    let keys = |names: &[&str]| names.iter().map(|&name| Blob::from(name)).collect::<Vec<_>>();
    let take = |names: &[&str], value: &str| WriteOperation::CreateAll {
        keys: keys(names),
        value: value.into(),
        millis: 9,
    };

    assert_eq!(apply_write(&mut keyspace, at(1, 0), take(&["a", "b"], "one")), OperationReply::Integer(2));
    assert_eq!(apply_write(&mut keyspace, at(2, 0), take(&["b", "c"], "two")), OperationReply::Integer(0));
    assert_eq!(get(&keyspace, "c"), None);

    let extension = Extension::Replace;
    let keep =
        WriteOperation::CompareExpire { keys: keys(&["a", "c"]), value: "one".into(), millis: 50, extension };
    assert_eq!(apply_write(&mut keyspace, at(3, 0), keep), OperationReply::Integer(0));
    assert_eq!(keyspace.deadline(), Some(at(0, 9).time));

    let give = WriteOperation::CompareDelete { keys: keys(&["a", "b", "c"]), value: "one".into() };
    assert_eq!(apply_write(&mut keyspace, at(4, 0), give), OperationReply::Compared { equal: 2, absent: 1 });
}

#[test]
fn only_canonical_integers_are_incremented() {
    for odd in ["", "x", "01", "+1", " 1", "1 ", "-0", "9223372036854775808", "1.0"] {
        let mut keyspace: Keyspace = Keyspace::default();
        apply_write(&mut keyspace, at(1, 0), set("k", odd));
        let sum = apply_write(&mut keyspace, at(2, 0), WriteOperation::Add { key: "k".into(), delta: 1 });
        assert_eq!(sum, OperationReply::Error(OperationError::NotAnInteger), "{odd:?}");
        assert_eq!(get(&keyspace, "k"), Some(odd.into()));
    }
}

#[test]
fn element_moves_in_one_step_or_stays() {
    let list = |key: &str, command, arguments: &[&str]| WriteOperation::Collection {
        key: key.into(),
        command: CollectionCommand::List(command),
        arguments: arguments.iter().map(|text| Blob::from(*text)).collect(),
    };
    let elements = |keyspace: &Keyspace, key: &str| {
        let range = CollectionCommand::List(ListCommand::Range);
        let arguments = vec!["0".into(), "-1".into()];
        keyspace
            .query(Timestamp::default(), &Query::Collection { key: key.into(), command: range, arguments })
    };
    let values =
        |texts: &[&str]| OperationReply::Values(texts.iter().map(|text| Some((*text).into())).collect());
    let list_move = |from: &str, to: &str| ListMove {
        from: from.into(),
        to: to.into(),
        source: ListEnd::Front,
        target: ListEnd::Back,
    };
    let moved = |element: &str| OperationReply::Value(Some(element.into()));

    let mut keyspace: Keyspace = Keyspace::default();
    apply_write(&mut keyspace, at(1, 0), list("a", ListCommand::PushBack, &["1", "2"]));
    apply_write(&mut keyspace, at(2, 0), set("text", ""));
    let refused = apply_write(&mut keyspace, at(3, 0), WriteOperation::Move(list_move("a", "text")));
    assert_eq!(refused, OperationReply::Error(OperationError::WrongType));
    assert_eq!(elements(&keyspace, "a"), values(&["1", "2"]));
    assert_eq!(apply_write(&mut keyspace, at(4, 0), WriteOperation::Move(list_move("a", "b"))), moved("1"));
    assert_eq!((elements(&keyspace, "a"), elements(&keyspace, "b")), (values(&["2"]), values(&["1"])));

    apply_write(&mut keyspace, at(5, 0), WriteOperation::Expire { key: "a".into(), millis: 9 });
    assert_eq!(apply_write(&mut keyspace, at(6, 0), WriteOperation::Move(list_move("a", "a"))), moved("2"));
    assert_eq!(keyspace.deadline(), Some(at(0, 9).time), "a rotated list keeps its deadline");
    assert_eq!(
        apply_write(&mut keyspace, at(7, 0), WriteOperation::Move(list_move("none", "text"))),
        OperationReply::Value(None)
    );

    let mut transaction = OptimisticTransaction::default();
    for key in ["a", "b"] {
        let OperationReply::Item(item) = keyspace.query(at(7, 0).time, &Query::Item { key: key.into() })
        else {
            panic!("a copy")
        };
        transaction.load(key.into(), item);
    }
    assert_eq!(transaction.execute(WriteOperation::Move(list_move("b", "a")).into()), Ok(moved("1")));
    let command = Command::Optimistic(transaction.into_transaction());
    keyspace.apply(at(8, 0), &command);
    assert_eq!((elements(&keyspace, "a"), elements(&keyspace, "b")), (values(&["2", "1"]), values(&[])));
}

fn snapshot<const BYTES: u64>(keyspace: &Keyspace<BYTES>) -> Vec<u8> {
    let mut bytes = Vec::new();
    keyspace.write_snapshot(&mut bytes).expect("a vector is never full");
    bytes
}

#[test]
fn snapshot_bytes_are_stable() {
    let mut keyspace: Keyspace = Keyspace::default();
    apply_write(&mut keyspace, at(7, 2), create_lock("k", "one", 1));
    let golden = [2, 1, 1, b'k', 3, b'o', b'n', b'e', 7, 7, 1, 0xB8, 0x17, 1, 0, 0];
    assert_eq!(snapshot(&keyspace), golden);
}

#[test]
fn command_bytes_are_stable() {
    let mut bytes = Vec::new();
    let command = Command::Write(WriteOperation::Set {
        key: "k".into(),
        value: "one".into(),
        condition: Condition::IfAbsent,
        expiry: Expiry::In { millis: 300 },
        return_previous: false,
    });
    codec::encode(&command, &mut bytes).expect("a vector is never full");
    assert_eq!(bytes, [0, 0, 1, b'k', 3, b'o', b'n', b'e', 1, 2, 0xAC, 2, 0]);
    assert!(command.size_bytes() >= bytes.len());
}

#[test]
fn snapshot_unsorted_or_over_limits_is_malformed() {
    let mut keyspace: Keyspace = Keyspace::default();
    apply_write(&mut keyspace, at(1, 0), set("a", ""));
    apply_write(&mut keyspace, at(2, 0), set("b", ""));
    let good = snapshot(&keyspace);

    let swapped: Vec<u8> = good
        .iter()
        .map(|byte| match byte {
            b'a' => b'b',
            b'b' => b'a',
            other => *other,
        })
        .collect();
    let twice: Vec<u8> = good.iter().map(|byte| if *byte == b'b' { b'a' } else { *byte }).collect();

    for bad in [swapped, twice] {
        assert!(matches!(Keyspace::<STATE_BYTES>::restore(&bad), Err(Malformed::Content)));
    }
    assert!(matches!(Keyspace::<ITEM_BYTES_AND_ONE>::restore(&good), Err(Malformed::Content)));
    let longer = [&good[..], &[0]].concat();
    assert!(matches!(Keyspace::<STATE_BYTES>::restore(&longer), Err(Malformed::Trailing)));
}

const ITEM_BYTES_AND_ONE: u64 = ITEM_BYTES as u64 + 1;

quickcheck! {
    /// A token is not known before the commit, and the size is that of the whole keyspace.
    fn optimistic_transaction_replies_like_its_commit(commands: Vec<Command>, steps: Vec<Operation>) -> bool {
        let mut keyspace: Keyspace = Keyspace::default();
        let mut now = at(0, 0);
        for (command, index) in commands.iter().zip(1..) {
            now = at(index, index);
            keyspace.tick(now);
            keyspace.apply(now, command);
        }

        let is_supported = |step: &Operation| {
            !matches!(
                step,
                Operation::Query(
                    Query::FencingToken { .. } | Query::Revision { .. } | Query::Stats | Query::Item { .. }
                ) | Operation::Write(WriteOperation::Move(_))
            )
        };
        let mut transaction = OptimisticTransaction::default();
        let mut replies = Vec::new();
        for step in steps.into_iter().filter(is_supported) {
            let reply = loop {
                match transaction.execute(step.clone()) {
                    Ok(reply) => break reply,
                    Err(missing) => {
                        for key in missing {
                            let item = match keyspace.query(now.time, &Query::Item { key: key.clone() }) {
                                OperationReply::Item(item) => item,
                                reply => panic!("{reply:?}"),
                            };
                            transaction.load(key, item);
                        }
                    }
                }
            };
            // A write that fails, or whose condition does not hold, changes nothing, so it is not repeated.
            if let Operation::Write(write) = &step
                && !matches!(reply, OperationReply::Error(_))
                && is_condition_met(write, &reply)
            {
                // The commit does not return previous values again.
                replies.push(if let WriteOperation::Set { .. } = write {
                    OperationReply::Done
                } else {
                    reply
                });
            }
        }

        let command = Command::Optimistic(transaction.into_transaction());
        keyspace.apply(now, &command) == Reply::Transaction(replies)
    }
}

quickcheck! {
    /// Commands, queries and deadlines match the model, through any number of restarts.
    fn keyspace_matches_its_model(entries: Vec<(u8, Command, Query, bool)>) -> bool {
        let mut keyspace: Keyspace = Keyspace::default();
        let mut model = Model::default();
        let mut micros = 0;
        entries.into_iter().zip(1..).all(|((passed, command, query, restart), index)| {
            micros += u64::from(passed) * 50;
            let now = EntryMeta::new(CommandIndex::new(index), Timestamp::from_micros(micros));
            keyspace.tick(now);
            model.tick(now);

            let same = keyspace.apply(now, &command) == model.apply(now, &command);
            if restart {
                keyspace = Keyspace::restore(&snapshot(&keyspace)).expect("its own bytes");
            }
            same && keyspace.query(now.time, &query) == model.query(now.time, &query)
                && keyspace.query(now.time, &Query::Stats) == model.query(now.time, &Query::Stats)
                && keyspace.deadline().map(Timestamp::as_micros) == model.deadline()
        })
    }

    fn command_round_trips_and_fits_its_size_bytes(command: Command) -> bool {
        let mut bytes = Vec::new();
        codec::encode(&command, &mut bytes).expect("a vector is never full");
        bytes.len() <= command.size_bytes() && codec::decode_exact(&bytes) == Ok(command)
    }

    fn arbitrary_bytes_restore_or_are_malformed(bytes: Vec<u8>, items: u8) -> bool {
        is_malformed_or_restorable([&[1, items], &bytes[..]].concat())
            && is_malformed_or_restorable([&[2, items], &bytes[..]].concat())
            && is_malformed_or_restorable(bytes)
    }

    /// A snapshot with one changed byte is malformed, or restores a consistent keyspace.
    fn corrupt_snapshot_restores_or_is_malformed(entries: Vec<Command>, place: usize, byte: u8) -> bool {
        let mut keyspace: Keyspace = Keyspace::default();
        for (command, index) in entries.iter().zip(1..) {
            keyspace.apply(at(index, 0), command);
        }
        let mut bytes = snapshot(&keyspace);
        let place = place % bytes.len();
        bytes[place] = byte;
        is_malformed_or_restorable(bytes)
    }
}

/// Returns whether the bytes are malformed, or restore a keyspace that accepts commands and writes the same
/// snapshot.
fn is_malformed_or_restorable(bytes: Vec<u8>) -> bool {
    match Keyspace::<STATE_BYTES>::restore(&bytes) {
        Err(_) => true,
        Ok(mut keyspace) => {
            keyspace.tick(at(1_000, u64::MAX / 1_000));
            Keyspace::<STATE_BYTES>::restore(&snapshot(&keyspace)).is_ok()
        }
    }
}

#[test]
fn many_keys_expire_at_once_and_are_removed_in_batches() {
    let mut keyspace: Keyspace = Keyspace::default();
    let keys = Vec::from_iter((0..1_000).map(|key: u32| Blob::from(&key.to_be_bytes()[..])));
    let create = WriteOperation::CreateAll { keys: keys.clone(), value: "5".into(), millis: 10 };
    apply_write(&mut keyspace, at(1, 0), create);
    let add = WriteOperation::Add { key: keys[999].clone(), delta: 1 };
    let last = keys[998].clone();
    assert_eq!(apply_write(&mut keyspace, at(2, 10), add), OperationReply::Integer(1));
    assert_eq!(keyspace.store.stats().keys, 1_000 - 64);

    let mut restored: Keyspace = Keyspace::default();
    restored.load_snapshot(&snapshot(&keyspace)).expect("it is valid");
    let now = at(2, 10).time;
    let exists = Query::Exists { keys };
    assert_eq!(restored.query(now, &exists), OperationReply::Integer(1));
    assert_eq!(
        (restored.copy(now).item(&last), restored.copy(now).keys(Database::default()).count()),
        (None, 1)
    );

    for index in 3..18 {
        restored.tick(EntryMeta::new(CommandIndex::new(index), restored.deadline().expect("keys are left")));
    }
    assert_eq!((restored.store.stats().keys, restored.deadline()), (1, None));
}
