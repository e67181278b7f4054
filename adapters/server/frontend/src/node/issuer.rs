//! Finds the cluster that issued a session number, or the token of a saga claim.

use super::machine::Machine;
use super::{Node, Unavailable};
use quorate::{GroupId, Index};
use quorate_kv::numbering::{Issuer, Numbering};

/// An index that is at most this far beyond the last known one is attributed to this cluster. So only few
/// requests have to inspect the machine.
const LOOKAHEAD: u64 = 1 << 16;

impl Node {
    /// Translates between the numbers of the tables and those of clients.
    pub(crate) fn numbering(&self) -> Numbering {
        self.view.lock().numbering
    }

    /// The cluster that issued a log index of a group.
    pub(crate) async fn issuer(&self, group: GroupId, index: Index) -> Result<Issuer, Unavailable> {
        let numbering = self.numbering();
        let seen = self.view.lock().last_index;
        let lookahead_end = seen.map(|last| Index::new(last.get().saturating_add(LOOKAHEAD)));
        if lookahead_end.is_some_and(|last| numbering.issuer(index, last) == Issuer::This) {
            return Ok(Issuer::This);
        }

        if numbering.issuer(index, self.applied(group).await?) == Issuer::This {
            return Ok(Issuer::This);
        }

        // This node may be behind.
        self.catch_up(group).await?;
        Ok(numbering.issuer(index, self.applied(group).await?))
    }

    /// The last entry of a group that this node has applied.
    async fn applied(&self, group: GroupId) -> Result<Index, Unavailable> {
        let applied = move |machine: &Machine| machine.groups().get(group).map(|group| group.applied());
        let last = self.inspect(applied).await?.ok_or(Unavailable::Stopped)?;

        let mut view = self.view.lock();
        // Index 0 is ignored: a group that has applied nothing does not show yet whether the cluster was
        // bootstrapped from existing data.
        view.last_index = view.last_index.max(Some(last).filter(|last| last.get() > 0));
        Ok(last)
    }
}
