//! Two-phase commit between the databases of several nodes, on any runtime.
//!
//! ```text
//!  Transactions --Begin--> Replica<Coordinator> <--reports-- Participant --calls--> Resource
//!        ^                        |                              ^
//!        +------- outcomes -------+-------- each change ---------+
//! ```
//!
//! [`quorate::xa`] makes all decisions. This module passes on commands, calls and results.

mod check;
#[cfg(feature = "prometheus")]
mod metrics;
mod requests;
mod resource;
mod worker;

pub use crate::replica::Refusal;
pub use check::check_resource;
pub use resource::{Resource, ResourceError};

use std::borrow::{Borrow, BorrowMut};
use std::fmt;
use std::marker::PhantomData;
use std::path::PathBuf;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use quorate::xa::{self, Coordinator, Decision, MAX_BRANCHES, Participant};
use quorate::{Index, TxId};

use crate::driver::Runtime;
use crate::replica::{self, Error, Replica, ReplicaKind, ReplicaLaunch, ReplicaSettings, Status};
use crate::start::{self, NodeKind};
use requests::Draft;
use worker::Worker;

/// A runtime that can make the calls to a [`Resource`].
pub trait Spawn: Runtime {
    /// Runs a future beside the node, or drops it if that is not possible now.
    fn spawn_call(call: BoxFuture<'static, ()>);
}

/// One of up to 15 nodes that change their [`Resource`]s together or not at all.
///
/// The nodes are [replicas](Replica) of one coordinator. So with three or more, a transaction is decided
/// whichever node fails, and a lost disk heals. **With two, a prepared transaction keeps its locks while
/// either node is down.** [`quorate::xa`] has the guarantees.
///
/// Clones refer to the same node, which stops as in a crash when the last one is dropped.
///
/// # Cancel safety
///
/// Each future may be dropped at any time, as in `select!`, and leaves no transaction unfinished.
///
/// - [`transact`](Self::transact) and [`begin`](Self::begin) lose the ID and the outcome. **The transaction
///   may still commit, and a new call without a key begins a second one.** Use a key, or keep the future.
/// - [`resolve`](Self::resolve) and [`resolve_here`](Self::resolve_here) may still take effect, and can be
///   repeated. A [`shutdown`](Self::shutdown) continues once it was polled.
/// - [`remove`](Self::remove) may leave the member in place. Its resource then accepts no transactions for
///   six times the timeout.
/// - All others only wait or read, and lose nothing but their progress.
#[must_use = "dropping the node stops it as in a crash"]
pub struct Transactions<T, R> {
    replica: Replica<Coordinator, R>,
    worker: Arc<Worker>,
    resource: PhantomData<fn() -> T>,
}

/// The settings of one node of [`Transactions`]: those of a replica, and two more. Its `timeout` also limits
/// each call to the resource. Two listed nodes suffice to bootstrap a cluster.
pub type Builder<T, R> = start::Builder<Transactions<T, R>>;

/// The settings that [`Transactions`] has besides those of all nodes.
#[doc(hidden)]
#[derive(Debug)]
pub struct TransactionSettings<T> {
    replica: ReplicaSettings,
    resource: Arc<T>,
    limits: xa::Limits,
}

/// The settings of [`Transactions`].
impl<T: Resource, R: Spawn> Builder<T, R> {
    /// Limits the prepared transactions of this resource, and also the requests that this node has in
    /// progress. Further ones wait. The database has to allow as many prepared transactions. The default is
    /// 100, and the most is 4,096.
    pub fn max_transactions(mut self, count: u32) -> Self {
        self.own.limits.branches = count.clamp(1, MAX_BRANCHES as u32);
        self
    }

    /// The finished transactions with a key that the cluster remembers, and as many without one. **A key that
    /// is forgotten can commit again.** The default is 65,536. The largest number of any node counts, and
    /// each node keeps them in memory.
    pub fn keep_outcomes(mut self, count: u32) -> Self {
        self.own.limits.outcomes = count.max(1);
        self
    }
}

impl<T: Resource, R: Spawn> NodeKind for Transactions<T, R> {
    type Runtime = R;
    type Settings = TransactionSettings<T>;

    fn launch(builder: Builder<T, R>) -> BoxFuture<'static, Result<Self, Error>> {
        let Builder { settings, own: TransactionSettings { replica, resource, limits } } = builder;
        Box::pin(async move {
            let timeout = settings.timeout;
            let participant = Participant::new(settings.address.clone(), R::seed(), limits, timeout);
            let replica =
                Replica::<Coordinator, R>::launch_with(ReplicaLaunch::new(settings, replica)).await?;

            let handle = (*replica).clone();
            let worker = Worker::new(handle, replica.node().clone(), participant, limits.branches, timeout);
            let worker = Arc::new(worker);
            worker.start(resource, R::spawn_call);
            Ok(Self { replica, worker, resource: PhantomData })
        })
    }
}

impl<T: Resource, R: Spawn> ReplicaKind for Transactions<T, R> {
    type State = Coordinator;

    fn on_recovery(coordinator: &mut Coordinator, committed: Index) {
        coordinator.doubt_decisions_after(committed);
    }
}

impl<T> Borrow<ReplicaSettings> for TransactionSettings<T> {
    fn borrow(&self) -> &ReplicaSettings {
        &self.replica
    }
}

impl<T> BorrowMut<ReplicaSettings> for TransactionSettings<T> {
    fn borrow_mut(&mut self) -> &mut ReplicaSettings {
        &mut self.replica
    }
}

impl<T: Resource, R: Spawn> Transactions<T, R> {
    /// Configures the node that the others reach at `address`, as `host:port`, with its log in `directory`.
    /// Transactions name its resource by that address. End with [`start`](start::Builder::start), after which
    /// the node finishes the transactions of its resource.
    pub fn at(address: impl Into<String>, directory: impl Into<PathBuf>, resource: T) -> Builder<T, R> {
        let mut replica = ReplicaSettings::of::<Coordinator>();
        replica.allows_pair = true;

        let limits = xa::Limits { branches: 100, outcomes: 1 << 16 };
        let own = TransactionSettings { replica, resource: Arc::new(resource), limits };
        Builder::new(Some("Transactions"), address, directory, own)
    }

    /// Makes the resource at each address apply its write, or none of them.
    ///
    /// Returns when all have applied it, or else a second after the decision: a resource that is down applies
    /// it when it returns. Use [`begin`](Self::begin) and [`applied`](Self::applied) to be sure.
    ///
    /// # Errors
    /// Those of [`begin`](Self::begin) and [`decided`](Self::decided), and
    /// [`Mixed`](replica::ErrorKind::Mixed).
    pub fn transact(
        &self,
        writes: impl IntoIterator<Item = (impl AsRef<str>, T::Write)>,
    ) -> BoxFuture<'static, Result<(), Error>> {
        let worker = self.worker();
        let draft = Draft::new(None, writes);
        Box::pin(async move { worker.transact(draft?).await })
    }

    /// As [`transact`](Self::transact), with a key of up to 128 bytes under which the writes commit at most
    /// once. So it is safe to repeat, on any node and after any error: it waits for the earlier transaction
    /// with this key, and begins another one only if that was aborted.
    ///
    /// # Errors
    /// As [`transact`](Self::transact), or the key was used with other addresses or writes. An error without
    /// an effect says nothing about earlier calls with the key.
    pub fn transact_with_key(
        &self,
        key: impl Into<String>,
        writes: impl IntoIterator<Item = (impl AsRef<str>, T::Write)>,
    ) -> BoxFuture<'static, Result<(), Error>> {
        let worker = self.worker();
        let draft = Draft::new(Some(key.into()), writes);
        Box::pin(async move { worker.transact(draft?).await })
    }

    /// Begins a transaction, with or without a [key](Self::transact_with_key), and returns its ID once it is
    /// in the log. It ends whether or not anyone waits for it.
    ///
    /// # Errors
    /// An address is no member or comes twice, or the writes have more than 64 KiB each or 1 MiB together. Or
    /// a resource is down or busy, or no majority answers, for the time of the timeout. Or this node stops.
    pub fn begin(
        &self,
        key: Option<&str>,
        writes: impl IntoIterator<Item = (impl AsRef<str>, T::Write)>,
    ) -> BoxFuture<'static, Result<TxId, Error>> {
        let worker = self.worker();
        let draft = Draft::new(key.map(Into::into), writes);
        Box::pin(async move { worker.begin(draft?).await })
    }

    /// Waits until a transaction of any node has committed, for twice the timeout at most.
    ///
    /// # Errors
    /// [`Aborted`](replica::ErrorKind::Aborted), with the words of the resource and its [`Error::refusal`].
    /// After any other error the transaction [may have taken effect](Error::may_have_taken_effect).
    pub fn decided(&self, tx: TxId) -> BoxFuture<'static, Result<(), Error>> {
        let worker = self.worker();
        Box::pin(async move { worker.decided(tx).await })
    }

    /// As [`decided`](Self::decided), and then waits up to the timeout until all its resources have applied
    /// it. Each read of a database sees it then.
    ///
    /// # Errors
    /// As [`decided`](Self::decided), or a resource has not applied it in time, or has
    /// [lost](replica::ErrorKind::Mixed) it. A loss looks like a commit if its node was down at the decision.
    pub fn applied(&self, tx: TxId) -> BoxFuture<'static, Result<(), Error>> {
        let worker = self.worker();
        Box::pin(async move {
            worker.decided(tx).await?;
            worker.applied(tx, worker.timeout).await
        })
    }

    /// The present state of a transaction. This is linearizable. `None` is no abort: the transaction is
    /// forgotten, or has not begun and still may.
    ///
    /// # Errors
    /// No majority has answered in time, or this node has stopped.
    pub fn outcome(&self, tx: TxId) -> BoxFuture<'static, Result<Option<xa::Status>, Error>> {
        let worker = self.worker();
        Box::pin(async move { worker.outcome(move |_| Some(tx)).await })
    }

    /// As [`outcome`](Self::outcome), for the latest transaction with a key. After an abort, a repetition
    /// that has ended in doubt may still begin another one.
    ///
    /// # Errors
    /// As [`outcome`](Self::outcome).
    pub fn outcome_of_key(
        &self,
        key: impl Into<String>,
    ) -> BoxFuture<'static, Result<Option<xa::Status>, Error>> {
        let worker = self.worker();
        let key = key.into();
        Box::pin(async move { worker.outcome(move |coordinator| coordinator.find(&key)).await })
    }

    /// The transactions of all resources that wait for an operator or take longer than the timeout, oldest
    /// first. Without a majority, these are the ones that this node or its resource knows.
    pub fn in_doubt(&self) -> BoxFuture<'static, Vec<xa::Status>> {
        let worker = self.worker();
        Box::pin(async move { worker.in_doubt().await })
    }

    /// Decides a transaction that is [in doubt](Self::in_doubt) for all its resources. **Look at the
    /// databases first:** commit it if any of them has, and abort it otherwise.
    ///
    /// With the decision that a transaction has already, this stops the wait for resources that have lost it
    /// or have left the cluster.
    ///
    /// # Errors
    /// The transaction is unknown, has the other decision, or lacks a vote for a commit. Or no majority has
    /// answered.
    pub fn resolve(&self, tx: TxId, decision: Decision) -> BoxFuture<'static, Result<(), Error>> {
        let worker = self.worker();
        Box::pin(async move { worker.resolve(tx, decision).await })
    }

    /// Ends a prepared transaction in the resource of this node alone, to free its locks while there is no
    /// majority. **The cluster may have decided otherwise.** It lists the transaction as mixed if it returns
    /// while this node runs.
    ///
    /// # Errors
    /// The resource has not prepared it, this node knows the other decision, or the resource has not applied
    /// it in time.
    pub fn resolve_here(&self, tx: TxId, decision: Decision) -> BoxFuture<'static, Result<(), Error>> {
        let worker = self.worker();
        Box::pin(async move { worker.resolve_here(tx, decision).await })
    }

    /// Waits without a limit until this node has joined, reaches a majority, and its resource accepts
    /// transactions.
    ///
    /// # Errors
    /// The node has stopped.
    pub fn ready(&self) -> BoxFuture<'static, Result<(), Error>> {
        let worker = self.worker();
        Box::pin(async move { worker.ready().await })
    }

    /// The members and their leader, as this node sees them.
    #[must_use]
    pub fn status(&self) -> Status {
        self.worker.handle.status()
    }

    /// Checks the [health of the replica](replica::ReplicaHandle::health), that its resource answers, and
    /// that none of its transactions waits for an operator.
    ///
    /// # Errors
    /// The first of these checks that fails, with its cause.
    pub fn health(&self) -> BoxFuture<'static, Result<(), Error>> {
        let worker = self.worker();
        Box::pin(async move { worker.health().await })
    }

    /// Removes the member at an address, which needs a majority. Its resource first gets twice the timeout to
    /// finish its transactions. Those that it leaves are listed [in doubt](Self::in_doubt).
    ///
    /// # Errors
    /// As [`replica::ReplicaHandle::remove`].
    pub fn remove(&self, address: &str) -> BoxFuture<'static, Result<(), Error>> {
        let worker = self.worker();
        let address = address.to_owned();
        Box::pin(async move { worker.remove(address).await })
    }

    /// Refuses further transactions, finishes those of this node and of its resource, and shuts the replica
    /// down. A transaction is left for the next start if it takes more than twice the timeout, or if there is
    /// no majority.
    ///
    /// # Errors
    /// As [`Replica::shutdown`].
    pub fn shutdown(&self) -> BoxFuture<'static, Result<(), Error>> {
        let worker = self.worker();
        Box::pin(async move {
            // The shutdown runs on the task of the node. In the caller's future it could be dropped halfway,
            // and the node would keep running while it refuses transactions.
            let this = Arc::clone(&worker);
            worker.node.tasks().spawn(Box::pin(async move {
                this.finish_transactions().await;
                let _ = this.handle.shutdown().await;
            }));
            replica::unless_shut_down(worker.node.stopped().await)
        })
    }

    /// Waits until the node has stopped.
    ///
    /// # Errors
    /// As [`Replica::stopped`].
    pub fn stopped(&self) -> BoxFuture<'static, Result<(), Error>> {
        self.replica.stopped()
    }

    /// The replica under this node, for roles, backups and locks. Send it no commands.
    pub const fn replica(&self) -> &Replica<Coordinator, R> {
        &self.replica
    }

    fn worker(&self) -> Arc<Worker> {
        Arc::clone(&self.worker)
    }
}

impl<T, R> Clone for Transactions<T, R> {
    fn clone(&self) -> Self {
        Self { replica: self.replica.clone(), worker: Arc::clone(&self.worker), resource: PhantomData }
    }
}

impl<T, R> fmt::Debug for Transactions<T, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Transactions({})", self.worker.node.id())
    }
}
