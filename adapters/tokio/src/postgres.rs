//! PostgreSQL as a [`Resource`], with `PREPARE TRANSACTION`.
//!
//! The server's `max_prepared_transactions` has to be at least the sum of `max_transactions` (100 by default)
//! over its resources. A standby that may take over has to be synchronous, or it can lose prepared
//! transactions. Connect to the server directly: a resource relies on the settings of its sessions, and a
//! connection pooler may share sessions between clients.

use std::fmt;
use std::marker::PhantomData;
use std::ops::Deref;
use std::time::Duration;

use deadpool_postgres::{Manager, Object, Pool, PoolError};
use quorate::{Position, SnapshotId, TxId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio_postgres::error::SqlState;
use tokio_postgres::tls::{MakeTlsConnect, TlsConnect};
use tokio_postgres::types::Type;
use tokio_postgres::{Config, Socket};

pub use tokio_postgres::{self, Client, NoTls};

use crate::{Refusal, Resource, ResourceError};

/// Size of the pool.
const CONNECTIONS: usize = 16;
/// Maximum number of connections for prepares. The rest is reserved for other calls, because a prepare may
/// wait for locks that only a commit frees.
const PREPARE_CONNECTIONS: usize = 12;
/// Timeouts that the server applies to each transaction. A node may vanish between `BEGIN` and the prepare.
/// Without these timeouts, the server would keep the transaction's locks for hours, until TCP gives up.
const SERVER_TIMEOUTS: &str =
    "SET LOCAL idle_in_transaction_session_timeout = '10s'; SET LOCAL statement_timeout = '30s'";
/// Declares a cursor that keeps the user's statements from committing or preparing the transaction. A
/// `COMMIT` runs the query of a cursor `WITH HOLD`, and this query always fails. The server also refuses to
/// prepare a transaction while such a cursor is open.
const OPEN_GUARD: &str = "DECLARE quorate_guard CURSOR WITH HOLD FOR \
                          SELECT pg_catalog.current_setting('the statements must not end the transaction')";
/// Closes the cursor of `OPEN_GUARD` before the prepare. This fails if one of the user's statements has
/// failed, has ended the transaction, or has started another transaction. Without this check, `PREPARE
/// TRANSACTION` would succeed in the first two cases, but prepare nothing.
const CLOSE_GUARD: &str = "CLOSE quorate_guard";
/// Makes a session read-only outside of our transactions. After a `ROLLBACK` among the statements, each
/// further write would otherwise commit at once.
const SESSION_OPTIONS: &str = "-c default_transaction_read_only=on";
/// Returns to the role of the connection before a prepare, because only the role that has prepared a
/// transaction can end it.
const RESET_ROLE: &str = "RESET SESSION AUTHORIZATION; RESET ROLE";
/// Clears the session state that outlives a transaction. `DISCARD ALL` is not used, because it would also
/// drop the prepared statements that the client caches.
const RESET_SESSION: &str = "RESET ALL; DISCARD SEQUENCES; SELECT pg_catalog.pg_advisory_unlock_all()";
/// Terminates the session that holds the advisory lock `$1`. The query returns a row as long as such a
/// session exists. It skips prepared transactions, whose locks belong to no session.
const END_HOLDER: &str = "SELECT pg_catalog.pg_terminate_backend(pid) FROM pg_catalog.pg_locks \
                          WHERE locktype = 'advisory' AND objsubid = 1 AND pid IS NOT NULL \
                          AND (classid::int8 << 32 | objid::int8) = $1";
/// How often an abort runs `END_HOLDER` before it gives up, with `END_PAUSE` between two attempts.
const END_ATTEMPTS: usize = 100;
const END_PAUSE: Duration = Duration::from_millis(10);
/// Returns the reason why the server cannot prepare a transaction, with its remedy, or else `NULL`. A slot
/// counts as used only after a second, because a busy resource may fill all slots for a moment.
const FIND_PROBLEM: &str = "SELECT CASE \
    WHEN pg_is_in_recovery() \
    THEN 'the server is a standby: connect to the primary, or promote this server' \
    WHEN slots = 0 \
    THEN '`max_prepared_transactions` is 0: set it to 100 or more for each resource, and restart the server' \
    WHEN slots <= (SELECT count(*) FROM pg_prepared_xacts WHERE prepared < now() - interval '1s') \
    THEN 'all slots for prepared transactions are in use (' || slots || '): have their owners end those in \
          `pg_prepared_xacts`, or raise `max_prepared_transactions` and restart the server' \
    WHEN current_setting('synchronous_standby_names') <> '' \
         AND current_setting('synchronous_commit') NOT IN ('local', 'off') \
         AND NOT EXISTS (SELECT FROM pg_stat_replication) \
    THEN 'no synchronous standby is connected: start one, or change `synchronous_standby_names`' \
    END FROM CAST(current_setting('max_prepared_transactions') AS int) AS slots";

/// The part of a transaction for one PostgreSQL database.
pub trait Statements: Serialize + DeserializeOwned + Send + Sync + 'static {
    /// Runs the statements inside a transaction. Returning an error is a vote to abort. The transaction is
    /// also aborted if a statement fails outside a savepoint, or tries to end the transaction. That holds
    /// even if this method ignores the statement's error.
    ///
    /// The statements may change the role and other settings, which last until the transaction is prepared.
    /// The server cancels a statement after 30 s, and ends a transaction that is idle for 10 s. `SET LOCAL`
    /// can change both timeouts. If the transaction is aborted while this method runs, the future is dropped
    /// and its session is terminated.
    fn execute(&self, client: &Client) -> impl Future<Output = Result<(), ResourceError>> + Send;

    /// The isolation level of the transaction, or `None` for the default of the server. A `SET TRANSACTION`
    /// in [`execute`](Self::execute) comes too late to change it.
    fn isolation(&self) -> Option<Isolation> {
        None
    }
}

/// An [isolation level](https://www.postgresql.org/docs/current/transaction-iso.html) of PostgreSQL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Isolation {
    /// Each statement sees what was committed before it began.
    ReadCommitted,
    /// All statements see what was committed before the transaction began.
    RepeatableRead,
    /// Like `RepeatableRead`, and the transaction is also aborted if its result matches no serial order of
    /// the transactions in this database.
    Serializable,
}

/// The [refusal](crate::Error::refusal) for invalid data, a violated constraint, or `RAISE EXCEPTION`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SqlError {
    /// Its SQLSTATE, of class 22, 23 or P0.
    pub code: String,
    /// The start of the server's message.
    pub message: String,
}

/// A database whose writes are of the type `W`. It opens up to 16 connections when it needs them, and
/// outlives restarts of the server. After a call has timed out, all idle connections are replaced.
///
/// ```
/// use quorate_tokio::ResourceError;
/// use quorate_tokio::postgres::{Client, NoTls, Postgres, Statements};
///
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Add(i64);
///
/// impl Statements for Add {
///     async fn execute(&self, client: &Client) -> Result<(), ResourceError> {
///         client.execute("UPDATE account SET balance = balance + $1", &[&self.0]).await?;
///         Ok(())
///     }
/// }
/// assert!(Postgres::<Add>::new("bank", "host=localhost user=bank", NoTls).is_ok());
/// ```
pub struct Postgres<W> {
    /// The start of the names of its prepared transactions.
    prefix: String,
    lock_timeout: Duration,
    pool: Pool,
    prepares: Semaphore,
    write: PhantomData<fn(W)>,
}

/// A connection that one call has taken from the pool. Dropping it without a `release` closes it, because its
/// session may be inside a transaction.
struct Connection(Option<Object>);

impl<W> Postgres<W> {
    /// A resource for the database that a [connection string](Config) names. `tls` is [`NoTls`], or a
    /// connector such as that of `tokio-postgres-rustls`. It does not connect yet.
    ///
    /// Its transactions are named `quorate NAME ID` in `pg_prepared_xacts`. **Give each resource on a server
    /// its own name, and never change it.**
    ///
    /// # Errors
    /// The name is not 1 to 64 letters, digits, `-` or `_`, or the connection string is not valid.
    pub fn new<T>(name: &str, connection: &str, tls: T) -> Result<Self, ResourceError>
    where
        T: MakeTlsConnect<Socket, Stream: Send + Sync, TlsConnect: Send + Sync>
            + Clone
            + Send
            + Sync
            + 'static,
        <T::TlsConnect as TlsConnect<Socket>>::Future: Send,
    {
        let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "-_".contains(letter);
        if !(1..=64).contains(&name.len()) || !name.chars().all(is_plain) {
            return Err(
                format!("{name:?} cannot name a resource: use 1 to 64 letters, digits, `-` or `_`").into()
            );
        }

        let mut config: Config = connection.parse()?;
        let options = format!("{} {SESSION_OPTIONS}", config.get_options().unwrap_or_default());
        config.options(options);

        Ok(Self {
            prefix: format!("quorate {name} "),
            lock_timeout: Duration::from_secs(1),
            pool: Pool::builder(Manager::new(config, tls)).max_size(CONNECTIONS).build()?,
            prepares: Semaphore::new(PREPARE_CONNECTIONS),
            write: PhantomData,
        })
    }

    /// Sets the time for which a statement waits for a lock. The default is 1 s. A transaction keeps its
    /// locks until all its databases have prepared it, so allow for that time.
    #[must_use]
    pub fn lock_timeout(self, lock_timeout: Duration) -> Self {
        Self { lock_timeout, ..self }
    }

    /// Takes an idle connection from the pool, or opens one. Waits while all connections are in use.
    async fn take_connection(&self) -> Result<Connection, ResourceError> {
        match self.pool.get().await {
            Ok(pooled) => Ok(Connection(Some(pooled))),
            Err(PoolError::Backend(error)) => Err(error.into()),
            Err(error) => Err(error.into()),
        }
    }

    /// The name of a transaction in `pg_prepared_xacts`. It needs no quoting.
    fn name_of(&self, tx: TxId) -> String {
        format!("{}{tx}", self.prefix)
    }

    /// The key of the advisory lock that a transaction holds while its statements run. An abort finds the
    /// session of the transaction by this key, even if an earlier process has opened that session. The key is
    /// a hash of the transaction's name, shifted so that it is not negative.
    fn advisory_key_of(&self, tx: TxId) -> i64 {
        (SnapshotId::of(Position::ORIGIN, self.name_of(tx).as_bytes()).digest >> 1) as i64
    }

    /// Terminates the session that still runs the statements of a transaction, if there is one. Closing the
    /// connection is not enough, because the server does not notice that during a statement. After this call,
    /// the transaction either is prepared or never will be.
    async fn stop_statements(&self, client: &Client, tx: TxId) -> Result<(), ResourceError> {
        let advisory_key = self.advisory_key_of(tx);
        for _ in 0..END_ATTEMPTS {
            if client.query_typed(END_HOLDER, &[(&advisory_key, Type::INT8)]).await?.is_empty() {
                return Ok(());
            }
            tokio::time::sleep(END_PAUSE).await;
        }
        Err(format!("the session of transaction {tx} does not end: see `pg_stat_activity`").into())
    }

    /// Commits or rolls back a prepared transaction. `verb` is `COMMIT` or `ROLLBACK`. Succeeds if the server
    /// has no such transaction, so that the call can be repeated.
    async fn end(&self, client: &Client, verb: &str, tx: TxId) -> Result<(), ResourceError> {
        match client.batch_execute(&format!("{verb} PREPARED '{}'", self.name_of(tx))).await {
            Err(error) if error.code() != Some(&SqlState::UNDEFINED_OBJECT) => Err(error.into()),
            Ok(()) | Err(_) => Ok(()),
        }
    }
}

impl<W: Statements> Postgres<W> {
    /// Begins a transaction, runs the statements of `write` in it, and prepares it. After an error, the
    /// caller has to roll back and reset the session.
    async fn run_and_prepare(&self, client: &Client, tx: TxId, write: &W) -> Result<(), ResourceError> {
        let isolation = match write.isolation() {
            None => "",
            Some(Isolation::ReadCommitted) => "ISOLATION LEVEL READ COMMITTED",
            Some(Isolation::RepeatableRead) => "ISOLATION LEVEL REPEATABLE READ",
            Some(Isolation::Serializable) => "ISOLATION LEVEL SERIALIZABLE",
        };
        let millis = self.lock_timeout.as_millis().clamp(1, i32::MAX as u128);
        let advisory_key = self.advisory_key_of(tx);
        let begin = format!(
            "BEGIN READ WRITE {isolation}; SET LOCAL lock_timeout = {millis}; {SERVER_TIMEOUTS}; \
             SELECT pg_catalog.pg_advisory_xact_lock({advisory_key}); {OPEN_GUARD}"
        );
        client.batch_execute(&begin).await?;

        write.execute(client).await?;

        // `SET CONSTRAINTS` comes before the reset of the role, so that deferred triggers run under the role
        // that the statements have chosen.
        let name = self.name_of(tx);
        let prepare = format!(
            "SET CONSTRAINTS ALL IMMEDIATE; {CLOSE_GUARD}; {RESET_ROLE}; PREPARE TRANSACTION '{name}'; \
             {RESET_SESSION}"
        );
        client.batch_execute(&prepare).await.map_err(|error| match error.code() {
            Some(&SqlState::INVALID_CURSOR_NAME) => {
                "the statements have ended the transaction, or closed all cursors: remove that statement"
                    .into()
            }
            _ => error.into(),
        })
    }
}

impl<W: Statements> Resource for Postgres<W> {
    type Write = W;

    async fn prepare(&self, tx: TxId, write: &W) -> Result<(), ResourceError> {
        let _permit = self.prepares.acquire().await?;
        let connection = self.take_connection().await?;
        let Err(error) = self.run_and_prepare(&connection, tx, write).await else {
            connection.release();
            return Ok(());
        };

        // The prepare has failed. The connection returns to the pool only if it can be reset.
        let reset = format!("ROLLBACK; {RESET_ROLE}; {RESET_SESSION}");
        if connection.batch_execute(&reset).await.is_ok() {
            connection.release();
        }
        Err(SqlError::of(&error).map_or(error, |reason| Refusal::new(&reason).into()))
    }

    async fn commit(&self, tx: TxId) -> Result<(), ResourceError> {
        let connection = self.take_connection().await?;
        self.end(&connection, "COMMIT", tx).await?;
        connection.release();
        Ok(())
    }

    async fn abort(&self, tx: TxId) -> Result<(), ResourceError> {
        let connection = self.take_connection().await?;
        self.stop_statements(&connection, tx).await?;
        self.end(&connection, "ROLLBACK", tx).await?;
        connection.release();
        Ok(())
    }

    async fn prepared(&self) -> Result<Vec<TxId>, ResourceError> {
        let connection = self.take_connection().await?;
        let list = "SELECT gid FROM pg_prepared_xacts WHERE database = current_database()";
        let rows = connection.query_typed(list, &[]).await?;
        connection.release();

        let names = rows.iter().filter_map(|row| row.try_get::<_, &str>(0).ok());
        Ok(names.filter_map(|name| name.strip_prefix(&self.prefix)?.parse().ok()).collect())
    }

    /// Fails if the server is a standby, has no free slot for a prepared transaction, or needs a synchronous
    /// standby and has no standby at all.
    async fn health(&self) -> Result<(), ResourceError> {
        let connection = self.take_connection().await?;
        let row = connection.query_typed_one(FIND_PROBLEM, &[]).await?;
        if let Some(problem) = row.try_get::<_, Option<String>>(0)? {
            // The connection is not released: after a failover, only new connections reach the new primary.
            return Err(problem.into());
        }

        connection.release();
        Ok(())
    }
}

impl Connection {
    /// Returns the connection to the pool, once its session is outside of a transaction and has been reset.
    fn release(mut self) {
        self.0 = None;
    }
}

impl Deref for Connection {
    type Target = Client;

    fn deref(&self) -> &Client {
        self.0.as_ref().expect("`release` consumes the connection")
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        let Some(pooled) = self.0.take() else { return };

        // The call has failed or was given up. After a failover, or if a firewall has forgotten this
        // connection, the idle ones are dead too. Each of them would cost another timeout.
        if let Some(pool) = Object::pool(&pooled) {
            pool.retain(|_, _| false);
        }
        drop(Object::take(pooled));
    }
}

impl SqlError {
    /// Extracts an error that the write itself has caused: invalid data (SQLSTATE class 22), a violated
    /// constraint (23), or an exception in PL/pgSQL (P0). Returns `None` for any other error.
    fn of(error: &ResourceError) -> Option<Self> {
        let error = error.downcast_ref::<tokio_postgres::Error>()?.as_db_error()?;
        let code = error.code().code();
        if !["22", "23", "P0"].iter().any(|class| code.starts_with(class)) {
            return None;
        }
        Some(Self { code: code.into(), message: error.message().chars().take(120).collect() })
    }
}

impl fmt::Display for SqlError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (SQLSTATE {})", self.message, self.code)
    }
}

impl<W> fmt::Debug for Postgres<W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Postgres({})", self.prefix.trim_end())
    }
}
