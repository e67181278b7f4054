//! Claims about peers: handshakes, malformed input and restarts.

use std::io::{Read, Write};
use std::time::Duration;

use quorate::ClusterId;
use quorate_node::{Counters, Limits, MemoryDisk};

use super::adder::{Adder, Message, Outcome, Request};
use super::cluster::TestCluster;
use super::handshake::{DATA, HELLO_BYTES, REPLY_BYTES, URGENT, VERSION, head, hello};
use super::raw_peer::{
    RawPeer, assert_closed, connect, dial, dial_lane, framed, receive, start_with_absent_peer,
    wait_until_added,
};
use super::runtime::Runtime;
use super::{
    CLUSTER, ONE, THREE, TWO, add_one, bind, limits_without_timeouts, node, run_with_timeout, settings,
    total, wait_for_outcome, wait_until,
};

/// Sends bytes over a new connection, waits until the node closes it, and returns the counters.
fn counters_after_close(bytes: &[u8]) -> Counters {
    let (node, address) =
        start_with_absent_peer(Runtime::Threads, Limits { frame_bytes: 1000, ..limits_without_timeouts() });
    let mut stream = dial(&address);
    stream.write_all(bytes).expect("the connection is open");
    assert_closed(&mut stream);
    // The node still runs and accepts the peer again.
    dial(&address);
    assert_eq!(node.add_one(), Outcome::Added(1));
    node.counters()
}

#[test]
fn garbage_closes_the_connection() {
    let noise = [&40_u32.to_le_bytes()[..], &[0xA5; 40]].concat();
    assert_eq!(counters_after_close(&noise).malformed_checksum, 1);
}

#[test]
fn oversized_frame_closes_the_connection() {
    for length in [1001, u32::MAX, 0] {
        assert_eq!(counters_after_close(&length.to_le_bytes()).malformed_length, 1, "{length}");
    }
}

#[test]
fn malformed_message_closes_the_connection() {
    assert_eq!(counters_after_close(&framed(TWO, b"\x09nonsense")).malformed_content, 1);
}

#[test]
fn frame_with_wrong_sender_closes_the_connection() {
    assert_eq!(counters_after_close(&framed(THREE, b"")).malformed_header, 1);
}

#[test]
fn frames_before_garbage_are_handled() {
    let (node, peer) = RawPeer::start(Runtime::Threads, &[], limits_without_timeouts());
    let mut stream = dial(&peer.address);
    let garbage = vec![9, 0, 0, 0, 1, 2, 3, 4, 5, 6, 7, 8, 9];
    stream
        .write_all(&[peer.addition(1), peer.addition(2), garbage].concat())
        .expect("the connection is open");
    assert_closed(&mut stream);
    assert_eq!(node.peer_total(), 2);
}

#[test]
fn new_connection_replaces_the_old_one() {
    let (node, peer) = RawPeer::start(Runtime::Threads, &[], limits_without_timeouts());
    let mut old = dial(&peer.address);
    let mut new = dial(&peer.address);
    assert_closed(&mut old);
    new.write_all(&peer.addition(1)).expect("the connection is open");
    wait_until_added(&node, 1);
}

#[test]
fn urgent_frame_overtakes_an_incomplete_one() {
    let (node, peer) = RawPeer::start(Runtime::Threads, &[], limits_without_timeouts());
    let (mut data, mut urgent) = (dial(&peer.address), dial_lane(&peer.address, URGENT));
    let frame = peer.addition(2);
    data.write_all(&frame[..10]).expect("the connection is open");
    urgent.write_all(&peer.addition(1)).expect("the connection is open");
    wait_until_added(&node, 1);
    data.write_all(&frame[10..]).expect("the connection is open");
    wait_until_added(&node, 2);
}

#[test]
fn invalid_hello_gets_a_verdict_and_is_rejected() {
    let (node, address) = start_with_absent_peer(Runtime::Threads, limits_without_timeouts());
    // With the counts of refusals for the protocol, the cluster and the node.
    let wrong = [
        (head(99, CLUSTER, TWO, ONE), 1, (1, 0, 0)),
        (hello(ClusterId::new(8), TWO, ONE, DATA), 2, (1, 1, 0)),
        (hello(CLUSTER, TWO, THREE, DATA), 3, (1, 1, 1)),
        (hello(CLUSTER, THREE, ONE, DATA), 4, (1, 1, 2)),
        (hello(CLUSTER, TWO, ONE, 4), 4, (2, 1, 2)),
    ];
    for (hello, verdict, refusals) in wrong {
        let mut stream = connect(&address);
        stream.write_all(&hello).expect("the connection is open");
        let mut reply = Vec::new();
        stream.read_to_end(&mut reply).expect("the node replies and closes");
        assert_eq!((reply.len(), reply[32]), (REPLY_BYTES, verdict));
        wait_until("the refusal is counted", || {
            let counters = node.counters();
            (counters.refused_protocol, counters.refused_cluster, counters.refused_node) == refusals
        });
    }
    assert_eq!(node.counters().connections, 0);
}

#[test]
fn other_protocols_get_no_reply() {
    let (node, address) = start_with_absent_peer(Runtime::Threads, limits_without_timeouts());
    let mut stream = connect(&address);
    stream.write_all(b"GET / HTTP/1.1\r\nHost: example.org\r\n\r\n").expect("the connection is open");
    let mut reply = Vec::new();
    // Closing with unread bytes may reset the connection.
    let _ = stream.read_to_end(&mut reply);
    assert!(reply.is_empty());
    wait_until("the refusal is counted", || node.counters().refused_protocol == 1);
}

#[test]
fn peer_displaces_the_oldest_silent_connection() {
    let (node, address) =
        start_with_absent_peer(Runtime::Threads, Limits { handshakes: 2, ..limits_without_timeouts() });
    let (mut silent, mut dripping) = (connect(&address), connect(&address));
    dripping.write_all(b"quo").expect("the connection is open");
    let _peer = dial(&address);
    assert_closed(&mut silent);
    assert_eq!(node.counters().refused_busy, 1);
}

#[test]
fn dialer_rejects_a_wrong_peer() {
    let replies = [
        (head(99, CLUSTER, TWO, ONE), 1, (1, 0, 0)),
        (head(VERSION, ClusterId::new(8), TWO, ONE), 2, (0, 1, 0)),
        (head(VERSION, CLUSTER, THREE, ONE), 3, (0, 0, 1)),
        (head(VERSION, CLUSTER, TWO, ONE), 4, (0, 0, 1)),
    ];
    for (reply, verdict, expected) in replies {
        let (listener, address) = bind();
        let node = node(ONE, &[]).peers([(TWO, address)]).start(MemoryDisk::default().open());
        let node = node.expect("the node starts");
        let (mut stream, _) = listener.accept().expect("the node dials");
        let mut received = [0; HELLO_BYTES];
        stream.read_exact(&mut received).expect("the node sends a hello");
        assert_eq!(received[..], hello(CLUSTER, ONE, TWO, DATA));
        stream.write_all(&[&reply[..], &[verdict]].concat()).expect("the connection is open");
        assert_closed(&mut stream);
        // The node counts a failed handshake before it dials again.
        run_with_timeout("second dial", move || listener.accept().map(drop)).expect("the node dials");
        let counters = node.handle().counters();
        assert_eq!((counters.refused_protocol, counters.refused_cluster, counters.refused_node), expected);
    }
}

#[cfg(target_os = "linux")]
#[test]
fn node_leaves_the_former_host_of_a_peer_that_answers_at_its_address() {
    use super::raw_peer::accept;

    let ((former, former_address), (listener, address)) = (bind(), bind());
    let named = former_address.replace("127.0.0.1", "127.0.28.1");
    let node = node(ONE, &[]).peers([(TWO, named.clone())]).listener(listener);
    let _node = node.start(MemoryDisk::default().open()).expect("the node starts");
    // Nobody listens at the address yet, so the node dials the host that its peer connects from.
    let (_calling, mut old) = (dial(&address), accept(&former));
    let present = std::net::TcpListener::bind(named).expect("a free port");
    let _new = accept(&present);
    run_with_timeout("the old connection ends", move || _ = old.urgent.read_to_end(&mut Vec::new()));
}

#[test]
fn urgent_messages_have_their_own_connection() {
    let (node, mut peer) = RawPeer::start(Runtime::Threads, &[TWO], limits_without_timeouts());
    // The node repeats its addition, since nobody acknowledges it.
    let _pending = node.submit();
    assert!(matches!(receive(&mut peer.incoming.data), Message::Add { .. }));
    let mut stream = dial(&peer.address);
    stream.write_all(&peer.addition(1)).expect("the connection is open");
    assert!(matches!(receive(&mut peer.incoming.urgent), Message::Acknowledge { sequence: 1 }));
}

#[test]
fn restarted_peer_reconnects() {
    let mut cluster = TestCluster::<Adder>::start(2, settings);
    assert_eq!(add_one(&cluster.handle(ONE)), 1);
    for sum in 2..5 {
        cluster.kill(TWO);
        let pending = cluster.handle(ONE).submit(Request::Add(1)).expect("the node runs");
        cluster.restart(TWO);
        assert_eq!(wait_for_outcome("addition", pending).expect("the node runs"), Outcome::Added(sum));
    }
    assert_eq!(total(&cluster.handle(TWO), ONE), 4, "each addition takes effect once");
}

#[test]
fn cut_at_one_end_drops_both_directions_until_healed() {
    let cluster = TestCluster::<Adder>::start(3, settings);
    let [one, two, three] = [ONE, TWO, THREE].map(|id| cluster.handle(id));
    assert_eq!((add_one(&one), add_one(&two)), (1, 1));
    one.set_cut(TWO, true);
    let pending = [&one, &two].map(|handle| {
        let pending = handle.submit(Request::Add(1)).expect("the node runs");
        pending.wait_timeout(Duration::from_millis(100)).expect_err("the link is cut")
    });
    wait_until("the third node has the addition", || total(&three, ONE) == 2);
    assert_eq!((total(&two, ONE), total(&one, TWO)), (1, 1));
    one.set_cut(TWO, false);
    for pending in pending {
        assert_eq!(wait_for_outcome("addition", pending).expect("the node runs"), Outcome::Added(2));
    }
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn three_nodes_agree_under_load() {
    let mut cluster = TestCluster::<Adder>::start(3, settings);
    let handles = cluster.handles();
    std::thread::scope(|scope| {
        for handle in &handles {
            for _ in 0..10 {
                scope.spawn(|| (0..100).for_each(|_| _ = add_one(handle)));
            }
        }
    });
    for id in [ONE, TWO, THREE] {
        cluster.kill(id);
        cluster.restart(id);
        for of in [ONE, TWO, THREE] {
            assert_eq!(total(&cluster.handle(id), of), 1000, "{of} on {id}");
        }
    }
}
