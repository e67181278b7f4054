//! Clients of several nodes that use the same channels, collections and keys at the same time.

use crate::support::{TestClient, cluster, data_directory, without_timers};
use tokio::sync::Mutex;

/// Tests that keep all processors busy take turns. Together, they make requests time out, also in other
/// tests.
static FULL_LOAD: Mutex<()> = Mutex::const_new(());

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_reaches_subscribers_at_all_nodes_if_its_transaction_takes_effect() {
    let data = data_directory();
    let nodes = cluster(3, &data).await;
    let mut subscribers = Vec::new();
    for (_, served) in &nodes {
        let mut subscriber = TestClient::connect(served).await;
        subscriber.assert_replies(&[("SUBSCRIBE a", "[\"subscribe\" \"a\" 1]")]).await;
        subscribers.push(subscriber);
    }
    let (_, served) = &nodes[0];
    let (mut publisher, mut other) = (TestClient::connect(served).await, TestClient::connect(served).await);
    publisher.assert_replies(&[("PUBLISH a 1", "1")]).await;
    let script = "redis.call('MSET', 'k', 1, 'l', 1, 'm', 1, 'n', 1) return redis.call('PUBLISH', 'a', '2')";
    publisher.send_parts(&["EVAL", script, "0"]).await;
    assert_eq!(publisher.next_reply().await, "1");
    publisher.assert_replies(&[("WATCH k", "OK"), ("MULTI", "OK"), ("PUBLISH a lost", "QUEUED")]).await;
    other.assert_replies(&[("SET k 2", "OK")]).await;
    publisher
        .assert_replies(&[
            ("EXEC", "nil"),
            ("MULTI", "OK"),
            ("SET k 3", "QUEUED"),
            ("PUBLISH a 3", "QUEUED"),
            ("EXEC", "[OK 1]"),
        ])
        .await;
    for subscriber in &mut subscribers {
        let mut received = Vec::new();
        for _ in 0..3 {
            received.push(subscriber.next_reply().await);
        }
        assert_eq!(received, ["1", "2", "3"].map(|payload| format!("[\"message\" \"a\" \"{payload}\"]")));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn element_pushed_at_one_node_ends_the_wait_at_another() {
    let data = data_directory();
    let nodes = cluster(3, &data).await;
    let (mut waiting, mut pushing) =
        (TestClient::connect(&nodes[0].1).await, TestClient::connect(&nodes[1].1).await);
    waiting.send_words("BLMOVE l done LEFT LEFT 60").await;
    pushing.assert_replies(&[("SET unrelated 1", "OK"), ("LPUSH l job", "1")]).await;
    assert_eq!(waiting.next_reply().await, "\"job\"");
    pushing.assert_replies(&[("LLEN l", "0"), ("LRANGE done 0 -1", "[\"job\"]"), ("WAIT 2 100", "1")]).await;
}

#[tokio::test]
async fn large_elements_move_and_too_large_arguments_are_refused() {
    let data = data_directory();
    let nodes = cluster(1, &data).await;
    let mut client = TestClient::connect(&nodes[0].1).await;
    let (element, key) = ("x".repeat(500 * 1024), "x".repeat(1900 * 1024));
    client.assert_replies(&[(&format!("RPUSH l {element}"), "1")]).await;
    for number in 0..4 {
        let (from, to) = (if number == 0 { "l".to_owned() } else { format!("l{}", number - 1) }, number);
        client.assert_replies(&[(&format!("LMOVE {from} l{to} LEFT LEFT"), &*format!("{element:?}"))]).await;
    }
    for command in [
        format!("BLPOP {key} 1"),
        format!("LMOVE l3 {key} LEFT LEFT"),
        format!("BLMOVE l3 {key} LEFT LEFT 1"),
        format!("XREAD STREAMS {key} 0"),
    ] {
        let reply = client.request(&command).await;
        assert!(reply.starts_with("ERR") && reply.contains("is longer than"), "{reply}");
    }
    client.assert_replies(&[("LLEN l3", "1")]).await;
}

/// Pushes without pause at the end from which elements move, until the test ends.
async fn push_for_ever(mut client: TestClient, list: String) {
    for number in 0..=u64::MAX {
        client.send_words(&format!("LPUSH {list} {number}")).await;
        client.next_reply().await;
    }
}

#[tokio::test]
async fn elements_move_while_others_push_without_pause() {
    const MOVES: u32 = 20;
    /// The pushes of the three producers measure the delay of a move, since a slow machine delays them too.
    const MAX_PUSHES_PER_MOVE: u32 = 100;
    let _turn = FULL_LOAD.lock().await;
    let data = data_directory();
    let nodes = cluster(3, &data).await;
    let [from, to] = ["jobs", "done"];
    let mut producers = tokio::task::JoinSet::new();
    for (_, server) in &nodes {
        producers.spawn(push_for_ever(TestClient::connect(server).await, from.to_owned()));
    }
    let mut client = TestClient::connect(&nodes[0].1).await;

    without_timers(async {
        for _ in 0..MOVES {
            let reply = client.request(&format!("BLMOVE {from} {to} LEFT LEFT 10")).await;
            assert!(reply.starts_with('"'), "{reply}");
        }
    })
    .await;
    drop(producers);

    client.assert_replies(&[(&format!("LLEN {to}"), &MOVES.to_string())]).await;
    let left: u32 = client.request(&format!("LLEN {from}")).await.parse().expect("a length");
    assert!(left < MOVES * MAX_PUSHES_PER_MOVE, "{left} pushes have overtaken {MOVES} moves");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: .ci/deep runs it"]
async fn scripts_on_all_nodes_end_while_others_write_their_key_without_pause() {
    const SCRIPTS: usize = 3;
    let _turn = FULL_LOAD.lock().await;
    let data = data_directory();
    let nodes = cluster(3, &data).await;
    for (write, script) in [
        ("INCR k", "return redis.call('INCRBY', KEYS[1], 2)"),
        ("LMOVE l l LEFT RIGHT", "return redis.call('RPUSH', KEYS[1], 'element')"),
    ] {
        let mut writers = tokio::task::JoinSet::<()>::new();
        for (_, server) in nodes.iter().cycle().take(6) {
            let mut client = TestClient::connect(server).await;
            writers.spawn(async move {
                loop {
                    client.request(write).await;
                }
            });
        }
        let key = write.split(' ').nth(1).expect("a key");
        let clients = nodes.iter().cycle().take(6).map(async |(_, server)| {
            let mut client = TestClient::connect(server).await;
            for _ in 0..SCRIPTS {
                client.send_parts(&["EVAL", script, "1", key]).await;
                let reply = client.next_reply().await;
                assert!(reply.parse::<i64>().is_ok(), "{write}: {reply}");
            }
        });
        futures_util::future::join_all(clients).await;
    }
}
