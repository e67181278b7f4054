//! The file system operations that the log needs.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::anchor::{Anchor, Comparison};
use crate::direct::{DirectFile, Writes};
use crate::directory::check_no_foreign_file;
use crate::error::{Error, is_out_of_descriptors};
use crate::names;
use crate::system::{self, open_directory, private_directory, private_file};

/// [`replace_file`] leaves a spare file for its next call. The spare file is this many bytes longer than the
/// current content, so that the content can grow even on a full disk.
const SPARE_BYTES: usize = 1 << 10;

/// Bytes of a large file to write between two syncs. The disk writes all queued bytes before the next record
/// of the log, so a single sync at the end of the file would delay the log by hundreds of milliseconds.
pub(crate) const SYNC_INTERVAL_BYTES: u64 = 1 << 20;

/// Maximum size of one write through the page cache. Larger writes create large folios on ext4, and each
/// later sync of a single sector then walks a whole folio.
const CACHED_WRITE_BYTES: usize = 64 << 10;

/// A directory. Tests use one in memory that crashes and fails.
///
/// Only `list`, `create`, `open` and `open_direct` need a file descriptor.
pub(crate) trait Directory: Send + Sync {
    fn path(&self) -> &Path;
    /// Returns true while the path leads to nothing, or to another directory.
    fn is_lost(&self) -> bool;
    /// All file names, in any order.
    fn list(&self) -> io::Result<Vec<String>>;
    /// Creates an empty file. Fails if the name exists.
    fn create(&self, name: &str) -> io::Result<Arc<dyn DataFile>>;
    fn open(&self, name: &str) -> io::Result<Arc<dyn DataFile>>;
    /// Opens a file for [`DataFile::write_durably`] or for [`DataFile::write_uncached`].
    fn open_direct(&self, name: &str, writes: Writes) -> io::Result<Arc<dyn DataFile>>;
    fn file_bytes(&self, name: &str) -> io::Result<u64>;
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Makes created, renamed and removed names durable.
    fn sync(&self) -> io::Result<()>;
    /// Bytes that the files can still grow by.
    fn free_bytes(&self) -> io::Result<u64>;
    fn random(&self) -> u64;
    /// Reads a clock that never goes back.
    fn now(&self) -> Duration;
    /// Returns false if [`spawn`](Self::spawn) runs its job at once, on the thread of the caller.
    fn has_threads(&self) -> bool;
    /// Runs a job in the background.
    fn spawn(&self, job: Box<dyn FnOnce() + Send>) -> io::Result<()>;
}

/// An open file of a [`Directory`]. All offsets are in bytes from its start.
pub(crate) trait DataFile: Send + Sync {
    fn len(&self) -> io::Result<u64>;
    /// Returns true while `path` leads to nothing, or to another file.
    fn is_lost(&self, path: &Path) -> bool;
    /// Reads until the buffer is full or the file ends. Returns the number of bytes.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize>;
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Grows an empty file to `bytes` that read as zeros, and reserves their blocks without writing them.
    /// Fails on a file system that cannot do that.
    fn allocate(&self, bytes: u64) -> io::Result<()>;
    /// Makes written bytes and the length of the file durable.
    fn sync(&self) -> io::Result<()>;
    /// Writes [aligned](crate::direct::align) sectors, and makes them durable.
    fn write_durably(&self, sectors: &[u8], offset: u64) -> io::Result<()>;
    /// Writes aligned sectors without a sync. Bypasses the cache of the system if that is possible.
    fn write_uncached(&self, sectors: &[u8], offset: u64) -> io::Result<()>;
    /// Reads aligned sectors from the disk itself. Returns the number of bytes, or `None` if the system
    /// cannot bypass its cache.
    fn read_uncached(&self, sectors: &mut [u8], offset: u64) -> io::Result<Option<usize>>;
}

/// A directory of the operating system, locked by this process.
pub(crate) struct RealDirectory {
    path: PathBuf,
    usage: Arc<Usage>,
    /// `None` if the files are only read.
    anchor: Option<Anchor>,
    /// The lock file, which is unlocked when this value is dropped.
    lock: Option<File>,
}

/// Total size of all files in the directory, and its limit.
struct Usage {
    bytes: Mutex<u64>,
    max_bytes: u64,
}

impl Usage {
    fn release(&self, bytes: u64) {
        let mut used = locked(&self.bytes);
        *used = used.saturating_sub(bytes);
    }
}

/// Locks a count of bytes. Counts use a mutex, because some processors have no 64-bit atomics.
fn locked(bytes: &Mutex<u64>) -> MutexGuard<'_, u64> {
    bytes.lock().unwrap_or_else(PoisonError::into_inner)
}

impl RealDirectory {
    /// Creates the directory if necessary, locks it, and adds up the sizes of its files. Writes fail once the
    /// total size would exceed `max_bytes`.
    pub(crate) fn open(path: &Path, max_bytes: u64) -> Result<Self, Error> {
        let io = |source| Error::io(path, source);
        create_directory(path).map_err(io)?;
        check_no_foreign_file(path)?;

        let lock =
            private_file().create(true).read(true).append(true).open(path.join(names::LOCK)).map_err(io)?;
        lock.try_lock().map_err(|error| lock_error(error, path))?;
        sync_name(path).map_err(io)?;

        let mut bytes = 0;
        for entry in fs::read_dir(path).map_err(io)? {
            bytes += entry.and_then(|entry| entry.metadata()).map_err(io)?.len();
        }
        let usage = Arc::new(Usage { bytes: bytes.into(), max_bytes });

        let anchor = Anchor::new(path).map_err(io)?;
        Ok(Self { path: anchor.path().into(), usage, anchor: Some(anchor), lock: Some(lock) })
    }

    /// Opens a directory whose files are only read.
    pub(crate) fn open_read_only(path: &Path) -> Result<Self, Error> {
        let io = |source| Error::io(path, source);
        let lock = match File::open(path.join(names::LOCK)) {
            // A copy of a directory may lack the lock file.
            Err(error) if !is_out_of_descriptors(&error) && path.is_dir() => None,
            lock => Some(lock.map_err(io)?),
        };
        if let Some(lock) = &lock {
            // NFS grants an exclusive lock only on a file that is open for writing.
            lock.try_lock_shared().map_err(|error| lock_error(error, path))?;
        }

        let usage = Arc::new(Usage { bytes: 0.into(), max_bytes: 0 });
        Ok(Self { path: path.into(), usage, anchor: None, lock })
    }

    /// The path for the next call. No call may reach a directory that has replaced this one.
    fn current_path(&self) -> io::Result<PathBuf> {
        self.anchor.as_ref().map_or_else(|| Ok(self.path.clone()), Anchor::current_path)
    }

    fn open_file(&self, path: &Path) -> io::Result<RealFile> {
        let file = OpenOptions::new().read(true).write(self.anchor.is_some()).open(path)?;
        system::keep_contents(&file);
        let length_bytes = file.metadata()?.len();
        Ok(self.wrap(file, path, length_bytes))
    }

    fn wrap(&self, file: File, path: &Path, length_bytes: u64) -> RealFile {
        RealFile {
            comparison: Comparison::of(path, &file),
            file,
            direct: None,
            length_bytes: length_bytes.into(),
            usage: Arc::clone(&self.usage),
        }
    }
}

fn lock_error(error: TryLockError, directory: &Path) -> Error {
    match error {
        TryLockError::WouldBlock => Error::Locked { directory: directory.into() },
        TryLockError::Error(source) => Error::io(directory, source),
    }
}

impl Drop for RealDirectory {
    fn drop(&mut self) {
        // Unlocks explicitly. Merely closing the file would not release the lock while a starting child
        // process holds an inherited descriptor. An error is ignored, because the file is closed next anyway.
        if let Some(lock) = &self.lock {
            let _ = lock.unlock();
        }
    }
}

impl Directory for RealDirectory {
    fn path(&self) -> &Path {
        &self.path
    }

    fn is_lost(&self) -> bool {
        self.anchor.as_ref().is_some_and(Anchor::is_lost)
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let entries = fs::read_dir(self.current_path()?)?;
        entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DataFile>> {
        let path = self.current_path()?.join(name);
        let file = private_file().read(true).write(true).create_new(true).open(&path)?;
        Ok(Arc::new(self.wrap(file, &path, 0)))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DataFile>> {
        Ok(Arc::new(self.open_file(&self.current_path()?.join(name))?))
    }

    fn open_direct(&self, name: &str, writes: Writes) -> io::Result<Arc<dyn DataFile>> {
        let path = self.current_path()?.join(name);
        Ok(Arc::new(RealFile { direct: DirectFile::open(&path, writes)?, ..self.open_file(&path)? }))
    }

    fn file_bytes(&self, name: &str) -> io::Result<u64> {
        Ok(fs::metadata(self.current_path()?.join(name))?.len())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let directory = self.current_path()?;
        fs::rename(directory.join(from), directory.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let bytes = self.file_bytes(name)?;
        system::remove_file(&self.current_path()?.join(name), bytes)?;
        self.usage.release(bytes);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        self.anchor.as_ref().map_or(Ok(()), Anchor::sync)
    }

    fn free_bytes(&self) -> io::Result<u64> {
        let limit = self.usage.max_bytes.saturating_sub(*locked(&self.usage.bytes));
        Ok(limit.min(system::file_system_bytes(&self.current_path()?)?.free))
    }

    fn random(&self) -> u64 {
        getrandom::u64().expect("the operating system has random numbers")
    }

    fn now(&self) -> Duration {
        static START: LazyLock<Instant> = LazyLock::new(Instant::now);
        START.elapsed()
    }

    fn has_threads(&self) -> bool {
        true
    }

    fn spawn(&self, job: Box<dyn FnOnce() + Send>) -> io::Result<()> {
        std::thread::Builder::new().name("quorate-disk".into()).spawn(job).map(drop)
    }
}

/// Creates a data directory and its missing parents, unless it exists. The new names are durable. On Unix,
/// only its owner can use it.
///
/// # Errors
/// A call to the operating system failed.
pub fn create_directory(path: &Path) -> io::Result<()> {
    create_directory_with(private_directory(), path)
}

/// As [`create_directory`], with the permissions of a `builder`.
///
/// # Errors
/// A call to the operating system failed.
#[doc(hidden)]
pub fn create_directory_with(mut builder: fs::DirBuilder, path: &Path) -> io::Result<()> {
    let is_missing = |directory: &&Path| !directory.as_os_str().is_empty() && !directory.exists();
    let missing = Vec::from_iter(path.ancestors().take_while(is_missing));

    builder.recursive(true).create(path)?;
    missing.into_iter().try_for_each(sync_name)
}

/// Returns true if a path leads to a file or a directory.
///
/// [`Path::exists`] returns false after any error, so its caller may replace or skip data that are only out
/// of reach.
///
/// # Errors
/// The answer is unknown, for example because of a missing permission or a failing disk. The error names the
/// path.
pub fn exists(path: &Path) -> io::Result<bool> {
    path.try_exists().or_else(|error| match error.kind() {
        io::ErrorKind::NotADirectory => Ok(false),
        kind => Err(io::Error::new(kind, format!("cannot access {}: {error}", path.display()))),
    })
}

/// Makes the names in a directory durable.
///
/// # Errors
/// A call to the operating system failed.
pub fn sync_directory(path: &Path) -> io::Result<()> {
    open_directory(path)?.sync_all()
}

/// Makes the name of a directory durable, in a parent that may belong to another user or file system.
fn sync_name(directory: &Path) -> io::Result<()> {
    use io::ErrorKind::{InvalidInput, PermissionDenied, ReadOnlyFilesystem, Unsupported};
    match directory.canonicalize()?.parent().map_or(Ok(()), sync_directory) {
        // The parent is not readable, so sync the directory itself instead. On journaling file systems,
        // syncing a new directory also makes its name durable.
        Err(error) if error.kind() == PermissionDenied => sync_directory(directory),
        // The file system of the parent has no sync, like squashfs. So the directory is a mount point, whose
        // name is durable already, or else its own sync fails too.
        Err(error) if matches!(error.kind(), InvalidInput | ReadOnlyFilesystem | Unsupported) => {
            sync_directory(directory)
        }
        synced => synced,
    }
}

/// Replaces a small file atomically and durably. After a crash, it has either the old or the new content.
///
/// Each call leaves a spare file for the next one, so that a node can start on a full disk.
///
/// # Errors
/// A call to the operating system failed. The file may have the old or the new content. The content is
/// unchanged if the process was [out of descriptors](is_out_of_descriptors).
pub fn replace_file(directory: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    let anchor = Anchor::new(directory)?;
    let temporary = directory.join(format!("{name}.new"));

    // Overwrites the blocks of the spare file. Truncating the file first would free its blocks, and on a full
    // disk another writer could take them.
    let mut file = private_file().create(true).write(true).truncate(false).open(&temporary)?;
    file.write_all(bytes)?;
    file.set_len(bytes.len() as u64)?;
    file.sync_all()?;
    drop(file);

    fs::rename(&temporary, directory.join(name))?;
    anchor.sync()?;
    // A sync can take long enough for another directory to get this path.
    if anchor.is_lost() {
        return Ok(());
    }

    // Creates the spare file for the next call, in the space that the replaced file has just freed. A failure
    // is ignored, and only means that the next call needs free space.
    if let Ok(mut spare) = private_file().create(true).write(true).truncate(true).open(&temporary) {
        let _ = spare.write_all(&vec![0; bytes.len() + SPARE_BYTES]);
    }
    Ok(())
}

struct RealFile {
    file: File,
    comparison: Comparison,
    direct: Option<DirectFile>,
    length_bytes: Mutex<u64>,
    usage: Arc<Usage>,
}

impl RealFile {
    /// Writes directly, or else through the page cache. Returns what the write has achieved.
    fn write_sectors(&self, sectors: &[u8], offset: u64) -> io::Result<Writes> {
        if let Some(direct) = &self.direct {
            self.reserve_growth(offset + sectors.len() as u64)?;
            match direct.write(sectors, offset) {
                Ok(Some(())) => return Ok(direct.writes),
                // The file system refuses direct writes, so fall back to the page cache.
                Ok(None) => {}
                Err(error) => {
                    self.release_unused_growth();
                    return Err(error);
                }
            }
        }

        let offsets = (offset..).step_by(CACHED_WRITE_BYTES);
        for (piece, offset) in sectors.chunks(CACHED_WRITE_BYTES).zip(offsets) {
            self.write_at(piece, offset)?;
        }
        Ok(Writes::Unsynced)
    }

    /// Before a write that ends at offset `end`, adds the file's growth to the directory's usage. Fails if
    /// the usage would exceed `max_bytes`.
    fn reserve_growth(&self, end: u64) -> io::Result<()> {
        let mut length = locked(&self.length_bytes);
        if end <= *length {
            return Ok(());
        }

        let mut used = locked(&self.usage.bytes);
        let new_total = used.checked_add(end - *length).filter(|total| *total <= self.usage.max_bytes);
        *used =
            new_total.ok_or_else(|| io::Error::new(io::ErrorKind::StorageFull, "`max_bytes` is reached"))?;
        *length = end;
        Ok(())
    }

    /// After a failed write, subtracts from the directory's usage the bytes that were reserved but not
    /// written.
    fn release_unused_growth(&self) {
        if let Ok(metadata) = self.file.metadata() {
            let reserved_length = std::mem::replace(&mut *locked(&self.length_bytes), metadata.len());
            self.usage.release(reserved_length.saturating_sub(metadata.len()));
        }
    }
}

impl DataFile for RealFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn is_lost(&self, path: &Path) -> bool {
        self.comparison.is_lost(path, &self.file)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut read = 0;
        while read < buffer.len() {
            match system::read_at(&self.file, &mut buffer[read..], offset + read as u64) {
                Ok(0) => break,
                Ok(bytes) => read += bytes,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(read)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.reserve_growth(offset + bytes.len() as u64)?;
        let written = system::write_all_at(&self.file, bytes, offset);
        if written.is_err() {
            self.release_unused_growth();
        }
        written
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        self.reserve_growth(bytes)?;
        let allocated = system::allocate(&self.file, bytes);
        if allocated.is_err() {
            self.release_unused_growth();
        }
        allocated
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn write_durably(&self, sectors: &[u8], offset: u64) -> io::Result<()> {
        match self.write_sectors(sectors, offset)? {
            Writes::Durable => Ok(()),
            Writes::Unsynced => self.sync(),
        }
    }

    fn write_uncached(&self, sectors: &[u8], offset: u64) -> io::Result<()> {
        self.write_sectors(sectors, offset).map(drop)
    }

    fn read_uncached(&self, sectors: &mut [u8], offset: u64) -> io::Result<Option<usize>> {
        self.direct.as_ref().map_or(Ok(None), |direct| direct.read(sectors, offset))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    #[cfg(unix)]
    use std::os::unix::fs::PermissionsExt;

    #[test]
    #[cfg(unix)]
    fn only_the_owner_can_read_new_data() {
        let parent = tempfile::tempdir().expect("a temporary directory");
        let path = parent.path().join("node");
        let directory = RealDirectory::open(&path, u64::MAX).expect("it is new");
        directory.create("1.log").expect("it is new");
        replace_file(&path, "settings", b"{}").expect("there is space");

        let mode = |path: &Path| fs::metadata(path).expect("it is there").permissions().mode() & 0o777;
        assert_eq!(mode(&path), 0o700);
        for name in ["1.log", "settings"] {
            assert_eq!(mode(&path.join(name)), 0o600, "{name}");
        }
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn parent_need_not_be_readable() {
        let parent = tempfile::tempdir().expect("a temporary directory");
        let set_mode =
            |mode| fs::set_permissions(&parent, PermissionsExt::from_mode(mode)).expect("it is ours");
        set_mode(0o333);

        let open = || {
            // Root can read any directory, so become another user. The call affects only this thread, and
            // fails harmlessly for other users.
            let _ = rustix::thread::set_thread_uid(rustix::fs::Uid::from_raw(65534));
            RealDirectory::open(&parent.path().join("node"), u64::MAX).map(drop)
        };
        let opened = std::thread::scope(|scope| scope.spawn(open).join().expect("no panic"));
        set_mode(0o700);
        opened.expect("the parent can be entered");
    }

    #[test]
    fn durable_writes_are_read_back_also_after_a_refusal() {
        let data = tempfile::tempdir().expect("a temporary directory");
        let directory = RealDirectory::open(data.path(), u64::MAX).expect("it is new");
        directory.create("1.log").and_then(|file| file.write_at(&[0; 8192], 0)).expect("there is space");
        let file = directory.open_direct("1.log", Writes::Durable).expect("it is there");

        // The unaligned offset is refused, as every offset would be on a disk with larger sectors.
        for (byte, offset) in [(1, 4096), (2, 4096), (3, 7), (4, 4096)] {
            let mut buffer = vec![byte; 4096];
            let mut read = [0; 4096];
            file.write_durably(crate::direct::align(&mut buffer), offset).expect("the disk works");
            file.read_at(&mut read, offset).expect("the disk works");
            assert_eq!(read, [byte; 4096]);
        }
    }

    #[test]
    fn allocated_file_reads_as_zeros_and_counts_towards_the_limit() {
        let data = tempfile::tempdir().expect("a temporary directory");
        let directory = RealDirectory::open(data.path(), 12_288).expect("it is new");
        let file = directory.create("1.log").expect("it is new");

        let too_long = file.allocate(16_384).expect_err("the limit is lower");
        assert_eq!(too_long.kind(), io::ErrorKind::StorageFull);

        // A file system that cannot allocate leaves the file empty.
        let length = if file.allocate(8192).is_ok() { 8192 } else { 0 };
        let mut read = [1; 8192];
        assert_eq!(file.read_at(&mut read, 0).expect("the disk works"), length);
        assert!(read[..length].iter().all(|byte| *byte == 0));
        assert_eq!(directory.free_bytes().expect("the disk works"), 12_288 - length as u64);
    }

    #[test]
    fn readers_share_the_lock_and_exclude_a_writer() {
        let data = tempfile::tempdir().expect("a temporary directory");
        let open = || RealDirectory::open(data.path(), u64::MAX);
        drop(open().expect("it is new"));

        let first = RealDirectory::open_read_only(data.path()).expect("nobody writes");
        let second = RealDirectory::open_read_only(data.path()).expect("the lock is shared");
        drop(first);
        assert!(matches!(open(), Err(Error::Locked { .. })));

        drop(second);
        assert!(open().is_ok());
    }

    #[test]
    fn dropped_directory_unlocks_despite_inherited_handle() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let first = RealDirectory::open(directory.path(), u64::MAX).expect("the directory is not locked");
        // A child process inherits the handle until it executes another program.
        let inherited = first.lock.as_ref().expect("it is locked").try_clone().expect("a descriptor");
        assert!(matches!(RealDirectory::open(directory.path(), u64::MAX), Err(Error::Locked { .. })));

        drop(first);
        assert!(RealDirectory::open(directory.path(), u64::MAX).is_ok());
        drop(inherited);
    }
}
