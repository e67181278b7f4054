//! The state of a group apart from its cluster, from which a new cluster starts.
//!
//! If a majority of the nodes is lost for good, the other nodes never elect a leader again. An operator can then start a
//! new cluster from the log of one of them, as with `RecoverCluster` of hashicorp/raft: the whole log is applied, and
//! written as a snapshot that has a new node as its only member. Other new nodes join that one.
//!
//! - Every entry of the log takes effect, also if it may not be committed: it may have been acknowledged.
//! - The new log continues far beyond the old one. So the indexes that the lost nodes have given out, as fencing
//!   tokens or IDs of sessions, are not given out again. If the old data are a backup, which may be used several times,
//!   the caller chooses an index that rises with each use.
//! - Cluster time continues with the last entry, so no lease ends early.

use super::output::StateSnapshot;
use super::{Replicated, StampedOperation};
use crate::application::{Application, EntryMeta};
use crate::raft::{Member, MemberRole, Record};
use crate::space::List;
use crate::{Batch, Index, NodeId, Position, SnapshotId, Space};

/// More entries than a cluster appends in months. Indexes fit into 53 bits, as some clients need, for a few thousand
/// recoveries.
const SKIPPED_ENTRIES: u64 = 1 << 40;

/// The state of a group after the last entry of a log, and the commands that were applied to it since.
#[derive(Debug)]
pub struct DetachedState<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize>(
    Replicated<A, S, SESSIONS, REPLIES>,
);

impl<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize>
    DetachedState<A, S, SESSIONS, REPLIES>
{
    /// Applies the whole log of a restored node, which must have loaded its snapshot. The new log continues after `index`,
    /// if that is far enough. `notify` receives the notifications of the application.
    ///
    /// # Panics
    /// The node still waits for its snapshot.
    pub fn new(
        mut node: Replicated<A, S, SESSIONS, REPLIES>,
        index: Index,
        mut notify: impl FnMut(A::Notification),
    ) -> Self {
        let last = node.last_entry();
        node.commit_index = last.index;
        while node.apply_next() {
            core::iter::from_fn(|| node.application.next_notification()).for_each(&mut notify);
        }
        assert!(node.applied == last, "a node loads its snapshot before it applies its log");
        // Rule recover.indexes: A new cluster gives out no index that a lost node may have given out.
        node.applied.index = last.index.forward(SKIPPED_ENTRIES).max(index);
        Self(node)
    }

    /// The application.
    pub const fn application(&self) -> &A {
        self.0.application()
    }

    /// Applies a command in the place of the next entry.
    pub fn apply(&mut self, command: &A::Command) -> A::Reply {
        let node = &mut self.0;
        node.applied.index = node.applied.index.next();
        let entry = EntryMeta { index: node.applied.index, time: node.clock.applied() };
        node.application.tick(entry);
        let reply = node.application.apply(entry, command);
        while node.application.next_notification().is_some() {}
        reply
    }

    /// The first snapshot of a new cluster, with `node` as its only member.
    pub fn snapshot(&self, node: NodeId) -> StateSnapshot<'_, A, S, SESSIONS, REPLIES> {
        let member = Member { id: node, role: MemberRole::Voter };
        let mut snapshot = self.0.snapshot();
        snapshot.members = S::PeerList::from_items([member]);
        snapshot
    }

    /// The last entry that this snapshot covers.
    pub const fn last_included(&self) -> Position {
        self.0.applied
    }

    /// The first record of that node, once the snapshot is stored under this ID.
    pub fn checkpoint(&self, snapshot: SnapshotId) -> Record<'_, StampedOperation<A::Command>> {
        Record::Checkpoint {
            term: self.0.raft.status().term,
            vote: None,
            snapshot: Some(snapshot),
            entries: Batch::empty(),
        }
    }
}
