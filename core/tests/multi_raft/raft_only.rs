//! Groups of Raft without an application.

use quorate::groups::Groups;
use quorate::multi_raft::{GroupMachine, Message, MultiRaft, Request, Settings, WithGroup};
use quorate::raft::{self, Config, Event, Role, WantedMember, WantedRole};
use quorate::space::Heap;
use quorate::{DurableMachine, GroupId, Input, Instant, Machine, NodeId, Output, Raft, StoredState};
use std::time::Duration;

/// The members can change.
type Space = Heap<5, 16, 16>;
type Node = MultiRaft<Raft<u64, Space>>;
type Envelope = (NodeId, NodeId, Vec<u8>);

const NODES: [NodeId; 5] = [NodeId::new(1), NodeId::new(2), NodeId::new(3), NodeId::new(4), NodeId::new(5)];
const GROUP: GroupId = GroupId::new(7);

struct Cluster {
    nodes: Vec<Node>,
    up: Vec<bool>,
    in_flight: Vec<Envelope>,
    readable: Vec<NodeId>,
    transfers: usize,
    now: Instant,
}

impl Cluster {
    fn quiescent(adjust: impl Fn(&mut Config<Space>)) -> Self {
        Self::with_nodes(3, None, adjust)
    }

    /// A quiescent group on `count` nodes.
    fn with_nodes(
        count: usize,
        preferred_leader: Option<NodeId>,
        adjust: impl Fn(&mut Config<Space>),
    ) -> Self {
        let ids = &NODES[..count];
        let now = Instant::from_micros(1);
        let node = |id: NodeId| {
            let mut config = Config::new(id, ids);
            adjust(&mut config);
            let stored = StoredState { records: std::iter::empty(), snapshots: &[] };
            let preferred_leaders = preferred_leader.map(|node| (GROUP, node)).into_iter().collect();
            let settings = Settings { preferred_leaders, ..Settings::new([(GROUP, config)]) };
            Node::restore(&settings, id.get(), now, stored).expect("they make sense")
        };
        let nodes = ids.iter().copied().map(node).collect();
        let mut cluster = Self {
            nodes,
            up: vec![true; count],
            transfers: 0,
            in_flight: Vec::new(),
            readable: Vec::new(),
            now,
        };
        cluster.advance_dropping(Duration::from_secs(5), &|_| false);
        assert!(cluster.nodes.iter().all(|node| node.is_quiescent(GROUP)));
        cluster
    }

    fn leader(&self) -> usize {
        let leads = |node: &Node| node.get(GROUP).map(|raft| raft.status().role) == Some(Role::Leader);
        self.nodes.iter().position(leads).expect("somebody leads")
    }

    fn drain(&mut self, at: usize) {
        loop {
            let mut receipt = None;
            while let Some(output) = self.nodes[at].poll() {
                match output {
                    Output::Save(write) => receipt = write.commit(|_record| Ok::<_, ()>(())).ok(),
                    Output::Send { to, message } => {
                        if let Message::Group { message: raft::Message::TimeoutNow { .. }, .. } = &message {
                            self.transfers += 1;
                        }
                        let mut bytes = Vec::new();
                        Node::encode_message(&message, &mut bytes).expect("a vector is never full");
                        self.in_flight.push((NODES[at], to, bytes));
                    }
                    Output::Event(WithGroup { inner: Event::Readable { .. }, .. }) => {
                        self.readable.push(NODES[at]);
                    }
                    Output::Event(_) => {}
                }
            }
            let Some(receipt) = receipt else { return };
            self.nodes[at].handle(self.now, Input::Saved(receipt));
        }
    }

    fn run_dropping(&mut self, is_dropped: &dyn Fn(&Envelope) -> bool) {
        while !self.in_flight.is_empty() {
            let flying = self.in_flight.remove(0);
            let (from, to, bytes) = &flying;
            let at = to.get() as usize - 1;
            if self.up[at] && !is_dropped(&flying) {
                let message = Node::decode_message(bytes).expect("what is sent can be read");
                self.nodes[at].handle(self.now, Input::Message { from: *from, message });
                self.drain(at);
            }
        }
    }

    fn advance_dropping(&mut self, duration: Duration, is_dropped: &dyn Fn(&Envelope) -> bool) {
        let end = self.now.after(duration);
        (0..self.up.len())
            .filter(|&at| self.up[at])
            .collect::<Vec<_>>()
            .into_iter()
            .for_each(|at| self.drain(at));
        self.run_dropping(is_dropped);
        loop {
            let up = (0..self.up.len()).filter(|&at| self.up[at]);
            let next = up.filter_map(|at| Some((self.nodes[at].deadline()?, at))).min();
            let Some((next, at)) = next.filter(|&(next, _)| next <= end) else { break };
            self.now = self.now.max(next);
            self.nodes[at].handle(self.now, Input::Wake);
            self.drain(at);
            self.run_dropping(is_dropped);
        }
        self.now = end;
    }
}

#[test]
fn group_with_a_pending_read_stays_active() {
    let mut cluster = Cluster::quiescent(|_| {});
    let leader = cluster.leader();
    let follower = (leader + 1) % 3;
    let request = |request| Request { group: GROUP, request };
    cluster.nodes[leader].request(cluster.now, request(raft::Request::Propose(1))).expect("it leads");
    let asks = |envelope: &Envelope| {
        let message = Node::decode_message(&envelope.2).expect("what is sent can be read");
        matches!(message, Message::Group { message: raft::Message::ReadIndex { .. }, .. })
    };
    cluster.advance_dropping(Duration::from_millis(50), &asks);
    cluster.nodes[follower].request(cluster.now, request(raft::Request::Read)).expect("there is room");
    cluster.advance_dropping(Duration::from_millis(800), &asks);
    assert!(!cluster.nodes[follower].is_quiescent(GROUP), "its requests for a read index are lost");
    cluster.advance_dropping(Duration::from_secs(2), &|_| false);
    assert_eq!(cluster.readable, [NODES[follower]]);
    assert!(cluster.nodes.iter().all(|node| node.is_quiescent(GROUP)));
}

#[test]
fn group_with_an_uncommitted_entry_stays_active() {
    let mut cluster = Cluster::quiescent(|config| config.check_quorum = false);
    let leader = cluster.leader();
    (0..3).filter(|&at| at != leader).for_each(|at| cluster.up[at] = false);
    let request = Request { group: GROUP, request: raft::Request::Propose(1) };
    cluster.nodes[leader].request(cluster.now, request).expect("it leads");
    cluster.advance_dropping(Duration::from_secs(10), &|_| false);
    assert_eq!(cluster.leader(), leader, "nothing makes it step down");
    assert!(!cluster.nodes[leader].is_quiescent(GROUP));
}

#[test]
fn follower_that_missed_the_commit_of_an_entry_cannot_quiesce() {
    let mut cluster = Cluster::quiescent(|_| {});
    let leader = cluster.leader();
    let can_quiesce = |cluster: &Cluster| {
        let follower = cluster.nodes[(leader + 1) % 3].get(GROUP).expect("it is hosted");
        follower.quiescent_state(&|_| false).is_some()
    };
    let is_heartbeat = |envelope: &Envelope| {
        let message = Node::decode_message(&envelope.2).expect("what is sent can be read");
        let Message::Group { message, .. } = message else { return false };
        matches!(message, raft::Message::AppendEntries { entries, .. } if entries.is_empty())
    };
    let request = Request { group: GROUP, request: raft::Request::Propose(1) };
    cluster.nodes[leader].request(cluster.now, request).expect("it leads");
    cluster.advance_dropping(Duration::from_millis(10), &is_heartbeat);
    assert!(!can_quiesce(&cluster), "it has the entry, and has not applied it");
    cluster.advance_dropping(Duration::from_millis(100), &|_| false);
    assert!(can_quiesce(&cluster));
}

/// Proposes a command every twelve seconds, for a minute.
fn propose_now_and_then(cluster: &mut Cluster) {
    for value in 0..5 {
        let leader = cluster.leader();
        let request = Request { group: GROUP, request: raft::Request::Propose(value) };
        cluster.nodes[leader].request(cluster.now, request).expect("it leads");
        cluster.advance_dropping(Duration::from_secs(12), &|_| false);
        assert!(cluster.nodes[leader].is_quiescent(GROUP));
    }
}

#[test]
fn leadership_is_not_transferred_to_an_absent_node() {
    let mut cluster = Cluster::with_nodes(5, Some(NODES[4]), |_| {});
    assert_eq!(cluster.leader(), 4);
    cluster.up[4] = false;
    cluster.advance_dropping(Duration::from_secs(5), &|_| false);
    cluster.transfers = 0;
    // Its own state does not matter.
    cluster.nodes[4] = Cluster::with_nodes(5, None, |_| {}).nodes.swap_remove(4);
    let leader = cluster.leader();
    assert_ne!(leader, 4);
    propose_now_and_then(&mut cluster);
    assert_eq!(cluster.transfers, 0);
}

#[test]
fn leadership_transfer_needs_a_majority_that_includes_the_leader() {
    let preferred_leader = 0;
    let mut cluster = Cluster::with_nodes(3, Some(NODES[preferred_leader]), |_| {});
    assert_eq!(cluster.leader(), preferred_leader);
    // The preferred leader pauses, and another node takes over. Then the third node crashes.
    cluster.up[preferred_leader] = false;
    cluster.advance_dropping(Duration::from_secs(5), &|_| false);
    let leads = |at: &usize| {
        let role = cluster.nodes[*at].get(GROUP).map(|raft| raft.status().role);
        *at != preferred_leader && role == Some(Role::Leader)
    };
    let leader = (0..3).find(leads).expect("the others elected one");
    cluster.up[preferred_leader] = true;
    cluster.up[3 - preferred_leader - leader] = false;
    cluster.advance_dropping(Duration::from_secs(60), &|_| false);
    assert_eq!(cluster.leader(), preferred_leader);
    assert!(cluster.nodes[leader].is_quiescent(GROUP) && cluster.nodes[preferred_leader].is_quiescent(GROUP));
}

/// Steers the group for five seconds.
fn remove(cluster: &mut Cluster, leader: usize, removed: NodeId) {
    let role = |id| if id == removed { WantedRole::Removed } else { WantedRole::Voter };
    let wanted = |id: NodeId| WantedMember { id, role: role(id) };
    let wanted: Vec<_> = NODES[..cluster.up.len()].iter().copied().map(wanted).collect();
    for _ in 0..20 {
        cluster.nodes[leader].steer(cluster.now, GROUP, &wanted);
        cluster.advance_dropping(Duration::from_millis(250), &|_| false);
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
        cluster.nodes[leader].request(cluster.now, request).expect("it leads");
        cluster.advance_dropping(Duration::from_millis(100), &|_| false);
    }
    cluster.advance_dropping(Duration::from_secs(1), &|_| false);
    assert!(cluster.nodes[leader].is_quiescent(GROUP));
    let (absent, removed) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.up[absent] = false;
    cluster.advance_dropping(Duration::from_secs(20), &|_| false);
    remove(&mut cluster, leader, NODES[removed]);
    assert_eq!(cluster.leader(), leader);

    cluster.up[absent] = true;
    remove(&mut cluster, leader, NODES[removed]);
    let members = cluster.nodes[leader].get(GROUP).expect("it has the group").members();
    assert_eq!(members.iter().filter(|member| member.role.is_member()).count(), 2);
}

/// Otherwise the replies of the removed node would wake the group again and again.
#[test]
fn leader_tells_a_removed_node_before_it_quiesces() {
    // The leader forgets a removed node at the end of an election timeout.
    let mut cluster =
        Cluster::with_nodes(2, None, |config| config.election_timeout = Duration::from_millis(500));
    let leader = cluster.leader();
    remove(&mut cluster, leader, NODES[1 - leader]);
    cluster.advance_dropping(Duration::from_secs(5), &|_| false);
    assert!(cluster.nodes[leader].is_quiescent(GROUP));
}

#[test]
fn former_member_is_not_asked_if_it_is_back() {
    let mut cluster = Cluster::quiescent(|_| {});
    let leader = cluster.leader();
    let removed = (leader + 1) % 3;
    cluster.up[removed] = false;
    remove(&mut cluster, leader, NODES[removed]);
    cluster.advance_dropping(Duration::from_secs(5), &|_| false);
    let end = cluster.now.after(Duration::from_secs(2));
    while cluster.now < end {
        cluster.now = cluster.now.after(Duration::from_millis(100));
        cluster.nodes[leader].handle(cluster.now, Input::Wake);
        cluster.drain(leader);
        assert!(cluster.in_flight.iter().all(|flying| flying.1 != NODES[removed]));
        cluster.run_dropping(&|_| false);
    }
}

/// Otherwise a node that starts long after it was added would wait until its group has something to do.
#[test]
fn new_member_answers_a_leader_that_it_does_not_know() {
    let (id, leader, now) = (NODES[3], NODES[0], Instant::from_micros(1));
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
    let removed = NODES[(leader + 1) % 3];
    remove(&mut cluster, leader, removed);
    cluster.advance_dropping(Duration::from_secs(2), &|flying| flying.0 == removed);
    let heartbeat = Message::Heartbeat { incarnation: 7, quiescent_count: 0 };
    let now = cluster.now;
    cluster.nodes[leader].handle(now, Input::Message { from: removed, message: heartbeat });
    cluster.advance_dropping(Duration::from_secs(2), &|flying| flying.0 == removed);
    assert!(cluster.nodes[leader].is_quiescent(GROUP));
}
