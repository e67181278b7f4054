//! Requests that are slow wherever they run, and watches on a node that makes no progress.

use super::probe::{Probe, host, keys_of};
use super::programs::Handle;
use super::{Cluster, Path, SECOND};
use crate::checks::application::Checkable;
use crate::{BrokenInvariant, Check, ensure};
use futures_util::future::{join, join3};
use quorate::{CommandIndex, Timestamp};
use quorate_node::Queue;
use quorate_node::replica::{ErrorKind, LockGuard, Query, StateError};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Long enough for a client to try three nodes.
const SLOW_MICROS: u64 = 15 * SECOND;
const LEASE: Duration = Duration::from_secs(3);

/// Keeps the application of its node busy for [`SLOW_MICROS`].
#[derive(Serialize, Deserialize)]
pub(super) struct SlowQuery;

impl<S: Checkable> Query<Probe<S>> for SlowQuery {
    type Reply = ();

    fn run(self, _: &Probe<S>, _: Timestamp) -> Result<(), StateError> {
        let (cluster, at) = host::<S>();
        cluster.host(at).process.busy_micros += SLOW_MICROS;
        cluster.history.borrow_mut().slow_queries += 1;
        Ok(())
    }
}

impl<S: Checkable> Cluster<S> {
    /// A slow query holds back one node. Its client continues on the others.
    pub(super) async fn try_slow_query(&self) -> Check {
        let Some(client) = self.long_timeout_client().filter(|_| self.hosts.len() >= 3) else {
            return Ok(());
        };
        let later = async {
            self.tasks.sleep(self.below(SECOND)).await;
            self.tasks.within(8 * SECOND, self.send_query(&client)).await.transpose()
        };
        let (_, later) = join(client.query(SlowQuery), later).await;
        let later = later?;

        let runs = self.history.borrow().slow_queries;
        ensure(runs == 1, "a slow query runs on one node", || format!("it ran {runs} times"))?;
        ensure(later == Some(Ok(())), "a slow query fails alone", || format!("{later:?}"))?;
        self.reach(Path::SlowQuery);
        Ok(())
    }

    /// A slow command stalls the applications of all nodes. No guard of a node or a client is lost.
    pub(super) async fn try_slow_command(&self) -> Check {
        // The leader adds a few ticks a second, which would fill a tiny backlog.
        if self.settings.backlog_bytes < 1 << 20 {
            return Ok(());
        }
        let node = Handle::clone(&*self.running(self.any_host())?);
        let mut guards = vec![take_lock(&node, "node").await?];
        if let Some(client) = self.long_timeout_client() {
            guards.push(take_lock(&client, "client").await?);
        }

        let (command, seen) = (self.new_command(), self.history.borrow().acknowledged);
        self.history.borrow_mut().slow_command = Some((command.0, SLOW_MICROS));
        let (result, ()) = join(node.command(command.clone()), self.tasks.sleep(SLOW_MICROS)).await;
        self.history.borrow_mut().slow_command = None;
        drop(self.check_answer(&command, seen, result)?);

        let are_held = guards.iter().all(|guard| !guard.remaining().is_zero());
        ensure(are_held, "renewals do not wait for the application", || format!("{guards:?}"))?;
        self.reach(Path::SlowCommand);
        Ok(())
    }

    /// The disk of each node hangs in turn. A watch on that node fails, and that of a client moves.
    pub(super) async fn try_stuck_watches(&self) -> Check {
        let Some(client) = self.long_timeout_client().filter(|_| self.hosts.len() >= 3) else {
            return Ok(());
        };
        for at in 0..self.hosts.len() {
            let stuck = Handle::clone(&*self.running(at)?);
            let other = Handle::clone(&*self.running((at + 1) % self.hosts.len())?);
            let after = self.history.borrow().last();
            let until = self.now() + 12 * SECOND;
            self.hang(at, Queue::Log, until);

            let local = async {
                let mut watch = stuck.watch::<u64>("no such key", after);
                self.tasks.within(until - self.now(), watch.next()).await
            };
            let remote = self.tasks.within(until - self.now(), self.poll_beside_timer(&client, after));
            let (local, remote, emitted) = join3(local, remote, self.emit_event(&other)).await;
            emitted?;

            let has_failed = matches!(&local, Some(Err(error)) if error.kind() == ErrorKind::Unavailable);
            ensure(has_failed, "a watch on a node without progress fails", || format!("{local:?}"))?;
            ensure(remote.is_some(), "a watch leaves a node without progress", || format!("n{}", at + 1))?;
            self.tasks.sleep_until(until).await;
            self.heal().await?;
        }
        self.reach(Path::WatchMoved);
        Ok(())
    }

    /// Waits for an event or an error, as a `select!` loop does whose timer is faster than the network.
    async fn poll_beside_timer(&self, client: &Handle<S>, after: CommandIndex) {
        let mut watch = client.watch::<u64>("", after);
        // Bounded by the caller.
        while self.tasks.within(1, watch.next()).await.is_none() {
            self.tasks.sleep(SECOND / 2).await;
        }
    }

    /// Sends commands until one with an event has succeeded.
    async fn emit_event(&self, node: &Handle<S>) -> Check {
        for _ in 0..16 {
            let (command, seen) = (self.new_command(), self.history.borrow().acknowledged);
            let result = node.command(command.clone()).await;
            let has_event = result.is_ok() && keys_of(command.0).next().is_some();
            drop(self.check_answer(&command, seen, result)?);
            if has_event {
                return Ok(());
            }
        }
        ensure(false, "a healthy majority serves", || "no command has succeeded".into())
    }
}

pub(super) async fn take_lock<S: Checkable>(
    handle: &Handle<S>,
    name: &str,
) -> Result<LockGuard, BrokenInvariant> {
    let guard = handle.lock_with_ttl(name, LEASE).await;
    guard.map_err(|error| BrokenInvariant::new("a free lock is granted", error.to_string()))
}
