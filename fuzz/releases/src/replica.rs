//! One replica, with a plain and an encrypted backup.

use std::fs;
use std::path::Path;

use quorate::exactly_once::KeyLimits;
use quorate_tokio::{Replay, Replica, ReplicaBuilder, StateMachine, Tokio};
use serde::{Deserialize, Serialize};

use crate::history::{Acknowledged, Command, History, MAX_KEYS};
use crate::locks::{SNAPSHOT_ENTRIES, log_after_snapshot};
use crate::{DAY, Result, Site, TIMEOUT};

const ENCRYPTED_BACKUP: &str = "encrypted-backup";
const STATE_FILE: &str = "state.redb";
const BACKUP_KEY: &[u8; 32] = b"the key of all frozen backups...";

/// The state of the upgrade to version 2, at the end of the log.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Upgrade {
    Unfinished,
    Finished,
}

#[derive(Serialize, Deserialize)]
struct Results {
    upgrade: Upgrade,
    in_backups: Acknowledged,
    in_directory: Acknowledged,
}

pub async fn write<S: History>(site: &Site, upgrade: Upgrade) -> Result {
    let (node, mut acknowledged) = begin_second_run::<S>(site).await?;
    if upgrade == Upgrade::Finished {
        node.finish_upgrade().await?;
        node.command(Command::Stamp).await?;
    }

    // A backup syncs a state on disk, and gives one in memory a turn. So the log continues after the backups.
    acknowledged.end(&node).await?;
    let in_backups = acknowledged.clone();
    node.backup(site.backup(), None).await?;
    node.backup(site.path(ENCRYPTED_BACKUP), Some(BACKUP_KEY)).await?;

    acknowledged.end_second_run(&node).await?;
    site.pack(&Results { upgrade, in_backups, in_directory: acknowledged })
}

/// Runs a node as version 1 until it has a snapshot, and restarts it as version 2.
pub async fn begin_second_run<S: History>(site: &Site) -> Result<(Replica<S>, Acknowledged)> {
    let mut acknowledged = Acknowledged::default();

    let first = with_few_keys(builder::<S>(site)).max_version(1).snapshot_entries(SNAPSHOT_ENTRIES);
    let node = ready(first.init()?).await?;
    acknowledged.write_first_run(&node).await?;
    node.shutdown().await?;

    let node = ready(with_few_keys(builder::<S>(site))).await?;
    acknowledged.begin_second_run(&node).await?;
    Ok((node, acknowledged))
}

pub async fn check<S: History>(site: &Site) -> Result {
    let Results { upgrade, in_backups, in_directory: mut acknowledged } = site.acknowledged()?;
    check_coverage::<S>(&site.data(0), &acknowledged)?;
    assert!(acknowledged.check_replay(Replay::<S>::open(site.data(0))?)? > 0);

    check_run(builder::<S>(site), &mut acknowledged).await?;
    let node = ready(builder::<S>(site)).await?;
    acknowledged.check(&node).await?;

    assert_eq!(node.status().version, if upgrade == Upgrade::Finished { 2 } else { 1 });
    node.finish_upgrade().await?;
    acknowledged.check_upgraded(&node).await?;
    node.shutdown().await?;

    for (file, key) in [(site.backup(), None), (site.path(ENCRYPTED_BACKUP), Some(BACKUP_KEY))] {
        in_backups.check_replay(Replay::<S>::open_with(&file, None, key)?)?;
        site.lose_disks(1)?;
        check_run(builder::<S>(site).restore(file, key)?, &mut in_backups.clone()).await?;
    }
    Ok(())
}

/// Starts a node, checks it, and shuts it down.
pub async fn check_run<S: History>(
    builder: ReplicaBuilder<S, Tokio>,
    acknowledged: &mut Acknowledged,
) -> Result {
    let node = ready(builder).await?;
    acknowledged.check(&node).await?;
    Ok(node.shutdown().await?)
}

/// Checks that the writer has left what a replay has to cover.
fn check_coverage<S: History>(directory: &Path, acknowledged: &Acknowledged) -> Result {
    let entries = log_after_snapshot(directory)?;
    let batch = entries.iter().rfind(|entry| entry.commands.len() > 1).ok_or("the log has no batch")?;
    if !S::IS_DURABLE {
        assert!(entries.iter().any(|entry| entry.content.contains("queues for a snapshot")), "{entries:?}");
        return Ok(());
    }

    // The state on disk has rows, but lacks that batch. Opening it may change its file.
    let mut files = fs::read_dir(directory)?.flatten().map(|entry| entry.path().join(STATE_FILE));
    let copy = tempfile::tempdir()?;
    fs::copy(files.find(|file| file.exists()).ok_or("the state is missing")?, copy.path().join(STATE_FILE))?;
    let state = S::open(copy.path())?;
    let stored = state.steps()?;
    assert!(!stored.is_empty() && acknowledged.steps.starts_with(&stored));
    assert!(batch.commands[0].index > state.applied());
    Ok(())
}

/// Only the writer has this limit. A replay has to take it from the log.
pub fn with_few_keys<S: StateMachine>(builder: ReplicaBuilder<S, Tokio>) -> ReplicaBuilder<S, Tokio> {
    builder.limits(|limits| {
        limits.keys.table_bytes = MAX_KEYS * KeyLimits::KEY_BYTES;
        limits.keys.retention = DAY;
    })
}

pub fn builder<S: StateMachine>(site: &Site) -> ReplicaBuilder<S, Tokio> {
    Replica::at(site.address(0), site.data(0)).timeout(TIMEOUT)
}

pub async fn ready<S: StateMachine>(builder: ReplicaBuilder<S, Tokio>) -> Result<Replica<S>> {
    let node = builder.start().await?;
    node.ready().await?;
    Ok(node)
}
