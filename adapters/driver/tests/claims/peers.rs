//! Claims about peers: handshakes, malformed input and reconnects.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use quorate::ClusterId;
use quorate_driver::{Counters, Limits, MemoryDisk};
use quorate_threads::node::Node;

use super::adder::{Adder, Message, Outcome, Request};
use super::cluster::TestCluster;
use super::handshake::{DATA, HELLO_BYTES, REPLY_BYTES, URGENT, VERSION, head, hello};
use super::raw_peer::{PerLane, RawPeer, accept, connect, dial, dial_lane, framed, receive};
use super::{
    CLUSTER, ONE, THREE, TWO, add_one, bind, limits_without_timeouts, node, run_with_timeout, settings,
    total, wait_for_outcome, wait_until,
};

/// Node one, listening, whose peer node two does not run.
fn start_with_absent_peer(limits: Limits) -> (Node<Adder>, String) {
    let (listener, address) = bind();
    let addresses = [(TWO, "127.0.0.1:1".to_string())];
    let builder = node(ONE, &[]).peers(addresses).listener(listener).limits(limits);
    (builder.start(MemoryDisk::default().open()).expect("the node starts"), address)
}

fn assert_closed(stream: &mut TcpStream) {
    match stream.read(&mut [0]) {
        Ok(0) => {}
        Ok(_) => panic!("the node sent a byte"),
        Err(error) => assert!(error.kind() != ErrorKind::WouldBlock, "the connection is open"),
    }
}

fn wait_until_added(node: &Node<Adder>, sum: u64) {
    wait_until("the additions are handled", || total(node.handle(), TWO) == sum);
}

/// Sends bytes over a new connection, waits until the node closes it, and returns the counters.
fn counters_after_close(bytes: &[u8]) -> Counters {
    let (node, address) = start_with_absent_peer(Limits { frame_bytes: 1000, ..limits_without_timeouts() });
    let mut stream = dial(&address);
    stream.write_all(bytes).expect("the connection is open");
    assert_closed(&mut stream);
    // The node still runs and accepts the peer again.
    dial(&address);
    assert_eq!(add_one(node.handle()), 1);
    node.handle().counters()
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
    let (node, peer) = RawPeer::start(&[], limits_without_timeouts());
    let mut stream = dial(&peer.address);
    let garbage = vec![9, 0, 0, 0, 1, 2, 3, 4, 5, 6, 7, 8, 9];
    stream
        .write_all(&[peer.addition(1), peer.addition(2), garbage].concat())
        .expect("the connection is open");
    assert_closed(&mut stream);
    assert_eq!(total(node.handle(), TWO), 2);
}

#[test]
fn incomplete_frame_waits_for_more_bytes() {
    let (node, peer) = RawPeer::start(&[], limits_without_timeouts());
    let mut stream = dial(&peer.address);
    for byte in peer.addition(1) {
        stream.write_all(&[byte]).expect("the connection is open");
    }
    wait_until_added(&node, 1);
}

#[test]
fn frame_longer_than_the_read_buffer_is_reassembled() {
    let (node, peer) = RawPeer::start(&[], limits_without_timeouts());
    let mut stream = dial(&peer.address);
    // Malformed content is counted only after the checksum of the whole frame matched.
    stream.write_all(&framed(TWO, &vec![9; 1_000_000])).expect("the connection is open");
    assert_closed(&mut stream);
    assert_eq!(node.handle().counters().malformed_content, 1);
    // One read returns many short frames and the first part of another.
    let mut stream = dial(&peer.address);
    stream
        .write_all(&(1..=5000).flat_map(|at| peer.addition(at)).collect::<Vec<_>>())
        .expect("the connection is open");
    wait_until_added(&node, 5000);
}

#[test]
fn incomplete_frame_is_dropped_at_disconnect() {
    let (node, peer) = RawPeer::start(&[], limits_without_timeouts());
    let mut stream = dial(&peer.address);
    let frame = peer.addition(1);
    stream.write_all(&frame[..frame.len() - 1]).expect("the connection is open");
    drop(stream);
    let mut stream = dial(&peer.address);
    stream.write_all(&frame).expect("the connection is open");
    wait_until_added(&node, 1);
}

#[test]
fn new_connection_replaces_the_old_one() {
    let (node, peer) = RawPeer::start(&[], limits_without_timeouts());
    let mut old = dial(&peer.address);
    let mut new = dial(&peer.address);
    assert_closed(&mut old);
    new.write_all(&peer.addition(1)).expect("the connection is open");
    wait_until_added(&node, 1);
}

#[test]
fn urgent_frame_overtakes_an_incomplete_one() {
    let (node, peer) = RawPeer::start(&[], limits_without_timeouts());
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
    let (node, address) = start_with_absent_peer(limits_without_timeouts());
    // With the counts of refusals for the protocol, the cluster and the node.
    let wrong = [
        (head(99, CLUSTER, TWO, ONE), 1, (1, 0, 0)),
        (hello(ClusterId::new(8), TWO, ONE, DATA), 2, (1, 1, 0)),
        (hello(CLUSTER, TWO, THREE, DATA), 3, (1, 1, 1)),
        (hello(CLUSTER, THREE, ONE, DATA), 4, (1, 1, 2)),
        (hello(CLUSTER, TWO, ONE, 3), 4, (2, 1, 2)),
    ];
    for (hello, verdict, refusals) in wrong {
        let mut stream = connect(&address);
        stream.write_all(&hello).expect("the connection is open");
        let mut reply = Vec::new();
        stream.read_to_end(&mut reply).expect("the node replies and closes");
        assert_eq!((reply.len(), reply[32]), (REPLY_BYTES, verdict));
        wait_until("the refusal is counted", || {
            let counters = node.handle().counters();
            (counters.refused_protocol, counters.refused_cluster, counters.refused_node) == refusals
        });
    }
    assert_eq!(node.handle().counters().connections, 0);
}

#[test]
fn other_protocols_get_no_reply() {
    let (node, address) = start_with_absent_peer(limits_without_timeouts());
    let mut stream = connect(&address);
    stream.write_all(b"GET / HTTP/1.1\r\nHost: example.org\r\n\r\n").expect("the connection is open");
    let mut reply = Vec::new();
    // Closing with unread bytes may reset the connection.
    let _ = stream.read_to_end(&mut reply);
    assert!(reply.is_empty());
    wait_until("the refusal is counted", || node.handle().counters().refused_protocol == 1);
}

#[test]
fn peer_displaces_the_oldest_silent_connection() {
    let (node, address) = start_with_absent_peer(Limits { handshakes: 2, ..limits_without_timeouts() });
    let (mut silent, mut dripping) = (connect(&address), connect(&address));
    dripping.write_all(b"quo").expect("the connection is open");
    let _peer = dial(&address);
    assert_closed(&mut silent);
    assert_eq!(node.handle().counters().refused_busy, 1);
}

#[test]
fn peer_connects_behind_more_strangers_than_there_are_places() {
    let (node, address) = start_with_absent_peer(limits_without_timeouts());
    let places = Limits::default().handshakes;
    let _strangers: Vec<_> = (0..2 * places).map(|_| connect(&address)).collect();
    assert!(is_accepted(&address));
    assert_eq!(node.handle().counters().refused_busy, places as u64 + 1);
}

/// Returns `true` if the node replies to a hello.
fn is_accepted(address: &str) -> bool {
    let mut stream = connect(address);
    // Fails if the node has closed the connection.
    let _ = stream.write_all(&hello(CLUSTER, TWO, ONE, DATA));
    stream.read_exact(&mut [0; REPLY_BYTES]).is_ok()
}

#[test]
fn silent_connection_times_out() {
    let limits =
        Limits { handshakes: 2, handshake_timeout: Duration::from_millis(500), ..limits_without_timeouts() };
    let (_node, address) = start_with_absent_peer(limits);
    let (mut silent, mut slow) = (connect(&address), connect(&address));
    // Single bytes do not extend the timeout: the connection is closed before a whole hello was sent.
    slow.set_nonblocking(true).expect("the socket is open");
    let is_closed = (1..32).any(|_| {
        std::thread::sleep(Duration::from_millis(300));
        // Fails if the node has closed the connection.
        let _ = slow.write_all(b"q");
        !matches!(slow.read(&mut [0]), Err(error) if error.kind() == ErrorKind::WouldBlock)
    });
    assert!(is_closed, "the slow connection is still open");
    assert_closed(&mut silent);
    wait_until("another connection is accepted", || is_accepted(&address));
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

#[test]
fn both_connections_are_redialled_after_one_is_closed() {
    let (listener, address) = bind();
    let limits = Limits { max_backoff: Duration::from_millis(50), ..limits_without_timeouts() };
    let node = node(ONE, &[]).peers([(TWO, address)]).limits(limits);
    let node = node.start(MemoryDisk::default().open()).expect("the node starts");
    for (round, closes_urgent) in (1..).zip([false, true, false]) {
        let PerLane { data, urgent } = accept(&listener);
        wait_until("both are connected", || node.handle().counters().connections == 2 * round);
        let (closed, mut other) = if closes_urgent { (urgent, data) } else { (data, urgent) };
        drop(closed);
        // Greetings may precede the end.
        run_with_timeout("the other connection ends", move || _ = other.read_to_end(&mut Vec::new()));
    }
}

#[cfg(target_os = "linux")]
#[test]
fn node_leaves_the_former_host_of_a_peer_that_answers_at_its_address() {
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
    let (node, mut peer) = RawPeer::start(&[TWO], limits_without_timeouts());
    // The node repeats its addition, since nobody acknowledges it.
    let _pending = node.handle().submit(Request::Add(1)).expect("the node runs");
    assert!(matches!(receive(&mut peer.incoming.data), Message::Add { .. }));
    let mut stream = dial(&peer.address);
    stream.write_all(&peer.addition(1)).expect("the connection is open");
    assert!(matches!(receive(&mut peer.incoming.urgent), Message::Acknowledge { sequence: 1 }));
}

#[test]
fn stalled_peer_blocks_neither_node_nor_shutdown() {
    // So long that the system keeps the stalled connection.
    let tcp_user_timeout = Duration::from_secs(60);
    let limits = Limits { outgoing_bytes: 1 << 16, tcp_user_timeout, ..limits_without_timeouts() };
    let (node, peer) = RawPeer::start(&[], limits);
    // The node acknowledges each addition. The acknowledgements fill all buffers towards the stalled peer.
    let mut stream = dial(&peer.address);
    let mut stalled_rounds = 0;
    for first in (0..2_000_000).step_by(10_000) {
        let before = node.handle().counters();
        let additions: Vec<_> = (first + 1..=first + 10_000).flat_map(|at| peer.addition(at)).collect();
        stream.write_all(&additions).expect("the connection is open");
        wait_until_added(&node, first + 10_000);
        let after = node.handle().counters();
        let is_stalled = after.bytes_out == before.bytes_out && after.dropped_full > before.dropped_full;
        stalled_rounds = if is_stalled { stalled_rounds + 1 } else { 0 };
        if stalled_rounds == 3 {
            assert_eq!(after.dropped_unreachable, 0);
            assert_eq!(add_one(node.handle()), 1);
            run_with_timeout("shutdown", || node.shutdown());
            return;
        }
    }
    panic!("no message was ever dropped: {:?}", node.handle().counters());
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
fn messages_to_unreachable_peers_are_counted() {
    let builder = node(ONE, &[ONE, TWO]).peers([(TWO, "127.0.0.1:1".to_string())]);
    let node = builder.start(MemoryDisk::default().open()).expect("the node starts");
    let pending = node.handle().submit(Request::Add(1)).expect("the node runs");
    wait_until("a dropped message is counted", || node.handle().counters().dropped_unreachable > 0);
    assert!(pending.wait_timeout(Duration::from_millis(20)).is_err());
}

#[test]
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
