//! The test kit for resources, and the SQLite resource of the example.

#[path = "../../examples/transfers/accounts.rs"]
pub mod accounts;

use accounts::{Change, Sqlite};
use quorate_tokio::ResourceError;
use quorate_tokio::transactions::check_resource;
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
