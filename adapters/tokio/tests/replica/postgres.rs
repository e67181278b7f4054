//! PostgreSQL as a resource. Each test starts its own servers.

mod failover;
mod names;
mod servers;

use std::time::Duration;

use futures_util::future::try_join_all;
use quorate::{NodeId, TxId};
use quorate_tokio::postgres::{Client, NoTls, Postgres, SqlError, Statements};
use quorate_tokio::transactions::check_resource;
use quorate_tokio::{ErrorKind, Resource, ResourceError, Transactions};
use tempfile::TempDir;

use crate::nodes::{TIMEOUT, within};
use crate::resources::accounts::Change;
use servers::Server;

/// Statements, and whether their error is ignored.
#[derive(serde::Serialize, serde::Deserialize)]
struct Sql(String, bool);

impl Statements for Sql {
    async fn execute(&self, client: &Client) -> Result<(), ResourceError> {
        client.batch_execute(&self.0).await.or_else(|error| if self.1 { Ok(()) } else { Err(error.into()) })
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn postgres_is_a_resource() -> Result<(), ResourceError> {
    let server = Server::primary(&[]).await?;
    let (settings, client) = (server.settings(), server.connect().await?);
    let directory = TempDir::new()?;
    // Another resource, whose name begins like that of the first, holds a lock.
    let (other, tx) =
        (Postgres::new("bank-2", &settings, NoTls)?, TxId { coordinator: NodeId::new(1), number: 1 });
    other.prepare(tx, &Change(9, 1)).await?;
    let total = async |_: &_| {
        Ok(client.query_one("SELECT sum(balance)::int FROM accounts", &[]).await?.get::<_, i32>(0))
    };
    check_resource(async || Postgres::new("bank", &settings, NoTls), total, [Change(0, 1), Change(1, -2)])
        .await?;

    let (here, postgres) =
        ("127.0.0.1:0", Postgres::new("bank", &settings, NoTls)?.lock_timeout(Duration::ZERO));
    let bank = Transactions::at(here, directory.path(), postgres).alone().start().await?;
    for (statement, is_ignored, words, code) in [
        ("UPDATE accounts SET balance = -1 WHERE id = 0", false, "check constraint", Some("23514")),
        ("UPDATE accounts SET balance = 1 WHERE id = 9", false, "lock timeout", None),
        ("SELECT 1 / 0", true, "transaction is aborted", None),
        ("COMMIT", false, "must not end the transaction", None),
        ("SELECT pg_sleep(60)", false, "not answered", None),
        ("SELECT pg_terminate_backend(pg_backend_pid())", false, "connection", None),
    ] {
        let error = bank.transact([(here, Sql(statement.into(), is_ignored))]).await.expect_err(statement);
        assert!(error.kind() == ErrorKind::Aborted && error.to_string().contains(words), "{error}");
        assert_eq!(error.refusal::<SqlError>().map(|(_, it)| it.code).as_deref(), code);
        bank.transact([(here, Sql("UPDATE accounts SET balance = 5 WHERE id = 0".into(), false))]).await?;
    }
    assert_eq!(other.prepared().await?, [tx]);
    Ok(())
}

/// A table with the rows 0 and 1, and a resource whose login is no superuser. All have this name, and the
/// login may act as `NAME_tenant`. The client is that of a superuser.
async fn table_with_login(server: &Server, name: &str) -> Result<(Client, Postgres<Sql>), ResourceError> {
    let (settings, client) = (server.settings(), server.connect().await?);
    let create = format!(
        "CREATE ROLE {name}_tenant; CREATE ROLE {name} LOGIN IN ROLE {name}_tenant; \
         CREATE TABLE {name} AS SELECT generate_series(0, 1) id, 0 n; GRANT ALL ON {name} TO {name}_tenant"
    );
    client.batch_execute(&create).await?;
    Ok((client, Postgres::new(name, &format!("{settings} user={name} dbname=postgres"), NoTls)?))
}

async fn number(client: &Client, query: &str) -> Result<i64, ResourceError> {
    Ok(client.query_one(query, &[]).await?.get(0))
}

/// Polls a condition until it holds.
async fn until(holds: impl AsyncFn() -> bool) {
    within(async {
        while !holds().await {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
}

/// Asserts that a call has failed, with these words in its error.
#[track_caller]
fn assert_fails<T: std::fmt::Debug>(result: Result<T, ResourceError>, words: &str) {
    let error = result.expect_err(words).to_string();
    assert!(error.contains(words), "{error}");
}

const fn tx(number: u64) -> TxId {
    TxId { coordinator: NodeId::new(1), number }
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn postgres_votes_yes_only_for_what_it_can_commit() -> Result<(), ResourceError> {
    let server = Server::primary(&[]).await?;
    let (client, login) = table_with_login(&server, "votes").await?;
    let superuser = Postgres::new("votes-2", &server.settings(), NoTls)?;
    let cases = [
        (&login, "SET LOCAL ROLE votes_tenant; ADD", true),
        (&login, "SET ROLE votes_tenant; ADD", true),
        (&superuser, "SET SESSION AUTHORIZATION votes_tenant; ADD", true),
        (&login, "ADD; SET search_path = pg_catalog; SELECT pg_advisory_lock(1)", true),
        (&login, "SAVEPOINT one; ADD; ROLLBACK TO one; ADD", true),
        (&login, "ADD; SELECT 1 / 0", false),
        (&login, "ADD; COMMIT", false),
        (&login, "ADD; COMMIT AND CHAIN", false),
        (&login, "ADD; PREPARE TRANSACTION 'quorate votes own'", false),
        (&login, "ADD; ROLLBACK; BEGIN", false),
        (&login, "ROLLBACK AND CHAIN; ADD", false),
        (&login, "ROLLBACK; ADD", false),
        (&login, "RESET ALL; ROLLBACK; ADD", false),
        (&login, "ADD; NOTIFY payments", false),
        (&login, "ADD; CREATE TEMPORARY TABLE scratch ()", false),
        (&login, "ROLLBACK; SET ROLE votes_tenant; SET search_path = pg_catalog", false),
        (&login, "ADD", true),
    ];

    let mut commits = 0;
    for (tx, (resource, statements, can_commit)) in (1..).map(tx).zip(cases) {
        let write = Sql(statements.replace("ADD", "UPDATE votes SET n = n + 1 WHERE id = 0"), true);
        let vote = resource.prepare(tx, &write).await;
        assert_eq!(vote.is_ok(), can_commit, "{statements}: {vote:?}");
        if can_commit {
            resource.commit(tx).await?;
            commits += 1;
        }

        assert_eq!(number(&client, "SELECT sum(n) FROM votes").await?, commits, "{statements}");
        let prepared = "SELECT count(*) FROM pg_prepared_xacts WHERE gid LIKE 'quorate votes%'";
        assert_eq!(number(&client, prepared).await?, 0, "{statements}");
    }
    assert_eq!(number(&client, "SELECT pg_try_advisory_lock(1)::int::int8").await?, 1);
    Ok(())
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn postgres_stops_the_statements_of_an_aborted_transaction() -> Result<(), ResourceError> {
    let server = Server::primary(&[]).await?;
    let (client, resource) = table_with_login(&server, "stops").await?;
    let resource = resource.lock_timeout(Duration::from_secs(600));
    resource.prepare(tx(1), &Sql("UPDATE stops SET n = 1 WHERE id = 1".into(), false)).await?;

    for (tx, wait) in [(tx(2), "SELECT pg_sleep(600)"), (tx(3), "UPDATE stops SET n = 1 WHERE id = 1")] {
        let write = Sql(format!("UPDATE stops SET n = 1 WHERE id = 0; {wait}"), false);
        let until_it_waits = async {
            let waiting = "SELECT count(*) FROM pg_stat_activity \
                           WHERE usename = 'stops' AND wait_event IN ('PgSleep', 'transactionid')";
            while number(&client, waiting).await? == 0 {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            Ok::<_, ResourceError>(())
        };
        tokio::select! {
            vote = resource.prepare(tx, &write) => panic!("{wait}: {vote:?}"),
            waits = until_it_waits => waits?,
        }

        resource.abort(tx).await?;
        client.batch_execute("SELECT FROM stops WHERE id = 0 FOR UPDATE NOWAIT").await?;
    }
    assert_eq!(resource.prepared().await?, [tx(1)]);
    resource.abort(tx(1)).await
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn postgres_replaces_all_connections_after_one_hangs() -> Result<(), ResourceError> {
    let server = Server::primary(&[]).await?;
    let (client, resource) = table_with_login(&server, "pool").await?;
    let sessions = async |condition: &str| {
        let count = format!("SELECT count(*) FROM pg_stat_activity WHERE usename = 'pool' AND {condition}");
        number(&client, &count).await.expect("the server runs")
    };
    try_join_all((0..8).map(|_| resource.prepared())).await?;
    let pids = "SELECT string_agg(pid::text, ',') FROM pg_stat_activity WHERE usename = 'pool'";
    let is_old = format!("pid IN ({})", client.query_one(pids, &[]).await?.get::<_, &str>(0));

    // A refusal costs no connection. The ninth session holds the name of the resource.
    resource.prepare(tx(1), &Sql("SELECT 1 / 0".into(), false)).await.expect_err("it divides by zero");
    assert_eq!(sessions(&is_old).await, 9);

    let hang = Sql("SELECT pg_sleep(600)".into(), false);
    tokio::select! {
        vote = resource.prepare(tx(2), &hang) => panic!("{vote:?}"),
        () = until(async || sessions("wait_event = 'PgSleep'").await == 1) => {}
    }
    resource.abort(tx(2)).await?;
    until(async || sessions(&is_old).await == 0).await;
    Ok(())
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn postgres_without_slots_names_the_setting() -> Result<(), ResourceError> {
    let server = Server::primary(&["max_prepared_transactions = 0"]).await?;
    let resource = Postgres::<Sql>::new("bank", &server.settings(), NoTls)?;
    let error = resource.health().await.expect_err("it cannot prepare");
    assert!(error.to_string().starts_with("`max_prepared_transactions` is 0"), "{error}");
    Ok(())
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn postgres_is_unhealthy_while_it_cannot_prepare() -> Result<(), ResourceError> {
    let server = Server::primary(&["max_prepared_transactions = 1"]).await?.standby().await?;
    let (settings, client) = (server.settings(), server.connect().await?);
    let run = async |statement| {
        client.batch_execute(statement).await?;
        client.batch_execute("SELECT pg_reload_conf()").await
    };

    let here = "127.0.0.1:0";
    let directory = TempDir::new()?;
    let resource = Postgres::new("bank", &settings, NoTls)?;
    let bank = Transactions::at(here, directory.path(), resource).timeout(TIMEOUT).alone().start().await?;

    for (fault, words, repair) in [
        ("", "is a standby", "SELECT pg_promote()"),
        ("BEGIN; PREPARE TRANSACTION 'foreign'", "in use (1)", "ROLLBACK PREPARED 'foreign'"),
        ("ALTER SYSTEM SET synchronous_standby_names = 'a'", "no synchronous", "ALTER SYSTEM RESET ALL"),
    ] {
        run(fault).await?;
        until(async || bank.health().await.is_err_and(|error| error.to_string().contains(words))).await;

        run(repair).await?;
        until(async || bank.health().await.is_ok()).await;
        bank.applied(bank.begin(None, [(here, Change(0, 1))]).await?).await?;
    }
    Ok(())
}
