//! Sessions and leases.

use super::script::{Script, TTL, open_command};
use core::time::Duration;
use quorate::lock_service::{Command, Limit, Notification, Query, QueryReply, Reply, SessionId, Ttl};
use quorate::{Application, Timestamp};

#[test]
fn retried_open_renews_the_same_session() {
    let mut script = Script::new();
    let ann = script.open(7);
    assert_eq!(script.at_seconds(9).open(7), ann);
    assert_eq!(script.at_seconds(18).renew(ann), Reply::Renewed);
}

#[test]
fn retried_open_with_a_shorter_ttl_keeps_the_lease() {
    let mut script = Script::new();
    let ann = script.open(7);
    let shorter = Command::Open { client: 7, ttl: Ttl::MIN };
    assert_eq!(script.apply(shorter).0, Reply::Opened { session: ann });
    assert_eq!(script.at_seconds(9).renew(ann), Reply::Renewed);
}

#[test]
fn session_expires_one_ttl_after_its_last_renewal() {
    let mut script = Script::new();
    let ann = script.open(7);
    assert_eq!(script.at_seconds(9).renew(ann), Reply::Renewed);
    assert_eq!(script.at_seconds(18).tick(), []);
    assert_eq!(script.at_seconds(19).tick(), [Notification::Expired { session: ann }]);
}

#[test]
fn renewal_in_the_expiring_entry_is_too_late() {
    let mut script = Script::new();
    let ann = script.open(7);
    let (reply, notifications) = script.at_seconds(10).apply(Command::Renew { session: ann });
    assert_eq!((reply, notifications), (Reply::SessionExpired, vec![Notification::Expired { session: ann }]));
}

/// etcd #20273: each new leader and each restart renewed all leases, so frequent leader changes kept the
/// lease of a crashed owner forever.
#[test]
fn lease_is_not_extended_by_leader_changes() {
    let mut script = Script::new();
    let ann = script.open(7);
    for second in 1..10 {
        assert_eq!(script.at_seconds(second).tick(), []);
        script.restart();
    }
    assert_eq!(script.at_seconds(10).tick(), [Notification::Expired { session: ann }]);
}

#[test]
fn sessions_do_not_expire_while_time_is_paused() {
    let mut script = Script::new();
    let ann = script.open(7);
    script.at_seconds(9);
    for _ in 0..1_000 {
        assert_eq!(script.tick(), []);
    }
    assert_eq!(script.renew(ann), Reply::Renewed);
}

#[test]
fn time_jump_expires_all_sessions_in_one_entry() {
    let mut script = Script::new();
    let all = [script.open(7), script.open(8), script.open(9)];
    assert_eq!(script.at_seconds(1 << 40).tick(), all.map(|session| Notification::Expired { session }));
    assert_eq!(script.table.deadline(), None);
}

/// hazelcast #17436: requests to a deleted group hung instead of failing.
#[test]
fn requests_of_an_expired_session_fail() {
    let mut script = Script::new();
    let ann = script.open(7);
    let token = script.granted(ann, "a");
    script.at_seconds(10);
    assert_eq!(script.renew(ann), Reply::SessionExpired);
    assert_eq!(script.acquire(ann, "a"), Reply::SessionExpired);
    assert_eq!(script.release(ann, "a", token), (Reply::NotHeld, vec![]));
    assert_eq!(script.close(ann), []);
    assert_eq!(script.renew(SessionId::new(999)), Reply::SessionExpired);
}

/// etcd #6093: deleting a key with an expired lease crashed all members.
#[test]
fn closing_a_closed_session_has_no_effect() {
    let mut script = Script::new();
    let ann = script.open(7);
    let token = script.granted(ann, "a");
    script.close(ann);
    let before = script.snapshot();
    assert_eq!(script.release(ann, "a", token), (Reply::NotHeld, vec![]));
    assert_eq!(script.close(ann), []);
    assert_eq!(script.apply(Command::Cancel { session: ann, name: super::script::name("a") }).1, []);
    assert_eq!(script.snapshot(), before);
}

#[test]
fn client_gets_a_new_session_after_expiry() {
    let mut script = Script::new();
    let (before, after) = (script.open(7), script.at_seconds(10).open(7));
    assert!(after > before);
}

#[test]
fn full_table_refuses_a_session_until_one_ends() {
    let mut script = Script::new();
    let first = script.open(1);
    for client in 2..=3 {
        script.open(client);
    }
    assert_eq!(script.apply(open_command(4)).0, Reply::Full(Limit::Sessions));
    assert_eq!(script.open(1), first, "a retry needs no capacity");
    script.close(first);
    script.open(4);
}

#[test]
fn deadline_is_the_first_lease_expiry() {
    let mut script = Script::new();
    assert_eq!(script.table.deadline(), None);
    let ann = script.at_seconds(1).open(7);
    let end = |second| Some(Timestamp::default().after(Duration::from_secs(second)).after(TTL));
    assert_eq!(script.table.deadline(), end(1));

    script.at_seconds(5).renew(ann);
    assert_eq!(script.at_seconds(11).tick(), []);
    assert_eq!(script.table.deadline(), end(5), "the deadline is recomputed when it has passed");
}

#[test]
fn lease_can_be_queried() {
    let mut script = Script::new();
    let ann = script.open(7);
    let ask = |second, session| {
        let now = Timestamp::default().after(Duration::from_secs(second));
        match script.table.query(now, &Query::Session { session }) {
            QueryReply::Session(lease) => lease.map(|lease| lease.remaining),
            other => panic!("a lease, not {other:?}"),
        }
    };
    assert_eq!(ask(4, ann), Some(Duration::from_secs(6)));
    assert_eq!(ask(40, ann), Some(Duration::ZERO));
    assert_eq!(ask(4, SessionId::new(99)), None);
}
