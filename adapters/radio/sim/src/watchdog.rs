//! The watchdog of a simulated board.

use crate::Channel;
use quorate::Instant;
use quorate_embassy::Watchdog;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

/// Runs on the time of the world, which [reports](crate::World::is_watchdog_due) when it has expired.
#[derive(Debug)]
pub struct SimulatedWatchdog {
    pub(crate) channel: Rc<RefCell<Channel>>,
    pub(crate) timeout: Duration,
    pub(crate) expires_at: Rc<Cell<Instant>>,
}

impl Watchdog for SimulatedWatchdog {
    fn timeout(&self) -> embassy_time::Duration {
        embassy_time::Duration::from_micros(self.timeout.as_micros() as u64)
    }

    fn feed(&mut self) {
        self.expires_at.set(self.channel.borrow().now.after(self.timeout));
    }
}
