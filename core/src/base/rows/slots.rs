//! The memory of the rows of a [`Tree`](super::Tree).

#[cfg(not(target_has_atomic = "ptr"))]
use alloc::rc::Rc as Shared;
#[cfg(target_has_atomic = "ptr")]
use alloc::sync::Arc as Shared;
use alloc::vec::Vec;

/// The first change after a clone copies this many rows.
const PAGE_SLOTS: usize = 32;

/// A list of places for rows, which only grows.
pub trait Slots<T>: Default {
    fn count(&self) -> usize;
    fn row(&self, slot: usize) -> Option<&T>;
    fn slot_mut(&mut self, slot: usize) -> Option<&mut Option<T>>;
    fn append(&mut self, row: T);
}

impl<T> Slots<T> for Vec<Option<T>> {
    fn count(&self) -> usize {
        self.len()
    }

    fn row(&self, slot: usize) -> Option<&T> {
        self.get(slot)?.as_ref()
    }

    fn slot_mut(&mut self, slot: usize) -> Option<&mut Option<T>> {
        self.get_mut(slot)
    }

    fn append(&mut self, row: T) {
        self.push(Some(row));
    }
}

/// Slots in pages. A clone shares each page until one of the two changes it.
#[derive(Clone)]
pub struct SharedSlots<T> {
    pages: Vec<Shared<[Option<T>; PAGE_SLOTS]>>,
    count: usize,
}

impl<T: Clone> Slots<T> for SharedSlots<T> {
    fn count(&self) -> usize {
        self.count
    }

    fn row(&self, slot: usize) -> Option<&T> {
        self.pages.get(slot / PAGE_SLOTS)?.get(slot % PAGE_SLOTS)?.as_ref()
    }

    fn slot_mut(&mut self, slot: usize) -> Option<&mut Option<T>> {
        let page = self.pages.get_mut(slot / PAGE_SLOTS).filter(|_| slot < self.count)?;
        Shared::make_mut(page).get_mut(slot % PAGE_SLOTS)
    }

    fn append(&mut self, row: T) {
        if self.count.is_multiple_of(PAGE_SLOTS) {
            self.pages.push(Shared::new([const { None }; PAGE_SLOTS]));
        }
        self.count += 1;
        if let Some(slot) = self.slot_mut(self.count - 1) {
            *slot = Some(row);
        }
    }
}

impl<T> Default for SharedSlots<T> {
    fn default() -> Self {
        Self { pages: Vec::new(), count: 0 }
    }
}
