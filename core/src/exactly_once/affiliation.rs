//! The cluster that a client belongs to.
//!
//! An address does not identify a cluster, because another cluster of the same program may take the address
//! over. So a client stays with the first cluster that has served it. The client switches only to a
//! *successor*: a cluster that was restored from the data of the first one. A successor may be a mere test
//! copy while the original still runs. Before it switches, the client therefore looks for the original at all
//! its addresses, for longer than an election takes.
//!
//! A client whose caller has named a cluster decides nothing by itself, and uses only that cluster.

use super::Heartbeat;
use crate::{ClusterId, Index, Instant};
use core::time::Duration;

/// How long a client keeps looking for its cluster after it has connected to a restored copy of that cluster.
const SEARCH_TIME: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct Affiliation {
    /// The client's cluster, with the greatest version and index that its nodes have reported.
    own: Option<Heartbeat>,
    /// The cluster that the caller has named last.
    named: Option<ClusterId>,
    search: Option<Search>,
    /// The number of consecutive addresses before the present one that have led to an unrelated cluster.
    unrelated_addresses: usize,
    /// The present address leads to an unrelated cluster.
    is_at_unrelated_cluster: bool,
}

/// A search for the client's original cluster. The search begins with the first heartbeat from a restored
/// copy.
#[derive(Debug)]
struct Search {
    ends_at: Instant,
    addresses_left: usize,
}

/// What a client does with a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NodeChoice {
    /// The node belongs to the client's cluster.
    Use,
    /// The cluster of the node has replaced that of the client.
    Follow,
    /// The client tries its next address.
    Leave,
}

impl Affiliation {
    pub(super) const fn own(&self) -> Option<Heartbeat> {
        self.own
    }

    pub(super) const fn unrelated_addresses(&self) -> usize {
        self.unrelated_addresses
    }

    pub(super) const fn is_searching(&self) -> bool {
        self.search.is_some()
    }

    /// The cluster that has served the client last, or else the one that the caller has named.
    pub(super) fn cluster(&self) -> Option<ClusterId> {
        self.own.map(|own| own.cluster).or(self.named)
    }

    pub(super) const fn name(&mut self, cluster: ClusterId) {
        self.named = Some(cluster);
    }

    /// Decides from a node's heartbeat whether the client uses the node. The first heartbeat determines the
    /// client's cluster. `address_count` is the number of addresses that the client knows.
    pub(super) fn on_heartbeat(
        &mut self,
        now: Instant,
        heartbeat: Heartbeat,
        address_count: usize,
    ) -> NodeChoice {
        // Rule client.redirect.cluster: A redirected client uses no other cluster, not even a successor.
        if self.named.is_some_and(|named| named != heartbeat.cluster) {
            self.is_at_unrelated_cluster = true;
            return NodeChoice::Leave;
        }

        let own = self.own.get_or_insert(heartbeat);
        if own.cluster == heartbeat.cluster {
            own.version = own.version.max(heartbeat.version);
            own.index = own.index.max(heartbeat.index);
            self.search = None;
            self.unrelated_addresses = 0;
            return NodeChoice::Use;
        }
        if self.named.is_some() {
            return self.follow(heartbeat);
        }

        // Rule client.cluster.unrelated: A client never continues in an unrelated cluster, or an earlier one.
        if !is_successor(heartbeat, *own) {
            self.is_at_unrelated_cluster = true;
            return NodeChoice::Leave;
        }

        let new_search = Search { ends_at: now.after(SEARCH_TIME), addresses_left: address_count };
        let search = self.search.get_or_insert(new_search);
        // Rule client.cluster.search: A client follows a successor only if its own cluster does not serve it.
        if now < search.ends_at || search.addresses_left > 0 {
            return NodeChoice::Leave;
        }

        self.follow(heartbeat)
    }

    fn follow(&mut self, heartbeat: Heartbeat) -> NodeChoice {
        *self = Self { own: Some(heartbeat), named: self.named, ..Self::default() };
        NodeChoice::Follow
    }

    /// Records the active version that a node of the client's cluster has reported.
    pub(super) fn on_version(&mut self, version: u8) {
        if let Some(own) = &mut self.own {
            own.version = own.version.max(version);
        }
    }

    /// Records that the client moves to its next address.
    pub(super) const fn on_next_address(&mut self) {
        self.unrelated_addresses =
            if self.is_at_unrelated_cluster { self.unrelated_addresses.saturating_add(1) } else { 0 };
        self.is_at_unrelated_cluster = false;

        if let Some(search) = &mut self.search {
            search.addresses_left = search.addresses_left.saturating_sub(1);
        }
    }
}

/// Returns true if the cluster of `candidate` is a later restore of the same original cluster as `current`. A
/// restored cluster starts above all log indexes of its predecessors, so the indexes show which is later.
fn is_successor(candidate: Heartbeat, current: Heartbeat) -> bool {
    let is_restored = candidate.cluster.first_index(candidate.index.to_log()) > Index::default();
    is_restored && candidate.cluster.family() == current.cluster.family() && candidate.index > current.index
}
