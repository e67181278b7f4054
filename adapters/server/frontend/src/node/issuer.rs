//! Finds the cluster that issued a session number, or the token of a saga claim.

use super::machine::Machine;
use super::{Node, Unavailable};
use quorate::Index;
use quorate_kv::numbering::{Issuer, Numbering};

/// A log index at most this far beyond the cached last applied index is assumed to come from this cluster.
/// The margin lets most requests skip reading the current index from the machine.
const LOOKAHEAD: u64 = 1 << 16;

impl Node {
    /// Translates between the numbers of the tables and those of clients.
    pub(crate) fn numbering(&self) -> Numbering {
        self.view.lock().numbering
    }

    /// Determines which cluster issued a session number or claim token, from the log index at which it was
    /// created. Tries the cached last index first, then the applied index, and finally catches up
    /// with the leader.
    pub(crate) async fn issuer(&self, index: Index) -> Result<Issuer, Unavailable> {
        let numbering = self.numbering();
        let cached_last_index = self.view.lock().last_index;
        let lookahead_end = cached_last_index.map(|last| Index::new(last.get().saturating_add(LOOKAHEAD)));
        if lookahead_end.is_some_and(|last| numbering.issuer(index, last) == Issuer::This) {
            return Ok(Issuer::This);
        }

        if numbering.issuer(index, self.applied().await?) == Issuer::This {
            return Ok(Issuer::This);
        }

        // The index may look foreign only because this node lags behind the leader.
        self.catch_up().await?;
        Ok(numbering.issuer(index, self.applied().await?))
    }

    /// Returns the index of the last entry that this node has applied, and caches it.
    async fn applied(&self) -> Result<Index, Unavailable> {
        let last = self.inspect(Machine::applied).await?;

        let mut view = self.view.lock();
        // Index 0 is not cached. A node that has applied nothing may still load restored data, whose indexes
        // start higher.
        view.last_index = view.last_index.max(Some(last).filter(|last| last.get() > 0));
        Ok(last)
    }
}
