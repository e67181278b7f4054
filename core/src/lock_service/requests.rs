//! A view of some holders or waiters.

use crate::base::rows::Positions;
use core::fmt;
use core::ops::Range;

/// Holders or waiters of a [`LockTable`](super::LockTable), in their order: an iterator with the reading
/// methods of a slice.
pub struct Requests<'a, T> {
    rows: &'a dyn Positions<T>,
    positions: Range<usize>,
}

impl<'a, T> Requests<'a, T> {
    pub(super) fn new(rows: &'a dyn Positions<T>, positions: Range<usize>) -> Self {
        Self { rows, positions }
    }

    /// The number of requests.
    #[must_use]
    pub fn len(&self) -> usize {
        self.positions.len()
    }

    /// Returns true if there is no request.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.positions.is_empty()
    }

    /// The request that has `index` others before it.
    #[must_use]
    pub fn get(&self, index: usize) -> Option<&'a T> {
        self.rows.at(self.positions.clone().nth(index)?)
    }

    /// The first request.
    #[must_use]
    pub fn first(&self) -> Option<&'a T> {
        self.get(0)
    }

    /// The requests in their order.
    #[must_use]
    pub fn iter(&self) -> Self {
        self.clone()
    }
}

impl<'a, T> Iterator for Requests<'a, T> {
    type Item = &'a T;

    fn next(&mut self) -> Option<&'a T> {
        self.rows.at(self.positions.next()?)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.positions.size_hint()
    }
}

impl<'a, T> DoubleEndedIterator for Requests<'a, T> {
    fn next_back(&mut self) -> Option<&'a T> {
        self.rows.at(self.positions.next_back()?)
    }
}

impl<T> ExactSizeIterator for Requests<'_, T> {}

impl<T> Clone for Requests<'_, T> {
    fn clone(&self) -> Self {
        Self::new(self.rows, self.positions.clone())
    }
}

impl<T: fmt::Debug> fmt::Debug for Requests<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}
