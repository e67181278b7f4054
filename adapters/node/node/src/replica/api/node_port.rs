//! Passes the requests of a handle to the node in the same process.
//!
//! The future of an `async fn` is compiled again in each program that awaits it. So only commands and reads
//! have such futures, and rarer requests return boxed ones.

use std::future::ready;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_channel::oneshot;
use futures_util::future::{BoxFuture, Either, select};
use quorate::cluster::{Level, NodeState, Operation};
use quorate::exactly_once::sequencer::{CapacityChange, Encoded};

use crate::admin::{ClusterReport, LimitsChange, LimitsReport, READ_TIMEOUT, Verdict};
use crate::error::{Error, ErrorKind};
use crate::event_loop::handle::reply;
use crate::node::{Reply, StopReason};
use crate::problem::Part;
use crate::replica::Status;
use crate::replica::applier::worker::{Reader, Seen};
use crate::replica::requests::request::{ReadKind, Request};
use crate::replica::service::StateService;
use crate::replica::types::callers::{Executed, downcast};
use crate::replica::types::log::limits_of;
use crate::replica::types::report::Report;
use crate::replica::types::updates::{Latest, Published};

/// The longest time before a request is repeated.
const MAX_PAUSE: Duration = Duration::from_millis(100);

type ThreadJob = Box<dyn FnOnce() + Send>;

pub(crate) struct NodePort {
    pub(crate) node: crate::event_loop::Handle<StateService>,
    pub(crate) published: Arc<Published>,
    pub(crate) shared: Shared,
}

/// The settings that the handles of a replica need.
pub(crate) struct Shared {
    pub(crate) name: String,
    pub(crate) timeout: Duration,
    /// The latest version that this node runs.
    pub(crate) version: u8,
    pub(crate) has_transport: bool,
    pub(crate) spawn_thread: fn(&str, ThreadJob) -> std::io::Result<()>,
    /// Locked while the HTTP port is open.
    #[cfg(feature = "http")]
    pub(crate) http_port: Arc<futures_util::lock::Mutex<()>>,
    #[cfg(feature = "tls")]
    #[cfg_attr(not(feature = "prometheus"), expect(dead_code, reason = "the metrics show the expiry"))]
    pub(crate) tls: Option<Arc<crate::network::tls::Tls>>,
}

impl NodePort {
    /// Returns false for a simulated node, which has neither a socket nor a transport.
    pub(crate) fn is_real(&self) -> bool {
        self.node.address().is_some() || self.shared.has_transport
    }

    /// Asks all members for their reports.
    pub(crate) async fn reports(&self) -> Result<ClusterReport, Error> {
        let ask = |fact, pause| async move {
            self.node.report(fact);
            self.node.tasks().sleep(pause).await;
            self.node.status()
        };
        ClusterReport::collect(self.node.now(), ask, self.verdict()).await
    }

    /// Sends a request to the node, and waits for its result.
    pub(crate) async fn ask<T: Send + 'static>(
        &self,
        make_request: impl FnOnce(Reply<Result<T, Error>>) -> Request,
    ) -> Result<T, Error> {
        let (reply, result) = reply();
        let request = make_request(reply);
        let is_write = request.is_write();
        let is_queued = self.node.0.inbox.try_request(request).is_ok();
        if !is_queued {
            return Err(self.refusal().await);
        }
        result.await.unwrap_or_else(|_| Err(self.unanswered(is_write)))
    }

    /// The error for a request that has found the inbox of the node full or closed.
    fn refusal(&self) -> BoxFuture<'_, Error> {
        if self.node.0.inbox.is_closed() { self.stopped() } else { Box::pin(ready(Error::overloaded())) }
    }

    /// The error for a request that the node has dropped. A write may still have taken effect.
    fn unanswered(&self, is_write: bool) -> Error {
        let error = Error::from(self.node.stop_reason().unwrap_or(StopReason::NotMember));
        if is_write { error.in_doubt() } else { error }
    }

    /// Calls a function with the state.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        kind: ReadKind,
        read: impl FnOnce(Seen<'_>) -> T + Send + 'static,
    ) -> Result<T, Error> {
        self.run_reader(kind, Reader::new(read)).await.map(|(value, _)| downcast(value))
    }

    /// Waits until this node has applied all commands that any node has answered before.
    pub(crate) async fn catch_up(&self) -> Result<(), Error> {
        self.read(ReadKind::Linearizable, |_| ()).await
    }

    async fn run_reader(&self, kind: ReadKind, reader: Reader) -> Executed {
        let (caller, result) = oneshot::channel();
        let is_queued = self.node.0.inbox.try_join((kind, reader, caller)).is_ok();
        if !is_queued {
            return Err(self.refusal().await);
        }
        result.await.unwrap_or_else(|_| Err(self.unanswered(false)))
    }

    pub(crate) async fn command(&self, command: Encoded) -> Executed {
        let (caller, result) = oneshot::channel();
        let is_queued = self.node.0.inbox.try_join((command, caller)).is_ok();
        if !is_queued {
            return Err(self.refusal().await);
        }
        result.await.unwrap_or_else(|_| Err(self.unanswered(true)))
    }

    /// See `ReplicaHandle::ready`.
    pub(crate) fn ready(&self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let is_active = |status: &Status| {
                let this_member = status.members.iter().find(|member| Some(member.id) == status.id);
                this_member.is_some_and(|member| member.state == NodeState::Active)
            };

            // Bounded by the life of the node. A node that runs on an old copy of its data may first look
            // active, and then have to join under a new ID.
            loop {
                // Until a restarted node serves, its status may show the members from before the restart.
                self.until_serving().await?;
                self.status_where(is_active).await?;
                match self.catch_up().await {
                    Err(_) if self.node.stop_reason().is_none() => self.pause().await,
                    result => return result,
                }
            }
        })
    }

    /// See `ReplicaHandle::health_after`.
    pub(crate) fn health<'a>(
        &'a self,
        check_service: BoxFuture<'a, ()>,
    ) -> BoxFuture<'a, Result<Verdict, Error>> {
        Box::pin(async move {
            let read = self.probe().await;
            match read {
                Ok(()) => check_service.await,
                Err(error) if self.node.stop_reason().is_some() => return Err(error),
                Err(_) => {}
            }

            let verdict = self.judge(&read);
            let has_service_problem = !self.published.problems.of(|part| part == Part::Service).is_empty();
            let defect = self.report(|report| report.defect.as_ref().map(Error::kind));
            match defect.or(read.err().map(|error| error.kind())) {
                None if verdict.is_ready() && !has_service_problem => Ok(verdict),
                kind => Err(Error::new(kind.unwrap_or(ErrorKind::Unavailable), verdict.to_string())),
            }
        })
    }

    /// Judges this node, within [`READ_TIMEOUT`].
    pub(crate) async fn verdict(&self) -> Verdict {
        let read = self.node.tasks().until(self.node.now().after(READ_TIMEOUT), self.probe()).await;
        self.judge(&read.unwrap_or_else(|| Err(self.report(|report| report.unavailable(READ_TIMEOUT)))))
    }

    /// Completes the verdict of the last report with the result of a probe.
    fn judge(&self, read: &Result<(), Error>) -> Verdict {
        let mut verdict = self.report(|report| report.verdict(&self.published.problems));
        if let Err(error) = read {
            verdict.fail(error);
        }
        verdict
    }

    /// Waits until the node serves, and has completed a read.
    async fn probe(&self) -> Result<(), Error> {
        let problem = self.published.latest.until(|latest| latest.report.problem.clone());
        let read = async {
            self.within_timeout(self.until_serving()).await?;
            self.catch_up().await
        };
        // A reported problem fails the check at once. If the node has stopped, the read's error gives the
        // reason.
        match select(pin!(problem), pin!(read)).await {
            Either::Left((problem, _)) if self.node.stop_reason().is_none() => {
                Err(Error::new(ErrorKind::Unavailable, problem))
            }
            Either::Left((_, read)) => read.await,
            Either::Right((read, _)) => read,
        }
    }

    /// See `ReplicaHandle::finish_upgrade`.
    pub(crate) fn finish_upgrade(&self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            self.after_migration(&|| Box::pin(self.until_serving())).await?;

            let version = self.shared.version;
            let status = self.status();
            if status.version >= version && status.members.iter().any(|member| member.version > version) {
                return Err(Error::new(
                    ErrorKind::Outdated,
                    "other members run a later release: upgrade this node first",
                ));
            }
            self.operate(Operation::Upgrade(version)).await?;

            let migrated = || async move {
                while self.read(ReadKind::Linearizable, |seen| seen.journal.version()).await? < version {
                    self.pause().await;
                }
                Ok(())
            };
            self.after_migration(&|| Box::pin(migrated())).await.map_err(Error::in_doubt)
        })
    }

    /// Repeats an attempt while this node migrates its state, so that the timeout begins only afterwards.
    async fn after_migration<'a>(
        &self,
        attempt: &(dyn Fn() -> BoxFuture<'a, Result<(), Error>> + Sync),
    ) -> Result<(), Error> {
        let mut was_migrating = false;
        // Bounded by the migration, or by the life of the node.
        loop {
            let result = self.within_timeout(attempt()).await;
            let is_migrating = self.report(|report| report.is_migrating) && self.node.stop_reason().is_none();
            if result.is_ok() || !(is_migrating || was_migrating) {
                return result;
            }
            was_migrating = is_migrating;
            self.pause().await;
        }
    }

    pub(crate) fn stopped(&self) -> BoxFuture<'_, Error> {
        Box::pin(async move { self.node.stopped().await.into() })
    }

    /// Runs an administrative operation. If the operation has failed without effect because the node is
    /// stopping, returns the reason for the stop.
    pub(crate) fn operate(&self, operation: Operation) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            match self.node.operate(operation).await.map_err(Error::from) {
                Err(error) if self.node.0.inbox.is_closed() && !error.may_have_taken_effect() => {
                    Err(self.stopped().await)
                }
                result => result,
            }
        })
    }

    /// Waits for a status that satisfies `is_awaited`. Fails if the node stops first.
    pub(crate) async fn status_where(&self, is_awaited: impl Fn(&Status) -> bool) -> Result<Status, Error> {
        let mut statuses = Arc::clone(&self.published).statuses();
        while let Some(status) = statuses.next().await {
            if is_awaited(&status) {
                return Ok(status);
            }
        }
        Err(self.stopped().await)
    }

    /// Waits until the node can serve, or has stopped.
    async fn until_serving(&self) -> Result<(), Error> {
        let readiness = |latest: &mut Latest| {
            let is_settled = latest.has_ended || latest.report.can_serve;
            is_settled.then_some(!latest.has_ended)
        };
        if self.published.latest.until(readiness).await { Ok(()) } else { Err(self.stopped().await) }
    }

    /// Waits until the node is a member, and returns the level of its cluster.
    pub(crate) async fn level(&self) -> Result<Level, Error> {
        let known = |latest: &mut Latest| {
            let status = &latest.report.status;
            (latest.has_ended || status.id.is_some()).then_some((!latest.has_ended).then_some(status.level))
        };
        match self.published.latest.until(known).await {
            Some(level) => Ok(level),
            None => Err(self.stopped().await),
        }
    }

    /// See `ReplicaHandle::limits`.
    pub(crate) fn limits(&self) -> BoxFuture<'_, Result<LimitsReport, Error>> {
        Box::pin(async move {
            let level = self.within_timeout(self.level()).await?;
            Ok(self.node.inspect(move |log| limits_of(log, level)).await?)
        })
    }

    /// See `ReplicaHandle::set_limits`.
    pub(crate) fn set_limits(&self, change: LimitsChange) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            change.check_for_replica(self.within_timeout(self.level()).await?)?;

            let [sessions, locks, waiters] = [change.sessions, change.locks, change.waiters]
                .map(|limit| limit.map(|limit| usize::try_from(limit).expect("the limit is in its range")));
            let change = Box::new(CapacityChange { sessions, locks, waiters });
            self.ask(|reply| Request::SetLimits(change, reply)).await
        })
    }

    pub(crate) fn status(&self) -> Status {
        self.report(|report| report.status.clone())
    }

    pub(crate) fn report<T>(&self, read: impl FnOnce(&Report) -> T) -> T {
        self.published.latest.read(|latest| read(&latest.report))
    }

    pub(crate) async fn within_timeout<T>(
        &self,
        future: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let limit = self.node.now().after(self.shared.timeout);
        self.node.tasks().until(limit, future).await.unwrap_or_else(|| Err(self.unavailable()))
    }

    /// The error for a wait that has timed out, or has ended with the node.
    pub(crate) fn unavailable(&self) -> Error {
        let timed_out = || self.report(|report| report.unavailable(self.shared.timeout));
        self.node.stop_reason().map_or_else(timed_out, Error::from)
    }

    /// Waits before a request is repeated.
    pub(crate) fn pause(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.node.tasks().sleep((self.shared.timeout / 50).min(MAX_PAUSE)).await;
        })
    }
}
