//! The calls that differ between operating systems, on Unix.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::Path;

use rustix::io::Errno;

use crate::space::FileSystemBytes;

/// Error codes for too many open files, in this process and in all.
pub(crate) const OUT_OF_DESCRIPTORS: &[i32] = &[Errno::MFILE.raw_os_error(), Errno::NFILE.raw_os_error()];

/// Options for a file that only its owner can read, if they create it.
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

pub(crate) fn read_at(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
    file.read_at(buffer, offset)
}

pub(crate) fn write_all_at(file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
    file.write_all_at(bytes, offset)
}

pub(crate) fn file_system_bytes(path: &Path) -> io::Result<FileSystemBytes> {
    let found = rustix::fs::statvfs(path)?;
    // Some virtual file systems do not know their size.
    if found.f_blocks == 0 {
        return Ok(FileSystemBytes { total: u64::MAX, free: u64::MAX });
    }
    let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize);
    Ok(FileSystemBytes { total: bytes(found.f_blocks), free: bytes(found.f_bavail) })
}
