//! The calls that differ between operating systems, on Unix.

use std::fs::{DirBuilder, File, Metadata, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::io::Errno;

use crate::space::FileSystemBytes;

/// Error codes for too many open files, in this process and in the whole system.
pub(crate) const OUT_OF_DESCRIPTORS: &[i32] = &[Errno::MFILE.raw_os_error(), Errno::NFILE.raw_os_error()];

/// The blocks of a file above this size are freed in steps. Freeing 2 GB at once blocked all syncs for two
/// seconds, on ext4 with `discard`.
const LARGE_FILE_BYTES: u64 = 128 << 20;
const FREE_STEP_BYTES: u64 = 16 << 20;

/// Options that make a newly created file accessible only to its owner.
pub(crate) fn private_file() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.mode(0o600);
    options
}

pub(crate) fn private_directory() -> DirBuilder {
    let mut builder = DirBuilder::new();
    builder.mode(0o700);
    builder
}

/// Opens a directory in order to sync it.
pub(crate) fn open_directory(path: &Path) -> io::Result<File> {
    File::open(path)
}

/// The numbers of the device and of the inode.
#[allow(clippy::unnecessary_wraps, reason = "Windows has none")]
pub(crate) fn file_id(metadata: &Metadata) -> Option<(u64, u64)> {
    Some((metadata.dev(), metadata.ino()))
}

/// A path that follows an open directory when it is moved.
pub(crate) fn path_of(directory: &File) -> Option<PathBuf> {
    cfg!(target_os = "linux").then(|| format!("/proc/self/fd/{}", directory.as_raw_fd()).into())
}

/// Preserves the contents of a file while it is open, even if it is [removed](remove_file).
pub(crate) fn keep_contents(file: &File) {
    // The shared lock makes `shrink` wait until the file is closed. An error is ignored: on a file system
    // without locks, `shrink` fails to lock too, and does not truncate the file.
    let _ = file.try_lock_shared();
}

/// Removes a file whose size is `bytes`. The blocks of a large file are freed gradually by another thread,
/// once no reader has the file open.
pub(crate) fn remove_file(path: &Path, bytes: u64) -> io::Result<()> {
    let large_file =
        if bytes > LARGE_FILE_BYTES { OpenOptions::new().write(true).open(path).ok() } else { None };
    std::fs::remove_file(path)?;

    if let Some(file) = large_file {
        // Errors are ignored, because closing the file frees all its remaining blocks.
        let _ = std::thread::Builder::new().name("quorate-disk".into()).spawn(move || shrink(&file));
    }
    Ok(())
}

/// Frees the blocks of a deleted file in steps, with a sync after each step. First waits until all readers
/// have released their locks.
fn shrink(file: &File) -> io::Result<()> {
    file.lock()?;

    // A copy of the directory may have a hard link to the file, and must keep its contents.
    let metadata = file.metadata()?;
    if metadata.nlink() > 0 {
        return Ok(());
    }

    for steps in (0..metadata.len() / FREE_STEP_BYTES).rev() {
        file.set_len(steps * FREE_STEP_BYTES)?;
        file.sync_all()?;
    }
    Ok(())
}

pub(crate) fn read_at(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
    file.read_at(buffer, offset)
}

pub(crate) fn write_all_at(file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
    file.write_all_at(bytes, offset)
}

#[cfg(target_os = "linux")]
pub(crate) fn allocate(file: &File, bytes: u64) -> io::Result<()> {
    Ok(rustix::fs::fallocate(file, rustix::fs::FallocateFlags::empty(), 0, bytes)?)
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn allocate(_: &File, _bytes: u64) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

pub(crate) fn file_system_bytes(path: &Path) -> io::Result<FileSystemBytes> {
    let statistics = rustix::fs::statvfs(path)?;
    // Some virtual file systems do not know their size.
    if statistics.f_blocks == 0 {
        return Ok(FileSystemBytes { total: u64::MAX, free: u64::MAX });
    }

    let bytes = |blocks: u64| blocks.saturating_mul(statistics.f_frsize);
    Ok(FileSystemBytes { total: bytes(statistics.f_blocks), free: bytes(statistics.f_bavail) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::{Directory, RealDirectory};
    use std::time::Duration;

    #[test]
    fn large_file_shrinks_only_without_readers_and_links() -> io::Result<()> {
        let root = tempfile::tempdir()?;
        let bytes = 2 * LARGE_FILE_BYTES;
        let directory = RealDirectory::open(root.path(), u64::MAX).expect("it is empty");
        directory.create("large")?.write_at(&[7], bytes - 1)?;
        let observer = File::options().write(true).open(root.path().join("large"))?;
        shrink(&observer).and_then(|()| observer.unlock())?;

        let reader = directory.open("large")?;
        directory.remove("large")?;
        let is_empty_soon = |_| {
            std::thread::sleep(Duration::from_millis(10));
            observer.metadata().is_ok_and(|metadata| metadata.len() == 0)
        };
        assert!(!(0..20).any(is_empty_soon));
        assert_eq!(reader.read_at(&mut [0], bytes - 1)?, 1);

        drop(reader);
        assert!((0..30_000).any(is_empty_soon));
        Ok(())
    }
}
