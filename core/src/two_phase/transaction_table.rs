//! Bounded table of active transactions.

use crate::space::List;
use crate::{Space, TxId};
use core::fmt::Debug;
use core::ops::Range;

/// Hash table of up to `S::REQUESTS` entries, keyed by transaction ID.
///
/// The table uses open addressing. The number of a transaction determines its first slot, and probing ends
/// after `max_probe_len` further slots. A coordinator picks each number so that its first slot is the lowest
/// free slot. The entries therefore stay at the start of the table.
#[derive(Debug)]
pub(super) struct TransactionTable<T: Debug, S: Space> {
    slots: S::RequestSlots<Option<(TxId, T)>>,
    len: usize,
    /// Longest probe of any insert since the table was last empty.
    max_probe_len: usize,
    /// One past the highest slot that has been used since the table was last empty.
    end: usize,
    /// A lower bound for the first free slot: all slots before this index are in use.
    first_free: usize,
}

impl<T: Debug, S: Space> Default for TransactionTable<T, S> {
    fn default() -> Self {
        Self { slots: Default::default(), len: 0, max_probe_len: 0, end: 0, first_free: 0 }
    }
}

impl<T: Debug, S: Space> TransactionTable<T, S> {
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    pub(super) const fn is_full(&self) -> bool {
        self.len == S::REQUESTS
    }

    /// Returns the slot of a transaction. The first probe usually finds it.
    #[inline]
    pub(super) fn find(&self, tx: TxId) -> Option<usize> {
        let mut slot = first_slot(tx, S::REQUESTS);
        let mut probe_len = 0;
        while self.get(slot).is_none_or(|(id, _)| id != tx) {
            if probe_len == self.max_probe_len {
                return None;
            }
            slot = next_slot(slot, S::REQUESTS);
            probe_len += 1;
        }
        Some(slot)
    }

    pub(super) fn find_mut(&mut self, tx: TxId) -> Option<(usize, &mut T)> {
        self.find(tx).map(|slot| (slot, self.entry_mut(slot).1))
    }

    pub(super) fn get(&self, slot: usize) -> Option<(TxId, &T)> {
        self.slots.get(slot)?.as_ref().map(|(tx, entry)| (*tx, entry))
    }

    pub(super) fn get_mut(&mut self, slot: usize) -> Option<(TxId, &mut T)> {
        self.slots.get_mut(slot)?.as_mut().map(|(tx, entry)| (*tx, entry))
    }

    /// Returns the entry in this slot. Panics if the slot is free.
    pub(super) fn entry(&self, slot: usize) -> (TxId, &T) {
        let Some(entry) = self.get(slot) else { unreachable!("the slot is in use") };
        entry
    }

    /// Returns the entry in this slot. Panics if the slot is free.
    pub(super) fn entry_mut(&mut self, slot: usize) -> (TxId, &mut T) {
        let Some(entry) = self.get_mut(slot) else { unreachable!("the slot is in use") };
        entry
    }

    pub(super) fn free_slot(&mut self) -> usize {
        while self.get(self.first_free).is_some() {
            self.first_free += 1;
        }
        self.first_free
    }

    /// Inserts an entry and returns its slot, unless the table is full.
    pub(super) fn insert(&mut self, tx: TxId, entry: T) -> Option<usize> {
        if self.is_full() {
            return None;
        }

        let mut slot = first_slot(tx, S::REQUESTS);
        let mut probe_len = 0;
        while self.get(slot).is_some() {
            slot = next_slot(slot, S::REQUESTS);
            probe_len += 1;
        }

        while self.slots.len() <= slot {
            let grown = self.slots.push(None);
            assert!(grown.is_ok(), "the table has a slot for each transaction");
        }
        if let Some(content) = self.slots.get_mut(slot) {
            *content = Some((tx, entry));
        }

        self.max_probe_len = self.max_probe_len.max(probe_len);
        self.end = self.end.max(slot + 1);
        self.len += 1;
        Some(slot)
    }

    /// Frees a slot. Once the table is empty, the bounds for probing and for `slots` are reset.
    pub(super) fn remove(&mut self, slot: usize) {
        if let Some(content @ Some(_)) = self.slots.get_mut(slot) {
            *content = None;
            self.len -= 1;
            self.first_free = self.first_free.min(slot);
            if self.len == 0 {
                self.max_probe_len = 0;
                self.end = 0;
            }
        }
    }

    /// All entries, in the order of slots.
    pub(super) fn iter(&self) -> impl Iterator<Item = (TxId, &T)> {
        self.slots.iter().filter_map(Option::as_ref).map(|(tx, entry)| (*tx, entry))
    }

    /// The slots that have been in use since the table was last empty.
    pub(super) const fn slots(&self) -> Range<usize> {
        0..self.end
    }
}

const fn first_slot(tx: TxId, slot_count: usize) -> usize {
    // The remainder is less than `slot_count`, which is a `usize`.
    (tx.number % slot_count as u64) as usize
}

const fn next_slot(slot: usize, slot_count: usize) -> usize {
    if slot + 1 == slot_count { 0 } else { slot + 1 }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NodeId;
    use crate::space::Fixed;

    fn tx(coordinator: u64, number: u64) -> TxId {
        TxId { coordinator: NodeId::new(coordinator), number }
    }

    #[test]
    fn colliding_transactions_take_the_next_slots() {
        let mut table = TransactionTable::<u32, Fixed<4, 4>>::default();
        let slots = [(1, 7), (2, 7), (3, 3), (4, 0)].map(|(node, number)| table.insert(tx(node, number), 0));
        assert_eq!(slots, [Some(3), Some(0), Some(1), Some(2)]);
        assert_eq!(table.insert(tx(5, 5), 9), None);
        assert_eq!((table.find(tx(3, 3)), table.find(tx(3, 7))), (Some(1), None));

        table.remove(0);
        assert_eq!((table.find(tx(4, 0)), table.find(tx(2, 7))), (Some(2), None));
    }
}
