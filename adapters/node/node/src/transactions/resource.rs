//! A database that takes part in transactions, and its errors.

use std::error::Error;

use bytes::Bytes;
use quorate::TxId;
use quorate::cluster::Level;
use quorate::two_phase::xa::{Failure, MAX_FAILURE_BYTES};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::replica::Refusal;
use crate::replica::stamped::Stamped;

/// Why a call to a [`Resource`] has failed.
pub type ResourceError = Box<dyn Error + Send + Sync>;

/// A database that can prepare a transaction and commit it later, as in XA or with `PREPARE TRANSACTION` of
/// PostgreSQL.
///
/// A node makes at most one call at a time for each transaction, and up to 128 calls at a time in total. The
/// node prepares each transaction at most once. The node drops the future of a call that takes too long, and
/// of a prepare whose transaction is aborted. A dropped call is treated as failed, although it may still take
/// effect later. On `quorate-threads`, each call has its own thread and may block, but a call that blocks
/// needs its own timeout.
///
/// A [`TxId`] converts to text of up to 42 bytes, and back. If several resources share a database server,
/// each resource has to add its own name to that text. [`check_resource`](super::check_resource) tests an
/// implementation.
///
/// ```
/// use quorate::TxId;
/// use quorate_node::transactions::{Refusal, Resource, ResourceError};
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

    /// Prepares a write durably, so that it can be committed even after a crash. An error is a vote to abort,
    /// and the caller of the transaction receives its text. Return a [`Refusal`] if the write itself is the
    /// reason for the error.
    fn prepare(
        &self,
        tx: TxId,
        write: &Self::Write,
    ) -> impl Future<Output = Result<(), ResourceError>> + Send;

    /// Applies a prepared transaction durably. Succeeds without an effect if the transaction is not prepared
    /// any more. The node repeats the call after an error.
    fn commit(&self, tx: TxId) -> impl Future<Output = Result<(), ResourceError>> + Send;

    /// Undoes a prepared transaction. Succeeds without an effect if the transaction is not prepared. The node
    /// repeats the call after an error.
    ///
    /// If the database is still executing a prepare whose future was dropped, cancel that prepare here. If it
    /// is not cancelled, the transaction holds its locks until the prepare has ended and the node has found
    /// the transaction in [`prepared`](Self::prepared).
    fn abort(&self, tx: TxId) -> impl Future<Output = Result<(), ResourceError>> + Send;

    /// Lists the prepared transactions. The node calls this regularly, to find prepared transactions that the
    /// coordinator does not expect. The node also calls it before commits, to detect lost transactions. So
    /// the call has to be fast, and must not wait for the locks of a transaction.
    ///
    /// A transaction that is missing here counts as lost. Return an error instead of a list that may be
    /// incomplete, such as that of a standby.
    fn prepared(&self) -> impl Future<Output = Result<Vec<TxId>, ResourceError>> + Send;

    /// Checks that the database can prepare a new transaction. An error should name the cause and the remedy.
    ///
    /// The node calls this once a second, and its [`health`](super::Transactions::health) fails with the
    /// latest error. The result affects no transaction. By default, a database counts as healthy as long as
    /// it lists and ends its transactions.
    fn health(&self) -> impl Future<Output = Result<(), ResourceError>> + Send {
        async { Ok(()) }
    }
}

/// Converts an error of a resource into a form that can be sent to other nodes. A `Refusal` keeps its message
/// and its value. Any other error becomes the text of the error and its causes, eight at most.
pub(super) fn failure_of(error: &(dyn Error + 'static), level: Level) -> Failure {
    let causes = std::iter::successors(Some(error), |error| (*error).source()).take(8);
    match Refusal::find(error) {
        Some(refusal) => {
            let stamp = |(value, fingerprint)| Stamped { value: Bytes::copy_from_slice(value), fingerprint };
            let value = refusal.value().map(|value| stamp(value).bytes_at(level, MAX_FAILURE_BYTES));
            Failure::new(&refusal.to_string(), value)
        }
        None => Failure::new(&Vec::from_iter(causes.map(ToString::to_string)).join(": "), None),
    }
}
