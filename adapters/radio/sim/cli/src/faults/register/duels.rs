//! Two boards compete for the lock on a perfect channel, so that the second takes it as early as it may.

use super::super::Holding;
use super::{Run, TTL, TTL_MILLIS};
use embassy_futures::select::{Either, select};
use embassy_time::Timer;
use quorate_embassy::RegisterLock;
use std::time::Duration;

const FOREVER_MILLIS: u64 = 3_600_000;
/// The time that a read and an acquisition take, for each board.
const ACQUIRE_MILLIS: u64 = 12;

impl<const NODES: usize> Run<NODES> {
    pub(super) fn check_lock(&mut self) {
        self.overtake(TTL * 5 / 4, "a lease of a board that was reset expires");

        self.compete(0, TTL, FOREVER_MILLIS, 3 * TTL_MILLIS, 1);
        self.wait(3 * TTL - TTL / 64);
        let is_held = self.history.borrow().holders == [0];
        self.ensure(is_held, "a lease renews itself");
        self.overtake(TTL / 4, "a dropped guard frees the lock");

        let timeout_millis = self.world.rng.below(ACQUIRE_MILLIS * NODES as u64);
        self.compete(0, TTL, timeout_millis, 0, 1);
        self.wait(TTL / 8);
        self.overtake(TTL / 4, "a dropped `acquire` leaves the lock free");

        // The answers come late: those to the acquisition, to a renewal, and after a renewal has timed out.
        let (early, delay) = (self.span(ACQUIRE_MILLIS * NODES as u64), TTL / 16 + self.span(TTL_MILLIS / 8));
        for (ttl, start, span) in [(TTL, early, delay), (TTL, TTL / 3, delay), (3 * TTL, TTL, TTL)] {
            self.compete(0, ttl, FOREVER_MILLIS, FOREVER_MILLIS, 1);
            self.world.run_for(start);
            self.set_deaf(0, true);
            self.wait(TTL / 64);
            self.compete(1, TTL, FOREVER_MILLIS, 0, 1);
            self.wait(span);
            self.set_deaf(0, false);
            self.wait(TTL / 4);
            self.world.set_partition(0, 1);
            self.overtake(2 * ttl, "the lease of a board that is cut off expires");
            self.world.set_partition(0, 0);
            self.boot(0);
            self.wait(TTL);
        }

        self.compete(0, TTL, FOREVER_MILLIS, TTL_MILLIS / 8, 6);
        self.wait(TTL / 16);
        self.overtake(TTL / 2, "a board that asks again lets a waiter go first");
        self.wait(2 * TTL);
    }

    /// The second board must get the lock in time, and then gives it back.
    fn overtake(&mut self, limit: Duration, invariant: &str) {
        self.history.borrow_mut().served.clear();
        self.compete(1, TTL, FOREVER_MILLIS, 0, 1);
        let is_served = self.wait_until(limit, |run| run.history.borrow().served.contains(&1));
        self.ensure(is_served, invariant);
        self.wait(TTL / 4);
    }

    fn compete(&mut self, at: usize, ttl: Duration, timeout_millis: u64, hold_millis: u64, turns: usize) {
        let (register, history) = (self.registers[at].clone(), self.history.clone());
        self.world.spawn(at, async move {
            let lock = RegisterLock::new(&register, ttl);
            let take_turns = async {
                for _ in 0..turns {
                    if let Either::First(guard) =
                        select(lock.acquire(), Timer::after_millis(timeout_millis)).await
                    {
                        let _holding = Holding::new(at, guard.token().get(), &history);
                        select(guard.lost(), Timer::after_millis(hold_millis)).await;
                    }
                }
                Timer::after_millis(TTL_MILLIS).await;
            };
            select(lock.run(), take_turns).await;
        });
    }
}
