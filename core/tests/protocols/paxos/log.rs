//! The Multi-Paxos log on three nodes.

use crate::driver::{App, Driver};
use quorate::paxos::synod::Ballot;
use quorate::space::Heap;
use quorate::textbook::multi_paxos::MultiPaxos;
use quorate::textbook::multi_paxos::{Message, Reason};
use quorate::{Batch, ClusterConfig, HostedMachine, Index, Input, Machine, NodeId, Space};
use std::time::Duration;

type Node = MultiPaxos<u32, Heap<3, 8>>;
type Cluster<M> = Driver<M, Events>;

#[derive(Default)]
struct Events(Vec<String>);

impl<M: HostedMachine> App<M> for Events {
    fn on_event(&mut self, event: &M::Event<'_>) -> Option<M::Request> {
        self.0.push(format!("{event:?}"));
        None
    }
}

pub fn config<S: Space>(id: NodeId, nodes: &[NodeId]) -> ClusterConfig<S> {
    ClusterConfig::new(id, nodes, Duration::from_millis(300))
}

fn leader(cluster: &mut Cluster<Node>) -> u64 {
    cluster.advance(Duration::from_secs(2));
    let mut connected = cluster.up().filter(|id| !cluster.isolated.contains(id));
    connected.find(|&id| cluster.node(id).is_leader()).expect("a node leads")
}

#[test]
fn new_leader_completes_the_entries_of_its_predecessor() {
    let mut cluster = Cluster::<Node>::of(3, config);
    let first = leader(&mut cluster);
    cluster.request(first, 10);
    assert!(cluster.deliver_first(), "one node gets the first command");
    cluster.request(first, 11);
    cluster.isolated.push(first);
    let second = leader(&mut cluster);
    let index = cluster.request(second, 12);
    assert_eq!(index, Index::new(2), "the first command is kept");
    cluster.isolated.clear();
    cluster.advance(Duration::from_secs(2));
    assert!(cluster.up().all(|id| cluster.node(id).last() >= index));
}

#[test]
fn candidate_keeps_the_entry_with_the_highest_ballot() {
    let mut cluster = Cluster::<Node>::of(3, config);
    let first = leader(&mut cluster);
    cluster.isolated.push(first);
    cluster.request(first, 10);
    let second = leader(&mut cluster);
    cluster.request(second, 20);
    assert!(
        cluster.deliver_first() && cluster.deliver_first(),
        "a majority has accepted it, and nobody knows"
    );

    let third = 6 - first - second;
    cluster.isolated = vec![second];
    cluster.now = cluster.now.after(Duration::from_secs(2));
    cluster.wake(third);
    cluster.advance(Duration::from_millis(100));
    assert!(cluster.node(third).is_leader());
    assert_eq!(cluster.app(first).0, ["Chosen { index: Index(1), command: 20 }"]);
}

#[test]
fn candidate_that_lacks_many_entries_has_time_to_receive_them() {
    type Node = MultiPaxos<u32, Heap<3, 2048>>;
    let mut cluster = Cluster::<Node>::of(3, config);
    cluster.isolated = vec![3];
    cluster.advance(Duration::from_secs(2));
    let first = (1..3).find(|&id| cluster.node(id).is_leader()).expect("a node leads");
    for command in 0..2000 {
        cluster.request(first, command);
    }
    cluster.advance(Duration::from_secs(1));
    cluster.isolated = vec![first];
    cluster.now = cluster.now.after(Duration::from_secs(2));
    cluster.wake(3);
    // A message takes 20 ms.
    for _ in 0..200 {
        cluster.deliver_first();
        cluster.now = cluster.now.after(Duration::from_millis(20));
        cluster.wake(3);
    }
    assert!(cluster.node(3).is_leader());
}

#[test]
fn deposed_leader_gives_its_successor_time() {
    let mut cluster = Cluster::<Node>::of(3, config);
    let first = leader(&mut cluster);
    cluster.isolated.push(first);
    leader(&mut cluster);
    cluster.isolated.clear();
    while cluster.node(first).is_leader() {
        cluster.tick(Duration::from_millis(1));
        cluster.deliver_first();
    }
    let (now, deadline) = (cluster.now, cluster.node(first).deadline().expect("a follower has a timer"));
    assert!(deadline >= now.after(Duration::from_millis(300)), "one timeout or more");
}

#[test]
fn full_log_and_followers_refuse_commands() {
    let mut cluster = Cluster::<Node>::of(3, config);
    let leader = leader(&mut cluster);
    for command in 0..8 {
        cluster.request(leader, command);
    }
    let refusal = cluster.try_request(leader, 9).expect_err("the log is full");
    assert_eq!((refusal.request, refusal.reason), (9, Reason::LogFull));
    cluster.run();
    let refusal = cluster.try_request(leader % 3 + 1, 9).expect_err("it follows");
    assert_eq!((refusal.request, refusal.reason), (9, Reason::NotLeader(Some(NodeId::new(leader)))));
}

#[test]
fn ballot_of_another_node_is_ignored() {
    let mut cluster = Cluster::<Node>::of(3, config);
    let (now, after, chosen) = (cluster.now, Index::default(), Index::default());
    let message = || Message::Accept { ballot: Ballot::ZERO.next(2), after, entries: Batch::empty(), chosen };
    let node = cluster.node_mut(1);
    node.handle(now, Input::Message { from: NodeId::new(3), message: message() });
    assert_eq!(node.promised(), Ballot::ZERO);
    node.handle(now, Input::Message { from: NodeId::new(2), message: message() });
    assert_eq!(node.promised(), Ballot::ZERO.next(2));
}

#[test]
fn ballot_below_the_promise_is_refused() {
    let (mut cluster, after) = (Cluster::<Node>::of(3, config), Index::default());
    cluster.receive(3, 1, Message::Prepare { ballot: Ballot::ZERO.next(3), after });
    cluster.drain(1);
    let (ballot, entries) = (Ballot::ZERO.next(2), Batch::empty());
    cluster.receive(2, 1, Message::Accept { ballot, after, entries, chosen: after });
    cluster.drain(1);
    let answers: Vec<_> = cluster.sent.iter().map(|sent| sent.decode::<Node>()).collect();
    assert!(matches!(answers[..], [Message::Promise { .. }, Message::Conflict(_)]), "{answers:?}");
}
