//! Copies the state of all groups at one moment, for a backup.
//!
//! This needs a node that leads all groups. A leader applies each entry before any other node learns that the
//! entry is committed. So if the copy contains a change, it also contains every change that preceded it, in
//! any group.

use crate::node::machine::{Group, Machine};
use crate::node::{FrozenGroup, Node, Unavailable};
use quorate::cluster::Problem;
use quorate::raft::Role;
use quorate::{Application, GroupId, Position, Replicated, Snapshot, Term};
use quorate_kv::keyspace::{OperationReply, Query, Stats};
use std::time::Duration;

/// Number of attempts to find a moment at which each group has applied its committed entries, and the pause
/// between attempts.
const FREEZE_ATTEMPTS: usize = 1000;
const FREEZE_INTERVAL: Duration = Duration::from_millis(1);

/// Copies the state of all groups at one moment, with everything that was acknowledged before the call.
/// Returns `None` unless this node leads all groups.
pub(crate) async fn freeze_groups(node: &Node) -> Result<Option<Vec<FrozenGroup>>, Unavailable> {
    if node.cluster().problems.iter().any(Problem::distrusts_state) {
        return Err(Unavailable::NotMember);
    }

    let Some(terms) = confirm_leaderships(node).await? else { return Ok(None) };
    for _ in 0..FREEZE_ATTEMPTS {
        if let Some(frozen) = node.inspect(freeze).await? {
            // If a term has changed, another node may have led that group while the state was copied.
            let is_confirmed = confirm_leaderships(node).await? == Some(terms);
            return Ok(is_confirmed.then_some(frozen));
        }
        node.timers.sleep(FREEZE_INTERVAL).await;
    }
    Err(Unavailable::Busy)
}

/// Confirms with a majority of each group that this node leads the group, and returns the terms. Returns
/// `None` if this node does not lead all groups, or if a term changes during the confirmation.
async fn confirm_leaderships(node: &Node) -> Result<Option<Vec<Term>>, Unavailable> {
    let Some(before) = node.inspect(led_terms).await? else { return Ok(None) };
    node.catch_up().await?;
    Ok(node.inspect(led_terms).await?.filter(|after| *after == before))
}

fn led_terms(machine: &Machine) -> Option<Vec<Term>> {
    let statuses = machine.groups().iter().map(|(_, group)| Replicated::status(group));
    statuses.map(|status| (status.role == Role::Leader).then_some(status.term)).collect()
}

/// Copies all groups, unless a group has committed entries that it has not applied yet.
fn freeze(machine: &Machine) -> Option<Vec<FrozenGroup>> {
    let groups = machine.groups();
    // The copy must include every committed entry. Another node may already have applied such an entry, and
    // acted on it in another group. A copy without the entry would contain that effect but not its cause.
    let has_unapplied = groups
        .iter()
        .map(|(_, group)| Replicated::status(group))
        .any(|status| status.applied < status.commit);
    if has_unapplied {
        return None;
    }

    let freeze_group = |(_, group): (GroupId, &Group)| {
        let stats = match group.application().application().keyspace.query(group.time(), &Query::Stats) {
            OperationReply::Stats(stats) => stats,
            _ => Stats::default(),
        };
        let last = Position { term: Replicated::status(group).term, index: group.applied() };
        Some(FrozenGroup { last, stats, state: group.snapshot().freeze()? })
    };
    groups.iter().map(freeze_group).collect()
}
