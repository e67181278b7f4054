//! Tests of shared locks, values, lists and observers, in several groups.

use crate::support::{TestClient, TestServer, cluster, serve};
use quorate_server::MemoryStore;
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;

/// A server, and the sessions of three clients.
async fn start() -> (Arc<MemoryStore>, TestServer, [(TestClient, String); 3]) {
    let store = Arc::new(MemoryStore::with_groups(4).with_frozen_clock());
    store.advance_clock(Duration::from_secs(1));
    let served = serve(Arc::clone(&store), 100).await;
    let mut clients = Vec::new();
    for number in 1..=3 {
        let mut client = TestClient::connect(&served).await;
        let session = client.request(&format!("LOCK.OPEN {number} 3600000")).await;
        clients.push((client, session));
    }
    (store, served, clients.try_into().unwrap_or_else(|_| panic!("three clients")))
}

/// Waits until a session is queued for a lock.
async fn wait_for_waiter(client: &mut TestClient, name: &str) -> String {
    loop {
        let list = client.request(&format!("LOCK.LIST {name}")).await;
        if !list.ends_with(" 0 []]]") {
            return list;
        }
    }
}

/// The revision in the reply to an observer.
fn parse_revision(reply: &str) -> &str {
    reply.strip_prefix('[').and_then(|reply| reply.split(' ').next()).expect("a revision and holders")
}

#[tokio::test]
async fn readers_share_a_lock_and_the_list_shows_who_waits() {
    let (store, served, [(mut ann, one), (mut bob, two), (mut eve, three)]) = start().await;
    let first = ann.request(&format!("LOCK.ACQUIRE {one} x 0 SHARED VALUE web1")).await;
    let second = bob.request(&format!("LOCK.ACQUIRE {two} x LIMIT 2")).await;
    ann.assert_replies(&[(&format!("LOCK.ACQUIRE {three} x 0"), "nil")]).await;
    eve.send_words(&format!("LOCK.ACQUIRE {three} x VALUE job")).await;
    wait_for_waiter(&mut ann, "x").await;
    store.advance_clock(Duration::from_millis(1_500));
    let holders = format!("[[{one} {first} nil \"web1\" 1500] [{two} {second} 2 \"\" 1500]]");
    let list = format!("[[\"x\" 2 {holders} 1 [[{three} nil 1 \"job\" 1500]]]]");
    ann.assert_replies(&[("LOCK.LIST x", &list), ("LOCK.LIST", &list), ("LOCK.LIST y", "[]")]).await;
    ann.assert_replies(&[(&format!("LOCK.CLOSE {one}"), "OK"), (&format!("LOCK.CLOSE {two}"), "OK")]).await;
    assert!(eve.next_reply().await.parse::<u64>().expect("a token") > 0);
    drop(served);
}

#[tokio::test]
async fn list_is_sorted_over_all_groups() {
    let (_, _served, [(mut ann, session), ..]) = start().await;
    let names: Vec<_> = (10..40).map(|number| format!("job{number}")).collect();
    for name in names.iter().rev() {
        ann.request(&format!("LOCK.ACQUIRE {session} {name}")).await;
    }
    let list = ann.request("LOCK.LIST job").await;
    let listed: Vec<_> = list.split('"').filter(|part| part.starts_with("job")).collect();
    assert_eq!(listed, names);
    assert_eq!(list.matches(&format!("[[{session} ")).count(), names.len(), "{list}");
    assert_eq!(ann.request("LOCK.LIST").await, list, "nothing else is a lock of clients");
}

#[tokio::test]
async fn observer_gets_the_present_first_and_then_each_change() {
    let (_, served, [(mut ann, one), (mut bob, two), (mut eve, _)]) = start().await;
    eve.assert_replies(&[("LOCK.OBSERVE leader 0", "[1 []]"), ("LOCK.OBSERVE leader 1 0", "nil")]).await;
    eve.send_words("LOCK.OBSERVE leader 1").await;
    let first = ann.request(&format!("LOCK.ACQUIRE {one} leader VALUE host1")).await;
    let leads = |session: &str, token: &str, value: &str| format!("[[{session} {token} 1 \"{value}\" 0]]]");
    let seen = eve.next_reply().await;
    assert!(seen.ends_with(&leads(&one, &first, "host1")), "{seen}");
    eve.assert_replies(&[(&format!("LOCK.OBSERVE leader {} 5", parse_revision(&seen)), "nil")]).await;
    eve.send_words(&format!("LOCK.OBSERVE leader {}", parse_revision(&seen))).await;
    ann.assert_replies(&[(&format!("LOCK.UPDATE {one} leader {first} VALUE host2"), "1")]).await;
    let seen = eve.next_reply().await;
    assert!(seen.ends_with(&leads(&one, &first, "host2")), "{seen}");

    // While nobody observes, the leader changes. A new connection gets the present leader.
    drop(eve);
    bob.send_words(&format!("LOCK.ACQUIRE {two} leader VALUE host3")).await;
    wait_for_waiter(&mut ann, "leader").await;
    ann.assert_replies(&[(&format!("LOCK.RELEASE {one} leader {first}"), "1")]).await;
    let second = bob.next_reply().await;
    let seen = TestClient::connect(&served)
        .await
        .request(&format!("LOCK.OBSERVE leader {}", parse_revision(&seen)))
        .await;
    assert!(seen.ends_with(&leads(&two, &second, "host3")), "{seen}");
}

#[tokio::test]
async fn upgrade_that_fails_keeps_the_shared_lock() {
    let (store, _served, [(mut ann, one), (mut bob, two), _]) = start().await;
    let shared = ann.request(&format!("LOCK.ACQUIRE {one} x SHARED")).await;
    let other = bob.request(&format!("LOCK.ACQUIRE {two} x SHARED")).await;
    ann.assert_replies(&[(&format!("LOCK.ACQUIRE {one} x 0"), "nil")]).await;

    ann.send_words(&format!("LOCK.ACQUIRE {one} x 1")).await;
    wait_for_waiter(&mut bob, "x").await;
    let refused = bob.request(&format!("LOCK.ACQUIRE {two} x")).await;
    let cycle = format!("DEADLOCK sessions would wait for each other: session {one} waits for 'x'; ");
    assert!(refused.starts_with(&cycle), "{refused}");
    store.advance_clock(Duration::from_secs(1));
    bob.assert_replies(&[(&format!("LOCK.UPDATE {two} x {other}"), "1")]).await;
    assert_eq!(ann.next_reply().await, "nil");
    ann.assert_replies(&[(&format!("LOCK.ACQUIRE {one} x SHARED"), &shared)]).await;

    bob.assert_replies(&[(&format!("LOCK.RELEASE {two} x {other}"), "1")]).await;
    let exclusive = ann.request(&format!("LOCK.ACQUIRE {one} x 0")).await;
    assert!(exclusive.parse::<u64>().expect("a token") > shared.parse().expect("a token"));
}

#[tokio::test]
async fn cycle_is_named_with_the_sessions_of_the_clients() {
    let (_, _served, [(mut ann, one), (mut bob, two), _]) = start().await;
    for (client, session, name) in [(&mut ann, &one, "{t}a"), (&mut bob, &two, "{t}b")] {
        client.request(&format!("LOCK.ACQUIRE {session} {name}")).await;
    }
    ann.send_words(&format!("LOCK.ACQUIRE {one} {{t}}b DETECT")).await;
    wait_for_waiter(&mut bob, "{t}b").await;
    let refused = bob.request(&format!("LOCK.ACQUIRE {two} {{t}}a 5000 DETECT")).await;
    assert!(refused.contains(&format!("session {one} waits for '{{t}}b'")), "{refused}");
}

#[tokio::test]
async fn several_locks_are_acquired_together_or_not_at_all() {
    let (_, _served, [(mut ann, one), (mut bob, two), (mut eve, _)]) = start().await;
    let all = format!("LOCK.ACQUIREALL {one} 0 c a b a");
    let tokens = ann.request(&all).await;
    assert_eq!(tokens.split(' ').count(), 4, "{tokens}");
    ann.assert_replies(&[(&all, &tokens)]).await;
    bob.assert_replies(&[(&format!("LOCK.ACQUIREALL {two} 0 a0 b"), "nil")]).await;
    assert_eq!(eve.request("LOCK.LIST a0").await, "[]");

    // The client disconnects while it has one lock and waits for the next one. The first one is free again.
    bob.send_words(&format!("LOCK.ACQUIREALL {two} 60000 b a0")).await;
    wait_for_waiter(&mut ann, "b").await;
    bob.close_write().await;
    assert_eq!(bob.next_reply().await, "closed", "once its wait is cancelled");
    assert_eq!(eve.request("LOCK.LIST a0").await, "[]");

    // A request that fails may be a late copy of one that has succeeded, so the session keeps what it held before.
    let token = eve.request(&format!("LOCK.ACQUIRE {two} a0")).await;
    eve.assert_replies(&[
        (&format!("LOCK.ACQUIREALL {two} 0 a0 b"), "nil"),
        (&format!("LOCK.RELEASE {two} a0 {token}"), "1"),
    ])
    .await;
    ann.assert_replies(&[(&format!("LOCK.CLOSE {one}"), "OK"), ("LOCK.LIST b", "[]")]).await;
}

#[tokio::test]
async fn invalid_options_get_precise_errors() {
    let (_, _served, [(mut ann, session), ..]) = start().await;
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
        assert_eq!(ann.request(&format!("LOCK.ACQUIRE {session} x {options}")).await, error, "{options}");
    }
    assert_eq!(ann.request("LOCK.LIST").await, "[]");
}

#[tokio::test]
async fn observer_at_another_node_sees_each_leader() {
    let data = TempDir::new().expect("a directory");
    let nodes = cluster(3, &data).await;
    let mut ann = TestClient::connect(&nodes[0].1).await;
    let mut eve = TestClient::connect(&nodes[2].1).await;
    let session = ann.request("LOCK.OPEN 1 3600000").await;
    assert_eq!(eve.request("LOCK.OBSERVE leader 0").await, "[1 []]");
    let mut revision = "1".to_owned();
    for number in 0..3 {
        eve.send_words(&format!("LOCK.OBSERVE leader {revision}")).await;
        let token = ann.request(&format!("LOCK.ACQUIRE {session} leader VALUE host{number}")).await;
        let seen = eve.next_reply().await;
        assert!(seen.contains(&format!("[[{session} {token} 1 \"host{number}\" ")), "{seen}");
        let listed = eve.request("LOCK.LIST lead").await;
        assert!(listed.starts_with(&format!("[[\"leader\" 1 [[{session} {token} ")), "{listed}");
        ann.assert_replies(&[(&format!("LOCK.RELEASE {session} leader {token}"), "1")]).await;
        let free = eve.request(&format!("LOCK.OBSERVE leader {}", parse_revision(&seen))).await;
        assert!(free.ends_with(" []]"), "{free}");
        parse_revision(&free).clone_into(&mut revision);
    }
}
