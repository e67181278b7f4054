//! A node that has left the cluster knows it, and no other node believes that of itself.

use super::membership::{SECOND, add_learner, append, leader, three_nodes, voters};
use super::support::{Cluster, node};
use super::{append_entries, deliver_as, position, take_sent, term};
use quorate::codec::{decode_exact, encode};
use quorate::raft::{
    ChangeProgress, Config, Content, Entry, MembershipChange, Message, Reason, Request, Round, Stall,
};
use quorate::{DurableMachine, Machine, Position};

fn is_removed(cluster: &Cluster, id: u64) -> bool {
    cluster.node(id).status().is_removed
}

fn remove_voter(cluster: &mut Cluster, id: u64) {
    cluster.change(1, MembershipChange::RemoveVoter(node(id))).expect("the other voters are up");
    cluster.advance(SECOND);
}

/// Node 3 is removed while it is paused, and the leader has given up telling it.
fn with_absent_former_voter(mut cluster: Cluster) -> Cluster {
    cluster.host(3).is_paused = true;
    remove_voter(&mut cluster, 3);
    cluster.advance(2 * SECOND);
    cluster
}

fn report_of(id: u64, committed: Position) -> Message<'static, u64> {
    Message::Removed { node: node(id), committed }
}

fn answers_with_removal(cluster: &mut Cluster, member: u64, asker: u64) -> bool {
    deliver_as(cluster, asker, member, Message::CheckMembership);
    cluster.drain(member);
    take_sent(cluster, member, asker).iter().any(|sent| matches!(sent.message(), Message::Removed { .. }))
}

#[test]
fn removed_node_reports_it_refuses_all_requests_and_is_silent() {
    let mut cluster = three_nodes();
    remove_voter(&mut cluster, 3);
    assert_eq!([1, 2, 3].map(|id| is_removed(&cluster, id)), [false, false, true]);
    assert_eq!(cluster.node(3).stall(), Some(Stall::Removed));

    let before = (cluster.node(3).status(), cluster.sync_count);
    cluster.sent.clear();
    for request in [
        Request::Propose(8),
        Request::Read,
        Request::Compact { last_included: cluster.node(3).applied(), state: () },
        Request::ChangeMembership(MembershipChange::AddLearner(node(4))),
    ] {
        let refusal = cluster.try_request(3, request.clone()).expect_err("the node is removed");
        assert_eq!((refusal.request, refusal.reason), (request, Reason::Removed));
    }
    let progress = cluster.act(3, |raft, now| raft.change_towards(now, &[]));
    assert_eq!(progress, Ok(ChangeProgress::Waiting(Reason::Removed)));
    deliver_as(&mut cluster, 1, 3, append_entries(9, Position::ORIGIN, &[], 0));
    assert_eq!((cluster.node(3).status(), cluster.sync_count), before);

    cluster.advance(5 * SECOND);
    assert!(cluster.sent.iter().all(|sent| sent.from != 3));
}

#[test]
fn voter_that_was_away_learns_its_removal_from_a_follower() {
    let mut cluster = with_absent_former_voter(three_nodes());
    cluster.host(1).is_paused = true;
    cluster.restart(3);
    cluster.advance(2 * SECOND);
    assert!(is_removed(&cluster, 3));
}

#[test]
fn voter_that_was_away_learns_its_removal_from_a_learner() {
    let mut cluster = three_nodes();
    let learner = add_learner(&mut cluster, 1);
    let mut cluster = with_absent_former_voter(cluster);
    cluster.isolated = vec![1, 2];
    cluster.restart(3);
    cluster.advance(2 * SECOND);
    assert_eq!([3, learner].map(|id| is_removed(&cluster, id)), [true, false]);
}

#[test]
fn learner_that_was_away_learns_its_removal() {
    let mut cluster = three_nodes();
    let learner = add_learner(&mut cluster, 1);
    cluster.crash(learner);
    cluster.change(1, MembershipChange::RemoveLearner(node(learner))).expect("it is a learner");
    cluster.advance(3 * SECOND);
    // The members then no longer list it, not even as a former one.
    add_learner(&mut cluster, 1);

    cluster.restart(learner);
    cluster.advance(2 * SECOND);
    assert!(is_removed(&cluster, learner));
}

/// A node of the first release drops the answer too.
#[test]
fn former_voter_that_ignores_the_answer_gets_the_log() {
    let mut cluster = with_absent_former_voter(three_nodes());
    let config = Config { detects_removal: false, ..cluster.node(3).config().clone() };
    cluster.start(3, config);
    cluster.advance(3 * SECOND);
    assert_eq!(voters(&cluster, 3), [1, 2]);
}

#[test]
fn former_voter_without_pre_vote_deposes_no_leader() {
    let mut cluster = Cluster::with(3, |config| {
        config.pre_vote = false;
        config.check_quorum = false;
    });
    cluster.elect(1);
    let mut cluster = with_absent_former_voter(cluster);
    cluster.restart(3);
    cluster.advance(2 * SECOND);
    assert!(is_removed(&cluster, 3));
    assert_eq!((leader(&cluster), cluster.node(1).status().term), (1, term(1)));
}

#[test]
fn removal_is_reported_once_it_is_durable_and_outlasts_checkpoints() {
    let mut cluster = with_absent_former_voter(three_nodes());
    cluster.restart(3);
    cluster.host(3).is_disk_stalled = true;
    cluster.advance(SECOND);
    assert_eq!(cluster.offer(3, Request::Read).map_err(|refusal| refusal.reason), Err(Reason::Removed));
    assert!(!is_removed(&cluster, 3));

    let receipt = cluster.sync_without_receipt(3).expect("it writes its removal");
    cluster.handle(3, quorate::Input::Saved(receipt));
    let output = cluster.node_mut(3).poll();
    assert!(matches!(output, Some(quorate::Output::Event(quorate::raft::Event::Status(status)))
        if status.is_removed));

    cluster.host(3).is_disk_stalled = false;
    for _ in 0..2 {
        cluster.restart_unpolled(3);
        assert!(is_removed(&cluster, 3));
        cluster.act(3, DurableMachine::checkpoint);
    }
}

#[test]
fn uncommitted_configuration_removes_nobody() {
    let mut cluster = three_nodes();
    let learner = add_learner(&mut cluster, 1);
    cluster.cuts = vec![(1, 2), (1, 3)];
    let change = append(&mut cluster, 1, MembershipChange::RemoveLearner(node(learner))).expect("it leads");
    cluster.run();
    assert_eq!(cluster.node(learner).status().last, change.index);
    assert!(!answers_with_removal(&mut cluster, 1, learner));

    // The next leader replaces the change.
    cluster.isolated = vec![1];
    cluster.advance(3 * SECOND);
    cluster.propose(leader(&cluster), 8);
    cluster.run();
    assert!(!is_removed(&cluster, learner));
    assert_eq!(cluster.values(learner).last(), Some(&8));
}

#[test]
fn voter_whose_removal_is_reversed_stays_through_a_replay() {
    let mut cluster = three_nodes();
    append(&mut cluster, 1, MembershipChange::RemoveVoter(node(3))).expect("all nodes are up");
    cluster.change(1, MembershipChange::AddVoter(node(3))).expect("the old voters stay the same");
    cluster.restart(3);
    cluster.advance(SECOND);
    assert!(!is_removed(&cluster, 3));
    assert_eq!(voters(&cluster, 3), [1, 2, 3]);
}

/// A leader refuses a used ID, so this log is made up.
#[test]
fn node_that_its_log_adds_again_is_not_removed_by_a_replay() {
    let change = |kind: u8| {
        let bytes = crate::driver::disk::encoded(|sink| encode(&(kind, 3_u32), sink));
        Content::Membership(decode_exact(&bytes).expect("a change"))
    };
    let [add_learner, remove_voter] = [0, 3].map(change);
    let entries = [remove_voter, Content::LeaveJoint, add_learner];
    let entries = entries.map(|content| Entry { term: term(1), content });

    let mut cluster = three_nodes();
    deliver_as(&mut cluster, 1, 3, append_entries(1, position(1, 2), &entries, 4));
    cluster.drain(3);
    assert_eq!(cluster.node(3).status().applied.get(), 4);
    cluster.restart(3);

    // This peer has committed the removal, and lacks the later entry.
    deliver_as(&mut cluster, 2, 3, report_of(3, position(1, 4)));
    cluster.drain(3);
    assert!(!is_removed(&cluster, 3));
}

#[test]
fn configuration_from_before_a_node_has_joined_does_not_remove_it() {
    let mut cluster = three_nodes();
    let snapshot = cluster.compact(1, 4);
    let new = cluster.join();
    let round = Round::default();
    let bytes = &[0, 1, 2, 3];
    deliver_as(
        &mut cluster,
        1,
        new,
        Message::InstallSnapshot { term: term(1), round, snapshot, offset: 0, bytes },
    );
    cluster.drain(new);
    assert_eq!(voters(&cluster, new), [1, 2, 3]);
    assert!(!answers_with_removal(&mut cluster, 2, new));

    cluster.advance(2 * SECOND);
    assert!(!is_removed(&cluster, new));
}

#[test]
fn peer_is_believed_only_about_a_later_configuration_of_the_same_history() {
    let mut cluster = three_nodes();
    let own = cluster.node(3).applied();
    assert_eq!(own, position(1, 2));

    for (report, is_believed) in [
        (report_of(3, position(1, 1)), false),
        (report_of(3, own), false),
        (report_of(3, position(2, 2)), false),
        (report_of(4, position(1, 3)), false),
        (report_of(3, position(1, 3)), true),
    ] {
        deliver_as(&mut cluster, 2, 3, report);
        cluster.drain(3);
        assert_eq!(is_removed(&cluster, 3), is_believed, "{report:?}");
    }
}

#[test]
fn node_with_a_wrong_list_removes_nobody() {
    for wrong in [&[node(3)][..], &[node(1), node(3)]] {
        let list = [1, 2, 3].map(node);
        let mut cluster = Cluster::of(3, |id, _| Config::new(id, if id == node(3) { wrong } else { &list }));

        assert!(!answers_with_removal(&mut cluster, 3, 2));
        cluster.advance(5 * SECOND);
        assert_eq!([1, 2, 3].map(|id| is_removed(&cluster, id)), [false; 3]);
    }
}

#[test]
fn node_that_leaves_removal_to_its_host_neither_notices_nor_tells() {
    let mut cluster = Cluster::with(3, |config| config.detects_removal = false);
    cluster.elect(1);
    remove_voter(&mut cluster, 3);
    assert!(!answers_with_removal(&mut cluster, 1, 3));

    deliver_as(&mut cluster, 1, 3, report_of(3, position(1, 9)));
    cluster.advance(2 * SECOND);
    assert!(!is_removed(&cluster, 3));
    assert!(cluster.sent.iter().all(|sent| !matches!(sent.message(), Message::CheckMembership)));
}
