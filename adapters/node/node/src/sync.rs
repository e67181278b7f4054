//! The channels between an event loop and other threads. They are public for `loom-tests` and the simulator.
//!
//! Under `cfg(loom)`, the channels and the watchdog use the mutex and the threads of loom, which runs a test
//! in every interleaving. So `loom-tests` explores the same code that runs in production.

mod inbox;
mod monitor;

use std::sync::PoisonError;

#[cfg(loom)]
pub(crate) use loom::sync::Mutex;
#[cfg(not(loom))]
pub(crate) use std::{sync::Mutex, thread};

pub use inbox::Inbox;
pub(crate) use inbox::Joinable;
pub use monitor::Monitor;

#[cfg(loom)]
pub(crate) mod thread {
    pub(crate) use loom::thread::{Builder, Thread, park};

    /// Loom has no clock. It lets the other threads take any number of steps before the next lock.
    pub(crate) const fn sleep(_: std::time::Duration) {}
}

/// Locks a mutex, even if it is poisoned. The data must be valid whenever the lock is free, also after a
/// panic.
pub fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Locks a mutex, even if it is poisoned. Unlike [`lock`], this also accepts the mutex of loom.
pub(crate) fn enter<T>(mutex: &Mutex<T>) -> impl std::ops::DerefMut<Target = T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
