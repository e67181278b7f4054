//! The limits that are settings of the cluster.

use crate::support::TestClient;
use quorate::cluster::Level;
use quorate_server_sim::Standalone;

const DEFAULTS: &str =
    r#"["max-locks" "100000" "max-waiters" "100000" "max-sessions" "100000" "max-key-bytes" "536870912"]"#;
const GET_ALL: &str = "CONFIG GET max-locks max-waiters max-sessions max-key-bytes";

#[track_caller]
fn assert_error(client: &mut TestClient, request: &str, parts: &[&str]) {
    let reply = client.request(request);
    assert!(parts.iter().all(|part| reply.contains(part)), "{request:.60}: {reply}");
}

#[test]
fn new_cluster_has_the_defaults() {
    let server = Standalone::start();
    TestClient::connect(&server).assert_replies(&[(GET_ALL, DEFAULTS)]);
}

#[test]
fn old_cluster_keeps_its_limits_until_its_upgrade_is_finished() {
    let server = Standalone::at_level(Level::FIRST);
    let mut admin = TestClient::connect(&server);
    server.advance(std::time::Duration::from_secs(5));
    assert_error(&mut admin, "CONFIG SET max-locks 9", &["ERR", "nothing was changed", "`quorate upgrade`"]);

    admin.assert_replies(&[
        ("CONFIG GET max-locks", r#"["max-locks" "8192"]"#),
        ("QUORATE.UPGRADE", "OK"),
        (GET_ALL, DEFAULTS),
    ]);
}

#[test]
fn invalid_change_changes_nothing() {
    let server = Standalone::start();
    let mut admin = TestClient::connect(&server);
    for (request, cause) in [
        ("max-waiters 0", "`waiters` must be from 1 to 100000000"),
        ("max-sessions 4294967297", "`sessions` must be from"),
        ("max-key-bytes 512", "`key-bytes` must be from 1048576"),
        ("max-waiters -1", "not an integer"),
        ("max-waiters", "wrong number of arguments"),
        ("maxmemory 5", "except for max-locks"),
    ] {
        assert_error(&mut admin, &format!("CONFIG SET max-locks 5 {request}"), &["ERR", cause]);
    }

    admin.assert_replies(&[("ACL SETUSER ann on nopass +config", "OK"), ("AUTH ann any", "OK")]);
    assert_error(&mut admin, "CONFIG SET max-locks 5", &["NOPERM"]);
    admin.assert_replies(&[(GET_ALL, DEFAULTS)]);
}

#[test]
fn full_table_names_its_limit_and_the_command_that_raises_it() {
    let server = Standalone::start();
    let [mut admin, mut waiter] = [(); 2].map(|()| TestClient::connect(&server));
    let set = "CONFIG SET max-locks 2 max-waiters 1 max-sessions 3 max-key-bytes 1048576";
    admin.assert_replies(&[(set, "OK")]);
    let [holder, first, second] = [1, 2, 3].map(|client| admin.request(&format!("LOCK.OPEN {client} 60000")));
    admin.request(&format!("LOCK.ACQUIREALL {holder} 0 a b"));
    waiter.send_words(&format!("LOCK.ACQUIRE {first} a 9000"));
    let value = "v".repeat(500_000);
    admin.assert_replies(&[(&format!("MSET x {value} y {value}"), "OK")]);

    for (request, limit, option) in [
        ("LOCK.OPEN 4 60000".into(), "limit of 3 open", "sessions"),
        (format!("LOCK.ACQUIRE {second} c 9000"), "limit of 2 held", "locks"),
        (format!("LOCK.ACQUIREALL {second} 9000 c d"), "limit of 2 held", "locks"),
        (format!("LOCK.ACQUIRE {second} b 9000"), "limit of 1 waiting", "waiters"),
        (format!("SET z {value}"), "keyspace is full", "key-bytes"),
    ] {
        assert_error(&mut admin, &request, &["OOM", limit, &format!("`quorate limits --{option} N`")]);
    }
    admin.assert_replies(&[("LOCK.LIST c", "[]"), ("EXISTS z", "0"), ("CONFIG SET max-locks 3", "OK")]);
    assert!(admin.request(&format!("LOCK.ACQUIRE {second} c")).parse::<u64>().is_ok());
}

#[test]
fn each_command_that_does_not_grow_the_keys_works_above_the_limit() {
    let server = Standalone::start();
    let value = "v".repeat(500_000);
    let mut admin = TestClient::connect(&server);
    for key in ["x", "y", "z"] {
        admin.request(&format!("SET {key} {value}"));
    }
    admin.pipeline(&["SET lock me NX PX 9000", "RPUSH list a b", "HSET hash f 1", "SET count 1"]);

    admin.assert_replies(&[
        ("CONFIG SET max-key-bytes 1048576", "OK"),
        ("PEXPIRE lock 9000", "1"),
        ("SET lock us XX", "OK"),
        ("INCR count", "2"),
        ("LPOP list", "\"a\""),
        ("HSET hash f 2", "0"),
        ("EVAL return(redis.call('SET',KEYS[1],'3')) 1 count", "OK"),
        ("DEL lock", "1"),
    ]);
    for request in ["SET lock me", "RPUSH list c", "EVAL return(redis.call('SET',KEYS[1],'10')) 1 count"] {
        assert_error(&mut admin, request, &["OOM"]);
    }
}

#[test]
fn pages_of_locks_follow_the_patterns_of_the_user() {
    let server = Standalone::start();
    let mut client = TestClient::connect(&server);
    let session = client.request("LOCK.OPEN 1 60000");
    client.request(&format!("LOCK.ACQUIREALL {session} 0 a a1 a2 ab1 b c1 c2 cc d"));
    client.pipeline(&["ACL SETUSER ann on nopass +@lock ~c[0-9] ~ab* ~a*1 ~b", "AUTH ann any"]);

    for (request, expected) in [
        ("LOCK.LIST", "a1 ab1 b c1 c2"),
        ("LOCK.LIST AFTER ab1", "b c1 c2"),
        ("LOCK.LIST AFTER c1", "c2"),
        ("LOCK.LIST a AFTER a", "a1 ab1"),
        ("LOCK.LIST ab1", "ab1"),
        ("LOCK.LIST c AFTER a", "c1 c2"),
        ("LOCK.LIST d", ""),
    ] {
        let reply = client.request(request);
        let names = reply.split("[\"").skip(1).filter_map(|lock| lock.split('"').next());
        assert_eq!(Vec::from_iter(names).join(" "), expected, "{request}");
    }
}
