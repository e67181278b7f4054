//! Tests of commands with several operations.

use super::*;

fn set_all(items: &[(&str, &str)]) -> WriteOperation {
    WriteOperation::SetAll { items: items.iter().map(|&(key, value)| (key.into(), value.into())).collect() }
}

fn transaction(writes: impl IntoIterator<Item = WriteOperation>) -> Transaction {
    Transaction { watched: vec![], operations: writes.into_iter().map(Operation::from).collect() }
}

fn optimistic(writes: impl IntoIterator<Item = WriteOperation>) -> Command {
    Command::Optimistic(transaction(writes))
}

fn add(key: &str) -> WriteOperation {
    WriteOperation::Add { key: key.into(), delta: 1 }
}

const fn refused(error: OperationError) -> Reply {
    Reply::Operation(OperationReply::Error(error))
}

#[test]
fn message_is_published_only_on_commit() {
    let mut keyspace: Keyspace = Keyspace::default();
    let message = Message { unix_micros: 0, channel: "c".into(), payload: "hello".into() };
    let publish = WriteOperation::Publish(message.clone());
    let add_to = |value| optimistic([publish.clone(), set("k", value), add("k")]);

    keyspace.apply(at(1, 0), &add_to("x"));
    assert_eq!(keyspace.next_notification(), None);
    keyspace.apply(at(2, 0), &add_to("1"));
    assert_eq!(keyspace.next_notification(), Some(Notification::Published(message)));
}

#[test]
fn repeated_transaction_reports_what_has_changed_and_its_commit() {
    let mut keyspace: Keyspace = Keyspace::default();
    apply_write(&mut keyspace, at(1, 0), set("a", ""));
    let watching = |revision| {
        let watched = vec![("a".into(), Some(CommandIndex::new(revision))), ("b".into(), None)];
        let operations = vec![set("c", "").into()];
        Command::Optimistic(Transaction { watched, operations })
    };

    assert_eq!(keyspace.apply(at(2, 0), &watching(0)), Reply::Conflict);
    assert_eq!(keyspace.next_notification(), Some(Notification::Conflicted(vec!["a".into()])));

    assert_eq!(keyspace.apply(at(3, 0), &watching(1)), Reply::Transaction(vec![OperationReply::Done]));
    let keys = vec!["a".into(), "b".into(), "c".into()];
    assert_eq!(keyspace.next_notification(), Some(Notification::Committed(keys)));
}

#[test]
fn failed_operation_aborts_only_an_optimistic_transaction() {
    let mut keyspace: Keyspace = Keyspace::default();
    let writes = [add("n"), set("s", "x"), add("s"), add("n")];

    assert_eq!(keyspace.apply(at(1, 0), &optimistic(writes.clone())), refused(OperationError::NotAnInteger));
    assert_eq!(keyspace.stats(), Stats::default());

    let error = OperationReply::Error(OperationError::NotAnInteger);
    let replies = vec![OperationReply::Integer(1), OperationReply::Done, error, OperationReply::Integer(2)];
    assert_eq!(
        keyspace.apply(at(2, 0), &Command::Transaction(transaction(writes))),
        Reply::Transaction(replies)
    );
    assert_eq!((get(&keyspace, "n"), get(&keyspace, "s")), (Some(b"2".to_vec()), Some(b"x".to_vec())));
}

#[test]
fn optimistic_transaction_aborts_on_a_failed_condition() {
    let key = Blob::from("k");
    let value = Blob::from("one");
    let none = Blob::from("none");
    let set = |key: &Blob, condition, return_previous| WriteOperation::Set {
        key: key.clone(),
        value: "v".into(),
        condition,
        expiry: Expiry::Never,
        return_previous,
    };
    let extend = |keys: &[&Blob]| WriteOperation::CompareExpire {
        keys: keys.iter().map(|&key| key.clone()).collect(),
        value: value.clone(),
        millis: 9,
        extension: Extension::Replace,
    };
    let create = |keys: Vec<Blob>| WriteOperation::CreateAll { keys, value: value.clone(), millis: 9 };
    let own =
        |value: &str| WriteOperation::CompareOrCreate { key: key.clone(), value: value.into(), millis: 9 };
    let old = OperationReply::Value(Some(value.clone()));
    let zero = OperationReply::Integer(0);
    let error = OperationError::NotAnInteger;

    let cases = [
        (set(&key, Condition::IfAbsent, false), Err(Reply::Conflict)),
        (set(&none, Condition::IfPresent, false), Err(Reply::Conflict)),
        (set(&none, Condition::IfAbsent, false), Ok(OperationReply::Done)),
        (set(&key, Condition::IfAbsent, true), Err(Reply::Conflict)),
        (set(&none, Condition::IfPresent, true), Err(Reply::Conflict)),
        (set(&none, Condition::IfAbsent, true), Ok(OperationReply::Value(None))),
        (set(&key, Condition::IfPresent, true), Ok(old.clone())),
        (set(&key, Condition::Always, true), Ok(old)),
        (set(&none, Condition::Always, true), Ok(OperationReply::Value(None))),
        (extend(&[&key, &none]), Err(Reply::Conflict)),
        (extend(&[&key]), Ok(OperationReply::Integer(1))),
        (extend(&[]), Ok(zero.clone())),
        (create(vec![none.clone(), key.clone()]), Err(Reply::Conflict)),
        (create(vec![none.clone()]), Ok(OperationReply::Integer(1))),
        (create(vec![]), Ok(zero.clone())),
        (own("other"), Err(Reply::Conflict)),
        (own("one"), Ok(OperationReply::Integer(1))),
        (WriteOperation::Add { key: key.clone(), delta: 1 }, Err(refused(error))),
        (WriteOperation::Delete { keys: vec![none.clone()] }, Ok(zero.clone())),
        (WriteOperation::Expire { key: none.clone(), millis: 1 }, Ok(zero.clone())),
        (WriteOperation::Persist { key: none.clone() }, Ok(zero)),
    ];

    for (write, expected) in cases {
        let mut keyspace: Keyspace = Keyspace::default();
        apply_write(&mut keyspace, at(1, 0), create_lock("k", "one", 100));
        let before = snapshot(&keyspace);
        let reply = keyspace.apply(at(2, 0), &optimistic([add("n"), write.clone()]));
        assert_eq!(expected.is_err(), snapshot(&keyspace) == before, "{write:?}");
        let committed = expected.map(|answer| Reply::Transaction(vec![OperationReply::Integer(1), answer]));
        assert_eq!(reply, committed.unwrap_or_else(|aborted| aborted), "{write:?}");
    }
}

#[test]
fn space_freed_by_a_delete_is_reusable_in_its_transaction() {
    const CAPACITY: u64 = ITEM_BYTES as u64 + 5;
    let mut keyspace = Keyspace::<CAPACITY>::default();
    assert_eq!(apply_write(&mut keyspace, at(1, 0), set("a", "four")), OperationReply::Done);

    let replace = optimistic([WriteOperation::Delete { keys: vec!["a".into()] }, set("b", "four")]);
    let replies = vec![OperationReply::Integer(1), OperationReply::Done];
    assert_eq!(keyspace.apply(at(2, 0), &replace), Reply::Transaction(replies));
}

#[test]
fn set_all_is_atomic() {
    const CAPACITY: u64 = 2 * (ITEM_BYTES as u64 + 5);
    let mut keyspace = Keyspace::<CAPACITY>::default();
    let two = set_all(&[("a", "four"), ("b", "four")]);
    let three = set_all(&[("a", ""), ("b", ""), ("c", "")]);
    assert_eq!(
        apply_write(&mut keyspace, at(1, 0), three.clone()),
        OperationReply::Error(OperationError::Full)
    );
    assert_eq!(keyspace.stats(), Stats::default());
    assert_eq!(apply_write(&mut keyspace, at(2, 0), two), OperationReply::Done);

    let swapped = set_all(&[("a", "longer"), ("b", "12"), ("a", "123456"), ("b", "12")]);
    assert_eq!(
        apply_write(&mut keyspace, at(3, 0), swapped),
        OperationReply::Done,
        "in all it does not grow"
    );
    assert_eq!(keyspace.stats(), Stats { keys: 2, bytes: CAPACITY });

    assert_eq!(keyspace.apply(at(4, 0), &optimistic([three])), refused(OperationError::Full));
}

#[test]
fn optimistic_transaction_beyond_a_limit_is_refused() {
    let long = optimistic([add(&"x".repeat(KEY_BYTES + 1))]);
    assert_eq!(<Keyspace>::default().apply(at(1, 0), &long), refused(OperationError::KeyTooLong));
}

#[test]
fn optimistic_command_bytes_are_stable() {
    let mut bytes = Vec::new();
    codec::encode(&optimistic([add("k")]), &mut bytes).expect("a vector is never full");
    assert_eq!(bytes, [2, 0, 1, 0, 2, 1, b'k', 2]);
}

#[test]
fn snapshot_of_another_format_is_refused() {
    assert_eq!(Keyspace::<STATE_BYTES>::restore(&[1, 0, 0, 0]).err(), Some(Malformed::Version(1)));
}

#[test]
fn transaction_returns_all_values_that_it_removes() {
    let value = Blob::from(vec![b'x'; VALUE_BYTES]);
    let take = |key: &str| {
        let condition = Condition::IfPresent;
        let expiry = Expiry::In { millis: 0 };
        WriteOperation::Set { key: key.into(), value: "".into(), condition, expiry, return_previous: true }
            .into()
    };
    let keys = ["a", "b", "c"];
    let transaction = Transaction { watched: vec![], operations: keys.map(take).into() };
    let mut keyspace: Keyspace = Keyspace::default();
    for key in keys {
        let items = vec![(key.into(), value.clone())];
        apply_write(&mut keyspace, at(1, 0), WriteOperation::SetAll { items });
    }

    let taken = vec![OperationReply::Value(Some(value.clone())); 3];
    let reply = keyspace.apply(at(2, 0), &Command::Transaction(transaction));
    assert_eq!(reply, Reply::Transaction(taken));
    assert_eq!(keyspace.stats(), Stats::default());
}

#[test]
fn reply_of_a_write_without_effect_is_bounded() {
    let value = Blob::from(vec![b'x'; VALUE_BYTES]);
    let mut keyspace: Keyspace = Keyspace::default();
    apply_write(&mut keyspace, at(1, 0), WriteOperation::SetAll { items: vec![("a".into(), value)] });
    let condition = Condition::IfAbsent;
    let expiry = Expiry::Never;
    let set =
        WriteOperation::Set { key: "a".into(), value: "".into(), condition, expiry, return_previous: true };
    let transaction = Transaction { watched: vec![], operations: vec![set.into(); 3] };
    let Reply::Transaction(replies) = keyspace.apply(at(2, 0), &Command::Transaction(transaction)) else {
        panic!("no key is watched");
    };
    assert_eq!(replies.last(), Some(&OperationReply::Error(OperationError::ReplyTooLarge)));
}

/// A rotation removes nothing, so a short transaction could otherwise ask for any number of copies.
#[test]
fn transaction_is_refused_if_its_moved_elements_exceed_a_reply() {
    let mut keyspace: Keyspace = Keyspace::default();
    let command = CollectionCommand::List(ListCommand::PushBack);
    let arguments = vec![vec![b'x'; VALUE_BYTES].into()];
    apply_write(&mut keyspace, at(1, 0), WriteOperation::Collection { key: "l".into(), command, arguments });
    let rotation =
        ListMove { from: "l".into(), to: "l".into(), source: ListEnd::Front, target: ListEnd::Back };
    let rotate =
        |times| Command::Transaction(transaction(vec![WriteOperation::Move(rotation.clone()); times]));

    assert!(matches!(keyspace.apply(at(2, 0), &rotate(2)), Reply::Transaction(_)));

    let before = snapshot(&keyspace);
    let allocated = allocation_counter::measure(|| {
        assert!(keyspace.apply(at(3, 0), &rotate(100)) == refused(OperationError::ReplyTooLarge));
    });
    assert!(snapshot(&keyspace) == before);
    assert!(allocated.bytes_total < 50 * VALUE_BYTES as u64, "the moves after the limit are skipped");
}
