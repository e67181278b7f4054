//! The lock of a register. [`quorate::paxos::lock`] has its rules.

use super::{Edit, Register, RegisterValue, WithLock};
use crate::turns::{Turn, Turns};
use crate::{now, on_clock};
use core::cell::Cell;
use core::future::poll_fn;
use core::task::Poll;
use core::time::Duration;
use embassy_futures::select::select;
use embassy_sync::blocking_mutex::CriticalSectionMutex;
use embassy_sync::waitqueue::AtomicWaker;
use embassy_time::Timer;
use quorate::Instant;
use quorate::lock_service::{Token, Ttl};
use quorate::paxos::lock::{Lease, LockChange, Observer};
use quorate::paxos::register::Outcome;

/// The shortest pause before a request is retried.
const PAUSE_MILLIS: u32 = 50;

/// The lock of a [`Register`]. It does not restrict changes of the register's value. Use it like a
/// [`Lock`](crate::Lock), but note that it has no wait queue: boards get it in no particular order.
///
/// ```
/// use core::time::Duration;
/// use embassy_futures::select::select;
/// use quorate_embassy::{Register, RegisterLock, WithLock};
///
/// static LITRES: Register<u32, 3, WithLock> = Register::new();
/// static PUMP: RegisterLock<u32, 3> = RegisterLock::new(&LITRES, Duration::from_secs(60));
///
/// // `LITRES.run(..)` and `PUMP.run()` run beside this.
/// async fn water(pump: impl AsyncFnOnce(u64)) {
///     let guard = PUMP.acquire().await;
///     select(pump(guard.token().get()), guard.lost()).await;
/// }
/// ```
pub struct RegisterLock<'r, T: RegisterValue, const NODES: usize> {
    register: &'r Register<T, NODES, WithLock>,
    ttl_millis: u32,
    /// A turn lasts from `acquire` until its guard is dropped.
    turns: Turns,
    shared: Shared,
}

/// State shared between the task that runs a lock and the task that has its turn.
struct Shared {
    state: CriticalSectionMutex<Cell<State>>,
    /// Wakes the task that runs the lock.
    runner: AtomicWaker,
    /// Wakes the task that has its turn.
    owner: AtomicWaker,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Idle,
    Wanted,
    Granted { token: u64, expires_at: Instant },
}

impl<'r, T: RegisterValue, const NODES: usize> RegisterLock<'r, T, NODES> {
    /// A lock with a lease of `ttl`. If its holder fails, a board takes over once it has watched the lock for
    /// that long. The boards write to their flash three times per lease, and a waiter only reads.
    ///
    /// # Panics
    /// `ttl` is not between a millisecond and a day. In a `static`, that is a compile error.
    pub const fn new(register: &'r Register<T, NODES, WithLock>, ttl: Duration) -> Self {
        assert!(Ttl::new(ttl).is_some(), "a lease lasts between a millisecond and a day");

        let state = CriticalSectionMutex::new(Cell::new(State::Idle));
        let shared = Shared { state, runner: AtomicWaker::new(), owner: AtomicWaker::new() };
        Self { register, ttl_millis: ttl.as_millis() as u32, turns: Turns::new(), shared }
    }

    /// Waits for the lock, however long that takes. Dropping the future cancels the wait.
    ///
    /// A waiting board reads the lock about 100 times per lease. A board that has held the lock pauses for a
    /// 64th of a lease and some round trips, so that other boards can acquire it first.
    pub async fn acquire(&self) -> RegisterGuard<'_> {
        let shared = &self.shared;
        let mut guard = RegisterGuard { _turn: self.turns.take().await, token: Token::new(0), shared };
        loop {
            shared.set_if(State::Wanted, |_| true);
            let state = shared.until(&shared.owner, |state| state != State::Wanted).await;
            if let State::Granted { token, .. } = state
                && guard.is_held()
            {
                guard.token = Token::new(token);
                return guard;
            }
        }
    }

    /// Acquires, renews and releases the lock for [`acquire`](Self::acquire). Call it in one task.
    pub async fn run(&self) -> ! {
        let mut observer = Observer::default();
        let pause = PAUSE_MILLIS.max(self.ttl_millis / 128);

        loop {
            self.shared.until(&self.shared.runner, |state| state == State::Wanted).await;

            let asked = embassy_time::Instant::now();
            // Unlike an attempt to acquire, a read writes nothing, and does not delay the holder.
            let millis = match self.register.mailbox.call(None).await {
                // The lock is free, or its lease has expired.
                Some(Outcome::Current((_, lock))) if observer.expired(now(), &lock) == lock.lease => {
                    let read_millis = (asked.elapsed().as_millis() as u32).min(self.ttl_millis / 32);
                    self.serve(lock.lease).await;
                    // Another waiter needs a pause and some round trips to acquire the lock first.
                    2 * pause + 8 * read_millis
                }
                _ => pause + self.random() as u32 % (pause / 2),
            };
            Timer::after_millis(millis.into()).await;
        }
    }

    /// Tries to acquire the lock, renews it while a guard holds it, and releases it.
    async fn serve(&self, expired: Option<Lease>) {
        let lease = Lease { holder: self.random(), nonce: 0, ttl_millis: self.ttl_millis };
        // A lease counts from before its request, because other boards may see the lease from then on.
        let expires_at = lease.expires_at(now());

        match self.register.mailbox.call(Some(Edit::Lock(LockChange::Acquire { lease, expired }))).await {
            Some(Outcome::Applied((_, lock))) => {
                self.shared
                    .set_if(State::Granted { token: lock.token, expires_at }, |state| state == State::Wanted);
                self.renew(lock.token, lease).await;
            }
            // The lock may have been acquired, so withdraw the lease.
            Some(Outcome::Unknown) => {}
            Some(Outcome::Current(_) | Outcome::TimedOut | Outcome::Refused(_)) | None => return,
        }

        // If this fails, the lease expires.
        self.register.mailbox.call(Some(Edit::Lock(LockChange::Withdraw { holder: lease.holder }))).await;
    }

    /// Renews a lease whenever a third of its remaining time has passed, until its guard is lost or dropped.
    async fn renew(&self, token: u64, mut lease: Lease) {
        let shared = &self.shared;
        while let Some(expires_at) = shared.held_until() {
            let millis = expires_at.as_micros().saturating_sub(now().as_micros()) / 3_000;
            let dropped = shared.until(&shared.runner, |state| state.held_until().is_none());
            if select(dropped, Timer::after_millis(millis.max(PAUSE_MILLIS.into()))).await.is_first() {
                return;
            }

            // A waiter that sees the same lease for its whole duration takes the lock over.
            // Rule embassy.lease.nonce: Each renewal changes the lease, so that waiters restart their timers.
            lease.nonce += 1;
            let renewed = State::Granted { token, expires_at: lease.expires_at(now()) };
            let renewal = LockChange::Renew { token, lease };
            let next = match self.register.mailbox.call(Some(Edit::Lock(renewal))).await {
                Some(Outcome::Applied(_)) => renewed,
                Some(Outcome::Current(_)) => State::Idle,
                Some(Outcome::TimedOut | Outcome::Unknown | Outcome::Refused(_)) | None => continue,
            };

            // Rule embassy.lease.lost: No renewal revives a lease that a guard may have seen expire.
            shared.set_if(next, |state| state.held_until().is_some());
        }
    }

    fn random(&self) -> u64 {
        // A board that does not run acquires nothing.
        self.register.mailbox.unique().unwrap_or_default()
    }
}

impl State {
    /// The expiry of the lease, unless the lease has expired already.
    fn held_until(self) -> Option<Instant> {
        if let Self::Granted { expires_at, .. } = self
            && now() < expires_at
        {
            Some(expires_at)
        } else {
            None
        }
    }
}

impl Shared {
    /// The expiry of the lease, if the lock is held. The clock is read inside the critical section, so that
    /// no renewal happens between reading the state and reading the time.
    fn held_until(&self) -> Option<Instant> {
        self.state.lock(|state| state.get().held_until())
    }

    /// Changes the state if the current one satisfies `is_allowed`, and wakes both tasks.
    fn set_if(&self, next: State, is_allowed: fn(State) -> bool) {
        self.state.lock(|cell| cell.update(|state| if is_allowed(state) { next } else { state }));
        self.runner.wake();
        self.owner.wake();
    }

    /// Waits until the state satisfies `is_awaited`, and returns that state.
    async fn until(&self, waker: &AtomicWaker, is_awaited: fn(State) -> bool) -> State {
        poll_fn(|context| {
            waker.register(context.waker());
            self.state
                .lock(|state| if is_awaited(state.get()) { Poll::Ready(state.get()) } else { Poll::Pending })
        })
        .await
    }
}

/// A [`RegisterLock`] that was granted. It is released when the guard is dropped.
#[must_use]
pub struct RegisterGuard<'l> {
    _turn: Turn<'l>,
    token: Token,
    shared: &'l Shared,
}

impl RegisterGuard<'_> {
    /// The fencing token, which is greater than that of any earlier holder. A resource checks it with a
    /// [`Fence`](crate::Fence).
    #[must_use]
    pub const fn token(&self) -> Token {
        self.token
    }

    /// Returns true while no other board can hold the lock, if clocks differ by less than 3 %. Once the
    /// result is false, it stays false.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.shared.held_until().is_some()
    }

    /// Waits until [`is_held`](Self::is_held) is false: no majority has renewed the lease in time.
    pub async fn lost(&self) {
        while let expires_at @ Some(_) = self.shared.held_until() {
            let taken_over = self.shared.until(&self.shared.owner, |state| state == State::Idle);
            select(Timer::at(on_clock(expires_at)), taken_over).await;
        }
    }
}

impl Drop for RegisterGuard<'_> {
    fn drop(&mut self) {
        self.shared.set_if(State::Idle, |_| true);
    }
}
