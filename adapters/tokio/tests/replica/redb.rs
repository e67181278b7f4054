//! A state in redb.

use std::time::Duration;

use quorate::{CommandIndex, EntryMeta, Timestamp};
use quorate_tokio::redb::{Redb, RedbState, Result, Table, Transaction, View};
use quorate_tokio::{Change, Replica, ReplicaBuilder, Tokio};

use crate::nodes::{Hosts, kill, ready, status_where, within};

const BALANCES: Table<u8, i64> = Table::new("balances");
/// The same table from version 2 on.
const ACCOUNTS: Table<u8, (String, i64)> = Table::new("balances");

/// A command moves one unit between two accounts. The reply is its index.
struct Bank<const VERSION: u8 = 1>;

impl<const VERSION: u8> RedbState for Bank<VERSION> {
    const VERSION: u8 = VERSION;

    type Command = (u8, u8);
    type Reply = CommandIndex;

    fn apply(write: &Transaction, entry: EntryMeta, &(from, to): &(u8, u8)) -> Result<CommandIndex> {
        for (account, amount) in [(from, -1), (to, 1)] {
            let balance = balance(write, account)? + amount;
            if entry.version < 2 {
                write.insert(BALANCES, &account, &balance)?;
            } else {
                write.insert(ACCOUNTS, &account, &("EUR".into(), balance))?;
            }
        }
        Ok(entry.index)
    }

    fn migrate(write: &Transaction, _: EntryMeta) -> Result<()> {
        for row in write.range(BALANCES, ..) {
            let (account, balance) = row?;
            write.insert(ACCOUNTS, &account, &("EUR".into(), 100 * balance))?;
        }
        Ok(())
    }
}

fn balance(view: &View, account: u8) -> Result<i64> {
    let balance = match view.version() {
        1 => view.get(BALANCES, &account)?,
        _ => view.get(ACCOUNTS, &account)?.map(|(_, balance)| balance),
    };
    Ok(balance.unwrap_or_default())
}

fn bank<const VERSION: u8>(hosts: &Hosts, at: usize) -> ReplicaBuilder<Redb<Bank<VERSION>>, Tokio> {
    hosts.builder(at).snapshot_entries(8).log_on_disk(1)
}

/// Pays into account 1, and returns the last index.
async fn pay<const VERSION: u8>(node: &Replica<Redb<Bank<VERSION>>>, times: u8) -> Result<CommandIndex> {
    let mut index = CommandIndex::default();
    for from in 0..times {
        index = node.command((2 + from, 1)).await?;
    }
    Ok(index)
}

async fn paid<const VERSION: u8>(node: &Replica<Redb<Bank<VERSION>>>) -> Result<i64> {
    balance(&node.view().await?, 1)
}

#[tokio::test]
async fn state_survives_kills_and_is_copied_to_a_new_node() -> Result<()> {
    let hosts = Hosts::new();
    let nodes = hosts.three_with::<Redb<Bank>>(|node| node.snapshot_entries(8).log_on_disk(1)).await;
    pay(&nodes[0], 50).await?;
    let view = nodes[1].view().await?;
    for node in nodes {
        kill(node).await;
    }
    let nodes = hosts.three::<Redb<Bank>>().await;
    drop(view);
    pay(&nodes[2], 1).await?;
    let new = ready(bank::<1>(&hosts, 3)).await;
    for node in nodes.iter().chain([&new]) {
        assert_eq!(paid(node).await?, 51);
    }
    assert_eq!(new.view().await?.range(BALANCES, ..).count(), 51);
    Ok(())
}

#[tokio::test]
async fn views_are_frozen_and_are_read_on_other_threads_during_writes() -> Result<()> {
    let hosts = Hosts::new();
    let nodes = hosts.three::<Redb<Bank>>().await;
    let mut readers = Vec::new();
    for count in 1..=20 {
        let index = pay(&nodes[0], 1).await?;
        for view in [nodes[1].view_at_least(index).await?, nodes[2].view().await?] {
            assert!(view.index() >= index);
            let (end, ended) = std::sync::mpsc::channel::<()>();
            let read = move || {
                loop {
                    let has_ended = ended.recv_timeout(Duration::from_millis(20)) == Ok(());
                    assert_eq!([balance(&view, 1)?, balance(&view, 2)?], [count, -count]);
                    if has_ended {
                        return Result::<()>::Ok(());
                    }
                }
            };
            readers.push((end, std::thread::spawn(read)));
        }
    }
    readers.into_iter().try_for_each(|(end, reader)| {
        end.send(())?;
        reader.join().expect("it sees one state")
    })
}

#[tokio::test]
async fn view_that_is_kept_across_a_restore_shows_no_later_state() -> Result<()> {
    let hosts = Hosts::new();
    let nodes = hosts.three_with::<Redb<Bank>>(|node| node.snapshot_entries(8).log_on_disk(1)).await;
    pay(&nodes[0], 1).await?;
    nodes[2].shutdown().await?;
    pay(&nodes[0], 50).await?;
    // After a restart, a leader has no entries from before its snapshot.
    for node in nodes {
        kill(node).await;
    }
    let behind = bank::<1>(&hosts, 2).start().await?;
    let view = within(behind.wait_for(|bank| Some(bank.view()))).await?;
    let (before, mut changes) = (balance(&view, 1)?, behind.changes());
    let _others = (bank::<1>(&hosts, 0).start().await?, bank::<1>(&hosts, 1).start().await?);
    assert_eq!(paid(&behind).await?, 51);
    while !matches!(within(changes.next()).await.expect("it runs"), Change::Skipped) {}
    // Pages in the cache may still be read.
    match balance(&view, 1) {
        Ok(balance) => assert_eq!(balance, before),
        Err(error) => assert!(error.to_string().contains("take a new one"), "{error}"),
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow: .ci/deep runs it"]
async fn migration_rewrites_a_table_and_a_backup_has_its_version() -> Result<()> {
    let hosts = Hosts::new();
    let other = Hosts::new();
    let old = hosts.three::<Redb<Bank>>().await;
    let mut new = Vec::new();
    for (at, node) in old.iter().enumerate() {
        node.shutdown().await?;
        new.push(ready(bank::<2>(&hosts, at)).await);
        pay(&new[at], 1).await?;
    }
    assert_eq!(new[0].view().await?.get(BALANCES, &1)?, Some(3));
    status_where(&new[0], |status| status.members.iter().all(|one| one.version == 2 && one.is_live)).await;
    new[0].finish_upgrade().await?;
    pay(&new[1], 1).await?;
    assert_eq!(new[2].view().await?.get(ACCOUNTS, &1)?, Some(("EUR".into(), 301)));

    let file = hosts.root.path().join("backup");
    new[1].backup(&file, None).await?;
    let restored = ready(other.unlisted::<Redb<Bank<2>>>(0).restore(&file, None)?).await;
    pay(&restored, 1).await?;
    assert_eq!(paid(&restored).await?, 302);
    Ok(())
}

/// Its migration waits for [`MIGRATION`].
struct SlowMigration<const VERSION: u8>;

impl<const VERSION: u8> RedbState for SlowMigration<VERSION> {
    const VERSION: u8 = VERSION;
    type Command = ();
    type Reply = ();

    fn apply(_: &Transaction, _: EntryMeta, (): &()) -> Result<()> {
        Ok(())
    }

    fn migrate(_: &Transaction, _: EntryMeta) -> Result<()> {
        let _released = MIGRATION.lock();
        Ok(())
    }
}

static MIGRATION: std::sync::Mutex<()> = std::sync::Mutex::new(());

#[tokio::test]
async fn long_migration_is_named_and_awaited() -> Result<()> {
    let hosts = Hosts::new();
    ready(hosts.unlisted::<Redb<SlowMigration<1>>>(0).alone()).await.shutdown().await?;
    let new =
        ready(hosts.unlisted::<Redb<SlowMigration<2>>>(0).alone().timeout(Duration::from_secs(1))).await;

    let migration = MIGRATION.lock();
    let finish = |node: quorate_tokio::Replica<_>| tokio::spawn(async move { node.finish_upgrade().await });
    let mut calls = vec![finish(new.clone())];
    status_where(&new, |status| status.version == 2).await;
    for _ in 0..3 {
        let error = new.command(()).await.expect_err("the migration runs");
        assert!(error.to_string().contains("migrating"), "{error}");
        calls.push(finish(new.clone()));
    }
    assert_eq!(new.status().problems, []);

    drop(migration);
    for call in calls {
        call.await??;
    }
    Ok(())
}

const ALARMS: Table<Timestamp, ()> = Table::new("alarms");

/// A command sets an alarm, which is removed when it is due.
struct Alarms;

impl RedbState for Alarms {
    type Command = Duration;
    type Reply = ();

    fn apply(write: &Transaction, entry: EntryMeta, delay: &Duration) -> Result<()> {
        write.insert(ALARMS, &entry.time.after(*delay), &())
    }

    fn deadline(view: &View) -> Result<Option<Timestamp>> {
        Ok(view.first(ALARMS)?.map(|(at, ())| at))
    }

    fn tick(write: &Transaction, entry: EntryMeta) -> Result<()> {
        for row in write.range(ALARMS, ..=entry.time) {
            write.remove(ALARMS, &row?.0)?;
            write.emit("alarm", &());
        }
        Ok(())
    }
}

#[tokio::test]
async fn timers_run_after_a_restart_and_another_application_is_refused() -> Result<()> {
    let hosts = Hosts::new();
    let node = ready(hosts.unlisted::<Redb<Alarms>>(0).alone()).await;
    let mut alarms = node.watch::<()>("alarm", node.view().await?.index());
    node.command(Duration::from_millis(1)).await?;
    within(alarms.next()).await?;
    node.command(Duration::from_millis(500)).await?;
    node.command(Duration::from_millis(600)).await?;
    kill(node).await;
    let other = hosts.unlisted::<Redb<Bank>>(0).alone().start().await.expect_err("it has another name");
    assert!(other.to_string().contains("'Redb<Alarms>', and this is 'Redb<Bank>'"), "{other}");
    let node = ready(hosts.unlisted::<Redb<Alarms>>(0).alone()).await;
    Ok(within(node.wait_for(|alarms| (alarms.view().range(ALARMS, ..).count() == 0).then_some(()))).await?)
}
