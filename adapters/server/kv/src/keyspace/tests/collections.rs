//! Tests of large collections. The end-to-end tests compare all commands with Redis.

use super::*;
use std::collections::BTreeSet;
use std::format;

const LIST: CollectionCommand = CollectionCommand::List(ListCommand::PushBack);

fn change(command: CollectionCommand, arguments: &[&str]) -> WriteOperation {
    let arguments = arguments.iter().map(|text| Blob::from(*text)).collect();
    WriteOperation::Collection { key: "k".into(), command, arguments }
}

fn read(keyspace: &Keyspace, command: CollectionCommand, arguments: &[&str]) -> OperationReply {
    let arguments = arguments.iter().map(|text| Blob::from(*text)).collect();
    keyspace.query(Timestamp::default(), &Query::Collection { key: "k".into(), command, arguments })
}

#[test]
fn collection_grows_beyond_a_value_up_to_its_own_limit() {
    let element = "x".repeat(VALUE_BYTES - 4);
    let mut keyspace: Keyspace = Keyspace::default();
    for len in 1..=(limits::COLLECTION_BYTES / VALUE_BYTES) as i64 {
        let pushed = apply_write(&mut keyspace, at(4, 0), change(LIST, &[&element]));
        assert_eq!(pushed, OperationReply::Integer(len));
    }

    let refused = apply_write(&mut keyspace, at(5, 0), change(LIST, &[""]));
    assert_eq!(refused, OperationReply::Error(OperationError::CollectionTooLarge));

    let restored = Keyspace::restore(&snapshot(&keyspace)).expect("its own bytes");
    assert_eq!(
        read(&restored, CollectionCommand::List(ListCommand::Length), &[]),
        OperationReply::Integer(128)
    );
    assert_eq!(restored.digest(0), keyspace.digest(0));
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn scan_returns_all_members_that_stay() {
    let add = CollectionCommand::Set(SetCommand::Add);
    let mut keyspace = <Keyspace>::default();
    let mut index = 1;
    let mut apply = |keyspace: &mut Keyspace, command, member: &str| {
        index += 1;
        apply_write(keyspace, at(index, 0), change(command, &[member]));
    };
    let stay: BTreeSet<_> = (0..40_000).map(|number| format!("a member that stays: {number}")).collect();
    for member in &stay {
        apply(&mut keyspace, add, member);
    }
    // They do not fit into one reply.
    let large: BTreeSet<_> = (10..20).map(|number| format!("{number}").repeat(VALUE_BYTES / 4)).collect();
    for member in &large {
        apply(&mut keyspace, add, member);
    }

    let mut found = BTreeSet::new();
    let mut cursor = Blob::from("0");
    let mut calls = 0;
    loop {
        let scan = CollectionCommand::Set(SetCommand::Scan);
        let reply = read(&keyspace, scan, &[str::from_utf8(&cursor).expect("a number")]);
        let OperationReply::Values(values) = reply else { panic!("{reply:?}") };
        let mut values = values.into_iter().flatten();
        cursor = values.next().expect("a cursor");
        found.extend(values.map(|member| std::string::String::from_utf8_lossy(&member).into_owned()));
        calls += 1;
        if *cursor == *b"0" {
            break;
        }

        // Others come and go meanwhile, and the set grows.
        for number in 0..500 {
            apply(&mut keyspace, add, &format!("{calls} {number}"));
            apply(
                &mut keyspace,
                CollectionCommand::Set(SetCommand::Remove),
                &format!("{} {number}", calls - 2),
            );
        }
    }

    assert!(stay.union(&large).all(|member| found.contains(member)));
    assert!((10..100).contains(&calls), "{calls}");
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn transaction_changes_a_large_collection_often_and_searches_it_rarely() {
    let mut keyspace = <Keyspace>::default();
    for index in 2..10 {
        apply_write(&mut keyspace, at(index, 0), change(LIST, &["x"; 60_000]));
    }
    let mut replies = |write: WriteOperation| {
        let operations = vec![Operation::Write(write); OPERATIONS];
        let transaction = Command::Transaction(Transaction { watched: Vec::new(), operations });
        keyspace.apply(at(10, 0), &transaction)
    };

    let Reply::Transaction(lengths) = replies(change(LIST, &["y"])) else {
        panic!("a push searches nothing")
    };
    assert_eq!(lengths.last(), Some(&OperationReply::Integer(480_000 + OPERATIONS as i64)));

    let remove = CollectionCommand::List(ListCommand::Remove);
    let refused = OperationReply::Error(OperationError::TooMuchWork);
    assert_eq!(replies(change(remove, &["0", "z"])), Reply::Operation(refused));
}

#[test]
fn stream_whose_ids_do_not_rise_is_not_restored() {
    let mut keyspace = <Keyspace>::default();
    let add = |id: &str| change(CollectionCommand::Stream(StreamCommand::Add), &[id, "f", "v", "0"]);
    apply_write(&mut keyspace, at(2, 0), add("1"));
    apply_write(&mut keyspace, at(3, 0), add("2"));
    let OperationReply::Item(Some(item)) =
        keyspace.query(Timestamp::default(), &Query::Item { key: "k".into() })
    else {
        panic!("it exists")
    };
    let value = item.value.encode();
    let kind = ValueKind::Stream;
    let (head, entries) = value.split_at(20);
    let (first, second) = entries.split_at(entries.len() / 2);

    for (entries, reply) in [
        ([first, second].concat(), OperationReply::Done),
        ([second, first].concat(), OperationReply::Error(OperationError::Malformed)),
    ] {
        let value = [head, &entries].concat().into();
        let restore = WriteOperation::Restore { key: "r".into(), kind, value, expiry: Expiry::Never };
        assert_eq!(apply_write(&mut keyspace, at(4, 0), restore), reply);
    }
}

#[test]
fn stream_with_a_maximum_length_keeps_that_many_entries() {
    let mut keyspace = <Keyspace>::default();
    for index in 2..10_002 {
        let add = change(
            CollectionCommand::Stream(StreamCommand::Add),
            &["MAXLEN", "~", "9000", "*", "f", "v", "5"],
        );
        apply_write(&mut keyspace, at(index, 0), add);
    }
    let length = CollectionCommand::Stream(StreamCommand::Length);
    assert_eq!(read(&keyspace, length, &[]), OperationReply::Integer(9000));
}

#[test]
fn reader_gets_as_many_entries_of_a_large_stream_as_fit_into_a_reply() {
    for (entries, size) in [(10, VALUE_BYTES / 2), (12_000, 100)] {
        let mut keyspace = <Keyspace>::default();
        let value = "x".repeat(size);
        for id in 0..entries {
            let add = CollectionCommand::Stream(StreamCommand::Add);
            let added = change(add, &[&format!("{id}-1"), "f", &value, "0"]);
            apply_write(&mut keyspace, at(3 + id, 0), added);
        }

        let after = CollectionCommand::Stream(StreamCommand::ReadAfter);
        let OperationReply::Values(parts) = read(&keyspace, after, &["0", "0"]) else { panic!("no entries") };
        let bytes: usize = parts.iter().flatten().map(|part| part.len()).sum();
        assert!((REPLY_BYTES - 2 * size..=REPLY_BYTES).contains(&bytes), "{bytes}");
    }
}
