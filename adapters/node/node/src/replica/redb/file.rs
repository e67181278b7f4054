//! A file that is closed together with its database.
//!
//! Redb keeps its file open until the last reader ends. A view that outlives a replaced state would so retain
//! the disk space of that state. On Windows, it may also prevent the deletion of the directory.

use std::fs::File;
use std::io;
use std::ops::Bound;
use std::path::Path;
use std::sync::{PoisonError, RwLock};

use redb::backends::FileBackend;
use redb::{BackendError, StorageBackend};

type Result<T> = std::result::Result<T, BackendError>;

#[derive(Debug)]
pub(super) struct DatabaseFile(RwLock<Option<FileBackend>>);

impl DatabaseFile {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let file = File::options().read(true).write(true).open(path)?;
        Ok(Self(RwLock::new(Some(FileBackend::new(file)))))
    }

    fn with<T>(&self, access: impl FnOnce(&FileBackend) -> Result<T>) -> Result<T> {
        let file = self.0.read().unwrap_or_else(PoisonError::into_inner);
        access(file.as_ref().ok_or_else(|| io::Error::other("the database is closed"))?)
    }
}

impl StorageBackend for DatabaseFile {
    fn close(&self) -> Result<()> {
        let file = self.0.write().unwrap_or_else(PoisonError::into_inner).take();
        file.map_or(Ok(()), |file| file.close())
    }

    fn len(&self) -> Result<u64> {
        self.with(FileBackend::len)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<()> {
        self.with(|file| file.read(offset, out))
    }

    fn set_len(&self, len: u64) -> Result<()> {
        self.with(|file| file.set_len(len))
    }

    fn sync_data(&self) -> Result<()> {
        self.with(FileBackend::sync_data)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<()> {
        self.with(|file| file.write(offset, data))
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool> {
        self.with(|file| file.try_lock_range(start, end))
    }

    fn try_lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool> {
        self.with(|file| file.try_lock_shared_range(start, end))
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<()> {
        self.with(|file| file.lock_range(start, end))
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<()> {
        self.with(|file| file.lock_shared_range(start, end))
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<()> {
        self.with(|file| file.unlock_range(start, end))
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool> {
        self.with(|file| file.query_lock_range(start, end))
    }
}
