//! New clusters, and single nodes that get a list.

use std::time::Duration;

use quorate::CommandIndex;
use quorate::cluster::{Operation, Problem};
use quorate_tokio::{Locks, Replica};

use crate::nodes::{Hosts, List, kill, numbers, ready, status_where, within};

async fn token(node: &Replica<Locks>) -> u64 {
    let guard = within(node.lock("job")).await.expect("a majority runs");
    let token = guard.token();
    guard.release().await.expect("a majority runs");
    token
}

/// Stops the nodes, and deletes their data.
async fn wipe(hosts: &Hosts, nodes: Vec<Replica<Locks>>) {
    for (at, node) in nodes.into_iter().enumerate() {
        kill(node).await;
        std::fs::remove_dir_all(hosts.directory(at)).expect("it exists");
    }
}

#[tokio::test]
async fn tokens_rise_from_each_cluster_to_the_next() {
    let hosts = Hosts::new();
    let single = ready(hosts.unlisted::<Locks>(0).alone()).await;
    let mut tokens = vec![token(&single).await, token(&single).await];
    wipe(&hosts, vec![single]).await;

    // A bootstrap in a directory.
    let nodes = hosts.three::<Locks>().await;
    for node in &nodes {
        tokens.push(token(node).await);
    }
    wipe(&hosts, nodes).await;

    // A bootstrap on a running node.
    let mut nodes = Vec::new();
    for at in 0..3 {
        nodes.push(hosts.builder::<Locks>(at).start().await.expect("it starts"));
    }
    within(nodes[1].node().operate(Operation::Init)).await.expect("the list is empty");
    for node in &nodes {
        within(node.ready()).await.expect("it runs");
        tokens.push(token(node).await);
    }

    assert!(tokens.is_sorted_by(|earlier, later| earlier < later), "{tokens:?}");
    assert!(tokens[1] < 100, "a node that is alone starts at zero: {tokens:?}");
}

#[tokio::test]
async fn new_cluster_is_recovered_from_its_first_snapshot() {
    let hosts = Hosts::new();
    let node = ready(hosts.unlisted::<List>(0).init().expect("it is empty")).await;
    let index = node.command(7).await.expect("it runs");
    assert!(CommandIndex::new(index).to_log() > quorate::replicated::WallClock::MIN_INDEX);
    kill(node).await;

    let recovered = hosts.unlisted::<List>(1).recover([hosts.directory(0)]).expect("the log is intact");
    assert_eq!(numbers(&ready(recovered).await).await, [7]);
}

#[tokio::test]
async fn former_single_nodes_wait_until_one_of_them_has_a_majority() {
    let hosts = Hosts::new();
    let mut nodes = Vec::new();
    for at in 0..3 {
        let node = ready(hosts.unlisted::<List>(at).alone()).await;
        node.command(at as u32).await.expect("it runs");
        node.shutdown().await.expect("it stops");
        nodes.push(
            hosts.builder::<List>(at).timeout(Duration::from_secs(1)).start().await.expect("it starts"),
        );
    }

    let is_choice = |problem: &Problem| matches!(problem, Problem::SeveralClusters { is_doubtful: true, .. });
    for node in &nodes {
        status_where(node, |status| status.problems.iter().any(is_choice)).await;
        assert!(node.command(9).await.is_err() && node.try_lock("job").await.is_err());
    }

    for node in nodes {
        kill(node).await;
    }
    let _kept = hosts.builder::<List>(2).start().await.expect("it starts");
    std::fs::remove_dir_all(hosts.directory(0)).expect("it exists");
    assert_eq!(numbers(&ready(hosts.builder(0)).await).await, [2]);
}
