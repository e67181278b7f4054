//! The commands of a connection take effect in the order in which they were sent, on nodes with logs and wait
//! queues.

use crate::support::{TestClient, TestServer, cluster, data_directory};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::task::JoinSet;

/// Repetitions in a test, so that a wrong order is likely to show.
const ROUNDS: u64 = 40;

/// Four names with this prefix.
fn names(prefix: &str) -> Vec<String> {
    (0..4).map(|number| format!("{prefix}{number}")).collect()
}

/// The numbers in some replies. Null counts as 0.
fn numbers(replies: &[String]) -> Vec<u64> {
    let words =
        replies.iter().flat_map(|reply| reply.split(' ')).map(|word| word.trim_matches(['[', ']', '"']));
    words.map(|word| if word == "nil" { 0 } else { word.parse().expect("a number") }).collect()
}

/// Clients that repeat a pipeline, and check its replies.
#[derive(Default)]
struct Bystanders {
    tasks: JoinSet<()>,
    is_over: Arc<AtomicBool>,
}

impl Bystanders {
    async fn add(&mut self, served: &TestServer, requests: &[String], check: fn(&[String])) {
        let (mut client, requests) = (TestClient::connect(served).await, requests.to_vec());
        let is_over = Arc::clone(&self.is_over);
        self.tasks.spawn(async move {
            while !is_over.load(Ordering::Relaxed) {
                let replies = client.pipeline(&requests).await;
                // A busy machine may let a request time out.
                if !replies
                    .iter()
                    .any(|reply| reply.starts_with("TRYAGAIN") || reply.starts_with("CLUSTERDOWN"))
                {
                    check(&replies);
                }
            }
        });
    }

    async fn end(self) {
        self.is_over.store(true, Ordering::Relaxed);
        self.tasks.join_all().await;
    }
}

/// Checks keys that are read in the opposite order of their writes.
fn assert_ascending(replies: &[String]) {
    assert!(numbers(replies).is_sorted(), "a later write was seen without an earlier one: {replies:?}");
}

/// Sets these keys to 1, then to 2, and so on, in one pipeline for each number.
async fn count_up(served: &TestServer, keys: &[String]) {
    let mut client = TestClient::connect(served).await;
    for round in 1..=ROUNDS {
        let sets: Vec<_> = keys.iter().map(|key| format!("SET {key} {round}")).collect();
        assert_eq!(client.pipeline(&sets).await, vec!["OK"; keys.len()]);
    }
}

#[tokio::test]
async fn read_does_not_overtake_one_that_waits_for_a_locked_key() {
    let data = data_directory();
    let (nodes, mut others) = (cluster(1, &data).await, Bystanders::default());
    let served = &nodes[0].1;
    // It locks the flag for writing, and never changes it.
    let deletes = names("k").into_iter().map(|key| format!("DEL {key}"));
    let locking =
        ["MULTI".to_owned()].into_iter().chain(deletes).chain(["PERSIST {t}flag", "EXEC"].map(String::from));
    others.add(served, &locking.collect::<Vec<_>>(), |_| ()).await;
    for _ in 0..3 {
        others.add(served, &["GET {t}flag", "GET {t}data"].map(String::from), assert_ascending).await;
    }
    count_up(served, &["{t}data".to_owned(), "{t}flag".to_owned()]).await;
    others.end().await;
}

#[tokio::test]
async fn other_nodes_see_writes_to_several_keys_in_order() {
    let data = data_directory();
    let (nodes, mut others) = (cluster(3, &data).await, Bystanders::default());
    let keys = names("k");
    let reads: Vec<_> = keys.iter().rev().map(|key| format!("GET {key}")).collect();
    for (_, served) in &nodes {
        others.add(served, &reads, assert_ascending).await;
    }
    count_up(&nodes[0].1, &keys).await;
    others.end().await;
}

#[tokio::test]
async fn other_nodes_deliver_messages_in_order() {
    let data = data_directory();
    let nodes = cluster(3, &data).await;
    let (mut publisher, mut subscriber) =
        (TestClient::connect(&nodes[0].1).await, TestClient::connect(&nodes[1].1).await);
    subscriber.request("PSUBSCRIBE *").await;
    let (channels, mut requests) = (names("c"), Vec::new());
    for (number, channel) in (0..ROUNDS).zip(channels.iter().cycle()) {
        let publish = format!("PUBLISH {channel} {number}");
        match number % 3 {
            0 => {
                requests.extend(["MULTI".to_owned(), format!("SET {channel} v"), publish, "EXEC".to_owned()])
            }
            _ => requests.push(publish),
        }
    }
    publisher.pipeline(&requests).await;
    for number in 0..ROUNDS {
        let message = subscriber.next_reply().await;
        assert!(message.ends_with(&format!(" \"{number}\"]")), "{number}: {message}");
    }
}

#[tokio::test]
async fn subscription_begins_after_earlier_messages() {
    let data = data_directory();
    let nodes = cluster(1, &data).await;
    let mut client = TestClient::connect(&nodes[0].1).await;
    let replies = client.pipeline(&["PUBLISH c early", "SUBSCRIBE c", "UNSUBSCRIBE c"]).await;
    assert_eq!(replies, ["0", "[\"subscribe\" \"c\" 1]", "[\"unsubscribe\" \"c\" 0]"]);
}

#[tokio::test]
async fn changes_of_users_keep_their_place() {
    let data = data_directory();
    let nodes = cluster(3, &data).await;
    let (mut admin, mut other) =
        (TestClient::connect(&nodes[0].1).await, TestClient::connect(&nodes[1].1).await);
    let requests = ["ACL SETUSER ann on nopass ~* +@all", "ACL DELUSER ann", "ACL USERS"];
    assert_eq!(admin.pipeline(&requests).await, ["OK", "1", "[\"default\"]"]);
    admin.assert_replies(&[("ACL SETUSER ann on nopass ~* +@all", "OK")]).await;
    let replies = other.pipeline(&["AUTH ann any", "ACL SETUSER ann -get", "GET k"]).await;
    assert!(replies[..2] == ["OK", "OK"] && replies[2].starts_with("NOPERM"), "{replies:?}");
}

#[tokio::test]
async fn sagas_start_in_order() {
    let data = data_directory();
    let nodes = cluster(1, &data).await;
    let mut client = TestClient::connect(&nodes[0].1).await;
    let starts = (0..ROUNDS).rev().map(|number| format!("SAGA.START {{t}}{number} STEP queue payload"));
    let claims = (0..ROUNDS).map(|_| "SAGA.CLAIM queue worker 60000".to_owned());
    let replies = client.pipeline(&starts.chain(claims).collect::<Vec<_>>()).await;
    for (number, claimed) in (0..ROUNDS).rev().zip(&replies[ROUNDS as usize..]) {
        assert!(claimed.starts_with(&format!("[\"{{t}}{number}\" ")), "{number}: {claimed}");
    }
}
