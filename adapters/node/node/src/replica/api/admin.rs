//! Carries out the requests of [operators](crate::admin), with the same calls that the handles use.

use std::borrow::Borrow;
use std::sync::Arc;
use std::time::Duration;

use futures_channel::mpsc::UnboundedReceiver;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use quorate::cluster::{Operation, Problem};
use quorate::exactly_once::sequencer::{GuardOptions, LockName, MAX_NAME_BYTES, owner_of};
use quorate::lock_service::{LockOptions, SessionId};
use quorate::{NodeId, Timestamp, codec};

use super::backup;
use super::node_port::NodePort;
use crate::admin::{
    Answer, ClusterReport, HeldLock, Levels, LockRequest, MAX_LISTED_LOCKS, MAX_LISTED_REQUESTS, NOT_SHARDED,
    NodeMembership, Request,
};
use crate::backup::{Backup, BlockStream};
use crate::error::{Error, ErrorKind};
use crate::network::operators::OperatorSession;
use crate::node::Control;
use crate::output::{self, Priority};
use crate::replica::CommandLog;
use crate::replica::requests::request;

/// What a service on a replica, such as `Transactions`, adds for its operators. The defaults add nothing.
pub(crate) trait Extension: Send + Sync + 'static {
    /// Carries out a request in place of the replica, or returns `None`.
    fn serve(self: Arc<Self>, _request: &Request) -> Option<BoxFuture<'static, Result<Answer, Error>>> {
        None
    }

    /// Takes the backup in place of the replica, or returns `None`.
    fn backup(self: Arc<Self>) -> Option<BoxFuture<'static, Result<Backup, Error>>> {
        None
    }

    /// Returns true if the service bootstraps the cluster, so that no operator is asked to.
    fn bootstraps(&self) -> bool {
        false
    }

    /// Replaces the verdict of `/readyz`, for a service that works without the majority of its replica.
    #[cfg(feature = "http")]
    fn readiness(self: Arc<Self>) -> Option<BoxFuture<'static, crate::admin::Verdict>> {
        None
    }

    /// The running replicas of shards, by number. Their metrics and their liveness count too.
    #[cfg(feature = "http")]
    fn shards(&self) -> Vec<(usize, Arc<NodePort>)> {
        Vec::new()
    }

    /// The number of problems that the status of the replica lacks.
    #[cfg(feature = "http")]
    fn problem_count(&self) -> usize {
        0
    }

    /// Adds values to the status page.
    #[cfg(feature = "http")]
    fn extend_page(&self, _page: &mut serde_json::Value) {}

    /// Writes the metrics that the replica lacks.
    #[cfg(feature = "http")]
    fn encode_metrics(
        &self,
        _encoder: &mut prometheus_client::encoding::DescriptorEncoder<'_>,
    ) -> std::fmt::Result {
        Ok(())
    }
}

impl Extension for () {}

/// The connection of one operator.
struct Session {
    operator: OperatorSession,
    port: Arc<NodePort>,
    extension: Arc<dyn Extension>,
    backup: Option<BlockStream>,
}

/// Serves operators on the task of the node, until the node stops.
pub(super) fn serve(
    port: &Arc<NodePort>,
    extension: Arc<dyn Extension>,
    operators: UnboundedReceiver<OperatorSession>,
) {
    let prints_waits = lacks_logger(port) && !extension.bootstraps();
    let session_port = Arc::clone(port);
    // The network limits the number of operators.
    let sessions = operators.for_each_concurrent(None, move |operator| {
        let port = Arc::clone(&session_port);
        Session { operator, port, extension: Arc::clone(&extension), backup: None }.run()
    });
    port.node.tasks().spawn(Box::pin(sessions));

    if prints_waits {
        port.node.tasks().spawn(Box::pin(print_waits(Arc::clone(port))));
    }
}

/// Returns true if nobody sees the log of a real node.
fn lacks_logger(port: &NodePort) -> bool {
    port.is_real() && output::lacks_logger()
}

/// Prints what an operator has to do to bootstrap the cluster, until this node first serves.
async fn print_waits(port: Arc<NodePort>) {
    let needs_operator = |problem: &&Problem| {
        matches!(
            problem,
            Problem::NoCluster
                | Problem::AwaitsList(_)
                | Problem::LostFounder
                | Problem::SeveralClusters { .. }
        )
    };

    let mut printed = Vec::new();
    while !port.node.status().can_serve() {
        port.node.tasks().sleep(Duration::from_secs(1)).await;

        let problems = port.node.status().problems;
        for problem in problems.iter().filter(needs_operator).filter(|problem| !printed.contains(*problem)) {
            output::print(format_args!("quorate waits: {problem}"), Priority::Normal);
        }
        printed = problems;
    }
}

impl Session {
    async fn run(mut self) {
        self.send(&Ok(Answer::acceptance()));

        while let Some(message) = self.operator.requests.next().await {
            let (user, request): (String, Request) = match codec::decode_exact(&message) {
                Ok(decoded) => decoded,
                Err(cause) => {
                    self.port.node.control(Control::RejectOperator(self.operator.connection, cause));
                    return;
                }
            };

            // The request is logged first, because it may stop this node.
            self.audit(&user, &request, "requested");
            let answer = self.answer(&request).await;
            match &answer {
                Ok(Answer::Found(false)) => self.audit(&user, &request, "not found"),
                Err(error) => self.audit(&user, &request, &format!("failed: {error}")),
                Ok(_) => {}
            }
            self.send(&answer);
        }
    }

    fn send(&self, answer: &Result<Answer, Error>) {
        self.port.node.control(Control::AnswerOperator(self.operator.connection, Answer::encode(answer)));
    }

    async fn answer(&mut self, request: &Request) -> Result<Answer, Error> {
        if let Some(answer) = Arc::clone(&self.extension).serve(request) {
            return answer.await;
        }

        let port = &*self.port;
        match request {
            Request::Status => status(port).await.map(Answer::Status),
            Request::Levels => Ok(Answer::Levels(Levels::of(&port.node.status()))),
            Request::Members => members(port).await.map(Answer::Members),
            Request::Change(Operation::Upgrade(_)) | Request::FinishUpgrade => {
                port.finish_upgrade().await.map(|()| Answer::Done)
            }
            Request::Change(operation) => port.operate(*operation).await.map(|()| Answer::Done),
            Request::Transfer(to) => Ok(transfer(port, *to)),
            Request::Locks(prefix) => locks(port, prefix.clone()).await.map(Answer::Locks),
            Request::BreakLock(name) => break_lock(port, name).await.map(Answer::Found),
            Request::Transactions => Ok(Answer::Transactions(Vec::new())),
            Request::Resolve(..) | Request::ResolveHere(..) | Request::ResolveSaga(..) => {
                Ok(Answer::Found(false))
            }
            Request::Limits => port.limits().await.map(Answer::Limits),
            Request::SetLimits(change) => port.set_limits(*change).await.map(|()| Answer::Done),
            Request::Shards => Ok(Answer::Done),
            Request::Drain(_) => Err(Error::new(ErrorKind::Refused, NOT_SHARDED)),
            Request::Backup => {
                // An unfinished backup would keep the turn for which the new one waits.
                self.backup = None;
                let taken = match Arc::clone(&self.extension).backup() {
                    Some(of_service) => of_service.await?,
                    None => backup::take(port).await?,
                };
                self.backup = Some(backup::stream(port, taken)?);
                self.next_block().await
            }
            Request::NextBlock => self.next_block().await,
        }
    }

    async fn next_block(&mut self) -> Result<Answer, Error> {
        let no_backup = || Error::new(ErrorKind::Refused, "no backup is in progress: start one");
        let mut blocks = self.backup.take().ok_or_else(no_backup)?;
        let Some(block) = blocks.next().await else { return Ok(Answer::Done) };
        let block = block.map_err(|error| Error::setup_from(error).context("the state cannot be encoded"))?;

        self.backup = Some(blocks);
        Ok(Answer::Block(block))
    }

    /// Logs who has asked for a change.
    fn audit(&self, claimed_user: &str, request: &Request, outcome: &str) {
        if !request.is_audited() {
            return;
        }

        let OperatorSession { verified_name, address, .. } = &self.operator;
        let user = verified_name.clone().unwrap_or_else(|| format!("{claimed_user:.64} (unverified)"));
        tracing::info!(target: "audit", user, %address, "{request}: {outcome}");

        // A change must leave a trace even in a program that has no logger, or a quiet one.
        let is_logged = tracing::event_enabled!(target: "audit", tracing::Level::INFO);
        if !is_logged && self.port.is_real() {
            let line = format!("quorate audit: user={user:?} address={address} {request}: {outcome}");
            output::print(line, Priority::High);
        }
    }
}

async fn status(port: &NodePort) -> Result<ClusterReport, Error> {
    let mut report = port.reports().await?;

    // A replica has one port for peers, clients and operators.
    for member in &mut report.members {
        member.address = Some(member.peer_address.clone());
    }
    Ok(report)
}

async fn members(port: &NodePort) -> Result<Vec<NodeMembership>, Error> {
    let applied = port.node.inspect(|log| log.applied_members().to_vec()).await.unwrap_or_default();
    let mut members = NodeMembership::list(&port.node.status(), &applied)?;

    for member in &mut members {
        member.address = Some(member.peer_address.clone());
    }
    Ok(members)
}

fn transfer(port: &NodePort, to: NodeId) -> Answer {
    port.node.transfer_leadership(to);
    Answer::Done
}

async fn locks(port: &NodePort, prefix: String) -> Result<Vec<HeldLock>, Error> {
    // The list has each lock that was granted before the request.
    port.catch_up().await?;
    Ok(port.node.inspect(move |log| held_locks(log, &prefix)).await?)
}

/// The first held locks whose names begin with `prefix`.
fn held_locks(log: &CommandLog, prefix: &str) -> Vec<HeldLock> {
    let table = log.application().locks();
    let request = |session: SessionId, token, since: Timestamp, options: Option<&GuardOptions>| {
        let max_holders =
            options.map_or(1, |options| Borrow::<LockOptions>::borrow(options).max_holders.get());
        LockRequest {
            session: Some(session.get()),
            token,
            limit: (max_holders < u32::MAX).then_some(max_holders.into()),
            value: process_of(log, session),
            age_ms: Some(millis(log.time().since(since))),
        }
    };

    let lock = |name: &LockName| {
        let holders = table.holders(name).iter().map(|holder| {
            request(holder.session, Some(holder.token.get()), holder.since, holder.options.as_ref())
        });
        let waiters = table.waiters(name).iter();
        let waiters =
            waiters.map(|waiter| request(waiter.session, None, waiter.since, waiter.options.as_ref()));
        HeldLock {
            name: String::from_utf8_lossy(name).into_owned(),
            holder_count: holders.len() as u64,
            holders: holders.take(MAX_LISTED_REQUESTS).collect(),
            waiter_count: waiters.len() as u64,
            waiters: waiters.take(MAX_LISTED_REQUESTS).collect(),
        }
    };
    let names = table.names(prefix.as_bytes()).take_while(|name| name.starts_with(prefix.as_bytes()));
    names.take(MAX_LISTED_LOCKS).map(lock).collect()
}

/// Names the process of a lock session. Empty if the session has expired.
pub(super) fn process_of(log: &CommandLog, session: SessionId) -> String {
    let holder = log.application().locks().client(session);
    holder.map(|holder| format!("process {:08x}", owner_of(holder))).unwrap_or_default()
}

async fn break_lock(port: &NodePort, name: &str) -> Result<bool, Error> {
    let Some(name) = LockName::new(name) else {
        return Err(Error::new(
            ErrorKind::Refused,
            format!("the name of a lock has at most {MAX_NAME_BYTES} bytes"),
        ));
    };
    port.ask(|reply| request::Request::BreakLock(Box::new(name), reply)).await
}

pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
