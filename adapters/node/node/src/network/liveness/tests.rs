//! Two nodes behind a proxy, which takes all bytes at once and delivers them from one queue in each
//! direction.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;

use quorate::Membership;
use quorate::cluster::{Config, Members, address_id};

use super::*;
use crate::limits::Limits;
use crate::network::NetworkAction;
use crate::network::clients::{ClientKind, NodeConnection};
use crate::network::handshake::LocalNode;
use crate::network::lane::Route;

const STEP: Duration = Duration::from_millis(50);
const ADDRESSES: [&str; 2] = ["10.0.0.1:1", "10.0.0.2:1"];

/// A node, and its ID of a connection.
type End = (usize, ConnectionId);

struct Pair {
    nodes: [Network; 2],
    now: Instant,
    other_end: BTreeMap<End, ConnectionId>,
    /// The bytes from each node, with their time of arrival and their receiver.
    queues: [VecDeque<(Instant, ConnectionId, Vec<u8>)>; 2],
    bytes_per_step: usize,
    delay: Duration,
    /// The ends whose bytes are never delivered.
    hanging: BTreeSet<End>,
    /// The node that reads nothing, and whether it still takes steps.
    deaf: Option<(usize, bool)>,
    dialled: [usize; 2],
    delivered_bytes: usize,
}

impl Pair {
    fn connected() -> Self {
        let nodes = [0, 1].map(|at| {
            let local = LocalNode::new(&Members::Managed(Config::new(ADDRESSES[at])), Membership::Voters, 0);
            let mut network = Network::new(local, Limits::default(), Arc::default(), None, 1);
            network.dial(&[(id(1 - at), ADDRESSES[1 - at].to_owned())].into());
            network
        });
        let mut pair = Self {
            nodes,
            now: Instant::default(),
            other_end: BTreeMap::new(),
            queues: Default::default(),
            bytes_per_step: usize::MAX,
            delay: Duration::ZERO,
            hanging: BTreeSet::new(),
            deaf: None,
            dialled: [0; 2],
            delivered_bytes: 0,
        };
        pair.run_for(2);
        assert_eq!(pair.dialled, [2, 2]);
        pair
    }

    fn lane(&self, at: usize, lane: Lane) -> End {
        (at, self.nodes[at].peers[&id(1 - at)].link.as_ref().expect("it is connected").lanes[lane])
    }

    fn send(&mut self, at: usize, route: Route, bytes: usize) {
        self.nodes[at].send(id(1 - at), route, |frame| quorate::codec::Sink::put(frame, &vec![7; bytes]));
    }

    fn run_for(&mut self, seconds: u32) {
        for _ in 0..seconds * 20 {
            self.step();
        }
    }

    fn step(&mut self) {
        self.now = self.now.after(STEP);
        for at in 0..2 {
            self.nodes[at].set_time(self.now);
            match self.deaf {
                Some((deaf, false)) if deaf == at => continue,
                Some((deaf, true)) if deaf == at => self.receive_while_congested(at),
                Some(_) | None => self.receive(at),
            }

            // A heartbeat, and a reply on each lane.
            for route in [Route::Dialled(Lane::Urgent), Route::Reply(Lane::Urgent), Route::Reply(Lane::Data)]
            {
                self.send(at, route, 1);
            }
            self.nodes[at].on_wake();
            self.act(at);
        }
    }

    fn receive(&mut self, at: usize) {
        let queue = &mut self.queues[1 - at];
        let mut budget = self.bytes_per_step;
        while let Some((_, to, bytes)) = queue.front_mut().filter(|(at, ..)| *at <= self.now && budget > 0) {
            let piece = Vec::from_iter(bytes.drain(..budget.min(bytes.len())));
            budget -= piece.len();
            self.nodes[at].on_received(*to, &piece, &mut |_, message| {
                self.delivered_bytes += message.len();
                Ok(())
            });
            queue.pop_front_if(|(_, _, bytes)| bytes.is_empty());
        }
    }

    fn receive_while_congested(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        self.queues[1 - at].retain(|(_, to, bytes)| {
            let waits = node.is_receiving(*to) && !node.is_new_caller(*to);
            if !waits {
                node.on_received(*to, bytes, &mut |_, _| Ok(()));
            }
            waits
        });
        node.on_congested();
    }

    fn act(&mut self, at: usize) {
        while let Some(action) = self.nodes[at].poll() {
            if let NetworkAction::Connect(near, _) = action {
                let far = self.nodes[1 - at].on_accepted(SocketAddr::from(([10, 0, 0, 9], 1)));
                self.other_end.extend([((at, near), far), ((1 - at, far), near)]);
                self.dialled[at] += 1;
            }
        }

        for (&(_, near), &far) in self.other_end.iter().filter(|((node, _), _)| *node == at) {
            let bytes = self.nodes[at].unsent(near).to_vec();
            if !bytes.is_empty() {
                self.nodes[at].on_sent(near, bytes.len());
                let delivery = (self.now.after(self.delay), far, bytes);
                self.queues[at].extend((!self.hanging.contains(&(at, near))).then_some(delivery));
            }
        }
    }
}

fn id(at: usize) -> NodeId {
    address_id(ADDRESSES[at])
}

#[test]
fn link_is_dialled_again_if_one_direction_of_one_lane_hangs() {
    for lane in [Lane::Data, Lane::Urgent] {
        for is_way_back in [false, true] {
            let mut pair = Pair::connected();
            let near = pair.lane(0, lane);
            pair.hanging.insert(if is_way_back { (1, pair.other_end[&near]) } else { near });

            pair.run_for(3);
            assert_eq!(pair.dialled, [2, 2]);
            pair.run_for(3);
            assert_eq!(pair.dialled, [4, 2], "{lane:?}, back: {is_way_back}");
            pair.run_for(30);
            assert_eq!(pair.dialled, [4, 2]);
        }
    }
}

#[test]
fn large_messages_cross_a_slow_link_without_a_new_connection() {
    let mut pair = Pair::connected();
    pair.bytes_per_step = 1_000_000 / 8 / 20;
    pair.delay = Duration::from_millis(200);

    for bytes in [1 << 20, 1 << 20, 3 << 20, 1 << 18, 1 << 20] {
        let goal = pair.delivered_bytes + bytes;
        pair.send(0, Route::Dialled(Lane::Data), bytes);
        while pair.delivered_bytes < goal {
            pair.step();
            assert_eq!(pair.dialled, [2, 2]);
        }
    }
    pair.run_for(10);
    assert_eq!(pair.dialled, [2, 2]);
}

#[test]
fn congested_node_keeps_the_links_in_both_directions() {
    let mut pair = Pair::connected();
    pair.deaf = Some((1, true));
    pair.run_for(30);
    pair.deaf = None;
    pair.run_for(10);
    assert_eq!(pair.dialled, [2, 2]);
}

#[test]
fn congested_node_keeps_a_link_that_is_dialled_meanwhile() {
    let mut pair = Pair::connected();
    pair.deaf = Some((1, true));
    let (_, lost) = pair.lane(0, Lane::Data);
    pair.nodes[0].on_error(lost, &ConnectionError::TimedOut);
    pair.run_for(30);
    assert_eq!(pair.dialled, [4, 2]);
}

#[test]
fn node_does_not_blame_its_peer_for_its_own_pause() {
    let mut pair = Pair::connected();
    pair.deaf = Some((1, false));
    pair.run_for(30);
    pair.deaf = None;
    pair.run_for(10);
    assert_eq!(pair.dialled[1], 2);
}

#[test]
fn peer_of_the_first_release_gets_no_signal() {
    let mut pair = Pair::connected();
    let (_, old) = pair.lane(0, Lane::Data);
    pair.nodes[0].on_error(old, &ConnectionError::TimedOut);
    while pair.dialled[0] < 4 || pair.queues[1].iter().all(|(.., bytes)| !bytes.starts_with(b"quorate")) {
        pair.step();
    }
    for (.., reply) in pair.queues[1].iter_mut().filter(|(.., bytes)| bytes.starts_with(b"quorate")) {
        reply[24..32].copy_from_slice(&id(0).get().to_le_bytes());
    }
    pair.step();

    let lanes = [Lane::Data, Lane::Urgent].map(|lane| pair.other_end[&pair.lane(0, lane)]);
    for _ in 0..200 {
        pair.step();
        let mut sent = pair.queues[0].iter().filter(|(_, to, _)| lanes.contains(to));
        assert!(sent.all(|(.., bytes)| !bytes.windows(4).any(|word| word == b"ping")));
    }
    assert_eq!(pair.dialled, [4, 2]);
}

#[test]
fn client_is_disconnected_once_its_pings_stop_arriving() {
    let mut pair = Pair::connected();
    pair.nodes[0].max_clients = 1;
    let id = pair.nodes[0].on_accepted(SocketAddr::from(([10, 0, 0, 9], 1)));
    let mut client = NodeConnection::new(1, 0, ClientKind::External, None);

    for second in 0..25 {
        pair.run_for(1);
        client.ping_if_due(pair.now);
        let bytes = client.stream.unsent().to_vec();
        client.stream.on_sent(bytes.len());
        if second < 20 && !bytes.is_empty() {
            pair.nodes[0].on_received(id, &bytes, &mut |_, _| Ok(()));
        }

        let reply = pair.nodes[0].unsent(id).to_vec();
        pair.nodes[0].on_sent(id, reply.len());
        client.receive(&reply, |_| Ok(())).expect("it is accepted");
        assert_eq!(pair.nodes[0].connections.contains_key(&id), second < 24, "after {second} s");
    }
}
