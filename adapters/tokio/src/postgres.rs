//! PostgreSQL as a [`Resource`], with `PREPARE TRANSACTION`.
//!
//! The server needs `max_prepared_transactions` of at least `max_transactions` for each resource, which is
//! 100 by default. A standby that may take over has to be synchronous, or it can lose prepared transactions.
//! Connect to the server itself: a resource relies on the settings of its sessions, which a pooler may share.

use std::fmt;
use std::marker::PhantomData;
use std::sync::Mutex;
use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate::{Position, SnapshotId, TxId};
use quorate_driver::sync::lock;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::JoinSet;
use tokio_postgres::error::SqlState;
use tokio_postgres::tls::{MakeTlsConnect, TlsConnect};
use tokio_postgres::types::Type;
use tokio_postgres::{Config, Socket};

pub use tokio_postgres::{self, Client, NoTls};

use crate::{Refusal, Resource, ResourceError};

/// The connections for prepares, and those for all other calls. A prepare may wait for the locks that a
/// commit frees.
const PREPARE_CONNECTIONS: usize = 12;
const OTHER_CONNECTIONS: usize = 4;
/// A node may vanish between `BEGIN` and its prepare. Without these timeouts, the server would keep its locks
/// for hours, until TCP gives up.
const SERVER_TIMEOUTS: &str =
    "SET LOCAL idle_in_transaction_session_timeout = '10s'; SET LOCAL statement_timeout = '30s'";
/// Keeps the statements from committing their transaction. A `COMMIT` runs the query of this cursor, which
/// fails, and the server refuses to prepare a transaction with such a cursor.
const OPEN_GUARD: &str = "DECLARE quorate_guard CURSOR WITH HOLD FOR \
                          SELECT pg_catalog.current_setting('the statements must not end the transaction')";
/// Fails if a statement has failed, or if the transaction has ended or is another one. In the first two cases
/// `PREPARE TRANSACTION` would succeed, and prepare nothing.
const CLOSE_GUARD: &str = "CLOSE quorate_guard";
/// Makes a session read-only outside of our transactions. After a `ROLLBACK` among the statements, each
/// further write would otherwise commit at once.
const SESSION_OPTIONS: &str = "-c default_transaction_read_only=on";
/// Returns to the role of the connection before a prepare, because only the role that has prepared a
/// transaction can end it.
const RESET_ROLE: &str = "RESET SESSION AUTHORIZATION; RESET ROLE";
/// Clears what outlives a transaction. `DISCARD ALL` would also drop the statements that the client caches.
const RESET_SESSION: &str = "RESET ALL; DISCARD SEQUENCES; SELECT pg_catalog.pg_advisory_unlock_all()";
/// Ends the session that has an advisory lock, and returns a row while there is one. The locks of a prepared
/// transaction have no session.
const END_HOLDER: &str = "SELECT pg_catalog.pg_terminate_backend(pid) FROM pg_catalog.pg_locks \
                          WHERE locktype = 'advisory' AND objsubid = 1 AND pid IS NOT NULL \
                          AND (classid::int8 << 32 | objid::int8) = $1";
/// An abort looks for such a session this often, with a pause in between.
const END_ATTEMPTS: usize = 100;
const END_PAUSE: Duration = Duration::from_millis(10);

/// The part of a transaction for one PostgreSQL database.
pub trait Statements: Serialize + DeserializeOwned + Send + Sync + 'static {
    /// Runs the statements inside a transaction. An error is a vote to abort. So is a statement that fails
    /// outside a savepoint, and one that tries to end the transaction, even if this method ignores its error.
    ///
    /// The statements may change the role and other settings, which last until the transaction is prepared.
    /// The server ends a statement after 30 s and a pause after 10 s, unless `SET LOCAL` changes that. If the
    /// transaction is aborted meanwhile, the future is dropped and its session is ended.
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
    /// The same, and the transaction is aborted if no serial order within this database explains it.
    Serializable,
}

/// The [refusal](crate::Error::refusal) for invalid data, a violated constraint, or `RAISE EXCEPTION`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SqlError {
    /// Its SQLSTATE, of class 22, 23 or P0.
    pub code: String,
    /// The start of the server's message.
    pub message: String,
}

/// A database whose writes are of the type `W`. It opens up to 16 connections when it needs them, and
/// outlives restarts of the server.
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
    connect: Box<dyn Fn() -> BoxFuture<'static, Result<Connection, tokio_postgres::Error>> + Send + Sync>,
    /// A connection returns here only after a call has ended, outside of a transaction, and with the settings
    /// of a new one.
    idle: Mutex<Vec<Connection>>,
    prepares: Semaphore,
    others: Semaphore,
    write: PhantomData<fn(W)>,
}

/// Dropping it closes its socket.
struct Connection {
    client: Client,
    _task: JoinSet<()>,
}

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
        T: MakeTlsConnect<Socket, Stream: Send, TlsConnect: Send> + Clone + Send + Sync + 'static,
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
        let connect = move || -> BoxFuture<'static, _> {
            let config = config.clone();
            let tls = tls.clone();
            Box::pin(async move {
                let (client, socket) = config.connect(tls).await?;
                let mut task = JoinSet::new();
                task.spawn(async { drop(socket.await) });
                Ok(Connection { client, _task: task })
            })
        };

        Ok(Self {
            prefix: format!("quorate {name} "),
            lock_timeout: Duration::from_secs(1),
            connect: Box::new(connect),
            idle: Mutex::default(),
            prepares: Semaphore::new(PREPARE_CONNECTIONS),
            others: Semaphore::new(OTHER_CONNECTIONS),
            write: PhantomData,
        })
    }

    /// The time for which a statement waits for a lock. No server sees a deadlock between two databases, so
    /// this ends it. The default is 1 s.
    #[must_use]
    pub fn lock_timeout(self, lock_timeout: Duration) -> Self {
        Self { lock_timeout, ..self }
    }

    async fn take_connection<'p>(
        &self,
        permits: &'p Semaphore,
    ) -> Result<(Connection, SemaphorePermit<'p>), ResourceError> {
        let permit = permits.acquire().await?;
        let idle = std::iter::from_fn(|| lock(&self.idle).pop()).find(|idle| !idle.client.is_closed());
        match idle {
            Some(idle) => Ok((idle, permit)),
            None => Ok(((self.connect)().await?, permit)),
        }
    }

    /// The name of a transaction in `pg_prepared_xacts`. It needs no quoting.
    fn name_of(&self, tx: TxId) -> String {
        format!("{}{tx}", self.prefix)
    }

    /// The key of the advisory lock by which an abort finds the session of a transaction, also one that an
    /// earlier process has left behind.
    fn advisory_key_of(&self, tx: TxId) -> i64 {
        (SnapshotId::of(Position::ORIGIN, self.name_of(tx).as_bytes()).digest >> 1) as i64
    }

    /// Ends the session that still runs the statements of a transaction, if there is one. The server does not
    /// notice a closed connection during a statement. Afterwards the transaction is prepared, or never will
    /// be.
    async fn stop_statements(&self, client: &Client, tx: TxId) -> Result<(), ResourceError> {
        let marker = self.advisory_key_of(tx);
        for _ in 0..END_ATTEMPTS {
            if client.query_typed(END_HOLDER, &[(&marker, Type::INT8)]).await?.is_empty() {
                return Ok(());
            }
            tokio::time::sleep(END_PAUSE).await;
        }
        Err(format!("the session of transaction {tx} does not end: see `pg_stat_activity`").into())
    }

    async fn end(&self, client: &Client, verb: &str, tx: TxId) -> Result<(), ResourceError> {
        match client.batch_execute(&format!("{verb} PREPARED '{}'", self.name_of(tx))).await {
            Err(error) if error.code() != Some(&SqlState::UNDEFINED_OBJECT) => Err(error.into()),
            Ok(()) | Err(_) => Ok(()),
        }
    }
}

impl<W: Statements> Postgres<W> {
    async fn run_and_prepare(&self, client: &Client, tx: TxId, write: &W) -> Result<(), ResourceError> {
        let isolation = match write.isolation() {
            None => "",
            Some(Isolation::ReadCommitted) => "ISOLATION LEVEL READ COMMITTED",
            Some(Isolation::RepeatableRead) => "ISOLATION LEVEL REPEATABLE READ",
            Some(Isolation::Serializable) => "ISOLATION LEVEL SERIALIZABLE",
        };
        let millis = self.lock_timeout.as_millis().clamp(1, i32::MAX as u128);
        let marker = self.advisory_key_of(tx);
        let begin = format!(
            "BEGIN READ WRITE {isolation}; SET LOCAL lock_timeout = {millis}; {SERVER_TIMEOUTS}; \
             SELECT pg_catalog.pg_advisory_xact_lock({marker}); {OPEN_GUARD}"
        );
        client.batch_execute(&begin).await?;

        write.execute(client).await?;

        // Deferred triggers run before the reset, under the role that the statements have chosen.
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
        let (connection, _permit) = self.take_connection(&self.prepares).await?;
        let Err(error) = self.run_and_prepare(&connection.client, tx, write).await else {
            lock(&self.idle).push(connection);
            return Ok(());
        };

        let reset = format!("ROLLBACK; {RESET_ROLE}; {RESET_SESSION}");
        if connection.client.batch_execute(&reset).await.is_ok() {
            lock(&self.idle).push(connection);
        }
        Err(SqlError::of(&error).map_or(error, |reason| Refusal::new(&reason).into()))
    }

    async fn commit(&self, tx: TxId) -> Result<(), ResourceError> {
        let (connection, _permit) = self.take_connection(&self.others).await?;
        self.end(&connection.client, "COMMIT", tx).await?;
        lock(&self.idle).push(connection);
        Ok(())
    }

    async fn abort(&self, tx: TxId) -> Result<(), ResourceError> {
        let (connection, _permit) = self.take_connection(&self.others).await?;
        self.stop_statements(&connection.client, tx).await?;
        self.end(&connection.client, "ROLLBACK", tx).await?;
        lock(&self.idle).push(connection);
        Ok(())
    }

    async fn prepared(&self) -> Result<Vec<TxId>, ResourceError> {
        let (connection, _permit) = self.take_connection(&self.others).await?;
        let list = "SELECT gid FROM pg_prepared_xacts WHERE database = current_database()";
        let rows = connection.client.query_typed(list, &[]).await?;
        lock(&self.idle).push(connection);

        let names = rows.iter().filter_map(|row| row.try_get::<_, &str>(0).ok());
        Ok(names.filter_map(|name| name.strip_prefix(&self.prefix)?.parse().ok()).collect())
    }
}

impl SqlError {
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
