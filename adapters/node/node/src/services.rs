//! Typed nodes for the engines beside [`Replica`](crate::replica::Replica), on any [`Runtime`].
//!
//! Each service runs one machine of [`quorate`] on a [`Node`], and all services start with the same
//! [`Builder`]. The [`Membership`](quorate::Membership) of the machine decides which peers the node accepts,
//! and what happens after a loss of data. Clones of a service refer to the same node. When the last clone is
//! dropped, the node stops as in a crash.
//!
//! # Cancel safety
//!
//! Each future may be dropped at any time, as in `select!`. Dropping a future that only waits or reads has no
//! effect on the data. Each other method documents what happens if its future is dropped.

mod counters;
mod fleet;
mod launch;
mod mutex;
mod registers;
pub mod sagas;

pub use crate::start::Builder;
pub use counters::{Quota, SharedCounter};
pub use fleet::{Fleet, FleetChanges, FleetMember};
pub use mutex::{Mutex, MutexGuard, SilentNode};
pub use registers::{RegisterGuard, RegisterValue, Registers};

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate::NodeId;

use crate::bare::{Bare, RequestError};
use crate::error::{Error, ErrorKind};
use crate::event_loop::{Handle, Node, Runtime};
use crate::node::{Driven, Service, StopReason};

/// The node of a service. It runs until the last clone is dropped.
#[derive_where::derive_where(Clone)]
struct Running<S: Service, R: Runtime> {
    port: Arc<Port<S>>,
    _node: Arc<Node<S, R>>,
}

impl<S: Service, R: Runtime> Running<S, R> {
    async fn shut_down(self) -> Result<(), Error> {
        self.port.handle.shutdown().await;
        self.stopped().await
    }

    /// Waits until the node has stopped. The returned future does not keep the node running.
    fn stopped(&self) -> BoxFuture<'static, Result<(), Error>> {
        Box::pin(self.port().stopped())
    }

    fn port(&self) -> Arc<Port<S>> {
        Arc::clone(&self.port)
    }
}

fn refused(message: impl std::fmt::Display) -> Error {
    Error::new(ErrorKind::Refused, message)
}

fn still_locked() -> Error {
    let message =
        "the node has stopped with a lock: drop all guards first, and shut down while its peers run";
    Error::new(ErrorKind::Stopped, message)
}

/// Sends the requests of a service to its node, and converts the errors. It does not keep the node running.
struct Port<S: Service> {
    handle: Handle<S>,
    /// The other listed nodes.
    peers: BTreeMap<NodeId, String>,
    timeout: Duration,
    /// The advice in the error after the node has lost data.
    remedy: &'static str,
}

impl<S: Service> Port<S> {
    /// Waits until the node has stopped. Fails unless the node was shut down.
    async fn stopped(self: Arc<Self>) -> Result<(), Error> {
        match self.handle.stopped().await {
            StopReason::Shutdown => Ok(()),
            reason => Err(self.explain(reason)),
        }
    }

    async fn inspect<T: Send + 'static>(
        self: Arc<Self>,
        read: impl FnOnce(&S::Machine) -> T + Send + 'static,
    ) -> Result<T, Error> {
        self.handle.inspect(read).await.map_err(|reason| self.explain(reason))
    }

    /// Converts the reason for a stop into an error. After a loss of data, the message includes advice for
    /// the operator.
    fn explain(&self, reason: StopReason) -> Error {
        let StopReason::DataLost(loss) = reason else { return reason.into() };
        Error::new(ErrorKind::Stopped, format!("{loss}; {}", self.remedy)).with_source(reason)
    }

    /// Waits until the node has stopped, and returns the reason.
    async fn stop_error(&self) -> Error {
        self.explain(self.handle.stopped().await)
    }

    /// Waits for a future for at most `limit`. Returns `None` after a timeout. Fails if the node stops first.
    async fn within<T>(&self, limit: Duration, future: impl Future<Output = T>) -> Result<Option<T>, Error> {
        let deadline = self.handle.now().after(limit);
        match self.handle.tasks().until(deadline, future).await {
            // `until` returns `None` before the deadline only if the node has stopped.
            None if self.handle.now() < deadline => Err(self.stop_error().await),
            output => Ok(output),
        }
    }

    /// Builds an `Unavailable` error from `failure`. The message names the peers that are not connected.
    fn unavailable(&self, failure: &str) -> Error {
        let disconnected = self.peers.iter().filter(|(id, _)| !self.handle.is_connected(**id));
        let addresses = Vec::from_iter(disconnected.map(|(_, address)| address.as_str())).join(", ");

        let advice = if addresses.is_empty() {
            "try again".into()
        } else {
            format!("start {addresses} with the same `cluster` and `name`, or check the network")
        };
        Error::new(ErrorKind::Unavailable, format!("{failure}: {advice}"))
    }
}

impl<M: Driven> Port<Bare<M>> {
    /// Sends a request to the machine, and returns its outcome. The call may take twice the timeout, because
    /// it first waits for capacity in the machine, and then for the outcome.
    async fn request(&self, request: M::Request) -> Result<M::Outcome, Error> {
        let result = self.within(self.timeout.saturating_mul(2), self.handle.request(request)).await;
        match result.map_err(Error::in_doubt)? {
            Some(Ok(outcome)) => Ok(outcome),
            // A node with a fixed ID reports `NotMember` only while it stops, so wait for the real reason.
            Some(Err(RequestError::NotTaken { reason: StopReason::NotMember, .. })) => {
                Err(self.stop_error().await)
            }
            Some(Err(RequestError::NotTaken { reason, .. })) => Err(self.explain(reason)),
            Some(Err(RequestError::Stopped(reason))) => Err(self.explain(reason).in_doubt()),
            Some(Err(RequestError::LostDirectory { cause, .. })) => {
                Err(Error::new(ErrorKind::Unavailable, cause))
            }
            Some(Err(refusal)) => Err(refused(refusal)),
            None => {
                let message = "this node has not answered in time: check its disk, or send fewer requests";
                Err(Error::new(ErrorKind::Unavailable, message).in_doubt())
            }
        }
    }
}
