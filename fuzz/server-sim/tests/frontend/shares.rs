//! The shares of tenants in the replicated tables, and the commands of administrators for them.

use crate::support::TestClient;
use quorate_server_sim::Standalone;
use std::time::Duration;

/// A server with an administrator, and the tenants `ann` and `bob`.
fn serve() -> (Standalone, [TestClient; 3]) {
    let server = Standalone::start();
    let mut admin = TestClient::connect(&server);
    let [ann, bob] = ["ann", "bob"].map(|name| {
        assert_eq!(admin.request(&format!("ACL SETUSER {name} on nopass ~* +@all -@admin")), "OK");
        let mut tenant = TestClient::connect(&server);
        assert_eq!(tenant.request(&format!("AUTH {name} any")), "OK");
        tenant
    });
    (server, [admin, ann, bob])
}

/// The number in a row of `QUORATE.USAGE`.
fn usage(admin: &mut TestClient, user: &str, table: &str) -> u64 {
    let rows = admin.request("QUORATE.USAGE");
    let row = rows.split_once(&format!("[{user:?} {table:?} "));
    row.and_then(|(_, numbers)| numbers.split(']').next()?.parse().ok()).unwrap_or(0)
}

#[track_caller]
fn assert_refused(client: &mut TestClient, request: &str, limit: &str) {
    let reply = client.request(request);
    assert!(reply.contains("limit") && reply.contains(&format!(" {limit} ")), "{request:.40}: {reply:.200}");
}

#[test]
fn delayed_locks_of_a_deleted_tenant_are_listed_and_broken() {
    let (server, [mut admin, mut ann, mut bob]) = serve();
    admin.assert_replies(&[("CONFIG SET max-locks 4096", "OK")]);
    let session = ann.request("LOCK.OPEN 1 60000");
    let acquire = |lock: u32| format!("LOCK.ACQUIRE {session} a{lock:04} 0 DELAY 3600000");
    let tokens: Vec<_> = (0..2048).map(|lock| ann.request(&acquire(lock))).collect();
    assert_refused(&mut ann, &acquire(2048), "2048");
    assert_refused(&mut ann, &format!("LOCK.ACQUIREALL {session} 0 x y"), "2048");
    assert_eq!(ann.request(&acquire(7)), tokens[7]);
    admin.request("ACL DELUSER ann");
    // The session expires in two steps.
    server.advance(Duration::from_secs(61));
    server.advance(Duration::from_secs(1));
    assert_eq!(admin.request("QUORATE.USAGE"), r#"[["deleted user 476364" "locks" 2048]]"#);
    for (list, count) in
        [("LOCK.LIST", 1000), ("LOCK.LIST AFTER a1999", 48), ("LOCK.LIST a00 AFTER a0089", 10)]
    {
        assert_eq!(admin.request(list).matches("\"a").count(), count, "list");
    }
    let session = bob.request("LOCK.OPEN 1 60000");
    assert!(bob.request("LOCK.BREAK a0007").starts_with("NOPERM"));
    bob.send_words(&format!("LOCK.ACQUIRE {session} a0007 DELAY 9000"));
    assert!(bob.is_waiting());
    assert_eq!(admin.request("LOCK.BREAK a0007"), "1");
    assert!(bob.next_reply().parse::<u64>().is_ok());
    admin.assert_replies(&[("LOCK.BREAK a0007", "1"), ("LOCK.LIST a0007", "[]"), ("LOCK.BREAK a0007", "0")]);
    assert!(bob.request(&format!("LOCK.RENEW {session}")).starts_with("NOSESSION"));
}

#[test]
fn sessions_are_listed_once_in_pages() {
    let (_server, [mut admin, mut ann, _]) = serve();
    let open = |client| ann.request(&format!("LOCK.OPEN {client} 600000")).parse().expect("a session");
    let mut sessions: Vec<u64> = (0..1001).map(open).collect();
    sessions.sort_unstable();
    ann.request(&format!("LOCK.ACQUIREALL {} 0 a b c d", sessions[1000]));
    assert_eq!(["sessions", "locks"].map(|table| usage(&mut admin, "ann", table)), [1001, 4]);
    assert_eq!(admin.request("LOCK.SESSIONS").matches("\"ann\" 600000").count(), 1000);
    let rest = format!("LOCK.SESSIONS AFTER {}", sessions[999]);
    assert!(admin.request(&rest).starts_with(&format!("[[{} \"ann\"", sessions[1000])));
    admin.assert_replies(&[(&format!("LOCK.CLOSE {}", sessions[1000]), "OK"), (&rest, "[]")]);
    assert_eq!(["sessions", "locks"].map(|table| usage(&mut admin, "ann", table)), [1000, 0]);
}

#[test]
fn share_of_sagas_follows_promotion_and_demotion() {
    let (server, [mut admin, mut ann, mut bob]) = serve();
    let start = |saga: u32| format!("SAGA.START s{saga:03} KEEP 0{}", " STEP queue work".repeat(16));
    (0..256).chain([0]).for_each(|saga| assert_eq!(ann.request(&start(saga)), "OK"));
    assert_refused(&mut ann, &start(256), "4096");
    assert_eq!(bob.request(&start(256)), "OK");
    admin.request("ACL SETUSER ann +acl");
    assert_eq!(ann.request(&start(257)), "OK");
    admin.request("ACL SETUSER ann -acl");
    assert_refused(&mut ann, &start(258), "4096");
    admin.assert_replies(&[("SAGA.DELETE s000", "1"), ("SAGA.DELETE s000", "0")]);
    assert_eq!(ann.request(&start(258)), "OK");
    assert_eq!(admin.request("SAGA.LIST running AFTER s257"), r#"[["s258" "running" 0 nil]]"#);
    // The sagas of tenants time out.
    server.advance(Duration::from_secs(7 * 86_400 + 1));
    admin.assert_replies(&[("QUORATE.USAGE", "[]"), ("SAGA.LIST", r#"[["s257" "running" 0 nil]]"#)]);
}

#[test]
fn only_tenants_have_shorter_times() {
    let (_server, [mut admin, mut ann, _]) = serve();
    for (request, max) in [
        ("LOCK.OPEN 1", 3_600_000),
        ("LOCK.ACQUIRE 1 a 0 DELAY", 3_600_000),
        ("LOCK.UPDATE 1 a 1 DELAY", 3_600_000),
        ("SAGA.CLAIM queue worker", 3_600_000),
        ("SAGA.TAKE s worker", 3_600_000),
        ("SAGA.RENEW s 1", 3_600_000),
        ("SAGA.START s STEP queue work TIMEOUT", 604_800_000),
        ("SAGA.START s STEP queue work KEEP", 604_800_000),
    ] {
        let longer = format!("{request} {}", max + 1);
        assert_refused(&mut ann, &longer, &max.to_string());
        assert!(!admin.request(&longer).starts_with("ERR"), "{request}");
        assert!(!ann.request(&format!("{request} {max}")).starts_with("ERR"), "{request}");
    }
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn each_way_to_write_obeys_the_limits_on_keys() {
    let (_server, [mut admin, mut ann, mut bob]) = serve();
    let value = "v".repeat(500_000);
    let push = |key: &str| format!("RPUSH {key} {value}");
    let assert_cannot_grow = |ann: &mut TestClient, key: &str, limit| {
        for request in [
            push(key),
            format!("LMOVE other {key} LEFT LEFT"),
            format!("BLMOVE other {key} LEFT LEFT 1"),
            format!("EVAL redis.call('RPUSH',KEYS[1],ARGV[1]) 1 {key} {value}"),
        ] {
            assert_refused(ann, &request, limit);
        }
        ann.assert_replies(&[("MULTI", "OK"), ("DEL other", "QUEUED"), (&push(key), "QUEUED")]);
        assert_refused(ann, "EXEC", limit);
    };
    bob.assert_replies(&[(&push("other"), "1")]);
    (1..=16).for_each(|length| assert_eq!(ann.request(&push("list")), length.to_string()));
    assert_cannot_grow(&mut ann, "list", "8388608");
    let stored = (0..300).take_while(|key| ann.request(&format!("SET key{key} {value}")) == "OK");
    assert_eq!(stored.count(), 252);
    assert_cannot_grow(&mut ann, "full", "a quarter of");
    assert_refused(&mut ann, "RENAME other full", "a quarter of");
    ann.assert_replies(&[("RENAME key0 full", "OK"), ("SET full v", "OK")]);

    let mut bytes = || ["ann", "bob"].map(|user| usage(&mut admin, user, "key-bytes"));
    let [producer, consumer] = bytes();
    bob.request("LPOP list");
    assert_eq!(bytes(), [producer - 500_004, consumer]);
}
