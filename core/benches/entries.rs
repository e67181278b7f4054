//! Cost per replicated entry: three nodes in one thread, with a network and storage in memory, without
//! encoding.
//!
//! `cargo bench -p quorate --all-features`
//!
//! Instructions are counted with valgrind's callgrind, if it is installed. The cost of starting up is
//! excluded, by subtracting a run with half as many entries. The count includes all three nodes, the network
//! and the allocator. Allocations have a bench of their own, since counting them costs instructions.
//!
//! With `-- check`, the bench fails if a count on `heap` is 2 % above `RECORDED_INSTRUCTIONS`.
//!
//! `heap+` is `heap` in a program that calls `poll` at a second place. The compiler then inlines less.

mod cluster;

use cluster::{BATCH_SIZES, Cluster, FixedCluster, HeapCluster, NODES, PAYLOAD};
use quorate::{Command, Machine, Space, space::Heap};
use quorate_support::callgrind;
use std::sync::Arc;

/// [`HeapCluster`], but a type of its own, so that only its `poll` has a second caller.
type TwoCallerCluster = Cluster<Arc<[u8]>, Heap<3, 32_769>>;

/// Instructions per entry on `heap` for each of [`BATCH_SIZES`], on x86-64 with glibc.
const RECORDED_INSTRUCTIONS: [u64; 3] = [5_772, 1_145, 984];

fn replicate(space: &str, batch_size: u64, count: u64) {
    match space {
        "heap" => HeapCluster::new().replicate(batch_size, count),
        "heap+" => {
            let mut cluster = TwoCallerCluster::new();
            cluster.replicate(batch_size, count);
            assert!(cluster.nodes.iter_mut().all(|node| node.poll().is_none()), "all outputs were handled");
        }
        "fixed" => FixedCluster::new().replicate(batch_size, count),
        other => panic!("no such space: {other}"),
    }
}

fn instructions_per_entry(space: &str, batch_size: u64) -> Option<u64> {
    let count = 2048_u64.next_multiple_of(batch_size);
    callgrind::instructions_each(&[space, &batch_size.to_string()], count)
}

fn check_instructions() {
    let mut has_risen = false;
    for (window, recorded) in BATCH_SIZES.into_iter().zip(RECORDED_INSTRUCTIONS) {
        let counted = instructions_per_entry("heap", window).expect("valgrind is installed");
        println!("window {window}: {counted} instructions per entry, {recorded} recorded");
        has_risen |= counted * 100 >= recorded * 102;
    }
    assert!(!has_risen, "an entry takes at least 2 % more instructions than recorded");
}

fn measure<C, S>(new: impl Fn() -> Cluster<C, S>, name: &str, batch_size: u64)
where
    S: Space,
    C: Command + AsRef<[u8]> + for<'a> TryFrom<&'a [u8]>,
{
    let count = 20_000 / batch_size * batch_size;
    let mut cluster = new();
    cluster.replicate(batch_size, count);
    let (messages, start) = (cluster.messages, std::time::Instant::now());
    cluster.replicate(batch_size, count);
    let nanos = start.elapsed().as_nanos() as f64 / count as f64;
    let counted = instructions_per_entry(name, batch_size).map_or("-".into(), |count| count.to_string());
    println!(
        "{name:6} {batch_size:7} {counted:>13} {:>9.3} {nanos:>12.0}",
        (cluster.messages - messages) as f64 / count as f64,
    );
}

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if let [run, space, window, count] = arguments.as_slice()
        && run == "run"
    {
        let number = |text: &str| text.parse().expect("a number");
        return replicate(space, number(window), number(count));
    }
    if arguments.iter().any(|argument| argument == "check") {
        return check_instructions();
    }
    println!("{NODES} nodes, {PAYLOAD}-byte payloads; per entry that all nodes apply:");
    println!("space   window  instructions  messages  nanoseconds");
    for window in BATCH_SIZES {
        measure(HeapCluster::new, "heap", window);
    }
    for window in BATCH_SIZES {
        measure(TwoCallerCluster::new, "heap+", window);
    }
    for window in BATCH_SIZES {
        measure(FixedCluster::new, "fixed", window);
    }
}
