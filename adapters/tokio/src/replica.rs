//! One node of a replicated state.

use std::fmt;
use std::ops::Deref;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;

use quorate_driver::replica::{self, Error, Log, Prepared, Runtime, StateMachine};

use crate::{Builder, Node, StopReason};

/// One node of a replicated [`State`](quorate::State) or [`StateMachine`], or of [`Locks`](crate::Locks). It
/// stores its data, finds or joins its cluster, and heals after the loss of its disk. [The front page](crate)
/// has an example.
///
/// Its requests are those of a [`replica::Handle`]. Clones refer to the same node, which stops as in a crash
/// when the last one is dropped.
#[must_use = "dropping a replica stops it as in a crash"]
pub struct Replica<S: StateMachine> {
    node: Arc<Node<Log>>,
    handle: replica::Handle<S>,
}

impl<S: StateMachine> Replica<S> {
    /// Configures the node that the others reach at `address`, as `host:port`, with its data in `directory`.
    /// End with `.start().await`.
    pub fn at(address: impl Into<String>, directory: impl Into<PathBuf>) -> replica::Builder<S, Tokio> {
        replica::Builder::new(address, directory)
    }

    /// Releases the locks of dropped guards, hands the leadership over, stops the node and closes its files.
    ///
    /// # Errors
    /// The node had stopped before, for this reason.
    pub async fn shutdown(&self) -> Result<(), Error> {
        self.handle.finish_releases().await;
        self.node.handle().shutdown().await;
        self.stopped().await
    }

    /// Waits until the node has stopped and closed its files.
    ///
    /// # Errors
    /// It was not shut down: it was removed, or its disk or its application has failed.
    pub async fn stopped(&self) -> Result<(), Error> {
        let reason = self.node.handle().stopped().await;
        self.handle.closed().await;
        if matches!(reason, StopReason::Shutdown) { Ok(()) } else { Err(reason.into()) }
    }

    /// The driver under this replica, with its counters, and with a way to cut connections in tests.
    #[must_use]
    pub fn node(&self) -> &crate::Handle<Log> {
        self.node.handle()
    }
}

/// Starts a [`Replica`] on the current runtime, which needs its time and its network enabled.
#[derive(Debug)]
pub enum Tokio {}

impl Runtime for Tokio {
    type Start<S: StateMachine> = Pin<Box<dyn Future<Output = Result<Replica<S>, Error>> + Send>>;

    fn start<S: StateMachine>(prepared: Result<Prepared<S>, Error>) -> Self::Start<S> {
        Box::pin(async move {
            let prepared = prepared?;
            let builder = match prepared.listen {
                Ok(listener) => Builder::from(prepared.setup).std_listener(listener),
                Err(address) => Builder::from(prepared.setup).listen(address),
            };
            #[cfg(feature = "tls")]
            let builder = prepared.tls.into_iter().fold(builder, |builder, tls| builder.security(tls));
            Ok(Replica { node: Arc::new(builder.start_with(prepared.open).await?), handle: prepared.handle })
        })
    }
}

#[cfg(feature = "tls")]
impl replica::SecureRuntime for Tokio {}

impl<S: StateMachine> Deref for Replica<S> {
    type Target = replica::Handle<S>;

    fn deref(&self) -> &Self::Target {
        &self.handle
    }
}

impl<S: StateMachine> Clone for Replica<S> {
    fn clone(&self) -> Self {
        Self { node: Arc::clone(&self.node), handle: self.handle.clone() }
    }
}

impl<S: StateMachine> fmt::Debug for Replica<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Replica({})", self.node.handle().id())
    }
}
