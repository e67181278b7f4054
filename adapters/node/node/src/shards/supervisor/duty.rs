//! Derives from the shard map what happens to the directory of one replica.

use quorate::cluster::Stage;
use quorate::placement::shards::Shard;
use quorate::{ClusterId, NodeId};

use crate::shards::factory::Entrance;
use crate::shards::host::View;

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
    /// Ask the shard map to replace the cluster of the shard by that of the directory.
    Propose {
        old: ClusterId,
        new: ClusterId,
    },
    /// The directory has served, or was to replace, a cluster of which the shard map knows nothing.
    AskOperator,
}

impl Duty {
    /// Decides about the directory of a shard on the host at `address`.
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
        // The shard map has chosen a restored replica, which therefore waits for no seed node. Once others
        // have joined, its directory may be an old copy, and must not serve alone.
        let is_chosen = member.stage == Stage::Restored && shard.cluster.is_some();
        let is_first = is_chosen && shard.members.keys().all(|id| *id == member.id);
        let hosts = if is_first { Vec::new() } else { hosts(shard) };
        Self::Run(Entrance { cluster: Some(member.cluster), hosts })
    }

    /// Decides about a member that has left the shard, or belongs to another cluster.
    fn of_other(shard: &Shard, member: StoredMember) -> Self {
        if shard.has_removed(member.cluster, member.id) {
            return Self::Delete;
        }
        if shard.superseded.contains(&member.cluster) {
            return Self::SetAside;
        }

        match member.replaces {
            Some(old) if shard.cluster == Some(old) => Self::Propose { old, new: member.cluster },
            _ if member.stage == Stage::Established => Self::AskOperator,
            Some(old) if !shard.superseded.contains(&old) => Self::AskOperator,
            // Another restore or recovery has won, and this cluster has never served.
            Some(_) | None => Self::SetAside,
        }
    }

    fn of_empty(shard: &Shard, address: &str) -> Self {
        if shard.needs(address) {
            // An empty replica of a bootstrapped shard only joins, with its cluster ID.
            Self::Run(Entrance { cluster: shard.cluster, hosts: hosts(shard) })
        } else if shard.cluster.is_some() && !shard.all_hosts().contains(address) {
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
    shard.all_hosts().into_iter().map(String::from).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quorate::placement::shards::{self, Assignment, Member, Observation};

    use super::*;

    const OLD: ClusterId = ClusterId::new(7);
    const CURRENT: ClusterId = ClusterId::new(8);
    const OTHER: ClusterId = ClusterId::new(9);

    /// A shard that was restored on the host `a` as member 4, and now has these members.
    fn view(members: &[(u64, &str)], is_confirmed: bool) -> View {
        let mut old = Assignment::default();
        old.shards.push(Shard::default());
        let mut assignment = old.restored("a", &[OLD]).restored("a", &[CURRENT]);

        let voter = |(id, host): &(u64, &str)| {
            (NodeId::new(*id), Member { host: (*host).into(), stage: shards::Stage::Voter })
        };
        let members = members.iter().map(voter).collect();
        assignment.shards[0].observe(&Observation { cluster: CURRENT, last_id: NodeId::new(5), members });
        View { assignment: Arc::new(assignment), is_confirmed, successor: None }
    }

    fn duty(view: &View, cluster: ClusterId, stage: Stage, replaces: Option<ClusterId>) -> Duty {
        Duty::of(view, 0, "a", Some(StoredMember { cluster, id: NodeId::new(4), stage, replaces }))
    }

    #[test]
    fn only_a_confirmed_assignment_deletes_a_replica() {
        let of_removed =
            |is_confirmed| duty(&view(&[(5, "b")], is_confirmed), CURRENT, Stage::Established, None);
        assert!(matches!(of_removed(false), Duty::Wait));
        assert!(matches!(of_removed(true), Duty::Delete));
    }

    #[test]
    fn old_copy_of_a_restored_replica_waits_for_the_others() {
        let list = |members| match duty(&view(members, true), CURRENT, Stage::Restored, None) {
            Duty::Run(entrance) => entrance.hosts,
            _ => panic!("the replica is a member"),
        };
        assert!(list(&[(4, "a")]).is_empty());
        assert_eq!(list(&[(4, "a"), (5, "b")]), ["a", "b"]);
    }

    #[test]
    fn prepared_cluster_is_proposed_only_for_the_one_that_was_lost() {
        let view = view(&[(5, "b")], true);
        assert!(matches!(duty(&view, OTHER, Stage::Restored, Some(CURRENT)), Duty::Propose { .. }));
        assert!(matches!(duty(&view, OTHER, Stage::Restored, Some(OLD)), Duty::SetAside));
        assert!(matches!(duty(&view, OTHER, Stage::Restored, Some(ClusterId::new(0))), Duty::AskOperator));
        assert!(matches!(duty(&view, OTHER, Stage::Established, None), Duty::AskOperator));
    }
}
