//! Locks, semaphores and elections of a quorate cluster, with fencing tokens.
//!
//! ```no_run
//! # async fn report(_token: u64) {}
//! # async fn run() -> Result<(), quorate_server_client::Error> {
//! use quorate_server_client::Client;
//!
//! let client = Client::connect(["10.0.0.1:7411", "10.0.0.2:7411", "10.0.0.3:7411"]).await?;
//! let lock = client.lock("report").await?;
//! tokio::select! {
//!     () = report(lock.token()) => lock.release().await,
//!     error = lock.lost() => Err(error),
//! }
//! # }
//! ```
//!
//! A lock is held for the duration of a lease, which the client renews in the background. On a multi-thread
//! runtime it has a thread for that, so a blocking call costs no lock. If a node fails, the client
//! fails over to the next node, and keeps its locks. A program that is paused for longer than its lease loses
//! the lock, and notices the loss only after it resumes. Only the resource that the lock protects can reject
//! the late writes of such a program. Send [`Lock::token`] with each write, and let the resource reject a
//! token that is lower than the highest token it has seen.
//!
//! [`blocking`] has a client without async.

mod addresses;
pub mod blocking;
pub mod clock;
mod error;
mod nodes;
mod participants;
mod request;
mod resolver;
mod runtime;
mod session;

pub use error::{Error, NodeErrors};
pub use participants::{HeldLock, Observer, Participant};
pub use redis;
pub use request::Request;
pub use resolver::Resolver;

use addresses::{check_encryption, open};
use nodes::Nodes;
use participants::{QUERY_TIMEOUT, parse_locks};
use session::{Acquisition, Session};
use std::sync::Arc;
use std::time::Duration;

/// Lease duration, unless [`Client::with_ttl`] sets another.
const DEFAULT_TTL: Duration = Duration::from_secs(15);

/// A client of the lock service.
#[derive(Clone, Debug)]
pub struct Client {
    nodes: Arc<Nodes>,
    ttl: Duration,
}

impl Client {
    /// Connects to the first node that answers. Each address is `HOST:PORT`, or a URL such as
    /// `redis://USER:PASSWORD@HOST:PORT`; with the feature `tls` also `rediss://`.
    ///
    /// # Errors
    /// As [`connect_with`](Self::connect_with), or an address is invalid.
    pub async fn connect<A: AsRef<str>>(nodes: impl IntoIterator<Item = A>) -> Result<Self, Error> {
        let clients =
            nodes.into_iter().map(|address| open(address.as_ref().trim())).collect::<Result<_, _>>()?;
        Self::connect_with(clients).await
    }

    /// Connects through clients of the `redis` crate, one for each node. To use custom certificates, build
    /// the clients with `redis::Client::build_with_tls`, which needs the feature `tls`.
    ///
    /// # Errors
    /// No node answers, or one node uses TLS while another would get a password without it.
    pub async fn connect_with(nodes: Vec<redis::Client>) -> Result<Self, Error> {
        if nodes.is_empty() {
            return Err(Error::Address);
        }
        check_encryption(&nodes)?;

        Ok(Self { nodes: Arc::new(Nodes::connect(nodes).await?), ttl: DEFAULT_TTL })
    }

    /// Sets the lease duration: if this program dies, its locks are free after this time. At most a day.
    #[must_use]
    pub fn with_ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// Acquires a lock. Waiting clients are served in the order of their requests. Dropping the future
    /// withdraws the request.
    ///
    /// Locks are not reentrant: two requests of the same client compete like requests of different clients.
    ///
    /// # Errors
    /// Another client held the lock for the whole [wait](Request::wait), or no node answered for 5 to 60 s.
    pub async fn lock(&self, request: impl Into<Request>) -> Result<Lock, Error> {
        let acquisition = Acquisition::new(&self.nodes, request.into(), self.ttl)?;

        // A session can expire before the grant, if the host sleeps or no node answers. The wait then
        // continues in a new session.
        loop {
            let session = Session::start(&acquisition);
            if let Some(token) = session.granted().await? {
                return Ok(Lock { session, token });
            }
        }
    }

    /// Waits until this program is elected leader, which means that it holds the lock `name`.
    /// [Observers](Self::observe) of the lock see `value`. To resign, release the lock.
    ///
    /// # Errors
    /// No node has answered for 5 to 60 s.
    pub async fn campaign(&self, name: impl Into<String>, value: impl Into<String>) -> Result<Lock, Error> {
        self.lock(Request::exclusive(name).value(value)).await
    }

    /// Follows the holders of a lock, for example the leader of an election, or the members of a group that
    /// share a lock.
    ///
    /// ```no_run
    /// # async fn run(client: quorate_server_client::Client) -> Result<(), quorate_server_client::Error> {
    /// let mut leaders = client.observe("reports");
    /// loop {
    ///     match leaders.next().await?.first() {
    ///         Some(leader) => println!("{} leads", leader.value),
    ///         None => println!("nobody leads"),
    ///     }
    /// }
    /// # }
    /// ```
    pub fn observe(&self, name: impl Into<String>) -> Observer {
        Observer { nodes: Arc::clone(&self.nodes), name: name.into(), revision: 0 }
    }

    /// The held locks whose names begin with `prefix`, sorted by name. At most 1,000 are returned.
    ///
    /// # Errors
    /// No node has answered for a minute.
    pub async fn locks(&self, prefix: &str) -> Result<Vec<HeldLock>, Error> {
        let list = || redis::cmd("LOCK.LIST").arg(prefix).take();
        let locks = self.nodes.request(clock::now() + QUERY_TIMEOUT, QUERY_TIMEOUT / 6, list).await?;
        parse_locks(&locks).ok_or_else(|| Error::unexpected(&locks))
    }

    /// Waits until all locks of this client and its clones are released, including dropped ones. If a
    /// program shuts its runtime down without this call, its locks may stay held until their leases expire.
    pub async fn released(&self) {
        self.nodes.sessions.closed().await;
    }
}

/// A lock that this program holds. Dropping this value only starts the release, so await
/// [`release`](Self::release) or [`Client::released`] before the program ends.
#[derive(Debug)]
pub struct Lock {
    session: Session,
    token: u64,
}

impl Lock {
    /// The fencing token: higher than the token of every earlier holder of the lock.
    #[must_use]
    pub fn token(&self) -> u64 {
        self.token
    }

    /// Replaces the [value](Request::value) that observers see.
    ///
    /// If a node hangs, the client sends the same request to another node. The hanging node may execute the
    /// request later, and so overwrite a newer value. If that matters, set the value again from time to time.
    ///
    /// # Errors
    /// The lock is lost, or no node answers before the lease expires.
    pub async fn set_value(&self, value: &str) -> Result<(), Error> {
        self.session.set_value(value).await
    }

    /// True until the lease may have expired. Check this before each step, and stop if the lock is lost.
    #[must_use]
    pub fn holds(&self) -> bool {
        !self.remaining().is_zero()
    }

    /// The remaining time of the lease, assuming no further renewal.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.session.remaining()
    }

    /// Waits until the lock is lost. Returns the reason.
    pub async fn lost(&self) -> Error {
        self.jeopardy(Duration::ZERO).await
    }

    /// Waits until the lease could not be renewed and has less than `margin` remaining. Returns the reason
    /// why the renewal failed.
    ///
    /// The lock is still held when this function returns, so the program has time to stop. Renewal starts
    /// after a quarter of the lease.
    pub async fn jeopardy(&self, margin: Duration) -> Error {
        self.session.jeopardy(margin).await
    }

    /// Releases the lock.
    ///
    /// # Errors
    /// The lock was lost before, or no node answers. Other clients then get the lock when its lease expires.
    pub async fn release(self) -> Result<(), Error> {
        self.session.close().await
    }
}

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
