//! Resources that share a server, and their names.

use quorate_tokio::postgres::{NoTls, Postgres};
use quorate_tokio::{Resource, ResourceError, Transactions};
use tempfile::TempDir;

use super::{Server, Sql, assert_fails, tx, until};
use crate::nodes::TIMEOUT;

fn resource(server: &Server, name: &str, database: &str) -> Result<Postgres<Sql>, ResourceError> {
    Postgres::new(name, &format!("host={} user=teller dbname={database}", server.host()), NoTls)
}

fn deposit(account: u64) -> Sql {
    Sql(format!("UPDATE accounts SET balance = balance + 1 WHERE id = {account}"), false)
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn second_resource_with_a_name_is_refused_until_the_first_ends() -> Result<(), ResourceError> {
    let server = Server::primary(&[]).await?;
    let (first, second) = (resource(&server, "bank", "postgres")?, resource(&server, "bank", "postgres")?);
    first.prepare(tx(1), &deposit(1)).await?;

    let refusal = "another resource uses the name `bank` in the database `postgres`";
    assert_fails(second.health().await, refusal);
    assert_fails(second.prepare(tx(2), &deposit(2)).await, refusal);
    assert_fails(second.prepared().await, refusal);
    assert_fails(second.commit(tx(1)).await, refusal);
    assert_fails(second.abort(tx(1)).await, refusal);
    first.health().await?;
    assert_eq!(first.prepared().await?, [tx(1)]);

    drop(first);
    until(async || second.health().await.is_ok()).await;
    second.commit(tx(1)).await?;
    assert_eq!(server.total().await?, 1001);
    Ok(())
}

/// The first release named its transactions in the same way, and claimed no name.
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn namesake_in_another_database_only_finishes_its_transactions() -> Result<(), ResourceError> {
    let server = Server::primary(&[]).await?;
    server.execute("CREATE DATABASE east TEMPLATE postgres").await?;
    let left =
        format!("SET ROLE teller; BEGIN; {}; PREPARE TRANSACTION 'quorate bank {}'", deposit(0).0, tx(1));
    server.execute(&left).await?;
    let (first, second) = (resource(&server, "bank", "east")?, resource(&server, "bank", "postgres")?);
    first.health().await?;

    let refusal = "another resource uses the name `bank` in the database `east`";
    assert_fails(second.health().await, refusal);
    assert_fails(second.prepare(tx(2), &deposit(2)).await, refusal);
    assert_eq!((first.prepared().await?, second.prepared().await?), (vec![], vec![tx(1)]));
    second.commit(tx(1)).await?;
    assert_eq!(server.total().await?, 1001);

    // An abort in one database does not end the statements of that transaction in the other.
    let client = server.connect().await?;
    let slow = Sql("SELECT pg_sleep(600)".into(), false);
    let abort = async {
        server.wait_for("SELECT FROM pg_stat_activity WHERE wait_event = 'PgSleep'").await;
        second.abort(tx(3)).await?;
        super::number(&client, "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'").await
    };
    tokio::select! {
        vote = first.prepare(tx(3), &slow) => panic!("{vote:?}"),
        sleepers = abort => assert_eq!(sleepers?, 1),
    }

    // The cancelled call has cost the first resource its connections, but not its name.
    assert_fails(second.health().await, refusal);
    first.health().await
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn successor_gets_the_name_of_a_node_that_has_vanished() -> Result<(), ResourceError> {
    let server = Server::primary(&[]).await?;
    // This resource makes no further call, and its connections stay open.
    let vanished = resource(&server, "bank", "postgres")?;
    vanished.prepare(tx(1), &deposit(1)).await?;

    let successor = resource(&server, "bank", "postgres")?;
    until(async || successor.prepared().await.is_ok_and(|listed| listed == [tx(1)])).await;
    assert_fails(vanished.abort(tx(1)).await, "another resource uses the name");
    successor.health().await
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn node_frees_its_name_when_it_shuts_down() -> Result<(), ResourceError> {
    let server = Server::primary(&[]).await?;
    let (here, directory) = ("127.0.0.1:0", TempDir::new()?);
    let mut stopped = Vec::new();
    for _ in 0..2 {
        let node = Transactions::at(here, directory.path(), resource(&server, "bank", "postgres")?);
        let node = node.timeout(TIMEOUT).alone().start().await?;
        node.applied(node.begin(None, [(here, deposit(0))]).await?).await?;
        node.shutdown().await?;
        stopped.push(node);
    }
    assert_eq!(server.total().await?, 1002);
    Ok(())
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn renamed_resource_does_not_report_a_commit() -> Result<(), ResourceError> {
    let server = Server::primary(&[]).await?;
    let (old, new) = (resource(&server, "bank", "postgres")?, resource(&server, "shop", "postgres")?);
    old.prepare(tx(1), &deposit(1)).await?;

    // While the other name is in use, it belongs to another resource of the same transaction.
    new.commit(tx(1)).await?;

    drop(old);
    until(async || new.commit(tx(1)).await.is_err()).await;
    assert_fails(new.commit(tx(1)).await, "under the name `bank`");
    assert_eq!(server.total().await?, 1000);
    Ok(())
}
