//! Rendezvous hashing with weights.

use super::hash::hash_pair;
use super::{PlacementTarget, hash};
use core::cmp::Ordering;

/// Rendezvous hashing (Thaler, Ravishankar, 1998): each node draws a number for a key, and the best wins.
///
/// It needs no memory besides the list of nodes, and spreads keys exactly by weight. A look-up visits every
/// node, so prefer a [`Ring`](super::Ring) for more than about 50 nodes. If a node joins, leaves or changes
/// its weight, only keys of that node move. The order of the nodes does not matter. A node of weight 0 owns
/// nothing. If a node is listed twice, its better entry counts.
///
/// ```
/// use quorate::placement::Rendezvous;
///
/// let nodes = Rendezvous::of(&[(1_u64, 100), (2, 200), (3, 300)]);
/// assert_eq!(nodes.owner_of(b"abc"), Some(3));
/// assert_eq!(nodes.replicas_of::<2>(b"abc"), [3, 2]);
/// ```
#[derive(Clone, Copy, Debug)]
pub struct Rendezvous<'a, N>(&'a [(N, u32)]);

impl<'a, N: PlacementTarget> Rendezvous<'a, N> {
    /// Places keys on these nodes, in proportion to their weights.
    #[must_use]
    pub const fn of(nodes: &'a [(N, u32)]) -> Self {
        Self(nodes)
    }

    /// Returns the owner of a key. Returns `None` if no node has a weight.
    #[must_use]
    pub fn owner_of(self, key: &[u8]) -> Option<N> {
        self.owner_at(hash(key))
    }

    /// Returns the owner of a key with this hash.
    #[must_use]
    pub fn owner_at(self, hash: u64) -> Option<N> {
        self.best(hash, &[])
    }

    /// Returns the `R` best nodes for a key, starting with its owner, or all nodes if there are fewer.
    ///
    /// If the first nodes leave, the key moves to the next one in this list.
    #[must_use]
    pub fn replicas_of<const R: usize>(self, key: &[u8]) -> heapless::Vec<N, R> {
        let hash = hash(key);
        let mut found = heapless::Vec::new();
        while !found.is_full()
            && let Some(next) = self.best(hash, &found)
        {
            let _ = found.push(next); // it is not full
        }
        found
    }

    /// The best node that is not excluded.
    fn best(self, key_hash: u64, excluded: &[N]) -> Option<N> {
        let mut best: Option<Draw<N>> = None;
        for &(node, weight) in self.0 {
            let number = hash_pair(node.number(), key_hash);
            let is_excluded = || excluded.iter().any(|other| other.number() == node.number());

            // With x = `number` / 2^64, the cost is -log2(x), which is at least 1 - x. A node that loses even
            // with this lower bound is skipped, which saves computing the logarithm for most nodes.
            let best_case = Draw { node, weight, number, cost: !number >> 32 };
            if weight == 0 || best.is_some_and(|best| best.cmp(&best_case).is_lt()) || is_excluded() {
                continue;
            }

            let draw = Draw { cost: negative_log2(number), ..best_case };
            if best.is_none_or(|best| draw.cmp(&best).is_lt()) {
                best = Some(draw);
            }
        }
        best.map(|draw| draw.node)
    }
}

/// The draw of a node for a key. The lowest `cost / weight` wins. That quotient is exponentially distributed
/// with a rate proportional to the weight, so each node wins in proportion to its weight (Schindelhauer,
/// Schomaker, 2005).
#[derive(Clone, Copy, Debug)]
struct Draw<N> {
    node: N,
    weight: u32,
    number: u64,
    cost: u64,
}

impl<N: PlacementTarget> Draw<N> {
    /// Orders draws from best to worst. If the costs per weight are equal, the higher number wins, so nodes
    /// of equal weight can be compared by number alone.
    fn cmp(&self, other: &Self) -> Ordering {
        let weighed = |cost: u64, weight: u32| u128::from(cost) * u128::from(weight);
        weighed(self.cost, other.weight)
            .cmp(&weighed(other.cost, self.weight))
            .then(other.number.cmp(&self.number))
            .then(self.node.number().cmp(&other.node.number()))
    }
}

/// `-log2(number / 2^64)` in units of 2^-32, rounded up. The last bit of the number counts as 1.
///
/// Squaring a number from 1 to 2 gives the next binary digit of its logarithm: 1 if the result is 2 or more.
fn negative_log2(number: u64) -> u64 {
    let number = number | 1;
    let zeros = number.leading_zeros();
    let mut log = u64::from(63 - zeros);
    let mut mantissa = number << zeros;

    for _ in 0..32 {
        let square = u128::from(mantissa) * u128::from(mantissa);
        let digit = (square >> 127) as u64;
        mantissa = (square >> (63 + digit)) as u64;
        log = 2 * log + digit;
    }

    (64 << 32) - log
}
