//! Boards with tasks, in virtual time. This is the driver of embassy's clock.

use crate::medium::{Conditions, Medium, Station};
use crate::{Antenna, Channel, Entropy, SimulatedWatchdog};
use quorate::{Instant, Rng};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

/// Polls at one instant after which a task counts as never sleeping.
const MAX_POLLS: usize = 10_000;

thread_local! {
    /// The clock of the board whose task is polled, and the earliest timer of that task, in microseconds.
    static CLOCK: Cell<(u64, u64)> = const { Cell::new((0, u64::MAX)) };
    /// The microseconds for which that task has blocked its board, whose clock is thus ahead of the world.
    static STALL: Cell<u64> = const { Cell::new(0) };
}

/// Blocks the board whose task is polled.
pub(crate) fn stall(micros: u64) {
    STALL.set(STALL.get() + micros);
}

/// Waits until the world has reached the time of the board whose task is polled.
pub(crate) async fn end_of_stall() {
    while STALL.get() > 0 {
        embassy_futures::yield_now().await;
    }
}

struct Clock;

impl embassy_time_driver::Driver for Clock {
    fn now(&self) -> u64 {
        CLOCK.get().0 + STALL.get()
    }

    fn schedule_wake(&self, at: u64, _: &Waker) {
        CLOCK.set((CLOCK.get().0, CLOCK.get().1.min(at)));
    }
}

embassy_time_driver::time_driver_impl!(static DRIVER: Clock = Clock);

struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Relaxed);
    }
}

struct Task {
    board: usize,
    future: Pin<Box<dyn Future<Output = ()>>>,
    woken: Arc<Woken>,
    timer: Option<Instant>,
}

/// Any number of boards on one radio channel, numbered from 0. Each has a clock that drifts, and starts again
/// with its power.
pub struct World {
    /// The shared channel, with its conditions, counters and recorded frames.
    pub channel: Rc<RefCell<Channel>>,
    /// Draw a test's random choices from this, so that its seed repeats them.
    pub rng: Rng,
    /// The most that the clock of a new board runs fast, in parts per million. The default is 200.
    pub max_drift_ppm: u64,
    /// When the watchdog of each board expires.
    watchdogs: BTreeMap<usize, Rc<Cell<Instant>>>,
    /// When the clock of each board has started, and its rate in parts per million.
    clocks: BTreeMap<usize, (Instant, u64)>,
    /// The boards that hang or that their flash blocks, and until when.
    stalls: BTreeMap<usize, Instant>,
    tasks: Vec<Task>,
}

impl World {
    /// The station that belongs to no board.
    pub const INTERFERENCE: usize = usize::MAX;

    /// A world without tasks.
    #[must_use]
    pub fn new(conditions: Conditions, seed: u64) -> Self {
        let channel = Channel::new(Medium::new(conditions, 0, seed), seed);
        Self {
            channel: Rc::new(RefCell::new(channel)),
            rng: Rng::new(seed),
            max_drift_ppm: 200,
            watchdogs: BTreeMap::new(),
            clocks: BTreeMap::new(),
            stalls: BTreeMap::new(),
            tasks: Vec::new(),
        }
    }

    /// The virtual time since this world was made. The clock of each board differs from it.
    #[must_use]
    pub fn now(&self) -> Instant {
        self.channel.borrow().now
    }

    /// The radio of a board.
    #[must_use]
    pub fn antenna(&self, board: usize) -> Antenna {
        Antenna::new(self.channel.clone(), self.station(board))
    }

    /// The hardware generator for one boot of a board.
    pub const fn entropy(&mut self) -> Entropy {
        Entropy::new(self.rng.next())
    }

    /// Starts the watchdog of a board.
    pub fn watchdog(&mut self, board: usize, timeout: Duration) -> SimulatedWatchdog {
        let expires_at = Rc::new(Cell::new(self.now().after(timeout)));
        self.watchdogs.insert(board, expires_at.clone());
        SimulatedWatchdog { channel: self.channel.clone(), timeout, expires_at }
    }

    /// Returns true if the watchdog of a board would have reset it by now.
    #[must_use]
    pub fn is_watchdog_due(&self, board: usize) -> bool {
        self.watchdogs.get(&board).is_some_and(|expires_at| expires_at.get() <= self.now())
    }

    /// Blocks all tasks of a board for a time, or until it is switched off. Its clock continues.
    pub fn hang(&mut self, board: usize, span: Duration) {
        self.stalls.insert(board, self.now().after(span));
    }

    /// Puts a board into a partition; all begin in partition 0.
    pub fn set_partition(&mut self, board: usize, partition: u8) {
        let station = self.station(board);
        self.channel.borrow_mut().medium.set_partition(station, partition);
    }

    /// Starts or stops jamming a board.
    pub fn set_jammed(&mut self, board: usize, is_jammed: bool) {
        let station = self.station(board);
        self.channel.borrow_mut().medium.set_jammed(station, is_jammed);
    }

    /// Cuts or restores the path from one board to another, in that direction only.
    pub fn set_cut(&mut self, from: usize, to: usize, is_cut: bool) {
        let (from, to) = (self.station(from), self.station(to));
        self.channel.borrow_mut().medium.set_cut(from, to, is_cut);
    }

    /// Starts a task on a board.
    pub fn spawn(&mut self, board: usize, future: impl Future<Output = ()> + 'static) {
        self.clock(board);
        let woken = Arc::new(Woken(AtomicBool::new(true)));
        self.tasks.push(Task { board, future: Box::pin(future), woken, timer: None });
    }

    /// Ends all tasks of a board, and restarts its clock.
    pub fn power_off(&mut self, board: usize) {
        self.tasks.retain(|task| task.board != board);
        self.stalls.remove(&board);
        self.watchdogs.remove(&board);
        self.clock(board).0 = self.now();
    }

    /// Lets time pass.
    pub fn run_for(&mut self, span: Duration) {
        self.run_until(span, || false);
    }

    /// Lets time pass until a condition holds, and returns how long that took. Returns `None` after `limit`.
    ///
    /// # Panics
    /// A task never sleeps.
    pub fn run_until(&mut self, limit: Duration, mut condition: impl FnMut() -> bool) -> Option<Duration> {
        let start = self.now();
        loop {
            assert!((0..MAX_POLLS).any(|_| !self.poll_tasks()), "a task never sleeps");
            if condition() {
                return Some(self.now().since(start));
            } else if self.now() >= start.after(limit) {
                return None;
            }
            let timers =
                self.tasks.iter().filter_map(|task| self.stalls.get(&task.board).copied().or(task.timer));
            let next =
                timers.chain(self.channel.borrow().medium.deadline()).fold(start.after(limit), Instant::min);
            self.channel.borrow_mut().advance(next);
        }
    }

    /// Polls each task that is due. Returns whether there was one.
    fn poll_tasks(&mut self) -> bool {
        let (now, mut has_polled) = (self.now(), false);
        self.stalls.retain(|_, end| *end > now);
        self.tasks.retain_mut(|task| {
            if self.stalls.contains_key(&task.board)
                || !task.woken.0.swap(false, Relaxed) && task.timer.is_none_or(|timer| timer > now)
            {
                return true;
            }
            has_polled = true;
            let (origin, rate) = (self.clocks[&task.board].0, u128::from(self.clocks[&task.board].1));
            CLOCK.set(((now.since(origin).as_micros() * rate / 1_000_000) as u64, u64::MAX));
            STALL.set(0);
            let is_pending =
                task.future.as_mut().poll(&mut Context::from_waker(&task.woken.clone().into())).is_pending();
            let timer = Some(CLOCK.get().1).filter(|&timer| timer < u64::MAX);
            task.timer = timer.map(|at| {
                origin.after(Duration::from_micros((u128::from(at) * 1_000_000).div_ceil(rate) as u64))
            });
            if let micros @ 1.. = STALL.take() {
                self.stalls.insert(task.board, now.after(Duration::from_micros(micros)));
            }
            is_pending
        });
        has_polled
    }

    fn clock(&mut self, board: usize) -> &mut (Instant, u64) {
        self.clocks
            .entry(board)
            .or_insert_with(|| (Instant::default(), 1_000_000 + self.rng.below(self.max_drift_ppm)))
    }

    fn station(&self, board: usize) -> Station {
        self.channel.borrow_mut().station(board)
    }
}
