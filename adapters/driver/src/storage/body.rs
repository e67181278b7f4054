//! Snapshots of a state that lives outside its machine, and may be larger than memory.
//!
//! Such a snapshot is [`MAGIC`], the length of its *head* (u32, little-endian), the head, and the *body* as
//! an LZ4 frame. The machine writes and loads the head. The body is streamed from the application and to it.

use std::io::{self, BufRead, Cursor, ErrorKind, Read, Write};

use lz4_flex::frame::{FrameDecoder, FrameEncoder};
use quorate::SnapshotId;

use super::compression::{frame_info, unpack};
use super::{SnapshotReader, SnapshotWriter, StorageError};

/// Marks a snapshot with a body. Any other one begins with a small version number, or is an LZ4 frame.
const MAGIC: &[u8; 4] = b"qbdy";
const PREFIX_BYTES: usize = MAGIC.len() + 4;
/// Bytes of a body that are read at once.
const CHUNK_BYTES: usize = 1 << 20;

/// Writes a body. It may take long.
pub type Body = Box<dyn FnOnce(&mut dyn Write) -> io::Result<()> + Send>;

/// Why a snapshot was not written.
#[derive(Debug)]
pub(crate) enum WriteError {
    Storage(StorageError),
    /// The body has failed, or was cancelled.
    Body(io::Error),
}

/// Writes a snapshot, whose ID begins as `empty`. Without a body, it is only the head.
pub(crate) fn write(
    writer: Box<dyn SnapshotWriter>,
    empty: SnapshotId,
    head: &[u8],
    body: Option<impl FnOnce(&mut dyn Write) -> io::Result<()>>,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<SnapshotId, WriteError> {
    let mut stored = Stored { writer, written: empty, is_cancelled, failure: None };
    let write = || {
        let Some(body) = body else { return stored.write_all(head) };
        let length = u32::try_from(head.len()).map_err(io::Error::other)?;
        stored.write_all(&[MAGIC, &length.to_le_bytes(), head].concat())?;
        let mut frame = FrameEncoder::with_frame_info(frame_info(), &mut stored);
        body(&mut frame)?;
        frame.finish().map(drop).map_err(io::Error::other)
    };
    match (write(), stored.failure) {
        (_, Some(failure)) => Err(WriteError::Storage(failure)),
        (Ok(()), None) => {
            stored.writer.finish(stored.written).map(|()| stored.written).map_err(WriteError::Storage)
        }
        (Err(error), None) => Err(WriteError::Body(error)),
    }
}

/// Computes the ID of what passes through.
struct Stored<'c> {
    writer: Box<dyn SnapshotWriter>,
    written: SnapshotId,
    is_cancelled: &'c dyn Fn() -> bool,
    failure: Option<StorageError>,
}

impl Write for Stored<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.failure.is_none() && !(self.is_cancelled)() {
            self.failure = self.writer.write(bytes).err();
            self.written = self.written.followed_by(bytes);
            if self.failure.is_none() {
                return Ok(bytes.len());
            }
        }
        Err(io::Error::new(ErrorKind::BrokenPipe, "the snapshot is given up"))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// What the machine has encoded, and the body if there is one.
pub(crate) type Loaded = (Vec<u8>, Option<StoredBody>);

/// Reads the head of a snapshot. Returns `None` if bytes are missing.
pub(crate) fn load(of: SnapshotId, reader: Box<dyn SnapshotReader>) -> Result<Option<Loaded>, StorageError> {
    let size = usize::try_from(of.size_bytes).unwrap_or(usize::MAX);
    let read = |offset, len| reader.read(offset, len).map(|bytes| Some(bytes).filter(|it| it.len() == len));
    let Some(prefix) = read(0, PREFIX_BYTES.min(size))? else { return Ok(None) };
    let length = prefix.strip_prefix(MAGIC).and_then(|length| length.try_into().ok());
    match length.map(|length| u32::from_le_bytes(length) as usize) {
        Some(len) if len <= size - PREFIX_BYTES => {
            let head = read(PREFIX_BYTES as u64, len)?;
            Ok(head.map(|head| (head, Some(StoredBody { of, offset: PREFIX_BYTES + len, reader }))))
        }
        Some(_) => Err(StorageError::damaged("the head of a snapshot is longer than the snapshot")),
        None => read(0, size)?.map(|stored| Ok((unpack(of, stored)?, None))).transpose(),
    }
}

/// The body of a snapshot, which stays readable as long as this value exists.
pub struct StoredBody {
    of: SnapshotId,
    offset: usize,
    reader: Box<dyn SnapshotReader>,
}

impl StoredBody {
    /// Lets a function read the body. Its reads fail before the end if the snapshot is damaged.
    ///
    /// # Errors
    /// Such a read has failed or `is_cancelled`, whatever the function has made of that.
    pub fn read<T>(
        &self,
        is_cancelled: &dyn Fn() -> bool,
        read: impl FnOnce(&mut dyn Read) -> T,
    ) -> Result<T, StorageError> {
        let passed = SnapshotId::new(self.of.last_included, 0).in_group(self.of.group);
        let mut chunks = Chunks { body: self, is_cancelled, passed, chunk: Cursor::default(), failure: None };
        // `chunks` keeps the failure.
        let _ = io::copy(&mut chunks.by_ref().take(self.offset as u64), &mut io::sink());
        let result = read(&mut FrameDecoder::new(&mut chunks));
        chunks.failure.map_or(Ok(result), Err)
    }
}

impl std::fmt::Debug for StoredBody {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "StoredBody({:?})", self.of)
    }
}

struct Chunks<'b> {
    body: &'b StoredBody,
    is_cancelled: &'b dyn Fn() -> bool,
    /// The ID of the bytes that were read so far.
    passed: SnapshotId,
    chunk: Cursor<Vec<u8>>,
    failure: Option<StorageError>,
}

impl Chunks<'_> {
    fn read_next(&mut self, len: usize) -> Result<(), StorageError> {
        if (self.is_cancelled)() {
            return Err(StorageError::new("the snapshot is given up"));
        }
        let (of, chunk) = (self.body.of, self.body.reader.read(self.passed.size_bytes, len)?);
        let passed = self.passed.followed_by(&chunk);
        // Rule storage.body.digest: The last bytes of a body are read only if the snapshot matches its ID.
        if chunk.is_empty() || passed.size_bytes >= of.size_bytes && passed != of {
            return Err(StorageError::damaged("the snapshot does not match its digest"));
        }
        (self.passed, self.chunk) = (passed, Cursor::new(chunk));
        Ok(())
    }
}

impl Read for Chunks<'_> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let left = self.body.of.size_bytes.saturating_sub(self.passed.size_bytes);
        if self.failure.is_none() && left > 0 && self.chunk.fill_buf()?.is_empty() {
            self.failure = self.read_next(left.min(CHUNK_BYTES as u64) as usize).err();
        }
        self.failure.clone().map_or_else(|| self.chunk.read(bytes), |failure| Err(io::Error::other(failure)))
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
        let (empty, body) = (SnapshotId::new(Position::ORIGIN, 0), |to: &mut dyn Write| to.write_all(body));
        let of = write(writer, empty, b"head", Some(body), &|| is_cancelled).ok()?;
        Some((of, storage.read_snapshot(of, 0, usize::MAX >> 1).expect("it is intact")?))
    }

    fn read_body(of: SnapshotId, stored: &[u8]) -> Result<Vec<u8>, StorageError> {
        let (head, body) = load(of, Box::new(Arc::new(stored.to_vec())))?.expect("it is complete");
        assert_eq!(head, b"head");
        let mut bytes = Vec::new();
        body.expect("it has a body")
            .read(&|| false, |body| drop(body.read_to_end(&mut bytes)))
            .map(|()| bytes)
    }

    #[test]
    fn snapshot_has_its_golden_bytes() {
        let (of, stored) = store(b"body", false).expect("it is not cancelled");
        assert_eq!(stored[..16], *b"qbdy\x04\0\0\0head\x04\x22\x4d\x18");
        assert_eq!(read_body(of, &stored).expect("it is intact"), b"body");
    }

    #[test]
    fn damaged_body_is_reported_although_its_reader_ignores_errors() {
        let mut rng = quorate::Rng::new(1);
        let body: Vec<u8> = (0..CHUNK_BYTES + 9).map(|_| rng.next() as u8).collect();
        let (of, mut stored) = store(&body, false).expect("it is written");
        assert!(read_body(of, &stored).expect("it is intact") == body);
        stored[1000] ^= 1;
        assert!(read_body(of, &stored).is_err_and(|error| error.is_damaged()));
    }

    #[test]
    fn cancelled_snapshot_does_not_exist() {
        assert_eq!(store(b"body", true), None);
    }
}
