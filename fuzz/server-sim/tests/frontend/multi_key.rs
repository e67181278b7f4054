//! Tests of requests for several keys, and of sessions with several locks.

use crate::support::TestClient;
use quorate_server_sim::Standalone;
use std::time::Duration;

fn four_names(prefix: &str) -> [String; 4] {
    [0, 1, 2, 3].map(|number| format!("{prefix}{number}"))
}

fn start() -> (Standalone, TestClient) {
    let server = Standalone::start();
    let client = TestClient::connect(&server);
    (server, client)
}

#[test]
fn commands_accept_repeated_and_absent_keys() {
    let (_server, mut client) = start();
    let keys = four_names("k");
    for (key, value) in keys.iter().zip(1..) {
        client.assert_replies(&[(&format!("SET {key} {value}"), "OK")]);
    }
    let [a, b, c, d] = &keys;
    let all = keys.join(" ");
    client.assert_replies(&[
        (&format!("MGET {d} none {b} {a} {b}"), "[\"4\" nil \"2\" \"1\" \"2\"]"),
        (&format!("EXISTS {all} {a} none"), "5"),
        ("DBSIZE", "4"),
        (&format!("DEL {a} {c} none {a}"), "2"),
        (&format!("MGET {all}"), "[nil \"2\" nil \"4\"]"),
    ]);
}

#[test]
fn transaction_returns_tokens_of_held_locks() {
    let (_server, mut client) = start();
    let keys = four_names("k");
    let mut expected = Vec::new();
    for key in &keys {
        client.assert_replies(&[(&format!("SET {key} mine NX"), "OK")]);
        expected.extend([client.request(&format!("FENCE {key} mine")), "nil".to_owned()]);
    }
    client.assert_replies(&[("MULTI", "OK")]);
    for key in &keys {
        client.assert_replies(&[
            (&format!("FENCE {key} mine"), "QUEUED"),
            (&format!("FENCE {key} other"), "QUEUED"),
        ]);
    }
    assert_eq!(client.request("EXEC"), format!("[{}]", expected.join(" ")));
}

#[test]
fn exec_is_atomic_and_replies_in_order() {
    let (_server, mut client) = start();
    let keys = four_names("k");
    let [a, b, c, d] = &keys;
    client.assert_replies(&[("MULTI", "OK")]);
    for step in [
        format!("SET {a} 1"),
        "PING".into(),
        format!("INCR {a}"),
        format!("INCRBY {b} 7"),
        format!("MGET {a} {b} {c}"),
    ] {
        client.assert_replies(&[(&step, "QUEUED")]);
    }
    client.assert_replies(&[("EXEC", "[OK PONG 2 7 [\"2\" \"7\" nil]]")]);
    client.assert_replies(&[
        ("MULTI", "OK"),
        (&format!("SET {c} v"), "QUEUED"),
        (&format!("INCR {c}"), "QUEUED"),
        (&format!("INCR {d}"), "QUEUED"),
        ("EXEC", "[OK ERR value is not an integer or out of range 1]"),
    ]);
}

#[test]
fn change_of_any_watched_key_aborts_the_transaction() {
    let (server, mut client) = start();
    let mut other = TestClient::connect(&server);
    let keys = four_names("k");
    let [a, b, c, _] = &keys;
    let (watch, set_a, set_b) = (format!("WATCH {a} {c}"), format!("SET {a} 1"), format!("SET {b} 1"));
    let transaction = [(watch.as_str(), "OK"), ("MULTI", "OK"), (&set_a, "QUEUED"), (&set_b, "QUEUED")];
    client.assert_replies(&transaction);
    other.assert_replies(&[(&format!("SET {c} 1"), "OK")]);
    client.assert_replies(&[("EXEC", "nil"), (&format!("MGET {a} {b}"), "[nil nil]")]);
    client.assert_replies(&transaction);
    client.assert_replies(&[("EXEC", "[OK OK]"), (&watch, "OK"), ("MULTI", "OK"), ("EXEC", "[]")]);
    client.assert_replies(&[(&watch, "OK")]);
    other.assert_replies(&[(&format!("DEL {c}"), "1")]);
    client.assert_replies(&[("MULTI", "OK"), ("EXEC", "nil")]);
}

#[test]
fn lock_script_is_all_or_nothing() {
    let (_server, mut client) = start();
    let keys = four_names("lock");
    let (create, extend, release) = (
        "EVALSHA 96da70f7716f27d278a5218544df37fd8b0a5e4c",
        "EVALSHA aed6f382e410db8ba7926d4e5e9aab410bf2a78a",
        "EVALSHA e4612211c9f8f51c257e26e056b0a654b3187242",
    );
    let (all, some) = (keys.join(" "), keys[..2].join(" "));
    client.assert_replies(&[
        (&format!("SET {} other PX 60000", keys[2]), "OK"),
        (&format!("{create} 4 {all} mine 100000"), "0"),
        (&format!("EXISTS {some}"), "0"),
        (&format!("DEL {}", keys[2]), "1"),
        (&format!("{create} 4 {all} mine 100000"), "4"),
        (&format!("{extend} 4 {all} mine 50000"), "4"),
        (&format!("TTL {}", keys[3]), "50"),
        (&format!("SET {} other KEEPTTL", keys[3]), "OK"),
        (&format!("{extend} 4 {all} mine 90000"), "0"),
        (&format!("TTL {}", keys[0]), "50"),
        (&format!("{release} 4 {all} mine"), "3"),
    ]);
}

#[test]
fn lock_scripts_run_inside_multi() {
    let (_server, mut client) = start();
    let keys = four_names("lock");
    let create = "EVALSHA 96da70f7716f27d278a5218544df37fd8b0a5e4c";
    client.assert_replies(&[
        ("MULTI", "OK"),
        (&format!("{create} 2 {} {} mine 100000", keys[2], keys[3]), "QUEUED"),
        (&format!("{create} 1 {} mine 100000", keys[0]), "QUEUED"),
        (&format!("{create} 1 {} mine 100000", keys[1]), "QUEUED"),
        (&format!("{create} 1 {} other 100000", keys[1]), "QUEUED"),
        ("EXEC", "[2 1 1 0]"),
    ]);
}

/// Connects and opens a session with this TTL.
fn open_session(server: &Standalone, number: u64, millis: u64) -> (TestClient, String) {
    let mut client = TestClient::connect(server);
    let session = client.request(&format!("LOCK.OPEN {number} {millis}"));
    (client, session)
}

#[test]
fn session_holds_all_its_locks_until_it_expires() {
    let server = Standalone::start();
    let (mut ann, session) = open_session(&server, 7, 10_000);
    let (mut bob, other) = open_session(&server, 8, 1_000_000);
    let mut tokens = Vec::new();
    for name in four_names("x") {
        let token = ann.request(&format!("LOCK.ACQUIRE {session} {name} 0"));
        assert!(token.parse::<u64>().is_ok(), "{token}");
        bob.assert_replies(&[(&format!("LOCK.ACQUIRE {session} {name} 0"), &token)]);
        bob.assert_replies(&[(&format!("LOCK.ACQUIRE {other} {name} 0"), "nil")]);
        tokens.push((name, token));
    }

    for _ in 0..3 {
        server.advance(Duration::from_secs(6));
        bob.assert_replies(&[(&format!("LOCK.RENEW {session}"), "OK")]);
    }
    server.advance(Duration::from_secs(6));
    bob.assert_replies(&[("LOCK.OPEN 7 10000", &session)]);
    server.advance(Duration::from_secs(6));
    for (name, token) in &tokens {
        ann.assert_replies(&[(&format!("LOCK.ACQUIRE {session} {name} 0"), token)]);
    }
    let (name, token) = tokens.pop().expect("four");
    bob.assert_replies(&[(&format!("LOCK.RELEASE {session} {name} {token}"), "1")]);
    ann.assert_replies(&[(&format!("LOCK.RELEASE {session} {name} {token}"), "0")]);
    server.advance(Duration::from_secs(10));
    let reply = ann.request(&format!("LOCK.RENEW {session}"));
    assert!(reply.starts_with("NOSESSION"), "{reply}");
    for (name, token) in &tokens {
        let next = bob.request(&format!("LOCK.ACQUIRE {other} {name} 0"));
        assert!(next.parse::<u64>().expect("a token") > token.parse::<u64>().expect("a token"));
    }
}

#[test]
fn reopened_session_gets_the_new_ttl() {
    let (server, _) = start();
    let (mut ann, session) = open_session(&server, 7, 1_000);
    for name in four_names("x") {
        ann.request(&format!("LOCK.ACQUIRE {session} {name} 0"));
    }
    ann.assert_replies(&[("LOCK.OPEN 7 60000", &session)]);
    server.advance(Duration::from_secs(50));
    ann.assert_replies(&[(&format!("LOCK.RENEW {session}"), "OK"), ("LOCK.OPEN 7 1000", &session)]);
    server.advance(Duration::from_secs(62));
    // The number belongs to a new session without locks.
    let another = ann.request("LOCK.OPEN 7 1000");
    assert_ne!(another, session);
    let (mut bob, other) = open_session(&server, 8, 1_000);
    for name in four_names("x") {
        let token = bob.request(&format!("LOCK.ACQUIRE {other} {name} 0"));
        assert!(token.parse::<u64>().is_ok(), "{token}");
    }
}

#[test]
fn closed_session_releases_all_its_locks() {
    let server = Standalone::start();
    let (mut ann, session) = open_session(&server, 7, 1_000_000);
    let (mut bob, other) = open_session(&server, 8, 1_000_000);
    for name in four_names("x") {
        ann.request(&format!("LOCK.ACQUIRE {session} {name} 0"));
    }
    bob.assert_replies(&[(&format!("LOCK.CLOSE {session}"), "OK"), (&format!("LOCK.CLOSE {session}"), "OK")]);
    for name in four_names("x") {
        let token = bob.request(&format!("LOCK.ACQUIRE {other} {name} 0"));
        assert!(token.parse::<u64>().is_ok(), "{token}");
        let reply = ann.request(&format!("LOCK.ACQUIRE {session} {name} 0"));
        assert!(reply.starts_with("NOSESSION"), "{reply}");
    }
}

#[test]
fn late_copy_of_a_request_for_several_locks_releases_none() {
    let server = Standalone::start();
    let (mut ann, session) = open_session(&server, 7, 60_000);
    let (mut bob, other) = open_session(&server, 8, 60_000);
    let acquire_all = format!("LOCK.ACQUIREALL {session} 0 a b");
    let tokens = ann.request(&acquire_all);
    let (_, token) = tokens.trim_end_matches(']').split_once(' ').expect("two tokens");

    ann.assert_replies(&[(&format!("LOCK.RELEASE {session} b {token}"), "1")]);
    assert_ne!(bob.request(&format!("LOCK.ACQUIRE {other} b 0")), "nil");

    ann.assert_replies(&[(&acquire_all, "nil")]);
    bob.assert_replies(&[(&format!("LOCK.ACQUIRE {other} a 0"), "nil")]);
}

#[test]
fn commands_on_a_database_do_not_visit_the_keys_of_another() {
    let allocations = |other_keys| {
        let mut client = TestClient::connect(&Standalone::start());
        let pairs = String::from_iter((0..other_keys).map(|key| format!(" {key} v")));
        client.assert_replies(&[(&format!("MSET{pairs}"), "OK"), ("SELECT 1", "OK"), ("SET k v", "OK")]);
        let replies =
            [("DBSIZE", "1"), ("KEYS *", "[\"k\"]"), ("SCAN 0", "[\"0\" [\"k\"]]"), ("FLUSHDB", "OK")];
        replies.map(|reply| allocation_counter::measure(|| client.assert_replies(&[reply])).bytes_total)
    };
    let [few, many] = [400, 4_000].map(allocations);
    assert!(few.iter().zip(many).all(|(few, many)| many < 2 * few), "{few:?}, {many:?}");
}

#[test]
fn size_of_a_database_is_known_without_a_scan() {
    let mut client = TestClient::connect(&Standalone::start());
    let [few, many] = [400, 4_000].map(|keys| {
        let pairs = String::from_iter((0..keys).map(|key| format!(" {key} v")));
        client.assert_replies(&[(&format!("MSET{pairs}"), "OK")]);
        allocation_counter::measure(|| client.assert_replies(&[("DBSIZE", &keys.to_string())])).bytes_total
    });
    assert!(many < 2 * few, "{few}, {many}");
}
