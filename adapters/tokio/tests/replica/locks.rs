//! Locks between the nodes.

use std::time::Duration;

use futures_util::FutureExt;
use quorate_tokio::{ErrorKind, Locks};
use tokio::time::sleep;

use crate::nodes::{Machines, TIMEOUT, kill, ready, within};

#[tokio::test(start_paused = true)]
async fn guard_renews_itself_and_passes_the_lock_on_when_it_is_dropped() {
    let machines = Machines::new();
    let nodes = machines.three::<Locks>().await;
    let first = nodes[0].lock("report").await.expect("it is free");
    // A request that is given up does not keep its place.
    assert!(tokio::time::timeout(Duration::from_secs(3), nodes[2].lock("report")).await.is_err());
    let mut second = Box::pin(nodes[1].lock("report"));
    assert!(tokio::time::timeout(Duration::from_secs(35), &mut second).await.is_err());
    assert!(nodes[2].try_lock("report").await.expect("a majority runs").is_none());
    assert!(!first.remaining().is_zero() && first.lost().now_or_never().is_none());

    let token = first.token();
    drop(first);
    let second = within(second).await.expect("it is next");
    assert!(second.token() > token);
    second.release().await.expect("it is held");
    assert!(nodes[2].try_lock("report").await.expect("a majority runs").is_some());
}

#[tokio::test(start_paused = true)]
async fn holder_that_is_cut_off_learns_of_its_loss_before_another_gets_the_lock() {
    let machines = Machines::new();
    let nodes = machines.three::<Locks>().await;
    let first = nodes[0].lock("report").await.expect("it is free");
    nodes[0].status().members.iter().for_each(|member| nodes[0].node().set_cut(member.id, true));
    let second =
        within(nodes[1].lock_with_ttl("report", Duration::from_secs(60))).await.expect("the lease ends");
    assert_eq!(first.lost().now_or_never().map(|error| error.kind()), Some(ErrorKind::LockLost));
    assert!(first.remaining().is_zero() && second.token() > first.token());
    first.release().await.expect_err("it is lost");
}

#[tokio::test(start_paused = true)]
async fn lock_is_lost_with_its_node_and_ends_after_a_restart() {
    let machines = Machines::new();
    let start = || ready(machines.unlisted::<Locks>(0).alone().snapshot_entries(4));
    let node = start().await;
    assert_eq!(node.lock(&"x".repeat(129)).await.expect_err("it is too long").kind(), ErrorKind::Refused);
    let guard = node.lock("report").await.expect("it is free");
    sleep(Duration::from_secs(20)).await;
    let stopping = node.clone();
    drop(node);
    tokio::time::resume();
    kill(stopping).await;
    assert!(guard.remaining().is_zero() && guard.lost().await.kind() == ErrorKind::LockLost);
    let node = start().await;
    assert!(node.try_lock("report").await.expect("it runs").is_none(), "its lease goes on");
    tokio::time::pause();
    assert!(within(node.lock("report")).await.expect("the lease ends").token() > guard.token());
}

#[tokio::test(start_paused = true)]
async fn shutdown_releases_the_locks_of_dropped_guards_only() {
    let machines = Machines::new();
    let start = || ready(machines.unlisted::<Locks>(0).alone());
    let (node, hour) = (start().await, Duration::from_secs(3600));
    let _held = node.lock_with_ttl("held", hour).await.expect("it is free");
    drop(node.lock_with_ttl("dropped", hour).await.expect("it is free"));
    node.shutdown().await.expect("it ran");
    let node = start().await;
    assert!(node.try_lock("dropped").await.expect("it runs").is_some());
    assert!(node.try_lock("held").await.expect("it runs").is_none());
}

#[tokio::test(start_paused = true)]
async fn shutdown_without_a_majority_gives_up_on_a_release() {
    let machines = Machines::new();
    let nodes = machines.three::<Locks>().await;
    let guard = nodes[0].lock("report").await.expect("it is free");
    nodes[0].status().members.iter().for_each(|member| nodes[0].node().set_cut(member.id, true));
    drop(guard);
    let shutdown = tokio::time::timeout(3 * TIMEOUT / 2, nodes[0].shutdown());
    assert_eq!(shutdown.await, Ok(Ok(())));
}
