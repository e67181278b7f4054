//! What the assignment means for the directory of one replica.

use quorate::cluster::Stage;
use quorate::placement::shards::Shard;
use quorate::{ClusterId, NodeId};

use crate::shards::factory::Entrance;
use crate::shards::machine::View;

/// The member that a directory holds.
#[derive(Clone, Copy)]
pub(super) struct StoredMember {
    pub(super) cluster: ClusterId,
    pub(super) id: NodeId,
    pub(super) stage: Stage,
    /// The cluster whose replacement `quorate recover` has prepared in the directory.
    pub(super) replaces: Option<ClusterId>,
}

/// A replica runs only for [`Run`](Self::Run).
pub(super) enum Duty {
    Run(Entrance),
    Wait,
    Delete,
    /// Make way for an empty replica, and keep the files: they may have commands that the shard lacks.
    SetAside,
    /// Ask the assignment to replace the cluster of the shard by that of the directory.
    Propose {
        old: ClusterId,
        new: ClusterId,
    },
    /// The directory has served a cluster of which the assignment knows nothing.
    AskOperator,
}

impl Duty {
    /// Decides about the directory of a shard on the machine at `address`.
    pub(super) fn of(view: &View, number: usize, address: &str, member: Option<StoredMember>) -> Self {
        let Some(shard) = view.assignment.shards.get(number) else { return Self::Wait };
        match member {
            Some(member) if is_current(shard, member) => Self::run(shard, member),
            // The stored copy may be of any age, so it only lets the members continue that it knows.
            Some(_) | None if !view.is_confirmed => Self::Wait,
            Some(member) => Self::of_other(shard, member),
            None => Self::of_empty(shard, address),
        }
    }

    fn run(shard: &Shard, member: StoredMember) -> Self {
        // The assignment has chosen a restored replica, which therefore waits for no list.
        let machines = if member.stage == Stage::Restored { Vec::new() } else { hosts(shard) };
        Self::Run(Entrance { cluster: Some(member.cluster), machines })
    }

    /// Decides about a member that has left the shard, or belongs to another cluster.
    fn of_other(shard: &Shard, member: StoredMember) -> Self {
        if shard.has_removed(member.cluster, member.id) {
            Self::Delete
        } else if shard.superseded.contains(&member.cluster) {
            Self::SetAside
        } else if let Some(old) = member.replaces.filter(|old| shard.cluster == Some(*old)) {
            Self::Propose { old, new: member.cluster }
        } else if member.stage == Stage::Established {
            Self::AskOperator
        } else {
            Self::SetAside
        }
    }

    fn of_empty(shard: &Shard, address: &str) -> Self {
        if shard.needs(address) {
            // An empty replica of a bootstrapped shard only joins, with its cluster ID.
            Self::Run(Entrance { cluster: shard.cluster, machines: hosts(shard) })
        } else if shard.cluster.is_some() && !shard.hosts().contains(address) {
            Self::Delete
        } else {
            Self::Wait
        }
    }
}

/// Returns true if a member belongs to the shard, or is bootstrapping it.
fn is_current(shard: &Shard, member: StoredMember) -> bool {
    shard.cluster.is_none_or(|cluster| cluster == member.cluster)
        && !shard.has_removed(member.cluster, member.id)
}

fn hosts(shard: &Shard) -> Vec<String> {
    shard.hosts().into_iter().map(String::from).collect()
}
