//! Tests of the load balancer.

use quorate::placement::{Balancer, Policy, Refusal};
use quorate::space::Fixed;
use quorate::{Instant, Space};
use quorate_support::quickcheck;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

type TestBalancer<S, const N: usize> = Balancer<u64, S, N>;
type Small = TestBalancer<Fixed<0, 0>, 8>;

const POLICIES: [Policy; 6] = [
    Policy::Random,
    Policy::RoundRobin,
    Policy::SmoothWeighted,
    Policy::TwoChoices,
    Policy::PeakEwma,
    Policy::LeastLoaded,
];

const START: Instant = Instant::from_micros(1_000_000);
const FAST: Duration = Duration::from_millis(1);
const SLOW: Duration = Duration::from_millis(100);

fn later(seconds: u64) -> Instant {
    START.after(Duration::from_secs(seconds))
}

fn with_members<const N: usize>(policy: Policy, members: &[(u64, u32)]) -> TestBalancer<Fixed<0, 0>, N> {
    let mut balancer = TestBalancer::new(policy, 7);
    members.iter().for_each(|&(node, weight)| balancer.add(node, weight).expect("it fits"));
    balancer
}

fn pick_many<S: Space, const N: usize>(balancer: &mut TestBalancer<S, N>, count: usize) -> Vec<u64> {
    (0..count).map(|_| balancer.pick(START).expect("there are nodes")).collect()
}

/// Returns the number of requests per node if each request ends before the next.
fn count_picks(balancer: &mut Small, count: usize) -> Vec<usize> {
    let mut counts = BTreeMap::new();
    for _ in 0..count {
        let node = balancer.pick(START).expect("there are nodes");
        assert!(balancer.done(node));
        *counts.entry(node).or_default() += 1;
    }
    counts.into_values().collect()
}

/// Sends requests that end at once, until this node has had one.
fn skip_past<const N: usize>(balancer: &mut TestBalancer<Fixed<0, 0>, N>, node: u64) {
    assert!(
        (0..100).any(|_| balancer.pick(START).is_some_and(|picked| balancer.done(picked) && picked == node))
    );
}

/// Returns the difference between the highest load and the average.
fn max_load_above_average(policy: Policy) -> u32 {
    let members: Vec<_> = (0..100).map(|node| (node, 1)).collect();
    let mut balancer = with_members::<100>(policy, &members);
    pick_many(&mut balancer, 10_000);
    members.iter().filter_map(|(node, _)| balancer.load_of(*node)).max().expect("a node") - 100
}

#[test]
fn empty_balancer_picks_none() {
    for policy in POLICIES {
        assert_eq!(Small::new(policy, 7).pick(START), None, "{policy:?}");
    }
}

#[test]
fn single_node_gets_all_requests() {
    for policy in POLICIES {
        assert_eq!(pick_many(&mut with_members::<8>(policy, &[(3, 2)]), 3), [3; 3], "{policy:?}");
    }
}

#[test]
fn refused_change_leaves_the_balancer_unchanged() {
    for policy in POLICIES {
        let mut balancer = with_members::<2>(policy, &[(1, 1), (2, 2)]);
        assert_eq!(balancer.add(1, 1), Err(Refusal::AlreadyPresent(1)));
        assert_eq!(balancer.add(3, 0), Err(Refusal::ZeroWeight(3)));
        assert_eq!(balancer.add(3, 1), Err(Refusal::TooManyNodes(3)));
        assert_eq!(balancer.remove(3), Err(Refusal::NotFound(3)));
        assert_eq!(balancer.set_weight(3, 1), Err(Refusal::NotFound(3)));
        assert_eq!(balancer.set_weight(1, 0), Err(Refusal::ZeroWeight(1)));
        assert_eq!((balancer.done(3), balancer.done(1), balancer.report(3, 1)), (false, false, false));
        assert!(balancer.nodes().eq([(1, 1), (2, 2)]));
    }
}

#[test]
fn smooth_weighted_round_robin_matches_nginx() {
    let mut balancer = with_members::<3>(Policy::SmoothWeighted, &[(1, 5), (2, 1), (3, 1)]);
    skip_past(&mut balancer, 3);
    assert_eq!(pick_many(&mut balancer, 16)[2..], [1, 1, 2, 1, 3, 1, 1, 1, 1, 2, 1, 3, 1, 1]);
}

#[test]
fn shares_survive_new_weights_and_flapping_nodes() {
    let members = [(0, 1), (1, 6), (2, 2), (3, 1), (4, 3), (5, 1)];
    for policy in POLICIES {
        let shares = count_picks(&mut with_members(policy, &members), 2_800);
        for flapping in [0..0, 0..1, 1..2, 3..6, 0..6] {
            let (mut balancer, mut counts) = (with_members::<8>(policy, &members), [0_usize; 6]);
            for round in 0..1_400 {
                flapping.clone().for_each(|node| balancer.remove(node).unwrap());
                for (node, weight) in members.map(|(node, weight)| (node, weight * (1 + round % 3))) {
                    balancer.set_weight(node, weight).or_else(|_| balancer.add(node, weight)).unwrap();
                }
                for _ in 0..2 {
                    let node = balancer.pick(START).expect("there are nodes");
                    counts[node as usize] += usize::from(balancer.done(node));
                }
            }
            let is_fair = counts.iter().zip(&shares).all(|(count, share)| count.abs_diff(*share) < share / 2);
            assert!(is_fair, "{policy:?}, {flapping:?}: {counts:?}, not {shares:?}");
        }
    }
}

#[test]
fn credit_from_large_weights_starves_nobody() {
    let mut balancer = with_members::<8>(Policy::SmoothWeighted, &[(1, u32::MAX), (2, 1 << 30), (3, 1)]);
    skip_past(&mut balancer, 2);
    [1, 2].into_iter().for_each(|node| balancer.set_weight(node, 1).unwrap());
    assert!(count_picks(&mut balancer, 30).iter().all(|count| (9..=11).contains(count)));
}

#[test]
fn clients_do_not_move_in_step() {
    for policy in POLICIES {
        let mut counts = [[0; 4]; 3];
        for seed in 0..400 {
            let mut balancer = Small::new(policy, seed);
            assert_eq!(balancer.pick(START), None);
            (0..4).for_each(|node| balancer.add(node, 20 + node as u32).expect("it fits"));
            counts
                .iter_mut()
                .zip(pick_many(&mut balancer, 3))
                .for_each(|(counts, node)| counts[node as usize] += 1);
        }
        assert!(
            counts.as_flattened().iter().all(|count| (60..140).contains(count)),
            "{policy:?}: {counts:?}"
        );
    }
}

#[test]
fn nodes_that_fail_at_once_get_no_more_than_their_share() {
    // No ejection helps: half of the nodes are bad, or their failures are not in a row.
    for (policy, success_interval) in
        POLICIES.into_iter().flat_map(|policy| [(policy, 3), (policy, u32::MAX)])
    {
        let mut balancer = with_members::<4>(policy, &[(0, 1), (1, 1), (2, 1), (3, 1)]);
        let (mut unfinished, mut counts) = (VecDeque::new(), [0; 4]);
        for _ in 0..4_000 {
            let node = balancer.pick(START).expect("there are nodes");
            counts[node as usize] += 1;
            let has_failed =
                node < 2 && counts[node as usize] % success_interval != 0 && balancer.failed(node, START);
            unfinished.push_back((!has_failed).then_some(node));
            if unfinished.len() > 40
                && let Some(Some(node)) = unfinished.pop_front()
            {
                balancer.succeeded(node, START, SLOW);
            }
        }
        assert!(counts[0] + counts[1] < 2_150, "{policy:?}: {counts:?}");
    }
}

#[test]
fn round_robin_position_survives_membership_changes() {
    let mut balancer = with_members::<8>(Policy::RoundRobin, &[(10, 1), (20, 9), (30, 1), (40, 1)]);
    skip_past(&mut balancer, 40);
    assert_eq!(pick_many(&mut balancer, 2), [10, 20]);
    balancer.add(5, 1).unwrap(); // was to be before
    balancer.add(25, 1).unwrap();
    balancer.remove(20).unwrap();
    assert_eq!(pick_many(&mut balancer, 6), [25, 30, 40, 5, 10, 25]);
}

#[test]
fn least_loaded_breaks_ties_round_robin() {
    let mut balancer = with_members::<8>(Policy::LeastLoaded, &[(1, 1), (2, 1), (3, 1)]);
    skip_past(&mut balancer, 3);
    assert!(balancer.report(1, 2));
    assert_eq!(pick_many(&mut balancer, 5), [2, 3, 2, 3, 1]);
    assert!(balancer.done(3));
    assert_eq!(balancer.pick(START), Some(3));
    assert_eq!(
        count_picks(&mut with_members::<8>(Policy::LeastLoaded, &[(1, 1), (2, 1), (3, 1)]), 9),
        [3; 3]
    );
}

#[test]
fn load_is_relative_to_weight() {
    let mut balancer = with_members::<8>(Policy::LeastLoaded, &[(1, 1), (2, 3)]);
    pick_many(&mut balancer, 40);
    assert_eq!([1, 2].map(|node| balancer.load_of(node)), [Some(10), Some(30)]);
}

#[test]
fn random_picks_are_proportional_to_weight() {
    for policy in [Policy::Random, Policy::TwoChoices] {
        let counts = count_picks(&mut with_members(policy, &[(1, 1), (2, 2), (3, 5)]), 80_000);
        let about = [10_000, 20_000, 50_000];
        assert!(
            counts.iter().zip(about).all(|(count, about)| count.abs_diff(about) < 500),
            "{policy:?} {counts:?}"
        );
    }
}

#[test]
fn two_choices_balance_better_than_random() {
    let (random, two, least) = (
        max_load_above_average(Policy::Random),
        max_load_above_average(Policy::TwoChoices),
        max_load_above_average(Policy::LeastLoaded),
    );
    assert!(random >= 15 && two <= 4 && least == 0, "{random} {two} {least}");
}

#[test]
fn two_choices_draw_distinct_nodes() {
    let mut balancer = with_members::<8>(Policy::TwoChoices, &[(1, 1_000), (2, 1)]);
    assert!(balancer.report(1, 1_000_000));
    assert_eq!(pick_many(&mut balancer, 100), [2; 100]);
}

#[test]
fn readded_node_starts_without_load() {
    let mut balancer = with_members::<8>(Policy::LeastLoaded, &[(1, 1)]);
    balancer.pick(START);
    balancer.remove(1).unwrap();
    assert_eq!((balancer.pick(START), balancer.done(1), balancer.load_of(1)), (None, false, None));
    balancer.add(1, 1).unwrap();
    assert_eq!((balancer.done(1), balancer.load_of(1)), (false, Some(0)));
}

/// Sends requests until each of these nodes has failed this many times. The others answer.
fn fail<const N: usize>(
    balancer: &mut TestBalancer<Fixed<0, 0>, N>,
    bad: &[u64],
    times: usize,
    now: Instant,
) {
    let mut left: BTreeMap<u64, usize> = bad.iter().map(|node| (*node, times)).collect();
    for _ in 0..10_000 {
        let node = balancer.pick(now).expect("there are nodes");
        match left.get_mut(&node) {
            Some(0) => assert!(balancer.done(node)),
            Some(left) => {
                *left -= 1;
                assert!(balancer.failed(node, now));
            }
            None => assert!(balancer.succeeded(node, now, FAST)),
        }
        if left.values().all(|left| *left == 0) {
            return;
        }
    }
    panic!("requests are left: {left:?}");
}

/// Returns true if a node gets at least one of many requests.
fn is_used<const N: usize>(balancer: &mut TestBalancer<Fixed<0, 0>, N>, node: u64, now: Instant) -> bool {
    let picked: Vec<_> = (0..200).map(|_| balancer.pick(now).expect("there are nodes")).collect();
    picked.iter().for_each(|node| assert!(balancer.done(*node)));
    picked.contains(&node)
}

#[test]
fn peak_ewma_prefers_fast_nodes_in_proportion_to_latency() {
    let mut balancer = with_members::<2>(Policy::PeakEwma, &[(1, 1), (2, 1)]);
    pick_many(&mut balancer, 2);
    assert!(balancer.succeeded(1, START, FAST) && balancer.succeeded(2, START, FAST * 4));
    pick_many(&mut balancer, 100);
    assert_eq!([1, 2].map(|node| balancer.load_of(node)), [Some(80), Some(20)]);
}

#[test]
fn slow_node_gets_requests_again_after_its_latency_has_decayed() {
    let mut balancer = with_members::<2>(Policy::PeakEwma, &[(1, 1), (2, 1)]);
    pick_many(&mut balancer, 2);
    assert!(balancer.succeeded(1, START, FAST) && balancer.succeeded(2, START, SLOW));
    let mut answer_at = |now| {
        let node = balancer.pick(now).expect("a node");
        assert!(balancer.succeeded(node, now, FAST));
        node
    };
    // From 100 ms to 1 ms in 10 s * ln(100) = 46 s.
    assert!((1..45).all(|seconds| answer_at(later(seconds)) == 1));
    assert!((45..50).any(|seconds| answer_at(later(seconds)) == 2));
}

#[test]
fn new_node_gets_its_share_while_its_latency_is_unknown() {
    let mut balancer = with_members::<3>(Policy::PeakEwma, &[(1, 1), (2, 1)]);
    pick_many(&mut balancer, 2);
    assert!(balancer.succeeded(1, START, FAST) && balancer.succeeded(2, START, FAST));
    balancer.add(3, 1).unwrap();
    pick_many(&mut balancer, 30);
    let loads = [1, 2, 3].map(|node| balancer.load_of(node).expect("it exists"));
    assert!(loads.iter().all(|load| (8..=12).contains(load)), "{loads:?}");
}

#[test]
fn failing_node_is_ejected_for_longer_each_time() {
    for policy in POLICIES {
        let members: Vec<_> = (0..10).map(|node| (node, 1)).collect();
        let mut balancer = with_members::<10>(policy, &members);
        fail(&mut balancer, &[4], 4, START);
        assert!(is_used(&mut balancer, 4, START), "{policy:?}");
        fail(&mut balancer, &[4], 1, START);
        assert!(!is_used(&mut balancer, 4, START) && !is_used(&mut balancer, 4, later(29)), "{policy:?}");
        assert!(is_used(&mut balancer, 4, later(30)), "{policy:?}");
        // One more failure is enough until a request succeeds.
        fail(&mut balancer, &[4], 1, later(30));
        assert!(!is_used(&mut balancer, 4, later(89)) && is_used(&mut balancer, 4, later(90)), "{policy:?}");
        // It was in use for as long as it was ejected, so the duration starts again.
        fail(&mut balancer, &[4], 1, later(150));
        assert!(
            !is_used(&mut balancer, 4, later(179)) && is_used(&mut balancer, 4, later(180)),
            "{policy:?}"
        );
    }
}

#[test]
fn late_success_ends_an_ejection() {
    let members: Vec<_> = (0..10).map(|node| (node, 1)).collect();
    let mut balancer = with_members::<10>(Policy::LeastLoaded, &members);
    pick_many(&mut balancer, 60);
    assert!((0..5).all(|_| balancer.failed(4, START)));
    assert_eq!(balancer.ejected_nodes(START), 1);
    assert!(balancer.succeeded(4, later(1), FAST));
    assert_eq!(balancer.ejected_nodes(later(1)), 0);
}

#[test]
fn failures_count_for_a_node_that_reports_no_load() {
    let members: Vec<_> = (0..10).map(|node| (node, 1)).collect();
    let mut balancer = with_members::<10>(Policy::TwoChoices, &members);
    assert!((0..5).all(|_| !balancer.failed(4, START)));
    assert_eq!(balancer.ejected_nodes(START), 1);
}

#[test]
fn one_node_of_a_small_cluster_is_ejected() {
    let mut balancer = with_members::<3>(Policy::RoundRobin, &[(1, 1), (2, 1), (3, 1)]);
    fail(&mut balancer, &[2], 5, START);
    assert!(!is_used(&mut balancer, 2, START));
    // Now two of three are bad.
    fail(&mut balancer, &[3], 5, START);
    assert!(is_used(&mut balancer, 2, START) && is_used(&mut balancer, 3, START));
}

quickcheck! {
    fn few_nodes_are_ejected_and_none_while_half_are_bad(
        nodes: u8,
        percent: u8,
        steps: Vec<(u8, u8)>
    ) -> bool {
        let (nodes, percent) = (u64::from(nodes % 30) + 1, u32::from(percent % 101));
        let members: Vec<_> = (0..nodes).map(|node| (node, 1)).collect();
        let mut balancer = with_members::<30>(Policy::RoundRobin, &members);
        balancer.set_max_ejected(percent);
        let mut failures: BTreeMap<u64, u32> = members.iter().map(|(node, _)| (*node, 0)).collect();
        let mut now = START;
        steps.iter().all(|&(what, number)| {
            let node = u64::from(number) % nodes;
            now = now.after(Duration::from_secs(u64::from(what / 32)));
            if what % 32 == 0 && balancer.remove(node).is_ok() {
                failures.remove(&node);
            }
            // Nodes with an odd number fail mostly.
            for _ in 0..3 * failures.len() {
                let Some(node) = balancer.pick(now) else { return failures.is_empty() };
                if (node + u64::from(what % 8 == 0)) % 2 == 1 {
                    balancer.failed(node, now);
                    *failures.entry(node).or_default() += 1;
                } else {
                    balancer.succeeded(node, now, FAST);
                    failures.insert(node, 0);
                }
            }
            let (ejected, bad) =
                (balancer.ejected_nodes(now), failures.values().filter(|count| **count >= 5).count());
            let pick = |_| balancer.pick(now).expect("some are left");
            let mut used: Vec<_> = (0..failures.len() - ejected).map(pick).collect();
            used.iter().for_each(|node| assert!(balancer.done(*node)));
            used.sort_unstable();
            used.dedup();
            used.len() == failures.len() - ejected
                && (100 * ejected <= percent as usize * failures.len() || ejected == 1 && percent > 0)
                && (ejected == 0 || 2 * bad < failures.len())
        })
    }

    fn smooth_weighted_is_exact_in_every_round(weights: Vec<u8>) -> bool {
        let members: Vec<_> =
            (0..).zip(weights.iter().take(8).map(|weight| u32::from(weight % 20) + 1)).collect();
        let round: u32 = members.iter().map(|(_, weight)| weight).sum();
        let mut balancer = with_members::<8>(Policy::SmoothWeighted, &members);
        (0..3).all(|_| {
            let turns = if round == 0 { Vec::new() } else { pick_many(&mut balancer, round as usize) };
            members
                .iter()
                .all(|(node, weight)| turns.iter().filter(|turn| *turn == node).count() == *weight as usize)
        })
    }

    fn same_seed_and_calls_pick_the_same_nodes(seed: u64, steps: Vec<(u8, u8)>) -> bool {
        POLICIES.iter().all(|rule| {
            let mut balancers = [[1, 2, 3], [3, 1, 2]].map(|order| {
                let mut balancer = Small::new(*rule, seed);
                order.iter().for_each(|node| balancer.add(*node, 10 + *node as u32).expect("it fits"));
                balancer
            });
            steps.iter().all(|&(step, node)| {
                let node = u64::from(node % 10);
                let [one, other] = balancers.each_mut().map(|balancer| match step % 8 {
                    0 => (balancer.done(node), None),
                    1 => (balancer.add(node, u32::from(step / 8)).is_ok(), None),
                    2 => (balancer.remove(node).is_ok(), None),
                    3 => (balancer.failed(node, START), None),
                    4 => (balancer.succeeded(node, START, FAST * step.into()), None),
                    _ => (true, balancer.pick(START)),
                });
                one == other && one.1.is_none_or(|node| balancers[0].load_of(node).is_some())
            })
        })
    }
}
