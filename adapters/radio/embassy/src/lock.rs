//! A lock with a lease that renews itself, and a fencing token.

use crate::lease::{Handover, LockError};
use crate::turns::{Turn, Turns};
use crate::{Handle, now, on_clock};
use core::future::poll_fn;
use core::task::Poll;
use core::time::Duration;
use embassy_futures::select::select;
use embassy_sync::blocking_mutex::{CriticalSectionMutex, raw::CriticalSectionRawMutex};
use embassy_sync::{signal::Signal, waitqueue::AtomicWaker};
use quorate::lock_service::lease_holder::{Action, Input, LeaseHolder, Reason, Status};
use quorate::lock_service::{Command, Name, Reply, Token, Ttl, Wait};
use quorate::{Application, Index, Instant};
use quorate_radio::{HasLocks, Locks, Request, Response};

/// The shortest pause before a request is retried.
const PAUSE: Duration = Duration::from_millis(50);

/// A lock that boards take in turn, through a [`Voter`](crate::Voter) or a [`Client`](crate::Client) of
/// [`Locks`], or of a state [`WithLocks`](crate::WithLocks).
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
    /// Set if the lock guards an output.
    travel: Option<embassy_time::Duration>,
    /// Lets one task of this board use the lock at a time, from `acquire` until the guard is dropped.
    turns: Turns,
    shared: Shared,
}

/// State shared between the task that runs a lock and the task that acquires or holds the lock.
struct Shared {
    /// The holder of the latest request.
    holder: CriticalSectionMutex<Option<LeaseHolder>>,
    /// The session stays open until this time, so that the output of the last guard can become safe.
    reserved_until: CriticalSectionMutex<embassy_time::Instant>,
    /// Wakes the task that runs the lock.
    requested: Signal<CriticalSectionRawMutex, ()>,
    /// Wakes the task that acquires or holds the lock.
    owner: AtomicWaker,
}

impl<'h, A: HasLocks<NAME>, const NAME: usize> Lock<'h, A, NAME> {
    /// A lock with a lease of `ttl`. If its holder fails, the next board waits that long. Each voter writes
    /// to its flash about three times per lease, so choose a minute rather than a second.
    ///
    /// # Panics
    /// The name has more than `NAME` bytes, or `ttl` is not between a millisecond and a day. In a `static`,
    /// that is a compile error.
    pub const fn new(handle: &'h Handle<A>, name: &'h str, ttl: Duration) -> Self {
        assert!(name.len() <= NAME, "the name of the lock is too long for its table");
        let Some(ttl) = Ttl::new(ttl) else { panic!("a lease lasts between a millisecond and a day") };

        let holder = CriticalSectionMutex::new(None);
        let reserved_until = CriticalSectionMutex::new(embassy_time::Instant::MIN);
        let shared = Shared { holder, reserved_until, requested: Signal::new(), owner: AtomicWaker::new() };
        Self { handle, name, ttl, travel: None, turns: Turns::new(), shared }
    }

    /// Declares that the lock guards an output, whose actuator needs `travel` to reach its safe position.
    ///
    /// A holder that hangs keeps its pins beyond its lease. So [`acquire`](Self::acquire) then waits after
    /// each grant for twice the [`watchdog_limit`](crate::Config::watchdog_limit) and the travel, and for at
    /// least 4 s. A board with a slower watchdog is never granted the lock.
    ///
    /// Boards may differ in both times. A board that needs more than 4 s keeps the lock for the difference,
    /// after its guard was dropped or its lease has expired.
    #[must_use]
    pub const fn with_output(mut self, travel: embassy_time::Duration) -> Self {
        self.travel = Some(travel);
        self
    }

    /// Waits for the lock, however long that takes. Dropping the future gives up the place in the queue.
    pub async fn acquire(&self) -> Guard<'_> {
        // `run` reports the error.
        let Ok(handover) = self.handover().await else { return core::future::pending().await };

        let shared = &self.shared;
        let mut guard = Guard { _turn: self.turns.take().await, token: Token::new(0), reserve: None, shared };
        loop {
            // Wait until the session of the previous attempt or guard is over.
            shared.until(|status| matches!(status, Status::Closed(_) | Status::Abandoned(_))).await;
            let Some(client) = self.handle.mailbox.unique() else {
                // The board is not running, so there is no random client ID yet. Try again later.
                wait_until(now().after(PAUSE)).await;
                continue;
            };

            let holder = LeaseHolder::new(now(), client, self.ttl, self.ttl.duration()).renewing_rarely();
            shared.holder.lock(|latest| *latest = Some(holder));
            shared.requested.signal(());

            if let Status::Held { token, .. } = shared.until(|status| status != Status::Pending).await {
                guard.token = token;
                handover.wait(guard.lost()).await;
                if handover.has_reserve() {
                    shared.reserve_until(embassy_time::Instant::MAX);
                    guard.reserve = Some(handover.reserve);
                }
                if guard.is_held() {
                    return guard;
                }
                guard.end_use();
            }

            // The attempt has failed, for example because the lock table is full. Each attempt causes a flash
            // write on all voters, so pause before the next attempt.
            wait_until(now().after(PAUSE.max(self.ttl.duration() / 16))).await;
        }
    }

    /// Acquires, renews and releases the lock for [`acquire`](Self::acquire). Call it in one task. It returns
    /// only if the lease is too short or too long, or if the watchdog is too slow for the output.
    pub async fn run(&self) -> LockError {
        let stored_lease = match self.handover().await {
            Ok(handover) => handover.stored_lease,
            Err(error) => return error,
        };

        let Some(name) = Name::new(self.name) else { unreachable!("`new` has checked its length") };
        let shared = &self.shared;
        // The time at which the current session was opened.
        let mut opened_at = now();
        // The last entry whose reply has reported the request as queued.
        let mut queued_at_entry = None;

        loop {
            if let Some(mut call) = shared.with(LeaseHolder::poll).flatten() {
                match &mut call.action {
                    Action::Open(_, ttl) => *ttl = stored_lease,
                    Action::Close(_) => shared.wait_for_reserve().await,
                    Action::Acquire(_) | Action::Renew(_) => {}
                }

                let Some((index, reply)) = self.send(call.command(&name, Wait::Unlimited)).await else {
                    shared.with(|holder, now| holder.handle(now, Input::InDoubt(call)));
                    continue;
                };

                if let Reply::Opened { .. } = reply {
                    opened_at = now();
                    queued_at_entry = None;
                } else if let Reply::Queued { .. } = reply {
                    queued_at_entry = Some(index);
                }
                shared.with(|holder, now| holder.handle(now, Input::Replied(call, reply)));
                continue;
            }

            let mut deadline = shared.with(|holder, _| holder.deadline()).flatten();
            if queued_at_entry.is_some() && shared.status() == Status::Pending {
                // Asking for the lock again is a write on all voters. So first ask, without a write, whether
                // any lock has changed hands since the request was queued.
                if let Response::LastNotification(index) = self.handle.call(Request::LastNotification).await
                    && queued_at_entry.is_some_and(|queued_at_entry| index > queued_at_entry)
                {
                    queued_at_entry = None;
                    shared.with(|holder, now| holder.handle(now, Input::NotificationsMissed));
                    continue;
                }

                // The pause grows with the time in the queue, up to a 16th of the lease.
                let pause = (now().since(opened_at) / 8).min(self.ttl.duration() / 16).max(PAUSE);
                deadline = deadline.min(Some(now().after(pause)));
            }
            select(embassy_time::Timer::at(on_clock(deadline)), shared.requested.wait()).await;
        }
    }

    /// Waits until the board runs, and returns the handover of this lock.
    async fn handover(&self) -> Result<Handover, LockError> {
        self.handle.mailbox.lock_limits().await.handover(self.ttl.duration(), self.travel)
    }

    /// Returns the entry that has applied a command, and the table's reply. `None` if the outcome is unknown.
    async fn send(&self, command: Command<NAME, A::Options>) -> Option<(Index, Reply)> {
        let request = Request::Command(A::lock_command(command));
        let Response::Applied(index, reply) = self.handle.call(request).await else { return None };
        Some((index, A::lock_reply(reply)?))
    }
}

impl Shared {
    /// Calls `call` with the lease holder and the current time, if there is a holder. Wakes the acquiring
    /// task if the holder's status has changed.
    ///
    /// The clock is read inside the critical section. Otherwise a renewal with an earlier time could revive a
    /// lease that a guard has already seen expire.
    fn with<T>(&self, call: impl FnOnce(&mut LeaseHolder, Instant) -> T) -> Option<T> {
        let (result, has_changed) = self.holder.lock(|holder| {
            let Some(holder) = holder.as_mut() else { return (None, false) };

            let before = holder.status();
            let result = call(holder, now());
            (Some(result), before != holder.status())
        });

        if has_changed {
            self.owner.wake();
        }
        result
    }

    fn status(&self) -> Status {
        self.with(|holder, _| holder.status()).unwrap_or(Status::Closed(Reason::Released))
    }

    fn reserve_until(&self, time: embassy_time::Instant) {
        self.reserved_until.lock(|until| *until = time);
    }

    /// Waits until the session may be closed.
    async fn wait_for_reserve(&self) {
        loop {
            let until = self.reserved_until.lock(|until| *until);
            if until <= embassy_time::Instant::now() {
                return;
            }
            select(embassy_time::Timer::at(until), self.requested.wait()).await;
        }
    }

    async fn until(&self, is_awaited: impl Fn(Status) -> bool) -> Status {
        poll_fn(|context| {
            self.owner.register(context.waker());
            let status = self.status();
            if is_awaited(status) { Poll::Ready(status) } else { Poll::Pending }
        })
        .await
    }
}

/// A lock that was granted. It is released when the guard is dropped.
#[must_use]
pub struct Guard<'l> {
    _turn: Turn<'l>,
    token: Token,
    /// The [reserve](Handover::reserve), while the output may be on.
    reserve: Option<embassy_time::Duration>,
    shared: &'l Shared,
}

impl Guard<'_> {
    /// The fencing token, which is greater than that of any earlier holder. A resource checks it with a
    /// [`Fence`](crate::Fence).
    #[must_use]
    pub const fn token(&self) -> Token {
        self.token
    }

    /// Returns true while no other board can hold the lock, if clocks differ by less than 1 %. Once the
    /// result is false, it stays false.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.shared.with(|holder, now| !holder.status().remaining(now).is_zero()) == Some(true)
    }

    /// Waits until [`is_held`](Self::is_held) is false: no majority has renewed the lease in time, or the
    /// session has ended.
    pub async fn lost(&self) {
        while self.is_held() {
            let seen @ Status::Held { valid_until, .. } = self.shared.status() else { return };
            select(wait_until(valid_until), self.shared.until(|status| status != seen)).await;
        }
    }

    /// Starts the reserve, after which the session may be closed.
    fn end_use(&mut self) {
        if let Some(reserve) = self.reserve.take() {
            self.shared.reserve_until(embassy_time::Instant::now() + reserve);
        }
        self.shared.requested.signal(());
    }
}

impl Drop for Guard<'_> {
    fn drop(&mut self) {
        self.shared.with(LeaseHolder::release);
        self.end_use();
    }
}

fn wait_until(time: Instant) -> embassy_time::Timer {
    embassy_time::Timer::at(on_clock(Some(time)))
}
