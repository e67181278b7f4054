//! Interface between transactions and the application.

use crate::lock_manager::Mode;
use crate::{Application, EntryMeta, TxId};
use core::fmt::Debug;
use serde::{Serialize, de::DeserializeOwned};

/// Application that can prepare a write set first, and commit or abort it later.
///
/// The caller does the locking. The caller holds locks on every key in `write_set` when it calls
/// [`prepare`](Self::prepare), and keeps them until [`apply_decision`](Self::apply_decision). No conflicting
/// command or query runs in between.
pub trait Transactional: Application {
    /// Operations of a transaction in one group.
    type WriteSet: Clone + Debug + Serialize + DeserializeOwned + 'static;
    /// Result of a prepared write set. The client gets it when the transaction has committed.
    type PreparedResult: Clone + Debug + Serialize + DeserializeOwned + 'static;
    /// Reason to abort the transaction.
    type AbortReason: Clone + Debug + Serialize + DeserializeOwned + 'static;

    /// Reports the keys that a write set reads or writes. A key may be reported more than once.
    fn keys(write_set: &Self::WriteSet, visit: &mut dyn FnMut(&[u8], Mode));

    /// Returns whether a write set changes nothing and notifies nobody, so that its commit needs no record.
    fn is_read_only(write_set: &Self::WriteSet) -> bool;

    /// Reports the keys that a command reads or writes.
    fn command_keys(command: &Self::Command, visit: &mut dyn FnMut(&[u8], Mode));

    /// Reports the keys that a query reads.
    fn query_keys(query: &Self::Query, visit: &mut dyn FnMut(&[u8], Mode));

    /// Computes the result of a write set and makes sure that it can commit. After `Ok`,
    /// [`apply_decision`](Self::apply_decision) must not fail, and nothing that the write set has read may
    /// expire.
    ///
    /// # Errors
    /// The write set cannot be applied. The state is unchanged.
    fn prepare(
        &mut self,
        now: EntryMeta,
        tx: TxId,
        write_set: &Self::WriteSet,
    ) -> Result<Self::PreparedResult, Self::AbortReason>;

    /// Commits or aborts a prepared write set. `write_set` is the one that [`prepare`](Self::prepare) got.
    fn apply_decision(&mut self, now: EntryMeta, tx: TxId, write_set: &Self::WriteSet, commit: bool);

    /// Number of prepared write sets.
    fn prepared_count(&self) -> usize;

    /// Returns whether this write set is prepared for the transaction. A snapshot that disagrees is rejected.
    fn is_prepared(&self, tx: TxId, write_set: &Self::WriteSet) -> bool;
}
