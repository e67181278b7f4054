//! What to acquire, and how long to wait for it.

use redis::{Cmd, cmd};
use std::path::Path;
use std::time::Duration;

/// Maximum size of a value.
const VALUE_BYTES: usize = 128;

/// A request for a lock. A plain name converts to an exclusive request that waits without a time limit.
///
/// ```
/// use quorate_server_client::Request;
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
    value: String,
    pub(crate) wait: Duration,
}

#[derive(Clone, Copy, Debug)]
enum Mode {
    Exclusive,
    Shared,
    Semaphore(u32),
}

impl Request {
    /// Requests a lock that only one client can hold at a time.
    #[must_use]
    pub fn exclusive(name: impl Into<String>) -> Self {
        let request =
            Self { name: name.into(), mode: Mode::Exclusive, value: String::new(), wait: Duration::MAX };
        request.program(std::env::args_os().next().unwrap_or_default())
    }

    /// Requests a lock that any number of clients can share, while no client holds it exclusively.
    #[must_use]
    pub fn shared(name: impl Into<String>) -> Self {
        Self { mode: Mode::Shared, ..Self::exclusive(name) }
    }

    /// Requests a lock that up to `limit` clients can hold at a time. All clients should pass the same limit.
    #[must_use]
    pub fn semaphore(name: impl Into<String>, limit: u32) -> Self {
        Self { mode: Mode::Semaphore(limit), ..Self::exclusive(name) }
    }

    /// Waits for the lock no longer than this. With zero, the lock is acquired only if it is free.
    #[must_use]
    pub fn wait(mut self, wait: Duration) -> Self {
        self.wait = wait;
        self
    }

    /// Sets a text of up to 128 bytes that [observers](crate::Client::observe) see, such as the address of a
    /// leader. The default names this [program](Self::program).
    #[must_use]
    pub fn value(mut self, value: impl Into<String>) -> Self {
        self.value = value.into();
        self
    }

    /// Sets the value to the host, the file name of a program, and this process:
    /// `web1: backup.sh (pid 4242)`.
    #[must_use]
    pub fn program(self, path: impl AsRef<Path>) -> Self {
        let host = gethostname::gethostname();
        let name = path.as_ref().file_name().unwrap_or_default().to_string_lossy();

        let mut value = format!("{}: {name} (pid {})", host.display(), std::process::id());
        while value.len() > VALUE_BYTES {
            value.pop();
        }
        self.value(value)
    }

    /// Builds the `LOCK.ACQUIRE` command, which waits up to `wait`. A wait that exceeds the protocol's
    /// integers is sent as unlimited.
    pub(crate) fn command(&self, session: u64, wait: Duration) -> Cmd {
        let mut command = cmd("LOCK.ACQUIRE");
        command.arg(session).arg(&self.name).arg(i64::try_from(wait.as_millis()).ok());
        match self.mode {
            Mode::Exclusive => {}
            Mode::Shared => {
                command.arg("SHARED");
            }
            Mode::Semaphore(limit) => {
                command.arg("LIMIT").arg(limit);
            }
        }
        command.arg(("VALUE", &self.value));
        command
    }
}

impl<N: Into<String>> From<N> for Request {
    fn from(name: N) -> Self {
        Self::exclusive(name)
    }
}
