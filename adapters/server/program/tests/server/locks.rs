//! Locks and sagas on several nodes.

use crate::support::{TestClient, TestServer, cluster, data_directory, without_timers};
use quorate::raft::Role;
use quorate_server::ServerNode;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Connects and opens a session with this TTL.
async fn open_session(served: &TestServer, number: u64, millis: u64) -> (TestClient, String) {
    let mut client = TestClient::connect(served).await;
    let session = client.request(&format!("LOCK.OPEN {number} {millis}")).await;
    assert!(session.parse::<u64>().is_ok(), "{session}");
    (client, session)
}

fn parse_token(reply: &str) -> u64 {
    reply.parse().unwrap_or_else(|_| panic!("not a token: {reply}"))
}

#[tokio::test]
async fn shutdown_answers_waiters_but_keeps_their_place() {
    let data = data_directory();
    let mut nodes = cluster(3, &data).await;
    let ((_one, one), (_other, other)) = (nodes.remove(0), nodes.remove(0));
    let (mut ann, holder) = open_session(&other, 1, 3_600_000).await;
    let (mut bob, session) = open_session(&one, 2, 3_600_000).await;
    let granted = ann.request(&format!("LOCK.ACQUIRE {holder} x")).await;
    let acquire = format!("LOCK.ACQUIRE {session} x");
    bob.send_words(&acquire).await;
    // The error comes whether the acquire was queued already or not.
    tokio::task::yield_now().await;
    one.stop.send_replace(true);
    let reply = bob.next_reply().await;
    assert!(reply.starts_with("CLUSTERDOWN this node is stopping") || reply == "closed", "{reply}");
    let mut bob = TestClient::connect(&other).await;
    bob.send_words(&acquire).await;
    ann.assert_replies(&[(&format!("LOCK.RELEASE {holder} x {granted}"), "1")]).await;
    assert!(parse_token(&bob.next_reply().await) > parse_token(&granted));
}

#[tokio::test]
async fn acquire_returns_nil_after_its_timeout() {
    let data = data_directory();
    let nodes = cluster(3, &data).await;
    let (mut ann, holder) = open_session(&nodes[0].1, 1, 3_600_000).await;
    let (mut bob, session) = open_session(&nodes[1].1, 2, 3_600_000).await;
    let granted = ann.request(&format!("LOCK.ACQUIRE {holder} x")).await;
    let start = Instant::now();
    bob.assert_replies(&[(&format!("LOCK.ACQUIRE {session} x 300"), "nil")]).await;
    let took = start.elapsed();
    assert!((Duration::from_millis(300)..Duration::from_secs(30)).contains(&took), "{took:?}");
    ann.assert_replies(&[(&format!("LOCK.RELEASE {holder} x {granted}"), "1")]).await;
    ann.assert_replies(&[(&format!("LOCK.RELEASE {session} x {granted}"), "0")]).await;
}

pub(crate) async fn wait_for_leader(nodes: &[(Arc<ServerNode>, TestServer)]) -> usize {
    for at in (0..nodes.len()).cycle().take(60_000) {
        if nodes[at]
            .0
            .frontend()
            .raft_status()
            .await
            .ok()
            .flatten()
            .is_some_and(|status| status.role == Role::Leader)
        {
            return at;
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    panic!("no leader in time");
}

#[tokio::test]
async fn lock_and_waiter_survive_leader_failure() {
    let data = data_directory();
    let mut nodes = cluster(3, &data).await;
    let leader = wait_for_leader(&nodes).await;
    let (mut ann, holder) = open_session(&nodes[leader].1, 1, 3_600_000).await;
    let granted = ann.request(&format!("LOCK.ACQUIRE {holder} x")).await;
    let (mut bob, session) = open_session(&nodes[(leader + 1) % 3].1, 2, 3_600_000).await;
    bob.send_words(&format!("LOCK.ACQUIRE {session} x")).await;
    let mut eve = TestClient::connect(&nodes[(leader + 2) % 3].1).await;
    let (stopped, _served) = nodes.remove(leader);
    stopped.shutdown().await;
    // Ann reconnects to another node.
    eve.assert_replies(&[("LOCK.OPEN 1 3600000", &holder)]).await;
    eve.assert_replies(&[(&format!("LOCK.ACQUIRE {holder} x"), &granted)]).await;
    eve.assert_replies(&[(&format!("LOCK.RELEASE {holder} x {granted}"), "1")]).await;
    assert!(parse_token(&bob.next_reply().await) > parse_token(&granted));
}

#[tokio::test]
async fn released_lock_is_granted_by_one_commit_and_no_timer() {
    let data = data_directory();
    let nodes = cluster(3, &data).await;
    let leader = wait_for_leader(&nodes).await;
    let (mut ann, holder) = open_session(&nodes[leader].1, 1, 3_600_000).await;
    let (mut bob, waiter) = open_session(&nodes[(leader + 1) % 3].1, 2, 3_600_000).await;
    let commit_index = async || {
        let status = nodes[leader].0.frontend().raft_status().await;
        status.ok().flatten().expect("it runs").commit.get()
    };

    without_timers(async {
        let granted = ann.request(&format!("LOCK.ACQUIRE {holder} x")).await;
        bob.send_words(&format!("LOCK.ACQUIRE {waiter} x")).await;
        ann.wait_for_waiter().await;
        let before = commit_index().await;

        ann.assert_replies(&[(&format!("LOCK.RELEASE {holder} x {granted}"), "1")]).await;
        assert!(parse_token(&bob.next_reply().await) > parse_token(&granted));
        assert_eq!(commit_index().await, before + 1);
    })
    .await;
}

/// Claims a step. Returns its saga, operation and token.
async fn claim(client: &mut TestClient, request: &str) -> (String, String, String) {
    let reply = client.request(request).await;
    let fields: Vec<_> = reply.trim_matches(['[', ']']).split(' ').collect();
    let [saga, _, operation, token, ..] = fields[..] else { panic!("{request}: {reply}") };
    (saga.trim_matches('"').to_owned(), operation.trim_matches('"').to_owned(), token.to_owned())
}

#[tokio::test]
async fn claims_find_the_steps_of_all_sagas() {
    let data = data_directory();
    let nodes = cluster(3, &data).await;
    let mut one = TestClient::connect(&nodes[0].1).await;
    let mut other = TestClient::connect(&nodes[1].1).await;
    for number in 0..20 {
        one.send_words(&format!("SAGA.START task:{number} STEP tasks x")).await;
    }
    for _ in 0..20 {
        assert_eq!(one.next_reply().await, "OK");
    }
    let mut claimed = BTreeSet::new();
    for _ in 0..20 {
        let (saga, _, token) = claim(&mut other, "SAGA.CLAIM tasks w 60000 30000").await;
        assert_eq!(other.request(&format!("SAGA.DONE {saga} {token}")).await, "1");
        claimed.insert(saga);
    }
    assert_eq!(claimed.len(), 20);
    assert_eq!(other.request("SAGA.CLAIM tasks w 60000").await, "nil");

    // A claim that waits gets a step that is started through another node.
    other.send_words("SAGA.CLAIM tasks w 60000 60000").await;
    assert_eq!(one.request("SAGA.START late STEP tasks x").await, "OK");
    assert!(other.next_reply().await.starts_with("[\"late\" 0 \"action\""));
}
