//! The share of a node that a tenant gets, on a clock that moves only while the node waits.

use crate::support::TestClient;
use quorate_server_sim::Standalone;
use std::time::Duration;

fn tenant(server: &Standalone, name: &str) -> TestClient {
    let mut client = TestClient::connect(server);
    client.assert_replies(&[
        (&format!("ACL SETUSER {name} on nopass ~* &* +@all -@admin"), "OK"),
        (&format!("AUTH {name} any"), "OK"),
    ]);
    client
}

fn time_of(client: &mut TestClient, requests: &[&str]) -> Duration {
    let started = client.socket.server().now();
    client.pipeline(requests);
    client.socket.server().now().since(started)
}

#[test]
fn tenant_gets_a_sixth_of_the_thread_and_others_do_not_wait() {
    let server = Standalone::start();
    let (mut ann, mut bob) = (tenant(&server, "ann"), tenant(&server, "bob"));
    // Each takes 2.2 ms, so 50 take 660 ms of a sixth, less the burst and the last one.
    let delete = format!("DEL{}", " k".repeat(1_000));
    let millis = time_of(&mut ann, &[&*delete; 50]).as_millis();
    assert!((600..660).contains(&millis), "{millis}");
    assert_eq!(time_of(&mut bob, &[&delete]), Duration::ZERO);
    assert_eq!(time_of(&mut TestClient::connect(&server), &[&*delete; 50]), Duration::ZERO);
}

#[test]
fn request_of_many_steps_pauses_between_them() {
    let mut ann = tenant(&Standalone::start(), "ann");
    assert!(time_of(&mut ann, &[&format!("WATCH{}", " k".repeat(4_000))]) > Duration::ZERO);
}

#[test]
fn connections_of_a_tenant_take_turns() {
    let server = Standalone::start();
    let (mut busy, mut quiet) = (tenant(&server, "ann"), tenant(&server, "ann"));
    let started = server.now();
    busy.send_bytes(("PING\r\n".repeat(20_000) + "QUIT\r\n").as_bytes());
    // It may meet one pause before it is parsed, and one before it goes to the machine.
    assert!(time_of(&mut quiet, &["SET k v"]) < Duration::from_millis(31));
    busy.read_to_end();
    assert!(server.now().since(started) > Duration::from_millis(90));
}

#[test]
fn long_script_delays_only_the_scripts_of_its_tenant() {
    let mut ann = tenant(&Standalone::start(), "ann");
    assert!(ann.request("EVAL repeat(type)(1)until(false) 0").starts_with("ERR script ran"));
    assert_eq!(time_of(&mut ann, &["SET k v"]), Duration::ZERO);
    assert!(time_of(&mut ann, &["EVAL return(1) 0"]) > Duration::from_millis(300));
}

#[test]
fn flood_of_strangers_does_not_delay_a_login() {
    let server = Standalone::start();
    tenant(&server, "ann");
    assert_eq!(TestClient::connect(&server).request("ACL SETUSER default off"), "OK");
    let mut strangers = [(); 20].map(|()| TestClient::connect(&server));
    strangers.iter_mut().for_each(|stranger| stranger.send_bytes("PING\r\n".repeat(1_000).as_bytes()));
    assert_eq!(time_of(&mut TestClient::connect(&server), &["AUTH ann any", "GET k"]), Duration::ZERO);
    assert!(time_of(&mut TestClient::connect(&server), &["PING"; 10]) > Duration::ZERO);
}

#[test]
fn subscriptions_and_unread_messages_of_a_tenant_have_limits() {
    let server = Standalone::start();
    let (mut anns, mut bob) = ([(); 64].map(|()| tenant(&server, "ann")), tenant(&server, "bob"));
    let subscribe = (0..128).fold("SUBSCRIBE".to_owned(), |all, name| format!("{all} {name}"));
    for client in anns.iter_mut().chain([&mut bob]) {
        client.send_words(&subscribe);
        (0..128).for_each(|_| assert!(client.next_reply().starts_with("[\"subscribe")));
    }
    assert!(anns[0].request("SUBSCRIBE more").starts_with("OOM a tenant has at most 8192 subscriptions"));
    TestClient::connect(&server).pipeline(&[&["MULTI"][..], &["PUBLISH 0 m"; 2_100], &["EXEC"]].concat());
    assert!(anns.iter().all(|ann| ann.socket.end().is_some()));
    (0..2_100).for_each(|_| assert!(bob.next_reply().starts_with("[\"message")));
    assert!(tenant(&server, "ann").request("SUBSCRIBE more").starts_with("[\"subscribe"));
}

#[test]
fn tenant_in_debt_holds_no_permits_that_others_need() {
    let server = Standalone::start();
    let (mut anns, mut bob) = ([(); 3].map(|()| tenant(&server, "ann")), tenant(&server, "bob"));
    // Two of these queue behind a slow request. Each needs all permits for releases, and leaves a debt.
    let delete = format!("DEL{}", format!(" {}", "k".repeat(990)).repeat(1_000));
    server.set_disk_hangs(true);
    for (ann, request) in anns.iter_mut().zip(["DEL k", &delete, &delete]) {
        ann.send_words(request);
        server.advance(Duration::from_millis(1));
    }
    server.set_disk_hangs(false);
    for _ in 0..30 {
        assert_eq!(time_of(&mut bob, &["DEL k"]), Duration::ZERO);
        server.advance(Duration::from_millis(10));
    }
}

#[test]
fn limiter_of_a_tenant_drops_a_long_window() {
    let mut ann = tenant(&Standalone::start(), "ann");
    for start in [0, 3_000, 6_000] {
        ann.request(&(start..start + 3_000).fold("ZADD w".to_owned(), |all, at| all + &format!(" 1 {at}")));
    }
    ann.pipeline(&["MULTI", "ZREMRANGEBYSCORE w 0 1", "ZREMRANGEBYSCORE v 0 1", "ZADD w 2 now", "EXEC"]);
    ann.assert_replies(&[("ZCARD w", "1")]);
}
