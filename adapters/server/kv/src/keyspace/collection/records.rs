//! Persistent sequences of records, whose copies share memory.
//!
//! The records are encoded in blocks, the leaves of a balanced tree. A change copies one block and the path
//! to that block, so it takes logarithmic time and leaves earlier copies unchanged. This is a rope (Boehm,
//! Atkinson and Plass, *Ropes: an alternative to strings*, 1995). Trees are joined as in Blelloch, Ferizovic
//! and Sun, *Just join for parallel ordered sets*, 2016.

use super::{Parts, put_part};
use alloc::boxed::Box;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::Range;

/// Target size of the new blocks when a run of records exceeds [`MAX_BLOCK_BYTES`] and has to be split.
const BLOCK_BYTES: usize = MAX_BLOCK_BYTES / 2;
/// Maximum size of a block with several records.
const MAX_BLOCK_BYTES: usize = 2048;

pub(in crate::keyspace) type Record<'r, const PARTS: usize> = [&'r [u8]; PARTS];

/// A sequence of records, each of `PARTS` parts. A copy takes constant time.
#[derive(Clone, Debug, Default)]
pub(in crate::keyspace) struct Records<const PARTS: usize>(Option<Tree>);

type Tree = Arc<Subtree>;

#[derive(Debug)]
struct Subtree {
    /// Number of parts in all blocks of this subtree.
    parts: usize,
    bytes: usize,
    height: u8,
    content: Content,
}

#[derive(Debug)]
enum Content {
    Block(Box<[u8]>),
    Pair(Tree, Tree),
}

impl<const PARTS: usize> Records<PARTS> {
    /// Returns `None` if the bytes end within a record.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut parts = Parts(bytes);
        let count = parts.by_ref().count();
        if !parts.0.is_empty() || !count.is_multiple_of(PARTS) {
            return None;
        }
        Some(Self(build::<PARTS>(bytes)))
    }

    pub(in crate::keyspace) fn len(&self) -> usize {
        self.0.as_ref().map_or(0, |tree| tree.parts / PARTS)
    }

    /// Size of all records, with the lengths of their parts.
    pub(in crate::keyspace) fn bytes(&self) -> usize {
        self.0.as_ref().map_or(0, |tree| tree.bytes)
    }

    pub(in crate::keyspace) fn parts(&self) -> Records<1> {
        Records(self.0.clone())
    }

    pub(in crate::keyspace) fn blocks(&self) -> impl Iterator<Item = &[u8]> {
        let mut unvisited: Vec<_> = self.0.iter().collect();
        core::iter::from_fn(move || {
            let mut node = unvisited.pop()?;
            loop {
                match &node.content {
                    Content::Block(block) => return Some(&**block),
                    Content::Pair(left, right) => {
                        unvisited.push(right);
                        node = left;
                    }
                }
            }
        })
    }

    pub(in crate::keyspace) fn iter(&self) -> RecordIter<'_, PARTS> {
        self.range(0..self.len())
    }

    /// The records with their positions, from the last to the first.
    pub(super) fn iter_back(&self) -> impl Iterator<Item = (usize, Record<'_, PARTS>)> {
        /// A block can only be decoded forwards, so this many records are read at a time.
        const WINDOW: usize = 128;

        (0..self.len()).step_by(WINDOW).rev().flat_map(|start| {
            Vec::from_iter((start..).zip(self.range(start..start + WINDOW))).into_iter().rev()
        })
    }

    /// The records at these positions. Positions beyond the end are ignored.
    pub(in crate::keyspace) fn range(&self, range: Range<usize>) -> RecordIter<'_, PARTS> {
        let mut records = RecordIter { block: Parts(&[]), next: Vec::new(), remaining: range.len() };
        if let Some(tree) = &self.0 {
            records.enter(tree, range.start.saturating_mul(PARTS));
        }
        records
    }

    pub(super) fn get(&self, position: usize) -> Option<Record<'_, PARTS>> {
        self.range(position..position.saturating_add(1)).next()
    }

    pub(super) fn first(&self) -> Option<Record<'_, PARTS>> {
        self.0.as_deref().and_then(Subtree::first)
    }

    pub(super) fn last(&self) -> Option<Record<'_, PARTS>> {
        self.get(self.len().checked_sub(1)?)
    }

    /// Binary search: returns the number of leading records for which `is_before` is true. `is_before` must
    /// be false for all later records.
    pub(super) fn partition_point(&self, is_before: impl Fn(Record<'_, PARTS>) -> bool) -> usize {
        self.search(is_before).0
    }

    /// Like [`partition_point`](Self::partition_point), but also returns the last of the leading records.
    pub(super) fn search(
        &self,
        is_before: impl Fn(Record<'_, PARTS>) -> bool,
    ) -> (usize, Option<Record<'_, PARTS>>) {
        let Some(mut node) = self.0.as_deref() else { return (0, None) };
        let mut skipped_parts = 0;
        loop {
            match &node.content {
                Content::Block(block) => {
                    let mut parts = Parts(block);
                    let leading =
                        core::iter::from_fn(|| parts.record()).take_while(|record| is_before(*record));
                    return leading
                        .fold((skipped_parts / PARTS, None), |(count, _), last| (count + 1, Some(last)));
                }
                Content::Pair(left, right) if right.first().is_some_and(&is_before) => {
                    skipped_parts += left.parts;
                    node = right;
                }
                Content::Pair(left, _) => node = left,
            }
        }
    }

    /// Replaces the records at the positions in `range` with `records`.
    pub(super) fn splice<'r>(
        &mut self,
        range: Range<usize>,
        records: impl IntoIterator<Item = Record<'r, PARTS>>,
    ) {
        let mut bytes = Vec::new();
        for part in records.into_iter().flatten() {
            put_part(&mut bytes, part);
        }
        if range.is_empty() && bytes.is_empty() {
            return;
        }

        let parts = range.start * PARTS..range.end * PARTS;
        self.0 = match &self.0 {
            Some(tree) => splice::<PARTS>(tree, parts, &bytes),
            None => build::<PARTS>(&bytes),
        };
    }

    pub(super) fn remove(&mut self, range: Range<usize>) {
        self.splice(range, []);
    }

    /// Returns true if it is cheaper to rebuild the tree than to remove this many records one by one.
    pub(super) fn prefers_rebuild(&self, removals: usize) -> bool {
        /// Copying this many records takes as long as removing one.
        const COPIES_PER_REMOVAL: usize = 256;

        removals > COPIES_PER_REMOVAL.max(self.len() / COPIES_PER_REMOVAL)
    }

    /// Removes the records at these positions, which must be strictly ascending.
    pub(super) fn remove_all(&mut self, positions: &[usize]) {
        if !self.prefers_rebuild(positions.len()) {
            for &position in positions.iter().rev() {
                self.remove(position..position + 1);
            }
        } else {
            let mut to_remove = positions.iter().copied().peekable();
            let remaining =
                self.iter().enumerate().filter(|(position, _)| to_remove.next_if_eq(position).is_none());
            *self = remaining.map(|(_, record)| record).collect();
        }
    }

    /// Returns true if `self` and `other` contain the same records. Takes logarithmic time if one sequence is
    /// a copy of the other with a single change.
    pub(in crate::keyspace) fn is_same(&self, other: &Self) -> bool {
        match (&self.0, &other.0) {
            (Some(tree), Some(other)) => is_same(tree, other),
            (None, None) => true,
            (Some(_), None) | (None, Some(_)) => false,
        }
    }
}

impl<'r, const PARTS: usize> FromIterator<Record<'r, PARTS>> for Records<PARTS> {
    fn from_iter<I: IntoIterator<Item = Record<'r, PARTS>>>(records: I) -> Self {
        let mut collected = Self::default();
        collected.splice(0..0, records);
        collected
    }
}

/// An iterator over a range of records.
pub(in crate::keyspace) struct RecordIter<'r, const PARTS: usize> {
    block: Parts<'r>,
    /// A stack of the subtrees that follow the current block.
    next: Vec<&'r Subtree>,
    /// Number of records that the range still includes.
    remaining: usize,
}

impl<'r, const PARTS: usize> RecordIter<'r, PARTS> {
    /// Descends into `node`, and skips its first `parts_to_skip` parts.
    fn enter(&mut self, mut node: &'r Subtree, mut parts_to_skip: usize) {
        loop {
            match &node.content {
                Content::Block(block) => {
                    self.block = Parts(block);
                    self.block.advance(parts_to_skip);
                    return;
                }
                Content::Pair(left, right) if parts_to_skip < left.parts => {
                    self.next.push(right);
                    node = left;
                }
                Content::Pair(left, right) => {
                    parts_to_skip -= left.parts;
                    node = right;
                }
            }
        }
    }
}

impl<'r, const PARTS: usize> Iterator for RecordIter<'r, PARTS> {
    type Item = Record<'r, PARTS>;

    fn next(&mut self) -> Option<Self::Item> {
        self.remaining = self.remaining.checked_sub(1)?;
        loop {
            if let Some(record) = self.block.record() {
                return Some(record);
            }
            let node = self.next.pop()?;
            self.enter(node, 0);
        }
    }
}

impl Subtree {
    fn block(bytes: &[u8], parts: usize) -> Tree {
        Arc::new(Self { parts, bytes: bytes.len(), height: 0, content: Content::Block(bytes.into()) })
    }

    fn pair(left: &Tree, right: &Tree) -> Tree {
        Arc::new(Self {
            parts: left.parts + right.parts,
            bytes: left.bytes + right.bytes,
            height: left.height.max(right.height) + 1,
            content: Content::Pair(Arc::clone(left), Arc::clone(right)),
        })
    }

    fn first<const PARTS: usize>(&self) -> Option<Record<'_, PARTS>> {
        let mut node = self;
        loop {
            match &node.content {
                Content::Block(block) => return Parts(block).record(),
                Content::Pair(left, _) => node = left,
            }
        }
    }

    /// Returns true for a block that should be merged with its neighbour.
    const fn is_small(&self) -> bool {
        self.height == 0 && self.bytes < BLOCK_BYTES / 2
    }
}

/// Builds a tree from encoded records. Returns `None` if there are no bytes.
fn build<const PARTS: usize>(mut bytes: &[u8]) -> Option<Tree> {
    let mut tree = None;
    while !bytes.is_empty() {
        let target_bytes = if bytes.len() <= MAX_BLOCK_BYTES { bytes.len() } else { BLOCK_BYTES };
        let mut parts = Parts(bytes);
        let mut part_count = 0;
        let mut block_bytes = 0;
        // Consume whole records until the block has the target size. `parts.0` holds the unread bytes.
        while block_bytes < target_bytes {
            let Some(_) = parts.record::<PARTS>() else { break };
            let end = bytes.len() - parts.0.len();
            // A large record gets its own block, so that a change of its neighbour does not copy it.
            if part_count > 0 && end - block_bytes > MAX_BLOCK_BYTES {
                break;
            }
            block_bytes = end;
            part_count += PARTS;
        }
        assert!(part_count > 0, "the bytes are whole records");

        let (block, rest) = bytes.split_at(block_bytes);
        let block = Subtree::block(block, part_count);
        tree = Some(match tree {
            Some(tree) => join(&tree, &block),
            None => block,
        });
        bytes = rest;
    }
    tree
}

/// Returns a copy of `tree` in which the encoded `records` replace this range of parts.
fn splice<const PARTS: usize>(tree: &Tree, range: Range<usize>, records: &[u8]) -> Option<Tree> {
    if range == (0..tree.parts) {
        return build::<PARTS>(records);
    }

    match &tree.content {
        // The block is one large record, and the range is empty.
        Content::Block(_) if tree.parts == PARTS && tree.bytes > MAX_BLOCK_BYTES => {
            Some(match build::<PARTS>(records) {
                Some(added) if range.start == 0 => join(&added, tree),
                Some(added) => join(tree, &added),
                None => Arc::clone(tree),
            })
        }
        Content::Block(block) => {
            let mut parts = Parts(block);
            parts.advance(range.start);
            let (before, _) = block.split_at(block.len() - parts.0.len());
            parts.advance(range.len());
            let after = parts.0;
            build::<PARTS>(&[before, records, after].concat())
        }
        Content::Pair(left, right) => {
            let middle = left.parts;
            let (left, right) = if range.end <= middle {
                (splice::<PARTS>(left, range, records), Some(Arc::clone(right)))
            } else if range.start >= middle {
                let range = range.start - middle..range.end - middle;
                (Some(Arc::clone(left)), splice::<PARTS>(right, range, records))
            } else {
                let new_left = splice::<PARTS>(left, range.start..middle, records);
                let new_right = splice::<PARTS>(right, 0..range.end - middle, &[]);
                (new_left, new_right)
            };
            match (left, right) {
                (Some(left), Some(right)) => Some(join(&left, &right)),
                (left, right) => left.or(right),
            }
        }
    }
}

/// Concatenates two trees of any heights into a balanced tree. A small block at the seam is merged with the
/// adjacent block, if both fit into one block.
fn join(left: &Tree, right: &Tree) -> Tree {
    match (&left.content, &right.content) {
        (Content::Block(first), Content::Block(second))
            if (left.is_small() || right.is_small()) && left.bytes + right.bytes <= MAX_BLOCK_BYTES =>
        {
            Subtree::block(&[&**first, second].concat(), left.parts + right.parts)
        }
        (Content::Pair(first, second), _) if left.height > right.height + 1 || right.is_small() => {
            balance(first, &join(second, right))
        }
        (_, Content::Pair(first, second)) if right.height > left.height + 1 || left.is_small() => {
            balance(&join(left, first), second)
        }
        _ => Subtree::pair(left, right),
    }
}

/// Concatenates two trees whose heights differ by at most two, with the rotations of an AVL tree.
fn balance(left: &Tree, right: &Tree) -> Tree {
    match (&left.content, &right.content) {
        (Content::Pair(outer, inner), _) if left.height > right.height + 1 => match &inner.content {
            Content::Pair(first, second) if inner.height > outer.height => {
                Subtree::pair(&Subtree::pair(outer, first), &Subtree::pair(second, right))
            }
            Content::Pair(..) | Content::Block(_) => Subtree::pair(outer, &Subtree::pair(inner, right)),
        },
        (_, Content::Pair(inner, outer)) if right.height > left.height + 1 => match &inner.content {
            Content::Pair(first, second) if inner.height > outer.height => {
                Subtree::pair(&Subtree::pair(left, first), &Subtree::pair(second, outer))
            }
            Content::Pair(..) | Content::Block(_) => Subtree::pair(&Subtree::pair(left, inner), outer),
        },
        _ => Subtree::pair(left, right),
    }
}

/// Returns true if two trees contain the same parts. Shared subtrees are skipped as long as the trees have
/// the same shape.
fn is_same(one: &Tree, other: &Tree) -> bool {
    if Arc::ptr_eq(one, other) {
        return true;
    }
    let has_same_size = |one: &Subtree, other: &Subtree| one.parts == other.parts && one.bytes == other.bytes;
    if !has_same_size(one, other) {
        return false;
    }

    if let (Content::Pair(left, right), Content::Pair(other_left, other_right)) =
        (&one.content, &other.content)
        && has_same_size(left, other_left)
    {
        return is_same(left, other_left) && is_same(right, other_right);
    }

    // The shapes differ, or these are blocks: compare the parts.
    let [one, other] = [one, other].map(|tree| Records::<1>(Some(Arc::clone(tree))));
    one.iter().eq(other.iter())
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_support::quickcheck;
    use std::vec;

    type Numbers = Records<2>;

    fn record(number: &[u8; 8]) -> Record<'_, 2> {
        [number, &[0; 300][..usize::from(number[0]) % 300]]
    }

    fn numbers(records: &Numbers) -> Vec<[u8; 8]> {
        records.iter().map(|[number, _]| number.try_into().expect("eight bytes")).collect()
    }

    /// Checks heights and sizes, and returns the height.
    fn check(tree: &Subtree) -> u8 {
        match &tree.content {
            Content::Block(block) => {
                assert!(!block.is_empty() && block.len() <= MAX_BLOCK_BYTES);
                assert_eq!((Parts(block).count(), block.len()), (tree.parts, tree.bytes));
                0
            }
            Content::Pair(left, right) => {
                assert!(check(left).abs_diff(check(right)) <= 1, "it is balanced");
                assert_eq!((left.parts + right.parts, left.bytes + right.bytes), (tree.parts, tree.bytes));
                tree.height
            }
        }
    }

    quickcheck! {
        /// Records match a vector after any changes, and copies do not change.
        #[ignore = "slow: .ci/deep runs it"]
        fn records_match_a_vector(steps: Vec<(usize, usize, u16)>) -> bool {
            let mut records = Numbers::default();
            let mut model: Vec<[u8; 8]> = Vec::new();
            for (step, (start, len, added)) in steps.into_iter().enumerate() {
                let start = start % (model.len() + 1);
                let end = (start + len % 1000).min(model.len());
                let added: Vec<_> =
                    (0..u64::from(added) % 700).map(|at| (at * 31 + step as u64).to_le_bytes()).collect();
                let copy = records.clone();
                let before = model.clone();

                records.splice(start..end, added.iter().map(record));
                let is_same = model[start..end] == added;
                model.splice(start..end, added);

                assert_eq!(numbers(&records), model);
                assert_eq!(numbers(&copy), before);
                assert!(records.is_same(&copy) == (is_same || model == before));
                assert_eq!(records.len(), model.len());
                assert_eq!(
                    records.get(start).map(|[number, _]| number),
                    model.get(start).map(|number| &number[..])
                );
                if let Some(tree) = &records.0 {
                    check(tree);
                }
                let encoded = records.blocks().collect::<Vec<_>>().concat();
                assert!(Numbers::decode(&encoded).is_some_and(|decoded| decoded.is_same(&records)));
            }
            true
        }
    }

    #[test]
    #[ignore = "slow: .ci/deep runs it"]
    fn removed_records_leave_no_small_blocks() {
        let all: Vec<_> = (0..100_000_u64).map(u64::to_be_bytes).collect();
        let mut records: Numbers = all.iter().map(record).collect();
        for at in (0..100_000).rev().filter(|at| at % 100 != 0) {
            records.remove(at..at + 1);
        }
        assert_eq!(records.len(), 1000);
        let blocks = records.blocks().count();
        assert!(blocks <= 2 * records.bytes().div_ceil(BLOCK_BYTES), "{blocks}");
    }

    #[test]
    fn records_are_found_by_their_order() {
        let all: Vec<_> = (0..10_000_u64).map(|number| (2 * number).to_be_bytes()).collect();
        let records: Numbers = all.iter().map(record).collect();
        for number in [0, 1, 2, 9_999, 19_998, 19_999, 30_000_u64] {
            let at = records.partition_point(|[other, _]| other < &number.to_be_bytes()[..]);
            assert_eq!(at, all.partition_point(|other| *other < number.to_be_bytes()));
        }
        assert_eq!(Numbers::default().partition_point(|_| true), 0);
    }

    #[test]
    fn incomplete_records_are_not_decoded() {
        let bytes = vec![1, 0, 0, 0, 7, 1, 0, 0, 0, 8];
        assert!(Numbers::decode(&bytes).is_some());
        assert!(Numbers::decode(&bytes[..5]).is_none());
        assert!(Numbers::decode(&bytes[..9]).is_none());
    }
}
