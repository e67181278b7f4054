//! Replicas report digests that differ.

use super::hosts::{Hosts, id, joining};
use quorate::cluster::{Digest, Fact, Problem, Request, Role};
use quorate::raft::MemberRole;
use quorate::{GroupId, Index, NodeId};

/// The hashes of the state and of the replies.
type Hashes = (u64, u64);
const RIGHT: Hashes = (1, 1);
const WRONG_STATE: Hashes = (2, 1);
const WRONG_REPLY: Hashes = (1, 2);

impl Hosts {
    /// Commits an entry, and returns its index once all running hosts have it.
    fn next_entry(&mut self, host: u64) -> Index {
        self.add(host, 1).expect("a majority votes");
        self.run_seconds(1);
        self.node(host).machine().expect("a member").applied()
    }

    fn report(&mut self, index: Index, hashes: &[(u64, Hashes)]) {
        for &(host, (state, replies)) in hashes {
            let digest = Digest { index, scheme: 1, state: Some(state), replies: Some(replies) };
            self.submit(host, Request::Fact(Fact::Digest(digest))).expect("a fact");
        }
    }

    fn verdict(&self, host: u64) -> Option<&Problem> {
        self.problems(host).iter().find(|problem| problem.distrusts_state())
    }

    fn can_serve(&self, host: u64) -> bool {
        self.node(host).status().nodes.iter().any(|node| node.row.id == id(host) && node.can_serve)
    }

    fn until_healthy(&mut self, all: &[u64]) {
        self.until(|hosts| all.iter().all(|host| hosts.problems(*host).is_empty() && hosts.can_serve(*host)));
    }

    fn has_snapshot(&self, host: u64) -> bool {
        self.disk(host).store.snapshots.iter().any(|(snapshot, _)| snapshot.group == GroupId::default())
    }
}

#[test]
fn outvoted_replica_keeps_its_id_and_gets_a_copy() {
    for (odd, wrong) in (1..=3).flat_map(|odd| [(odd, WRONG_STATE), (odd, WRONG_REPLY)]) {
        let mut hosts = Hosts::three();
        let index = hosts.next_entry(1);
        hosts.report(index, &[1, 2, 3].map(|host| (host, if host == odd { wrong } else { RIGHT })));

        hosts.until(|hosts| hosts.verdict(odd).is_some());
        assert_eq!(hosts.verdict(odd), Some(&Problem::Outvoted { index }));
        assert!(!hosts.can_serve(odd));

        hosts.until_healthy(&[1, 2, 3]);
        assert_eq!((hosts.id(odd), hosts.add(odd, 1)), (Some(odd), Some(2)));
    }
}

#[test]
fn outvoted_replica_still_waits_for_a_copy_after_a_restart() {
    let mut hosts = Hosts::three();
    let index = hosts.next_entry(1);
    hosts.report(index, &[(1, RIGHT), (2, RIGHT), (3, WRONG_STATE)]);
    hosts.until(|hosts| hosts.problems(1).contains(&Problem::Differs { node: id(3) }));
    hosts.step();
    hosts.step();

    hosts.relaunch(3);
    assert_eq!(hosts.verdict(3), Some(&Problem::Outvoted { index }));
    hosts.until_healthy(&[1, 2, 3]);
}

#[test]
fn nobody_is_outvoted_unless_a_majority_agrees_in_state_and_replies() {
    let mut hosts = Hosts::three();
    let index = hosts.next_entry(1);
    hosts.report(index, &[(1, WRONG_REPLY), (2, WRONG_STATE), (3, RIGHT)]);
    hosts.run_seconds(3);
    for host in 1..=3 {
        assert_eq!(hosts.verdict(host), Some(&Problem::Disputed { index }));
        assert!(!hosts.can_serve(host) && !hosts.has_snapshot(host));
    }

    let index = hosts.next_entry(1);
    hosts.report(index, &[(1, RIGHT), (2, WRONG_STATE), (3, RIGHT)]);
    hosts.until_healthy(&[1, 2, 3]);
}

#[test]
fn dispute_waits_a_while_for_a_voter_that_has_skipped_its_state() {
    let mut hosts = Hosts::three();
    let index = hosts.next_entry(1);
    let skipped = Digest { index, scheme: 1, state: None, replies: Some(RIGHT.1) };
    hosts.submit(3, Request::Fact(Fact::Digest(skipped))).expect("a fact");
    hosts.run_seconds(1);

    hosts.report(index, &[(1, RIGHT), (2, WRONG_STATE)]);
    hosts.run_seconds(20);
    assert_eq!(hosts.verdict(1), None);

    hosts.run_seconds(11);
    assert_eq!(hosts.verdict(1), Some(&Problem::Disputed { index }));
}

#[test]
fn disputed_replicas_keep_their_logs_across_a_restart() {
    let mut hosts = Hosts::three();
    let index = hosts.next_entry(1);
    hosts.report(index, &[(1, (1, 1)), (2, (2, 1)), (3, (3, 1))]);
    hosts.run_seconds(3);
    for host in 1..=3 {
        hosts.relaunch(host);
    }

    // More entries than cause a snapshot, and fewer than fill the log.
    for _ in 0..40 {
        hosts.add(1, 1).expect("all vote");
    }
    assert!((1..=3).all(|host| hosts.verdict(host).is_some() && !hosts.has_snapshot(host)));

    // A full log does not stop the cluster.
    for _ in 0..100 {
        hosts.add(1, 1).expect("all vote");
    }
}

#[test]
fn node_does_not_shrink_during_an_absence_or_a_dispute() {
    let mut hosts = Hosts::three();
    hosts.kill(3);
    hosts.run_seconds(10);
    assert!(!hosts.node_mut(1).may_shrink());

    hosts.relaunch(3);
    hosts.until_healthy(&[1, 2, 3]);
    let index = hosts.next_entry(1);
    assert!(hosts.node_mut(1).may_shrink());

    hosts.report(index, &[(1, (1, 1)), (2, (2, 1)), (3, (3, 1))]);
    hosts.run_seconds(3);
    assert!(!hosts.node_mut(1).may_shrink());
}

#[test]
fn disputed_leader_gives_no_copy_to_a_new_node() {
    let mut hosts = Hosts::three();
    for _ in 0..40 {
        hosts.add(1, 1).expect("all vote");
    }
    let index = hosts.next_entry(1);
    hosts.report(index, &[(1, (1, 1)), (2, (2, 1)), (3, (3, 1))]);
    hosts.run_seconds(3);

    hosts.launch(4, joining(4, 1, Role::Spare, None));
    hosts.run_seconds(3);
    // The snapshots for a full log are withheld too.
    for _ in 0..100 {
        hosts.add(1, 1).expect("all vote");
    }
    assert!(hosts.id(4).is_some() && !hosts.has_snapshot(4));
}

#[test]
fn disputed_leader_withholds_its_earlier_snapshot() {
    let mut hosts = Hosts::three();
    hosts.kill(3);
    hosts.run_seconds(2);
    for _ in 0..70 {
        hosts.add(1, 1).expect("a majority votes");
    }
    let index = hosts.next_entry(1);
    hosts.report(index, &[(1, RIGHT), (2, WRONG_STATE)]);
    hosts.run_seconds(3);

    hosts.relaunch(3);
    hosts.run_seconds(3);
    assert!(!hosts.has_snapshot(3));
}

#[test]
fn disputed_leader_sends_a_snapshot_from_before_a_confirmed_state() {
    let mut hosts = Hosts::three();
    hosts.kill(3);
    hosts.run_seconds(2);
    for _ in 0..70 {
        hosts.add(1, 1).expect("a majority votes");
    }
    for second in [RIGHT, WRONG_STATE] {
        let index = hosts.next_entry(1);
        hosts.report(index, &[(1, RIGHT), (2, second)]);
        hosts.run_seconds(3);
    }

    hosts.relaunch(3);
    hosts.until(|hosts| hosts.has_snapshot(3));
    assert!(matches!(hosts.verdict(1), Some(Problem::Disputed { .. })));
}

#[test]
fn contradicted_replica_keeps_its_log_before_the_dispute_begins() {
    let mut hosts = Hosts::three();
    let index = hosts.next_entry(1);
    let skipped = Digest { index, scheme: 1, state: None, replies: Some(RIGHT.1) };
    hosts.submit(3, Request::Fact(Fact::Digest(skipped))).expect("a fact");
    hosts.run_seconds(1);
    hosts.report(index, &[(1, RIGHT), (2, WRONG_STATE)]);
    hosts.run_seconds(1);

    for _ in 0..40 {
        hosts.add(1, 1).expect("all vote");
    }
    assert_eq!((hosts.verdict(1), hosts.has_snapshot(1), hosts.has_snapshot(3)), (None, false, true));
}

#[test]
fn node_that_returns_decides_a_dispute() {
    let mut hosts = Hosts::three();
    let index = hosts.next_entry(1);
    hosts.kill(3);
    hosts.report(index, &[(1, RIGHT), (2, WRONG_STATE)]);
    hosts.run_seconds(3);
    assert!((1..=2).all(|host| hosts.verdict(host) == Some(&Problem::Disputed { index })));

    hosts.relaunch(3);
    hosts.run_seconds(2);
    hosts.report(index, &[(3, RIGHT)]);
    hosts.until_healthy(&[1, 2, 3]);
}

#[test]
fn replicas_that_differ_again_keep_voting_and_serve_nothing() {
    let all = [1, 2, 3, 4, 5];
    let mut hosts = Hosts::founders(&all, |config| config);
    let hashes = [(1, RIGHT), (2, RIGHT), (3, RIGHT), (4, WRONG_STATE), (5, WRONG_REPLY)];
    for _ in 0..2 {
        let index = hosts.next_entry(1);
        hosts.report(index, &hashes);
        hosts.run_seconds(4);
    }
    assert!(matches!([hosts.verdict(4), hosts.verdict(5)], [Some(Problem::Quarantined { .. }), Some(_)]));
    assert_eq!(hosts.add(4, 1), None);
    assert!(hosts.can_serve(1) && hosts.problems(1).iter().all(|it| it.concerns_peer(NodeId::new(1))));
    assert_eq!(hosts.problems(1).len(), 2);

    // The commits need both, for longer than their logs last.
    hosts.kill(2);
    hosts.kill(3);
    hosts.until(|hosts| hosts.leader(1) == Some(1));
    for _ in 0..150 {
        hosts.add(1, 1).expect("a majority votes");
    }

    hosts.relaunch(4);
    hosts.until(|hosts| hosts.verdict(4).is_none() && hosts.can_serve(4));
}

#[test]
fn replicas_that_have_outvoted_each_other_return_to_their_states() {
    let mut hosts = Hosts::three();
    let indexes = [hosts.next_entry(1), hosts.next_entry(1), hosts.next_entry(1)];
    for (odd, index) in (1..).zip(indexes) {
        hosts.report(index, &[1, 2, 3].map(|host| (host, if host == odd { WRONG_REPLY } else { RIGHT })));
    }
    hosts.until(|hosts| (1..=3).all(|host| matches!(hosts.verdict(host), Some(Problem::Disputed { .. }))));

    let index = hosts.next_entry(1);
    hosts.report(index, &[(1, RIGHT), (2, RIGHT), (3, RIGHT)]);
    hosts.until_healthy(&[1, 2, 3]);
}

#[test]
fn learner_and_other_scheme_cause_no_dispute() {
    let mut hosts = Hosts::three();
    hosts.launch(4, joining(4, 1, Role::Spare, None));
    hosts.until(|hosts| hosts.can_serve(4));
    let index = hosts.next_entry(1);
    hosts.report(index, &[(1, RIGHT), (4, WRONG_STATE)]);
    let digest = Digest { index, scheme: 2, state: Some(9), replies: Some(9) };
    hosts.submit(2, Request::Fact(Fact::Digest(digest))).expect("a fact");
    hosts.run_seconds(3);
    assert!((1..=3).all(|host| hosts.verdict(host).is_none()));

    hosts.report(index, &[(3, RIGHT)]);
    hosts.until(|hosts| matches!(hosts.verdict(4), Some(Problem::Outvoted { .. })));
    hosts.until_healthy(&[1, 2, 3, 4]);
}

/// The founder is a majority only until the second voter has joined. The delays move that moment between two
/// ticks of the new voter.
#[test]
fn founder_alone_does_not_outvote_a_new_voter() {
    for delay in 0..10 {
        let mut hosts = Hosts::default();
        hosts.init(1, 1);
        hosts.until(|hosts| hosts.serves(1));
        for _ in 0..delay {
            hosts.step();
        }

        hosts.launch(2, joining(2, 1, Role::Voter, None));
        hosts.until(|hosts| hosts.id(2).is_some() && hosts.leader(2).is_some());

        let index = Index::new(100);
        let has_vote = (0..1000).any(|_| {
            hosts.report(index, &[(1, WRONG_STATE)]);
            hosts.step();
            let members = hosts.node(2).machine().expect("a member").applied_members();
            members.iter().any(|member| member.id == id(2) && member.role != MemberRole::Learner)
        });
        assert!(has_vote);
        hosts.report(index, &[(2, RIGHT)]);

        hosts.until(|hosts| hosts.verdict(2).is_some());
        assert_eq!(hosts.verdict(2), Some(&Problem::Disputed { index }), "after {delay} steps");
    }
}
