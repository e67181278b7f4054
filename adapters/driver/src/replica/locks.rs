//! Locks between the processes that are the nodes of a cluster.

use std::fmt;
use std::io::Read;
use std::path::Path;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_channel::oneshot;
use futures_util::FutureExt;
use futures_util::future::{Either, Shared, select};
use quorate::lock_service::{
    Command, LocalLease, LockStatus, LockTable, Name, Query, QueryReply, Reply, SessionId, Ttl, Wait,
};
use quorate::{Application, EntryMeta, Index, Instant, Timestamp, space::Heap};

use super::shared::{Input, Release};
use super::{Error, ErrorKind, Handle, StateError, StateMachine, StateWriter};
use crate::random_seed;
use crate::sync::lock;

/// Guards and waiting requests of all nodes together.
const MAX_SESSIONS: usize = 4096;
const MAX_NAME_BYTES: usize = 128;
const DEFAULT_TTL: Duration = Duration::from_secs(10);
/// Pause after a command that has failed.
const RETRY_DELAY: Duration = Duration::from_millis(50);

type Table = LockTable<Heap, MAX_SESSIONS, MAX_SESSIONS, MAX_SESSIONS, MAX_NAME_BYTES>;

/// The state of a replica that grants [locks](Handle::lock): up to 4,096 that are held or waited for, with
/// names of up to 128 bytes. [`quorate::lock_service`] has the guarantees.
#[derive(Debug, Default)]
pub struct Locks(Table);

/// A lock that this process holds. It is renewed in the background, and released when the guard is dropped.
/// A shutdown waits for that release. A guard that outlives its node keeps the lock until its lease ends.
///
/// **The process may be paused until it has lost the lock.** Pass the [`token`](Self::token) with each write,
/// and let the storage reject a token that is lower than the highest that it has seen.
#[must_use = "dropping the guard releases the lock"]
pub struct LockGuard {
    session: Session,
    token: u64,
}

/// An open session. Its task closes it when this is dropped.
struct Session {
    locks: Handle<Locks>,
    id: SessionId,
    lease: Arc<Mutex<LocalLease>>,
    /// Fires when the session may have ended.
    lost: Shared<oneshot::Receiver<Error>>,
    closed: Release,
    /// The task notices when this is dropped.
    _open: oneshot::Sender<()>,
}

impl Handle<Locks> {
    /// Waits for a lock. Requests get it in their order. If this process fails, the next one gets it after 10
    /// s.
    ///
    /// Dropping the future ends the wait, so any timeout can wrap it.
    ///
    /// # Errors
    /// This node has been without a majority for too long or has stopped, the name is too long, or there are
    /// too many locks.
    pub async fn lock(&self, name: &str) -> Result<LockGuard, Error> {
        self.lock_with_ttl(name, DEFAULT_TTL).await
    }

    /// As [`lock`](Self::lock), with another time for which the lock outlasts a process that has failed. It
    /// should be longer than a few elections.
    ///
    /// # Errors
    /// As [`lock`](Self::lock), or `ttl` is not between a millisecond and a day.
    pub async fn lock_with_ttl(&self, name: &str, ttl: Duration) -> Result<LockGuard, Error> {
        self.acquire(name, ttl, Wait::Unlimited).await?.ok_or_else(|| lost("its request was cancelled"))
    }

    /// As [`lock`](Self::lock), but returns `None` if another guard holds it.
    ///
    /// # Errors
    /// As [`lock`](Self::lock).
    pub async fn try_lock(&self, name: &str) -> Result<Option<LockGuard>, Error> {
        self.acquire(name, DEFAULT_TTL, Wait::No).await
    }

    async fn acquire(&self, name: &str, ttl: Duration, wait: Wait) -> Result<Option<LockGuard>, Error> {
        let refused = |reason| Error::new(ErrorKind::Refused, reason);
        let name = Name::new(name).ok_or_else(|| refused("the name of a lock has at most 128 bytes"))?;
        let ttl = Ttl::new(ttl).ok_or_else(|| refused("a lease lasts between a millisecond and a day"))?;
        let session = Session::open(self, ttl).await?;
        let token = match select(pin!(session.acquire(name, wait)), pin!(session.lost())).await {
            Either::Left((token, _)) => token?,
            Either::Right((error, _)) => return Err(error),
        };
        // A grant is refused if this process was paused beyond its lease before it saw it.
        if session.remaining().is_zero() {
            return Err(lost("its lease has ended before the grant arrived"));
        }
        Ok(token.map(|token| LockGuard { session, token }))
    }

    fn elapsed(&self) -> Duration {
        Duration::from_micros(self.0.now().as_micros())
    }

    /// Repeats a command, which a lock table executes at most once, until it has a reply. Returns it with the
    /// time at which the last attempt was sent.
    async fn insist(&self, command: Command<MAX_NAME_BYTES>) -> Result<(Reply, Duration), Error> {
        // Bounded by the lease of the session, with which the callers drop it.
        loop {
            let sent_at = self.elapsed();
            match self.command(command.clone()).await {
                Err(error) if matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::ReplyLost) => {
                    self.sleep_until(self.0.now().after(RETRY_DELAY)).await;
                }
                result => return result.map(|reply| (reply, sent_at)),
            }
        }
    }

    /// Renews a session. Returns when it may have ended.
    async fn renew(&self, session: SessionId, ttl: Duration, lease: &Mutex<LocalLease>) -> Error {
        let at = |time| Instant::default().after(time);
        loop {
            let present = *lock(lease);
            self.sleep_until(at(present.renew_at())).await;
            match self.until(at(present.ends_at()), self.insist(Command::Renew { session })).await {
                Some(Ok((Reply::Renewed, sent_at))) if !present.remaining(self.elapsed()).is_zero() => {
                    *lock(lease) = LocalLease::confirmed(ttl, sent_at);
                }
                Some(Ok(_)) => return lost("its lease has ended"),
                Some(Err(error)) => return lost(error),
                None => return lost("no majority has renewed its lease in time"),
            }
        }
    }
}

impl Session {
    async fn open(locks: &Handle<Locks>, ttl: Ttl) -> Result<Self, Error> {
        let sent_at = locks.elapsed();
        // A session without a lock does no harm, whatever has become of it.
        let opened = locks.command(Command::Open { client: random_seed(), ttl }).await;
        let Reply::Opened { session: id } = opened.map_err(Error::without_effect)? else {
            return Err(full());
        };
        let lease = Arc::new(Mutex::new(LocalLease::confirmed(ttl.duration(), sent_at)));
        let (lose, lost) = oneshot::channel();
        let ((open, dropped), (report, closed)) = (oneshot::channel(), oneshot::channel());
        let (handle, kept) = (locks.clone(), Arc::clone(&lease));
        locks.0.send(Input::Task(Box::pin(async move {
            let report = match select(pin!(handle.renew(id, ttl.duration(), &kept)), dropped).await {
                Either::Left((error, _)) => {
                    *lock(&kept) = LocalLease::LOST;
                    let _ = lose.send(error);
                    None
                }
                Either::Right(_) => Some(report),
            };
            // If the session exists although its lease is over here, others get its lock at once.
            let closed = handle.command(Command::Close { session: id }).await;
            let _ = report.map(|report| report.send(closed.map(drop)));
        })));
        Ok(Self {
            locks: locks.clone(),
            id,
            lease,
            lost: lost.shared(),
            closed: closed.shared(),
            _open: open,
        })
    }

    /// Returns the token, or `None` if the session neither holds the lock nor waits for it.
    async fn acquire(&self, name: Name<MAX_NAME_BYTES>, wait: Wait) -> Result<Option<u64>, Error> {
        let (session, status) = (self.id, Query::Status { session: self.id, name: name.clone() });
        let has_ended = move |locks: &Locks| match locks.0.query(Timestamp::default(), &status) {
            QueryReply::Status(LockStatus::Waiting { .. }) => None,
            QueryReply::Status(LockStatus::Held(token)) => Some(Some(token.get())),
            _ => Some(None),
        };
        match self.locks.insist(Command::Acquire { session, name, wait }).await?.0 {
            Reply::Granted { token } => Ok(Some(token.get())),
            Reply::Queued { .. } => self.locks.wait_for(has_ended).await,
            Reply::Held => Ok(None),
            Reply::Full(_) => Err(full()),
            _ => Err(lost("its lease has ended")),
        }
    }

    fn remaining(&self) -> Duration {
        let has_stopped = self.lost.clone().now_or_never().is_some();
        if has_stopped { Duration::ZERO } else { lock(&self.lease).remaining(self.locks.elapsed()) }
    }

    async fn lost(&self) -> Error {
        self.lost.clone().await.unwrap_or_else(|_| lost(self.locks.0.stopped()))
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        let mut releases = lock(&self.locks.0.releases);
        // Releases end in about their order, each within the timeout of its command.
        while releases.front().is_some_and(|first| first.clone().now_or_never().is_some()) {
            releases.pop_front();
        }
        releases.push_back(self.closed.clone());
    }
}

impl LockGuard {
    /// The fencing token. It is greater than that of all earlier holders.
    #[must_use]
    pub const fn token(&self) -> u64 {
        self.token
    }

    /// The time for which no other guard gets the lock, even if it is not renewed again. Zero once it is
    /// lost.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.session.remaining()
    }

    /// Waits until the lock may be lost, and returns why. That is before any other guard gets it, unless this
    /// process is paused.
    pub async fn lost(&self) -> Error {
        self.session.lost().await
    }

    /// Releases the lock, and waits for that.
    ///
    /// # Errors
    /// It was lost before, or no majority has answered. It then ends with its lease.
    pub async fn release(self) -> Result<(), Error> {
        if self.remaining().is_zero() {
            return Err(self.lost().await);
        }
        let closed = self.session.closed.clone();
        drop(self);
        closed.await.unwrap_or_else(|_| Err(lost("its lease or its node has ended")))
    }
}

impl fmt::Debug for LockGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LockGuard").field("token", &self.token).field("remaining", &self.remaining()).finish()
    }
}

fn lost(reason: impl fmt::Display) -> Error {
    Error::new(ErrorKind::LockLost, format!("the lock is not held: {reason}"))
}

fn full() -> Error {
    Error::new(
        ErrorKind::Unavailable,
        format!("{MAX_SESSIONS} locks are held or waited for: retry when some are free"),
    )
}

impl StateMachine for Locks {
    const IS_DURABLE: bool = false;

    type Command = Command<MAX_NAME_BYTES>;
    type Reply = Reply;

    fn open(_: &Path) -> Result<Self, StateError> {
        Ok(Self::default())
    }

    fn applied(&self) -> Index {
        Index::default()
    }

    fn apply(&mut self, entry: EntryMeta, command: &Self::Command) -> Result<Reply, StateError> {
        Ok(self.0.apply(entry, command))
    }

    fn commit(&mut self, _: Index) -> Result<(), StateError> {
        Ok(())
    }

    fn sync(&mut self) -> Result<(), StateError> {
        Ok(())
    }

    fn snapshot(&mut self, _: u8) -> Result<StateWriter, StateError> {
        let mut bytes = Vec::new();
        self.0.write_snapshot(&mut bytes)?;
        Ok(Box::new(move |to| Ok(to.write_all(&bytes)?)))
    }

    fn restore(_: &Path, _: u8, from: &mut dyn Read) -> Result<Self, StateError> {
        let mut bytes = Vec::new();
        from.read_to_end(&mut bytes)?;
        Ok(Self(Table::restore(&bytes)?))
    }

    fn deadline(&self) -> Option<Timestamp> {
        self.0.deadline()
    }

    fn tick(&mut self, entry: EntryMeta) -> Result<(), StateError> {
        self.0.tick(entry);
        Ok(())
    }
}
