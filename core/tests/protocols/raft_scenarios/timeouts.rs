//! How long a candidate waits for votes, and a leader for its followers and its disk.

use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// Lets time pass until a leader steps down, and returns that time.
fn millis_until_step_down(cluster: &mut Cluster, id: u64) -> u64 {
    let has_stepped_down = |_: &u64| {
        cluster.run_millis(10);
        cluster.node(id).status().role != Role::Leader
    };
    (10..60_000).step_by(10).find(has_stepped_down).expect("the leader steps down")
}

#[test]
fn failed_election_doubles_the_timeout_and_failed_pre_vote_does_not() {
    for (pre_vote, expected_millis) in [(false, [300, 600, 1200]), (true, [300; 3])] {
        let mut cluster = Cluster::with(3, |config| config.pre_vote = pre_vote);
        for millis in expected_millis {
            // The randomized timeout is shorter than this. No message arrives.
            cluster.tick(2 * cluster.node(1).election_timeout());
            assert_eq!(cluster.node(1).election_timeout().as_millis(), millis, "pre-vote: {pre_vote}");
        }
    }
}

fn is_append(sent: &Envelope) -> bool {
    matches!(sent.message(), Message::AppendEntries { .. })
}

fn is_vote_request_of_a_follower(sent: &Envelope) -> bool {
    sent.from != 1 && matches!(sent.message(), Message::RequestVote { .. })
}

#[test]
fn leader_waits_twice_as_long_after_a_stall_only_if_entries_arrive_late() {
    for (arrives_late, factor) in [(true, 2), (false, 1)] {
        let mut cluster = Cluster::new(3);
        cluster.elect(1);
        // No entry arrives in time, and only node 1 can win an election.
        cluster.lose(|sent| is_append(sent) || is_vote_request_of_a_follower(sent));
        cluster.propose(1, 7);
        let first_millis = millis_until_step_down(&mut cluster, 1);
        let leads_again = (0..1000).any(|_| {
            cluster.run_millis(10);
            leader(&cluster) == Some(1)
        });
        assert!(leads_again);

        if arrives_late {
            let late = cluster.lost.iter().find(|sent| is_append(sent)).expect("it was sent").clone();
            cluster.deliver(&late);
        }
        let second_millis = millis_until_step_down(&mut cluster, 1);
        // Each wait is rounded up to a heartbeat interval of 60 ms.
        let deviation = second_millis.abs_diff(factor * first_millis);
        assert!(deviation <= 120, "{first_millis} ms, then {second_millis} ms");
    }
}

#[test]
fn leader_commits_in_the_end_although_entries_take_half_a_minute() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.lose(is_vote_request_of_a_follower);
    let before = cluster.node(1).status().commit;
    cluster.propose(1, 7);

    let mut on_the_way = Vec::new();
    let commits = (0..3000).any(|_| {
        cluster.tick(SECOND / 20);
        let now = cluster.now;
        on_the_way
            .extend(cluster.run_dropping(is_append).into_iter().map(|sent| (now.after(30 * SECOND), sent)));
        for (_, sent) in on_the_way.extract_if(.., |(arrives_at, _)| *arrives_at <= now) {
            cluster.deliver(&sent);
        }
        cluster.node(1).status().commit > before
    });
    assert!(commits);
}

#[test]
fn followers_take_over_soon_after_a_long_outage_once_they_reach_each_other() {
    for seconds in [100, 201, 302] {
        let mut cluster = Cluster::new(3);
        cluster.elect(1);
        cluster.lose(|sent| sent.from == 1 && is_append(sent));
        cluster.cuts = vec![(2, 3), (3, 2)];
        cluster.propose(1, 7);
        cluster.advance(seconds * SECOND);

        let before = cluster.node(2).status().commit;
        cluster.cuts.clear();
        cluster.advance(10 * SECOND);
        assert!(cluster.node(2).status().commit > before, "after an outage of {seconds} s");
    }
}

#[test]
fn leader_whose_disk_hangs_ignores_the_slow_sync_of_a_silent_voter() {
    for is_silent in [false, true] {
        let mut cluster = Cluster::new(3);
        cluster.elect(1);
        cluster.host(3).is_disk_stalled = true;
        cluster.propose(1, 7);
        cluster.advance(5 * SECOND);
        cluster.host(3).is_paused = is_silent;
        cluster.host(1).is_disk_stalled = true;
        cluster.propose(1, 8);
        cluster.advance(3 * SECOND);
        let leads = cluster.node(1).status().role == Role::Leader;
        assert_eq!(leads, !is_silent, "it stays only while it hears that no quorum has faster disks");
    }
}

/// Seed 1799068731656 of `raft` with three nodes.
#[test]
fn leader_forgets_the_slow_sync_of_a_follower_that_stores_chunks_again() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.host(3).is_disk_stalled = true;
    cluster.propose(1, 7);
    cluster.advance(6 * SECOND);

    // Node 3 acknowledges that entry at last, but misses the next one.
    cluster.lose(|sent| sent.to == 3 && matches!(sent.message(), Message::AppendEntries { .. }));
    cluster.host(3).is_disk_stalled = false;
    cluster.propose(1, 8);
    cluster.run();
    cluster.compact(1, 1000);
    cluster.heal();

    // It stores some chunks, reports its fast syncs, and stores some more. Then nothing is stored anywhere.
    let is_chunk_after = |sent: &Envelope, end| match sent.message() {
        Message::InstallSnapshot { offset, .. } => offset > end,
        _ => false,
    };
    cluster.advance_dropping(SECOND / 2, |sent| is_chunk_after(sent, 250));
    cluster.lose(move |sent| {
        is_chunk_after(sent, 500) || sent.to == 2 && matches!(sent.message(), Message::AppendEntries { .. })
    });
    cluster.propose(1, 9);
    let millis = millis_until_step_down(&mut cluster, 1);
    assert!(millis < 3000, "{millis} ms");
}
