//! Two-phase commit between the databases of several nodes, with methods that block.

use std::fmt;
use std::path::PathBuf;

use pollster::block_on;
use quorate::TxId;
use quorate::two_phase::xa::{self, Coordinator, Decision};
use quorate_node::{Start, transactions};

use crate::blocking::blocking;
use crate::runtime::Starting;
use crate::{Error, Replica, Resource, ResourceError, Status, Threads, Verdict};

/// One of several nodes that change their [`Resource`]s together or not at all.
/// [`transactions::Transactions`] describes the methods and their errors.
///
/// Clones refer to the same node, which stops as in a crash when the last one is dropped.
#[derive_where::derive_where(Clone)]
#[derive(derive_more::Debug)]
#[debug("{transactions:?}")]
#[must_use = "dropping the node stops it as in a crash"]
pub struct Transactions<T> {
    transactions: transactions::Transactions<T, Threads>,
    replica: Replica<Coordinator>,
}

/// The settings of a node of [`Transactions`].
pub type Builder<T> = transactions::Builder<T, Threads>;

impl<T: Resource> Transactions<T> {
    /// Configures the node that the others reach at `address`, as `host:port`, with its log in `directory`.
    /// Transactions name its resource by that address. End with `start`.
    pub fn at(address: impl Into<String>, directory: impl Into<PathBuf>, resource: T) -> Builder<T> {
        transactions::Transactions::at(address, directory, resource)
    }

    blocking! { transactions:
        /// [Runs a transaction](transactions::Transactions::transact). `writes` pairs the address of each
        /// resource with its write. Either all resources apply their writes, or none does.
        pub fn transact(
            &self,
            writes: impl IntoIterator<Item = (impl AsRef<str>, T::Write)>,
        ) -> Result<(), Error>;
        /// As [`transact`](Self::transact), with a [key](transactions::Transactions::transact_with_key) under
        /// which the writes commit at most once.
        pub fn transact_with_key(
            &self,
            key: impl Into<String>,
            writes: impl IntoIterator<Item = (impl AsRef<str>, T::Write)>,
        ) -> Result<(), Error>;
        /// As [`transact_with_key`](Self::transact_with_key), but a repetition
        /// [fails once the key is forgotten](transactions::Transactions::transact_with_key_since).
        pub fn transact_with_key_since(
            &self,
            key: impl Into<String>,
            since: quorate::CommandIndex,
            writes: impl IntoIterator<Item = (impl AsRef<str>, T::Write)>,
        ) -> Result<(), Error>;
        /// Returns a [mark](transactions::Transactions::mark) for
        /// [`transact_with_key_since`](Self::transact_with_key_since).
        pub fn mark(&self) -> Result<quorate::CommandIndex, Error>;
        /// Begins a transaction, and returns its ID once it is in the log.
        pub fn begin(
            &self,
            key: Option<&str>,
            writes: impl IntoIterator<Item = (impl AsRef<str>, T::Write)>,
        ) -> Result<TxId, Error>;
        /// Waits until a transaction has committed, for at most twice the timeout. The transaction may have
        /// begun on any node.
        pub fn decided(&self, tx: TxId) -> Result<(), Error>;
        /// As [`decided`](Self::decided), and then waits until all resources have applied the transaction.
        pub fn applied(&self, tx: TxId) -> Result<(), Error>;
        /// The [current state](transactions::Transactions::outcome) of a transaction. `None` does not mean
        /// that the transaction was aborted.
        pub fn outcome(&self, tx: TxId) -> Result<Option<xa::Status>, Error>;
        /// As [`outcome`](Self::outcome), for the latest transaction with a key.
        pub fn outcome_of_key(&self, key: impl Into<String>) -> Result<Option<xa::Status>, Error>;
        /// The transactions that wait for an operator or take longer than the timeout, oldest first. After a
        /// start, the call [waits](transactions::Transactions::in_doubt) until this node knows them.
        #[must_use]
        pub fn in_doubt(&self) -> Vec<xa::Status>;
        /// [Decides](transactions::Transactions::resolve) a transaction that is in doubt. **Look at the
        /// databases first.**
        pub fn resolve(&self, tx: TxId, decision: Decision) -> Result<(), Error>;
        /// [Ends](transactions::Transactions::resolve_here) a prepared transaction in the resource of this
        /// node alone. **The cluster may have decided otherwise.**
        pub fn resolve_here(&self, tx: TxId, decision: Decision) -> Result<(), Error>;
        /// Waits without a limit until this node has joined, reaches a majority, and its resource accepts
        /// transactions.
        pub fn ready(&self) -> Result<(), Error>;
        /// Checks that the replica is healthy, that the resource answers and can prepare, and that no
        /// transaction of the resource waits for an operator.
        pub fn health(&self) -> Result<Verdict, Error>;
        /// Raises the cluster to the level of this release. Fails unless all members run it.
        pub fn finish_upgrade(&self) -> Result<(), Error>;
        /// [Removes](transactions::Transactions::remove) the member at an address.
        pub fn remove(&self, address: &str) -> Result<(), Error>;
        /// Refuses further transactions, finishes those of this node and of its resource, and shuts the
        /// replica down.
        pub fn shutdown(&self) -> Result<(), Error>;
        /// Waits until the node has stopped.
        pub fn stopped(&self) -> Result<(), Error>;
    }

    /// The members and their leader, as this node sees them.
    #[must_use]
    pub fn status(&self) -> Status {
        self.transactions.status()
    }

    /// The underlying replica, for managing roles, backups and locks. It refuses commands.
    pub const fn replica(&self) -> &Replica<Coordinator> {
        &self.replica
    }

    /// The asynchronous node. Its requests return futures, and it also has the metrics.
    pub const fn handle(&self) -> &transactions::Transactions<T, Threads> {
        &self.transactions
    }
}

impl<T: Resource> Start<transactions::Transactions<T, Threads>> for Threads {
    type Output = Result<Transactions<T>, Error>;

    fn start(launch: Starting<transactions::Transactions<T, Threads>>) -> Self::Output {
        let transactions = block_on(launch)?;
        Ok(Transactions { replica: Replica::new(transactions.replica().clone()), transactions })
    }
}

/// [Checks a resource](quorate_node::transactions::check_resource) in a test, and blocks meanwhile.
///
/// # Errors
/// The first requirement that the resource does not meet.
pub fn check_resource<T: Resource, D: PartialEq + fmt::Debug>(
    mut open: impl FnMut() -> Result<T, ResourceError>,
    mut read: impl FnMut(&T) -> Result<D, ResourceError>,
    writes: [T::Write; 2],
) -> Result<(), ResourceError> {
    block_on(transactions::check_resource(async || open(), async |resource| read(resource), writes))
}
