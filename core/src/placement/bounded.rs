//! Consistent hashing with bounded loads.

use super::ring::WeightedTarget;
use super::{PlacementTarget, Refusal, Ring, hash};
use crate::space::{List, Space};

/// Ring that limits the load of each node to its share and a margin (Mirrokni, Thorup, Zadimoghaddam, 2016).
///
/// The ring counts the keys that are assigned to each node. With `m` keys in total, the next one included, a
/// node with share `s` takes at most `ceil(percent / 100 * m * s)`. A key whose owner is full goes to the
/// next node on the ring that has capacity, and there always is one. A smaller margin moves more keys away
/// from their owner; 125 percent is a good start.
///
/// The node of a key depends on the keys before it, so the caller has to remember the node until it releases
/// the key.
///
/// ```
/// use quorate::placement::{BoundedRing, Ring};
/// use quorate::space::Fixed;
///
/// let ring = Ring::<u64, Fixed, 3, 300>::of([(1, 100), (2, 100), (3, 100)])?;
/// let mut bounded = BoundedRing::new(ring, 125).expect("more than the average");
/// for _ in 0..30 {
///     bounded.assign(b"the one key that everybody wants");
/// }
/// assert!(bounded.loads().all(|(_, load)| load <= 13)); // 1.25 * 30 / 3, rounded up
/// # Ok::<(), quorate::placement::Refusal<u64>>(())
/// ```
#[derive(Debug)]
pub struct BoundedRing<N: PlacementTarget, S: Space, const NODES: usize, const POINTS: usize> {
    ring: Ring<N, S, NODES, POINTS>,
    percent: u32,
    /// Number of assigned keys, by rank of the node.
    loads: S::Items<u64, NODES>,
    total: u64,
}

impl<N: PlacementTarget, S: Space, const NODES: usize, const POINTS: usize> BoundedRing<N, S, NODES, POINTS> {
    /// Limits the load of the nodes of a ring to a percentage of the average.
    ///
    /// # Errors
    /// Returns the ring if `percent` is below 100, since not every key would have a node.
    pub fn new(ring: Ring<N, S, NODES, POINTS>, percent: u32) -> Result<Self, Ring<N, S, NODES, POINTS>> {
        if percent < 100 {
            return Err(ring);
        }
        let loads = List::from_items(ring.nodes().map(|_| 0));
        Ok(Self { ring, percent, loads, total: 0 })
    }

    /// Assigns a key to a node.
    pub fn assign(&mut self, key: &[u8]) -> N {
        self.assign_hash(hash(key))
    }

    /// Assigns a key with this hash to a node.
    pub fn assign_hash(&mut self, hash: u64) -> N {
        let total = self.total.saturating_add(1);
        let has_capacity = |&(rank, target): &(usize, WeightedTarget<N>)| {
            self.loads.get(rank).is_some_and(|load| *load < self.limit(total, target.weight))
        };
        let found = self.ring.targets_from(hash).find(has_capacity);
        // The sum of the limits is at least `total`, and fewer keys are assigned, so some node has capacity.
        let Some((rank, target)) = found else { return self.ring.owner_at(hash) };

        if let Some(load) = self.loads.get_mut(rank) {
            *load += 1;
            self.total = total;
        }
        target.node
    }

    /// Releases a key from its node. Returns false if the node had no keys.
    pub fn release(&mut self, node: N) -> bool {
        let Some(rank) = self.ring.rank_of(node) else { return false };
        let Some(load) = self.loads.get_mut(rank) else { return false };
        if *load == 0 {
            return false;
        }

        *load -= 1;
        self.total -= 1;
        true
    }

    /// Returns the maximum load of a node after the next key is assigned, or 0 if the node does not exist.
    #[must_use]
    pub fn capacity_of(&self, node: N) -> u64 {
        let weight = self.ring.weight_of(node).unwrap_or(0);
        self.limit(self.total.saturating_add(1), weight)
    }

    /// Returns the load of each node, sorted by number.
    pub fn loads(&self) -> impl Iterator<Item = (N, u64)> {
        self.ring.nodes().zip(self.loads.iter()).map(|((node, _), load)| (node, *load))
    }

    /// Returns the underlying ring.
    #[must_use]
    pub const fn ring(&self) -> &Ring<N, S, NODES, POINTS> {
        &self.ring
    }

    /// Adds a node without load.
    ///
    /// # Errors
    /// Fails like [`Ring::add`].
    pub fn add(&mut self, node: N, weight: u32) -> Result<(), Refusal<N>> {
        self.ring.add(node, weight)?;
        let fits = self.loads.insert(self.ring.rank_of(node).unwrap_or(0), 0);
        assert!(fits.is_ok(), "each node has a slot for a load");
        Ok(())
    }

    /// Removes a node. Returns its load, which the caller has to assign again.
    ///
    /// # Errors
    /// Fails like [`Ring::remove`].
    pub fn remove(&mut self, node: N) -> Result<u64, Refusal<N>> {
        let rank = self.ring.rank_of(node).ok_or(Refusal::NotFound(node))?;
        self.ring.remove(node)?;

        let load = self.loads.remove(rank).unwrap_or(0);
        self.total -= load;
        Ok(load)
    }

    /// Changes the weight of a node, and so its share. Its keys stay assigned.
    ///
    /// # Errors
    /// Fails like [`Ring::set_weight`].
    pub fn set_weight(&mut self, node: N, weight: u32) -> Result<(), Refusal<N>> {
        self.ring.set_weight(node, weight)
    }

    /// The maximum load of a node with `weight` when `total` keys are assigned:
    /// `ceil(percent / 100 * total * weight / sum of all weights)`.
    fn limit(&self, total: u64, weight: u32) -> u64 {
        let numerator = u128::from(self.percent) * u128::from(weight) * u128::from(total);
        let limit = numerator.div_ceil(100 * self.ring.points() as u128);
        u64::try_from(limit).unwrap_or(u64::MAX)
    }
}
