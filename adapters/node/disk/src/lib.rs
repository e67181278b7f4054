//! A crash-safe log and snapshots in files, for drivers with a file system.
//!
//! In a loop of your own, use [`DiskStore`], which runs the jobs of [`quorate::driver`] on that log.
//!
//! A driver appends the records of its machine to a [`RecordLog`] and syncs them together. After a crash, it
//! restores the machine from [`RecordLog::records`]. The log also stores snapshots, which are received in
//! chunks or written by the node itself.
//!
//! Guarantees:
//!
//! - Synced records are read again after a crash, or the log does not open. An incomplete write at the end of
//!   the log is truncated. Damage before the durable end is [`Error::Corrupt`].
//! - Only appended records are ever read, whatever bytes they contain and however often a file was reused.
//! - After a failed write or sync, all further writes fail with [`Error::Poisoned`].
//! - A record that does not fit on the disk is rejected with [`Error::DiskFull`] before it is buffered. Space
//!   for a checkpoint is reserved.
//! - A call that lacks a file descriptor has no effect, and can be repeated: see [`Error::is_transient`].
//! - While the directory is deleted, moved or replaced, writes have no effect, and fail with [`Error::Lost`].
//! - The entries of a Raft log can be read by their index, including those that a checkpoint retains.
//! - Many groups share one log and one sync. The checkpoint of a group does not affect the others.
//!
//! Assumptions: a power failure changes only those sectors of 4,096 bytes that are being written, and a sync
//! returns only after the data is durable. `docs/internals/reference/storage-formats.md` describes the
//! format, and which damage it cannot detect.
#![cfg(any(unix, windows))]

mod anchor;
mod batch;
mod direct;
mod directory;
mod error;
mod files;
mod format;
mod high_water_mark;
mod incoming;
mod log;
#[cfg(any(test, feature = "memory"))]
#[doc(hidden)]
pub mod memory;
mod names;
mod options;
mod preallocation;
mod reader;
mod records;
mod recovery;
mod retention;
mod runs;
mod sectors;
mod segment;
mod shrinking;
mod snapshot;
mod snapshot_index;
mod space;
mod store;
#[cfg_attr(unix, path = "unix.rs")]
#[cfg_attr(windows, path = "windows.rs")]
mod system;
#[cfg(test)]
mod tests;
mod zeros;

pub use anchor::{Anchor, absolute};
pub use directory::{DataDirectory, DirectoryLock, owner};
pub use error::{Error, is_out_of_descriptors};
#[doc(hidden)]
pub use files::create_directory_with;
pub use files::{create_directory, exists, replace_file, sync_directory};
pub use log::RecordLog;
pub use options::{Identity, Options, Retained, SnapshotId};
pub use reader::LogReader;
pub use records::Records;
pub use recovery::Recovered;
pub use shrinking::ShrinkStep;
pub use snapshot::{SnapshotReader, SnapshotWriter};
pub use space::DiskSpace;
pub use store::DiskStore;

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
