//! The lock of a register. [`quorate::paxos::lock`] has its rules.

use super::{Edit, Register, RegisterValue, WithLock};
use crate::lease::{Handover, LockError};
use crate::turns::{Turn, Turns};
use crate::{now, on_clock};
use core::future::poll_fn;
use core::task::Poll;
use core::time::Duration;
use embassy_futures::select::select;
use embassy_sync::blocking_mutex::CriticalSectionMutex;
use embassy_sync::waitqueue::AtomicWaker;
use embassy_time::Timer;
use quorate::lock_service::{Token, Ttl};
use quorate::paxos::lock::{Grant, Holder, Lock, LockChange, Observer};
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
    /// Set if the lock guards an output.
    travel: Option<embassy_time::Duration>,
    /// Lets one task of this board use the lock at a time, from `acquire` until the guard is dropped.
    turns: Turns,
    shared: Shared,
}

/// State shared between the task that runs a lock and the task that acquires or holds the lock.
struct Shared {
    state: CriticalSectionMutex<State>,
    /// Wakes the task that runs the lock.
    runner: AtomicWaker,
    /// Wakes the task that acquires or holds the lock.
    owner: AtomicWaker,
}

struct State {
    demand: Demand,
    /// The holder of the latest attempt to acquire the lock.
    holder: Holder,
}

/// Whether a task of this board wants the lock, or has been granted the lock.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Demand {
    Idle,
    Wanted,
    /// The holder's grant belongs to the current call of `acquire`. A later call never reuses this grant or
    /// its token.
    Granted,
}

impl<'r, T: RegisterValue, const NODES: usize> RegisterLock<'r, T, NODES> {
    /// A lock with a lease of `ttl`. If its holder fails, a board takes over once it has watched the lock for
    /// that long. The boards write to their flash three times per lease, and a waiter only reads.
    ///
    /// # Panics
    /// `ttl` is not between a millisecond and a day. In a `static`, that is a compile error.
    pub const fn new(register: &'r Register<T, NODES, WithLock>, ttl: Duration) -> Self {
        assert!(Ttl::new(ttl).is_some(), "a lease lasts between a millisecond and a day");

        let state = CriticalSectionMutex::new(State { demand: Demand::Idle, holder: Holder::new(0, 0) });
        let shared = Shared { state, runner: AtomicWaker::new(), owner: AtomicWaker::new() };
        Self { register, ttl_millis: ttl.as_millis() as u32, travel: None, turns: Turns::new(), shared }
    }

    /// As [`Lock::with_output`](crate::Lock::with_output).
    #[must_use]
    pub const fn with_output(mut self, travel: embassy_time::Duration) -> Self {
        self.travel = Some(travel);
        self
    }

    /// Waits for the lock, however long that takes. Dropping the future cancels the wait.
    ///
    /// A waiting board reads the lock about 100 times per lease. A board that has held the lock pauses for a
    /// 64th of a lease and some round trips, so that other boards can acquire it first.
    pub async fn acquire(&self) -> RegisterGuard<'_> {
        // `run` reports the error.
        let Ok(handover) = self.handover().await else { return core::future::pending().await };

        let shared = &self.shared;
        let mut guard = RegisterGuard { _turn: self.turns.take().await, token: Token::new(0), shared };
        loop {
            shared.update(|state| state.demand = Demand::Wanted);
            shared.until(&shared.owner, |state| state.demand != Demand::Wanted).await;
            handover.wait(guard.lost()).await;
            if let Some(grant) = shared.grant() {
                guard.token = Token::new(grant.token);
                return guard;
            }
        }
    }

    /// Acquires, renews and releases the lock for [`acquire`](Self::acquire). Call it in one task. It returns
    /// only if the lease is too short or too long, or if the watchdog is too slow for the output.
    pub async fn run(&self) -> LockError {
        let handover = match self.handover().await {
            Ok(handover) => handover,
            Err(error) => return error,
        };

        let mut observer = Observer::default();
        let pause_millis = PAUSE_MILLIS.max(self.ttl_millis / 128);

        loop {
            self.shared.until(&self.shared.runner, |state| state.demand == Demand::Wanted).await;

            let read_started_at = embassy_time::Instant::now();
            // Read the register, to see whether the lock can be acquired.
            let acquisition = match self.register.mailbox.call(None).await {
                Some(Outcome::Current((_, lock))) => self.start_attempt(&lock, &mut observer),
                _ => None,
            };

            let read_millis = (read_started_at.elapsed().as_millis() as u32).min(self.ttl_millis / 32);
            let was_granted = match acquisition {
                Some(acquisition) => self.serve(acquisition, &handover).await,
                None => false,
            };

            let wait_millis = if was_granted {
                // This board has had its turn. Wait for two pauses and some round trips, so that another
                // waiting board can acquire the lock first.
                2 * pause_millis + 8 * read_millis
            } else {
                // Read again after a pause with random jitter.
                pause_millis + self.register.mailbox.unique().unwrap_or_default() as u32 % (pause_millis / 2)
            };
            Timer::after_millis(wait_millis.into()).await;
        }
    }

    /// Waits until the board runs, and returns the handover of this lock.
    async fn handover(&self) -> Result<Handover, LockError> {
        self.register
            .mailbox
            .lock_limits()
            .await
            .handover(Duration::from_millis(self.ttl_millis.into()), self.travel)
    }

    /// Creates a holder with a new ID, and returns the change that acquires the lock. Returns `None` if the
    /// lock is held, or if the board has stopped.
    fn start_attempt(&self, lock: &Lock, observer: &mut Observer) -> Option<LockChange> {
        let id = self.register.mailbox.unique()?;
        self.shared.update(|state| {
            state.holder = Holder::new(id, self.ttl_millis);
            state.holder.acquire(now(), lock, observer)
        })
    }

    /// Tries to acquire the lock, renews it while a guard holds it, and releases it. Returns whether a task
    /// was granted the lock.
    async fn serve(&self, acquisition: LockChange, handover: &Handover) -> bool {
        let shared = &self.shared;
        self.change(acquisition, handover).await;
        let is_granted = shared.update(|state| {
            if state.demand == Demand::Wanted && state.holder.grant(now()).is_some() {
                state.demand = Demand::Granted;
            }
            state.demand == Demand::Granted
        });

        while let Some(grant) = shared.grant() {
            let renew_at = grant.renew_at.max(now().after(Duration::from_millis(PAUSE_MILLIS.into())));
            let ended = shared.until(&shared.runner, |state| state.grant().is_none());
            if select(ended, Timer::at(on_clock(Some(renew_at)))).await.is_first() {
                break;
            }

            let Some(renewal) = shared.update(|state| state.holder.renew(now())) else { break };
            self.change(renewal, handover).await;
        }

        if is_granted && handover.has_reserve() {
            shared.until(&shared.runner, |state| state.demand != Demand::Granted).await;
            Timer::after(handover.reserve).await;
        }

        while let Some(release) = shared.update(|state| state.holder.release(now())) {
            let is_answered = self.change(release, handover).await;
            if !is_answered {
                Timer::after_millis(PAUSE_MILLIS.into()).await;
            }
        }
        is_granted
    }

    /// Sends a change, and passes the answer to the holder. Returns false if there is no answer.
    ///
    /// The stored lease includes the reserve, and that of the holder does not.
    async fn change(&self, mut change: LockChange, handover: &Handover) -> bool {
        let reserve_millis = handover.reserve.as_millis() as u32;
        if let LockChange::Acquire { lease, .. } | LockChange::Renew { lease, .. } = &mut change {
            lease.ttl_millis += reserve_millis;
        }

        match self.register.mailbox.call(Some(Edit::Lock(change))).await {
            Some(Outcome::Applied((_, mut lock)) | Outcome::Current((_, mut lock))) => {
                if let Some(lease) = &mut lock.lease {
                    lease.ttl_millis = lease.ttl_millis.saturating_sub(reserve_millis);
                }
                self.shared.update(|state| state.holder.on_answer(now(), &lock));
                true
            }
            Some(Outcome::TimedOut | Outcome::Unknown | Outcome::Refused(_)) | None => false,
        }
    }
}

impl State {
    /// The valid grant of the task that holds the lock, if any. The clock is read here, inside the critical
    /// section, so that no renewal happens between reading the state and reading the time.
    fn grant(&self) -> Option<Grant> {
        let grant = self.holder.grant(now());
        if self.demand == Demand::Granted { grant } else { None }
    }
}

impl Shared {
    fn grant(&self) -> Option<Grant> {
        self.state.lock(|state| state.grant())
    }

    /// Changes the state, and wakes both tasks.
    fn update<R>(&self, update: impl FnOnce(&mut State) -> R) -> R {
        let result = self.state.lock(update);
        self.runner.wake();
        self.owner.wake();
        result
    }

    async fn until(&self, waker: &AtomicWaker, is_awaited: fn(&State) -> bool) {
        poll_fn(|context| {
            waker.register(context.waker());
            let is_ready = self.state.lock(|state| is_awaited(state));
            if is_ready { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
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
        self.shared.grant().is_some()
    }

    /// Waits until [`is_held`](Self::is_held) is false: no majority has renewed the lease in time.
    pub async fn lost(&self) {
        while let Some(grant) = self.shared.grant() {
            let ended = self.shared.until(&self.shared.owner, |state| state.grant().is_none());
            select(Timer::at(on_clock(Some(grant.expires_at))), ended).await;
        }
    }
}

impl Drop for RegisterGuard<'_> {
    fn drop(&mut self) {
        self.shared.update(|state| state.demand = Demand::Idle);
    }
}
