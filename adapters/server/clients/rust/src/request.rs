//! What to acquire, and how long to wait for it.

use redis::{Cmd, cmd};
use std::time::Duration;

/// A request for a lock. A name alone requests it exclusively, and waits until it is free.
///
/// ```
/// use quorate_client::Request;
/// use std::time::Duration;
///
/// let reader = Request::shared("catalogue").wait(Duration::from_secs(10));
/// let one_of_four = Request::semaphore("gpu", 4);
/// # let _ = (reader, one_of_four);
/// ```
#[derive(Clone, Debug)]
pub struct Request {
    pub(crate) name: String,
    mode: Mode,
    value: Option<String>,
    pub(crate) wait: Duration,
}

#[derive(Clone, Copy, Debug)]
enum Mode {
    Exclusive,
    Shared,
    Semaphore(u32),
}

impl Request {
    /// One client holds the lock.
    #[must_use]
    pub fn exclusive(name: impl Into<String>) -> Self {
        Self { name: name.into(), mode: Mode::Exclusive, value: None, wait: Duration::MAX }
    }

    /// Any number of clients hold the lock, while none holds it exclusively.
    #[must_use]
    pub fn shared(name: impl Into<String>) -> Self {
        Self { mode: Mode::Shared, ..Self::exclusive(name) }
    }

    /// Up to `limit` clients hold the lock. All of them give the same limit.
    #[must_use]
    pub fn semaphore(name: impl Into<String>, limit: u32) -> Self {
        Self { mode: Mode::Semaphore(limit), ..Self::exclusive(name) }
    }

    /// Waits for the lock no longer than this. Zero takes it only if it is free.
    #[must_use]
    pub fn wait(mut self, wait: Duration) -> Self {
        self.wait = wait;
        self
    }

    /// A text of up to 128 bytes that [observers](crate::Client::observe) see, such as the address of a
    /// leader.
    #[must_use]
    pub fn value(mut self, value: impl Into<String>) -> Self {
        self.value = Some(value.into());
        self
    }

    /// The command that waits up to `wait`. A time beyond the integers of the protocol is no limit.
    pub(crate) fn command(&self, session: u64, wait: Duration) -> Cmd {
        let mut command = cmd("LOCK.ACQUIRE");
        command.arg(session).arg(&self.name).arg(i64::try_from(wait.as_millis()).ok());
        match self.mode {
            Mode::Exclusive => {}
            Mode::Shared => _ = command.arg("SHARED"),
            Mode::Semaphore(limit) => _ = command.arg("LIMIT").arg(limit),
        }
        command.arg(self.value.as_ref().map(|value| ("VALUE", value)));
        command
    }
}

impl<N: Into<String>> From<N> for Request {
    fn from(name: N) -> Self {
        Self::exclusive(name)
    }
}
