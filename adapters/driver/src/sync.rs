//! The mutex of the standard library, or that of loom under `cfg(loom)`.
//!
//! loom runs a test in every possible interleaving of its threads. The channels between a driver and other
//! threads use this mutex, so `loom-tests` explores the code that runs in production.

use std::sync::PoisonError;

#[cfg(loom)]
pub(crate) use loom::sync::Mutex;
#[cfg(not(loom))]
pub(crate) use std::sync::Mutex;

pub use crate::driver::inbox::Inbox;
pub use crate::driver::monitor::Monitor;

/// Locks a mutex, even if a thread has panicked with it. The data must be valid whenever the lock is free.
pub fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The same for the mutex of a channel.
pub(crate) fn enter<T>(mutex: &Mutex<T>) -> impl std::ops::DerefMut<Target = T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
