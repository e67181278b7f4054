//! Groups of Raft without an application.

use crate::driver::{App, Driver, Envelope, node};
use quorate::groups::Groups;
use quorate::multi_raft::{GroupMachine, Message, MultiRaft, Request, Settings, WithGroup};
use quorate::raft::{self, Config, Event, Role, WantedMember, WantedRole};
use quorate::space::Heap;
use quorate::{DurableMachine, GroupId, Input, Instant, Machine, Output, Raft, StoredState};
use std::time::Duration;

/// The members can change.
type Space = Heap<5, 16, 16>;
type Node = MultiRaft<Raft<u64, Space>>;
type Cluster = Driver<Node, Reads>;

const GROUP: GroupId = GroupId::new(7);

/// Number of reads that may be served.
#[derive(Default)]
struct Reads(usize);

impl App<Node> for Reads {
    fn on_event(&mut self, event: &WithGroup<Event<'_, u64>>) -> Option<Request<raft::Request<u64>>> {
        self.0 += usize::from(matches!(event.inner, Event::Readable { .. }));
        None
    }
}

impl Cluster {
    fn quiescent(adjust: impl Fn(&mut Config<Space>)) -> Self {
        Self::with_nodes(3, None, adjust)
    }

    /// A quiescent group on `count` nodes.
    fn with_nodes(count: u64, preferred_leader: Option<u64>, adjust: impl Fn(&mut Config<Space>)) -> Self {
        let mut cluster = Self::of(count, |id, ids| {
            let mut config = Config::new(id, ids);
            adjust(&mut config);
            let preferred_leaders = preferred_leader.map(|id| (GROUP, node(id))).into_iter().collect();
            Settings { preferred_leaders, ..Settings::new([(GROUP, config)]) }
        });
        cluster.advance(Duration::from_secs(5));
        assert!(cluster.up().all(|id| cluster.node(id).is_quiescent(GROUP)));
        cluster
    }

    fn leader(&self) -> u64 {
        let role = |id| self.node(id).get(GROUP).map(|raft| raft.status().role);
        self.up().find(|&id| role(id) == Some(Role::Leader)).expect("somebody leads")
    }
}

#[test]
fn group_with_a_pending_read_stays_active() {
    let mut cluster = Cluster::quiescent(|_| {});
    let leader = cluster.leader();
    let follower = leader % 3 + 1;
    let request = |request| Request { group: GROUP, request };
    cluster.offer(leader, request(raft::Request::Propose(1))).expect("it leads");
    let asks = |envelope: &Envelope| {
        let message = envelope.decode::<Node>();
        matches!(message, Message::Group { message: raft::Message::ReadIndex { .. }, .. })
    };
    cluster.advance_dropping(Duration::from_millis(50), asks);
    cluster.offer(follower, request(raft::Request::Read)).expect("there is capacity");
    cluster.advance_dropping(Duration::from_millis(800), asks);
    assert!(!cluster.node(follower).is_quiescent(GROUP), "its requests for a read index are lost");
    cluster.advance(Duration::from_secs(2));
    assert!(cluster.hosts.iter().all(|(&id, host)| host.app.0 == usize::from(id == follower)));
    assert!(cluster.up().all(|id| cluster.node(id).is_quiescent(GROUP)));
}

#[test]
fn group_with_an_uncommitted_entry_stays_active() {
    let mut cluster = Cluster::quiescent(|config| config.check_quorum = false);
    let leader = cluster.leader();
    (1..=3).filter(|&at| at != leader).for_each(|at| cluster.host(at).is_paused = true);
    let request = Request { group: GROUP, request: raft::Request::Propose(1) };
    cluster.offer(leader, request).expect("it leads");
    cluster.advance(Duration::from_secs(10));
    assert_eq!(cluster.leader(), leader, "nothing makes it step down");
    assert!(!cluster.node(leader).is_quiescent(GROUP));
}

#[test]
fn follower_that_missed_the_commit_of_an_entry_cannot_quiesce() {
    let mut cluster = Cluster::quiescent(|_| {});
    let leader = cluster.leader();
    let can_quiesce = |cluster: &Cluster| {
        let follower = cluster.node(leader % 3 + 1).get(GROUP).expect("it is hosted");
        follower.quiescent_state(&|_| false).is_some()
    };
    let is_heartbeat = |envelope: &Envelope| {
        let message = envelope.decode::<Node>();
        let Message::Group { message, .. } = message else { return false };
        matches!(message, raft::Message::AppendEntries { entries, .. } if entries.is_empty())
    };
    let request = Request { group: GROUP, request: raft::Request::Propose(1) };
    cluster.offer(leader, request).expect("it leads");
    cluster.advance_dropping(Duration::from_millis(10), is_heartbeat);
    assert!(!can_quiesce(&cluster), "it has the entry, and has not applied it");
    cluster.advance(Duration::from_millis(100));
    assert!(can_quiesce(&cluster));
}

/// Proposes a command every twelve seconds, for a minute.
fn propose_now_and_then(cluster: &mut Cluster) {
    for value in 0..5 {
        let leader = cluster.leader();
        let request = Request { group: GROUP, request: raft::Request::Propose(value) };
        cluster.offer(leader, request).expect("it leads");
        cluster.advance(Duration::from_secs(12));
        assert!(cluster.node(leader).is_quiescent(GROUP));
    }
}

#[test]
fn leadership_is_not_transferred_to_an_absent_node() {
    let mut cluster = Cluster::with_nodes(5, Some(5), |_| {});
    assert_eq!(cluster.leader(), 5);
    cluster.host(5).is_paused = true;
    cluster.advance(Duration::from_secs(5));
    cluster.sent.clear();
    propose_now_and_then(&mut cluster);
    for sent in &cluster.sent {
        let Message::Group { message, .. } = sent.decode::<Node>() else { continue };
        assert!(!matches!(message, raft::Message::TimeoutNow { .. }));
    }
}

#[test]
fn leadership_transfer_needs_a_majority_that_includes_the_leader() {
    let preferred_leader = 1;
    let mut cluster = Cluster::with_nodes(3, Some(preferred_leader), |_| {});
    assert_eq!(cluster.leader(), preferred_leader);
    // The preferred leader pauses, and another node takes over. Then the third node crashes.
    cluster.host(preferred_leader).is_paused = true;
    cluster.advance(Duration::from_secs(5));
    let leader = cluster.leader();
    cluster.host(preferred_leader).is_paused = false;
    cluster.host(6 - preferred_leader - leader).is_paused = true;
    cluster.advance(Duration::from_secs(60));
    assert_eq!(cluster.leader(), preferred_leader);
    assert!(cluster.node(leader).is_quiescent(GROUP) && cluster.node(preferred_leader).is_quiescent(GROUP));
}

/// Steers the group for five seconds.
fn remove(cluster: &mut Cluster, leader: u64, removed: u64) {
    let role = |id| if id == removed { WantedRole::Removed } else { WantedRole::Voter };
    let wanted = |id| WantedMember { id: node(id), role: role(id) };
    let wanted: Vec<_> = cluster.hosts.keys().copied().map(wanted).collect();
    for _ in 0..20 {
        cluster.call(leader, |node, now| node.steer(now, GROUP, &wanted));
        cluster.advance(Duration::from_millis(250));
    }
}

/// The change would need the absent node, which may never return.
#[test]
fn leader_that_wakes_up_does_not_count_on_nodes_that_it_heard_before_it_quiesced() {
    let mut cluster = Cluster::quiescent(|_| {});
    let leader = cluster.leader();
    // The group is awake for several election timeouts.
    for value in 0..10 {
        let request = Request { group: GROUP, request: raft::Request::Propose(value) };
        cluster.offer(leader, request).expect("it leads");
        cluster.advance(Duration::from_millis(100));
    }
    cluster.advance(Duration::from_secs(1));
    assert!(cluster.node(leader).is_quiescent(GROUP));
    let (absent, removed) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    cluster.host(absent).is_paused = true;
    cluster.advance(Duration::from_secs(20));
    remove(&mut cluster, leader, removed);
    assert_eq!(cluster.leader(), leader);

    cluster.host(absent).is_paused = false;
    remove(&mut cluster, leader, removed);
    let members = cluster.node(leader).get(GROUP).expect("it has the group").members();
    assert_eq!(members.iter().filter(|member| member.role.is_member()).count(), 2);
}

/// Otherwise the replies of the removed node would wake the group again and again.
#[test]
fn leader_tells_a_removed_node_before_it_quiesces() {
    // The leader forgets a removed node at the end of an election timeout.
    let mut cluster =
        Cluster::with_nodes(2, None, |config| config.election_timeout = Duration::from_millis(500));
    let leader = cluster.leader();
    remove(&mut cluster, leader, 3 - leader);
    cluster.advance(Duration::from_secs(5));
    assert!(cluster.node(leader).is_quiescent(GROUP));
}

#[test]
fn former_member_is_not_asked_if_it_is_back() {
    let mut cluster = Cluster::quiescent(|_| {});
    let leader = cluster.leader();
    let removed = leader % 3 + 1;
    cluster.host(removed).is_paused = true;
    remove(&mut cluster, leader, removed);
    cluster.advance(Duration::from_secs(5));
    let end = cluster.now.after(Duration::from_secs(2));
    while cluster.now < end {
        cluster.now = cluster.now.after(Duration::from_millis(100));
        cluster.wake(leader);
        assert!(cluster.in_flight.iter().all(|flying| flying.to != removed));
        cluster.run();
    }
}

/// Otherwise a node that starts long after it was added would wait until its group has something to do.
#[test]
fn new_member_answers_a_leader_that_it_does_not_know() {
    let (id, leader, now) = (node(4), node(1), Instant::from_micros(1));
    let stored = StoredState { records: std::iter::empty(), snapshots: &[] };
    let mut node = Node::restore(&Settings::new([(GROUP, Config::joining(id))]), 1, now, stored)
        .expect("they make sense");
    while node.poll().is_some() {}
    let heartbeat = |quiescent_count| Message::Heartbeat { incarnation: 7, quiescent_count };
    node.handle(now, Input::Message { from: leader, message: heartbeat(1) });
    let Some(Output::Send { to, message: Message::Heartbeat { quiescent_count: 0, .. } }) = node.poll()
    else {
        panic!("it does not answer");
    };
    assert_eq!(to, leader);
    node.handle(now, Input::Message { from: leader, message: heartbeat(0) });
    assert!(node.poll().is_none(), "an answer needs none");
}

/// The last reply of a removed node can be lost. Nobody asks it again, so nobody notices that it is absent
/// either.
#[test]
fn removed_node_does_not_keep_its_group_awake() {
    let mut cluster = Cluster::quiescent(|_| {});
    let leader = cluster.leader();
    let removed = leader % 3 + 1;
    remove(&mut cluster, leader, removed);
    cluster.advance_dropping(Duration::from_secs(2), |flying| flying.from == removed);
    let heartbeat = Message::Heartbeat { incarnation: 7, quiescent_count: 0 };
    cluster.receive(removed, leader, heartbeat);
    cluster.advance_dropping(Duration::from_secs(2), |flying| flying.from == removed);
    assert!(cluster.node(leader).is_quiescent(GROUP));
}
