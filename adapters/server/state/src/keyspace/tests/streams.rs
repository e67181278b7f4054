//! Tests of streams and their consumer groups. The end-to-end tests compare all commands with Redis.

use super::*;
use std::format;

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
    let before = stored(&keyspace);
    assert_eq!(before.to_vec(), [&[16, 0, 0, 0][..], &id, &entry].concat());

    execute(&mut keyspace, 2, StreamCommand::Groups(GroupCommand::Create), "g 0");
    execute(&mut keyspace, 3, StreamCommand::Groups(GroupCommand::Read), "g c > 0 0 300");
    // One entry was added, and none deleted. The only group has read up to 7-1, one entry, which one consumer
    // got at 300.
    let groups = [2, 0, 0, 1, 1, b'g', 7, 1, 1, 2, 1, 1, b'c', 0xD8, 4, 1, 7, 1, 0xD8, 4, 2];
    let after = stored(&keyspace);
    assert_eq!(after.to_vec(), [&[37, 0, 0, 0][..], &id, &groups, &entry].concat());
}

#[test]
#[cfg_attr(miri, ignore = "so many entries take an interpreter too long")]
fn stream_that_is_full_of_pending_entries_says_so_and_accepts_acknowledgements() {
    let mut keyspace: Keyspace = Keyspace::default();
    execute(&mut keyspace, 1, StreamCommand::Groups(GroupCommand::Create), "g 0 MKSTREAM");
    // The name of this consumer leaves room for a few more pending entries only.
    let consumer = "x".repeat(VALUE_BYTES - 100);
    let read = |keyspace: &mut Keyspace, index| {
        execute(
            keyspace,
            index,
            StreamCommand::Groups(GroupCommand::Read),
            &format!("g {consumer} > 0 0 300"),
        )
    };
    let refused = (2..30).find_map(|index| {
        execute(&mut keyspace, index, StreamCommand::Add, &format!("{index} f v 0"));
        if let OperationReply::Error(refused) = read(&mut keyspace, index) { Some(refused) } else { None }
    });
    assert_eq!(refused, Some(OperationError::StreamTooLong));
    let acknowledge = StreamCommand::Groups(GroupCommand::Acknowledge);
    assert_eq!(execute(&mut keyspace, 30, acknowledge, "g 2 3 4"), OperationReply::Integer(3));
    assert!(matches!(read(&mut keyspace, 31), OperationReply::Nested(_)));
}

#[test]
fn repeated_id_is_claimed_once() {
    let mut keyspace: Keyspace = Keyspace::default();
    execute(&mut keyspace, 1, StreamCommand::Add, "1 f v 0");
    execute(&mut keyspace, 2, StreamCommand::Groups(GroupCommand::Create), "g 0");
    execute(&mut keyspace, 3, StreamCommand::Groups(GroupCommand::Read), "g c > 0 0 300");
    let claim = StreamCommand::Groups(GroupCommand::Claim);
    let one = vec![ReplyPart::List(1), ReplyPart::Value("1-0".into())];
    let arguments = format!("g d 0 {} JUSTID 300", "1-0 ".repeat(4_000));
    assert_eq!(execute(&mut keyspace, 4, claim, &arguments), OperationReply::Nested(one));
}

#[test]
fn restored_stream_ends_waits_for_entries() {
    let mut keyspace: Keyspace = Keyspace::default();
    execute(&mut keyspace, 1, StreamCommand::Add, "1 f v 0");
    let (value, kind) = (stored(&keyspace), ValueKind::Stream);
    while keyspace.next_notification().is_some() {}
    let restore = WriteOperation::Restore { key: "t".into(), kind, value, expiry: Expiry::Never };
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

/// The pending entries of a group, each with its consumer.
fn pending(keyspace: &Keyspace, group: &str) -> Vec<[Blob; 2]> {
    let command = CollectionCommand::Stream(StreamCommand::Groups(GroupCommand::Pending));
    let arguments = [group, "-", "+", "1000", "0"].map(Blob::from).into();
    match keyspace.query(Timestamp::default(), &Query::Collection { key: "s".into(), command, arguments }) {
        OperationReply::Nested(parts) => {
            let values = parts.into_iter().filter_map(|part| match part {
                ReplyPart::Value(value) => Some(value),
                _ => None,
            });
            let values: Vec<_> = values.collect();
            values.chunks(2).map(|pair| [pair[0].clone(), pair[1].clone()]).collect()
        }
        reply => panic!("{reply:?}"),
    }
}

quickcheck! {
    /// Whatever commands were executed, an entry is pending for one consumer of a group, and the value can be
    /// restored.
    fn groups_are_consistent(steps: Vec<(u8, u8, u8)>) -> bool {
        let mut keyspace: Keyspace = Keyspace::default();
        execute(&mut keyspace, 1, StreamCommand::Groups(GroupCommand::Create), "g 0 MKSTREAM");
        steps.into_iter().zip(2..).all(|((kind, number, other), index)| {
            let (id, group, consumer) = (number % 16, ["g", "h"][usize::from(other % 8 == 0)], other % 3);
            let (command, arguments) = match kind % 10 {
                0..3 => (StreamCommand::Add, format!("9-* f {number} 0")),
                3 => (StreamCommand::Delete, format!("9-{id}")),
                4 => (StreamCommand::Trim, format!("MAXLEN {id}")),
                5 => (StreamCommand::Groups(GroupCommand::Acknowledge), format!("{group} 9-{id}")),
                6 => (StreamCommand::Groups(GroupCommand::Claim), format!("{group} {consumer} 0 9-{id} FORCE 5")),
                7 => (StreamCommand::Groups(GroupCommand::ClaimNext), format!("{group} {consumer} 0 9-{id} 5")),
                8 => (StreamCommand::Groups(GroupCommand::SetPosition), format!("{group} 9-{id}")),
                _ => (StreamCommand::Groups(GroupCommand::Read), format!("{group} {consumer} > {id} 0 5")),
            };
            execute(&mut keyspace, index, command, &arguments);
            let pending = pending(&keyspace, "g");
            pending.windows(2).all(|pair| pair[0][0] != pair[1][0])
                && Value::decode(ValueKind::Stream, &stored(&keyspace)).is_some()
        })
    }
}
