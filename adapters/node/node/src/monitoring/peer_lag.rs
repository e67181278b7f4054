//! What the followers of a leader lack.

use quorate::NodeId;
use quorate::raft::{self, FollowerStatus};

#[derive(Clone, Copy, Debug, Default)]
#[cfg_attr(not(feature = "prometheus"), allow(dead_code, reason = "the metrics show it"))]
pub(crate) struct PeerLag {
    pub(crate) node: NodeId,
    pub(crate) entries: u64,
    pub(crate) snapshot_bytes: u64,
}

impl PeerLag {
    pub(crate) fn of(leader: &raft::Status, follower: &FollowerStatus) -> Self {
        Self {
            node: follower.id,
            entries: leader.last.get().saturating_sub(follower.matched.get()),
            snapshot_bytes: follower
                .snapshot
                .map_or(0, |(snapshot, received)| snapshot.size_bytes - received),
        }
    }
}
