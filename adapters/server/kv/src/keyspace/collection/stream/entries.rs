//! Entries of a stream.

use super::{EntryId, ID_BYTES, Parts, decode_id, encode_id};
use crate::keyspace::Blob;
use crate::keyspace::collection::{Record, Records, put_part};
use alloc::vec::Vec;
use core::ops::{Bound, Range};

/// Entries by ID, each with its encoded fields and values.
#[derive(Clone, Debug, Default)]
pub(super) struct Entries(Records<2>);

type Entry<'e> = (EntryId, &'e [u8]);

fn entry([id, fields]: Record<'_, 2>) -> Entry<'_> {
    (decode_id(id).unwrap_or_default(), fields)
}

impl Entries {
    /// Returns `None` unless each entry has an ID of the right length, and fields that consist of complete
    /// parts.
    pub(super) fn decode(encoded: &[u8]) -> Option<Self> {
        let is_valid = |[id, fields]: Record<'_, 2>| {
            let mut parts = Parts(fields);
            parts.advance(usize::MAX);
            id.len() == ID_BYTES && parts.0.is_empty()
        };
        Records::decode(encoded).filter(|entries: &Records<2>| entries.iter().all(is_valid)).map(Self)
    }

    pub(super) fn parts(&self) -> Records<1> {
        self.0.parts()
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.0.bytes()
    }

    pub(super) fn range(&self, range: Range<usize>) -> impl Iterator<Item = Entry<'_>> {
        self.0.range(range).map(entry)
    }

    /// The number of entries before this ID.
    pub(super) fn position(&self, id: EntryId) -> usize {
        self.0.partition_point(|record| entry(record).0 < id)
    }

    /// The positions of the entries whose IDs lie between the two bounds.
    pub(super) fn find_range(&self, (first, last): (Bound<EntryId>, Bound<EntryId>)) -> Range<usize> {
        let position_after = |id| self.0.partition_point(|record| entry(record).0 <= id);

        let start = match first {
            Bound::Included(id) => self.position(id),
            Bound::Excluded(id) => position_after(id),
            Bound::Unbounded => 0,
        };
        let end = match last {
            Bound::Included(id) => position_after(id),
            Bound::Excluded(id) => self.position(id),
            Bound::Unbounded => self.len(),
        };
        start..end.max(start)
    }

    pub(super) fn push(&mut self, id: EntryId, fields: &[Blob]) {
        let mut encoded = Vec::new();
        for field in fields {
            put_part(&mut encoded, field);
        }
        self.0.splice(self.len()..self.len(), [[&encode_id(id)[..], &encoded]]);
    }

    /// Removes the entry with this ID. Returns true if the entry existed.
    pub(super) fn remove(&mut self, id: EntryId) -> bool {
        let range = self.find_range((Bound::Included(id), Bound::Included(id)));
        let is_found = !range.is_empty();
        self.0.remove(range);
        is_found
    }

    pub(super) fn remove_first(&mut self, count: usize) {
        self.0.remove(0..count);
    }
}
