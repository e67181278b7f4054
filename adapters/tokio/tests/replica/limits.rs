//! Guards that share a session, and the limits of the lock table.

use std::fs::File;
use std::io::{self, Read};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{join_all, try_join_all};
use quorate::cluster::Level;
use quorate_node::backup::{BLOCK_BYTES, BlockReader, open_blocks};
use quorate_node::replica::offline::check_backup;
use quorate_tokio::{Client, ClientHandle, Error, ErrorKind, LimitsChange, LockGuard, Locks, TableUsage};

use crate::nodes::{Hosts, ready, within};

fn locks(limit: u64) -> LimitsChange {
    LimitsChange { locks: Some(limit), ..LimitsChange::default() }
}

/// Requests locks at once, and returns the guards and the errors.
async fn take(handle: &ClientHandle<Locks>, prefix: &str, count: usize) -> (Vec<LockGuard>, Vec<Error>) {
    let names = Vec::from_iter((0..count).map(|number| format!("{prefix}/{number}")));
    let results = join_all(names.iter().map(|name| handle.lock(name))).await;
    let errors = results.iter().filter_map(|result| result.as_ref().err().cloned()).collect();
    (results.into_iter().flatten().collect(), errors)
}

#[tokio::test]
async fn client_keeps_thousands_of_locks_in_one_session_through_a_restart() -> Result<(), Error> {
    let hosts = Hosts::new();
    let start = || ready(hosts.unlisted::<Locks>(0).alone().serve_clients().snapshot_entries(4));
    let node = start().await;
    let client = Client::<Locks>::of([hosts.addresses[0].clone()]).connect().await?;

    let (guards, errors) = take(&client, "order", 5000).await;
    assert_eq!(errors, []);
    node.shutdown().await?;
    let node = start().await;

    let limits = node.limits().await?;
    assert_eq!((limits.locks, limits.sessions.used), (TableUsage { used: 5000, limit: 100_000 }, 1));
    client.command_under(&guards[4999], ()).await?;
    try_join_all(guards.into_iter().map(LockGuard::release)).await?;
    assert_eq!(node.limits().await?.locks.used, 0);
    Ok(())
}

#[tokio::test]
async fn limit_is_changed_on_a_running_cluster_and_refuses_only_new_locks() -> Result<(), Error> {
    let hosts = Hosts::new();
    let start = || ready(hosts.unlisted::<Locks>(0).alone().serve_clients());
    let node = start().await;
    let client = Client::<Locks>::of([hosts.addresses[0].clone()]).connect().await?;
    assert_eq!(node.set_limits(locks(0)).await.map_err(|error| error.kind()), Err(ErrorKind::Refused));
    node.set_limits(locks(10)).await?;

    let (of_client, errors) = take(&client, "client", 6).await;
    assert_eq!((of_client.len(), errors[0].kind()), (5, ErrorKind::Overloaded));
    assert!(errors[0].to_string().contains("`quorate limits --locks N`"), "{}", errors[0]);
    assert!(!errors[0].may_have_taken_effect());

    node.set_limits(locks(2)).await?;
    node.shutdown().await?;
    let node = start().await;
    assert_eq!(take(&node, "node", 1).await.0.len(), 0);
    client.command_under(&of_client[0], ()).await?;

    node.set_limits(locks(20)).await?;
    assert_eq!(take(&node, "node", 16).await.0.len(), 15);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn guards_of_one_process_exclude_each_other_in_their_order() -> Result<(), Error> {
    let hosts = Hosts::new();
    let node = ready(hosts.unlisted::<Locks>(0).alone()).await;
    let other = node.lock("other").await?;
    let first = node.lock("report").await?;
    assert!(node.try_lock("report").await?.is_none());
    // The session of that request is still closing, and does not hide the first one.
    let _third = node.lock("third").await?;
    assert_eq!(node.limits().await?.sessions.used, 1);

    let hold = async || {
        let guard = node.lock("report").await?;
        let token = guard.token();
        guard.release().await.map(|()| token)
    };
    let mut waiters = Box::pin(try_join_all((0..5).map(|_| hold())));
    assert!(tokio::time::timeout(Duration::from_secs(25), &mut waiters).await.is_err());
    drop(first);

    assert!(within(waiters).await?.is_sorted_by(|earlier, later| earlier < later));
    assert!(!other.remaining().is_zero() && other.lost().now_or_never().is_none());
    Ok(())
}

#[tokio::test]
async fn guards_share_sessions_once_the_upgrade_is_finished() -> Result<(), Error> {
    let hosts = Hosts::new();
    let builder = || hosts.unlisted::<Locks>(0).alone().serve_clients();
    ready(builder().max_level(Level::FIRST)).await.shutdown().await?;
    let node = ready(builder()).await;
    let client = Client::<Locks>::of([hosts.addresses[0].clone()]).connect().await?;

    let (mut old, _) = take(&client, "old", 3).await;
    let limits = node.limits().await?;
    assert_eq!((limits.sessions.used, limits.locks.limit), (3, 4096));
    assert_eq!(node.set_limits(locks(9)).await.map_err(|error| error.kind()), Err(ErrorKind::Outdated));
    assert!(node.try_lock("old/0").await?.is_none());
    let mut waiter = Box::pin(node.lock("old/2"));
    assert!(tokio::time::timeout(Duration::from_millis(100), &mut waiter).await.is_err());

    node.finish_upgrade().await?;
    client.index().await?;
    old.pop().expect("there are three").release().await?;
    within(waiter).await?.release().await?;
    let _new = take(&client, "new", 3).await;
    let limits = node.limits().await?;
    assert_eq!((limits.sessions.used, limits.locks), (3, TableUsage { used: 5, limit: 100_000 }));
    Ok(())
}

/// So many locks would take minutes, so zeros stand for them, and the check has to fail at their content.
#[tokio::test]
async fn backup_of_millions_of_locks_is_not_refused_for_its_size() -> Result<(), Box<dyn std::error::Error>> {
    const HEAD_BYTES: usize = 2_000_000 * 128;
    let hosts = Hosts::new();
    let file = hosts.root.path().join("backup");
    ready(hosts.unlisted::<Locks>(0).alone()).await.backup(&file, None).await?;
    let header = open_blocks(File::open(file)?, None)?.read_header()?;

    let block = [&(BLOCK_BYTES as u32).to_le_bytes()[..], &vec![0; BLOCK_BYTES]].concat();
    let head = io::Cursor::new(block.repeat(HEAD_BYTES / BLOCK_BYTES)).chain(&[0; 4][..]);
    let error = check_backup(&header, &mut BlockReader::new(head)).expect_err("zeros are no snapshot");
    assert!(!error.to_string().contains("too large"), "{error}");
    Ok(())
}
