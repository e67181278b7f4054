//! Ten accounts with 100 in each, in PostgreSQL or in SQLite.

use std::sync::Mutex;

use quorate_tokio::postgres::{Client, Statements};
use quorate_tokio::{Refusal, Resource, ResourceError, TxId};

/// An account, and the amount to add to it.
#[derive(serde::Serialize, serde::Deserialize)]
pub struct Change(pub i32, pub i64);

impl Statements for Change {
    async fn execute(&self, client: &Client) -> Result<(), ResourceError> {
        let add = "UPDATE accounts SET balance = balance + $2 WHERE id = $1";
        let rows = client.execute(add, &[&self.0, &self.1]).await?;
        if rows == 0 { Err(Refusal::new(&"there is no such account").into()) } else { Ok(()) }
    }
}

/// SQLite cannot prepare a transaction, so a table has the prepared changes. What they withdraw is reserved.
pub struct Sqlite(Mutex<rusqlite::Connection>);

impl Sqlite {
    pub fn open(file: &str) -> Result<Self, ResourceError> {
        let connection = rusqlite::Connection::open(file)?;
        connection.execute_batch(
            "PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL;
             CREATE TABLE IF NOT EXISTS prepared (tx TEXT PRIMARY KEY, account INT, amount INT);
             CREATE TABLE IF NOT EXISTS accounts AS
                 WITH ids(id) AS (SELECT 0 UNION SELECT id + 1 FROM ids WHERE id < 9)
                 SELECT id, 100 AS balance FROM ids;",
        )?;
        Ok(Self(Mutex::new(connection)))
    }

    /// Runs a function in a transaction of the database.
    pub fn with<T>(
        &self,
        run: impl FnOnce(&rusqlite::Connection) -> rusqlite::Result<T>,
    ) -> Result<T, ResourceError> {
        tokio::task::block_in_place(|| {
            let mut connection = self.0.lock().map_err(|_| "an earlier call has panicked")?;
            let transaction = connection.transaction()?;
            let result = run(&transaction)?;
            Ok(transaction.commit().map(|()| result)?)
        })
    }
}

impl Resource for Sqlite {
    type Write = Change;

    async fn prepare(&self, tx: TxId, Change(account, amount): &Change) -> Result<(), ResourceError> {
        let reserve = "INSERT INTO prepared SELECT ?1, ?2, ?3 FROM accounts WHERE id = ?2
                       AND balance + ?3
                           + (SELECT total(amount) FROM prepared WHERE account = ?2 AND amount < 0) >= 0";
        let rows = self.with(|database| database.execute(reserve, (tx.to_string(), account, amount)))?;
        if rows == 0 {
            Err(Refusal::new(&"there is no such account, or its balance is too low").into())
        } else {
            Ok(())
        }
    }

    async fn commit(&self, tx: TxId) -> Result<(), ResourceError> {
        self.with(|database| {
            let apply =
                "UPDATE accounts SET balance = balance + amount FROM prepared WHERE tx = ? AND id = account";
            database.execute(apply, [tx.to_string()])?;
            database.execute("DELETE FROM prepared WHERE tx = ?", [tx.to_string()]).map(drop)
        })
    }

    async fn abort(&self, tx: TxId) -> Result<(), ResourceError> {
        self.with(|database| {
            database.execute("DELETE FROM prepared WHERE tx = ?", [tx.to_string()]).map(drop)
        })
    }

    async fn prepared(&self) -> Result<Vec<TxId>, ResourceError> {
        let ids: Vec<String> = self.with(|database| {
            database.prepare("SELECT tx FROM prepared")?.query_map([], |row| row.get(0))?.collect()
        })?;
        ids.iter().map(|tx| Ok(tx.parse()?)).collect()
    }
}
