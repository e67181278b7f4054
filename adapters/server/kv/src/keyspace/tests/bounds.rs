//! The limits on commands, replies and work.

use super::*;

#[test]
fn command_beyond_a_limit_changes_nothing() {
    let long = |length: usize| Blob::from(vec![b'x'; length]);
    let put = |key, value| WriteOperation::Set {
        key,
        value,
        condition: Condition::Always,
        expiry: Expiry::Never,
        return_previous: false,
    };
    let many = vec![Operation::Write(put("k".into(), long(COMMAND_BYTES / OPERATIONS))); OPERATIONS];
    let transact = |operations| Command::Transaction(Transaction { watched: vec![], operations });
    let write = Command::Write;
    let cases = [
        (write(put(long(KEY_BYTES), long(VALUE_BYTES))), Ok(())),
        (write(put(long(KEY_BYTES + 1), long(0))), Err(OperationError::KeyTooLong)),
        (write(put(long(0), long(VALUE_BYTES + 1))), Err(OperationError::ValueTooLong)),
        (write(WriteOperation::Delete { keys: vec![long(1); KEYS + 1] }), Err(OperationError::TooManyKeys)),
        (
            transact(vec![Operation::Query(Query::Stats); OPERATIONS + 1]),
            Err(OperationError::TooManyOperations),
        ),
        (transact(many), Err(OperationError::CommandTooLarge)),
    ];

    for (command, expected) in cases {
        assert_eq!(command.check_limits(), expected);
        let mut keyspace: Keyspace = Keyspace::default();
        let reply = keyspace.apply(at(1, 0), &command);
        match expected {
            Ok(()) => assert_eq!(reply, Reply::Operation(OperationReply::Done)),
            Err(error) => {
                assert_eq!(reply, Reply::Operation(OperationReply::Error(error)));
                assert_eq!(
                    keyspace.query(at(1, 0).time, &Query::Stats),
                    OperationReply::Stats(Stats::default())
                );
            }
        }
    }
}

#[test]
fn replies_are_bounded() {
    let mut keyspace: Keyspace = Keyspace::default();
    let value = core::str::from_utf8(&[b'x'; VALUE_BYTES]).map(|value| set("k", value));
    apply_write(&mut keyspace, at(1, 0), value.expect("text"));
    let all = |keys| keyspace.query(at(1, 0).time, &Query::GetAll { keys: vec!["k".into(); keys] });
    assert!(matches!(all(REPLY_BYTES / VALUE_BYTES), OperationReply::Values(_)));
    assert_eq!(all(REPLY_BYTES / VALUE_BYTES + 1), OperationReply::Error(OperationError::ReplyTooLarge));
}

#[test]
fn replies_with_many_empty_values_are_bounded() {
    let mut keyspace: Keyspace = Keyspace::default();
    let push = |command, arguments| WriteOperation::Collection {
        key: "l".into(),
        command: CollectionCommand::List(command),
        arguments,
    };
    apply_write(&mut keyspace, at(1, 0), push(ListCommand::PushBack, vec!["".into(); 80_000]));

    let range = Query::Collection {
        key: "l".into(),
        command: CollectionCommand::List(ListCommand::Range),
        arguments: vec!["0".into(), "-1".into()],
    };
    let operations = vec![range.into(); 4];
    match keyspace.apply(at(2, 0), &Command::Transaction(Transaction { watched: vec![], operations })) {
        Reply::Transaction(replies) => {
            assert!(replies[..3].iter().all(|reply| matches!(reply, OperationReply::Values(_))));
            assert_eq!(replies[3], OperationReply::Error(OperationError::ReplyTooLarge));
        }
        reply => panic!("{reply:?}"),
    }
}

#[test]
fn repeated_part_of_a_collection_is_not_copied_beyond_the_size_of_a_reply() {
    let stored = |arguments: &[Blob], command| {
        collection::execute(command, None, arguments).expect("valid arguments").0
    };
    let large = Blob::from(vec![b'x'; VALUE_BYTES / 2]);
    let hash = stored(&["f".into(), large], CollectionCommand::Hash(HashCommand::Set));
    let command = CollectionCommand::Hash(HashCommand::GetEach);
    let fields = vec!["f".into(); 8_000];
    assert_eq!(collection::execute(command, Some(&hash), &fields), Err(OperationError::ReplyTooLarge));
}

#[test]
fn optimistic_transaction_keeps_no_more_writes_than_it_can_commit() {
    let mut transaction = OptimisticTransaction::default();
    transaction.load("k".into(), None);
    let value = core::str::from_utf8(&[b'x'; VALUE_BYTES]).expect("text");
    let replies = (0..5).map(|_| transaction.execute(set("k", value).into()).expect("it is loaded"));
    let refused = OperationReply::Error(OperationError::CommandTooLarge);
    let done = OperationReply::Done;
    assert_eq!(replies.collect::<Vec<_>>(), [done.clone(), done, refused.clone(), refused.clone(), refused]);
    let command = Command::Transaction(transaction.into_transaction());
    assert_eq!(command.check_limits(), Err(OperationError::CommandTooLarge));
}

#[test]
fn optimistic_transaction_removes_more_than_a_reply_can_hold() {
    let list = |key: &str, command, arguments| WriteOperation::Collection {
        key: key.into(),
        command: CollectionCommand::List(command),
        arguments,
    };
    let large = Blob::from(vec![b'x'; VALUE_BYTES / 4 * 3]);
    let keys = ["a", "b", "c", "d"];
    let mut keyspace = Keyspace::default();
    let mut transaction = OptimisticTransaction::default();
    let item = |keyspace: &Keyspace, key: &str| match keyspace
        .query(Timestamp::default(), &Query::Item { key: key.into() })
    {
        OperationReply::Item(item) => item,
        reply => panic!("{reply:?}"),
    };

    for (index, key) in (1..).zip(keys) {
        let elements = if key == "d" { vec![large.clone()] } else { vec![large.clone(), "left".into()] };
        apply_write(&mut keyspace, at(index, 0), list(key, ListCommand::PushBack, elements));
        transaction.load(key.into(), item(&keyspace, key));
    }

    for (key, count) in keys.into_iter().zip([0, 1, 1, 1]) {
        let popped = transaction.execute(list(key, ListCommand::PopFront, vec!["1".into(); count]).into());
        let popped = popped.map(|reply| match reply {
            OperationReply::Values(mut values) => OperationReply::Value(values.remove(0)),
            reply => reply,
        });
        assert_eq!(popped, Ok(OperationReply::Value(Some(large.clone()))));
    }

    let commit = Command::Optimistic(transaction.into_transaction());
    assert!(matches!(keyspace.apply(at(5, 0), &commit), Reply::Transaction(_)));
    let length = |key: &str| item(&keyspace, key).map(|item| item.value.len());
    assert_eq!(keys.map(length), [Some(8), Some(8), Some(8), None]);
}

#[test]
fn transaction_changes_nothing_if_one_write_does_not_fit() {
    let mut keyspace = Keyspace::<{ ITEM_BYTES as u64 + 5 }>::default();
    apply_write(&mut keyspace, at(1, 0), set("a", "four"));
    let operations = vec![WriteOperation::Delete { keys: vec!["a".into()] }.into(), set("b", "five5").into()];
    let transaction = Transaction { watched: Vec::new(), operations };
    let reply = keyspace.apply(at(3, 0), &Command::Transaction(transaction));
    assert_eq!(reply, Reply::Operation(OperationReply::Error(OperationError::Full)));
    let kept = keyspace.query(at(3, 0).time, &Query::Get { key: "a".into() });
    assert_eq!(kept, OperationReply::Value(Some("four".into())));
}

#[test]
fn full_keyspace_rejects_growth_and_accepts_shrinking_writes() {
    const CAPACITY: u64 = 2 * (ITEM_BYTES as u64 + 5);
    let mut keyspace = Keyspace::<CAPACITY>::default();
    assert_eq!(apply_write(&mut keyspace, at(1, 0), set("a", "four")), OperationReply::Done);
    assert_eq!(apply_write(&mut keyspace, at(2, 0), set("b", "four")), OperationReply::Done);

    for growing in [set("c", ""), set("a", "five5"), create_lock("c", "", 10)] {
        assert_eq!(
            apply_write(&mut keyspace, at(3, 0), growing),
            OperationReply::Error(OperationError::Full)
        );
    }

    assert_eq!(apply_write(&mut keyspace, at(4, 0), set("a", "4")), OperationReply::Done);
    assert_eq!(
        apply_write(&mut keyspace, at(5, 0), WriteOperation::Delete { keys: vec!["b".into()] }),
        OperationReply::Integer(1)
    );

    let both = WriteOperation::CreateAll { keys: vec!["c".into(), "d".into()], value: "".into(), millis: 10 };
    assert_eq!(
        apply_write(&mut keyspace, at(6, 0), both),
        OperationReply::Error(OperationError::Full),
        "all or nothing"
    );
    assert_eq!(
        apply_write(&mut keyspace, at(7, 0), create_lock("c", "four", 10)),
        OperationReply::Integer(1)
    );
}

#[test]
fn transaction_has_limited_work_on_collections() {
    let mut keyspace: Keyspace = Keyspace::default();
    let change = |command, arguments: &[&[u8]]| WriteOperation::Collection {
        key: "list".into(),
        command: CollectionCommand::List(command),
        arguments: arguments.iter().map(|argument| Blob::from(*argument)).collect(),
    };
    apply_write(&mut keyspace, at(1, 0), change(ListCommand::PushBack, &[&[b'x'; VALUE_BYTES / 2]]));
    let mut search = |times| {
        let operations = vec![Operation::Write(change(ListCommand::Remove, &[b"0", b"y"])); times];
        keyspace.apply(at(2, 0), &Command::Transaction(Transaction { watched: Vec::new(), operations }))
    };

    let limit = 2 * SEARCHED_BYTES / VALUE_BYTES;
    assert_eq!(search(limit - 10), Reply::Transaction(vec![OperationReply::Integer(0); limit - 10]));
    assert_eq!(search(limit + 10), Reply::Operation(OperationReply::Error(OperationError::TooMuchWork)));
}

#[test]
fn transaction_appends_to_a_long_string_only_so_often() {
    let mut keyspace: Keyspace = Keyspace::default();
    apply_write(&mut keyspace, at(1, 0), set("k", &"x".repeat(VALUE_BYTES / 2)));
    let append = WriteOperation::Append { key: "k".into(), suffix: "y".into() };
    let operations = vec![Operation::Write(append); 2 * SEARCHED_BYTES / VALUE_BYTES];
    let reply =
        keyspace.apply(at(2, 0), &Command::Optimistic(Transaction { watched: Vec::new(), operations }));
    assert_eq!(reply, Reply::Operation(OperationReply::Error(OperationError::TooMuchWork)));
}
