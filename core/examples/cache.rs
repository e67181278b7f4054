//! A cache grows by one node, and then one of its nodes becomes slow.
//!
//! The first table shows how few keys consistent hashing moves. The second shows which policies of load
//! balancing avoid the slow node.

use quorate::Instant;
use quorate::placement::{Balancer, Policy, Refusal, Ring, hash};
use quorate::space::Fixed;
use std::time::Duration;

const KEYS: u32 = 10_000;
const REQUESTS: u32 = 10_000;
const SLOW_NODE: u64 = 4;

fn main() -> Result<(), Refusal<u64>> {
    // Each node has 512 points on the ring.
    let ring = |nodes: u64| Ring::<u64, Fixed, 4, 2048>::of((1..=nodes).map(|node| (node, 512)));
    let (before, after) = (ring(3)?, ring(4)?);
    println!("Keys that move when a fourth node joins:");
    show("hash modulo nodes", moved_keys(|key| hash(key) % 3 != hash(key) % 4));
    show("ring", moved_keys(|key| before.owner_of(key) != after.owner_of(key)));
    assert!(before.moves(&after).all(|range| range.to == 4), "keys move only to the new node");

    println!("Requests for a node that takes ten times as long as the other three:");
    for policy in [Policy::RoundRobin, Policy::TwoChoices, Policy::LeastLoaded, Policy::PeakEwma] {
        show(&format!("{policy:?}"), slow_requests(policy)?);
    }
    Ok(())
}

/// Returns the share of the keys that move.
fn moved_keys(moves: impl Fn(&[u8]) -> bool) -> f64 {
    (0..KEYS).filter(|key| moves(format!("user:{key}").as_bytes())).count() as f64 / f64::from(KEYS)
}

/// Sends a request each millisecond. Returns the share of them that the slow node gets.
fn slow_requests(policy: Policy) -> Result<f64, Refusal<u64>> {
    let latency = |node| Duration::from_millis(if node == SLOW_NODE { 50 } else { 5 });
    let mut balancer = Balancer::<u64, Fixed, 4>::new(policy, 1);
    (1..=4).try_for_each(|node| balancer.add(node, 1))?;
    let (mut now, mut in_flight, mut slow) = (Instant::from_micros(0), Vec::new(), 0);
    for _ in 0..REQUESTS {
        let node = balancer.pick(now).expect("it has nodes");
        in_flight.push((node, now.after(latency(node))));
        slow += u32::from(node == SLOW_NODE);
        now = now.after(Duration::from_millis(1));
        for (node, _) in in_flight.extract_if(.., |(_, ends_at)| *ends_at <= now) {
            balancer.succeeded(node, now, latency(node));
        }
    }
    Ok(f64::from(slow) / f64::from(REQUESTS))
}

fn show(name: &str, share: f64) {
    println!("  {name:<18} {:>5.1} % {}", 100.0 * share, "#".repeat((50.0 * share).round() as usize));
}
