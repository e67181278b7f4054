//! Buffered writes of a transaction that may still fail.

use super::store::{StoreView, StoredValue, ValueStore, entry_bytes};
use super::{Blob, KeyScan, Stats};
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

/// New value of each written key, or `None` if the key is deleted.
pub(super) type Writes = BTreeMap<Blob, Option<StoredValue>>;

/// View of a store with buffered writes, which leaves the store unchanged.
#[derive(Debug)]
pub(super) struct WriteBuffer<'i> {
    store: &'i ValueStore,
    writes: Writes,
    stats: Stats,
}

impl<'i> WriteBuffer<'i> {
    pub(super) fn of(store: &'i ValueStore) -> Self {
        Self { store, writes: BTreeMap::new(), stats: store.stats() }
    }

    pub(super) fn writes(self) -> Writes {
        self.writes
    }

    /// Subtracts the current value of a key from the statistics. Returns whether the key exists.
    fn subtract_from_stats(&mut self, key: &[u8]) -> bool {
        let Some(item) = self.get(key) else { return false };
        let bytes = entry_bytes(key, item.value.len());

        self.stats.keys -= 1;
        self.stats.bytes -= bytes;
        true
    }
}

impl StoreView for WriteBuffer<'_> {
    fn get(&self, key: &[u8]) -> Option<&StoredValue> {
        match self.writes.get(key) {
            Some(written) => written.as_ref(),
            None => self.store.get(key),
        }
    }

    fn put(&mut self, key: Blob, item: StoredValue) {
        self.subtract_from_stats(&key);
        self.stats.keys += 1;
        self.stats.bytes += entry_bytes(&key, item.value.len());
        self.writes.insert(key, Some(item));
    }

    fn remove(&mut self, key: &[u8]) -> bool {
        let exists = self.subtract_from_stats(key);
        if exists {
            self.writes.insert(key.into(), None);
        }
        exists
    }

    fn stats(&self) -> Stats {
        self.stats
    }

    /// Ignores the buffered writes, because transactions do not list keys.
    fn scan(&self, scan: KeyScan) -> (Vec<Blob>, Option<u32>) {
        self.store.scan(scan)
    }
}
