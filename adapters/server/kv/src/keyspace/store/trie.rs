//! A map from keys to their values, whose copies share memory.
//!
//! The map is a hash trie (Bagwell, *Ideal hash trees*, 2001), whose leaves are small ordered maps. A write
//! after a copy clones one leaf and the path to it, and a page of a scan reads a few leaves. So neither takes
//! much longer in a large keyspace.
//!
//! The *position* of a key is its hash, rotated so that the low bits come first. Those bits are the number of
//! the key's *part*, so each part is a range of positions. Digests select whole parts, and the first release
//! understands only cursors at which a part begins.

use super::{StoredValue, hash};
use crate::keyspace::Blob;
use crate::keyspace::limits::REPLY_BYTES;
use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::Range;

/// Number of parts.
pub(super) const PARTS: u64 = 1024;
const POSITIONS: u64 = 1 << u32::BITS;
const PART_POSITIONS: u64 = POSITIONS / PARTS;

/// Number of subtries among which a branch divides its positions.
const CHILDREN: usize = 4;
/// A leaf with more keys is split, unless they all have one position.
const MAX_LEAF_LEN: usize = 256;
/// A branch with fewer keys becomes a leaf again.
const MIN_BRANCH_LEN: u64 = 64;

pub(super) type Leaf = BTreeMap<Blob, StoredValue>;

/// The keys in a range of positions. The methods call the size of that range its `span`.
#[derive(Clone, Debug, Default)]
pub(super) struct Trie {
    len: u64,
    node: Arc<Node>,
}

#[derive(Clone, Debug)]
enum Node {
    Leaf(Leaf),
    Branch([Trie; CHILDREN]),
}

impl Default for Node {
    fn default() -> Self {
        Self::Leaf(Leaf::new())
    }
}

impl Trie {
    fn leaf(entries: Vec<(Blob, StoredValue)>) -> Self {
        Self { len: entries.len() as u64, node: Arc::new(Node::Leaf(entries.into_iter().collect())) }
    }

    pub(super) const fn len(&self) -> u64 {
        self.len
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&StoredValue> {
        let (leaf, _) = self.leaf_at(position_of(key))?;
        leaf.get(key)
    }

    pub(super) fn insert(&mut self, key: Blob, value: StoredValue) -> Option<StoredValue> {
        self.change(position_of(&key), POSITIONS, |leaf| leaf.insert(key, value))
    }

    pub(super) fn remove_entry(&mut self, key: &[u8]) -> Option<(Blob, StoredValue)> {
        // Check first, so that a shared leaf is not cloned for an absent key.
        self.get(key)?;
        self.change(position_of(key), POSITIONS, |leaf| leaf.remove_entry(key))
    }

    /// Changes the leaf that covers `position`, and then splits or merges the nodes on the path to it.
    fn change<T>(&mut self, position: u64, span: u64, change: impl FnOnce(&mut Leaf) -> T) -> T {
        match Arc::make_mut(&mut self.node) {
            Node::Leaf(leaf) => {
                let result = change(leaf);
                self.len = leaf.len() as u64;
                if leaf.len() > MAX_LEAF_LEN && span > 1 {
                    self.node = Arc::new(split(core::mem::take(leaf), span));
                }
                result
            }
            Node::Branch(children) => {
                let child = child_at(children, position, span);
                let result = child.change(position, span / CHILDREN as u64, change);
                self.len = children.iter().map(Self::len).sum();
                if self.len < MIN_BRANCH_LEN {
                    let entries = self.leaves().flatten().map(|(key, value)| (key.clone(), value.clone()));
                    *self = Self::leaf(entries.collect());
                }
                result
            }
        }
    }

    /// All leaves, in the order of their positions.
    pub(super) fn leaves(&self) -> impl Iterator<Item = &Leaf> {
        self.leaves_from(0).map(|(leaf, _)| leaf)
    }

    /// The keys of these parts, in no order.
    pub(super) fn in_parts(&self, parts: Range<u64>) -> impl Iterator<Item = (&Blob, &StoredValue)> {
        let positions = parts.start * PART_POSITIONS..parts.end * PART_POSITIONS;
        let leaves =
            self.leaves_from(positions.start).take_while(move |(_, covered)| covered.start < positions.end);
        leaves.flat_map(|(leaf, _)| leaf).filter(move |(key, _)| positions.contains(&position_of(key)))
    }

    /// Lists the keys of whole leaves from `cursor` on, until there are at least `count` keys. Also returns
    /// the next cursor, unless the scan is complete. A cursor is the hash that belongs to a position.
    pub(super) fn scan(&self, cursor: u32, count: u32, whole_parts: bool) -> (Vec<Blob>, Option<u32>) {
        let start = u64::from(cursor.rotate_right(PARTS.ilog2()));
        let mut keys = Vec::new();
        let mut bytes = 0;
        for (leaf, covered) in self.leaves_from(start) {
            // Stop well below the size limit of a reply, because a leaf is added whole.
            let is_page_full = keys.len() >= count as usize || bytes > REPLY_BYTES / 4;
            let may_end = covered.start > start && (!whole_parts || covered.start % PART_POSITIONS == 0);
            if is_page_full && may_end {
                return (keys, Some((covered.start as u32).rotate_left(PARTS.ilog2())));
            }

            // The cursor may lie within a leaf, because another node or an earlier state had other leaves.
            for key in leaf.keys().filter(|key| covered.start >= start || position_of(key) >= start) {
                bytes += key.len();
                keys.push(key.clone());
            }
        }
        (keys, None)
    }

    /// The leaves from the one that covers `position` on, each with its positions.
    fn leaves_from(&self, position: u64) -> impl Iterator<Item = (&Leaf, Range<u64>)> {
        core::iter::successors(self.leaf_at(position), |(_, covered)| self.leaf_at(covered.end))
    }

    /// The leaf that covers `position`, and its positions. Returns `None` after the last position.
    fn leaf_at(&self, position: u64) -> Option<(&Leaf, Range<u64>)> {
        let mut trie = self;
        let mut span = POSITIONS;
        loop {
            match &*trie.node {
                Node::Leaf(leaf) => {
                    let start = position & !(span - 1);
                    return (position < POSITIONS).then_some((leaf, start..start + span));
                }
                Node::Branch(children) => trie = children.get(child_index(position, span))?,
            }
            span /= CHILDREN as u64;
        }
    }
}

fn position_of(key: &[u8]) -> u64 {
    hash(key).rotate_right(PARTS.ilog2()).into()
}

/// The index of the child that covers `position`, in a branch over `span` positions.
const fn child_index(position: u64, span: u64) -> usize {
    (position >> (span / CHILDREN as u64).ilog2()) as usize % CHILDREN
}

fn child_at<T>(children: &mut [T; CHILDREN], position: u64, span: u64) -> &mut T {
    let Some(child) = children.get_mut(child_index(position, span)) else {
        unreachable!("the index is below the number of children")
    };
    child
}

/// Turns a leaf over `span` positions into a branch.
fn split(leaf: Leaf, span: u64) -> Node {
    let mut groups: [Vec<_>; CHILDREN] = Default::default();
    for (key, value) in leaf {
        child_at(&mut groups, position_of(&key), span).push((key, value));
    }
    Node::Branch(groups.map(Trie::leaf))
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate::CommandIndex;
    use std::collections::BTreeSet;

    /// Keys of the parts 5 and 6, which are as full as those of a keyspace with 600,000 keys.
    fn keys() -> Vec<Blob> {
        let numbers = (0_u32..).filter(|number| matches!(hash(&number.to_le_bytes()) % 1024, 5 | 6));
        let mut keys =
            Vec::from_iter(numbers.take(1_200).map(|number| Blob::from(&number.to_le_bytes()[..])));
        keys.sort();
        keys
    }

    fn trie_of(keys: &[Blob]) -> Trie {
        let index = CommandIndex::new(1);
        let mut trie = Trie::default();
        for key in keys {
            assert!(trie.insert(key.clone(), StoredValue::new("v".into(), index, index, None)).is_none());
        }
        trie
    }

    fn pages(trie: &Trie, whole_parts: bool) -> Vec<(Vec<Blob>, Option<u32>)> {
        let next = |(_, cursor): &(_, Option<u32>)| Some(trie.scan((*cursor)?, 10, whole_parts));
        core::iter::successors(Some(trie.scan(0, 10, whole_parts)), next).collect()
    }

    #[test]
    fn page_stays_small_in_a_large_part() {
        let keys = keys();
        let pages = pages(&trie_of(&keys), false);
        assert!(pages.iter().all(|(page, _)| page.len() < 10 + MAX_LEAF_LEN));

        let mut found = Vec::from_iter(pages.into_iter().flat_map(|(page, _)| page));
        found.sort();
        assert_eq!(found, keys);
    }

    #[test]
    fn whole_parts_have_the_cursors_of_the_first_release() {
        let keys = keys();
        let trie = trie_of(&keys);
        let part = |number| BTreeSet::from_iter(keys.iter().filter(|key| hash(key) % 1024 == number));

        let pages = pages(&trie, true);
        let pages = Vec::from_iter(pages.iter().map(|(page, next)| (BTreeSet::from_iter(page), *next)));
        assert_eq!(pages, [(part(5), Some(6)), (part(6), Some(7)), (BTreeSet::new(), None)]);
        assert_eq!(BTreeSet::from_iter(trie.in_parts(6..900).map(|(key, _)| key)), part(6));
    }

    #[test]
    fn scan_continues_after_its_leaves_have_merged() {
        let keys = keys();
        let mut trie = trie_of(&keys);
        let copy = trie.clone();
        let (first_page, Some(cursor)) = trie.scan(0, 10, false) else { panic!("the scan has more pages") };

        let (kept, removed) = keys.split_at(50);
        assert!(removed.iter().all(|key| trie.remove_entry(key).is_some()));
        assert_eq!((trie.len(), trie.leaves().count()), (50, 1));
        let rest = kept.iter().filter(|key| !first_page.contains(key)).cloned();
        assert_eq!(trie.scan(cursor, 10, false), (rest.collect(), None));

        assert_eq!(copy.len(), 1_200);
        assert!(keys.iter().all(|key| copy.get(key).is_some()));
    }
}
