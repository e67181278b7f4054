//! The scenario in which the nodes change to a later release, one after the other.

use super::{World, name};
use quorate::NodeId;
use quorate::cluster::{NodeStatus, Rejection};
use quorate::replicated::Request;
use quorate_frontend::{Release, Unavailable};
use quorate_kv::keyspace::{Command, WriteOperation};
use quorate_kv::{VERSION, service};
use quorate_node::StartError;
use quorate_sim::nodes::{Harness, Program};
use quorate_sim::{Check, ensure};
use quorate_workloads::operator::Runbook;
use std::rc::Rc;

/// A release that only this workload has. `PERSIST` is its new command.
pub(super) const NEXT: Release = Release {
    version: VERSION + 1,
    version_of: |request| match request {
        Request::Command(service::Command::Keyspace(Command::Write(WriteOperation::Persist { .. }), _)) => {
            VERSION + 1
        }
        other => (Release::THIS.version_of)(other),
    },
};

impl World {
    pub(super) async fn try_upgrade(self: &Rc<Self>) -> Check {
        let members = self.members();
        let (&last, others) = members.split_last().expect("a cluster has members");
        let first = others[0];
        let last_id = self.process(last).handle().id();
        let too_early = format!("-{}", Unavailable::Outdated(NEXT.version));
        let refusal = |outdated, silent| format!("-ERR {}", Rejection::NotUpgraded { outdated, silent });

        // One node still runs the previous release.
        for at in others {
            self.change_release(*at, NEXT).await?;
        }
        self.await_reply(first, "DEL k", "0").await?;
        self.await_reply(first, "PERSIST k", &too_early).await?;
        self.await_reply(first, "QUORATE.UPGRADE", &refusal(vec![last_id], Vec::new())).await?;

        // That node has run the next release, but it is down, and may return with either.
        self.change_release(last, NEXT).await?;
        self.await_row(first, last_id, |node| node.row.node.version == NEXT.version).await?;
        self.stop(last);
        self.await_row(first, last_id, |node| !node.is_live).await?;
        self.await_reply(first, "QUORATE.UPGRADE", &refusal(Vec::new(), vec![last_id])).await?;

        // Nothing has changed so far, so a node can go back.
        self.change_release(last, Release::THIS).await?;
        self.await_reply(last, "DEL k", "0").await?;

        // A new command does not finish the upgrade, even if all nodes know it.
        self.change_release(last, NEXT).await?;
        self.await_reply(first, "PERSIST k", &too_early).await?;
        self.change_release(last, Release::THIS).await?;

        self.change_release(last, NEXT).await?;
        self.await_reply(last, "QUORATE.UPGRADE", "OK").await?;
        self.await_reply(first, "PERSIST k", "0").await?;
        for at in members {
            self.refuse_previous_release(at).await?;
        }
        Ok(())
    }

    async fn refuse_previous_release(self: &Rc<Self>, at: usize) -> Check {
        let version = || self.process(at).handle().status().version;
        self.eventually(async || ensure(version() == NEXT.version, "each node upgrades", || name(at)))
            .await?;
        let is_clean = self.shut_down(at).await?;
        ensure(is_clean, "a node shuts down", || name(at))?;

        self.settings(at).has_next_release = false;
        let error = self.start_with(at, self.build(at)).err().map(|error| error.to_string());
        let too_old = StartError::Rejected(Rejection::TooOld(NEXT.version)).to_string();
        ensure(error == Some(too_old), "an upgrade shuts out the previous release", || format!("{error:?}"))?;

        self.change_release(at, NEXT).await
    }

    /// Restarts a host with a release, and waits until the cluster is healthy.
    async fn change_release(self: &Rc<Self>, at: usize, release: Release) -> Check {
        self.shut_down(at).await?;
        self.stop(at);
        self.settings(at).has_next_release = release.version == NEXT.version;
        self.start(at)?;
        self.settle().await
    }

    /// Repeats a request until it has this reply.
    async fn await_reply(&self, at: usize, line: &str, expected: &str) -> Check {
        self.eventually(async || {
            let reply = self.call(at, line).await.to_string();
            ensure(reply == expected, "a request gets its reply", || format!("{line}: {reply}"))
        })
        .await
    }

    /// Waits until the node of a host sees a member in some state.
    async fn await_row(&self, at: usize, id: NodeId, holds: fn(&NodeStatus) -> bool) -> Check {
        self.eventually(async || {
            let status = self.process(at).handle().status();
            let is_seen = status.nodes.iter().any(|node| node.row.id == id && holds(node));
            ensure(is_seen, "a node learns the state of its peers", || format!("{status:?}"))
        })
        .await
    }
}
