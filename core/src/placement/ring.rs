//! Consistent hashing: a ring of points, each of which belongs to a node.

use super::hash::hash_pair;
use super::moves::RingCursor;
use super::{Moves, PlacementTarget, Refusal, hash};
use crate::space::{List, Space, retain};
use core::fmt::Debug;

/// Selects the bits of a point that contain its node's rank, which is the node's index in the sorted list of
/// nodes. The other bits are the point's position on the ring.
pub(super) const RANK_MASK: u64 = 0xFFFF;

/// Consistent hashing with virtual nodes. A key belongs to the node of the first point at or after its hash.
///
/// A node of weight `w` has `w` points, the virtual nodes, and about `w` shares of the keys: within 20 % with
/// 1,024 points, and within 50 % with 160. The owner of a key does not depend on the order in which nodes
/// were added. The capacity is `NODES` nodes, at most 65,536, and `POINTS` points of 8 bytes. A ring
/// has at least one node, so each key has an owner.
///
/// A look-up is a binary search. A change sorts the points again.
///
/// ```
/// use quorate::NodeId;
/// use quorate::placement::Ring;
/// use quorate::space::Fixed;
///
/// let [a, b, c, d] = [1, 2, 3, 4].map(NodeId::new);
/// let mut ring = Ring::<NodeId, Fixed, 4, 640>::of([(a, 160), (b, 160), (c, 160)])?;
/// assert_eq!(ring.owner_of(b"account:17"), b);
/// assert_eq!(ring.replicas_of::<2>(b"account:17"), [b, c]);
///
/// ring.add(d, 160)?;
/// assert!(ring.joined(d).all(|part| part.to == d)); // keys move to the new node only
/// # Ok::<(), quorate::placement::Refusal<NodeId>>(())
/// ```
#[derive(Debug)]
pub struct Ring<N: PlacementTarget, S: Space, const NODES: usize, const POINTS: usize> {
    /// Sorted by number. The index of a node is its rank.
    targets: S::Items<WeightedTarget<N>, NODES>,
    /// Sorted points, with the position in the high 48 bits and the rank of the node in the low 16. If points
    /// of several nodes have the same position, the node with the lowest number owns it.
    points: S::Items<u64, POINTS>,
    /// Node of the first point, which also owns the hashes after the last point.
    first_owner: N,
}

/// Node with its number of points.
#[derive(Clone, Copy, Debug)]
pub(super) struct WeightedTarget<N> {
    pub(super) node: N,
    pub(super) weight: u32,
}

impl<N: PlacementTarget, S: Space, const NODES: usize, const POINTS: usize> Clone
    for Ring<N, S, NODES, POINTS>
{
    fn clone(&self) -> Self {
        Self {
            targets: List::from_items(self.targets.iter().copied()),
            points: List::from_items(self.points.iter().copied()),
            first_owner: self.first_owner,
        }
    }
}

impl<N: PlacementTarget, S: Space, const NODES: usize, const POINTS: usize> Ring<N, S, NODES, POINTS> {
    /// Creates a ring of these nodes with their weights.
    ///
    /// # Errors
    /// Fails if there are no nodes or too many, if a node is repeated or has a weight of 0, or if the points
    /// do not fit.
    pub fn of(targets: impl IntoIterator<Item = (N, u32)>) -> Result<Self, Refusal<N>> {
        const { assert!(NODES as u64 <= RANK_MASK + 1, "a rank has 16 bits") };
        let mut members = targets.into_iter();
        let Some((first_owner, weight)) = members.next() else { return Err(Refusal::NoNodes) };

        let mut ring = Self { targets: Default::default(), points: Default::default(), first_owner };
        ring.insert_target(first_owner, weight)?;
        for (node, weight) in members {
            ring.insert_target(node, weight)?;
        }

        ring.sort_points();
        Ok(ring)
    }

    /// Adds a node. Afterwards, [`joined`](Self::joined) returns the ranges that have moved to it.
    ///
    /// # Errors
    /// Fails if the node exists, the weight is 0, or the node or its points do not fit.
    pub fn add(&mut self, node: N, weight: u32) -> Result<(), Refusal<N>> {
        self.insert_target(node, weight)?;
        self.sort_points();
        Ok(())
    }

    /// Removes a node. Call [`leaving`](Self::leaving) first to get the ranges that will move away from it.
    ///
    /// # Errors
    /// Fails if the node does not exist, or is the last one.
    pub fn remove(&mut self, node: N) -> Result<(), Refusal<N>> {
        let rank = self.rank_of(node).ok_or(Refusal::NotFound(node))?;
        if self.targets.len() == 1 {
            return Err(Refusal::LastNode(node));
        }

        retain(&mut self.points, |point| *point & RANK_MASK != rank as u64);
        self.targets.remove(rank);
        self.renumber_ranks(|old_rank| if old_rank > rank as u64 { old_rank - 1 } else { old_rank });
        self.sort_points();
        Ok(())
    }

    /// Changes the weight of a node. Only the added or removed points move keys.
    ///
    /// # Errors
    /// Fails if the node does not exist, the weight is 0, or the points do not fit.
    pub fn set_weight(&mut self, node: N, weight: u32) -> Result<(), Refusal<N>> {
        let rank = self.rank_of(node).ok_or(Refusal::NotFound(node))?;
        let old_weight = self.weight_of(node).unwrap_or(0);
        Self::check_weight(node, weight, POINTS - self.points.len() + old_weight as usize)?;

        retain(&mut self.points, |point| *point & RANK_MASK != rank as u64);
        if let Some(target) = self.targets.get_mut(rank) {
            target.weight = weight;
        }
        self.insert_points(node, rank, weight);
        self.sort_points();
        Ok(())
    }

    /// Returns the owner of a key.
    #[must_use]
    pub fn owner_of(&self, key: &[u8]) -> N {
        self.owner_at(hash(key))
    }

    /// Returns the owner of a key with this hash.
    #[must_use]
    pub fn owner_at(&self, hash: u64) -> N {
        self.points.get(self.point_index(hash)).map_or(self.first_owner, |point| self.node_of(*point))
    }

    /// Returns the first `R` different nodes from a key on, starting with its owner, or all nodes if there
    /// are fewer.
    ///
    /// If the first nodes leave, the key moves to the next one in this list.
    #[must_use]
    pub fn replicas_of<const R: usize>(&self, key: &[u8]) -> heapless::Vec<N, R> {
        let wanted = R.min(self.targets.len());
        let mut found = heapless::Vec::<N, R>::new();
        for (_, WeightedTarget { node, .. }) in self.targets_from(hash(key)) {
            if found.len() == wanted {
                break;
            }
            if found.iter().all(|other| other.number() != node.number()) {
                let _ = found.push(node); // it fits: fewer than `R` are found
            }
        }
        found
    }

    /// Returns the rank and node of each point once around the ring, starting at a hash.
    pub(super) fn targets_from(&self, hash: u64) -> impl Iterator<Item = (usize, WeightedTarget<N>)> {
        let (before, after) = self.points.split_at_checked(self.point_index(hash)).unwrap_or_default();
        let ranks = after.iter().chain(before).map(|point| (point & RANK_MASK) as usize);
        ranks.filter_map(|rank| self.targets.get(rank).map(|target| (rank, *target)))
    }

    /// Returns the ranges that move if another ring replaces this one.
    #[must_use]
    pub fn moves<'a>(&'a self, after: &'a Self) -> Moves<'a, N> {
        Moves::between(self.cursor(None), after.cursor(None))
    }

    /// Returns the ranges that moved to a node when it joined: all that it owns. Returns none if the node
    /// does not exist or is the only one.
    #[must_use]
    pub fn joined(&self, node: N) -> Moves<'_, N> {
        Moves::between(self.cursor(self.rank_of(node)), self.cursor(None))
    }

    /// Returns the ranges that move away when a node leaves: all that it owns. Returns none if the node does
    /// not exist or is the only one.
    #[must_use]
    pub fn leaving(&self, node: N) -> Moves<'_, N> {
        Moves::between(self.cursor(None), self.cursor(self.rank_of(node)))
    }

    fn cursor(&self, excluded_rank: Option<usize>) -> RingCursor<'_, N> {
        RingCursor::new(&self.points, &self.targets, excluded_rank)
    }

    /// Returns the nodes with their weights, sorted by number.
    pub fn nodes(&self) -> impl ExactSizeIterator<Item = (N, u32)> {
        self.targets.iter().map(|target| (target.node, target.weight))
    }

    /// Returns the weight of a node, if it exists.
    #[must_use]
    pub fn weight_of(&self, node: N) -> Option<u32> {
        self.targets.get(self.rank_of(node)?).map(|target| target.weight)
    }

    /// Returns the number of points, which is the sum of all weights.
    #[must_use]
    pub fn points(&self) -> usize {
        self.points.len()
    }

    /// Returns the index of a node in the order of numbers, if it exists.
    pub(super) fn rank_of(&self, node: N) -> Option<usize> {
        self.search(node).ok()
    }

    fn search(&self, node: N) -> Result<usize, usize> {
        self.targets.binary_search_by_key(&node.number(), |target| target.node.number())
    }

    fn node_of(&self, point: u64) -> N {
        self.targets.get((point & RANK_MASK) as usize).map_or(self.first_owner, |target| target.node)
    }

    fn point_index(&self, hash: u64) -> usize {
        self.points.partition_point(|point| *point < hash & !RANK_MASK)
    }

    fn check_weight(node: N, weight: u32, free_points: usize) -> Result<(), Refusal<N>> {
        if weight == 0 {
            Err(Refusal::ZeroWeight(node))
        } else if weight as usize > free_points {
            Err(Refusal::TooManyPoints { node, weight })
        } else {
            Ok(())
        }
    }

    /// Inserts a node and its points. The caller has to sort the points.
    fn insert_target(&mut self, node: N, weight: u32) -> Result<(), Refusal<N>> {
        let Err(rank) = self.search(node) else { return Err(Refusal::AlreadyPresent(node)) };
        Self::check_weight(node, weight, POINTS - self.points.len())?;

        let fits = self.targets.insert(rank, WeightedTarget { node, weight });
        fits.map_err(|target| Refusal::TooManyNodes(target.node))?;

        self.renumber_ranks(|old_rank| if old_rank >= rank as u64 { old_rank + 1 } else { old_rank });
        self.insert_points(node, rank, weight);
        Ok(())
    }

    fn insert_points(&mut self, node: N, rank: usize, weight: u32) {
        for number in 0..weight {
            let fits = self.points.push(position_of(node, number) | rank as u64);
            assert!(fits.is_ok(), "the capacity for points was checked");
        }
    }

    /// Changes the ranks in all points. The points stay sorted if the ranks keep their order.
    fn renumber_ranks(&mut self, rename: impl Fn(u64) -> u64) {
        for point in self.points.iter_mut() {
            *point = (*point & !RANK_MASK) | rename(*point & RANK_MASK);
        }
    }

    fn sort_points(&mut self) {
        self.points.sort_unstable();
        self.first_owner = self.points.first().map_or(self.first_owner, |point| self.node_of(*point));
    }
}

fn position_of<N: PlacementTarget>(node: N, number: u32) -> u64 {
    hash_pair(node.number(), number.into()) & !RANK_MASK
}
