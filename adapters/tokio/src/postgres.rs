//! PostgreSQL as a [`Resource`], with `PREPARE TRANSACTION`.
//!
//! The server needs `max_prepared_transactions` of at least `max_transactions` for each resource, which is
//! 100 by default. A standby that may take over has to be synchronous, or it can lose prepared transactions.

use std::fmt;
use std::marker::PhantomData;
use std::sync::Mutex;
use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate::TxId;
use quorate_driver::sync::lock;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::JoinSet;
use tokio_postgres::error::SqlState;
use tokio_postgres::tls::{MakeTlsConnect, TlsConnect};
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

/// The part of a transaction for one PostgreSQL database.
pub trait Statements: Serialize + DeserializeOwned + Send + Sync + 'static {
    /// Runs the statements. The client is inside a transaction, which this method must not end. An error is a
    /// vote to abort. The server ends a statement after 30 s and a pause after 10 s, unless `SET LOCAL`
    /// changes that.
    fn execute(&self, client: &Client) -> impl Future<Output = Result<(), ResourceError>> + Send;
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
    /// A connection returns here only after a call has ended, and outside of a transaction.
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
        let config: Config = connection.parse()?;
        let connect = move || -> BoxFuture<'static, _> {
            let (config, tls) = (config.clone(), tls.clone());
            Box::pin(async move {
                let ((client, socket), mut task) = (config.connect(tls).await?, JoinSet::new());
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

    async fn take<'p>(
        &self,
        share: &'p Semaphore,
    ) -> Result<(Connection, SemaphorePermit<'p>), ResourceError> {
        let permit = share.acquire().await?;
        let idle = std::iter::from_fn(|| lock(&self.idle).pop()).find(|idle| !idle.client.is_closed());
        match idle {
            Some(idle) => Ok((idle, permit)),
            None => Ok(((self.connect)().await?, permit)),
        }
    }

    async fn end(&self, verb: &str, tx: TxId) -> Result<(), ResourceError> {
        let (connection, _permit) = self.take(&self.others).await?;
        match connection.client.batch_execute(&format!("{verb} PREPARED '{}{tx}'", self.prefix)).await {
            Err(error) if error.code() != Some(&SqlState::UNDEFINED_OBJECT) => return Err(error.into()),
            Ok(()) | Err(_) => lock(&self.idle).push(connection),
        }
        Ok(())
    }
}

impl<W: Statements> Resource for Postgres<W> {
    type Write = W;

    async fn prepare(&self, tx: TxId, write: &W) -> Result<(), ResourceError> {
        let (connection, _permit) = self.take(&self.prepares).await?;
        let (client, millis) = (&connection.client, self.lock_timeout.as_millis().clamp(1, i32::MAX as u128));
        let prepare = async {
            client
                .batch_execute(&format!("BEGIN; SET LOCAL lock_timeout = {millis}; {SERVER_TIMEOUTS}"))
                .await?;
            write.execute(client).await?;
            // After a failed statement or a commit, `PREPARE TRANSACTION` succeeds and prepares nothing. A
            // savepoint fails in both cases, so it comes first.
            let prepare =
                format!("SAVEPOINT is_open; RELEASE is_open; PREPARE TRANSACTION '{}{tx}'", self.prefix);
            Ok(client.batch_execute(&prepare).await?)
        };
        let result: Result<(), ResourceError> = prepare.await;
        if result.is_ok() || client.batch_execute("ROLLBACK").await.is_ok() {
            lock(&self.idle).push(connection);
        }
        result.map_err(|error| SqlError::of(&error).map_or(error, |reason| Refusal::new(&reason).into()))
    }

    async fn commit(&self, tx: TxId) -> Result<(), ResourceError> {
        self.end("COMMIT", tx).await
    }

    async fn abort(&self, tx: TxId) -> Result<(), ResourceError> {
        self.end("ROLLBACK", tx).await
    }

    async fn prepared(&self) -> Result<Vec<TxId>, ResourceError> {
        let (connection, _permit) = self.take(&self.others).await?;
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
        let (code, message) = (error.code().code(), error.message().chars().take(120).collect());
        ["22", "23", "P0"]
            .iter()
            .any(|class| code.starts_with(class))
            .then(|| Self { code: code.into(), message })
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
