//! Claims about [`TestCluster`].

use std::time::Duration;

use quorate::NodeId;
use quorate_tokio::node::{PendingOutcome, TestCluster};
use tokio::time::{sleep, timeout};

use crate::adder::{Adder, Outcome, Request};
use crate::{ONE, THREE, TIMEOUT, TWO, settings};

const SHORT: Duration = Duration::from_millis(100);

/// Three nodes that have completed one addition of node one.
async fn start() -> TestCluster<Adder> {
    let cluster = TestCluster::start(3, settings).await.expect("the nodes start");
    assert_eq!(outcome(submit(&cluster).await).await, Outcome::Added(1));
    cluster
}

async fn submit(cluster: &TestCluster<Adder>) -> PendingOutcome<Adder> {
    cluster.handle(ONE).submit(Request::Add(1)).await.expect("the node runs")
}

async fn outcome(pending: PendingOutcome<Adder>) -> Outcome {
    timeout(TIMEOUT, pending).await.expect("the addition completes").expect("the node runs")
}

/// The sum of node one, as node `at` knows it.
async fn total(cluster: &TestCluster<Adder>, at: NodeId) -> u64 {
    cluster.handle(at).inspect(|adder| adder.total(ONE)).await.expect("the node runs")
}

#[tokio::test]
async fn cut_link_drops_messages_until_healed() {
    let mut cluster = start().await;
    cluster.cut(ONE, TWO);
    let mut pending = submit(&cluster).await;
    timeout(SHORT, &mut pending).await.expect_err("the link is cut");
    let reaches_third = async {
        while total(&cluster, THREE).await != 2 {
            sleep(Duration::from_millis(2)).await;
        }
    };
    timeout(TIMEOUT, reaches_third).await.expect("the third node has the addition");

    cluster.restart(TWO).await.expect("the node starts");
    timeout(SHORT, &mut pending).await.expect_err("a restart heals no link");

    cluster.heal(ONE, TWO);
    assert_eq!(outcome(pending).await, Outcome::Added(2));
}

#[tokio::test]
async fn isolated_node_reaches_no_peer_until_all_links_are_healed() {
    let mut cluster = start().await;
    cluster.isolate(ONE);
    let mut pending = submit(&cluster).await;
    timeout(SHORT, &mut pending).await.expect_err("the node is isolated");
    assert_eq!([total(&cluster, TWO).await, total(&cluster, THREE).await], [1, 1]);

    cluster.heal_all();
    assert_eq!(outcome(pending).await, Outcome::Added(2));
}
