//! Claims about the sockets and the timer of a node, which each runtime implements for itself.

use std::io::{ErrorKind, Read, Write};
use std::time::Duration;

use futures_util::FutureExt;
use quorate_node::{Limits, MemoryDisk};

use super::adder::Outcome;
use super::handshake::{DATA, REPLY_BYTES, hello};
use super::raw_peer::{
    ABSENT, PerLane, RawPeer, accept, assert_closed, connect, dial, framed, start_with_absent_peer,
    wait_until_added,
};
use super::runtime::{Runtime, Setup};
use super::{CLUSTER, ONE, TWO, bind, limits_without_timeouts, node, run_with_timeout, total, wait_until};

/// Makes a test of each claim for each runtime.
macro_rules! on_each_runtime {
    ($($(#[$attribute:meta])* $claim:ident,)*) => {
        mod on_threads {
            $(#[test] $(#[$attribute])* fn $claim() { super::$claim(super::Runtime::Threads) })*
        }
        mod on_tokio {
            $(#[test] $(#[$attribute])* fn $claim() { super::$claim(super::Runtime::Tokio) })*
        }
    };
}

on_each_runtime! {
    incomplete_frame_waits_for_more_bytes,
    frame_longer_than_the_read_buffer_is_reassembled,
    incomplete_frame_is_dropped_at_disconnect,
    peer_connects_behind_more_strangers_than_there_are_places,
    silent_connection_times_out,
    both_connections_are_redialled_after_one_is_closed,
    #[ignore = "slow: .ci/deep runs it"]
    stalled_peer_blocks_neither_node_nor_shutdown,
    messages_to_unreachable_peers_are_counted,
    peer_whose_name_leads_elsewhere_is_reached_where_it_connects_from,
}

fn incomplete_frame_waits_for_more_bytes(runtime: Runtime) {
    let (node, peer) = RawPeer::start(runtime, &[], limits_without_timeouts());
    let mut stream = dial(&peer.address);
    for byte in peer.addition(1) {
        stream.write_all(&[byte]).expect("the connection is open");
    }
    wait_until_added(&node, 1);
}

fn frame_longer_than_the_read_buffer_is_reassembled(runtime: Runtime) {
    let (node, peer) = RawPeer::start(runtime, &[], limits_without_timeouts());
    let mut stream = dial(&peer.address);
    // Malformed content is counted only after the checksum of the whole frame matched.
    stream.write_all(&framed(TWO, &vec![9; 1_000_000])).expect("the connection is open");
    assert_closed(&mut stream);
    assert_eq!(node.counters().malformed_content, 1);
    // One read returns many short frames and the first part of another.
    let mut stream = dial(&peer.address);
    stream
        .write_all(&(1..=5000).flat_map(|at| peer.addition(at)).collect::<Vec<_>>())
        .expect("the connection is open");
    wait_until_added(&node, 5000);
}

fn incomplete_frame_is_dropped_at_disconnect(runtime: Runtime) {
    let (node, peer) = RawPeer::start(runtime, &[], limits_without_timeouts());
    let mut stream = dial(&peer.address);
    let frame = peer.addition(1);
    stream.write_all(&frame[..frame.len() - 1]).expect("the connection is open");
    drop(stream);
    let mut stream = dial(&peer.address);
    stream.write_all(&frame).expect("the connection is open");
    wait_until_added(&node, 1);
}

fn peer_connects_behind_more_strangers_than_there_are_places(runtime: Runtime) {
    let (node, address) = start_with_absent_peer(runtime, limits_without_timeouts());
    let places = Limits::default().handshakes;
    let _strangers: Vec<_> = (0..2 * places).map(|_| connect(&address)).collect();
    assert!(is_accepted(&address));
    assert_eq!(node.counters().refused_busy, places as u64 + 1);
}

fn silent_connection_times_out(runtime: Runtime) {
    let limits =
        Limits { handshakes: 2, handshake_timeout: Duration::from_millis(500), ..limits_without_timeouts() };
    let (_node, address) = start_with_absent_peer(runtime, limits);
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

fn both_connections_are_redialled_after_one_is_closed(runtime: Runtime) {
    let (listener, peer_address) = bind();
    let limits = Limits { max_backoff: Duration::from_millis(50), ..limits_without_timeouts() };
    let node = Setup { awaited: Vec::new(), peer_address, listener: bind().0, limits }.start(runtime);
    for (round, closes_urgent) in (1..).zip([false, true, false]) {
        let PerLane { data, urgent } = accept(&listener);
        wait_until("both are connected", || node.counters().connections == 2 * round);
        let (closed, mut other) = if closes_urgent { (urgent, data) } else { (data, urgent) };
        drop(closed);
        // Greetings may precede the end.
        run_with_timeout("the other connection ends", move || _ = other.read_to_end(&mut Vec::new()));
    }
}

fn stalled_peer_blocks_neither_node_nor_shutdown(runtime: Runtime) {
    // So long that the system keeps the stalled connection.
    let tcp_user_timeout = Duration::from_secs(3600);
    let limits = Limits { outgoing_bytes: 1 << 16, tcp_user_timeout, ..limits_without_timeouts() };
    let (node, peer) = RawPeer::start(runtime, &[], limits);
    // The node acknowledges each addition. The acknowledgements fill all buffers towards the stalled peer.
    let mut stream = dial(&peer.address);
    let mut stalled_rounds = 0;
    for first in (0..2_000_000).step_by(10_000) {
        let before = node.counters();
        let additions: Vec<_> = (first + 1..=first + 10_000).flat_map(|at| peer.addition(at)).collect();
        stream.write_all(&additions).expect("the connection is open");
        wait_until_added(&node, first + 10_000);
        let after = node.counters();
        let is_stalled = after.bytes_out == before.bytes_out && after.dropped_full > before.dropped_full;
        stalled_rounds = if is_stalled { stalled_rounds + 1 } else { 0 };
        if stalled_rounds == 3 {
            assert_eq!(after.dropped_unreachable, 0);
            assert_eq!(node.add_one(), Outcome::Added(1));
            node.shutdown();
            return;
        }
    }
    panic!("no message was ever dropped: {:?}", node.counters());
}

fn messages_to_unreachable_peers_are_counted(runtime: Runtime) {
    let limits = limits_without_timeouts();
    let node =
        Setup { awaited: vec![TWO], peer_address: ABSENT.into(), listener: bind().0, limits }.start(runtime);
    let pending = node.submit();
    wait_until("a dropped message is counted", || node.counters().dropped_unreachable > 0);
    std::thread::sleep(Duration::from_millis(20));
    assert!(pending.now_or_never().is_none());
}

fn peer_whose_name_leads_elsewhere_is_reached_where_it_connects_from(runtime: Runtime) {
    let (first, first_address) = bind();
    let (second, second_address) = bind();
    let port = second_address.rsplit(':').next().expect("an address has a port");
    let peer_address = format!("[::1]:{port}");
    let setup =
        Setup { awaited: vec![TWO], peer_address, listener: first, limits: limits_without_timeouts() };
    let one = setup.start(runtime);

    let two = node(TWO, &[ONE]).peers([(ONE, first_address)]).listener(second);
    let two = two.start(MemoryDisk::default().open()).expect("the node starts");
    assert_eq!(one.add_one(), Outcome::Added(1));
    assert_eq!(total(two.handle(), ONE), 1);
}

/// Returns `true` if the node replies to a hello.
fn is_accepted(address: &str) -> bool {
    let mut stream = connect(address);
    // Fails if the node has closed the connection.
    let _ = stream.write_all(&hello(CLUSTER, TWO, ONE, DATA));
    stream.read_exact(&mut [0; REPLY_BYTES]).is_ok()
}
