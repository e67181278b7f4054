//! The items that programs need on any runtime. `quorate-tokio` and `quorate-threads` re-export all of them,
//! so a program depends on only one crate.

pub use quorate::{CommandIndex, EntryMeta, Event, Frozen, Since, State, Timestamp, TxId, WallTime};

pub use crate::admin::{Health, LimitsChange, LimitsReport, TableUsage, Verdict};
pub use crate::event_loop::WallTimeExt;
pub use crate::replica::{
    Change, CommandRef, EncodingCheck, Error, ErrorKind, Json, Locks, Query, Refusal, ReplicaBuilder,
    SnapshotCost, StateError, StateMachine, StateWriter, Status, Watched,
};
#[cfg(feature = "backup")]
pub use crate::replica::{Replay, ReplayStep};
pub use crate::storage::MemoryDisk;
pub use crate::transactions::{Resource, ResourceError};

/// The storage of a node's log: files, or one of your own. Tests can use a [`MemoryDisk`].
pub mod storage {
    pub use crate::storage::{Contents, DiskStorage, SnapshotReader, SnapshotWriter, Storage, StorageError};
}
