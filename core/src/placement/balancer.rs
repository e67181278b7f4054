//! Load balancing: chooses a node for each request.

mod ejection;
mod latency;

use super::{PlacementTarget, Refusal};
use crate::space::{List, Space};
use crate::{Instant, Rng};
use core::cmp::Ordering;
use core::time::Duration;
use ejection::Health;
use latency::PeakEwma;

/// In smooth weighted round robin, the chosen node pays this much credit for a request. The cost does not
/// depend on the weights, so accumulated credits stay valid when nodes or weights change.
const REQUEST_CREDIT: i64 = 1 << 48;
/// A new balancer skips a random number of turns of smooth weighted round robin. This constant limits the
/// number of skipped turns. With more nodes than this, the number of nodes is the limit.
const MAX_FIRST_TURNS: usize = 1_024;

/// Policy by which a [`Balancer`] chooses a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Policy {
    /// Chooses at random, in proportion to the weights.
    Random,
    /// Chooses each node in turn, regardless of weight.
    RoundRobin,
    /// Chooses nodes in proportion to their weights, interleaved as by nginx's smooth weighted round robin
    /// (2012).
    SmoothWeighted,
    /// Draws two different nodes at random, in proportion to their weights, and chooses the less loaded
    /// (Mitzenmacher, 2001). The first one drawn wins a tie.
    TwoChoices,
    /// Draws two nodes like `TwoChoices`, and chooses the node with the lower product of latency and load, as
    /// Finagle does. The load includes the new request. While either latency is unknown, only the loads are
    /// compared.
    PeakEwma,
    /// Chooses the least loaded node. Nodes with equal load take turns.
    LeastLoaded,
}

/// Spreads requests over a changing set of nodes.
///
/// The load of a node is its number of unfinished requests, or the last load that it
/// [reported](Self::report). Comparisons divide the load by the weight. The same seed and the same calls
/// choose the same nodes, regardless of the order in which the nodes were added.
///
/// A node whose requests fail immediately looks idle and fast. A node is therefore never preferred for its
/// lower load or latency over a node with fewer recent failures.
///
/// A node is *ejected* after five [failures](Self::failed) in a row: it gets no requests for 30 s, and for
/// longer if it fails again soon. At most [10 % of the nodes](Self::set_max_ejected) are ejected, but one
/// node always may be. While at least half of the nodes are failing, ejections are ignored, since the fault
/// then probably lies outside the nodes.
///
/// ```
/// use quorate::placement::{Balancer, Refusal, Policy};
/// use quorate::{Instant, space::Fixed};
///
/// let now = Instant::from_micros(0);
/// let mut balancer = Balancer::<u64, Fixed, 3>::new(Policy::SmoothWeighted, 7);
/// assert_eq!(balancer.pick(now), None);
/// for (node, weight) in [(1, 5), (2, 1), (3, 1)] {
///     balancer.add(node, weight)?;
/// }
/// let turns = [(); 7].map(|()| balancer.pick(now));
/// assert!(turns.contains(&Some(2)) && turns.contains(&Some(3)));
/// assert_eq!(balancer.load_of(1), Some(5));
/// assert!(balancer.done(1));
/// # Ok::<(), Refusal<u64>>(())
/// ```
#[derive(Debug)]
pub struct Balancer<N: PlacementTarget, S: Space, const NODES: usize> {
    policy: Policy,
    rng: Rng,
    last_picked: LastPicked,
    /// Sorted by number.
    targets: S::Items<BalancedTarget<N>, NODES>,
    max_ejected_percent: u32,
    /// End of the last ejection. After this time, no node has to be checked for ejection.
    ejected_until: Instant,
}

#[derive(Debug)]
struct BalancedTarget<N> {
    node: N,
    weight: u32,
    load: u32,
    /// The requests that smooth weighted round robin owes the node, times [`REQUEST_CREDIT`].
    credit: i64,
    latency: Option<PeakEwma>,
    health: Health,
}

/// Number of the node that was chosen last. Unlike an index, the number stays valid when nodes join or leave.
type LastPicked = Option<u64>;

impl<N: PlacementTarget, S: Space, const NODES: usize> Balancer<N, S, NODES> {
    /// Creates a balancer without nodes. Give each client its own seed, so that they begin at different
    /// nodes.
    #[must_use]
    pub fn new(policy: Policy, seed: u64) -> Self {
        Self {
            policy,
            rng: Rng::new(seed),
            last_picked: None,
            targets: Default::default(),
            max_ejected_percent: 10,
            ejected_until: Instant::default(),
        }
    }

    /// Adds a node without load.
    ///
    /// # Errors
    /// Fails if the node exists, the weight is 0, or the balancer is full.
    pub fn add(&mut self, node: N, weight: u32) -> Result<(), Refusal<N>> {
        let Err(position) = self.search(node) else { return Err(Refusal::AlreadyPresent(node)) };
        if weight == 0 {
            return Err(Refusal::ZeroWeight(node));
        }

        // A node that joins after the first request gets a random position in the round. The node then has a
        // chance to be chosen even if it is removed again soon.
        let credit = match self.last_picked {
            Some(_) => self.rng.below(REQUEST_CREDIT as u64) as i64 - REQUEST_CREDIT / 2,
            None => 0,
        };

        let target =
            BalancedTarget { node, weight, load: 0, credit, latency: None, health: Health::default() };
        let fits = self.targets.insert(position, target);
        fits.map_err(|target| Refusal::TooManyNodes(target.node))
    }

    /// Removes a node with its load.
    ///
    /// # Errors
    /// Fails if the node does not exist.
    pub fn remove(&mut self, node: N) -> Result<(), Refusal<N>> {
        let position = self.search(node).map_err(|_| Refusal::NotFound(node))?;
        self.targets.remove(position);
        if self.targets.is_empty() {
            self.last_picked = None;
        }
        Ok(())
    }

    /// Changes the weight of a node. The node keeps its load and its turn.
    ///
    /// # Errors
    /// Fails if the node does not exist, or the weight is 0.
    pub fn set_weight(&mut self, node: N, weight: u32) -> Result<(), Refusal<N>> {
        if weight == 0 {
            return Err(Refusal::ZeroWeight(node));
        }
        let target = self.target_mut(node).ok_or(Refusal::NotFound(node))?;
        target.weight = weight;
        Ok(())
    }

    /// Sets the maximum share of ejected nodes, 10 % by default. Any share above 0 allows at least one node.
    pub const fn set_max_ejected(&mut self, percent: u32) {
        self.max_ejected_percent = percent;
    }

    /// Chooses a node for a request. The request counts towards the node's load until it is
    /// [`done`](Self::done), has [`succeeded`](Self::succeeded) or has [`failed`](Self::failed). Returns
    /// `None` if there are no nodes.
    pub fn pick(&mut self, now: Instant) -> Option<N> {
        if self.last_picked.is_none() {
            self.begin_at_random();
        }

        let skips_ejected = self.skips_ejected(now);
        let targets = &mut *self.targets;
        let rng = &mut self.rng;
        let is_usable = |target: &BalancedTarget<N>| !(skips_ejected && target.health.is_ejected(now));
        let position = match self.policy {
            Policy::Random => pick_weighted_random(rng, targets, |_, target| is_usable(target)),
            Policy::RoundRobin => round_robin_order(targets, self.last_picked)
                .find(|(_, target)| is_usable(target))
                .map(|(position, _)| position),
            Policy::SmoothWeighted => smooth_weighted(targets, is_usable),
            Policy::TwoChoices => two_choices(rng, targets, is_usable, cmp_load),
            Policy::PeakEwma => {
                two_choices(rng, targets, is_usable, |left, right| cmp_latency(left, right, now))
            }
            Policy::LeastLoaded => least_loaded(rng, targets, self.last_picked, is_usable),
        };

        let target = targets.get_mut(position?)?;
        target.load = target.load.saturating_add(1);
        self.last_picked = Some(target.node.number());
        Some(target.node)
    }

    /// Records that a node has finished a request. Returns `false` if the node has no unfinished requests,
    /// for example because it was removed and added again.
    pub fn done(&mut self, node: N) -> bool {
        let Some(target) = self.target_mut(node) else { return false };
        if target.load == 0 {
            return false;
        }

        target.load -= 1;
        true
    }

    /// Records that a request succeeded after this time. Returns `false` like [`done`](Self::done).
    pub fn succeeded(&mut self, node: N, now: Instant, latency: Duration) -> bool {
        let was_unfinished = self.done(node);
        if let Some(target) = self.target_mut(node) {
            target.health.succeeded(now);
            match &mut target.latency {
                Some(average) => average.record(now, latency),
                None => target.latency = Some(PeakEwma::new(now, latency)),
            }
        }
        was_unfinished
    }

    /// Records that a request failed, which may eject the node. Returns `false` like [`done`](Self::done).
    pub fn failed(&mut self, node: N, now: Instant) -> bool {
        let was_unfinished = self.done(node);
        let may_eject = self.allows_ejected(self.count_ejected(now) + 1);
        if let Some(target) = self.target_mut(node) {
            target.health.failed();
            if may_eject && target.health.is_bad() && !target.health.is_ejected(now) {
                let ejected_until = target.health.eject(now);
                self.ejected_until = self.ejected_until.max(ejected_until);
            }
        }
        was_unfinished
    }

    /// Returns the number of nodes that get no requests.
    #[must_use]
    pub fn ejected_nodes(&self, now: Instant) -> usize {
        if self.skips_ejected(now) { self.count_ejected(now) } else { 0 }
    }

    /// Sets the load of a node to a reported value. Returns whether the node exists.
    pub fn report(&mut self, node: N, load: u32) -> bool {
        let Some(target) = self.target_mut(node) else { return false };
        target.load = load;
        true
    }

    /// Returns the load of a node, if it exists.
    #[must_use]
    pub fn load_of(&self, node: N) -> Option<u32> {
        self.targets.get(self.search(node).ok()?).map(|target| target.load)
    }

    /// Returns the nodes with their weights, sorted by number.
    pub fn nodes(&self) -> impl ExactSizeIterator<Item = (N, u32)> {
        self.targets.iter().map(|target| (target.node, target.weight))
    }

    /// Returns true if ejected nodes are skipped. Ejected nodes are used anyway if at least half of all nodes
    /// keep failing, or if so many nodes were removed that the ejected nodes exceed the allowed share.
    fn skips_ejected(&self, now: Instant) -> bool {
        now < self.ejected_until
            && self.allows_ejected(self.count_ejected(now))
            && 2 * self.targets.iter().filter(|target| target.health.is_bad()).count() < self.targets.len()
    }

    fn count_ejected(&self, now: Instant) -> usize {
        self.targets.iter().filter(|target| target.health.is_ejected(now)).count()
    }

    /// Returns true if this many nodes may be ejected. Any share above 0 allows at least one node.
    fn allows_ejected(&self, count: usize) -> bool {
        let percent = u64::from(self.max_ejected_percent);
        count as u64 <= (self.targets.len() as u64 * percent / 100).max(percent.min(1))
    }

    fn search(&self, node: N) -> Result<usize, usize> {
        self.targets.binary_search_by_key(&node.number(), |target| target.node.number())
    }

    fn target_mut(&mut self, node: N) -> Option<&mut BalancedTarget<N>> {
        let position = self.search(node).ok()?;
        self.targets.get_mut(position)
    }

    /// Moves to a random turn of the round, so that clients do not move in step.
    fn begin_at_random(&mut self) {
        let count = self.targets.len();
        let previous_target = self.targets.get(self.rng.below(count as u64) as usize);
        self.last_picked = previous_target.map(|target| target.node.number());

        if self.policy == Policy::SmoothWeighted {
            let total_weight: u64 = self.targets.iter().map(|target| u64::from(target.weight)).sum();
            for _ in 0..self.rng.below(total_weight.min(MAX_FIRST_TURNS.max(count) as u64)) {
                smooth_weighted(&mut self.targets, |_| true);
            }
        }
    }
}

/// Draws one of the accepted targets by weight.
fn pick_weighted_random<N>(
    rng: &mut Rng,
    targets: &[BalancedTarget<N>],
    accepts: impl Fn(usize, &BalancedTarget<N>) -> bool,
) -> Option<usize> {
    let weights = || {
        let accepted = targets.iter().enumerate().filter(|(position, target)| accepts(*position, target));
        accepted.map(|(position, target)| (position, u64::from(target.weight)))
    };

    let mut remaining_weight = rng.below(weights().map(|(_, weight)| weight).sum());
    for (position, weight) in weights() {
        match remaining_weight.checked_sub(weight) {
            Some(after_target) => remaining_weight = after_target,
            None => return Some(position),
        }
    }
    None
}

/// Returns all targets, starting after the one that was chosen last.
fn round_robin_order<N: PlacementTarget>(
    targets: &[BalancedTarget<N>],
    last_picked: LastPicked,
) -> impl Iterator<Item = (usize, &BalancedTarget<N>)> {
    let start =
        targets.partition_point(|target| last_picked.is_some_and(|last| target.node.number() <= last));
    targets.iter().enumerate().skip(start).chain(targets.iter().enumerate().take(start))
}

/// Divides the credit of a request among the usable targets by weight. The first target with the highest
/// credit is chosen, and pays for the request.
fn smooth_weighted<N>(
    targets: &mut [BalancedTarget<N>],
    is_usable: impl Fn(&BalancedTarget<N>) -> bool,
) -> Option<usize> {
    let total: i64 =
        targets.iter().filter(|target| is_usable(target)).map(|target| i64::from(target.weight)).sum();
    let per_weight = REQUEST_CREDIT.checked_div(total)?.max(1);
    for target in targets.iter_mut().filter(|target| is_usable(target)) {
        target.credit = target.credit.saturating_add(per_weight * i64::from(target.weight));
    }

    // The order is reversed because `max_by_key` returns the last of equal items.
    let usable = targets.iter_mut().enumerate().rev().filter(|(_, target)| is_usable(target));
    let (position, chosen) = usable.max_by_key(|(_, target)| target.credit)?;
    chosen.credit = chosen.credit.saturating_sub(per_weight * total);
    Some(position)
}

/// Draws two different usable targets by weight. Chooses the second target only if `cmp` orders it before the
/// first, and it has no more recent failures than the first.
fn two_choices<N>(
    rng: &mut Rng,
    targets: &[BalancedTarget<N>],
    is_usable: impl Fn(&BalancedTarget<N>) -> bool,
    cmp: impl Fn(&BalancedTarget<N>, &BalancedTarget<N>) -> Ordering,
) -> Option<usize> {
    let first = pick_weighted_random(rng, targets, |_, target| is_usable(target))?;
    let second =
        pick_weighted_random(rng, targets, |position, target| position != first && is_usable(target));
    let Some(second) = second else { return Some(first) };

    let first_target = targets.get(first)?;
    let second_target = targets.get(second)?;
    let is_second_better =
        cmp(second_target, first_target).is_lt() && is_as_reliable(second_target, first_target);
    Some(if is_second_better { second } else { first })
}

/// Chooses the least loaded usable target. If that target has failed recently, draws a target by weight, and
/// considers only targets that fail no more often than the drawn one.
fn least_loaded<N: PlacementTarget>(
    rng: &mut Rng,
    targets: &[BalancedTarget<N>],
    last_picked: LastPicked,
    is_usable: impl Fn(&BalancedTarget<N>) -> bool,
) -> Option<usize> {
    let usable = || round_robin_order(targets, last_picked).filter(|(_, target)| is_usable(target));
    let (position, least) = usable().min_by(|(_, left), (_, right)| cmp_load(left, right))?;
    if least.health.recent_failures() == 0 {
        return Some(position);
    }

    let drawn = targets.get(pick_weighted_random(rng, targets, |_, target| is_usable(target))?)?;
    let reliable = usable().filter(|(_, target)| is_as_reliable(target, drawn));
    reliable.min_by(|(_, left), (_, right)| cmp_load(left, right)).map(|(position, _)| position)
}

const fn is_as_reliable<N>(target: &BalancedTarget<N>, reference: &BalancedTarget<N>) -> bool {
    target.health.recent_failures() <= reference.health.recent_failures()
}

/// Compares two targets by `latency * (load + 1) / weight`, or by load per weight if either latency is
/// unknown. Each side is multiplied by the other side's weight, which avoids the division.
fn cmp_latency<N>(left: &BalancedTarget<N>, right: &BalancedTarget<N>, now: Instant) -> Ordering {
    let Some((left_latency, right_latency)) = left.latency.zip(right.latency) else {
        return cmp_load(left, right);
    };
    let left_latency = left_latency.micros(now);
    let right_latency = right_latency.micros(now);

    // The product is at most 2^45 * 2^32 * 2^32, so it cannot overflow.
    let weighed = |latency: u64, load: u32, weight: u32| {
        u128::from(latency) * (u128::from(load) + 1) * u128::from(weight)
    };
    weighed(left_latency, left.load, right.weight).cmp(&weighed(right_latency, right.load, left.weight))
}

/// Compares two targets by load per weight. Each side is multiplied by the other side's weight, which avoids
/// the division.
fn cmp_load<N>(left: &BalancedTarget<N>, right: &BalancedTarget<N>) -> Ordering {
    let weighed = |load: u32, weight: u32| u64::from(load) * u64::from(weight);
    weighed(left.load, right.weight).cmp(&weighed(right.load, left.weight))
}
