//! Tests of large collections. The end-to-end tests compare all commands with Redis.

use super::*;
use crate::keyspace::store::hash;
use core::cell::Cell;
use quorate::Rng;
use std::collections::BTreeSet;
use std::format;
use std::string::String;

const LIST: CollectionCommand = CollectionCommand::List(ListCommand::PushBack);

fn change(command: CollectionCommand, arguments: &[&str]) -> WriteOperation {
    let arguments = arguments.iter().map(|text| Blob::from(*text)).collect();
    WriteOperation::Collection { key: "k".into(), command, arguments }
}

fn read(keyspace: &Keyspace, command: CollectionCommand, arguments: &[&str]) -> OperationReply {
    let arguments = arguments.iter().map(|text| Blob::from(*text)).collect();
    keyspace.query(Timestamp::default(), &Query::Collection { key: "k".into(), command, arguments })
}

fn collection(keyspace: &Keyspace) -> Value {
    keyspace.copy(Timestamp::default()).item(b"k").expect("the key exists").value
}

fn page(keyspace: &Keyspace, cursor: u64, count: usize) -> Page {
    let value = collection(keyspace);
    value.scan(value.kind(), PageRequest { cursor, count, is_wanted: &|_| true }).expect("it fits")
}

/// The names of a whole scan, sorted.
fn scanned(keyspace: &Keyspace) -> Vec<Blob> {
    let next = |last: &Page| (last.next_cursor != 0).then(|| page(keyspace, last.next_cursor, 1));
    let pages = std::iter::successors(Some(page(keyspace, 0, 1)), next);
    let mut names = Vec::from_iter(pages.flat_map(|page| page.elements).map(|(name, _)| name));
    names.sort();
    names
}

const ADDITIONS: [CollectionCommand; 3] = [
    CollectionCommand::Hash(HashCommand::Set),
    CollectionCommand::Set(SetCommand::Add),
    CollectionCommand::SortedSet(SortedSetCommand::Add),
];

/// Adds an element for each number, which is its name and also its value or score.
fn add_numbers(keyspace: &mut Keyspace, add: CollectionCommand, numbers: impl Iterator<Item = u64>) {
    let words = Vec::from_iter(numbers.flat_map(|number| [format!("{number}"), format!("{number}")]));
    apply_write(keyspace, at(2, 0), change(add, &Vec::from_iter(words.iter().map(String::as_str))));
}

#[test]
fn page_examines_only_as_many_elements_as_it_is_asked_for() {
    for add in ADDITIONS {
        let mut keyspace = <Keyspace>::default();
        add_numbers(&mut keyspace, add, 0..2_000);
        let examined = Cell::new(0);
        let is_wanted = &|_: &[u8]| {
            examined.update(|count| count + 1);
            true
        };

        let value = collection(&keyspace);
        let page = value.scan(value.kind(), PageRequest { cursor: 1 << 31, count: 200, is_wanted });
        assert_eq!((page.map(|page| page.elements.len()), examined.get()), (Ok(200), 201));
    }
}

/// A scan may continue at a node of the first release, which has the same cursors.
#[test]
fn page_has_the_names_whose_hashes_lie_between_its_cursors() {
    let names = || (0..1_000).map(|number| Blob::from(&*format!("{number}")));
    assert_eq!(hash(b"a"), 0x2962_30C0);
    let mut keyspace = <Keyspace>::default();
    add_numbers(&mut keyspace, ADDITIONS[0], 0..1_000);

    for cursor in [0, 123_456_789, 3 << 30, u64::from(u32::MAX), 1 << 40] {
        let Page { next_cursor, mut elements } = page(&keyspace, cursor, 1);
        let hashes = cursor..if next_cursor == 0 { u64::MAX } else { next_cursor };
        let due = names().filter(|name| hashes.contains(&hash(name).into()));
        let due = BTreeSet::from_iter(due.map(|name| (name.clone(), Some(name))));
        elements.sort();
        assert_eq!(elements, Vec::from_iter(due));
    }
}

#[test]
fn scan_agrees_with_the_collection_after_each_kind_of_change() {
    use CollectionCommand::{Hash, Set, SortedSet};

    let mut rng = Rng::new(1);
    for add in ADDITIONS {
        let mut keyspace = <Keyspace>::default();
        // Few, many and most of the elements are removed in three different ways.
        for count in [3, 300, 800, 1] {
            add_numbers(&mut keyspace, add, (0..600).map(|_| rng.below(10_000)));
            let (remove, arguments) = match add {
                Hash(_) => (Hash(HashCommand::Delete), scanned(&keyspace).into_iter().take(count).collect()),
                Set(_) => (Set(SetCommand::Pop), vec![(*format!("{count}")).into(), "7".into()]),
                _ => (SortedSet(SortedSetCommand::PopMin), vec![(*format!("{count}")).into()]),
            };
            let removal = WriteOperation::Collection { key: "k".into(), command: remove, arguments };
            apply_write(&mut keyspace, at(2, 0), removal);

            let encoded = collection(&keyspace).encode();
            let names = parts(&encoded).step_by(if matches!(add, Set(_)) { 1 } else { 2 });
            let names = Vec::from_iter(names.map(Blob::from));
            assert_eq!(scanned(&keyspace), names);
            assert_eq!(scanned(&Keyspace::restore(&snapshot(&keyspace)).expect("its own bytes")), names);
        }
    }
}

#[test]
fn names_with_one_hash_share_a_page() {
    let [first, second] = ["fvmbanh", "bkawmks"];
    assert_eq!(hash(first.as_bytes()), hash(second.as_bytes()));
    let mut keyspace = <Keyspace>::default();
    for name in [first, second] {
        apply_write(&mut keyspace, at(2, 0), change(ADDITIONS[0], &[name, &"v".repeat(200_000)]));
    }
    let Page { next_cursor, elements } = page(&keyspace, 0, 1);
    assert_eq!((next_cursor, elements.len()), (0, 2));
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
    let mut cursor = 0;
    let mut calls = 0;
    loop {
        let page = page(&keyspace, cursor, usize::MAX);
        cursor = page.next_cursor;
        found.extend(page.elements.iter().map(|(member, _)| String::from_utf8_lossy(member).into_owned()));
        calls += 1;
        if cursor == 0 {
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
