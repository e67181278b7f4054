//! What takes part in a transaction over several nodes. `Transactions` of `quorate-tokio` calls it.

use std::fmt::Debug;

use quorate::TxId;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Why a call to a [`Resource`] has failed.
pub type ResourceError = Box<dyn std::error::Error + Send + Sync>;

/// A database that can prepare a transaction and commit it later, as in XA or with `PREPARE TRANSACTION` of
/// PostgreSQL.
///
/// The calls for one transaction never overlap, also across restarts of the node, and those for different
/// ones do. A call that takes too long is dropped, and counts as failed. A [`TxId`] converts to text and
/// back. Resources that share a database server add a name of their own to it.
///
/// ```
/// use quorate::TxId;
/// use quorate_driver::{Resource, ResourceError};
/// use std::collections::BTreeMap;
/// use std::sync::Mutex;
///
/// /// A balance, and the prepared changes to it. A real resource keeps both on disk.
/// struct Account(Mutex<(i64, BTreeMap<TxId, i64>)>);
///
/// impl Resource for Account {
///     type Write = i64;
///
///     async fn prepare(&self, tx: TxId, amount: &i64) -> Result<(), ResourceError> {
///         let (balance, prepared) = &mut *self.0.lock().unwrap();
///         let reserved: i64 = prepared.values().filter(|amount| **amount < 0).sum();
///         if *balance + reserved + amount < 0 {
///             return Err("the balance is too low".into());
///         }
///         prepared.insert(tx, *amount);
///         Ok(())
///     }
///     async fn commit(&self, tx: TxId) -> Result<(), ResourceError> {
///         let (balance, prepared) = &mut *self.0.lock().unwrap();
///         *balance += prepared.remove(&tx).unwrap_or(0);
///         Ok(())
///     }
///     async fn abort(&self, tx: TxId) -> Result<(), ResourceError> {
///         self.0.lock().unwrap().1.remove(&tx);
///         Ok(())
///     }
///     async fn prepared(&self) -> Result<Vec<TxId>, ResourceError> {
///         Ok(self.0.lock().unwrap().1.keys().copied().collect())
///     }
/// }
/// ```
pub trait Resource: Send + Sync + 'static {
    /// The part of a transaction for one resource. It has up to 64 KiB.
    type Write: Clone + Debug + Serialize + DeserializeOwned + Send + Sync + 'static;

    /// Makes sure that the write can be committed, whatever happens, and stores that durably. An error is a
    /// vote to abort.
    fn prepare(
        &self,
        tx: TxId,
        write: &Self::Write,
    ) -> impl Future<Output = Result<(), ResourceError>> + Send;

    /// Applies a prepared transaction durably. Succeeds without an effect if it is not prepared any more. It
    /// is repeated after an error.
    fn commit(&self, tx: TxId) -> impl Future<Output = Result<(), ResourceError>> + Send;

    /// Undoes a prepared transaction. Succeeds without an effect if it is not prepared. It is repeated after
    /// an error.
    fn abort(&self, tx: TxId) -> impl Future<Output = Result<(), ResourceError>> + Send;

    /// Lists the prepared transactions. The node calls it regularly, and asks the coordinator about those
    /// of which it has no record.
    fn prepared(&self) -> impl Future<Output = Result<Vec<TxId>, ResourceError>> + Send;
}
