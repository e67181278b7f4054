//! Raft adds 12,000 numbers with a log of 256 entries, while each node in turn is down.
//!
//! ```text
//! cargo run -p quorate --features alloc --example raft
//! ```

use cluster::Cluster;
use quorate::raft::{Config, Request};
use quorate::{Raft, fixed_space};

mod cluster;

/// A command is a number, and the state is the sum of all commands.
type Adder = Raft<u64, fixed_space! { nodes: 3, log_entries: 256 }, u64>;

fn main() {
    let mut cluster = Cluster::<Adder>::new(Config::new);
    let mut sums = [0; 3];

    for (crashed, goal) in [(0, 4_000), (1, 8_000), (2, 12_000)] {
        cluster.crashed = Some(crashed);
        sums[crashed] = 0;

        while sums.iter().all(|sum| *sum < goal) {
            for node in &mut cluster.nodes {
                // Only the leader accepts a command.
                let _ = node.request(cluster.now, Request::Propose(1));
            }
            tick(&mut cluster, &mut sums);
        }
        println!("node {} is down: {sums:?}", crashed + 1);

        cluster.restart();
        for _ in 0..200 {
            tick(&mut cluster, &mut sums);
        }
        println!("node {} is back: {sums:?}", crashed + 1);
        assert!(sums.iter().all(|sum| *sum >= goal && *sum == sums[0]));
    }
}

/// Applies the committed commands, and replaces a long log by the sum.
fn tick(cluster: &mut Cluster<Adder>, sums: &mut [u64; 3]) {
    cluster.tick(|index, event| event.apply_to(&mut sums[index], |sum, _, number| *sum += number));

    for (node, sum) in cluster.nodes.iter_mut().zip(sums) {
        if node.machine().is_compaction_due() {
            let request = Request::Compact { last_included: node.machine().applied(), state: *sum };
            node.request(cluster.now, request).expect("it is due");
        }
    }
}
