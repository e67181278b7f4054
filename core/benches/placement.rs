//! Cost of a look-up, compared with a sorted array of the standard library's hashes.
//!
//! `cargo bench -p quorate --all-features --bench placement`
//!
//! 100 nodes with 160 points each, 8-byte keys. The candidates run in alternating rounds, and the best round
//! of each counts, because other load on the machine only adds time. Valgrind's callgrind counts instructions
//! if it is installed: the difference between two runs with different numbers of look-ups.

use quorate::placement::{Balancer, BoundedRing, Partition, Policy, Rendezvous, Ring};
use quorate::space::{Fixed, Heap};
use quorate_support::callgrind;
use std::collections::hash_map::DefaultHasher;
use std::hash::{Hash, Hasher};
use std::hint::black_box;
use std::num::NonZeroU32;
use std::time::{Duration, Instant};

const NODES: usize = 100;
const WEIGHT: u32 = 160;
const POINTS: usize = NODES * WEIGHT as usize;
const ROUNDS: usize = 20;
const LOOK_UPS: u64 = 500_000;

type OnHeap = Ring<u64, Heap<0, 0>, NODES, POINTS>;
type Inline = Ring<u64, Fixed<0, 0>, NODES, POINTS>;

fn members() -> impl Iterator<Item = (u64, u32)> {
    (0..NODES as u64).map(|node| (node, WEIGHT))
}

fn sip_hash(number: u64) -> u64 {
    let mut hasher = DefaultHasher::new();
    number.hash(&mut hasher);
    hasher.finish()
}

/// Name of an algorithm, and a function that runs it for a number of keys.
type Candidate = (&'static str, Box<dyn FnMut(u64) -> u64>);

/// Creates a candidate. The loop is inside the closure, so only the whole run is an indirect call.
fn candidate(name: &'static str, mut choose: impl FnMut(u64) -> u64 + 'static) -> Candidate {
    let run = move |count: u64| {
        let keys = (0..count).map(|at| black_box(at.wrapping_mul(0x9E37_79B9_7F4A_7C15)));
        keys.map(&mut choose).fold(0, u64::wrapping_add)
    };
    (name, Box::new(run))
}

fn candidates() -> Vec<Candidate> {
    let mut sorted: Vec<(u64, u32)> = (0..NODES as u64)
        .flat_map(|node| (0..u64::from(WEIGHT)).map(move |point| (sip_hash(node << 32 | point), node as u32)))
        .collect();
    sorted.sort_unstable();
    let heap = OnHeap::of(members()).expect("sound");
    let fixed = Inline::of(members()).expect("sound");
    let replicas = heap.clone();
    let mut bounded = BoundedRing::new(heap.clone(), 125).unwrap_or_else(|_| panic!("more than the average"));
    let partition = Partition::new(NonZeroU32::new(NODES as u32).expect("some"));
    let mut candidates = vec![
        candidate("sorted array, SipHash", move |key| {
            let hash = sip_hash(key);
            let at = sorted.partition_point(|point| point.0 < hash);
            u64::from(sorted[if at == sorted.len() { 0 } else { at }].1)
        }),
        candidate("ring, heap", move |key| heap.owner_of(&key.to_le_bytes())),
        candidate("ring, fixed", move |key| fixed.owner_of(&key.to_le_bytes())),
        candidate("ring, three replicas", move |key| {
            replicas.replicas_of::<3>(&key.to_le_bytes()).iter().sum()
        }),
        candidate("bounded by 125 %", move |key| bounded.assign(&key.to_le_bytes())),
        candidate("partition", move |key| u64::from(partition.of(&key.to_le_bytes()))),
        rendezvous("rendezvous, 5 nodes", 5),
        rendezvous("rendezvous, 50 nodes", 50),
    ];
    let rules = [
        ("balancer, random", Policy::Random),
        ("balancer, round robin", Policy::RoundRobin),
        ("balancer, smooth", Policy::SmoothWeighted),
        ("balancer, two choices", Policy::TwoChoices),
        ("balancer, peak EWMA", Policy::PeakEwma),
        ("balancer, least loaded", Policy::LeastLoaded),
    ];
    for (name, policy) in rules {
        let mut balancer = Balancer::<u64, Heap<0, 0>, NODES>::new(policy, 7);
        members().for_each(|(node, weight)| balancer.add(node, weight).expect("it fits"));
        let now = quorate::Instant::from_micros(0);
        for (node, _) in members() {
            balancer.succeeded(node, now, Duration::from_micros(500 + node));
        }
        candidates.push(candidate(name, move |_| balancer.pick(now).expect("a node")));
    }
    candidates
}

/// Rendezvous hashing with weights that differ.
fn rendezvous(name: &'static str, count: u64) -> Candidate {
    let nodes: Vec<_> = (0..count).map(|node| (node, 100 + node as u32)).collect();
    candidate(name, move |key| Rendezvous::of(&nodes).owner_of(&key.to_le_bytes()).expect("a node"))
}

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let mut candidates = candidates();
    if let [run, name, count] = arguments.as_slice()
        && run == "run"
    {
        let (_, run) =
            candidates.iter_mut().find(|candidate| candidate.0 == name).expect("a candidate of this name");
        black_box(run(count.parse().expect("a number")));
        return;
    }
    let mut best = vec![f64::INFINITY; candidates.len()];
    for _ in 0..ROUNDS {
        for ((_, run), best) in candidates.iter_mut().zip(&mut best) {
            let start = Instant::now();
            black_box(run(LOOK_UPS));
            *best = best.min(start.elapsed().as_nanos() as f64 / LOOK_UPS as f64);
        }
    }
    println!("{NODES} nodes, {WEIGHT} points each        nanoseconds  of the first  instructions");
    for ((name, _), nanos) in candidates.iter().zip(&best) {
        let counted = callgrind::instructions_each(&[name], 20_000);
        let counted = counted.map_or("-".into(), |each| each.to_string());
        println!("{name:30} {nanos:>12.1} {:>13.2} {counted:>13}", nanos / best[0]);
    }
}
