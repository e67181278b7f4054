//! Borrowed sequences of items: from a window, a slice, or the bytes of a frame.

use crate::id::Epoch;
use core::fmt;

/// An item of a window, with its epoch and the total size of all items up to and including it. These running
/// totals give the size of any range in constant time.
#[derive(Clone, Debug)]
pub(crate) struct WindowSlot<T> {
    pub(crate) item: T,
    pub(crate) epoch: Epoch,
    pub(crate) end_bytes: u64,
}

/// A borrowed sequence of items.
///
/// Items from a frame are validated when the frame is decoded, and decoded again during each iteration. So
/// only the items that the caller keeps are copied.
pub struct Batch<'a, T>(BatchSource<'a, T>);

enum BatchSource<'a, T> {
    Window(&'a [WindowSlot<T>], &'a [WindowSlot<T>]),
    Slice(&'a [T]),
    Encoded { bytes: &'a [u8], len: usize, decode_next: fn(&mut &[u8]) -> Option<T> },
}

impl<'a, T> Batch<'a, T> {
    /// The items of a slice.
    pub const fn from_slice(items: &'a [T]) -> Self {
        Self(BatchSource::Slice(items))
    }

    /// An empty batch.
    pub const fn empty() -> Self {
        Self(BatchSource::Slice(&[]))
    }

    pub(crate) const fn from_window((front, back): (&'a [WindowSlot<T>], &'a [WindowSlot<T>])) -> Self {
        Self(BatchSource::Window(front, back))
    }

    /// A batch of `len` encoded items. The caller has checked that each of them decodes.
    pub(crate) const fn from_encoded(
        bytes: &'a [u8],
        len: usize,
        decode_next: fn(&mut &[u8]) -> Option<T>,
    ) -> Self {
        Self(BatchSource::Encoded { bytes, len, decode_next })
    }

    /// Number of items.
    pub const fn len(&self) -> usize {
        match self.0 {
            BatchSource::Window(front, back) => front.len() + back.len(),
            BatchSource::Slice(items) => items.len(),
            BatchSource::Encoded { len, .. } => len,
        }
    }

    /// Returns true if the batch has no items.
    pub const fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The first item.
    pub fn first(&self) -> Option<T>
    where
        T: Clone,
    {
        let mut rest = *self;
        rest.pop_first()
    }

    /// Removes the first item, and returns a copy of it.
    #[cfg_attr(target_pointer_width = "64", inline(always))]
    fn pop_first(&mut self) -> Option<T>
    where
        T: Clone,
    {
        let item = match &mut self.0 {
            BatchSource::Window(front, back) => {
                &front.split_off_first().or_else(|| back.split_off_first())?.item
            }
            BatchSource::Slice(items) => items.split_off_first()?,
            BatchSource::Encoded { bytes, len, decode_next } => {
                *len = len.checked_sub(1)?;
                return decode_next(bytes);
            }
        };
        Some(item.clone())
    }

    /// Calls `visit` with each item until it returns an error.
    ///
    /// # Errors
    /// The error that `visit` returned.
    pub fn try_for_each<E>(&self, mut visit: impl FnMut(&T) -> Result<(), E>) -> Result<(), E> {
        // A server spends its time on entries in memory, which plain loops visit fastest.
        if cfg!(target_pointer_width = "64")
            && let BatchSource::Window(front, back) = self.0
        {
            front.iter().try_for_each(|slot| visit(&slot.item))?;
            return back.iter().try_for_each(|slot| visit(&slot.item));
        }

        // On a chip, one loop serves all kinds of batch, so `visit` is compiled once.
        let mut remaining = self.0;
        loop {
            let decoded;
            let item = match &mut remaining {
                BatchSource::Window(front, back) => {
                    front.split_off_first().or_else(|| back.split_off_first()).map(|slot| &slot.item)
                }
                BatchSource::Slice(items) => items.split_off_first(),
                BatchSource::Encoded { len: 0, .. } => None,
                BatchSource::Encoded { bytes, len, decode_next } => {
                    *len -= 1;
                    decoded = decode_next(bytes);
                    decoded.as_ref()
                }
            };

            let Some(item) = item else { return Ok(()) };
            visit(item)?;
        }
    }

    /// Calls `visit` with each item.
    pub fn for_each(&self, mut visit: impl FnMut(&T)) {
        let Ok(()) = self.try_for_each(|item| {
            visit(item);
            Ok::<(), core::convert::Infallible>(())
        });
    }

    /// Calls `visit` with each item by value until it returns an error.
    ///
    /// # Errors
    /// The error that `visit` returned.
    pub fn try_for_each_owned<E>(&self, mut visit: impl FnMut(T) -> Result<(), E>) -> Result<(), E>
    where
        T: Clone,
    {
        let mut remaining = *self;
        while let Some(item) = remaining.pop_first() {
            visit(item)?;
        }
        Ok(())
    }
}

impl<T> Clone for Batch<'_, T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Copy for Batch<'_, T> {}

impl<T> Clone for BatchSource<'_, T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Copy for BatchSource<'_, T> {}

impl<T: fmt::Debug> fmt::Debug for Batch<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut list = f.debug_list();
        self.for_each(|item| {
            list.entry(item);
        });
        list.finish()
    }
}
