//! Tasks that run in one process at a time, and the shutdown that passes them on.
//!
//! A task belongs to the future of its caller, so a shutdown cannot drop it. The shutdown tells the
//! singletons instead, and waits until each has dropped its task and its guard. Only that releases the lock.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Either, Shared, WeakShared, join_all, select};
use tracing::info;

use super::LockGuard;
use crate::error::{Error, ErrorKind};
use crate::node::StopReason;
use crate::replica::api::client::{Access, RETRY_DELAY};
use crate::replica::{ClientHandle, StateMachine};

/// The time for which a shutdown waits for singletons. Each needs only one poll, but its caller may have put
/// the future aside.
const MAX_STOP_TIME: Duration = Duration::from_secs(1);

type Stop = BoxFuture<'static, Result<(), Error>>;

/// A shutdown in progress. The singletons that it has interrupted poll it too, because its caller may have
/// been one of their tasks.
type Shutdown = Shared<Stop>;

/// The singletons of a node or a client.
#[derive(Default)]
pub(crate) struct Singletons {
    /// The number of [`Activity`] values.
    active_count: usize,
    shutdown: Option<WeakShared<Stop>>,
}

/// Makes a shutdown wait for a call of `singleton`, or for its guard.
pub(super) struct Activity(Arc<Access>);

impl<S: StateMachine> ClientHandle<S> {
    /// Runs a task in only one process at a time, among all processes that call this method with the same
    /// name. The task is dropped when its lock may be lost, and starts again in the process that gets the
    /// lock next: 10 s after a crash. Dropping the future drops the task and its guard.
    ///
    /// Once the task has completed, the call waits for the [release](LockGuard::release) of the lock, unless
    /// the task has kept a clone of the guard. It returns the task's output even if the release fails.
    ///
    /// The `shutdown` of a replica or of a host of shards drops the task, and then releases the lock, so that
    /// another process continues at once. The lock expires with its lease instead if this future is not
    /// polled within a second, or if a clone of the guard lives for longer.
    ///
    /// The task is not polled after the end of its lease. A process can still be paused within one poll, so
    /// change the state with [`command_under`](Self::command_under), and give others the
    /// [token](LockGuard::token).
    ///
    /// # Errors
    /// This node has stopped, the name is too long, or this client is [outdated](ErrorKind::Outdated).
    pub async fn singleton<T, F: Future<Output = T>>(
        &self,
        name: &str,
        task: impl FnMut(Arc<LockGuard>) -> F,
    ) -> Result<T, Error> {
        match self.run_singleton(name, task).await {
            Ok(result) => result,
            // A program may end when this call returns, so the shutdown has to be complete by then.
            Err(shutdown) => Err(shutdown.await.err().unwrap_or_else(|| StopReason::Shutdown.into())),
        }
    }

    /// Returns the result of the singleton, or the shutdown that has interrupted it.
    async fn run_singleton<T, F: Future<Output = T>>(
        &self,
        name: &str,
        mut task: impl FnMut(Arc<LockGuard>) -> F,
    ) -> Result<Result<T, Error>, Shutdown> {
        // A request that stayed in the queue would get the lock after the shutdown, and keep it for a lease.
        let activity = Activity::new(&self.access);

        // Bounded by the life of the node.
        loop {
            let guard = match activity.until_shutdown(self.lock(name)).await? {
                Ok(guard) => Arc::new(LockGuard { _singleton: Some(Activity::new(&self.access)), ..guard }),
                Err(error) if error.kind().is_transient() || error.kind() == ErrorKind::LockLost => {
                    activity.until_shutdown(self.access.tasks.sleep(RETRY_DELAY)).await?;
                    continue;
                }
                Err(error) => return Ok(Err(error)),
            };

            info!(name, token = guard.token(), "a singleton runs here");
            if let Some(output) = activity.until_shutdown(guard.while_held(task(Arc::clone(&guard)))).await? {
                if let Some(guard) = Arc::into_inner(guard) {
                    // A lock that is not released expires with its lease.
                    let _ = guard.release().await;
                }
                return Ok(Ok(output));
            }
            info!(name, token = guard.token(), "a singleton was dropped, because its lease has expired");
        }
    }
}

/// Ends the singletons of these handles, waits up to `timeout` for the release of all dropped guards, and
/// then runs `stop`.
pub(crate) async fn shut_down(
    accesses: Vec<Arc<Access>>,
    timeout: Duration,
    stop: Stop,
) -> Result<(), Error> {
    let releases = join_all(accesses.iter().cloned().map(|access| async move {
        let ended = access.singletons.until(|singletons| (singletons.active_count == 0).then_some(()));
        access.tasks.until(access.tasks.now().after(MAX_STOP_TIME), ended).await;
        access.finish_releases(timeout).await;
    }));
    let shutdown = releases.then(|_| stop).boxed().shared();

    for access in accesses {
        access.singletons.update(|singletons| singletons.shutdown = shutdown.downgrade());
    }
    shutdown.await
}

impl Activity {
    fn new(access: &Arc<Access>) -> Self {
        access.singletons.update_quietly(|singletons| singletons.active_count += 1);
        Self(Arc::clone(access))
    }

    /// Polls a future until it completes, or drops it once a shutdown has begun.
    async fn until_shutdown<T>(&self, future: impl Future<Output = T>) -> Result<T, Shutdown> {
        let shutdown = self.0.singletons.until(|singletons| singletons.shutdown.as_ref()?.upgrade());
        match select(pin!(shutdown), pin!(future)).await {
            Either::Left((shutdown, _)) => Err(shutdown),
            Either::Right((output, _)) => Ok(output),
        }
    }
}

impl Drop for Activity {
    fn drop(&mut self) {
        self.0.singletons.update(|singletons| singletons.active_count -= 1);
    }
}
