//! Hashes, lists, sets and sorted sets. The end-to-end tests compare all commands with Redis.

use crate::support::{TestClient, cluster, serve};
use quorate_server::{MemoryStore, Store};
use std::sync::Arc;
use std::time::{Duration, Instant};

#[tokio::test]
async fn collections_work_in_transactions_and_scripts() {
    let served = serve(Arc::new(MemoryStore::with_groups(4)), 100).await;
    let mut client = TestClient::connect(&served).await;
    client
        .assert_replies(&[
            ("MULTI", "OK"),
            ("HSET h f 1 g 2", "QUEUED"),
            ("HINCRBY h f 41", "QUEUED"),
            ("ZADD z 2 b 1 a", "QUEUED"),
            ("RPUSH l x y", "QUEUED"),
            ("GET h", "QUEUED"),
            ("EXEC", "[2 42 2 2 WRONGTYPE Operation against a key holding the wrong kind of value]"),
            ("MULTI", "OK"),
            ("RPOPLPUSH l l", "QUEUED"),
            ("EXEC", "[\"y\"]"),
            ("EXPIRE h 100", "1"),
            ("RENAME h h2", "OK"),
            ("TTL h2", "100"),
            ("HGETALL h2", "[\"f\" \"42\" \"g\" \"2\"]"),
        ])
        .await;
    let semaphore = "redis.call('ZREMRANGEBYSCORE', KEYS[1], '-inf', ARGV[1] - 10)
        if redis.call('ZCARD', KEYS[1]) >= 2 then return 0 end
        return redis.call('ZADD', KEYS[1], ARGV[1], ARGV[2])";
    for (time, holder, reply) in [("5", "a", "1"), ("6", "b", "1"), ("7", "c", "0"), ("15", "c", "1")] {
        client.send_parts(&["EVAL", semaphore, "1", "semaphore", time, holder]).await;
        assert_eq!(client.next_reply().await, reply, "{holder}");
    }
}

#[tokio::test]
async fn sets_and_sorted_sets_are_combined_by_score() {
    let served = serve(Arc::new(MemoryStore::with_groups(4)), 100).await;
    let mut client = TestClient::connect(&served).await;
    let conversation = [
        ("ZADD scores 1 a 2 b", "2"),
        ("SADD names b c", "2"),
        ("ZUNIONSTORE all 2 scores names WEIGHTS 10 1", "3"),
        ("ZRANGE all 0 -1 WITHSCORES", "[\"c\" \"1\" \"a\" \"10\" \"b\" \"21\"]"),
        ("ZINTERSTORE common 2 scores names AGGREGATE MAX", "1"),
        ("ZSCORE common b", "\"2\""),
    ];
    client.assert_replies(&conversation).await;
}

#[tokio::test]
async fn elements_are_sorted_by_the_values_of_other_keys() {
    let served = serve(Arc::new(MemoryStore::with_groups(4)), 100).await;
    let mut client = TestClient::connect(&served).await;
    let conversation = [
        ("RPUSH ids 10 9 8 7", "4"),
        ("SORT ids", "[\"7\" \"8\" \"9\" \"10\"]"),
        ("SORT ids ALPHA DESC LIMIT 1 2", "[\"8\" \"7\"]"),
        ("MSET rank:7 3 rank:8 1 rank:9 2", "OK"),
        ("HSET user:9 name ann", "1"),
        ("SORT ids BY rank:* GET # GET user:*->name", "[\"10\" nil \"8\" nil \"9\" \"ann\" \"7\" nil]"),
        ("SORT ids BY rank:* DESC LIMIT 0 2 STORE best", "2"),
        ("LRANGE best 0 -1", "[\"7\" \"9\"]"),
        ("SORT_RO ids STORE best", "ERR syntax error"),
        ("SET rank:7 high", "OK"),
        ("SORT ids BY rank:*", "ERR One or more scores can't be converted into double"),
    ];
    client.assert_replies(&conversation).await;
}

#[tokio::test]
async fn list_is_searched_from_either_end_up_to_a_length() {
    let served = serve(Arc::new(MemoryStore::default()), 100).await;
    let mut client = TestClient::connect(&served).await;
    let conversation = [
        ("RPUSH l a b c a b c a", "7"),
        ("LPOS l a", "0"),
        ("LPOS l a RANK 2", "3"),
        ("LPOS l a RANK -1", "6"),
        ("LPOS l a COUNT 0 RANK 2", "[3 6]"),
        ("LPOS l a COUNT 2 RANK -1", "[6 3]"),
        ("LPOS l a RANK -2 COUNT 5 MAXLEN 4", "[3]"),
        ("LPOS l c MAXLEN 2", "nil"),
        ("LPOS none a COUNT 0", "[]"),
        ("LPOS l a COUNT", "ERR syntax error"),
        ("LPOS l a RANK 0", "ERR RANK can't be zero: the first match has 1, and the last one -1"),
    ];
    client.assert_replies(&conversation).await;
}

#[tokio::test]
async fn scores_sets_and_maps_have_their_types_in_resp3() {
    let served = serve(Arc::new(MemoryStore::default()), 100).await;
    let mut client = TestClient::connect(&served).await;
    client
        .send_bytes(
            b"HELLO 3\r\nZADD z 1.5 a\r\nZSCORE z a\r\nZRANGE z 0 -1 WITHSCORES\r\nZPOPMIN z\r\nSADD s a\r\n\
              SMEMBERS s\r\nHSET h f v\r\nHGETALL h\r\nSUNION s\r\nZADD z 2 b 3 c\r\nBZPOPMIN z 1\r\nMULTI\r\n\
              BZPOPMAX z 1\r\nSINTER s\r\nEXEC\r\nQUIT\r\n",
        )
        .await;
    let received = String::from_utf8(client.read_to_end().await).expect("text");
    let expected = ":1\r\n,1.5\r\n*1\r\n*2\r\n$1\r\na\r\n,1.5\r\n*2\r\n$1\r\na\r\n,1.5\r\n:1\r\n~1\r\n$1\r\na\r\n\
                    :1\r\n%1\r\n$1\r\nf\r\n$1\r\nv\r\n~1\r\n$1\r\na\r\n:2\r\n*3\r\n$1\r\nz\r\n$1\r\nb\r\n,2\r\n\
                    +OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n*3\r\n$1\r\nz\r\n$1\r\nc\r\n,3\r\n~1\r\n$1\r\na\r\n+OK\r\n";
    assert!(received.ends_with(expected), "{received}");
}

#[tokio::test]
async fn waiting_clients_get_elements_in_order_or_time_out() {
    let served = serve(Arc::new(MemoryStore::with_groups(4)), 100).await;
    let mut pushing = TestClient::connect(&served).await;
    let mut waiting = Vec::new();
    for number in 0..3 {
        let mut client = TestClient::connect(&served).await;
        client.send_words("BLPOP other l 60").await;
        // Until it waits.
        tokio::time::sleep(Duration::from_millis(100)).await;
        waiting.push((number, client));
    }
    pushing.assert_replies(&[("RPUSH l 0 1 2", "3")]).await;
    for (number, client) in &mut waiting {
        assert_eq!(client.next_reply().await, format!("[\"l\" \"{number}\"]"));
    }
    pushing
        .assert_replies(&[
            ("BRPOP l 0.01", "nil"),
            ("BLPOP l x", "ERR timeout is not a float or out of range"),
            ("ZADD z 1 a", "1"),
            ("BZPOPMIN l z 1", "[\"z\" \"a\" \"1\"]"),
            ("RPUSH l a", "1"),
            ("BLMOVE l l2 LEFT RIGHT 1", "\"a\""),
            ("LRANGE l2 0 -1", "[\"a\"]"),
        ])
        .await;
}

#[tokio::test]
async fn client_keeps_its_place_while_others_get_elements() {
    let served = serve(Arc::new(MemoryStore::with_groups(4)), 100).await;
    let mut pushing = TestClient::connect(&served).await;
    let mut waiting = Vec::new();
    for command in ["BLPOP l 60", "BRPOP other l 60", "BLMOVE l done LEFT LEFT 60", "BLPOP l l 60"] {
        let mut client = TestClient::connect(&served).await;
        client.send_words(command).await;
        // Until it waits.
        tokio::time::sleep(Duration::from_millis(100)).await;
        waiting.push(client);
    }
    // Those who wait for a list pass a key of another type.
    pushing.assert_replies(&[("SET other text", "OK")]).await;
    for (client, reply) in
        waiting.iter_mut().zip(["[\"l\" \"a\"]", "[\"l\" \"a\"]", "\"a\"", "[\"l\" \"a\"]"])
    {
        pushing.assert_replies(&[("RPUSH l a", "1")]).await;
        assert_eq!(client.next_reply().await, reply);
        // Until the next client has looked.
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn element_pushed_at_one_node_ends_the_wait_at_another() {
    let data = tempfile::tempdir().expect("a directory");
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
    let data = tempfile::tempdir().expect("a directory");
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
        format!("XREADGROUP GROUP g {key} STREAMS s >"),
    ] {
        let reply = client.request(&command).await;
        assert!(reply.starts_with("ERR") && reply.contains("is longer than"), "{reply}");
    }
    client.assert_replies(&[("LLEN l3", "1")]).await;
}

/// Pushes without pause at the end from which elements move, until the test ends.
async fn push_for_ever(mut client: TestClient, list: String) {
    for number in 0_u64.. {
        client.send_words(&format!("LPUSH {list} {number}")).await;
        client.next_reply().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn elements_move_while_others_push_without_pause() {
    const MOVES: u32 = 20;
    /// Most of this is for a busy machine.
    const TIME_FOR_ONE: Duration = Duration::from_secs(1);
    let data = tempfile::tempdir().expect("a directory");
    let nodes = cluster(3, &data).await;
    let group = |key: &str| nodes[0].0.placement().group(key.as_bytes());
    let distant = (0..).map(|number| format!("done:{number}")).find(|key| group(key) != group("{jobs}"));
    for (from, to) in [("{jobs}:1", "{jobs}:done"), ("{jobs}:2", &distant.expect("there are four groups"))] {
        let mut producers = tokio::task::JoinSet::new();
        for (_, server) in &nodes {
            producers.spawn(push_for_ever(TestClient::connect(server).await, from.to_owned()));
        }
        let mut client = TestClient::connect(&nodes[0].1).await;
        let started = Instant::now();
        for _ in 0..MOVES {
            client.send_words(&format!("BLMOVE {from} {to} LEFT LEFT 10")).await;
            let reply = client.next_reply().await;
            assert!(reply.starts_with('"'), "{reply}");
        }
        let elapsed = started.elapsed();
        client.assert_replies(&[(&format!("LLEN {to}"), &MOVES.to_string())]).await;
        assert!(elapsed < MOVES * TIME_FOR_ONE, "{MOVES} elements moved to {to} in {elapsed:?}");
    }
}

#[tokio::test]
async fn union_that_is_too_large_leaves_its_target_as_it_was() {
    let served = serve(Arc::new(MemoryStore::default()), 100).await;
    let mut client = TestClient::connect(&served).await;
    for (key, member) in [("{t}a", "x"), ("{t}b", "y"), ("{t}c", "z"), ("{t}out", "old")] {
        client.send_parts(&["SADD", key, &member.repeat(if key == "{t}out" { 1 } else { 400_000 })]).await;
        assert_eq!(client.next_reply().await, "1");
    }
    let reply = client.request("SUNIONSTORE {t}out {t}a {t}b {t}c").await;
    assert!(reply.starts_with("ERR"), "{reply}");
    assert_eq!(client.request("SMEMBERS {t}out").await, "[\"old\"]");
}

/// Both wait for the same key, which becomes a list.
#[tokio::test]
async fn element_is_not_announced_to_who_waits_for_another_type() {
    let served = serve(Arc::new(MemoryStore::with_groups(4)), 100).await;
    let mut clients = Vec::new();
    for request in ["BZPOPMIN k 0", "BLPOP k 0"] {
        let mut client = TestClient::connect(&served).await;
        client.send_words(request).await;
        tokio::time::sleep(Duration::from_millis(50)).await;
        clients.push(client);
    }
    let mut adding = TestClient::connect(&served).await;
    adding.assert_replies(&[("RPUSH k x", "1")]).await;
    let taken = tokio::time::timeout(Duration::from_secs(2), clients[1].next_reply()).await;
    assert_eq!(taken.expect("it is woken at once"), "[\"k\" \"x\"]");
}
