//! Records with distinct names: the fields of a hash, or the members of a set or of a sorted set.
//!
//! The records are sorted by name, and snapshots, digests and `SPOP` depend on that order. A scan follows the
//! order of the names' hashes instead, because its cursor is a number that must stay valid on all nodes while
//! records come and go. So a large collection has an index in that order, which is not part of a snapshot.

use super::{Record, Records};
use crate::keyspace::limits::REPLY_BYTES;
use crate::keyspace::store::hash;
use crate::keyspace::{Blob, OperationError};
use alloc::vec::Vec;

/// A collection gets its index when it exceeds one of these sizes. Each page has room for that much.
const SMALL_LEN: usize = 128;
const SMALL_BYTES: usize = 16 * 1024;
/// Maximum size of a page, unless all its names have the same hash.
const PAGE_BYTES: usize = REPLY_BYTES / 4;

/// Selects one page of a scan.
#[derive(Clone, Copy)]
pub struct PageRequest<'r> {
    /// 0 starts a scan, and [`Page::next_cursor`] continues it.
    pub cursor: u64,
    /// Desired number of elements to examine. A page examines at least 128, and at most 256 KiB.
    pub count: usize,
    /// Returns true for the names that the page should include.
    pub is_wanted: &'r dyn Fn(&[u8]) -> bool,
}

/// One page of a scan. The pages of a scan include every element that exists throughout the scan.
#[derive(Debug, PartialEq, Eq)]
pub struct Page<T = (Blob, Option<Blob>)> {
    /// The cursor of the next page, or 0 at the end.
    pub next_cursor: u64,
    /// The names, each with its value or score if the collection has those.
    pub elements: Vec<T>,
}

impl<T> Page<T> {
    pub(super) fn map<U>(self, convert: impl Fn(T) -> U) -> Page<U> {
        Page { next_cursor: self.next_cursor, elements: self.elements.into_iter().map(convert).collect() }
    }
}

/// Records whose first part is their name. A copy takes constant time.
#[derive(Clone, Debug, Default)]
pub(super) struct NamedRecords<const PARTS: usize> {
    by_name: Records<PARTS>,
    /// The big-endian hash of each name, and the name. The index is empty until the collection is large.
    by_hash: Records<2>,
}

impl<const PARTS: usize> NamedRecords<PARTS> {
    /// Returns `None` unless the bytes are whole records with ascending names.
    pub(super) fn decode(encoded: &[u8]) -> Option<Self> {
        let records = Records::decode(encoded)?;
        let is_ascending = records.iter().is_sorted_by(|record, next| name(record) < name(next));
        is_ascending.then(|| Self::new(records))
    }

    fn new(by_name: Records<PARTS>) -> Self {
        let mut records = Self { by_name, by_hash: Records::default() };
        records.index_if_large();
        records
    }

    pub(super) const fn by_name(&self) -> &Records<PARTS> {
        &self.by_name
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<Record<'_, PARTS>> {
        self.find(key).1
    }

    /// Inserts a record, or replaces the record with the same name. Returns true if the name is new.
    pub(super) fn put(&mut self, record: Record<'_, PARTS>) -> bool {
        let (position, stored) = self.find(name(&record));
        if stored == Some(record) {
            return false;
        }

        let is_new = stored.is_none();
        self.by_name.splice(position..position + usize::from(!is_new), [record]);
        if is_new && self.has_index() {
            let entry = [&hash_bytes(name(&record)), name(&record)];
            let position = self.by_hash.partition_point(|other| other < entry);
            self.by_hash.splice(position..position, [entry]);
        }
        self.index_if_large();
        is_new
    }

    /// Removes the record with this name. Returns true if that record existed.
    pub(super) fn remove(&mut self, key: &[u8]) -> bool {
        let (position, Some(_)) = self.find(key) else { return false };

        self.by_name.remove(position..position + 1);
        if self.has_index() {
            let entry = [&hash_bytes(key), key];
            let position = self.by_hash.partition_point(|other| other < entry);
            self.by_hash.remove(position..position + 1);
        }
        true
    }

    /// Rebuilds the collection from the records for which `is_kept` is true, given their positions.
    pub(super) fn retain(&mut self, mut is_kept: impl FnMut(usize, Record<'_, PARTS>) -> bool) {
        let mut kept = Vec::new();
        let mut removed = Vec::new();
        for (position, record) in self.by_name.iter().enumerate() {
            if is_kept(position, record) { kept.push(record) } else { removed.push(name(&record)) }
        }

        // Sorting by hash takes most of the time, so only the smaller group is sorted.
        *self = if kept.len() < removed.len() {
            Self::new(kept.into_iter().collect())
        } else {
            let removed = sorted_by_hash(removed.into_iter());
            let mut removed = removed.iter().map(|(hash, name)| [hash, *name]).peekable();
            let by_hash = self.by_hash.iter().filter(|entry| removed.next_if_eq(entry).is_none()).collect();
            Self { by_name: kept.into_iter().collect(), by_hash }
        };
    }

    /// Returns one page. The cursor is the lowest hash that the page covers. A collection that fits into one
    /// page is returned in the order of its names.
    pub(super) fn scan(&self, request: PageRequest<'_>) -> Result<Page<Record<'_, PARTS>>, OperationError> {
        let PageRequest { cursor, count, is_wanted } = request;
        let count = count.max(SMALL_LEN);
        if self.by_name.len() <= count && self.by_name.bytes() <= PAGE_BYTES {
            let is_due = |name| cursor == 0 || u64::from(hash(name)) >= cursor;
            let records =
                self.by_name.iter().filter(|record| is_due(name(record)) && is_wanted(name(record)));
            return Ok(Page { next_cursor: 0, elements: records.collect() });
        }

        let start = self.by_hash.partition_point(|[hash, _]| cursor_at(hash) < cursor);
        let mut elements = Vec::new();
        let mut bytes = 0;
        let mut previous_hash = None;
        for (examined, [hash, name]) in self.by_hash.range(start..usize::MAX).enumerate() {
            let record = if is_wanted(name) { self.record_of(name) } else { None };
            bytes += hash.len() + record.map_or(name.len(), |parts| parts.map(<[u8]>::len).iter().sum());

            // No cursor lies between two names with the same hash.
            let is_full = examined >= count || bytes > PAGE_BYTES;
            if is_full && previous_hash.is_some_and(|previous| previous != hash) {
                return Ok(Page { next_cursor: cursor_at(hash), elements });
            }
            if bytes > REPLY_BYTES {
                return Err(OperationError::ReplyTooLarge);
            }
            elements.extend(record);
            previous_hash = Some(hash);
        }
        Ok(Page { next_cursor: 0, elements })
    }

    /// The record of a name in the index. The member of a set needs no look-up.
    fn record_of<'r>(&'r self, name: &'r [u8]) -> Option<Record<'r, PARTS>> {
        if PARTS == 1 { Some([name; PARTS]) } else { self.get(name) }
    }

    /// The position that the record with this name has or would have, and that record.
    fn find(&self, key: &[u8]) -> (usize, Option<Record<'_, PARTS>>) {
        let (end, last) = self.by_name.search(|record| name(&record) <= key);
        let found = last.filter(|record| name(record) == key);
        (end - usize::from(found.is_some()), found)
    }

    fn has_index(&self) -> bool {
        self.by_hash.len() > 0
    }

    fn index_if_large(&mut self) {
        let is_large = self.by_name.len() > SMALL_LEN || self.by_name.bytes() > SMALL_BYTES;
        if is_large && !self.has_index() {
            let entries = sorted_by_hash(self.by_name.iter().map(|record| name(&record)));
            self.by_hash = entries.iter().map(|(hash, name)| [hash, *name]).collect();
        }
    }
}

fn name<'r, const PARTS: usize>(record: &Record<'r, PARTS>) -> &'r [u8] {
    record.first().copied().unwrap_or_default()
}

fn hash_bytes(name: &[u8]) -> [u8; 4] {
    hash(name).to_be_bytes()
}

fn cursor_at(hash: &[u8]) -> u64 {
    hash.try_into().map_or(0, u32::from_be_bytes).into()
}

/// The names with their hashes, in the order of the index.
fn sorted_by_hash<'n>(names: impl Iterator<Item = &'n [u8]>) -> Vec<([u8; 4], &'n [u8])> {
    let mut entries = Vec::from_iter(names.map(|name| (hash_bytes(name), name)));
    entries.sort_unstable_by_key(|(hash, name)| (u32::from_be_bytes(*hash), *name));
    entries
}
