//! Tests of the network of one node. Each test plays the peers by hand.

use std::time::Duration;

use quorate::Membership;
use quorate::cluster::{Config, Members, address_id};

use super::handshake::Hello;
use super::*;

fn local(address: &str) -> LocalNode {
    LocalNode::new(&Members::Managed(Config::new(address)), Membership::Voters, 0)
}

fn host(last: u8) -> SocketAddr {
    ([10, 0, 0, last], 1).into()
}

/// The node at `a:1`, which dials `b:1`.
fn network(limits: Limits) -> Network {
    let mut network = Network::new(local("a:1"), limits, Arc::default(), None, 1);
    network.dial(&[(address_id("b:1"), "b:1".to_owned())].into());
    network
}

fn take_unsent(network: &mut Network, id: ConnectionId) -> Vec<u8> {
    let bytes = network.unsent(id).to_vec();
    network.on_sent(id, bytes.len());
    bytes
}

/// Advances the time to the next attempt, and resolves the name to `hosts`. The node `answering` replies at
/// the first host that is dialled. Returns that host, and the connections of both lanes.
fn attempt(network: &mut Network, hosts: &[u8], answering: &str) -> (SocketAddr, [ConnectionId; 2]) {
    let mut dialled = Vec::new();
    while dialled.len() < 2 {
        match network.poll() {
            Some(NetworkAction::LookUp(peer, _)) => {
                network.on_looked_up(peer, Ok(hosts.iter().copied().map(host).collect()))
            }
            Some(NetworkAction::Connect(id, address)) => dialled.push((id, address)),
            Some(NetworkAction::Dial(..) | NetworkAction::Close(_)) => {}
            None => {
                network.set_time(network.deadline().expect("an attempt follows"));
                network.on_wake();
            }
        }
    }

    for (id, _) in &dialled {
        let hello = take_unsent(network, *id);
        let hello = Hello::decode(&hello).ok().flatten().expect("a hello");
        network.on_received(*id, &local(answering).answer(&hello, None).0, &mut |_, _| Ok(()));
    }
    (dialled[0].1, [dialled[0].0, dialled[1].0])
}

fn send(network: &mut Network, route: Route, message: &[u8]) {
    network.send(address_id("b:1"), route, |bytes| quorate::codec::Sink::put(bytes, message));
}

/// The messages that a peer would get from the unsent bytes of a connection.
fn messages(network: &mut Network, id: ConnectionId) -> Vec<Vec<u8>> {
    let bytes = take_unsent(network, id);
    let header = network.local.frame_header(NodeId::default());
    let mut rest = &bytes[..];
    let frames = std::iter::from_fn(|| {
        while Signal::take(&mut rest).is_some() {}
        frames::take_frame(&mut rest, usize::MAX).expect("it is valid")
    });
    frames
        .map(|frame| codec::decode_frame(frame, header.cluster, header.to).expect("it is valid").1.to_vec())
        .collect()
}

/// Lets the node `from` dial this node under `name`. Returns the connection.
fn call(network: &mut Network, from: &str, name: &str) -> ConnectionId {
    let id = network.on_accepted(host(9));
    network.on_received(id, &local(from).hello(address_id(name), Lane::Data), &mut |_, _| Ok(()));
    take_unsent(network, id);
    id
}

#[test]
fn alias_gets_only_greetings_and_is_refused_once_the_peer_is_known() {
    let mut network = network(Limits::default());
    let (_, [_, urgent]) = attempt(&mut network, &[2], "other:1");
    send(&mut network, Route::Dialled(Lane::Urgent), &[0]);
    send(&mut network, Route::Greeting, &[1]);
    assert_eq!((messages(&mut network, urgent), network.connected_peers().count()), (vec![vec![1]], 0));

    let (_, [data, _]) = attempt(&mut network, &[2], "b:1");
    assert_eq!(network.connected_peers().count(), 1);
    network.on_error(data, &ConnectionError::TimedOut);
    attempt(&mut network, &[2], "other:1");
    assert!(network.connection_errors()[0].1.contains("leads to another node"));
}

#[test]
fn each_address_of_a_name_has_its_turn() {
    let mut network = network(Limits::default());
    assert_eq!([(); 3].map(|()| attempt(&mut network, &[2, 3], "other:1").0), [2, 3, 2].map(host));
}

#[test]
fn link_moves_when_the_peer_answers_at_a_new_address_of_its_name() {
    let mut network = network(Limits::default());
    let (_, [old, _]) = attempt(&mut network, &[2], "b:1");
    attempt(&mut network, &[3], "other:1");
    send(&mut network, Route::Dialled(Lane::Data), b"stays");
    assert_eq!((messages(&mut network, old), network.connection_errors()), (vec![b"stays".to_vec()], vec![]));

    let (_, [new, _]) = attempt(&mut network, &[3], "b:1");
    send(&mut network, Route::Dialled(Lane::Data), b"moves");
    assert_eq!([old, new].map(|id| messages(&mut network, id).len()), [0, 1]);
}

#[test]
fn only_the_latest_greeting_waits_for_the_link() {
    let mut network = network(Limits::default());
    for (route, message) in
        [(Route::Greeting, b"old"), (Route::Greeting, b"new"), (Route::Dialled(Lane::Urgent), b"any")]
    {
        send(&mut network, route, message);
    }

    let (_, [_, urgent]) = attempt(&mut network, &[2], "b:1");
    assert_eq!(messages(&mut network, urgent), [b"new"]);
    assert_eq!(network.metrics.dropped_unreachable.read(), 1);
}

#[test]
fn full_lane_and_long_message_drop_only_their_own() {
    let mut network = network(Limits { outgoing_bytes: 10, frame_bytes: 100, ..Limits::default() });
    let (_, lanes) = attempt(&mut network, &[2], "b:1");
    for (lane, bytes) in [(Lane::Data, 101), (Lane::Data, 20), (Lane::Data, 21), (Lane::Urgent, 22)] {
        send(&mut network, Route::Dialled(lane), &vec![7; bytes]);
    }
    assert_eq!(lanes.map(|id| messages(&mut network, id)), [[vec![7; 20]], [vec![7; 22]]]);
    assert_eq!((network.metrics.dropped_oversize.read(), network.metrics.dropped_full.read()), (1, 1));
}

#[test]
fn large_buffer_is_kept_for_the_next_message_and_freed_later() {
    let mut network = network(Limits::default());
    let (_, [data, _]) = attempt(&mut network, &[2], "b:1");
    send(&mut network, Route::Dialled(Lane::Data), &vec![7; 2 << 20]);
    network.on_wake();
    take_unsent(&mut network, data);
    network.on_wake();
    assert!(network.connection(data).stream.buffer().capacity() > 2 << 20);

    network.set_time(network.now.after(TRIM_INTERVAL));
    network.on_wake();
    assert!(network.connection(data).stream.buffer().capacity() <= 64 << 10);
}

#[test]
fn call_of_the_peer_shortens_the_pause() {
    let mut network = network(Limits::default());
    for _ in 0..10 {
        attempt(&mut network, &[2], "a:1");
    }
    let is_soon =
        |network: &Network| network.deadline() <= Some(network.now.after(Duration::from_millis(50)));
    assert!(!is_soon(&network));

    call(&mut network, "b:1", "a:1");
    assert!(is_soon(&network));
}

#[test]
fn oldest_strangers_and_then_aliases_are_replaced() {
    let mut network = network(Limits::default());
    let [peer, alias, stranger] =
        [("b:1", "a:1"), ("b:1", "x:1"), ("c:1", "a:1")].map(|(from, name)| call(&mut network, from, name));
    let mut open_after = |aliases: std::ops::Range<usize>| {
        for number in aliases {
            call(&mut network, "b:1", &format!("{number}:1"));
        }
        [peer, alias, stranger].map(|id| network.is_receiving(id))
    };

    assert_eq!(open_after(0..509), [true; 3]);
    assert_eq!(open_after(509..510), [true, true, false]);
    assert_eq!(open_after(510..511), [true, false, false]);
}

#[test]
fn reply_uses_the_latest_connection_of_its_request() {
    let mut network = network(Limits::default());
    let (_, [data, urgent]) = attempt(&mut network, &[2], "b:1");
    let [replaced, latest, alias] = ["a:1", "a:1", "x:1"].map(|name| call(&mut network, "b:1", name));
    let all = [data, urgent, replaced, latest, alias];

    send(&mut network, Route::Reply(Lane::Data), b"reply");
    assert_eq!(all.map(|id| messages(&mut network, id).len()), [0, 0, 0, 1, 0]);

    network.on_error(latest, &ConnectionError::TimedOut);
    send(&mut network, Route::Reply(Lane::Data), b"reply");
    assert_eq!(all.map(|id| messages(&mut network, id).len()), [0, 1, 0, 0, 0]);
}

#[test]
fn reply_does_not_wait_behind_entries() {
    let mut network = network(Limits { outgoing_bytes: 10, ..Limits::default() });
    attempt(&mut network, &[2], "b:1");
    let accepted = call(&mut network, "b:1", "a:1");

    send(&mut network, Route::Dialled(Lane::Data), &[7; 20]);
    send(&mut network, Route::Reply(Lane::Data), b"reply");
    assert_eq!(messages(&mut network, accepted), [b"reply"]);
}

#[test]
fn caller_that_cannot_be_dialled_gets_no_reply() {
    let mut network = network(Limits::default());
    let accepted = call(&mut network, "b:1", "a:1");
    send(&mut network, Route::Reply(Lane::Data), b"reply");
    assert!(network.unsent(accepted).is_empty());
}

#[test]
fn only_the_dialled_node_may_reply() {
    for (answering, sender, is_valid) in [("b:1", "b:1", true), ("b:1", "c:1", false), ("c:1", "b:1", false)]
    {
        let mut network = network(Limits::default());
        let (_, [data, _]) = attempt(&mut network, &[2], answering);
        let mut frame = Vec::new();
        let header = local(sender).frame_header(address_id("a:1"));
        frames::append_frame(&mut frame, header, usize::MAX, |_| Ok(())).expect("it is short");

        let mut is_delivered = false;
        network.on_received(data, &frame, &mut |_, _| {
            is_delivered = true;
            Ok(())
        });
        assert_eq!([is_delivered, network.is_receiving(data)], [is_valid; 2], "{answering} as {sender}");
    }
}

fn open_node(address: &str) -> LocalNode {
    let id = address_id(address);
    let members =
        Members::Fixed { cluster: quorate::ClusterId::new(0), id, peers: [(id, address.into())].into() };
    LocalNode::new(&members, Membership::Open, 0)
}

fn open_network() -> Network {
    Network::new(open_node("a:1"), Limits::default(), Arc::default(), None, 1)
}

/// Sends a message to a member. Returns the connection that this opens.
fn send_on_demand(network: &mut Network, to: &str, named: &[NodeId]) -> Option<ConnectionId> {
    network.book.learn(network.now, address_id(to), to);
    network.send_on_demand(address_id(to), named, |bytes| quorate::codec::Sink::put(bytes, b"!"));

    while let Some(action) = network.poll() {
        if let NetworkAction::Connect(id, _) = action {
            return Some(id);
        }
    }
    None
}

fn answer_as(network: &mut Network, id: ConnectionId, address: &str) {
    let hello = take_unsent(network, id);
    let hello = Hello::decode(&hello).ok().flatten().expect("a hello");
    network.on_received(id, &open_node(address).answer(&hello, None).0, &mut |_, _| Ok(()));
}

#[test]
fn connections_on_demand_carry_introductions_and_end_when_idle() {
    let mut network = open_network();
    network.book.learn(network.now, NodeId::new(7), "c:1");
    let id = send_on_demand(&mut network, "10.0.0.2:1", &[7, 8].map(NodeId::new)).expect("it dials");
    answer_as(&mut network, id, "10.0.0.2:1");
    assert_eq!(messages(&mut network, id), [b"\x01\x07\x03c:1!"]);

    let silent = call(&mut network, "d:1", "a:1");
    assert!(network.is_receiving(silent));
    network.set_time(network.now.after(MAX_SILENCE));
    network.on_wake();
    assert_eq!((network.peers.len(), network.is_receiving(silent)), (0, false));
}

#[test]
fn message_for_a_member_does_not_reach_another_one() {
    let mut network = open_network();
    let id = send_on_demand(&mut network, "10.0.0.2:1", &[]).expect("it dials");
    answer_as(&mut network, id, "other:1");
    assert!(network.unsent(id).is_empty());
}

#[test]
fn attempts_and_addresses_on_demand_are_bounded() {
    let mut network = open_network();
    let addresses = Vec::from_iter((0..8200).map(|port| format!("10.0.0.2:{port}")));
    let dialled = addresses.iter().filter_map(|to| send_on_demand(&mut network, to, &[])).count();
    let learned = addresses.iter().filter_map(|at| network.address_of(address_id(at))).count();
    assert_eq!(dialled, 256);
    assert_eq!(learned, 8192);
}

/// Resolves the name to `hosts`, and returns the connections that are dialled now, with their hosts.
fn dialled(network: &mut Network, hosts: &[u8]) -> Vec<(ConnectionId, SocketAddr)> {
    let mut dialled = Vec::new();
    while let Some(action) = network.poll() {
        match action {
            NetworkAction::LookUp(peer, _) => {
                network.on_looked_up(peer, Ok(hosts.iter().copied().map(host).collect()));
            }
            NetworkAction::Connect(id, address) => dialled.push((id, address)),
            NetworkAction::Dial(..) | NetworkAction::Close(_) => {}
        }
    }
    dialled
}

fn wake(network: &mut Network) {
    network.set_time(network.deadline().expect("a timer runs"));
    network.on_wake();
}

#[test]
fn second_address_overtakes_a_silent_one_and_is_then_preferred() {
    let mut network = network(Limits::default());
    assert_eq!(dialled(&mut network, &[2, 3])[0].1, host(2));

    let (address, [data, _]) = attempt(&mut network, &[2, 3], "b:1");
    assert_eq!((address, network.now), (host(3), Instant::default().after(race::ATTEMPT_DELAY)));
    assert_eq!(network.connected_peers().count(), 1);

    network.on_error(data, &ConnectionError::TimedOut);
    assert_eq!(attempt(&mut network, &[2, 3], "b:1").0, host(3));
}

#[test]
fn slow_address_still_wins_and_the_peer_gets_no_second_hello() {
    let mut network = network(Limits::default());
    let slow = dialled(&mut network, &[2, 3]);
    wake(&mut network);
    let slower = dialled(&mut network, &[2, 3]);

    assert!(slow.iter().all(|(id, _)| !take_unsent(&mut network, *id).is_empty()));
    assert_eq!(Vec::from_iter(slower.iter().map(|(id, _)| network.unsent(*id).len())), [0, 0]);
}

#[test]
fn timeout_of_a_silent_address_does_not_hide_a_refusal() {
    let mut network = network(Limits::default());
    dialled(&mut network, &[2, 3]);
    wake(&mut network);
    let (refused, _) = dialled(&mut network, &[2, 3])[0];
    take_unsent(&mut network, refused);
    network.on_error(refused, &ConnectionError::Rejected);

    assert_eq!(dialled(&mut network, &[2, 3])[0].1, host(2), "the address that has lost gets another turn");
    wake(&mut network);
    assert_eq!(network.connection_errors()[0].1, ConnectionError::Rejected.to_string());
}
