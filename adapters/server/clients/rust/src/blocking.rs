//! A blocking client. Its methods panic inside a runtime of tokio.
//!
//! ```no_run
//! # fn report(_token: u64) {}
//! # fn run() -> Result<(), quorate_server_client::Error> {
//! use quorate_server_client::blocking::Client;
//!
//! let client = Client::connect(["10.0.0.1:7411", "10.0.0.2:7411", "10.0.0.3:7411"])?;
//! let lock = client.lock("report")?;
//! while lock.holds() {
//!     report(lock.token());
//! }
//! # Ok(())
//! # }
//! ```

use crate::runtime::Runtime;
use crate::{Error, Participant, Request};
use std::sync::{Arc, mpsc};
use std::time::Duration;

/// A client of the lock service. A background thread renews the leases of its locks.
#[derive(Clone, Debug)]
pub struct Client {
    runtime: Arc<Runtime>,
    client: crate::Client,
}

impl Client {
    /// Connects as [`crate::Client::connect`] does.
    ///
    /// # Errors
    /// No node answers, or an address is invalid.
    ///
    /// # Panics
    /// The system refuses a new thread.
    pub fn connect<A: AsRef<str>>(nodes: impl IntoIterator<Item = A>) -> Result<Self, Error> {
        let runtime = Runtime::start();
        let client = runtime.handle.block_on(crate::Client::connect(nodes))?;
        Ok(Self { runtime: Arc::new(runtime), client })
    }

    /// Sets the lease duration: if this program dies, its locks are free after this time. At most a day.
    #[must_use]
    pub fn with_ttl(self, ttl: Duration) -> Self {
        Self { client: self.client.with_ttl(ttl), ..self }
    }

    /// Acquires a lock. Waiting clients are served in the order of their requests.
    ///
    /// # Errors
    /// Another client held the lock for the whole [wait](Request::wait), or no node answered for 5 to 60 s.
    pub fn lock(&self, request: impl Into<Request>) -> Result<Lock, Error> {
        let lock = self.runtime.handle.block_on(self.client.lock(request))?;
        Ok(Lock { runtime: Arc::clone(&self.runtime), lock: Some(lock) })
    }

    /// Yields the holders of a lock now, and after each change: [`crate::Client::observe`].
    pub fn observe(&self, name: impl Into<String>) -> impl Iterator<Item = Result<Vec<Participant>, Error>> {
        let mut observer = self.client.observe(name);
        std::iter::repeat_with(move || self.runtime.handle.block_on(observer.next()))
    }
}

/// A lock that this program holds. Dropping this value releases the lock, and waits up to 2 s for that.
#[derive(Debug)]
pub struct Lock {
    runtime: Arc<Runtime>,
    /// `None` after the release.
    lock: Option<crate::Lock>,
}

impl Lock {
    /// The fencing token: higher than the token of every earlier holder of the lock.
    #[must_use]
    pub fn token(&self) -> u64 {
        self.lock.as_ref().map_or(0, crate::Lock::token)
    }

    /// True until the lease may have expired. Check this before each step, and stop if the lock is lost.
    #[must_use]
    pub fn holds(&self) -> bool {
        !self.remaining().is_zero()
    }

    /// The remaining time of the lease, assuming no further renewal. Less than half of the lease is a sign
    /// of trouble.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.lock.as_ref().map_or(Duration::ZERO, crate::Lock::remaining)
    }

    /// Replaces the [value](Request::value) that observers see. A node that hangs may later restore an
    /// earlier value, as [`crate::Lock::set_value`] explains.
    ///
    /// # Errors
    /// The lock is lost, or no node answers before the lease expires.
    pub fn set_value(&self, value: &str) -> Result<(), Error> {
        let Some(lock) = &self.lock else { return Err(Error::Expired) };
        self.runtime.handle.block_on(lock.set_value(value))
    }

    /// Releases the lock.
    ///
    /// # Errors
    /// The lock was lost before, or no node answers. Other clients then get the lock when its lease expires.
    pub fn release(mut self) -> Result<(), Error> {
        let Some(lock) = self.lock.take() else { return Ok(()) };
        self.runtime.handle.block_on(lock.release())
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        let Some(lock) = self.lock.take() else { return };

        // `block_on` would panic in async code.
        let (sender, result) = mpsc::channel();
        self.runtime.handle.spawn(async move { sender.send(lock.release().await).is_ok() });
        // If no node answers, others get the lock when its lease expires.
        let _ = result.recv();
    }
}
