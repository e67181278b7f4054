//! What a driver asks of its storage.

use crate::{GroupId, SnapshotId};
use alloc::vec::Vec;

/// The records and snapshots of one node, in storage that blocks. `quorate_disk::DiskStore` keeps them in
/// files. An async store needs no trait, and follows the same rules: see [`Job`](super::Job).
///
/// A crash may lose the changes since the last [`sync`](Self::sync). It may also keep some of those records,
/// if they are whole and no earlier record is missing. Snapshots may be torn: the driver checks their
/// digests.
pub trait Store {
    /// A failure of the storage. Any error stops the node, except one of [`check`](Self::check).
    type Error;

    /// Returns the durable contents. A node calls this once, before all other methods. After a crash of
    /// the process alone, sync the files first: the node relies on all that it reads here.
    ///
    /// # Errors
    /// Synced data are damaged or unreadable. Never return fewer records instead: the node could vote twice.
    fn load(&mut self) -> Result<Contents, Self::Error>;

    /// Makes a change, after all earlier ones. It need not be durable yet.
    ///
    /// # Errors
    /// The storage is full or has failed.
    fn write(&mut self, change: &Change) -> Result<(), Self::Error>;

    /// Returns once all changes so far survive a crash.
    ///
    /// # Errors
    /// The storage is full or has failed.
    fn sync(&mut self) -> Result<(), Self::Error>;

    /// Checks that the store can take changes now. A [`BlockingDriver`](super::BlockingDriver) asks in each
    /// step, also while it has nothing to write, so the call has to be cheap.
    ///
    /// # Errors
    /// An obstacle that may pass, such as a directory that was moved away.
    fn check(&mut self) -> Result<(), Self::Error> {
        Ok(())
    }

    /// Returns the groups whose old records keep the store from freeing space, as those of an idle group do
    /// in a shared file. The driver asks after each sync, and lets those groups write a checkpoint.
    fn checkpoint_candidates(&mut self) -> Vec<GroupId> {
        Vec::new()
    }
}

/// A change of a [`Store`].
///
/// Records and snapshots belong to a *group*, which is compacted apart from the others. Raft and the lock
/// service have one group, and two-phase commit has one for each role. The driver keeps the schemas of your
/// types as small snapshots of a further group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Appends a record to the log.
    Append {
        /// The next checkpoint of this group deletes the record.
        group: GroupId,
        /// The bytes that [`Store::load`] returns.
        record: Vec<u8>,
    },
    /// Appends a record that replaces all earlier records and all other snapshots of its group. Delete those
    /// only together with this change, or after it is durable.
    Checkpoint {
        /// Other groups keep their records and snapshots.
        group: GroupId,
        /// The bytes that [`Store::load`] returns.
        record: Vec<u8>,
        /// The snapshot to keep.
        snapshot: Option<SnapshotId>,
    },
    /// Cuts a snapshot at `offset`, and appends bytes to it. Creates the snapshot if it is new.
    ///
    /// A chunk that leaves a new snapshot incomplete may delete the other incomplete snapshots of its group.
    Snapshot {
        /// Store all fields of this ID. Its `Serialize` omits the group.
        snapshot: SnapshotId,
        /// At most the number of bytes that the snapshot has so far.
        offset: u64,
        /// The whole snapshot, or a chunk from the leader.
        bytes: Vec<u8>,
    },
}

/// What a node finds in its [`Store`] when it starts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Contents {
    /// The records of all groups that no checkpoint has replaced, in the order in which they were written.
    pub records: Vec<Vec<u8>>,
    /// Each snapshot, complete or not, with its stored bytes.
    pub snapshots: Vec<(SnapshotId, Vec<u8>)>,
}
