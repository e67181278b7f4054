//! Tests of streams. The end-to-end tests compare all commands with Redis.

use super::*;

/// Executes a command on a stream, with arguments that are separated by spaces.
fn execute(keyspace: &mut Keyspace, index: u64, command: StreamCommand, arguments: &str) -> OperationReply {
    let write = WriteOperation::Collection {
        key: "s".into(),
        command: CollectionCommand::Stream(command),
        arguments: arguments.split_whitespace().map(Blob::from).collect(),
    };
    apply_write(keyspace, at(index, 0), write)
}

fn stored(keyspace: &Keyspace) -> Blob {
    match keyspace.query(Timestamp::default(), &Query::Item { key: "s".into() }) {
        OperationReply::Item(Some(item)) => item.value.encode(),
        reply => panic!("{reply:?}"),
    }
}

#[test]
fn stream_bytes_are_stable() {
    let mut keyspace: Keyspace = Keyspace::default();
    execute(&mut keyspace, 1, StreamCommand::Add, "7-1 f v 0");
    let id = [1, 0, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0];
    let entry = [&[16, 0, 0, 0][..], &id, &[10, 0, 0, 0, 1, 0, 0, 0, b'f', 1, 0, 0, 0, b'v']].concat();
    assert_eq!(stored(&keyspace).to_vec(), [&[16, 0, 0, 0][..], &id, &entry].concat());
}

#[test]
fn restored_stream_ends_waits_for_entries() {
    let mut keyspace: Keyspace = Keyspace::default();
    execute(&mut keyspace, 1, StreamCommand::Add, "1 f v 0");
    let value = stored(&keyspace);
    while keyspace.next_notification().is_some() {}

    let restore =
        WriteOperation::Restore { key: "t".into(), kind: ValueKind::Stream, value, expiry: Expiry::Never };
    apply_write(&mut keyspace, at(2, 0), restore);
    assert_eq!(keyspace.next_notification(), Some(Notification::ElementsAdded { key: "t".into() }));
}

#[test]
fn stream_with_an_incomplete_field_is_not_restored() {
    let mut keyspace: Keyspace = Keyspace::default();
    execute(&mut keyspace, 1, StreamCommand::Add, "1 f v 0");
    let mut value = stored(&keyspace).to_vec();
    let last_field_length = value.len() - 5;
    assert_eq!(value[last_field_length], 1);
    value[last_field_length] = 2;

    let restore = WriteOperation::Restore {
        key: "t".into(),
        kind: ValueKind::Stream,
        value: value.into(),
        expiry: Expiry::Never,
    };
    let reply = apply_write(&mut keyspace, at(2, 0), restore);
    assert_eq!(reply, OperationReply::Error(OperationError::Malformed));
}

#[test]
fn limit_in_a_stored_entry_has_no_effect() {
    let mut keyspace: Keyspace = Keyspace::default();
    for index in 1..=3 {
        execute(&mut keyspace, index, StreamCommand::Add, "* f v 0");
    }
    let reply = execute(&mut keyspace, 4, StreamCommand::Trim, "MAXLEN ~ 0 LIMIT 1");
    assert_eq!(reply, OperationReply::Integer(3));
}
