//! A sequence of slots, as a weight-balanced tree (Hirai and Yamamoto, JFP 2011).

use alloc::vec::Vec;
use core::cmp::Ordering;

/// The place of a row in memory, which never changes.
pub(super) type Slot = u32;

const NONE: Slot = Slot::MAX;
/// A subtree weighs at most this many times its sibling.
const MAX_IMBALANCE: usize = 3;
/// A heavy subtree needs two rotations if its inner half weighs this many times its outer half.
const INNER_IMBALANCE: usize = 2;

#[derive(Clone, Debug)]
pub(super) struct Order {
    /// By slot.
    nodes: Vec<Node>,
    root: Slot,
}

#[derive(Clone, Copy, Debug)]
struct Node {
    parent: Slot,
    left: Slot,
    right: Slot,
    /// The number of nodes in this subtree. Zero if the slot is not in the sequence.
    size: u32,
}

#[derive(Clone, Copy)]
enum Side {
    Left,
    Right,
}

impl Side {
    const fn other(self) -> Self {
        match self {
            Self::Left => Self::Right,
            Self::Right => Self::Left,
        }
    }
}

impl Node {
    const ABSENT: Self = Self { parent: NONE, left: NONE, right: NONE, size: 0 };
}

impl Order {
    pub(super) fn len(&self) -> usize {
        self.size(self.root)
    }

    pub(super) fn contains(&self, slot: Slot) -> bool {
        self.size(slot) > 0
    }

    pub(super) fn slot_at(&self, mut position: usize) -> Option<Slot> {
        let mut slot = self.root;
        while slot != NONE {
            let Node { left, right, .. } = self.node(slot);
            let before = self.size(left);
            match position.cmp(&before) {
                Ordering::Less => slot = left,
                Ordering::Equal => return Some(slot),
                Ordering::Greater => {
                    position -= before + 1;
                    slot = right;
                }
            }
        }
        None
    }

    pub(super) fn position_of(&self, mut slot: Slot) -> usize {
        let mut position = self.size(self.node(slot).left);
        while let Some(parent) = present(self.node(slot).parent) {
            if self.node(parent).right == slot {
                position += self.size(parent) - self.size(slot);
            }
            slot = parent;
        }
        position
    }

    /// The position of the first slot for which `is_before` is false.
    pub(super) fn bisect(&self, is_before: impl Fn(Slot) -> bool) -> usize {
        let mut position = 0;
        let mut slot = self.root;
        while slot != NONE {
            let Node { left, right, .. } = self.node(slot);
            if is_before(slot) {
                position += self.size(slot) - self.size(right);
                slot = right;
            } else {
                slot = left;
            }
        }
        position
    }

    pub(super) fn slots_from(&self, position: usize) -> impl Iterator<Item = Slot> + Clone {
        core::iter::successors(self.slot_at(position), |slot| self.successor(*slot))
    }

    pub(super) fn insert(&mut self, mut position: usize, new: Slot) {
        if self.nodes.len() <= new as usize {
            self.nodes.resize(new as usize + 1, Node::ABSENT);
        }

        let mut parent = NONE;
        let mut side = Side::Left;
        let mut slot = self.root;
        while slot != NONE {
            let before = self.size(self.node(slot).left);
            if position <= before {
                side = Side::Left;
            } else {
                side = Side::Right;
                position -= before + 1;
            }
            parent = slot;
            slot = self.child(slot, side);
        }

        self.link(parent, side, new);
        self.rebalance_from(new);
    }

    /// Does nothing unless the slot is in the sequence.
    pub(super) fn remove(&mut self, slot: Slot) {
        let Node { parent, left, right, size: 1.. } = self.node(slot) else { return };

        let lowest_change = if left == NONE || right == NONE {
            self.replace(slot, left.min(right));
            parent
        } else {
            // The successor leaves its place, and takes that of the slot.
            let successor = self.leftmost(right);
            let Node { parent: former_parent, right: former_right, .. } = self.node(successor);
            self.replace(successor, former_right);
            self.replace(slot, successor);
            self.link(successor, Side::Left, left);
            self.link(successor, Side::Right, self.node(slot).right);
            if former_parent == slot { successor } else { former_parent }
        };

        self.edit(slot, |node| *node = Node::ABSENT);
        self.rebalance_from(lowest_change);
    }

    /// Corrects the sizes and the balance on the way to the root.
    fn rebalance_from(&mut self, mut slot: Slot) {
        while slot != NONE {
            let parent = self.node(slot).parent;
            self.resize(slot);

            let heavy_side = [Side::Left, Side::Right]
                .into_iter()
                .find(|side| self.weight(slot, *side) > MAX_IMBALANCE * self.weight(slot, side.other()));
            if let Some(side) = heavy_side {
                let heavy = self.child(slot, side);
                if self.weight(heavy, side.other()) >= INNER_IMBALANCE * self.weight(heavy, side) {
                    self.rotate(heavy, side.other());
                }
                self.rotate(slot, side);
            }
            slot = parent;
        }
    }

    /// Lifts the child on one side above its parent.
    fn rotate(&mut self, parent: Slot, side: Side) {
        let child = self.child(parent, side);
        self.replace(parent, child);
        self.link(parent, side, self.child(child, side.other()));
        self.link(child, side.other(), parent);
        self.resize(parent);
        self.resize(child);
    }

    /// Makes the parent of `old` point to `new`.
    fn replace(&mut self, old: Slot, new: Slot) {
        let parent = self.node(old).parent;
        let side = if self.node(parent).left == old { Side::Left } else { Side::Right };
        self.link(parent, side, new);
    }

    fn link(&mut self, parent: Slot, side: Side, child: Slot) {
        self.edit(child, |node| node.parent = parent);
        match side {
            _ if parent == NONE => self.root = child,
            Side::Left => self.edit(parent, |node| node.left = child),
            Side::Right => self.edit(parent, |node| node.right = child),
        }
    }

    fn resize(&mut self, slot: Slot) {
        let Node { left, right, .. } = self.node(slot);
        let size = self.node(left).size + 1 + self.node(right).size;
        self.edit(slot, |node| node.size = size);
    }

    fn successor(&self, mut slot: Slot) -> Option<Slot> {
        if let Some(right) = present(self.node(slot).right) {
            return Some(self.leftmost(right));
        }
        while let Some(parent) = present(self.node(slot).parent) {
            if self.node(parent).left == slot {
                return Some(parent);
            }
            slot = parent;
        }
        None
    }

    fn leftmost(&self, mut slot: Slot) -> Slot {
        while let Some(left) = present(self.node(slot).left) {
            slot = left;
        }
        slot
    }

    fn child(&self, slot: Slot, side: Side) -> Slot {
        match side {
            Side::Left => self.node(slot).left,
            Side::Right => self.node(slot).right,
        }
    }

    fn weight(&self, slot: Slot, side: Side) -> usize {
        self.size(self.child(slot, side)) + 1
    }

    fn size(&self, slot: Slot) -> usize {
        self.node(slot).size as usize
    }

    fn node(&self, slot: Slot) -> Node {
        self.nodes.get(slot as usize).copied().unwrap_or(Node::ABSENT)
    }

    fn edit(&mut self, slot: Slot, change: impl FnOnce(&mut Node)) {
        if let Some(node) = self.nodes.get_mut(slot as usize) {
            change(node);
        }
    }
}

fn present(slot: Slot) -> Option<Slot> {
    (slot != NONE).then_some(slot)
}

impl Default for Order {
    fn default() -> Self {
        Self { nodes: Vec::new(), root: NONE }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Rng;

    /// Returns the size of a subtree.
    fn assert_balance(order: &Order, slot: Slot, parent: Slot) -> usize {
        if slot == NONE {
            return 0;
        }
        let node = order.node(slot);
        let [left, right] = [node.left, node.right].map(|child| assert_balance(order, child, slot) + 1);
        assert!(left <= MAX_IMBALANCE * right && right <= MAX_IMBALANCE * left);
        assert_eq!((node.parent, order.size(slot)), (parent, left + right - 1));
        order.size(slot)
    }

    #[test]
    fn order_acts_as_a_vector_and_stays_balanced() {
        for seed in 0..9 {
            let mut rng = Rng::new(seed);
            let mut order = Order::default();
            let mut expected = Vec::new();

            for slot in 0..600 {
                let mut draw = |len: usize| [0, len - 1, rng.below(len as u64) as usize][seed as usize % 3];
                if slot < 300 || slot % 4 == 0 {
                    let position = draw(expected.len() + 1);
                    expected.insert(position, slot);
                    order.insert(position, slot);
                } else {
                    let position = draw(expected.len());
                    assert_eq!(order.position_of(expected[position]), position);
                    order.remove(expected.remove(position));
                }

                assert_eq!(assert_balance(&order, order.root, NONE), expected.len());
                assert!(order.slots_from(0).eq(expected.iter().copied()));
            }
        }
    }
}
