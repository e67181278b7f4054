//! The channels between a driver and other threads. They are public for `loom-tests` and the simulator.
//!
//! Under `cfg(loom)`, the channels use the mutex of loom, which runs a test in every interleaving of its
//! threads. So `loom-tests` explores the same code that runs in production.

mod inbox;
mod monitor;

use std::sync::PoisonError;

#[cfg(loom)]
use loom::sync::Mutex;
#[cfg(not(loom))]
use std::sync::Mutex;

pub use inbox::Inbox;
pub use monitor::Monitor;

/// Locks a mutex, even if it is poisoned. The data must be valid whenever the lock is free, also after a
/// panic.
pub fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Locks the mutex of a channel, even if it is poisoned. Unlike [`lock`], this also accepts the mutex of
/// loom.
fn enter<T>(mutex: &Mutex<T>) -> impl std::ops::DerefMut<Target = T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
