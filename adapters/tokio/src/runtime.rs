//! Runs a node on tokio. One task polls all sockets of a node.

mod gathering;
mod in_place;
mod io;
mod stand_in;
mod turns;
mod waker;

use futures_util::future::BoxFuture;
use quorate_node::replica::{
    ClientLaunch, Error, ReplicaLaunch, ReplicaRuntime, RunningClient, RunningReplica,
};
use quorate_node::transactions::Spawn;
use quorate_node::{Clock, Drivable, Launch, Node, Runtime, Service, Start, StartError};
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use io::TokioIo;

/// Runs a node on the current tokio runtime, which has to have its time and I/O drivers enabled. If a test
/// has paused tokio's clock, the node uses the paused clock.
///
/// On a multi-thread runtime, the node moves to a thread of its own while other tasks block it.
#[derive(Debug)]
pub enum Tokio {}

impl Runtime for Tokio {
    fn clock() -> Clock {
        let began = Instant::now();
        Clock::with_suspensions(move || began.elapsed()).with_wall_time(crate::wall_clock::now)
    }

    async fn unblock<T: Send + 'static>(call: impl FnOnce() -> T + Send + 'static) -> T {
        match spawn_blocking(call).await.map_err(tokio::task::JoinError::try_into_panic) {
            Ok(result) => result,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            // The call was cancelled, because the runtime is shutting down. The runtime will drop this future
            // too.
            Err(Err(_)) => std::future::pending().await,
        }
    }

    fn spawn<N: Drivable>(mut launch: Launch<N>) -> std::io::Result<()> {
        let io = TokioIo::new(launch.listener.take(), launch.limits)?;
        tokio::spawn(stand_in::run_watched(Box::new(launch.event_loop(io))));
        Ok(())
    }
}

impl ReplicaRuntime for Tokio {
    fn launch_replica(launch: ReplicaLaunch) -> BoxFuture<'static, Result<RunningReplica, Error>> {
        launch.run::<Self>()
    }

    fn launch_client(launch: ClientLaunch) -> BoxFuture<'static, Result<RunningClient, Error>> {
        launch.run::<Self>()
    }
}

impl<S: Service> Start<Node<S, Self>, StartError> for Tokio {
    type Output = BoxFuture<'static, Result<Node<S, Self>, StartError>>;

    fn start(launch: Self::Output) -> Self::Output {
        launch
    }
}

impl Spawn for Tokio {
    fn spawn_call(call: BoxFuture<'static, ()>) {
        tokio::spawn(call);
    }
}
