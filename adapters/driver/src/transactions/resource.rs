//! A database that takes part in transactions, and its errors.

use std::error::Error;

use quorate::TxId;
use quorate::xa::Failure;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::replica::Refusal;

/// Why a call to a [`Resource`] has failed.
pub type ResourceError = Box<dyn Error + Send + Sync>;

/// A database that can prepare a transaction and commit it later, as in XA or with `PREPARE TRANSACTION` of
/// PostgreSQL.
///
/// A node makes one call at a time for a transaction, up to 128 in all, and prepares each transaction at most
/// once. It drops a call that takes too long, and a prepare whose transaction is aborted. Such a call counts
/// as failed, and may still have its effect later. On `quorate-threads` each call has a thread and may block,
/// but then needs a timeout of its own.
///
/// A [`TxId`] converts to text of up to 42 bytes, and back. Resources that share a database server add a name
/// of their own to it. [`check_resource`](super::check_resource) tests an implementation.
///
/// ```
/// use quorate::TxId;
/// use quorate_driver::transactions::{Refusal, Resource, ResourceError};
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
///             return Err(Refusal::new(&"the balance is too low").into());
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
    type Write: Serialize + DeserializeOwned + Send + Sync + 'static;

    /// Makes sure that the write can be committed, whatever happens, and stores that durably. An error is a
    /// vote to abort, and the caller gets its text. Return a [`Refusal`] if the write itself is the reason.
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
    ///
    /// If the database still works on a prepare that was dropped, stop that work here. Otherwise it holds its
    /// locks until it ends, and until the node finds it among the [prepared](Self::prepared) ones.
    fn abort(&self, tx: TxId) -> impl Future<Output = Result<(), ResourceError>> + Send;

    /// Lists the prepared transactions. The node calls it regularly to find orphans, and before commits to
    /// notice a loss. So it has to be fast, and must not wait for the locks of a transaction.
    fn prepared(&self) -> impl Future<Output = Result<Vec<TxId>, ResourceError>> + Send;
}

/// An error with its causes, for other nodes.
pub(super) fn failure_of(error: &(dyn Error + 'static)) -> Failure {
    let causes = std::iter::successors(Some(error), |error| (*error).source()).take(8);
    match Refusal::find(error) {
        Some(refusal) => Failure::new(&refusal.message, refusal.value.clone()),
        None => Failure::new(&Vec::from_iter(causes.map(ToString::to_string)).join(": "), None),
    }
}
