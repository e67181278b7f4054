//! Recovery: turns the log of a surviving node into the first snapshot of a new cluster.
//!
//! If a majority of the nodes is lost for good, the other nodes never elect a leader again. An operator can
//! then start a new cluster from the log of one of them, as with `RecoverCluster` of hashicorp/raft: the
//! whole log is applied, and written as a snapshot that has a new node as its only member. Other new nodes
//! join that one.
//!
//! - Every entry of the log takes effect, even if it is not known to be committed: a client may have its
//!   reply.
//! - Only the entries up to [`DetachedState::known_commit`] are sure to have taken effect in the old cluster.
//!   A later one may come from a deposed leader, and the lost nodes may have decided otherwise. So it must
//!   decide nothing about a resource that outlives the cluster.
//! - The new log continues at an index that is derived from the [time of day](WallClock), and that rises
//!   faster than any log grows. So the new cluster repeats no fencing token or session ID of an earlier
//!   cluster, whichever data each of them started from.
//! - Cluster time continues with the last entry, so no lease expires early.

use super::snapshot::StateSnapshot;
use super::{Replicated, StampedOperation};
use crate::application::{Application, EntryMeta};
use crate::raft::{Entry, Member, MemberRole, Record};
use crate::space::List;
use crate::{Batch, ClusterId, CommandIndex, Index, NodeId, Position, SnapshotId, Space, StoreOwner, Term};
use core::fmt;
use core::time::Duration;

/// More entries than a cluster appends in a second.
const ENTRIES_PER_SECOND: u64 = 1 << 20;
/// The beginning of 2025, in seconds. A clock that shows less was never set.
const EARLIEST: u64 = 1_735_689_600;
/// In the year 2242 an index exceeds 53 bits, and is no longer exact in Lua and JavaScript.
const LATEST: u64 = (1 << 53) / ENTRIES_PER_SECOND;

/// The time of day at which a new cluster is bootstrapped from old data. Both times count from 1970.
///
/// Several clusters may be restored from the same data, and the data do not show that. So only the clock can
/// tell which of those clusters is the later one. A clock that is behind the data is refused. A clock that is
/// ahead of the data, but behind an earlier restore, goes unnoticed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WallClock {
    /// The reading of this host's clock.
    pub now: Duration,
    /// A time at or before the writing of the data, such as the date of a backup. Zero if none is known.
    pub written_at: Duration,
}

impl WallClock {
    /// A log that starts at the clock's index starts beyond this one, and no log from zero reaches it.
    pub const MIN_INDEX: Index = Index::new(EARLIEST * ENTRIES_PER_SECOND);

    /// The index after which the new log continues, if the old one ends with `last`.
    ///
    /// # Errors
    /// The clock is behind the data, or not set.
    pub fn index_after(self, last: Index) -> Result<Index, WrongClock> {
        if !(EARLIEST..LATEST).contains(&self.now.as_secs()) {
            return Err(WrongClock::NotSet);
        }

        let subsec_entries = u64::from(self.now.subsec_nanos()) * ENTRIES_PER_SECOND / 1_000_000_000;
        // Rule recover.indexes: The clock alone gives the index, so that no log gets ahead of a later
        // restore.
        let index = Index::new(self.now.as_secs() * ENTRIES_PER_SECOND + subsec_entries);

        // Rule recover.clock: A clock that is behind the data bootstraps no cluster.
        if index <= last || self.now < self.written_at {
            let data_time_seconds = self.written_at.as_secs().max(last.get() / ENTRIES_PER_SECOND);
            return Err(WrongClock::Behind {
                seconds: data_time_seconds.saturating_sub(self.now.as_secs()).saturating_add(1),
            });
        }
        Ok(index)
    }
}

/// The number of low bits of a restored cluster's ID that hold the first index of its log.
const INDEX_BITS: u32 = 44;
/// The number of low bits of the first index that a cluster ID omits. The index is derived from the clock,
/// and these bits correspond to half a millisecond.
const DROPPED_BITS: u32 = 53 - INDEX_BITS;

/// A cluster that starts from the data of another one is its *successor*. Their IDs show that. The ID of a
/// new cluster whose log starts at the clock's index is the successor of a random one.
///
/// | bits | a cluster that started at zero | a successor |
/// |---|---|---|
/// | upper 20, the family | random | those of the old cluster |
/// | lower 44 | random | its first index, without the last 9 bits |
///
/// ```
/// use quorate::{ClusterId, Index};
///
/// let old = ClusterId::new(0x1234_5678 << 32);
/// let first = Index::new(1_800_000_000 << 20);
/// let new = old.successor(first);
/// assert_eq!((new.family(), new.first_index(first.next())), (old.family(), first));
/// assert_eq!(old.first_index(Index::new(100)), Index::new(0));
/// ```
impl ClusterId {
    /// The ID of a cluster that starts from the data of this one, and whose logs continue after `first`.
    #[must_use]
    pub const fn successor(self, first: Index) -> Self {
        Self::new(self.family() << INDEX_BITS | first.get() >> DROPPED_BITS)
    }

    /// The upper bits of the ID, which a cluster shares with all clusters that are restored from its data.
    /// Two unrelated clusters share them with a probability of one in a million.
    pub const fn family(self) -> u64 {
        self.get() >> INDEX_BITS
    }

    /// The index at which this cluster has started, given any committed index of its log. Lower indexes are
    /// those of its predecessors.
    pub const fn first_index(self, committed: Index) -> Index {
        let is_successor = committed.get() >= WallClock::MIN_INDEX.get();
        let index_bits = self.get() & ((1 << INDEX_BITS) - 1);
        Index::new(if is_successor { index_bits << DROPPED_BITS } else { 0 })
    }
}

/// Why the clock cannot be used: new fencing tokens might not exceed the old ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WrongClock {
    /// The clock shows a time before 2025 or after 2242.
    NotSet,
    /// The data are from a later time.
    Behind {
        /// The difference, rounded up.
        seconds: u64,
    },
}

impl fmt::Display for WrongClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotSet => f.write_str(
                "the clock of this host is not set, and new fencing tokens are derived from it: set the \
                 clock",
            ),
            Self::Behind { seconds } => write!(
                f,
                "the clock of this host is {seconds} s behind the data, so fencing tokens could repeat: \
                 set the clock. If it is right, an earlier one was ahead: wait that long, or set this one \
                 ahead for the restore"
            ),
        }
    }
}

impl core::error::Error for WrongClock {}

/// A step of [`DetachedState::apply_log`].
#[derive(Debug)]
pub enum Replayed<'e, A: Application, S: Space> {
    /// The entry at this index was applied. Its notifications follow.
    Entry(Index, &'e Entry<StampedOperation<A::Command, S::Profile>>),
    /// A notification of the application.
    Notification(A::Notification),
}

/// The state of a cluster after the last entry of a log, and the commands that were applied to it since.
#[derive(Debug)]
pub struct DetachedState<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize>(
    Replicated<A, S, SESSIONS, REPLIES>,
);

impl<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize>
    DetachedState<A, S, SESSIONS, REPLIES>
{
    /// Applies the whole log of a restored node, which must have loaded its snapshot. `notify` receives the
    /// notifications of the application.
    ///
    /// # Errors
    /// The clock is behind the data, or not set. Nothing was applied.
    ///
    /// # Panics
    /// The node still waits for its snapshot, or for [entries on the disk](Self::apply_log).
    pub fn new(
        mut node: Replicated<A, S, SESSIONS, REPLIES>,
        clock: WallClock,
        mut notify: impl FnMut(A::Notification),
    ) -> Result<Self, WrongClock> {
        let last = node.last_entry();
        let index = clock.index_after(last.index)?;

        Self::apply_log(&mut node, |step| {
            if let Replayed::Notification(notification) = step {
                notify(notification);
            }
        });
        assert!(node.applied == last, "a node loads its snapshot before it applies its log");

        node.applied.index = index;
        Ok(Self(node))
    }

    /// The state of a node without entries, for a new cluster whose log continues after `first`.
    ///
    /// # Panics
    /// The node has entries.
    pub fn empty(mut node: Replicated<A, S, SESSIONS, REPLIES>, first: Index) -> Self {
        assert!(node.last_entry() == Position::ORIGIN, "a new cluster has no entries");
        // Only the origin has the term 0.
        node.applied = Position { term: Term::new(1), index: first };
        Self(node)
    }

    /// Applies the log of a restored node as far as it is in memory. Returns the next entry that the node has
    /// to [read from the disk](crate::SnapshotRequest::ReadEntries), or `None` once the whole log is applied.
    /// The node must not run afterwards.
    pub fn apply_log(
        node: &mut Replicated<A, S, SESSIONS, REPLIES>,
        mut visit: impl FnMut(Replayed<'_, A, S>),
    ) -> Option<Index> {
        node.commit_index = node.last_entry().index;
        while node.apply_next() {
            if let Some(entry) = node.raft.entry(node.applied.index) {
                visit(Replayed::Entry(node.applied.index, entry));
            }
            while let Some(notification) = node.application.next_notification() {
                visit(Replayed::Notification(notification));
            }
        }
        if node.applied.index >= node.commit_index {
            return None;
        }

        node.raft.request_entries_after(node.applied.index);
        Some(node.applied.index.next())
    }

    /// The index up to which the log of a restored node is known to be committed. `claims` contains the [last
    /// committed entry](Replicated::last_known_committed) of each other survivor.
    ///
    /// The number of logs that contain an entry does not prove its commit: a leader may replace an entry that
    /// a majority has stored (Raft 5.4.2).
    pub fn known_commit(
        node: &Replicated<A, S, SESSIONS, REPLIES>,
        claims: impl IntoIterator<Item = Position>,
    ) -> Index {
        // Rule recover.commit.same-entry: The most up-to-date log may have another entry at an index that a
        // survivor knows to be committed (Raft, figure 8).
        let claims_in_log = claims.into_iter().filter(|claim| node.raft.has_entry(*claim));
        claims_in_log.map(|claim| claim.index).fold(node.last_known_committed().index, Index::max)
    }

    /// The state of a node whose [log is applied](Self::apply_log), for a change before it becomes the first
    /// state of a new cluster. The node must not run afterwards.
    pub const fn application_mut(node: &mut Replicated<A, S, SESSIONS, REPLIES>) -> &mut A {
        &mut node.application
    }

    /// The state after the whole log, and after the commands since.
    pub const fn application(&self) -> &A {
        self.0.application()
    }

    /// Applies a command as if it were the next entry. Its notifications are dropped.
    pub fn apply(&mut self, command: &A::Command) -> A::Reply {
        let node = &mut self.0;
        node.applied.index = node.applied.index.next();
        let entry = EntryMeta {
            version: node.version(),
            ..EntryMeta::new(CommandIndex::from_log(node.applied.index), node.clock.applied())
        };

        node.application.tick(entry);
        let reply = node.application.apply_as_root(entry, command);
        while node.application.next_notification().is_some() {}
        reply
    }

    /// The first snapshot of a new cluster, with its `founders` as the only members.
    pub fn snapshot(&self, founders: &[NodeId]) -> StateSnapshot<'_, A, S, SESSIONS, REPLIES> {
        let members = founders.iter().map(|&id| Member { id, role: MemberRole::Voter });
        let mut snapshot = self.0.snapshot();
        snapshot.members = S::PeerList::from_items(members);
        snapshot
    }

    /// The last entry that the first snapshot of the new cluster covers.
    pub const fn last_included(&self) -> Position {
        self.0.applied
    }

    /// The first record of a `node` among the `founders`, once the snapshot is stored under this ID.
    pub fn checkpoint(
        &self,
        node: NodeId,
        founders: &[NodeId],
        snapshot: SnapshotId,
    ) -> Record<'_, StampedOperation<A::Command, S::Profile>> {
        Record::Checkpoint {
            owner: StoreOwner::new(node, founders),
            term: self.0.raft.status().term.max(self.0.applied.term),
            vote: None,
            snapshot: Some(snapshot),
            entries: Batch::empty(),
        }
    }
}
