//! Sessions: their order, their acknowledgements, and their eviction.

use super::*;

#[test]
fn command_of_an_evicted_session_is_not_applied_again() {
    let mut cluster = Cluster::new();
    let session = cluster.open(1, 1);
    cluster.submit(1, session, 1, 0);
    for client in 2..=3 {
        cluster.open(1, client);
    }
    let again = cluster.submit(1, session, 1, 0);
    assert!(matches!(again, Outcome::Failed(Failure::SessionExpired)), "{again:?}");
    assert!(matches!(cluster.request_outcome(1, Request::Query(())), Outcome::Queried(1)));
}

#[test]
fn node_reopens_its_evicted_session() {
    let mut cluster = Cluster::new();
    cluster.add(1, 1);
    for client in 2..=3 {
        cluster.open(2, client);
    }
    assert_eq!(cluster.add(1, 1), 2);
}

#[test]
fn command_of_session_zero_does_not_fail_an_own_command() {
    let mut cluster = Cluster::new();
    let id = cluster.follower();
    let (session, sequence, acknowledged) = (SessionId::new(0), Sequence::new(1), Sequence::new(0));
    let invalid =
        cluster.request(id, Request::Submit { session, sequence, acknowledged, command: SumCommand::Add(7) });
    assert_eq!(cluster.add(id, 1), 1, "it waits for the node's own session meanwhile");
    assert_outcome!(cluster, id, invalid, Outcome::Failed(Failure::SessionExpired));
    assert_eq!(cluster.add(id, 1), 2);
}

#[test]
fn acknowledged_command_is_not_applied_again() {
    let mut cluster = Cluster::new();
    let session = cluster.open(1, 1);
    cluster.submit(1, session, 1, 0);
    cluster.submit(1, session, 2, 1);
    let again = cluster.submit(1, session, 1, 1);
    assert!(matches!(again, Outcome::Failed(Failure::OutOfOrder)), "{again:?}");
    assert!(matches!(cluster.request_outcome(1, Request::Query(())), Outcome::Queried(2)));
}

#[test]
fn commands_of_a_session_are_applied_in_order() {
    let mut cluster = Cluster::new();
    let session = cluster.open(1, 1);
    let later = Request::Submit {
        session,
        sequence: Sequence::new(2),
        acknowledged: Sequence::new(0),
        command: SumCommand::Add(9),
    };
    let late = cluster.request(1, later);
    cluster.advance(Duration::from_millis(100));
    assert!(cluster.hosts[&1].outcomes.is_empty(), "its predecessor is missing");
    assert!(matches!(cluster.submit(1, session, 1, 0), Outcome::Applied { reply: 1, .. }));
    cluster.advance(Duration::from_secs(1));
    assert_outcome!(cluster, 1, late, Outcome::Applied { reply: 10, .. });
}

#[test]
fn client_can_retry_a_timed_out_sequence_number() {
    let mut cluster = Cluster::new();
    cluster.add(1, 1);
    let session = cluster.open(2, 77);
    cluster.isolated = vec![1];
    cluster.request(1, Request::Command(SumCommand::Add(5)));
    let (sequence, acknowledged, command) = (Sequence::new(1), Sequence::new(0), SumCommand::Add(1));
    let given_up = cluster.request(1, Request::Submit { session, sequence, acknowledged, command });
    cluster.advance(Duration::from_secs(8));
    assert_outcome!(cluster, 1, given_up, Outcome::Failed(Failure::TimedOut));
    cluster.isolated.clear();
    cluster.advance(Duration::from_secs(3));
    let again = cluster.submit(2, session, 1, 0);
    assert!(matches!(again, Outcome::Applied { .. }), "{again:?}");
}

#[test]
fn failed_command_is_not_applied_under_the_next_session() {
    let mut cluster = Cluster::new();
    cluster.add(1, 1);
    let session = cluster.open(2, 77);
    // Its predecessor never arrives, so it remains ahead of later requests.
    let (sequence, acknowledged, command) = (Sequence::new(2), Sequence::new(0), SumCommand::Add(1000));
    cluster.request(1, Request::Submit { session, sequence, acknowledged, command });
    cluster.advance(Duration::from_millis(50));
    cluster.isolated = vec![1];
    let expired = cluster.request(1, Request::Command(SumCommand::Add(5)));
    // Opening this session removes the own session of node 1.
    let other = cluster.open(2, 78);
    assert_ne!(other, session);
    cluster.isolated.clear();
    cluster.advance(Duration::from_secs(2));
    assert_outcome!(cluster, 1, expired, Outcome::Failed(Failure::SessionExpired));
    let next = cluster.request(1, Request::Command(SumCommand::Add(100)));
    cluster.advance(Duration::from_millis(1500));
    assert_outcome!(cluster, 1, next, Outcome::Applied { reply: 101, .. });
    assert_eq!(cluster.node(1).application().total, 101, "a completed command has no second effect");
}
