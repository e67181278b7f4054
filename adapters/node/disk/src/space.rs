//! Free space on the disk of a data directory.

use std::fs::DirEntry;
use std::io;
use std::path::Path;

use crate::names::FileName;
use crate::system::file_system_bytes;

/// Space on the disk of a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// Size of the file system.
    pub total_bytes: u64,
    /// Free bytes. The space of incomplete snapshots and other unfinished files counts as free.
    pub free_bytes: u64,
    /// Size of all complete snapshots.
    pub snapshot_bytes: u64,
    /// Size of the largest complete snapshot.
    pub largest_snapshot_bytes: u64,
    /// Size of all segments but the newest. These segments are deleted when each group has written a new
    /// snapshot.
    pub old_log_bytes: u64,
}

impl DiskSpace {
    /// Measures the space of a data directory, which may be in use.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn of(directory: &Path) -> io::Result<Self> {
        let kind_and_size = |entry: DirEntry| {
            // The file may have been deleted since it was listed.
            let len = entry.metadata().map_or(0, |metadata| metadata.len());
            (entry.file_name().to_str().map_or(FileName::Other, FileName::parse), len)
        };

        let disk = file_system_bytes(directory)?;
        let files = std::fs::read_dir(directory)?.map(|entry| entry.map(kind_and_size));
        Ok(Self::of_files(disk, files.collect::<io::Result<_>>()?))
    }

    /// Computes the space from the size of the file system, and from the kind and the size of each file.
    pub(crate) fn of_files(
        FileSystemBytes { total, mut free }: FileSystemBytes,
        files: Vec<(FileName, u64)>,
    ) -> Self {
        let mut snapshots = Vec::new();
        let mut old_log_bytes = 0;
        // The number and the length of the newest segment so far.
        let mut newest = (0, 0);
        for (name, len) in files {
            match name {
                FileName::Snapshot(_) => snapshots.push(len),
                FileName::Segment(number) => {
                    let segment = (number, len);
                    let (_, older_len) = segment.min(newest);
                    old_log_bytes += older_len;
                    newest = segment.max(newest);
                }
                FileName::PartialSnapshot(_) | FileName::Unfinished => free = free.saturating_add(len),
                FileName::Preallocated(_)
                | FileName::HighWaterMark
                | FileName::Reserve
                | FileName::Lock
                | FileName::Other => {}
            }
        }

        Self {
            total_bytes: total,
            free_bytes: free,
            snapshot_bytes: snapshots.iter().sum(),
            largest_snapshot_bytes: snapshots.into_iter().max().unwrap_or(0),
            old_log_bytes,
        }
    }
}

pub(crate) struct FileSystemBytes {
    pub(crate) total: u64,
    /// Free bytes that this process may use.
    pub(crate) free: u64,
}
