//! Passes the requests of other tasks to the task that runs a board, one at a time.

use crate::lease::LockLimits;
use crate::turns::Turns;
use core::future::poll_fn;
use core::mem;
use core::task::Poll;
use embassy_sync::blocking_mutex::CriticalSectionMutex;
use embassy_sync::waitqueue::AtomicWaker;
use quorate::{NodeId, Rng};
use quorate_radio::Timeouts;

/// Carries requests `Q` and responses `R`.
pub(crate) struct Mailbox<Q, R> {
    turns: Turns,
    shared: CriticalSectionMutex<Shared<Q, R>>,
    /// Wakes the task that runs the board.
    board: AtomicWaker,
    /// Wakes the task whose call is in progress.
    caller: AtomicWaker,
}

struct Shared<Q, R> {
    slot: Slot<Q, R>,
    /// Set once the board runs.
    rng: Option<Rng>,
    lock_limits: LockLimits,
    /// Zero until the board has run. Only a firmware that can finish an upgrade sets it.
    upgrade_delay_millis: u32,
    has_stopped: bool,
}

#[repr(u8)] // So that a new mailbox is all zeros, and a `static` takes no flash.
enum Slot<Q, R> {
    Empty,
    Request(Q),
    Response(R),
    /// The board has stopped after it accepted the request. `has_stopped` alone would not tell the caller,
    /// because the board may run again before the caller is polled.
    Abandoned,
}

impl<Q, R> Mailbox<Q, R> {
    pub(crate) const fn new() -> Self {
        let shared = CriticalSectionMutex::new(Shared {
            slot: Slot::Empty,
            rng: None,
            lock_limits: LockLimits::UNKNOWN,
            upgrade_delay_millis: 0,
            has_stopped: false,
        });
        Self { turns: Turns::new(), shared, board: AtomicWaker::new(), caller: AtomicWaker::new() }
    }

    /// Waits for all earlier calls, and then for the response. Returns `None` if the board has stopped.
    pub(crate) async fn call(&self, request: Q) -> Option<R> {
        let _turn = self.turns.take().await;
        self.with(|shared| shared.slot = Slot::Request(request));
        self.board.wake();

        poll_fn(|context| {
            self.caller.register(context.waker());
            self.with(|shared| {
                let is_over =
                    matches!(shared.slot, Slot::Response(_) | Slot::Abandoned) || shared.has_stopped;
                if !is_over {
                    return Poll::Pending;
                }
                match shared.take() {
                    Slot::Response(response) => Poll::Ready(Some(response)),
                    Slot::Empty | Slot::Request(_) | Slot::Abandoned => Poll::Ready(None),
                }
            })
        })
        .await
    }

    /// 64 random bits that differ between boards and boots. `None` unless the board runs.
    pub(crate) fn unique(&self) -> Option<u64> {
        self.with(|shared| shared.rng.as_mut().map(Rng::next))
    }

    /// Marks the board as running until the result is dropped.
    pub(crate) fn start(&self) -> Running<'_, Q, R> {
        self.with(|shared| {
            shared.has_stopped = false;
            // A request that was given up before the board ran is never sent.
            if self.turns.is_free() {
                shared.slot = Slot::Empty;
            }
        });
        Running(self)
    }

    /// Seeds [`unique`](Self::unique), and sets the limits for the locks of this board.
    pub(crate) fn on_started(&self, id: NodeId, random: u64, lock_limits: LockLimits) {
        // Two boards do not share a session, even if their generators are faulty.
        let seed = Rng::new(random).next() ^ id.get();
        self.with(|shared| {
            shared.rng = Some(Rng::new(seed));
            shared.lock_limits = lock_limits;
        });
    }

    /// Waits until the board runs, and returns the limits for its locks.
    pub(crate) async fn lock_limits(&self) -> LockLimits {
        loop {
            let limits = self.with(|shared| shared.lock_limits);
            if limits.are_known() {
                return limits;
            }
            embassy_time::Timer::after_millis(50).await;
        }
    }

    pub(crate) fn set_upgrade_delay(&self, timeouts: &Timeouts) {
        let millis = u32::try_from(timeouts.upgrade_delay().as_millis() + 1).unwrap_or(u32::MAX);
        self.with(|shared| shared.upgrade_delay_millis = millis);
    }

    /// Waits until the board has run, and then for the delay of an upgrade. Other calls continue meanwhile.
    pub(crate) async fn delay_upgrade(&self) {
        loop {
            let millis = self.with(|shared| shared.upgrade_delay_millis);
            embassy_time::Timer::after_millis(millis.max(50).into()).await;
            if millis > 0 {
                return;
            }
        }
    }

    /// Waits until a task has put a request into the mailbox, and takes the request out.
    pub(crate) fn next_request(&self) -> impl Future<Output = Q> {
        poll_fn(|context| {
            self.board.register(context.waker());
            self.with(|shared| {
                // A response stays in the slot for its caller.
                if !matches!(shared.slot, Slot::Request(_)) {
                    return Poll::Pending;
                }
                match shared.take() {
                    Slot::Request(request) => Poll::Ready(request),
                    Slot::Empty | Slot::Response(_) | Slot::Abandoned => Poll::Pending,
                }
            })
        })
    }

    pub(crate) fn has_request(&self) -> bool {
        self.with(|shared| matches!(shared.slot, Slot::Request(_)))
    }

    /// Passes on the response to the request that the board has taken last.
    pub(crate) fn respond(&self, response: Option<R>) {
        let Some(response) = response else { return };
        self.with(|shared| {
            // If the slot holds the next request already, the caller of this response was cancelled, and the
            // response is dropped.
            if let Slot::Empty = shared.slot {
                shared.slot = Slot::Response(response);
            }
        });
        self.caller.wake();
    }

    fn with<T>(&self, access: impl FnOnce(&mut Shared<Q, R>) -> T) -> T {
        self.shared.lock(access)
    }
}

impl<Q, R> Shared<Q, R> {
    const fn take(&mut self) -> Slot<Q, R> {
        mem::replace(&mut self.slot, Slot::Empty)
    }
}

/// Marks the board as stopped when it is dropped, and fails the pending call.
pub(crate) struct Running<'m, Q, R>(&'m Mailbox<Q, R>);

impl<Q, R> Drop for Running<'_, Q, R> {
    fn drop(&mut self) {
        self.0.with(|shared| {
            shared.has_stopped = true;
            shared.rng = None;
            if let Slot::Empty = shared.slot {
                shared.slot = Slot::Abandoned;
            }
        });
        self.0.caller.wake();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use core::pin::pin;
    use embassy_futures::poll_once;

    /// embassy-time links only with a driver. No test here waits for a timer.
    struct StoppedClock;

    impl embassy_time_driver::Driver for StoppedClock {
        fn now(&self) -> u64 {
            0
        }

        fn schedule_wake(&self, _: u64, _: &core::task::Waker) {}
    }

    embassy_time_driver::time_driver_impl!(static DRIVER: StoppedClock = StoppedClock);

    #[test]
    fn call_ends_if_the_board_restarts_before_its_caller_runs() {
        let mailbox = Mailbox::<u8, u8>::new();
        let running = mailbox.start();
        let mut call = pin!(mailbox.call(1));
        assert_eq!(poll_once(&mut call), Poll::Pending);
        assert_eq!(poll_once(mailbox.next_request()), Poll::Ready(1));

        drop(running);
        let _again = mailbox.start();
        assert_eq!(poll_once(call), Poll::Ready(None));
    }

    #[test]
    fn call_that_was_cancelled_before_the_start_is_not_sent() {
        let mailbox = Mailbox::<u8, u8>::new();
        assert_eq!(poll_once(mailbox.call(1)), Poll::Pending);

        let _running = mailbox.start();
        assert_eq!(poll_once(mailbox.next_request()), Poll::Pending);
    }

    #[test]
    fn response_to_a_cancelled_call_does_not_answer_the_next() {
        let mailbox = Mailbox::<u8, u8>::new();
        assert_eq!(poll_once(mailbox.call(1)), Poll::Pending);
        assert_eq!(poll_once(mailbox.next_request()), Poll::Ready(1));

        let mut call = pin!(mailbox.call(2));
        assert_eq!(poll_once(&mut call), Poll::Pending);
        mailbox.respond(Some(1));
        assert_eq!(poll_once(call), Poll::Pending);
        assert_eq!(poll_once(mailbox.next_request()), Poll::Ready(2));
    }
}
