//! A seed gives the same outputs with fixed and heap collections, byte for byte.

use quorate::Space;
use quorate::space::{Fixed, Heap};
use quorate_support::lock_world::{DIGESTS, LockNode, STEPS, make_random_request, settings};
use quorate_support::world::{Counts, Digest, World};

type FixedSpace = Fixed<3, 32, 64, 4>;
type HeapSpace = Heap<3, 32, 64, 4>;

fn run<S: Space>(seed: u64, steps: u32) -> (Digest, Counts) {
    let mut world = Box::new(World::<LockNode<S>, 3>::new(settings, ()));
    (world.run(seed, steps, make_random_request), world.counts)
}

#[test]
fn outputs_are_identical_in_both_spaces_and_all_builds() {
    assert_eq!(DIGESTS.map(|(seed, _)| (seed, run::<FixedSpace>(seed, STEPS).0.get())), DIGESTS, "fixed");
    assert_eq!(DIGESTS.map(|(seed, _)| (seed, run::<HeapSpace>(seed, STEPS).0.get())), DIGESTS, "heap");
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn short_runs_are_identical_in_both_spaces() {
    let mut digests = std::collections::BTreeSet::new();
    for seed in 100..200 {
        let (inline, counts) = run::<FixedSpace>(seed, 1_000);
        assert_eq!((inline, counts), run::<HeapSpace>(seed, 1_000), "seed {seed}");
        digests.insert(inline.get());
    }
    assert_eq!(digests.len(), 100, "each seed gives a different run");
}

#[test]
fn run_includes_crashes_snapshots_and_loads() {
    let mut world = Box::new(World::<LockNode<FixedSpace>, 3>::new(settings, ()));
    world.run(1, STEPS, make_random_request);
    let (counts, applied) = (world.counts, world.nodes().map(|node| node.applied().get()).min());
    assert!(applied > Some(1_000), "{applied:?}");
    assert!(counts.crashes > 100 && counts.snapshots > 100 && counts.loads > counts.crashes, "{counts:?}");
}

#[test]
fn fixed_space_never_allocates() {
    let mut world = Box::new(World::<LockNode<FixedSpace>, 3>::new(settings, ()));
    let allocated = allocation_counter::measure(|| {
        world.run(1, STEPS, make_random_request);
    });
    assert_eq!(allocated.count_total, 0);
}
