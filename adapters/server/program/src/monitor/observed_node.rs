//! What a node knows about its groups and peers, for metrics and the status page.

use quorate::raft::{MemberRole, Status};
use quorate::replicated::Replicated;
use quorate::{Application, GroupId, NodeId};
use quorate_driver::{Counters, Durations};
use quorate_frontend::Machine;
use quorate_kv::keyspace::{OperationReply, Query, Stats};
use quorate_kv::lock_sessions::{client_session, is_reserved};
use serde::{Serialize, Serializer};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Maximum number of locks in [`ObservedNode::locks`].
const MAX_LOCKS: usize = 20;
/// Maximum number of keys, over all groups, that are searched for locks. The search blocks the machine.
const MAX_KEYS: usize = 10_000;

/// A node at one moment, without its clients.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct ObservedNode {
    pub(crate) groups: Vec<ObservedGroup>,
    pub(crate) peers: Vec<ObservedPeer>,
    /// The locks with the most waiters.
    pub(crate) locks: Vec<HeldLock>,
    /// The nodes that vote in any group.
    pub(crate) voters: BTreeSet<u64>,
    /// The longest wait of a client of this node for a lock.
    #[serde(serialize_with = "as_seconds")]
    pub(crate) longest_wait: Duration,
    #[serde(skip)]
    pub(crate) counters: NodeCounters,
}

/// Counters of a node since its start.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeCounters {
    pub(crate) driver: Counters,
    pub(crate) syncs: Durations,
    /// The time since the sync in progress began.
    pub(crate) sync_running_for: Duration,
    pub(crate) commits: Durations,
    pub(crate) leader_changes: u64,
    pub(crate) expired_sessions: u64,
}

/// Raft status of a group on a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct GroupStatus {
    /// Number of the group, from 0.
    pub group: u64,
    /// Role of the node, such as `leader`.
    pub role: String,
    /// Latest term.
    pub term: u64,
    /// Leader that the node follows.
    pub leader: Option<u64>,
    /// Last entry that a majority has stored.
    pub commit: u64,
    /// Last entry that the node has applied.
    pub applied: u64,
}

impl GroupStatus {
    /// Converts the status of a group for display.
    #[must_use]
    pub fn new(group: GroupId, status: &Status) -> Self {
        Self {
            group: group.get(),
            role: status.role.to_string(),
            term: status.term.get(),
            leader: status.leader.map(NodeId::get),
            commit: status.commit.get(),
            applied: status.applied.get(),
        }
    }
}

/// A group, as this node has applied it.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct ObservedGroup {
    #[serde(flatten)]
    pub(crate) status: GroupStatus,
    pub(crate) keys: u64,
    pub(crate) bytes: u64,
    pub(crate) lock_sessions: u32,
    pub(crate) locks: u64,
    pub(crate) lock_waiters: u32,
}

/// Another member, as this node sees it.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct ObservedPeer {
    pub(crate) node: u64,
    /// True if this node has a connection to the peer.
    pub(crate) is_connected: bool,
    /// The time for which the peer has left messages unanswered.
    #[serde(serialize_with = "as_seconds")]
    pub(crate) silent_for: Duration,
    /// The slowest of the latest round trips in the groups that this node leads. Zero if there is none.
    #[serde(serialize_with = "as_seconds")]
    pub(crate) round_trip: Duration,
    /// All round trips that were measured since this node started.
    #[serde(skip)]
    pub(crate) round_trips: Durations,
    /// Log entries that the peer still has to receive, in the groups that this node leads.
    pub(crate) missing_entries: u64,
    pub(crate) missing_snapshot_bytes: u64,
}

/// A lock that sessions hold, or a key that is a lock.
#[derive(Clone, Debug, Default, Serialize)]
pub struct HeldLock {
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

/// Lists a limited number of held locks for display. Session locks come first, ordered by their number of
/// waiters and then by how long they have been held, both descending. Keys that serve as locks come last.
#[must_use]
pub fn held_locks(machine: &Machine) -> Vec<HeldLock> {
    let mut locks = Vec::new();
    for (id, group) in machine.groups().iter() {
        let table = &group.application().application().locks;
        for name in table.names(&[]).filter(|name| !is_reserved(name)) {
            if let Some(holder) = table.holders(name).first() {
                locks.push((id, group.time(), table, name, holder));
            }
        }
    }
    locks.sort_by_cached_key(|(_, now, table, name, holder)| {
        Reverse((table.waiters(name).len(), now.since(holder.since)))
    });

    let groups = machine.groups().iter().len() as u64;
    let session_locks = locks.into_iter().take(MAX_LOCKS).map(|(group, now, table, name, holder)| HeldLock {
        name: String::from_utf8_lossy(name).into_owned(),
        session: table
            .client(holder.session)
            .map(|client| client_session((group, groups), holder.session, client).get()),
        value: holder
            .options
            .iter()
            .flat_map(|options| &options.value)
            .map(|value| String::from_utf8_lossy(value))
            .collect(),
        token: holder.token.get(),
        held_for: now.since(holder.since),
        holders: table.holders(name).len(),
        waiters: table.waiters(name).len(),
        key_expires_in: None,
    });

    let keys = machine.groups().iter().flat_map(|(_, group)| {
        let leases = group.application().application().keyspace.leases(MAX_KEYS / groups as usize);
        leases.map(|(name, token, deadline)| HeldLock {
            name: String::from_utf8_lossy(name).into_owned(),
            token: token.get(),
            key_expires_in: Some(deadline.since(group.time()).as_secs()),
            holders: 1,
            ..HeldLock::default()
        })
    });

    session_locks.chain(keys).take(MAX_LOCKS).collect()
}

impl ObservedNode {
    /// Reads the status of each group and the replication progress of each peer from the state machine.
    pub(crate) fn of(machine: &Machine) -> Self {
        let mut groups = Vec::new();
        let mut peers = BTreeMap::new();
        for (id, group) in machine.groups().iter() {
            let status = Replicated::status(group);
            let service = group.application().application();
            let totals = service.locks.totals();
            let Stats { keys, bytes } = match service.keyspace.query(group.time(), &Query::Stats) {
                OperationReply::Stats(stats) => stats,
                _ => Stats::default(),
            };
            groups.push(ObservedGroup {
                status: GroupStatus::new(id, &status),
                keys,
                bytes,
                lock_sessions: totals.sessions,
                locks: service.locks.names(&[]).filter(|name| !is_reserved(name)).count() as u64,
                lock_waiters: totals.waiters,
            });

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

        for (id, silent_for) in machine.groups().silent_peers() {
            if let Some(peer) = peers.get_mut(&id) {
                peer.silent_for = silent_for;
            }
        }

        let members = machine.groups().iter().flat_map(|(_, group)| group.members());
        let voters =
            members.filter(|member| member.role == MemberRole::Voter).map(|member| member.id.get()).collect();
        Self {
            groups,
            voters,
            peers: peers.into_values().collect(),
            locks: held_locks(machine),
            ..Self::default()
        }
    }
}

impl ObservedPeer {
    fn new(id: NodeId) -> Self {
        Self { node: id.get(), ..Self::default() }
    }
}

/// Serializes a duration as a number of seconds, because JSON has no type for durations.
pub(crate) fn as_seconds<S: Serializer>(duration: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_f64(duration.as_secs_f64())
}
