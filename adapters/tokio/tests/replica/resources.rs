//! The test kit for resources, and the resources of the example.

#[path = "../../examples/transfers/accounts.rs"]
mod accounts;

use std::time::Duration;

use accounts::{Change, Sqlite};
use quorate::{NodeId, TxId};
use quorate_tokio::postgres::{Client, NoTls, Postgres, SqlError, Statements, tokio_postgres};
use quorate_tokio::{ErrorKind, Resource, ResourceError, Transactions, check_resource};
use tempfile::TempDir;

/// Checks SQLite, with statements that run at each start.
async fn check_sqlite(mistake: &str) -> Result<(), ResourceError> {
    let directory = TempDir::new()?;
    let open = async || {
        let sqlite = Sqlite::open(&directory.path().join("db").to_string_lossy())?;
        sqlite.with(|database| database.execute_batch(mistake)).map(|()| sqlite)
    };
    let total = async |sqlite: &Sqlite| {
        sqlite.with(|database| {
            database.query_row("SELECT sum(balance) FROM accounts", [], |row| row.get::<_, i64>(0))
        })
    };
    check_resource(open, total, [Change(0, 1), Change(1, -2)]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn kit_accepts_sqlite_and_names_each_mistake() {
    check_sqlite("").await.expect("it is correct");
    let trigger = |when, what| format!("CREATE TRIGGER IF NOT EXISTS mistake {when} BEGIN {what}; END");
    for (mistake, finding) in [
        ("DELETE FROM prepared".into(), "after a prepare and a restart, `prepared` has to list"),
        (
            trigger("AFTER INSERT ON prepared", "UPDATE accounts SET balance = 9"),
            "after a prepare, the data have to stay",
        ),
        (trigger("BEFORE INSERT ON prepared", "DELETE FROM prepared"), "after a second prepare, `prepared`"),
        (
            trigger("BEFORE UPDATE ON accounts", "SELECT RAISE(IGNORE)"),
            "after a commit, the data have to change",
        ),
        (trigger("BEFORE DELETE ON prepared", "SELECT RAISE(IGNORE)"), "after a commit, `prepared`"),
        (trigger("BEFORE DELETE ON prepared", "SELECT RAISE(FAIL, 'no')"), "a commit has to succeed: no"),
    ] {
        let error = check_sqlite(&mistake).await.expect_err(finding).to_string();
        assert!(error.starts_with(finding), "{error}");
    }
}

/// Statements, and whether their error is ignored.
#[derive(serde::Serialize, serde::Deserialize)]
struct Sql(String, bool);

impl Statements for Sql {
    async fn execute(&self, client: &Client) -> Result<(), ResourceError> {
        client.batch_execute(&self.0).await.or_else(|error| if self.1 { Ok(()) } else { Err(error.into()) })
    }
}

#[tokio::test]
#[ignore = "`e2e/run.py --only postgres` starts its server"]
async fn postgres_is_a_resource() -> Result<(), ResourceError> {
    let (settings, directory) = (std::env::var("QUORATE_POSTGRES")?, TempDir::new()?);
    let (client, connection) = tokio_postgres::connect(&settings, NoTls).await?;
    tokio::spawn(connection);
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
        ("COMMIT", false, "transaction blocks", None),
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
