//! Tests of the parts together, of snapshots and of digests.

mod limits;
mod shares;

use super::*;
use crate::keyspace::{Condition, Expiry, WriteOperation};
use alloc::format;
use core::time::Duration;
use quorate::lock_service::{Name, SessionId, Token, Ttl, Wait};
use quorate::{CommandIndex, codec};

fn meta(index: u64, seconds: u64) -> EntryMeta {
    EntryMeta::new(CommandIndex::new(index), Timestamp::from_micros(seconds * 1_000_000))
}

fn open(client: u64, seconds: u64) -> Command {
    let ttl = Ttl::new(Duration::from_secs(seconds)).expect("within the limits");
    Command::Lock(LockCommand::Open { client, ttl }, Account::ADMIN)
}

fn acquire(session: u64) -> Command {
    let name = Name::new("printer").expect("short enough");
    let session = SessionId::new(session);
    Command::Lock(LockCommand::Acquire { session, name, wait: Wait::Unlimited }, Account::ADMIN)
}

fn set(key: &str, seconds: u64) -> Command {
    Command::Keyspace(
        keyspace::Command::Write(WriteOperation::Set {
            key: key.into(),
            value: "v".into(),
            condition: Condition::Always,
            expiry: Expiry::In { millis: seconds * 1_000 },
            return_previous: false,
        }),
        Account::ADMIN,
    )
}

/// A key that expires after 9 seconds, a lock session of 8 seconds that holds a lock, and one of 5
/// seconds that waits for it.
fn service() -> Service {
    let mut service = <Service>::default();
    let done = Reply::Keyspace(keyspace::Reply::Operation(OperationReply::Done));
    assert_eq!(service.apply(meta(1, 0), &set("k", 9)), done);
    service.apply(meta(2, 0), &open(1, 8));
    service.apply(meta(3, 0), &open(2, 5));
    let granted = Reply::Lock(lock_service::Reply::Granted { token: Token::new(4) });
    assert_eq!(service.apply(meta(4, 0), &acquire(2)), granted);
    let queued = Reply::Lock(lock_service::Reply::Queued { ahead: 0 });
    assert_eq!(service.apply(meta(5, 0), &acquire(3)), queued);
    service
}

#[test]
fn capped_stream_commands_have_stable_tags() {
    use crate::keyspace::StreamCommand::{CappedAdd, CappedTrim};

    let mut bytes = Vec::new();
    codec::encode(&[CappedAdd, CappedTrim], &mut bytes).expect("a vector is never full");
    assert_eq!(bytes, [8, 9]);
}

#[test]
fn append_and_value_length_have_stable_tags() {
    let append = WriteOperation::Append { key: "k".into(), suffix: "s".into() };
    let mut bytes = Vec::new();
    codec::encode(&(append, keyspace::HashCommand::ValueLength), &mut bytes).expect("a vector is never full");
    assert_eq!(bytes, [17, 1, b'k', 1, b's', 12]);
}

#[test]
fn stored_break_keeps_its_meaning() {
    let name = Name::new("printer").expect("short enough");
    for (tag, command, sessions) in
        [(5, Command::ExpireHolders(name.clone()), 1), (7, Command::BreakLock(name), 2)]
    {
        let mut bytes = Vec::new();
        codec::encode(&command, &mut bytes).expect("a vector is never full");
        assert_eq!(bytes, [&[tag, 7], &b"printer"[..]].concat());

        let mut service = service();
        assert_eq!(service.apply(meta(6, 1), &command), Reply::Changed(true));
        service.tick(meta(7, 1));
        assert_eq!(service.locks.totals().sessions, sessions);
    }
}

/// Starts a saga that stays in the table for 7 seconds after its end.
fn start_saga(name: &str) -> Command {
    let steps = [saga::Step { queue: "flights".into(), payload: "two seats".into() }].into_iter().collect();
    let keep = Duration::from_secs(7);
    Command::Saga(
        Box::new(saga::Command::Start { saga: name.into(), steps, pivot: None, timeout: None, keep }),
        Account::ADMIN,
    )
}

fn snapshot(service: &Service) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut frozen = Vec::new();
    service.write_snapshot(&mut bytes).expect("a vector is never full");
    service
        .freeze(crate::VERSION)
        .expect("it can be copied")
        .write(&mut frozen)
        .expect("a vector is never full");
    assert_eq!(frozen, bytes);
    bytes
}

#[test]
fn frozen_state_does_not_change() {
    let mut service = service();
    let before = snapshot(&service);
    let frozen = service.freeze(crate::VERSION).expect("it can be copied");

    service.apply(meta(6, 0), &set("k", 1));
    service.apply(meta(7, 0), &set("l", 1));

    let mut bytes = Vec::new();
    frozen.write(&mut bytes).expect("a vector is never full");
    assert_eq!(bytes, before);
    assert_ne!(snapshot(&service), before);
}

#[test]
fn all_parts_tick_and_the_earliest_deadline_wins() {
    let mut service = service();
    let seconds = |service: &Service| service.deadline().map(|due| due.as_micros() / 1_000_000);
    let expired = |session| {
        Notification::Lock(lock_service::Notification::Expired { session: SessionId::new(session) })
    };
    let expirations = |service: &mut Service| {
        let notifications = core::iter::from_fn(|| service.next_notification());
        let changes = |notification: &Notification| {
            matches!(notification, Notification::Lock(lock_service::Notification::Changed { .. }))
        };
        notifications.filter(|notification| !changes(notification)).collect::<Vec<_>>()
    };

    assert_eq!(seconds(&service), Some(5));
    service.tick(meta(6, 5));
    assert_eq!((expirations(&mut service), seconds(&service)), ([expired(3)].into(), Some(8)));
    service.tick(meta(7, 8));
    assert_eq!((expirations(&mut service), seconds(&service)), ([expired(2)].into(), Some(9)));
    service.tick(meta(8, 9));
    assert_eq!((service.next_notification(), service.deadline()), (None, None));

    service.apply(meta(9, 9), &start_saga("trip"));
    let ready = Notification::Saga(saga::Notification { queue: "flights".into() });
    assert_eq!((service.next_notification(), service.deadline()), (Some(ready), None));
    service.apply(
        meta(10, 9),
        &Command::Saga(Box::new(saga::Command::Abort { saga: "trip".into() }), Account::ADMIN),
    );
    assert_eq!(seconds(&service), Some(16));
    service.tick(meta(11, 16));
    assert_eq!((service.sagas.step_count(), service.deadline()), (0, None));
}

#[test]
fn snapshot_restores_all_parts() {
    let mut service = service();
    service.apply(meta(6, 0), &start_saga("trip"));
    let bytes = snapshot(&service);
    let restored = <Service>::restore(&bytes).expect("a snapshot");
    assert_eq!(snapshot(&restored), bytes);
    assert_eq!(restored.locks.totals(), service.locks.totals());
    assert!(restored.sagas.sagas().eq(service.sagas.sagas()));
    let get = Query::Keyspace(keyspace::Query::Get { key: "k".into() });
    let value = QueryReply::Keyspace(OperationReply::Value(Some("v".into())));
    assert_eq!(restored.query(Timestamp::default(), &get), value);
}

#[test]
fn snapshot_bytes_are_stable() {
    // Each table begins with its version. The keyspace has one count and no overdue keys. The users have a
    // revision and no list. The accounts have two counts. The lock table has no deadline, three counts, and
    // no options. The saga table has one count.
    let parts: [&[u8]; 6] =
        [&[2, 0, 0], &[0; 4], &[1, 0, 0, 0, 0, 0], &[1, 0], &6_u64.to_le_bytes(), &3_u64.to_le_bytes()];
    assert_eq!(snapshot(&<Service>::default()), parts.concat());
    for version_at in [0, 7, 13] {
        let mut other = parts.concat();
        other[version_at] = 9;
        assert_eq!(<Service>::restore(&other).err(), Some(Malformed::Version(9)));
    }
}

#[test]
fn loaded_snapshot_replaces_all_parts() {
    let mut service = service();
    let empty = snapshot(&<Service>::default());
    service.apply(meta(6, 0), &start_saga("trip"));
    service.load_snapshot(&empty).expect("a snapshot");
    assert_eq!(snapshot(&service), empty);
}

#[test]
fn command_and_reply_bytes_are_stable() {
    let mut bytes = Vec::new();
    let delete = keyspace::Command::Write(WriteOperation::Delete { keys: [].into() });
    let renew = LockCommand::Renew { session: SessionId::new(5) };
    codec::encode(
        &[Command::Keyspace(delete, Account::ADMIN), Command::Lock(renew, Account::ADMIN)],
        &mut bytes,
    )
    .expect("a vector is never full");
    assert_eq!(bytes, [0, 0, 1, 0, 0, 1, 1, 5, 0]);

    bytes.clear();
    let conflict = keyspace::Reply::Conflict;
    let closed = lock_service::Reply::Closed;
    codec::encode(&[Reply::Keyspace(conflict), Reply::Lock(closed)], &mut bytes)
        .expect("a vector is never full");
    assert_eq!(bytes, [0, 2, 1, 2]);

    bytes.clear();
    let abort = Command::Saga(Box::new(saga::Command::Abort { saga: "s".into() }), Account::ADMIN);
    codec::encode(&(abort, Reply::Saga(Box::new(saga::Reply::Stale))), &mut bytes)
        .expect("a vector is never full");
    assert_eq!(bytes, [2, 4, 1, b's', 0, 2, 5]);
}

/// The digests of all parts of the state, without commands between them.
fn digests(service: &mut Service) -> Vec<Notification> {
    let ticks = (1..=64).map(|round| {
        service.tick(meta(round * INTERVAL, 0));
        let mut notifications = core::iter::from_fn(|| service.next_notification());
        let digest = notifications.find(|notification| matches!(notification, Notification::Digest(_)));
        digest.expect("each interval has a digest")
    });
    ticks.collect()
}

#[test]
fn releases_with_other_digests_have_another_version() {
    assert_eq!((VERSION, service().digest(0)), (3, 13_929_679_952_943_313_153), "increase the version");
}

#[test]
fn only_a_replica_with_another_state_has_other_digests() {
    // A small keyspace, a large one, and a small one that was large.
    for (keys, deleted) in [(9, 0), (4_000, 0), (4_000, 3_990)] {
        let mut service = service();
        for number in 0..keys {
            service.apply(meta(6 + number, 0), &set(&format!("{number:0300}"), 1_000_000));
        }
        for number in 0..deleted {
            let keys = [format!("{number:0300}").as_str().into()].into();
            let delete = keyspace::Command::Write(WriteOperation::Delete { keys });
            service.apply(meta(5_000 + number, 0), &Command::Keyspace(delete, Account::ADMIN));
        }
        let bytes = snapshot(&service);

        let restore = || <Service>::restore(&bytes).expect("a snapshot");
        let expected = digests(&mut service);
        assert_eq!(digests(&mut restore()), expected);

        let last = format!("{:0300}", keys - 1);
        for change in [set(&last, 1_000_001), open(3, 8), start_saga("trip")] {
            let mut changed = restore();
            changed.apply(meta(9_999, 0), &change);
            assert_ne!(digests(&mut changed), expected);
            if keys - deleted < 100 {
                assert_ne!(digests(&mut changed)[0], expected[0], "a small state is compared as a whole");
            }
        }
    }
}

#[test]
fn truncated_or_corrupt_snapshot_is_rejected() {
    let mut service = service();
    service.apply(meta(6, 0), &start_saga("trip"));
    let bytes = snapshot(&service);
    let lengths = bytes.len() - 16..bytes.len();
    for cut in 0..bytes.len() {
        assert!(<Service>::restore(&bytes[..cut]).is_err(), "cut at {cut}");
    }
    for position in lengths {
        for flipped_bits in [1, 0x80] {
            let mut bytes = bytes.clone();
            bytes[position] ^= flipped_bits;
            assert!(<Service>::restore(&bytes).is_err(), "changed at {position}");
        }
    }
}

fn take_key(name: &str) -> Command {
    let keys = alloc::vec![name.into()];
    let value = "me".into();
    Command::Keyspace(
        keyspace::Command::Write(WriteOperation::CreateAll { keys, value, millis: 1_000 }),
        Account::ADMIN,
    )
}

#[test]
fn name_is_held_as_a_key_or_by_a_session() {
    let created = |count| Reply::Keyspace(keyspace::Reply::Operation(OperationReply::Integer(count)));
    let mut service = <Service>::default();
    service.apply(meta(1, 0), &open(1, 8));
    assert_eq!(service.apply(meta(2, 0), &take_key("printer")), created(1));
    assert_eq!(service.apply(meta(3, 0), &acquire(1)), Reply::HeldAsKey);

    service.tick(meta(4, 1));
    let granted = Reply::Lock(lock_service::Reply::Granted { token: Token::new(4) });
    assert_eq!(service.apply(meta(4, 1), &acquire(1)), granted);
    assert_eq!(service.apply(meta(5, 1), &take_key("printer")), created(0));
}

#[test]
fn key_expires_at_its_time_of_day_while_cluster_time_stands() {
    let time = keyspace::TimeOfDay { unix_millis: 5_000, millis: 60_000 };
    let expire = WriteOperation::ExpireAt { key: "k".into(), time, condition: None };
    let mut service = <Service>::default();
    service.apply(meta(1, 0), &set("k", 9));
    service.apply(meta(2, 0), &Command::Keyspace(keyspace::Command::Write(expire), Account::ADMIN));
    let mut restored = <Service>::default();
    restored.load_snapshot(&snapshot(&service)).expect("its own snapshot");

    restored.apply(meta(3, 0), &Command::TimeOfDay(4_999));
    assert_eq!(restored.keyspace.first_time_of_day(), Some(5_000));
    restored.apply(meta(4, 0), &Command::TimeOfDay(5_000));
    assert_eq!((restored.keyspace.first_time_of_day(), restored.deadline()), (None, None));
}

/// Numbers of the replies to a batch of 100 such queries, and of the queries that are left, for a list of
/// four elements of this size.
fn split_batch(element_bytes: usize, command: keyspace::ListCommand, argument: &str) -> (usize, usize) {
    let mut service = <Service>::default();
    let list = keyspace::CollectionCommand::List;
    let push = WriteOperation::Collection {
        key: "l".into(),
        command: list(keyspace::ListCommand::PushBack),
        arguments: alloc::vec![alloc::vec![0; element_bytes].into()],
    };
    let push = Command::Keyspace(keyspace::Command::Write(push), Account::ADMIN);
    for index in 1..=4 {
        service.apply(meta(index, 0), &push);
    }

    let arguments = alloc::vec![argument.into()];
    let query = keyspace::Query::Collection { key: "l".into(), command: list(command), arguments };
    match service.query(Timestamp::default(), &Query::Batch(alloc::vec![query; 100])) {
        QueryReply::Batch(replies, rest) => (replies.len(), rest.len()),
        reply => panic!("{reply:?}"),
    }
}

#[test]
fn batch_ends_before_it_has_searched_much() {
    let split = [10, 100_000, 500_000].map(|bytes| split_batch(bytes, keyspace::ListCommand::Find, "x"));
    assert_eq!(split, [(100, 0), (2, 98), (1, 99)]);
}

#[test]
fn batch_ends_before_its_replies_take_much_memory() {
    let split = [10, 50_000, 500_000].map(|bytes| split_batch(bytes, keyspace::ListCommand::Get, "0"));
    assert_eq!(split, [(100, 0), (2, 98), (0, 100)]);
}

#[test]
fn users_change_in_turn_also_beside_a_full_keyspace() {
    let mut service = Service::<0>::default();
    let users = |revision, list: &str| UserRecord { revision, list: Some(list.into()) };
    for (revision, list, is_next) in
        [(1, "ann", true), (1, "bob", false), (2, "eve", true), (4, "joe", false)]
    {
        let reply = service.apply(meta(1, 0), &Command::SetUsers(users(revision, list)));
        assert_eq!(reply, Reply::Changed(is_next));
    }
    let mut bytes = Vec::new();
    service.write_snapshot(&mut bytes).expect("a vector is never full");
    assert_eq!(<Service>::restore(&bytes).expect("a snapshot").users, users(2, "eve"));
}

#[test]
fn outcomes_of_sagas_are_in_snapshots_and_digests() {
    let [one, other] = ["one", "two"].map(|name| {
        let mut service = service();
        service.apply(meta(6, 0), &Command::SetLimits(NewLimits::DEFAULTS.into()));
        service.apply(meta(7, 0), &start_saga(name));
        let abort = saga::Command::Abort { saga: name.into() };
        service.apply(meta(8, 0), &Command::Saga(abort.into(), Account::ADMIN));

        let restored = <Service>::restore(&snapshot(&service)).expect("a snapshot");
        assert!(restored.sagas.has_outcome(&name.into()));
        assert_eq!(restored.digest(0), service.digest(0));
        service.digest(0)
    });
    assert_ne!(one, other);
}

#[test]
fn saga_of_a_tenant_outlasts_its_lifetime_only_in_doubt() {
    for is_in_doubt in [false, true] {
        let mut service = service();
        let Command::Saga(start, _) = start_saga("of a tenant") else { panic!("a saga") };
        let started = meta(6, 0);
        service.apply(started, &Command::Saga(start, Account(1)));
        if is_in_doubt {
            service.sagas.doubt_decisions_after(started.index);
        }

        service.tick(EntryMeta { time: started.time.after(SAGA_LIFETIME), ..meta(7, 0) });
        assert_eq!(service.sagas.contains(&"of a tenant".into()), is_in_doubt);
    }
}
