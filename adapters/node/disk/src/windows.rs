//! The calls that differ between operating systems, on Windows.

use std::fs::{DirBuilder, File, Metadata, OpenOptions};
use std::io;
use std::os::windows::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use crate::space::FileSystemBytes;

/// `ERROR_TOO_MANY_OPEN_FILES`.
pub(crate) const OUT_OF_DESCRIPTORS: &[i32] = &[4];
/// Windows cannot open a directory without this flag.
const FILE_FLAG_BACKUP_SEMANTICS: u32 = 0x0200_0000;

/// A file inherits the permissions of its directory.
pub(crate) fn private_file() -> OpenOptions {
    OpenOptions::new()
}

/// A directory inherits the permissions of its parent.
pub(crate) fn private_directory() -> DirBuilder {
    DirBuilder::new()
}

/// Opens a directory in order to sync it, which needs the right to write.
pub(crate) fn open_directory(path: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).custom_flags(FILE_FLAG_BACKUP_SEMANTICS).open(path)
}

/// Stable Rust has no ID of a file. Windows refuses to move a directory with open files.
pub(crate) const fn file_id(_: &Metadata) -> Option<(u64, u64)> {
    None
}

pub(crate) const fn path_of(_: &File) -> Option<PathBuf> {
    None
}

/// Does nothing, because an open file keeps its contents anyway.
pub(crate) const fn keep_contents(_: &File) {}

pub(crate) fn remove_file(path: &Path, _bytes: u64) -> io::Result<()> {
    std::fs::remove_file(path)
}

pub(crate) fn read_at(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
    file.seek_read(buffer, offset)
}

pub(crate) fn write_all_at(file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
    let mut written = 0;
    while written < bytes.len() {
        match file.seek_write(&bytes[written..], offset + written as u64)? {
            0 => return Err(io::ErrorKind::WriteZero.into()),
            more => written += more,
        }
    }
    Ok(())
}

pub(crate) fn allocate(_: &File, _bytes: u64) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

pub(crate) fn file_system_bytes(path: &Path) -> io::Result<FileSystemBytes> {
    let statistics = fs4::statvfs(path)?;
    Ok(FileSystemBytes { total: statistics.total_space(), free: statistics.available_space() })
}
