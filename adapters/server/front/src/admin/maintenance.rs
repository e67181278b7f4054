//! What a node does without a request.

use crate::acl::{FOLLOW_INTERVAL, Users};
use crate::node::machine::Machine;
use crate::node::{Node, Unavailable};
use quorate::raft::Role;
use quorate::transaction::Request;
use quorate::{GroupId, NodeId};
use quorate_kv::service::Command;
use std::time::Duration;

/// Time after which elections should be over.
const ELECTION_TIME: Duration = Duration::from_secs(5);
/// A node counts as silent after it has left messages unanswered for this time.
const MAX_SILENCE: Duration = Duration::from_secs(1);
/// A leader repeats its report of silent nodes after this time, for nodes that have restarted.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Follows the list of users, until the node ends.
pub(crate) async fn follow_users(node: &Node, users: &Users) {
    while node.id() != Err(Unavailable::Stopped) {
        // Without a majority, the next attempt follows.
        let _ = if users.is_confirmed() { users.read_applied().await } else { users.refresh().await };
        node.timers.sleep(FOLLOW_INTERVAL).await;
    }
}

/// Removes overdue keys, reports silent nodes, and logs groups that have no leader for long, until the node
/// ends.
pub(crate) async fn watch_groups(node: &Node) {
    let (mut last_complete, mut is_reported) = (node.timers.now(), false);
    while let Ok(Observation { led, leaderless, silent }) = node.inspect_or_default(Observation::of).await {
        let _ = node.expire_overdue().await;
        led.into_iter().for_each(|group| report_silent(node, group, &silent));
        if leaderless.is_empty() {
            last_complete = node.timers.now();
            if std::mem::take(&mut is_reported) {
                tracing::info!("all groups have a leader again");
            }
        } else if !is_reported && node.timers.now().since(last_complete) > ELECTION_TIME {
            is_reported = true;
            tracing::warn!(code = "Q101", groups = ?leaderless, "no leader: a majority of the voters does not answer");
        }
        node.timers.sleep(FOLLOW_INTERVAL).await;
    }
}

/// A node that its leader does not reach cannot serve clients. Others may reach both, so only the leader
/// knows.
fn report_silent(node: &Node, group: GroupId, silent: &[NodeId]) {
    let is_known = match node.view.lock().silent.get(&group) {
        Some((reported, at)) => {
            reported == silent && (silent.is_empty() || node.timers.now().since(*at) < REPORT_INTERVAL)
        }
        None => silent.is_empty(),
    };
    if !is_known {
        node.submit_and_forget(Request::Command { group, command: Command::Silent(silent.to_vec()) });
    }
}

/// The nodes to which no client should be sent, as far as this node knows. It can be among them.
pub(super) async fn unable_nodes(node: &Node) -> Result<Vec<NodeId>, Unavailable> {
    let Observation { leaderless, mut silent, .. } = node.inspect_or_default(Observation::of).await?;
    let view = node.view.lock();
    let reports = view.silent.values().filter(|(_, at)| node.timers.now().since(*at) < 3 * REPORT_INTERVAL);
    silent.extend(
        reports.flat_map(|(nodes, _)| nodes).chain(view.id().iter().filter(|_| !leaderless.is_empty())),
    );
    Ok(silent)
}

#[derive(Default)]
struct Observation {
    led: Vec<GroupId>,
    /// The groups whose leader this node does not know, or does not reach.
    leaderless: Vec<u64>,
    silent: Vec<NodeId>,
}

impl Observation {
    fn of(machine: &Machine) -> Self {
        let silent = machine.groups().silent_peers().filter(|(_, silence)| *silence > MAX_SILENCE);
        let mut all = Self { silent: silent.map(|(node, _)| node).collect(), ..Self::default() };
        for (id, status) in machine.groups().iter().map(|(id, group)| (id, group.status())) {
            if status.role == Role::Leader {
                all.led.push(id);
            } else if status.leader.is_none_or(|leader| all.silent.contains(&leader)) {
                all.leaderless.push(id.get());
            }
        }
        all
    }
}
