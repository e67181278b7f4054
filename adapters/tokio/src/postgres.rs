//! PostgreSQL as a [`Resource`], with `PREPARE TRANSACTION`.
//!
//! The server's `max_prepared_transactions` has to be at least the sum of `max_transactions` (100 by default)
//! over its resources. Connect to the server directly: a resource relies on the settings of its sessions, and
//! a connection pooler may share sessions between clients.
//!
//! # Failover
//!
//! The connection string may list a primary and its standbys, and the resource uses only the primary. Each
//! prepare and commit waits for the standbys in `synchronous_standby_names`, whatever `synchronous_commit` is
//! set to. A missing transaction counts as committed or lost only after those standbys have confirmed a
//! further write, because the server may be a primary that was replaced.

mod claim;
mod session;

use std::collections::BTreeSet;
use std::fmt;
use std::marker::PhantomData;
use std::ops::Deref;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use deadpool::managed::{Object, Pool, PoolError};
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
use claim::{Claim, Scope};
use session::{Connector, NO_STANDBY, SETTINGS, Session, code_of};

/// Size of the pool. One more connection holds the name of the resource.
const CONNECTIONS: usize = 15;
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
/// Returns to the role of the connection before a prepare, because only the role that has prepared a
/// transaction can end it.
const RESET_ROLE: &str = "RESET SESSION AUTHORIZATION; RESET ROLE";
/// Clears the session state that outlives a transaction. `DISCARD ALL` is not used, because it would also
/// drop the prepared statements that the client caches. `SETTINGS` has to follow.
const RESET_SESSION: &str = "RESET ALL; DISCARD SEQUENCES; SELECT pg_catalog.pg_advisory_unlock_all()";
/// Terminates the session that holds the advisory lock `$1` in this database. The query returns a row as long
/// as such a session exists. It skips prepared transactions, whose locks belong to no session.
const END_HOLDER: &str = "SELECT pg_catalog.pg_terminate_backend(pid) FROM pg_catalog.pg_locks \
                          WHERE locktype = 'advisory' AND objsubid = 1 AND pid IS NOT NULL \
                          AND (classid::int8 << 32 | objid::int8) = $1 \
                          AND database = (SELECT oid FROM pg_catalog.pg_database \
                                          WHERE datname = pg_catalog.current_database())";
/// How often an abort runs `END_HOLDER` before it gives up, with `END_PAUSE` between two attempts.
const END_ATTEMPTS: usize = 100;
const END_PAUSE: Duration = Duration::from_millis(10);
/// Returns the reason why the server cannot prepare a transaction, with its remedy, or else `NULL`. A slot
/// counts as used only after a second, because a busy resource may fill all slots for a moment. `$1` is the
/// text for a missing standby.
const FIND_PROBLEM: &str = "SELECT CASE \
    WHEN slots = 0 \
    THEN '`max_prepared_transactions` is 0: set it to 100 or more for each resource, and restart the server' \
    WHEN slots <= (SELECT count(*) FROM pg_prepared_xacts WHERE prepared < now() - interval '1s') \
    THEN 'all slots for prepared transactions are in use (' || slots || '): have their owners end those in \
          `pg_prepared_xacts`, or raise `max_prepared_transactions` and restart the server' \
    WHEN current_setting('synchronous_standby_names') <> '' \
         AND NOT EXISTS (SELECT FROM pg_stat_replication) THEN $1 \
    END FROM CAST(current_setting('max_prepared_transactions') AS int) AS slots";

/// The part of a transaction for one PostgreSQL database.
pub trait Statements: Serialize + DeserializeOwned + Send + Sync + 'static {
    /// Runs the statements inside a transaction. Returning an error is a vote to abort. The transaction is
    /// also aborted if a statement fails outside a savepoint, or tries to end the transaction. That holds
    /// even if this method ignores the statement's error.
    ///
    /// An `UPDATE` that matches no row is no error, so check the number of rows. PostgreSQL cannot prepare a
    /// transaction that has used `NOTIFY`, `LISTEN` or a temporary table, even in a trigger.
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
/// use quorate_tokio::postgres::{Client, NoTls, Postgres, Statements};
/// use quorate_tokio::{Refusal, ResourceError};
///
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Add(i64);
///
/// impl Statements for Add {
///     async fn execute(&self, client: &Client) -> Result<(), ResourceError> {
///         match client.execute("UPDATE account SET balance = balance + $1", &[&self.0]).await? {
///             0 => Err(Refusal::new(&"there is no account").into()),
///             _ => Ok(()),
///         }
///     }
/// }
/// assert!(Postgres::<Add>::new("bank", "host=localhost user=bank", NoTls).is_ok());
/// ```
#[derive(derive_more::Debug)]
#[debug("Postgres({})", self.prefix.trim_end())]
pub struct Postgres<W> {
    /// The start of the names of its prepared transactions.
    prefix: String,
    lock_timeout: Duration,
    pool: Pool<Connector>,
    claim: Claim,
    prepares: Semaphore,
    /// The transactions that this value has prepared, and has not tried to end yet.
    voted: Mutex<BTreeSet<TxId>>,
    write: PhantomData<fn(W)>,
}

/// A connection that one call has taken from the pool. Dropping it without a `release` closes it, because its
/// session may be inside a transaction.
struct Connection<'a> {
    pooled: Option<Object<Connector>>,
    claim: &'a Claim,
}

impl<W> Postgres<W> {
    /// A resource for the database that a [connection string](Config) names. `tls` is [`NoTls`], or a
    /// connector such as that of `tokio-postgres-rustls`. It does not connect yet.
    ///
    /// Its transactions are named `quorate NAME ID` in `pg_prepared_xacts`. A resource finds only the
    /// transactions with its name. While one resource runs, a second one with its name is refused. In another
    /// database, the second one still ends the transactions that it has. A name is free again when its
    /// resource is dropped, or has made no call for 10 s.
    ///
    /// With several hosts, `connect_timeout` is 1 s by default. `target_session_attrs` has no effect.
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

        let connector = Connector::new(connection.parse::<Config>()?, tls);
        Ok(Self {
            prefix: format!("quorate {name} "),
            lock_timeout: Duration::from_secs(1),
            pool: Pool::builder(connector).max_size(CONNECTIONS).build()?,
            claim: Claim::new(name),
            prepares: Semaphore::new(PREPARE_CONNECTIONS),
            voted: Mutex::default(),
            write: PhantomData,
        })
    }

    /// Sets the time for which a statement waits for a lock. The default is 1 s. A transaction keeps its
    /// locks until all its databases have prepared it, so allow for that time.
    #[must_use]
    pub fn lock_timeout(self, lock_timeout: Duration) -> Self {
        Self { lock_timeout, ..self }
    }

    /// Takes an idle connection from the pool, or opens one. Waits while all connections are in use. Fails if
    /// another resource has the name in `scope`.
    async fn take_connection(&self, scope: Scope) -> Result<Connection<'_>, ResourceError> {
        self.claim.hold(self.pool.manager(), scope).await?;
        match self.pool.get().await {
            Ok(pooled) => Ok(Connection { pooled: Some(pooled), claim: &self.claim }),
            Err(PoolError::Backend(error)) => Err(error),
            Err(error) => Err(error.to_string().into()),
        }
    }

    fn voted(&self) -> MutexGuard<'_, BTreeSet<TxId>> {
        self.voted.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The name of a transaction in `pg_prepared_xacts`. It needs no quoting.
    fn name_of(&self, tx: TxId) -> String {
        format!("{}{tx}", self.prefix)
    }

    /// Terminates the session that still runs the statements of a transaction, if there is one. Closing the
    /// connection is not enough, because the server does not notice that during a statement. After this call,
    /// the transaction either is prepared or never will be.
    async fn stop_statements(&self, client: &Client, tx: TxId) -> Result<(), ResourceError> {
        let advisory_key = advisory_key_of(&self.name_of(tx));
        for _ in 0..END_ATTEMPTS {
            if client.query_typed(END_HOLDER, &[(&advisory_key, Type::INT8)]).await?.is_empty() {
                return Ok(());
            }
            tokio::time::sleep(END_PAUSE).await;
        }
        Err(format!("the session of transaction {tx} does not end: see `pg_stat_activity`").into())
    }

    /// Commits or rolls back a prepared transaction. `verb` is `COMMIT` or `ROLLBACK`. Returns false if the
    /// server has no such transaction.
    async fn end(&self, session: &Session, verb: &str, tx: TxId) -> Result<bool, ResourceError> {
        self.voted().remove(&tx);
        match session.execute_durably(&format!("{verb} PREPARED '{}'", self.name_of(tx))).await {
            Ok(()) => Ok(true),
            Err(error) if code_of(&error) == Some(&SqlState::UNDEFINED_OBJECT) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Fails if the database has the transaction under a name that no running resource has. That may be an
    /// earlier name of this resource.
    async fn check_other_names(&self, session: &Session, tx: TxId) -> Result<(), ResourceError> {
        let suffix = format!(" {tx}");
        for prepared in list_names(session).await? {
            if let Some(name) = prepared.strip_prefix("quorate ").and_then(|rest| rest.strip_suffix(&suffix))
                && !claim::is_claimed(session, name).await?
            {
                return Err(format!(
                    "transaction {tx} is still prepared under the name `{name}`: start the resource with \
                     that name, or give this resource that name again"
                )
                .into());
            }
        }
        Ok(())
    }

    async fn confirm_with_standby(&self, session: &Session) -> Result<(), ResourceError> {
        session.confirm_with_standby(advisory_key_of(&self.prefix)).await
    }
}

impl<W: Statements> Postgres<W> {
    /// Begins a transaction, runs the statements of `write` in it, and prepares it. After an error, the
    /// caller has to roll back and reset the session.
    async fn run_and_prepare(&self, session: &Session, tx: TxId, write: &W) -> Result<(), ResourceError> {
        let isolation = match write.isolation() {
            None => "",
            Some(Isolation::ReadCommitted) => "ISOLATION LEVEL READ COMMITTED",
            Some(Isolation::RepeatableRead) => "ISOLATION LEVEL REPEATABLE READ",
            Some(Isolation::Serializable) => "ISOLATION LEVEL SERIALIZABLE",
        };
        let millis = self.lock_timeout.as_millis().clamp(1, i32::MAX as u128);
        let name = self.name_of(tx);
        // An abort finds the session by this lock, even if an earlier process has opened that session.
        let advisory_key = advisory_key_of(&name);
        let begin = format!(
            "BEGIN READ WRITE {isolation}; SET LOCAL lock_timeout = {millis}; {SERVER_TIMEOUTS}; \
             SELECT pg_catalog.pg_advisory_xact_lock({advisory_key}); {OPEN_GUARD}"
        );
        session.batch_execute(&begin).await?;

        write.execute(session).await?;

        // `SET CONSTRAINTS` comes before the reset of the role, so that deferred triggers run under the role
        // that the statements have chosen. `SETTINGS` comes after those triggers, which may change settings.
        let prepare = format!(
            "SET CONSTRAINTS ALL IMMEDIATE; {CLOSE_GUARD}; {RESET_ROLE}; {SETTINGS}; \
             PREPARE TRANSACTION '{name}'; {RESET_SESSION}; {SETTINGS}"
        );
        session.execute_durably(&prepare).await.map_err(|error| match code_of(&error) {
            Some(&SqlState::INVALID_CURSOR_NAME) => {
                "the statements have ended the transaction, or closed all cursors: remove that statement"
                    .into()
            }
            _ => error,
        })
    }
}

impl<W: Statements> Resource for Postgres<W> {
    type Write = W;

    async fn prepare(&self, tx: TxId, write: &W) -> Result<(), ResourceError> {
        let _permit = self.prepares.acquire().await?;
        let connection = self.take_connection(Scope::Server).await?;
        let Err(error) = self.run_and_prepare(&connection, tx, write).await else {
            self.voted().insert(tx);
            connection.release();
            return Ok(());
        };

        // The prepare has failed. The connection returns to the pool only if it can be reset.
        let reset = format!("ROLLBACK; {RESET_ROLE}; {RESET_SESSION}; {SETTINGS}");
        if connection.batch_execute(&reset).await.is_ok() {
            connection.release();
        }
        Err(SqlError::of(&error).map_or(error, |reason| Refusal::new(&reason).into()))
    }

    async fn commit(&self, tx: TxId) -> Result<(), ResourceError> {
        let connection = self.take_connection(Scope::Database).await?;
        if !self.end(&connection, "COMMIT", tx).await? {
            // An earlier call has committed it, unless this is the wrong name or the wrong server. That call
            // may also have ended before the standby had the commit.
            self.check_other_names(&connection, tx).await?;
            self.confirm_with_standby(&connection).await?;
        }
        connection.release();
        Ok(())
    }

    async fn abort(&self, tx: TxId) -> Result<(), ResourceError> {
        let connection = self.take_connection(Scope::Database).await?;
        self.stop_statements(&connection, tx).await?;
        self.end(&connection, "ROLLBACK", tx).await?;
        connection.release();
        Ok(())
    }

    async fn prepared(&self) -> Result<Vec<TxId>, ResourceError> {
        let mut missing = self.voted().clone();
        let connection = self.take_connection(Scope::Database).await?;
        let names = list_names(&connection).await?;
        let listed =
            Vec::from_iter(names.iter().filter_map(|name| name.strip_prefix(&self.prefix)?.parse().ok()));

        // The node takes a missing transaction for lost, but a primary that was replaced never had it.
        for tx in &listed {
            missing.remove(tx);
        }
        if !missing.is_disjoint(&self.voted()) {
            self.confirm_with_standby(&connection).await?;
            self.voted().retain(|tx| !missing.contains(tx));
        }

        connection.release();
        Ok(listed)
    }

    /// Fails if the server is a standby, if another resource has the name, if no slot for a prepared
    /// transaction is free, or if the synchronous standbys do not confirm a write. That write is an empty
    /// logical message with the prefix `quorate`, and is made only if the server names such standbys.
    async fn health(&self) -> Result<(), ResourceError> {
        // A failure does not release the connection: after a failover, only new ones reach the new primary.
        let connection = self.take_connection(Scope::Server).await?;
        let row = connection.query_typed_one(FIND_PROBLEM, &[(&NO_STANDBY, Type::TEXT)]).await?;
        if let Some(problem) = row.try_get::<_, Option<String>>(0)? {
            return Err(problem.into());
        }
        self.confirm_with_standby(&connection).await?;

        connection.release();
        Ok(())
    }
}

impl Connection<'_> {
    /// Returns the connection to the pool, once its session is outside of a transaction and has been reset.
    fn release(mut self) {
        self.pooled = None;
    }
}

impl Deref for Connection<'_> {
    type Target = Session;

    fn deref(&self) -> &Session {
        self.pooled.as_ref().expect("`release` consumes the connection")
    }
}

impl Drop for Connection<'_> {
    fn drop(&mut self) {
        let Some(pooled) = self.pooled.take() else { return };

        // The call has failed or was given up. After a failover, or if a firewall has forgotten this
        // connection, the idle ones are dead too. Each of them would cost another timeout.
        self.claim.suspect();
        if let Some(pool) = Object::pool(&pooled) {
            pool.retain(|_, _| false);
        }
        drop(Object::take(pooled));
    }
}

/// The names of all prepared transactions in the database of a session.
async fn list_names(session: &Session) -> Result<Vec<String>, ResourceError> {
    let list = "SELECT gid FROM pg_prepared_xacts WHERE database = current_database()";
    Ok(session.query_typed(list, &[]).await?.iter().filter_map(|row| row.try_get(0).ok()).collect())
}

/// The key of an advisory lock: a hash of a name, shifted so that it is not negative.
fn advisory_key_of(name: &str) -> i64 {
    (SnapshotId::of(Position::ORIGIN, name.as_bytes()).digest >> 1) as i64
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
