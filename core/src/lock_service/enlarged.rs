//! Raises the limits of a lock table in a running cluster.

use super::Capacity;
use crate::codec::{BufferFull, Malformed, Sink};
use crate::{Application, Bounded, EntryMeta, LimitsHash, Timestamp};
use core::marker::PhantomData;
use core::ops::Deref;

/// The [`LockTable`](super::LockTable) `New`, which keeps the limits of `Old` until `VERSION` is active. So a
/// replay refuses what the old table has refused.
///
/// Restart the nodes with this type one by one, and then [upgrade](crate::Replicated::upgrade) the cluster.
/// Until then, each node can go back. Later builds keep the type, and a further step nests it:
/// `Enlarged<Enlarged<A, B>, C, 3>`. A smaller table does not compile. The default table has version 2
/// already, so its first step is `Enlarged<LockTable, B, 3>`.
///
/// ```
/// use quorate::lock_service::{Enlarged, LockTable};
/// use quorate::{Application, space::Fixed};
///
/// type Old = LockTable<Fixed<4, 64>, 16, 16>;
/// type Locks = Enlarged<Old, LockTable<Fixed<4, 64>, 16, 64>>;
///
/// assert_eq!(Locks::limits(1), Old::limits(1));
/// assert_ne!(Locks::limits(2), Old::limits(1));
/// ```
#[derive(Debug, Default)]
pub struct Enlarged<Old, New, const VERSION: u8 = 2>(New, PhantomData<Old>);

/// A lock table that can act as a smaller one.
pub trait Limited: Application {
    /// The limits in the latest version.
    const CAPACITY: Capacity;
    /// The version at which the table starts within [`WithLocks`](super::WithLocks).
    const VERSION_BESIDE_STATE: u8;

    /// The limits while `version` is active.
    fn capacity_in(version: u8) -> Capacity;

    /// Executes a command under these limits.
    fn apply_within(&mut self, capacity: Capacity, now: EntryMeta, command: &Self::Command) -> Self::Reply;
}

impl<Old: Limited, New: Limited<Command = Old::Command>, const VERSION: u8> Limited
    for Enlarged<Old, New, VERSION>
{
    const CAPACITY: Capacity = {
        assert!(New::CAPACITY.holds(Old::CAPACITY), "no limit of a lock table can be lowered");
        assert!(VERSION > Old::VERSION && New::VERSION == 1, "nest the old table, and raise the version");
        New::CAPACITY
    };
    const VERSION_BESIDE_STATE: u8 = Old::VERSION_BESIDE_STATE;

    fn capacity_in(version: u8) -> Capacity {
        if version < VERSION { Old::capacity_in(version) } else { Self::CAPACITY }
    }

    fn apply_within(&mut self, capacity: Capacity, now: EntryMeta, command: &New::Command) -> New::Reply {
        self.0.apply_within(capacity, now, command)
    }
}

/// Only a lock table can be wrapped, so this forwards only the methods that a lock table implements.
impl<Old: Limited, New: Limited<Command = Old::Command>, const VERSION: u8> Application
    for Enlarged<Old, New, VERSION>
{
    const CHECKS_SNAPSHOTS: bool = New::CHECKS_SNAPSHOTS;
    const USES_WALL_TIME: bool = New::USES_WALL_TIME;
    const VERSION: u8 = VERSION;

    type Command = New::Command;
    type Reply = New::Reply;
    type Query = New::Query;
    type QueryReply = New::QueryReply;
    type Notification = New::Notification;

    fn limits(version: u8) -> LimitsHash {
        if version < VERSION { Old::limits(version) } else { Self::CAPACITY.hash() }
    }

    fn apply(&mut self, now: EntryMeta, command: &New::Command) -> New::Reply {
        self.apply_within(Self::capacity_in(now.version), now, command)
    }

    fn tick(&mut self, now: EntryMeta) {
        self.0.tick(now);
    }

    fn deadline(&self) -> Option<Timestamp> {
        self.0.deadline()
    }

    fn next_notification(&mut self) -> Option<New::Notification> {
        self.0.next_notification()
    }

    fn query(&self, now: Timestamp, query: &New::Query) -> New::QueryReply {
        self.0.query(now, query)
    }

    fn write_snapshot(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        self.0.write_snapshot(sink)
    }

    fn load_snapshot(&mut self, bytes: &[u8]) -> Result<(), Malformed> {
        self.0.load_snapshot(bytes)
    }
}

impl<Old, New: Bounded, const VERSION: u8> Bounded for Enlarged<Old, New, VERSION>
where
    Self: Application,
{
    const COMMAND_BYTES: usize = New::COMMAND_BYTES;
    const REPLY_BYTES: usize = New::REPLY_BYTES;
    const STATE_BYTES: usize = New::STATE_BYTES;
}

impl<Old, New, const VERSION: u8> Deref for Enlarged<Old, New, VERSION> {
    type Target = New;

    fn deref(&self) -> &New {
        &self.0
    }
}
