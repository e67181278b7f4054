//! A replicated lock service on three nodes without an allocator, with lost frames and crashing nodes.
//!
//! The machines, their storage and the frames between them have a fixed size. The same program runs on an
//! emulated chip and must give the same digests (`adapters/radio/templates/sizes`).
//!
//! ```text
//! cargo run -p quorate --example no_alloc
//! ```

use quorate::fixed_space;
use quorate_support::lock_world::{DIGESTS, LockNode, STEPS, make_random_request, settings};
use quorate_support::world::World;

/// Three nodes with 32 log entries in memory, snapshot chunks of 64 bytes, and four pending requests each.
type Space = fixed_space! { nodes: 3, log_entries: 32, chunk_bytes: 64, requests: 4 };

fn main() {
    println!("a node takes {} bytes and allocates none", size_of::<LockNode<Space>>());
    for (seed, expected) in DIGESTS {
        let mut world = World::<LockNode<Space>, 3>::new(settings, ());
        let digest = world.run(seed, STEPS, make_random_request);
        println!("seed {seed}: {:?}", world.counts);
        for node in world.nodes() {
            let status = node.status();
            println!(
                "  node {}: {:?}, term {}, applied {}",
                status.id, status.role, status.term, status.applied
            );
        }
        println!("  digest of all outputs: {:016x}", digest.get());
        assert_eq!(digest.get(), expected, "a seed gives the same run on every platform");
    }
}
