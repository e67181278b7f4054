//! Access to a segment that bypasses the page cache. A direct write can be durable without a separate sync.

use std::fs::{File, OpenOptions};
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::format::{SECTOR_BYTES, padded};
use crate::system;

/// What a direct write has achieved when it returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Writes {
    Durable,
    /// The disk has the bytes, but may lose them before the next sync.
    Unsynced,
}

/// A second handle of a file. Offsets and lengths are whole sectors, and buffers come from [`align`].
pub(crate) struct DirectFile {
    file: File,
    pub(crate) writes: Writes,
    /// True once direct access has been refused. Some file systems open the handle, and fail only when it is
    /// used.
    is_refused: AtomicBool,
}

impl DirectFile {
    /// Returns `None` if the system has no direct writes to this file.
    pub(crate) fn open(path: &Path, writes: Writes) -> io::Result<Option<Self>> {
        let Some(options) = direct_options(writes) else { return Ok(None) };
        let file = unless_refused(options.open(path))?;
        Ok(file.map(|file| Self { file, writes, is_refused: AtomicBool::new(false) }))
    }

    /// Writes to the disk. Returns `None` if the file system refuses.
    pub(crate) fn write(&self, sectors: &[u8], offset: u64) -> io::Result<Option<()>> {
        self.attempt(|file| system::write_all_at(file, sectors, offset))
    }

    /// Reads from the disk. Returns the number of bytes, or `None` if the file system refuses.
    pub(crate) fn read(&self, sectors: &mut [u8], offset: u64) -> io::Result<Option<usize>> {
        self.attempt(|file| system::read_at(file, sectors, offset))
    }

    /// Runs `call` on the file. Returns `None` if the file system refuses direct access, now or in an earlier
    /// call.
    fn attempt<T>(&self, call: impl FnOnce(&File) -> io::Result<T>) -> io::Result<Option<T>> {
        if self.is_refused.load(Ordering::Relaxed) {
            return Ok(None);
        }

        let result = unless_refused(call(&self.file))?;
        self.is_refused.store(result.is_none(), Ordering::Relaxed);
        Ok(result)
    }
}

/// Pads the bytes in `buffer` to whole sectors, and moves them to an address that direct access accepts.
pub(crate) fn align(buffer: &mut Vec<u8>) -> &mut [u8] {
    align_from(buffer, 0)
}

/// Like [`align`], for the bytes from `origin` on. They stay in place if `origin` is the [`aligned_offset`].
pub(crate) fn align_from(buffer: &mut Vec<u8>, origin: usize) -> &mut [u8] {
    let length = buffer.len() - origin;
    let padded_length = padded(length as u64) as usize;

    buffer.resize(origin + padded_length, 0);
    if aligned_offset(buffer) == origin {
        return &mut buffer[origin..];
    }

    // The extra sector leaves space to shift the bytes to an aligned address.
    buffer.resize(padded_length + SECTOR_BYTES as usize, 0);
    let start = aligned_offset(buffer);
    buffer.copy_within(origin..origin + length, start);
    buffer[start + length..].fill(0);
    &mut buffer[start..start + padded_length]
}

/// The distance from the buffer's address to the next multiple of the sector size.
pub(crate) fn aligned_offset(buffer: &[u8]) -> usize {
    buffer.as_ptr().addr().wrapping_neg() % SECTOR_BYTES as usize
}

#[cfg(target_os = "linux")]
fn direct_options(writes: Writes) -> Option<OpenOptions> {
    use std::os::unix::fs::OpenOptionsExt;
    let mut options = OpenOptions::new();
    // The flags come from libc, because `OFlags::DSYNC` of rustix 1.1 is really `O_SYNC`, which also waits
    // until the modification time is durable.
    let flags = match writes {
        Writes::Durable => libc::O_DIRECT | libc::O_DSYNC,
        Writes::Unsynced => libc::O_DIRECT,
    };
    options.read(true).write(true).custom_flags(flags);
    Some(options)
}

/// Returns `None`, because direct writes are used only on Linux. On macOS and Windows, a direct write may
/// stay in the volatile cache of the disk until a sync.
#[cfg(not(target_os = "linux"))]
fn direct_options(_: Writes) -> Option<OpenOptions> {
    None
}

/// Turns the errors with which a file system refuses direct access into `Ok(None)`.
fn unless_refused<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported) => {
            Ok(None)
        }
        result => result.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aligned_bytes_are_padded_with_zeros() {
        let lengths = [1, 4095, 4096, 4097, 100_000];
        for (origin, length) in lengths.into_iter().flat_map(|length| [(0, length), (4095, length)]) {
            let mut buffer = [vec![9; origin], vec![7; length]].concat();
            let sectors = align_from(&mut buffer, origin);
            assert_eq!((sectors.as_ptr().addr() % 4096, sectors.len()), (0, length.next_multiple_of(4096)));
            assert!(sectors.iter().enumerate().all(|(at, byte)| *byte == if at < length { 7 } else { 0 }));
        }
    }

    #[test]
    #[cfg(unix)]
    fn file_without_direct_access_is_no_error() {
        assert!(DirectFile::open(Path::new("/dev/null"), Writes::Durable).expect("it exists").is_none());
    }
}
