//! Tests of the lock table's commands.

use crate::support::TestClient;
use quorate_server_sim::Standalone;
use std::time::Duration;

/// Connects and opens a session with this TTL.
fn open_session(server: &Standalone, number: u64, millis: u64) -> (TestClient, String) {
    let mut client = TestClient::connect(server);
    let session = client.request(&format!("LOCK.OPEN {number} {millis}"));
    assert!(session.parse::<u64>().is_ok(), "{session}");
    (client, session)
}

fn parse_token(reply: &str) -> u64 {
    reply.parse().unwrap_or_else(|_| panic!("not a token: {reply}"))
}

#[test]
fn invalid_lock_requests_get_precise_errors() {
    let server = Standalone::start();
    let (mut client, session) = open_session(&server, 7, 3_600_000);
    let long = "x".repeat(65);
    let largest = i64::MAX;
    for (line, error) in [
        ("LOCK.OPEN 7", "ERR wrong number of arguments for 'lock.open' command".to_owned()),
        ("LOCK.OPEN x 1000", format!("ERR client number must be an integer from 0 to {largest}")),
        ("LOCK.OPEN 7 -1", format!("ERR session TTL must be an integer from 0 to {largest}")),
        ("LOCK.OPEN 7 0", "ERR session TTL must be between 1 and 86400000 milliseconds".to_owned()),
        ("LOCK.RENEW x", format!("ERR session must be an integer from 0 to {largest}")),
        ("LOCK.ACQUIRE 1", "ERR wrong number of arguments for 'lock.acquire' command".to_owned()),
        (&format!("LOCK.ACQUIRE {session} {long}"), "ERR lock name is longer than 64 bytes".to_owned()),
        (
            &format!("LOCK.ACQUIRE {session} x soon"),
            format!("ERR wait time must be an integer from 0 to {largest}"),
        ),
        (
            &format!("LOCK.RELEASE {session} x mine"),
            format!("ERR token must be an integer from 0 to {largest}"),
        ),
        ("LOCK.FIND x", "ERR unknown command 'LOCK.FIND'".to_owned()),
    ] {
        assert_eq!(client.request(line), error, "{line}");
    }
    client.assert_replies(&[
        ("MULTI", "OK"),
        ("LOCK.RENEW 1", "ERR Command not allowed inside a transaction"),
        ("EXEC", "EXECABORT Transaction discarded because of previous errors."),
    ]);
}

#[test]
fn expired_and_unknown_sessions_get_nosession() {
    let server = Standalone::start();
    let reply =
        "NOSESSION session expired or does not exist; its locks may be lost; open a new one with LOCK.OPEN";
    let (mut client, session) = open_session(&server, 7, 1_000);
    let acquire = format!("LOCK.ACQUIRE {session} x 0");
    let token = client.request(&acquire);
    client.assert_replies(&[(&format!("LOCK.RENEW {session}"), "OK"), ("LOCK.RENEW 999", reply)]);
    client.assert_replies(&[("LOCK.ACQUIRE 999 x", reply), ("LOCK.CLOSE 999", "OK")]);
    server.advance(Duration::from_secs(1));
    client.assert_replies(&[(&format!("LOCK.RENEW {session}"), reply), (&acquire, reply)]);
    client.assert_replies(&[(&format!("LOCK.RELEASE {session} x {token}"), "0")]);
}

#[test]
fn break_frees_one_lock_and_ends_the_renewals_and_waits_of_its_holder() {
    let server = Standalone::start();
    let (mut ann, session) = open_session(&server, 7, 10_000);
    let (mut bob, other) = open_session(&server, 8, 3_600_000);
    let is_token = |reply: String| reply.parse::<u64>().is_ok();
    assert!(is_token(ann.request(&format!("LOCK.ACQUIRE {session} report 0"))));
    assert!(is_token(ann.request(&format!("LOCK.ACQUIRE {session} payments 0"))));
    assert!(is_token(bob.request(&format!("LOCK.ACQUIRE {other} printer 0"))));
    ann.send_words(&format!("LOCK.ACQUIRE {session} printer"));
    assert!(ann.is_waiting());

    assert_eq!(bob.request("LOCK.BREAK report"), "1");
    assert!(ann.next_reply().starts_with("NOSESSION"));
    assert!(ann.request(&format!("LOCK.RENEW {session}")).starts_with("NOSESSION"));
    assert!(is_token(bob.request(&format!("LOCK.ACQUIRE {other} report 0"))));

    let acquire = format!("LOCK.ACQUIRE {other} payments 0");
    server.advance(Duration::from_secs(8));
    assert!(!is_token(bob.request(&acquire)));
    server.advance(Duration::from_secs(3));
    assert!(is_token(bob.request(&acquire)));
}

#[test]
fn retried_acquire_returns_the_same_token() {
    let server = Standalone::start();
    let (mut ann, session) = open_session(&server, 7, 3_600_000);
    let (mut bob, other) = open_session(&server, 8, 3_600_000);
    ann.assert_replies(&[("LOCK.OPEN 7 3600000", &session)]);
    let acquire = format!("LOCK.ACQUIRE {session} x 0");
    let mut last = 0;
    for _ in 0..3 {
        let granted = ann.request(&acquire);
        assert!(parse_token(&granted) > last, "{granted} after {last}");
        last = parse_token(&granted);
        ann.assert_replies(&[(&acquire, &granted), (&format!("LOCK.CANCEL {session} x"), &granted)]);
        bob.assert_replies(&[(&format!("LOCK.ACQUIRE {other} x 0"), "nil")]);
        bob.assert_replies(&[(&format!("LOCK.RELEASE {other} x {granted}"), "0")]);
        let release = format!("LOCK.RELEASE {session} x {granted}");
        ann.assert_replies(&[(&release, "1"), (&release, "0")]);
    }
}

#[test]
fn disconnected_waiter_leaves_the_wait_queue() {
    let server = Standalone::start();
    let (mut ann, holder) = open_session(&server, 1, 3_600_000);
    let (mut bob, first) = open_session(&server, 2, 3_600_000);
    let (mut eve, second) = open_session(&server, 3, 3_600_000);
    let granted = ann.request(&format!("LOCK.ACQUIRE {holder} x"));
    bob.send_words(&format!("LOCK.ACQUIRE {first} x"));
    bob.close_write();
    assert_eq!(bob.next_reply(), "closed", "once its wait is cancelled");
    eve.send_words(&format!("LOCK.ACQUIRE {second} x"));
    ann.assert_replies(&[(&format!("LOCK.RELEASE {holder} x {granted}"), "1")]);
    assert!(parse_token(&eve.next_reply()) > parse_token(&granted));
}

#[test]
fn pipelined_requests_wait_behind_a_blocked_acquire() {
    let server = Standalone::start();
    let (mut ann, holder) = open_session(&server, 1, 3_600_000);
    let (mut bob, session) = open_session(&server, 2, 3_600_000);
    let granted = ann.request(&format!("LOCK.ACQUIRE {holder} x"));
    bob.send_words(&format!("LOCK.ACQUIRE {session} x"));
    bob.send_words("PING");
    let release = format!("LOCK.RELEASE {holder} x {granted}");
    while ann.request(&release) == "0" {}
    assert!(parse_token(&bob.next_reply()) > parse_token(&granted));
    assert_eq!(bob.next_reply(), "PONG");
}

#[test]
fn name_that_a_session_holds_cannot_be_taken_as_a_key() {
    let server = Standalone::start();
    let (mut ann, session) = open_session(&server, 1, 60_000);
    let token = ann.request(&format!("LOCK.ACQUIRE {session} backup"));
    let mut bob = TestClient::connect(&server);
    bob.assert_replies(&[
        ("SET backup bob NX PX 1000", "nil"),
        ("SETNX backup bob", "0"),
        ("MSETNX other bob backup bob", "0"),
    ]);
    bob.send_parts(&["EVAL", "return redis.call('SET', KEYS[1], 'bob', 'NX')", "1", "backup"]);
    assert_eq!(bob.next_reply(), "nil");
    ann.assert_replies(&[(&format!("LOCK.RELEASE {session} backup {token}"), "1")]);
    bob.assert_replies(&[("SET backup bob NX PX 1000", "OK")]);
}

#[test]
fn session_waits_for_a_name_that_is_held_as_a_key() {
    let server = Standalone::start();
    let ((mut ann, session), start) = (open_session(&server, 1, 60_000), server.now());
    ann.assert_replies(&[("SET backup bob NX PX 1000", "OK")]);
    let before = parse_token(&ann.request("FENCE backup bob"));
    ann.assert_replies(&[
        (&format!("LOCK.ACQUIRE {session} backup 0"), "nil"),
        (&format!("LOCK.ACQUIREALL {session} 100 a backup"), "nil"),
    ]);
    assert!(parse_token(&ann.request(&format!("LOCK.ACQUIRE {session} backup"))) > before);
    assert!((1_000..1_200).contains(&server.now().since(start).as_millis()));
}

/// Requests of which the last one creates the key `backup`.
const CREATIONS: [&[&str]; 12] = [
    &["SET backup bob"],
    &["MSET other bob backup bob"],
    &["INCR backup"],
    &["APPEND backup bob"],
    &["HINCRBY backup bob 1"],
    &["HSETNX backup bob 1"],
    &["ZADD backup 1 bob"],
    &["RENAME list backup"],
    &["LMOVE list backup LEFT LEFT"],
    &["WATCH backup", "MULTI", "DEL list", "SET backup bob PX 60000", "EXEC"],
    &["EVAL redis.call('del','list');redis.pcall('hset',KEYS[1],'bob',1) 1 backup"],
    &["EVAL redis.call('del','list');redis.call('set','backup','bob') 0"],
];

#[test]
fn name_is_never_a_key_and_the_lock_of_a_session() {
    let server = Standalone::start();
    let (mut ann, session) = open_session(&server, 1, 60_000);
    let mut bob = TestClient::connect(&server);
    let acquire = format!("LOCK.ACQUIRE {session} backup 0");
    for requests in CREATIONS {
        bob.pipeline(&["DEL backup list other", "RPUSH list bob"]);
        let token = parse_token(&ann.request(&acquire));
        let replies = bob.pipeline(requests);
        assert!(replies[requests.len() - 1].starts_with("LOCKED"), "{requests:?}: {replies:?}");
        bob.assert_replies(&[("EXISTS backup other", "0"), ("LLEN list", "1")]);

        ann.assert_replies(&[(&format!("LOCK.RELEASE {session} backup {token}"), "1")]);
        bob.pipeline(requests);
        assert_eq!(ann.request(&acquire), "nil", "{requests:?}");
    }
}

#[test]
fn lock_does_not_keep_the_server_from_its_own_keys() {
    let server = Standalone::start();
    let (mut ann, session) = open_session(&server, 1, 60_000);
    let acquire = format!("LOCK.ACQUIRE {session} quorate:db1:k 0");
    let token = parse_token(&ann.request(&acquire));
    ann.assert_replies(&[("SELECT 1", "OK"), ("SET k v", "OK"), (&acquire, &token.to_string())]);
}

#[test]
fn acquire_behind_waiters_reaches_the_log_with_the_next_release() {
    let server = Standalone::start();
    let [(mut holder, session), mut waiters @ ..] =
        [1, 2, 3, 4].map(|number| open_session(&server, number, 60_000));
    let last_entry = || server.raft_status().last.get();
    let token = holder.request(&format!("LOCK.ACQUIRE {session} job"));
    let before = last_entry();
    for (waiter, session) in &mut waiters {
        waiter.send_words(&format!("LOCK.ACQUIRE {session} job"));
    }
    assert_eq!(last_entry() - before, 2, "the third waiter takes no sync of its own");
    let released_at = server.now();
    assert_eq!(holder.request(&format!("LOCK.RELEASE {session} job {token}")), "1");
    assert_eq!(last_entry() - before, 4);
    assert_eq!(holder.request(&format!("LOCK.ACQUIRE {session} job 0")), "nil");
    for (waiter, session) in &mut waiters {
        let token = waiter.next_reply();
        assert_eq!(waiter.request(&format!("LOCK.RELEASE {session} job {token}")), "1");
    }
    assert_eq!(server.now(), released_at, "no reply has waited for a timer");
}
