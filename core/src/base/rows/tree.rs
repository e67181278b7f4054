//! Rows on the heap.

use super::order::{Order, Slot};
use super::slots::{SharedSlots, Slots};
use super::{Column, Positions, Row, Rows};
use alloc::vec::Vec;
use core::fmt;
use core::marker::PhantomData;
use core::ops::{Range, RangeInclusive};

const COLUMNS: [Column; 4] = [Column(0), Column(1), Column(2), Column(3)];
/// Up to this many rows are searched faster one by one than through the order of a column.
const SHORT_RANGE: usize = 8;
/// A list that has had more rows than this returns its memory once it is empty.
const RETAINED_SLOTS: usize = 1024;

/// At most `N` rows. Each stays in its slot, and the orders refer to slots, so a key is stored only once.
pub struct Tree<T, const N: usize, S = Vec<Option<T>>> {
    slots: S,
    free_slots: Vec<Slot>,
    positions: Order,
    /// For each column, the rows that have a key, by that key and then by position.
    columns: [Order; COLUMNS.len()],
    marked: Vec<Slot>,
    rows: PhantomData<T>,
}

impl<T: Clone, const N: usize> Tree<T, N, SharedSlots<T>> {
    /// A cheap copy that can only be read, and finds no row by a key.
    pub fn without_columns(&self) -> Self {
        Self { slots: self.slots.clone(), positions: self.positions.clone(), ..Self::default() }
    }
}

impl<T: Row, const N: usize, S: Slots<T>> Tree<T, N, S> {
    fn row(&self, slot: Slot) -> Option<&T> {
        self.slots.row(slot as usize)
    }

    fn key(&self, column: Column, slot: Slot) -> Option<u64> {
        self.row(slot)?.key(column)
    }

    /// The place in the order of a column at which the row in `slot` would be, if it had this key.
    fn place(&self, column: Column, key: u64, slot: Slot) -> usize {
        let (Some(order), Some(row)) = (self.columns.get(column.0), self.row(slot)) else { return 0 };
        order.bisect(|other_slot| {
            self.row(other_slot).is_some_and(|other| {
                let position = |slot| self.positions.position_of(slot);
                let by_key = other.key(column).cmp(&Some(key)).then_with(|| other.compare(row));
                by_key.then_with(|| position(other_slot).cmp(&position(slot))).is_lt()
            })
        })
    }

    /// The places of the rows with these keys in the order of a column.
    fn places(&self, column: Column, keys: RangeInclusive<u64>) -> Range<usize> {
        let Some(order) = self.columns.get(column.0) else { return 0..0 };
        let first = order.bisect(|slot| self.key(column, slot) < Some(*keys.start()));
        first..order.bisect(|slot| self.key(column, slot) <= Some(*keys.end()))
    }

    /// Moves a row in the order of a column, after its key has changed.
    fn index(&mut self, column: Column, slot: Slot) {
        if let Some(order) = self.columns.get_mut(column.0) {
            order.remove(slot);
        }
        let place = self.key(column, slot).map(|key| self.place(column, key, slot));
        if let (Some(order), Some(place)) = (self.columns.get_mut(column.0), place) {
            order.insert(place, slot);
        }
    }
}

impl<T: Row, const N: usize, S: Slots<T>> Positions<T> for Tree<T, N, S> {
    fn at(&self, position: usize) -> Option<&T> {
        self.row(self.positions.slot_at(position)?)
    }
}

impl<T: Row, const N: usize, S: Slots<T>> Rows<T> for Tree<T, N, S> {
    fn count(&self) -> usize {
        self.positions.len()
    }

    fn range<'a>(&'a self, positions: Range<usize>) -> impl Iterator<Item = &'a T> + Clone
    where
        T: 'a,
    {
        self.positions.slots_from(positions.start).take(positions.len()).filter_map(|slot| self.row(slot))
    }

    fn bisect(&self, is_before: impl Fn(&T) -> bool) -> usize {
        self.positions.bisect(|slot| self.row(slot).is_some_and(&is_before))
    }

    fn insert_at(&mut self, position: usize, row: T) -> Result<(), T> {
        if self.count() >= N.min(Slot::MAX as usize) {
            return Err(row);
        }

        let slot = self.free_slots.pop().unwrap_or(self.slots.count() as Slot);
        match self.slots.slot_mut(slot as usize) {
            Some(free) => *free = Some(row),
            None => self.slots.append(row),
        }

        self.positions.insert(position, slot);
        for column in COLUMNS {
            self.index(column, slot);
        }
        Ok(())
    }

    fn remove_at(&mut self, position: usize) -> Option<T> {
        let slot = self.positions.slot_at(position)?;
        self.positions.remove(slot);
        for order in &mut self.columns {
            order.remove(slot);
        }

        self.free_slots.push(slot);
        let row = self.slots.slot_mut(slot as usize)?.take();
        if self.count() == 0 && self.slots.count() > RETAINED_SLOTS {
            self.remove_all();
        }
        row
    }

    fn update<R>(&mut self, position: usize, change: impl FnOnce(&mut T) -> R) -> Option<R> {
        let slot = self.positions.slot_at(position)?;
        let row = self.slots.slot_mut(slot as usize)?.as_mut()?;

        let old_keys = COLUMNS.map(|column| row.key(column));
        let result = change(row);
        for (column, old_key) in COLUMNS.into_iter().zip(old_keys) {
            if self.key(column, slot) != old_key {
                self.index(column, slot);
            }
        }
        Some(result)
    }

    fn remove_all(&mut self) {
        *self = Self::default();
    }

    fn find(&self, column: Column, key: u64, positions: Range<usize>) -> Option<usize> {
        if positions.len() <= SHORT_RANGE {
            return positions
                .into_iter()
                .find(|at| self.at(*at).is_some_and(|row| row.key(column) == Some(key)));
        }

        let place = self.place(column, key, self.positions.slot_at(positions.start)?);
        let slot = self.columns.get(column.0)?.slot_at(place)?;
        let position = self.positions.position_of(slot);
        (self.key(column, slot) == Some(key) && position < positions.end).then_some(position)
    }

    fn min_key(&self, column: Column) -> Option<u64> {
        self.key(column, self.columns.get(column.0)?.slot_at(0)?)
    }

    fn count_keys(&self, column: Column, keys: RangeInclusive<u64>) -> usize {
        self.places(column, keys).len()
    }

    fn mark(&mut self, position: usize) {
        self.marked.extend(self.positions.slot_at(position));
    }

    fn mark_keys(&mut self, column: Column, keys: RangeInclusive<u64>) {
        let places = self.places(column, keys);
        let Some(order) = self.columns.get(column.0) else { return };
        self.marked.extend(order.slots_from(places.start).take(places.len()));
    }

    fn mark_firsts(&mut self) {
        let rows = self.marked.iter().filter_map(|slot| self.row(*slot));
        let firsts = Vec::from_iter(rows.map(|row| self.bisect(|other| other.compare(row).is_lt())));
        for position in firsts {
            self.mark(position);
        }
    }

    fn sweep(&mut self, mut visit: impl FnMut(&mut Self, usize)) {
        let mut marked = core::mem::take(&mut self.marked);
        marked.sort_by_cached_key(|slot| self.positions.position_of(*slot));

        // The rows before this position have had their visit, or need none.
        let mut position = 0;
        for slot in marked {
            if !self.positions.contains(slot) || self.positions.position_of(slot) < position {
                continue;
            }

            position = self.positions.position_of(slot);
            // Terminates: each further turn follows a removal.
            while let count = self.count()
                && position < count
            {
                visit(self, position);
                if self.count() == count {
                    position += 1;
                    break;
                }
            }
        }
    }
}

impl<T, const N: usize, S: Default> Default for Tree<T, N, S> {
    fn default() -> Self {
        Self {
            slots: S::default(),
            free_slots: Vec::new(),
            positions: Order::default(),
            columns: Default::default(),
            marked: Vec::new(),
            rows: PhantomData,
        }
    }
}

/// Equal lists look alike, whatever their history.
impl<T: Row, const N: usize, S: Slots<T>> fmt::Debug for Tree<T, N, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.all()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Rng;
    use core::cell::Cell;
    use core::cmp::Ordering;

    std::thread_local!(static LOOKS: Cell<usize> = const { Cell::new(0) });

    /// A name, and one of four owners.
    #[derive(Debug)]
    struct Counted(u64, u64);

    impl Row for Counted {
        fn key(&self, column: Column) -> Option<u64> {
            LOOKS.set(LOOKS.get() + 1);
            (column == Column(0)).then_some(self.1)
        }

        fn compare(&self, other: &Self) -> Ordering {
            LOOKS.set(LOOKS.get() + 1);
            self.0.cmp(&other.0)
        }
    }

    /// The looks at rows that it takes to add, find and sweep one row a hundred times.
    fn looks_beside(count: usize) -> usize {
        let mut rng = Rng::new(1);
        let mut tree = Tree::<Counted, { usize::MAX }>::default();
        for _ in 0..count {
            tree.insert_sorted(Counted(rng.next(), rng.below(4))).expect("it has space");
        }

        LOOKS.set(0);
        for _ in 0..100 {
            tree.insert_sorted(Counted(rng.next(), 4)).expect("it has space");
            assert_eq!(tree.find_all(Column(0), 4).count(), 1);
            tree.mark_keys(Column(0), 4..=4);
            tree.sweep(|tree, position| {
                if tree.at(position).is_some_and(|row| row.key(Column(0)) == Some(4)) {
                    tree.remove_at(position);
                }
            });
        }
        assert_eq!(tree.count(), count);
        LOOKS.get()
    }

    #[test]
    fn square_of_the_rows_costs_about_twice_the_looks() {
        let [few, many] = [100, 10_000].map(looks_beside);
        assert!(many < 3 * few, "{few} and {many}");
    }
}
