//! Tests of the ring, bounded loads and partitions.

use quorate::placement::{BoundedRing, Move, Partition, PlacementTarget, Refusal, Rendezvous, Ring, hash};
use quorate::space::{Fixed, Heap};
use quorate::{NodeId, Space};
use quorate_support::quickcheck;
use std::collections::BTreeMap;
use std::num::NonZeroU32;

type Small<S> = Ring<u64, S, 8, 200>;
type Inline = Small<Fixed<0, 0>>;
type OnHeap = Small<Heap<0, 0>>;
type Large = Ring<u64, Heap<0, 0>, 16, 16_384>;

/// Nodes whose only points have the same position.
const COLLIDING_NODES: [u64; 2] = [2_210_576, 17_261_558];

/// Returns a few different nodes with weights that fit.
fn few_members(drawn: &[(u8, u8)]) -> Vec<(u64, u32)> {
    let members: BTreeMap<_, _> = drawn
        .iter()
        .take(7)
        .map(|(node, weight)| (u64::from(*node % 16), u32::from(*weight % 25) + 1))
        .collect();
    if members.is_empty() { vec![(3, 7)] } else { members.into_iter().collect() }
}

fn small<S: Space>(members: &[(u64, u32)]) -> Small<S> {
    Ring::of(members.iter().copied()).expect("they fit")
}

/// Returns the sorted points, position and node, as documented.
fn points(members: &[(u64, u32)]) -> Vec<(u64, u64)> {
    let point = |node: u64, number: u64| hash(&[node.to_le_bytes(), number.to_le_bytes()].concat()) >> 16;
    let of_node = |&(node, weight): &(u64, u32)| (0..u64::from(weight)).map(move |n| (point(node, n), node));
    let mut points: Vec<_> = members.iter().flat_map(of_node).collect();
    points.sort_unstable();
    points
}

fn owner(points: &[(u64, u64)], hash: u64) -> u64 {
    points.iter().find(|point| point.0 >= hash >> 16).unwrap_or(&points[0]).1
}

/// Returns all hashes at which the owner may change, and the drawn ones.
fn probe_hashes(points: &[(u64, u64)], drawn: &[u64]) -> Vec<u64> {
    let around = |position: u64| [position << 16, position << 16 | 0xFFFF, (position << 16).wrapping_sub(1)];
    let ends = [0, u64::MAX];
    points.iter().flat_map(|point| around(point.0)).chain(ends).chain(drawn.iter().copied()).collect()
}

fn is_same_ring<S: Space>(one: &Small<S>, other: &Small<S>) -> bool {
    one.nodes().eq(other.nodes()) && one.points() == other.points() && one.moves(other).next().is_none()
}

/// Returns whether these are exactly the moves from one ring to the other, merged as far as possible.
fn are_exact_moves(moves: &[Move<u64>], before: &[(u64, u64)], after: &[(u64, u64)], drawn: &[u64]) -> bool {
    let both: Vec<_> = before.iter().chain(after).copied().collect();
    let said = |hash: u64| moves.iter().find(|part| part.contains(hash)).map(|part| (part.from, part.to));
    let right = |hash: &u64| {
        let (from, to) = (owner(before, *hash), owner(after, *hash));
        said(*hash) == (from != to).then_some((from, to))
    };
    probe_hashes(&both, drawn).iter().all(right)
        && moves.iter().all(|part| part.first <= part.last)
        && moves.windows(2).all(|pair| {
            let ([one, next], alike) = ([pair[0], pair[1]], |part: Move<u64>| (part.from, part.to));
            one.last < next.first && (one.last + 1 < next.first || alike(one) != alike(next))
        })
}

fn moved_fraction(moves: impl Iterator<Item = Move<u64>>) -> f64 {
    moves.map(|part| (part.last - part.first) as f64).sum::<f64>() / 2_f64.powi(64)
}

/// Returns the rows of the tables below a heading of the document, without the table headers.
fn table_rows(heading: &str) -> Vec<Vec<String>> {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/protocols/reference/placement-hashes.md");
    let text = std::fs::read_to_string(path).expect("the document");
    let (_, section) = text.split_once(&format!("## {heading}\n")).expect("the heading");
    let section = section.split("\n## ").next().unwrap_or_default();
    let rows = section.lines().filter(|line| line.starts_with("| `"));
    rows.map(|row| row.split('|').map(|cell| cell.trim().replace('`', "")).collect()).collect()
}

fn number(cell: &str) -> u64 {
    cell.strip_prefix("0x").map_or(cell.parse(), |digits| u64::from_str_radix(digits, 16)).expect("a number")
}

#[test]
fn keys_match_the_documented_test_vectors() {
    let rings =
        [[(1, 160), (2, 160), (3, 160)], [(1, 100), (2, 200), (3, 300)]].map(|all| Large::of(all).unwrap());
    let parts = [2, 3, 16, 1_000_000].map(|parts| Partition::new(NonZeroU32::new(parts).unwrap()));
    let rows = table_rows("Test vectors for keys");
    for row in &rows {
        let [_, key, cells @ ..] = &row[..] else { panic!("{row:?}") };
        let key = key.as_bytes();
        let owners = rings.each_ref().map(|ring| ring.owner_of(key));
        let parts = parts.map(|parts| u64::from(parts.of(key)));
        let found: Vec<u64> = [hash(key)].into_iter().chain(owners).chain(parts).collect();
        let said: Vec<u64> = cells.iter().filter(|cell| !cell.is_empty()).map(|cell| number(cell)).collect();
        assert_eq!(found, said, "{row:?}");
    }
    assert!(rows.len() >= 8, "only {} keys", rows.len());
}

#[test]
fn rendezvous_matches_the_documented_test_vectors() {
    let weighted = [[(1, 1), (2, 1), (3, 1)], [(1, 100), (2, 200), (3, 300)]];
    let rows = table_rows("Test vectors for rendezvous hashing");
    for row in &rows {
        let [_, key, cells @ ..] = &row[..] else { panic!("{row:?}") };
        let found = weighted.each_ref().map(|nodes| Rendezvous::of(nodes).replicas_of::<4>(key.as_bytes()));
        let said = cells.iter().filter(|cell| !cell.is_empty()).map(|cell| cell.split(", ").map(number));
        assert!(found.iter().map(|nodes| nodes.iter().copied()).zip(said).all(|(a, b)| a.eq(b)), "{row:?}");
    }
    assert!(rows.len() >= 8, "only {} keys", rows.len());
}

#[test]
fn points_match_the_documented_test_vectors() {
    let rows = table_rows("Test vectors for points");
    for row in &rows {
        let [_, node, point, position, _] = &row[..] else { panic!("{row:?}") };
        let point = number(point) as u32;
        let added: Vec<_> = points(&[(number(node), point + 1)]);
        let before: Vec<_> = points(&[(number(node), point)]);
        let new: Vec<_> = added.iter().filter(|point| !before.contains(point)).collect();
        assert_eq!(new, [&(number(position), number(node))], "{row:?}");
    }
    assert!(rows.len() >= 4, "only {} points", rows.len());
}

#[test]
fn jump_hash_matches_published_values() {
    // The last seven are from Guava's tests.
    let published = [
        (1, 1, 0),
        (42, 57, 43),
        (0xDEAD_10CC, 1, 0),
        (0xDEAD_10CC, 666, 361),
        (256, 1024, 520),
        (1, 100, 55),
        (2, 100, 62),
        (3, 100, 8),
        (4, 100, 45),
        (5, 100, 59),
        (10_863_919_174_838_991, 11, 6),
        (2, 100_001, 80_343),
    ];
    for (hash, parts, part) in published {
        assert_eq!(Partition::new(NonZeroU32::new(parts).unwrap()).at(hash), part, "{hash} in {parts}");
    }
}

quickcheck! {
    fn key_belongs_to_the_first_point_at_or_after_its_hash(drawn: Vec<(u8, u8)>, hashes: Vec<u64>) -> bool {
        let members = few_members(&drawn);
        let (ring, points) = (small::<Fixed<0, 0>>(&members), points(&members));
        probe_hashes(&points, &hashes).iter().all(|hash| ring.owner_at(*hash) == owner(&points, *hash))
    }

    fn inline_and_heap_rings_agree(drawn: Vec<(u8, u8)>, hashes: Vec<u64>) -> bool {
        let members = few_members(&drawn);
        let (inline, heap) = (small::<Fixed<0, 0>>(&members), small::<Heap<0, 0>>(&members));
        let node = members[0].0;
        hashes.iter().all(|hash| inline.owner_at(*hash) == heap.owner_at(*hash))
            && inline.leaving(node).eq(heap.leaving(node))
    }

    fn ring_does_not_depend_on_insertion_order(drawn: Vec<(u8, u8)>, turn: usize, guest: u8) -> bool {
        let mut members = few_members(&drawn);
        let ring = small::<Heap<0, 0>>(&members);
        let turn = turn % members.len();
        members.rotate_left(turn);
        members[turn..].reverse();
        let (first, rest) = members.split_first().expect("one at least");
        let (guest, changed) = (100 + u64::from(guest), *members.last().expect("one at least"));
        let mut other = small::<Heap<0, 0>>(&[*first]);
        other.add(guest, 5).expect("it fits");
        rest.iter().for_each(|&(node, weight)| other.add(node, weight).expect("it fits"));
        other.set_weight(changed.0, 26).expect("it fits");
        other.remove(guest).expect("it is there");
        other.set_weight(changed.0, changed.1).expect("it fits");
        is_same_ring(&ring, &other)
    }

    fn moves_are_exact_when_a_node_joins_or_leaves(
        drawn: Vec<(u8, u8)>,
        weight: u8,
        hashes: Vec<u64>
    ) -> bool {
        let (members, node, weight) = (few_members(&drawn), 50, u32::from(weight % 25) + 1);
        let before = small::<Heap<0, 0>>(&members);
        let mut after = before.clone();
        after.add(node, weight).expect("it fits");
        let with: Vec<_> = members.iter().copied().chain([(node, weight)]).collect();
        let (joined, left): (Vec<_>, Vec<_>) = (after.joined(node).collect(), after.leaving(node).collect());
        let (without, with) = (points(&members), points(&with));
        are_exact_moves(&joined, &without, &with, &hashes)
            && are_exact_moves(&left, &with, &without, &hashes)
            && before.moves(&after).eq(joined.iter().copied())
            && after.moves(&before).eq(left)
            && joined.iter().all(|part| part.to == node && part.from != node)
    }

    fn moves_between_two_rings_are_exact(one: Vec<(u8, u8)>, other: Vec<(u8, u8)>, hashes: Vec<u64>) -> bool {
        let (one, other) = (few_members(&one), few_members(&other));
        let (before, after) = (small::<Fixed<0, 0>>(&one), small::<Fixed<0, 0>>(&other));
        are_exact_moves(&before.moves(&after).collect::<Vec<_>>(), &points(&one), &points(&other), &hashes)
    }

    fn replicas_are_distinct_and_in_succession_order(drawn: Vec<(u8, u8)>, key: Vec<u8>) -> bool {
        let mut ring = small::<Heap<0, 0>>(&few_members(&drawn));
        let count = ring.nodes().len();
        let replicas = ring.replicas_of::<3>(&key);
        replicas.len() == count.min(3)
            && replicas.iter().all(|node| {
                let inherits = ring.owner_of(&key) == *node;
                inherits && (ring.remove(*node).is_ok() || count <= 3)
            })
    }

    #[ignore = "slow: .ci/deep runs it"]
    fn load_is_proportional_to_weight(seed: u32, weights: Vec<u8>) -> bool {
        let weights: Vec<u32> =
            weights.iter().take(5).map(|weight| 1024 * u32::from(weight % 3 + 1)).collect();
        let members: Vec<_> = (u64::from(seed)..).zip(weights.iter().copied().chain([1024])).collect();
        let ring = Large::of(members.iter().copied()).expect("they fit");
        members.len() == 1
            || members.iter().all(|&(node, weight)| {
                let fair = f64::from(weight) / ring.points() as f64;
                let (got, gives) = (moved_fraction(ring.joined(node)), moved_fraction(ring.leaving(node)));
                got == gives && (0.8..1.2).contains(&(got / fair))
            })
    }

    fn weight_change_moves_keys_of_that_node_only(drawn: Vec<(u8, u8)>, at: usize, weight: u8) -> bool {
        let members = few_members(&drawn);
        let before = small::<Heap<0, 0>>(&members);
        let (node, had) = members[at % members.len()];
        let weight = u32::from(weight % 25) + 1;
        let mut after = before.clone();
        after.set_weight(node, weight).expect("it fits");
        after.weight_of(node) == Some(weight)
            && before.moves(&after).all(|part| if weight > had { part.to == node } else { part.from == node })
    }

    fn bounded_load_is_never_exceeded(drawn: Vec<(u8, u8)>, percent: u8, steps: Vec<(u8, bool)>) -> bool {
        let percent = 100 + u32::from(percent);
        let mut bounded =
            BoundedRing::new(small::<Heap<0, 0>>(&few_members(&drawn)), percent).expect("enough");
        let mut taken = Vec::new();
        steps.iter().all(|&(key, takes)| {
            if !takes && let Some(node) = taken.pop() {
                return bounded.release(node);
            }
            let total = taken.len() as f64 + 1.0;
            let node = bounded.assign(&[key % 3]);
            taken.push(node);
            let share = f64::from(bounded.ring().weight_of(node).unwrap()) / bounded.ring().points() as f64;
            let load = taken.iter().filter(|other| **other == node).count();
            load as f64 <= (f64::from(percent) / 100.0 * total * share + 1e-9).ceil()
        }) && bounded
            .loads()
            .all(|(node, load)| taken.iter().filter(|other| **other == node).count() == load as usize)
    }

    fn rendezvous_chooses_the_lowest_logarithm_by_weight(drawn: Vec<(u8, u8)>, key: Vec<u8>) -> bool {
        let members = few_members(&drawn);
        let cost = |&(node, weight): &(u64, u32)| {
            let number = hash(&[node.to_le_bytes(), hash(&key).to_le_bytes()].concat());
            -(number as f64 / 2_f64.powi(64)).log2() / f64::from(weight)
        };
        let mut sorted = members.clone();
        sorted.sort_by(|one, other| cost(one).total_cmp(&cost(other)));
        let replicas = Rendezvous::of(&members).replicas_of::<8>(&key);
        replicas.iter().eq(sorted.iter().map(|(node, _)| node))
    }

    fn rendezvous_moves_keys_of_the_changed_node_only(
        drawn: Vec<(u8, u8)>,
        hashes: Vec<u64>,
        weight: u8
    ) -> bool {
        let members = few_members(&drawn);
        let (joined, mut changed) = ([&members[..], &[(50, 9)]].concat(), members.clone());
        let (node, had) = changed[0];
        changed[0].1 = weight.into();
        changed.reverse();
        hashes.iter().all(|hash| {
            let [owner, with_guest, after] =
                [&members, &joined, &changed].map(|all| Rendezvous::of(all).owner_at(*hash));
            let moves_right = if u32::from(weight) > had { after == Some(node) } else { owner == Some(node) };
            (with_guest == owner || with_guest == Some(50)) && (after == owner || moves_right)
        })
    }

    fn added_partition_takes_keys_from_others_only(key: Vec<u8>, parts: u16) -> bool {
        let parts = u32::from(parts) + 1;
        let [before, after] =
            [parts, parts + 1].map(|parts| Partition::new(NonZeroU32::new(parts).unwrap()).of(&key));
        before < parts && (after == before || after == parts)
    }
}

#[test]
fn ring_spreads_keys_over_shards() {
    let shards = 0..4;
    let ring = Ring::<u64, Heap<0, 0>, 64, 65_536>::of(shards.clone().map(|shard| (shard, 1024))).unwrap();
    let mut keys = BTreeMap::<u64, u32>::new();
    for key in 0..40_000 {
        *keys.entry(ring.owner_of(format!("key:{key}").as_bytes())).or_default() += 1;
    }
    assert!(shards.eq(keys.keys().copied()));
    assert!(keys.values().all(|count| (8_000..12_000).contains(count)), "{keys:?}");
}

#[test]
fn rendezvous_spreads_keys_by_weight() {
    let (nodes, mut keys) = ([(1, 1_000_000_u32), (2, 2_000_000), (3, 4_000_000)], [0_u32; 3]);
    let owner = |key: u64| Rendezvous::of(&nodes).owner_of(&key.to_le_bytes()).expect("a node");
    (0..70_000).for_each(|key| keys[owner(key) as usize - 1] += 1);
    let expected = [10_000, 20_000, 40_000];
    assert!(keys.iter().zip(expected).all(|(count, expected)| count.abs_diff(expected) < 500), "{keys:?}");
}

#[test]
fn rendezvous_ignores_nodes_without_weight_and_repeated_ones() {
    assert_eq!(Rendezvous::<u64>::of(&[]).owner_of(b"a"), None);
    assert_eq!(Rendezvous::of(&[(1, 0), (2, 0)]).owner_of(b"a"), None);
    let nodes = Rendezvous::of(&[(1, 0), (2, 1), (3, 1), (2, 5), (3, 1)]);
    assert_eq!(nodes.replicas_of::<5>(b"a"), Rendezvous::of(&[(3, 1), (2, 5)]).replicas_of::<5>(b"a"));
}

#[test]
fn partitions_are_balanced() {
    let (parts, mut keys) = (Partition::new(NonZeroU32::new(7).unwrap()), [0_u32; 7]);
    (0..70_000).for_each(|key| keys[parts.of(format!("key:{key}").as_bytes()) as usize] += 1);
    assert!(keys.iter().all(|count| (9_500..10_500).contains(count)), "{keys:?}");
}

#[test]
fn targets_hash_by_their_numbers() {
    assert_eq!((NodeId::new(7).number(), 9.number()), (7, 9));
}

#[test]
fn lowest_number_owns_a_colliding_point() {
    let [low, high] = COLLIDING_NODES;
    let place = points(&[(low, 1)])[0].0;
    assert_eq!(place, points(&[(high, 1)])[0].0);
    for order in [[low, high], [high, low]] {
        let mut ring = Inline::of(order.map(|node| (node, 1)).into_iter().chain([(5, 1)])).unwrap();
        assert_eq!(ring.owner_at(place << 16), low);
        assert_eq!(ring.joined(high).count(), 0, "it has nothing");
        ring.remove(low).unwrap();
        assert_eq!(ring.owner_at(place << 16), high, "its point did not leave with the other's");
    }
}

#[test]
fn ring_wraps_around_to_the_first_point() {
    let ring = OnHeap::of([(1, 2), (2, 2)]).unwrap();
    let points = points(&[(1, 2), (2, 2)]);
    assert_eq!([0, u64::MAX].map(|hash| ring.owner_at(hash)), [points[0].1; 2]);
}

#[test]
fn refused_change_leaves_the_ring_unchanged() {
    assert_eq!(Inline::of([]).err(), Some(Refusal::NoNodes));
    assert_eq!(Inline::of([(1, 5), (1, 5)]).err(), Some(Refusal::AlreadyPresent(1)));
    assert_eq!(Inline::of([(1, 0)]).err(), Some(Refusal::ZeroWeight(1)));
    assert_eq!(Inline::of([(1, 201)]).err(), Some(Refusal::TooManyPoints { node: 1, weight: 201 }));
    assert_eq!(Inline::of([(1, u32::MAX)]).err(), Some(Refusal::TooManyPoints { node: 1, weight: u32::MAX }));
    assert_eq!(Inline::of((1..=9).map(|node| (node, 1))).err(), Some(Refusal::TooManyNodes(9)));

    let sound = Inline::of([(1, 100), (2, 99)]).unwrap();
    let mut ring = sound.clone();
    assert_eq!(ring.add(1, 1), Err(Refusal::AlreadyPresent(1)));
    assert_eq!(ring.add(3, 0), Err(Refusal::ZeroWeight(3)));
    assert_eq!(ring.add(3, 2), Err(Refusal::TooManyPoints { node: 3, weight: 2 }));
    assert_eq!(ring.remove(3), Err(Refusal::NotFound(3)));
    assert_eq!(ring.set_weight(3, 1), Err(Refusal::NotFound(3)));
    assert_eq!(ring.set_weight(2, 0), Err(Refusal::ZeroWeight(2)));
    assert_eq!(ring.set_weight(2, 101), Err(Refusal::TooManyPoints { node: 2, weight: 101 }));
    assert!(is_same_ring(&ring, &sound));
    assert_eq!((ring.joined(3).count(), ring.leaving(3).count(), ring.weight_of(3)), (0, 0, None));

    ring.set_weight(2, 100).unwrap();
    ring.remove(1).unwrap();
    assert_eq!(ring.remove(2), Err(Refusal::LastNode(2)));
    assert_eq!((ring.joined(2).count(), ring.leaving(2).count()), (0, 0), "there is nobody else");
    assert_eq!(ring.owner_of(b"account:17"), 2);
}

#[test]
fn bound_below_100_percent_is_refused() {
    let ring = Inline::of([(1, 100)]).unwrap();
    let ring = BoundedRing::new(ring, 99).expect_err("not all would have a place");
    assert!(BoundedRing::new(ring, 100).is_ok());
}

#[test]
fn bounded_ring_overflows_to_the_next_replica() {
    let mut bounded = BoundedRing::new(OnHeap::of([(1, 60), (2, 60), (3, 60)]).unwrap(), 125).unwrap();
    let replicas = bounded.ring().replicas_of::<3>(b"everybody wants this");
    let assigned: Vec<_> = (0..24).map(|_| bounded.assign(b"everybody wants this")).collect();
    assert_eq!(assigned[0], replicas[0]);
    // 1.25 * 24 / 3 = 10: the owner has all it may, then the next.
    let counts = replicas.iter().map(|node| assigned.iter().filter(|other| *other == node).count());
    assert!(counts.eq([10, 10, 4]), "{assigned:?}");
}

#[test]
fn bounded_ring_supports_add_and_remove() {
    let mut bounded = BoundedRing::new(OnHeap::of([(2, 40), (4, 40)]).unwrap(), 100).unwrap();
    (0..8_u64).for_each(|key| assert!([2, 4].contains(&bounded.assign_hash(key << 61))));
    assert!(bounded.loads().eq([(2, 4), (4, 4)]));
    bounded.add(1, 40).unwrap();
    bounded.add(3, 80).unwrap();
    assert!(bounded.loads().eq([(1, 0), (2, 4), (3, 0), (4, 4)]));
    assert_eq!(
        [1, 2, 3, 9].map(|node| bounded.capacity_of(node)),
        [2, 2, 4, 0],
        "9 * 40 / 200, and twice that"
    );
    assert_eq!(bounded.remove(2), Ok(4), "the caller assigns these again");
    assert_eq!(bounded.capacity_of(1), 2, "5 * 40 / 160");
    (0..4_u64).for_each(|key| assert_ne!(bounded.assign_hash(key << 61), 4, "it has more than its share"));
    bounded.set_weight(3, 1).unwrap();
    assert_eq!(bounded.loads().map(|(_, load)| load).sum::<u64>(), 8);
    assert_eq!([4, 2].map(|node| bounded.release(node)), [true, false]);
    assert!((0..9).filter(|_| bounded.release(4)).count() == 3, "no more than it took");
}
