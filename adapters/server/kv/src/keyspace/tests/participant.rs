//! Tests of a keyspace as a participant in transactions across groups.

use super::*;

const fn tx(number: u64) -> TxId {
    TxId { coordinator: NodeId::new(1), number }
}

fn write_set(operations: impl IntoIterator<Item = Operation>) -> WriteSet {
    let transaction = Transaction { watched: vec![], operations: operations.into_iter().collect() };
    WriteSet::new(transaction, false)
}

fn strict_write_set(write: WriteOperation) -> WriteSet {
    WriteSet { requires_all: true, ..write_set([write.into()]) }
}

fn get_operation(key: &str) -> Operation {
    Query::Get { key: key.into() }.into()
}

fn set_all(items: &[(&str, &str)]) -> WriteOperation {
    WriteOperation::SetAll { items: items.iter().map(|&(key, value)| (key.into(), value.into())).collect() }
}

/// Applies an entry that prepares a transaction.
fn prepare<const BYTES: u64>(
    keyspace: &mut Keyspace<BYTES>,
    now: EntryMeta,
    number: u64,
    write_set: &WriteSet,
) -> Result<Vec<OperationReply>, AbortReason> {
    keyspace.tick(now);
    keyspace.prepare(now, tx(number), write_set)
}

/// Applies an entry with the decision of a transaction.
fn finish<const BYTES: u64>(
    keyspace: &mut Keyspace<BYTES>,
    now: EntryMeta,
    number: u64,
    write_set: &WriteSet,
    commit: bool,
) {
    keyspace.tick(now);
    keyspace.apply_decision(now, tx(number), write_set, commit);
}

fn stats<const BYTES: u64>(keyspace: &Keyspace<BYTES>) -> (u64, u64) {
    match keyspace.query(Timestamp::default(), &Query::Stats) {
        OperationReply::Stats(stats) => (stats.keys, stats.bytes),
        reply => panic!("{reply:?}"),
    }
}

#[test]
fn prepared_writes_are_visible_only_after_commit() {
    let mut keyspace: Keyspace = Keyspace::default();
    apply_write(&mut keyspace, at(1, 0), set("old", "1"));
    let before = stats(&keyspace);
    let writes = [set("new", "2"), WriteOperation::Delete { keys: vec!["old".into()] }];
    let write_set = write_set(writes.map(Operation::from));
    assert_eq!(
        prepare(&mut keyspace, at(2, 0), 1, &write_set),
        Ok(vec![OperationReply::Done, OperationReply::Integer(1)])
    );
    assert_eq!(stats(&keyspace), before);
    let stale_read = keyspace.query_committed(Timestamp::default(), &Query::Get { key: "old".into() });
    assert_eq!(stale_read, OperationReply::Value(Some("1".into())));

    finish(&mut keyspace, at(3, 0), 1, &write_set, true);
    assert_eq!((get(&keyspace, "new"), get(&keyspace, "old")), (Some(b"2".to_vec()), None));
}

#[test]
fn message_is_published_only_on_commit() {
    let mut keyspace: Keyspace = Keyspace::default();
    let message = Message { unix_micros: 0, channel: "c".into(), payload: "hello".into() };
    let write_set = write_set([set("k", "1").into(), WriteOperation::Publish(message.clone()).into()]);
    for (tx, commit) in [(1, false), (2, true)] {
        prepare(&mut keyspace, at(2 * tx, 0), tx, &write_set).expect("nothing is in its way");
        assert_eq!(keyspace.next_notification(), None);
        finish(&mut keyspace, at(2 * tx + 1, 0), tx, &write_set, commit);
        let published = Notification::Published(message.clone());
        assert_eq!(keyspace.next_notification(), commit.then_some(published));
    }
}

#[test]
fn repeated_transaction_reports_what_has_changed_and_its_commit() {
    let mut keyspace: Keyspace = Keyspace::default();
    apply_write(&mut keyspace, at(1, 0), set("a", ""));
    let watching = |revision| {
        let watched = vec![("a".into(), Some(Index::new(revision))), ("b".into(), None)];
        let operations = vec![set("c", "").into()];
        WriteSet::new(Transaction { watched, operations }, true)
    };

    assert_eq!(prepare(&mut keyspace, at(2, 0), 1, &watching(0)), Err(AbortReason::Conflict));
    assert_eq!(keyspace.next_notification(), Some(Notification::Conflicted(vec!["a".into()])));

    assert!(prepare(&mut keyspace, at(3, 0), 2, &watching(1)).is_ok());
    assert_eq!(keyspace.next_notification(), None);
    keyspace.apply_decision(at(4, 0), tx(2), &watching(1), true);
    let keys = vec!["a".into(), "b".into(), "c".into()];
    assert_eq!(keyspace.next_notification(), Some(Notification::Committed(keys)));
}

#[test]
fn abort_leaves_no_trace() {
    let mut keyspace: Keyspace = Keyspace::default();
    apply_write(&mut keyspace, at(1, 0), create_lock("a", "one", 10));
    let before = (snapshot(&keyspace), keyspace.deadline());
    let write_set = write_set([set("a", "two").into(), set("b", "two").into(), get_operation("c")]);
    prepare(&mut keyspace, at(2, 0), 1, &write_set).expect("nothing is in its way");
    assert_ne!((snapshot(&keyspace), keyspace.deadline()), before);

    finish(&mut keyspace, at(3, 0), 1, &write_set, false);
    assert_eq!((snapshot(&keyspace), keyspace.deadline()), before);
    finish(&mut keyspace, at(4, 0), 1, &write_set, false);
    assert_eq!(
        (snapshot(&keyspace), keyspace.deadline()),
        before,
        "a repeated or unknown decision changes nothing"
    );
}

#[test]
fn prepared_result_equals_the_committed_state() {
    let mut keyspace: Keyspace = Keyspace::default();
    let queries = [Query::FencingToken { key: "k".into() }, Query::Revision { key: "k".into() }];
    let left = Query::Remaining { key: "k".into() };
    let operations = [create_lock("k", "one", 100).into(), left.clone().into()];
    let write_set = write_set(operations.into_iter().chain(queries.clone().map(Operation::from)));
    let reply = prepare(&mut keyspace, at(5, 0), 1, &write_set).expect("nothing is in its way");
    assert_eq!(
        reply[1..3],
        [
            OperationReply::Remaining(Remaining::Millis(100)),
            OperationReply::FencingToken(Some(Index::new(5)))
        ]
    );

    finish(&mut keyspace, at(9, 40), 1, &write_set, true);
    let is = queries.map(|query| keyspace.query(at(9, 40).time, &query));
    assert_eq!(is, reply[2..]);
    assert_eq!(keyspace.query(at(9, 40).time, &left), OperationReply::Remaining(Remaining::Millis(60)));
}

#[test]
fn failed_operation_does_not_undo_earlier_ones() {
    let mut keyspace: Keyspace = Keyspace::default();
    let add = |key: &str| WriteOperation::Add { key: key.into(), delta: 1 }.into();
    let write_set = write_set([add("n"), set("s", "x").into(), add("s"), add("n"), get_operation("n")]);
    let reply = prepare(&mut keyspace, at(1, 0), 1, &write_set).expect("it can commit");
    let error = OperationReply::Error(OperationError::NotAnInteger);
    let value = OperationReply::Value(Some("2".into()));
    assert_eq!(
        reply,
        [OperationReply::Integer(1), OperationReply::Done, error, OperationReply::Integer(2), value]
    );
    finish(&mut keyspace, at(2, 0), 1, &write_set, true);
    assert_eq!((get(&keyspace, "n"), get(&keyspace, "s")), (Some(b"2".to_vec()), Some(b"x".to_vec())));
}

#[test]
fn changed_watched_key_aborts_and_locks_nothing() {
    let mut keyspace: Keyspace = Keyspace::default();
    apply_write(&mut keyspace, at(3, 0), set("k", "1"));
    let watching = |revision| {
        let watched = vec![("k".into(), Some(Index::new(revision)))];
        WriteSet::new(Transaction { watched, operations: vec![set("other", "").into()] }, false)
    };
    assert_eq!(prepare(&mut keyspace, at(4, 0), 1, &watching(2)), Err(AbortReason::Conflict));
    apply_write(&mut keyspace, at(5, 0), set("other", "free"));
    assert_eq!(prepare(&mut keyspace, at(6, 0), 2, &watching(3)), Ok(vec![OperationReply::Done]));
}

#[test]
fn strict_write_set_aborts_on_a_failed_condition() {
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
    let unmet = AbortReason::ConditionFailed;
    let error = OperationError::NotAnInteger;
    let take = |command| WriteOperation::Collection {
        key: none.clone(),
        command: CollectionCommand::List(command),
        arguments: vec![value.clone()],
    };

    let cases = [
        (take(ListCommand::TakeFirst), Err(unmet(zero.clone()))),
        (take(ListCommand::TakeLast), Err(unmet(zero.clone()))),
        (set(&key, Condition::IfAbsent, false), Err(unmet(OperationReply::ConditionFailed))),
        (set(&none, Condition::IfPresent, false), Err(unmet(OperationReply::ConditionFailed))),
        (set(&none, Condition::IfAbsent, false), Ok(OperationReply::Done)),
        (set(&key, Condition::IfAbsent, true), Err(unmet(old.clone()))),
        (set(&none, Condition::IfPresent, true), Err(unmet(OperationReply::Value(None)))),
        (set(&none, Condition::IfAbsent, true), Ok(OperationReply::Value(None))),
        (set(&key, Condition::IfPresent, true), Ok(old.clone())),
        (set(&key, Condition::Always, true), Ok(old)),
        (set(&none, Condition::Always, true), Ok(OperationReply::Value(None))),
        (extend(&[&key, &none]), Err(unmet(zero.clone()))),
        (extend(&[&key]), Ok(OperationReply::Integer(1))),
        (extend(&[]), Ok(zero.clone())),
        (create(vec![none.clone(), key.clone()]), Err(unmet(zero.clone()))),
        (create(vec![none.clone()]), Ok(OperationReply::Integer(1))),
        (create(vec![]), Ok(zero.clone())),
        (own("other"), Err(unmet(zero.clone()))),
        (own("one"), Ok(OperationReply::Integer(1))),
        (WriteOperation::Add { key: key.clone(), delta: 1 }, Err(AbortReason::Error(error))),
        (WriteOperation::Delete { keys: vec![none.clone()] }, Ok(zero.clone())),
        (WriteOperation::Expire { key: none.clone(), millis: 1 }, Ok(zero.clone())),
        (WriteOperation::Persist { key: none.clone() }, Ok(zero)),
    ];

    for (write, expected) in cases {
        let mut keyspace: Keyspace = Keyspace::default();
        apply_write(&mut keyspace, at(1, 0), create_lock("k", "one", 100));
        let before = snapshot(&keyspace);
        let reply = prepare(&mut keyspace, at(2, 0), 1, &strict_write_set(write.clone()));
        assert_eq!(reply, expected.map(|answer| vec![answer]), "{write:?}");
        assert_eq!(
            reply.is_err(),
            snapshot(&keyspace) == before,
            "an aborted transaction prepares nothing: {write:?}"
        );
    }
}

#[test]
fn locked_key_expires_after_the_last_release() {
    let mut keyspace: Keyspace = Keyspace::default();
    apply_write(&mut keyspace, at(1, 0), create_lock("k", "one", 10));
    apply_write(&mut keyspace, at(2, 0), create_lock("free", "one", 10));
    let write_set = write_set([get_operation("k")]);
    prepare(&mut keyspace, at(3, 0), 1, &write_set).expect("it is free");
    prepare(&mut keyspace, at(4, 0), 2, &write_set).expect("they share it");

    keyspace.tick(at(5, 20));
    assert_eq!((get(&keyspace, "free"), keyspace.deadline()), (None, None));
    finish(&mut keyspace, at(6, 30), 1, &write_set, true);
    assert_eq!(get(&keyspace, "k"), Some(b"one".to_vec()), "late, never early");
    finish(&mut keyspace, at(7, 30), 2, &write_set, false);
    assert_eq!(get(&keyspace, "k"), None);
}

#[test]
fn key_past_its_deadline_is_not_prepared_again() {
    let mut keyspace: Keyspace = Keyspace::default();
    apply_write(&mut keyspace, at(1, 0), create_lock("k", "one", 10));
    let write_set = write_set([get_operation("k")]);
    prepare(&mut keyspace, at(2, 9), 1, &write_set).expect("it is free");
    let expiring = Err(AbortReason::Error(OperationError::Expiring));
    assert_eq!(prepare(&mut keyspace, at(3, 10), 2, &write_set), expiring);
    finish(&mut keyspace, at(4, 10), 1, &write_set, true);
    assert_eq!(prepare(&mut keyspace, at(5, 10), 2, &write_set), Ok(vec![OperationReply::Value(None)]));
}

#[test]
fn write_that_expires_before_commit_is_removed_at_commit() {
    let mut keyspace: Keyspace = Keyspace::default();
    let write_set = write_set([create_lock("k", "one", 10).into()]);
    assert_eq!(prepare(&mut keyspace, at(1, 0), 1, &write_set), Ok(vec![OperationReply::Integer(1)]));
    finish(&mut keyspace, at(2, 10), 1, &write_set, true);
    assert_eq!((stats(&keyspace), keyspace.deadline()), ((0, 0), None));
}

#[test]
fn prepared_writes_reserve_space() {
    const CAPACITY: u64 = 2 * (ITEM_BYTES as u64 + 5);
    let mut keyspace = Keyspace::<CAPACITY>::default();
    let full = OperationReply::Error(OperationError::Full);
    let write_set = |key: &str| write_set([set(key, "four").into()]);
    assert_eq!(apply_write(&mut keyspace, at(1, 0), set("a", "four")), OperationReply::Done);
    assert_eq!(prepare(&mut keyspace, at(2, 0), 1, &write_set("b")), Ok(vec![OperationReply::Done]));
    assert_eq!(apply_write(&mut keyspace, at(3, 0), set("c", "")), full);
    let refused = Err(AbortReason::Error(OperationError::Full));
    assert_eq!(prepare(&mut keyspace, at(4, 0), 2, &write_set("d")), refused);

    keyspace = Keyspace::restore(&snapshot(&keyspace)).expect("its own bytes");
    assert_eq!(apply_write(&mut keyspace, at(6, 0), set("c", "")), full, "after a restart too");
    finish(&mut keyspace, at(7, 0), 1, &write_set("b"), false);
    assert_eq!(apply_write(&mut keyspace, at(8, 0), set("c", "four")), OperationReply::Done);
}

#[test]
fn space_freed_by_a_delete_is_reusable_after_commit() {
    const CAPACITY: u64 = ITEM_BYTES as u64 + 5;
    let mut keyspace = Keyspace::<CAPACITY>::default();
    assert_eq!(apply_write(&mut keyspace, at(1, 0), set("a", "four")), OperationReply::Done);
    let write_set =
        write_set([WriteOperation::Delete { keys: vec!["a".into()] }.into(), set("b", "four").into()]);
    assert_eq!(
        prepare(&mut keyspace, at(2, 0), 1, &write_set),
        Ok(vec![OperationReply::Integer(1), OperationReply::Done])
    );
    assert_eq!(
        apply_write(&mut keyspace, at(3, 0), set("c", "")),
        OperationReply::Error(OperationError::Full)
    );
    finish(&mut keyspace, at(4, 0), 1, &write_set, true);
    assert_eq!(
        apply_write(&mut keyspace, at(5, 0), WriteOperation::Delete { keys: vec!["b".into()] }),
        OperationReply::Integer(1)
    );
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
    assert_eq!(stats(&keyspace), (0, 0));
    assert_eq!(apply_write(&mut keyspace, at(2, 0), two), OperationReply::Done);

    let swapped = set_all(&[("a", "longer"), ("b", "12"), ("a", "123456"), ("b", "12")]);
    assert_eq!(
        apply_write(&mut keyspace, at(3, 0), swapped),
        OperationReply::Done,
        "in all it does not grow"
    );
    assert_eq!(stats(&keyspace), (2, CAPACITY));

    let too_large = write_set([three.into()]);
    let error = Err(AbortReason::Error(OperationError::Full));
    assert_eq!(prepare(&mut keyspace, at(4, 0), 1, &too_large), error, "regardless of other operations");
}

#[test]
fn prepared_bytes_are_bounded() {
    let mut keyspace: Keyspace = Keyspace::default();
    let value = Blob::from(vec![b'x'; VALUE_BYTES]);
    let fits = limits::PREPARED_BYTES / VALUE_BYTES as u64;
    let big = |number: u64| {
        let key = Blob::from(&number.to_le_bytes()[..]);
        write_set([WriteOperation::SetAll { items: vec![(key, value.clone())] }.into()])
    };

    for number in 1..fits {
        assert_eq!(
            prepare(&mut keyspace, at(number, 0), number, &big(number)),
            Ok(vec![OperationReply::Done])
        );
    }
    let error = Err(AbortReason::Error(OperationError::Full));
    assert_eq!(prepare(&mut keyspace, at(fits, 0), fits, &big(fits)), error);
    finish(&mut keyspace, at(fits + 1, 0), 1, &big(1), true);
    assert_eq!(prepare(&mut keyspace, at(fits + 2, 0), fits, &big(fits)), Ok(vec![OperationReply::Done]));
}

#[test]
fn write_set_beyond_a_limit_is_rejected() {
    let long = Query::Get { key: Blob::from(vec![b'x'; KEY_BYTES + 1]) };
    let error = prepare(&mut Keyspace::<STATE_BYTES>::default(), at(1, 0), 1, &write_set([long.into()]));
    assert_eq!(error, Err(AbortReason::Error(OperationError::KeyTooLong)));
}

/// Two transactions that read a common key. The first one also sets, locks and deletes keys.
fn with_prepared_transactions() -> Keyspace {
    let mut keyspace: Keyspace = Keyspace::default();
    apply_write(&mut keyspace, at(1, 0), set("a", "1"));
    apply_write(&mut keyspace, at(2, 0), set("r", ""));
    let remove = WriteOperation::Delete { keys: vec!["r".into(), "x".into()] };
    let operations =
        [get_operation("x"), create_lock("k", "one", 1).into(), remove.into(), get_operation("a")];
    prepare(&mut keyspace, at(3, 0), 7, &write_set(operations)).expect("it is free");
    prepare(&mut keyspace, at(4, 0), 8, &write_set([get_operation("a")])).expect("they share it");
    keyspace
}

#[test]
fn prepared_transactions_bytes_are_stable() {
    let golden = [
        &[1, 2][..], // the format, two items
        &[1, b'a', 1, b'1', 1, 1, 0, 0, 0, 1, b'r', 0, 2, 2, 0, 0, 0],
        &[2, 1, 7, 4], // two transactions, the first of four keys
        &[1, b'a', 0], // looked at
        &[1, b'k', 3, 3, b'o', b'n', b'e', 3, 3, 1, 0xE8, 7, 1, 0], // put
        &[1, b'r', 2, 1, b'x', 1, 0], // removed, kept; the account
        &[1, 8, 1, 1, b'a', 0, 0],
        &[0], // no key is overdue
    ];
    assert_eq!(snapshot(&with_prepared_transactions()), golden.concat());
}

#[test]
fn write_set_bytes_are_stable() {
    let mut bytes = Vec::new();
    codec::encode(&WriteSet { requires_all: true, ..write_set([get_operation("k")]) }, &mut bytes)
        .expect("a vector is never full");
    assert_eq!(bytes, [0, 1, 1, 0, 1, b'k', 1, 0]);
}

#[test]
fn snapshot_of_another_format_is_refused() {
    assert_eq!(Keyspace::<STATE_BYTES>::restore(&[2, 0, 0]).err(), Some(Malformed::Version(2)));
}

#[test]
fn impossible_prepared_transaction_is_malformed() {
    let restore = |prepared: &[&[u8]]| {
        let bytes = [&[1, 1, 1, b'a', 1, b'1', 1, 1, 0, 0, 0][..], &prepared.concat(), &[0]].concat();
        Keyspace::<256>::restore(&bytes).map(|_| ())
    };
    let put: &[u8] = &[1, b'b', 3, 0, 1, 1, 0, 0, 0, 0];
    assert_eq!(restore(&[&[1, 1, 7, 1], put]), Err(Malformed::Content), "there is no space for it");

    let restore = |prepared: &[&[u8]]| {
        let bytes = [&[1, 1, 1, b'a', 1, b'1', 1, 1, 0, 0, 0][..], &prepared.concat(), &[0]].concat();
        Keyspace::<STATE_BYTES>::restore(&bytes).map(|_| ())
    };
    assert_eq!(restore(&[&[1, 1, 7, 1], put]), Ok(()));
    assert_eq!(restore(&[&[2, 1, 7, 1, 1, b'a', 0, 0], &[1, 8, 1, 1, b'a', 0, 0]]), Ok(()));

    let broken: [&[&[u8]]; 6] = [
        &[&[2, 1, 7, 1], put, &[1, 8, 1], put], // held by two
        &[&[2, 1, 7, 1, 1, b'a', 0, 0], &[1, 8, 1, 1, b'a', 1, 0]], // read by one, written by another
        &[&[2, 1, 8, 0, 0], &[1, 7, 0, 0]],     // out of order
        &[&[1, 1, 7, 2, 1, b'c', 1, 1, b'b', 1, 0]], // keys out of order
        &[&[1, 1, 7, 2, 1, b'b', 1, 1, b'b', 1, 0]], // a key twice
        &[&[1, 1, 7, 1, 1, b'b', 3, 0, 2, 1, 0, 0, 0, 0]], // modified before it was created
    ];
    for (at, broken) in broken.into_iter().enumerate() {
        assert_eq!(restore(broken), Err(Malformed::Content), "{at}");
    }
}

#[test]
#[cfg_attr(miri, ignore = "so many keys take an interpreter too long")]
fn prepared_transaction_of_too_many_keys_is_malformed() {
    let many = limits::PREPARED_BYTES / ITEM_BYTES as u64 + 1;
    let mut bytes = vec![1, 0, 1, 1, 7];
    codec::encode(&many, &mut bytes).expect("a vector is never full");
    for key in 0..many {
        codec::encode(&(Blob::from(&key.to_be_bytes()[..]), 0_u8), &mut bytes)
            .expect("a vector is never full");
    }
    bytes.extend([0, 0]);
    assert_eq!(Keyspace::<STATE_BYTES>::restore(&bytes).map(|_| ()), Err(Malformed::Content));

    // Too many transactions without keys.
    let mut bytes = vec![1, 0];
    codec::encode(&many, &mut bytes).expect("a vector is never full");
    for number in 0..many {
        codec::encode(&(1_u8, number, 0_u8, 0_u8), &mut bytes).expect("a vector is never full");
    }
    bytes.push(0);
    assert_eq!(Keyspace::<STATE_BYTES>::restore(&bytes).map(|_| ()), Err(Malformed::Content));
}

#[test]
#[should_panic(expected = "commands wait for keys of prepared transactions")]
fn command_on_a_read_locked_key_panics() {
    apply_write(&mut with_prepared_transactions(), at(5, 0), set("a", "2"));
}

#[test]
#[should_panic(expected = "commands wait for keys of prepared transactions")]
fn query_on_a_write_locked_key_panics() {
    get(&with_prepared_transactions(), "k");
}

#[test]
#[should_panic(expected = "the keys of prepared transactions do not conflict")]
fn prepare_on_a_write_locked_key_panics() {
    let _ = prepare(&mut with_prepared_transactions(), at(5, 0), 9, &write_set([get_operation("x")]));
}

#[test]
#[should_panic(expected = "a transaction is prepared once")]
fn second_prepare_panics() {
    let _ = prepare(&mut with_prepared_transactions(), at(5, 0), 8, &write_set([get_operation("a")]));
}

#[test]
#[should_panic(expected = "only a prepared transaction commits")]
fn commit_without_prepare_panics() {
    finish(&mut with_prepared_transactions(), at(5, 0), 9, &write_set([]), true);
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
    let fill = |keyspace: &mut Keyspace| {
        for key in keys {
            let items = vec![(key.into(), value.clone())];
            apply_write(keyspace, at(1, 0), WriteOperation::SetAll { items });
        }
    };
    let taken = vec![OperationReply::Value(Some(value.clone())); 3];
    fill(&mut keyspace);
    let reply = keyspace.apply(at(2, 0), &Command::Transaction(transaction.clone()));
    assert_eq!(reply, Reply::Transaction(taken.clone()));

    fill(&mut keyspace);
    let write_set = WriteSet::new(transaction, false);
    assert_eq!(keyspace.prepare(at(3, 0), tx(1), &write_set), Ok(taken));
    keyspace.apply_decision(at(4, 0), tx(1), &write_set, true);
    assert_eq!(keyspace.query(at(5, 0).time, &Query::Stats), OperationReply::Stats(Stats::default()));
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
