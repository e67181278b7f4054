//! The verdict of a host, which follows from those of its replicas.

use futures_util::future::join_all;
use quorate::cluster::{NodeState, NodeStatus, Role};
use quorate::placement::shards::Shard;

use super::host::{Host, View};
use crate::admin::{Health, Verdict};
use crate::sync::lock;

impl Host {
    /// Waits until the verdict lets an operator take the next host down.
    pub(super) async fn until_ready(&self) {
        // Bounded by the life of the host.
        while !self.verdict().await.is_ready() {
            self.pause().await;
        }
    }

    /// The host is unavailable while a replica that its shards rely on is. Any other problem only degrades
    /// the host, which still serves the other shards.
    pub(super) async fn verdict(&self) -> Verdict {
        let view = self.view();
        let shards = view.assignment.shards.iter().enumerate();
        let of_replicas = join_all(shards.map(|(number, shard)| self.obstacle_in(number, shard))).await;

        let mut verdict = Verdict::default();
        let node = self.node.status();
        if let Some(cause) = node.lost_directory() {
            verdict.add(Health::Unavailable, cause);
        }
        if let Some(refusal) = &node.refused_certificate {
            verdict.add(Health::Degraded, refusal);
        }
        for obstacle in self.obstacle(&view).into_iter().chain(of_replicas.into_iter().flatten()) {
            verdict.add(Health::Unavailable, obstacle);
        }
        for reason in self.status().verdict().reasons {
            verdict.add(Health::Degraded, reason);
        }
        verdict
    }

    /// The reason why this host has not taken its place in the assignment.
    fn obstacle(&self, View { assignment, successor, .. }: &View) -> Option<String> {
        if let Some(successor) = successor {
            return Some(self.describe_successor(successor));
        }

        let address = &self.layout.address;
        let is_own_voter = |node: &NodeStatus| {
            node.row.id == self.node.id() && node.row.role == Role::Voter && node.state == NodeState::Active
        };

        let has_joined = assignment.is_placed()
            && assignment.hosts.contains_key(address)
            && self.node.status().nodes.iter().any(is_own_voter);
        if !has_joined {
            return Some("this host has not joined its cluster, or knows no shards yet".into());
        }

        // The only replica may be on the host that an operator takes down next, even if that one is
        // silent.
        let awaits_replica = assignment.may_get_replica(address);
        awaits_replica.then(|| "this host waits for replicas of restored shards".into())
    }

    /// The reason why a shard cannot count on this host, if the shard has to.
    async fn obstacle_in(&self, number: usize, shard: &Shard) -> Option<String> {
        let local = lock(&self.findings).get(&number).cloned().unwrap_or_default();
        if !shard.relies_on(&self.layout.address, local.has_kept_data) {
            return None;
        }

        let reason = match local.port {
            Some(_) if shard.cluster.is_none() => "it is not bootstrapped: start all its hosts".into(),
            Some(port) => {
                let verdict = port.verdict().await;
                if verdict.is_ready() {
                    return None;
                }
                verdict.reasons.into_iter().next().unwrap_or_default()
            }
            None => local.condition.problem.unwrap_or_else(|| "its replica does not run yet".into()),
        };
        Some(format!("shard {number}: {reason}"))
    }
}
