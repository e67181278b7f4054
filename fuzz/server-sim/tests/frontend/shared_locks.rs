//! Tests of shared locks, values, lists and observers.

use crate::support::TestClient;
use quorate_server_sim::Standalone;
use std::time::Duration;

/// A server, and the sessions of three clients.
fn start() -> (Standalone, [(TestClient, String); 3]) {
    let server = Standalone::start();
    server.advance(Duration::from_secs(1));
    let mut clients = Vec::new();
    for number in 1..=3 {
        let mut client = TestClient::connect(&server);
        let session = client.request(&format!("LOCK.OPEN {number} 3600000"));
        clients.push((client, session));
    }
    (server, clients.try_into().unwrap_or_else(|_| panic!("three clients")))
}

/// Waits until a session is queued for a lock.
fn wait_for_waiter(client: &mut TestClient, name: &str) -> String {
    loop {
        let list = client.request(&format!("LOCK.LIST {name}"));
        if !list.ends_with(" 0 []]]") {
            return list;
        }
    }
}

/// The revision in the reply to an observer.
fn parse_revision(reply: &str) -> &str {
    reply.strip_prefix('[').and_then(|reply| reply.split(' ').next()).expect("a revision and holders")
}

#[test]
fn readers_share_a_lock_and_the_list_shows_who_waits() {
    let (server, [(mut ann, one), (mut bob, two), (mut eve, three)]) = start();
    let first = ann.request(&format!("LOCK.ACQUIRE {one} x 0 SHARED VALUE web1"));
    let second = bob.request(&format!("LOCK.ACQUIRE {two} x LIMIT 2"));
    ann.assert_replies(&[(&format!("LOCK.ACQUIRE {three} x 0"), "nil")]);
    eve.send_words(&format!("LOCK.ACQUIRE {three} x VALUE job"));
    wait_for_waiter(&mut ann, "x");
    server.advance(Duration::from_millis(1_500));
    let holders = format!("[[{one} {first} nil \"web1\" 1500] [{two} {second} 2 \"\" 1500]]");
    let list = format!("[[\"x\" 2 {holders} 1 [[{three} nil 1 \"job\" 1500]]]]");
    ann.assert_replies(&[("LOCK.LIST x", &list), ("LOCK.LIST", &list), ("LOCK.LIST y", "[]")]);
    ann.assert_replies(&[(&format!("LOCK.CLOSE {one}"), "OK"), (&format!("LOCK.CLOSE {two}"), "OK")]);
    assert!(eve.next_reply().parse::<u64>().expect("a token") > 0);
    drop(server);
}

#[test]
fn list_is_sorted_by_name() {
    let (_server, [(mut ann, session), ..]) = start();
    let names: Vec<_> = (10..40).map(|number| format!("job{number}")).collect();
    for name in names.iter().rev() {
        ann.request(&format!("LOCK.ACQUIRE {session} {name}"));
    }
    let list = ann.request("LOCK.LIST job");
    let listed: Vec<_> = list.split('"').filter(|part| part.starts_with("job")).collect();
    assert_eq!(listed, names);
    assert_eq!(list.matches(&format!("[[{session} ")).count(), names.len(), "{list}");
    assert_eq!(ann.request("LOCK.LIST"), list, "nothing else is a lock of clients");
}

#[test]
fn observer_gets_the_present_first_and_then_each_change() {
    let (server, [(mut ann, one), (mut bob, two), (mut eve, _)]) = start();
    eve.assert_replies(&[("LOCK.OBSERVE leader 0", "[1 []]"), ("LOCK.OBSERVE leader 1 0", "nil")]);
    eve.send_words("LOCK.OBSERVE leader 1");
    let first = ann.request(&format!("LOCK.ACQUIRE {one} leader VALUE host1"));
    let leads = |session: &str, token: &str, value: &str| format!("[[{session} {token} 1 \"{value}\" 0]]]");
    let seen = eve.next_reply();
    assert!(seen.ends_with(&leads(&one, &first, "host1")), "{seen}");
    eve.assert_replies(&[(&format!("LOCK.OBSERVE leader {} 0", parse_revision(&seen)), "nil")]);
    eve.send_words(&format!("LOCK.OBSERVE leader {}", parse_revision(&seen)));
    ann.assert_replies(&[(&format!("LOCK.UPDATE {one} leader {first} VALUE host2"), "1")]);
    let seen = eve.next_reply();
    assert!(seen.ends_with(&leads(&one, &first, "host2")), "{seen}");

    // While nobody observes, the leader changes. A new connection gets the present leader.
    drop(eve);
    bob.send_words(&format!("LOCK.ACQUIRE {two} leader VALUE host3"));
    wait_for_waiter(&mut ann, "leader");
    ann.assert_replies(&[(&format!("LOCK.RELEASE {one} leader {first}"), "1")]);
    let second = bob.next_reply();
    let seen =
        TestClient::connect(&server).request(&format!("LOCK.OBSERVE leader {}", parse_revision(&seen)));
    assert!(seen.ends_with(&leads(&two, &second, "host3")), "{seen}");
}

#[test]
fn upgrade_that_fails_keeps_the_shared_lock() {
    let (server, [(mut ann, one), (mut bob, two), _]) = start();
    let shared = ann.request(&format!("LOCK.ACQUIRE {one} x SHARED"));
    let other = bob.request(&format!("LOCK.ACQUIRE {two} x SHARED"));
    ann.assert_replies(&[(&format!("LOCK.ACQUIRE {one} x 0"), "nil")]);

    ann.send_words(&format!("LOCK.ACQUIRE {one} x 1"));
    wait_for_waiter(&mut bob, "x");
    let refused = bob.request(&format!("LOCK.ACQUIRE {two} x"));
    let cycle = format!("DEADLOCK sessions would wait for each other: session {one} waits for 'x'; ");
    assert!(refused.starts_with(&cycle), "{refused}");
    server.advance(Duration::from_secs(1));
    bob.assert_replies(&[(&format!("LOCK.UPDATE {two} x {other}"), "1")]);
    assert_eq!(ann.next_reply(), "nil");
    ann.assert_replies(&[(&format!("LOCK.ACQUIRE {one} x SHARED"), &shared)]);

    bob.assert_replies(&[(&format!("LOCK.RELEASE {two} x {other}"), "1")]);
    let exclusive = ann.request(&format!("LOCK.ACQUIRE {one} x 0"));
    assert!(exclusive.parse::<u64>().expect("a token") > shared.parse().expect("a token"));
}

#[test]
fn cycle_is_named_with_the_sessions_of_the_clients() {
    let (_server, [(mut ann, one), (mut bob, two), _]) = start();
    for (client, session, name) in [(&mut ann, &one, "{t}a"), (&mut bob, &two, "{t}b")] {
        client.request(&format!("LOCK.ACQUIRE {session} {name}"));
    }
    ann.send_words(&format!("LOCK.ACQUIRE {one} {{t}}b DETECT"));
    wait_for_waiter(&mut bob, "{t}b");
    let refused = bob.request(&format!("LOCK.ACQUIRE {two} {{t}}a 5000 DETECT"));
    assert!(refused.contains(&format!("session {one} waits for '{{t}}b'")), "{refused}");
}

#[test]
fn several_locks_are_acquired_together_or_not_at_all() {
    let (_server, [(mut ann, one), (mut bob, two), (mut eve, _)]) = start();
    let all = format!("LOCK.ACQUIREALL {one} 0 c a b a");
    let tokens = ann.request(&all);
    assert_eq!(tokens.split(' ').count(), 4, "{tokens}");
    ann.assert_replies(&[(&all, &tokens)]);
    bob.assert_replies(&[(&format!("LOCK.ACQUIREALL {two} 0 a0 b"), "nil")]);
    assert_eq!(eve.request("LOCK.LIST a0"), "[]");

    // The client disconnects while it has one lock and waits for the next one. The first one is free again.
    bob.send_words(&format!("LOCK.ACQUIREALL {two} 60000 b a0"));
    wait_for_waiter(&mut ann, "b");
    bob.close_write();
    assert_eq!(bob.next_reply(), "closed", "once its wait is cancelled");
    assert_eq!(eve.request("LOCK.LIST a0"), "[]");

    // A request that fails may be a late copy of one that has succeeded, so the session keeps what it held
    // before.
    let token = eve.request(&format!("LOCK.ACQUIRE {two} a0"));
    eve.assert_replies(&[
        (&format!("LOCK.ACQUIREALL {two} 0 a0 b"), "nil"),
        (&format!("LOCK.RELEASE {two} a0 {token}"), "1"),
    ]);
    ann.assert_replies(&[(&format!("LOCK.CLOSE {one}"), "OK"), ("LOCK.LIST b", "[]")]);
}

#[test]
fn invalid_options_get_precise_errors() {
    let (_server, [(mut ann, session), ..]) = start();
    let long = "x".repeat(129);
    for (options, error) in [
        (
            "0 ALONE",
            "ERR unknown option 'ALONE'; the options are SHARED, LIMIT n, VALUE value, DELAY ms and DETECT",
        ),
        ("LIMIT", "ERR syntax error"),
        ("LIMIT 0", "ERR LIMIT must be an integer from 1 to 4294967295"),
        ("LIMIT 4294967296", "ERR LIMIT must be an integer from 1 to 4294967295"),
        ("0 DELAY 0", "ERR DELAY must be between 1 and 86400000 milliseconds"),
        (&format!("VALUE {long}"), "ERR VALUE is longer than 128 bytes"),
    ] {
        assert_eq!(ann.request(&format!("LOCK.ACQUIRE {session} x {options}")), error, "{options}");
    }
    assert_eq!(ann.request("LOCK.LIST"), "[]");
}
