//! The metrics of a replica, in the registry of its program.

use std::time::Duration;

use prometheus_client::registry::Registry;
use quorate_tokio::{EntryMeta, Replica, State, StateMachine};

use crate::nodes::{Hosts, List, kill, leader, ready, within};

fn scrape<S: StateMachine>(node: &Replica<S>) -> String {
    let mut registry = Registry::default();
    registry.register_collector(node.metrics());
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, &registry).expect("a string has space");
    text
}

fn sample<S: StateMachine>(node: &Replica<S>, name: &str) -> Option<f64> {
    let prefix = format!("quorate_{name} ");
    scrape(node).lines().find_map(|line| line.strip_prefix(&prefix)?.parse().ok())
}

async fn until(holds: impl Fn() -> bool) {
    within(async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
}

#[tokio::test]
async fn metrics_count_commands() {
    let hosts = Hosts::new();
    let node = ready(hosts.unlisted::<List>(0).alone()).await;
    let (_, index) = node.request(1).await.expect("it runs");

    for name in ["commit_seconds_count", "members", "is_leader"] {
        assert_eq!(sample(&node, name), Some(1.0), "{name}");
    }
    let term = node.node().inspect(|log| log.status().term.get()).await.expect("it runs");
    assert_eq!(sample(&node, "term"), Some(term as f64));
    assert!(sample(&node, "applied_index") >= Some(index.get() as f64));

    let documented = include_str!("../../../../docs/server/reference/metrics.md");
    for name in scrape(&node).lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next()) {
        assert!(documented.contains(name), "docs/server/reference/metrics.md lacks {name}");
    }
}

#[tokio::test]
async fn leader_shows_the_lag_of_each_peer() {
    let hosts = Hosts::new();
    let mut nodes = hosts.three::<List>().await;
    let at = leader(&hosts, &nodes[0]).await;
    nodes.rotate_left(at);
    let [live, dead] =
        [1, 2].map(|at| format!("peer_missing_entries{{peer=\"{}\"}}", nodes[at].node().id().get()));

    kill(nodes.remove(2)).await;
    for number in 0..5 {
        nodes[0].command(number).await.expect("a majority runs");
    }
    until(|| sample(&nodes[0], &dead) >= Some(5.0) && sample(&nodes[0], &live) == Some(0.0)).await;
    assert_eq!(sample(&nodes[1], &dead), Some(0.0), "only a leader knows it");
}

/// Keeps the text of its last command, which takes it 5 ms.
#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
struct Slow(String);

impl State for Slow {
    type Command = String;
    type Reply = ();

    fn apply(&mut self, _: EntryMeta, text: &String) {
        std::thread::sleep(Duration::from_millis(5));
        self.0.clone_from(text);
    }
}

#[tokio::test]
async fn metrics_have_the_time_in_apply_and_the_snapshots() {
    let hosts = Hosts::new();
    let node = ready(hosts.unlisted::<Slow>(0).alone().limits(|limits| limits.window_bytes = 4 << 20)).await;
    assert_eq!(sample(&node, "snapshot_bytes"), None);

    for _ in 0..20 {
        node.command("x".repeat(200_000)).await.expect("it runs");
    }
    assert!(sample(&node, "apply_seconds_sum") >= Some(0.1), "{}", scrape(&node));

    until(|| sample(&node, "snapshot_bytes").is_some()).await;
    for name in ["snapshot_seconds_sum", "snapshot_pause_seconds_count"] {
        assert!(sample(&node, name) > Some(0.0), "{name}");
    }
}
