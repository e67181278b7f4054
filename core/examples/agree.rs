//! Three Raft nodes agree on one command. The README of this crate shows the program.

use quorate::driver::{BlockingDriver, MemoryStore};
use quorate::raft::{Config, Request};
use quorate::{Instant, NodeId, Raft, space::Heap};

/// A command is a number, and the state is the sum of all commands.
type Node = BlockingDriver<Raft<u64, Heap, u64>>;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let ids = [1, 2, 3].map(NodeId::new);
    // The ID serves as a seed only because no node restarts. Otherwise, draw a new seed at each start.
    let start =
        |id| Node::start(&Config::new(id, &ids), MemoryStore::default(), id.get(), Instant::default());
    let mut nodes = [start(ids[0])?, start(ids[1])?, start(ids[2])?];
    let mut network: Vec<(NodeId, NodeId, Vec<u8>)> = Vec::new();
    let mut sums = [0; 3];

    for millis in 0..2_000 {
        let now = Instant::from_micros(millis * 1_000); // Time is an argument.
        for ((id, node), sum) in ids.into_iter().zip(&mut nodes).zip(&mut sums) {
            for (from, _, bytes) in network.extract_if(.., |(_, to, _)| *to == id) {
                node.receive(now, from, &bytes)?; // Messages go in.
            }
            if millis == 1_000 {
                let _ = node.request(now, Request::Propose(42)); // Only the leader accepts it.
            }
            let send = |to, bytes: &[u8]| network.push((id, to, bytes.to_vec())); // Messages come out.
            node.step(now, send, |event| event.apply_to(sum, |sum, _, number| *sum += number))?;
        }
    }

    println!("{sums:?}"); // [42, 42, 42]
    Ok(())
}
