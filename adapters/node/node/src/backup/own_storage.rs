//! Restores a backup to a storage of the user's, so that no node ever starts from a part of it.
//!
//! No [staging directory](super::staging) protects such a storage, and it accepts writes only once it has an
//! identity. With the final identity and no log, a node would found an empty cluster. So the storage first
//! gets a [`placeholder`], with which nodes refuse to start, and the final identity is written last.

use quorate::cluster::{Identity, IdentityFile, Stage, StoredRecord};

#[cfg(feature = "backup")]
use crate::error::Error;
use crate::storage::{Contents, Storage, StorageError};

/// The storage that gets the first node of a new cluster.
#[derive(derive_more::Debug)]
#[debug("OwnStorage")]
pub(crate) struct OwnStorage<'s> {
    pub(super) storage: &'s mut dyn Storage,
    /// Receives what was written, because a storage is not loaded again after a write.
    pub(super) written: &'s mut Contents,
}

/// Lets `write` fill an empty storage, and returns the new contents. An error leaves the storage empty.
#[cfg(feature = "backup")]
pub(crate) fn fill_empty_storage(
    storage: &mut dyn Storage,
    write: impl FnOnce(OwnStorage<'_>) -> Result<(), Error>,
) -> Result<Contents, Error> {
    let contents = storage.load()?;
    check_not_interrupted(&contents)?;
    if contents.has_node() {
        return Err(Error::setup("this storage is not empty: choose a new one"));
    }

    let mut written = Contents::default();
    if let Err(error) = write(OwnStorage { storage, written: &mut written }) {
        // If the reset fails too, the storage has the placeholder, or the whole state.
        let _ = storage.reset(&IdentityFile::Empty);
        return Err(error.context("no cluster was bootstrapped"));
    }
    Ok(written)
}

/// An identity that no node has: a new member is a founder, or has the address of the node that invited it.
pub(super) fn placeholder(identity: &Identity) -> IdentityFile {
    IdentityFile::Member(Identity { founders: [].into(), contacts: Vec::new(), ..identity.clone() })
}

/// Fails if a storage has a [`placeholder`], and lacks the record that a restore writes last.
pub(super) fn check_not_interrupted(contents: &Contents) -> Result<(), StorageError> {
    let Some(IdentityFile::Member(identity)) = &contents.identity else { return Ok(()) };
    let is_placeholder =
        identity.stage == Stage::Restored && identity.founders.is_empty() && identity.contacts.is_empty();
    let is_of_node = |record: &Vec<u8>| matches!(StoredRecord::decode(record), Ok(StoredRecord::Node(_)));

    if is_placeholder && !contents.records.iter().any(is_of_node) {
        return Err(StorageError::new(
            "this storage has a restore that has not finished: empty the storage, and repeat the restore",
        ));
    }
    Ok(())
}
