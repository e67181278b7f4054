//! Records and snapshots in NOR flash.
//!
//! Pages are used in turn, which levels their wear. A *chain* of pages holds the log or a snapshot as
//! *entries*, one for each record or chunk. An entry has a checksum and a mark that is written last. So the
//! store can tell an entry that a power cut tore, which is dropped, from an acknowledged one that is damaged,
//! which is an error. Each incarnation starts a new page that states how far the log was valid at that time.
//! `docs/storage.md` describes the format and its reasons.

mod error;
mod format;
mod open;
mod reader;
mod region;
mod snapshots;
mod writer;

pub use error::{Corruption, FlashError, InvalidOption};

use crate::store::{Snapshots, StartError, Store};
use embedded_storage::nor_flash::NorFlash;
use format::{Identity, PageKind, SNAPSHOT_NAME_BYTES, encode_snapshot_name, entry};
use quorate::codec::{BufferFull, Sink};
use quorate::{ClusterId, DurableMachine, NodeId, Position, RecordKind, RestoreError, Snapshot, SnapshotId};
use region::{FlashRegion, Result};
use snapshots::{CURRENT, INCOMING, StoredSnapshot};
use writer::{Writer, entry_bytes};

/// The owner, the region and the limits of a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlashOptions {
    /// The cluster.
    pub cluster: ClusterId,
    /// The node.
    pub node: NodeId,
    /// Offset of the region in bytes: the start of a page.
    pub start_bytes: u32,
    /// Number of pages in the region.
    pub pages: u32,
    /// Length of the longest record in bytes. A checkpoint holds the whole window.
    pub record_bytes: u32,
    /// Length of the longest snapshot in bytes. It can be received in chunks of 64 bytes or more.
    pub snapshot_bytes: u32,
}

impl FlashOptions {
    /// The smallest number of pages that these options need. More pages reduce wear.
    #[must_use]
    pub const fn min_pages<F: NorFlash>(&self) -> u32 {
        3 * self.record_pages::<F>() + 3 * self.snapshot_pages::<F>() + 4
    }

    const fn record_pages<F: NorFlash>(&self) -> u32 {
        pages_for_bytes::<F>(entry_bytes::<F>(self.record_bytes.saturating_add(SNAPSHOT_NAME_BYTES as u32)))
    }

    /// A received snapshot takes more pages than a local one: each chunk is an entry, and each incarnation
    /// that receives chunks starts a new page.
    const fn snapshot_pages<F: NorFlash>(&self) -> u32 {
        let with_overhead = entry_bytes::<F>(self.snapshot_bytes.saturating_add(self.snapshot_bytes / 2));
        // With long words the headers of chunks take more, and the last words of a page stay empty.
        let chunks =
            self.snapshot_bytes.div_ceil(MIN_CHUNK_BYTES).saturating_mul(entry_bytes::<F>(MIN_CHUNK_BYTES));
        let pieces = chunks.saturating_add(chunks / 16);
        2 + pages_for_bytes::<F>(if with_overhead > pieces { with_overhead } else { pieces })
    }

    /// Pages that the log may take, including a checkpoint.
    const fn log_pages<F: NorFlash>(&self) -> u32 {
        // Two pages are reserved: one for the next incarnation, and one for the incarnation after it if the
        // checkpoint is interrupted.
        self.pages.saturating_sub(3 * self.snapshot_pages::<F>()).saturating_sub(2)
    }
}

/// The smallest chunk in which a snapshot is received.
const MIN_CHUNK_BYTES: u32 = 64;

const fn pages_for_bytes<F: NorFlash>(bytes: u32) -> u32 {
    bytes.div_ceil(FlashRegion::<F>::BODY_END - FlashRegion::<F>::BODY_START)
}

/// A [`Store`] in NOR flash.
///
/// It takes a few hundred bytes of memory, whatever the flash holds. Each word is written once between two
/// erases, with one exception: zeros may be written again over a word that a power cut tore.
pub struct Flash<F: NorFlash> {
    writer: Writer<F>,
    options: FlashOptions,
}

impl<F: NorFlash> Flash<F> {
    /// Opens the store and starts a new incarnation. Blank flash becomes an empty store.
    ///
    /// # Errors
    /// The options are invalid, the flash belongs to another node or format, the flash is not empty, durable
    /// data are damaged, or the device failed.
    pub fn open(flash: F, options: FlashOptions) -> Result<Self, F> {
        let identity = Identity { cluster: options.cluster, node: options.node };
        let region = FlashRegion { flash, start_bytes: options.start_bytes, pages: options.pages, identity };
        region.validate()?;
        if options.record_bytes.max(options.snapshot_bytes) > 1 << 22 {
            return Err(FlashError::InvalidOptions(InvalidOption::Limits));
        }
        let needed = options.min_pages::<F>();
        if options.pages < needed {
            return Err(FlashError::TooSmall { pages: needed });
        }
        let writer = Writer::open(region, options.snapshot_pages::<F>())?;
        Ok(Self { writer, options })
    }

    /// Erases the region with all its data.
    ///
    /// # Errors
    /// The device failed.
    pub fn erase(flash: F, options: FlashOptions) -> Result<(), F> {
        let identity = Identity { cluster: options.cluster, node: options.node };
        let mut region =
            FlashRegion { flash, start_bytes: options.start_bytes, pages: options.pages, identity };
        region.validate()?;
        (0..options.pages).try_for_each(|page| region.erase(page))
    }

    /// Releases the device.
    pub fn into_inner(self) -> F {
        self.writer.region.flash
    }

    /// Runs a write. If it fails, all later writes are refused.
    fn write_guarded<T>(&mut self, write: impl FnOnce(&mut Writer<F>) -> Result<T, F>) -> Result<T, F> {
        if core::mem::replace(&mut self.writer.poisoned, true) {
            return Err(FlashError::Poisoned);
        }
        let written = write(&mut self.writer)?;
        self.writer.poisoned = false;
        Ok(written)
    }

    fn check_len(bytes: u64, limit_bytes: u32) -> Result<u32, F> {
        let len = u32::try_from(bytes).ok().filter(|len| *len <= limit_bytes);
        len.ok_or(FlashError::TooLong { limit_bytes })
    }

    fn append(
        &mut self,
        put: &mut dyn FnMut(&mut Writer<F>) -> core::result::Result<(), BufferFull>,
    ) -> Result<(), F> {
        let len = Self::check_len(self.writer.measure(put)?.into(), self.options.record_bytes)?;
        // Room for a checkpoint is reserved, so that the log can always be compacted.
        let limit = self.options.log_pages::<F>().saturating_sub(self.options.record_pages::<F>());
        if self.writer.log_pages + Writer::<F>::additional_pages(&self.writer.log_end, len) > limit {
            return Err(FlashError::Full);
        }
        self.write_guarded(|writer| {
            writer.log_end = writer.write_entry(writer.log_end, entry::RECORD, len, put)?;
            Ok(())
        })
    }

    fn write_checkpoint(
        &mut self,
        snapshot: Option<SnapshotId>,
        put: &mut dyn FnMut(&mut Writer<F>) -> core::result::Result<(), BufferFull>,
    ) -> Result<(), F> {
        let len = Self::check_len(self.writer.measure(put)?.into(), self.options.record_bytes)?;
        let len = len + SNAPSHOT_NAME_BYTES as u32;
        if self.writer.log_pages + pages_for_bytes::<F>(entry_bytes::<F>(len))
            > self.options.log_pages::<F>() + 1
        {
            return Err(FlashError::Full);
        }
        let is_kept = |stored: &StoredSnapshot| snapshot == Some(stored.id) && stored.is_complete();
        let kept_snapshot = self.writer.snapshots.iter().copied().flatten().find(is_kept);
        if snapshot.is_some() && kept_snapshot.is_none() {
            return Err(FlashError::MissingSnapshot);
        }
        self.write_guarded(|writer| {
            let before = writer.log_pages;
            let head = writer.begin_page(PageKind::Checkpoint, 0, Some(&{ writer.log_end }))?;
            let prefix = encode_snapshot_name(snapshot);
            writer.log_end = writer.write_entry(head, entry::CHECKPOINT, len, &mut |sink| {
                sink.put(&prefix)?;
                put(sink)
            })?;
            // The checkpoint is durable, so the pages before it can be reused.
            writer.log_start = head.header.serial;
            writer.log_pages -= before;
            writer.snapshots = [kept_snapshot, None, None];
            Ok(())
        })
    }

    fn append_snapshot_chunk(&mut self, of: SnapshotId, offset: u64, bytes: &[u8]) -> Result<(), F> {
        let size = Self::check_len(of.size_bytes, self.options.snapshot_bytes)?;
        if self.writer.snapshots.iter().flatten().any(|held| held.id == of && held.is_complete()) {
            return Ok(());
        }
        // A chunk at 0 starts the snapshot again.
        let is_continued = |held: &StoredSnapshot| held.id == of && offset > 0;
        let incoming = self.writer.snapshots.get(INCOMING).copied().flatten().filter(is_continued);
        let received = incoming.map_or(0, |held| held.stored_bytes);
        let next = u64::from(received);
        let end = offset.checked_add(bytes.len() as u64).filter(|end| *end <= u64::from(size));
        if offset > next || end.is_none() {
            return Err(FlashError::OutOfOrder { next_offset: received });
        }
        // A chunk that is stored already may be received again.
        let new =
            usize::try_from(next - offset).ok().and_then(|known| bytes.get(known..)).unwrap_or_default();
        if incoming.is_none() {
            self.write_guarded(|writer| writer.begin_snapshot(INCOMING, PageKind::IncomingSnapshot, of))?;
        }
        let held = self.writer.snapshots.get(INCOMING).copied().flatten();
        let Some((held, head)) = held.and_then(|held| Some((held, held.end?))) else {
            return Err(FlashError::Poisoned);
        };
        if new.is_empty() {
            return Ok(());
        }
        let more = Writer::<F>::additional_pages(&head, new.len() as u32);
        if held.page_count + more > self.options.snapshot_pages::<F>() {
            // The snapshot has used one page for each incarnation that received it. It is discarded, or the
            // next incarnation would run out of pages too.
            self.write_guarded(Writer::discard_incoming)?;
            return Err(FlashError::Full);
        }
        self.write_guarded(|writer| writer.append_snapshot_chunk(head, new))
    }
}

/// A sink that computes the ID of a snapshot.
struct Identified(SnapshotId);

impl Sink for Identified {
    fn put(&mut self, bytes: &[u8]) -> core::result::Result<(), BufferFull> {
        self.0 = self.0.followed_by(bytes);
        Ok(())
    }
}

impl<F: NorFlash> Store for Flash<F> {
    type Error = FlashError<F::Error>;

    fn incarnation(&self) -> u32 {
        self.writer.incarnation
    }

    fn replay(
        &mut self,
        scratch: &mut [u8],
        visit: &mut dyn FnMut(&[u8]) -> core::result::Result<(), RestoreError>,
    ) -> core::result::Result<(), StartError<Self::Error>> {
        let writer = &mut self.writer;
        let corrupt = StartError::Store(FlashError::Corrupt { page: 0, cause: Corruption::MissingLogStart });
        let base = writer.log_start;
        let first = writer.region.find_newest_page(&|page| page.chain == 0 && page.serial == base);
        let Some((page, header)) = first.map_err(StartError::Store)? else { return Err(corrupt) };
        let mut cursor = writer.region.open_page(page, header).map_err(StartError::Store)?;
        let mut skip = if header.kind == PageKind::Checkpoint { SNAPSHOT_NAME_BYTES } else { 0 };
        while let Some(entry) =
            writer.region.read_entry(&mut cursor, skip as u32, scratch).map_err(StartError::Store)?
        {
            let bytes = (entry.len as usize).saturating_sub(skip);
            skip = 0;
            visit(scratch.get(..bytes).ok_or(StartError::ScratchTooSmall { bytes })?)
                .map_err(StartError::InvalidRecords)?;
        }
        if (cursor.page, cursor.offset) == (writer.log_end.page, writer.log_end.offset) {
            Ok(())
        } else {
            Err(corrupt)
        }
    }

    fn snapshots(&self) -> Snapshots {
        let mut snapshots = Snapshots::new();
        for stored in self.writer.snapshots.iter().flatten() {
            let _ = snapshots.push((stored.id, u64::from(stored.stored_bytes)));
        }
        snapshots
    }

    fn save<M: DurableMachine>(&mut self, record: &M::Record<'_>) -> Result<(), F> {
        match M::record_kind(record) {
            RecordKind::Log => self.append(&mut |sink| M::encode_record(record, sink)),
            RecordKind::Checkpoint { snapshot } => {
                self.write_checkpoint(snapshot, &mut |sink| M::encode_record(record, sink))
            }
            RecordKind::SnapshotChunk { snapshot, offset, bytes } => {
                self.append_snapshot_chunk(snapshot, offset, bytes)
            }
        }
    }

    fn needs_checkpoint(&self) -> bool {
        let room = self.options.log_pages::<F>().saturating_sub(2 * self.options.record_pages::<F>());
        self.writer.log_pages >= room
    }

    fn write_snapshot(&mut self, at: Position, image: &dyn Snapshot) -> Result<SnapshotId, F> {
        let mut identified = Identified(SnapshotId::new(at, 0));
        let written = image.write(&mut identified);
        let Identified(of) = identified;
        // A state that cannot be encoded fits no limit.
        let len = Self::check_len(written.map_or(u64::MAX, |()| of.size_bytes), self.options.snapshot_bytes)?;
        if !self.writer.snapshots.iter().flatten().any(|stored| stored.id == of && stored.is_complete()) {
            self.write_guarded(|writer| writer.write_local_snapshot(of, len, image))?;
        }
        Ok(of)
    }

    fn read_snapshot(&mut self, of: SnapshotId, offset: u64, into: &mut [u8]) -> Result<bool, F> {
        let Some(stored) = self.writer.stored_snapshot(of).copied() else { return Ok(false) };
        let end = offset.checked_add(into.len() as u64).filter(|end| *end <= u64::from(stored.stored_bytes));
        let (Some(_), Ok(offset)) = (end, u32::try_from(offset)) else { return Ok(false) };
        self.writer.read_snapshot(stored.chain, offset, into)?;
        Ok(true)
    }
}

const _: () = assert!(CURRENT == 0, "a restart leaves what it keeps in the first place");
