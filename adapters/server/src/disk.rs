//! Opens the data directory of a node.

use crate::machine::MAX_WINDOW_BYTES;
use quorate::cluster::Identity;
use quorate_disk::Options;
use quorate_tokio::{DiskStorage, Storage, StorageError};
use std::path::Path;

/// Upper bound for the framing of a compacted log window.
const FRAMING_BYTES: u64 = 16 << 20;

/// The log accepts records up to the size of a compacted log window, the largest that a node writes. Its segments grow
/// up to that size, so a new node takes 44 MiB.
pub(crate) fn log_options() -> Options {
    let record_bytes = MAX_WINDOW_BYTES + FRAMING_BYTES;
    Options {
        max_record_bytes: u32::try_from(record_bytes).unwrap_or(u32::MAX),
        segment_bytes: record_bytes + FRAMING_BYTES,
        ..Options::default()
    }
}

/// Opens the data directory of a node, or creates it.
///
/// # Errors
/// The directory is in use, has another version, or cannot be read.
pub fn open_disk(directory: &Path) -> Result<DiskStorage, StorageError> {
    DiskStorage::open_managed(directory, log_options())
}

/// Creates the data of a first voter of a new cluster.
///
/// # Errors
/// As [`open_disk`], or the directory has the data of a node.
pub fn create_node(directory: &Path, identity: Identity) -> Result<(), StorageError> {
    open_disk(directory)?.init(identity)
}
