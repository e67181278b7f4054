//! Quorums: every majority decision goes through [`Quorum`].

/// A set of nodes, each represented by its index in the machine's list of peers. The set is a single machine
/// word, because it is read often.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct NodeSet(usize);

impl core::fmt::Debug for NodeSet {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.debug_set().entries(self.iter()).finish()
    }
}

impl NodeSet {
    /// Maximum number of nodes: 64, or 32 on a 32-bit chip.
    pub const MAX_NODES: usize = usize::BITS as usize;

    /// The empty set.
    pub const EMPTY: Self = Self(0);

    /// The nodes with the indexes `0..count`.
    pub const fn first(count: usize) -> Self {
        Self(if count >= Self::MAX_NODES { usize::MAX } else { (1 << count) - 1 })
    }

    /// Adds a node.
    #[cfg_attr(target_pointer_width = "32", inline(never))]
    pub const fn insert(&mut self, peer_index: usize) {
        self.0 |= 1 << peer_index;
    }

    /// Removes a node.
    #[cfg_attr(target_pointer_width = "32", inline(never))]
    pub const fn remove(&mut self, peer_index: usize) {
        self.0 &= !(1 << peer_index);
    }

    /// Returns true if the set contains a node.
    pub const fn contains(self, peer_index: usize) -> bool {
        self.0 >> peer_index & 1 == 1
    }

    /// Number of nodes.
    pub const fn len(self) -> usize {
        self.0.count_ones() as usize
    }

    /// Returns true if the set has no nodes.
    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// The nodes in both sets.
    #[must_use]
    pub const fn intersection(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    /// The nodes that are not in `other`.
    #[must_use]
    pub const fn difference(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    /// The nodes in either set.
    #[must_use]
    pub const fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// The first node at or after `start`, wrapping around at the end. Callers use it to serve peers in
    /// round-robin order.
    pub(crate) const fn next_wrapping(self, start: usize) -> Option<usize> {
        if self.0 == 0 {
            return None;
        }

        let shift = start % Self::MAX_NODES;
        // The two shifts clear the bits below `start`.
        let from_start = self.0 >> shift << shift;
        let candidates = if from_start == 0 { self.0 } else { from_start };
        Some(candidates.trailing_zeros() as usize)
    }

    /// Iterates over the nodes in ascending order.
    pub fn iter(self) -> impl Iterator<Item = usize> {
        let mut remaining = self.0;
        core::iter::from_fn(move || {
            if remaining == 0 {
                return None;
            }
            let peer_index = remaining.trailing_zeros() as usize;
            remaining &= remaining - 1; // Clears the lowest set bit.
            Some(peer_index)
        })
    }
}

/// The voters of a cluster, of which a majority decides (Raft 5.2, 5.3).
///
/// During a membership change the configuration is *joint*: there are two sets of voters, and every decision
/// needs a majority of each (Raft 6).
#[derive(Clone, Copy, Debug)]
pub struct Quorum {
    voters: NodeSet,
    majority: usize,
    /// The voters before the change that is in progress. Empty if there is none.
    old_voters: NodeSet,
    old_majority: usize,
}

impl Quorum {
    /// Creates the quorum system of these voters.
    pub const fn new(voters: NodeSet) -> Self {
        Self::joint(voters, NodeSet::EMPTY)
    }

    /// Creates the quorum system of a change from `old_voters` to `voters`.
    pub const fn joint(voters: NodeSet, old_voters: NodeSet) -> Self {
        // Rule raft.quorum.majority: A quorum is a majority, so that any two quorums share a node.
        let majority = voters.len() / 2 + 1;
        let old_majority = if old_voters.is_empty() { 0 } else { old_voters.len() / 2 + 1 };
        Self { voters, majority, old_voters, old_majority }
    }

    /// Returns true if a node is a voter.
    pub const fn has_voter(&self, peer_index: usize) -> bool {
        self.all_voters().contains(peer_index)
    }

    /// Returns true during a membership change.
    pub const fn is_joint(&self) -> bool {
        !self.old_voters.is_empty()
    }

    /// The old and the new voters.
    pub(crate) const fn all_voters(&self) -> NodeSet {
        self.voters.union(self.old_voters)
    }

    /// Returns true if these nodes form a quorum.
    pub const fn is_met(&self, nodes: NodeSet) -> bool {
        // Rule raft.quorum.joint: During a membership change, a decision needs a majority of the old and of
        // the new voters (Raft 6).
        self.voters.intersection(nodes).len() >= self.majority
            && (!self.is_joint() || self.old_voters.intersection(nodes).len() >= self.old_majority)
    }

    /// The largest value that a quorum has reached, where `reached` returns the value of each voter.
    pub fn highest_agreed<T: Ord + Copy>(&self, reached: impl Fn(usize) -> Option<T>) -> Option<T> {
        self.all_voters().iter().filter_map(&reached).filter(|&value| self.is_agreed(value, &reached)).max()
    }

    /// Returns true if a quorum has reached at least `value`, where `reached` returns the value of each
    /// voter.
    pub fn is_agreed<T: Ord>(&self, value: T, reached: impl Fn(usize) -> Option<T>) -> bool {
        let mut agreeing = NodeSet::EMPTY;
        for voter in
            self.all_voters().iter().filter(|&voter| reached(voter).is_some_and(|progress| progress >= value))
        {
            agreeing.insert(voter);
        }
        self.is_met(agreeing)
    }
}

#[cfg(test)]
mod tests {
    extern crate std;
    use super::*;
    use quorate_support::quickcheck;
    use std::vec::Vec;

    /// The textbook method: sort the values and take the median.
    fn naive(mut reached: Vec<u8>) -> Option<u8> {
        reached.sort_unstable();
        reached.get(reached.len().checked_sub(1)? / 2).copied()
    }

    quickcheck! {
        fn highest_agreed_equals_sorted_median(reached: Vec<u8>) -> bool {
            let reached: Vec<u8> = reached.into_iter().take(NodeSet::MAX_NODES).collect();
            let quorum = Quorum::new(NodeSet::first(reached.len()));
            quorum.highest_agreed(|voter| reached.get(voter).copied()) == naive(reached.clone())
        }

        fn next_wrapping_visits_every_node(set: usize, from: u8) -> bool {
            let set = NodeSet(set);
            let from = usize::from(from) % NodeSet::MAX_NODES;
            let naive = (from..from + NodeSet::MAX_NODES)
                .map(|node| node % NodeSet::MAX_NODES)
                .find(|&node| set.contains(node));
            set.next_wrapping(from) == naive
        }
    }

    /// All pairs of sets of five nodes. Random sets of 64 nodes would hardly ever be disjoint.
    fn pairs() -> impl Iterator<Item = (NodeSet, NodeSet)> {
        (0..32).flat_map(|one| (0..32).map(move |other| (NodeSet(one), NodeSet(other))))
    }

    fn assert_intersect(one: Quorum, other: Quorum) {
        assert!(one.is_met(NodeSet::first(5)) && other.is_met(NodeSet::first(5)));
        for (a, b) in pairs().filter(|(a, b)| a.intersection(*b).is_empty()) {
            assert!(!one.is_met(a) || !other.is_met(b), "{a:?} of {one:?}, {b:?} of {other:?}");
        }
    }

    #[test]
    fn two_quorums_intersect() {
        for quorum in (1..32).map(NodeSet).map(Quorum::new) {
            assert_intersect(quorum, quorum);
        }
    }

    #[test]
    fn joint_quorums_intersect_those_of_the_old_and_the_new_voters() {
        for (old, new) in pairs().filter(|(old, new)| !old.is_empty() && !new.is_empty()) {
            assert_intersect(Quorum::joint(new, old), Quorum::new(old));
            assert_intersect(Quorum::joint(new, old), Quorum::new(new));
        }
    }

    #[test]
    fn half_of_the_voters_is_not_a_quorum() {
        assert!(!Quorum::new(NodeSet::first(4)).is_met(NodeSet::first(2)));
        assert!(Quorum::new(NodeSet::first(4)).is_met(NodeSet::first(3)));
    }

    #[test]
    fn joint_quorum_needs_both_majorities() {
        let set = |nodes: &[usize]| {
            nodes.iter().fold(NodeSet::EMPTY, |mut set, &node| {
                set.insert(node);
                set
            })
        };
        let joint = Quorum::joint(set(&[2, 3, 4]), set(&[0, 1, 2]));

        assert!(!joint.is_met(set(&[2, 3, 4])), "no majority of the old voters");
        assert!(!joint.is_met(set(&[0, 1, 2])), "no majority of the new voters");
        assert!(joint.is_met(set(&[1, 2, 3])));

        let reached = [9, 5, 7, 3, 1];
        assert_eq!(joint.highest_agreed(|node| reached.get(node).copied()), Some(3));
    }

    #[test]
    fn empty_voter_set_has_no_quorum() {
        assert!(!Quorum::new(NodeSet::EMPTY).is_met(NodeSet::first(3)));
    }
}
