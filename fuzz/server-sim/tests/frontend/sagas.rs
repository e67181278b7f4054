//! Tests of the commands about sagas.

use crate::support::TestClient;
use quorate::cluster::Level;
use quorate_server_sim::Standalone;
use std::time::Duration;

fn start() -> (Standalone, TestClient) {
    let server = Standalone::start();
    let client = TestClient::connect(&server);
    (server, client)
}

/// Claims a step. Returns its saga, operation and token.
fn claim(client: &mut TestClient, request: &str) -> (String, String, String) {
    let reply = client.request(request);
    let fields: Vec<_> = reply.trim_matches(['[', ']']).split(' ').collect();
    let [saga, _, operation, token, ..] = fields[..] else { panic!("{request}: {reply}") };
    (saga.trim_matches('"').to_owned(), operation.trim_matches('"').to_owned(), token.to_owned())
}

#[test]
fn refused_step_undoes_the_saga() {
    let (server, mut client) = start();
    let start = "SAGA.START trip STEP flights 2 STEP hotels 3";
    client.assert_replies(&[(start, "OK"), (start, "OK"), ("SAGA.CLAIM hotels w 1000", "nil")]);
    let (saga, operation, token) = claim(&mut client, "SAGA.CLAIM flights w 1000");
    assert_eq!((&*saga, &*operation), ("trip", "action"));
    client.assert_replies(&[
        ("SAGA.CLAIM flights w 1000", "nil"),
        (
            "SAGA.GET trip",
            "[\"running\" 1 \"w\" [[\"flights\" \"2\" \"started\" nil nil] [\"hotels\" \"3\" \
             \"waiting\" nil nil]] 0]",
        ),
        (&format!("SAGA.RENEW trip {token} 5000"), "1"),
    ]);
    server.advance(Duration::from_secs(4));
    client.assert_replies(&[(&format!("SAGA.DONE trip {token} 4A"), "1")]);

    let (_, _, token) = claim(&mut client, "SAGA.CLAIM hotels w 1000");
    client.assert_replies(&[(&format!("SAGA.FAIL trip {token} RETRY busy"), "1")]);
    let (_, _, token) = claim(&mut client, "SAGA.TAKE trip operator 1000");
    client.assert_replies(&[(&format!("SAGA.FAIL trip {token} FINAL full"), "1")]);
    // The first attempt at the hotel may have taken effect.
    let (_, operation, token) = claim(&mut client, "SAGA.CLAIM hotels w 1000");
    assert_eq!(operation, "compensation");
    client.assert_replies(&[(&format!("SAGA.DONE trip {token}"), "1")]);
    let reply = client.request("SAGA.CLAIM flights w 1000");
    assert!(
        reply.starts_with("[\"trip\" 0 \"compensation\" ") && reply.ends_with(" \"2\" \"4A\"]"),
        "{reply}"
    );
    let token = reply.split(' ').nth(3).expect("a token");
    client.assert_replies(&[
        (&format!("SAGA.DONE trip {token}"), "1"),
        ("SAGA.LIST", "[[\"trip\" \"undone\" 0 nil]]"),
        ("SAGA.LIST stuck", "[]"),
        ("SAGA.ABORT trip", "1"),
        (&format!("SAGA.RENEW trip {token} 5000"), "0"),
    ]);
    server.advance(Duration::from_secs(600));
    client.assert_replies(&[("SAGA.GET trip", "nil"), (&format!("SAGA.DONE trip {token}"), "0")]);
}

#[test]
fn ended_sagas_fill_the_table_only_at_the_first_level() {
    let [latest, first] = [Level::LATEST, Level::FIRST].map(|level| {
        let server = Standalone::at_level(level);
        let mut client = TestClient::connect(&server);
        let start = |saga| format!("SAGA.START {saga}{}", " STEP q x".repeat(16));
        for saga in 0..1024 {
            client.assert_replies(&[(&start(saga), "OK"), (&format!("SAGA.ABORT {saga}"), "1")]);
        }
        client.assert_replies(&[(&start(0), "OK")]);
        [client.request(&start(1024)), client.request("SAGA.GET 0")]
    });

    assert_eq!(latest[0], "OK");
    assert!(latest[1].starts_with(r#"["undone" 0 nil [["q" "" "waiting" nil nil]"#), "{}", latest[1]);
    assert!(first[0].starts_with("OOM") && first[0].contains("`quorate upgrade`"), "{}", first[0]);
    assert!(first[1].starts_with(r#"["undone" 0 nil [["q" "x" "waiting" nil nil]"#), "{}", first[1]);
}

#[test]
fn list_follows_the_prefixes_of_its_user() {
    let (server, mut admin) = start();
    admin.assert_replies(&[("ACL SETUSER ann on nopass ~b* ~d?z +@all -@admin", "OK")]);
    let hidden = (0..1000).map(|number| format!("d{number}"));
    for saga in ["a", "b", "bb", "bc", "c", "dzz"].map(String::from).into_iter().chain(hidden) {
        admin.assert_replies(&[(&format!("SAGA.START {saga} STEP q x"), "OK")]);
    }
    admin.assert_replies(&[("SAGA.ABORT b", "1"), ("SAGA.ABORT bc", "1")]);

    let mut ann = TestClient::connect(&server);
    ann.assert_replies(&[
        ("AUTH ann any", "OK"),
        ("SAGA.LIST undone", r#"[["b" "undone" 0 nil] ["bc" "undone" 0 nil]]"#),
        ("SAGA.LIST running", r#"[["bb" "running" 0 nil] ["dzz" "running" 0 nil]]"#),
        ("SAGA.LIST AFTER b", r#"[["bb" "running" 0 nil] ["bc" "undone" 0 nil] ["dzz" "running" 0 nil]]"#),
        ("SAGA.LIST AFTER c", r#"[["dzz" "running" 0 nil]]"#),
    ]);
}

#[test]
fn timeout_undoes_a_saga_whose_action_hangs() {
    let (server, mut client) = start();
    client.assert_replies(&[("SAGA.START s TIMEOUT 3000 STEP q x", "OK")]);
    let (_, _, token) = claim(&mut client, "SAGA.CLAIM q w 5000");
    server.advance(Duration::from_secs(4));
    client.assert_replies(&[
        (&format!("SAGA.RENEW s {token} 5000"), "0"),
        ("SAGA.GET s", "[\"compensating\" 1 \"w\" [[\"q\" \"x\" \"started\" nil nil]] 1]"),
    ]);
    server.advance(Duration::from_secs(2));
    assert_eq!(claim(&mut client, "SAGA.CLAIM q w 5000").1, "compensation");
}

#[test]
fn invalid_saga_requests_get_precise_errors() {
    let (_server, mut client) = start();
    let (long, longer) = ("x".repeat(65), "x".repeat(1025));
    let steps = " STEP q x".repeat(17);
    client.assert_replies(&[
        ("SAGA.START s STEP q", "ERR wrong number of arguments for 'saga.start' command"),
        ("SAGA.START s KEEP 5 PIVOT", "ERR syntax error"),
        ("SAGA.START s STEP q x PIVOT PIVOT", "ERR syntax error"),
        (&format!("SAGA.START s{steps}"), "ERR a saga has at most 16 steps"),
        (&format!("SAGA.START {long} STEP q x"), "ERR saga name is longer than 64 bytes"),
        (&format!("SAGA.START s STEP q {longer}"), "ERR payload is longer than 1024 bytes"),
        ("SAGA.START s STEP q x TIMEOUT", "ERR syntax error"),
        (
            "SAGA.START s TIMEOUT 0 STEP q x",
            "ERR timeout must be positive; leave TIMEOUT out for no deadline",
        ),
        ("SAGA.CLAIM q w 0", "ERR lease TTL must be between 1 and 86400000 milliseconds"),
        ("SAGA.CLAIM q w soon", "ERR lease TTL must be an integer from 0 to 9223372036854775807"),
        ("SAGA.FAIL s 1 MAYBE", "ERR syntax error"),
        ("SAGA.LIST late", "ERR status must be running, compensating, stuck, in-doubt, done or undone"),
        ("SAGA.START s STEP q x", "OK"),
        ("SAGA.START s STEP q y", "ERR a saga with this name and other steps exists"),
        ("SAGA.ABORT unknown", "0"),
        ("MULTI", "OK"),
        ("SAGA.ABORT s", "ERR Command not allowed inside a transaction"),
        ("EXEC", "EXECABORT Transaction discarded because of previous errors."),
    ]);
}

#[test]
fn abort_is_refused_once_the_pivot_was_started() {
    let (_server, mut client) = start();
    client.assert_replies(&[("SAGA.START s KEEP 0 STEP q x PIVOT STEP r y", "OK")]);
    let (_, _, token) = claim(&mut client, "SAGA.CLAIM q w 1000");
    client.assert_replies(&[("SAGA.ABORT s", "0"), (&format!("SAGA.DONE s {token}"), "1")]);
    let (_, _, token) = claim(&mut client, "SAGA.CLAIM r w 1000");
    client.assert_replies(&[(&format!("SAGA.DONE s {token}"), "1"), ("SAGA.GET s", "nil")]);
}

#[test]
fn claim_without_work_ends_after_its_wait() {
    let (_server, mut client) = start();
    client.assert_replies(&[("SAGA.CLAIM q w 1000 50", "nil"), ("PING", "PONG")]);
}
