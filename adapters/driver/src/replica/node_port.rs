//! The way from a handle to the node in its own process.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate::ClusterId;
use quorate::cluster::Operation;

use super::call::{Answer, Call};
use super::client::Port;
use super::log::Encoded;
use super::service::{Report, StateService};
use super::submission::{Request, RequestKind};
use super::updates::Published;
use super::{Error, ErrorKind, StateMachine, Status};
use crate::driver::handle::reply;
use crate::node::{Reply, StopReason};

/// The longest time before a request is repeated.
const MAX_PAUSE: Duration = Duration::from_millis(100);

pub(super) struct NodePort<S: StateMachine> {
    pub(super) node: crate::driver::Handle<StateService<S>>,
    pub(super) published: Arc<Published<S>>,
    pub(super) shared: Shared,
}

/// What all handles of a replica share.
pub(super) struct Shared {
    #[cfg_attr(not(feature = "backup"), expect(dead_code, reason = "backups have it"))]
    pub(super) name: String,
    pub(super) timeout: Duration,
    /// The latest version that this node runs.
    pub(super) version: u8,
    #[cfg_attr(not(feature = "backup"), expect(dead_code, reason = "it writes backups"))]
    pub(super) spawn_thread: fn(&str, super::ThreadJob) -> std::io::Result<()>,
    #[cfg(feature = "tls")]
    #[cfg_attr(not(feature = "prometheus"), expect(dead_code, reason = "the metrics show its end"))]
    pub(super) tls: Option<Arc<crate::network::tls::Tls>>,
}

impl<S: StateMachine> NodePort<S> {
    pub(super) async fn ask<T: Send + 'static>(
        &self,
        request: impl FnOnce(Reply<Result<T, Error>>) -> RequestKind<S>,
    ) -> Result<T, Error> {
        let ((reply, result), inbox) = (reply(), &self.node.0.inbox);
        let request = request(reply);
        let is_command = matches!(
            request,
            RequestKind::Command(..) | RequestKind::Call(Call::Command(_) | Call::Lock(_), _)
        );
        if inbox.try_request(Request(request)).is_err() {
            return Err(if inbox.is_closed() { self.stopped().await } else { Error::overloaded() });
        }
        result.await.unwrap_or_else(|_| {
            let error = Error::from(self.node.stop_reason().unwrap_or(StopReason::NotMember));
            Err(if is_command { error.in_doubt() } else { error })
        })
    }

    /// Sends a command. The first one of a new version finishes the upgrade.
    pub(super) async fn command<T: Send + 'static>(
        &self,
        command: Encoded,
        request: impl Fn(Encoded, Reply<Result<T, Error>>) -> RequestKind<S>,
    ) -> Result<T, Error> {
        if command.version <= 1 {
            return self.ask(|reply| request(command, reply)).await;
        }
        // The future of an upgrade is large and rare. The box keeps that of each other command small.
        Box::pin(self.upgrade_for(command, request)).await
    }

    async fn upgrade_for<T: Send + 'static>(
        &self,
        command: Encoded,
        request: impl Fn(Encoded, Reply<Result<T, Error>>) -> RequestKind<S>,
    ) -> Result<T, Error> {
        let (version, deadline) =
            (command.version, self.node.now().after(self.shared.timeout.saturating_mul(2)));
        match self.ask(|reply| request(command.clone(), reply)).await {
            Err(error) if error.kind() == ErrorKind::Outdated => {}
            result => return result,
        }
        // The command has had no effect, whatever becomes of the upgrade.
        let refused =
            |error: Error| Error::new(error.kind(), format!("the command needs version {version}: {error}"));
        let upgrade = async {
            self.operate(Operation::Upgrade(version)).await?;
            self.status_where(|status| status.version >= version).await
        };
        let tasks = self.node.tasks();
        tasks.until(deadline, upgrade).await.unwrap_or_else(|| Err(self.unavailable())).map_err(refused)?;
        let result = tasks.until(deadline, self.ask(|reply| request(command, reply))).await;
        result.unwrap_or_else(|| Err(self.unavailable().in_doubt()))
    }

    pub(super) async fn stopped(&self) -> Error {
        self.node.stopped().await.into()
    }

    pub(super) async fn operate(&self, operation: Operation) -> Result<(), Error> {
        match self.node.operate(operation).await.map_err(Error::from) {
            Err(error) if self.node.0.inbox.is_closed() && !error.may_have_taken_effect() => {
                Err(self.stopped().await)
            }
            result => result,
        }
    }

    pub(super) async fn status_where(&self, holds: impl Fn(&Status) -> bool) -> Result<Status, Error> {
        let mut statuses = Arc::clone(&self.published).statuses();
        while let Some(status) = statuses.next().await {
            if holds(&status) {
                return Ok(status);
            }
        }
        Err(self.stopped().await)
    }

    /// Waits until the node can serve, or has stopped.
    pub(super) async fn until_serving(&self) -> Result<(), Error> {
        let outcome = |(report, has_ended): &mut (Report, bool)| match (report.can_serve, has_ended) {
            (_, true) => Some(false),
            (true, false) => Some(true),
            (false, false) => None,
        };
        if self.published.report.until(outcome).await { Ok(()) } else { Err(self.stopped().await) }
    }

    pub(super) async fn within_timeout<T>(
        &self,
        future: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let limit = self.node.now().after(self.shared.timeout);
        self.node.tasks().until(limit, future).await.unwrap_or_else(|| Err(self.unavailable()))
    }

    /// The error for a wait that has timed out, or has ended with the node.
    pub(super) fn unavailable(&self) -> Error {
        let timed_out = || self.published.report.read(|(report, _)| report.unavailable(self.shared.timeout));
        self.node.stop_reason().map_or_else(timed_out, Error::from)
    }

    /// Waits before a request is repeated.
    pub(super) async fn pause(&self) {
        self.node.tasks().sleep((self.shared.timeout / 50).min(MAX_PAUSE)).await;
    }
}

impl<S: StateMachine> Port for NodePort<S> {
    fn call(&self, call: Call) -> BoxFuture<'_, Result<Answer, Error>> {
        Box::pin(async {
            match call {
                Call::Command(command) => {
                    self.command(command, |command, reply| RequestKind::Call(Call::Command(command), reply))
                        .await
                }
                call => self.ask(|reply| RequestKind::Call(call, reply)).await,
            }
        })
    }

    fn replaced(&self, _: ClusterId) -> BoxFuture<'_, ()> {
        Box::pin(std::future::pending())
    }

    fn closed(&self) -> BoxFuture<'_, Error> {
        Box::pin(self.stopped())
    }

    fn unavailable(&self) -> Error {
        self.unavailable()
    }
}
