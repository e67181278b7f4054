//! Voters that become learners.

use super::membership::{SECOND, add_learner, append, leader, three_nodes, voters};
use super::support::{Cluster, node};
use quorate::raft::MembershipChange::{DemoteVoter, RemoveVoter};
use quorate::raft::WantedRole::{Learner, Removed, Voter};
use quorate::raft::{MemberRole, WantedMember, WantedRole};

/// Lets each leader take steps towards these roles for two seconds.
fn want(cluster: &mut Cluster, roles: &[(u64, WantedRole)]) {
    let wanted: Vec<_> = roles.iter().map(|&(id, role)| WantedMember { id: node(id), role }).collect();
    for _ in 0..20 {
        let (id, now) = (leader(cluster), cluster.now);
        cluster.node_mut(id).change_towards(now, &wanted).unwrap();
        cluster.wake(id);
        cluster.advance(SECOND / 10);
    }
}

fn role(cluster: &Cluster, id: u64) -> Option<MemberRole> {
    let members = cluster.node(leader(cluster)).members();
    members.iter().find(|member| member.id == node(id) && member.role.is_member()).map(|member| member.role)
}

#[test]
fn demoted_leader_hands_over_and_can_be_promoted_or_removed() {
    let mut cluster = three_nodes();
    want(&mut cluster, &[(1, Learner)]);
    assert_eq!((role(&cluster, 1), voters(&cluster, 1)), (Some(MemberRole::Learner), vec![2, 3]));
    cluster.propose(leader(&cluster), 99);
    cluster.run();
    assert_eq!(cluster.values(1).last(), Some(&99));
    want(&mut cluster, &[(1, Voter), (2, Learner)]);
    assert_eq!(voters(&cluster, 1), [1, 3]);
    want(&mut cluster, &[(2, Removed)]);
    assert_eq!(role(&cluster, 2), None);
}

#[test]
fn demotion_waits_for_a_wanted_voter_that_catches_up() {
    let mut cluster = three_nodes();
    let new = add_learner(&mut cluster, 1);
    cluster.host(new).is_paused = true;
    cluster.advance(SECOND);
    want(&mut cluster, &[(new, Voter), (3, Learner)]);
    assert_eq!(voters(&cluster, 1), [1, 2, 3]);
    cluster.host(new).is_paused = false;
    want(&mut cluster, &[(new, Voter), (3, Learner)]);
    assert_eq!(voters(&cluster, 1), [1, 2, new]);
}

#[test]
fn demoting_node_counts_among_the_old_voters() {
    let mut cluster = Cluster::new(2);
    cluster.elect(1);
    let demoted = append(&mut cluster, 1, DemoteVoter(node(2))).expect("node 1 is a quorum afterwards");
    assert!(cluster.node(1).status().commit < demoted.index);
    assert_eq!(role(&cluster, 2), Some(MemberRole::Demoting));
    cluster.change(1, RemoveVoter(node(2))).expect("a joint configuration can be amended");
    assert_eq!(role(&cluster, 2), None);
}
