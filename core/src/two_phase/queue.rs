//! Queue of table slots, first in, first out.

use crate::Space;
use crate::space::List;

/// Slots of a table in the order in which they were pushed, as a linked list. A slot that is already in the
/// queue keeps its position when it is pushed again.
#[derive(Debug)]
pub(super) struct SlotQueue<S: Space> {
    next: S::RequestSlots<usize>,
    front: usize,
    back: usize,
}

/// Successor of a slot that is not in the queue. The value is fixed instead of `usize::MAX`, so that traces
/// are the same on 32-bit and 64-bit targets.
const NOT_QUEUED: usize = 0xffff_ffff;
/// Successor of the last slot, and `front` of an empty queue.
const END_OF_QUEUE: usize = NOT_QUEUED - 1;

impl<S: Space> Default for SlotQueue<S> {
    fn default() -> Self {
        Self { next: Default::default(), front: END_OF_QUEUE, back: END_OF_QUEUE }
    }
}

impl<S: Space> SlotQueue<S> {
    pub(super) const fn is_empty(&self) -> bool {
        self.front == END_OF_QUEUE
    }

    pub(super) fn contains(&self, slot: usize) -> bool {
        self.next.get(slot).is_some_and(|&next| next != NOT_QUEUED)
    }

    /// Appends a slot, unless it is in the queue.
    pub(super) fn push(&mut self, slot: usize) {
        match self.next.get_mut(slot) {
            Some(next) if *next == NOT_QUEUED => *next = END_OF_QUEUE,
            // Rule 2pc.queue: A slot that is pushed again keeps its position.
            Some(_) => return,
            None => self.grow(slot),
        }

        if self.front == END_OF_QUEUE {
            self.front = slot;
        } else if let Some(last) = self.next.get_mut(self.back) {
            *last = slot;
        }
        self.back = slot;
    }

    /// Extends the list of successors up to this slot, which becomes the last of the queue.
    #[cold]
    fn grow(&mut self, slot: usize) {
        for new_slot in self.next.len()..=slot {
            let grown = self.next.push(if new_slot == slot { END_OF_QUEUE } else { NOT_QUEUED });
            assert!(grown.is_ok(), "the table has a slot for each transaction");
        }
    }

    pub(super) const fn front(&self) -> Option<usize> {
        if self.is_empty() { None } else { Some(self.front) }
    }

    /// Removes the first slot.
    pub(super) fn pop(&mut self) -> Option<usize> {
        let slot = self.front;
        self.front = core::mem::replace(self.next.get_mut(slot)?, NOT_QUEUED);
        Some(slot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::space::Fixed;
    use quorate_support::quickcheck;
    extern crate std;
    use std::vec::Vec;

    quickcheck! {
        /// The model searches the queue before each push. `None` removes the first slot.
        fn slot_queue_matches_a_queue_without_duplicates(steps: Vec<Option<u8>>) -> bool {
            let mut queue = SlotQueue::<Fixed<1, 8>>::default();
            let mut model = Vec::new();

            steps.into_iter().all(|step| {
                match step.map(|at| usize::from(at % 8)) {
                    Some(at) => {
                        queue.push(at);
                        if !model.contains(&at) {
                            model.push(at);
                        }
                    }
                    None => {
                        let first = if model.is_empty() { None } else { Some(model.remove(0)) };
                        if queue.pop() != first {
                            return false;
                        }
                    }
                }
                queue.is_empty() == model.is_empty()
                    && (0..9).all(|at| queue.contains(at) == model.contains(&at))
            })
        }
    }
}
