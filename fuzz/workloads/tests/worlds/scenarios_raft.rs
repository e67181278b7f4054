//! Schedules that violated safety in other implementations of Raft. The workload checks the invariants at
//! every step.

use quorate::raft::{Message, Request, Role};
use quorate::{Index, NodeId};
use quorate_sim::Script;
use quorate_workloads::raft::{Machine, Proposals};
use std::time::Duration;

type RaftScript = Script<Machine, Proposals>;

const A: NodeId = NodeId::new(1);
const B: NodeId = NodeId::new(2);
const C: NodeId = NodeId::new(3);
const D: NodeId = NodeId::new(4);
const E: NodeId = NodeId::new(5);

const ELECTION: Duration = Duration::from_millis(300);

fn new_script(nodes: usize) -> RaftScript {
    Script::new(nodes, Proposals::scripted())
}

/// Elects a node. No other node starts an election.
fn elect(script: &mut RaftScript, node: NodeId) {
    elect_holding(script, node, |_, _, _| false);
    script.stop_holding();
}

/// Elects a node while the script also holds messages that match `filter`, and continues to hold them
/// afterwards.
fn elect_holding(
    script: &mut RaftScript,
    node: NodeId,
    which: impl Fn(NodeId, NodeId, &Message<'_, u64>) -> bool + Copy + 'static,
) {
    script.hold(move |from, to, message| {
        which(from, to, message) || from != node && matches!(message, Message::RequestVote { .. })
    });
    script.run_until(ELECTION * 10, |play| play.machine(node).status().role == Role::Leader);
    script.drop_held(|_, _, message| matches!(message, Message::RequestVote { .. }));
    script.hold(which);
}

fn propose(script: &mut RaftScript, node: NodeId, command: u64) -> Index {
    let before = script.workload().pending(node);
    script.request(node, command, Request::Propose(command));
    assert_eq!(script.workload().pending(node), before + 1, "the leader accepts the proposal");
    script.machine(node).status().last
}

fn run(script: &mut RaftScript, millis: u64) {
    script.run_for(Duration::from_millis(millis));
}

fn commit(script: &RaftScript, node: NodeId) -> Index {
    script.machine(node).status().commit
}

/// Raft, figure 8.
#[test]
fn earlier_term_entry_is_not_committed_by_counting() {
    let mut script = new_script(5);
    elect(&mut script, A);
    run(&mut script, 50);
    // (a) A replicates an entry to B only.
    script.partition(&[&[A, B]]);
    let entry = propose(&mut script, A, 1);
    run(&mut script, 20);
    assert_eq!(script.machine(B).status().last, entry);
    // (b) A crashes. C and D elect E, which appends its own entry at the same index.
    script.crash(A);
    script.partition(&[&[C, D, E]]);
    elect_holding(&mut script, E, |from, _, message| {
        from == E && matches!(message, Message::AppendEntries { .. })
    });
    run(&mut script, 5);
    assert_eq!(script.machine(E).status().last, entry);
    // (c) E crashes. A restarts, is elected by B and C, and replicates its entry to a majority.
    script.crash(E);
    script.drop_held(|_, _, _| true);
    script.restart(A);
    script.partition(&[&[A, B, C]]);
    elect_holding(&mut script, A, move |_, _, message| match message {
        Message::AppendEntries { prev_log, entries, .. } => prev_log.index >= entry && !entries.is_empty(),
        _ => false,
    });
    run(&mut script, 100);
    assert_eq!(script.machine(C).status().last, entry, "A, B and C have the entry");
    assert!(commit(&script, A) < entry, "an entry of an earlier term is not committed by counting");
    // (d) A crashes. B, C and D elect E, which overwrites the entry.
    script.crash(A);
    script.drop_held(|_, _, _| true);
    script.stop_holding();
    script.restart(E);
    script.partition(&[&[B, C, D, E]]);
    elect(&mut script, E);
    propose(&mut script, E, 2);
    run(&mut script, 100);
    script.heal();
    script.restart(A);
    run(&mut script, 1_000);
    assert_eq!(script.workload().applied_commands().collect::<Vec<_>>(), [2]);
    assert_eq!(commit(&script, A), commit(&script, E));
}

#[test]
fn leader_that_has_stalled_is_elected_again_if_no_other_node_can_win() {
    let mut script = new_script(3);
    elect(&mut script, A);
    run(&mut script, 50);

    script.hold(|_, _, message| matches!(message, Message::AppendEntries { .. }));
    let entry = propose(&mut script, A, 1);
    script.run_until(ELECTION * 100, |play| play.machine(A).status().role != Role::Leader);

    // B needs the vote of A, whose log is longer.
    script.crash(C);
    script.drop_held(|_, _, _| true);
    script.stop_holding();
    script.run_until(ELECTION * 100, |play| play.machine(B).status().commit >= entry);
    assert_eq!(script.machine(A).status().role, Role::Leader);
}

#[test]
fn read_ignores_replies_to_an_earlier_incarnation() {
    let mut script = new_script(3);
    elect(&mut script, A);
    run(&mut script, 50);
    script.hold(|_, to, message| to == C && matches!(message, Message::ReadIndexReply { .. }));
    script.request(C, 0, Request::Read);
    run(&mut script, 50);
    assert_eq!(script.held(), 1, "the reply is held");
    script.crash(C);
    propose(&mut script, A, 1);
    run(&mut script, 50);
    script.restart(C);
    run(&mut script, 100);
    script.hold(|from, _, message| from == C && matches!(message, Message::ReadIndex { .. }));
    script.request(C, 0, Request::Read);
    run(&mut script, 10);
    script.release(|_, _, message| matches!(message, Message::ReadIndexReply { .. }));
    run(&mut script, 50);
    assert_eq!(script.workload().pending(C), 1, "a reply to the earlier incarnation completes no read");
    script.stop_holding();
    run(&mut script, 200);
    assert_eq!(script.workload().pending(C), 0);
}

#[test]
fn follower_that_compacts_late_can_lead() {
    let mut script = new_script(3);
    elect(&mut script, A);
    run(&mut script, 50);
    let mut command = 0;
    for _ in 0..2 {
        let full = |play: &mut RaftScript, command: u64| {
            let before = play.workload().pending(A);
            play.request(A, command, Request::Propose(command));
            play.workload().pending(A) == before
        };
        while !full(&mut script, command + 1) {
            command += 1;
        }
        run(&mut script, 200);
        script.request(A, 0, script.workload().compaction(A));
        run(&mut script, 50);
    }
    script.crash(A);
    elect(&mut script, B);
    run(&mut script, 200);
    assert_eq!(commit(&script, B), script.machine(B).status().last);
}

#[test]
fn crash_during_election_allows_no_second_vote() {
    let election = |crash: Option<u64>| {
        let mut script = new_script(3);
        if let Some(point) = crash {
            script.crash_at(C, point);
        }
        elect(&mut script, A);
        script.crash(A);
        run(&mut script, 5);
        if !script.is_up(C) {
            script.run_until(Duration::from_secs(5), |play| play.is_up(C));
        }
        script.run_until(Duration::from_secs(5), |play| {
            [B, C].iter().any(|&node| play.machine(node).status().role == Role::Leader)
        });
        script.persistence_points(C)
    };
    let points = election(None);
    assert!(points >= 3);
    (1..=3).for_each(|point| _ = election(Some(point)));
}

#[test]
fn stale_append_does_not_truncate() {
    let mut script = new_script(3);
    elect(&mut script, A);
    run(&mut script, 50);
    script.hold(|_, to, message| {
        to == B && matches!(message, Message::AppendEntries { entries, .. } if !entries.is_empty())
    });
    (1..=5).for_each(|command| _ = propose(&mut script, A, command));
    run(&mut script, 20);
    script.stop_holding();
    // The heartbeats reveal that B lacks the entries, so A sends them again.
    run(&mut script, 300);
    let last = script.machine(A).status().last;
    assert_eq!((commit(&script, B), script.machine(B).status().last), (last, last));
    assert!(script.release(|_, _, _| true) > 0);
    run(&mut script, 20);
    assert_eq!(script.machine(B).status().last, last);
}

#[test]
fn returning_node_does_not_depose_the_leader() {
    let mut script = new_script(3);
    elect(&mut script, A);
    let term = script.machine(A).status().term;
    script.isolate(C);
    script.run_for(ELECTION * 100);
    script.heal();
    script.run_for(ELECTION * 20);
    for node in [A, B, C] {
        let status = script.machine(node).status();
        assert_eq!((status.leader, status.term), (Some(A), term));
    }
}

#[test]
fn leader_counts_its_own_entry_only_once_durable() {
    let mut script = new_script(2);
    elect(&mut script, A);
    run(&mut script, 50);
    script.hold_syncs(A);
    let entry = propose(&mut script, A, 1);
    run(&mut script, 50);
    assert_eq!(
        script.machine(B).status().last,
        entry,
        "the leader sends the entry before its own sync completes"
    );
    assert!(commit(&script, A) < entry);
    script.crash(A);
    script.release_syncs(A);
    script.restart(A);
    run(&mut script, 2_000);
    assert!(commit(&script, A) >= entry, "B has the entry, so the new leader commits it");
}

#[test]
fn lost_acknowledgements_do_not_stall_a_follower() {
    let mut script = new_script(3);
    elect(&mut script, A);
    run(&mut script, 50);
    script.cut(B, A);
    (1..=40).for_each(|command| _ = propose(&mut script, A, command));
    run(&mut script, 100);
    script.uncut(B, A);
    run(&mut script, 200);
    assert_eq!(commit(&script, B), script.machine(A).status().last);
}

#[test]
fn late_write_receipt_does_not_cover_its_replacement() {
    let mut script = new_script(3);
    elect(&mut script, A);
    run(&mut script, 50);
    let before = commit(&script, A);
    // Only A and the disk of B have this entry.
    script.cut(A, C);
    script.hold_syncs(B);
    propose(&mut script, A, 1);
    run(&mut script, 10);
    script.crash(A);
    script.release_syncs(B);
    script.hold_syncs(B);
    // C becomes the leader. Its entry replaces the one in B's log before the first write of B completes.
    script.hold(|from, _, message| from == B && matches!(message, Message::RequestVote { .. }));
    run(&mut script, 2_000);
    assert!(commit(&script, C) >= before);
    script.restart(A);
    script.heal();
    script.stop_holding();
    script.release_syncs(B);
    run(&mut script, 2_000);
    let [a, b, c] = [A, B, C].map(|node| script.machine(node).status());
    assert_eq!((a.commit, b.commit), (c.commit, c.commit));
}

#[test]
fn follower_restarts_mid_snapshot_and_resumes() {
    let mut script = new_script(3);
    elect(&mut script, A);
    run(&mut script, 50);
    script.isolate(C);
    (1..=30).for_each(|command| _ = propose(&mut script, A, command));
    run(&mut script, 100);
    for node in [A, B] {
        script.request(node, 0, script.workload().compaction(node));
    }
    run(&mut script, 50);
    script.hold(|_, to, message| {
        to == C && matches!(message, Message::InstallSnapshot { offset, .. } if *offset >= 96)
    });
    script.heal();
    run(&mut script, 500);
    assert!(script.held() > 0, "the rest of the snapshot is held");
    script.crash(C);
    script.restart(C);
    script.drop_held(|_, _, _| true);
    script.hold(|_, to, message| to == C && matches!(message, Message::InstallSnapshot { offset: 0, .. }));
    run(&mut script, 1_000);
    assert_eq!(script.held(), 0, "the transfer resumes after the received chunks");
    assert_eq!(commit(&script, C), commit(&script, A));
}

#[test]
fn paused_leader_serves_no_stale_read() {
    let mut script = new_script(3);
    elect(&mut script, A);
    run(&mut script, 50);
    script.pause(A);
    script.run_until(ELECTION * 10, |play| {
        [B, C].iter().any(|&node| play.machine(node).status().role == Role::Leader)
    });
    let leader = if script.machine(B).status().role == Role::Leader { B } else { C };
    run(&mut script, 50);
    propose(&mut script, leader, 1);
    run(&mut script, 50);
    // The workload checks the result of the read.
    script.request(A, 0, Request::Read);
    script.resume(A);
    run(&mut script, 1_000);
    assert_eq!(script.workload().pending(A), 0);
}
