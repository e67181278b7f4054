//! A leader that works towards the wanted members.

use super::*;
use quorate::raft::ChangeProgress;

fn replacing(old: &[u64], new: &[u64]) -> Vec<WantedMember> {
    let with_role = |role| move |&id| WantedMember { id: node(id), role };
    old.iter()
        .map(with_role(WantedRole::Removed))
        .chain(new.iter().map(with_role(WantedRole::Voter)))
        .collect()
}

/// Calls the leader until its answer is final, for at most ten seconds.
fn steer(cluster: &mut Cluster, wanted: &[WantedMember]) -> Result<ChangeProgress, ChangeRefusal> {
    let step = |cluster: &mut Cluster| {
        let leading = leader(cluster);
        if cluster.node(leading).awaits_snapshot() {
            cluster.compact(leading, 20);
        }
        let answer = cluster.act(leading, |raft, now| raft.change_towards(now, wanted));
        cluster.advance(SECOND / 10);
        answer
    };

    for _ in 0..100 {
        if step(cluster)? == ChangeProgress::Complete {
            return Ok(ChangeProgress::Complete);
        }
    }
    step(cluster)
}

#[test]
fn new_voters_may_be_listed_in_any_order() {
    for new in [[4, 6, 5], [5, 4, 6], [6, 4, 5]] {
        let mut cluster = three_nodes();
        for _ in new {
            cluster.join();
        }

        assert_eq!(steer(&mut cluster, &replacing(&[2, 3], &new)), Ok(ChangeProgress::Complete));
        assert_eq!(voters(&cluster, 1), [1, 4, 5, 6]);
    }
}

#[test]
fn unreachable_members_are_refused_and_cost_no_voter() {
    for (wanted, refusal) in [
        (replacing(&[3], &[4, 0]), ChangeRefusal::IdUsed { greatest: node(4) }),
        (replacing(&[3], &[1 << 40]), ChangeRefusal::IdTooLarge),
        (replacing(&[3], &[7, 6, 5, 4]), ChangeRefusal::TooManyMembers),
        (replacing(&[2, 3], &[3]), ChangeRefusal::TwoRoles(node(3))),
        (replacing(&[1, 2, 3], &[]), ChangeRefusal::NoVoter),
    ] {
        let mut cluster = three_nodes();

        assert_eq!(steer(&mut cluster, &wanted), Err(refusal));
        assert_eq!(voters(&cluster, 1), [1, 2, 3]);
    }
}

#[test]
fn new_leader_waits_for_the_slot_of_its_dead_predecessor() {
    let mut cluster = Cluster::new(6);
    cluster.elect(6);
    cluster.host(6).is_paused = true;
    cluster.elect(1);
    let new = cluster.join();

    assert_eq!(steer(&mut cluster, &replacing(&[6], &[new])), Ok(ChangeProgress::Complete));
}

#[test]
fn lagging_voter_stays_while_its_replacement_is_absent() {
    let mut cluster = three_nodes();
    cluster.host(3).is_paused = true;
    cluster.propose(1, 8);
    cluster.advance(SECOND);
    cluster.compact(1, 20);
    cluster.lose(|envelope| matches!(envelope.message(), Message::InstallSnapshot { .. }));
    cluster.host(3).is_paused = false;
    cluster.advance(SECOND);

    let Ok(ChangeProgress::Waiting(reason)) = steer(&mut cluster, &replacing(&[3], &[4])) else { panic!() };

    assert!(matches!(reason, Reason::Membership(ChangeRefusal::LearnerBehind { .. })), "{reason}");
    assert_eq!(voters(&cluster, 1), [1, 2, 3]);
}

#[test]
fn leader_works_towards_the_wanted_members_and_leaves_last() {
    let mut cluster = three_nodes();
    cluster.propose(1, 8);
    cluster.run();
    let new = [cluster.join(), cluster.join()];
    let voter = |id| WantedMember { id: node(id), role: WantedRole::Voter };
    let former = |id| WantedMember { id: node(id), role: WantedRole::Removed };
    // Node 1 leads and is to leave, node 3 is dead and is to leave.
    cluster.host(3).is_paused = true;
    let wanted = [former(1), voter(2), former(3), voter(new[0]), voter(new[1])];
    for _ in 0..100 {
        for id in 1..=5 {
            let now = cluster.now;
            if cluster.node_mut(id).awaits_snapshot() {
                cluster.compact(id, 20);
            }
            cluster.node_mut(id).change_towards(now, &wanted).unwrap();
            cluster.wake(id);
        }
        cluster.advance(SECOND / 10);
        let leading = leader(&cluster);
        let up = voters(&cluster, leading).iter().filter(|&&id| id != 3).count();
        assert!(up >= 2, "the cluster never has fewer voters that are up");
    }
    let leading = leader(&cluster);
    assert_eq!(voters(&cluster, leading), [2, 4, 5]);
    assert_eq!(steer(&mut cluster, &wanted), Ok(ChangeProgress::Complete));
}

/// Otherwise two leaders that have to leave return the leadership to each other, before either removes the
/// dead voters that keep the other one from leaving.
#[test]
fn leader_that_leaves_transfers_the_leadership_to_a_node_that_stays() {
    let mut cluster = Cluster::new(5);
    cluster.elect(3);
    (4..=5).for_each(|id| cluster.host(id).is_paused = true);
    cluster.propose(3, 7);
    cluster.advance(SECOND);
    let role = |id| if id == 1 { WantedRole::Voter } else { WantedRole::Removed };
    let wanted: Vec<_> = (1..=5).map(|id| WantedMember { id: node(id), role: role(id) }).collect();
    for _ in 0..50 {
        let (leading, now) = (leader(&cluster), cluster.now);
        cluster.node_mut(leading).change_towards(now, &wanted).unwrap();
        cluster.wake(leading);
        cluster.advance(SECOND / 10);
    }
    assert_eq!((leader(&cluster), voters(&cluster, 1)), (1, vec![1]));
}

#[test]
fn spare_has_the_log_and_replaces_a_dead_voter_at_once() {
    let mut cluster = three_nodes();
    let spare = cluster.join();
    let wanted = |id, role| WantedMember { id: node(id), role };
    let work_towards = |cluster: &mut Cluster, roles: &[WantedMember]| {
        for _ in 0..30 {
            let leading = leader(cluster);
            if cluster.node_mut(leading).awaits_snapshot() {
                cluster.compact(leading, 20);
            }
            cluster.call(leading, |raft, now| raft.change_towards(now, roles)).unwrap();
            cluster.wake(leading);
            cluster.advance(SECOND / 10);
        }
    };
    let (voter, learner, removed) = (WantedRole::Voter, WantedRole::Learner, WantedRole::Removed);
    let voters_and = |role| [wanted(1, voter), wanted(2, voter), wanted(3, voter), wanted(spare, role)];
    work_towards(&mut cluster, &voters_and(learner));
    cluster.propose(1, 8);
    cluster.advance(SECOND);
    assert_eq!(voters(&cluster, 1), [1, 2, 3]);
    assert_eq!(cluster.node(spare).applied(), cluster.node(1).applied());
    cluster.host(3).is_paused = true;
    let replaced = [wanted(1, voter), wanted(2, voter), wanted(3, removed), wanted(spare, voter)];
    work_towards(&mut cluster, &replaced);
    assert_eq!(voters(&cluster, 1), [1, 2, spare]);
}
