//! Builds whose tables in redb have other types than those of their cluster.

use std::marker::PhantomData;

use quorate::{EntryMeta, Timestamp, WallTime};
use quorate_tokio::redb::{AnyTable, Key, Redb, RedbState, Result, Table, Transaction};
use quorate_tokio::{Replica, ReplicaBuilder, StateMachine, Tokio};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::nodes::{Hosts, ready, within};

/// Each command writes one row with the key `K` and the value `V`.
struct Ledger<K, V, const IS_DECLARED: bool>(PhantomData<(K, V)>);

type Old = Redb<Ledger<Timestamp, u32, false>>;
type Signed<const IS_DECLARED: bool> = Redb<Ledger<Timestamp, i32, IS_DECLARED>>;

const OF_CLUSTER: &str = "the cluster's table \"rows\": `rows` has changed from u32 to i32";

impl<K: Key, V: DeserializeOwned, const IS_DECLARED: bool> Ledger<K, V, IS_DECLARED> {
    const ROWS: Table<K, V> = Table::new("rows");
}

impl<K, V, const IS_DECLARED: bool> RedbState for Ledger<K, V, IS_DECLARED>
where
    K: Key + Default + 'static,
    V: From<u8> + Serialize + DeserializeOwned + 'static,
{
    const TABLES: &[&dyn AnyTable] = if IS_DECLARED { &[&Self::ROWS] } else { &[] };

    type Command = u8;
    type Reply = ();

    fn apply(write: &Transaction, _: EntryMeta, number: &u8) -> Result<()> {
        write.insert(Self::ROWS, &K::default(), &V::from(*number))
    }
}

fn node<S: StateMachine>(hosts: &Hosts, at: usize) -> ReplicaBuilder<S, Tokio> {
    hosts.unlisted(at).name("ledger")
}

/// A single voter with one row.
async fn founder(hosts: &Hosts) -> Result<Replica<Old>> {
    let founder = ready(node::<Old>(hosts, 0).init()?).await;
    founder.command(100).await?;
    // The first read commits the row. The second command follows the record of its types in the log.
    founder.view().await?;
    founder.command(100).await?;
    Ok(founder)
}

async fn assert_refused<S: StateMachine>(builder: ReplicaBuilder<S, Tokio>, change: &str) {
    let error = match builder.start().await {
        Ok(node) => {
            let error = within(node.ready()).await.expect_err(change);
            within(node.closed()).await;
            error
        }
        Err(error) => error,
    };
    assert!(error.to_string().contains(change), "{error}");
}

#[tokio::test]
async fn declared_table_with_other_types_is_refused_before_any_command() -> Result<()> {
    const SIGNED: &str = "`rows` has changed from u32 to i32";
    let hosts = Hosts::new();
    let backup = hosts.root.path().join("backup");
    let old = founder(&hosts).await?;
    old.backup(&backup, None).await?;
    old.shutdown().await?;

    assert_refused(node::<Signed<true>>(&hosts, 0), SIGNED).await;
    assert_refused(node::<Signed<true>>(&hosts, 1).restore(&backup, None)?, SIGNED).await;
    let other_clock = node::<Redb<Ledger<WallTime, u32, true>>>(&hosts, 0);
    assert_refused(other_clock, "from (u64 as Timestamp) to (u64 as WallTime)").await;

    let wider = ready(node::<Redb<Ledger<Timestamp, u64, true>>>(&hosts, 0)).await;
    assert_eq!(wider.view().await?.first(Table::new("rows"))?, Some((Timestamp::default(), 100_u64)));
    wider.command(101).await?;
    wider.shutdown().await?;

    let old = ready(node::<Old>(&hosts, 0)).await;
    assert_eq!(old.view().await?.first(Table::new("rows"))?, Some((Timestamp::default(), 101_u32)));
    Ok(())
}

#[tokio::test]
async fn empty_node_with_other_rows_gets_no_vote() -> Result<()> {
    let hosts = Hosts::new();
    let old = founder(&hosts).await?;
    assert_refused(node::<Signed<true>>(&hosts, 1).cluster(&hosts.addresses[..1]), OF_CLUSTER).await;

    old.command(1).await.expect("it is still the only voter");
    Ok(ready(node::<Old>(&hosts, 2).cluster(&hosts.addresses[..1])).await.command(2).await?)
}

#[tokio::test]
async fn replay_with_other_rows_is_refused_without_a_declaration() -> Result<()> {
    let hosts = Hosts::new();
    founder(&hosts).await?.shutdown().await?;
    let delete_state = || {
        let mut entries = std::fs::read_dir(hosts.directory(0))?.flatten().map(|entry| entry.path());
        std::fs::remove_dir_all(entries.find(|path| path.join("state.redb").exists()).expect("it has one"))
    };

    let recovered = node::<Signed<false>>(&hosts, 1).recover([hosts.directory(0)]);
    assert!(recovered.is_err_and(|error| error.to_string().contains(OF_CLUSTER)));
    delete_state()?;
    assert_refused(node::<Signed<false>>(&hosts, 0), OF_CLUSTER).await;

    delete_state()?;
    let old = ready(node::<Old>(&hosts, 0)).await;
    assert_eq!(old.view().await?.first(Table::new("rows"))?, Some((Timestamp::default(), 100_u32)));
    Ok(())
}

#[tokio::test]
async fn table_that_nobody_has_written_may_change() -> Result<()> {
    let hosts = Hosts::new();
    ready(node::<Signed<true>>(&hosts, 0).init()?).await.shutdown().await?;
    Ok(ready(node::<Redb<Ledger<Timestamp, u64, true>>>(&hosts, 0)).await.command(1).await?)
}

const CENTS: Table<(), u32> = Table::new("rows");
const TEXTS: Table<(), String> = Table::new("rows");

/// The second release rewrites the table.
struct Prices<const VERSION: u8>;

impl<const VERSION: u8> RedbState for Prices<VERSION> {
    const VERSION: u8 = VERSION;
    const TABLES: &[&dyn AnyTable] = if VERSION == 1 { &[&CENTS] } else { &[&CENTS, &TEXTS] };

    type Command = u32;
    type Reply = ();

    fn apply(write: &Transaction, entry: EntryMeta, cents: &u32) -> Result<()> {
        match entry.version {
            1 => write.insert(CENTS, &(), cents),
            _ => write.insert(TEXTS, &(), &cents.to_string()),
        }
    }

    fn migrate(write: &Transaction, _: EntryMeta) -> Result<()> {
        write.get(CENTS, &())?.map_or(Ok(()), |cents| write.insert(TEXTS, &(), &cents.to_string()))
    }
}

#[tokio::test]
async fn migrated_table_passes_its_upgrade_its_rollback_and_a_replay() -> Result<()> {
    let hosts = Hosts::new();
    let old = hosts.three::<Redb<Prices<1>>>().await;
    old[0].command(1).await?;

    old[0].shutdown().await?;
    let tried = ready(hosts.builder::<Redb<Prices<2>>>(0)).await;
    tried.command(2).await?;
    tried.shutdown().await?;
    ready(hosts.builder::<Redb<Prices<1>>>(0)).await.shutdown().await?;

    let mut new = Vec::new();
    for (at, node) in old.iter().enumerate() {
        if at > 0 {
            node.shutdown().await?;
        }
        new.push(ready(hosts.builder::<Redb<Prices<2>>>(at)).await);
    }
    new[0].finish_upgrade().await?;
    new[1].command(3).await?;

    new[2].shutdown().await?;
    for at in [2, 3] {
        let node = ready(hosts.builder::<Redb<Prices<2>>>(at)).await;
        assert_eq!(node.view().await?.get(TEXTS, &())?.as_deref(), Some("3"));
    }
    Ok(())
}
