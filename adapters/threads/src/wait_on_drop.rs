//! Lets a drop wait for the release of a lock, so that a program may end right after the drop.

use std::cell::Cell;
use std::fmt;
use std::ops::Deref;

thread_local! {
    /// True on a thread that runs the event loop of a node or a client.
    pub(crate) static IS_EVENT_LOOP: Cell<bool> = const { Cell::new(false) };
}

/// Passes its value to a blocking function when it is dropped.
pub(crate) struct WaitOnDrop<T> {
    /// `None` only while this wrapper is consumed.
    value: Option<T>,
    wait: fn(T),
}

impl<T> WaitOnDrop<T> {
    pub(crate) const fn new(value: T, wait: fn(T)) -> Self {
        Self { value: Some(value), wait }
    }

    pub(crate) fn into_inner(mut self) -> T {
        self.value.take().expect("the value is taken once")
    }
}

impl<T> Drop for WaitOnDrop<T> {
    fn drop(&mut self) {
        // The event loop carries out the release and its timeout, so it would wait for itself forever.
        if IS_EVENT_LOOP.get() {
            return;
        }

        let Some(value) = self.value.take() else { return };
        (self.wait)(value);
    }
}

impl<T> Deref for WaitOnDrop<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.value.as_ref().expect("the value is taken last")
    }
}

impl<T: fmt::Debug> fmt::Debug for WaitOnDrop<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        T::fmt(self, f)
    }
}
