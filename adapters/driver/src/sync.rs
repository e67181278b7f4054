//! Synchronisation primitives of the standard library, or of loom under `cfg(loom)`.
//!
//! loom runs a test in every possible interleaving of its threads. All drivers without a runtime synchronise
//! through this module only, so the tests explore the code that runs in production.

#[cfg(loom)]
mod model;

#[cfg(not(loom))]
pub use std::sync::{Arc, Condvar, Mutex, MutexGuard, atomic};
#[cfg(not(loom))]
pub use std::{thread, time::Instant};

#[cfg(loom)]
pub use loom::sync::{Arc, Mutex, MutexGuard, atomic};
#[cfg(loom)]
pub use model::{Condvar, Instant, expire_all_timeouts, thread};

use std::sync::PoisonError;
use std::time::Duration;

/// Locks a mutex, even if a thread panicked while holding it. The protected data must be valid whenever the
/// lock is free.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Waits for a notification. May wake up spuriously.
pub fn wait<'a, T>(condvar: &Condvar, guard: MutexGuard<'a, T>) -> MutexGuard<'a, T> {
    condvar.wait(guard).unwrap_or_else(PoisonError::into_inner)
}

/// Waits for a notification or until the time has passed. May wake up spuriously.
pub fn wait_timeout<'a, T>(condvar: &Condvar, guard: MutexGuard<'a, T>, time: Duration) -> MutexGuard<'a, T> {
    condvar.wait_timeout(guard, time).unwrap_or_else(PoisonError::into_inner).0
}
