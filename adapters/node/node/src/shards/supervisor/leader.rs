//! The duties of a shard's leader towards the shard map. Each step is safe on a former leader too.

use quorate::cluster::{self, Leadership, Level, NodeState, NodeStatus, Operation, Role};
use quorate::placement::shards::{Command, Member, Observation, Shard, Stage};

use crate::error::Error;
use crate::event_loop::Handle;
use crate::replica::StateService;
use crate::shards::host::Host;
use crate::shards::layout::host_address;

/// Reports the members of a shard, and makes the changes that the shard map has decided.
pub(super) async fn lead(
    host: &Host,
    number: usize,
    shard: &Shard,
    node: &Handle<StateService>,
) -> Result<(), Error> {
    let members = node.status();
    let Some(observation) = observe(number, &members) else { return Ok(()) };

    let mut updated = shard.clone();
    updated.observe(&observation);
    if updated != *shard {
        return host.command(Command::Observe(number, observation)).await;
    }
    if shard.cluster != Some(observation.cluster) {
        return Ok(());
    }

    let upgrade = upgrade_of(&members, &host.node.status());
    let changes = members.nodes.iter().filter_map(|member| change_of(member, number, shard));

    // A refused change must not hold up the next: removing a dead member may be what allows the other.
    let mut result = Ok(());
    for operation in Vec::from_iter(changes.chain(upgrade)) {
        result = result.and(node.operate(operation).await);
    }
    Ok(result?)
}

/// `None` unless the replica serves. Until then, its status may show changes that are not committed.
fn observe(number: usize, members: &cluster::Status) -> Option<Observation> {
    let (cluster, _) = members.member.filter(|_| members.can_serve())?;

    let member = |node: &NodeStatus| {
        let stage = match node.state {
            NodeState::Active if node.row.role == Role::Voter && node.can_serve => Stage::Voter,
            NodeState::Active | NodeState::Joining => Stage::Joining,
            NodeState::Leaving => Stage::Leaving,
            NodeState::Removed => return None,
        };
        Some((node.row.id, Member { host: host_address(&node.row.node.address, number), stage }))
    };
    let last_id = members.nodes.last()?.row.id;
    Some(Observation { cluster, last_id, members: members.nodes.iter().filter_map(member).collect() })
}

/// The change that brings a shard to the version and the level of the shard map's cluster.
fn upgrade_of(shard: &cluster::Status, assignment: &cluster::Status) -> Option<Operation> {
    let is_behind = shard.version < assignment.version || shard.level < assignment.level;
    // The change activates the level of this release, which only an operator may allow.
    let is_finished = assignment.level == Level::LATEST;
    // The change would wait for a replica that is down, and hold up the other duties meanwhile.
    let do_all_run = shard.nodes.iter().all(|node| node.is_live || node.state == NodeState::Removed);
    (is_behind && is_finished && do_all_run).then_some(Operation::Upgrade(assignment.version))
}

fn change_of(NodeStatus { row, .. }: &NodeStatus, number: usize, shard: &Shard) -> Option<Operation> {
    if row.removal.is_some() {
        return None;
    }
    // The removal names an ID and no address, because the host may be a new member when it arrives.
    if shard.members.get(&row.id)?.stage == Stage::Leaving {
        return Some(Operation::Remove(row.id));
    }

    let is_preferred = shard.preferred_leader == Some(host_address(&row.node.address, number));
    let leadership = if is_preferred { Leadership::Preferred } else { Leadership::Normal };
    (row.leadership != leadership).then_some(Operation::SetLeadership(row.id, leadership))
}
