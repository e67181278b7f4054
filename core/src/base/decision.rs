//! The decision on a transaction or a saga, and the rule for which decisions a new cluster trusts.

use super::id::CommandIndex;
use serde::{Deserialize, Serialize};

/// The way in which a transaction or a saga ends.
///
/// A restored or recovered cluster completes each decision that is known to be committed, and nobody can
/// overrule it. Any other transaction or saga of the old cluster is *in doubt* until an operator decides it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Decision {
    /// Applies the writes of the transaction, or performs all steps of the saga.
    Commit,
    /// Discards the writes of the transaction, or compensates the steps of the saga.
    Abort,
}

/// Returns true if the old cluster may have decided otherwise than its surviving data say. `decided_in` is
/// the entry with the decision, if there is one. The data are known to be committed up to `committed`.
///
/// A backup lacks all later decisions. A survivor may be a deposed leader, whose last entries decide the
/// opposite of what the lost majority has told the databases and services.
pub(crate) fn is_in_doubt(decided_in: Option<CommandIndex>, committed: CommandIndex) -> bool {
    // Rule doubt.undecided: The old cluster may have decided after these data were written.
    let is_undecided = decided_in.is_none();
    // Rule doubt.uncommitted: Only an entry that is known to be committed decides for a new cluster.
    let is_uncommitted = decided_in.is_some_and(|index| index > committed);
    is_undecided || is_uncommitted
}
