//! Opens the data directory of a node.

use quorate::cluster::Identity;
use quorate_frontend::MAX_WINDOW_BYTES;
use quorate_tokio::storage::{DiskStorage, Storage, StorageError};
use std::path::Path;

/// Opens the data directory of a node, or creates it.
///
/// # Errors
/// The directory is in use, has another version, or cannot be read.
pub fn open_disk(directory: &Path) -> Result<DiskStorage, StorageError> {
    DiskStorage::open_managed(directory, quorate_disk::Options::for_window(MAX_WINDOW_BYTES))
}

/// Creates the data directory of a founding voter of a new cluster.
///
/// # Errors
/// As [`open_disk`], or the directory has the data of a node.
pub fn create_node(directory: &Path, identity: Identity) -> Result<(), StorageError> {
    open_disk(directory)?.init(identity)
}
