//! Snapshots of a state that lives outside its machine, and may be larger than memory.
//!
//! A snapshot of such a state consists of [`MAGIC`], the length of the *head* (u32, little-endian), the head,
//! and the *body* as an LZ4 frame. The head is the state of the machine, which the machine writes and loads.
//! The body is the state of the application, which the application writes and reads as a stream.

use std::io::{self, BufRead, Cursor, ErrorKind, Read, Write};

use lz4_flex::frame::{FrameDecoder, FrameEncoder};
use quorate::SnapshotId;

use super::compression::{frame_info, unpack};
use super::{SnapshotReader, SnapshotWriter, StorageError};

/// Marks a snapshot with a body. A snapshot without one starts with a small version number, or is an LZ4
/// frame.
const MAGIC: &[u8; 4] = b"qbdy";
const PREFIX_BYTES: usize = MAGIC.len() + 4;
/// Bytes of a body that are read at once.
const CHUNK_BYTES: usize = 1 << 20;

/// A function that writes the application's part of a snapshot. It may block for a long time.
pub type Body = Box<dyn FnOnce(&mut dyn Write) -> io::Result<()> + Send>;

/// Why a snapshot was not written.
#[derive(Debug)]
pub(crate) enum WriteError {
    Storage(StorageError),
    /// The body has failed, or was cancelled.
    Body(io::Error),
}

/// Writes a snapshot, and returns its ID. `head` is the state of the machine, and `body` writes the state of
/// the application. A snapshot without a body consists of just the head, with no prefix. The ID includes a
/// size and a digest, so it is computed while writing, starting from `empty_id`.
pub(crate) fn write(
    writer: Box<dyn SnapshotWriter>,
    empty_id: SnapshotId,
    head: &[u8],
    body: Option<impl FnOnce(&mut dyn Write) -> io::Result<()>>,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<SnapshotId, WriteError> {
    let mut file = SnapshotFile { writer, written: empty_id, is_cancelled, failure: None };
    let result = match body {
        Some(body) => file.write_with_body(head, body),
        None => file.write_all(head),
    };

    // The body may have ignored or wrapped an error of the storage, so that error is checked first.
    if let Some(failure) = file.failure {
        return Err(WriteError::Storage(failure));
    }
    result.map_err(WriteError::Body)?;

    file.writer.finish(file.written).map_err(WriteError::Storage)?;
    Ok(file.written)
}

/// Passes bytes to a [`SnapshotWriter`], and computes their ID.
struct SnapshotFile<'c> {
    writer: Box<dyn SnapshotWriter>,
    /// The ID of the bytes that were written so far.
    written: SnapshotId,
    is_cancelled: &'c dyn Fn() -> bool,
    /// The first error of the storage. All later writes fail too.
    failure: Option<StorageError>,
}

impl SnapshotFile<'_> {
    /// Writes the prefix and the head, and then the compressed bytes that `body` produces.
    fn write_with_body(
        &mut self,
        head: &[u8],
        body: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<()> {
        let length = u32::try_from(head.len()).map_err(io::Error::other)?;
        self.write_all([*MAGIC, length.to_le_bytes()].as_flattened())?;
        self.write_all(head)?;

        let mut frame = FrameEncoder::with_frame_info(frame_info(), self);
        body(&mut frame)?;
        frame.finish().map_err(io::Error::other)?;
        Ok(())
    }
}

impl Write for SnapshotFile<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let aborted = || io::Error::new(ErrorKind::BrokenPipe, "the snapshot is given up");
        if self.failure.is_some() || (self.is_cancelled)() {
            return Err(aborted());
        }

        if let Err(failure) = self.writer.write(bytes) {
            self.failure = Some(failure);
            return Err(aborted());
        }
        self.written = self.written.followed_by(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The head of a snapshot, and its body if it has one.
pub(crate) type Loaded = (Vec<u8>, Option<StoredBody>);

/// Reads the machine's part of a snapshot (the head) into memory. If the snapshot has a body, also returns a
/// handle for reading the body later. Returns `None` if the stored snapshot is incomplete.
pub(crate) fn load(
    snapshot_id: SnapshotId,
    reader: Box<dyn SnapshotReader>,
) -> Result<Option<Loaded>, StorageError> {
    let size = usize::try_from(snapshot_id.size_bytes).unwrap_or(usize::MAX);
    let Some(prefix) = read_exactly(&*reader, 0, PREFIX_BYTES.min(size))? else { return Ok(None) };

    let Some(head_bytes) = head_length(&prefix) else {
        // The snapshot has no body, so all of it is the head.
        let Some(stored) = read_exactly(&*reader, 0, size)? else { return Ok(None) };
        return Ok(Some((unpack(snapshot_id, stored)?, None)));
    };
    if head_bytes > size - PREFIX_BYTES {
        return Err(StorageError::damaged("the head of a snapshot is longer than the snapshot"));
    }

    let Some(head) = read_exactly(&*reader, PREFIX_BYTES as u64, head_bytes)? else { return Ok(None) };
    let body = StoredBody { snapshot_id, offset: PREFIX_BYTES + head_bytes, reader };
    Ok(Some((head, Some(body))))
}

/// Returns the length of the head, from the prefix of a snapshot. Returns `None` if the snapshot has no
/// prefix, and so no body.
fn head_length(prefix: &[u8]) -> Option<usize> {
    let length = prefix.strip_prefix(MAGIC)?.try_into().ok()?;
    Some(u32::from_le_bytes(length) as usize)
}

/// Reads `len` bytes, or returns `None` if the snapshot ends before.
fn read_exactly(
    reader: &dyn SnapshotReader,
    offset: u64,
    len: usize,
) -> Result<Option<Vec<u8>>, StorageError> {
    let bytes = reader.read(offset, len)?;
    Ok((bytes.len() == len).then_some(bytes))
}

/// The body of a snapshot, which stays readable as long as this value exists.
#[derive(derive_more::Debug)]
#[debug("StoredBody({:?})", self.snapshot_id)]
pub struct StoredBody {
    snapshot_id: SnapshotId,
    offset: usize,
    reader: Box<dyn SnapshotReader>,
}

impl StoredBody {
    /// Calls `consume` with a reader of the decompressed body, and returns the result of `consume`. The
    /// reader verifies the digest of the snapshot. If the snapshot is damaged, the reader fails before it
    /// returns the last bytes.
    ///
    /// # Errors
    /// The snapshot is damaged or cannot be read, or `is_cancelled` has returned true. The error is returned
    /// even if `consume` has ignored it.
    pub fn read<T>(
        &self,
        is_cancelled: &dyn Fn() -> bool,
        consume: impl FnOnce(&mut dyn Read) -> T,
    ) -> Result<T, StorageError> {
        let mut consume = Some(consume);
        let mut result = None;
        self.read_once(is_cancelled, &mut |body| result = consume.take().map(|consume| consume(body)))?;
        Ok(result.expect("the body was consumed"))
    }

    /// Is not generic, so that the decompression is not compiled again in each program.
    fn read_once(
        &self,
        is_cancelled: &dyn Fn() -> bool,
        consume: &mut dyn FnMut(&mut dyn Read),
    ) -> Result<(), StorageError> {
        let empty_id = SnapshotId::new(self.snapshot_id.last_included, 0).in_group(self.snapshot_id.group);
        let mut chunks = Chunks {
            body: self,
            is_cancelled,
            read_so_far: empty_id,
            chunk: Cursor::default(),
            failure: None,
        };

        // The bytes before the body are read and discarded, because the digest covers the whole snapshot. An
        // error can be ignored here, because `chunks.failure` records it.
        let bytes_before_body = self.offset as u64;
        let _ = io::copy(&mut chunks.by_ref().take(bytes_before_body), &mut io::sink());

        consume(&mut FrameDecoder::new(&mut chunks));
        chunks.failure.map_or(Ok(()), Err)
    }
}

/// Reads a whole snapshot chunk by chunk, and verifies its digest.
struct Chunks<'b> {
    body: &'b StoredBody,
    is_cancelled: &'b dyn Fn() -> bool,
    /// The ID of the bytes that were read so far.
    read_so_far: SnapshotId,
    chunk: Cursor<Vec<u8>>,
    failure: Option<StorageError>,
}

impl Chunks<'_> {
    /// Replaces the current chunk by the next `len` bytes of the snapshot. Fails if the snapshot is
    /// truncated, or if this is the last chunk and the digest does not match.
    fn read_next(&mut self, len: usize) -> Result<(), StorageError> {
        if (self.is_cancelled)() {
            return Err(StorageError::new("the snapshot is given up"));
        }

        let chunk = self.body.reader.read(self.read_so_far.size_bytes, len)?;
        let with_chunk = self.read_so_far.followed_by(&chunk);
        let is_truncated = chunk.is_empty();
        let is_last = with_chunk.size_bytes >= self.body.snapshot_id.size_bytes;

        // The digest is known only at the end. Withholding the last chunk keeps the application from
        // completing a restore from damaged bytes.
        // Rule storage.body.digest: The last bytes of a body are read only if the snapshot matches its ID.
        if is_truncated || (is_last && with_chunk != self.body.snapshot_id) {
            return Err(StorageError::damaged("the snapshot does not match its digest"));
        }

        self.read_so_far = with_chunk;
        self.chunk = Cursor::new(chunk);
        Ok(())
    }
}

impl Read for Chunks<'_> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let unread_bytes = self.body.snapshot_id.size_bytes.saturating_sub(self.read_so_far.size_bytes);
        let is_chunk_used_up = self.chunk.fill_buf()?.is_empty();
        let needs_next_chunk = unread_bytes > 0 && is_chunk_used_up;
        if self.failure.is_none() && needs_next_chunk {
            let chunk_bytes = unread_bytes.min(CHUNK_BYTES as u64) as usize;
            self.failure = self.read_next(chunk_bytes).err();
        }

        // After a failure, every read returns the same error.
        match &self.failure {
            Some(failure) => Err(io::Error::other(failure.clone())),
            None => self.chunk.read(bytes),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::{MemoryDisk, Storage};
    use quorate::{GroupId, Position};
    use std::sync::Arc;

    /// Stores a snapshot, and returns it with its bytes.
    fn store(body: &[u8], is_cancelled: bool) -> Option<(SnapshotId, Vec<u8>)> {
        let mut storage = MemoryDisk::default().open();
        let writer = storage.begin_snapshot(GroupId::default(), Position::ORIGIN, 0).expect("there is space");
        let empty_id = SnapshotId::new(Position::ORIGIN, 0);
        let body = |to: &mut dyn Write| to.write_all(body);
        let snapshot_id = write(writer, empty_id, b"head", Some(body), &|| is_cancelled).ok()?;
        Some((snapshot_id, storage.read_snapshot(snapshot_id, 0, usize::MAX >> 1).expect("it is intact")?))
    }

    fn read_body(snapshot_id: SnapshotId, stored: &[u8]) -> Result<Vec<u8>, StorageError> {
        let (head, body) = load(snapshot_id, Box::new(Arc::new(stored.to_vec())))?.expect("it is complete");
        assert_eq!(head, b"head");

        let mut bytes = Vec::new();
        body.expect("it has a body").read(&|| false, |body| drop(body.read_to_end(&mut bytes)))?;
        Ok(bytes)
    }

    #[test]
    fn snapshot_has_its_golden_bytes() {
        let (snapshot_id, stored) = store(b"body", false).expect("it is not cancelled");
        assert_eq!(stored[..16], *b"qbdy\x04\0\0\0head\x04\x22\x4d\x18");
        assert_eq!(read_body(snapshot_id, &stored).expect("it is intact"), b"body");
    }

    #[test]
    fn damaged_body_is_reported_although_its_reader_ignores_errors() {
        let mut rng = quorate::Rng::new(1);
        let body: Vec<u8> = (0..CHUNK_BYTES + 9).map(|_| rng.next() as u8).collect();
        let (snapshot_id, mut stored) = store(&body, false).expect("it is written");
        assert!(read_body(snapshot_id, &stored).expect("it is intact") == body);

        stored[1000] ^= 1;
        assert!(read_body(snapshot_id, &stored).is_err_and(|error| error.is_damaged()));
    }

    #[test]
    fn cancelled_snapshot_does_not_exist() {
        assert_eq!(store(b"body", true), None);
    }
}
