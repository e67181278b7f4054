//! The peers and the locks on the status page.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate::{Application, NodeId, Replicated, Space};
use serde::{Serialize, Serializer};

use crate::monitoring::Durations;

/// Maximum number of locks on the page.
pub const MAX_LOCKS: usize = 20;

/// Another member, as this node sees it.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ObservedPeer {
    /// ID of the peer.
    pub node: u64,
    /// True if this node has a connection to the peer.
    pub is_connected: bool,
    /// The time for which the peer has left messages unanswered.
    #[serde(serialize_with = "as_seconds")]
    pub silent_for: Duration,
    /// The slowest of the latest round trips in the groups that this node leads. Zero if there is none.
    #[serde(serialize_with = "as_seconds")]
    pub round_trip: Duration,
    /// All round trips that were measured since this node started.
    #[serde(skip)]
    pub round_trips: Durations,
    /// Log entries that the peer still has to receive, in the groups that this node leads.
    pub missing_entries: u64,
    /// Bytes of snapshots that the peer still has to receive from this node.
    pub missing_snapshot_bytes: u64,
}

/// A lock that sessions hold, or a key that is a lock.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ShownLock {
    /// Name of the lock or key. Bytes that are not UTF-8 are replaced.
    pub name: String,
    /// The session of the first holder. `None` if that session has expired, and the lock is in its delay.
    pub session: Option<u64>,
    /// The value that the first holder has set, such as its host name.
    pub value: String,
    /// The fencing token of the first holder.
    pub token: u64,
    /// The time for which the first holder has held the lock.
    #[serde(serialize_with = "as_seconds")]
    pub held_for: Duration,
    /// For a key, the seconds until it expires. A key has no session and no age. Its value is not shown,
    /// because the value is the secret of the holder.
    pub key_expires_in: Option<u64>,
    /// Number of holders.
    pub holders: usize,
    /// Number of sessions in its queue.
    pub waiters: usize,
}

/// The other members of some groups, sorted by ID, with their progress in the groups that this node leads.
pub fn observe_peers<'g, A: Application + 'g, S: Space + 'g, const SESSIONS: usize, const REPLIES: usize>(
    groups: impl IntoIterator<Item = &'g Replicated<A, S, SESSIONS, REPLIES>>,
) -> Vec<ObservedPeer> {
    let mut peers = BTreeMap::new();
    for group in groups {
        let status = group.status();
        for member in group.members().iter().filter(|member| member.role.is_member()) {
            if member.id != status.id {
                peers.entry(member.id).or_insert_with(|| ObservedPeer::new(member.id));
            }
        }
        for follower in group.followers() {
            let peer = peers.entry(follower.id).or_insert_with(|| ObservedPeer::new(follower.id));
            peer.round_trip = peer.round_trip.max(follower.round_trip.unwrap_or_default());
            peer.missing_entries += status.last.get().saturating_sub(follower.matched.get());
            peer.missing_snapshot_bytes +=
                follower.snapshot.map_or(0, |(snapshot, received)| snapshot.size_bytes - received);
        }
    }
    peers.into_values().collect()
}

impl ObservedPeer {
    fn new(id: NodeId) -> Self {
        Self { node: id.get(), ..Self::default() }
    }
}

/// Serializes a duration as a number of seconds, because JSON has no type for durations.
///
/// # Errors
/// Those of the serializer.
pub fn as_seconds<S: Serializer>(duration: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_f64(duration.as_secs_f64())
}
