//! Records and snapshots in NOR flash.
//!
//! The pages of a region form a ring. All data are *entries* of one *segment*: a header, and the pages that
//! follow it. When the segment is full, and at each boot, the live entries are copied to a new segment that
//! follows the old one. The pages therefore wear evenly, and an incarnation never writes near data that a
//! power cut may have torn. `docs/internals/reference/flash-format.md` describes the format, and
//! `docs/internals/decisions.md` gives the reasons.
//!
//! A page is *worn* if an erase or a write fails in it. The store then starts a new segment behind that page.
//! It keeps no list of worn pages, and tries each page again in the next turn of the ring.
//!
//! ```text
//! | erased or old | header entry entry en|try entry   | header entry entry     | erased or old |
//!                  \__ previous segment, sealed __/    \__ current segment __/
//! ```

mod contents;
mod error;
mod recovery;
mod ring;
mod segment;

pub use error::FlashError;

use contents::{Contents, Kind, NAME_BYTES, encode_name};
use core::ops::Range;
use embedded_storage::nor_flash::NorFlash;
use quorate::{ClusterId, NodeId, SnapshotId};
use ring::{Result, Ring};
use segment::{Body, Segment};

/// The smallest chunk in which a snapshot is received.
const MIN_CHUNK_BYTES: u32 = 64;
/// The longest record and the longest snapshot.
const MAX_ITEM_BYTES: u32 = 1 << 22;
/// A segment is at most this many times as long as the largest possible live data. The limit bounds the time
/// that a boot takes to check the segment.
const SEGMENT_FACTOR: u32 = 8;
/// The longest [note](Flash::write_note).
pub(crate) const MAX_NOTE_BYTES: u32 = 288;

/// The owner, the region and the limits of a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlashOptions {
    /// The cluster of the board. A store that was created for another cluster or node refuses to open.
    pub cluster: ClusterId,
    /// The ID of the board.
    pub node: NodeId,
    /// Offset of the region in bytes: the start of a page, which is the unit of erasing.
    pub start_bytes: u32,
    /// Number of pages in the region.
    pub pages: u32,
    /// Length of the longest record in bytes, at most 4 MiB. A later firmware may raise it.
    pub record_bytes: u32,
    /// Length of the longest snapshot in bytes, at most 4 MiB. Received chunks have 64 bytes or more.
    pub snapshot_bytes: u32,
}

impl FlashOptions {
    /// The smallest number of pages that these options need, which is at least two. More pages wear slower.
    /// A region of `n` times this number tolerates any `n - 1` worn pages.
    #[must_use]
    pub const fn min_pages<F: NorFlash>(&self) -> u32 {
        2 * self.live_pages::<F>()
    }

    /// The pages for the largest possible live data: the log, a note, one snapshot taken by this node, and
    /// two received snapshots.
    const fn live_pages<F: NorFlash>(&self) -> u32 {
        let log_bytes = 2 * Ring::<F>::entry_bytes(self.record_bytes);
        let local_snapshot_bytes =
            Ring::<F>::entry_bytes(NAME_BYTES) + Ring::<F>::entry_bytes(self.snapshot_bytes);
        let total_bytes = log_bytes
            + Ring::<F>::entry_bytes(MAX_NOTE_BYTES)
            + local_snapshot_bytes
            + 2 * self.received_bytes::<F>();
        // An entry that would end at a page boundary is shifted by one word, so each page may lose a word.
        (Ring::<F>::FIRST_ENTRY + total_bytes + Ring::<F>::LOOKAHEAD)
            .div_ceil(Ring::<F>::PAGE - Ring::<F>::WORD)
    }

    /// The space that a received snapshot takes if it arrives in the smallest chunks.
    const fn received_bytes<F: NorFlash>(&self) -> u32 {
        let chunks = self.snapshot_bytes.div_ceil(MIN_CHUNK_BYTES);
        Ring::<F>::entry_bytes(NAME_BYTES) + chunks * Ring::<F>::entry_bytes(MIN_CHUNK_BYTES)
    }
}

/// The durable state of one node in NOR flash. The effect of a call is durable when it returns.
///
/// The store writes only to pages that it has erased since it was opened, and writes each word once. It
/// therefore suits flash with error correction, if the driver returns an error for a word that a power cut
/// has torn. If that read raises a fault instead, as on an STM32 with embassy-stm32, each later boot fails.
///
/// After an error, open the store again.
pub struct Flash<F> {
    ring: Ring<F>,
    segment: Segment,
    /// The size limit of a segment.
    segment_bytes: u32,
    /// A write has started, and has not succeeded.
    is_poisoned: bool,
}

impl<F: NorFlash> Flash<F> {
    /// Opens the store and starts an incarnation, which erases at least one page. Blank flash becomes an
    /// empty store.
    ///
    /// # Errors
    /// The region is invalid or too small, holds foreign data or the store of another node, is damaged or
    /// worn out; or the device failed.
    pub fn open(flash: F, options: FlashOptions) -> Result<Self, F> {
        let ring = Ring::new(flash, options)?;
        if options.record_bytes.max(options.snapshot_bytes) > MAX_ITEM_BYTES {
            return Err(FlashError::TooLong { limit_bytes: MAX_ITEM_BYTES });
        }
        if options.pages < options.min_pages::<F>() {
            return Err(FlashError::TooSmall { pages: options.min_pages::<F>() });
        }

        let pages = options.pages;
        let live_pages = options.live_pages::<F>();
        // The live entries are copied before the old segment may be erased. Without spare pages for that
        // copy, a full store could neither write nor boot. Some of the spare pages may be worn.
        // Rule flash.reserve: A segment leaves space for its successor.
        let segment_bytes = (pages / 2).min(SEGMENT_FACTOR * live_pages) * Ring::<F>::PAGE;
        let mut store = Self { ring, segment: Segment::default(), segment_bytes, is_poisoned: false };

        store.ring.recover(&mut store.segment)?;
        store.segment.incarnation = store.segment.incarnation.saturating_add(1);
        // Each boot starts a new segment, so that nothing is written near data that a power cut may have
        // torn.
        store.write(None)?;
        Ok(store)
    }

    /// A number that grows each time the store is opened, from 1.
    pub const fn incarnation(&self) -> u32 {
        self.segment.incarnation
    }

    /// The snapshots in the store, each with the number of its bytes that are present.
    pub fn snapshots(&self) -> heapless::Vec<(SnapshotId, u64), 3> {
        self.segment.contents.snapshots()
    }

    /// Returns true if the log is longer than the longest record. Write a checkpoint next.
    pub const fn needs_checkpoint(&self) -> bool {
        self.segment.contents.log_bytes > Ring::<F>::entry_bytes(self.ring.options.record_bytes)
    }

    /// Appends a record to the log.
    ///
    /// # Errors
    /// The record is too long, the log is full, or the device failed.
    pub fn append(&mut self, record: &[u8]) -> Result<(), F> {
        let limit = self.ring.options.record_bytes;
        let bytes = Ring::<F>::entry_bytes(checked_len(record.len() as u64, limit)?);
        if self.segment.contents.log_bytes + bytes > 2 * Ring::<F>::entry_bytes(limit) {
            return Err(FlashError::Full);
        }

        self.write(Some((Kind::Record, record)))
    }

    /// Atomically replaces the log by one record, and deletes all snapshots but `keep`.
    ///
    /// # Errors
    /// The record is too long, the snapshot is not complete, or the device failed.
    pub fn checkpoint(&mut self, record: &[u8], keep: Option<SnapshotId>) -> Result<(), F> {
        checked_len(record.len() as u64, self.ring.options.record_bytes)?;
        let slot = match keep {
            Some(id) => Some(self.segment.contents.complete_slot(&id).ok_or(FlashError::MissingSnapshot)?),
            None => None,
        };

        self.write(Some((Kind::Checkpoint(slot), record)))
    }

    /// Stores a whole snapshot that this node has taken. It replaces the previous such snapshot, unless a
    /// checkpoint keeps the previous one.
    ///
    /// # Errors
    /// The snapshot is too long, or the device failed.
    pub fn write_snapshot(&mut self, id: SnapshotId, bytes: &[u8]) -> Result<(), F> {
        checked_len(bytes.len() as u64, self.ring.options.snapshot_bytes)?;
        if self.segment.contents.complete_slot(&id).is_some() {
            return Ok(());
        }

        let slot = self.segment.contents.local_slot();
        self.write(Some((Kind::Name(slot), &encode_name(&id))))?;
        self.write(Some((Kind::Chunk(slot), bytes)))
    }

    /// Stores a chunk of a snapshot that is being received. A chunk at 0 starts the snapshot again.
    ///
    /// # Errors
    /// The snapshot is too long, the chunk leaves a gap, the chunks are too small, or the device failed.
    pub fn write_chunk(&mut self, id: SnapshotId, offset: u64, bytes: &[u8]) -> Result<(), F> {
        let size = checked_len(id.size_bytes, self.ring.options.snapshot_bytes)?;
        if self.segment.contents.complete_slot(&id).is_some() {
            return Ok(());
        }

        let slot = self.segment.contents.incoming_slot();
        let name = encode_name(&id);
        // The part of this snapshot that is stored already. A chunk at offset 0 ignores it, and starts again.
        let partial = self.segment.contents.slot(slot).filter(|stored| stored.name == name && offset > 0);
        let (stored_bytes, flash_bytes) =
            partial.map_or((0, 0), |partial| (partial.stored_bytes, partial.flash_bytes));
        if offset > stored_bytes.into() || offset + bytes.len() as u64 > size.into() {
            return Err(FlashError::OutOfOrder { next_offset: stored_bytes });
        }

        // A part of the chunk may be stored already.
        let new_bytes = bytes.get((stored_bytes - offset as u32) as usize..).unwrap_or_default();
        if partial.is_none() {
            self.write(Some((Kind::Name(slot), &name)))?;
        } else if flash_bytes + Ring::<F>::entry_bytes(new_bytes.len() as u32)
            > self.ring.options.received_bytes::<F>()
        {
            return Err(FlashError::Full);
        }
        self.write(Some((Kind::Chunk(slot), new_bytes)))
    }

    /// Replaces the *note*: a few bytes of the driver's own state, which checkpoints do not delete.
    pub(crate) fn write_note(&mut self, note: &[u8]) -> Result<(), F> {
        checked_len(note.len() as u64, MAX_NOTE_BYTES)?;
        self.write(Some((Kind::Note, note)))
    }

    pub(crate) fn read_note<'b>(&mut self, into: &'b mut [u8]) -> Result<Option<&'b [u8]>, F> {
        let Some(position) = self.segment.contents.note else { return Ok(None) };
        let entry = self.ring.read_entry(position, 0, into)?;
        into.get(..entry.len as usize).map(Some).ok_or(FlashError::BufferTooSmall)
    }

    /// Reads all records from the last checkpoint on.
    ///
    /// A buffer of twice the longest record plus 72 bytes is always enough. If the caller writes a checkpoint
    /// whenever [`needs_checkpoint`](Self::needs_checkpoint) asks for one, the longest record plus one
    /// appended record and 72 bytes are enough.
    ///
    /// # Errors
    /// The buffer is too small, the log is damaged, or the device failed.
    pub fn read_log<'b>(
        &mut self,
        buffer: &'b mut [u8],
    ) -> Result<impl Iterator<Item = &'b [u8]> + use<'b, F>, F> {
        // Each record goes into the buffer behind its length, which takes four bytes.
        let mut position = self.segment.contents.log_start;
        let mut filled_bytes = 0;
        while position < self.segment.end {
            let entry =
                self.ring.read_entry(position, 0, buffer.get_mut(filled_bytes + 4..).unwrap_or_default())?;
            if let Kind::Record | Kind::Checkpoint(_) = entry.kind {
                let framed = buffer.get_mut(filled_bytes..filled_bytes + 4 + entry.len as usize);
                let (len, _) =
                    framed.and_then(<[u8]>::split_first_chunk_mut).ok_or(FlashError::BufferTooSmall)?;
                *len = entry.len.to_le_bytes();
                filled_bytes += 4 + entry.len as usize;
            }
            position = entry.next;
        }

        let mut unread = buffer.get(..filled_bytes).unwrap_or_default();
        Ok(core::iter::from_fn(move || {
            let len = unread.split_off(..4)?.first_chunk()?;
            unread.split_off(..u32::from_le_bytes(*len) as usize)
        }))
    }

    /// Fills `into` with a part of a snapshot. Returns whether the store has that part.
    ///
    /// # Errors
    /// The snapshot is damaged, or the device failed.
    pub fn read_snapshot(&mut self, id: SnapshotId, offset: u64, into: &mut [u8]) -> Result<bool, F> {
        let end = offset.saturating_add(into.len() as u64);
        let Some((slot, mut position)) = self.segment.contents.find(&id, end) else { return Ok(false) };

        let offset = offset as u32;
        // Bytes of the snapshot in the chunks before `position`.
        let mut scanned_bytes = 0_u32;
        while scanned_bytes < end as u32 {
            // An unrelated entry between two chunks is read into `destination` too. The next chunk overwrites
            // it.
            let destination =
                into.get_mut(scanned_bytes.saturating_sub(offset) as usize..).unwrap_or_default();
            let entry = self.ring.read_entry(position, offset.saturating_sub(scanned_bytes), destination)?;
            if entry.kind == Kind::Chunk(slot) {
                scanned_bytes += entry.len;
            }
            position = entry.next;
        }
        Ok(true)
    }

    /// Writes an entry. Starts a new segment if the current one is full or worn, or if `entry` is `None`.
    fn write(&mut self, entry: Option<(Kind, &[u8])>) -> Result<(), F> {
        // A failed write may have left torn words, which must not be written again.
        // Rule flash.poisoned: Nothing is written after a failed write.
        if self.is_poisoned {
            return Err(FlashError::Poisoned);
        }
        self.is_poisoned = true;

        let is_appended = match entry {
            Some((kind, body)) => self.append_entry(kind, body).is_ok(),
            None => false,
        };
        if !is_appended {
            self.replace_segment(entry)?;
        }

        self.is_poisoned = false;
        Ok(())
    }

    fn append_entry(&mut self, kind: Kind, body: &[u8]) -> Result<(), F> {
        self.segment.append(&mut self.ring, kind, body.len() as u32, Body::New(body))
    }

    /// Moves the live entries and `entry` to a new segment, and seals the old one.
    fn replace_segment(&mut self, mut entry: Option<(Kind, &[u8])>) -> Result<(), F> {
        for _ in 0..self.ring.options.pages {
            let old_start = self.segment.start;
            let next_serial = self.segment.last_serial.saturating_add(1);
            self.write_successor(entry.take())?;

            // Without the seal, a boot that finds the new segment damaged would fall back to the old one, and
            // silently lose acknowledged entries.
            // Rule flash.seal: A segment is sealed before its successor acknowledges anything.
            let is_sealed = self.ring.write_mark(old_start + Ring::<F>::SEAL).is_ok();
            // A header that failed in a worn page may still be valid, and has no seal.
            // Rule flash.seal.worn: The store moves again until the header before its own is sealed.
            if is_sealed && self.segment.serial == next_serial {
                self.segment.limit = self.segment.start + self.segment_bytes;
                return Ok(());
            }
        }
        Err(FlashError::Worn)
    }

    /// Writes the next segment to the first pages behind the current one that are not worn.
    fn write_successor(&mut self, entry: Option<(Kind, &[u8])>) -> Result<(), F> {
        let old_entries = self.segment.start + Ring::<F>::FIRST_ENTRY..self.segment.end;
        // Entries that the new entry replaces are not copied.
        let mut live = self.segment.contents;
        if let Some((kind, body)) = entry {
            live.track::<F>(kind, self.segment.end, 0, body);
        }
        self.segment.advance(&self.ring);

        let mut error = FlashError::Full;
        // Rule flash.worn.limit: The search for good pages ends before the old segment.
        while self.segment.start < self.segment.limit {
            match self.fill_segment(old_entries.clone(), &live, entry) {
                Err(FlashError::Full) => break,
                // Each attempt erases at least one page, unless the old segment cannot be read.
                Err(failure @ (FlashError::Worn | FlashError::Device(_)))
                    if self.segment.erased > self.segment.start =>
                {
                    error = failure;
                }
                result => return result,
            }
            self.segment.clear::<F>(self.segment.erased);
        }
        Err(error)
    }

    /// Writes the old entries that `live` needs, `entry` and the header to the empty segment.
    fn fill_segment(
        &mut self,
        old_entries: Range<u32>,
        live: &Contents,
        entry: Option<(Kind, &[u8])>,
    ) -> Result<(), F> {
        let mut position = old_entries.start;
        while position < old_entries.end {
            let mut name = [0; NAME_BYTES as usize];
            let old = self.ring.read_entry(position, 0, &mut name)?;
            if live.needs(old.kind, position) {
                let body = Body::Stored { at: old.content, name: &name };
                self.segment.append(&mut self.ring, old.kind, old.len, body)?;
            }
            position = old.next;
        }

        if let Some((kind, body)) = entry {
            self.append_entry(kind, body)?;
        }

        self.segment.last_serial = self.segment.last_serial.saturating_add(1);
        self.segment.serial = self.segment.last_serial;
        self.segment.commit(&mut self.ring)
    }
}

fn checked_len<E>(bytes: u64, limit_bytes: u32) -> core::result::Result<u32, FlashError<E>> {
    u32::try_from(bytes).ok().filter(|len| *len <= limit_bytes).ok_or(FlashError::TooLong { limit_bytes })
}
