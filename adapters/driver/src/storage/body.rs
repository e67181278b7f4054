//! Snapshots of a state that lives outside its machine, and may be larger than memory.
//!
//! Such a snapshot is [`MAGIC`], the length of its *head* (u32, little-endian), the head, and the *body* as
//! an LZ4 frame. The machine writes and loads the head. The body is streamed from the application and to it.

use std::io::{self, BufRead, Cursor, ErrorKind, Read, Write};

use lz4_flex::frame::{FrameDecoder, FrameEncoder};
use quorate::SnapshotId;

use super::{SnapshotWriter, StorageError};
use crate::storage::compression::{frame_info, unpack};

/// The encoding of a state begins with its version, a smaller number, and an LZ4 frame begins otherwise too.
const MAGIC: &[u8; 4] = b"qbdy";
const PREFIX_BYTES: usize = MAGIC.len() + 4;
/// Bytes of a body that are read at once.
const CHUNK_BYTES: usize = 1 << 20;

/// Writes a body. It may take long.
pub(crate) type Body = Box<dyn FnOnce(&mut dyn Write) -> io::Result<()> + Send>;

/// Writes a snapshot, whose ID begins as `empty`. Returns `None` if the body has failed, which has reported
/// that itself, or if `is_cancelled` has returned true.
pub(crate) fn write(
    writer: Box<dyn SnapshotWriter>,
    empty: SnapshotId,
    head: &[u8],
    body: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<Option<SnapshotId>, StorageError> {
    let length = u32::try_from(head.len()).map_err(StorageError::new)?;
    let mut stored = Stored { writer, written: empty, is_cancelled, failure: None };
    let written = stored.write_all(&[MAGIC, &length.to_le_bytes(), head].concat()).and_then(|()| {
        let mut frame = FrameEncoder::with_frame_info(frame_info(), &mut stored);
        body(&mut frame)?;
        frame.finish().map(drop).map_err(io::Error::other)
    });
    match (stored.failure, written) {
        (Some(failure), _) => Err(failure),
        (None, Ok(())) => stored.writer.finish(stored.written).map(|()| Some(stored.written)),
        (None, Err(_)) => Ok(None),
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

/// Returns what the machine has encoded: the head, or the whole of a snapshot without a body. `read` returns
/// stored bytes by offset and length. The result is `None` if some are missing.
pub(crate) fn read_head(
    of: SnapshotId,
    mut read: impl FnMut(u64, usize) -> Result<Option<Vec<u8>>, StorageError>,
) -> Result<Option<Vec<u8>>, StorageError> {
    let size = usize::try_from(of.size_bytes).unwrap_or(usize::MAX);
    let mut read = |offset, len| Ok::<_, StorageError>(read(offset, len)?.filter(|bytes| bytes.len() == len));
    let Some(prefix) = read(0, PREFIX_BYTES.min(size))? else { return Ok(None) };
    match head_bytes(&prefix) {
        Some(len) if len <= size - PREFIX_BYTES => read(PREFIX_BYTES as u64, len),
        Some(_) => Err(StorageError::damaged("the head of a snapshot is longer than the snapshot")),
        None => read(0, size)?.map(|stored| unpack(of, stored)).transpose(),
    }
}

fn head_bytes(prefix: &[u8]) -> Option<usize> {
    Some(u32::from_le_bytes(prefix.strip_prefix(MAGIC)?.try_into().ok()?) as usize)
}

/// Returns a reader of the body. `read` is as in [`read_head`]. The reader fails before its end if the
/// snapshot is damaged.
pub(crate) fn open(
    of: SnapshotId,
    read: impl FnMut(u64, usize) -> io::Result<Vec<u8>>,
) -> io::Result<impl BufRead> {
    let passed = SnapshotId::new(of.last_included, 0).in_group(of.group);
    let (mut chunks, mut prefix) = (Chunks { of, passed, read, chunk: Cursor::default() }, [0; PREFIX_BYTES]);
    chunks.read_exact(&mut prefix)?;
    let head = head_bytes(&prefix).ok_or_else(|| io::Error::other("the snapshot has no body"))?;
    io::copy(&mut chunks.by_ref().take(head as u64), &mut io::sink())?;
    Ok(FrameDecoder::new(chunks))
}

struct Chunks<R> {
    of: SnapshotId,
    /// The ID of the bytes that were read so far.
    passed: SnapshotId,
    read: R,
    chunk: Cursor<Vec<u8>>,
}

impl<R: FnMut(u64, usize) -> io::Result<Vec<u8>>> Read for Chunks<R> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let left = self.of.size_bytes.saturating_sub(self.passed.size_bytes);
        if left > 0 && self.chunk.fill_buf()?.is_empty() {
            let chunk = (self.read)(self.passed.size_bytes, left.min(CHUNK_BYTES as u64) as usize)?;
            let passed = self.passed.followed_by(&chunk);
            // Rule storage.body.digest: The last bytes of a body are read only if the snapshot matches its
            // ID.
            if chunk.is_empty() || passed.size_bytes >= self.of.size_bytes && passed != self.of {
                return Err(io::Error::new(ErrorKind::InvalidData, "the snapshot does not match its digest"));
            }
            (self.passed, self.chunk) = (passed, Cursor::new(chunk));
        }
        self.chunk.read(bytes)
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;
    use crate::{MemoryDisk, Storage};
    use quorate::{GroupId, Position};

    /// Stores a snapshot, and returns it with its bytes.
    fn store(body: &[u8], is_cancelled: bool) -> Option<(SnapshotId, Vec<u8>)> {
        let mut storage = MemoryDisk::default().open();
        let writer = storage.begin_snapshot(GroupId::default(), Position::ORIGIN, 0).expect("there is space");
        let empty = SnapshotId::new(Position::ORIGIN, 0);
        let of = write(writer, empty, b"head", |sink| sink.write_all(body), &|| is_cancelled);
        let of = of.expect("there is space")?;
        Some((of, storage.read_snapshot(of, 0, usize::MAX >> 1).expect("it is intact")?))
    }

    fn read_body(of: SnapshotId, stored: &[u8]) -> io::Result<Vec<u8>> {
        let mut body = Vec::new();
        open(of, |offset, len| Ok(stored[offset as usize..][..len].to_vec()))?.read_to_end(&mut body)?;
        Ok(body)
    }

    #[test]
    fn snapshot_has_its_golden_bytes() {
        let (of, stored) = store(b"body", false).expect("it is not cancelled");
        assert_eq!(stored[..16], *b"qbdy\x04\0\0\0head\x04\x22\x4d\x18");
        assert_eq!(read_body(of, &stored).expect("it is intact"), b"body");
    }

    #[test]
    fn head_is_read_without_the_body() {
        let mut rng = quorate::Rng::new(1);
        let body: Vec<u8> = (0..CHUNK_BYTES + 9).map(|_| rng.next() as u8).collect();
        let (of, mut stored) = store(&body, false).expect("it is written");
        let head = read_head(of, |offset, len| {
            assert!(len <= PREFIX_BYTES);
            Ok(Some(stored[offset as usize..][..len].to_vec()))
        });
        assert_eq!(head.expect("it is intact").as_deref(), Some(&b"head"[..]));
        assert!(read_body(of, &stored).expect("it is intact") == body);
        stored[1000] ^= 1;
        assert!(read_body(of, &stored).is_err());
    }

    #[test]
    fn cancelled_snapshot_does_not_exist() {
        assert_eq!(store(b"body", true), None);
    }
}
