//! Reads snapshots, and writes new ones while the log is used.

use std::fmt;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::error::{Error, is_full};
use crate::files::{DataFile, Directory, SYNC_INTERVAL_BYTES};
use crate::format::HeaderError;
use crate::names;
use crate::options::{Identity, SnapshotId};
use crate::preallocation::Preallocation;
use crate::sectors::{self, Sectors};
use crate::snapshot_index::SnapshotIndex;

/// Bytes buffered before a write.
const BUFFER_BYTES: usize = 1 << 16;

/// Checks that the header of a file names the snapshot `id`. Returns `None` if the header names another
/// snapshot or is damaged. Fails if the file has another owner or format version.
pub(crate) fn check_header(
    path: &Path,
    file: &dyn DataFile,
    identity: Identity,
    id: SnapshotId,
) -> Result<Option<()>, Error> {
    match sectors::read_header(file).map_err(|source| Error::io(path, source))? {
        Ok((found, _)) if found != identity => {
            Err(Error::IdentityMismatch { file: path.into(), found, expected: identity })
        }
        Ok((_, found)) => Ok((found == id).then_some(())),
        Err(HeaderError::Version(found)) => Err(Error::Version { file: path.into(), found }),
        Err(HeaderError::Damaged) => Ok(None),
    }
}

/// Reads a snapshot. The reader can run on another thread, and keeps working after the log has deleted the
/// snapshot.
pub struct SnapshotReader {
    path: PathBuf,
    file: Arc<dyn DataFile>,
    identity: Identity,
    id: SnapshotId,
    durable_bytes: u64,
}

impl SnapshotReader {
    pub(crate) fn open(
        directory: &dyn Directory,
        name: &str,
        identity: Identity,
        id: SnapshotId,
        durable_bytes: u64,
    ) -> Result<Self, Error> {
        let path = directory.path().join(name);
        let file = directory.open(name).map_err(|source| match source.kind() {
            io::ErrorKind::NotFound => Error::SnapshotNotFound(id),
            _ => Error::io(&path, source),
        })?;

        match check_header(&path, &*file, identity, id)? {
            Some(()) => Ok(Self { path, file, identity, id, durable_bytes }),
            None => Err(Error::Corrupt {
                file: path,
                offset: 0,
                evidence: "the header of the snapshot is damaged",
            }),
        }
    }

    /// Reads up to `bytes` bytes at `offset`, and verifies their checksums. Stops at the end of the part that
    /// was durable when the snapshot was opened.
    pub fn read(&self, offset: u64, bytes: usize) -> Result<Vec<u8>, Error> {
        let length = self.durable_bytes.saturating_sub(offset).min(bytes as u64) as usize;
        let result = sectors::read(&*self.file, self.identity, self.id, offset, length);
        let evidence = "a sector of the snapshot is damaged";
        result.map_err(|source| Error::io(&self.path, source))?.map_err(|offset| Error::Corrupt {
            file: self.path.clone(),
            offset,
            evidence,
        })
    }
}

impl fmt::Debug for SnapshotReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SnapshotReader({})", self.path.display())
    }
}

/// Runs `write`. If the disk is full, deletes the reserve file and runs `write` once more.
pub(crate) fn retry_with_reserve<T>(
    preallocated: &Preallocation,
    mut write: impl FnMut() -> io::Result<T>,
) -> io::Result<T> {
    let written = write();
    if !written.as_ref().is_err_and(is_full) {
        return written;
    }

    let has_released = preallocated.release_reserve();
    if has_released { write() } else { written }
}

/// Writes a new snapshot. Call [`finish`](Self::finish) after the last byte. Dropping the writer earlier
/// deletes the file.
///
/// The writer can run on another thread. An error does not affect the log, and the snapshot can be written
/// again. The directory stays locked until the writer is dropped. While the directory is deleted or moved,
/// writes fail with [`io::ErrorKind::NotFound`].
pub struct SnapshotWriter {
    directory: Arc<dyn Directory>,
    preallocated: Arc<Preallocation>,
    snapshots: Arc<SnapshotIndex>,
    identity: Identity,
    /// `size` and `digest` are 0 until the snapshot is finished.
    id: SnapshotId,
    /// Temporary file name.
    name: String,
    file: Arc<dyn DataFile>,
    sectors: Sectors,
    buffer: Vec<u8>,
}

impl SnapshotWriter {
    pub(crate) fn create(
        directory: Arc<dyn Directory>,
        preallocated: Arc<Preallocation>,
        snapshots: Arc<SnapshotIndex>,
        identity: Identity,
        id: SnapshotId,
    ) -> Result<Self, Error> {
        let name = names::unfinished("snapshot", directory.random());
        let file = retry_with_reserve(&preallocated, || directory.create(&name));
        let file = file.map_err(|source| Error::io(&directory.path().join(&name), source))?;
        let sectors = Sectors::new(identity, id.group, id.term, id.index);
        Ok(Self { directory, preallocated, snapshots, identity, id, name, file, sectors, buffer: Vec::new() })
    }

    /// Makes the snapshot durable. Returns its ID, which includes the size and this digest.
    pub fn finish(mut self, digest: u64) -> Result<SnapshotId, Error> {
        self.id.digest = digest;
        let finished = self.finish_file();
        finished.map_err(|source| Error::io(&self.directory.path().join(&self.name), source))
    }

    /// Writes the buffered bytes and the header, syncs the file, and gives it its final name.
    fn finish_file(&mut self) -> io::Result<SnapshotId> {
        self.flush()?;
        let id = SnapshotId { size: self.sectors.bytes, ..self.id };
        retry_with_reserve(&self.preallocated, || sectors::write_header(&*self.file, self.identity, id))?;
        self.file.sync()?;

        let name = names::snapshot(id);
        // If a snapshot with this ID exists already, it is not replaced, because it may be in use.
        if self.directory.file_bytes(&name).is_err() {
            self.directory.rename(&self.name, &name)?;
        }
        self.directory.sync()?;

        self.snapshots.add(id);
        Ok(id)
    }
}

impl Write for SnapshotWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.buffer.len() >= BUFFER_BYTES {
            self.flush()?;
        }

        // Accepts at most `BUFFER_BYTES` per call, so that the buffer stays bounded. The caller writes the
        // remaining bytes with another call.
        let accepted = &bytes[..bytes.len().min(BUFFER_BYTES)];
        self.buffer.extend_from_slice(accepted);
        Ok(accepted.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        // Rule disk.snapshot.lost: A snapshot that has begun does not go on in a deleted or moved directory.
        if self.directory.is_lost() {
            let lost = Error::Lost { directory: self.directory.path().into() };
            return Err(io::Error::new(io::ErrorKind::NotFound, lost));
        }

        let synced_intervals = self.sectors.bytes / SYNC_INTERVAL_BYTES;
        retry_with_reserve(&self.preallocated, || self.sectors.append(&*self.file, &self.buffer))?;
        self.buffer.clear();

        // Syncs whenever the size crosses a multiple of `SYNC_INTERVAL_BYTES`. A single large sync at the end
        // would delay the writes of the log.
        if self.sectors.bytes / SYNC_INTERVAL_BYTES > synced_intervals {
            self.file.sync()?;
        }
        Ok(())
    }
}

impl fmt::Debug for SnapshotWriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotWriter")
            .field("group", &self.id.group)
            .field("term", &self.id.term)
            .field("index", &self.id.index)
            .finish_non_exhaustive()
    }
}

impl Drop for SnapshotWriter {
    fn drop(&mut self) {
        // This fails harmlessly if the file was renamed by `finish`. After any other failure, the file is
        // deleted when the log is next opened.
        let _ = self.directory.remove(&self.name);
    }
}
