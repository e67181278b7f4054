//! Transfers between accounts in PostgreSQL and in SQLite, with two-phase commit. Kill either process at any
//! moment: the total stays the same.
//!
//! ```sh
//! transfers postgres "host=localhost user=postgres" log-1 127.0.0.1:7501 127.0.0.1:7502 &
//! transfers sqlite accounts.db log-2 127.0.0.1:7501 127.0.0.1:7502 1000    # also coordinates 1,000 transfers
//! ```
//!
//! PostgreSQL needs `max_prepared_transactions` above zero. Each database gets ten accounts with 100 in each.

use std::sync::Mutex;
use std::time::Duration;

use quorate::TxId;
use quorate_tokio::{Resource, ResourceError, Transactions};
use tokio_postgres::error::SqlState;

/// An account, and the amount to add to it.
type Change = (i32, i64);

/// Connects for each call, and so outlives restarts of the server. A real service would use a pool.
struct Postgres(String);

impl Postgres {
    async fn open(settings: &str) -> Result<Self, ResourceError> {
        let create = "CREATE TABLE IF NOT EXISTS accounts (id int PRIMARY KEY, balance bigint CHECK (balance >= 0));
                      INSERT INTO accounts SELECT generate_series(0, 9), 100 WHERE NOT EXISTS (SELECT FROM accounts)";
        let postgres = Self(settings.to_owned());
        postgres.connect().await?.batch_execute(create).await?;
        Ok(postgres)
    }

    async fn connect(&self) -> Result<tokio_postgres::Client, ResourceError> {
        let (client, connection) = tokio_postgres::connect(&self.0, tokio_postgres::NoTls).await?;
        tokio::spawn(connection);
        Ok(client)
    }

    async fn end(&self, verb: &str, tx: TxId) -> Result<(), ResourceError> {
        match self.connect().await?.batch_execute(&format!("{verb} PREPARED 'bank {tx}'")).await {
            Err(error) if error.code() == Some(&SqlState::UNDEFINED_OBJECT) => Ok(()),
            ended => Ok(ended?),
        }
    }
}

impl Resource for Postgres {
    type Write = Change;

    async fn prepare(&self, tx: TxId, (account, amount): &Change) -> Result<(), ResourceError> {
        let client = self.connect().await?;
        client.batch_execute("BEGIN; SET LOCAL lock_timeout = '200ms'").await?;
        if client
            .execute("UPDATE accounts SET balance = balance + $1 WHERE id = $2", &[amount, account])
            .await?
            == 0
        {
            return Err("there is no such account".into());
        }
        Ok(client.batch_execute(&format!("PREPARE TRANSACTION 'bank {tx}'")).await?)
    }

    async fn commit(&self, tx: TxId) -> Result<(), ResourceError> {
        self.end("COMMIT", tx).await
    }

    async fn abort(&self, tx: TxId) -> Result<(), ResourceError> {
        self.end("ROLLBACK", tx).await
    }

    async fn prepared(&self) -> Result<Vec<TxId>, ResourceError> {
        let list = "SELECT substr(gid, 6) FROM pg_prepared_xacts WHERE gid LIKE 'bank %' AND database = current_database()";
        self.connect()
            .await?
            .query(list, &[])
            .await?
            .iter()
            .map(|row| Ok(row.get::<_, &str>(0).parse()?))
            .collect()
    }
}

/// SQLite cannot prepare a transaction, so a table has the prepared changes. What they withdraw is reserved.
struct Sqlite(Mutex<rusqlite::Connection>);

impl Sqlite {
    fn open(file: &str) -> Result<Self, ResourceError> {
        let connection = rusqlite::Connection::open(file)?;
        connection.execute_batch(
            "PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL;
             CREATE TABLE IF NOT EXISTS prepared (tx TEXT PRIMARY KEY, account INT, amount INT);
             CREATE TABLE IF NOT EXISTS accounts AS
                 WITH ids(id) AS (SELECT 0 UNION SELECT id + 1 FROM ids WHERE id < 9) SELECT id, 100 AS balance FROM ids;",
        )?;
        Ok(Self(Mutex::new(connection)))
    }

    /// Runs a function in a transaction of the database.
    fn with<T>(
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

    async fn prepare(&self, tx: TxId, (account, amount): &Change) -> Result<(), ResourceError> {
        let reserve = "INSERT INTO prepared SELECT ?1, ?2, ?3 FROM accounts WHERE id = ?2
                       AND balance + ?3 + (SELECT total(amount) FROM prepared WHERE account = ?2 AND amount < 0) >= 0";
        let rows = self.with(|database| database.execute(reserve, (tx.to_string(), account, amount)))?;
        if rows == 0 { Err("there is no such account, or its balance is too low".into()) } else { Ok(()) }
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

async fn run(
    resource: impl Resource<Write = Change>,
    log: &str,
    own: &str,
    nodes: [&str; 2],
    count: u64,
) -> Result<(), ResourceError> {
    let bank =
        Transactions::at(own, log, resource).cluster(nodes).timeout(Duration::from_secs(1)).start().await?;
    let mut random = quorate::Rng::new(std::process::id().into());
    for _ in 0..count {
        let [from, to, amount] = [10, 10, 101].map(|limit| (random.next() % limit) as i32);
        let amount = i64::from(amount - 50);
        match bank.transact([(nodes[0], (from, -amount)), (nodes[1], (to, amount))]).await {
            Ok(()) => println!("committed {amount}"),
            Err(error) => println!("{error}"),
        }
    }
    Ok(bank.stopped().await?)
}

#[tokio::main]
async fn main() -> Result<(), ResourceError> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let count = arguments.get(5).map_or(Ok(0), |count| count.parse())?;
    match Vec::from_iter(arguments.iter().map(String::as_str))[..] {
        ["postgres", settings, log, one, two, ..] => {
            run(Postgres::open(settings).await?, log, one, [one, two], count).await
        }
        ["sqlite", file, log, one, two, ..] => run(Sqlite::open(file)?, log, two, [one, two], count).await,
        _ => {
            Err("usage: transfers postgres|sqlite DATABASE LOG POSTGRES_NODE SQLITE_NODE [TRANSFERS]".into())
        }
    }
}
