//! The rows of a table, in the order in which a snapshot has them.
//!
//! A table states its rules once, in terms of positions and keys. An inline list answers by looking at each
//! row. The heap has trees, so that each operation takes logarithmic time.

#[cfg(feature = "alloc")]
mod order;
#[cfg(feature = "alloc")]
mod slots;
#[cfg(feature = "alloc")]
mod tree;

#[cfg(feature = "alloc")]
pub use slots::SharedSlots;
#[cfg(feature = "alloc")]
pub use tree::Tree;

use crate::space::List;
use core::cmp::Ordering;
use core::fmt::Debug;
use core::ops::{Range, RangeInclusive};

/// Selects one of the numbers by which rows can be found. A row has up to four.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Column(pub(crate) usize);

/// A session, a holder, a waiter or a saga.
pub trait Row: Debug {
    /// `None` if the row is not to be found by this column.
    fn key(&self, _: Column) -> Option<u64> {
        None
    }

    /// Agrees with the positions of two rows, or is `Equal`.
    fn compare(&self, other: &Self) -> Ordering;
}

/// The part of [`Rows`] that needs no type parameter for their storage.
pub trait Positions<T> {
    fn at(&self, position: usize) -> Option<&T>;
}

/// A list of rows with a limit on its length.
pub trait Rows<T: Row>: Positions<T> + Default + Debug {
    fn count(&self) -> usize;

    fn range<'a>(&'a self, positions: Range<usize>) -> impl Iterator<Item = &'a T> + Clone
    where
        T: 'a;

    fn all<'a>(&'a self) -> impl Iterator<Item = &'a T> + Clone
    where
        T: 'a,
    {
        self.range(0..self.count())
    }

    /// The position of the first row for which `is_before` is false.
    fn bisect(&self, is_before: impl Fn(&T) -> bool) -> usize;

    /// The first row for which `compare` returns `Equal`, with its position.
    fn search(&self, compare: impl Fn(&T) -> Ordering) -> Option<(usize, &T)> {
        let position = self.bisect(|row| compare(row).is_lt());
        self.at(position).filter(|row| compare(row).is_eq()).map(|row| (position, row))
    }

    /// Inserts a row ahead of those that [compare](Row::compare) equal. Returns it if the list is full.
    fn insert_sorted(&mut self, row: T) -> Result<(), T> {
        self.insert_at(self.bisect(|other| other.compare(&row).is_lt()), row)
    }

    /// Returns the row if the list is full.
    fn insert_at(&mut self, position: usize, row: T) -> Result<(), T>;

    fn remove_at(&mut self, position: usize) -> Option<T>;

    /// Changes a row, but not its place in the order.
    fn update<R>(&mut self, position: usize, change: impl FnOnce(&mut T) -> R) -> Option<R>;

    fn remove_all(&mut self);

    /// The first of these positions whose row has the key.
    fn find(&self, column: Column, key: u64, positions: Range<usize>) -> Option<usize>;

    /// The positions of all rows with the key, in ascending order.
    fn find_all(&self, column: Column, key: u64) -> impl Iterator<Item = usize> {
        let find_from = move |first| self.find(column, key, first..self.count());
        core::iter::successors(find_from(0), move |position| find_from(position + 1))
    }

    fn min_key(&self, column: Column) -> Option<u64>;

    /// The number of rows with one of these keys.
    fn count_keys(&self, column: Column, keys: RangeInclusive<u64>) -> usize;

    /// Selects a row for the next [`sweep`](Self::sweep). No row may be inserted before that.
    fn mark(&mut self, position: usize);

    /// Marks each row with one of these keys.
    fn mark_keys(&mut self, column: Column, keys: RangeInclusive<u64>);

    /// Also marks, for each marked row, the first of the rows that [compare](Row::compare) equal to it.
    fn mark_firsts(&mut self);

    /// Visits the marked rows in their order, and each row that follows a removed one. `visit` may remove the
    /// row at its position, and must leave alone a row that needs no visit: an inline list visits all.
    fn sweep(&mut self, visit: impl FnMut(&mut Self, usize));
}

impl<T, const N: usize> Positions<T> for heapless::Vec<T, N> {
    fn at(&self, position: usize) -> Option<&T> {
        self.get(position)
    }
}

impl<T: Row, const N: usize> Rows<T> for heapless::Vec<T, N> {
    fn count(&self) -> usize {
        self.len()
    }

    fn range<'a>(&'a self, positions: Range<usize>) -> impl Iterator<Item = &'a T> + Clone
    where
        T: 'a,
    {
        self.get(positions).unwrap_or_default().iter()
    }

    fn all<'a>(&'a self) -> impl Iterator<Item = &'a T> + Clone
    where
        T: 'a,
    {
        self.iter()
    }

    fn bisect(&self, is_before: impl Fn(&T) -> bool) -> usize {
        self.partition_point(is_before)
    }

    fn insert_at(&mut self, position: usize, row: T) -> Result<(), T> {
        List::insert(self, position, row)
    }

    fn remove_at(&mut self, position: usize) -> Option<T> {
        List::remove(self, position)
    }

    fn update<R>(&mut self, position: usize, change: impl FnOnce(&mut T) -> R) -> Option<R> {
        self.get_mut(position).map(change)
    }

    fn remove_all(&mut self) {
        self.clear();
    }

    fn find(&self, column: Column, key: u64, positions: Range<usize>) -> Option<usize> {
        let first = positions.start;
        self.range(positions).position(|row| row.key(column) == Some(key)).map(|offset| first + offset)
    }

    fn min_key(&self, column: Column) -> Option<u64> {
        self.iter().filter_map(|row| row.key(column)).min()
    }

    fn count_keys(&self, column: Column, keys: RangeInclusive<u64>) -> usize {
        self.iter().filter(|row| row.key(column).is_some_and(|key| keys.contains(&key))).count()
    }

    fn mark(&mut self, _: usize) {}

    fn mark_keys(&mut self, _: Column, _: RangeInclusive<u64>) {}

    fn mark_firsts(&mut self) {}

    fn sweep(&mut self, mut visit: impl FnMut(&mut Self, usize)) {
        for left in (1..=self.len()).rev() {
            visit(self, self.len() - left);
        }
    }
}
