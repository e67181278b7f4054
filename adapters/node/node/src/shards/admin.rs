//! The requests of operators, at the port of a host and at those of its shards.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, ready};
use quorate::NodeId;
use quorate::cluster::{Operation, Rejection};
use quorate::placement::shards::{Assignment, Command};

use super::host::Host;
use crate::admin::{Answer, Request};
use crate::backup::Backup;
use crate::error::{Error, ErrorKind};
use crate::replica::api::admin::Extension;
use crate::replica::backup;

/// The time for which a call waits until the shards have followed the shard map.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(30);

impl Host {
    pub(super) async fn drain(&self, addresses: BTreeSet<String>) -> Result<(), Error> {
        self.command(Command::Drain(addresses.clone())).await?;

        // The next status has to show the drain.
        self.wait_until(|assignment| {
            let mut rows = addresses.iter().filter_map(|address| assignment.hosts.get(address));
            rows.all(|host| host.is_draining)
        })
        .await;
        Ok(())
    }

    /// Upgrades the cluster of the shard map, which checks all hosts. The leader of each shard then follows.
    pub(super) async fn finish_upgrade(&self) -> Result<(), Error> {
        self.replica.finish_upgrade().await?;
        let version = self.node.status().version;

        let first_outdated = |assignment: &Assignment| {
            (0..assignment.shards.len()).find(|shard| {
                let replicas =
                    assignment.hosts.values().filter_map(|host| host.condition.replicas.get(shard));
                let lowest =
                    replicas.filter(|replica| replica.can_serve).map(|replica| replica.version).min();
                lowest.is_none_or(|lowest| lowest < version)
            })
        };
        self.wait_until(|assignment| first_outdated(assignment).is_none()).await;

        let Some(shard) = first_outdated(&self.view().assignment) else { return Ok(()) };
        let message = format!("shard {shard} follows once all its replicas run: see `quorate status`");
        Err(Error::new(ErrorKind::Unavailable, message).in_doubt())
    }

    async fn wait_until(&self, holds: impl Fn(&Assignment) -> bool) {
        let reached = self.view.until(|view| holds(&view.assignment).then_some(()));
        self.node.tasks().until(self.node.now().after(FOLLOW_TIMEOUT), reached).await;
    }

    /// The address of a node in the cluster of the shard map, if that member is a registered host.
    fn host_with(&self, id: NodeId) -> Option<String> {
        let address = self.replica.status().members.into_iter().find(|member| member.id == id)?.address;
        self.view().assignment.hosts.contains_key(&address).then_some(address)
    }
}

impl Extension for Host {
    fn serve(self: Arc<Self>, request: &Request) -> Option<BoxFuture<'static, Result<Answer, Error>>> {
        Some(match request {
            Request::Shards => ready(Ok(Answer::Shards(self.status()))).boxed(),
            Request::Drain(addresses) => {
                let addresses = addresses.iter().cloned().collect();
                async move { self.drain(addresses).await.map(|()| Answer::Done) }.boxed()
            }
            Request::FinishUpgrade | Request::Change(Operation::Upgrade(_)) => {
                async move { self.finish_upgrade().await.map(|()| Answer::Done) }.boxed()
            }
            Request::Change(
                Operation::Remove(id) | Operation::SetRole(id, _) | Operation::Replace { replaced: id, .. },
            ) => refuse(&format!("this host runs shards: use `quorate drain {}`", self.host_with(*id)?)),
            // The host may have lost only the directory of its shard map.
            Request::Change(Operation::Init) if self.was_member || self.view().assignment.is_placed() => {
                refuse(&Rejection::Initialized.to_string())
            }
            Request::Locks(_) | Request::BreakLock(_) => {
                refuse("each shard has its own locks: connect to a host of shard N, at its port + 1 + N")
            }
            Request::Limits | Request::SetLimits(_) => {
                refuse("each shard has its own limits: connect to a host of shard N, at its port + 1 + N")
            }
            Request::Status
            | Request::Levels
            | Request::Members
            | Request::Change(_)
            | Request::Transfer(_)
            | Request::Transactions
            | Request::Resolve(..)
            | Request::ResolveHere(..)
            | Request::ResolveSaga(..)
            | Request::Backup
            | Request::NextBlock => return None,
        })
    }

    /// The shards may still serve when the shard map has no majority. A restore needs only their families
    /// from the map, so the copy of this host is recent enough.
    fn backup(self: Arc<Self>) -> Option<BoxFuture<'static, Result<Backup, Error>>> {
        let known = self.view().assignment;
        if self.node.status().can_serve() || !known.is_placed() {
            return None;
        }

        let assignment = Arc::unwrap_or_clone(known);
        Some(async move { backup::take_with_state(&self.replica.port, assignment).await }.boxed())
    }

    #[cfg(feature = "http")]
    fn readiness(self: Arc<Self>) -> Option<BoxFuture<'static, crate::admin::Verdict>> {
        Some(async move { self.verdict().await }.boxed())
    }

    #[cfg(feature = "http")]
    fn shards(&self) -> Vec<(usize, Arc<crate::replica::api::node_port::NodePort>)> {
        let findings = crate::sync::lock(&self.findings);
        findings.iter().filter_map(|(shard, finding)| Some((*shard, finding.port.clone()?))).collect()
    }

    #[cfg(feature = "http")]
    fn problem_count(&self) -> usize {
        self.condition().replicas.values().filter(|replica| replica.problem.is_some()).count()
    }

    #[cfg(feature = "http")]
    fn extend_page(&self, page: &mut serde_json::Value) {
        let status = self.status();
        page["verdict"] = serde_json::json!(status.verdict());
        page["sharding"] = serde_json::json!(status);
    }
}

/// Keeps operators from changing the members or the version of one shard.
pub(super) struct ShardPort {
    /// The address of the host.
    pub(super) host: String,
}

impl Extension for ShardPort {
    fn serve(self: Arc<Self>, request: &Request) -> Option<BoxFuture<'static, Result<Answer, Error>>> {
        matches!(request, Request::Change(_) | Request::FinishUpgrade | Request::Drain(_))
            .then(|| refuse(&format!("this is the port of one shard: connect to its host, at {}", self.host)))
    }

    fn bootstraps(&self) -> bool {
        true
    }
}

fn refuse(reason: &str) -> BoxFuture<'static, Result<Answer, Error>> {
    ready(Err(Error::new(ErrorKind::Refused, reason))).boxed()
}
