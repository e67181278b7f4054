//! The cluster that a client belongs to.
//!
//! An address does not identify a cluster: it may pass to another cluster of the same program. So a client
//! stays with the first cluster that has served it. It leaves only for a successor, which was restored from
//! the data of that cluster. A successor may also be a copy for tests, while the original still runs. So the
//! client first tries all its addresses, for longer than an election takes.

use super::Heartbeat;
use crate::{Index, Instant};
use core::time::Duration;

/// The time for which a client looks for its own cluster after it has met a successor.
const SEARCH_TIME: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct Affiliation {
    /// The own cluster, with the greatest version and index that it has shown.
    own: Option<Heartbeat>,
    search: Option<Search>,
    /// The number of consecutive addresses before the present one that have led to an unrelated cluster.
    strangers: usize,
    /// The present address leads to an unrelated cluster.
    is_at_stranger: bool,
}

/// A search for the own cluster, which began with the first heartbeat of a successor.
#[derive(Debug)]
struct Search {
    ends_at: Instant,
    addresses_left: usize,
}

/// What a client does with a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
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

    pub(super) const fn strangers(&self) -> usize {
        self.strangers
    }

    /// Judges a node by its heartbeat. `addresses` is the number of addresses that the client knows.
    pub(super) fn on_heartbeat(&mut self, now: Instant, theirs: Heartbeat, addresses: usize) -> Verdict {
        let own = self.own.get_or_insert(theirs);
        if own.cluster == theirs.cluster {
            own.version = own.version.max(theirs.version);
            own.index = own.index.max(theirs.index);
            self.search = None;
            self.strangers = 0;
            return Verdict::Use;
        }

        // Rule client.cluster.unrelated: A client never continues in an unrelated cluster, or an earlier one.
        if !is_successor(theirs, *own) {
            self.is_at_stranger = true;
            return Verdict::Leave;
        }

        let new_search = Search { ends_at: now.after(SEARCH_TIME), addresses_left: addresses };
        let search = self.search.get_or_insert(new_search);
        // Rule client.cluster.search: A client follows a successor only if its own cluster does not serve it.
        if now < search.ends_at || search.addresses_left > 0 {
            return Verdict::Leave;
        }

        *self = Self { own: Some(theirs), ..Self::default() };
        Verdict::Follow
    }

    /// Records the active version that a node of the own cluster has reported.
    pub(super) fn on_version(&mut self, version: u8) {
        if let Some(own) = &mut self.own {
            own.version = own.version.max(version);
        }
    }

    /// Records that the client moves to its next address.
    pub(super) const fn on_next_address(&mut self) {
        self.strangers = if self.is_at_stranger { self.strangers.saturating_add(1) } else { 0 };
        self.is_at_stranger = false;

        if let Some(search) = &mut self.search {
            search.addresses_left = search.addresses_left.saturating_sub(1);
        }
    }
}

/// Returns true if the cluster of `theirs` was restored from data of the same family as `own`, and later. A
/// successor starts beyond all indexes of the clusters before it.
fn is_successor(theirs: Heartbeat, own: Heartbeat) -> bool {
    let is_restored = theirs.cluster.first_index(theirs.index) > Index::default();
    is_restored && theirs.cluster.family() == own.cluster.family() && theirs.index > own.index
}
