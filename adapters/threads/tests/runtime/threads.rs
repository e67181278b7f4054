//! The threads of a node, as Linux counts them.

#![cfg(target_os = "linux")]

use std::net::TcpStream;
use std::time::{Duration, Instant};

use quorate_threads::{Locks, Replica};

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

fn wait_until(name: &str, condition: impl Fn() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < Duration::from_secs(60), "not within a minute: {name}");
        std::thread::sleep(Duration::from_millis(2));
    }
}

#[test]
fn connections_take_no_thread_and_an_idle_node_sleeps_and_a_stopped_one_has_none() {
    crate::in_own_process(count_threads);
}

fn count_threads() {
    let data = tempfile::tempdir().expect("a temporary directory");
    let node = Replica::<Locks>::at("127.0.0.1:0", data.path()).alone().start().expect("it starts");
    node.ready().expect("it is alone");
    let address = node.node().address().expect("it listens");
    let _strangers = [(); 20].map(|()| TcpStream::connect(address).expect("the node listens"));
    // The node, its log and its application.
    wait_until("three threads run", || threads_named("quorate-").0 == 3);
    // The node wakes for its heartbeats and its cluster.
    wait_until("no thread polls", || {
        let switches = || [threads_named("quorate-node").1, threads_named("quorate-apply").1];
        let [node, application] = switches();
        std::thread::sleep(Duration::from_millis(300));
        switches()[0] <= node + 15 && switches()[1] == application
    });
    node.shutdown().expect("it has run");
    // A thread ends a moment after its last job.
    wait_until("no thread is left", || threads_named("quorate-").0 == 0);
    assert!(TcpStream::connect(address).is_err(), "the node still listens");
}
