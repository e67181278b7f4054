//! Claims about the threads of a node, as Linux counts them.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use quorate::NodeId;
use quorate_threads::{Limits, MemoryDisk};

use crate::shared::{
    CLUSTER, TIMEOUT, TWO, add_one, bind, block_machine, handshake, limits_without_timeouts, node,
    run_with_timeout, wait_until,
};

/// The number of threads of this process with `name` in their name, and of their context switches.
fn threads_named(name: &str) -> (usize, u64) {
    let (mut count, mut switches) = (0, 0);
    for task in std::fs::read_dir("/proc/self/task").expect("Linux lists threads") {
        // The thread may have ended since it was listed.
        let Ok(status) = std::fs::read_to_string(task.expect("a listed thread").path().join("status")) else {
            continue;
        };
        let field =
            |field: &str| status.lines().find_map(|line| line.strip_prefix(field)).unwrap_or_default().trim();
        if field("Name:").contains(name) {
            count += 1;
            for kind in ["voluntary_ctxt_switches:", "nonvoluntary_ctxt_switches:"] {
                switches += field(kind).parse::<u64>().expect("a number");
            }
        }
    }
    (count, switches)
}

#[test]
fn idle_node_sleeps_and_stopped_node_leaks_no_thread() {
    let ((listener, address), (_silent, silent_address)) = (bind(), bind());
    // So long that no handshake times out during the test.
    let limits = Limits { handshake_timeout: 10 * TIMEOUT, ..Limits::default() };
    let builder = node(NodeId::new(9), &[]).peers([(TWO, silent_address)]).listener(listener).limits(limits);
    let node = builder.start(MemoryDisk::default().open()).expect("the node starts");
    assert_eq!(add_one(node.handle()), 1);
    let _silent_client = TcpStream::connect(&address).expect("the node listens");
    // The machine, its storage, the listener, and the reader of the silent client.
    wait_until("all threads run", || threads_named("-n9").0 == 4);
    // Threads may still be starting up. After that, only a thread that polls is scheduled, and the machine for its cluster.
    wait_until("no thread is scheduled for a while", || {
        let switches = || {
            let machine = threads_named("quorate-n9").1;
            (machine, threads_named("-n9").1 - machine)
        };
        let (machine, others) = switches();
        std::thread::sleep(Duration::from_millis(300));
        let after = switches();
        after.0 <= machine + 2 && after.1 == others
    });
    run_with_timeout("shutdown with silent peers", || node.shutdown());
    // Linux lists a thread for a moment after it was joined.
    wait_until("no thread is left", || threads_named("-n9").0 == 0);
    assert!(TcpStream::connect(&address).is_err(), "the node still listens");
}

#[test]
fn reconnecting_peer_leaks_no_threads() {
    let ((listener, address), id) = (bind(), NodeId::new(8));
    let builder = node(id, &[]).peers([(TWO, "127.0.0.1:1".to_string())]).listener(listener);
    let builder = builder.limits(Limits { incoming_batches: 1, ..limits_without_timeouts() });
    let node = builder.start(MemoryDisk::default().open()).expect("the node starts");
    let (release, blocked) = block_machine(node.handle());
    let mut streams = Vec::new();
    for count in 1..=10 {
        let mut stream = TcpStream::connect(&address).expect("the node listens");
        // One write with the hello and a frame of one byte.
        let hello = handshake::hello(CLUSTER, TWO, id, handshake::DATA);
        stream.write_all(&[&hello[..], &[1, 0, 0, 0, 7]].concat()).expect("the node reads");
        stream.read_exact(&mut [0; handshake::REPLY_BYTES]).expect("the node replies");
        wait_until("the frame is read", || node.handle().counters().bytes_in == 5 * count);
        streams.push(stream);
    }
    wait_until("only the newest connection has a thread", || threads_named("quorate-from-n8").0 == 1);
    drop(release);
    blocked.join().expect("no panic");
    run_with_timeout("shutdown", || node.shutdown());
}
