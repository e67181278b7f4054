//! Ranges of keys that move when a ring changes.

use super::PlacementTarget;
use super::ring::{RANK_MASK, WeightedTarget};
use core::iter::Peekable;

/// Range of hashes that moves to another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Move<N> {
    /// First hash of the range.
    pub first: u64,
    /// Last hash of the range, inclusive.
    pub last: u64,
    /// Owner before the change.
    pub from: N,
    /// Owner after the change.
    pub to: N,
}

impl<N> Move<N> {
    /// Returns whether a key with this hash is in the range.
    ///
    /// ```
    /// use quorate::placement::{Ring, hash};
    /// use quorate::space::Fixed;
    ///
    /// let ring = Ring::<u64, Fixed, 2, 200>::of([(1, 100), (2, 100)])?;
    /// let moves = ring.leaving(2).any(|part| part.contains(hash(b"account:17")));
    /// assert_eq!(moves, ring.owner_of(b"account:17") == 2);
    /// # Ok::<(), quorate::placement::Refusal<u64>>(())
    /// ```
    #[must_use]
    pub const fn contains(&self, hash: u64) -> bool {
        self.first <= hash && hash <= self.last
    }
}

/// Iterator over all ranges that move, in ascending order and without overlap.
///
/// Adjacent ranges with the same owners are merged. A range that wraps around the ring is returned in two
/// parts, as the first and the last item.
#[derive(Debug)]
pub struct Moves<'a, N: PlacementTarget> {
    ranges: Peekable<Ranges<'a, N>>,
}

impl<'a, N: PlacementTarget> Moves<'a, N> {
    pub(super) fn between(before: RingCursor<'a, N>, after: RingCursor<'a, N>) -> Self {
        Self { ranges: Ranges { before, after, start: Some(0) }.peekable() }
    }
}

impl<N: PlacementTarget> Iterator for Moves<'_, N> {
    type Item = Move<N>;

    fn next(&mut self) -> Option<Move<N>> {
        let mut merged = self.ranges.find(|range| !is_same_target(range.from, range.to))?;
        while let Some(next) = self
            .ranges
            .next_if(|next| is_same_target(next.from, merged.from) && is_same_target(next.to, merged.to))
        {
            merged.last = next.last;
        }
        Some(merged)
    }
}

/// Position in the points of one ring.
#[derive(Clone, Debug)]
pub(super) struct RingCursor<'a, N> {
    points: &'a [u64],
    targets: &'a [WeightedTarget<N>],
    excluded_rank: Option<usize>,
    /// Owner of the hashes after the last point. `None` if the only node is excluded, in which case nothing
    /// moves.
    wrap_owner: Option<N>,
}

impl<'a, N: PlacementTarget> RingCursor<'a, N> {
    pub(super) fn new(
        points: &'a [u64],
        targets: &'a [WeightedTarget<N>],
        excluded_rank: Option<usize>,
    ) -> Self {
        let mut cursor = Self { points, targets, excluded_rank, wrap_owner: None };
        cursor.wrap_owner = cursor.peek().map(|(_, node)| node);
        cursor
    }

    /// Returns the next point and its node.
    fn peek(&mut self) -> Option<(u64, N)> {
        while let Some((point, rest)) = self.points.split_first() {
            let rank = (point & RANK_MASK) as usize;
            if Some(rank) != self.excluded_rank {
                return self.targets.get(rank).map(|target| (point | RANK_MASK, target.node));
            }
            self.points = rest;
        }
        None
    }

    fn skip_through(&mut self, last: u64) {
        while let Some((point, rest)) = self.points.split_first()
            && *point <= last
        {
            self.points = rest;
        }
    }
}

/// Ranges between adjacent points of both rings, whether they move or not.
#[derive(Clone, Debug)]
struct Ranges<'a, N> {
    before: RingCursor<'a, N>,
    after: RingCursor<'a, N>,
    /// First hash of the next range.
    start: Option<u64>,
}

impl<N: PlacementTarget> Iterator for Ranges<'_, N> {
    type Item = Move<N>;

    /// Returns the range up to the nearest point of either ring, with its owner in each ring.
    fn next(&mut self) -> Option<Move<N>> {
        let first = self.start?;
        let before = self.before.peek();
        let after = self.after.peek();

        let ends = before.into_iter().chain(after).map(|(last, _)| last);
        let last = ends.min().unwrap_or(u64::MAX);
        let from = before.map(|(_, node)| node).or(self.before.wrap_owner)?;
        let to = after.map(|(_, node)| node).or(self.after.wrap_owner)?;

        self.before.skip_through(last);
        self.after.skip_through(last);
        self.start = last.checked_add(1);
        Some(Move { first, last, from, to })
    }
}

fn is_same_target<N: PlacementTarget>(left: N, right: N) -> bool {
    left.number() == right.number()
}
