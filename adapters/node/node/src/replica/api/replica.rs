//! A node of a replica, which its program owns.

use std::marker::PhantomData;
use std::path::PathBuf;
use std::sync::Arc;

use futures_util::future::BoxFuture;

use super::admin::Extension;
use crate::error::Error;
use crate::event_loop::Handle;
use crate::node::StopReason;
use crate::replica::{
    ClientHandle, ReplicaBuilder, ReplicaHandle, ReplicaLaunch, ReplicaRuntime, ReplicaSettings,
    RunningReplica, StateMachine, StateService,
};
use crate::start::Builder;

/// One node of a replicated [`State`](quorate::State) or [`StateMachine`], with locks beside it, on the
/// runtime `R`. It stores its data, finds or joins its cluster, and heals after the loss of its disk.
///
/// A replica has all methods of a [`ReplicaHandle`]. Clones refer to the same node. Dropping the last clone
/// stops the node as a crash would.
#[must_use = "dropping a replica stops it as in a crash"]
#[derive_where::derive_where(Clone)]
#[derive(derive_more::Debug, derive_more::Deref)]
#[debug("Replica({})", self.running.port.node.id())]
pub struct Replica<S: StateMachine, R> {
    running: Arc<RunningReplica>,
    #[deref]
    handle: ReplicaHandle<S>,
    runtime: PhantomData<fn() -> R>,
}

impl<S: StateMachine, R: ReplicaRuntime> Replica<S, R> {
    /// Configures the node that the others reach at `address`, as `host:port`, with its data in `directory`.
    /// End with [`start`](Builder::start).
    pub fn at(address: impl Into<String>, directory: impl Into<PathBuf>) -> ReplicaBuilder<S, R> {
        Builder::new(None, address, directory, ReplicaSettings::of::<Self>()).name(S::default_name())
    }

    /// Ends the [singletons](ClientHandle::singleton), and releases their locks and those of dropped guards.
    /// Then refuses further requests, hands the leadership over, answers the commands that the log has
    /// accepted, and closes the files. If the future is dropped, the node may or may not stop: call this
    /// again.
    ///
    /// # Errors
    /// The node had stopped before for another reason, or its disk or its application hangs.
    pub fn shutdown(&self) -> BoxFuture<'static, Result<(), Error>> {
        let handle = self.handle.clone();
        Box::pin(async move { handle.shutdown().await })
    }

    /// Waits until the node has stopped and closed its files.
    ///
    /// # Errors
    /// The node was not shut down: it was removed, or its disk or its application has failed.
    pub fn stopped(&self) -> BoxFuture<'static, Result<(), Error>> {
        let node = self.node().clone();
        Box::pin(async move { unless_shut_down(node.stopped().await) })
    }

    /// The node under this replica, with its counters, and with a way to cut connections in tests.
    #[must_use]
    pub fn node(&self) -> &Handle<StateService> {
        &self.running.port.node
    }

    /// Starts the node. The settings in `launch` have to be those for the state `S`.
    pub(crate) async fn launch_with(launch: ReplicaLaunch) -> Result<Self, Error> {
        Self::launch_extended(launch, |_, _| ()).await.map(|(replica, _)| replica)
    }

    /// Starts the node of a service that operators see as more than a replica.
    pub(crate) async fn launch_extended<E: Extension>(
        launch: ReplicaLaunch,
        extend: impl FnOnce(&ReplicaHandle<S>, &Handle<StateService>) -> E,
    ) -> Result<(Self, Arc<E>), Error> {
        let mut running = R::launch_replica(launch).await?;
        let client = ClientHandle::new(Arc::clone(&running.access));
        let handle = ReplicaHandle { port: Arc::clone(&running.port), client };

        let extension = Arc::new(extend(&handle, &running.port.node));
        running.serve_operators(Arc::clone(&extension) as _)?;
        Ok((Self { running: Arc::new(running), handle, runtime: PhantomData }, extension))
    }

    /// This replica with a handle that refuses commands. Earlier clones of the handle still send them.
    pub(crate) const fn without_commands(mut self) -> Self {
        self.handle.client.accepts_commands = false;
        self
    }
}

/// Turns the reason why a node has stopped into a result: a shutdown is a success, and any other reason an
/// error.
pub(crate) fn unless_shut_down(reason: StopReason) -> Result<(), Error> {
    if matches!(reason, StopReason::Shutdown) { Ok(()) } else { Err(reason.into()) }
}
