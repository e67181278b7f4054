//! The index of a segment in memory: where the log, the snapshots and the note are.

use super::ring::Ring;
use embedded_storage::nor_flash::NorFlash;
use quorate::{Index, Position, SnapshotId, Term};

/// Length of the name of a snapshot.
pub(super) const NAME_BYTES: u32 = 32;

/// The encoded ID of a snapshot.
pub(super) type Name = [u8; NAME_BYTES as usize];

/// One of three slots for snapshots. One slot holds the snapshot that the log starts from. The next slot, in
/// cyclic order, is for a snapshot that is being received. The remaining slot is for a snapshot that this
/// node takes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Slot(u8);

impl Slot {
    const fn next(self) -> Self {
        Self(if self.0 == 2 { 0 } else { self.0 + 1 })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)] // A tag of its own takes less code to match.
pub(super) enum Kind {
    Record,
    /// A record that replaces the log, and the snapshot that it keeps.
    Checkpoint(Option<Slot>),
    /// Begins a snapshot.
    Name(Slot),
    /// The next bytes of a snapshot.
    Chunk(Slot),
    Note,
}

impl Kind {
    pub(super) const fn encode(self) -> u8 {
        match self {
            Self::Record => 0x10,
            Self::Checkpoint(Some(Slot(slot))) => 0x20 | slot,
            Self::Checkpoint(None) => 0x23,
            Self::Name(Slot(slot)) => 0x30 | slot,
            Self::Chunk(Slot(slot)) => 0x40 | slot,
            Self::Note => 0x50,
        }
    }

    pub(super) const fn decode(byte: u8) -> Option<Self> {
        let slot = Slot(byte & 0x0F);
        Some(match byte {
            0x10 => Self::Record,
            0x20..=0x22 => Self::Checkpoint(Some(slot)),
            0x23 => Self::Checkpoint(None),
            0x30..=0x32 => Self::Name(slot),
            0x40..=0x42 => Self::Chunk(slot),
            0x50 => Self::Note,
            _ => return None,
        })
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct StoredSnapshot {
    pub(super) name: Name,
    /// The position of the entry with the name.
    start: u32,
    pub(super) stored_bytes: u32,
    /// The space that the entries of the snapshot take.
    pub(super) flash_bytes: u32,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Contents {
    /// The position of the last checkpoint, or of the first entry.
    pub(super) log_start: u32,
    /// The space that the records from `log_start` on take.
    pub(super) log_bytes: u32,
    /// The position of the last note.
    pub(super) note: Option<u32>,
    /// The slot of the snapshot that the last checkpoint keeps.
    kept: Slot,
    slots: [Option<StoredSnapshot>; 3],
}

impl Contents {
    /// Empties the index. The next entry will be written at the position `log_start`.
    pub(super) fn clear(&mut self, log_start: u32) {
        *self = Self { log_start, ..Self::default() };
    }

    /// Adds an entry to the index. The entry starts at the position `position`, and its body has `len` bytes.
    /// `body` is needed only for an entry of the kind `Name`.
    pub(super) fn track<F: NorFlash>(&mut self, kind: Kind, position: u32, len: u32, body: &[u8]) {
        let bytes = Ring::<F>::entry_bytes(len);
        match kind {
            Kind::Record => self.log_bytes += bytes,
            Kind::Checkpoint(kept_slot) => {
                self.log_start = position;
                self.log_bytes = bytes;
                self.kept = kept_slot.unwrap_or_default();
                for (slot, stored) in (0..).zip(&mut self.slots) {
                    if Some(Slot(slot)) != kept_slot {
                        *stored = None;
                    }
                }
            }
            Kind::Name(slot) => {
                if let Some(stored) = self.slots.get_mut(usize::from(slot.0))
                    && let Some(&name) = body.first_chunk()
                {
                    *stored =
                        Some(StoredSnapshot { name, start: position, stored_bytes: 0, flash_bytes: bytes });
                }
            }
            Kind::Chunk(slot) => {
                if let Some(Some(stored)) = self.slots.get_mut(usize::from(slot.0)) {
                    stored.stored_bytes += len;
                    stored.flash_bytes += bytes;
                }
            }
            Kind::Note => self.note = Some(position),
        }
    }

    /// Returns true if the entry at `position` is still live, that is, no later entry has replaced it.
    pub(super) fn needs(&self, kind: Kind, position: u32) -> bool {
        match kind {
            Kind::Record | Kind::Checkpoint(_) => position >= self.log_start,
            Kind::Name(slot) | Kind::Chunk(slot) => {
                self.slot(slot).is_some_and(|stored| position >= stored.start)
            }
            Kind::Note => self.note == Some(position),
        }
    }

    pub(super) const fn incoming_slot(&self) -> Slot {
        self.kept.next()
    }

    pub(super) const fn local_slot(&self) -> Slot {
        self.kept.next().next()
    }

    pub(super) fn slot(&self, slot: Slot) -> Option<&StoredSnapshot> {
        self.slots.get(usize::from(slot.0))?.as_ref()
    }

    /// Finds the snapshot `id`, if at least `min_bytes` of it are stored. Returns its slot, and the position
    /// of its first entry.
    pub(super) fn find(&self, id: &SnapshotId, min_bytes: u64) -> Option<(Slot, u32)> {
        let name = encode_name(id);
        (0..3).map(Slot).find_map(|slot| {
            let stored = self.slot(slot)?;
            (stored.name == name && u64::from(stored.stored_bytes) >= min_bytes)
                .then_some((slot, stored.start))
        })
    }

    /// The slot of a snapshot, if all of its bytes are stored.
    pub(super) fn complete_slot(&self, id: &SnapshotId) -> Option<Slot> {
        self.find(id, id.size_bytes).map(|(slot, _)| slot)
    }

    /// The snapshots in the segment, each with the number of its bytes that are stored.
    pub(super) fn snapshots(&self) -> heapless::Vec<(SnapshotId, u64), 3> {
        let mut snapshots = heapless::Vec::new();
        for stored in self.slots.iter().flatten() {
            let id = decode_name(&stored.name);
            // A power cut can leave the name of a snapshot without any chunk. Such a snapshot is not listed.
            if stored.stored_bytes > 0 || id.size_bytes == 0 {
                let _ = snapshots.push((id, stored.stored_bytes.into()));
            }
        }
        snapshots
    }
}

/// Encodes the ID of a snapshot as four little-endian numbers: term, index, size and digest.
pub(super) fn encode_name(id: &SnapshotId) -> Name {
    let numbers = [id.last_included.term.get(), id.last_included.index.get(), id.size_bytes, id.digest];
    let mut name = [0; NAME_BYTES as usize];
    for (bytes, number) in name.as_chunks_mut().0.iter_mut().zip(numbers) {
        *bytes = number.to_le_bytes();
    }
    name
}

/// Decodes the ID of a snapshot from four little-endian numbers: term, index, size and digest.
fn decode_name(name: &Name) -> SnapshotId {
    let number = |at: usize| name.as_chunks().0.get(at).map_or(0, |bytes| u64::from_le_bytes(*bytes));
    let last_included = Position { term: Term::new(number(0)), index: Index::new(number(1)) };
    SnapshotId { digest: number(3), ..SnapshotId::new(last_included, number(2)) }
}
