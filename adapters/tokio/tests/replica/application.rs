//! A node and its own application: one that hangs or is slow, watchers, and the end of the node.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use quorate::cluster::Problem;
use quorate::machine::group::Stall;
use quorate::{EntryMeta, State};
use quorate_tokio::{Change, ErrorKind, Locks, MemoryDisk, Replica, StateMachine};

use crate::nodes::{Hosts, List, leader, ready, status_where, within};

/// Blocks the application of a node until the result is dropped.
async fn block<S: StateMachine>(node: &Replica<S>) -> mpsc::Sender<()> {
    let ((release, released), (begin, begun)) = (mpsc::channel(), tokio::sync::oneshot::channel());
    let node = (**node).clone();

    // The short timeout of the node must not expire before the read has begun.
    tokio::time::pause();
    tokio::spawn(async move { node.read_stale(move |_| (begin.send(()), released.recv())).await });
    within(begun).await.expect("the read begins");
    tokio::time::resume();
    release
}

#[tokio::test]
async fn leader_whose_application_hangs_says_so_hands_over_and_recovers() {
    let hosts = Hosts::new();
    let nodes = hosts.three_with::<List>(|node| node.timeout(Duration::from_secs(1))).await;
    let at = leader(&hosts, &nodes[0]).await;
    let (hung, blocked) = (&nodes[at], block(&nodes[at]).await);
    let is_stall = |problem: &Problem| matches!(problem, Problem::Stalled { stall: Stall::Application, .. });
    status_where(hung, |status| status.problems.iter().any(is_stall)).await;
    status_where(hung, |status| status.leader.is_some() && !status.is_leader).await;
    let error = within(hung.health()).await.expect_err("it hangs");
    assert!(error.to_string().contains("application"), "{error}");
    let error = within(hung.command(1)).await.expect_err("it hangs");
    assert_eq!((error.kind(), error.may_have_taken_effect()), (ErrorKind::Unavailable, false), "{error}");
    drop(blocked);
    within(async {
        while hung.health().await.is_err() {
            tokio::time::sleep(Duration::from_millis(20)).await
        }
    })
    .await;
}

#[tokio::test]
#[ignore = "slow: .ci/deep runs it"]
async fn requests_and_shutdown_end_although_the_application_hangs() {
    let hosts = Hosts::new();
    let node = ready(hosts.unlisted::<List>(0).alone().timeout(Duration::from_millis(500))).await;
    let _blocked = block(&node).await;
    let (command, read) = within(async { tokio::join!(node.command(1), node.read_stale(|_| ())) }).await;
    assert_eq!(
        [command.map(drop), read].map(|result| result.map_err(|error| error.kind())),
        [Err(ErrorKind::Unavailable); 2]
    );
    let error = within(node.shutdown()).await.expect_err("the state is still open");
    assert!(error.to_string().contains("does not return"), "{error}");
}

#[tokio::test]
async fn overload_has_no_effect_beyond_what_the_application_applies_in_time() {
    let hosts = Hosts::new();
    let node = ready(hosts.unlisted::<List>(0).alone().timeout(Duration::from_millis(500))).await;
    let blocked = block(&node).await;
    let results = within(join_all((0..2000).map(|number| node.command(number)))).await;
    drop(blocked);
    let is_in_doubt =
        |number: &u32| results[*number as usize].as_ref().is_err_and(|it| it.may_have_taken_effect());
    assert!((0..2000).filter(is_in_doubt).count() <= 64);
    let applied = node.wait_for(|list| Some(list.0.clone())).await.expect("it runs");
    assert!(applied.iter().all(is_in_doubt), "{applied:?}");
}

/// Replies with as many bytes as the command says.
#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
struct Echo;

impl State for Echo {
    type Command = usize;
    type Reply = String;

    fn apply(&mut self, _: EntryMeta, bytes: &usize) -> String {
        "x".repeat(*bytes)
    }
}

#[tokio::test]
async fn receiver_that_is_not_polled_keeps_a_limited_size() {
    let hosts = Hosts::new();
    let node = ready(hosts.unlisted::<Echo>(0).alone()).await;
    let mut changes = node.changes();
    for _ in 0..10 {
        node.command(5 << 20).await.expect("it runs");
    }
    node.shutdown().await.expect("it has run");
    assert_eq!(changes.next().await, Some(Change::Skipped));
    assert_eq!(std::iter::from_fn(|| changes.next().now_or_never().flatten()).count(), 3);
}

#[tokio::test]
async fn dropped_wait_frees_its_function_at_once() {
    let hosts = Hosts::new();
    let node = ready(hosts.unlisted::<List>(0).alone()).await;
    let captured = Arc::new(());
    let kept = Arc::clone(&captured);
    let mut wait = Box::pin(node.wait_for(move |_| false.then_some(Arc::clone(&kept))));
    assert!((&mut wait).now_or_never().is_none());
    node.read(|_| ()).await.expect("it runs");
    drop(wait);
    assert_eq!(Arc::strong_count(&captured), 1);
}

#[tokio::test]
async fn lock_requests_that_are_dropped_at_any_point_leave_no_session() {
    let hosts = Hosts::new();
    let disk = MemoryDisk::default();
    let locks = ready(hosts.unlisted::<Locks>(0).storage(disk.open()).alone()).await;
    let guard = locks.lock("report").await.expect("it is free");
    for commits in 0..4 {
        disk.set_paused(commits == 0);
        let mut request = Box::pin(locks.lock_with_ttl("report", Duration::from_secs(3600)));
        assert!((&mut request).now_or_never().is_none());
        for _ in 0..commits {
            locks.try_lock("report").await.expect("it runs");
        }
        locks.read_stale(|_| ()).await.expect("it runs");
        drop(request);
        disk.set_paused(false);
    }
    guard.release().await.expect("it runs");
    let sessions = || locks.node().inspect(|log| log.application().locks().totals().sessions);
    within(async { while sessions().await.expect("it runs") > 0 {} }).await;
}
