//! Clients that change one account without a pause, while a transaction locks it for a moment.

use super::cluster::{Cluster, group, pay};
use crate::driver::assert_outcome;
use quorate::transaction::{Outcome, Request, Ticket};
use quorate_support::bank::{BankWriteSet, Pay};

/// Clients of all nodes. Each sends its next command when it has the reply to the last one.
struct Clients {
    cluster: Cluster,
    pending: Vec<(u64, Ticket)>,
}

impl Clients {
    /// Commands of all clients queue while a transaction locks the account. A second later it is long over.
    fn after_a_transaction() -> Self {
        let mut cluster = Cluster::new(3, 2);
        let ticket = cluster.transact(1, &[(0, pay(1, -1)), (1, pay(1, 1))]);
        cluster.deliver_until(|cluster| cluster.node(0).in_doubt().next().is_some());
        let pending = (0..30).map(|client| (client % 3, Self::request(&mut cluster, client % 3))).collect();
        let mut clients = Self { cluster, pending };
        clients.run(1_000);
        assert!(matches!(clients.cluster.outcome(1, ticket), Some(Outcome::Committed { .. })));
        assert!((0..3).all(|at| clients.cluster.node(at).counters().commands_queued > 0));
        clients
    }

    fn request(cluster: &mut Cluster, at: u64) -> Ticket {
        cluster.request(at, Request::Command { group: group(0), command: Pay { account: 1, amount: 1 } })
    }

    /// Runs the clients for a while. Returns the commands that completed, and the log entries of their group.
    fn run(&mut self, millis: u64) -> (u64, u64) {
        let Self { cluster, pending } = self;
        let last = |cluster: &Cluster| {
            let group = cluster.node(0).groups().get(group(0)).expect("it is hosted");
            group.status().last.get()
        };
        let (first, mut completed) = (last(cluster), 0);
        for _ in 0..millis / 10 {
            cluster.run_millis(10);
            for (at, ticket) in pending.iter_mut() {
                match cluster.outcome(*at, *ticket) {
                    Some(Outcome::Applied { .. }) => *ticket = Self::request(cluster, *at),
                    Some(outcome) => panic!("{outcome:?}"),
                    None => continue,
                }
                completed += 1;
            }
        }
        (completed, last(cluster) - first)
    }
}

#[test]
fn commands_take_one_entry_again_after_a_transaction() {
    let mut clients = Clients::after_a_transaction();
    let (completed, entries) = clients.run(1_000);
    assert_eq!((completed, entries), (3_000, 3_000));
}

#[test]
fn crash_of_a_follower_does_not_delay_the_commands_of_others() {
    let mut clients = Clients::after_a_transaction();
    clients.cluster.crash(2);
    clients.pending.retain(|(at, _)| *at != 2);
    let (completed, _) = clients.run(200);
    assert_eq!(completed, 20 * 20);
}

/// A command of node 2 is queued behind a transaction, whose decision is delayed.
fn with_queued_command() -> Cluster {
    let mut cluster = Cluster::new(3, 2);
    let write_sets = [(0, pay(1, -1)), (1, pay(1, 1))];
    // Opens the sessions.
    cluster.transact(1, &write_sets);
    cluster.run_millis(200);
    cluster.transact(1, &write_sets);
    cluster.deliver_until(|cluster| cluster.node(0).in_doubt().next().is_some());
    cluster.cuts.push((1, 0));
    Clients::request(&mut cluster, 2);
    cluster.run();
    assert_eq!(cluster.node(2).counters().commands_queued, 1);
    cluster
}

#[test]
fn queries_do_not_wait_for_a_queued_command() {
    let mut cluster = with_queued_command();
    cluster.crash(2);
    cluster.deliver_delayed();
    cluster.run_millis(100);
    let query = cluster.request(1, Request::Query { group: group(0), query: 1 });
    cluster.run_millis(50);
    assert_outcome!(cluster, 1, query, Outcome::Queried(98));
}

#[test]
fn commands_that_are_held_back_keep_their_order() {
    let mut cluster = with_queued_command();
    let first = cluster.transact(2, &[(0, BankWriteSet::ReadBalances(vec![1, 2]))]);
    let second = Request::Command { group: group(0), command: Pay { account: 2, amount: 1 } };
    let second = cluster.request(2, second);
    cluster.deliver_delayed();
    cluster.run_millis(200);
    assert_eq!(cluster.node(2).counters().commands_held, 2);
    assert_outcome!(cluster, 2, first, Outcome::Committed { results } if *results == [[99, 100]]);
    assert_outcome!(cluster, 2, second, Outcome::Applied { reply: 101, .. });
}
