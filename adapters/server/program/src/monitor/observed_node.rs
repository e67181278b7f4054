//! What a node knows about its groups and peers, for metrics and the status page.

use quorate::Application;
use quorate::raft::MemberRole;
use quorate::replicated::Replicated;
use quorate_driver::admin::GroupStatus;
use quorate_driver::http::{MAX_LOCKS, ObservedPeer, ShownLock, as_seconds, observe_peers};
use quorate_driver::{Counters, Durations};
use quorate_frontend::Machine;
use quorate_kv::keyspace::{OperationReply, Query, Stats};
use serde::Serialize;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

/// Maximum number of keys, over all groups, that are searched for locks. The search blocks the machine.
const MAX_KEYS: usize = 10_000;

/// A node at one moment, without its clients.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct ObservedNode {
    pub(crate) groups: Vec<ObservedGroup>,
    pub(crate) peers: Vec<ObservedPeer>,
    /// The locks with the most waiters.
    pub(crate) locks: Vec<ShownLock>,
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

/// Lists a limited number of held locks for display. Session locks come first, ordered by their number of
/// waiters and then by how long they have been held, both descending. Keys that serve as locks come last.
#[must_use]
pub fn held_locks(machine: &Machine) -> Vec<ShownLock> {
    let mut locks = Vec::new();
    for (id, group) in [(quorate::GroupId::default(), machine)] {
        let table = &group.application().locks;
        for name in table.names(&[]) {
            if let Some(holder) = table.holders(name).first() {
                locks.push((id, group.time(), table, name, holder));
            }
        }
    }
    locks.sort_by_cached_key(|(_, now, table, name, holder)| {
        Reverse((table.waiters(name).len(), now.since(holder.since)))
    });

    let session_locks = locks.into_iter().take(MAX_LOCKS).map(|(_, now, table, name, holder)| ShownLock {
        name: String::from_utf8_lossy(name).into_owned(),
        session: table.client(holder.session).map(|_| holder.session.get()),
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

    let keys = [machine].into_iter().flat_map(|group| {
        let leases = group.application().keyspace.leases(MAX_KEYS);
        leases.map(|(name, token, deadline)| ShownLock {
            name: String::from_utf8_lossy(name).into_owned(),
            token: token.get(),
            key_expires_in: Some(deadline.since(group.time()).as_secs()),
            holders: 1,
            ..ShownLock::default()
        })
    });

    session_locks.chain(keys).take(MAX_LOCKS).collect()
}

impl ObservedNode {
    /// Reads the status of each group and the replication progress of each peer from the state machine.
    pub(crate) fn of(machine: &Machine) -> Self {
        let mut groups = Vec::new();
        for (id, group) in [(quorate::GroupId::default(), machine)] {
            let status = Replicated::status(group);
            let service = group.application();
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
                locks: service.locks.names(&[]).count() as u64,
                lock_waiters: totals.waiters,
            });
        }

        let peers = observe_peers([machine].into_iter());

        let members = [machine].into_iter().flat_map(|group| group.members());
        let voters =
            members.filter(|member| member.role == MemberRole::Voter).map(|member| member.id.get()).collect();
        Self { groups, voters, peers, locks: held_locks(machine), ..Self::default() }
    }
}
