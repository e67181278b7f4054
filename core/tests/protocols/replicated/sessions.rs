//! Sessions: their order, their acknowledgements, and their eviction.
//!
//! Most tests play a follower: they send the leader the operations that its session would forward.

use super::*;
use quorate::LimitsHash;

impl Cluster {
    fn open(&mut self, client_id: u64) -> SessionId {
        let leader = self.leader();
        self.forward(leader, &[LogOperation::OpenSession { client_id, limits: LimitsHash::NONE }]);
        let session = SessionId::new(self.node(leader).last_entry().index.get());
        self.run();
        session
    }

    /// Forwards operations together, and returns the total after them.
    fn total_after(&mut self, operations: &[LogOperation<SumCommand>]) -> u64 {
        let leader = self.leader();
        self.forward(leader, operations);
        self.advance(Duration::from_millis(100));
        self.node(leader).application().total
    }
}

/// A command that adds 1.
fn increment(session: SessionId, sequence: u64, acknowledged: u64) -> LogOperation<SumCommand> {
    LogOperation::Apply {
        session,
        sequence: Sequence::new(sequence),
        acknowledged: Sequence::new(acknowledged),
        command: Some(SumCommand::Add(1)),
    }
}

#[test]
fn command_that_is_in_the_log_twice_is_applied_once() {
    let mut cluster = Cluster::new();
    let session = cluster.open(1);
    assert_eq!(cluster.total_after(&[increment(session, 1, 0), increment(session, 1, 0)]), 1);
}

#[test]
fn repeated_opening_keeps_the_session() {
    let mut cluster = Cluster::new();
    let session = cluster.open(1);
    let unused = cluster.open(1);
    assert_eq!(cluster.total_after(&[increment(unused, 1, 0)]), 0);
    assert_eq!(cluster.total_after(&[increment(session, 1, 0)]), 1);
}

#[test]
fn command_of_an_evicted_session_is_not_applied_again() {
    let mut cluster = Cluster::new();
    let session = cluster.open(1);
    assert_eq!(cluster.total_after(&[increment(session, 1, 0)]), 1);

    cluster.open(2);
    cluster.open(3);
    assert_eq!(cluster.total_after(&[increment(session, 1, 0)]), 1);
}

#[test]
fn node_reopens_its_evicted_session() {
    let mut cluster = Cluster::new();
    cluster.add(1, 1);
    cluster.open(2);
    cluster.open(3);
    cluster.advance(Duration::from_millis(100));
    assert_eq!(cluster.add(1, 1), 2);
}

#[test]
fn acknowledged_command_is_not_applied_again() {
    let mut cluster = Cluster::new();
    let session = cluster.open(1);
    assert_eq!(cluster.total_after(&[increment(session, 1, 0), increment(session, 2, 1)]), 2);
    assert_eq!(cluster.total_after(&[increment(session, 1, 0), increment(session, 1, 1)]), 2);
}

#[test]
fn commands_of_a_session_are_applied_in_order() {
    let mut cluster = Cluster::new();
    let session = cluster.open(1);
    assert_eq!(cluster.total_after(&[increment(session, 2, 0)]), 0, "its predecessor is missing");
    assert_eq!(cluster.total_after(&[increment(session, 1, 0), increment(session, 2, 0)]), 2);
}

#[test]
fn lost_command_is_resent_before_its_successor() {
    let mut cluster = Cluster::new();
    let follower = cluster.follower();
    cluster.add(follower, 1);

    let lost = cluster.request(follower, Request::Command(SumCommand::Add(10)));
    cluster.in_flight.clear();
    let next = cluster.request(follower, Request::Command(SumCommand::Add(100)));
    cluster.advance(Duration::from_secs(2));

    assert_outcome!(cluster, follower, lost, Outcome::Applied { reply: 11, .. });
    assert_outcome!(cluster, follower, next, Outcome::Applied { reply: 111, .. });
}

#[test]
fn snapshot_contains_the_cached_replies() {
    let mut cluster = Cluster::new();
    let session = cluster.open(1);
    cluster.total_after(&[increment(session, 1, 0)]);
    for _ in 0..40 {
        cluster.add(2, 1);
    }
    assert!(cluster.hosts.values().all(|host| !host.disk.snapshots.is_empty()), "the log was compacted");

    for id in 1..=3 {
        cluster.restart(id);
    }
    cluster.advance(Duration::from_secs(2));
    assert_eq!(cluster.total_after(&[increment(session, 1, 0)]), 41);
}

#[test]
fn snapshot_completes_the_commands_that_it_covers() {
    let mut cluster = Cluster::new();
    let (leader, follower) = (cluster.leader(), cluster.follower());
    cluster.add(follower, 1);

    // The leader gets both commands, and the follower none of their entries.
    let tickets =
        [10, 100].map(|number| cluster.request(follower, Request::Command(SumCommand::Add(number))));
    cluster.lose(move |sent| sent.to == follower);
    cluster.run();
    for _ in 0..40 {
        cluster.pad_log(leader, 1);
        cluster.advance(Duration::from_millis(30));
    }
    cluster.heal();
    cluster.advance(Duration::from_secs(2));

    assert_eq!(cluster.app(follower).loaded_snapshots.len(), 1);
    assert_outcome!(cluster, follower, tickets[0], Outcome::Applied { reply: 11, .. });
    assert_outcome!(cluster, follower, tickets[1], Outcome::Applied { reply: 111, .. });
}

#[test]
fn failed_command_is_not_applied_under_the_next_session() {
    let mut cluster = Cluster::new();
    let follower = cluster.follower();
    cluster.add(follower, 1);

    cluster.isolated = vec![follower];
    let in_doubt = cluster.request(follower, Request::Command(SumCommand::Add(5)));
    cluster.open(77);
    cluster.open(78);
    cluster.isolated.clear();
    cluster.advance(Duration::from_secs(2));
    assert_outcome!(cluster, follower, in_doubt, Outcome::Failed(Failure::SessionExpired));

    assert_eq!(cluster.add(follower, 100), 101);
}
