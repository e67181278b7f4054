//! A lock with a lease that renews itself, and a fencing token.

use crate::turns::{Turn, Turns};
use crate::{Handle, now, on_clock};
use core::cell::Cell;
use core::future::poll_fn;
use core::task::Poll;
use core::time::Duration;
use embassy_futures::select::{Either, select};
use embassy_sync::blocking_mutex::{CriticalSectionMutex, raw::CriticalSectionRawMutex};
use embassy_sync::{signal::Signal, waitqueue::AtomicWaker};
use quorate::lock_service::{Command, LocalLease, LockTable, Name, Reply, SessionId, Token, Ttl, Wait};
use quorate::space::Fixed;
use quorate::{Application, Index, Instant};
use quorate_radio::{Request, Response};

/// The shortest pause before a request is repeated.
const PAUSE: Duration = Duration::from_millis(50);
/// Attempts to end a session. After them, it is left to expire.
const CLOSE_ATTEMPTS: usize = 3;

/// The state of a cluster that serves locks: four locks with names of up to 16 bytes, and eight holders or
/// waiters.
pub type Locks = LockTable<Fixed, 8, 4, 8, 16>;

/// A lock that boards take in turn, through a [`Voter`](crate::Voter) or a [`Client`](crate::Client) of a
/// lock table.
///
/// ```
/// use core::time::Duration;
/// use embassy_futures::select::select;
/// use quorate_embassy::{Lock, Locks, Voter};
///
/// static LOCKS: Voter<Locks, 3> = Voter::new();
/// static PUMP: Lock = Lock::new(LOCKS.handle(), "pump", Duration::from_secs(60));
///
/// // `LOCKS.run(..)` and `PUMP.run()` run beside this.
/// async fn water(pump: impl AsyncFnOnce(u64)) {
///     let guard = PUMP.acquire().await;
///     select(pump(guard.token().get()), guard.lost()).await;
/// }
/// ```
pub struct Lock<'h, A: Application = Locks, const NAME: usize = 16> {
    handle: &'h Handle<A>,
    name: &'h str,
    ttl: Ttl,
    /// A turn lasts from `acquire` until its guard is dropped.
    turns: Turns,
    /// The turn that wants the lock, if there is one.
    wanted: Signal<CriticalSectionRawMutex, Option<u32>>,
    granted: Signal<CriticalSectionRawMutex, (u32, Token)>,
    /// The end of the lease of the latest grant.
    held_until: CriticalSectionMutex<Cell<Instant>>,
    /// Woken if the cluster ends that lease early.
    holder: AtomicWaker,
}

impl<'h, A: Application<Command = Command<NAME>, Reply = Reply>, const NAME: usize> Lock<'h, A, NAME> {
    /// A lock with a lease of `ttl`. If its holder fails, the next board waits that long. Each voter writes
    /// to its flash about five times in a lease, so choose a minute rather than a second.
    ///
    /// # Panics
    /// The name has more than `NAME` bytes, or `ttl` is not between a millisecond and a day. A `static` does
    /// not compile then.
    pub const fn new(handle: &'h Handle<A>, name: &'h str, ttl: Duration) -> Self {
        assert!(name.len() <= NAME, "the name of the lock is too long for its table");
        let Some(ttl) = Ttl::new(ttl) else { panic!("a lease lasts between a millisecond and a day") };
        let held_until = CriticalSectionMutex::new(Cell::new(Instant::from_micros(0)));
        Self {
            handle,
            name,
            ttl,
            turns: Turns::new(),
            holder: AtomicWaker::new(),
            wanted: Signal::new(),
            granted: Signal::new(),
            held_until,
        }
    }

    /// Waits for the lock, however long that takes. Dropping the future gives up the place in the queue.
    pub async fn acquire(&self) -> Guard<'_> {
        let (turn, token) = (self.turns.take().await, Token::new(0));
        let mut guard =
            Guard { turn, token, wanted: &self.wanted, held_until: &self.held_until, holder: &self.holder };
        self.wanted.signal(Some(guard.turn.number));
        loop {
            let (turn, token) = self.granted.wait().await;
            if turn == guard.turn.number {
                guard.token = token;
                return guard;
            }
        }
    }

    /// Acquires, renews and releases the lock for [`acquire`](Self::acquire). Call it in one task.
    pub async fn run(&self) -> ! {
        let (mut wanted, mut client) = (None, None);
        loop {
            let Some(turn) = wanted.take() else {
                wanted = self.wanted.wait().await;
                continue;
            };
            let mut session = None;
            if let Either::First(next) =
                select(self.wanted.wait(), self.hold(turn, &mut client, &mut session)).await
            {
                wanted = next;
            }
            // Closing a session releases its lock, and ends its wait.
            for session in session.into_iter().cycle().take(CLOSE_ATTEMPTS) {
                if self.handle.command(Command::Close { session }).await.is_ok() {
                    break;
                }
            }
        }
    }

    /// Gets the lock, and keeps it until the lease is lost.
    async fn hold(&self, turn: u32, client: &mut Option<u64>, open: &mut Option<SessionId>) {
        let (session, token, mut lease) = loop {
            let (session, mut lease) = self.open(client).await;
            *open = Some(session);
            if let Some(token) = self.wait(session, &mut lease).await {
                break (session, token, lease);
            }
        };
        self.held_until.lock(|until| until.set(instant(lease.ends_at())));
        self.granted.signal((turn, token));
        loop {
            wait_until(instant(lease.renew_at())).await;
            let Some(renewed) = self.renew(session, lease).await else {
                self.held_until.lock(|until| until.set(Instant::default()));
                return self.holder.wake();
            };
            // A lease that has ended here stays lost, even if the cluster has renewed it.
            let extend =
                |until: &Cell<Instant>| (now() < until.get()).then(|| until.set(instant(renewed.ends_at())));
            let Some(()) = self.held_until.lock(extend) else { return };
            lease = renewed;
        }
    }

    /// Opens a session. `client` outlives a cancelled attempt, so that the next one finds its session.
    async fn open(&self, client: &mut Option<u64>) -> (SessionId, LocalLease) {
        loop {
            *client = client.or_else(|| self.handle.unique());
            let lease = self.lease_from_now();
            if let Some(number) = *client
                && let Ok(Reply::Opened { session }) =
                    self.handle.command(Command::Open { client: number, ttl: self.ttl }).await
            {
                *client = None;
                return (session, lease);
            }
            // Each attempt at a full table is a write.
            pause(if client.is_some() { self.ttl.duration() / 16 } else { PAUSE }).await;
        }
    }

    /// Waits in the queue. Returns `None` if the session expires.
    async fn wait(&self, session: SessionId, lease: &mut LocalLease) -> Option<Token> {
        let (name, since) = (Name::new(self.name)?, now());
        let mut queued_by: Option<Index> = None;
        loop {
            if now() >= instant(lease.renew_at()) {
                *lease = self.renew(session, *lease).await?;
            }
            // A command is a write, so it is repeated only after something has happened.
            let request = match queued_by {
                Some(_) => Request::LastNotification,
                None => {
                    Request::Command(Command::Acquire { session, name: name.clone(), wait: Wait::Unlimited })
                }
            };
            match self.handle.call(request).await {
                Response::Applied(_, Reply::Granted { token }) if now() < instant(lease.ends_at()) => {
                    return Some(token);
                }
                Response::Applied(_, Reply::SessionExpired) => return None,
                Response::Applied(index, Reply::Queued { .. }) => queued_by = Some(index),
                Response::LastNotification(index) if Some(index) > queued_by => {
                    queued_by = None;
                    continue;
                }
                Response::Applied(..)
                | Response::LastNotification(_)
                | Response::Joining(_)
                | Response::Failed(_) => {}
            }
            pause((now().since(since) / 8).min(self.ttl.duration() / 16)).await;
        }
    }

    /// Returns the new lease, the old one if there was no answer, and `None` if the session has expired.
    async fn renew(&self, session: SessionId, lease: LocalLease) -> Option<LocalLease> {
        let renewed = self.lease_from_now();
        match self.handle.command(Command::Renew { session }).await {
            Ok(reply) => (reply == Reply::Renewed).then_some(renewed),
            Err(_) => {
                pause(PAUSE).await;
                Some(lease)
            }
        }
    }

    fn lease_from_now(&self) -> LocalLease {
        LocalLease::confirmed(self.ttl.duration(), now().since(Instant::default()))
    }
}

/// A lock that was granted. It is released when the guard is dropped.
#[must_use]
pub struct Guard<'l> {
    turn: Turn<'l>,
    token: Token,
    wanted: &'l Signal<CriticalSectionRawMutex, Option<u32>>,
    held_until: &'l CriticalSectionMutex<Cell<Instant>>,
    holder: &'l AtomicWaker,
}

impl Guard<'_> {
    /// The fencing token, which is greater than that of any earlier holder. A resource checks it with a
    /// [`Fence`](crate::Fence).
    #[must_use]
    pub const fn token(&self) -> Token {
        self.token
    }

    /// Returns true while no other board can hold the lock, if clocks differ by less than 1 %. Once false, it
    /// stays so.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.held_until.lock(|until| now() < until.get())
    }

    /// Waits until [`is_held`](Self::is_held) is false: no majority has renewed the lease in time, or the
    /// session has ended.
    pub async fn lost(&self) {
        while self.is_held() {
            let ended = poll_fn(|context| {
                self.holder.register(context.waker());
                if self.is_held() { Poll::Pending } else { Poll::Ready(()) }
            });
            select(wait_until(self.held_until.lock(Cell::get)), ended).await;
        }
    }
}

impl Drop for Guard<'_> {
    fn drop(&mut self) {
        self.wanted.signal(None);
    }
}

fn instant(since_boot: Duration) -> Instant {
    Instant::default().after(since_boot)
}

async fn pause(span: Duration) {
    wait_until(now().after(span.max(PAUSE))).await;
}

fn wait_until(time: Instant) -> embassy_time::Timer {
    embassy_time::Timer::at(on_clock(Some(time)))
}
