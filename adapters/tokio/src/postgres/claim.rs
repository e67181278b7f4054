//! Keeps two resources on one server from using the same name.
//!
//! A resource marks its name with shared advisory locks, which `pg_locks` shows to all databases. The first
//! key of a lock is a hash of the name and of a [`Scope`], and the second key identifies the resource. An
//! idle session holds the locks, so the server frees them as soon as the process ends. If the host vanishes,
//! the server ends that session after ten seconds without a statement.
//!
//! The names of prepared transactions contain nothing of this, so each release finds those of any other.

use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use deadpool::managed::Manager;
use quorate::{Position, SnapshotId};
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::session::{Connector, Session};
use crate::ResourceError;

/// Lets the server end the session of a node that has vanished. PostgreSQL 13 has only the keepalives.
const EXPIRY: &str = "SET tcp_keepalives_idle = 5; SET tcp_keepalives_interval = 1; \
    SET tcp_keepalives_count = 5; \
    SELECT pg_catalog.set_config(name, '10s', false) FROM pg_catalog.pg_settings \
    WHERE name = 'idle_session_timeout'";
/// The time after which a call renews the claim. A running node makes several calls a second.
const RENEWAL: Duration = Duration::from_secs(1);
/// The pauses between attempts. The server needs a moment to notice that a predecessor has disconnected.
const PAUSES_MILLIS: [u64; 6] = [10, 20, 40, 80, 160, 320];

/// Where a call needs the name for itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Scope {
    /// Enough to list and end transactions, because each belongs to one database.
    Database,
    /// Needed to prepare transactions, because their names are unique on the server.
    Server,
}

pub(super) struct Claim {
    name: String,
    /// Tells the locks of this resource, including those of its earlier sessions, from those of others.
    owner: u32,
    /// The session may be dead, or on a server that is no longer in use.
    is_suspect: AtomicBool,
    holder: Mutex<Option<Holder>>,
}

/// The session that holds the locks.
struct Holder {
    session: Session,
    /// `None` after a renewal that has failed or was given up.
    latest: Option<Renewal>,
}

struct Renewal {
    began_at: Instant,
    /// The narrowest scope in which another resource has the name, and the database of that resource.
    rival: Option<(Scope, String)>,
}

impl Claim {
    pub(super) fn new(name: &str) -> Self {
        let owner = (RandomState::new().hash_one(std::process::id()) >> 33) as u32;
        Self { name: name.into(), owner, is_suspect: AtomicBool::new(false), holder: Mutex::new(None) }
    }

    /// Succeeds if this resource has its name in `scope`. Claims the name, or renews the claim, if needed.
    pub(super) async fn hold(&self, connector: &Connector, scope: Scope) -> Result<(), ResourceError> {
        let mut pauses = PAUSES_MILLIS.into_iter();
        while let Some(database) = self.try_hold(connector, scope).await? {
            let Some(pause) = pauses.next() else {
                return Err(format!(
                    "another resource uses the name `{}` in the database `{database}` of this server: stop \
                     it, or give each resource its own name; a node that has vanished keeps its name for \
                     10 s",
                    self.name
                )
                .into());
            };
            tokio::time::sleep(Duration::from_millis(pause)).await;
        }
        Ok(())
    }

    /// Makes the next call move the claim to a new session.
    pub(super) fn suspect(&self) {
        self.is_suspect.store(true, Ordering::SeqCst);
    }

    /// Returns the database of the resource that has the name in `scope`, unless this resource has it.
    async fn try_hold(&self, connector: &Connector, scope: Scope) -> Result<Option<String>, ResourceError> {
        let mut holder = self.holder.lock().await;
        let is_suspect = self.is_suspect.swap(false, Ordering::SeqCst);

        if let Some(Holder { session, latest }) = &mut *holder
            && let Some(renewal) = latest.take()
            && !is_suspect
            && !session.is_closed()
        {
            let is_enough = renewal.began_at.elapsed() < RENEWAL && renewal.rival_in(scope).is_none();
            *latest =
                if is_enough { Some(renewal) } else { self.renew(session, renewal.missing()).await.ok() };
            if let Some(renewal) = latest {
                return Ok(renewal.rival_in(scope));
            }
        }

        // The old session ends only after the new one has the locks, so that no rival can step in between.
        let session = connector.create().await?;
        session.batch_execute(EXPIRY).await?;
        let renewal = self.renew(&session, Some(Scope::Database)).await?;
        let rival = renewal.rival_in(scope);
        *holder = Some(Holder { session, latest: Some(renewal) });
        Ok(rival)
    }

    /// Keeps the session from expiring, and takes the locks from the scope `missing` on. Stops at the first
    /// scope in which another resource has the name.
    async fn renew(&self, session: &Session, missing: Option<Scope>) -> Result<Renewal, ResourceError> {
        let began_at = Instant::now();
        session.batch_execute("SELECT").await?;

        let is_missing = |scope: &Scope| missing.is_some_and(|missing| *scope >= missing);
        for scope in [Scope::Database, Scope::Server].into_iter().filter(is_missing) {
            if let Some(database) = self.take(session, scope).await? {
                return Ok(Renewal { began_at, rival: Some((scope, database)) });
            }
        }
        Ok(Renewal { began_at, rival: None })
    }

    /// Takes the lock of one scope, or returns the database of a rival.
    async fn take(&self, session: &Session, scope: Scope) -> Result<Option<String>, ResourceError> {
        let (key, owner) = (key_of(&self.name, scope), self.owner);
        let locks = locks_of(&self.name, scope);
        let find = format!("SELECT datname::text FROM {locks} AND objid <> {owner} LIMIT 1");

        // Looking first keeps a refused resource from disturbing the one that has the name. Looking again
        // stops at least one of two resources that take their locks at the same time.
        if let Some(rival) = session.query_typed_opt(&find, &[]).await? {
            return Ok(Some(rival.try_get(0)?));
        }
        session.batch_execute(&format!("SELECT pg_catalog.pg_advisory_lock_shared({key}, {owner})")).await?;
        let Some(rival) = session.query_typed_opt(&find, &[]).await? else { return Ok(None) };

        session
            .batch_execute(&format!("SELECT pg_catalog.pg_advisory_unlock_shared({key}, {owner})"))
            .await?;
        Ok(Some(rival.try_get(0)?))
    }
}

impl Renewal {
    fn missing(&self) -> Option<Scope> {
        self.rival.as_ref().map(|(scope, _)| *scope)
    }

    fn rival_in(&self, needed: Scope) -> Option<String> {
        self.rival.as_ref().filter(|(scope, _)| *scope <= needed).map(|(_, database)| database.clone())
    }
}

/// Returns true if a running resource has this name in the database of the session.
pub(super) async fn is_claimed(session: &Session, name: &str) -> Result<bool, ResourceError> {
    let find = format!("SELECT FROM {}", locks_of(name, Scope::Database));
    Ok(!session.query_typed(&find, &[]).await?.is_empty())
}

/// The end of a query for the locks on a name, after `FROM`.
fn locks_of(name: &str, scope: Scope) -> String {
    let place = match scope {
        Scope::Database => "AND datname = pg_catalog.current_database()",
        Scope::Server => "",
    };
    format!(
        "pg_catalog.pg_locks JOIN pg_catalog.pg_database ON pg_database.oid = database \
         WHERE locktype = 'advisory' AND objsubid = 2 AND mode = 'ShareLock' AND classid = {} {place}",
        key_of(name, scope)
    )
}

/// A hash of 31 bits. Other releases have to compute the same one.
fn key_of(name: &str, scope: Scope) -> u64 {
    let place = match scope {
        Scope::Database => "database",
        Scope::Server => "server",
    };
    SnapshotId::of(Position::ORIGIN, format!("quorate {name} {place}").as_bytes()).digest >> 33
}
