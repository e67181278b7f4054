//! Locks between the nodes.

use std::net::TcpListener;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{Either, join, select};
use quorate_tokio::{Error, ErrorKind, Locks, Mutex, Replica, Shards};
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::nodes::{Hosts, List, TIMEOUT, kill, numbers, ready, within};

#[tokio::test(start_paused = true)]
#[ignore = "slow: .ci/deep runs it"]
async fn guard_renews_itself_and_passes_the_lock_on_when_it_is_dropped() {
    let hosts = Hosts::new();
    let nodes = hosts.three::<Locks>().await;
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
    let hosts = Hosts::new();
    let nodes = hosts.three::<Locks>().await;
    let first = nodes[0].lock("report").await.expect("it is free");
    nodes[0].status().members.iter().for_each(|member| nodes[0].node().set_cut(member.id, true));
    let second =
        within(nodes[1].lock_with_ttl("report", Duration::from_secs(60))).await.expect("the lease expires");
    assert_eq!(first.lost().now_or_never().map(|error| error.kind()), Some(ErrorKind::LockLost));
    assert!(first.remaining().is_zero() && second.token() > first.token());
    let error = first.release().await.expect_err("it is lost").to_string();
    assert!(error.contains("no majority"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn lock_is_lost_with_its_node_and_ends_after_a_restart() {
    let hosts = Hosts::new();
    let start = || ready(hosts.unlisted::<Locks>(0).alone().snapshot_entries(4));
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
    assert!(node.try_lock("report").await.expect("it runs").is_none(), "its lease continues");
    tokio::time::pause();
    assert!(within(node.lock("report")).await.expect("the lease expires").token() > guard.token());
}

#[tokio::test(start_paused = true)]
async fn shutdown_releases_the_locks_of_dropped_guards_only() {
    let hosts = Hosts::new();
    let start = || ready(hosts.unlisted::<Locks>(0).alone());
    let (node, hour) = (start().await, Duration::from_secs(3600));
    let _held = node.lock_with_ttl("held", hour).await.expect("it is free");
    drop(node.lock_with_ttl("dropped", hour).await.expect("it is free"));
    node.shutdown().await.expect("it ran");
    let node = start().await;
    assert!(node.try_lock("dropped").await.expect("it runs").is_some());
    assert!(node.try_lock("held").await.expect("it runs").is_none());
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: .ci/deep runs it"]
async fn shutdown_without_a_majority_gives_up_on_a_release() {
    let hosts = Hosts::new();
    let nodes = hosts.three::<Locks>().await;
    let guard = nodes[0].lock("report").await.expect("it is free");
    nodes[0].status().members.iter().for_each(|member| nodes[0].node().set_cut(member.id, true));
    drop(guard);
    let shutdown = tokio::time::timeout(3 * TIMEOUT / 2, nodes[0].shutdown());
    assert_eq!(shutdown.await, Ok(Ok(())));
}

#[tokio::test(start_paused = true)]
async fn shared_lock_and_semaphore_admit_their_holders_beside_a_state() {
    let hosts = Hosts::new();
    let node = ready(hosts.unlisted::<List>(0).alone()).await;
    let readers =
        tokio::try_join!(node.lock_shared("table"), node.lock_shared("table")).expect("they share it");
    assert!(node.try_lock("table").await.expect("it runs").is_none());
    drop(readers);
    let _writer = within(node.lock("table")).await.expect("it is free");

    let (one, _two) =
        tokio::try_join!(node.semaphore("pool", 2), node.semaphore("pool", 2)).expect("two permits");
    let mut third = Box::pin(node.semaphore("pool", 2));
    assert!(tokio::time::timeout(Duration::from_secs(100), &mut third).await.is_err());
    drop(one);
    let third = within(third).await.expect("a permit is free");
    node.command_under(&third, 7).await.expect("it is held");
    assert_eq!(numbers(&node).await, [7]);
}

#[tokio::test(start_paused = true)]
async fn singleton_moves_on_when_its_node_is_cut_off_and_its_old_guard_changes_nothing() {
    let hosts = Hosts::new();
    let nodes = hosts.three::<List>().await;
    let stale = nodes[0].lock("other").await.expect("it is free");
    let (running, mut runs) = tokio::sync::mpsc::unbounded_channel();
    let only_one = std::sync::Arc::new(tokio::sync::Mutex::new(()));
    for (at, node) in nodes.iter().take(2).cloned().enumerate() {
        let (running, only_one) = (running.clone(), only_one.clone());
        tokio::spawn(async move {
            node.singleton("task", async |guard| {
                let _alone = only_one.try_lock().expect("the other task was dropped");
                node.command_under(&guard, at as u32).await.expect("it is held");
                running.send(at).expect("the test waits");
                std::future::pending::<()>().await;
            })
            .await
        });
        assert!(at > 0 || within(runs.recv()).await == Some(0));
    }
    let cut = |is_cut| nodes[0].status().members.iter().for_each(|it| nodes[0].node().set_cut(it.id, is_cut));
    cut(true);
    assert_eq!(within(runs.recv()).await, Some(1));
    let _next = within(nodes[1].lock("other")).await.expect("the lease expires");
    cut(false);
    let refused = within(nodes[0].command_under(&stale, 9)).await.expect_err("the lock has passed on");
    assert_eq!((refused.kind(), refused.may_have_taken_effect()), (ErrorKind::LockLost, false));
    assert_eq!(numbers(&nodes[2]).await, [0, 1]);
}

#[tokio::test(start_paused = true)]
async fn singleton_does_not_continue_after_a_pause_that_outlasts_its_lease() {
    let hosts = Hosts::new();
    let node = ready(hosts.unlisted::<Locks>(0).alone()).await;
    let (begun, resumed) = (Notify::new(), Notify::new());
    let mut singleton = Box::pin(node.singleton("task", async |_| {
        begun.notify_one();
        resumed.notified().await;
    }));
    within(select(&mut singleton, Box::pin(begun.notified()))).await;
    // The clock moves, and the node has no turn in which it would notice.
    tokio::time::advance(Duration::from_secs(60)).now_or_never();
    resumed.notify_one();
    assert_eq!(singleton.now_or_never(), None);
}

#[tokio::test(start_paused = true)]
async fn singleton_releases_its_lock_and_a_failed_release_keeps_its_result() {
    let hosts = Hosts::new();
    let nodes = hosts.three::<Locks>().await;
    let set_cut = |is_cut| {
        for member in nodes[0].status().members {
            nodes[0].node().set_cut(member.id, is_cut);
        }
    };

    assert_eq!(within(nodes[0].singleton("task", async |_| 1)).await, Ok(1));
    set_cut(true);
    assert!(nodes[1].try_lock("task").await.expect("a majority runs").is_some());
    set_cut(false);

    let lose_majority = async |_| {
        set_cut(true);
        2
    };
    assert_eq!(within(nodes[0].singleton("task", lose_majority)).await, Ok(2));
}

/// Spawns a singleton that reports when its task starts, and when that task is dropped.
fn spawn_outbox(node: &Replica<Locks>, at: usize, log: &Log) -> JoinHandle<Result<(), Error>> {
    struct Running(usize, Log);

    impl Drop for Running {
        fn drop(&mut self) {
            self.1.send((self.0, "ends")).ok();
        }
    }

    let (node, log) = (node.clone(), log.clone());
    tokio::spawn(async move {
        let task = async |_| {
            log.send((at, "starts")).ok();
            let _running = Running(at, log.clone());
            std::future::pending().await
        };
        node.singleton("outbox", task).await
    })
}

type Log = mpsc::UnboundedSender<(usize, &'static str)>;

async fn sessions(node: &Replica<Locks>) -> u64 {
    within(node.index()).await.expect("a majority runs");
    node.limits().await.expect("it runs").sessions.used
}

#[tokio::test]
async fn shutdown_frees_the_lock_of_a_singleton_after_its_task() {
    let hosts = Hosts::new();
    let nodes = hosts.three::<Locks>().await;
    let (log, mut lines) = mpsc::unbounded_channel();
    let first = spawn_outbox(&nodes[0], 0, &log);
    assert_eq!(within(lines.recv()).await, Some((0, "starts")));
    let _next = spawn_outbox(&nodes[1], 1, &log);
    within(async { while sessions(&nodes[2]).await < 2 {} }).await;

    nodes[0].shutdown().await.expect("it ran");
    assert_eq!(lines.try_recv(), Ok((0, "ends")));
    assert_eq!(sessions(&nodes[2]).await, 1);
    assert_eq!(within(lines.recv()).await, Some((1, "starts")));
    assert_eq!(first.await.expect("no panic").map_err(|error| error.kind()), Err(ErrorKind::Stopped));
}

#[tokio::test]
async fn shutdown_ends_the_wait_of_a_singleton() {
    let hosts = Hosts::new();
    let nodes = hosts.three::<Locks>().await;
    let _guard = nodes[1].lock("outbox").await.expect("it is free");
    let _waiter = spawn_outbox(&nodes[0], 0, &mpsc::unbounded_channel().0);
    within(async { while sessions(&nodes[2]).await < 2 {} }).await;

    nodes[0].shutdown().await.expect("it ran");
    assert_eq!(sessions(&nodes[2]).await, 1);
}

#[tokio::test]
async fn shutdown_keeps_the_lock_of_work_that_has_not_stopped() {
    for is_polled in [true, false] {
        let hosts = Hosts::new();
        let nodes = hosts.three::<Locks>().await;
        let (spawned, mut clones) = mpsc::unbounded_channel();
        let mut singleton = Box::pin(nodes[0].singleton("outbox", async |guard| {
            spawned.send(is_polled.then_some(guard)).ok();
            std::future::pending::<()>().await;
        }));
        let Either::Right((_clone, _)) = within(select(&mut singleton, Box::pin(clones.recv()))).await else {
            panic!("the task has no end")
        };

        let polling = async { is_polled && (&mut singleton).await.is_err() };
        let (shutdown, _) = within(join(nodes[0].shutdown(), polling)).await;
        shutdown.expect("it ran");
        assert!(nodes[1].try_lock("outbox").await.expect("a majority runs").is_none());
    }
}

#[tokio::test]
async fn shutdown_of_a_host_frees_the_lock_of_its_singleton() -> Result<(), Error> {
    // A host also uses the port after its own. The third port stays bound, and keeps other tests off both.
    let bind = |port: u16| TcpListener::bind(("127.0.0.1", port)).ok();
    let reserve =
        |first| Some((format!("127.0.0.1:{first}"), bind(first + 2)?, bind(first).and(bind(first + 1))?));
    let free =
        (17_000..18_000).step_by(3).filter_map(reserve).map(|(address, reserved, _)| (address, reserved));
    let (addresses, _reserved): (Vec<_>, Vec<_>) = free.take(3).unzip();

    let root = tempfile::tempdir().expect("a directory");
    let mut hosts = Vec::new();
    for (at, address) in addresses.iter().enumerate() {
        let builder = Shards::<Locks>::at(address, root.path().join(at.to_string()));
        let builder = builder.cluster(&addresses).count(1).timeout(TIMEOUT);
        hosts.push(if at == 0 { builder.init()? } else { builder }.start().await?);
    }
    for host in &hosts {
        within(host.ready()).await?;
    }

    let shard = hosts[0].shard("outbox");
    let ended = within(shard.singleton("outbox", async |guard| {
        let (_, index) = shard.request(()).key("once").under(&guard).await?;
        assert_eq!(hosts[1].shard("outbox").request(()).key("once").await?.1, index);
        hosts[0].shutdown().await
    }));
    assert_eq!(ended.await.map_err(|error| error.kind()), Err(ErrorKind::Stopped));
    assert!(hosts[1].shard("outbox").try_lock("outbox").await?.is_some());
    Ok(())
}

#[tokio::test]
async fn task_of_a_singleton_may_shut_its_node_down() {
    let hosts = Hosts::new();
    let node = ready(hosts.unlisted::<Locks>(0).alone()).await;
    let result = within(node.singleton("last", async |_| node.shutdown().await)).await;
    assert_eq!(result.map_err(|error| error.kind()), Err(ErrorKind::Stopped));
    assert_eq!(node.stopped().now_or_never(), Some(Ok(())));
}

#[tokio::test(start_paused = true)]
async fn mutex_passes_on_when_its_holder_ends_right_after_the_release() {
    let hosts = Hosts::new();
    let start = async |at: usize| {
        let listener = hosts.listeners[at].try_clone().expect("a socket");
        let builder = Mutex::at(&hosts.addresses[at], hosts.directory(at)).listener(listener);
        builder.cluster(&hosts.addresses[..2]).start().await.expect("it starts")
    };
    let [holder, next] = [start(0).await, start(1).await];

    let guard = within(holder.lock()).await.expect("it is free");
    let waiter = tokio::spawn(next.lock());
    sleep(Duration::from_secs(1)).await;

    // The node stops as in a crash once the guard is gone too.
    drop(holder);
    guard.release().await;
    drop(within(waiter).await.expect("no panic").expect("it is next"));
}
