//! Membership changes (Raft 6): nodes join, are replaced and leave, while others fail.

mod steering;

use super::support::{Cluster, Envelope, node};
use quorate::raft::{
    ChangeRefusal, Content, MemberRole, MembershipChange, Message, Reason, Role, WantedMember, WantedRole,
};
use quorate::{DurableMachine, Input, Machine, Position, SnapshotResult};
use std::time::Duration;

pub(crate) const SECOND: Duration = Duration::from_secs(1);

/// The voters of the configuration that a node uses.
pub(crate) fn voters(cluster: &Cluster, id: u64) -> Vec<u64> {
    let is_voter = |role| {
        matches!(role, MemberRole::Voter | MemberRole::Incoming | MemberRole::Outgoing | MemberRole::Demoting)
    };
    let members = cluster.node(id).members().iter().filter(|member| is_voter(member.role));
    let mut voters: Vec<_> = members.map(|member| member.id.get()).collect();
    voters.sort_unstable();
    voters
}

pub(crate) fn leader(cluster: &Cluster) -> u64 {
    let leads = |&id: &u64| cluster.hosts[&id].is_up() && cluster.node(id).status().role == Role::Leader;
    let leaders = (1..=cluster.hosts.len() as u64).filter(leads);
    leaders.max_by_key(|&id| cluster.node(id).status().term).expect("the cluster has a leader")
}

/// Adds a node and waits until it has the log.
pub(crate) fn add_learner(cluster: &mut Cluster, leader: u64) -> u64 {
    let id = cluster.join();
    admit(cluster, leader, id);
    id
}

/// Makes a node that has started a learner, and waits until it has the log.
pub(crate) fn admit(cluster: &mut Cluster, leader: u64, id: u64) {
    cluster.change(leader, MembershipChange::AddLearner(node(id))).expect("the cluster has capacity");
    cluster.advance(SECOND / 5);
    if cluster.node(leader).awaits_snapshot() {
        cluster.compact(leader, 20);
        cluster.advance(SECOND / 5);
    }
}

pub(crate) fn cut(id: u64) -> impl Fn(&Envelope) -> bool {
    move |envelope| envelope.from == id || envelope.to == id
}

pub(crate) fn has_entries(envelope: &Envelope) -> bool {
    matches!(envelope.message(), Message::AppendEntries { entries, .. } if !entries.is_empty())
}

fn has_change(envelope: &Envelope) -> bool {
    let Message::AppendEntries { entries, .. } = envelope.message() else { return false };
    let mut found = false;
    entries.for_each(|entry| found |= matches!(entry.content, Content::Membership(_) | Content::LeaveJoint));
    found
}

/// Delivers the messages in flight, and returns the replies to them.
fn deliver_and_hold_replies(cluster: &mut Cluster) -> Vec<Envelope> {
    std::mem::take(&mut cluster.in_flight).iter().for_each(|envelope| cluster.deliver(envelope));
    std::mem::take(&mut cluster.in_flight)
}

/// Lets a leader append a change and send it. No message is delivered.
pub(crate) fn append(
    cluster: &mut Cluster,
    leader: u64,
    change: MembershipChange,
) -> Result<Position, Reason> {
    let appended = cluster.call(leader, |raft, now| raft.change_membership(now, change));
    cluster.wake(leader);
    appended
}

/// A cluster of three nodes that node 1 leads, with one committed value.
pub(crate) fn three_nodes() -> Cluster {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.propose(1, 7);
    cluster.run();
    cluster
}

#[test]
fn dead_voter_is_replaced_and_its_successor_votes() {
    let mut cluster = three_nodes();
    cluster.host(3).is_paused = true;
    let new = add_learner(&mut cluster, 1);
    let now = cluster.now;
    // Both in one joint configuration.
    cluster
        .node_mut(1)
        .change_membership(now, MembershipChange::AddVoter(node(new)))
        .expect("it has the log");
    cluster.change(1, MembershipChange::RemoveVoter(node(3))).expect("two voters and the new one are up");
    cluster.advance(SECOND);
    for id in [1, 2, new] {
        assert_eq!(voters(&cluster, id), [1, 2, new]);
    }
    cluster.host(1).is_paused = true;
    cluster.advance(3 * SECOND);
    let next = leader(&cluster);
    cluster.propose(next, 8);
    cluster.run();
    assert_eq!(cluster.values(2), [7, 8], "the new node completes the quorum");
}

#[test]
fn all_nodes_are_replaced_one_by_one() {
    let mut cluster = three_nodes();
    for old in 1..=3 {
        let mut leading = leader(&cluster);
        let new = add_learner(&mut cluster, leading);
        cluster.change(leading, MembershipChange::AddVoter(node(new))).expect("the learner has the log");
        cluster.advance(SECOND / 2);
        if leading == old {
            let now = cluster.now;
            assert_eq!(
                cluster.change(old, MembershipChange::RemoveVoter(node(old))),
                Err(Reason::Membership(ChangeRefusal::IsLeader))
            );
            assert!(cluster.node_mut(old).transfer_leadership(now, node(new)));
            cluster.wake(old);
            cluster.advance(SECOND);
            leading = leader(&cluster);
        }
        cluster.change(leading, MembershipChange::RemoveVoter(node(old))).expect("the others are up");
        cluster.advance(SECOND);
        assert!(!voters(&cluster, old).contains(&old), "a removed node learns of its removal");
        cluster.host(old).is_paused = true;
        cluster.propose(leading, 10 + old);
        cluster.run();
    }
    assert_eq!(voters(&cluster, 6), [4, 5, 6]);
    let leading = leader(&cluster);
    cluster.propose(leading, 20);
    cluster.run();
    assert_eq!(cluster.values(leading).last(), Some(&20));
}

#[test]
fn joint_configuration_needs_the_old_and_the_new_majority() {
    let mut cluster = three_nodes();
    let new = add_learner(&mut cluster, 1);
    // Nodes 2 and 3 are the majority without the leader: cut off, they keep the change from being committed.
    append(&mut cluster, 1, MembershipChange::AddVoter(node(new))).expect("it has the log");
    cluster.run_dropping(|envelope| cut(2)(envelope) || cut(3)(envelope));
    let before = cluster.node(1).status().commit;
    cluster.advance_dropping(SECOND / 10, |envelope| cut(2)(envelope) || cut(3)(envelope));
    assert_eq!(cluster.node(1).status().commit, before, "nodes 1 and 4 are no majority of the old voters");
    cluster.advance(3 * SECOND);
    assert_eq!(voters(&cluster, leader(&cluster)), [1, 2, 3, new]);
}

#[test]
fn uncommitted_change_is_undone_by_the_next_leader() {
    let mut cluster = three_nodes();
    let new = add_learner(&mut cluster, 1);
    append(&mut cluster, 1, MembershipChange::AddVoter(node(new))).expect("it has the log");
    assert_eq!(voters(&cluster, 1), [1, 2, 3, new], "a change is active when it is appended");
    assert!(
        !cluster.call(1, |raft, now| raft.transfer_leadership(now, node(2))),
        "the next leader might undo the change"
    );
    cluster.run_dropping(cut(1));
    cluster.advance_dropping(3 * SECOND, cut(1));
    let next = leader(&cluster);
    assert_ne!(next, 1);
    cluster.propose(next, 8);
    cluster.advance(SECOND);
    for id in 1..=3 {
        assert_eq!(voters(&cluster, id), [1, 2, 3]);
    }
    assert_eq!(cluster.values(1), [7, 8]);
}

#[test]
fn next_leader_completes_a_joint_configuration() {
    let mut cluster = three_nodes();
    let new = add_learner(&mut cluster, 1);
    append(&mut cluster, 1, MembershipChange::AddVoter(node(new))).expect("it has the log");
    // All nodes append the change, and the leader fails before it knows.
    cluster.run_dropping(|envelope| envelope.to == 1);
    cluster.host(1).is_paused = true;
    cluster.restart(2);
    cluster.advance(3 * SECOND);
    let next = leader(&cluster);
    let is_settled = |id| {
        let roles: Vec<_> = cluster.node(id).members().iter().map(|member| member.role).collect();
        !roles.contains(&MemberRole::Incoming)
    };
    assert!(is_settled(next) && is_settled(new));
    assert_eq!(voters(&cluster, next), [1, 2, 3, new]);
}

/// Raft thesis 4.2.2: a removed node can be the only one that can complete its own removal.
#[test]
fn removed_voter_leads_until_its_removal_is_committed() {
    let mut cluster = Cluster::new(4);
    cluster.elect(1);
    let now = cluster.now;
    cluster.node_mut(1).change_membership(now, MembershipChange::RemoveVoter(node(4))).expect("all are up");
    cluster.wake(1);
    // Only node 4 receives the entry that completes the change.
    cluster.run_dropping(|envelope| match envelope.message() {
        Message::AppendEntries { entries, .. } => {
            let mut leaves = false;
            entries.for_each(|entry| leaves |= entry.content == quorate::raft::Content::LeaveJoint);
            leaves && envelope.to != 4
        }
        _ => false,
    });
    cluster.host(1).is_paused = true;
    let mut has_led = false;
    for _ in 0..200 {
        let deadline =
            (2..=4).filter_map(|id| cluster.node(id).deadline()).min().expect("a node has a deadline");
        cluster.now = cluster.now.max(deadline);
        for id in 2..=4 {
            cluster.wake(id);
            has_led |= cluster.node(4).status().role == Role::Leader;
            while !cluster.in_flight.is_empty() {
                let envelope = cluster.in_flight.remove(0);
                cluster.deliver(&envelope);
                has_led |= cluster.node(4).status().role == Role::Leader;
            }
        }
    }
    assert!(has_led, "only node 4 has the complete log");
    let next = leader(&cluster);
    assert_ne!(next, 4, "a removed leader steps down");
    assert_eq!(voters(&cluster, next), [1, 2, 3]);
    cluster.propose(next, 8);
    cluster.run();
    assert_eq!(cluster.values(next), [8]);
}

#[test]
fn node_stands_for_election_only_after_it_has_loaded_its_snapshot() {
    let mut cluster = three_nodes();
    cluster.compact(1, 20);
    cluster.restart_unpolled(1);
    for _ in 0..10 {
        let deadline = cluster.node(1).deadline().expect("a node always has a deadline");
        cluster.node_mut(1).handle(deadline, Input::Wake);
        assert_eq!(cluster.node(1).status().role, Role::Follower, "its members are in the snapshot");
    }
    cluster.poll(1);
    cluster.expire(1);
    assert_eq!(cluster.node(1).status().role, Role::PreCandidate);
}

/// The snapshot contains the members, and takes time to load. Until then, the old voters could elect a second
/// leader.
#[test]
fn candidate_gives_up_when_it_installs_a_snapshot() {
    let mut cluster = three_nodes();
    cluster.advance_dropping(SECOND / 10, cut(3));
    cluster.propose(1, 8);
    cluster.advance_dropping(SECOND / 10, cut(3));
    cluster.compact(1, 10);
    // Node 3 receives the snapshot, and its disk is slow.
    cluster.host(3).is_disk_stalled = true;
    cluster.advance(SECOND / 5);
    cluster.expire(3);
    assert_eq!(cluster.node(3).status().role, Role::PreCandidate);
    let receipt = cluster.sync_without_receipt(3).expect("it has received the snapshot");
    cluster.handle(3, Input::Saved(receipt));
    assert_eq!(cluster.node(3).status().role, Role::Follower);
}

#[test]
fn change_waits_for_an_entry_of_the_leaders_own_term() {
    let mut cluster = three_nodes();
    cluster.host(1).is_paused = true;
    cluster.restart(3);
    cluster.expire(2);
    // The votes arrive, the first entry of the new leader does not.
    cluster.run_dropping(|envelope| matches!(envelope.message(), Message::AppendEntries { .. }));
    assert_eq!(cluster.node(2).status().role, Role::Leader);
    let change = MembershipChange::AddLearner(node(4));
    assert_eq!(append(&mut cluster, 2, change), Err(Reason::Membership(ChangeRefusal::InProgress)));
    cluster.advance(SECOND / 5);
    append(&mut cluster, 2, change).expect("its first entry is committed");
}

/// `quorate-sim --workload members` found the early `LeaveJoint`. This schedule leads on to two histories.
#[test]
fn new_leader_leaves_a_joint_configuration_after_its_own_commit() {
    let mut cluster = Cluster::with(3, |config| config.append_bytes = 8);
    cluster.elect(1);
    let new = add_learner(&mut cluster, 1);
    // From {1 2 3} to {1 3 4}, with all nodes in on it.
    append(&mut cluster, 1, MembershipChange::AddVoter(node(new))).expect("it has the log");
    let joint = append(&mut cluster, 1, MembershipChange::RemoveVoter(node(2))).expect("all nodes are up");
    let replies = deliver_and_hold_replies(&mut cluster);
    // Before it knows, node 1 reverses the change. The others learn of the commit with a write, and not of
    // the reversal.
    let write = cluster.propose(1, 5);
    append(&mut cluster, 1, MembershipChange::AddVoter(node(2))).expect("the old voters stay the same");
    append(&mut cluster, 1, MembershipChange::RemoveVoter(node(new))).expect("the old voters stay the same");
    cluster.in_flight = replies;
    cluster.advance_dropping(SECOND / 5, has_change);
    assert!(cluster.node(3).status().commit >= joint.index);
    assert_eq!(cluster.node(3).status().last, write.index);

    // Nodes 2 and 4 elect node 3. Then {3 4} is a majority of the new voters, and {1 2} of the old ones.
    [2, new].into_iter().for_each(|id| cluster.restart(id));
    let is_split = |envelope: &Envelope| (envelope.from <= 2) != (envelope.to <= 2);
    cluster.expire(3);
    cluster.run_dropping(|envelope| cut(1)(envelope) || is_split(envelope) && has_entries(envelope));
    assert_eq!(cluster.node(3).status().role, Role::Leader);
    cluster.propose(3, 30);
    cluster.advance_dropping(5 * SECOND, is_split);
    assert_ne!(
        cluster.values(3).last(),
        Some(&30),
        "node 3 needs the old voters until it has committed an entry with them"
    );
    let next = leader(&cluster);
    cluster.propose(next, 10);
    cluster.advance(5 * SECOND);
    assert!((1..=3).all(|id| cluster.values(id).last() == Some(&10)));
}

#[test]
fn joint_configuration_is_left_only_after_it_is_committed() {
    let mut cluster = three_nodes();
    let joint = append(&mut cluster, 1, MembershipChange::RemoveVoter(node(3))).expect("all nodes are up");
    cluster.advance_dropping(SECOND / 5, has_entries);
    assert_eq!(cluster.node(1).status().last, joint.index);
}

#[test]
fn learner_is_added_only_after_the_last_change_is_committed() {
    let mut cluster = three_nodes();
    append(&mut cluster, 1, MembershipChange::AddLearner(node(4))).expect("the cluster has capacity");
    let second = append(&mut cluster, 1, MembershipChange::AddLearner(node(5)));
    assert_eq!(second, Err(Reason::Membership(ChangeRefusal::InProgress)));
}

#[test]
fn change_that_cannot_succeed_is_refused_with_its_reason() {
    let mut cluster = three_nodes();
    let refusal = |cluster: &mut Cluster, change| match cluster.change(1, change) {
        Err(Reason::Membership(refusal)) => refusal,
        other => panic!("{other:?}"),
    };
    let greatest = node(3);
    assert_eq!(
        refusal(&mut cluster, MembershipChange::AddLearner(node(2))),
        ChangeRefusal::WrongRole(MemberRole::Voter)
    );
    assert_eq!(
        refusal(&mut cluster, MembershipChange::AddLearner(node(0))),
        ChangeRefusal::IdUsed { greatest }
    );
    assert_eq!(
        refusal(&mut cluster, MembershipChange::AddVoter(node(9))),
        ChangeRefusal::WrongRole(MemberRole::Stranger)
    );
    let learner = cluster.join();
    cluster.host(learner).is_paused = true;
    cluster.change(1, MembershipChange::AddLearner(node(learner))).expect("the cluster has capacity");
    assert!(matches!(
        refusal(&mut cluster, MembershipChange::AddVoter(node(learner))),
        ChangeRefusal::LearnerBehind { missing_entries: 1.. }
    ));
    cluster.host(2).is_paused = true;
    cluster.advance(SECOND);
    assert_eq!(
        refusal(&mut cluster, MembershipChange::RemoveVoter(node(3))),
        ChangeRefusal::QuorumUnreachable,
        "nodes 1 and 2 would remain, and node 2 is down"
    );
    cluster.change(1, MembershipChange::RemoveVoter(node(2))).expect("nodes 1 and 3 are up");
    cluster.advance(SECOND);
    assert_eq!(voters(&cluster, 3), [1, 3]);
}

/// As a voter it could be needed to commit entries, and the next leader writes a snapshot only of committed
/// entries.
#[test]
fn learner_that_waits_for_its_snapshot_does_not_become_a_voter() {
    let mut cluster = three_nodes();
    let new = cluster.join();
    cluster.change(1, MembershipChange::AddLearner(node(new))).expect("the cluster has capacity");
    cluster.advance(SECOND / 5);
    assert!(cluster.node(1).awaits_snapshot());
    assert!(matches!(
        cluster.change(1, MembershipChange::AddVoter(node(new))),
        Err(Reason::Membership(ChangeRefusal::LearnerBehind { missing_entries: 1.. }))
    ));
    cluster.compact(1, 20);
    cluster.advance(SECOND / 5);
    cluster.change(1, MembershipChange::AddVoter(node(new))).expect("it has the snapshot");
}

/// The disk of the leader is slow: it returns the chunk only after the node was removed.
#[test]
fn chunk_for_a_removed_node_does_not_block_the_snapshot_of_a_new_one() {
    let mut cluster = three_nodes();
    cluster.host(3).is_paused = true;
    cluster.propose(1, 8);
    cluster.run();
    let snapshot = cluster.compact(1, 20);
    cluster.advance(SECOND);
    cluster.change(1, MembershipChange::RemoveVoter(node(3))).expect("nodes 1 and 2 are up");
    cluster.advance(2 * SECOND);
    let chunk = SnapshotResult::Read { to: node(3), snapshot, offset: 0, bytes: &[0; 16] };
    cluster.call(1, |raft, now| raft.handle_snapshot_result(now, chunk)).expect("a chunk is not decoded");
    cluster.propose(1, 9);
    let new = add_learner(&mut cluster, 1);
    assert_eq!(cluster.node(new).applied(), cluster.node(1).applied());
}

#[test]
fn learner_neither_leads_nor_counts() {
    let mut cluster = three_nodes();
    let learner = add_learner(&mut cluster, 1);
    cluster.host(2).is_paused = true;
    cluster.host(3).is_paused = true;
    let before = cluster.node(1).status().commit;
    cluster.propose(1, 8);
    cluster.advance(5 * SECOND);
    assert_eq!(cluster.node(1).status().commit, before);
    assert_eq!(
        cluster.node(1).status().role,
        Role::PreCandidate,
        "a learner does not keep a leader in office"
    );
    assert_eq!(cluster.node(learner).status().role, Role::Follower);
}

#[test]
fn learner_that_missed_its_promotion_votes() {
    let mut cluster = three_nodes();
    let new = add_learner(&mut cluster, 1);
    append(&mut cluster, 1, MembershipChange::AddVoter(node(new))).expect("it has the log");
    cluster.advance_dropping(SECOND / 4, cut(new));
    assert!(!voters(&cluster, new).contains(&new));
    // Two of four voters are left that know of the change: the new node completes the quorum.
    cluster.host(1).is_paused = true;
    cluster.advance(5 * SECOND);
    let next = leader(&cluster);
    cluster.propose(next, 8);
    cluster.run();
    assert_eq!(cluster.values(next), [7, 8]);
}

#[test]
fn removed_node_that_was_away_disturbs_nobody_and_learns_of_it() {
    let mut cluster = three_nodes();
    cluster.host(3).is_paused = true;
    cluster.advance(SECOND);
    cluster.change(1, MembershipChange::RemoveVoter(node(3))).expect("nodes 1 and 2 are up");
    cluster.advance(2 * SECOND);
    let term = cluster.node(1).status().term;
    cluster.host(3).is_paused = false;
    cluster.advance(10 * SECOND);
    assert_eq!((leader(&cluster), cluster.node(1).status().term), (1, term));
    assert!(cluster.node(3).is_removed());
}

/// Ongaro 2015: two leaders change the same configuration in different ways.
#[test]
fn change_of_a_deposed_leader_does_not_undo_that_of_its_successor() {
    let mut cluster = Cluster::new(4);
    cluster.elect(1);
    let new = add_learner(&mut cluster, 1);
    let now = cluster.now;
    let added = cluster.node_mut(1).change_membership(now, MembershipChange::AddVoter(node(new)));
    added.expect("it has the log");
    cluster.wake(1);
    // Only the new node receives the change. The others elect a leader that removes node 1.
    let is_cut = move |envelope: &Envelope| {
        let is_old = |id| id == 1 || id == new;
        is_old(envelope.from) != is_old(envelope.to)
    };
    cluster.advance_dropping(3 * SECOND, is_cut);
    let successor = leader(&cluster);
    assert_ne!(successor, 1);
    cluster.propose(successor, 8);
    cluster.run_dropping(is_cut);
    let now = cluster.now;
    let removed = cluster.node_mut(successor).change_membership(now, MembershipChange::RemoveVoter(node(1)));
    removed.expect("the other three are up");
    cluster.wake(successor);
    cluster.advance_dropping(SECOND, is_cut);
    assert_eq!(voters(&cluster, successor), [2, 3, 4]);
    // Nodes 1, 4 and 5 would be a majority of the five voters that node 1 knows.
    cluster.host(2).is_paused = true;
    cluster.host(3).is_paused = true;
    cluster.advance(5 * SECOND);
    assert!([1, new].iter().all(|&id| cluster.node(id).status().role != Role::Leader));
    cluster.host(2).is_paused = false;
    cluster.host(3).is_paused = false;
    cluster.advance(5 * SECOND);
    let next = leader(&cluster);
    assert_eq!((voters(&cluster, next), cluster.values(next)), (vec![2, 3, 4], vec![8]));
}

/// etcd#11281, openraft 6c0ccaf3, matrixone#23281: after a restart, one of the two majorities was forgotten.
#[test]
fn joint_configuration_survives_a_restart_and_a_snapshot() {
    for has_snapshot in [false, true] {
        let mut cluster = Cluster::with(3, |config| config.append_bytes = 8);
        cluster.elect(1);
        let new = [add_learner(&mut cluster, 1), add_learner(&mut cluster, 1)];
        let changes = [
            MembershipChange::AddVoter(node(new[0])),
            MembershipChange::AddVoter(node(new[1])),
            MembershipChange::RemoveVoter(node(2)),
            MembershipChange::RemoveVoter(node(3)),
        ];
        let now = cluster.now;
        for change in changes {
            cluster.node_mut(1).change_membership(now, change).expect("all nodes are up");
        }
        cluster.wake(1);
        // The followers learn with a write that the joint configuration is committed. The entry that ends it
        // is lost.
        let replies = deliver_and_hold_replies(&mut cluster);
        let write = cluster.propose(1, 8);
        cluster.in_flight = replies;
        cluster.advance_dropping(SECOND / 5, has_change);
        assert!(cluster.node(2).applied().index.next() >= write.index);
        for id in [2, 3, new[0], new[1]] {
            if has_snapshot {
                cluster.compact(id, 20);
            }
            cluster.restart(id);
        }
        cluster.host(1).is_paused = true;
        cluster.host(2).is_paused = true;
        cluster.advance(5 * SECOND);
        let leads = |id: u64| cluster.node(id).status().role == Role::Leader;
        assert!(![3, new[0], new[1]].into_iter().any(leads), "node 3 is no majority of the old voters");
        cluster.host(2).is_paused = false;
        cluster.advance(5 * SECOND);
        assert_eq!(voters(&cluster, leader(&cluster)), [1, new[0], new[1]]);
    }
}

/// openraft `dynamic-membership.md`: a node that joined replayed an old configuration, in which it was alone.
#[test]
fn new_node_that_is_cut_off_before_its_snapshot_never_leads() {
    let mut cluster = three_nodes();
    cluster.propose(1, 8);
    cluster.run();
    let new = cluster.join();
    cluster.change(1, MembershipChange::AddLearner(node(new))).expect("the cluster has capacity");
    cluster.compact(1, 100);
    // The snapshot has several chunks.
    cluster
        .run_dropping(|envelope| matches!(envelope.message(), Message::InstallSnapshot { offset: 1.., .. }));
    cluster.advance_dropping(10 * SECOND, cut(new));
    assert_eq!(cluster.node(new).status().role, Role::Follower);
    assert_eq!(cluster.node(new).status().term, cluster.node(1).status().term);
    cluster.advance(SECOND);
    assert_eq!(cluster.node(new).applied(), cluster.node(1).applied());
}
