//! A session on the primary, whose commits wait for the synchronous standby.

use std::error::Error;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use deadpool::managed::{Manager, Metrics, RecycleError, RecycleResult};
use futures_util::future::BoxFuture;
use tokio::task::JoinHandle;
use tokio_postgres::config::TargetSessionAttrs;
use tokio_postgres::error::SqlState;
use tokio_postgres::tls::{MakeTlsConnect, TlsConnect};
use tokio_postgres::{AsyncMessage, Client, Config, Socket};

use crate::ResourceError;

/// The default of `connect_timeout` if there are several hosts. Without a limit, a host that answers no
/// packet would use up the time of each call, and the next host would never be tried.
const HOST_TIMEOUT: Duration = Duration::from_secs(1);
/// How long `confirm_with_standby` waits.
const STANDBY_TIMEOUT: Duration = Duration::from_secs(3);
pub(super) const NO_STANDBY: &str = "no synchronous standby confirms the writes of this server: start one, \
    or change `synchronous_standby_names`; if the server was replaced by its standby, stop it";

/// The settings that the resource relies on, whatever the role, the database or the user's statements have
/// set. `RESET ALL` clears them.
///
/// - The session is read-only outside of our transactions. After a `ROLLBACK` among the user's statements,
///   each further write would otherwise commit at once.
/// - The server sends its warnings, since only a warning shows that a wait for the standby was cancelled.
/// - A prepare or a commit waits until the standby has flushed it. Only `remote_apply` is stricter.
pub(super) const SETTINGS: &str = "SET default_transaction_read_only = on; SET client_min_messages = notice; \
    SELECT pg_catalog.set_config('synchronous_commit', \
        CASE pg_catalog.current_setting('synchronous_commit') WHEN 'remote_apply' THEN 'remote_apply' \
        ELSE 'on' END, false)";

/// Opens sessions. It hides the type of the TLS connector.
pub(super) struct Connector(Box<dyn Fn() -> Opening + Send + Sync>);

type Opening = BoxFuture<'static, Result<Session, ResourceError>>;

/// A connection to a server that is no standby. A primary cannot become a standby without ending its
/// sessions. Dropping this value closes the connection.
#[derive(derive_more::Deref)]
pub(super) struct Session {
    #[deref]
    client: Client,
    /// The server has stopped waiting for its standby, and has nevertheless reported a success.
    was_cancelled: Arc<AtomicBool>,
    task: JoinHandle<()>,
}

impl Connector {
    pub(super) fn new<T>(mut config: Config, tls: T) -> Self
    where
        T: MakeTlsConnect<Socket, Stream: Send, TlsConnect: Send> + Clone + Send + Sync + 'static,
        <T::TlsConnect as TlsConnect<Socket>>::Future: Send,
    {
        // A standby lists no prepared transaction, although it has them. The driver recognizes a standby by
        // its read-only sessions, so the default of a role must not make a primary look like one.
        let options = config.get_options().unwrap_or_default();
        config.options(format!("{options} -c default_transaction_read_only=off"));
        config.target_session_attrs(TargetSessionAttrs::ReadWrite);

        let hosts = config.get_hosts().len().max(config.get_hostaddrs().len());
        if hosts > 1 && config.get_connect_timeout().is_none() {
            config.connect_timeout(HOST_TIMEOUT);
        }

        Self(Box::new(move || Box::pin(Session::open(config.clone(), tls.clone()))))
    }
}

impl Manager for Connector {
    type Type = Session;
    type Error = ResourceError;

    async fn create(&self) -> Result<Session, ResourceError> {
        self.0().await
    }

    async fn recycle(&self, session: &mut Session, _: &Metrics) -> RecycleResult<ResourceError> {
        if session.is_closed() { Err(RecycleError::message("the connection is closed")) } else { Ok(()) }
    }
}

impl Session {
    async fn open<T>(config: Config, tls: T) -> Result<Self, ResourceError>
    where
        T: MakeTlsConnect<Socket, Stream: Send + 'static>,
    {
        let (client, mut connection) = config.connect(tls).await.map_err(explain_standby)?;

        // The connection yields a notice before it passes on the result of the same statement.
        let was_cancelled = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&was_cancelled);
        let task = tokio::spawn(async move {
            while let Some(Ok(message)) =
                std::future::poll_fn(|context| connection.poll_message(context)).await
            {
                let AsyncMessage::Notice(notice) = message else { continue };
                // The warning has no SQLSTATE of its own, and its text is in the language of the server.
                if notice.routine() == Some("SyncRepWaitForLSN") {
                    flag.store(true, Ordering::SeqCst);
                }
                tracing::info!("PostgreSQL says: {notice}");
            }
        });

        let session = Self { client, was_cancelled, task };
        session.batch_execute(SETTINGS).await?;
        Ok(session)
    }

    /// Runs statements that prepare or end a transaction. Fails unless the synchronous standby, if there is
    /// one, has their effect.
    pub(super) async fn execute_durably(&self, statements: &str) -> Result<(), ResourceError> {
        let result = self.batch_execute(statements).await;
        if self.was_cancelled.swap(false, Ordering::SeqCst) {
            return Err("the wait for the synchronous standby was cancelled: check the standby".into());
        }
        Ok(result?)
    }

    /// Waits until the synchronous standby, if the server needs one, has all that the server has written. A
    /// primary that was replaced by its standby never gets that confirmation.
    ///
    /// A session keeps waiting for the standby even after its connection is closed. The advisory lock `key`
    /// allows only one such session, so that retries do not use up the connections of the server.
    pub(super) async fn confirm_with_standby(&self, key: i64) -> Result<(), ResourceError> {
        let needs_standby = "SELECT WHERE pg_catalog.current_setting('synchronous_standby_names') <> ''";
        if self.query_typed(needs_standby, &[]).await?.is_empty() {
            return Ok(());
        }

        // A commit waits only if its transaction has written to the log. A message needs no table for that.
        let write = format!(
            "BEGIN READ WRITE ISOLATION LEVEL READ COMMITTED; SET LOCAL lock_timeout = '1s'; \
             SELECT pg_catalog.pg_advisory_xact_lock({key}); \
             SELECT pg_catalog.pg_logical_emit_message(true, 'quorate', ''); COMMIT"
        );
        match tokio::time::timeout(STANDBY_TIMEOUT, self.execute_durably(&write)).await {
            Ok(Err(error)) if code_of(&error) == Some(&SqlState::LOCK_NOT_AVAILABLE) => {
                Err(NO_STANDBY.into())
            }
            Ok(result) => result,
            Err(_) => Err(NO_STANDBY.into()),
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The SQLSTATE of an error that the server has sent.
pub(super) fn code_of(error: &ResourceError) -> Option<&SqlState> {
    error.downcast_ref::<tokio_postgres::Error>()?.code()
}

/// Adds the remedy to the error with which the driver refuses a standby.
fn explain_standby(error: tokio_postgres::Error) -> ResourceError {
    let cause = error.source().and_then(|cause| cause.downcast_ref::<io::Error>());
    if cause.is_some_and(|cause| cause.to_string() == "database does not allow writes") {
        return "the server is a standby: connect to the primary, or promote this server".into();
    }
    error.into()
}
