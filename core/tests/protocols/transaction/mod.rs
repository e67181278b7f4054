//! Transactions across groups, tested through `Machine` only.

mod bytes;
mod cluster;
mod commit_group;
mod hot_key;
mod invalid_snapshots;
mod scenarios;

use crate::driver::assert_outcome;
use cluster::{Cluster, group, pay};
use quorate::transaction::{Failure, Outcome, Reason, Request};
use quorate_support::bank::{BankWriteSet, Overdrawn, Pay};

#[test]
fn preferred_leaders_are_spread_over_the_nodes() {
    let cluster = Cluster::new(3, 6);
    let leaders: Vec<_> = (0..6).map(|number| cluster.leader(number)).collect();
    assert_eq!(leaders, [0, 1, 2, 0, 1, 2].map(Some));
}

#[test]
fn multi_group_transfer_commits_in_both_groups() {
    let mut cluster = Cluster::new(3, 3);
    let ticket = cluster.transact(1, &[(0, pay(1, -30)), (2, pay(2, 30))]);
    cluster.run();
    assert_outcome!(cluster, 1, ticket, Outcome::Committed { results } if *results == [[70], [130]]);
    cluster.run_millis(1_000);
    for at in 0..3 {
        assert_eq!((cluster.balance(at, 0, 1), cluster.balance(at, 2, 2)), (70, 130));
    }
    assert!(cluster.is_idle());
}

#[test]
fn abort_vote_of_one_group_aborts_all() {
    let mut cluster = Cluster::new(3, 3);
    let ticket = cluster.transact(0, &[(0, pay(1, 130)), (1, pay(2, -130))]);
    cluster.run();
    let outcome = cluster.outcome(0, ticket);
    assert!(matches!(outcome, Some(Outcome::Aborted { group: at, reason: Overdrawn }) if *at == group(1)));
    cluster.run_millis(1_000);
    assert_eq!((cluster.balance(2, 0, 1), cluster.balance(2, 1, 2)), (100, 100));
    assert!(cluster.is_idle());
}

#[test]
fn queued_requests_run_after_the_transaction() {
    let mut cluster = Cluster::new(3, 2);
    let ticket = cluster.transact(0, &[(0, pay(1, -30)), (1, pay(2, 30))]);
    let command =
        cluster.request(0, Request::Command { group: group(0), command: Pay { account: 1, amount: 1 } });
    let query = cluster.request(0, Request::Query { group: group(0), query: 1 });
    let again = cluster.transact(2, &[(1, pay(2, 5)), (0, pay(1, -5))]);
    cluster.run_millis(2_000);
    assert_outcome!(cluster, 0, ticket, Outcome::Committed { .. });
    assert_outcome!(cluster, 0, command, Outcome::Applied { .. });
    assert_outcome!(cluster, 0, query, Outcome::Queried(_));
    assert_outcome!(cluster, 2, again, Outcome::Committed { .. });
    assert_eq!((cluster.balance(1, 0, 1), cluster.balance(1, 1, 2)), (66, 135));
    cluster.run_millis(1_000);
    assert!(cluster.is_idle());
}

#[test]
fn conflicting_transactions_all_commit() {
    let mut cluster = Cluster::new(3, 3);
    let mut tickets = Vec::new();
    for round in 0..10 {
        for at in 0..3 {
            let (from, to) = ((at + round) % 3, (at + round + 1) % 3);
            tickets.push((at, cluster.transact(at, &[(from, pay(0, -1)), (to, pay(0, 1))])));
            cluster
                .request(at, Request::Command { group: group(from), command: Pay { account: 0, amount: 0 } });
        }
    }
    cluster.run_millis(5_000);
    for (at, ticket) in tickets {
        assert_outcome!(cluster, at, ticket, Outcome::Committed { .. });
    }
    assert_eq!((0..3).map(|number| cluster.balance(0, number, 0)).sum::<i64>(), 300);
    cluster.run_millis(1_000);
    assert!(cluster.is_idle());
}

/// Checks that a transfer by node 0 took effect in both groups or in none, on all running nodes, and that the
/// outcome agrees if there was one.
fn assert_atomic(
    cluster: &mut Cluster,
    ticket: quorate::transaction::Ticket,
    up: &[u64],
    when: &str,
) -> bool {
    let balances = (cluster.balance(up[0], 1, 1), cluster.balance(up[0], 2, 2));
    for &at in up {
        assert_eq!((cluster.balance(at, 1, 1), cluster.balance(at, 2, 2)), balances, "{when}");
    }
    let is_done = balances == (70, 130);
    assert!(is_done || balances == (100, 100), "{when}: {balances:?}");
    match cluster.outcome(0, ticket) {
        Some(Outcome::Committed { .. }) => assert!(is_done, "{when}: reported as committed, but not applied"),
        Some(Outcome::Aborted { .. } | Outcome::Failed(Failure::LockTimeout | Failure::CapacityExceeded)) => {
            assert!(!is_done, "{when}: applied, but not reported as committed");
        }
        Some(_) | None => {}
    }
    assert!(cluster.is_idle(), "{when}");
    is_done
}

/// Runs a transfer for each node and each number of messages after which the node crashes.
fn crash_after_each_message(back_after: u64, mut check: impl FnMut(&mut Cluster, u64, bool)) {
    for victim in 0..3 {
        for count in 0..70 {
            let mut cluster = Cluster::new(3, 3);
            let ticket = cluster.transact(0, &[(1, pay(1, -30)), (2, pay(2, 30))]);
            for _ in 0..count {
                cluster.deliver_first();
            }
            cluster.crash(victim);
            cluster.run_millis(back_after);
            if back_after < 10_000 {
                cluster.restart(victim);
            }
            cluster.run_millis(10_000);
            let up: Vec<_> = cluster.up().collect();
            let when = format!("node {victim} after {count} messages");
            let is_done = assert_atomic(&mut cluster, ticket, &up, &when);
            check(&mut cluster, victim, is_done);
        }
    }
}

#[test]
fn transaction_is_atomic_whichever_node_crashes() {
    let mut ends = [0; 2];
    crash_after_each_message(10_000, |cluster, victim, is_done| {
        ends[usize::from(is_done)] += 1;
        cluster.restart(victim);
        cluster.run_millis(3_000);
        let ticket = cluster.transact(
            0,
            &[(1, BankWriteSet::ReadBalances(vec![1])), (2, BankWriteSet::ReadBalances(vec![2]))],
        );
        cluster.run_millis(100);
        let results = if is_done { [[70], [130]] } else { [[100], [100]] };
        assert_outcome!(cluster, 0, ticket, Outcome::Committed { results: reported } if *reported == results);
    });
    assert!(ends[0] > 5 && ends[1] > 5, "both ends are met: {ends:?}");
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn transaction_is_atomic_whichever_node_restarts() {
    crash_after_each_message(100, |_, _, _| {});
}

#[test]
fn transaction_is_atomic_after_all_nodes_restart() {
    for count in 0..70 {
        let mut cluster = Cluster::new(3, 3);
        let ticket = cluster.transact(0, &[(1, pay(1, -30)), (2, pay(2, 30))]);
        for _ in 0..count {
            cluster.deliver_first();
        }
        let was_reported = matches!(cluster.outcome(0, ticket), Some(Outcome::Committed { .. }));
        (0..3).for_each(|at| cluster.crash(at));
        cluster.in_flight.clear();
        (0..3).for_each(|at| cluster.restart(at));
        cluster.run_millis(10_000);
        let is_done = assert_atomic(&mut cluster, ticket, &[0, 1, 2], &format!("after {count} messages"));
        assert!(is_done || !was_reported, "after {count} messages: reported, but not applied");
    }
}

#[test]
fn wound_wait_resolves_a_deadlock_and_both_commit() {
    let mut cluster = Cluster::new(3, 2);
    // Each transaction is prepared in one group, and needs the lock that the other holds.
    let [first, second] =
        [(0, 1), (1, 0)].map(|(from, to)| cluster.transact(from, &[(from, pay(1, -1)), (to, pay(1, 1))]));
    cluster.run_millis(1_000);
    for (at, ticket) in [(0, first), (1, second)] {
        assert_outcome!(cluster, at, ticket, Outcome::Committed { .. });
    }
    cluster.run_millis(1_000);
    assert!(cluster.is_idle());
}

#[test]
fn conflicting_commands_of_one_node_keep_their_order() {
    let mut cluster = Cluster::new(3, 2);
    cluster.transact(1, &[(0, pay(1, -30)), (1, pay(1, 30))]);
    let tickets: Vec<_> = (0..20)
        .map(|_| {
            for _ in 0..3 {
                cluster.deliver_first();
            }
            cluster.request(2, Request::Command { group: group(0), command: Pay { account: 1, amount: 1 } })
        })
        .collect();
    cluster.run_millis(4_000);
    // Several commands can be applied by one entry; each of them adds to the balance.
    let applied: Vec<_> = tickets
        .iter()
        .map(|&ticket| match cluster.outcome(2, ticket) {
            Some(Outcome::Applied { reply, entry }) => (entry.index, *reply),
            other => panic!("{other:?}"),
        })
        .collect();
    assert!(applied.is_sorted(), "{applied:?}");
}

#[test]
fn heuristic_decision_applies_and_mixed_outcome_is_reported() {
    for commit in [false, true] {
        let mut cluster = Cluster::new(3, 3);
        cluster.transact(0, &[(1, pay(1, -30)), (2, pay(2, 30))]);
        cluster.deliver_until(|cluster| cluster.node(2).in_doubt().next().is_some());
        // The coordinator crashes before the commit group decides.
        cluster.crash(0);
        cluster.in_flight.retain(|envelope| envelope.from != 0);
        cluster.run_millis(500);
        let in_doubt = cluster.node(1).in_doubt().next().expect("it is in doubt");
        assert_eq!(
            (in_doubt.group, in_doubt.commit_group),
            (group(2), group(1)),
            "the commit group has no prepared state"
        );
        let tx = in_doubt.tx;
        let ticket = cluster.request(1, Request::DecideHeuristically { group: group(2), tx, commit });
        cluster.run_millis(100);
        assert_outcome!(cluster, 1, ticket, Outcome::HeuristicDecision(Some(forced)) if *forced == commit);
        assert_eq!(cluster.balance(1, 2, 2), if commit { 130 } else { 100 });
        let doubt: Vec<_> = cluster.node(1).in_doubt().collect();
        assert!(doubt.iter().any(|doubt| doubt.group == group(2) && doubt.heuristic_commit == Some(commit)));
        cluster.run_millis(10_000);
        // Without a decision the transaction is aborted.
        assert_eq!(cluster.balance(1, 1, 1), 100);
        assert_eq!(cluster.app(1).heuristic_mixed, Vec::from_iter(commit.then_some(false)));
        assert!(cluster.is_idle());
        cluster.crash(1);
        cluster.restart(1);
        cluster.run_millis(10_000);
        assert_eq!(cluster.app(1).heuristic_mixed.last(), commit.then_some(&true));
    }
}

#[test]
fn invalid_requests_are_handed_back_with_a_reason() {
    let mut cluster = Cluster::new(3, 2);
    let mut refused = |write_sets: Vec<(u64, BankWriteSet)>| {
        let write_sets: Vec<_> =
            write_sets.into_iter().map(|(number, write_set)| (group(number), write_set)).collect();
        let count = write_sets.len();
        let refusal = cluster.offer(0, Request::Transact { write_sets }).expect_err("bad");
        assert!(matches!(refusal.request, Request::Transact { write_sets } if write_sets.len() == count));
        refusal.reason
    };
    assert_eq!(refused(vec![]), Reason::NoParticipants);
    assert_eq!(refused(vec![(0, pay(1, 1)), (0, pay(2, 1))]), Reason::DuplicateParticipant(group(0)));
    assert_eq!(refused(vec![(0, pay(1, 1)), (7, pay(2, 1))]), Reason::NotHosted(group(7)));
    assert_eq!(refused(vec![(7, pay(1, 1))]), Reason::NotHosted(group(7)));
    assert_eq!(
        refused((0..65).map(|number| (number, pay(1, 1))).collect()),
        Reason::TooManyParticipants { limit: 64 }
    );
}
